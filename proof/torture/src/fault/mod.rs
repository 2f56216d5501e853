//! The faults of the cluster, drawn from a seed and carried out.
//!
//! A fault is first drawn as a plan ([`plan`]), which depends on the seed and the number
//! of nodes alone, and then carried out step by step. Nothing here judges what clients
//! were told.

mod execute;
mod generate;
mod nemesis;
pub mod plan;
#[cfg(test)]
mod tests;

use anyhow::{Result, bail};

use self::Overlap::{Alone, Any, First};
use self::generate::{Draft, disks, links, load, members, processes};
pub use self::nemesis::Nemesis;
use crate::timeline::Kind;

/// A fault, which is one of [`Self::ALL`].
#[derive(Debug, Clone, Copy)]
pub struct Fault {
    /// Its name, as lists of faults have it.
    pub name: &'static str,
    /// Which kind of thing it counts as.
    pub kind: Kind,
    overlap: Overlap,
    /// Draws its plan.
    draw: fn(&mut Draft<'_>),
}

/// How a fault goes with others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Overlap {
    /// It comes whatever else is wrong.
    Any,
    /// Others may follow it, but those before it must be over. It destroys data of a node for good, and there
    /// must be no second such node before the first one is replaced.
    First,
    /// Nothing else may be wrong meanwhile: it comes with clients who demand what could not be promised then.
    Alone,
}

impl Fault {
    /// All of them. A seed draws them by their place here.
    pub const ALL: [Self; 39] = [
        // A node is killed and started again.
        Self::new("kill-one", Kind::Kill, Any, |draft| processes::kill(draft, 1)),
        // The leader is.
        Self::new("kill-leader", Kind::Kill, Any, processes::kill_leader),
        // A majority is, at about the same time.
        Self::new("kill-majority", Kind::Kill, Any, |draft| processes::kill(draft, draft.majority())),
        // All nodes are.
        Self::new("kill-all", Kind::Kill, Any, |draft| processes::kill(draft, draft.nodes)),
        // A node loses power.
        Self::new("power-loss-one", Kind::PowerLoss, Any, processes::one_loses_power),
        // A majority does, at about the same time.
        Self::new("power-loss-majority", Kind::PowerLoss, Any, processes::majority_loses_power),
        // All nodes do.
        Self::new("power-loss-all", Kind::PowerLoss, Any, |draft| processes::lose_power(draft, draft.nodes)),
        // A node stands still for longer than an election takes.
        Self::new("pause", Kind::Pause, Any, processes::pause),
        // The leader does.
        Self::new("pause-leader", Kind::Pause, Any, processes::pause_leader),
        // A minority, often with the leader, and a majority don't reach each other.
        Self::new("partition-majority", Kind::Partition, Any, links::partition),
        // The leader reaches nobody and nobody reaches it.
        Self::new("isolate-leader", Kind::Partition, Any, links::isolate),
        // One node does not reach another one, which reaches it.
        Self::new("one-way", Kind::PartialPartition, Any, links::one_way),
        // The leader sends and does not hear, or the reverse.
        Self::new("one-way-leader", Kind::PartialPartition, Any, links::one_way_leader),
        // No other node can call one, which can call them all.
        Self::new("one-way-inbound", Kind::PartialPartition, Alone, links::inbound),
        // Two groups don't reach each other, and one node in the middle reaches all.
        Self::new("bridge", Kind::PartialPartition, Any, links::bridge),
        // Links come and go.
        Self::new("flapping", Kind::BadLink, Any, links::flapping),
        // Links are slow.
        Self::new("slow-link", Kind::BadLink, Any, links::slow),
        // Connections break.
        Self::new("drop-connections", Kind::BadLink, Any, links::drop_connections),
        // Links let a few bytes pass in a second.
        Self::new("trickle", Kind::BadLink, Any, links::trickle),
        // A disk is full.
        Self::new("disk-full", Kind::Disk, Any, disks::full),
        // All disks are, or nearly.
        Self::new("disk-full-all", Kind::Disk, Alone, disks::all_full),
        // Writes to a disk fail.
        Self::new("write-error", Kind::Disk, Any, disks::write_error),
        // Syncs of a disk fail.
        Self::new("fsync-error", Kind::Disk, Any, disks::sync_error),
        // A disk is slow.
        Self::new("slow-disk", Kind::Disk, Any, disks::slow),
        // The archive of backups is bad, for a node or for all.
        Self::new("backup-target", Kind::Disk, Any, disks::archive),
        // It is bad for all nodes, and nothing else is.
        Self::new("backup-target-all", Kind::Disk, Alone, disks::archive_of_all),
        // The wall clock jumps.
        Self::new("clock-jump", Kind::Clock, Any, processes::clock_jump),
        // A member is replaced by a new one.
        Self::new("membership", Kind::Membership, Any, members::membership),
        // A disk is lost and its node replaced by a new one.
        Self::new("wipe", Kind::Membership, First, members::wipe),
        // A node comes back under its id with an empty folder, while others lag.
        Self::new("wipe-same-id", Kind::Membership, Alone, members::wipe_same_id),
        // Leadership is handed over.
        Self::new("transfer", Kind::Transfer, Any, members::transfer),
        // A snapshot is built.
        Self::new("snapshot", Kind::Maintenance, Any, members::snapshot),
        // History is compacted.
        Self::new("compact", Kind::Maintenance, Any, members::compact),
        // All nodes are stopped and started, one after the other.
        Self::new("restart", Kind::Restart, Any, processes::restart),
        // Bits of a file turn.
        Self::new("bit-flip", Kind::BitFlip, First, members::bit_flip),
        // Idle clients take all connections that nodes give.
        Self::new("idle-clients", Kind::Load, Alone, load::idle_clients),
        // One client asks for thousands of things at once.
        Self::new("burst", Kind::Load, Alone, load::burst),
        // A user's right is taken away and given back, under load.
        Self::new("revoke-permission", Kind::Maintenance, Any, load::take_right),
        // Certificates are replaced, and then revoked, under load.
        Self::new("replace-certificate", Kind::Maintenance, Alone, members::replace_certificate),
    ];

    const fn new(name: &'static str, kind: Kind, overlap: Overlap, draw: fn(&mut Draft<'_>)) -> Self {
        Self { name, kind, overlap, draw }
    }

    /// The faults of these names. A word such as `kill` takes all that begin with it; `all` and `none` mean
    /// what they say.
    pub fn select(names: &[String]) -> Result<Vec<Self>> {
        let means = |name: &String, fault: &Self| {
            name == "all" || fault.name == name || fault.name.starts_with(&format!("{name}-"))
        };
        let is_known = |name: &String| name == "none" || Self::ALL.iter().any(|fault| means(name, fault));
        if let Some(name) = names.iter().find(|name| !is_known(name)) {
            bail!("there is no fault {name:?}; there are {}", Self::ALL.map(|fault| fault.name).join(", "));
        }
        Ok(Self::ALL.into_iter().filter(|fault| names.iter().any(|name| means(name, fault))).collect())
    }

    /// True if nothing else may be wrong meanwhile.
    pub fn stands_alone(self) -> bool {
        self.overlap == Alone
    }

    /// How often it is drawn, in proportion to others: less if it holds them up.
    fn weight(self) -> usize {
        if self.stands_alone() { 1 } else { 2 }
    }
}

impl PartialEq for Fault {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}
