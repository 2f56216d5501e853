//! Cluster administration: node status, membership and leadership.
//!
//! Requests about a single node ([`Client::status`], [`Client::health`], [`Client::snapshot`], …) go to
//! whichever endpoint responds; use [`Client::only`] to choose one.

use crate::{Members, NodeStatus, Snapshot, VersionInfo};
use kvorum_api::{FinalizeResponse, LeaderResponse, UpdateMemberResponse};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::credentials::AuthScope;
use crate::request::{ApiRequest, Effect};
use crate::{Client, Error};

#[derive(Debug, Serialize)]
struct AddNodeRequest<'a> {
    addr: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    promote: bool,
}

#[derive(Debug, Deserialize)]
struct AddMemberBody {
    id: u64,
}

impl Client {
    /// Returns the status of the responding node.
    pub async fn status(&self) -> Result<NodeStatus, Error> {
        self.execute(&ApiRequest::read("/v1/status").with_scope(AuthScope::Admin)).await?.json()
    }

    /// Returns all members, each with its own status if it is reachable.
    pub async fn members(&self) -> Result<Members, Error> {
        self.execute(&ApiRequest::read("/v1/members").with_scope(AuthScope::Admin)).await?.json()
    }

    /// Adds a learner and waits until it has caught up. Calling it again for the same node resumes waiting.
    ///
    /// # Errors
    /// `Timeout` if the learner is still catching up at the timeout. Replication continues, and the details
    /// hold `matched_index` and `last_log_index`.
    pub async fn add_member(&self, id: u64, addr: &str) -> Result<(), Error> {
        let request =
            management_request(Method::POST, "/v1/members").json(&json!({ "id": id, "addr": addr }));
        self.execute(&request).await.map(drop)
    }

    /// Adds the node at `addr` like [`Self::add_member`], and returns its ID. If `id` is `None`, the ID is
    /// obtained from the node. With `promote`, the node becomes a voter as soon as it has caught up.
    ///
    /// # Errors
    /// `Timeout` if the node is still catching up at the timeout. Replication and the promotion continue.
    pub async fn add_node(&self, id: Option<u64>, addr: &str, promote: bool) -> Result<u64, Error> {
        let body = json!(AddNodeRequest { addr, id, promote });
        let request = management_request(Method::POST, "/v1/members").json(&body);
        self.execute(&request).await?.json().map(|added: AddMemberBody| added.id)
    }

    /// Promotes a learner to voter.
    pub async fn promote(&self, id: u64) -> Result<(), Error> {
        self.execute(&management_request(Method::POST, format!("/v1/members/{id}/promote"))).await.map(drop)
    }

    /// Updates a member's peer address to `addr`, or cancels a pending update if that is its current address.
    /// Returns why the update is still pending, or `None` if it is complete. It stays pending until the
    /// member runs at the new address.
    pub async fn update_member(&self, id: u64, addr: &str) -> Result<Option<String>, Error> {
        let request =
            management_request(Method::PATCH, format!("/v1/members/{id}")).json(&json!({ "addr": addr }));
        self.execute(&request).await?.json().map(|moved: UpdateMemberResponse| moved.pending)
    }

    /// Removes a member. `force` overrides the cluster's safety check.
    pub async fn remove(&self, id: u64, force: bool) -> Result<(), Error> {
        self.execute(&remove_request(id).flag("force", force)).await.map(drop)
    }

    /// Removes a member and promotes `successor`, a learner that has caught up, in the same membership
    /// change.
    pub async fn replace(&self, id: u64, successor: u64) -> Result<(), Error> {
        self.execute(&remove_request(id).parameter("successor", Some(successor))).await.map(drop)
    }

    /// Sets the voters to exactly these members, in one membership change.
    pub async fn change_membership(&self, voters: &[u64]) -> Result<(), Error> {
        self.execute(&management_request(Method::POST, "/change-membership").json(&json!(voters)))
            .await
            .map(drop)
    }

    /// Makes the learners `voters` the voters, and the current voters learners. Returns the new leader. Idempotent.
    ///
    /// # Errors
    /// `Api` with code `unreachable_successor` if one of them is unhealthy or behind, and `leader_transfer_failed` if
    /// they are the voters, but none is known to lead yet.
    pub async fn switchover(&self, voters: &[u64]) -> Result<u64, Error> {
        let request =
            management_request(Method::POST, "/v1/members/switchover").json(&json!({ "voters": voters }));
        self.execute(&request).await?.json().map(|done: LeaderResponse| done.leader_id)
    }

    /// Transfers leadership to `to`, or else to the healthy voter of the highest priority, and returns the new leader.
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<u64, Error> {
        let body = to.map_or_else(|| json!({}), |to| json!({ "to": to }));
        let request = management_request(Method::POST, "/v1/leader/transfer").json(&body);
        self.execute(&request).await?.json().map(|done: LeaderResponse| done.leader_id)
    }

    /// Raises the feature level to the highest that all members support, and returns it. Nodes can then no longer be
    /// rolled back to a release that does not support it.
    ///
    /// # Errors
    /// `Api` with code `upgrade_incomplete` if a member does not respond or has not been upgraded.
    pub async fn finalize_upgrade(&self) -> Result<u8, Error> {
        let request = management_request(Method::POST, "/v1/upgrade/finalize");
        self.execute(&request).await?.json().map(|done: FinalizeResponse| done.feature_level)
    }

    /// Builds a snapshot on the responding node and purges the log that it covers.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        self.execute(&management_request(Method::POST, "/v1/snapshot")).await?.json()
    }

    /// Bootstraps a cluster of `voters`, or of only the responding node if the list is empty. Choose the node
    /// with [`Client::only`].
    ///
    /// # Errors
    /// `Api` with code `already_initialized` if the node already belongs to a cluster.
    pub async fn init(&self, voters: &[(u64, String)]) -> Result<(), Error> {
        self.execute(&management_request(Method::POST, "/init").json(&json!(voters))).await.map(drop)
    }

    /// Checks that the node is alive, and returns an error if not.
    pub async fn health(&self) -> Result<(), Error> {
        self.execute(&ApiRequest::new(Method::GET, "/health", Effect::Probe)).await.map(drop)
    }

    /// Checks that the node can serve a linearizable read now. Returns `Unavailable` with the reason if not.
    pub async fn ready(&self) -> Result<(), Error> {
        self.execute(&ApiRequest::new(Method::GET, "/ready", Effect::Probe)).await.map(drop)
    }

    /// Returns the version of the responding node.
    pub async fn version(&self) -> Result<VersionInfo, Error> {
        self.execute(&ApiRequest::read("/version")).await?.json()
    }
}

/// Builds a management request.
fn management_request(method: Method, path: impl Into<String>) -> ApiRequest {
    ApiRequest::new(method, path, Effect::Write).with_scope(AuthScope::Management)
}

fn remove_request(id: u64) -> ApiRequest {
    management_request(Method::DELETE, format!("/v1/members/{id}"))
}

#[cfg(test)]
mod tests;
