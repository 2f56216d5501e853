//! Archive status: which points in time can be restored, and whether a test restore has verified that.
//!
//! It combines the archiver's own progress with a listing of the archive. If either is unavailable, the other
//! is still reported, because the status matters most when something is wrong.

use std::time::Duration;

use kvorum_api::{ArchiveState, ArchiverStatus, BackupHealth, BackupStatus, judge_archive};
use kvorum_archive::Catalog;
use kvorum_core::metrics::MetricSet;
use tokio::time::Instant;

use super::Backups;
use super::catalog_cache::{ArchiveLocation, Listing};
use super::revision_times::unix_ms;
use crate::deadline::millis;

impl Backups {
    /// Returns the location of the cluster's archive; `None` if the node has no archive or no cluster yet.
    pub(super) fn archive_location(&self) -> Option<ArchiveLocation> {
        let (config, cluster_id) = self.node.config.archive.clone().zip(self.node.cluster_id())?;
        Some(ArchiveLocation { config, cluster_id: self.archiver.metrics().timeline.unwrap_or(cluster_id) })
    }

    /// Lists and inspects the archive, unless that was done just now. Waits for it until `deadline`.
    pub(crate) async fn refresh_listing(&self, deadline: Instant) {
        if let Some(source) = self.archive_location() {
            self.catalog_cache.get(&source, Duration::ZERO, deadline, &self.node.runtime).await;
        }
    }

    /// Lists the archive again if a member has since seen damage appear or end, so that the windows match the verdict.
    pub(crate) async fn reconcile_listing(&self, state: &ArchiveState, deadline: Instant) {
        let inspected = Duration::from_millis(state.inspected_ms_ago.unwrap_or(u64::MAX));
        self.catalog_cache.expire_if_contradicted(state.damage.is_some(), inspected);
        self.refresh_listing(deadline).await;
    }

    /// Returns the contents of the archive as last listed, given what the cluster knows of its `state`.
    pub(crate) fn backup_status(&self, state: &ArchiveState) -> BackupStatus {
        let mut status = BackupStatus { cluster_id: self.node.cluster_id(), ..BackupStatus::default() };
        let Some(config) = &self.node.config.archive else { return status };
        status.target = Some(config.normalized_target());
        status.key_file = config.key_file.as_ref().map(|path| {
            // A restore runs in another working directory.
            std::path::absolute(path).unwrap_or_else(|_| path.clone()).display().to_string()
        });
        status.cluster_id = self.archive_location().map(|source| source.cluster_id);

        let listing = self.catalog_cache.latest();
        let latest_ms = self.last_archived_ms(&listing, state);
        status.latest_restorable_ms = latest_ms;
        status.lag_ms = Some(self.archive_lag_ms(latest_ms));

        // The archiver's own error takes precedence over a failed or unfinished listing.
        let Listing { catalog, failure, .. } = listing;
        let unknown = catalog.is_none().then(|| "the archive is being listed; retry shortly".to_owned());
        let metrics = self.archiver.metrics();
        status.last_error = metrics.last_error.or(failure).or(unknown);
        status.blocking_error = metrics.blocking_error;
        status.last_test_restore.clone_from(&state.last_test_restore);

        if let Some(Catalog { windows, bases, segments, bytes }) = catalog {
            status.windows = windows.into_iter().map(Into::into).collect();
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
    fn last_archived_ms(&self, listing: &Listing, state: &ArchiveState) -> Option<u64> {
        // What was shipped after the damage cannot be restored.
        let shipped = if state.damage.is_none() { self.archiver.metrics().last_shipped_ms } else { 0 };
        let seen = listing.catalog.as_ref().and_then(|catalog| catalog.windows.last());
        let last = seen.map_or(0, |window| window.to.time_ms).max(shipped);
        (last > 0).then_some(last)
    }

    /// Returns the age of the latest restorable time, or the node's uptime if there is none.
    fn archive_lag_ms(&self, latest_ms: Option<u64>) -> u64 {
        let lag = |last| self.archiver.metrics().lag_ms(last, unix_ms());
        latest_ms.map_or_else(|| millis(self.started.elapsed()), lag)
    }

    /// Collects the archive's metrics, if there is one.
    pub(crate) fn collect_metrics(&self, out: &mut MetricSet, state: &ArchiveState) {
        if self.node.config.archive.is_none() {
            return;
        }
        let shipped = self.archiver.metrics();
        let listing = self.catalog_cache.latest();

        let lag = self.archive_lag_ms(self.last_archived_ms(&listing, state)) / 1_000;
        out.gauge("backup_lag_seconds", "Age of the latest restorable point in the archive", lag);
        let needs_attention = u64::from(judge_archive(state).health != BackupHealth::Healthy);
        out.gauge(
            "backup_needs_attention",
            "Whether the verdict on the archive is anything but healthy (0 or 1)",
            needs_attention,
        );

        let bytes = listing.catalog.map_or(0, |catalog| catalog.bytes);
        out.gauge("backup_bytes", "Size of the archive in bytes at the last listing", bytes);
        out.counter("backup_segments", "Log segments archived by this node", shipped.segments_total);
        out.counter("backup_shipped_bytes", "Bytes archived by this node", shipped.bytes_total);
        out.counter("backup_failures", "Failed archiving attempts", shipped.failures_total);

        let ended = state.last_test_restore.as_ref().map(|check| check.finished_ms);
        // If there has never been a test restore, count from the node's start.
        let since = ended.unwrap_or_else(|| unix_ms().saturating_sub(self.archive_lag_ms(None)));
        out.gauge(
            "backup_last_test_restore_timestamp_seconds",
            "When the last known test restore ended, or else when the node started",
            since / 1_000,
        );
        let has_failed = state.last_test_restore.as_ref().is_some_and(|check| check.error.is_some());
        out.gauge(
            "backup_last_test_restore_failed",
            "Whether the last test restore failed (0 or 1)",
            u64::from(has_failed),
        );
    }
}
