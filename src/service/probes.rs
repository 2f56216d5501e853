//! The calls that need no caller: the state of the node as probes and headers tell it, and its set-up.

use std::future::Future;
use std::time::Duration;

use super::Service;
use crate::NodeId;
use crate::command::Alarm;
use crate::config::Limits;
use crate::consensus::consistency::Consistency;
use crate::consensus::readiness::Contact;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::metrics::Figures;

/// Pause between two looks at whether a cluster is still in sight.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// All that strangers are told of why a node does not serve. The reasons name members and their addresses.
pub fn no_leader() -> Error {
    Error::unavailable("no leader; `kvorum status` tells a user why")
}

impl Service {
    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.node.id()
    }

    /// Lets whoever has `token` do everything on this node; the first call counts.
    pub fn trust_operator(&self, token: String) {
        // Once for a node, at its start.
        let _ = self.logins.operator_token.set(token);
    }

    /// Shows what `figures` adds among this node's metrics; the first call counts.
    pub fn show_figures(&self, figures: impl Fn(&mut Figures) + Send + Sync + 'static) {
        // Once for a node, at its start.
        let _ = self.stats.more_figures.set(Box::new(figures));
    }

    /// Shows in the node's status for how many `days` its certificates are still valid; the first call
    /// counts.
    pub fn show_certificates(&self, days: impl Fn() -> i64 + Send + Sync + 'static) {
        // Once for a node, at its start.
        let _ = self.stats.cert_expires_in_days.set(Box::new(days));
    }

    /// Ends all watches, and tells their clients that this node stops.
    ///
    /// # Cancel safety
    /// They are ended by the first poll; only the waiting for the last ones is lost.
    pub async fn end_watches(&self) {
        self.watch.stop().await;
    }

    /// The cluster that this node belongs to, 16 hexadecimal digits.
    pub fn cluster_id(&self) -> Option<String> {
        self.node.cluster_id()
    }

    /// The revision of this node's data.
    pub fn revision(&self) -> i64 {
        self.node.revision()
    }

    /// Sizes that requests must keep.
    pub fn limits(&self) -> &Limits {
        self.node.limits()
    }

    /// The raised alarms that this node knows of.
    pub fn known_alarms(&self) -> Vec<Alarm> {
        self.node.known_alarms()
    }

    /// Whether this node can read its data at all.
    ///
    /// # Errors
    /// Its trouble with its storage.
    pub fn can_read(&self) -> Result<(), Error> {
        self.node.can_read()
    }

    /// True if this node leads, as far as it knows without asking anyone.
    pub fn is_leader(&self) -> bool {
        self.consensus.is_leader()
    }

    /// True if this node is a member without a vote.
    pub fn is_learner(&self) -> bool {
        self.consensus.is_learner()
    }

    /// Whether a leader is confirmed, as far as this node knows.
    pub fn has_leader(&self) -> bool {
        self.consensus.has_leader()
    }

    /// Returns if the node is ready, which is to say that it would answer a linearizable read now.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the reason when it would not.
    pub async fn ready(&self) -> Result<(), Error> {
        self.consensus.ready().await
    }

    /// Waits until this node's contact to its cluster has been as bad as `limit` for some time.
    pub fn lost(&self, limit: Contact) -> impl Future<Output = ()> + Send + use<> {
        self.consensus.lost(limit)
    }

    /// The URLs at which clients reach the members over HTTP, as far as this node knows them.
    pub fn http_urls(&self) -> Vec<String> {
        self.members.http_urls()
    }

    /// The same for an answer that is kept: it waits a moment for members that were never heard of.
    pub async fn heard_http_urls(&self) -> Vec<String> {
        self.members.hear_of(&self.consensus.view().membership).await;
        self.http_urls()
    }

    /// Whether authentication is enabled, as far as this node knows.
    pub fn asks_callers(&self) -> bool {
        self.node.awaits_root() || self.node.store.rules().is_enabled()
    }

    /// Waits until this node knows its users, if it is to begin with some.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when no cluster is in sight, or time is up. It names no other node, for nobody
    /// knows yet who is asking.
    pub(super) async fn await_root(&self, deadline: Deadline) -> Result<(), Error> {
        let mut rules = self.node.store.watch_rules();
        while self.node.awaits_root() {
            let has_no_cluster = self.consensus.why_no_cluster().is_some();
            if has_no_cluster || deadline.has_passed() {
                let state = if has_no_cluster { "has no cluster" } else { "has not heard from a leader" };
                let reason = format!(
                    "node {} {state} yet, so it can't check a login; its log says what it is waiting for, and so does `kvorum status --cluster-secret-file FILE`",
                    self.node.id()
                );
                return Err(Error::unavailable(reason).without_cluster(has_no_cluster));
            }
            if let Ok(Err(_)) = tokio::time::timeout(LOOK_AGAIN, rules.changed()).await {
                return Err(self.node.state_machine_stopped());
            }
        }
        Ok(())
    }

    /// Waits until this node knows whether authentication is enabled.
    ///
    /// The leader changes the members for any of them that asks. Without a secret, one that was away when
    /// authentication was enabled, or is new, would ask for strangers too.
    ///
    /// # Errors
    /// When no leader says how far the log goes, or this node does not get there in time.
    pub(super) async fn hear_of_rules(&self, patience: Duration) -> Result<(), Error> {
        let is_asked = self.node.config.security.demands_secret() || self.node.store.rules().is_enabled();
        if is_asked || self.is_leader() {
            return Ok(());
        }
        self.consensus.wait_for(Consistency::Linearizable, Deadline::after(patience)).await
    }
}
