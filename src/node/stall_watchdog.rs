//! Stops a node whose database waits forever after a background error.
//!
//! Such a write [neither fails nor completes](kvorum_mvcc::engine::is_stalled_by_error), so the node would stay up and serve
//! nothing. The watchdog has a thread of its own, because the write may be one that is replayed during startup.

use std::io;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks in a row after which a stall is permanent. A brief one may follow an error that RocksDB has
/// recovered from.
const MAX_STALLED_CHECKS: u32 = 5;

/// Exits the process if `is_stalled` keeps returning `true`. Ends when it returns `None`.
///
/// # Errors
/// If the thread cannot be started.
pub(super) fn start(is_stalled: impl Fn() -> Option<bool> + Send + 'static) -> io::Result<()> {
    let checks = std::iter::from_fn(move || {
        std::thread::sleep(CHECK_INTERVAL);
        is_stalled()
    });
    let watch = || {
        if has_lasting_stall(checks) {
            tracing::error!(
                code = "storage_stalled",
                "writes have stopped after a failed flush or compaction; exiting: check the disk, and restart the node"
            );
            crate::exit::exit_immediately(1);
        }
    };
    std::thread::Builder::new().name("kvorum-watchdog".to_owned()).spawn(watch).map(drop)
}

fn has_lasting_stall(mut checks: impl Iterator<Item = bool>) -> bool {
    let mut stalled = 0;
    checks.any(|is_stalled| {
        stalled = if is_stalled { stalled + 1 } else { 0 };
        stalled == MAX_STALLED_CHECKS
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brief_stalls_do_not_add_up() {
        let brief = || [true, true, true, true, false].repeat(3).into_iter();
        assert!(!has_lasting_stall(brief()));
        assert!(has_lasting_stall(brief().chain([true; 5])));
    }
}
