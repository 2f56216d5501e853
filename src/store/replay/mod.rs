//! Point-in-time recovery: rebuilds the state at a given revision or time from an archive.
//!
//! An archive holds base backups of a cluster's state, and the log applied after each. Replay takes the last
//! base backup before the target and applies the log with the same code as a node (`entry_batch.rs`). If part
//! of the log is missing, because the archive was unreachable for a long time, it rewinds the next base
//! backup using that backup's history (`Store::rewind`). `plan.rs` selects the objects, `prefetch.rs` reads
//! the log ahead, and `player.rs` applies it.
//!
//! Each segment records the state hash at its end, so every replay is verified: a state that differs from the
//! cluster's in any way is never returned.

mod error;
mod plan;
mod player;
mod prefetch;
mod revision_times;

use std::collections::BTreeSet;
use std::path::Path;

use futures_util::future::join;
use kvorum_archive::{Archive, ArchiveError, Mark, Position, StoredObject};
use kvorum_backup_format::Header;
use kvorum_mvcc::{EngineOptions, OLDEST_REVISION, ReadError, Store};

pub use self::error::{Object, ReplayError};
use self::plan::{ReplayPlan, marks};
use self::player::{BaseExtractor, Finished, Player, Stop};
use self::prefetch::Prefetcher;
pub use self::revision_times::Times;
use super::data_dir::create_dir;
use super::snapshot::remove_dir;
use crate::tasks;

/// The recovery target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Until {
    /// The end of the archive.
    #[default]
    Newest,
    /// This revision.
    Revision(i64),
    /// The last state that is known to have been reached by this time, in Unix milliseconds.
    Time(u64),
}

/// An interval in which the archive cannot place changes in time, because the node that shipped them was down or lagged,
/// or has thinned its samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UntimedInterval {
    /// The recovered state has every change from before this time, in Unix milliseconds.
    pub from_ms: u64,
    /// A time by which the changes of the interval had been made, in Unix milliseconds.
    pub to_ms: u64,
    /// The revision at that time.
    pub last_revision: i64,
    /// The version of the users and roles at that time, or zero if no sample has it.
    pub last_auth_version: u64,
}

/// The result of a replay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replayed {
    /// The cluster whose state was recovered.
    pub cluster_id: String,
    /// The base backup that the replay started from.
    pub base: Position,
    /// The recovered revision.
    pub revision: i64,
    /// A time by which that revision had been reached, in Unix milliseconds, if known.
    pub time_ms: Option<u64>,
    /// The interval around the target time whose changes may be missing, if there is one.
    pub untimed: Option<UntimedInterval>,
    /// The times of this and earlier revisions, as far as the replayed log records them.
    pub times: Times,
    /// The last readable position of the archive.
    pub newest: Position,
    /// Why the end of the archive is unreadable, in which case it may extend beyond `newest`.
    pub end_error: Option<String>,
    /// The state hash, over keys, users and roles.
    pub state_hash: u64,
    /// Number of log segments whose state hash was verified.
    pub verified_segments: u64,
    /// Bytes read from the archive.
    pub bytes: u64,
    /// Whether later key changes were rewound. If so, leases, users, roles and alarms are newer than the
    /// revision.
    pub is_rewound: bool,
}

/// Recovers the state at `until` into the empty directory `dir`. The store is closed and durable on return.
///
/// # Errors
/// See [`ReplayError`]. The directory's contents are then unusable.
///
/// # Cancel safety
/// If the future is dropped, work already started in the directory may continue for a few seconds.
pub async fn replay(
    archive: &Archive,
    until: Until,
    dir: &Path,
    options: &EngineOptions,
) -> Result<Replayed, ReplayError> {
    let (replayed, store) =
        replay_avoiding(archive, until, dir, options, &BTreeSet::new(), &|_, _| {}).await?;
    blocking(move || Ok(store.close()?)).await?;
    Ok(replayed)
}

/// Like [`replay`], but works around corrupt objects by using an earlier base backup or the history in a
/// later one. Also returns the errors that it worked around, and reports the bytes read and the total to
/// `progress`. The store is open on return.
///
/// # Errors
/// See [`replay`]. If there is no way around a corrupt object, returns the first such error.
///
/// # Cancel safety
/// See [`replay`].
pub async fn replay_with_fallback(
    archive: &Archive,
    until: Until,
    dir: &Path,
    options: &EngineOptions,
    progress: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<(Replayed, Store, Vec<ReplayError>), ReplayError> {
    let mut avoided = BTreeSet::new();
    let mut errors = Vec::new();
    loop {
        let failure = match replay_avoiding(archive, until, dir, options, &avoided, progress).await {
            Ok((replayed, store)) => return Ok((replayed, store, errors)),
            Err(failure) => failure,
        };

        // Start over without the corrupt object. If no plan is left, the first corrupt object is the cause to report.
        let corrupt_object =
            if let ReplayError::BadObject { object, .. } = &failure { Some(*object) } else { None };
        let has_no_plan = matches!(failure, ReplayError::OutOfRange { .. } | ReplayError::Empty(_));
        if corrupt_object.is_some_and(|object| avoided.insert(object)) {
            errors.push(failure);
            let dir = dir.to_owned();
            blocking(move || Ok(remove_dir(&dir).and_then(|()| create_dir(&dir))?)).await?;
        } else if has_no_plan && !errors.is_empty() {
            return Err(errors.swap_remove(0));
        } else {
            return Err(failure);
        }
    }
}

/// Counts the keys whose value at revision `end` differs from that at `revision`. Returns `None` if the
/// latest state has no history back to `revision`. The caller passes `end` because an archive grows while it
/// is read. The state at `end` is built in the empty directory `dir`.
///
/// # Errors
/// See [`replay`].
pub async fn keys_changed_between(
    archive: &Archive,
    revision: i64,
    end: i64,
    dir: &Path,
    options: &EngineOptions,
) -> Result<Option<u64>, ReplayError> {
    let bases = archive.bases().await?;
    let newest = bases.last().ok_or_else(|| ReplayError::Empty(archive.cluster_id().to_owned()))?;
    // A revision that is compacted in a base backup is compacted in every state derived from it.
    if plan::base_header(archive, &newest.begin).await?.compacted > revision {
        return Ok(None);
    }
    let (_, store) =
        replay_avoiding(archive, Until::Revision(end), dir, options, &BTreeSet::new(), &|_, _| {}).await?;
    blocking(move || match store.keys_changed_since(revision) {
        Ok(keys) => Ok(Some(keys)),
        Err(ReadError::Compacted { .. }) => Ok(None),
        Err(error @ (ReadError::FutureRevision { .. } | ReadError::Stopped | ReadError::Storage(_))) => {
            Err(error.into_storage_error().into())
        }
    })
    .await
}

/// Returns the end of an archive, or `None` if it is empty. If the last segment is corrupt or not encrypted
/// with the configured key, returns the position before it, along with the reason. Everything up to there can
/// still be restored.
///
/// # Errors
/// [`ArchiveError`] if the archive cannot be read.
pub async fn end_of(archive: &Archive) -> Result<(Option<Position>, Option<String>), ArchiveError> {
    let error_text = match archive.end().await {
        Err(error) if error.is_object_error() || matches!(error, ArchiveError::WrongKey { .. }) => {
            error.to_string()
        }
        end => return Ok((end?.map(|end| end.position), None)),
    };
    let Some(base) = archive.bases().await?.pop() else { return Ok((None, Some(error_text))) };
    let last = archive.segments(&base.begin).await?.pop().unwrap_or(base);
    Ok((Some(last.begin), Some(error_text)))
}

/// Returns the oldest restorable revision, taking the history in the first base backup into account. Returns
/// `None` if there is no base backup yet.
///
/// # Errors
/// [`ReplayError`] if the archive or that base backup cannot be read.
pub async fn oldest_revision(archive: &Archive) -> Result<Option<i64>, ReplayError> {
    let bases = archive.bases().await?;
    let Some(first) = bases.first() else { return Ok(None) };
    let compacted = plan::base_header(archive, &first.begin).await?.compacted;
    Ok(Some(compacted.max(OLDEST_REVISION)))
}

/// Recovers the state without using the `avoided` objects, and leaves its store open.
async fn replay_avoiding(
    archive: &Archive,
    until: Until,
    dir: &Path,
    options: &EngineOptions,
    avoided: &BTreeSet<Object>,
    progress: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<(Replayed, Store), ReplayError> {
    let ReplayPlan { base, segments, stop, time_ms, untimed } =
        ReplayPlan::find(archive, until, avoided).await?;
    let total = base.bytes + segments.iter().map(|segment| segment.bytes).sum::<u64>();

    // Restore the base backup, apply the log after it, and rewind whatever lies beyond the target.
    let header = download_base(archive, &base.begin, dir, |read| progress(read, total)).await?;
    let player = open_base(archive, base.begin, header, dir, options).await?;
    let (player, summary) =
        play_segments(archive, player, &base, segments, stop, |read| progress(read, total)).await?;
    let Finished { store, revision, state_hash, is_rewound } =
        finish_at(player, stop.map(|stop| stop.revision), dir, options).await?;

    // Only a replay to the end has seen where the archive ends.
    let Played { reached, mut times, verified_segments, bytes } = summary;
    let is_to_end = until == Until::Newest;
    let (end, end_error) = if is_to_end { (None, None) } else { end_of(archive).await? };
    let time_ms = if is_to_end { Some(reached.time_ms) } else { time_ms };
    times.record(time_ms.map(|time_ms| Mark { time_ms, revision }));

    let replayed = Replayed {
        cluster_id: archive.cluster_id().to_owned(),
        base: base.begin,
        revision,
        time_ms,
        untimed,
        times,
        newest: end.unwrap_or(reached),
        end_error,
        state_hash,
        verified_segments,
        bytes,
        is_rewound,
    };
    Ok((replayed, store))
}

/// Opens and verifies the base backup at `begin`, which has been downloaded into `dir`.
async fn open_base(
    archive: &Archive,
    begin: Position,
    header: Header,
    dir: &Path,
    options: &EngineOptions,
) -> Result<Player, ReplayError> {
    let dir = dir.to_owned();
    let options = options.clone();
    let cluster_id = archive.cluster_id().to_owned();
    blocking(move || Player::open(&dir, &options, &cluster_id, begin, &header)).await
}

/// A summary of the log segments that a replay has applied.
struct Played {
    /// The end of the furthest segment, or else the position of the base backup.
    reached: Position,
    times: Times,
    verified_segments: u64,
    /// Bytes read from the archive, including the base backup.
    bytes: u64,
}

/// Applies the `segments` after `base`, the last one only up to `stop`. Reports the bytes read to
/// `progress`.
async fn play_segments(
    archive: &Archive,
    mut player: Player,
    base: &StoredObject,
    segments: Vec<StoredObject>,
    stop: Option<Stop>,
    progress: impl Fn(u64),
) -> Result<(Player, Played), ReplayError> {
    let mut summary =
        Played { reached: base.begin, times: Times::default(), verified_segments: 0, bytes: base.bytes };
    let mut prefetcher = Prefetcher::new(archive.clone(), segments);
    while let Some((stored, segment, checksum)) = prefetcher.next().await? {
        summary.reached = summary.reached.max(segment.header.end);
        summary.times.record(marks(&segment.header));

        let stop_at = if prefetcher.is_done() { stop } else { None };
        let (next, is_verified) = blocking(move || player.play(&segment, checksum, stop_at)).await?;
        player = next;

        summary.verified_segments += u64::from(is_verified);
        summary.bytes += stored.bytes;
        progress(summary.bytes);
    }
    Ok((player, summary))
}

/// Ends the replay in `dir`, and rewinds any revisions after `wanted`.
async fn finish_at(
    player: Player,
    wanted: Option<i64>,
    dir: &Path,
    options: &EngineOptions,
) -> Result<Finished, ReplayError> {
    let dir = dir.to_owned();
    let options = options.clone();
    blocking(move || player.finish(wanted, &dir, &options)).await
}

/// Downloads the base backup at `begin` into `dir`, and reports the bytes received to `progress`.
async fn download_base(
    archive: &Archive,
    begin: &Position,
    dir: &Path,
    progress: impl Fn(u64),
) -> Result<Header, ReplayError> {
    let failed = |error| ReplayError::at(archive, Object::Base(*begin), error);
    let mut reader = archive.read_base(begin).await.map_err(failed)?;
    let mut writer = BaseExtractor::new(archive.cluster_id(), *begin, dir);
    let mut read = 0;
    let mut next = reader.next().await.map_err(failed)?;
    while let Some(chunk) = next {
        read += chunk.len() as u64;
        // Fetch the next chunk while this one is written.
        let writing = blocking(move || writer.write_chunk(&chunk));
        let (written, fetched) = join(writing, reader.next()).await;
        writer = written?;
        next = fetched.map_err(failed)?;
        progress(read);
    }
    blocking(move || writer.finish()).await
}

/// Runs `work` on a blocking thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ReplayError> + Send + 'static,
) -> Result<T, ReplayError> {
    tasks::spawn_blocking(work).await?
}
