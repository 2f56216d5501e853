//! The status of nodes and of the cluster, and the comparison of their settings.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Advice, ArchiverStatus, BackupHealth, RaisedAlarm};

/// A node's current Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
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
    /// Is shutting down.
    Stopping,
    /// A role that a later release has added.
    #[serde(other)]
    Unknown,
}

/// A member's role in the cluster's membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum MemberRole {
    /// Counts towards the quorum.
    Voter,
    /// Receives all data but does not vote.
    Learner,
    /// A role that a later release has added.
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

/// A node's status, as reported by that node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(clippy::struct_excessive_bools, reason = "these are independent facts about the node")]
pub struct Status {
    /// The node's id.
    pub node_id: u64,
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
    /// `leader`, `follower`, `candidate`, `learner`, `uninitialized` or `stopping`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub role: NodeRole,
    /// The current term.
    pub term: u64,
    /// The leader's id, while its leadership is confirmed and this node is in contact with it.
    pub leader_id: Option<u64>,
    /// Its preference as the leader; the highest wins.
    pub leader_priority: u8,
    /// Why it leads although a voter has a higher priority; otherwise absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority_blocker: Option<String>,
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
    /// Seconds of the latest writes that it may lack, at most its uptime; 0 if it has caught up. It grows while
    /// the node has no leader.
    pub lag_seconds: u64,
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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub state_hash: Option<String>,
    /// Size of its data on disk, in bytes.
    pub data_bytes: u64,
    /// Free space on the data directory's disk, in bytes.
    pub disk_free_bytes: u64,
    /// Total size of that disk, in bytes.
    pub disk_total_bytes: u64,
    /// Free space below which it is short of space, in bytes.
    pub disk_reserve_bytes: u64,
    /// Those of its disks on which less than twice the reserve is free.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub low_disks: Vec<LowDisk>,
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
    /// Describes another cluster that serves at the address of a member or a listed peer; absent if none is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split_brain: Option<String>,
    /// The node's values of the cluster-wide settings, by option name; without secrets.
    pub settings: BTreeMap<String, String>,
    /// The state of the node's archiver; absent without `archive_url`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archiver: Option<ArchiverStatus>,
    /// Security warnings: the ways in which it is exposed to unauthenticated clients on other machines.
    pub security_warnings: Vec<SecurityWarning>,
}

/// A disk that is nearly full. All sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LowDisk {
    /// Whether it is a separate disk for the Raft log.
    pub is_log_disk: bool,
    /// Free space.
    pub free_bytes: u64,
    /// Free space below which the node is short of space.
    pub reserve_bytes: u64,
    /// Space in use.
    pub used_bytes: u64,
    /// The part of it that the node's state, snapshots, log and ballast take.
    pub own_bytes: u64,
}

impl LowDisk {
    /// Returns whether the disk holds mostly the node's own data, so that little else can be freed.
    pub fn is_mostly_own(&self) -> bool {
        self.own_bytes > self.used_bytes / 2
    }
}

/// A way in which a node is exposed to unauthenticated clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SecurityWarning {
    /// `peer_auth_disabled`, `tls_disabled` or `auth_disabled`.
    pub code: String,
    /// The risk, and how to fix it.
    pub message: String,
    /// The command that fixes it.
    pub command: String,
}

/// One member, as seen by the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberStatus {
    /// The member's id.
    pub id: u64,
    /// Its name, if it has one. Of a member that is down, the last that this node has seen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The member's peer address.
    pub addr: String,
    /// The address of its HTTP API.
    pub client_addr: String,
    /// Its new address while an address update is pending; otherwise absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_addr: Option<String>,
    /// `voter` or `learner`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub role: MemberRole,
    /// Whether it is the leader.
    pub leader: bool,
    /// Its preference as the leader. Of a member that is down, the last that this node has seen, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_priority: Option<u8>,
    /// Whether it responded to this status request.
    pub reachable: bool,
    /// Highest index at which its log matches the leader's.
    pub matched_index: Option<u64>,
    /// Number of entries by which it lags the leader's log.
    pub lag: Option<u64>,
    /// Its own status, if it responded.
    pub status: Option<Status>,
    /// Why it did not respond.
    pub error: Option<String>,
}

/// The cluster, as seen by the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Members))]
pub struct ClusterStatus {
    /// The cluster id, as 16 hexadecimal digits.
    pub cluster_id: Option<String>,
    /// The leader; absent if it is unconfirmed or did not respond.
    pub leader_id: Option<u64>,
    /// All voters and learners.
    pub members: Vec<MemberStatus>,
    /// The problems of the cluster, and how to fix them.
    pub advice: Vec<Advice>,
    /// The verdict on continuous backup. While there is a leader, `advice` has its reasons.
    #[serde(default)]
    pub backup_health: BackupHealth,
    /// The configuration check across the members that responded.
    #[serde(flatten)]
    pub config_check: ConfigCheck,
}

/// The result of comparing the members that responded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConfigCheck {
    /// The cluster-wide settings whose values differ between members.
    pub mismatches: Vec<Mismatch>,
    /// Why the leader is not archiving; null if it is, if no member has `archive_url`, or without a leader.
    pub backup_stopped: Option<String>,
    /// The members that cannot use the archive. Archiving may stop when one of them becomes the leader.
    pub backup_errors: Vec<MemberBackupError>,
}

/// A setting that must be equal on all members, and is not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Mismatch {
    /// The option's name in the configuration file.
    #[cfg_attr(feature = "openapi", schema(example = "archive_url"))]
    pub setting: String,
    /// Its distinct values, the most common one first.
    pub values: Vec<SettingValue>,
    /// The setting, its values and their nodes as one sentence.
    pub message: String,
    /// The consequence, and what to do.
    pub advice: String,
}

impl Mismatch {
    /// Returns whether the setting is one of continuous backup.
    pub fn affects_backup(&self) -> bool {
        self.setting.starts_with("archive_")
    }
}

/// One value of a setting, and the members that have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SettingValue {
    /// The value in canonical form, or `unset`. A key is shown as a fingerprint, and credentials as `***`.
    pub value: String,
    /// The ids of the members.
    pub nodes: Vec<u64>,
}

/// A member that cannot use the archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberBackupError {
    /// The member.
    pub node_id: u64,
    /// The cause, and what to do.
    pub message: String,
}

/// Status of an address update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UpdateMemberResponse {
    /// Member ID.
    pub id: u64,
    /// Why the update is still pending; null once it has taken effect.
    pub pending: Option<String>,
}

/// Result of a leadership transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaderResponse {
    /// ID of the new leader.
    pub leader_id: u64,
}

/// The result of finalizing an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FinalizeResponse {
    /// The cluster's feature level.
    pub feature_level: u8,
}
