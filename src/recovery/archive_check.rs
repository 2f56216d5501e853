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

use kvorum_archive::{Archive, Key, Position, Target};
use kvorum_core::codec::Reader;
use tokio::time::{sleep, timeout};

use super::plan::Plan;
use super::restore::Progress;
use crate::backups::etcd_import::ENGINE_OPTIONS;
use crate::store::data_dir::{ArchiveLocation, create_dir, remove_dir, test_restore_dir};
use crate::store::log::codec::read_entry;
use crate::store::replay::{self, ReplayError, Until};
use crate::{Entry, LogId};

/// How long to wait for the archive, which may have been lost with the cluster.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a test restore may go without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How an archive relates to the survivors.
#[derive(Debug)]
pub enum ArchiveComparison {
    /// It has a later revision.
    Ahead(LaterState),
    /// It has later entries, none of which changes a key.
    LaterEntries,
    /// It has no later entries.
    NotAhead,
    /// It cannot be read or restored, for this reason.
    Unreadable(String),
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
    let Ok(found) = timeout(ARCHIVE_TIMEOUT, find_timeline(location, plan)).await else {
        return ArchiveComparison::Unreadable(format!("it did not respond within {ARCHIVE_TIMEOUT:?}"));
    };
    let compared =
        found.and_then(|found| found.map_or(Ok(ArchiveComparison::NotAhead), |it| it.compare(plan)));
    compared.unwrap_or_else(|error| ArchiveComparison::Unreadable(error.to_string()))
}

/// One timeline, and how it relates to the survivor's log.
struct Timeline {
    archive: Archive,
    end: Position,
    /// Why its end is unreadable, if it is.
    end_error: Option<String>,
    /// Whether it has the last entry that the survivor knows to be committed, if that can be compared.
    is_own: Option<bool>,
    /// The index of the last entry that it may share with the survivor.
    shared_index: u64,
}

/// Returns the timeline that continues the survivor's history, or `None` if each one contradicts it.
async fn find_timeline(location: &ArchiveLocation, plan: &Plan) -> Result<Option<Timeline>, Box<dyn Error>> {
    let key = location.key_file.as_ref().map(|path| Key::read(Path::new(path))).transpose()?;
    let cluster = plan.chosen().cluster_state.cluster_id.to_string();
    let archives = Target::open(&location.url, key)?.archive(&cluster).timelines().await?;

    // An operator may have confirmed one timeline over others.
    let mut overruled = Vec::new();
    let mut timelines = Vec::new();
    for archive in archives {
        overruled.extend(archive.predecessors().await?);
        timelines.extend(Timeline::read(archive, plan).await?);
    }
    if timelines.is_empty() {
        return Err("it has no backup of this cluster".into());
    }

    timelines.retain(|it| it.is_own != Some(false));
    let is_confirmed = |it: &Timeline| overruled.iter().all(|name| name != it.archive.cluster_id());
    Ok(timelines.into_iter().max_by_key(|it| (is_confirmed(it), it.is_own, it.end)))
}

impl Timeline {
    /// Reads the end of `archive`, and compares its entries with the end of the survivor's log. Returns `None` if it is empty.
    async fn read(archive: Archive, plan: &Plan) -> Result<Option<Self>, Box<dyn Error>> {
        let (Some(end), end_error) = replay::end_of(&archive).await? else { return Ok(None) };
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
        Ok(Some(Self { archive, end, end_error, is_own, shared_index }))
    }

    fn compare(self, plan: &Plan) -> Result<ArchiveComparison, Box<dyn Error>> {
        let Self { archive, end, end_error, shared_index, .. } = self;
        let has_later_entries = end.index > shared_index + 1;
        if has_later_entries {
            let shared_revision = plan.chosen().revision_at(shared_index, &plan.beyond)?;
            if end.revision > shared_revision {
                let is_truncated = end_error.is_some();
                return Ok(ArchiveComparison::Ahead(LaterState {
                    timeline: archive,
                    end,
                    is_truncated,
                    shared_revision,
                }));
            }
        }
        Ok(match end_error {
            Some(error) => ArchiveComparison::Unreadable(error),
            None if has_later_entries => ArchiveComparison::LaterEntries,
            None => ArchiveComparison::NotAhead,
        })
    }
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
async fn read_entries(archive: &Archive, first: u64, last: u64) -> Result<Entries, Box<dyn Error>> {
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
            () = stalled => ArchiveComparison::Unreadable(format!("it has sent nothing for {STALL_TIMEOUT:?}")),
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
                // A failure of this machine's disk says nothing against the archive.
                Ok(_) | Err(ReplayError::Storage(_)) => return ArchiveComparison::Ahead(self),
                Err(ReplayError::BadObject { intact_until: Some(end), .. })
                    if end.revision > self.shared_revision && (end < self.end || !self.is_truncated) =>
                {
                    self = Self { end, is_truncated: true, ..self };
                }
                Err(error) => return ArchiveComparison::Unreadable(error.to_string()),
            }
        }
    }
}
