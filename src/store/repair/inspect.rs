//! Disaster recovery after quorum loss: inspects a stopped node's data directory, and applies its whole log
//! to its state.
//!
//! Inspection modifies nothing. Finishing the log uses the same code as a normal start, except that every
//! entry is declared committed. That may be false, and no quorum is left to decide. The state must therefore
//! never rejoin its cluster, which [`DataDir::begin_recovery`] ensures.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvorum_core::NodeId;
use kvorum_core::auth::AuthStore;
use kvorum_core::error::StorageError;
use kvorum_core::memory_budget::MemoryBudget;
use kvorum_mvcc::{EngineOptions, OLDEST_REVISION, Store};
use openraft::StorageHelper;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use tokio::sync::watch;

use crate::raft_types::can_share_log;
use crate::store::applied_state::Applied;
use crate::store::apply::load_auth_store;
use crate::store::data_dir::DataDir;
use crate::store::data_dir::membership_cache::CachedMembership;
use crate::store::generation;
use crate::store::log::codec::{LeaderId, Payload};
use crate::store::log::db::{Extent, LogDb};
use crate::store::log::{FatalHook, LogOptions, RocksLogStore};
use crate::store::snapshot::{self, INSPECT_OPTIONS, SnapshotDir};
use crate::store::state_machine::StateMachineStore;
use crate::{Entry, LogId, StoredMembership, TypeConfig};

/// Bytes of log entries read at a time.
const ENTRIES_BYTES: usize = 8 << 20;

/// Whether a part of a data directory is readable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Readability {
    /// Everything inspected so far is readable.
    Intact,
    /// It does not exist.
    #[default]
    Missing,
    /// It is corrupt, for this reason.
    Corrupt(String),
}

impl Readability {
    /// Returns the description of the corruption, if any.
    pub fn corruption(&self) -> Option<&str> {
        if let Self::Corrupt(reason) = self { Some(reason) } else { None }
    }

    /// Classifies the result of a `read`, and returns its value unless the data is corrupt.
    fn classify<T>(read: Result<T, StorageError>) -> Result<(Self, Option<T>), StorageError> {
        match read {
            Ok(read) => Ok((Self::Intact, Some(read))),
            Err(error) if error.is_corruption() => Ok((Self::Corrupt(error.to_string()), None)),
            Err(error) => Err(error),
        }
    }
}

/// What a stopped node's data directory contains.
#[derive(Debug, Default)]
pub struct DataDirReport {
    /// The log. Unless it is intact, the node may have lost acknowledged entries.
    pub log: Readability,
    /// The state, or the snapshot that is about to replace it.
    pub state: Readability,
    /// The node's last log id: that of the log if it is intact, otherwise the last applied one. Among several
    /// nodes, the one with the highest has every committed entry that any of them has.
    pub end: Option<LogId>,
    /// Index of the last entry known to be committed, or zero. Later entries may be committed too.
    pub committed: u64,
    /// Index of the last applied entry; zero if there is none.
    pub applied: u64,
    applied_id: Option<LogId>,
    /// The state's revision, before the rest of the log is applied.
    pub revision: i64,
    /// The state's directory and its next log index, if its applied position is readable.
    pub(crate) location: Option<(PathBuf, u64)>,
    /// The copy of a corrupt state with single-bit errors corrected, if `location` refers to it.
    pub repaired: Option<SnapshotDir>,
    /// The memberships that may be in effect: the state's, and later ones in the log.
    memberships: Vec<StoredMembership>,
    /// The log's vote and bounds, as far as they could be read.
    extent: Extent,
}

impl DataDirReport {
    /// Inspects each part of the directory `data` separately, reading only as much as it takes to see what is
    /// there.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn inspect(data: &DataDir) -> Result<Self, StorageError> {
        let state = data.state();
        let dir = generation::current(&state).map(|number| Some(generation::dir(&state, number?)));
        let (readability, dir) = Readability::classify(dir)?;
        let mut report = Self { state: readability, revision: OLDEST_REVISION, ..Self::default() };
        match dir.flatten() {
            Some(dir) => report.state = Readability::classify(report.inspect_state(dir))?.0,
            None if report.state == Readability::Intact => report.state = Readability::Missing,
            None => {}
        }

        // A node that stopped while installing a peer's snapshot has it ahead of its state, and installs it
        // at the next start. An unreadable one is ignored.
        let newest = snapshot::finished_in(&data.snapshots())?.into_iter().next();
        if let Some(newest) = newest
            && newest.meta().is_ok_and(|meta| meta.last_log_id > report.end)
        {
            let ahead = Readability::classify(report.inspect_state(newest.path().to_owned()))?.0;
            if !matches!(report.state, Readability::Corrupt(_)) {
                report.state = ahead;
            }
        }

        if RocksLogStore::exists(&data.log())? {
            let log = LogDb::open_read_only(&data.log());
            let inspected = log.and_then(|log| report.inspect_log(&log));
            report.record_log_result(inspected)?;
        }

        // If corruption hides the membership, fall back to the cached copy.
        if report.memberships.is_empty() && report.state.corruption().or(report.log.corruption()).is_some() {
            let cached = CachedMembership::load(data)
                .and_then(|cached_membership| cached_membership.into_membership(data.node_id()));
            report.memberships.extend(cached);
        }
        Ok(report)
    }

    /// Inspects the state in the directory `dir`.
    fn inspect_state(&mut self, dir: PathBuf) -> Result<(), StorageError> {
        let store = Store::open_read_only(&dir, &INSPECT_OPTIONS)?;
        let applied = Applied::load(&store)?;
        (self.applied, self.committed, self.end) = (applied.index(), applied.index(), applied.log_id);
        (self.applied_id, self.revision) = (applied.log_id, store.revision());
        self.location = Some((dir, applied.log_id.map_or(0, |last| last.index + 1)));
        self.memberships = vec![applied.membership];
        self.memberships.retain(|membership| membership.voter_ids().next().is_some());
        Ok(())
    }

    fn inspect_log(&mut self, log: &LogDb) -> Result<(), StorageError> {
        let found = log.load()?;
        self.extent = found;
        // A state installed from a snapshot may be ahead of the log.
        self.end = self.end.max(found.last);
        self.committed = self.committed.max(found.committed.map_or(0, |committed| committed.index));
        let Some(first) = found.first else { return Ok(()) };
        // The very first entry has index 0, which is also the applied index of an empty state.
        let next = if self.applied == 0 { first } else { first.max(self.applied + 1) };
        visit(log, next, end_index(&found), |entry| {
            self.record_memberships(std::slice::from_ref(entry));
            Ok(())
        })
    }

    /// Records the result of a `read` of the log. The entries of a corrupt log do not count, because they
    /// would not be applied.
    fn record_log_result(&mut self, read: Result<(), StorageError>) -> Result<(), StorageError> {
        self.log = Readability::classify(read)?.0;
        if self.log != Readability::Intact {
            self.end = self.applied_id;
        }
        Ok(())
    }

    /// Records the memberships in `entries`, which lie beyond the state's applied position.
    pub fn record_memberships(&mut self, entries: &[Entry]) {
        for entry in entries {
            if let Payload::Membership(membership) = &entry.payload {
                self.memberships.push(StoredMembership::new(Some(entry.log_id), membership.clone()));
            }
        }
    }

    /// Verifies the whole state and log, including the parts that startup would not read.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors. Corruption is recorded in the report instead.
    pub fn read_all(&mut self, data: &DataDir) -> Result<(), StorageError> {
        if let (Readability::Intact, Some((dir, _))) = (&self.state, &self.location) {
            self.state = Readability::classify(read_state(dir))?.0;
        }
        if self.log == Readability::Intact {
            self.record_log_result(read_log(data).map(drop))?;
        }
        Ok(())
    }

    /// Switches to a copy of the corrupt state, if correcting single-bit errors makes it readable. The copy
    /// uses hard links, and is deleted when this is dropped.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn correct_single_bit(&mut self, data: &DataDir) -> Result<(), StorageError> {
        let (Readability::Corrupt(_), Ok(Some(number))) = (&self.state, generation::current(&data.state()))
        else {
            return Ok(());
        };

        let state = generation::dir(&data.state(), number);
        let copy = SnapshotDir::incoming(&data.snapshots(), "repaired")?;
        if !state.exists() {
            return Ok(());
        }
        snapshot::link_files(&SnapshotDir::kept(state), copy.path())?;
        let corrected = kvorum_mvcc::engine::correct_single_bit(copy.path()).and_then(|_| copy.meta());
        let (_, Some(covered)) = Readability::classify(corrected)? else { return Ok(()) };

        // Skip the copy if a snapshot that was being installed is further ahead.
        if covered.last_log_id.map_or(0, |last| last.index) >= self.applied {
            self.inspect_state(copy.path().to_owned())?;
            self.repaired = Some(copy);
            if self.log == Readability::Intact {
                self.inspect_log(&LogDb::open_read_only(&data.log())?)?;
            }
        }
        Ok(())
    }

    /// Returns the last known members: id, address, and whether each is a voter.
    pub fn members(&self) -> Vec<(NodeId, String, bool)> {
        let Some(membership) = self.memberships.last() else { return Vec::new() };
        let voters: BTreeSet<_> = membership.voter_ids().collect();
        membership.nodes().map(|(id, member)| (*id, member.addr.clone(), voters.contains(id))).collect()
    }

    /// Returns the index of the entry that holds the last membership.
    pub fn membership_index(&self) -> Option<u64> {
        self.memberships.last()?.log_id().map(|set| set.index)
    }

    /// Returns the last entry that the node knows to be committed.
    pub fn committed_id(&self) -> Option<LogId> {
        self.applied_id.max(self.extent.committed)
    }

    /// Returns the term of the node's vote; zero if it has none.
    pub fn voted_term(&self) -> u64 {
        self.extent.vote.map_or(0, |vote| vote.leader_id.term)
    }

    /// Returns the node that it voted for last, and the leader that wrote its last entry.
    pub fn leaders(&self) -> impl Iterator<Item = LeaderId> + use<> {
        self.extent.vote.map(|vote| vote.leader_id).into_iter().chain(self.end.map(|end| end.leader_id))
    }

    /// Returns whether the log is readable up to the applied index. A shorter log may have lost its tail.
    pub fn has_intact_log(&self) -> bool {
        self.log == Readability::Intact && self.extent.last >= self.applied_id
    }

    /// Returns whether the log is intact, and has an entry at `index`.
    pub fn has_entry(&self, index: u64) -> bool {
        let is_in_log =
            self.extent.first.is_some_and(|first| (first..end_index(&self.extent)).contains(&index));
        is_in_log && self.has_intact_log()
    }

    /// Returns whether `entry` provably conflicts with the log in `data`, given that the log ends at `end`.
    ///
    /// # Errors
    /// [`StorageError`] if the log cannot be read.
    pub fn contradicts(
        &self,
        data: &DataDir,
        end: Option<LogId>,
        entry: LogId,
    ) -> Result<bool, StorageError> {
        let known = [end, self.applied_id, self.extent.purged];
        if known.iter().flatten().any(|own| !can_share_log(own, &entry)) {
            return Ok(true);
        }
        let mut differs = false;
        if self.has_entry(entry.index) {
            visit(&LogDb::open_read_only(&data.log())?, entry.index, entry.index + 1, |own| {
                differs = own.log_id != entry;
                Ok(())
            })?;
        }
        Ok(differs)
    }

    /// Returns whether nodes that are not among `present` could have committed a write by themselves.
    pub fn others_had_quorum(&self, present: &BTreeSet<NodeId>) -> bool {
        // A committed membership supersedes all earlier ones. A later one may have been overwritten, or be in
        // effect.
        let committed = self.committed.min(self.end.map_or(0, |end| end.index));
        let is_committed = |it: &StoredMembership| it.log_id().is_none_or(|set| set.index <= committed);
        let Some(settled) = self.memberships.iter().rposition(is_committed) else { return true };
        // Either set of a joint membership can continue alone with the next entry, which the other set never
        // gets.
        let mut sets = self.memberships.iter().skip(settled).flat_map(StoredMembership::get_joint_config);
        sets.any(|voters| 2 * voters.intersection(present).count() < voters.len())
    }

    /// Returns whether `present` form a quorum, and so can continue as the existing cluster.
    pub fn has_quorum(&self, present: &BTreeSet<NodeId>) -> bool {
        self.membership().is_quorum(present)
    }

    /// Returns the last membership, which is empty if there is none.
    pub fn membership(&self) -> CachedMembership {
        self.memberships.last().map_or_default(CachedMembership::from_membership)
    }
}

/// Verifies the checksums of the whole state in `dir`, and returns its next log index.
///
/// # Errors
/// [`StorageError`] if any part is corrupt or unreadable.
pub(crate) fn read_state(dir: &Path) -> Result<u64, StorageError> {
    let covered = SnapshotDir::kept(dir.to_owned()).read_all()?;
    Ok(covered.last_log_id.map_or(0, |last| last.index + 1))
}

/// Returns whether the state in `data` is readable enough to show that authentication is disabled.
pub fn is_auth_disabled(data: &DataDir) -> bool {
    let has_state = generation::current(&data.state()).is_ok_and(|number| number.is_some());
    has_state && stored_auth_store(data).is_ok_and(|auth_store| !auth_store.is_enabled())
}

/// Reads the users and roles in `data` without changing a file. A directory without a state has none.
///
/// # Errors
/// [`StorageError`] if the state is corrupt or unreadable.
pub fn stored_auth_store(data: &DataDir) -> Result<AuthStore, StorageError> {
    stored_state(data)?.map_or_else(|| Ok(AuthStore::default()), |store| load_auth_store(&store))
}

/// Opens the state in `data`, if it has one, without changing a file.
///
/// # Errors
/// [`StorageError`] if the state is corrupt or unreadable.
pub fn stored_state(data: &DataDir) -> Result<Option<Store>, StorageError> {
    let Some(number) = generation::current(&data.state())? else { return Ok(None) };
    Store::open_read_only(&generation::dir(&data.state(), number), &INSPECT_OPTIONS).map(Some)
}

/// Reads the applied membership in `data` without changing a file. A directory without a state has no members.
///
/// # Errors
/// [`StorageError`] if the state is corrupt or unreadable.
pub fn stored_membership(data: &DataDir) -> Result<CachedMembership, StorageError> {
    let Some(store) = stored_state(data)? else { return Ok(CachedMembership::default()) };
    Ok(CachedMembership::from_membership(&Applied::load(&store)?.membership))
}

/// Reads the whole log in `data`, and returns its extent.
///
/// # Errors
/// [`StorageError`] if any part is corrupt or unreadable.
pub(crate) fn read_log(data: &DataDir) -> Result<Extent, StorageError> {
    let log = LogDb::open_read_only(&data.log())?;
    let found = log.load()?;
    visit(&log, first_index(&found), end_index(&found), |_| Ok(()))?;
    Ok(found)
}

/// Returns the log's first index.
pub(crate) fn first_index(log: &Extent) -> u64 {
    log.purged.map_or(0, |purged| purged.index + 1)
}

/// Returns the index after the last entry.
fn end_index(log: &Extent) -> u64 {
    log.last.map_or(0, |last| last.index + 1)
}

/// Visits the entries of `log` in `next..end`.
pub(crate) fn visit(
    log: &LogDb,
    mut next: u64,
    end: u64,
    mut visit: impl FnMut(&Entry) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    while next < end {
        let mut entries = Vec::new();
        log.read(next, end, ENTRIES_BYTES, &mut entries)?;
        next += entries.len() as u64;
        for entry in &entries {
            visit(entry)?;
        }
    }
    Ok(())
}

/// Applies the rest of the log in `data` to the state, committed or not, and closes the log. The log is
/// ignored unless `has_log` is set.
///
/// # Errors
/// [`StorageError`] if the log or the state cannot be read or written.
pub async fn finish_log(
    data: &DataDir,
    has_log: bool,
    options: &EngineOptions,
) -> Result<StateMachineStore, StorageError> {
    if !has_log {
        let (_, durable_log) = watch::channel(None);
        let mut store = StateMachineStore::open(data, options, durable_log, MemoryBudget::new(usize::MAX))?;
        // Install a pending snapshot, as Openraft does in the case below.
        let newest = store.get_current_snapshot().await.map_err(|error| failed(error.to_string()))?;
        if let Some(newest) = newest.filter(|newest| newest.meta.last_log_id > store.applied_log_id()) {
            let installed = store.install_snapshot(&newest.meta, newest.snapshot).await;
            installed.map_err(|error| failed(error.to_string()))?;
        }
        return Ok(store);
    }
    replay_log(data, RocksLogStore::end, options).await
}

/// Applies the entries of the intact log in `data` that are known to be committed, as a start would, and returns the
/// resulting revision.
///
/// # Errors
/// [`StorageError`] if storage fails.
pub async fn committed_revision(data: &DataDir, options: &EngineOptions) -> Result<i64, StorageError> {
    let store = replay_log(data, RocksLogStore::committed, options).await?;
    store.flush()?;
    Ok(store.mvcc().revision())
}

fn failed(reason: String) -> StorageError {
    StorageError::Database { action: "applying the rest of the log", reason }
}

/// Declares the log committed up to the entry that `end` selects, and applies it that far.
async fn replay_log(
    data: &DataDir,
    end: fn(&RocksLogStore) -> Option<LogId>,
    options: &EngineOptions,
) -> Result<StateMachineStore, StorageError> {
    // No fatal hook is needed: closing the log reports a failed write, and nothing relies on it before that.
    let fatal: FatalHook = Arc::new(|_| {});
    let mut log = RocksLogStore::open(&data.log(), LogOptions::default(), fatal)?;
    let mut store = StateMachineStore::open(data, options, log.durable(), MemoryBudget::new(usize::MAX))?;
    let end = end(&log);
    log.save_committed(end).await.map_err(|error| failed(error.to_string()))?;
    let mut starting = StorageHelper::<TypeConfig, _, _>::new(&mut log, &mut store).with_id(data.node_id());
    let started = Box::pin(starting.get_initial_state()).await;
    started.map_err(|error| failed(error.to_string()))?;
    log.close().await?;
    Ok(store)
}
