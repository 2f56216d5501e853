//! Alarms: what an operator declares to be wrong with a member, or a member finds
//! to be wrong with itself, until it is disarmed. What they forbid is said where
//! commands are applied.

use serde::{Deserialize, Serialize};

use crate::codec::DecodeError;

/// The kind of an alarm. It is shown by the name that operators know from etcd.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[serde(rename_all = "snake_case")]
pub enum AlarmKind {
    /// Somebody says that there is no room for more, until somebody says otherwise.
    #[display("NOSPACE")]
    NoSpace,
    /// A member's disk is nearly full. It forbids what [`Self::NoSpace`] does, and goes
    /// by the same name; but members raise and disarm it by themselves, and so never
    /// take back what somebody else has said.
    #[display("NOSPACE")]
    LowDisk,
    /// The data may be damaged.
    #[display("CORRUPT")]
    Corrupt,
}

impl AlarmKind {
    /// The number by which it is stored and sent.
    pub fn tag(self) -> u8 {
        match self {
            Self::NoSpace => 1,
            Self::Corrupt => 2,
            Self::LowDisk => 3,
        }
    }

    /// Reads what [`Self::tag`] wrote.
    pub fn from_tag(tag: u8) -> Result<Self, DecodeError> {
        match tag {
            1 => Ok(Self::NoSpace),
            2 => Ok(Self::Corrupt),
            3 => Ok(Self::LowDisk),
            tag => Err(DecodeError::UnknownTag { field: "alarm kind", tag }),
        }
    }
}

/// An alarm of one member. They sort by kind, and then by member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{kind} on member {member}")]
pub struct Alarm {
    /// What is wrong.
    pub kind: AlarmKind,
    /// With whom. Any number; zero, which no member has, is one of its own.
    pub member: u64,
}
