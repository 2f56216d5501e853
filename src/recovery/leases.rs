//! The leases of a state that a new cluster starts from.
//!
//! If writes may be lost, so may the key of a lock, while its holder's lease is still there. A holder that could renew
//! that lease would never notice, and would work beside the next one. Such leases are therefore *retired*. They are not
//! revoked, because their holders may rely on them until their TTL has passed (I18).

use bytes::Bytes;
use kvorum_api::MIGRATION_LEASE;
use kvorum_core::command::RETIRED_LEASES_LEVEL;
use kvorum_core::error::StorageError;
use kvorum_mvcc::{Lease, LeaseMark, Store, WriteSession};

use crate::store::lease_table::{LeaseTime, expiry};

/// Number of leases, or of their keys, read at a time.
const LEASES_PER_BATCH: usize = 4_096;
/// The TTL in seconds of a migration's placeholder once no cutover can follow. The leases that it stands for are
/// unknown, so this is the default of etcd's sessions.
const ABANDONED_PLACEHOLDER_TTL: i64 = 60;

/// Resets every live lease to its full TTL, because no client could renew it meanwhile. A retired one stays retired.
pub(super) fn restart_leases(store: &Store) -> Result<(), StorageError> {
    let clock = LeaseTime::load(store)?.renewal_clock();
    update_live_leases(store, |session, lease| {
        let mark = lease.mark.filter(|mark| *mark == LeaseMark::Retired);
        let ttl = if lease.id == MIGRATION_LEASE { ABANDONED_PLACEHOLDER_TTL } else { lease.ttl };
        session.set_lease(Lease { ttl, expires_at: expiry(clock, ttl), mark, ..lease });
    })
}

/// Lets every live lease run out its TTL, and refuses its renewals. Idempotent.
///
/// If there is one, it raises the feature level, because an earlier release would not know that it is retired.
///
/// # Errors
/// [`StorageError`] if storage fails.
pub fn retire_leases(store: &Store) -> Result<(), StorageError> {
    update_live_leases(store, |session, lease| {
        session.raise_feature_level(RETIRED_LEASES_LEVEL);
        session.set_lease(Lease { mark: Some(LeaseMark::Retired), ..lease });
    })
}

/// Calls `update` for each lease that has not ended, and commits in batches.
fn update_live_leases(
    store: &Store,
    update: impl Fn(&mut WriteSession<'_>, Lease),
) -> Result<(), StorageError> {
    let mut after = i64::MIN;
    loop {
        let leases = store.leases(after, LEASES_PER_BATCH)?;
        let Some(last) = leases.last() else { return Ok(()) };
        after = last.id;

        let mut session = store.begin();
        for lease in leases.into_iter().filter(|lease| !lease.ending) {
            update(&mut session, lease);
        }
        session.commit()?;
    }
}

/// Prepares a restored store for clients that have seen later revisions: bumps it to `revision`,
/// which no client can know. Keeps the history up to the revision `committed`, which is none of it for zero. Resets
/// every lease that has not ended to its full TTL, because no client could renew it meanwhile. Returns the new revision.
///
/// # Errors
/// [`StorageError`] if storage fails.
pub fn bump_revision(store: &Store, committed: i64, revision: i64) -> Result<i64, StorageError> {
    store.bump_with_gap(committed, revision)?;
    restart_leases(store)?;
    Ok(revision)
}

/// What becomes of the leased keys of a restored state.
#[derive(Debug, Default)]
pub struct LeasedKeys {
    /// Number of keys whose lease is live. They expire with it.
    pub live: u64,
    /// Number of keys whose lease has ended. The new cluster deletes them when it starts.
    pub expired: u64,
    /// The first few of those.
    pub first_expired: Vec<Bytes>,
}

/// Counts the leased keys of a restored state.
///
/// # Errors
/// [`StorageError`] if storage fails.
pub fn leased_keys(store: &Store) -> Result<LeasedKeys, StorageError> {
    /// Maximum number of expired keys that are named.
    const MAX_NAMED: usize = 10;

    let mut found = LeasedKeys::default();
    let mut after = i64::MIN;
    loop {
        let leases = store.leases(after, LEASES_PER_BATCH)?;
        let Some(last) = leases.last() else { return Ok(found) };
        after = last.id;

        for lease in leases {
            let mut from = None;
            loop {
                let keys = store.lease_keys(lease.id, from.as_deref(), LEASES_PER_BATCH)?;
                if lease.ending {
                    found.expired += keys.len() as u64;
                    let room = MAX_NAMED - found.first_expired.len();
                    found.first_expired.extend(keys.iter().take(room).cloned());
                } else if lease.ttl != kvorum_api::MIGRATION_LEASE_TTL {
                    found.live += keys.len() as u64;
                }

                // Only a full page can be followed by another.
                from = keys.into_iter().nth(LEASES_PER_BATCH - 1);
                if from.is_none() {
                    break;
                }
            }
        }
    }
}
