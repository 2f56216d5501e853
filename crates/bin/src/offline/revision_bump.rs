//! Bumps the revision after a restore, so that no revision is reused.

use std::time::SystemTime;

/// The bump to use if the clock is behind the last known revision. It is more revisions than a cluster
/// produces during a backup's useful life.
const REVISION_BUMP: i64 = 1_000_000_000;

/// Returns a revision that no client can have seen, given the `newest` known one.
pub(super) fn unseen_revision(newest: i64) -> i64 {
    #[expect(clippy::disallowed_methods, reason = "replicas never run this; they receive its result")]
    let now = SystemTime::now();
    let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // No cluster produces a million revisions per second, so one that started at an earlier timestamp in
    // microseconds cannot have reached the current one.
    let by_time = i64::try_from(since_epoch.as_micros()).unwrap_or(0);
    // Add nothing to a timestamp: the next restore must be able to exceed it by its own clock.
    if by_time > newest { by_time } else { newest.saturating_add(REVISION_BUMP) }
}
