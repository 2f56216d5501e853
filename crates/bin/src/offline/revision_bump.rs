//! Chooses the revision after a restore or a recovery, so that no revision is reused.
//!
//! A source does not know which revisions clients saw later, not least from an earlier restore of the same source.
//! Only the clock does. The new revision is therefore the number of ticks since [`EPOCH`], which no cluster overtakes
//! unless it averages more than one revision per tick from its own restore onwards.

use std::time::{Duration, SystemTime};

/// 2026-01-01T00:00:00Z, as Unix time.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);
/// With 100,000 ticks a second, revisions have at most 14 digits until 2057. APISIX rounds longer numbers.
const TICK: Duration = Duration::from_micros(10);
/// The smallest bump of a revision that is ahead of the clock. It is more revisions than a cluster produces during a
/// backup's useful life.
const MIN_BUMP: i64 = 1_000_000_000;

/// Returns a revision that no client can have seen, given the `newest` known one.
pub(super) fn unseen_revision(newest: i64) -> i64 {
    #[expect(clippy::disallowed_methods, reason = "replicas never run this; they receive its result")]
    let now = SystemTime::now();
    unseen_at(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default(), newest)
}

fn unseen_at(unix_time: Duration, newest: i64) -> i64 {
    let ticks = i64::try_from(unix_time.saturating_sub(EPOCH).as_micros() / TICK.as_micros()).unwrap_or(0);
    // Add nothing to the clock: the next restore must be able to exceed the result by its own. For the same reason, a
    // revision that is ahead of the clock is bumped by an amount that grows with time.
    if ticks > newest { ticks } else { newest.saturating_add(ticks.max(MIN_BUMP)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn revision_has_at_most_14_digits_after_weekly_restores_until_2057() {
        let mut revision = 1_204;
        for week in 52..31 * 52 {
            let bumped = unseen_at(EPOCH + 7 * week * DAY, revision);
            assert!(revision < bumped && bumped < 100_000_000_000_000, "week {week}: {bumped}");
            revision = bumped + 7 * 86_400 * 50_000;
        }
    }

    #[test]
    fn second_restore_of_a_source_exceeds_all_that_the_first_has_served() {
        let first = EPOCH + 400 * DAY;
        let restored_a_second_ago = unseen_at(first, 0) - 100_000;
        for newest in [1, restored_a_second_ago, 50_000_000_000_000, 1_798_662_928_114_639, 1 << 52] {
            let bumped = unseen_at(first, newest);
            let served = bumped + 60 * 99_999;
            assert!(
                newest < bumped && served < unseen_at(first + Duration::from_secs(60), newest),
                "{newest}"
            );
        }
    }

    #[test]
    fn revision_is_bumped_if_the_clock_is_unset() {
        assert_eq!(unseen_at(Duration::ZERO, 3_000_000_000_000), 3_001_000_000_000);
    }
}
