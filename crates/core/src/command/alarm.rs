//! Alarms: problems with a member, raised by an operator or by the member itself, and active until disarmed.
//! The apply code defines which writes they reject.

use serde::{Deserialize, Serialize};

use crate::codec::DecodeError;

/// The kind of an alarm. It displays under etcd's name for it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[serde(rename_all = "snake_case")]
pub enum AlarmKind {
    /// Out of space. It stays active until explicitly disarmed.
    #[display("NOSPACE")]
    NoSpace,
    /// The store has nearly filled a member's disk, or exceeds its quota.
    /// It has the same effect and name as [`Self::NoSpace`], but members
    /// raise and disarm it automatically. It is a separate kind so that they never disarm an alarm raised by
    /// someone else.
    #[display("NOSPACE")]
    LowDisk,
    /// A voter is short of space, and those that have room are no quorum. It has the same effect and name too, but
    /// the leader raises and disarms it.
    #[display("NOSPACE")]
    QuorumLowDisk,
    /// The data may be corrupt.
    #[display("CORRUPT")]
    Corrupt,
}

impl AlarmKind {
    /// The kinds that nodes raise by themselves, and that clients see as [`Self::NoSpace`].
    pub const AUTOMATIC: [Self; 2] = [Self::LowDisk, Self::QuorumLowDisk];

    /// Returns the tag used on disk and on the wire.
    pub fn tag(self) -> u8 {
        match self {
            Self::NoSpace => 1,
            Self::Corrupt => 2,
            Self::LowDisk => 3,
            Self::QuorumLowDisk => 4,
        }
    }

    /// Decodes the output of [`Self::tag`].
    pub fn from_tag(tag: u8) -> Result<Self, DecodeError> {
        match tag {
            1 => Ok(Self::NoSpace),
            2 => Ok(Self::Corrupt),
            3 => Ok(Self::LowDisk),
            4 => Ok(Self::QuorumLowDisk),
            tag => Err(DecodeError::UnknownTag { field: "alarm kind", tag }),
        }
    }
}

/// An alarm on one member. Alarms sort by kind, then by member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{kind} on member {member}")]
pub struct Alarm {
    /// The kind of alarm.
    pub kind: AlarmKind,
    /// Member id. Any value is allowed; zero, which no member has, is not a wildcard.
    pub member: u64,
}
