//! The holdings of a stopped node, and how all of its log comes into its state: for nodes that survived
//! the majority of their cluster.
//!
//! To look changes nothing. To finish the log is what a node does at every start, by the same code, but
//! for one thing: the log is told that all it holds is committed. The claim may be wrong, and nobody is left
//! who could tell. So the state can't go back into its cluster afterwards, which
//! [`DataDir::begin_recovery`] sees to.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::StorageHelper;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use tokio::sync::watch;

use crate::error::StorageError;
use crate::memory_budget::InflightBytes;
use crate::mvcc::{EngineOptions, OLDEST_REVISION, Store};
use crate::raft_types::fit_one_log;
use crate::store::applied_state::Applied;
use crate::store::apply::stored_rules;
use crate::store::data_dir::DataDir;
use crate::store::data_dir::membership_cache::Roster;
use crate::store::generation;
use crate::store::log::codec::{LeaderId, Payload};
use crate::store::log::db::{Extent, LogDb};
use crate::store::log::{FatalHook, LogOptions, RocksLogStore};
use crate::store::snapshot::{self, LOOK, SnapshotDir};
use crate::store::state_machine::StateMachineStore;
use crate::{Entry, LogId, NodeId, StoredMembership, TypeConfig};

/// Bytes of log entries that are looked at together.
const ENTRIES_BYTES: usize = 8 << 20;

/// How much of a part of a folder can be read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Part {
    /// All that was looked at.
    Whole,
    /// There is nothing.
    #[default]
    Missing,
    /// Not all of it, for this reason.
    Damaged(String),
}

impl Part {
    /// How it is damaged, if it is.
    pub fn damage(&self) -> Option<&str> {
        if let Self::Damaged(reason) = self { Some(reason) } else { None }
    }

    /// The part that was `read`, unless it is damaged.
    fn of<T>(read: Result<T, StorageError>) -> Result<(Self, Option<T>), StorageError> {
        match read {
            Ok(read) => Ok((Self::Whole, Some(read))),
            Err(error) if error.is_damage() => Ok((Self::Damaged(error.to_string()), None)),
            Err(error) => Err(error),
        }
    }
}

/// The holdings of a stopped node.
#[derive(Debug, Default)]
pub struct Survivor {
    /// Its log. Without one that is whole it may lack what it has confirmed.
    pub log: Part,
    /// Its state, or the snapshot that is to take its place.
    pub state: Part,
    /// The last entry that it has, in its log if that is whole, or applied. Of several nodes, the one whose last entry is
    /// the latest has all that any of them has of what was committed.
    pub end: Option<LogId>,
    /// Index of the last entry that is known to be committed; later ones may be committed too. Zero if
    /// there is none.
    pub committed: u64,
    /// Index of the last applied entry; zero if there is none.
    pub applied: u64,
    applied_id: Option<LogId>,
    /// The revision of the state, before the rest of the log is applied.
    pub revision: i64,
    /// The folder with the state, if that tells how far it has come, and the index of the entry that comes next.
    pub(in crate::store) place: Option<(PathBuf, u64)>,
    /// The copy of a damaged state in which flipped bits were flipped back, if `place` is that.
    pub mended: Option<SnapshotDir>,
    /// The memberships that may count: that of the state, and later ones in the log.
    memberships: Vec<StoredMembership>,
    /// The vote and the bounds of its log, as far as they were read.
    extent: Extent,
}

impl Survivor {
    /// Looks into the folder `data`: into each part of it apart, and only as far as it takes to know what
    /// there is.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn look(data: &DataDir) -> Result<Self, StorageError> {
        let state = data.state();
        let place = generation::current(&state).map(|number| Some(generation::folder(&state, number?)));
        let (part, place) = Part::of(place)?;
        let mut survivor = Self { state: part, revision: OLDEST_REVISION, ..Self::default() };
        match place.flatten() {
            Some(place) => survivor.state = Part::of(survivor.come_to(place))?.0,
            None if survivor.state == Part::Whole => survivor.state = Part::Missing,
            None => {}
        }
        // A node that stopped while it took a peer's snapshot over has that ahead of its state, and takes
        // it over when it starts. One that can't be read is none then.
        let newest = snapshot::finished_in(&data.snapshots())?.into_iter().next();
        if let Some(newest) =
            newest.filter(|newest| newest.meta().is_ok_and(|meta| meta.last_log_id > survivor.end))
        {
            let ahead = Part::of(survivor.come_to(newest.path().to_owned()))?.0;
            if !matches!(survivor.state, Part::Damaged(_)) {
                survivor.state = ahead;
            }
        }
        if RocksLogStore::exists(&data.log())? {
            let log = LogDb::open_read_only(&data.log());
            let looked = log.and_then(|log| survivor.look_into(&log));
            survivor.judge_log(looked)?;
        }
        if survivor.memberships.is_empty() && survivor.state.damage().or(survivor.log.damage()).is_some() {
            let noted = Roster::stored(data).and_then(|roster| roster.into_membership(data.node_id()));
            survivor.memberships.extend(noted);
        }
        Ok(survivor)
    }

    /// Takes note of the state in the folder `place`.
    fn come_to(&mut self, place: PathBuf) -> Result<(), StorageError> {
        let store = Store::open_read_only(&place, &LOOK)?;
        let applied = Applied::of(&store)?;
        (self.applied, self.committed, self.end) = (applied.index(), applied.index(), applied.log_id);
        (self.applied_id, self.revision) = (applied.log_id, store.revision());
        self.place = Some((place, applied.log_id.map_or(0, |last| last.index + 1)));
        self.memberships = vec![applied.membership];
        self.memberships.retain(|membership| membership.voter_ids().next().is_some());
        Ok(())
    }

    fn look_into(&mut self, log: &LogDb) -> Result<(), StorageError> {
        let found = log.load()?;
        self.extent = found;
        // A state from a snapshot may be ahead of the log.
        self.end = self.end.max(found.last);
        self.committed = self.committed.max(found.committed.map_or(0, |committed| committed.index));
        let Some(first) = found.first else { return Ok(()) };
        // The first entry of all has the index 0, which is that of an empty state too.
        let next = if self.applied == 0 { first } else { first.max(self.applied + 1) };
        visit(log, next, end_of(&found), |entry| {
            self.learn_members(std::slice::from_ref(entry));
            Ok(())
        })
    }

    /// Takes note of how the log was `read`. Entries of a damaged one don't count: nobody would apply them.
    fn judge_log(&mut self, read: Result<(), StorageError>) -> Result<(), StorageError> {
        self.log = Part::of(read)?.0;
        if self.log != Part::Whole {
            self.end = self.applied_id;
        }
        Ok(())
    }

    /// Takes note of the members that `entries` name, which lead further than its state has come.
    pub fn learn_members(&mut self, entries: &[Entry]) {
        for entry in entries {
            if let Payload::Membership(membership) = &entry.payload {
                self.memberships.push(StoredMembership::new(Some(entry.log_id), membership.clone()));
            }
        }
    }

    /// Reads all that the node has, whatever its start would read of it.
    ///
    /// # Errors
    /// When the file system refuses; damage only shows in what is left of it.
    pub fn read_all(&mut self, data: &DataDir) -> Result<(), StorageError> {
        if let (Part::Whole, Some((place, _))) = (&self.state, &self.place) {
            self.state = Part::of(read_state(place))?.0;
        }
        if self.log == Part::Whole {
            self.judge_log(read_log(data).map(drop))?;
        }
        Ok(())
    }

    /// Goes on with a copy of the damaged state if that can be read once single bits are flipped back. The copy is
    /// made of links, and goes with this.
    ///
    /// # Errors
    /// When the file system refuses.
    #[cfg(not(feature = "simulation"))]
    pub fn flip_back(&mut self, data: &DataDir) -> Result<(), StorageError> {
        let (Part::Damaged(_), Ok(Some(number))) = (&self.state, generation::current(&data.state())) else {
            return Ok(());
        };
        let (state, copy) = (
            generation::folder(&data.state(), number),
            SnapshotDir::incoming(&data.snapshots(), "repaired")?,
        );
        if !state.exists() {
            return Ok(());
        }
        snapshot::link_files(&SnapshotDir::kept(state), copy.path())?;
        let mending = crate::engine::flip_back(copy.path()).and_then(|_| copy.meta());
        let (_, Some(covered)) = Part::of(mending)? else { return Ok(()) };
        // A snapshot that was being taken over has more.
        if covered.last_log_id.map_or(0, |last| last.index) >= self.applied {
            self.come_to(copy.path().to_owned())?;
            self.mended = Some(copy);
            if self.log == Part::Whole {
                self.look_into(&LogDb::open_read_only(&data.log())?)?;
            }
        }
        Ok(())
    }

    /// The members that the node knows last: ids, addresses, and whether they vote.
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

    /// Returns whether the log can be read and reaches as far as the state. A shorter one may have lost its end.
    pub fn has_whole_log(&self) -> bool {
        self.log == Part::Whole && self.extent.last >= self.applied_id
    }

    /// Returns whether the history in `data`, once it ends with `end`, is known not to hold `entry`.
    ///
    /// # Errors
    /// When the log can't be read.
    pub fn contradicts(
        &self,
        data: &DataDir,
        end: Option<LogId>,
        entry: LogId,
    ) -> Result<bool, StorageError> {
        let known = [end, self.applied_id, self.extent.purged];
        if known.iter().flatten().any(|own| !fit_one_log(own, &entry)) {
            return Ok(true);
        }
        let is_in_log =
            self.extent.first.is_some_and(|first| (first..end_of(&self.extent)).contains(&entry.index));
        let mut differs = false;
        if is_in_log && self.has_whole_log() {
            visit(&LogDb::open_read_only(&data.log())?, entry.index, entry.index + 1, |own| {
                differs = own.log_id != entry;
                Ok(())
            })?;
        }
        Ok(differs)
    }

    /// Returns whether nodes that are not among `present` could have committed a write by themselves.
    pub fn others_had_majority(&self, present: &BTreeSet<NodeId>) -> bool {
        // A committed membership ends all earlier ones. A later one may have been overwritten, or be in force.
        let committed = self.committed.min(self.end.map_or(0, |end| end.index));
        let is_committed = |it: &StoredMembership| it.log_id().is_none_or(|set| set.index <= committed);
        let Some(settled) = self.memberships.iter().rposition(is_committed) else { return true };
        // Either set of a joint membership can go on alone with the next entry, which the other set never gets.
        let mut sets = self.memberships.iter().skip(settled).flat_map(StoredMembership::get_joint_config);
        sets.any(|voters| 2 * voters.intersection(present).count() < voters.len())
    }

    /// Whether `present` are a majority, and so can go on as the cluster that they are.
    pub fn is_majority(&self, present: &BTreeSet<NodeId>) -> bool {
        let are_many = |voters: &BTreeSet<NodeId>| 2 * voters.intersection(present).count() > voters.len();
        self.memberships.last().is_some_and(|last| last.get_joint_config().iter().all(are_many))
    }
}

/// Reads all of the state in the folder `place`, by the checksums with which it was written, and answers the index
/// of the entry that comes next.
///
/// # Errors
/// When not all of it can be read.
pub(in crate::store) fn read_state(place: &Path) -> Result<u64, StorageError> {
    let covered = SnapshotDir::kept(place.to_owned()).read_all()?;
    Ok(covered.last_log_id.map_or(0, |last| last.index + 1))
}

/// True if the state in `data` can be read far enough to tell that callers need not say who they are.
pub fn lets_anybody_in(data: &DataDir) -> bool {
    let Ok(Some(number)) = generation::current(&data.state()) else { return false };
    let store = Store::open_read_only(&generation::folder(&data.state(), number), &LOOK);
    store.and_then(|store| stored_rules(&store)).is_ok_and(|rules| !rules.is_enabled())
}

/// Reads all of the log in `data`, and answers what it has.
///
/// # Errors
/// When not all of it can be read.
pub(in crate::store) fn read_log(data: &DataDir) -> Result<Extent, StorageError> {
    let log = LogDb::open_read_only(&data.log())?;
    let found = log.load()?;
    visit(&log, begin_of(&found), end_of(&found), |_| Ok(()))?;
    Ok(found)
}

/// The index at which the log begins.
pub(in crate::store) fn begin_of(log: &Extent) -> u64 {
    log.purged.map_or(0, |purged| purged.index + 1)
}

/// The index behind the last entry.
fn end_of(log: &Extent) -> u64 {
    log.last.map_or(0, |last| last.index + 1)
}

/// Visits the entries of `log` from the index `next` to before `end`.
pub(in crate::store) fn visit(
    log: &LogDb,
    mut next: u64,
    end: u64,
    mut visit: impl FnMut(&Entry) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    while next < end {
        let mut entries = Vec::new();
        log.read(next, end, ENTRIES_BYTES, &mut entries)?;
        next += entries.len() as u64;
        entries.iter().try_for_each(&mut visit)?;
    }
    Ok(())
}

/// Applies all that the log in `data` still holds to its state, committed or not, and closes the log. Only with
/// `has_log` there is one that counts.
///
/// # Errors
/// When log or state can't be read or written.
pub async fn finish_log(
    data: &DataDir,
    has_log: bool,
    options: &EngineOptions,
) -> Result<StateMachineStore, StorageError> {
    let inflight = InflightBytes::new(usize::MAX);
    let failed = |reason: String| StorageError::Database { action: "applying the rest of the log", reason };
    if !has_log {
        let (_, durable_log) = watch::channel(None);
        let mut store = StateMachineStore::open(data, options, durable_log, inflight)?;
        // As below, where Openraft does it.
        let newest = store.get_current_snapshot().await.map_err(|error| failed(error.to_string()))?;
        if let Some(newest) = newest.filter(|newest| newest.meta.last_log_id > store.applied_log_id()) {
            let installed = store.install_snapshot(&newest.meta, newest.snapshot).await;
            installed.map_err(|error| failed(error.to_string()))?;
        }
        return Ok(store);
    }
    // Closing the log tells of a failed write too, and nobody relies on this one meanwhile.
    let fatal: FatalHook = Arc::new(|_| {});
    let mut log = RocksLogStore::open(&data.log(), LogOptions::default(), fatal)?;
    let mut store = StateMachineStore::open(data, options, log.durable(), inflight)?;
    let end = log.end();
    log.save_committed(end).await.map_err(|error| failed(error.to_string()))?;
    let mut starting = StorageHelper::<TypeConfig, _, _>::new(&mut log, &mut store).with_id(data.node_id());
    let started = Box::pin(starting.get_initial_state()).await;
    started.map_err(|error| failed(error.to_string()))?;
    log.close().await?;
    Ok(store)
}
