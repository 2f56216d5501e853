//! The faults of the cluster, drawn from a seed and carried out.
//!
//! A fault is first drawn as a plan ([`plan`]), which depends on the seed and the number
//! of nodes alone, and then carried out step by step. Nothing here judges what clients
//! were told.

mod act;
mod draw;
mod nemesis;
pub mod plan;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use self::nemesis::Nemesis;
use crate::timeline::Kind;

/// All faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// A node is killed and started again.
    KillOne,
    /// The leader is.
    KillLeader,
    /// A majority is, at about the same time.
    KillMajority,
    /// All nodes are.
    KillAll,
    /// A node loses power.
    PowerLossOne,
    /// A majority does, at about the same time.
    PowerLossMajority,
    /// All nodes do.
    PowerLossAll,
    /// A node stands still for longer than an election takes.
    Pause,
    /// The leader does.
    PauseLeader,
    /// A minority, often with the leader, and a majority don't reach each other.
    PartitionMajority,
    /// The leader reaches nobody and nobody reaches it.
    IsolateLeader,
    /// One node does not reach another one, which reaches it.
    OneWay,
    /// The leader sends and does not hear, or the reverse.
    OneWayLeader,
    /// No other node can call one, which can call them all.
    OneWayInbound,
    /// Two groups don't reach each other, and one node in the middle reaches all.
    Bridge,
    /// Links come and go.
    Flapping,
    /// Links are slow.
    SlowLink,
    /// Connections break.
    DropConnections,
    /// Links let a few bytes pass in a second.
    Trickle,
    /// A disk is full.
    DiskFull,
    /// All disks are, or nearly.
    DiskFullAll,
    /// Writes to a disk fail.
    WriteError,
    /// Syncs of a disk fail.
    FsyncError,
    /// A disk is slow.
    SlowDisk,
    /// The archive of backups is bad, for a node or for all.
    BackupTarget,
    /// It is bad for all nodes, and nothing else is.
    BackupTargetAll,
    /// The wall clock jumps.
    ClockJump,
    /// A member is replaced by a new one.
    Membership,
    /// A disk is lost and its node replaced by a new one.
    Wipe,
    /// A node comes back under its id with an empty folder, while others lag.
    WipeSameId,
    /// Leadership is handed over.
    Transfer,
    /// A snapshot is built.
    Snapshot,
    /// History is compacted.
    Compact,
    /// All nodes are stopped and started, one after the other.
    Restart,
    /// Bits of a file turn.
    BitFlip,
    /// Idle clients take all connections that nodes give.
    IdleClients,
    /// One client asks for thousands of things at once.
    Burst,
    /// A user's right is taken away and given back, under load.
    TakeRight,
    /// Certificates are replaced, and then revoked, under load.
    ReplaceCertificate,
}

impl Fault {
    /// All of them.
    pub const ALL: [Self; 39] = [
        Self::KillOne,
        Self::KillLeader,
        Self::KillMajority,
        Self::KillAll,
        Self::PowerLossOne,
        Self::PowerLossMajority,
        Self::PowerLossAll,
        Self::Pause,
        Self::PauseLeader,
        Self::PartitionMajority,
        Self::IsolateLeader,
        Self::OneWay,
        Self::OneWayLeader,
        Self::OneWayInbound,
        Self::Bridge,
        Self::Flapping,
        Self::SlowLink,
        Self::DropConnections,
        Self::Trickle,
        Self::DiskFull,
        Self::DiskFullAll,
        Self::WriteError,
        Self::FsyncError,
        Self::SlowDisk,
        Self::BackupTarget,
        Self::BackupTargetAll,
        Self::ClockJump,
        Self::Membership,
        Self::Wipe,
        Self::WipeSameId,
        Self::Transfer,
        Self::Snapshot,
        Self::Compact,
        Self::Restart,
        Self::BitFlip,
        Self::IdleClients,
        Self::Burst,
        Self::TakeRight,
        Self::ReplaceCertificate,
    ];

    /// Its name, as lists of faults have it.
    pub fn name(self) -> &'static str {
        match self {
            Self::KillOne => "kill-one",
            Self::KillLeader => "kill-leader",
            Self::KillMajority => "kill-majority",
            Self::KillAll => "kill-all",
            Self::PowerLossOne => "power-loss-one",
            Self::PowerLossMajority => "power-loss-majority",
            Self::PowerLossAll => "power-loss-all",
            Self::Pause => "pause",
            Self::PauseLeader => "pause-leader",
            Self::PartitionMajority => "partition-majority",
            Self::IsolateLeader => "isolate-leader",
            Self::OneWay => "one-way",
            Self::OneWayLeader => "one-way-leader",
            Self::OneWayInbound => "one-way-inbound",
            Self::Bridge => "bridge",
            Self::Flapping => "flapping",
            Self::SlowLink => "slow-link",
            Self::DropConnections => "drop-connections",
            Self::Trickle => "trickle",
            Self::DiskFull => "disk-full",
            Self::DiskFullAll => "disk-full-all",
            Self::WriteError => "write-error",
            Self::FsyncError => "fsync-error",
            Self::SlowDisk => "slow-disk",
            Self::BackupTarget => "backup-target",
            Self::BackupTargetAll => "backup-target-all",
            Self::ClockJump => "clock-jump",
            Self::Membership => "membership",
            Self::Wipe => "wipe",
            Self::WipeSameId => "wipe-same-id",
            Self::Transfer => "transfer",
            Self::Snapshot => "snapshot",
            Self::Compact => "compact",
            Self::Restart => "restart",
            Self::BitFlip => "bit-flip",
            Self::IdleClients => "idle-clients",
            Self::Burst => "burst",
            Self::TakeRight => "take-right",
            Self::ReplaceCertificate => "replace-certificate",
        }
    }

    /// Which kind of thing it counts as.
    pub fn kind(self) -> Kind {
        match self {
            Self::KillOne | Self::KillLeader | Self::KillMajority | Self::KillAll => Kind::Kill,
            Self::PowerLossOne | Self::PowerLossMajority | Self::PowerLossAll => Kind::PowerLoss,
            Self::Pause | Self::PauseLeader => Kind::Pause,
            Self::PartitionMajority | Self::IsolateLeader => Kind::Partition,
            Self::OneWay | Self::OneWayLeader | Self::OneWayInbound | Self::Bridge => Kind::PartialPartition,
            Self::Flapping | Self::SlowLink | Self::DropConnections | Self::Trickle => Kind::BadLink,
            Self::DiskFull
            | Self::DiskFullAll
            | Self::WriteError
            | Self::FsyncError
            | Self::SlowDisk
            | Self::BackupTarget
            | Self::BackupTargetAll => Kind::Disk,
            Self::ClockJump => Kind::Clock,
            Self::Membership | Self::Wipe | Self::WipeSameId => Kind::Membership,
            Self::Transfer => Kind::Transfer,
            Self::Snapshot | Self::Compact | Self::TakeRight | Self::ReplaceCertificate => Kind::Maintenance,
            Self::Restart => Kind::Restart,
            Self::BitFlip => Kind::BitFlip,
            Self::IdleClients | Self::Burst => Kind::Load,
        }
    }

    /// True if nothing else may be wrong meanwhile: it comes with clients who demand what could
    /// not be promised then.
    pub fn stands_alone(self) -> bool {
        matches!(
            self,
            Self::DiskFullAll
                | Self::BackupTargetAll
                | Self::OneWayInbound
                | Self::WipeSameId
                | Self::IdleClients
                | Self::Burst
                | Self::ReplaceCertificate
        )
    }

    /// How often it is drawn, in proportion to others: less if it holds them up.
    fn weight(self) -> usize {
        if self.stands_alone() { 1 } else { 2 }
    }

    /// True if it destroys data of a node for good: there must be no second such node before
    /// the first one is replaced.
    pub fn is_destructive(self) -> bool {
        matches!(self, Self::Wipe | Self::BitFlip)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A name that no fault has.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no fault {name:?}; there are {}", Fault::ALL.map(Fault::name).join(", "))]
pub struct UnknownFault {
    /// The name.
    pub name: String,
}

impl FromStr for Fault {
    type Err = UnknownFault;

    fn from_str(name: &str) -> Result<Self, UnknownFault> {
        let found = Self::ALL.into_iter().find(|fault| fault.name() == name);
        found.ok_or_else(|| UnknownFault { name: name.to_owned() })
    }
}
