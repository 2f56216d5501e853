//! Force new cluster: bootstraps a single-node cluster from the state of a former cluster.
//!
//! An extracted backup and the data directory of a last surviving node end up the same: a complete state, no
//! usable log, and `force_new_cluster` set in `IDENTITY`. At its next start, the node makes itself the only
//! member, at its configured address. Its log starts after the state, so nodes that join later need a
//! snapshot.
//!
//! The node that imports etcd's data in a takeover does the same with all of its members, and
//! assigns the cluster id only after they have agreed (`members/bootstrap/takeover.rs`).
//!
//! The procedure is crash-safe. While the flag is set, each start repeats it with whatever is in the
//! directory. The flag is cleared, by recording the new cluster, only once state and log are durable. The new
//! cluster has a new id, so members of the former one are rejected like those of any other cluster.
//!
//! The state gets a log id of term 0, like the first entry of every cluster, and any old log is removed. Raft
//! then sees the same as after a purge and restart: a node that needs to build a snapshot, with no other
//! voter to ask for a vote.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use kvorum_mvcc::{EngineOptions, RangeQuery, ReadError, ScanBudget, Store};
use openraft::vote::RaftLeaderId as _;

use super::leases::restart_leases;
use crate::store::applied_state::Applied;
use crate::store::apply;
use crate::store::data_dir::{DataDir, DataDirError, sync_dir};
use crate::store::generation;
use crate::store::log::codec::LeaderId;
use crate::store::snapshot::sync_files;
use crate::{LogId, Member, Membership, StoredMembership};

/// Number of leases, or of their keys, read at a time.
pub(super) const LEASES_PER_BATCH: usize = 4_096;

/// Rewrites the state in `data` for a cluster whose voters are `members`, including this node, and removes
/// the former log. Returns the log id after which the new log starts. Durable on return, and idempotent.
///
/// An earlier `auth disable` stays in effect, unless the node `has_initial_root`, a password to enable authentication with.
///
/// # Errors
/// [`DataDirError::RestoredStateMissing`] if there is no state, [`DataDirError::Storage`] if storage fails.
pub fn adopt_state(
    data: &DataDir,
    members: BTreeMap<NodeId, Member>,
    has_initial_root: bool,
    options: &EngineOptions,
) -> Result<LogId, DataDirError> {
    if generation::current(&data.state())?.is_none() {
        return Err(DataDirError::RestoredStateMissing(data.state()));
    }

    remove_log(data)?;
    let generation = generation::open_current(&data.state(), options)?;
    let store = generation.mvcc();

    // Record the new membership as if one more entry had been applied.
    let id = data.node_id();
    // Term 0, like the first entry of every new cluster, sorts before everything that a leader writes.
    let log_id = LogId::new(LeaderId::new(0, id), Applied::load(store)?.index() + 1);
    let voters: BTreeSet<_> = members.keys().copied().collect();
    let membership = Membership::new(vec![voters], members).expect("each voter has an address");
    let membership = StoredMembership::new(Some(log_id), membership);
    let applied = Applied { log_id: Some(log_id), membership };
    let mut session = store.begin();
    applied.put(&mut session, true);

    // Otherwise the former cluster's unstarted members would be admitted to the new one.
    apply::clear_member_attributes(&mut session);
    // The former cluster may have ended any of its tokens after this state.
    for (token, _) in store.tokens()? {
        session.delete_token(token);
    }

    if has_initial_root && let Some(auth_store) = apply::load_auth_store(store)?.as_never_enabled() {
        apply::save_auth_store(&mut session, &auth_store).expect("it has the size of the stored one");
    }

    session.commit()?;
    store.flush()?;
    Ok(log_id)
}

/// Removes the log and the snapshots before a new cluster is forced.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn remove_log(data: &DataDir) -> Result<(), StorageError> {
    clear(&data.log())?;
    clear(&data.snapshots())
}

/// Deletes the contents of a directory, but not the directory itself, which may be a mount point.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn clear(dir: &Path) -> Result<(), StorageError> {
    let failed = |error: io::Error| StorageError::file("reading the directory", dir, &error);
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
    };
    for entry in entries {
        let entry = entry.map_err(failed)?;
        if entry.file_name() == "lost+found" {
            continue;
        }
        let path = entry.path();
        let is_dir = entry.file_type().map_err(failed)?.is_dir();
        let removed = if is_dir { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(|error| StorageError::file("removing", &path, &error))?;
    }
    sync_dir(dir)
}

/// Returns the directory in which to create the initial store of the state directory `state`.
pub fn initial_store_dir(state: &Path) -> PathBuf {
    generation::dir(state, generation::FIRST)
}

/// Finalizes the state directory `state`, whose store has been created and closed. Durable on return.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn complete_state(state: &Path) -> Result<(), StorageError> {
    sync_files(&initial_store_dir(state))?;
    generation::set_current(state, generation::FIRST)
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

/// Counts the keys of a restored state, within the limits of `budget`.
///
/// # Errors
/// [`ReadError`] if the scan fails or is stopped.
pub fn count_keys(store: &Store, budget: &ScanBudget<'_>) -> Result<u64, ReadError> {
    let all = RangeQuery { limit: 0, max_bytes: 0, keys_only: true, count_only: true, ..RangeQuery::ALL };
    Ok(store.range(&all, budget)?.count.unwrap_or_default())
}
