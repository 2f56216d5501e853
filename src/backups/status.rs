//! Archive status: which points in time can be restored, and whether a test restore has verified that.
//!
//! It combines the archiver's own progress with a listing of the archive. If either is unavailable, the other
//! is still reported, because the status matters most when something is wrong.

use std::time::Duration;

use kvorum_api::{ArchivePoint, ArchiveWindow, BackupStatus, TestRestore};
use kvorum_archive::{Catalog, Position, TestRestoreRecord};
use kvorum_core::metrics::MetricSet;
use tokio::time::Instant;

use super::Backups;
use super::catalog_cache::{ArchiveLocation, Listing};
use super::revision_times::unix_ms;
use crate::deadline::millis;
use kvorum_api::ArchiverStatus;

fn archive_point(Position { revision, time_ms, .. }: Position) -> ArchivePoint {
    ArchivePoint { revision, time_ms }
}

/// Returns `None` for a test restore that is still running.
fn completed_test_restore(record: TestRestoreRecord) -> Option<TestRestore> {
    let TestRestoreRecord { node_id, finished_ms, end, keys, bytes, error, .. } = record;
    Some(TestRestore {
        node_id,
        finished_ms: finished_ms?,
        restored: end.map(archive_point),
        keys,
        bytes,
        error,
    })
}

impl Backups {
    /// Returns the location of the cluster's archive; `None` if the node has no archive or no cluster yet.
    pub(super) fn archive_location(&self) -> Option<ArchiveLocation> {
        let (config, cluster_id) = self.node.config.archive.clone().zip(self.node.cluster_id())?;
        Some(ArchiveLocation { config, cluster_id: self.archiver.metrics().timeline.unwrap_or(cluster_id) })
    }

    pub(crate) async fn backup_status(&self, timeout: Duration) -> BackupStatus {
        let mut status = BackupStatus { cluster_id: self.node.cluster_id(), ..BackupStatus::default() };
        let Some(config) = &self.node.config.archive else { return status };
        status.target = Some(config.redacted_target());

        let listing = match self.archive_location() {
            // Wait only half the timeout, to respond even if the target does not.
            Some(source) => {
                status.cluster_id = Some(source.cluster_id.clone());
                let deadline = Instant::now() + timeout / 2;
                self.catalog_cache.get(&source, Duration::ZERO, deadline, &self.node.runtime).await
            }
            None => Listing::default(),
        };

        let latest_ms = self.last_archived_ms(&listing);
        status.latest_restorable_ms = latest_ms;
        status.lag_ms = Some(self.archive_lag_ms(latest_ms));

        // The archiver's own error takes precedence over a failed or unfinished listing.
        let Listing { catalog, last_test_restore, failure } = listing;
        let unknown = catalog.is_none().then(|| "the archive is being listed; retry shortly".to_owned());
        let metrics = self.archiver.metrics();
        status.last_error = metrics.last_error.or(failure).or(unknown);
        status.blocking_error = metrics.blocking_error;
        status.last_test_restore = last_test_restore.and_then(completed_test_restore);

        if let Some(Catalog { windows, bases, segments, bytes }) = catalog {
            let windows = windows.into_iter();
            let windows =
                windows.map(|it| ArchiveWindow { from: archive_point(it.from), to: archive_point(it.to) });
            status.windows = windows.collect();
            status.bases = bases;
            status.segments = segments;
            status.bytes = bytes;
        }
        status
    }

    /// Returns the state of this node's archiver; `None` without `--archive-url`.
    pub(crate) fn archiver_status(&self) -> Option<ArchiverStatus> {
        self.node.config.archive.as_ref().map(|_| self.archiver.metrics().status(unix_ms()))
    }

    /// Returns the latest restorable time known to this node, in Unix milliseconds.
    fn last_archived_ms(&self, listing: &Listing) -> Option<u64> {
        let shipped = self.archiver.metrics().last_shipped_ms;
        let seen = listing.catalog.as_ref().and_then(|catalog| catalog.windows.last());
        let last = seen.map_or(0, |window| window.to.time_ms).max(shipped);
        (last > 0).then_some(last)
    }

    /// Returns the age of the latest restorable time, or the node's uptime if there is none.
    fn archive_lag_ms(&self, latest_ms: Option<u64>) -> u64 {
        let lag = |last| self.archiver.metrics().lag_ms(last, unix_ms());
        latest_ms.map_or_else(|| millis(self.started.elapsed()), lag)
    }

    /// Collects the archive's metrics, if there is one. `member_has_error` is true if any member cannot use
    /// it.
    pub(crate) fn collect_metrics(&self, out: &mut MetricSet, member_has_error: bool) {
        if self.node.config.archive.is_none() {
            return;
        }
        let shipped = self.archiver.metrics();
        let listing = self.catalog_cache.latest();

        let lag = self.archive_lag_ms(self.last_archived_ms(&listing)) / 1_000;
        out.gauge("backup_lag_seconds", "Age of the latest restorable point in the archive", lag);
        let needs_attention = u64::from(member_has_error || shipped.blocking_error.is_some());
        out.gauge(
            "backup_needs_attention",
            "Whether the archive has a problem that needs operator action",
            needs_attention,
        );

        let bytes = listing.catalog.map_or(0, |catalog| catalog.bytes);
        out.gauge("backup_bytes", "Size of the archive in bytes at the last listing", bytes);
        out.counter("backup_segments", "Log segments archived by this node", shipped.segments_total);
        out.counter("backup_shipped_bytes", "Bytes archived by this node", shipped.bytes_total);
        out.counter("backup_failures", "Failed archiving attempts", shipped.failures_total);

        let ended = listing.last_test_restore.as_ref().and_then(|check| check.finished_ms);
        // If there has never been a test restore, count from the node's start.
        let since = ended.unwrap_or_else(|| unix_ms().saturating_sub(self.archive_lag_ms(None)));
        out.gauge(
            "backup_last_test_restore_timestamp_seconds",
            "When the last known test restore ended, or else when the node started",
            since / 1_000,
        );
        let has_failed = listing.last_test_restore.is_some_and(|check| check.error.is_some());
        out.gauge(
            "backup_last_test_restore_failed",
            "Whether the last test restore failed (0 or 1)",
            u64::from(has_failed),
        );
    }
}
