//! A state for a survivor whose own can't be read.
//!
//! The state is what the log has made (I3). So any copy of it will do from which the log leads on: a snapshot
//! of the node, or the state of another one. If all of them are damaged, one will do in which single bits
//! have flipped, for its checksums tell which. Else they are brought to the same entry and put together. The chain of
//! hashes proves what comes of that.
//!
//! Damaged logs may hold entries that no whole one has. They are put together too (`log_remains.rs`), and applied to
//! that state.
//!
//! All of this happens in a new generation of the state. Until it is whole and [taken](Laid::take) nothing has
//! changed, and the next start clears what was interrupted.
//!
//! A flipped bit is flipped back in a copy, all records of which are then read by the checksums of their
//! blocks and written anew. Running nodes do none of this: a peer's sound copy is the better one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::inspect::{Part, Survivor, begin_of, read_log, read_state, visit};
use super::merge_logs::Remains;
use crate::Entry;
use crate::error::StorageError;
use crate::mvcc::{EngineOptions, ReadError, Store, merge};
use crate::store::applied_state::Applied;
use crate::store::apply::stored_rules;
use crate::store::data_dir::{DataDir, sync_dir};
use crate::store::entry_batch::{EntryBatch, commands_of};
use crate::store::generation;
use crate::store::log::db::LogDb;
use crate::store::snapshot::{self, SnapshotDir, link_files, remove_dir, sync_files};

/// Most entries in one write batch.
const ENTRIES_PER_BATCH: usize = 1_024;

/// The way to a state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Way {
    /// The log has everything since the beginning.
    Log,
    /// The whole copy in this folder, and the log behind it.
    Copy(PathBuf),
    /// The copy in this folder, in which flipped bits were flipped back, and the log behind it.
    Mended(PathBuf),
    /// The parts that the damaged copies in these folders have together, and the log behind them. Whether that is enough
    /// shows when it is done.
    Together(Vec<PathBuf>),
}

impl Way {
    /// Finds the way to a state for the folder `data`, whose node has what `own` says: by its own means, or by
    /// those of `others`. `None` if there is none.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn find(data: &DataDir, own: &Survivor, others: &[&Survivor]) -> Result<Option<Self>, StorageError> {
        // Without a log, only a state will do that needs none.
        let has_log = own.log == Part::Whole;
        let begin =
            if has_log { begin_of(&read_log(data)?) } else { own.end.map_or(0, |last| last.index + 1) };
        for snapshot in snapshot::finished_in(&data.snapshots())? {
            match read_state(snapshot.path()) {
                Ok(next) if next >= begin => return Ok(Some(Self::Copy(snapshot.path().to_owned()))),
                Err(error) if !error.is_damage() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        if has_log && begin == 0 {
            return Ok(Some(Self::Log));
        }
        let far_enough = |copy: &Survivor| {
            let (place, next) = copy.place.as_ref()?;
            (*next >= begin).then(|| place.clone())
        };
        let mut whole = others.iter().filter(|other| other.state == Part::Whole);
        if let Some(place) = whole.find_map(|other| far_enough(other)) {
            return Ok(Some(Self::Copy(place)));
        }
        let copies = [own].into_iter().chain(others.iter().copied());
        if let Some(place) = copies.clone().filter(|copy| copy.mended.is_some()).find_map(far_enough) {
            return Ok(Some(Self::Mended(place)));
        }
        let places: Vec<_> = copies.filter_map(far_enough).collect();
        Ok((places.len() > 1).then_some(Self::Together(places)))
    }

    /// The way to a copy of the state of `own`, which is whole.
    pub fn of_whole(own: &Survivor) -> Option<Self> {
        own.place.as_ref().map(|(place, _)| Self::Copy(place.clone()))
    }

    /// Makes the state in a new generation of that in `data`, applies what it lacks of the entries `beyond`, and
    /// proves it.
    ///
    /// # Errors
    /// When the copies lack something together, or the file system refuses.
    pub fn lay(
        &self,
        data: &DataDir,
        beyond: &[Entry],
        options: &EngineOptions,
    ) -> Result<Laid, StorageError> {
        let state = data.state();
        let number = generation::unused(&state, generation::current(&state).ok().flatten().unwrap_or(0));
        let place = generation::folder(&state, number);
        let mended = match self {
            Self::Log => 0,
            Self::Copy(from) => {
                link_files(&SnapshotDir::kept(from.clone()), &place)?;
                0
            }
            Self::Mended(from) => merge(&[Store::open_read_only(from, options)?], &place, options)?,
            Self::Together(copies) => put_together(data, copies, &place, options)?,
        };
        if !beyond.is_empty() {
            advance(&place, options, |next, apply| {
                beyond.iter().filter(|entry| entry.log_id.index >= next).try_for_each(apply)
            })?;
        }
        let store = Store::open(&place, options)?;
        let proven = store.prove().map_err(ReadError::into_trouble)?;
        store.close()?;
        sync_files(&place)?;
        sync_dir(&state)?;
        Ok(Laid { number, mended, proven })
    }
}

/// The entries by which the state of `own`, in the folder `data`, comes further than by its own log: out of that, and
/// of all that can be read of the logs in the folders `others`. None unless there are such entries.
///
/// # Errors
/// When the file system refuses.
pub fn beyond_log(data: &DataDir, own: &Survivor, others: &[&DataDir]) -> Result<Vec<Entry>, StorageError> {
    let begin = match &own.place {
        // A state that is made anew may begin anywhere in the log.
        _ if own.state != Part::Whole && own.log == Part::Whole => begin_of(&read_log(data)?),
        Some((_, next)) => *next,
        None => 0,
    };
    let logs: Vec<_> =
        [data].iter().chain(others).map(|data| data.log()).filter(|log| log.exists()).collect();
    let logs: Vec<_> = logs.iter().map(PathBuf::as_path).collect();
    Ok(Remains::read(&logs, begin)?.into_log(own.end))
}

/// A state that waits to take the place of a damaged one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Laid {
    number: u64,
    /// How many stretches one copy could not read, and another one could.
    pub mended: u64,
    /// How many changes were proven by the chain of hashes.
    pub proven: u64,
}

impl Laid {
    /// Makes it the state in `data`. Durable when this returns.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn take(&self, data: &DataDir) -> Result<(), StorageError> {
        generation::set_current(&data.state(), self.number)
    }
}

/// Makes one store of several damaged ones in the folder `place`, and answers how often one had what another
/// lacks.
fn put_together(
    data: &DataDir,
    copies: &[PathBuf],
    place: &Path,
    options: &EngineOptions,
) -> Result<u64, StorageError> {
    let look = |copy: &Path| Store::open_read_only(copy, options);
    let next =
        |store: &Store| Ok::<_, StorageError>(Applied::of(store)?.log_id.map_or(0, |last| last.index + 1));
    let mut stores = copies.iter().map(|copy| look(copy)).collect::<Result<Vec<_>, _>>()?;
    let reached = stores.iter().map(next).collect::<Result<Vec<_>, _>>()?;
    let furthest = reached.iter().copied().max().unwrap_or(0);
    // None of the folders but the new one changes.
    let mut advanced = Vec::new();
    for ((store, copy), reached) in stores.iter_mut().zip(copies).zip(reached) {
        if reached < furthest {
            let own = place.with_extension(format!("{}", advanced.len()));
            link_files(&SnapshotDir::kept(copy.clone()), &own)?;
            let log = LogDb::open_read_only(&data.log())?;
            advance(&own, options, |next, apply| visit(&log, next, furthest, apply))?;
            *store = look(&own)?;
            advanced.push(own);
        }
    }
    let mended = merge(&stores, place, options);
    drop(stores);
    advanced.iter().try_for_each(|own| remove_dir(own))?;
    mended
}

/// The receiver of entries that are to be applied.
type Apply<'a> = &'a mut dyn FnMut(&Entry) -> Result<(), StorageError>;

/// Applies entries to the store in the folder `place`. `entries` is told the index of the next one, and hands them on.
fn advance(
    place: &Path,
    options: &EngineOptions,
    entries: impl FnOnce(u64, Apply<'_>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let store = Store::open(place, options)?;
    let (applied, rules) = (Applied::of(&store)?, Arc::new(stored_rules(&store)?));
    let next = applied.log_id.map_or(0, |last| last.index + 1);
    let write = |batch: EntryBatch<'_>| {
        let EntryBatch { mut session, access, applied, has_membership } = batch;
        applied.put(&mut session, has_membership);
        session.commit()?;
        Ok::<_, StorageError>((applied, access.rules))
    };
    let (mut batch, mut gathered) = (Some(EntryBatch::new(&store, applied, rules)), 0);
    entries(next, &mut |entry| {
        let commands = commands_of(entry)?;
        if let Some(full) =
            batch.take_if(|batch| batch.is_full_for(&commands) || gathered >= ENTRIES_PER_BATCH)
        {
            let (applied, rules) = write(full)?;
            gathered = 0;
            batch = Some(EntryBatch::new(&store, applied, rules));
        }
        gathered += 1;
        batch.as_mut().map_or(Ok(()), |batch| batch.apply(entry, &commands, false, drop))
    })?;
    batch.map_or(Ok(()), |batch| write(batch).map(drop))?;
    store.close()
}
