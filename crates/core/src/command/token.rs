//! The use of an auth token, as one node reports it to the others.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::json_bytes;
use crate::codec::{DecodeError, Encode, Reader, Writer as _};

/// An auth token, and how long ago it was last used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUse {
    /// SHA-256 of the token, so that a stolen log grants no access.
    #[serde(with = "json_bytes")]
    pub token: Bytes,
    /// User name.
    pub name: String,
    /// Auth revision at which the password was verified.
    pub at: u64,
    /// Milliseconds since its last use.
    pub idle_ms: u64,
}

impl Encode for TokenUse {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.token).field(&self.name).field(&self.at).field(&self.idle_ms);
    }
}

impl TokenUse {
    pub(super) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            token: r.bytes("token")?,
            name: r.string("user")?,
            at: r.u64("auth revision")?,
            idle_ms: r.u64("idle time")?,
        })
    }
}
