//! Applies what becomes of leases: they are granted, renewed and ended, and their clock moves on.

use crate::command::{AlarmKind, OutcomeResult, Rejection};
use crate::error::StorageError;
use crate::mvcc::{Lease, WriteSession};
use crate::store::lease_table::expiry;

// The limits here are part of what the log means: `tests/agreement.rs`.

/// How many keys of leases one command removes at most, so that a lease with a
/// million keys never makes other writes wait. A lease that has no more loses them
/// at one revision.
pub(super) const MAX_KEYS_REVOKED: usize = 1_000;
/// How many keys a lease that has more loses each time that it is named.
pub const KEYS_IN_PART: usize = 100;
/// How many leases one command names at most, for the same reason.
pub const MAX_LEASES_ENDED: usize = 500;
/// The shortest time to live, in seconds. A shorter one could end during an
/// election.
pub(super) const MIN_LEASE_TTL: i64 = 2;

pub(super) fn grant(
    session: &mut WriteSession<'_>,
    id: i64,
    ttl: i64,
) -> Result<OutcomeResult, StorageError> {
    if session.lease(id)?.is_some() {
        return Ok(OutcomeResult::Rejected(Rejection::LeaseExists { id }));
    }
    let lease = granted(id, ttl, session.lease_clock()?);
    session.set_lease(lease);
    session.work().grants += 1;
    Ok(OutcomeResult::LeaseGranted { id, ttl: lease.ttl })
}

/// A lease as it is right after it was granted for `ttl` seconds, when the lease clock stands at `clock`.
pub fn granted(id: i64, ttl: i64, clock: u64) -> Lease {
    let ttl = ttl.max(MIN_LEASE_TTL);
    Lease { id, ttl, expires_at: expiry(clock, ttl), ending: false }
}

pub(super) fn revoke(session: &mut WriteSession<'_>, id: i64) -> Result<OutcomeResult, StorageError> {
    let Some(lease) = session.lease(id)? else {
        return Ok(OutcomeResult::Rejected(Rejection::LeaseNotFound { id }));
    };
    let ended = end_lease(session, lease, MAX_KEYS_REVOKED)?;
    Ok(OutcomeResult::LeaseRevoked { more: !matches!(ended, Ended::Whole { .. }) })
}

/// How far a lease was ended.
enum Ended {
    /// It is gone, with so many keys.
    Whole { keys: usize },
    /// It has ended and lost so many keys of more.
    Part { keys: usize },
    /// It is as it was: its keys are more than there was room for.
    NotNow,
}

/// Ends a lease and removes its keys at one revision, if they are no more than
/// `room`. If they are more than any command may remove, the lease stays as one
/// that is ending, and loses a part of them.
fn end_lease(session: &mut WriteSession<'_>, lease: Lease, room: usize) -> Result<Ended, StorageError> {
    let most = if lease.ending { room.min(KEYS_IN_PART) } else { room };
    let mut keys = session.lease_keys(lease.id, most.saturating_add(1))?;
    let is_last = keys.len() <= most;
    if !is_last {
        if !lease.ending && room < MAX_KEYS_REVOKED {
            return Ok(Ended::NotNow);
        }
        keys.truncate(most.min(KEYS_IN_PART));
    }
    let count = keys.len();
    let last = keys.last().cloned();
    session.at_one_revision(|session| {
        for key in keys {
            session.delete(key)?;
        }
        Ok(())
    })?;
    if is_last {
        session.remove_lease(lease.id);
        return Ok(Ended::Whole { keys: count });
    }
    if !lease.ending {
        session.set_lease(Lease { ending: true, ..lease });
    }
    if let Some(last) = last {
        session.lease_keys_are_gone(lease.id, last);
    }
    Ok(Ended::Part { keys: count })
}

pub(super) fn renew(session: &mut WriteSession<'_>, ids: &[i64]) -> Result<OutcomeResult, StorageError> {
    let clock = session.lease_clock()?;
    let mut ttls = Vec::with_capacity(ids.len());
    for id in ids {
        let lease = session.lease(*id)?.filter(|lease| !lease.ending);
        ttls.push(lease.map_or(0, |lease| lease.ttl));
        if let Some(lease) = lease {
            let expires_at = expiry(clock, lease.ttl);
            if expires_at > lease.expires_at {
                session.set_lease(Lease { expires_at, ..lease });
            }
        }
    }
    Ok(OutcomeResult::LeasesRenewed { ttls })
}

/// Moves the lease clock on, never back, and ends those of `expired` that have
/// expired by it, within the bounds of one command; the leader asks again for the
/// rest. A lease with very many keys may be named several times.
///
/// `is_deposed`, which only a planted bug sets, ends them whatever the clock says.
pub(super) fn tick(
    session: &mut WriteSession<'_>,
    clock: u64,
    expired: &[i64],
    is_deposed: bool,
) -> Result<(), StorageError> {
    let before = session.lease_clock()?;
    let clock = clock.max(before);
    if clock > before {
        session.set_lease_clock(clock);
    }
    // The keys of a lease are not to be removed while they may be damaged.
    if session.alarm_of(AlarmKind::Corrupt).is_some() {
        return Ok(());
    }
    let mut room = MAX_KEYS_REVOKED;
    for id in expired.iter().take(MAX_LEASES_ENDED) {
        // A renewal that came first in the log wins.
        let due = session.lease(*id)?.filter(|lease| lease.ending || lease.expires_at <= clock || is_deposed);
        let Some(lease) = due else { continue };
        match end_lease(session, lease, room)? {
            Ended::Whole { keys } | Ended::Part { keys } => room -= keys,
            Ended::NotNow => break,
        }
        if room == 0 {
            break;
        }
    }
    Ok(())
}
