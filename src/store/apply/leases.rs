//! Applies lease commands: grant, renew, revoke, and lease clock ticks.

use super::MAX_REMOVAL;
use crate::command::{AlarmKind, OutcomeResult, Rejection};
use crate::error::StorageError;
use crate::mvcc::{DeleteLimit, Lease, WriteSession};
use crate::store::lease_table::expiry;

// These limits are part of the log's semantics; see `tests/agreement.rs`.

/// Maximum number of lease keys that one command deletes, so that expiring many leases does not stall other writes.
/// A single lease may have more: it loses all its keys at one revision if they are within [`MAX_REMOVAL`].
pub(super) const MAX_KEYS_REVOKED: usize = 1_000;
/// Number of keys deleted from a lease beyond that limit each time a command names it.
pub const KEYS_PER_REVOKE_STEP: usize = 100;
/// Maximum number of leases that one command expires, also to avoid stalling other writes.
pub const MAX_LEASES_EXPIRED: usize = 500;
/// Minimum TTL in seconds. A shorter lease could expire during an election.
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
    session.op_counts().grants += 1;
    Ok(OutcomeResult::LeaseGranted { id, ttl: lease.ttl })
}

/// Returns a new lease with a TTL of `ttl` seconds, granted at lease clock `clock`.
pub fn granted(id: i64, ttl: i64, clock: u64) -> Lease {
    let ttl = ttl.max(MIN_LEASE_TTL);
    Lease { id, ttl, expires_at: expiry(clock, ttl), ending: false }
}

pub(super) fn revoke(
    session: &mut WriteSession<'_>,
    id: i64,
    max: DeleteLimit,
) -> Result<OutcomeResult, StorageError> {
    let Some(lease) = session.lease(id)? else {
        return Ok(OutcomeResult::Rejected(Rejection::LeaseNotFound { id }));
    };
    let revocation = revoke_lease(session, lease, MAX_KEYS_REVOKED, max)?;
    Ok(OutcomeResult::LeaseRevoked { more: !matches!(revocation, Revocation::Complete { .. }) })
}

/// Progress of a lease revocation.
enum Revocation {
    /// The lease and its remaining keys are deleted, which takes `keys` of the budget.
    Complete { keys: usize },
    /// The lease has expired or been revoked, and `keys` keys are deleted, but more remain.
    Partial { keys: usize },
    /// The lease is unchanged, because its keys exceed the command's remaining budget.
    Deferred,
}

/// Revokes a lease and deletes its keys at one revision, if there are at most `budget` or the command has
/// deleted nothing yet. If they exceed `max`, marks the lease as `ending` and deletes one batch of them.
fn revoke_lease(
    session: &mut WriteSession<'_>,
    lease: Lease,
    budget: usize,
    max: DeleteLimit,
) -> Result<Revocation, StorageError> {
    let limit = if lease.ending { budget.min(KEYS_PER_REVOKE_STEP) } else { budget };
    let mut keys = session.lease_keys(lease.id, limit.saturating_add(1))?;
    let is_last = keys.len() <= limit;
    if !is_last {
        if !lease.ending && budget < MAX_KEYS_REVOKED {
            return Ok(Revocation::Deferred);
        }
        if !lease.ending && session.delete_lease_keys(lease.id, max)? {
            session.remove_lease(lease.id);
            return Ok(Revocation::Complete { keys: budget });
        }
        keys.truncate(limit.min(KEYS_PER_REVOKE_STEP));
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
        return Ok(Revocation::Complete { keys: count });
    }
    if !lease.ending {
        session.set_lease(Lease { ending: true, ..lease });
    }
    if let Some(last) = last {
        session.mark_lease_swept(lease.id, last);
    }
    Ok(Revocation::Partial { keys: count })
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

/// Advances the lease clock monotonically, and revokes the leases in `expired` that have expired by it, up to
/// the per-command limits. The leader proposes the rest again. A lease with many keys may be listed several
/// times.
///
/// `is_deposed` is only set by a mutant, and revokes the leases regardless of the clock.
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
    // Do not delete lease keys while the data may be corrupt.
    if session.alarm_of(AlarmKind::Corrupt).is_some() {
        return Ok(());
    }
    let mut budget = MAX_KEYS_REVOKED;
    for id in expired.iter().take(MAX_LEASES_EXPIRED) {
        // A renewal earlier in the log takes precedence.
        let due = session.lease(*id)?.filter(|lease| lease.ending || lease.expires_at <= clock || is_deposed);
        let Some(lease) = due else { continue };
        match revoke_lease(session, lease, budget, MAX_REMOVAL)? {
            Revocation::Complete { keys } | Revocation::Partial { keys } => budget -= keys,
            Revocation::Deferred => break,
        }
        if budget == 0 {
            break;
        }
    }
    Ok(())
}
