//! Fault plans: the steps of a fault and their times, independent of concrete nodes.
//!
//! A plan refers to nodes by their rank in a random order that is part of the plan. Ranks are mapped to nodes
//! when the plan starts, with the leader first if the fault targets it. The same seed therefore gives the
//! same plan, whatever the cluster does.

use std::time::Duration;

use kvorum_harness::links::Effect;

use super::Fault;
use crate::bit_flip::FileKind;
use crate::cluster::{DiskFaults, Journal, WhenFull};
use crate::workload::probes::Probe;

/// A position in the plan's node order.
pub type Rank = usize;

/// A fault with all its parameters.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    /// The type of fault.
    pub fault: Fault,
    /// The node order, as indexes into the members sorted by id.
    pub order: Vec<usize>,
    /// Whether the leader is moved to rank 0.
    pub leader_first: bool,
    /// Whether the leader is moved to the last rank.
    pub leader_last: bool,
    /// Number of targeted nodes, which have the first ranks.
    pub targets: usize,
    /// Number of faults that this plan counts as in statistics.
    pub count: u64,
    /// Human-readable description.
    pub detail: String,
    /// The steps in time order. After the last one, the fault is healed.
    pub steps: Vec<Step>,
}

/// One timed action.
#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    /// Offset from the start of the plan.
    pub after: Duration,
    /// The action.
    pub action: Action,
}

/// One end of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkEnd {
    /// All clients.
    Clients,
    /// A node.
    Node(Rank),
}

/// An action on a node or on links.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Kills a node, which stays down.
    Kill(Rank),
    /// Cuts the power of a node, which stays down.
    LosePower(Rank, Journal),
    /// Sends SIGTERM to a node, which stays down.
    Terminate(Rank),
    /// Lets a node restart after `Kill`, `LosePower` or `Terminate`.
    Release(Rank),
    /// Pauses a node with SIGSTOP.
    Pause(Rank),
    /// Resumes a paused node.
    Resume(Rank),
    /// Applies a fault to links.
    DisruptLinks {
        /// The links, as source and destination.
        links: Vec<(LinkEnd, LinkEnd)>,
        /// The effect.
        effect: Effect,
    },
    /// Removes all link faults of this plan.
    HealLinks,
    /// Resets the connections on these links.
    ResetConnections(Vec<(LinkEnd, LinkEnd)>),
    /// Injects disk faults.
    BreakDisk(Rank, DiskFaults),
    /// Fills a disk, leaving this many bytes free.
    FillDisk(Rank, u64, WhenFull),
    /// Restores the disks that this plan broke or filled.
    RestoreDisks,
    /// Shifts a wall clock by this many seconds.
    ShiftClock(Rank, i64),
    /// Undoes this plan's clock shifts.
    RestoreClocks,
    /// Requests a leadership transfer.
    Transfer {
        /// The node that receives the request.
        via: Rank,
        /// The new leader.
        to: Rank,
    },
    /// Switches over to a new node and back, and then replaces this node with it.
    Switchover(Rank),
    /// Asks a node to build a snapshot.
    Snapshot(Rank),
    /// Asks a node to compact the revisions that no client needs any more.
    Compact(Rank),
    /// Starts replacing a member with a new node.
    Replace {
        /// The member.
        rank: Rank,
        /// Whether to use a single membership change, rather than promote first and then remove.
        single_step: bool,
        /// How long the old node keeps running after its removal.
        linger: Duration,
    },
    /// Kills a node permanently and destroys its disk.
    Wipe(Rank),
    /// Restarts a node with the same id and an empty data directory.
    LoseData(Rank),
    /// Issues new certificates to a node and to the clients.
    ReplaceCertificates(Rank),
    /// Revokes the replaced certificates.
    RevokeCertificates,
    /// Starts a probe with this RNG seed.
    StartProbe(Probe, u64),
    /// Waits for all running probes.
    AwaitProbes,
    /// Saves a node's applied index for `CheckLog`.
    SaveAppliedIndex(Rank),
    /// Checks that a node that runs despite a corrupt file still has its log up to the saved index. The node
    /// must be partitioned meanwhile, or the leader could resend what it lost.
    CheckLog(Rank),
    /// Flips bits in a file of a stopped node.
    FlipBits {
        /// The node.
        rank: Rank,
        /// The kind of file.
        file_kind: FileKind,
        /// Seed that selects the file and the bits.
        seed: u64,
        /// Number of bits to flip.
        bits: usize,
    },
}

impl Plan {
    /// How long it takes, if nothing holds it up.
    pub fn duration(&self) -> Duration {
        self.steps.iter().map(|step| step.after).max().unwrap_or_default()
    }
}
