//! Replay: the state of a moment, made of an archive.
//!
//! An archive holds copies of a cluster's state and the log that was applied behind each. To get to a moment,
//! the last copy before it is taken and the log applied by the code by which nodes do it (`entry_batch.rs`).
//! If a part of the log is missing, because the target was away for long, the next copy is taken back by
//! the history that it has (`Store::rewind`). `route.rs` finds the way, `ahead.rs` reads the log before it
//! is needed, `player.rs` applies it.
//!
//! Each segment tells the state hash at its end. So every replay proves itself: a state that differs from
//! that of the cluster in anything is not given out.

mod error;
mod plan;
mod player;
mod prefetch;
mod revision_times;

use std::collections::BTreeSet;
use std::path::Path;

use futures_util::future::join;
use kvorum_archive::{Archive, ArchiveError, Mark, Position};
use kvorum_backup_format::Header;

pub use self::error::{Object, ReplayError};
use self::plan::{Route, mark_of};
use self::player::{Finished, Laying, Player};
use self::prefetch::Ahead;
pub use self::revision_times::Times;
use super::data_dir::create_dir;
use super::snapshot::remove_dir;
use crate::mvcc::{EngineOptions, OLDEST_REVISION, ReadError, Store};
use crate::tasks;

/// The moment whose state is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// The end of the archive.
    Newest,
    /// The revision.
    Revision(i64),
    /// The last revision that had been reached by then, in milliseconds of Unix time.
    Time(u64),
}

/// A state that was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replayed {
    /// The cluster that it was the state of.
    pub cluster_id: String,
    /// The copy of the state that it was made of.
    pub base: Position,
    /// Its revision.
    pub revision: i64,
    /// A time at which that had been reached, in milliseconds of Unix time; `None` if it is not known.
    pub time_ms: Option<u64>,
    /// The times of this and of earlier revisions, as far as the log tells that was read.
    pub times: Times,
    /// The end of the archive, as far as it can be read.
    pub newest: Position,
    /// Why there may be more behind that, if the end can't be read.
    pub end_fault: Option<String>,
    /// Its hash, over keys, users and roles.
    pub state_hash: u64,
    /// Segments of the log whose hash was compared.
    pub proven: u64,
    /// Bytes that were read from the target.
    pub bytes: u64,
    /// Whether later changes of keys were taken back. Leases, users, roles and alarms are later ones then.
    pub is_rewound: bool,
}

/// Makes, in the empty folder `place`, the state of a moment. The store is closed and on disk when this
/// returns.
///
/// # Errors
/// See [`ReplayError`]. The folder is of no use then.
///
/// # Cancel safety
/// When dropped, work that has begun in the folder may go on for some seconds.
pub async fn replay(
    archive: &Archive,
    until: Until,
    place: &Path,
    options: &EngineOptions,
) -> Result<Replayed, ReplayError> {
    let (replayed, store) = follow(archive, until, place, options, &BTreeSet::new(), &|_, _| {}).await?;
    blocking(move || Ok(store.close()?)).await?;
    Ok(replayed)
}

/// The same, for somebody who needs the state whatever it takes: where an object is spoiled, another way
/// is looked for, by an earlier copy of the state or by the history in a later one. Answers what
/// was in the way too, and tells how many bytes it has read of how many. The store is open when this
/// returns.
///
/// # Errors
/// As [`replay`]; the first obstacle if there is no way around it.
///
/// # Cancel safety
/// As [`replay`].
pub async fn replay_around(
    archive: &Archive,
    until: Until,
    place: &Path,
    options: &EngineOptions,
    tell: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<(Replayed, Store, Vec<ReplayError>), ReplayError> {
    let (mut avoided, mut obstacles) = (BTreeSet::new(), Vec::new());
    loop {
        let failure = match follow(archive, until, place, options, &avoided, tell).await {
            Ok((replayed, store)) => return Ok((replayed, store, obstacles)),
            Err(failure) => failure,
        };
        let spoiled = if let ReplayError::Spoiled { object, .. } = &failure { Some(*object) } else { None };
        let has_no_way = matches!(failure, ReplayError::Outside { .. } | ReplayError::Empty(_));
        if spoiled.is_some_and(|object| avoided.insert(object)) {
            obstacles.push(failure);
            let place = place.to_owned();
            blocking(move || Ok(remove_dir(&place).and_then(|()| create_dir(&place))?)).await?;
        } else if has_no_way && !obstacles.is_empty() {
            return Err(obstacles.swap_remove(0));
        } else {
            return Err(failure);
        }
    }
}

/// How many keys hold something else at the revision `end` than at `revision`; `None` if the newest state has
/// no history back to there. The caller names the end, because an archive grows while it is read. That state
/// is made in the empty folder `place`.
///
/// # Errors
/// As [`replay`].
pub async fn keys_changed_between(
    archive: &Archive,
    revision: i64,
    end: i64,
    place: &Path,
    options: &EngineOptions,
) -> Result<Option<u64>, ReplayError> {
    let bases = archive.bases().await?;
    let newest = bases.last().ok_or_else(|| ReplayError::Empty(archive.cluster_id().to_owned()))?;
    // A revision that is compacted in a copy is compacted in all that follows from it.
    if plan::header_of(archive, &newest.begin).await?.compacted > revision {
        return Ok(None);
    }
    let (_, store) =
        follow(archive, Until::Revision(end), place, options, &BTreeSet::new(), &|_, _| {}).await?;
    blocking(move || match store.keys_changed_since(revision) {
        Ok(keys) => Ok(Some(keys)),
        Err(ReadError::Compacted { .. }) => Ok(None),
        Err(error @ (ReadError::FutureRevision { .. } | ReadError::Stopped | ReadError::Storage(_))) => {
            Err(error.into_trouble().into())
        }
    })
    .await
}

/// The end of an archive, if it has begun. If its last segment is damaged, or not sealed with the key, it is
/// the place up to which the others lead, with the reason: all before it can be restored as ever.
///
/// # Errors
/// When the target can't be read.
pub async fn end_of(archive: &Archive) -> Result<(Option<Position>, Option<String>), ArchiveError> {
    let fault = match archive.end().await {
        Err(error) if error.is_of_one_object() || matches!(error, ArchiveError::Sealed { .. }) => {
            error.to_string()
        }
        end => return Ok((end?.map(|end| end.position), None)),
    };
    let Some(base) = archive.bases().await?.pop() else { return Ok((None, Some(fault))) };
    let last = archive.segments(&base.begin).await?.pop().unwrap_or(base);
    Ok((Some(last.begin), Some(fault)))
}

/// The oldest revision that an archive can give back: its first copy of the state has some history. `None` if
/// there is no copy yet.
///
/// # Errors
/// When the target can't be read, or that copy.
pub async fn oldest_revision(archive: &Archive) -> Result<Option<i64>, ReplayError> {
    let bases = archive.bases().await?;
    let Some(first) = bases.first() else { return Ok(None) };
    let compacted = plan::header_of(archive, &first.begin).await?.compacted;
    Ok(Some(compacted.max(OLDEST_REVISION)))
}

/// Makes the state, past the objects that are `avoided`, and leaves its store open.
async fn follow(
    archive: &Archive,
    until: Until,
    place: &Path,
    options: &EngineOptions,
    avoided: &BTreeSet<Object>,
    tell: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<(Replayed, Store), ReplayError> {
    let cluster_id = archive.cluster_id().to_owned();
    let Route { base, segments, revision: wanted, time_ms } = Route::find(archive, until, avoided).await?;
    let of = base.bytes + segments.iter().map(|segment| segment.bytes).sum::<u64>();
    let header = lay_base(archive, &base.begin, place, |read| tell(read, of)).await?;
    let mut player = {
        let (place, options, cluster_id) = (place.to_owned(), options.clone(), cluster_id.clone());
        blocking(move || Player::open(&place, &options, &cluster_id, base.begin, &header)).await?
    };
    let (mut reached, mut proven, mut read) = (base.begin, 0, base.bytes);
    let mut times = Times::default();
    let mut ahead = Ahead::new(archive.clone(), segments);
    while let Some((stored, segment, sum)) = ahead.next().await? {
        reached = reached.max(segment.header.end);
        times.note(segment.header.marks.iter().copied().chain([mark_of(&segment.header.end)]));
        let wanted = wanted.filter(|_| ahead.is_over());
        let (next, is_proven) = blocking(move || player.play(&segment, sum, wanted)).await?;
        player = next;
        proven += u64::from(is_proven);
        read += stored.bytes;
        tell(read, of);
    }
    let finished = {
        let (place, options) = (place.to_owned(), options.clone());
        blocking(move || player.finish(wanted, &place, &options)).await?
    };
    let (newest, end_fault, time_ms) = if until == Until::Newest {
        (reached, None, Some(reached.time_ms))
    } else {
        let (end, fault) = end_of(archive).await?;
        (end.unwrap_or(reached), fault, time_ms)
    };
    let Finished { store, revision, state_hash, is_rewound } = finished;
    times.note(time_ms.map(|time_ms| Mark { time_ms, revision }));
    let replayed = Replayed {
        cluster_id,
        base: base.begin,
        revision,
        time_ms,
        times,
        newest,
        end_fault,
        state_hash,
        proven,
        bytes: read,
        is_rewound,
    };
    Ok((replayed, store))
}

/// Writes the copy of the state that begins at `begin` into the folder `place`, and tells how many bytes of
/// it have come.
async fn lay_base(
    archive: &Archive,
    begin: &Position,
    place: &Path,
    tell: impl Fn(u64),
) -> Result<Header, ReplayError> {
    let failed = |error| ReplayError::at(archive, Object::Base(*begin), error);
    let mut reader = archive.read_base(begin).await.map_err(failed)?;
    let mut laying = Laying::new(archive.cluster_id(), *begin, place);
    let mut read = 0;
    let mut next = reader.next().await.map_err(failed)?;
    while let Some(piece) = next {
        read += piece.len() as u64;
        // The next piece comes while this one is written.
        let writing = blocking(move || laying.take(&piece));
        let (written, coming) = join(writing, reader.next()).await;
        laying = written?;
        next = coming.map_err(failed)?;
        tell(read);
    }
    blocking(move || laying.finish()).await
}

/// Runs work that blocks on a thread that may.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ReplayError> + Send + 'static,
) -> Result<T, ReplayError> {
    tasks::spawn_blocking(work).await?
}
