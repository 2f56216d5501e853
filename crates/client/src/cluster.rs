//! Cluster administration: node status, membership and leadership.
//!
//! Requests about a single node ([`Client::status`], [`Client::health`], [`Client::snapshot`], …) go to
//! whichever endpoint responds; use [`Client::only`] to choose one.

use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::credentials::AuthScope;
use crate::item::without_defaults;
use crate::request::{ApiRequest, Effect};
use crate::{Alarm, Client, ConfigCheck, Error};

/// A node's current Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// The Raft leader.
    Leader,
    /// Votes and replicates the leader's log.
    Follower,
    /// Is campaigning for leadership.
    Candidate,
    /// Replicates the log without voting.
    Learner,
    /// Belongs to no cluster yet.
    Uninitialized,
    /// A role that this client does not know.
    #[serde(other)]
    Unknown,
}

/// A member's role in the cluster's membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    /// Counts towards the quorum.
    Voter,
    /// Receives all data but does not vote.
    Learner,
    /// A role that this client does not know.
    #[serde(other)]
    Unknown,
}

impl MemberRole {
    /// Returns the name used in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Unknown => "unknown",
        }
    }
}

/// One node's view of itself and its cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "these are independent facts about the node")]
pub struct NodeStatus {
    /// The node's ID.
    pub node_id: u64,
    /// Its name, if it has one.
    pub name: Option<String>,
    /// The name of its cluster, if it has one.
    pub cluster_name: Option<String>,
    /// The ID of its cluster, in hexadecimal.
    pub cluster_id: Option<String>,
    /// The release it runs.
    pub version: String,
    /// The cluster's feature level, as far as this node has applied it.
    #[serde(default)]
    pub feature_level: u8,
    /// The highest feature level that its release supports.
    #[serde(default)]
    pub max_feature_level: u8,
    /// Whether it lets the cluster raise its feature level without [`Client::finalize_upgrade`].
    #[serde(default)]
    pub auto_finalize: bool,
    /// The address at which its peers reach it.
    pub addr: String,
    /// The address of its HTTP API.
    pub http_addr: Option<String>,
    /// Its role.
    pub role: NodeRole,
    /// Its Raft term.
    pub term: u64,
    /// The leader, while its leadership is confirmed and this node is in contact with it.
    pub leader_id: Option<u64>,
    /// Whether the node can serve a linearizable read now.
    #[serde(default)]
    pub ready: bool,
    /// Why it is not ready.
    pub not_ready_reason: Option<String>,
    /// Why it may not vote, for example while it recovers lost data. Absent if it may vote, or could once
    /// promoted.
    pub cannot_vote: Option<String>,
    /// Seconds for which an fsync of its Raft log has been running. Absent unless its disk has stalled.
    pub stalled_fsync_seconds: Option<u64>,
    /// The members that keep calling it, although it cannot connect to their peer addresses.
    #[serde(default)]
    pub blocked_peers: Vec<u64>,
    /// Index of its last log entry.
    pub last_log_index: Option<u64>,
    /// Index of the last entry that it knows to be committed.
    pub committed_index: Option<u64>,
    /// Index of the last entry that it has applied.
    pub applied_index: Option<u64>,
    /// The log index of its newest snapshot.
    pub snapshot_index: Option<u64>,
    /// Index up to which its log has been purged.
    pub purged_index: Option<u64>,
    /// The store's revision.
    pub revision: i64,
    /// The compact revision, below which history cannot be read.
    #[serde(default)]
    pub compacted_revision: i64,
    /// A hash of its state, in hexadecimal; equal on nodes at equal revisions. Absent for users who may not
    /// read all keys.
    pub state_hash: Option<String>,
    /// Size of its data on disk, in bytes.
    #[serde(default)]
    pub data_bytes: u64,
    /// Free bytes on its disk.
    pub disk_free_bytes: Option<u64>,
    /// Bytes that must stay free on its disk; below that, no data can be added.
    pub disk_reserve_bytes: Option<u64>,
    /// Its resident memory, in bytes.
    #[serde(default)]
    pub resident_bytes: u64,
    /// Seconds since it started.
    #[serde(default)]
    pub uptime_seconds: f64,
    /// The active alarms that it knows of.
    #[serde(default)]
    pub alarms: Vec<Alarm>,
    /// Whether its peers must authenticate, with the cluster secret or with certificates.
    #[serde(default)]
    pub peers_authenticated: bool,
    /// Whole days until its certificate expires, negative once expired; absent without TLS.
    pub cert_expires_in_days: Option<i64>,
    /// Describes corruption of its data, or a mismatch with other members; absent if none is known.
    pub corruption: Option<String>,
    /// Whether `corruption` is a leader's log that contradicts its own, which only an operator can resolve.
    #[serde(default)]
    pub log_diverged: bool,
    /// When it last discarded corrupt data to repair it from its peers, in Unix milliseconds.
    pub last_repair_ms: Option<u64>,
    /// Describes a new cluster that was forced from a former member's data; absent if none is known.
    pub superseded: Option<String>,
    /// Ways in which it is exposed to unauthenticated clients on other machines.
    #[serde(default)]
    pub security_warnings: Vec<SecurityWarning>,
}

/// A way in which a node is exposed to unauthenticated clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityWarning {
    /// `peer_auth_disabled`, `tls_disabled` or `auth_disabled`.
    pub code: String,
    /// The risk, and how to remove it.
    pub message: String,
    /// The command that removes it.
    pub command: String,
}

/// One member, as seen by the responding node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// The member's ID.
    pub id: u64,
    /// Its name, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The address at which its peers reach it.
    pub addr: String,
    /// The address of its HTTP API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_addr: Option<String>,
    /// Its new address, while an address update is pending.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_addr: Option<String>,
    /// Its role in the membership.
    pub role: MemberRole,
    /// Whether it is the leader.
    #[serde(default)]
    pub leader: bool,
    /// Whether it responded.
    #[serde(default)]
    pub reachable: bool,
    /// Index up to which the leader knows its log to match.
    pub matched_index: Option<u64>,
    /// Number of log entries by which it trails the leader.
    pub lag: Option<u64>,
    /// The status that it reported.
    pub status: Option<NodeStatus>,
    /// Why it did not respond.
    pub error: Option<String>,
}

/// The membership.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Members {
    /// The cluster ID, in hexadecimal.
    pub cluster_id: Option<String>,
    /// The leader, if one is confirmed and reachable.
    pub leader_id: Option<u64>,
    /// All members.
    pub members: Vec<Member>,
    /// The result of comparing the settings of the members that responded.
    #[serde(flatten)]
    pub config_check: ConfigCheck,
}

/// A position in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogId {
    /// The term.
    pub term: u64,
    /// The leader of that term.
    pub node_id: u64,
    /// The index.
    pub index: u64,
}

/// A Raft snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its ID.
    pub snapshot_id: String,
    /// The last log entry in it.
    pub log_id: Option<LogId>,
}

/// The release that a node runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionInfo {
    /// The program, `kvorum`.
    pub name: String,
    /// The release.
    pub version: String,
    /// The storage format version.
    pub format: u64,
}

#[derive(Debug, Deserialize)]
struct TransferBody {
    leader_id: u64,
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
        let body = without_defaults(json!({ "addr": addr, "id": id, "promote": promote }));
        let request = management_request(Method::POST, "/v1/members").json(&body.into());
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
        #[derive(Deserialize)]
        struct Moved {
            pending: Option<String>,
        }
        let request =
            management_request(Method::PATCH, format!("/v1/members/{id}")).json(&json!({ "addr": addr }));
        self.execute(&request).await?.json().map(|moved: Moved| moved.pending)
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

    /// Transfers leadership to `to`, or else to the most up-to-date member, and returns the new leader.
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<u64, Error> {
        let body = to.map_or_else(|| json!({}), |to| json!({ "to": to }));
        let request = management_request(Method::POST, "/v1/leader/transfer").json(&body);
        self.execute(&request).await?.json().map(|done: TransferBody| done.leader_id)
    }

    /// Raises the feature level to the highest that all members support, and returns it. Nodes can then no longer be
    /// rolled back to a release that does not support it.
    ///
    /// # Errors
    /// `Api` with code `upgrade_incomplete` if a member does not respond or has not been upgraded.
    pub async fn finalize_upgrade(&self) -> Result<u8, Error> {
        #[derive(Deserialize)]
        struct Finalized {
            feature_level: u8,
        }
        let request = management_request(Method::POST, "/v1/upgrade/finalize");
        self.execute(&request).await?.json().map(|done: Finalized| done.feature_level)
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
