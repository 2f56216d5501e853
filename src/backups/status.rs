//! The account that a node gives of the archive: which moments can be restored, and whether that is proven.
//!
//! It puts together what the archivist knows of its own work, and what a look at the archive has found.
//! Either may be missing, and the other is told all the same: it is asked for when something is wrong.

use std::time::Duration;

use kvorum_archive::{Check, Position, Survey};
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::Backups;
use super::catalog_cache::{Listing, Site};
use super::revision_times::unix_ms;
use crate::deadline::millis;
use crate::members::config_check::Mismatch;
use crate::members::status::ArchiverStatus;
use crate::metrics::Figures;

/// The archive of the cluster, as the answering node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct BackupStatus {
    /// The cluster by the name of its folder in the archive: 16 hexadecimal digits, which are its id, and 8
    /// more behind a dash if another cluster with that id has archived there before.
    pub cluster_id: Option<String>,
    /// The bucket or folder of the archive; absent if this node has none, and then only `fault`, `stopped`
    /// and `mismatches` are meaningful.
    pub target: Option<String>,
    /// The last moment that can be restored, in milliseconds of Unix time; absent until one is known.
    pub latest_restorable_ms: Option<u64>,
    /// How long ago that was, in milliseconds; since the node has started, until one is known.
    pub lag_ms: Option<u64>,
    /// The stretches of time of which each moment can be restored, the oldest first.
    pub windows: Vec<ArchiveWindow>,
    /// Copies of the whole state in the archive.
    pub bases: u64,
    /// Segments of the log in it.
    pub segments: u64,
    /// Bytes of all of it.
    pub bytes: u64,
    /// The last test restore that has ended.
    pub last_test_restore: Option<TestRestore>,
    /// Why the archive can't be written or read now, and what to do.
    pub last_error: Option<String>,
    /// The trouble with the archive that lasts until somebody fixes it, and how to.
    pub blocking_error: Option<String>,
    /// Why the cluster is not archiving now, whichever node is the cause, and what to do; null if it is
    /// archiving, or no member has `archive_url`.
    pub stopped: Option<String>,
    /// The cluster-wide settings whose values differ between members.
    pub mismatches: Vec<Mismatch>,
}

/// Two moments between which each one can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
pub struct ArchiveWindow {
    /// The first one.
    pub from: ArchiveMoment,
    /// The last one.
    pub to: ArchiveMoment,
}

/// A revision, and the time at which it was there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
pub struct ArchiveMoment {
    /// The revision.
    pub revision: i64,
    /// The time, in milliseconds of Unix time.
    pub time_ms: u64,
}

impl From<Position> for ArchiveMoment {
    fn from(Position { revision, time_ms, .. }: Position) -> Self {
        Self { revision, time_ms }
    }
}

/// A restore that was made to prove the archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct TestRestore {
    /// The node that made it.
    pub node_id: u64,
    /// When it ended, in milliseconds of Unix time.
    pub finished_ms: u64,
    /// The moment that was restored; absent if it did not come so far.
    pub restored: Option<ArchiveMoment>,
    /// The keys that there were then.
    pub keys: u64,
    /// Bytes that were read for it.
    pub bytes: u64,
    /// Why it failed, with the object that is to blame.
    pub error: Option<String>,
}

impl TestRestore {
    /// `None` for one that has not ended.
    fn of(check: Check) -> Option<Self> {
        let Check { node_id, finished_ms, end, keys, bytes, error, .. } = check;
        let restored = end.map(ArchiveMoment::from);
        Some(Self { node_id, finished_ms: finished_ms?, restored, keys, bytes, error })
    }
}

impl Backups {
    /// The archive of the cluster; `None` if the node ships to none, or belongs to no cluster yet.
    pub(super) fn archive_site(&self) -> Option<Site> {
        let (config, cluster_id) = self.node.config.archive.clone().zip(self.node.cluster_id())?;
        Some(Site { config, cluster_id: self.archivist.figures().line.unwrap_or(cluster_id) })
    }

    pub(crate) async fn backup_status(&self, patience: Duration) -> BackupStatus {
        let mut status = BackupStatus { cluster_id: self.node.cluster_id(), ..BackupStatus::default() };
        let Some(config) = &self.node.config.archive else { return status };
        status.target = Some(config.redacted_target());
        let found = match self.archive_site() {
            // There is an answer also where the target gives none.
            Some(site) => {
                status.cluster_id = Some(site.cluster_id.clone());
                let deadline = Instant::now() + patience / 2;
                self.surveys.look(&site, Duration::ZERO, deadline, &self.node.runtime).await
            }
            None => Listing::default(),
        };
        let last_moment = self.last_archived_ms(&found);
        (status.latest_restorable_ms, status.lag_ms) = (last_moment, Some(self.archive_lag_ms(last_moment)));
        let Listing { survey, last_test_restore, failure } = found;
        let unknown = survey.is_none().then(|| "the archive is being listed; ask again soon".to_owned());
        let figures = self.archivist.figures();
        status.last_error = figures.failure.or(failure).or(unknown);
        status.blocking_error = figures.fault;
        status.last_test_restore = last_test_restore.and_then(TestRestore::of);
        if let Some(Survey { windows, bases, segments, bytes }) = survey {
            let windows = windows.into_iter();
            let windows = windows.map(|it| ArchiveWindow { from: it.from.into(), to: it.to.into() });
            status.windows = windows.collect();
            (status.bases, status.segments, status.bytes) = (bases, segments, bytes);
        }
        status
    }

    /// Returns the state of this node's archiver; `None` without `archive_url`.
    pub(crate) fn archiver_status(&self) -> Option<ArchiverStatus> {
        self.node.config.archive.as_ref().map(|_| self.archivist.figures().status(unix_ms()))
    }

    /// The last moment that is in the archive, in milliseconds of Unix time, as far as this node knows.
    fn last_archived_ms(&self, found: &Listing) -> Option<u64> {
        let shipped = self.archivist.figures().last_shipped_ms;
        let seen = found.survey.as_ref().and_then(|survey| survey.windows.last());
        let last = seen.map_or(0, |window| window.to.time_ms).max(shipped);
        (last > 0).then_some(last)
    }

    /// How long ago that was. As long as there is none, nothing has been archived since the node started.
    fn archive_lag_ms(&self, last_moment: Option<u64>) -> u64 {
        let lag = |last| self.archivist.figures().lag_ms(last, unix_ms());
        last_moment.map_or_else(|| millis(self.started.elapsed()), lag)
    }

    /// The figures of the archive, if there is one. `member_has_fault` is true if any member cannot use it.
    pub(crate) fn backup_figures(&self, out: &mut Figures, member_has_fault: bool) {
        if self.node.config.archive.is_none() {
            return;
        }
        let (shipped, found) = (self.archivist.figures(), self.surveys.latest());
        let lag = self.archive_lag_ms(self.last_archived_ms(&found)) / 1_000;
        out.gauge("backup_lag_seconds", "Age of the newest moment in the archive", lag);
        let has_fault = u64::from(member_has_fault || shipped.fault.is_some());
        out.gauge(
            "backup_needs_attention",
            "Whether something is wrong with the archive until somebody fixes it",
            has_fault,
        );
        let bytes = found.survey.map_or(0, |survey| survey.bytes);
        out.gauge("backup_bytes", "Bytes of the archive, at the last look", bytes);
        out.counter("backup_segments", "Segments of the log that this node archived", shipped.segments_total);
        out.counter("backup_shipped_bytes", "Bytes that this node archived", shipped.bytes_total);
        out.counter("backup_failures", "Attempts to archive that failed", shipped.failures_total);
        let ended = found.last_test_restore.as_ref().and_then(|check| check.finished_ms);
        // A test restore is missed from the start on, if there was never one.
        let since = ended.unwrap_or_else(|| unix_ms().saturating_sub(self.archive_lag_ms(None)));
        out.gauge(
            "backup_last_test_restore_timestamp_seconds",
            "When the last known test restore ended, or else when the node started",
            since / 1_000,
        );
        let has_failed = found.last_test_restore.is_some_and(|check| check.error.is_some());
        out.gauge(
            "backup_last_test_restore_failed",
            "Whether the last test restore failed (0 or 1)",
            u64::from(has_failed),
        );
    }
}
