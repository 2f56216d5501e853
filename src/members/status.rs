//! The status of a node: its own account of itself, which members ask each other for.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Members;
use crate::NodeId;
use crate::command::Alarm;
use crate::openraft_network::inbound::Refusal;
use crate::openraft_network::transport::{CallError, Purpose};

/// How long a peer may take to tell its status.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// One node's own account of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// The node's id.
    pub node_id: NodeId,
    /// The cluster it belongs to, 16 hexadecimal digits.
    pub cluster_id: Option<String>,
    /// The release.
    pub version: String,
    /// The feature level that all members of the cluster have agreed on.
    pub feature_level: u8,
    /// The address at which peers reach it.
    pub addr: String,
    /// The address at which clients reach it.
    pub http_addr: String,
    /// The address at which clients of etcd reach it over gRPC; absent if it does not serve them.
    pub grpc_addr: Option<String>,
    /// `leader`, `follower`, `candidate`, `learner` or `uninitialized`.
    pub role: String,
    /// The current term.
    pub term: u64,
    /// The leader, as long as it is confirmed that it leads and this node hears it.
    pub leader_id: Option<NodeId>,
    /// True if it would answer a linearizable read now.
    pub ready: bool,
    /// Why it would not.
    pub not_ready_reason: Option<String>,
    /// Why it may not vote, as while it is being refilled; absent if it may, or could once promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cannot_vote: Option<String>,
    /// Index of the last entry in its log.
    pub last_log_index: Option<u64>,
    /// Index of the last entry that it knows to be committed.
    pub committed_index: Option<u64>,
    /// Index of the last entry that it has applied.
    pub applied_index: Option<u64>,
    /// Index of the last entry in its snapshot.
    pub snapshot_index: Option<u64>,
    /// Index of the last entry that was purged from its log.
    pub purged_index: Option<u64>,
    /// The revision of its data.
    pub revision: i64,
    /// The newest compacted revision; zero when nothing was compacted.
    pub compacted_revision: i64,
    /// Hash over all changes up to `revision`, and over users and roles, 16 hexadecimal digits:
    /// replicas that have applied the same agree on it. Absent for callers who may not read all keys.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub state_hash: String,
    /// Bytes of its data on disk.
    pub data_bytes: u64,
    /// Bytes that are free on the disk of its data folder.
    pub disk_free_bytes: u64,
    /// Bytes of that disk.
    pub disk_total_bytes: u64,
    /// Free bytes below which the cluster refuses what adds data.
    pub disk_reserve_bytes: u64,
    /// Bytes of memory in use.
    pub resident_bytes: u64,
    /// Seconds since it started.
    pub uptime_seconds: u64,
    /// The raised alarms that it knows of.
    pub alarms: Vec<RaisedAlarm>,
    /// True if other nodes must prove to it that they are members, by the cluster's secret or by
    /// certificates.
    pub peers_authenticated: bool,
    /// Whole days until its certificate ends, less than zero once it has; absent without TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_expires_in_days: Option<i64>,
    /// How its data is damaged, or differs from that of other members; absent if neither is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub corruption: Option<String>,
    /// When its damaged data was given up last, to be sent anew by the others, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_repair_ms: Option<u64>,
    /// How another cluster was made of what a member had, which has left this one; absent if none is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub superseded: Option<String>,
    /// Its values of the settings that must be equal on all members, by option name; without secrets.
    pub settings: BTreeMap<String, String>,
    /// The state of its archiver; absent without `archive_url`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archiver: Option<ArchiverStatus>,
    /// The ways in which it is open to strangers beyond its own machine.
    pub security_warnings: Vec<Opening>,
}

/// A way in which a node is open to strangers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Opening {
    /// `peer_auth_disabled`, `tls_disabled` or `auth_disabled`.
    pub code: String,
    /// The danger, and how to end it.
    pub message: String,
    /// The command for that.
    pub command: String,
}

/// The state of one node's archiver, which writes the archive on the leader and reads it on other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ArchiverStatus {
    /// The target directory with symbolic links resolved; null for a bucket, and until it is opened.
    pub resolved_target: Option<String>,
    /// Why its last attempt failed. On the leader this means that nothing is being archived.
    pub error: Option<String>,
    /// A problem that lasts until an operator fixes it.
    pub blocking_error: Option<String>,
    /// The age of the newest moment that it has seen in the archive, in milliseconds.
    pub lag_ms: Option<u64>,
    /// Milliseconds since it first saw the cluster's archive in the target.
    pub found_ms_ago: Option<u64>,
    /// Milliseconds since it last looked for that archive, if it found none.
    pub missing_ms_ago: Option<u64>,
}

/// An alarm that is raised.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RaisedAlarm {
    /// The member that it is about; any number.
    pub member_id: u64,
    /// `NOSPACE` or `CORRUPT`.
    pub alarm: String,
}

impl RaisedAlarm {
    /// An alarm as it is told.
    pub fn of(Alarm { kind, member }: Alarm) -> Self {
        Self { member_id: member, alarm: kind.to_string() }
    }
}

impl Members {
    /// Asks another member for its status, and remembers where clients reach it.
    pub(crate) async fn status_of(&self, id: NodeId, addr: &str) -> Result<Status, String> {
        self.ask_status(id, addr, &serde_json::json!({})).await.map(|(status, _)| status)
    }

    /// The same with a `question` for more; gives the whole answer too.
    pub(crate) async fn ask_status(
        &self,
        id: NodeId,
        addr: &str,
        question: &(impl Serialize + Sync),
    ) -> Result<(Status, Bytes), String> {
        let transport = &self.node.transport;
        let asking = transport.ask(Purpose::Forward, id, addr, "/peer-status", question, STATUS_TIMEOUT);
        let answer = asking.await.map_err(|error| match error.code() {
            Some(Refusal::DAMAGED_LOG) => error.reason(),
            // Whoever shows this error already names the member and its address.
            None if matches!(error, CallError::Unreachable { .. }) => error.reason(),
            Some(_) | None => error.to_string(),
        })?;
        let status: Status = serde_json::from_slice(&answer).map_err(|error| error.to_string())?;
        self.client_addrs.remember(status.node_id, &status.addr, &status.http_addr, status.grpc_addr.clone());
        Ok((status, answer))
    }
}
