//! Terminal progress indicator for long-running commands.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Runs `work`, and shows the progress that it reports.
pub(super) fn with_progress<T>(work: impl FnOnce(kvorum::recovery::restore::Progress<'_>) -> T) -> T {
    let progress = Progress::new();
    work(&|done, total| progress.show(done, total))
}

/// A progress line on standard error, shown only on a terminal and only after the first second. It is cleared
/// on drop.
struct Progress {
    started: Instant,
    is_terminal: bool,
    /// Elapsed seconds at the last update; zero if there was none.
    written: AtomicU64,
}

impl Progress {
    fn new() -> Self {
        let is_terminal = io::stderr().is_terminal();
        Self { started: Instant::now(), is_terminal, written: AtomicU64::new(0) }
    }

    /// Shows bytes done out of `total`, at most once a second.
    fn show(&self, done: u64, total: u64) {
        let second = self.started.elapsed().as_secs();
        if self.is_terminal && self.written.swap(second, Ordering::Relaxed) != second {
            let [done, total] = [done, total].map(|bytes| bytes >> 20);
            rewrite(&format!("replaying the archive: {done} of {total} MiB"));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.written.load(Ordering::Relaxed) > 0 {
            rewrite("");
        }
    }
}

fn rewrite(line: &str) {
    let mut err = io::stderr();
    // Best effort: a closed terminal must not stop the work.
    let _ = write!(err, "\r\x1b[2K{line}").and_then(|()| err.flush());
}
