//! Force new cluster: bootstraps a single-node cluster from the state of a former cluster.
//!
//! An extracted backup and the data directory of a last surviving node end up the same: a complete state, no
//! usable log, and `force_new_cluster` set in `IDENTITY`. At its next start, the node makes itself the only
//! member, at its configured address. Its log starts after the state, so nodes that join later need a
//! snapshot.
//!
//! The node that imports etcd's data in a takeover does the same with all of its members, and
//! assigns the cluster id only after they have agreed (`takeover/proof.rs`).
//!
//! The procedure is crash-safe. While the flag is set, each start repeats it with whatever is in the
//! directory. The flag is cleared, by recording the new cluster, only once state and log are durable. The new
//! cluster has a new id, so members of the former one are rejected like those of any other cluster.
//!
//! The state gets a log id of term 0, like the first entry of every cluster, and any old log is removed. Raft
//! then sees the same as after a purge and restart: a node that needs to build a snapshot, with no other
//! voter to ask for a vote.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use kvorum_mvcc::EngineOptions;
use openraft::vote::RaftLeaderId as _;

use crate::store::applied_state::Applied;
use crate::store::apply;
use crate::store::data_dir::{DataDir, DataDirError, clear_dir};
use crate::store::generation;
use crate::store::log::codec::LeaderId;
use crate::{LogId, Member, Membership, StoredMembership};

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
    clear_dir(&data.log())?;
    clear_dir(&data.snapshots())
}
