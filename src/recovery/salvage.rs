//! Salvage: rebuilds the state of a surviving node whose own is unreadable.
//!
//! The state is a function of the log (I3), so any copy that the log continues from will do: one of the
//! node's snapshots, or another node's state. If all copies are corrupt, one with only single-bit errors can
//! be corrected from its checksums. Otherwise the copies are advanced to the same entry and merged. The hash
//! chain verifies the result.
//!
//! Corrupt logs may contain entries that no intact log has. They are merged too (`merge_logs.rs`), and
//! applied to that state.
//!
//! All of this happens in a new state generation. Nothing changes until it is complete and
//! [installed](StagedState::install), and the next start cleans up after an interruption.
//!
//! A flipped bit is corrected in a copy, whose records are then all read with block checksum verification and
//! rewritten. Running nodes do none of this, because an intact copy from a peer is better.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvorum_core::auth::AuthStore;
use kvorum_core::error::StorageError;
use kvorum_mvcc::{EngineOptions, ReadError, Store, merge};

use super::merge_logs::EntryPool;
use crate::Entry;
use crate::store::applied_state::Applied;
use crate::store::apply::load_auth_store;
use crate::store::data_dir::{DataDir, remove_dir, sync_dir};
use crate::store::entry_batch::{EntryBatch, decode_commands};
use crate::store::generation;
use crate::store::log::db::LogDb;
use crate::store::repair::inspect::{DataDirReport, Readability, first_index, read_log, read_state, visit};
use crate::store::repair::verify_state::verify_state_offline;
use crate::store::snapshot::{self, SnapshotDir, link_files, sync_files};

/// Maximum number of entries per write batch.
const ENTRIES_PER_BATCH: usize = 1_024;

/// Where a salvaged state comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SalvageSource {
    /// The log alone, which is complete from the first entry.
    Log,
    /// The intact copy in this directory, plus the log after it.
    Copy(PathBuf),
    /// The copy in this directory with its single-bit errors corrected, plus the log after it.
    BitCorrected(PathBuf),
    /// The merged readable parts of the corrupt copies in these directories, plus the log after them. Only
    /// the merge shows whether they suffice.
    Merged(Vec<PathBuf>),
}

impl SalvageSource {
    /// Finds a source for the state of `data`, whose contents are described by `own`, using its own files or
    /// those of `others`. Returns `None` if there is none.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn find(
        data: &DataDir,
        own: &DataDirReport,
        others: &[&DataDirReport],
    ) -> Result<Option<Self>, StorageError> {
        // Without a log, only a state that needs no further entries will do.
        let has_log = own.log == Readability::Intact;
        let begin =
            if has_log { first_index(&read_log(data)?) } else { own.end.map_or(0, |last| last.index + 1) };

        // Prefer this node's own files: a snapshot, or else a log that was never purged.
        for snapshot in snapshot::finished_in(&data.snapshots())? {
            match read_state(snapshot.path()) {
                Ok(next) if next >= begin => return Ok(Some(Self::Copy(snapshot.path().to_owned()))),
                Err(error) if !error.is_corruption() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        if has_log && begin == 0 {
            return Ok(Some(Self::Log));
        }

        // Next best is another node's intact state, if this node's log continues from it.
        let far_enough = |copy: &DataDirReport| {
            let (dir, next) = copy.location.as_ref()?;
            (*next >= begin).then(|| dir.clone())
        };
        let mut intact = others.iter().filter(|other| other.state == Readability::Intact);
        if let Some(dir) = intact.find_map(|other| far_enough(other)) {
            return Ok(Some(Self::Copy(dir)));
        }

        // Only corrupt copies remain. Use one whose errors could be corrected, or else merge several.
        let copies = [own].into_iter().chain(others.iter().copied());
        if let Some(dir) = copies.clone().filter(|copy| copy.repaired.is_some()).find_map(far_enough) {
            return Ok(Some(Self::BitCorrected(dir)));
        }
        let dirs: Vec<_> = copies.filter_map(far_enough).collect();
        Ok((dirs.len() > 1).then_some(Self::Merged(dirs)))
    }

    /// Returns the source that copies the intact state of `own`.
    pub fn from_intact(own: &DataDirReport) -> Option<Self> {
        own.location.as_ref().map(|(dir, _)| Self::Copy(dir.clone()))
    }

    /// Builds the state in a new generation in `data`, applies the entries of `beyond` that it lacks, and
    /// verifies it.
    ///
    /// # Errors
    /// [`StorageError`] if some data is unreadable in all copies, or on I/O errors.
    pub fn stage(
        &self,
        data: &DataDir,
        beyond: &[Entry],
        options: &EngineOptions,
    ) -> Result<StagedState, StorageError> {
        let state = data.state();
        let number = generation::unused(&state, generation::current(&state).ok().flatten().unwrap_or(0));
        let dir = generation::dir(&state, number);

        let repaired = match self {
            Self::Log => 0,
            Self::Copy(from) => {
                link_files(&SnapshotDir::kept(from.clone()), &dir)?;
                0
            }
            Self::BitCorrected(from) => merge(&[Store::open_read_only(from, options)?], &dir, options)?,
            Self::Merged(copies) => merge_copies(data, copies, &dir, options)?,
        };

        if !beyond.is_empty() {
            advance(&dir, options, |next, apply| {
                for entry in beyond.iter().filter(|entry| entry.log_id.index >= next) {
                    apply(entry)?;
                }
                Ok(())
            })?;
        }

        // The state must be verified and durable before it may be installed.
        let store = Store::open(&dir, options)?;
        let verified = verify_state_offline(&store, &dir).map_err(ReadError::into_storage_error)?;
        store.close()?;
        sync_files(&dir)?;
        sync_dir(&state)?;
        Ok(StagedState { number, repaired, verified })
    }
}

/// Returns the entries that advance the state of `own`, in `data`, beyond its own log. They are merged from
/// that log and the readable parts of the logs in `others`. Returns nothing if there are no such entries.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn beyond_log(
    data: &DataDir,
    own: &DataDirReport,
    others: &[&DataDir],
) -> Result<Vec<Entry>, StorageError> {
    let begin = match &own.location {
        // A rebuilt state may start anywhere in the log.
        _ if own.state != Readability::Intact && own.log == Readability::Intact => {
            first_index(&read_log(data)?)
        }
        Some((_, next)) => *next,
        None => 0,
    };
    let logs: Vec<_> =
        [data].iter().chain(others).map(|data| data.log()).filter(|log| log.exists()).collect();
    let logs: Vec<_> = logs.iter().map(PathBuf::as_path).collect();
    Ok(EntryPool::read(&logs, begin)?.into_log(own.end))
}

/// A salvaged state, staged to replace the corrupt one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StagedState {
    number: u64,
    /// Number of ranges that were unreadable in one copy and recovered from another.
    pub repaired: u64,
    /// Number of changes verified by the hash chain.
    pub verified: u64,
}

impl StagedState {
    /// Makes it the current state of `data`. Durable on return.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn install(&self, data: &DataDir) -> Result<(), StorageError> {
        generation::set_current(&data.state(), self.number)
    }
}

/// Merges several corrupt stores into a new one in `dir`. Returns how often one copy supplied what another
/// lacked.
fn merge_copies(
    data: &DataDir,
    copies: &[PathBuf],
    dir: &Path,
    options: &EngineOptions,
) -> Result<u64, StorageError> {
    let open_read_only = |copy: &Path| Store::open_read_only(copy, options);
    let next =
        |store: &Store| Ok::<_, StorageError>(Applied::load(store)?.log_id.map_or(0, |last| last.index + 1));
    let mut stores = copies.iter().map(|copy| open_read_only(copy)).collect::<Result<Vec<_>, _>>()?;
    let reached = stores.iter().map(next).collect::<Result<Vec<_>, _>>()?;
    let furthest = reached.iter().copied().max().unwrap_or(0);

    // Copies can be merged only at the same entry. Advance those that are behind, each in a new directory, so that
    // the originals are not modified.
    let mut advanced = Vec::new();
    for ((store, copy), reached) in stores.iter_mut().zip(copies).zip(reached) {
        if reached < furthest {
            let own = dir.with_extension(format!("{}", advanced.len()));
            link_files(&SnapshotDir::kept(copy.clone()), &own)?;
            let log = LogDb::open_read_only(&data.log())?;
            advance(&own, options, |next, apply| visit(&log, next, furthest, apply))?;
            *store = open_read_only(&own)?;
            advanced.push(own);
        }
    }

    let repaired = merge(&stores, dir, options);
    drop(stores);
    for own in &advanced {
        remove_dir(own)?;
    }
    repaired
}

/// Callback that applies an entry.
type Apply<'a> = &'a mut dyn FnMut(&Entry) -> Result<(), StorageError>;

/// Applies entries to the store in `dir`. `entries` receives the next index, and passes each entry to the
/// callback.
pub(super) fn advance(
    dir: &Path,
    options: &EngineOptions,
    entries: impl FnOnce(u64, Apply<'_>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let store = Store::open(dir, options)?;
    let applied = Applied::load(&store)?;
    let auth_store = Arc::new(load_auth_store(&store)?);
    let next = applied.log_id.map_or(0, |last| last.index + 1);

    // The callback cannot move out of a variable that it captures, so the batch is in an `Option`.
    let mut batch = Some(EntryBatch::new(&store, applied, auth_store));
    let mut batched = 0;
    entries(next, &mut |entry| {
        let commands = decode_commands(entry)?;
        if let Some(full) =
            batch.take_if(|batch| batch.is_full_for(&commands) || batched >= ENTRIES_PER_BATCH)
        {
            let (applied, auth_store) = commit(full)?;
            batched = 0;
            batch = Some(EntryBatch::new(&store, applied, auth_store));
        }
        batched += 1;
        let Some(batch) = &mut batch else { return Ok(()) };
        batch.apply(entry, &commands, None, drop)
    })?;

    batch.map(commit).transpose()?;
    store.close()
}

/// Commits `batch`, and returns the applied state and the auth store from which the next one starts.
fn commit(batch: EntryBatch<'_>) -> Result<(Applied, Arc<AuthStore>), StorageError> {
    let EntryBatch { mut session, auth, applied, has_membership } = batch;
    applied.put(&mut session, has_membership);
    session.commit()?;
    Ok((applied, auth.auth_store))
}
