//! Says that the disk is slow, but not with every write: a slow disk is slow all the time.

use std::time::{Duration, Instant};

/// The shortest time between two words about it.
const PAUSE: Duration = Duration::from_secs(10);

/// Collects what took too long.
#[derive(Debug)]
pub(super) struct Slow {
    /// The time from which on something is slow.
    bound: Duration,
    said: Option<Instant>,
    count: u64,
    longest: Duration,
}

/// The slow writes since the last word about it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) count: u64,
    pub(super) longest: Duration,
}

impl Slow {
    pub(super) fn above(bound: Duration) -> Self {
        Self { bound, said: None, count: 0, longest: Duration::ZERO }
    }

    /// Takes note of how long something took. Answers what there is to say, if it is time.
    pub(super) fn note(&mut self, took: Duration, now: Instant) -> Option<Report> {
        if took <= self.bound {
            return None;
        }
        self.count += 1;
        self.longest = self.longest.max(took);
        if self.said.is_some_and(|said| now.duration_since(said) < PAUSE) {
            return None;
        }
        self.said = Some(now);
        let report = Report { count: self.count, longest: self.longest };
        (self.count, self.longest) = (0, Duration::ZERO);
        Some(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_is_told_at_once_and_the_next_ones_together() {
        let mut slow = Slow::above(Duration::from_millis(100));
        let (begun, millis) = (Instant::now(), Duration::from_millis);
        assert_eq!(slow.note(millis(100), begun), None);
        assert_eq!(slow.note(millis(150), begun), Some(Report { count: 1, longest: millis(150) }));
        assert_eq!(slow.note(millis(900), begun + PAUSE / 2), None);
        assert_eq!(slow.note(millis(20), begun + PAUSE), None);
        let later = slow.note(millis(300), begun + PAUSE);
        assert_eq!(later, Some(Report { count: 2, longest: millis(900) }));
    }
}
