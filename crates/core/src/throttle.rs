//! The rate limit for warnings that a fault or a client could otherwise trigger without bound.

use std::time::{Duration, Instant};

/// Allows a fixed number of warnings per window, and counts the others. A window opens with its first warning.
///
/// The default allows one warning every ten seconds.
#[derive(Debug)]
pub struct Throttle {
    warnings_per_window: u64,
    window: Duration,
    window_end: Option<Instant>,
    /// The warnings that the open window still allows.
    remaining: u64,
    suppressed: u64,
}

impl Default for Throttle {
    fn default() -> Self {
        Self::new(1, Duration::from_secs(10))
    }
}

impl Throttle {
    /// Creates a throttle that allows `warnings_per_window` warnings in each `window`.
    pub fn new(warnings_per_window: u64, window: Duration) -> Self {
        Self { warnings_per_window, window, window_end: None, remaining: 0, suppressed: 0 }
    }

    /// Suppresses all warnings before `start`.
    #[must_use]
    pub fn starting_at(self, start: Instant) -> Self {
        Self { window_end: Some(start), remaining: 0, ..self }
    }

    /// If a warning may be logged at `now`, returns how many were suppressed since the previous one.
    pub fn try_acquire(&mut self, now: Instant) -> Option<u64> {
        if self.window_end.is_none_or(|end| now >= end) {
            self.window_end = Some(now + self.window);
            self.remaining = self.warnings_per_window;
        }
        if self.remaining == 0 {
            self.suppressed += 1;
            return None;
        }
        self.remaining -= 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttle_reports_suppressed_warnings_in_the_next_window() {
        let (now, window) = (Instant::now(), Duration::from_secs(60));
        let mut throttle = Throttle::new(10, window);
        assert_eq!((0..25).filter_map(|_| throttle.try_acquire(now)).collect::<Vec<_>>(), [0; 10]);
        assert_eq!(throttle.try_acquire(now + window / 2), None);
        assert_eq!(throttle.try_acquire(now + window), Some(16));
        assert_eq!(throttle.try_acquire(now + window), Some(0));
    }
}
