//! Waits until the local state is as recent as a read demands, and tells whether it would be.

use super::Consensus;
use super::consistency::Consistency;
use super::read_index::Reader;
use super::readiness::{Contact, PATIENCE};
use crate::LogId;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::mutants::Mutant;
use crate::openraft_network::forward::ForwardError;

impl Consensus {
    /// Waits until the local state is as recent as `consistency` demands.
    pub(crate) async fn wait_for(&self, consistency: Consistency, deadline: Deadline) -> Result<(), Error> {
        self.wait_on(Reader::Node, consistency, deadline).await
    }

    /// The same, for a `reader` that may be a front.
    pub(crate) async fn wait_on(
        &self,
        reader: Reader,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<(), Error> {
        self.node.refuse_if_diverged()?;
        match consistency {
            Consistency::Linearizable | Consistency::Lease if Mutant::ReadWithoutIndex.is_awake() => Ok(()),
            Consistency::Local => {
                self.counters.reads_local.increment();
                self.wait_caught_up(deadline).await?;
                self.readiness.refuse_if_removed()
            }
            Consistency::Linearizable | Consistency::Lease => {
                self.counters.reads_linearizable.increment();
                // Confirming has no effect, so an attempt whose fate is unknown
                // may be repeated, unlike a write's.
                let confirm = || async {
                    self.read_index.get(reader).await.map_err(|error| match error {
                        ForwardError::Unknown(reason) => ForwardError::Unavailable(reason),
                        other @ (ForwardError::NotLeader { .. }
                        | ForwardError::NotMember
                        | ForwardError::Unavailable(_)) => other,
                    })
                };
                let confirmed = tokio::time::timeout_at(deadline.at, self.on_leader(deadline, confirm)).await;
                let index = confirmed.unwrap_or_else(|_| Err(self.too_late(deadline)))?;
                self.wait_applied(index, deadline).await
            }
        }
    }

    /// Waits until this node has applied the log up to the read index `read`, which names the leader that gave it.
    ///
    /// The index alone proves nothing: a state that has come as far under an earlier leader may hold entries that
    /// this leader's log contradicts. One that ends with an entry of this leader or a later one does not
    /// (`openraft_network/inbound.rs`).
    pub(crate) async fn wait_applied(&self, read: LogId, deadline: Deadline) -> Result<(), Error> {
        let is_applied = || {
            let applied = self.node.store.applied_log_id();
            applied.is_some_and(|applied| applied.index >= read.index && applied.leader_id >= read.leader_id)
        };
        if is_applied() {
            return Ok(());
        }
        let mut progress = self.node.store.watch_applied();
        let reached = progress.wait_for(|_| is_applied());
        match tokio::time::timeout_at(deadline.at, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.node.state_machine_stopped()),
            Err(_) => Err(self.too_late(deadline)),
        }
    }

    /// The answer to a read whose time is up: with the reason, if this node is known to serve none.
    fn too_late(&self, deadline: Deadline) -> Error {
        match self.readiness.trouble() {
            Some(reason) => Error::unavailable(reason),
            None => Error::ReadTimeout(deadline.patience),
        }
    }

    /// Returns if the node is ready, which is to say that it would answer a linearizable read now.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the reason when it would not.
    pub async fn ready(&self) -> Result<(), Error> {
        if let Some(reason) = self.local_trouble() {
            return Err(Error::unavailable(reason));
        }
        let trouble = self.readiness.now().await.trouble(self.node.id());
        if let Some(reason) = trouble.or_else(|| self.node.why_cannot_vote()) {
            return Err(Error::unavailable(reason));
        }
        if self.node.awaits_root() {
            return Err(Error::unavailable("authentication is being enabled, which takes all first members"));
        }
        // A majority that was there a moment ago may be gone.
        let reading = self.wait_for(Consistency::Linearizable, Deadline::after(PATIENCE));
        reading
            .await
            .map_err(|error| Error::unavailable(format!("no leader confirms that it leads: {error}")))
    }

    /// Why the node is not ready, as far as it knows without asking anybody.
    pub(crate) fn trouble(&self) -> Option<String> {
        self.local_trouble().or_else(|| self.readiness.trouble()).or_else(|| self.node.why_cannot_vote())
    }

    /// Returns why the node is not ready, whoever leads.
    fn local_trouble(&self) -> Option<String> {
        self.node.divergence().or_else(|| self.node.soundness.trouble()).or_else(|| self.why_no_cluster())
    }

    /// Whether the cluster has removed this node from its members, as far as the node knows.
    pub fn is_removed(&self) -> bool {
        self.readiness.refuse_if_removed().is_err()
    }

    /// Whether a leader is confirmed, as far as this node knows.
    pub fn has_leader(&self) -> bool {
        self.readiness.leader().is_some()
    }

    /// Waits until this node's contact to its cluster has been as bad as `limit` for some time.
    pub fn lost(&self, limit: Contact) -> impl Future<Output = ()> + Send + use<> {
        let mut contact = self.readiness.contact.clone();
        async move {
            // It ends only with the node, which ends the streams by itself.
            if contact.wait_for(|contact| *contact >= limit).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
