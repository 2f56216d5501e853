//! Cluster faults: generated from a seed, then injected.
//!
//! A fault is first generated as a [`plan`], which depends only on the seed and the number of nodes, and then
//! executed step by step. This module does not check client responses.

mod execute;
mod generate;
mod nemesis;
pub mod plan;
#[cfg(test)]
mod tests;

use anyhow::{Result, bail};

use self::Overlap::{Any, Exclusive, First};
use self::generate::{PlanBuilder, disks, links, load, members, processes};
pub use self::nemesis::Nemesis;
use crate::timeline::FaultKind;

/// A type of fault; one of [`Self::ALL`].
#[derive(Debug, Clone, Copy)]
pub struct Fault {
    /// The name used in fault lists.
    pub name: &'static str,
    /// The category under which it is counted.
    pub kind: FaultKind,
    overlap: Overlap,
    /// Generates a plan for this fault.
    generate: fn(&mut PlanBuilder<'_>),
}

/// Whether a fault may overlap with others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Overlap {
    /// It may overlap with any other fault.
    Any,
    /// Others may start after it, but earlier ones must have ended. It permanently destroys a node's data,
    /// which must not happen to a second node before the first is replaced.
    First,
    /// No other fault may be active, because its probes check guarantees that would not hold otherwise.
    Exclusive,
}

impl Fault {
    /// All faults. The seed selects them by index, so their order matters.
    pub const ALL: [Self; 42] = [
        // A node is killed and restarted.
        Self::new("kill-one", FaultKind::Kill, Any, |builder| processes::kill(builder, 1)),
        // The leader is killed.
        Self::new("kill-leader", FaultKind::Kill, Any, processes::kill_leader),
        // A majority is killed at about the same time.
        Self::new("kill-majority", FaultKind::Kill, Any, |builder| {
            processes::kill(builder, builder.majority());
        }),
        // All nodes are killed.
        Self::new("kill-all", FaultKind::Kill, Any, |builder| processes::kill(builder, builder.nodes)),
        // A node loses power.
        Self::new("power-loss-one", FaultKind::PowerLoss, Any, processes::one_loses_power),
        // A majority loses power at about the same time.
        Self::new("power-loss-majority", FaultKind::PowerLoss, Any, processes::majority_loses_power),
        // All nodes lose power.
        Self::new("power-loss-all", FaultKind::PowerLoss, Any, |builder| {
            processes::lose_power(builder, builder.nodes);
        }),
        // A node is paused for longer than the election timeout.
        Self::new("pause", FaultKind::Pause, Any, processes::pause),
        // The leader is paused.
        Self::new("pause-leader", FaultKind::Pause, Any, processes::pause_leader),
        // A minority, often including the leader, is partitioned from the majority.
        Self::new("partition-majority", FaultKind::Partition, Any, links::partition),
        // The leader is partitioned from all other nodes.
        Self::new("isolate-leader", FaultKind::Partition, Any, links::isolate),
        // The link between two nodes is cut in one direction.
        Self::new("one-way", FaultKind::PartialPartition, Any, links::one_way),
        // The leader can send but not receive, or the reverse.
        Self::new("one-way-leader", FaultKind::PartialPartition, Any, links::one_way_leader),
        // One node accepts no peer connections, but can connect to all peers.
        Self::new("one-way-inbound", FaultKind::PartialPartition, Exclusive, links::inbound),
        // Two groups are partitioned, but one bridge node reaches both.
        Self::new("bridge", FaultKind::PartialPartition, Any, links::bridge),
        // Links go up and down repeatedly.
        Self::new("flapping", FaultKind::BadLink, Any, links::flapping),
        // Links have high latency.
        Self::new("slow-link", FaultKind::BadLink, Any, links::slow),
        // Connections are reset.
        Self::new("drop-connections", FaultKind::BadLink, Any, links::drop_connections),
        // Links have very low bandwidth.
        Self::new("trickle", FaultKind::BadLink, Any, links::trickle),
        // A disk is full.
        Self::new("disk-full", FaultKind::Disk, Any, disks::full),
        // All disks are full, or nearly so.
        Self::new("disk-full-all", FaultKind::Disk, Exclusive, disks::all_full),
        // Writes to a disk fail.
        Self::new("write-error", FaultKind::Disk, Any, disks::write_error),
        // Syncs of a disk fail.
        Self::new("fsync-error", FaultKind::Disk, Any, disks::sync_error),
        // A disk is slow.
        Self::new("slow-disk", FaultKind::Disk, Any, disks::slow),
        // The backup archive fails or is slow, for one node or for all.
        Self::new("backup-target", FaultKind::Disk, Any, disks::archive),
        // The backup archive fails or is slow for all nodes, with no other fault active.
        Self::new("backup-target-all", FaultKind::Disk, Exclusive, disks::archive_all),
        // The wall clock jumps.
        Self::new("clock-jump", FaultKind::Clock, Any, processes::clock_jump),
        // A member is replaced by a new one.
        Self::new("membership", FaultKind::Membership, Any, members::membership),
        // A disk is lost and its node replaced by a new one.
        Self::new("wipe", FaultKind::Membership, First, members::wipe),
        // A node restarts with its id and an empty data directory while others lag.
        Self::new("wipe-same-id", FaultKind::Membership, Exclusive, members::wipe_same_id),
        // Leadership is transferred.
        Self::new("transfer", FaultKind::Transfer, Any, members::transfer),
        // A snapshot is built.
        Self::new("snapshot", FaultKind::Maintenance, Any, members::snapshot),
        // History is compacted.
        Self::new("compact", FaultKind::Maintenance, Any, members::compact),
        // Rolling restart of all nodes.
        Self::new("restart", FaultKind::Restart, Any, processes::restart),
        // Bits in a file are flipped.
        Self::new("bit-flip", FaultKind::BitFlip, First, members::bit_flip),
        // Idle clients exhaust the nodes' connection limits.
        Self::new("idle-clients", FaultKind::Load, Exclusive, load::idle_clients),
        // One client sends thousands of requests at once.
        Self::new("burst", FaultKind::Load, Exclusive, load::burst),
        // A user's permission is revoked and granted again, under load.
        Self::new("revoke-permission", FaultKind::Maintenance, Any, load::revoke_permission),
        // Certificates are rotated and the old ones revoked, under load.
        Self::new("replace-certificate", FaultKind::Maintenance, Exclusive, members::replace_certificate),
        // A new node becomes the only voter, and the others learners, and then the reverse. No node may be wiped.
        Self::new("switchover", FaultKind::Membership, First, members::switchover),
        // All nodes are paused, as when their host stalls.
        Self::new("pause-all", FaultKind::Pause, Any, processes::pause_all),
        // A busy node is stopped gracefully, with no other fault active.
        Self::new("stop", FaultKind::Restart, Exclusive, processes::stop),
    ];

    const fn new(
        name: &'static str,
        kind: FaultKind,
        overlap: Overlap,
        generate: fn(&mut PlanBuilder<'_>),
    ) -> Self {
        Self { name, kind, overlap, generate }
    }

    /// Returns the faults with the given names. A prefix such as `kill` selects all `kill-*` faults; `all`
    /// and `none` are also accepted.
    pub fn select(names: &[String]) -> Result<Vec<Self>> {
        let is_match = |name: &String, fault: &Self| {
            name == "all" || fault.name == name || fault.name.starts_with(&format!("{name}-"))
        };
        let is_known = |name: &String| name == "none" || Self::ALL.iter().any(|fault| is_match(name, fault));
        if let Some(name) = names.iter().find(|name| !is_known(name)) {
            bail!(
                "unknown fault {name:?}; available faults: {}",
                Self::ALL.map(|fault| fault.name).join(", ")
            );
        }
        Ok(Self::ALL.into_iter().filter(|fault| names.iter().any(|name| is_match(name, fault))).collect())
    }

    /// Returns whether no other fault may be active at the same time.
    pub fn is_exclusive(self) -> bool {
        self.overlap == Exclusive
    }

    /// Returns the relative probability of this fault, which is lower if it blocks others.
    fn weight(self) -> usize {
        if self.is_exclusive() { 1 } else { 2 }
    }
}

impl PartialEq for Fault {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}
