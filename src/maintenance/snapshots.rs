//! Carries out what [`Retention`] decides: has snapshots built and the log shortened.

use std::sync::Weak;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftMetrics;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::Upkeep;
use super::retention::{Holdings, Retention};
use crate::error::Error;
use crate::store::Level;
use crate::{NodeId, TypeConfig, tasks};

/// How often it is looked whether a snapshot is due.
const LOOK: Duration = Duration::from_millis(200);
/// How often it is counted what only the snapshot keeps, which takes a look at each file.
const COUNT: Duration = Duration::from_secs(5);

/// How long a snapshot that was asked for may take to be built.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait before a snapshot is asked for again.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(2);

/// Term, leader and index of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogPosition {
    /// The term in which it was proposed.
    pub term: u64,
    /// The leader that proposed it.
    pub node_id: NodeId,
    /// Its index.
    pub index: u64,
}

/// A snapshot that was built.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotInfo {
    /// The snapshot's name in the data folder.
    pub snapshot_id: String,
    /// The last log entry that it covers.
    pub log_id: LogPosition,
}

/// Looks after log and snapshots for as long as the node is there.
pub(super) async fn run(upkeep: Weak<Upkeep>) {
    let (mut stale_bytes, mut counted) = (0, Instant::now());
    // Up to where the log was last asked to go.
    let mut asked = 0;
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(upkeep) = upkeep.upgrade() else { return };
        if upkeep.needs_its_log() {
            continue;
        }
        if counted.elapsed() >= COUNT {
            let store = upkeep.node.store.clone();
            stale_bytes = tasks::spawn_blocking(move || store.snapshots().stale_bytes()).await.unwrap_or(0);
            counted = Instant::now();
        }
        let has = upkeep.holdings(stale_bytes);
        let retention = upkeep.retention;
        if retention.is_due(&has) {
            let (is_overdue, is_stale) =
                (retention.is_overdue(has.log_bytes, &has), retention.is_stale(&has));
            upkeep.node.store.snapshots().demand(is_overdue, is_stale);
            if upkeep.node.raft.trigger().snapshot().await.is_err() {
                return;
            }
            // Of the next one nothing is known yet.
            (stale_bytes, counted) = (0, Instant::now());
        }
        upkeep.shorten_log(&retention, &has, &mut asked).await;
    }
}

impl Upkeep {
    pub(super) fn holdings(&self, stale_bytes: u64) -> Holdings {
        let store = &self.node.store;
        let snapshot = store.snapshots().index();
        let applied = store.applied_index().load(std::sync::atomic::Ordering::Acquire);
        Holdings {
            entries: applied.saturating_sub(snapshot),
            log_bytes: self.node.log.bytes_after(snapshot),
            stale_bytes,
            state_bytes: store.store().disk_bytes(),
            is_short: matches!(self.node.space.level(), Level::Critical | Level::Short),
        }
    }

    /// Has the log purged behind the snapshot as far as its bytes demand it. A leader keeps
    /// what a follower is being sent; when that is too much, the follower is sent a snapshot
    /// instead.
    async fn shorten_log(&self, retention: &Retention, has: &Holdings, asked: &mut u64) {
        let (snapshot, purged, is_leader) = {
            let metrics = self.node.raft.metrics();
            let metrics = metrics.borrow_watched();
            let index = |log_id: Option<crate::LogId>| log_id.map_or(0, |log_id| log_id.index);
            (index(metrics.snapshot), index(metrics.purged), metrics.state == ServerState::Leader)
        };
        let log = &self.node.log;
        let by_entries = retention.keep_entries.map_or(0, |keep| snapshot.saturating_sub(keep));
        let wanted = log.cut_keeping(snapshot, retention.keep_bytes).max(by_entries);
        let upto = self.purgeable(wanted, snapshot, has);
        if upto > purged.max(*asked) && self.node.raft.trigger().purge_log(upto).await.is_ok() {
            *asked = upto;
        }
        // No follower has to do with what waits for the archive.
        let archives = log.bytes_after(upto).saturating_sub(log.bytes_after(wanted));
        let log_bytes = log.bytes_after(purged).saturating_sub(archives);
        let is_held_up = upto > purged && retention.is_overdue(log_bytes, has);
        self.node.transport.give_up_behind(if is_leader && is_held_up { upto } else { 0 });
    }

    /// Up to where the log may be purged of what lies up to `upto`: what is archived, and what is too much to
    /// wait for the archive in front of the snapshot.
    pub(super) fn purgeable(&self, upto: u64, snapshot: u64, has: &Holdings) -> u64 {
        if self.node.config.archive.is_none() {
            return upto;
        }
        let archived = self.archivist.figures().archived.map_or(0, |end| end.index.saturating_sub(1));
        let most = has.archive_bytes(self.node.space.room().free);
        upto.min(archived.max(self.node.log.cut_keeping(snapshot, most)))
    }

    /// Builds a snapshot on this node and purges the log behind it.
    ///
    /// # Errors
    /// [`Error::Conflict`] when there is nothing to put into one.
    pub(crate) async fn build_snapshot(&self) -> Result<SnapshotInfo, Error> {
        let node = self.node.id();
        let Some(applied) = self.node.store.applied_log_id() else {
            return Err(Error::Conflict {
                code: "conflict",
                message: format!(
                    "node {node} has applied nothing yet, so there is nothing to put into a snapshot"
                ),
            });
        };
        let trigger = self.node.raft.trigger();
        let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
        loop {
            // Asked for again and again: it is put off while a snapshot is being sent.
            trigger.snapshot().await.map_err(|fatal| self.node.internal(fatal))?;
            let soon = (Instant::now() + SNAPSHOT_RETRY).min(deadline);
            if self.wait_metrics(soon, |metrics| metrics.snapshot >= Some(applied)).await {
                break;
            }
            if Instant::now() >= deadline {
                return Err(Error::StillRunning(format!(
                    "no snapshot was built within {SNAPSHOT_TIMEOUT:?}; it waits while one is being sent to a node"
                )));
            }
        }
        let Some((meta, snapshot_id)) = self.node.store.snapshots().current() else {
            return Err(self.node.internal("the snapshot that was just built is gone"));
        };
        let log_id = meta.last_log_id.unwrap_or(applied);
        let upto = self.purgeable(log_id.index, log_id.index, &self.holdings(0));
        if upto > 0 {
            trigger.purge_log(upto).await.map_err(|fatal| self.node.internal(fatal))?;
            // Purging lags behind while entries are on their way to a follower; the
            // snapshot is there all the same.
            let soon = Instant::now() + Duration::from_secs(1);
            let is_purged = |purged: crate::LogId| purged.index >= upto;
            self.wait_metrics(soon, |metrics| metrics.purged.is_some_and(is_purged)).await;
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

    /// True if the log must stay as it is, for the state may have to be made of it anew.
    fn needs_its_log(&self) -> bool {
        self.node.store.tolerates_damage() || self.node.soundness.has_withdrawn()
    }
}
