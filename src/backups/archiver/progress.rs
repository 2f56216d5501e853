//! This node's view of the archive's progress, for status, metrics and alerts.
//!
//! The leader updates it as it ships; followers poll the target about once a minute.

use std::time::{Duration, Instant};

use kvorum_archive::{Archive, ArchiveError, Inspection, Position, TestRestoreRecord};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::POLL_INTERVAL;
use crate::deadline::millis;
use kvorum_api::{ArchiveInspection, ArchiverStatus};

/// How long one attempt may run without progress before the archiver counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Archiver progress, written by the archiver and read for status and metrics. It never changes on a node
/// without `--archive-url`.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    metrics: Mutex<ArchiveMetrics>,
    /// Tells the archiver to ship the log once more and exit.
    pub(crate) stop_requested: Notify,
    /// Notified when it has done so, or failed to.
    pub(crate) stopped: Notify,
}

/// A snapshot of [`Progress`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ArchiveMetrics {
    /// Latest restorable time, in Unix milliseconds. On an idle cluster, this is the time of the last check.
    /// Zero until known.
    pub(crate) last_shipped_ms: u64,
    /// The end of the archive; `None` until known, or if there is no archive.
    pub(crate) archived: Option<Position>,
    /// When the archive was last seen to advance or to be up to date.
    pub(super) last_advanced: Option<Instant>,
    /// Name of the cluster's timeline in the target; `None` until known.
    pub(crate) timeline: Option<String>,
    /// Why this node cannot use the target, and what to do; `None` if healthy.
    pub(crate) last_error: Option<String>,
    /// An error that persists until an operator acts, and what to do.
    pub(crate) blocking_error: Option<String>,
    /// Segments shipped by this node since it started.
    pub(crate) segments_total: u64,
    /// Bytes shipped since the node started: uncompressed log entries and base backups.
    pub(crate) bytes_total: u64,
    /// Failed attempts since the node started.
    pub(crate) failures_total: u64,
    /// Size of the latest base backup in bytes; zero until known.
    pub(crate) base_bytes: u64,
    /// The last inspection of the archive, and when it began.
    pub(crate) inspection: Option<(Instant, Inspection)>,
    /// The last completed test restore that this node knows of.
    pub(crate) last_test_restore: Option<TestRestoreRecord>,
    /// Why this node could not start a test restore, or record its result.
    pub(crate) test_error: Option<String>,
    /// The state reported to other members.
    pub(super) health: Health,
}

/// The source of [`ArchiverStatus`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) resolved_target: Option<String>,
    pub(super) interval: Duration,
    /// Why the last attempt archived nothing. Unlike `last_error`, it omits problems that do not stop log
    /// shipping.
    pub(super) error: Option<String>,
    /// Why the last base backup or prune failed, if log shipping goes on.
    pub(super) maintenance_error: Option<String>,
    /// When the running attempt began or last made progress; `None` between attempts.
    pub(super) busy_since: Option<Instant>,
    /// When the cluster's archive was first seen.
    found: Option<Instant>,
    /// When the last poll found no archive; `None` once one is seen.
    pub(super) missing: Option<Instant>,
    /// When the archiver started.
    pub(super) started: Option<Instant>,
    /// When this node, as the leader, last found no archive and began a new one.
    pub(super) created: Option<Instant>,
}

impl ArchiveMetrics {
    /// Records the end of the archive.
    pub(super) fn record_end(&mut self, end: Position) {
        if self.archived.replace(end) != Some(end) {
            self.last_advanced = Some(Instant::now());
            self.health.busy_since = self.health.busy_since.and(self.last_advanced);
        }
        self.health.found.get_or_insert_with(Instant::now);
        self.health.missing = None;
    }

    /// Records a completed test restore, unless a later one is known.
    pub(crate) fn record_test_restore(&mut self, record: TestRestoreRecord) {
        if self.last_test_restore.as_ref().is_none_or(|known| known.finished_ms <= record.finished_ms) {
            self.last_test_restore = Some(record);
        }
    }

    /// Returns the archiver's state at `now_ms` of Unix time.
    pub(crate) fn status(&self, now_ms: u64) -> ArchiverStatus {
        let Health {
            resolved_target,
            interval,
            error,
            maintenance_error,
            busy_since,
            found,
            missing,
            started,
            created,
        } = self.health.clone();
        let stalled = busy_since.map(|since| since.elapsed()).filter(|time| *time > STALL_TIMEOUT);
        let stalled = stalled.map(|time| format!("no progress for {} s; check the target", time.as_secs()));
        let age = |since: Instant| millis(since.elapsed());
        let inspection = self.inspection.as_ref().map(|(began, found)| ArchiveInspection {
            ms_ago: age(*began),
            oldest_base_ms: found.oldest_base.map(|base| base.time_ms),
            damage: found.damage.clone(),
        });
        ArchiverStatus {
            resolved_target,
            error: error.or(stalled),
            blocking_error: self.blocking_error.clone(),
            lag_ms: (self.last_shipped_ms > 0).then(|| self.lag_ms(self.last_shipped_ms, now_ms)),
            found_ms_ago: found.map(age),
            missing_ms_ago: missing.map(age),
            started_ms_ago: started.map(age),
            created_ms_ago: created.map(age),
            interval_ms: millis(interval),
            maintenance_error,
            inspection,
            last_test_restore: self.last_test_restore.as_ref().and_then(TestRestoreRecord::completed),
            test_error: self.test_error.clone(),
        }
    }

    /// Returns the age at `now_ms` of `last_ms`, the latest restorable time (both Unix milliseconds). The
    /// leader that wrote that timestamp may have had a fast clock, so the lag is at least as long as this
    /// node has itself seen no progress.
    pub(crate) fn lag_ms(&self, last_ms: u64, now_ms: u64) -> u64 {
        // The archive may have advanced since the last poll.
        let idle = self
            .last_advanced
            .map_or(Duration::ZERO, |last_advanced| last_advanced.elapsed().saturating_sub(POLL_INTERVAL));
        now_ms.saturating_sub(last_ms).max(millis(idle))
    }
}

impl Progress {
    /// Returns a snapshot of the metrics.
    pub(crate) fn metrics(&self) -> ArchiveMetrics {
        self.metrics.lock().clone()
    }

    /// Updates the metrics.
    pub(in crate::backups) fn update(&self, change: impl FnOnce(&mut ArchiveMetrics)) {
        change(&mut self.metrics.lock());
    }

    /// Records that the archiver has ended for good, and why.
    pub(super) fn record_death(&self, cause: &str) {
        let error = Some(format!("the archiver is not running, because {cause}; restart the node"));
        self.update(|metrics| {
            metrics.health.error.clone_from(&error);
            metrics.last_error.clone_from(&error);
            metrics.blocking_error = error;
        });
        // A shutdown has nothing to wait for.
        self.stopped.notify_one();
    }

    /// Inspects `archive`, reads its last test restore, and records both for the verdict.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be used.
    pub(in crate::backups) async fn inspect(&self, archive: &Archive) -> Result<Inspection, ArchiveError> {
        let began = Instant::now();
        let ArchiveMetrics { archived, timeline, inspection, .. } = self.metrics();
        let known_end = archived.filter(|_| timeline.as_deref() == Some(archive.cluster_id()));
        let known_objects = inspection.map_or_default(|(_, previous)| previous.objects);
        let inspection = archive.inspect(known_end, &known_objects).await?;
        // The node that is to run the next test reports a record that cannot be read.
        let last_test_restore = archive.last_test_restore().await.ok().flatten();

        self.update(|metrics| {
            if let Some(record) = last_test_restore {
                metrics.record_test_restore(record);
            }
            let previous = metrics.inspection.as_ref();
            if previous.is_some_and(|(previous_began, _)| *previous_began > began) {
                return;
            }
            if let (Some(damage), None) =
                (&inspection.damage, previous.and_then(|(_, it)| it.damage.as_ref()))
            {
                tracing::warn!(code = "backup_damaged", damage, "the archive is damaged");
            }
            metrics.inspection = Some((began, inspection.clone()));
        });

        // The catalog and later inspections may not read that object.
        if let Some(finding) = inspection.new_finding {
            archive.record_finding(finding).await?;
        }
        Ok(inspection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_grows_when_archive_with_future_timestamp_stalls() {
        let (now_ms, ahead_ms) = (1_000_000, 9_000_000);
        let at = |index| Position { index, revision: 1, time_ms: ahead_ms };
        let mut metrics = ArchiveMetrics::default();
        metrics.record_end(at(1));
        assert_eq!(metrics.lag_ms(ahead_ms, now_ms), 0);
        metrics.last_advanced = Instant::now().checked_sub(POLL_INTERVAL + Duration::from_secs(600));
        metrics.record_end(at(1));
        assert!(metrics.lag_ms(ahead_ms, now_ms) >= 600_000);
        metrics.record_end(at(2));
        assert_eq!(metrics.lag_ms(ahead_ms, now_ms), 0);
        assert_eq!(metrics.lag_ms(now_ms - 7, now_ms), 7);
    }

    #[test]
    fn attempt_without_progress_is_reported_as_error() {
        let mut metrics = ArchiveMetrics::default();
        metrics.health.busy_since = Instant::now().checked_sub(2 * STALL_TIMEOUT);
        assert!(metrics.status(0).error.unwrap().starts_with("no progress for"));
        metrics.record_end(Position { index: 1, revision: 1, time_ms: 1 });
        assert_eq!(metrics.status(0).error, None);
    }
}
