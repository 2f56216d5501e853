//! The identity under which a request is authorized, and its encoding in the Raft log.

use serde::{Deserialize, Serialize};

use crate::codec::{DecodeError, Encode, Reader, Writer as _};
use crate::command::{FIRST_FEATURE_LEVEL, STORED_LOGINS_LEVEL};

/// The identity under which a request is authorized.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Principal {
    /// Anonymous: authentication was disabled, or the request named no user.
    #[default]
    Anonymous,
    /// A holder of the cluster secret, which gives access to all data anyway.
    Operator,
    /// An authenticated user.
    User {
        /// User name.
        name: String,
        /// Auth revision at which the user authenticated. If the user was recreated or the password changed
        /// after it, this principal is no longer valid.
        at: u64,
        /// How the user authenticated, which determines what else withdraws this principal.
        #[serde(default)]
        proof: Proof,
    },
}

/// How a user has authenticated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Proof {
    /// With a password, or with a JWT that was issued for one.
    #[default]
    Password,
    /// With a simple token that was issued for a password. A logout ends it.
    Token(TokenId),
    /// With a client certificate.
    Certificate,
}

/// Tells a simple token from the others of its user: the first eight bytes of its SHA-256.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenId(u64);

impl TokenId {
    /// Returns the id of the token whose SHA-256 is `digest`.
    pub fn of(digest: &[u8]) -> Self {
        Self(digest.first_chunk().copied().map_or(0, u64::from_le_bytes))
    }

    pub(super) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        r.u64("token id").map(Self)
    }
}

impl Encode for TokenId {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.0);
    }
}

impl Principal {
    /// Returns the user `name`, whose password was verified at the auth revision `at`.
    pub fn user(name: impl Into<String>, at: u64) -> Self {
        Self::User { name: name.into(), at, proof: Proof::Password }
    }

    /// Returns the same principal without anything that differs between two of its logins.
    #[must_use]
    pub fn without_login(self) -> Self {
        match self {
            Self::User { name, .. } => Self::user(name, 0),
            Self::Anonymous | Self::Operator => self,
        }
    }

    /// Returns the feature level that a command with this principal requires.
    pub fn feature_level(&self) -> u8 {
        match self {
            Self::User { proof: Proof::Token(_) | Proof::Certificate, .. } => STORED_LOGINS_LEVEL,
            Self::User { proof: Proof::Password, .. } | Self::Anonymous | Self::Operator => {
                FIRST_FEATURE_LEVEL
            }
        }
    }

    /// Returns the same principal for a command of a cluster at the feature `level`. Nothing depends on the proof
    /// below the level that has it.
    #[must_use]
    pub fn for_level(self, level: u8) -> Self {
        match self {
            Self::User { name, at, .. } if level < STORED_LOGINS_LEVEL => Self::user(name, at),
            Self::User { .. } | Self::Anonymous | Self::Operator => self,
        }
    }

    pub(crate) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        let proof = match r.u8("principal")? {
            0 => return Ok(Self::Anonymous),
            1 => return Ok(Self::Operator),
            2 => Proof::Password,
            3 => Proof::Token(TokenId::decode_from(r)?),
            4 => Proof::Certificate,
            tag => return Err(DecodeError::UnknownTag { field: "principal", tag }),
        };
        let at = r.u64("auth revision")?;
        Ok(Self::User { name: r.string("user")?, at, proof })
    }
}

impl Encode for Principal {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Anonymous => out.tag(0),
            Self::Operator => out.tag(1),
            Self::User { name, at, proof } => {
                match proof {
                    Proof::Password => out.tag(2),
                    Proof::Token(id) => out.tag(3).field(id),
                    Proof::Certificate => out.tag(4),
                };
                out.field(at).field(name)
            }
        };
    }
}
