//! The load that clients put on a node.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// The bytes that weigh as much as one read, write or watch.
const BYTES_PER_OPERATION: u64 = 4 << 10;

/// What the load is grouped by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopBy {
    /// The authenticated user.
    User,
    /// The client's IP address.
    Address,
    /// The key up to its second slash.
    Prefix,
}

impl TopBy {
    /// Returns its name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Address => "address",
            Self::Prefix => "prefix",
        }
    }
}

/// The load of the last minute.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadCounts {
    /// Keys and ranges that were read.
    pub reads: u64,
    /// Puts, deletes and other writes.
    pub writes: u64,
    /// Bytes of the keys and values that were put, returned or sent to watches.
    pub bytes: u64,
    /// Watches that are open now.
    pub watches: u64,
}

impl LoadCounts {
    /// Returns whether there is no load.
    pub fn is_zero(self) -> bool {
        self == Self::default()
    }

    /// Returns one number by which to rank clients, so that a few large scans stand out like many small reads.
    #[inline]
    pub fn weight(self) -> u64 {
        let operations = self.reads.saturating_add(self.writes).saturating_add(self.watches);
        operations.saturating_mul(BYTES_PER_OPERATION).saturating_add(self.bytes)
    }
}

impl AddAssign for LoadCounts {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.reads = self.reads.saturating_add(other.reads);
        self.writes = self.writes.saturating_add(other.writes);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.watches = self.watches.saturating_add(other.watches);
    }
}

/// A member, and where to ask it for its load.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopMember {
    /// The member's id.
    pub id: u64,
    /// The address of its HTTP API.
    pub client_addr: String,
}
