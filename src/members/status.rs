//! Node status, which each node reports about itself to clients and peers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Members;
use crate::NodeId;
use crate::command::Alarm;
use crate::openraft_network::inbound::PeerRejection;
use crate::openraft_network::transport::{HANDSHAKE_TIMEOUT, PeerError, Purpose};

/// Timeout of a peer status request, which may need a new connection like a handshake.
pub(super) const STATUS_TIMEOUT: Duration = HANDSHAKE_TIMEOUT;

/// A node's status, as reported by that node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[expect(clippy::struct_excessive_bools, reason = "these are independent facts about the node")]
pub struct Status {
    /// The node's id.
    pub node_id: NodeId,
    /// Its name, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of its cluster, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_name: Option<String>,
    /// The id of its cluster, as 16 hexadecimal digits.
    pub cluster_id: Option<String>,
    /// The Kvorum version.
    pub version: String,
    /// The cluster's feature level.
    pub feature_level: u8,
    /// The highest feature level that its release supports.
    pub max_feature_level: u8,
    /// Whether it lets the cluster raise its feature level without `POST /v1/upgrade/finalize`.
    pub auto_finalize: bool,
    /// The node's peer address.
    pub addr: String,
    /// Its HTTP API address.
    pub http_addr: String,
    /// Its etcd gRPC API address; absent if that API is disabled.
    pub grpc_addr: Option<String>,
    /// `leader`, `follower`, `candidate`, `learner` or `uninitialized`.
    pub role: String,
    /// The current term.
    pub term: u64,
    /// The leader's id, while its leadership is confirmed and this node is in contact with it.
    pub leader_id: Option<NodeId>,
    /// Whether it could serve a linearizable read now.
    pub ready: bool,
    /// Why it is not ready.
    pub not_ready_reason: Option<String>,
    /// Why it may not vote, for example during a refill; absent if it may vote, or could once promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cannot_vote: Option<String>,
    /// Seconds for which an fsync of its Raft log has been running; absent below three.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_fsync_seconds: Option<u64>,
    /// The members that keep calling it, although it cannot connect to their peer addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_peers: Vec<u64>,
    /// Index of the last log entry.
    pub last_log_index: Option<u64>,
    /// Index of the last entry known to be committed.
    pub committed_index: Option<u64>,
    /// Index of the last applied entry.
    pub applied_index: Option<u64>,
    /// Index of the last entry in the snapshot.
    pub snapshot_index: Option<u64>,
    /// Index of the last entry purged from the log.
    pub purged_index: Option<u64>,
    /// The current revision of its store.
    pub revision: i64,
    /// The last compacted revision; 0 if nothing has been compacted.
    pub compacted_revision: i64,
    /// Hash of all changes up to `revision`, and of users and roles, as 16 hexadecimal digits. Replicas that
    /// have applied the same entries have the same hash. Absent for callers without permission to read all
    /// keys.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub state_hash: String,
    /// Size of its data on disk, in bytes.
    pub data_bytes: u64,
    /// Free space on the data directory's disk, in bytes.
    pub disk_free_bytes: u64,
    /// Total size of that disk, in bytes.
    pub disk_total_bytes: u64,
    /// Free space below which the cluster rejects writes that add data, in bytes.
    pub disk_reserve_bytes: u64,
    /// Resident memory, in bytes.
    pub resident_bytes: u64,
    /// Uptime in seconds.
    pub uptime_seconds: u64,
    /// The active alarms that it knows of.
    pub alarms: Vec<RaisedAlarm>,
    /// Whether peers must authenticate, with the cluster secret or with certificates.
    pub peers_authenticated: bool,
    /// Whole days until its certificate expires; negative once expired, and absent without TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_expires_in_days: Option<i64>,
    /// Description of corruption in its data, or of a hash mismatch with other members; absent if neither is
    /// known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub corruption: Option<String>,
    /// Whether `corruption` is a leader's log that contradicts its own, which only an operator can resolve.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub log_diverged: bool,
    /// When its corrupt data was last discarded and replaced from its peers, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_repair_ms: Option<u64>,
    /// Describes the new cluster that was created from a former member's data; absent if none is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub superseded: Option<String>,
    /// The node's values of the cluster-wide settings, by option name; without secrets.
    pub settings: BTreeMap<String, String>,
    /// The state of the node's archiver; absent without `archive_url`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archiver: Option<ArchiverStatus>,
    /// Security warnings: the ways in which it is exposed to unauthenticated clients on other machines.
    pub security_warnings: Vec<SecurityWarning>,
}

/// A way in which a node is exposed to unauthenticated clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecurityWarning {
    /// `peer_auth_disabled`, `tls_disabled` or `auth_disabled`.
    pub code: String,
    /// The risk, and how to fix it.
    pub message: String,
    /// The command that fixes it.
    pub command: String,
}

/// The state of one node's archiver, which writes the archive on the leader and reads it on other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ArchiverStatus {
    /// The target directory with symbolic links resolved; null for a bucket, and until it is opened.
    pub resolved_target: Option<String>,
    /// Why the last attempt failed. On the leader this means that nothing is being archived.
    pub error: Option<String>,
    /// A problem that lasts until an operator fixes it.
    pub blocking_error: Option<String>,
    /// Age of the latest restorable point in time that it has seen in the archive, in milliseconds.
    pub lag_ms: Option<u64>,
    /// Milliseconds since it first saw the cluster's archive in the target.
    pub found_ms_ago: Option<u64>,
    /// Milliseconds since it last checked for that archive, if it found none.
    pub missing_ms_ago: Option<u64>,
    /// Milliseconds since the archiver started.
    pub started_ms_ago: Option<u64>,
    /// Milliseconds since it found no archive as the leader, and began a new one.
    pub created_ms_ago: Option<u64>,
}

/// An active alarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RaisedAlarm {
    /// The id of the member that the alarm refers to. It need not be a current member.
    pub member_id: u64,
    /// `NOSPACE` or `CORRUPT`.
    pub alarm: String,
}

impl RaisedAlarm {
    /// Converts an alarm to its API representation.
    pub fn from_alarm(Alarm { kind, member }: Alarm) -> Self {
        Self { member_id: member, alarm: kind.to_string() }
    }
}

impl Members {
    /// Fetches another member's status, and caches its client addresses.
    pub(crate) async fn status_of(&self, id: NodeId, addr: &str) -> Result<Status, String> {
        self.request_status(id, addr, &serde_json::json!({})).await.map(|(status, _)| status)
    }

    /// Fetches another member's status with a custom `request` body. Also returns the raw response.
    pub(crate) async fn request_status(
        &self,
        id: NodeId,
        addr: &str,
        request: &(impl Serialize + Sync),
    ) -> Result<(Status, Bytes), String> {
        let transport = &self.node.transport;
        let rpc = transport.call_json(Purpose::Forward, id, addr, "/peer-status", request, STATUS_TIMEOUT);
        let body = rpc.await.map_err(|error| match error.code() {
            Some(PeerRejection::CORRUPT_LOG) => error.reason(),
            // The code that reports this error already names the member and its address.
            None if matches!(error, PeerError::Unreachable { .. }) => error.reason(),
            Some(_) | None => error.to_string(),
        })?;
        let status: Status = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        self.client_addrs.insert(status.node_id, &status.addr, &status.http_addr, status.grpc_addr.clone());
        self.client_addrs.set_name(status.node_id, status.name.clone());
        Ok((status, body))
    }
}
