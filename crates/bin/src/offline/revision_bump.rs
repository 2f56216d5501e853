//! The leap of the revision, by which a restored store never gives out one that clients have seen before.

use std::time::SystemTime;

/// How far revisions go on above the last one that is known, if the clock is behind that: further than a
/// cluster gets in the time for which a backup is of use.
const LEAP: i64 = 1_000_000_000;

/// A revision that no client can have seen, if `newest` is the latest that is known here.
pub(super) fn unseen_revision(newest: i64) -> i64 {
    #[expect(clippy::disallowed_methods, reason = "no replica applies this; they are sent what comes of it")]
    let now = SystemTime::now();
    let passed = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // No cluster makes a million revisions in a second. So whatever began at the microseconds of an
    // earlier moment has not got to those of this one.
    let by_time = i64::try_from(passed.as_micros()).unwrap_or(0);
    // Nothing is added to a time: the next restore has to get past it by its own.
    if by_time > newest { by_time } else { newest.saturating_add(LEAP) }
}
