//! Corruption detection and automatic repair of this node's data.
//!
//! There are two kinds of corruption. A replica may have diverged from the others through a memory fault or a
//! bug; the periodic comparison of state hashes between members detects that. Or a file may no longer contain
//! what was written to it; checksums detect that on any read, and in the daily scrub.
//!
//! A node only ever declares itself corrupt, and never on a single observation: a quorum of voters must agree
//! on a different hash, or corruption must have been hit twice. The node then quarantines itself (see
//! `quarantine`). Its state is rebuilt from its own log or from a peer's snapshot (see `state_transfer`). Its
//! log is discarded only if all other voters have every entry (see `safe_to_wipe`). If hashes differ and no
//! quorum agrees on one, all nodes report the mismatch and keep serving.

mod hash_check;
mod hash_verdict;
mod membership_cache;
mod quarantine;
mod safe_to_wipe;
mod scrub;
mod state_transfer;

use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvorum_core::auth::Request;
use kvorum_core::error::Error;
use tokio::sync::watch;

use self::hash_check::Comparison;
use self::hash_verdict::Verdict;
pub use self::quarantine::restart_for_repair;
pub use self::safe_to_wipe::{PeerRequest, QuarantinedNode};
use crate::backups::revision_times::unix_ms;
use crate::consensus::Consensus;
use crate::consensus::raft_status::RaftStatus;
use crate::context::NodeContext;
use crate::members::Members;
use crate::store::Level;
use crate::store::health::request_scrub;
use crate::store::repair::set_aside::remove_old_copy;
use crate::tasks;
use crate::watch::WatchHub;

/// Delay between detecting a problem and the check that confirms it.
const RECHECK_DELAY: Duration = Duration::from_secs(3);
/// How long the copy of corrupt data is kept for root cause analysis.
const CORRUPT_COPY_RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Interval between checks whether to remove that copy, and the backoff after a failed removal.
const CORRUPT_COPY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CORRUPT_COPY_RETRY_BACKOFF: Duration = Duration::from_secs(60);

/// Detects corruption of this node's data and triggers its repair.
pub struct Integrity {
    node: Arc<NodeContext>,
    consensus: Arc<Consensus>,
    /// Used by a corrupt leader to transfer leadership.
    members: Arc<Members>,
    /// Used to cancel all watches on quarantine.
    watch: WatchHub,
}

/// Checks the state hash every `interval`, if there is one, and reacts whenever the store reports
/// corruption. Returns when Raft stops or the node is dropped.
async fn run(
    integrity: Weak<Integrity>,
    interval: Option<Duration>,
    mut raft_status: watch::Receiver<RaftStatus>,
) {
    let initial = integrity.upgrade().map(|integrity| {
        (integrity.node.state_machine.watch_corruption(), integrity.node.health.is_corrupt())
    });
    let Some((mut corruption, is_corrupt)) = initial else { return };

    // Tokio treats a sleep of `Duration::MAX` as a deadline in the far future.
    let interval = interval.unwrap_or(Duration::MAX);
    let mut delay = if is_corrupt { RECHECK_DELAY.min(interval) } else { interval };
    loop {
        tokio::select! {
            _ = raft_status.wait_for(|_| false) => return,
            _ = corruption.changed() => {}
            () = tokio::time::sleep(delay) => {}
        }

        // A single report may be a transient read error.
        let is_confirmed = corruption.borrow_and_update().count > 1;
        let Some(integrity) = integrity.upgrade() else { return };
        if is_confirmed || integrity.node.health.is_corrupt() {
            integrity.quarantine_if_corrupt().await;
            // The node may become leader again at any time.
            delay = RECHECK_DELAY.min(interval);
        } else {
            integrity.check_hashes(RECHECK_DELAY.min(interval)).await;
            delay = interval;
        }
    }
}

/// Removes the retained copy of corrupt data when that is due. Exits once there is no copy, since only
/// startup creates one, or when Raft stops or the node is dropped.
async fn remove_corrupt_copy(integrity: Weak<Integrity>, mut raft_status: watch::Receiver<RaftStatus>) {
    loop {
        let Some(integrity) = integrity.upgrade() else { return };
        let Some(delay) = integrity.remove_corrupt_copy().await else { return };
        drop(integrity);
        tokio::select! {
            _ = raft_status.wait_for(|_| false) => return,
            () = tokio::time::sleep(delay) => {}
        }
    }
}

impl Integrity {
    /// Starts the configured background tasks. They exit with Raft and hold only weak references while they
    /// wait.
    pub(crate) fn start(members: &Arc<Members>, watch: WatchHub) -> Arc<Self> {
        let node = &members.node;
        let consensus = &members.consensus;
        let raft_status = || consensus.raft_status.clone();
        let integrity = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            members: Arc::clone(members),
            watch,
        });

        node.runtime.spawn(remove_corrupt_copy(Arc::downgrade(&integrity), raft_status()));
        if node.config.storage.auto_repair {
            let interval = node.config.storage.corrupt_check_interval;
            node.runtime.spawn(run(Arc::downgrade(&integrity), interval, raft_status()));
            node.runtime.spawn(membership_cache::persist_membership(Arc::downgrade(node), raft_status()));
            node.runtime.spawn(membership_cache::persist_peer_key(
                Arc::downgrade(node),
                node.state_machine.watch_auth_store(),
            ));
        }
        let auth_changes = node.state_machine.watch_auth_store();
        node.runtime.spawn(membership_cache::persist_auth_history(Arc::downgrade(node), auth_changes));
        node.runtime.spawn(scrub::run(Arc::downgrade(node), node.config.storage.scrub_interval));
        integrity
    }

    /// Quarantines the node for confirmed corruption, or retries a repair that was blocked.
    async fn quarantine_if_corrupt(&self) {
        let reported = || self.node.state_machine.corruption().map(|error| error.to_string());
        if let Some(corruption) = self.node.health.corruption().or_else(reported) {
            self.quarantine(&corruption).await;
        }
    }

    /// Compares this node's state hash with those of its peers, and rechecks a mismatch after `delay`.
    async fn check_hashes(&self, delay: Duration) {
        let me = self.node.id();
        let Some(comparison) = self.compare_hashes().await else { return };
        let first = comparison.verdict(me);
        if first == Verdict::Unknown {
            return;
        }

        if first == Verdict::Same {
            self.node.health.set_hash_mismatch(None, false);
            if self.node.state_machine.is_unverified()
                && comparison.confirms(me)
                && let Err(error) = self.node.state_machine.mark_verified()
            {
                tracing::warn!(
                    code = "metadata_write_failed",
                    %error,
                    "failed to mark this node's state as verified"
                );
            }
            return;
        }

        // Act on a mismatch only if a second comparison reaches the same kind of verdict.
        tokio::time::sleep(delay).await;
        let Some(second) = self.compare_hashes().await else { return };
        let verdict = second.verdict(me);
        if std::mem::discriminant(&verdict) == std::mem::discriminant(&first) {
            self.handle_mismatch(&second, verdict).await;
        } else {
            tracing::info!(?first, ?verdict, "hash mismatch not reproduced on recheck");
        }
    }

    /// Handles a confirmed hash mismatch.
    async fn handle_mismatch(&self, comparison: &Comparison, verdict: Verdict) {
        let revision = comparison.revision;
        let groups = comparison.groups();
        let is_undecided = verdict == Verdict::Split;
        let mismatch = match verdict {
            Verdict::Unknown | Verdict::Same => return,
            Verdict::Corrupt { expected: _ } => {
                let corruption =
                    format!("at revision {revision} its state hash differs from the quorum's ({groups})");
                self.quarantine(&corruption).await;
                return;
            }
            Verdict::OthersDiffer(nodes) => format!(
                "the data of nodes {nodes:?} is corrupt: at revision {revision} it differs from the quorum's ({groups})"
            ),
            Verdict::Split => format!(
                "the members' data differs at revision {revision}, and no quorum agrees on one version ({groups})"
            ),
        };

        // This node is not known to be the corrupt one, so it only reports the mismatch.
        tracing::error!(code = "hash_mismatch", detail = %mismatch, "state hash mismatch between members");
        self.node.health.set_hash_mismatch(Some(mismatch), is_undecided);
    }

    /// Removes the retained copy of corrupt data if it has expired or disk space is low. Returns the delay
    /// until the next check, or `None` if no copy remains.
    async fn remove_corrupt_copy(&self) -> Option<Duration> {
        let retention =
            if self.node.space.level() == Level::Ample { CORRUPT_COPY_RETENTION } else { Duration::ZERO };
        let data = Arc::clone(&self.node.data);
        match tasks::spawn_blocking(move || remove_old_copy(&data, unix_ms(), retention)).await {
            Ok(Ok(exists)) => exists.then_some(CORRUPT_COPY_CHECK_INTERVAL),
            Ok(Err(error)) => {
                tracing::warn!(
                    code = "cleanup_failed",
                    %error,
                    "failed to remove the retained copy of corrupt data"
                );
                Some(CORRUPT_COPY_RETRY_BACKOFF)
            }
            // The node is shutting down.
            Err(_) => None,
        }
    }

    /// Rejects a request that depends on this node's data while the node is quarantined.
    ///
    /// # Errors
    /// [`Error::Unavailable`] in that case; another node can serve the request.
    pub(crate) fn ensure_not_quarantined(&self, request: Request<'_>) -> Result<(), Error> {
        if !self.node.health.is_quarantined() || !depends_on_data(request) {
            return Ok(());
        }
        let reason = self.node.health.quarantine_reason().unwrap_or_default();
        Err(Error::unavailable(reason))
    }

    /// Describes the known corruption of this node's data, or a hash mismatch between members.
    pub fn corruption(&self) -> Option<String> {
        let health = &self.node.health;
        health.quarantine_reason().or_else(|| health.hash_mismatch())
    }

    /// Waits until the node must restart, because only startup can repair its data directory.
    pub fn restart_requested(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut restart_requested = self.node.health.repair_scheduled.subscribe();
        async move {
            // The sender is only dropped with the node, and then something else is stopping it.
            if restart_requested.wait_for(|restart_requested| *restart_requested).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns whether the node should restart itself after a component has failed, because corruption may be
    /// the cause. If it may be, the next start scrubs in any case.
    pub fn should_restart_after_failure(&self) -> bool {
        let reported = self.node.state_machine.corruption().or_else(|| self.node.log.corruption());
        let Some(corruption) = reported else { return false };
        request_scrub(&self.node.data);
        if !self.node.config.storage.auto_repair {
            return false;
        }

        match restart_for_repair(&self.node.data, &corruption) {
            Ok(purpose) => {
                tracing::warn!(
                    code = "storage_corrupt",
                    event = "storage_corrupt",
                    corruption = %corruption, purpose, "this node's data is corrupt; restarting"
                );
                true
            }
            Err(blocker) => {
                tracing::error!(
                    code = "repair_blocked",
                    event = "storage_corrupt",
                    corruption = %corruption, reason = %blocker, "this node's data is corrupt; cannot repair it"
                );
                false
            }
        }
    }
}

/// Returns whether the response to `request` depends on this node's stored data.
fn depends_on_data(request: Request<'_>) -> bool {
    match request {
        Request::Write(_)
        | Request::ReadKey(_)
        | Request::Read(_)
        | Request::Txn(_)
        | Request::LeaseKeys(_)
        | Request::User(_)
        | Request::Role(_)
        | Request::ListAuth
        | Request::Passwords
        | Request::Backup => true,
        // Cluster status and membership changes must stay available on a corrupt node.
        Request::Renew(_)
        | Request::AuthStatus
        | Request::ClusterInfo
        | Request::Hash
        | Request::SlowRequests
        | Request::Manage => false,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Instant;

    use kvorum_config::Config;
    use kvorum_core::command::Command;
    use kvorum_core::error::StorageError;
    use kvorum_core::keyspace::KeyRange;

    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::{Consistency, WatchCallError};
    use crate::watch::WatchRequest;

    #[test]
    fn corrupt_copy_is_removed_when_due_with_hash_checks_disabled() {
        let dir = tempfile::tempdir().unwrap();
        let (data, copy) = (dir.path().join("data"), dir.path().join("data/corrupt"));
        let configure = |config: &mut Config| {
            config.data_dir.clone_from(&data);
            config.storage.auto_repair = false;
        };
        drop(Node::start_single_voter(NOWHERE, configure));
        // A copy without a marker file has an unknown age.
        fs::create_dir(&copy).unwrap();
        fs::write(copy.join("000007.sst"), "a flipped bit").unwrap();
        let _node = Node::start(NOWHERE, configure);
        let deadline = Instant::now() + Duration::from_secs(60);
        while copy.exists() {
            assert!(Instant::now() < deadline, "the copy was not removed");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the error that a client's read would hit.
    fn corruption() -> StorageError {
        let reason = "Corruption: block checksum mismatch".to_owned();
        StorageError::Database { action: "reading a key", reason }
    }

    #[test]
    fn single_node_keeps_serving_and_schedules_rebuild_from_log() {
        let node = Node::start_single_voter(NOWHERE, |config| {
            config.storage.corrupt_check_interval = Some(Duration::from_millis(20));
            config.storage.scrub_interval = None;
        });
        let (caller, service) = (node.anonymous(), &node.replica.service);
        node.run(caller.write(Command::put("k", "v"))).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !*service.node.health.repair_scheduled.borrow() {
            assert!(
                Instant::now() < deadline,
                "no repair was scheduled: {:?}",
                service.maintenance.integrity.corruption()
            );
            node.replica.state_machine.record_corruption(&corruption());
            std::thread::sleep(Duration::from_millis(10));
        }
        node.run(caller.write(Command::put("k", "w"))).unwrap();
        node.run(service.ready()).unwrap();
    }

    #[test]
    fn auto_repair_works_without_the_periodic_hash_check() {
        let node = Node::start_single_voter(NOWHERE, |config| {
            config.storage.corrupt_check_interval = None;
            config.storage.scrub_interval = None;
        });
        node.run(node.anonymous().write(Command::put("k", "v"))).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !*node.replica.service.node.health.repair_scheduled.borrow() {
            assert!(Instant::now() < deadline, "no repair was scheduled");
            node.replica.state_machine.record_corruption(&corruption());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn auto_repair_decides_whether_a_node_restarts_after_corruption() {
        for auto_repair in [true, false] {
            let node = Node::start_single_voter(NOWHERE, |config| config.storage.auto_repair = auto_repair);
            node.replica.state_machine.record_corruption(&corruption());
            assert_eq!(
                node.replica.service.maintenance.integrity.should_restart_after_failure(),
                auto_repair
            );
        }
    }

    #[test]
    fn node_that_corruption_has_stopped_scrubs_at_its_next_start() {
        for auto_repair in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let configure = |config: &mut Config| {
                config.data_dir = dir.path().to_owned();
                (config.storage.auto_repair, config.storage.scrub_interval) = (auto_repair, None);
            };
            let node = Node::start_single_voter(NOWHERE, configure);
            // The scrubber does not watch the log's reports, so this stands for a node that fails before it can act.
            node.replica.log.record_corruption(&corruption());
            node.replica.integrity.should_restart_after_failure();
            drop(node);
            let marker = dir.path().join("scrub-pending");
            assert!(marker.exists());
            let node = Node::start(NOWHERE, configure);
            let deadline = Instant::now() + Duration::from_secs(60);
            while marker.exists() {
                assert!(Instant::now() < deadline, "no scrub has passed");
                std::thread::sleep(Duration::from_millis(10));
            }
            assert!(!node.replica.service.node.health.is_scrub_pending());
        }
    }

    #[test]
    fn quarantined_node_serves_no_clients() {
        // Disable checks, so that the node stays quarantined as if it had peers.
        let node = Node::start_single_voter(NOWHERE, |config| config.storage.auto_repair = false);
        let (caller, service) = (node.anonymous(), &node.replica.service);
        service.node.health.record_corruption(&corruption().to_string());
        let mut watches = caller.watches();
        let created = node.run(watches.create(WatchRequest::new(KeyRange::all())));
        let created = created.map(drop).map_err(|error| match error {
            WatchCallError::Failed(error) => error,
            WatchCallError::Rejected(rejection) => panic!("{rejection}"),
        });
        let written = node.run(caller.write(Command::put("k", "x"))).map(drop);
        let read = node.run(caller.get(b"k", None, Consistency::Local)).map(drop);
        for rejected in [created, written, read, node.run(service.ready())] {
            let rejected = rejected.unwrap_err();
            assert!(matches!(rejected, Error::Unavailable { .. }), "{rejected:?}");
            assert!(rejected.to_string().contains("block checksum mismatch"), "{rejected}");
        }
        let status = node.run(caller.status()).unwrap();
        assert!(!status.ready && status.not_ready_reason == status.corruption, "{status:?}");
    }
}
