//! A measure of the current throughput, which flow control compares between two stages of the log.

use std::time::Duration;

use tokio::time::Instant;

/// The age at which bytes count 1/e. It is as long as the longest hold of flow control, so that the writers of a burst
/// still count while they wait for it.
const TIME_CONSTANT: Duration = Duration::from_secs(1);

/// An exponentially decaying sum of bytes. For a steady rate, it is the bytes of one second.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecentBytes {
    sum: f64,
    /// When bytes were last added, or else the sum was created.
    pub(crate) updated_at: Instant,
}

impl RecentBytes {
    pub(crate) fn new(now: Instant) -> Self {
        Self { sum: 0.0, updated_at: now }
    }

    pub(crate) fn add(&mut self, bytes: usize, now: Instant) {
        *self = Self { sum: self.get(now) + bytes as f64, updated_at: now };
    }

    pub(crate) fn get(&self, now: Instant) -> f64 {
        self.sum * (-(now - self.updated_at).div_duration_f64(TIME_CONSTANT)).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_follows_the_rate_whatever_the_size_of_the_steps() {
        for step_ms in [1, 10, 50] {
            let mut now = Instant::now();
            let mut recent = RecentBytes::new(now);
            for _ in 0..10_000 / step_ms {
                now += Duration::from_millis(step_ms as u64);
                recent.add(step_ms, now);
            }
            assert!((1_000.0..1_030.0).contains(&recent.get(now)), "{recent:?}");
            assert!(recent.get(now + 5 * TIME_CONSTANT) < 10.0);
        }
    }
}
