//! The status of continuous backup.

use serde::{Deserialize, Serialize};

use crate::{Advice, BackupHealth, Mismatch};

/// The lag above which an archive counts as behind, unless its interval is long.
const MAX_LAG_MS: u64 = 5 * 60_000;

/// Status of the cluster's archive, as seen by the responding node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupStatus {
    /// The verdict on the archive.
    #[serde(default)]
    pub health: BackupHealth,
    /// The reasons for the verdict and any differing settings, and how to fix them.
    #[serde(default)]
    pub advice: Vec<Advice>,
    /// Name of the cluster's directory in the archive: its id as 16 hexadecimal digits, followed by a dash
    /// and 8 more if another cluster with that id archived there first.
    pub cluster_id: Option<String>,
    /// Bucket or directory of the archive. Absent if this node has none; then only `health`, `advice`,
    /// `blocking_error`, `stopped` and `mismatches` are meaningful.
    pub target: Option<String>,
    /// Path of the archive's encryption key on this node; absent if the node has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<String>,
    /// Latest restorable time, in Unix milliseconds; absent until known.
    pub latest_restorable_ms: Option<u64>,
    /// Age of the latest restorable time in milliseconds, or the node's uptime until that is known.
    pub lag_ms: Option<u64>,
    /// Time windows available for point-in-time recovery, oldest first.
    pub windows: Vec<ArchiveWindow>,
    /// Number of base backups in the archive.
    pub bases: u64,
    /// Number of log segments in the archive.
    pub segments: u64,
    /// Total size of the archive in bytes.
    pub bytes: u64,
    /// The last completed test restore.
    pub last_test_restore: Option<TestRestore>,
    /// Why the archive currently cannot be written or read, and what to do.
    pub last_error: Option<String>,
    /// An archive problem that persists until an operator fixes it, and how to fix it.
    pub blocking_error: Option<String>,
    /// Why the cluster is not archiving now, whichever node is the cause, and what to do; null if it is
    /// archiving, or no member has `archive_url`.
    pub stopped: Option<String>,
    /// The cluster-wide settings whose values differ between members.
    pub mismatches: Vec<Mismatch>,
}

/// A time window in which any point can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ArchiveWindow {
    /// Earliest restorable point.
    pub from: ArchivePoint,
    /// Latest restorable point.
    pub to: ArchivePoint,
}

/// A point in time: a revision and when it was current.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ArchivePoint {
    /// The revision.
    pub revision: i64,
    /// The time, in Unix milliseconds.
    pub time_ms: u64,
}

/// Result of a test restore, which verifies the archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TestRestore {
    /// The node that ran it.
    pub node_id: u64,
    /// When it ended, in Unix milliseconds.
    pub finished_ms: u64,
    /// The point that was restored; absent if the restore failed.
    pub restored: Option<ArchivePoint>,
    /// Number of keys in the restored state.
    pub keys: u64,
    /// Bytes read from the archive.
    pub bytes: u64,
    /// Why it failed, naming the offending object.
    pub error: Option<String>,
}

/// The state of one node's archiver, which writes the archive on the leader and reads it on other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
    /// Its `archive_interval`, in milliseconds.
    #[serde(default)]
    pub interval_ms: u64,
    /// Why the last base backup or prune failed, while the log is still being archived.
    pub maintenance_error: Option<String>,
    /// What it found when it last inspected the archive.
    pub inspection: Option<ArchiveInspection>,
    /// The last completed test restore that it knows of.
    pub last_test_restore: Option<TestRestore>,
    /// Why it could not start a test restore, or record its result.
    pub test_error: Option<String>,
}

impl ArchiverStatus {
    /// Returns the lag in milliseconds above which the archive counts as behind.
    pub fn max_lag_ms(&self) -> u64 {
        // A new leader starts from what it saw as a follower, which can be three intervals old.
        MAX_LAG_MS.max(self.interval_ms.saturating_mul(4))
    }
}

/// The state of an archive's latest base backup and the log after it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ArchiveInspection {
    /// Milliseconds since the inspection began.
    pub ms_ago: u64,
    /// The time of the oldest base backup, in Unix milliseconds; null if there is none.
    pub oldest_base_ms: Option<u64>,
    /// What is missing or unusable, if anything.
    pub damage: Option<String>,
}
