//! Applies lease commands: grant, renew, extend, revoke, and lease clock ticks.

use bytes::Bytes;
use kvorum_core::auth::{AuthStore, Principal, Request};
use kvorum_core::command::{AlarmKind, FULL_EXTENSION_LEVEL, OutcomeResult, Rejection};
use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;
use kvorum_mvcc::{DeleteLimit, Lease, LeaseMark, WriteSession};
use twox_hash::XxHash3_64;

use crate::store::lease_table::{LeaseTime, expiry, extended_expiry, is_renewable, may_lack_renewal};

// These limits are part of the log's semantics; see `tests/agreement.rs`.

/// Maximum number of lease keys that one command deletes, so that expiring many leases does not stall other writes.
/// A single lease may have more: it loses all its keys at one revision if they are within [`super::MAX_REMOVAL`].
pub(super) const MAX_KEYS_REVOKED: usize = 1_000;
/// Maximum memory for those keys, which matters only if they are long.
const MAX_REVOKED_MEMORY_BYTES: u64 = 16 << 20;
/// Number of keys deleted from a lease beyond that limit each time a command names it.
pub const KEYS_PER_REVOKE_STEP: usize = 100;
/// Maximum number of leases that one command expires, also to avoid stalling other writes.
pub const MAX_LEASES_EXPIRED: usize = 500;
/// Minimum TTL in seconds. A shorter lease could expire during an election.
pub(super) const MIN_LEASE_TTL: i64 = 2;

fn lease_time(session: &WriteSession<'_>) -> Result<LeaseTime, StorageError> {
    Ok(LeaseTime { clock: session.lease_clock()?, extra_grace: session.extra_grace()? })
}

pub(super) fn grant(
    session: &mut WriteSession<'_>,
    id: i64,
    ttl: i64,
    auth_store: &AuthStore,
    principal: &Principal,
) -> Result<OutcomeResult, StorageError> {
    if session.lease(id)?.is_some() {
        return Ok(OutcomeResult::Rejected(Rejection::LeaseExists { id }));
    }
    let owner = match principal {
        Principal::User { name, .. } if auth_store.user(name).is_ok_and(|user| !user.is_root()) => {
            XxHash3_64::oneshot(name.as_bytes())
        }
        Principal::User { .. } | Principal::Operator | Principal::Anonymous => 0,
    };
    let lease = Lease { owner, ..granted(id, ttl, lease_time(session)?.renewal_clock()) };
    if let Some(rejection) = session.add_lease(lease)? {
        return Ok(OutcomeResult::Rejected(rejection));
    }
    session.op_counts().grants.observe(lease.ttl.unsigned_abs());
    Ok(OutcomeResult::LeaseGranted { id, ttl: lease.ttl })
}

/// Returns a new lease with a TTL of `ttl` seconds, granted at the renewal clock `clock`.
pub fn granted(id: i64, ttl: i64, clock: u64) -> Lease {
    let ttl = ttl.max(MIN_LEASE_TTL);
    Lease { id, ttl, expires_at: expiry(clock, ttl), ending: false, mark: None, owner: 0 }
}

pub(super) fn revoke(
    session: &mut WriteSession<'_>,
    id: i64,
    max: DeleteLimit,
) -> Result<OutcomeResult, StorageError> {
    let Some(mut lease) = session.lease(id)? else {
        return Ok(OutcomeResult::Rejected(Rejection::LeaseNotFound { id }));
    };
    let mut revoker = Revoker::new(max);
    if Mutant::SplitRevocation.is_active() {
        (revoker.budget.keys, lease.ending) = (1, true);
    }
    let revocation = revoker.revoke(session, lease)?;
    if revocation == Revocation::Deferred && !lease.ending {
        return Ok(OutcomeResult::Rejected(Rejection::InsufficientSpace {
            available_bytes: max.disk_bytes,
            member: 0,
        }));
    }
    Ok(OutcomeResult::LeaseRevoked { more: revocation != Revocation::Complete })
}

/// Progress of a lease revocation.
#[derive(PartialEq, Eq)]
enum Revocation {
    /// The lease and its remaining keys are deleted.
    Complete,
    /// The lease has expired or been revoked, and some keys are deleted, but more remain.
    Partial,
    /// The lease is unchanged, because its keys exceed the command's remaining budget.
    Deferred,
}

/// Revokes the leases of one command.
struct Revoker {
    /// What the first lease with any keys may delete at one revision.
    max: DeleteLimit,
    /// What the command may still delete otherwise.
    budget: DeleteLimit,
}

impl Revoker {
    fn new(max: DeleteLimit) -> Self {
        Self {
            max,
            budget: DeleteLimit {
                keys: MAX_KEYS_REVOKED as u64,
                memory_bytes: MAX_REVOKED_MEMORY_BYTES,
                ..max
            },
        }
    }

    /// Revokes `lease` and deletes its keys at one revision. If no command could, marks it as `ending` and deletes some
    /// of them.
    fn revoke(&mut self, session: &mut WriteSession<'_>, lease: Lease) -> Result<Revocation, StorageError> {
        // A command's first lease may use the whole limit. If even that is too little, its keys go in steps.
        let is_first = self.budget.keys == MAX_KEYS_REVOKED as u64;
        let step = DeleteLimit { keys: self.budget.keys.min(KEYS_PER_REVOKE_STEP as u64), ..self.budget };
        let whole = if is_first { self.max } else { self.budget };
        let mut plan = session.plan_lease_deletion(lease.id, if lease.ending { step } else { whole })?;
        if !plan.is_complete && !lease.ending && is_first {
            plan = session.plan_lease_deletion(lease.id, step)?;
        }

        // A later lease that does not fit waits for a command in which it may fit as a whole.
        let is_complete = plan.is_complete;
        if !is_complete && (plan.size.keys == 0 || !(lease.ending || is_first)) {
            return Ok(Revocation::Deferred);
        }

        self.budget = self.budget.saturating_sub(plan.size);
        session.delete_lease_keys(plan)?;
        if is_complete {
            session.remove_lease(lease);
            session.op_counts().revocations += 1;
            return Ok(Revocation::Complete);
        }
        if !lease.ending {
            session.set_lease(Lease { ending: true, mark: None, ..lease });
        }
        Ok(Revocation::Partial)
    }
}

/// Renews those of the leases `ids` that `principal` may. The node that proposed this may have authorized them against
/// an older state.
pub(super) fn renew(
    session: &mut WriteSession<'_>,
    ids: &[i64],
    auth_store: &AuthStore,
    principal: &Principal,
) -> Result<OutcomeResult, StorageError> {
    let clock = lease_time(session)?.renewal_clock();
    let mut ttls = Vec::with_capacity(ids.len());
    for id in ids {
        let mut attached = |lease, from: &Bytes| session.first_lease_key(lease, from);
        if auth_store.authorize(principal, Request::Renew(&[*id]), &mut attached)?.is_some() {
            ttls.push(-1);
            continue;
        }
        ttls.push(restart_ttl(session, *id, clock)?);
    }
    Ok(OutcomeResult::LeasesRenewed { ttls })
}

/// Renews the lease `id` at the renewal clock `clock`. Returns its TTL in seconds, or zero if it has ended or is retired.
fn restart_ttl(session: &mut WriteSession<'_>, id: i64, clock: u64) -> Result<i64, StorageError> {
    let Some(lease) = session.lease(id)?.filter(is_renewable) else { return Ok(0) };
    let expires_at = expiry(clock, lease.ttl).max(lease.expires_at);
    let renewed = Lease { expires_at, mark: None, ..lease };
    if renewed != lease {
        session.set_lease(renewed);
    }
    Ok(lease.ttl)
}

/// Extends and marks those of the leases `ids` that are unmarked. Below [`FULL_EXTENSION_LEVEL`], only those that may
/// lack a renewal which an earlier leader has acknowledged.
pub(super) fn extend(session: &mut WriteSession<'_>, ids: &[i64]) -> Result<(), StorageError> {
    let time = lease_time(session)?;
    let extends_all = session.feature_level() >= FULL_EXTENSION_LEVEL;
    for id in ids {
        if let Some(lease) = session.lease(*id)?
            && (extends_all || may_lack_renewal(&lease, time))
            && let Some(expires_at) = extended_expiry(&lease, time)
        {
            session.set_lease(Lease { expires_at, mark: Some(LeaseMark::Extended), ..lease });
        }
    }
    Ok(())
}

/// Renews the leases in `renewed`, advances the lease time monotonically to `time`, and revokes the leases in `expired` that have
/// expired by it, up to the per-command limits. The leader proposes the rest again. A lease with many keys may be listed
/// several times.
///
/// `is_deposed` is only set by a mutant, and revokes the leases regardless of the clock.
pub(super) fn tick(
    session: &mut WriteSession<'_>,
    renewed: &[i64],
    time: LeaseTime,
    expired: &[i64],
    max: DeleteLimit,
    is_deposed: bool,
) -> Result<(), StorageError> {
    // These renewals are acknowledged, so no permission is checked again.
    let before = lease_time(session)?;
    for id in renewed {
        restart_ttl(session, *id, before.renewal_clock())?;
    }

    let LeaseTime { clock, extra_grace } = before.advanced_to(time);
    if clock > before.clock {
        session.set_lease_clock(clock);
    }
    if extra_grace != before.extra_grace {
        session.set_extra_grace(extra_grace);
    }

    // Do not delete lease keys while the data may be corrupt.
    if session.alarm_of(AlarmKind::Corrupt).is_some() {
        return Ok(());
    }
    let mut revoker = Revoker::new(max);
    for id in expired.iter().take(MAX_LEASES_EXPIRED) {
        // A renewal earlier in the log takes precedence.
        let due = session.lease(*id)?.filter(|lease| lease.ending || lease.expires_at <= clock || is_deposed);
        let Some(lease) = due else { continue };
        if revoker.revoke(session, lease)? == Revocation::Deferred || revoker.budget.keys == 0 {
            break;
        }
    }
    Ok(())
}
