//! Chooses the revision after a restore or a recovery, so that no revision is reused.
//!
//! A source does not know which revisions clients saw later, not least from an earlier restore of the same source.
//! Only the clock does. The new revision is therefore the number of ticks since [`EPOCH`], which no cluster overtakes
//! unless it averages more than one revision per tick from its own restore onwards.

use std::time::{Duration, SystemTime};

use kvorum_api::long_revision_warning;

/// 2026-01-01T00:00:00Z, as Unix time.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);
/// With 100,000 ticks a second, revisions have at most 14 digits until 2057. APISIX rounds longer numbers.
const TICK: Duration = Duration::from_micros(10);
/// A revision that is less than this ahead of the clock, about 28 hours, is put down to clock skew.
const MAX_SKEW: i64 = 10_000_000_000;

/// Returns a revision that no client can have seen, given the `newest` known one.
pub(super) fn unseen_revision(newest: i64) -> i64 {
    unseen_at(unix_time(), newest)
}

/// Returns what the operator must know about a cluster that continues from `revision`.
pub(super) fn revision_warnings(revision: i64) -> Vec<String> {
    let mut warnings = Vec::from_iter(long_revision_warning(revision));
    if revision > ticks(unix_time()) {
        warnings.push(format!(
            "revision {revision} is ahead of this machine's clock, so a later restore may not exceed it; check the \
             clock, and after such a restore run `kvorum bump-revision` (with etcd's flags, it needs KVORUM_HTTP_ADDR)"
        ));
    }
    warnings
}

pub(super) fn unix_time() -> Duration {
    #[expect(clippy::disallowed_methods, reason = "replicas never run this; they receive its result")]
    let now = SystemTime::now();
    now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

fn ticks(unix_time: Duration) -> i64 {
    i64::try_from(unix_time.saturating_sub(EPOCH).as_micros() / TICK.as_micros()).unwrap_or(0)
}

/// Within each case the result grows with the clock, so that a second restore of the same source exceeds the first.
/// It falls back when the clock overtakes `newest`, which is why [`revision_warnings`] warns of the last two cases.
fn unseen_at(unix_time: Duration, newest: i64) -> i64 {
    let ticks = ticks(unix_time);
    if newest < ticks {
        ticks
    } else if newest - ticks < MAX_SKEW && ticks > 0 {
        // The clock overtakes this soon.
        ticks + MAX_SKEW
    } else {
        newest.saturating_add(ticks.max(MAX_SKEW))
    }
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
    fn clock_skew_does_not_put_the_revision_ahead_for_long() {
        let now = EPOCH + 400 * DAY;
        let newest = unseen_at(now + Duration::from_secs(60), 0);
        let bumped = unseen_at(now, newest);
        assert!(newest + 1_000_000_000 < bumped && bumped < unseen_at(now + 2 * DAY, 0), "{bumped}");
        assert!(bumped < unseen_at(now + Duration::from_secs(1), newest));
    }

    #[test]
    fn revision_is_bumped_if_the_clock_is_unset() {
        assert_eq!(unseen_at(Duration::ZERO, 3_000_000_000_000), 3_010_000_000_000);
    }
}
