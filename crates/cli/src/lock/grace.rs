//! `--grace`: when a command gets SIGTERM, and when SIGKILL.
//!
//! While the lock is held, the command gets SIGTERM one grace period before the lease could expire, and SIGKILL only
//! if no renewal has succeeded by then. If the lock is gone without that warning, the grace period starts at once.

use std::time::{Duration, Instant};

use kvorum_client::Session;

use crate::failure::Failure;

/// Time that a grace period must leave for a healthy renewal to be acknowledged.
const RENEWAL_ALLOWANCE: Duration = Duration::from_millis(250);
/// How often to look for a late renewal once the lease may have expired.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Refuses a grace period that would begin between two healthy renewals of a lease of `ttl`.
pub(super) fn check(period: Duration, ttl: Duration) -> Result<(), Failure> {
    let longest = ttl.saturating_sub(Session::renewal_interval(ttl) + RENEWAL_ALLOWANCE);
    if period <= longest {
        return Ok(());
    }
    let message = format!(
        "--grace must be at most {}ms with a --ttl of {}s, or the command would get SIGTERM between healthy renewals",
        longest.as_millis(),
        ttl.as_secs()
    );
    Err(Failure::usage(message).hint("increase --ttl; three times the grace leaves room for a failover"))
}

/// The grace period of a running command.
#[derive(Debug)]
pub(super) struct Grace {
    period: Duration,
    /// The expiry of which SIGTERM last warned the command.
    warned_of: Option<Instant>,
}

impl Grace {
    pub(super) fn new(period: Duration) -> Self {
        Self { period, warned_of: None }
    }

    pub(super) fn period(&self) -> Duration {
        self.period
    }

    /// Returns when the command must be gone according to its last warning, if it has had one.
    pub(super) fn warned_of(&self) -> Option<Instant> {
        self.warned_of
    }

    /// Waits until the command must be warned of the lease's expiry, and records that. Cancel safe.
    pub(super) async fn warning(&mut self, session: &Session) {
        loop {
            let expiry = session.expires_at();
            let wait = self.until_warning(expiry, Instant::now());
            if wait.is_zero() {
                self.warned_of = Some(expiry);
                return;
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Returns how long to wait before deciding again, or zero to warn now.
    fn until_warning(&self, expiry: Instant, now: Instant) -> Duration {
        // The session is about to report its loss.
        if now >= expiry {
            return POLL_INTERVAL;
        }
        // Many programs take a second SIGTERM as an order to skip their cleanup, so grace periods never overlap.
        let rest_of_last = self.warned_of.map_or(Duration::ZERO, |last| last.saturating_duration_since(now));
        expiry.duration_since(now).saturating_sub(self.period).max(rest_of_last)
    }

    /// Returns the end of the grace period after the lock was lost at `now`, and whether it has only now begun.
    pub(super) fn after_loss(&self, expiry: Instant, now: Instant) -> (Instant, bool) {
        match self.warned_of {
            Some(last) if last > now || last == expiry => (last, false),
            _ => (now + self.period, true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn grace_that_healthy_renewals_would_trigger_is_refused() {
        for (period, ttl, is_valid) in
            [(3, 10, true), (6, 10, true), (7, 10, false), (1, 2, true), (2, 3, false), (9, 1, false)]
        {
            assert_eq!(check(seconds(period), seconds(ttl)).is_ok(), is_valid, "{period} of {ttl}");
        }
    }

    #[test]
    fn warning_precedes_expiry_and_is_not_repeated_within_its_period() {
        let start = Instant::now();
        let at = |time| start + seconds(time);
        let mut grace = Grace::new(seconds(3));
        assert_eq!(grace.until_warning(at(10), at(0)), seconds(7));
        assert_eq!(grace.until_warning(at(10), at(8)), Duration::ZERO);
        assert_eq!(grace.until_warning(at(10), at(10)), POLL_INTERVAL);

        grace.warned_of = Some(at(10));
        assert_eq!(grace.until_warning(at(10), at(8)), seconds(2));
        assert_eq!(grace.until_warning(at(11), at(9)), seconds(1));
        assert_eq!(grace.until_warning(at(20), at(17)), Duration::ZERO);
    }

    #[test]
    fn loss_starts_a_grace_period_unless_one_is_running() {
        let start = Instant::now();
        let at = |time| start + seconds(time);
        let mut grace = Grace::new(seconds(3));
        assert_eq!(grace.after_loss(at(10), at(1)), (at(4), true));

        grace.warned_of = Some(at(10));
        assert_eq!(grace.after_loss(at(10), at(11)), (at(10), false));
        assert_eq!(grace.after_loss(at(18), at(9)), (at(10), false));
        assert_eq!(grace.after_loss(at(30), at(25)), (at(28), true), "the renewals had recovered");
    }
}
