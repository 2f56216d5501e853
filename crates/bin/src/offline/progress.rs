//! How far a command is that takes long, for somebody who looks at a terminal.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// A line on standard error that is rewritten while something goes on, if that takes longer than a second.
/// Nothing is written where it is no terminal. The line goes when this is dropped.
pub(super) struct Progress {
    work: &'static str,
    begun: Instant,
    is_shown: bool,
    /// The second in which the line was written last; zero if it was not.
    written: AtomicU64,
}

impl Progress {
    pub(super) fn new(work: &'static str) -> Self {
        let is_shown = io::stderr().is_terminal();
        Self { work, begun: Instant::now(), is_shown, written: AtomicU64::new(0) }
    }

    /// Shows how many bytes are done of how many, once a second.
    pub(super) fn show(&self, done: u64, of: u64) {
        let second = self.begun.elapsed().as_secs();
        if self.is_shown && self.written.swap(second, Ordering::Relaxed) != second {
            let [done, of] = [done, of].map(|bytes| bytes >> 20);
            rewrite(&format!("{}: {done} of {of} MiB", self.work));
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
    // A courtesy: if nobody can read it, the work goes on.
    let _ = write!(err, "\r\x1b[2K{line}").and_then(|()| err.flush());
}
