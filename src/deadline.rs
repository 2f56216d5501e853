//! Request deadlines, and conversion of durations to milliseconds.

use std::time::Duration;

use tokio::time::Instant;

/// The deadline of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    pub(crate) at: Instant,
    /// The request's full timeout, for use in the timeout error.
    pub(crate) timeout: Duration,
}

impl Deadline {
    /// Returns the deadline of a request that starts now.
    pub(crate) fn after(timeout: Duration) -> Self {
        Self { at: Instant::now() + timeout, timeout }
    }

    /// Returns the deadline of the same request if its timeout had been at least `timeout`.
    pub(crate) fn extended_to(self, timeout: Duration) -> Self {
        Self { at: self.at + timeout.saturating_sub(self.timeout), timeout: timeout.max(self.timeout) }
    }

    pub(crate) fn has_passed(self) -> bool {
        Instant::now() >= self.at
    }
}

/// Returns `duration` in whole milliseconds, saturating at `u64::MAX`.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
