//! Carries out what [`Retention`] decides: has snapshots built and the log shortened.

use std::sync::Weak;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;

use super::handle::Service;
use super::retention::{Holdings, Retention};
use crate::store::Level;
use crate::tasks;

/// How often it is looked whether a snapshot is due.
const LOOK: Duration = Duration::from_millis(200);
/// How often it is counted what only the snapshot keeps, which takes a look at each file.
const COUNT: Duration = Duration::from_secs(5);

/// Looks after log and snapshots for as long as there is a `service`, which is asked for
/// anew each time, so that a task which waits keeps nothing open.
pub(super) async fn run(service: Weak<Service>, retention: Retention) {
    let (mut stale_bytes, mut counted) = (0, Instant::now());
    // Up to where the log was last asked to go.
    let mut asked = 0;
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(node) = service.upgrade() else { return };
        if node.needs_its_log() {
            continue;
        }
        if counted.elapsed() >= COUNT {
            let store = node.node.store.clone();
            stale_bytes = tasks::spawn_blocking(move || store.stale_bytes()).await.unwrap_or(0);
            counted = Instant::now();
        }
        let has = node.holdings(stale_bytes);
        if retention.is_due(&has) {
            let (is_overdue, is_stale) =
                (retention.is_overdue(has.log_bytes, &has), retention.is_stale(&has));
            node.node.store.demand_snapshot(is_overdue, is_stale);
            if node.node.raft.trigger().snapshot().await.is_err() {
                return;
            }
            // Of the next one nothing is known yet.
            (stale_bytes, counted) = (0, Instant::now());
        }
        node.shorten_log(&retention, &has, &mut asked).await;
    }
}

impl Service {
    pub(super) fn holdings(&self, stale_bytes: u64) -> Holdings {
        let store = &self.node.store;
        let snapshot = store.snapshot_index();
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
        let archived = self.backups.archivist.figures().archived.map_or(0, |end| end.index.saturating_sub(1));
        let most = has.archive_bytes(self.node.space.room().free);
        upto.min(archived.max(self.node.log.cut_keeping(snapshot, most)))
    }
}
