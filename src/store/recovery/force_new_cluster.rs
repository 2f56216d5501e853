//! Refounding: a new cluster of one node begins with the state that another cluster has left.
//!
//! A backup that was unpacked and the folder of a last survivor end alike: as a folder that holds a
//! whole state and no log that counts, and whose `IDENTITY` says `force_new_cluster`. When its node starts the
//! next time, it makes itself the only member, at the address with which it was started. Its log
//! begins behind the state: whoever joins later has to be sent a snapshot, for no log leads there.
//!
//! The founder of a cluster that etcd's tools have restored does the same for all of its members, and names
//! the cluster only once they have agreed (`members/founding.rs`).
//!
//! A crash may come at any moment. As long as `IDENTITY` says so, each start starts over with what lies
//! there. It says something else only once state and log are on disk, by naming the new cluster.
//! The new cluster has an id of its own, so that members of the former one are refused as those of any other.
//!
//! The state gets a log id of term 0, as the first entry of every cluster has one, and remains of an older
//! log are removed. Raft then finds what it finds after every purge and restart: a node with a snapshot to
//! build, and nobody else to ask for a vote.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use openraft::vote::RaftLeaderId as _;

use crate::codec::{read_versioned, versioned};
use crate::command::MAX_BUMPED_REVISION;
use crate::error::StorageError;
use crate::mvcc::{EngineOptions, Meter, OLDEST_REVISION, RangeQuery, ReadError, Store};
use crate::store::applied_state::Applied;
use crate::store::apply;
use crate::store::data_dir::{DataDir, DataDirError, sync_dir};
use crate::store::generation;
use crate::store::log::codec::LeaderId;
use crate::store::snapshot::sync_files;
use crate::{LogId, Member, Membership, NodeId, StoredMembership};

/// The cell with the archive of the cluster whose state a new one has begun with.
const FORMER: &str = "former";
const FORMER_VERSION: u8 = 1;
/// Leases that get their time anew in one batch.
const LEASES_AT_ONCE: usize = 4_096;

/// Makes the state in `data` that of a cluster whose voters are `members`, this node among them, and removes
/// what is left of the former log. Answers the log id behind which the new log is to begin. Durable when
/// this returns, and may be repeated.
///
/// # Errors
/// [`DataDirError::NothingRestored`] when there is no state, and when the storage fails.
pub fn adopt_state(
    data: &DataDir,
    members: BTreeMap<NodeId, Member>,
    options: &EngineOptions,
) -> Result<LogId, DataDirError> {
    if generation::current(&data.state())?.is_none() {
        return Err(DataDirError::NothingRestored(data.state()));
    }
    forget_log(data)?;
    let generation = generation::open_current(&data.state(), options)?;
    let store = generation.store();
    let id = data.node_id();
    // Of term 0, as the entry with which each new cluster begins: all that leaders write comes later.
    let log_id = LogId::new(LeaderId::new(0, id), Applied::of(store)?.index() + 1);
    let voters: BTreeSet<_> = members.keys().copied().collect();
    let membership = Membership::new(vec![voters], members).expect("each voter has an address");
    let membership = StoredMembership::new(Some(log_id), membership);
    let applied = Applied { log_id: Some(log_id), membership };
    let mut session = store.begin();
    applied.put(&mut session, true);
    // Members that were to come would be taken in here.
    apply::forget_cards(&mut session);
    session.commit()?;
    store.flush()?;
    Ok(log_id)
}

/// Removes the log and the snapshots of a folder that is to be refounded.
///
/// # Errors
/// When the file system refuses.
pub fn forget_log(data: &DataDir) -> Result<(), StorageError> {
    clear(&data.log())?;
    clear(&data.snapshots())
}

/// Removes all that is in a folder, but not the folder: a disk may be mounted there.
///
/// # Errors
/// When the file system refuses.
pub fn clear(folder: &Path) -> Result<(), StorageError> {
    let failed = |error: io::Error| StorageError::file("reading the folder", folder, &error);
    let entries = match fs::read_dir(folder) {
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
        let is_folder = entry.file_type().map_err(failed)?.is_dir();
        let removed = if is_folder { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(|error| StorageError::file("removing", &path, &error))?;
    }
    sync_dir(folder)
}

/// Notes in a state, from which a new cluster is to begin, which archive its past is in: the one that has the
/// name `former`, mostly the id of the former cluster. All members get it with the state.
///
/// # Errors
/// When the storage fails.
pub fn note_former(store: &Store, former: &str) -> Result<(), StorageError> {
    let mut session = store.begin();
    session.set_meta(FORMER, versioned(FORMER_VERSION, &former.to_owned()));
    session.commit().map(drop)
}

/// The name of that archive; `None` if the cluster began with no other one's state.
///
/// # Errors
/// When the storage fails, or the note can't be read.
pub fn former_of(store: &Store) -> Result<Option<String>, StorageError> {
    let Some(cell) = store.meta(FORMER)? else { return Ok(None) };
    let name = read_versioned(cell, "name of the former archive", FORMER_VERSION, |r| r.string("name"));
    let name = name.map_err(|source| StorageError::Corrupt { what: "the former archive", source })?;
    Ok(Some(name).filter(|name| !name.is_empty()))
}

/// Whether the store's history is whole and began with an empty cluster: not with the state of another one,
/// be that an etcd.
///
/// # Errors
/// When the storage fails.
pub fn began_empty(store: &Store) -> Result<bool, StorageError> {
    Ok(store.compacted_revision() <= OLDEST_REVISION && store.meta(FORMER)?.is_none())
}

/// The folder in which a store is to be made that becomes the state in the folder `state`.
pub fn place_of_store(state: &Path) -> PathBuf {
    generation::folder(state, generation::FIRST)
}

/// Completes the folder `state`, whose store was made and closed. Durable when this returns.
///
/// # Errors
/// When the file system refuses.
pub fn complete_state(state: &Path) -> Result<(), StorageError> {
    sync_files(&place_of_store(state))?;
    generation::set_current(state, generation::FIRST)
}

/// Prepares a store for clients that remember more than it holds: revisions go on at `unseen`, which none
/// of them can know, and all before are compacted. Leases get all of their time anew, for nobody could
/// renew them meanwhile. With `revives_leases` those too that were being ended, because the keys that they
/// had lost are back. Answers the revision.
///
/// # Errors
/// When the storage fails.
pub fn leap(store: &Store, unseen: i64, revives_leases: bool) -> Result<i64, StorageError> {
    // Without the last bound, a store at the end of all revisions would repeat some.
    let revision = unseen.min(MAX_BUMPED_REVISION).max(store.revision() + 1);
    let mut session = store.begin();
    session.bump_revision(revision)?;
    session.commit()?;
    let (clock, mut after) = (store.lease_clock()?, i64::MIN);
    loop {
        let leases = store.leases(after, LEASES_AT_ONCE)?;
        let Some(last) = leases.last() else { return Ok(revision) };
        after = last.id;
        let mut session = store.begin();
        for lease in leases.iter().filter(|lease| revives_leases || !lease.ending) {
            session.set_lease(apply::granted(lease.id, lease.ttl, clock));
        }
        session.commit()?;
    }
}

/// How many keys a restored state has, as far as `meter` lets them be read.
///
/// # Errors
/// When they can't be read.
pub fn count_keys(store: &Store, meter: &Meter<'_>) -> Result<u64, ReadError> {
    let all = RangeQuery { limit: 0, max_bytes: 0, keys_only: true, count_only: true, ..RangeQuery::ALL };
    Ok(store.range(&all, meter)?.count.unwrap_or_default())
}
