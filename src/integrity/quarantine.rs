//! Quarantine: a node that knows its data is corrupt stops serving clients and arranges a repair.
//!
//! Its log is intact as far as it knows, so it keeps the log and its vote. The next startup rebuilds the
//! state from the log and the latest readable snapshot. If the log continues from no local snapshot, a peer
//! sends one first (`state_transfer.rs`). Only if startup finds the log corrupt too must the other members do
//! without this node (`safe_to_wipe.rs`).
//!
//! In the meantime it sends no snapshots and transfers leadership. It still votes, but campaigns only while
//! there is no leader. If all other voters are corrupt too, or are behind its purged log, it keeps serving
//! what it can read. Data is repaired at most three times per hour, because a fresh copy cannot fix broken
//! hardware.

use std::sync::Arc;
use std::time::Duration;

use kvorum_core::error::StorageError;

use super::Integrity;
use crate::backups::revision_times::unix_ms;
use crate::members::leadership::policy::Reason;
use crate::store::data_dir::DataDir;
use crate::store::data_dir::membership_cache::CachedMembership;
use crate::store::health::repair_marker::{RepairMarker, Stage};
use crate::tasks;

/// Timeout for transferring leadership, and for canceling watches.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between repair attempts when the periodic hash check, whose interval they follow, is disabled.
const REPAIR_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Corruption seen at two startups within this window is not a transient read error.
const CONFIRMATION_WINDOW: Duration = Duration::from_secs(3_600);

/// Fails if the data directory has been repaired too often recently.
fn check_repair_limit(marker: &RepairMarker) -> Result<(), String> {
    if marker.repair_limit_reached() {
        return Err(
            "it was repaired several times within an hour; check this machine's hardware (disk, memory, `dmesg`), and replace the node"
                .to_owned(),
        );
    }
    Ok(())
}

/// Records that `corruption` has stopped the node, and returns the purpose of the restart. The first restart
/// only rechecks, because the read error may have been transient.
///
/// # Errors
/// The reason why a restart would not help, with advice for the operator.
pub fn restart_for_repair(data: &DataDir, corruption: &StorageError) -> Result<&'static str, String> {
    // Corruption is confirmed if it recurs soon after the restart that was to recheck it.
    let is_confirmed = match RepairMarker::load(data).filter(|last| last.applies_to(data)) {
        Some(last) if last.stage == Stage::Confirmed => {
            return Err("the repair at startup failed (see the log); it is retried at every start".to_owned());
        }
        Some(last) => {
            let since = unix_ms().abs_diff(last.time_ms);
            last.stage == Stage::Suspected && u128::from(since) < CONFIRMATION_WINDOW.as_millis()
        }
        None => false,
    };
    let (stage, purpose) = if is_confirmed {
        (Stage::Confirmed, "to repair it")
    } else {
        (Stage::Suspected, "to check it again")
    };

    // The marker tells the next start what to do.
    let log_corrupt =
        matches!(corruption, StorageError::CorruptLog { .. } | StorageError::LogBehindState { .. });
    let marker =
        RepairMarker { log_corrupt, ..RepairMarker::new(data, stage, &corruption.to_string(), unix_ms()) };
    check_repair_limit(&marker)?;
    marker.save(data).map(|()| purpose).map_err(|error| format!("failed to write the repair marker: {error}"))
}

impl Integrity {
    /// Quarantines the node and schedules a repair of its data directory for the next startup. If the repair
    /// is blocked, call this again later.
    pub(super) async fn quarantine(&self, corruption: &str) {
        let health = &self.node.health;
        if *health.repair_scheduled.borrow() {
            return;
        }

        // Keep the corrupt state from spreading to other members.
        let cached_membership = CachedMembership::from_membership(&self.consensus.raft_status().membership);
        self.node.transport.withhold_snapshots();
        let is_new = health.record_corruption(corruption);

        // Stop serving clients, unless this node has the last copy of the data and can still read it.
        // A diverged state is not readable in this sense: the node would serve wrong data.
        let is_readable = !self.node.state_machine.has_no_state() && self.has_corrupt_files();
        let is_last_copy = is_readable
            && (self.is_only_voter(&cached_membership) || self.is_irreplaceable(&cached_membership).await);
        let was_last_copy = health.set_last_resort(is_last_copy);
        if !is_last_copy && (is_new || was_last_copy) {
            tracing::error!(
                code = "storage_corrupt",
                event = "storage_corrupt",
                corruption = corruption,
                "this node's data is corrupt; no longer serving clients"
            );
            // Clients resume on another node. Do not wait for one that is not reading its stream.
            let _ = tokio::time::timeout(STEP_TIMEOUT, self.watch.stop()).await;
        }

        // The log is intact. While there is no leader, the others may need entries that only this node has.
        let may_lead = if is_last_copy {
            !self.node.state_machine.apply_halted()
        } else {
            self.consensus.readiness.leader().is_none()
        };
        self.node.vote_guard.forbid_leadership(!may_lead);
        let resignation = self.members.leadership.resign(Reason::Resignation);
        if !may_lead && tokio::time::timeout(STEP_TIMEOUT, resignation).await.is_err() {
            tracing::warn!(code = "leader_transfer_failed", "leadership transfer timed out");
        }

        // Back off: the node may be needed for serving, and each attempt reads and sends a whole state.
        if !health.peer_check_is_due(
            self.node.config.storage.corrupt_check_interval.unwrap_or(REPAIR_RETRY_INTERVAL),
        ) {
            return;
        }
        match self.prepare_repair(corruption, &cached_membership).await {
            Ok(()) => {
                health.repair_scheduled.send_replace(true);
            }
            Err(blocker) if is_last_copy => self.serve_degraded(corruption, &blocker),
            Err(blocker) => {
                if health.set_repair_blocker(&blocker) {
                    tracing::error!(
                        code = "repair_blocked",
                        reason = %blocker,
                        "cannot repair corrupt data; leaving it untouched"
                    );
                }
            }
        }
    }

    /// Returns whether there is no other voter.
    fn is_only_voter(&self, cached_membership: &CachedMembership) -> bool {
        cached_membership.other_voters(self.node.id()).is_empty()
    }

    /// Returns whether files are corrupt on disk, as opposed to a state that has diverged from the peers'.
    fn has_corrupt_files(&self) -> bool {
        self.node.state_machine.corruption().is_some() || self.node.state_machine.is_degraded()
    }

    /// Reports the corruption and keeps serving: no other node could take over, and most of the data is still
    /// readable.
    fn serve_degraded(&self, corruption: &str, blocker: &str) {
        let message = format!(
            "this node's data is corrupt, and no other voter has a complete copy: {corruption}; it serves what it can read, and {blocker}. Stop all nodes and merge their data directories into one intact state (`kvorum recover`); if that fails, export what is readable (`kvorum export` or `etcdctl get`), and restore a backup (`kvorum restore`)"
        );
        if self.node.health.set_hash_mismatch(Some(message.clone()), false) {
            tracing::error!(code = "state_degraded", detail = %message, "serving in degraded mode");
        }
    }

    /// Ensures that the next startup can rebuild the state, and writes the repair marker.
    async fn prepare_repair(
        &self,
        corruption: &str,
        cached_membership: &CachedMembership,
    ) -> Result<(), String> {
        if !cached_membership.addrs.contains_key(&self.node.id()) {
            return Err("it is no longer a member of the cluster; stop it".to_owned());
        }
        let mut marker = RepairMarker::new(&self.node.data, Stage::Confirmed, corruption, unix_ms());
        check_repair_limit(&marker)?;
        // Wrongly applied changes are in this node's own snapshots too.
        let has_diverged = !self.has_corrupt_files();
        if has_diverged || !self.has_recovery_base().await {
            if has_diverged && !self.peers_agree(cached_membership).await {
                return Err("the other voters do not all have the same data yet; retrying".to_owned());
            }
            marker.snapshot = Some(self.fetch_state(cached_membership).await?);
        }
        let data = Arc::clone(&self.node.data);
        let saved = tasks::spawn_blocking(move || marker.save(&data))
            .await
            .map_err(|_| "the node is shutting down")?;
        saved.map_err(|error| format!("failed to write the repair marker: {error}"))
    }
}
