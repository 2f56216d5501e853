//! Changes of quotas: of how many bytes all keys with a prefix may take together.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::json_bytes;
use crate::codec::{DecodeError, Encode, Reader, Writer as _};

/// A change of the quotas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuotaChange {
    /// Lets the keys that begin with `prefix` take `limit` bytes, whether there was a quota or not.
    Set {
        /// The prefix, at least a byte.
        #[serde(with = "json_bytes")]
        prefix: Bytes,
        /// The most bytes of keys and values together.
        limit: u64,
    },
    /// Removes a quota, if it is there.
    Remove {
        /// Its prefix.
        #[serde(with = "json_bytes")]
        prefix: Bytes,
    },
    /// Counts the next keys of a quota that was set over keys which were there before it.
    Count {
        /// Its prefix.
        #[serde(with = "json_bytes")]
        prefix: Bytes,
        /// The first key that is not counted. If another one is, this changes nothing.
        #[serde(with = "json_bytes")]
        from: Bytes,
    },
}

impl Encode for QuotaChange {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Set { prefix, limit } => out.tag(1).field(prefix).field(limit),
            Self::Remove { prefix } => out.tag(2).field(prefix),
            Self::Count { prefix, from } => out.tag(3).field(prefix).field(from),
        };
    }
}

impl QuotaChange {
    /// Reads what [`Encode::encode_to`] wrote.
    pub(super) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("change of a quota")? {
            1 => Ok(Self::Set { prefix: r.bytes("prefix")?, limit: r.u64("limit")? }),
            2 => Ok(Self::Remove { prefix: r.bytes("prefix")? }),
            3 => Ok(Self::Count { prefix: r.bytes("prefix")?, from: r.bytes("first key")? }),
            tag => Err(DecodeError::UnknownTag { field: "change of a quota", tag }),
        }
    }
}
