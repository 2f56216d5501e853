//! Finds out whether the archive has more than the survivors of a quorum loss.
//!
//! The archive has only committed entries. The survivor shares them up to some index, after which its log ends, or has a
//! tail that was never committed. The archive is ahead if it has a later revision than the one at that index. Only a test
//! restore shows whether that is of any use.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_archive::{Archive, ArchiveError, Key, Position, Target};
use kvorum_backup_format::ReadError;
use kvorum_core::codec::Reader;
use tokio::time::{sleep, timeout};

use super::plan::Plan;
use super::restore::Progress;
use crate::backups::etcd_import::ENGINE_OPTIONS;
use crate::store::data_dir::{ArchiveLocation, create_dir, remove_dir, test_restore_dir};
use crate::store::log::codec::read_entry;
use crate::store::replay::{self, ReplayError, Replayed, Until};
use crate::{Entry, LogId, tasks};

/// How long to wait for the archive's directory, because its server may have been lost with the cluster.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an archive that has responded may take for one timeline, or leave a test restore without progress. It
/// outlasts the retries of a request to a bucket.
const STALL_TIMEOUT: Duration = Duration::from_secs(150);

type AnyError = Box<dyn Error + Send + Sync>;

/// How an archive relates to the survivors.
#[derive(Debug)]
pub enum ArchiveComparison {
    /// It has a later revision.
    Ahead(LaterState),
    /// It has later entries, none of which changes a key.
    LaterEntries,
    /// It has no later entries.
    NotAhead,
    /// It has later entries, which cannot be restored for this reason.
    Unrestorable(String),
    /// It cannot be read, for this reason.
    Unreadable(String),
}

impl ArchiveComparison {
    /// Returns whether the archive proves that the survivors lack committed entries.
    pub fn has_later_entries(&self) -> bool {
        matches!(self, Self::Ahead(_) | Self::LaterEntries | Self::Unrestorable(_))
    }
}

/// A state in the archive that is later than that of the survivors.
#[derive(Debug)]
pub struct LaterState {
    /// The timeline that has it.
    pub timeline: Archive,
    /// Its position.
    pub end: Position,
    /// Whether the archive goes on after it, but cannot be restored any further.
    pub is_truncated: bool,
    /// The last revision that the survivors share with it.
    pub shared_revision: i64,
}

/// Compares the listing of the archive at `location` with the log of `plan`.
pub async fn compare_archive(location: &ArchiveLocation, plan: &Plan) -> ArchiveComparison {
    match find_timeline(location, plan).await {
        Ok(Some(timeline)) => timeline.compare(plan),
        Ok(None) => ArchiveComparison::NotAhead,
        Err(error) => ArchiveComparison::Unreadable(error.to_string()),
    }
}

/// Returns the output of `request`, or an error once it has taken longer than `limit`.
async fn within<T>(limit: Duration, request: impl Future<Output = T>) -> Result<T, String> {
    timeout(limit, request).await.map_err(|_| format!("it did not respond within {limit:?}"))
}

/// One timeline, and how it relates to the survivor's log.
struct Timeline {
    archive: Archive,
    /// The timelines that it was confirmed over.
    predecessors: Vec<String>,
    end: Position,
    /// Why its end is unreadable, if it is.
    end_error: Option<String>,
    /// Whether it has the last entry that the survivor knows to be committed, if that can be compared.
    is_own: Option<bool>,
    /// The index of the last entry that it may share with the survivor.
    shared_index: u64,
}

/// Opens the target at `location` without creating it. Blocks for as long as its file system hangs.
fn open(location: &ArchiveLocation) -> Result<Target, AnyError> {
    if !Target::is_target(&location.url) {
        return Err("there is no such directory".into());
    }
    let key = location.key_file.as_ref().map(|path| Key::read(Path::new(path))).transpose()?;
    Ok(Target::open(&location.url, key)?)
}

/// Returns the timeline that continues the survivor's history, or `None` if each one contradicts it.
async fn find_timeline(location: &ArchiveLocation, plan: &Plan) -> Result<Option<Timeline>, AnyError> {
    let cluster = plan.chosen().cluster_state.cluster_id.to_string();
    let location = location.clone();
    let target = within(OPEN_TIMEOUT, tasks::spawn_blocking(move || open(&location))).await???;
    let archives = target.archive(&cluster).timelines().await?;

    // One unreadable timeline does not hide the others.
    let reads = archives.into_iter().map(async |it| within(STALL_TIMEOUT, Timeline::read(it, plan)).await?);
    let mut timelines = Vec::new();
    let mut failure = None;
    for read in join_all(reads).await {
        match read {
            Ok(timeline) => timelines.extend(timeline),
            Err(error) => failure = Some(error),
        }
    }
    if timelines.is_empty() {
        return Err(failure.unwrap_or_else(|| "it has no backup of this cluster".into()));
    }

    // An operator may have confirmed one timeline over others.
    let overruled: Vec<_> = timelines.iter().flat_map(|it| it.predecessors.clone()).collect();
    timelines.retain(|it| it.is_own != Some(false));
    let is_confirmed = |it: &Timeline| overruled.iter().all(|name| name != it.archive.cluster_id());
    let best = timelines.into_iter().max_by_key(|it| (is_confirmed(it), it.is_own, it.end));
    failure.filter(|_| best.is_none()).map_or(Ok(best), Err)
}

impl Timeline {
    /// Reads the end of `archive`, and compares its entries with the end of the survivor's log. Returns `None` if it is empty.
    async fn read(archive: Archive, plan: &Plan) -> Result<Option<Self>, AnyError> {
        let (Some(end), end_error) = read_end(&archive).await? else { return Ok(None) };
        let node = plan.chosen();
        let last = plan.end().map_or(0, |end| end.index);
        // A position has the index of the next entry.
        let committed = node.report.committed.min(end.index.saturating_sub(1));
        let entries = read_entries(&archive, committed, last).await?;

        // Two timelines can have different entries with the same id.
        let own = node.entry(committed)?;
        let is_own = entries.at_first.zip(own).map(|(theirs, own)| theirs == own);

        let mut shared_index = last;
        for (index, log_id) in entries.log_ids.range(committed + 1..) {
            if node.report.contradicts(&node.data, plan.end(), *log_id)? {
                shared_index = index - 1;
                break;
            }
        }
        let predecessors = archive.predecessors().await?;
        Ok(Some(Self { archive, predecessors, end, end_error, is_own, shared_index }))
    }

    fn compare(self, plan: &Plan) -> ArchiveComparison {
        let Self { archive, end, end_error, shared_index, .. } = self;
        if end.index <= shared_index + 1 {
            return end_error.map_or(ArchiveComparison::NotAhead, ArchiveComparison::Unreadable);
        }

        // A failure of this machine's disk says nothing against the archive.
        let node = plan.chosen();
        let shared_revision = node.revision_at(shared_index, &plan.beyond).unwrap_or(node.report.revision);
        if end.revision > shared_revision {
            let is_truncated = end_error.is_some();
            return ArchiveComparison::Ahead(LaterState {
                timeline: archive,
                end,
                is_truncated,
                shared_revision,
            });
        }
        end_error.map_or(ArchiveComparison::LaterEntries, ArchiveComparison::Unrestorable)
    }
}

/// Like [`replay::end_of`], but disregards a corrupt base backup, because an earlier one may lead to the same end.
async fn read_end(archive: &Archive) -> Result<(Option<Position>, Option<String>), ArchiveError> {
    let (end, error) = replay::end_of(archive).await?;
    if error.is_some()
        && let Some(base) = archive.bases().await?.pop()
        && let Some(last) = archive.segments(&base.begin).await?.pop()
        && let Ok(segment) = archive.read_segment(&last).await
    {
        return Ok((Some(segment.header.end), None));
    }
    Ok((end, error))
}

/// What an archive has of a range of entries.
#[derive(Default)]
struct Entries {
    /// The entry at the first index of the range.
    at_first: Option<Entry>,
    /// The log id of the first entry of each leader after that.
    log_ids: BTreeMap<u64, LogId>,
}

/// Reads the entries from `first` to `last` in `archive`. Corrupt segments are left out.
async fn read_entries(archive: &Archive, first: u64, last: u64) -> Result<Entries, AnyError> {
    let mut found = Entries::default();
    let bases = archive.bases().await?;
    let Some(base) = bases.iter().rfind(|base| base.begin.index <= first).or(bases.first()) else {
        return Ok(found);
    };
    let segments = archive.segments(&base.begin).await?;
    let earlier = segments.iter().rposition(|segment| segment.begin.index <= first).unwrap_or(0);

    for segment in segments.iter().skip(earlier).take_while(|segment| segment.begin.index <= last) {
        let mut entries = match archive.read_segment(segment).await {
            Err(error) if error.is_object_error() => continue,
            read => Reader::new(read?.entries),
        };
        while entries.remaining() > 0 {
            let entry = read_entry(&mut entries)?;
            let log_id = entry.log_id;
            let is_new_leader =
                found.log_ids.last_key_value().is_none_or(|(_, it)| it.leader_id != log_id.leader_id);
            if log_id.index == first {
                found.at_first = Some(entry);
            } else if is_new_leader && (first..=last).contains(&log_id.index) {
                found.log_ids.insert(log_id.index, log_id);
            }
        }
    }
    Ok(found)
}

impl LaterState {
    /// Restores this state into a scratch directory of the chosen node. Returns what of it can be restored.
    pub async fn test_restore(self, plan: &Plan, progress: Progress<'_>) -> ArchiveComparison {
        let dir = test_restore_dir(plan.chosen().data.root());
        let has_advanced = AtomicBool::new(true);
        let on_progress = |read, total| {
            has_advanced.store(true, Ordering::Relaxed);
            progress(read, total);
        };
        let stalled = async {
            while has_advanced.swap(false, Ordering::Relaxed) {
                sleep(STALL_TIMEOUT).await;
            }
        };

        let result = tokio::select! {
            result = Box::pin(self.restore_into(&dir, &on_progress)) => result,
            () = stalled => ArchiveComparison::Unrestorable(format!("it has sent nothing for {STALL_TIMEOUT:?}")),
        };
        // The node removes what is left at its next start.
        let _ = remove_dir(&dir);
        result
    }

    /// Restores as much as possible, going back from each corrupt segment.
    async fn restore_into(mut self, dir: &Path, progress: Progress<'_>) -> ArchiveComparison {
        loop {
            let until = if self.is_truncated { Until::Revision(self.end.revision) } else { Until::Newest };
            let restored = async {
                remove_dir(dir).and_then(|()| create_dir(dir))?;
                replay::replay_with_fallback(&self.timeline, until, dir, &ENGINE_OPTIONS, progress).await
            };
            match restored.await {
                // With a corrupt base backup, an earlier one may lead only part of the way.
                Ok((Replayed { revision, newest, .. }, _, errors)) if revision < self.end.revision => {
                    if revision <= self.shared_revision {
                        let reason = errors.first().map_or_default(ToString::to_string);
                        return ArchiveComparison::Unrestorable(reason);
                    }
                    return ArchiveComparison::Ahead(Self { end: newest, is_truncated: true, ..self });
                }
                // A failure of this machine's disk says nothing against the archive.
                Ok(_) | Err(ReplayError::Storage(_) | ReplayError::Unpack(ReadError::File { .. })) => {
                    return ArchiveComparison::Ahead(self);
                }
                Err(ReplayError::BadObject { intact_until: Some(end), .. })
                    if end.revision > self.shared_revision && (end < self.end || !self.is_truncated) =>
                {
                    self = Self { end, is_truncated: true, ..self };
                }
                Err(error) => return ArchiveComparison::Unrestorable(error.to_string()),
            }
        }
    }
}
