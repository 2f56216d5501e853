//! Questions for the readiness of a node.

use std::future::Future;

use super::consistency::Consistency;
use super::handle::Service;
use super::readiness::{Contact, PATIENCE};
use crate::deadline::Deadline;
use crate::error::Error;

impl Service {
    /// Returns if the node is ready, which is to say that it would answer a linearizable read now.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the reason when it would not.
    pub async fn ready(&self) -> Result<(), Error> {
        if let Some(reason) = self.node.soundness.trouble() {
            return Err(Error::unavailable(reason));
        }
        if let Some(reason) = self.readiness.now().await.trouble(self.node_id()) {
            return Err(Error::unavailable(reason));
        }
        // A majority that was there a moment ago may be gone.
        let reading = self.wait_for(Consistency::Linearizable, Deadline::after(PATIENCE));
        reading
            .await
            .map_err(|error| Error::unavailable(format!("no leader confirms that it leads: {error}")))
    }

    /// Why the node is not ready, as far as it knows without asking anybody.
    pub(super) fn trouble(&self) -> Option<String> {
        self.node.soundness.trouble().or_else(|| self.readiness.trouble())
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
