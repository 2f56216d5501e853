//! Service methods that need no authenticated caller: node state for probes and response headers, and startup
//! hooks.

use std::future::Future;
use std::time::{Duration, Instant};

use kvorum_config::Limits;
use kvorum_core::NodeId;
use kvorum_core::command::Alarm;
use kvorum_core::error::Error;
use kvorum_core::metrics::MetricSet;

use super::Service;
use crate::consensus::consistency::Consistency;
use crate::consensus::readiness::Connectivity;
use crate::consensus::rounds::Reader;
use crate::deadline::Deadline;

/// Interval between checks of whether the node has a cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the only reason for unavailability that unauthenticated clients get. The detailed reasons name
/// members and their addresses.
pub fn no_leader() -> Error {
    Error::unavailable(
        "no leader; for details, see the node's log, or run `kvorum status` or `etcdctl endpoint status` as an authenticated user",
    )
}

impl Service {
    /// Returns this node's id.
    pub fn node_id(&self) -> NodeId {
        self.node.id()
    }

    /// Sets the operator token, which grants all permissions on this node. Only the first call has an effect.
    pub fn set_operator_token(&self, token: String) {
        // Set once, at startup.
        let _ = self.authenticator.operator_token.set(token);
    }

    /// Registers a collector of additional metrics. Only the first call has an effect.
    pub fn register_metrics(&self, collect: impl Fn(&mut MetricSet) + Send + Sync + 'static) {
        // Set once, at startup.
        let _ = self.stats.extra_metrics.set(Box::new(collect));
    }

    /// Registers the function that reports, for the status, the `days` until this node's certificates expire.
    /// Only the first call has an effect.
    pub fn register_cert_expiry(&self, days: impl Fn() -> i64 + Send + Sync + 'static) {
        // Set once, at startup.
        let _ = self.stats.cert_expires_in_days.set(Box::new(days));
    }

    /// Cancels all watches and notifies their clients that this node is shutting down.
    ///
    /// # Cancel safety
    /// The first poll cancels the watches. Dropping the future only stops waiting for them to finish.
    pub async fn cancel_watches(&self) {
        self.watch.stop().await;
    }

    /// Returns the cluster id as 16 hexadecimal digits.
    pub fn cluster_id(&self) -> Option<String> {
        self.node.cluster_id()
    }

    /// Returns this node's store revision.
    pub fn revision(&self) -> i64 {
        self.node.revision()
    }

    /// Returns the request size limits.
    pub fn limits(&self) -> &Limits {
        self.node.limits()
    }

    /// Returns the active alarms known to this node.
    pub fn known_alarms(&self) -> Vec<Alarm> {
        self.node.known_alarms()
    }

    /// Checks that this node can read its data.
    ///
    /// # Errors
    /// Returns the [`Error`] that describes the storage failure.
    pub fn can_read(&self) -> Result<(), Error> {
        self.node.check_readable()
    }

    /// Returns whether this node believes that it is the leader, without contacting a quorum.
    pub fn is_leader(&self) -> bool {
        self.consensus.is_leader()
    }

    /// Returns whether this node is a learner, other than one that serves while its promotion waits for a voter.
    pub fn is_learner(&self) -> bool {
        self.consensus.is_learner() && !self.members.changes.is_promotion_deferred()
    }

    /// Returns whether this node knows of a confirmed leader.
    pub fn has_leader(&self) -> bool {
        self.consensus.has_leader()
    }

    /// Returns whether this node serves nothing yet, because it is taking over etcd's data.
    pub fn is_taking_over(&self) -> bool {
        self.node.data.etcd_files().is_taking_over()
    }

    /// Checks that this node is ready, meaning that it can serve a linearizable read now.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the reason if it is not ready.
    pub async fn ready(&self) -> Result<(), Error> {
        self.members.ready().await
    }

    /// Waits until this node's connectivity to the cluster has been at `limit` or worse for some time.
    pub fn wait_disconnected(&self, limit: Connectivity) -> impl Future<Output = ()> + Send + use<> {
        self.consensus.connectivity_lost(limit)
    }

    /// Returns the members' HTTP client URLs known to this node.
    pub fn http_urls(&self) -> Vec<String> {
        self.members.peers.http_urls()
    }

    /// Returns the members' HTTP client URLs, after briefly waiting for those that are still unknown. Use it
    /// for responses that clients cache.
    pub async fn discover_http_urls(&self) -> Vec<String> {
        self.members.peers.discover_client_addrs().await;
        self.http_urls()
    }

    /// Returns whether authentication is enabled, according to this node's state.
    pub fn auth_enabled(&self) -> bool {
        self.node.awaits_root() || self.node.state_machine.auth_store().is_enabled()
    }

    /// Waits until the initial `root` user exists, if one is configured.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node has no cluster or the deadline passes. The message names no other
    /// node, because the client is not authenticated yet.
    pub(super) async fn await_root(&self, deadline: Deadline) -> Result<(), Error> {
        let mut auth_changes = self.node.state_machine.watch_auth_store();
        while self.node.awaits_root() {
            let has_no_cluster = self.consensus.bootstrap_blocker().is_some();
            if has_no_cluster || deadline.has_passed() {
                return Err(self.cannot_authenticate(has_no_cluster));
            }
            if let Ok(Err(_)) = tokio::time::timeout(POLL_INTERVAL, auth_changes.changed()).await {
                return Err(self.node.state_machine_stopped());
            }
        }
        Ok(())
    }

    /// Returns the error of a node that does not know its users yet. It names no other node.
    pub(super) fn cannot_authenticate(&self, has_no_cluster: bool) -> Error {
        let state = if has_no_cluster { "has no cluster" } else { "has not heard from a leader" };
        let reason = format!(
            "node {} {state} yet, so it cannot authenticate clients; to learn what it is waiting for, see its log, or run `kvorum status --cluster-secret-file FILE` (with etcd's flags, it needs KVORUM_HTTP_ADDR)",
            self.node.id()
        );
        Error::unavailable(reason).without_cluster(has_no_cluster)
    }

    /// Waits until this node knows whether authentication is enabled.
    ///
    /// The leader executes join requests for any member that forwards them. Without a cluster secret, a
    /// member that is new, or was down when authentication was enabled, would otherwise forward them for
    /// unauthenticated senders.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::ReadTimeout`] if no leader provides a read index, or this node does
    /// not apply up to it in time.
    pub(super) async fn sync_auth_state(&self, timeout: Duration) -> Result<(), Error> {
        let auth_required =
            self.node.config.security.requires_secret() || self.node.state_machine.auth_store().is_enabled();
        if auth_required || self.is_leader() {
            return Ok(());
        }
        self.consensus.wait_for(Consistency::Linearizable, Deadline::after(timeout)).await
    }

    /// Applies the latest logins, users and roles, for credentials that this node does not know. Their client is not
    /// authenticated, so the error names no cause.
    pub(super) async fn await_latest_logins(&self, deadline: Deadline) -> Result<(), Error> {
        let started = Instant::now();
        let result =
            self.consensus.wait_on(Reader::ApiWorker, Consistency::Linearizable, deadline, None).await;
        result.map_err(|error| if matches!(error, Error::ReadTimeout(_)) { error } else { no_leader() })?;
        self.node.state_machine.tokens().mark_current(started);
        Ok(())
    }
}
