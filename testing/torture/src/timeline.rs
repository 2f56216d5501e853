//! The timeline of injected faults.

use serde::{Deserialize, Serialize};

use crate::history::{Nanos, NodeId};

/// One injected fault, from start to end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultRecord {
    /// The fault's name, such as `kill-leader`.
    pub fault: String,
    /// The category under which the report counts it.
    pub kind: FaultKind,
    /// Human-readable description.
    pub detail: String,
    /// The targeted nodes.
    pub nodes: Vec<NodeId>,
    /// Number of faults that it counts as: killing all three nodes is three kills.
    pub count: u64,
    /// Start time.
    pub start: Nanos,
    /// When the fault was healed; the cluster may still need time to recover.
    pub end: Nanos,
}

/// Categories of faults in the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// `kill -9`.
    Kill,
    /// Unsynced data is lost.
    PowerLoss,
    /// A symmetric partition into two groups.
    Partition,
    /// A one-way partition, or a bridge: one node reaches all, but the others cannot reach each other.
    PartialPartition,
    /// Links that are slow, flap, or drop connections.
    BadLink,
    /// A paused process.
    Pause,
    /// A full, failing or slow disk.
    Disk,
    /// A wall clock jump.
    Clock,
    /// A membership change.
    Membership,
    /// A corrupt file.
    BitFlip,
    /// A graceful restart.
    Restart,
    /// A leadership transfer.
    Transfer,
    /// A forced snapshot or compaction, a revoked permission, or a certificate rotation.
    Maintenance,
    /// Unusually many concurrent connections or requests.
    Load,
}
