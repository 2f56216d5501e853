//! Changes to prefix quotas, which limit the total size of all keys with a prefix, and to the lease limit.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::json_bytes;
use crate::codec::{DecodeError, Encode, Reader, Writer as _};

/// A change to a prefix quota or to the lease limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuotaChange {
    /// Creates or replaces the quota of `prefix`.
    Set {
        /// The key prefix; at least one byte.
        #[serde(with = "json_bytes")]
        prefix: Bytes,
        /// Maximum total bytes of keys and values.
        limit: u64,
    },
    /// Removes a quota, if it exists.
    Remove {
        /// The key prefix.
        #[serde(with = "json_bytes")]
        prefix: Bytes,
    },
    /// Counts the next batch of pre-existing keys towards a newly set quota.
    Count {
        /// The key prefix.
        #[serde(with = "json_bytes")]
        prefix: Bytes,
        /// The first key not yet counted. The command is a no-op if the count has moved elsewhere.
        #[serde(with = "json_bytes")]
        from: Bytes,
    },
    /// Sets the lease limit.
    Leases {
        /// Maximum number of leases.
        limit: u64,
    },
}

impl Encode for QuotaChange {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Set { prefix, limit } => out.tag(1).field(prefix).field(limit),
            Self::Remove { prefix } => out.tag(2).field(prefix),
            Self::Count { prefix, from } => out.tag(3).field(prefix).field(from),
            Self::Leases { limit } => out.tag(4).field(limit),
        };
    }
}

impl QuotaChange {
    /// Decodes the output of [`Encode::encode_to`].
    pub(super) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("quota change")? {
            1 => Ok(Self::Set { prefix: r.bytes("prefix")?, limit: r.u64("limit")? }),
            2 => Ok(Self::Remove { prefix: r.bytes("prefix")? }),
            3 => Ok(Self::Count { prefix: r.bytes("prefix")?, from: r.bytes("first key")? }),
            4 => Ok(Self::Leases { limit: r.u64("limit")? }),
            tag => Err(DecodeError::UnknownTag { field: "quota change", tag }),
        }
    }
}
