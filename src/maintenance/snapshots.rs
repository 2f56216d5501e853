//! Applies the [`Retention`] policy: triggers snapshots and purges the Raft log.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Weak;
use std::time::Duration;

use kvorum_api::{ErrorCode, LogPosition, SnapshotInfo};
use kvorum_core::NodeId;
use kvorum_core::command::AlarmKind;
use kvorum_core::error::Error;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftMetrics;
use openraft::{Instant as _, ServerState};
use tokio::time::Instant;

use super::Maintenance;
use super::retention::{LogExtent, Retention, Shortage};
use crate::store::Level;
use crate::tasks::housekeeping;
use crate::{TypeConfig, tasks};

/// Interval between checks whether a snapshot is due.
const POLL_INTERVAL: Duration = Duration::from_millis(256);
/// Interval between measurements of the files that only the snapshot pins, which stat every file. While
/// space is short they are measured at every check: each file that RocksDB compacts then takes its space twice.
const STALE_SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// How long the log is kept for a learner that does not respond.
const LEARNER_GRACE: Duration = Duration::from_secs(30);

/// Timeout for building a requested snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between attempts to trigger a snapshot.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Triggers snapshots and log purges, and records the commit index of an idle log, until the node is dropped.
pub(super) async fn run(maintenance: Weak<Maintenance>) {
    let mut stale_bytes = 0;
    let mut measured_at = Instant::now();
    // The indexes of the last requested purge, and of the last whose files are deleted.
    let mut last_purge_request = 0;
    let mut dropped = 0;
    #[cfg(not(feature = "simulation"))]
    let mut recorded_commit = None;
    loop {
        housekeeping::sleep(POLL_INTERVAL).await;
        let Some(maintenance) = maintenance.upgrade() else { return };
        #[cfg(not(feature = "simulation"))]
        maintenance.node.log.record_idle_commit(&mut recorded_commit).await;
        maintenance.node.log.drop_purged_files(&mut dropped).await;
        maintenance.expire_partial_snapshot();

        // Build no snapshot of a state that may be corrupt.
        if maintenance.needs_log_for_repair() {
            // Unless the log is complete, a repair starts from the snapshot and needs nothing before it.
            let extent = maintenance.log_extent(0);
            if extent.surplus_bytes == 0 && maintenance.node.log.purged().is_some() {
                maintenance.purge_log(&maintenance.retention, &extent, &mut last_purge_request).await;
            }
            continue;
        }

        if measured_at.elapsed() >= STALE_SCAN_INTERVAL || maintenance.node.space.level() < Level::Ample {
            stale_bytes = maintenance.stale_bytes().await;
            measured_at = Instant::now();
        }

        let extent = maintenance.log_extent(stale_bytes);
        let retention = maintenance.retention;
        if retention.is_due(&extent) {
            let is_overdue = retention.is_overdue(extent.log_bytes, &extent);
            let is_stale = retention.is_stale(&extent);
            maintenance.node.state_machine.snapshots().request(is_overdue, is_stale);
            if maintenance.node.raft.trigger().snapshot().await.is_err() {
                return;
            }
            // The new snapshot has not been measured yet.
            stale_bytes = 0;
            measured_at = Instant::now();
        }
        maintenance.purge_log(&retention, &extent, &mut last_purge_request).await;
    }
}

impl Maintenance {
    /// Deletes the files of an interrupted transfer if it is not resumed, or their space is needed.
    fn expire_partial_snapshot(&self) {
        let partial = self.node.state_machine.snapshots().partial();
        if partial.is_expired(self.node.space.level() < Level::Ample, Instant::now()) {
            // Purges must not wait for this.
            drop(tasks::spawn_blocking(move || partial.discard()));
        }
    }

    /// Measures the files that only the snapshot pins.
    pub(super) async fn stale_bytes(&self) -> u64 {
        let state_machine = self.node.state_machine.clone();
        tasks::spawn_blocking(move || state_machine.snapshots().stale_bytes()).await.unwrap_or(0)
    }

    pub(super) fn log_extent(&self, stale_bytes: u64) -> LogExtent {
        let state_machine = &self.node.state_machine;
        let snapshot = state_machine.snapshots().index();
        let applied = state_machine.applied_index().load(std::sync::atomic::Ordering::Acquire);
        let needs_space = state_machine.snapshots().take_space_request();
        let has_alarm = state_machine.mvcc().alarm_of(AlarmKind::NoSpace).is_some();
        LogExtent {
            entries: applied.saturating_sub(snapshot),
            log_bytes: self.node.log.bytes_after(snapshot),
            stale_bytes,
            state_bytes: state_machine.mvcc().disk_bytes(),
            free_bytes: self.node.space.log_disk().usage().free,
            surplus_bytes: if needs_space { 0 } else { self.node.space.log_disk().surplus_bytes() },
            is_low_on_disk: self.node.space.fullest().level() <= Level::Low,
            log_shortage: Shortage::new(self.node.space.log_disk().level(), has_alarm),
            state_shortage: Shortage::new(self.node.space.level(), has_alarm),
        }
    }

    /// Purges the log before the snapshot down to the retention limits. A leader keeps entries that it is
    /// still replicating to a follower; if those are too many, the follower is sent a snapshot instead.
    async fn purge_log(&self, retention: &Retention, extent: &LogExtent, last_purge_request: &mut u64) {
        let (snapshot, purged, is_leader) = {
            let metrics = self.node.raft.metrics();
            let metrics = metrics.borrow_watched();
            let index = |log_id: Option<crate::LogId>| log_id.map_or(0, |log_id| log_id.index);
            (index(metrics.snapshot), index(metrics.purged), metrics.state == ServerState::Leader)
        };
        // Raft's snapshot is only a placeholder while the state is unreadable.
        let snapshot = snapshot.min(self.node.state_machine.snapshots().index());
        let log = &self.node.log;
        let wanted = self.retention_purge_index(retention, extent, snapshot);

        // Keep more for the learners that can still catch up from the log, and for the archive.
        let can_catch_up = |matched: &u64| {
            *matched >= purged.max(*last_purge_request)
                && self.node.space.log_disk().level() == Level::Ample
                && !retention.is_overdue(log.bytes_after(*matched), extent)
        };
        let learners = self.learner_progress();
        let wanted = learners.values().copied().filter(can_catch_up).fold(wanted, u64::min);
        let upto = self.purgeable(wanted, snapshot, extent);

        if upto > purged.max(*last_purge_request) && self.node.raft.trigger().purge_log(upto).await.is_ok() {
            if is_leader {
                self.report_given_up(purged.max(*last_purge_request)..upto, &learners);
            }
            *last_purge_request = upto;
        }

        // Entries kept for the archive do not count against followers.
        let unarchived_bytes = log.bytes_after(upto).saturating_sub(log.bytes_after(wanted));
        let log_bytes = log.bytes_after(purged).saturating_sub(unarchived_bytes);
        let is_held_up = is_leader && upto > purged && retention.is_overdue(log_bytes, extent);
        self.node.transport.set_replication_cutoff(if is_held_up { upto } else { 0 });
        if is_held_up {
            // Openraft keeps the entries of a failed stream throughout its backoff. An error means that Raft has stopped.
            let _ = self.node.raft.trigger().reset_backoff([]).await;
        }
    }

    /// Returns the index up to which a shortage of space purges the log before `snapshot`, or zero if there is none. It spares
    /// what the archive and the other members need. A follower does so too, because it may lead when a member returns.
    ///
    /// That holds however long a member is away. It would otherwise need a snapshot, which a nearly full disk cannot take.
    fn early_purge_index(&self, retention: &Retention, extent: &LogExtent, snapshot: u64) -> u64 {
        if extent.log_shortage == Shortage::None {
            return 0;
        }
        let keep_bytes = extent.log_shortage.lower(retention.keep_bytes);
        let mut upto = self.node.log.purge_index_keeping(snapshot, keep_bytes);
        if self.node.config.archive.is_some() {
            upto = upto.min(self.archived_index().unwrap_or(0));
        }
        upto.min(self.peers.least_applied_index())
    }

    /// Returns the index up to which the retention limits allow the log before `snapshot` to be purged.
    fn retention_purge_index(&self, retention: &Retention, extent: &LogExtent, snapshot: u64) -> u64 {
        let log = &self.node.log;
        let by_entries = snapshot.saturating_sub(retention.keep_entries);
        let by_fixed_limits = log.purge_index_keeping(snapshot, retention.keep_bytes).max(by_entries);
        let by_state_size =
            retention.proportional_bytes(extent).map(|bytes| log.purge_index_keeping(snapshot, bytes));
        let by_shortage = self.early_purge_index(retention, extent, snapshot);
        by_fixed_limits.min(by_state_size.unwrap_or(snapshot)).max(by_shortage)
    }

    /// Warns of the archive and of each of the `learners`, if its last entry is among those that are `purged` now.
    fn report_given_up(&self, purged: Range<u64>, learners: &BTreeMap<NodeId, u64>) {
        let learners = learners.iter().map(|(id, matched)| (format!("learner {id}"), *matched));
        let all = learners.chain(self.archived_index().map(|index| ("the archive".to_owned(), index)));
        for (needed_by, index) in all.filter(|(_, index)| purged.contains(index)) {
            self.retention_exceeded.increment();
            tracing::warn!(
                code = "log_retention_exceeded",
                needed_by,
                index,
                "purging log entries that are still needed; a learner then needs a snapshot, and the archive a base backup"
            );
        }
    }

    fn archived_index(&self) -> Option<u64> {
        self.archiver.metrics().archived.map(|end| end.index.saturating_sub(1))
    }

    /// Returns the match indexes of the learners that have responded to this leader recently.
    ///
    /// Openraft keeps entries only while a stream needs them, and then purges all or none. A learner behind a thin
    /// link would need another snapshot after each broken connection, or if catching up took long.
    fn learner_progress(&self) -> BTreeMap<NodeId, u64> {
        let metrics = self.node.metrics();
        let matched = |id| {
            let is_alive = (*metrics.heartbeat.as_ref()?.get(&id)?)?.elapsed() < LEARNER_GRACE;
            is_alive.then_some((id, (*metrics.replication.as_ref()?.get(&id)?)?.index))
        };
        metrics.membership_config.membership().non_write_voter_ids().filter_map(matched).collect()
    }

    /// Returns the highest index, at most `upto`, that may be purged: entries that are archived, and those
    /// before the snapshot that exceed the limit for unarchived log.
    pub(super) fn purgeable(&self, upto: u64, snapshot: u64, extent: &LogExtent) -> u64 {
        if self.node.config.archive.is_none() {
            return upto;
        }
        let archived = self.archived_index().unwrap_or(0);
        let limit = extent.archive_bytes();
        upto.min(archived.max(self.node.log.purge_index_keeping(snapshot, limit)))
    }

    /// Builds a snapshot on this node and purges the log up to it.
    ///
    /// # Errors
    /// [`Error::Conflict`] if nothing has been applied yet or the data is corrupt, [`Error::StillRunning`] on
    /// timeout, or an internal error if Raft has stopped.
    pub(crate) async fn build_snapshot(&self) -> Result<SnapshotInfo, Error> {
        let node = self.node.id();
        if self.needs_log_for_repair() {
            return Err(Error::Conflict {
                code: ErrorCode::Conflict,
                message: format!(
                    "node {node} has or suspects corrupt data, and needs its whole log for a repair; retry afterwards"
                ),
            });
        }
        let Some(applied) = self.node.state_machine.applied_log_id() else {
            return Err(Error::Conflict {
                code: ErrorCode::Conflict,
                message: format!(
                    "node {node} has not applied any log entries yet, so there is nothing to snapshot"
                ),
            });
        };

        // Wait for a snapshot that covers everything applied so far.
        let trigger = self.node.raft.trigger();
        let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
        loop {
            // Trigger repeatedly, because building is deferred while a snapshot is being sent.
            trigger.snapshot().await.map_err(|fatal| self.node.internal(fatal))?;
            let wait_until = (Instant::now() + SNAPSHOT_RETRY_INTERVAL).min(deadline);
            if self.wait_metrics(wait_until, |metrics| metrics.snapshot >= Some(applied)).await {
                break;
            }
            if Instant::now() >= deadline {
                return Err(Error::StillRunning(format!(
                    "no snapshot was built within {SNAPSHOT_TIMEOUT:?}; building is deferred while a snapshot is being sent to a peer"
                )));
            }
        }
        let Some((meta, snapshot_id)) = self.node.state_machine.snapshots().current() else {
            return Err(self.node.internal("the snapshot that was just built is missing"));
        };
        let log_id = meta.last_log_id.unwrap_or(applied);

        // Purge the log before it, except for what the archive still needs.
        let upto = self.purgeable(log_id.index, log_id.index, &self.log_extent(0));
        if upto > 0 {
            trigger.purge_log(upto).await.map_err(|fatal| self.node.internal(fatal))?;
            // Purging is delayed while entries are being replicated to a follower; the snapshot exists
            // regardless.
            let wait_until = Instant::now() + Duration::from_secs(1);
            let is_purged = |purged: crate::LogId| purged.index >= upto;
            self.wait_metrics(wait_until, |metrics| metrics.purged.is_some_and(is_purged)).await;
        }

        let leader = log_id.committed_leader_id();
        Ok(SnapshotInfo {
            snapshot_id,
            log_id: LogPosition { term: leader.term, node_id: leader.node_id, index: log_id.index },
        })
    }

    async fn wait_metrics(
        &self,
        deadline: Instant,
        condition: impl Fn(&RaftMetrics<TypeConfig>) -> bool,
    ) -> bool {
        let mut metrics = self.node.raft.metrics();
        while !condition(&metrics.borrow_watched()) {
            let Ok(Ok(())) = tokio::time::timeout_at(deadline, metrics.changed()).await else { return false };
        }
        true
    }

    /// Returns whether the log must not be purged, because the state may have to be rebuilt from it.
    pub(super) fn needs_log_for_repair(&self) -> bool {
        let health = &self.node.health;
        self.node.state_machine.is_degraded() || health.is_corrupt() || health.is_scrub_pending()
    }
}
