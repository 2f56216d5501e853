//! Alarms, compaction, snapshots, disk usage and the version.

use serde::{Deserialize, Serialize};

/// An active alarm.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RaisedAlarm {
    /// The id of the member that the alarm refers to. It need not be a current member.
    pub member_id: u64,
    /// `NOSPACE` or `CORRUPT`.
    pub alarm: String,
}

/// The active alarms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AlarmsResponse {
    /// The store's revision.
    pub revision: i64,
    /// The alarms.
    pub alarms: Vec<RaisedAlarm>,
}

/// The alarms that were disarmed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DisarmResponse {
    /// The store's revision afterwards.
    pub revision: i64,
    /// The alarms.
    pub disarmed: Vec<RaisedAlarm>,
}

/// Result of a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CompactResponse {
    /// Current store revision.
    pub revision: i64,
    /// Oldest readable revision.
    pub compacted_revision: i64,
}

/// Term, leader and index of a Raft log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LogPosition {
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The ID of the leader that proposed the entry.
    pub node_id: u64,
    /// The log index of the entry.
    pub index: u64,
}

/// A completed Raft snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SnapshotInfo {
    /// The name of the snapshot in the data directory.
    pub snapshot_id: String,
    /// The last log entry included in the snapshot.
    pub log_id: LogPosition,
}

/// What a node's files hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiskUsage {
    /// The node's ID.
    pub node_id: u64,
    /// Estimated bytes of the current keys, leases and other state.
    pub state_bytes: u64,
    /// Estimated bytes of the history, which compaction turns into garbage.
    pub history_bytes: u64,
    /// Estimated bytes of garbage, which the node frees by itself.
    pub garbage_bytes: u64,
    /// Bytes of the Raft log.
    pub log_bytes: u64,
    /// Bytes of the files that only the Raft snapshot still holds.
    pub snapshot_bytes: u64,
    /// Free bytes on its disk.
    pub free_bytes: u64,
}

/// Version information.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VersionResponse {
    /// The program, `kvorum`.
    pub name: String,
    /// The release.
    pub version: String,
    /// Storage format version.
    pub format: u32,
}

/// Result of a revision bump.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BumpResponse {
    /// Current store revision.
    pub revision: i64,
}

/// Result of removing a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RemoveQuotaResponse {
    /// Current store revision.
    pub revision: i64,
    /// Number of quotas removed: 1, or 0 if this exact prefix had none.
    pub deleted: u64,
}
