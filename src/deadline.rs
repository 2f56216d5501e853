//! The time by which a request must be answered, and durations as plain numbers.

use std::time::Duration;

use tokio::time::Instant;

/// The end of the time that a request has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    pub(crate) at: Instant,
    /// All the time that it had, which an answer that comes too late names.
    pub(crate) patience: Duration,
}

impl Deadline {
    /// The deadline of a request that begins now.
    pub(crate) fn after(patience: Duration) -> Self {
        Self { at: Instant::now() + patience, patience }
    }

    pub(crate) fn has_passed(self) -> bool {
        Instant::now() >= self.at
    }
}

/// The whole milliseconds of `duration`, as far as they fit.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
