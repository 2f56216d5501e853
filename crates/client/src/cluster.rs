//! The cluster itself: its nodes, its membership, its leader.
//!
//! Calls about one node ([`Client::status`], [`Client::health`], [`Client::snapshot`], …)
//! go to whichever endpoint answers; use [`Client::only`] to choose it.

use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::credentials::Field;
use crate::item::without_defaults;
use crate::request::{Call, Effect};
use crate::{Alarm, Client, ConfigCheck, Error};

/// The role of a node at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// Orders the writes.
    Leader,
    /// Votes and follows a leader.
    Follower,
    /// Asks to be elected.
    Candidate,
    /// Follows without a vote.
    Learner,
    /// Belongs to no cluster yet.
    Uninitialized,
    /// A role that this client does not know.
    #[serde(other)]
    Unknown,
}

/// The role of a member by the cluster's membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    /// Counts for majorities.
    Voter,
    /// Receives all data and has no vote.
    Learner,
    /// A role that this client does not know.
    #[serde(other)]
    Unknown,
}

impl MemberRole {
    /// Its name, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Unknown => "unknown",
        }
    }
}

/// How one node sees itself and its cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node.
    pub node_id: u64,
    /// The cluster it belongs to, in hexadecimal.
    pub cluster_id: Option<String>,
    /// The release it runs.
    pub version: String,
    /// The address at which its peers reach it.
    pub addr: String,
    /// The address of its HTTP API.
    pub http_addr: Option<String>,
    /// Its role.
    pub role: NodeRole,
    /// Its Raft term.
    pub term: u64,
    /// The leader, as long as it is confirmed that it leads and the node hears it.
    pub leader_id: Option<u64>,
    /// True if the node would answer a linearizable read now.
    #[serde(default)]
    pub ready: bool,
    /// Why it would not.
    pub not_ready_reason: Option<String>,
    /// Why it may not vote, as while it is being refilled; absent if it may, or could once promoted.
    pub cannot_vote: Option<String>,
    /// The end of its log.
    pub last_log_index: Option<u64>,
    /// Up to where it knows the log to be agreed.
    pub committed_index: Option<u64>,
    /// Up to where it has executed the log.
    pub applied_index: Option<u64>,
    /// The log index of its newest snapshot.
    pub snapshot_index: Option<u64>,
    /// Up to where its log was dropped.
    pub purged_index: Option<u64>,
    /// The store's revision.
    pub revision: i64,
    /// The revision below which the past cannot be read.
    #[serde(default)]
    pub compacted_revision: i64,
    /// A hash of its state, in hexadecimal; equal on nodes at equal revisions. Absent for users who may not
    /// read all keys.
    pub state_hash: Option<String>,
    /// Bytes of its data on disk.
    #[serde(default)]
    pub data_bytes: u64,
    /// Bytes that are free on its disk.
    pub disk_free_bytes: Option<u64>,
    /// Bytes that must stay free there; below that no data can be added.
    pub disk_reserve_bytes: Option<u64>,
    /// Bytes of its memory.
    #[serde(default)]
    pub resident_bytes: u64,
    /// Seconds since it started.
    #[serde(default)]
    pub uptime_seconds: f64,
    /// The raised alarms that it knows of.
    #[serde(default)]
    pub alarms: Vec<Alarm>,
    /// True if other nodes must prove to it that they are members, by the cluster's secret or by
    /// certificates.
    #[serde(default)]
    pub peers_authenticated: bool,
    /// Whole days until its certificate ends, less than zero once it has; absent without TLS.
    pub cert_expires_in_days: Option<i64>,
    /// How its data is damaged, or differs from that of other members; absent if neither is known.
    pub corruption: Option<String>,
    /// When its damaged data was given up last, to be sent anew by the others, in milliseconds of Unix time.
    pub last_repair_ms: Option<u64>,
    /// How another cluster was made of what a member had, which has left this one; absent if none is known.
    pub superseded: Option<String>,
    /// The ways in which it is open to strangers beyond its own machine.
    #[serde(default)]
    pub security_warnings: Vec<Opening>,
}

/// A way in which a node is open to strangers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening {
    /// `peer_auth_disabled`, `tls_disabled` or `auth_disabled`.
    pub code: String,
    /// The danger, and how to end it.
    pub message: String,
    /// The command for that.
    pub command: String,
}

/// One member, as the node that answers sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// The member.
    pub id: u64,
    /// The address at which its peers reach it.
    pub addr: String,
    /// The address to which it is to move, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_addr: Option<String>,
    /// Its role by the membership.
    pub role: MemberRole,
    /// True if it leads.
    #[serde(default)]
    pub leader: bool,
    /// True if it answered.
    #[serde(default)]
    pub reachable: bool,
    /// Up to where the leader knows its log to match.
    pub matched_index: Option<u64>,
    /// How many log entries it is behind the leader.
    pub lag: Option<u64>,
    /// Its own words.
    pub status: Option<NodeStatus>,
    /// Why it did not answer.
    pub error: Option<String>,
}

/// The membership.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Members {
    /// The cluster, in hexadecimal.
    pub cluster_id: Option<String>,
    /// The leader, if one is confirmed and answers.
    pub leader_id: Option<u64>,
    /// All members.
    pub members: Vec<Member>,
    /// The comparison of the members that responded.
    #[serde(flatten)]
    pub config_check: ConfigCheck,
}

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogId {
    /// The term.
    pub term: u64,
    /// The leader of that term.
    pub node_id: u64,
    /// The index.
    pub index: u64,
}

/// A snapshot that was built.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its name.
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
    /// The version of the stored format.
    pub format: u64,
}

#[derive(Debug, Deserialize)]
struct Transferred {
    leader_id: u64,
}

#[derive(Debug, Deserialize)]
struct Added {
    id: u64,
}

impl Client {
    /// How the node that answers sees itself.
    pub async fn status(&self) -> Result<NodeStatus, Error> {
        self.execute(&Call::read("/v1/status").of_field(Field::Oversight)).await?.json()
    }

    /// All members, each with its own status if it is reachable.
    pub async fn members(&self) -> Result<Members, Error> {
        self.execute(&Call::read("/v1/members").of_field(Field::Oversight)).await?.json()
    }

    /// Adds a learner and waits until it has caught up. Repeating it for the
    /// same node goes on waiting.
    ///
    /// # Errors
    /// `Timeout` if it is still catching up at the time limit; the cluster goes
    /// on, and the details hold `matched_index` and `last_log_index`.
    pub async fn add_member(&self, id: u64, addr: &str) -> Result<(), Error> {
        let call = manage(Method::POST, "/v1/members").json(&json!({ "id": id, "addr": addr }));
        self.execute(&call).await.map(drop)
    }

    /// Adds the node at `addr` as [`Self::add_member`] does, and returns its id: it is asked for that
    /// unless it must be `id`. With `votes` it is a voter as soon as it has caught up.
    ///
    /// # Errors
    /// `Timeout` if it is still catching up at the time limit; the cluster goes on, also with making
    /// it a voter.
    pub async fn add_node(&self, id: Option<u64>, addr: &str, votes: bool) -> Result<u64, Error> {
        let body = without_defaults(json!({ "addr": addr, "id": id, "promote": votes }));
        let call = manage(Method::POST, "/v1/members").json(&body.into());
        self.execute(&call).await?.json().map(|added: Added| added.id)
    }

    /// Makes a learner a voter.
    pub async fn promote(&self, id: u64) -> Result<(), Error> {
        self.execute(&manage(Method::POST, format!("/v1/members/{id}/promote"))).await.map(drop)
    }

    /// Moves a member to `addr`, where its peers are to reach it, or calls its move off if it has that
    /// address. Answers why it has not moved yet, or `None` if it has; the move goes on until the member runs
    /// there.
    pub async fn update_member(&self, id: u64, addr: &str) -> Result<Option<String>, Error> {
        #[derive(Deserialize)]
        struct Moved {
            pending: Option<String>,
        }
        let call = manage(Method::PATCH, format!("/v1/members/{id}")).json(&json!({ "addr": addr }));
        self.execute(&call).await?.json().map(|moved: Moved| moved.pending)
    }

    /// Takes a member out. `force` does so even where the cluster would warn.
    pub async fn remove(&self, id: u64, force: bool) -> Result<(), Error> {
        self.execute(&removal(id).flag("force", force)).await.map(drop)
    }

    /// Takes a member out whose vote `successor` gets in the same change: a learner that has caught
    /// up.
    pub async fn replace(&self, id: u64, successor: u64) -> Result<(), Error> {
        self.execute(&removal(id).parameter("successor", Some(successor))).await.map(drop)
    }

    /// Makes exactly these members the voters, in one change.
    pub async fn change_membership(&self, voters: &[u64]) -> Result<(), Error> {
        self.execute(&manage(Method::POST, "/change-membership").json(&json!(voters))).await.map(drop)
    }

    /// Hands leadership to `to`, or to the member that has caught up best, and
    /// returns the new leader.
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<u64, Error> {
        let body = to.map_or_else(|| json!({}), |to| json!({ "to": to }));
        let call = manage(Method::POST, "/v1/leader/transfer").json(&body);
        self.execute(&call).await?.json().map(|done: Transferred| done.leader_id)
    }

    /// Builds a snapshot on the node that answers and drops its log behind it.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        self.execute(&manage(Method::POST, "/v1/snapshot")).await?.json()
    }

    /// Forms a cluster of `voters`, or of the node that answers alone if there
    /// are none. Choose the node with [`Client::only`].
    ///
    /// # Errors
    /// `Api` with code `already_initialized` if the node belongs to a cluster.
    pub async fn init(&self, voters: &[(u64, String)]) -> Result<(), Error> {
        self.execute(&manage(Method::POST, "/init").json(&json!(voters))).await.map(drop)
    }

    /// Checks that the node is alive: an error if not.
    pub async fn health(&self) -> Result<(), Error> {
        self.execute(&Call::new(Method::GET, "/health", Effect::Probe)).await.map(drop)
    }

    /// Checks that the node would answer a linearizable read now: `Unavailable`, with
    /// why, if not.
    pub async fn ready(&self) -> Result<(), Error> {
        self.execute(&Call::new(Method::GET, "/ready", Effect::Probe)).await.map(drop)
    }

    /// The release that runs on the node that answers.
    pub async fn version(&self) -> Result<VersionInfo, Error> {
        self.execute(&Call::read("/version")).await?.json()
    }
}

/// A change of the cluster itself.
fn manage(method: Method, path: impl Into<String>) -> Call {
    Call::new(method, path, Effect::Write).of_field(Field::Management)
}

fn removal(id: u64) -> Call {
    manage(Method::DELETE, format!("/v1/members/{id}"))
}

#[cfg(test)]
mod tests;
