//! Changes of the rules, and their form in the log.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Grant;
use crate::codec::{DecodeError, Encode, Reader, Writer as _};
use crate::keyspace::KeyRange;

/// A change of users, roles, or whether anybody is asked for them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessChange {
    /// Asks all callers who they are from now on.
    Enable,
    /// Asks nobody any more.
    Disable,
    /// Gives the members a key by which they know each other, unless they have one.
    SetPeerKey {
        /// The key, which nobody can guess.
        key: String,
    },
    /// Adds a user without roles.
    AddUser {
        /// The name.
        name: String,
        /// The hash of the password, as bcrypt writes it. With none, nobody logs in by password.
        hash: String,
        /// Whether the user is to log in by certificate alone.
        no_password: bool,
    },
    /// Removes a user.
    DeleteUser {
        /// The name.
        name: String,
    },
    /// Sets the password of a user; logins with the old one end.
    SetPassword {
        /// The name.
        name: String,
        /// The hash of the new one, as bcrypt writes it.
        hash: String,
    },
    /// Gives a user a role.
    GrantRole {
        /// The user.
        user: String,
        /// The role.
        role: String,
    },
    /// Takes a role from a user.
    RevokeRole {
        /// The user.
        user: String,
        /// The role.
        role: String,
    },
    /// Adds a role without rights.
    AddRole {
        /// The name.
        name: String,
    },
    /// Removes a role, also from its users.
    DeleteRole {
        /// The name.
        name: String,
    },
    /// Gives a role a right to keys, in place of the one that it had to exactly these.
    GrantKeys {
        /// The role.
        role: String,
        /// The right.
        grant: Grant,
    },
    /// Takes the right to exactly these keys from a role.
    RevokeKeys {
        /// The role.
        role: String,
        /// The keys.
        keys: KeyRange,
    },
}

impl Encode for AccessChange {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Enable => out.tag(1),
            Self::Disable => out.tag(2),
            Self::AddUser { name, hash, no_password } => {
                out.tag(3).field(name).field(hash).field(no_password)
            }
            Self::DeleteUser { name } => out.tag(4).field(name),
            Self::SetPassword { name, hash } => out.tag(5).field(name).field(hash),
            Self::GrantRole { user, role } => out.tag(6).field(user).field(role),
            Self::RevokeRole { user, role } => out.tag(7).field(user).field(role),
            Self::AddRole { name } => out.tag(8).field(name),
            Self::DeleteRole { name } => out.tag(9).field(name),
            Self::GrantKeys { role, grant } => out.tag(10).field(role).field(grant),
            Self::RevokeKeys { role, keys } => out.tag(11).field(role).field(keys),
            Self::SetPeerKey { key } => out.tag(12).field(key),
        };
    }
}

impl AccessChange {
    /// Reads what [`Encode::encode_to`] wrote.
    ///
    /// # Errors
    /// When the bytes are none of these.
    pub fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match r.u8("change of the rules")? {
            1 => Self::Enable,
            2 => Self::Disable,
            3 => Self::AddUser {
                name: r.string("user")?,
                hash: r.string("password hash")?,
                no_password: r.bool("no password")?,
            },
            4 => Self::DeleteUser { name: r.string("user")? },
            5 => Self::SetPassword { name: r.string("user")?, hash: r.string("password hash")? },
            6 => Self::GrantRole { user: r.string("user")?, role: r.string("role")? },
            7 => Self::RevokeRole { user: r.string("user")?, role: r.string("role")? },
            8 => Self::AddRole { name: r.string("role")? },
            9 => Self::DeleteRole { name: r.string("role")? },
            10 => Self::GrantKeys { role: r.string("role")?, grant: Grant::decode_from(r)? },
            11 => Self::RevokeKeys { role: r.string("role")?, keys: KeyRange::decode_from(r)? },
            12 => Self::SetPeerKey { key: r.string("key of the members")? },
            tag => return Err(DecodeError::UnknownTag { field: "change of the rules", tag }),
        })
    }
}

impl fmt::Debug for AccessChange {
    /// Leaves the key and hashes of passwords out.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Enable => f.write_str("enable authentication"),
            Self::Disable => f.write_str("disable authentication"),
            Self::SetPeerKey { .. } => f.write_str("give the members a key"),
            Self::AddUser { name, .. } => write!(f, "add user {name:?}"),
            Self::DeleteUser { name } => write!(f, "delete user {name:?}"),
            Self::SetPassword { name, .. } => write!(f, "set the password of user {name:?}"),
            Self::GrantRole { user, role } => write!(f, "grant role {role:?} to user {user:?}"),
            Self::RevokeRole { user, role } => write!(f, "revoke role {role:?} from user {user:?}"),
            Self::AddRole { name } => write!(f, "add role {name:?}"),
            Self::DeleteRole { name } => write!(f, "delete role {name:?}"),
            Self::GrantKeys { role, grant } => {
                write!(f, "grant {:?} of keys to role {role:?}", grant.permission)
            }
            Self::RevokeKeys { role, .. } => write!(f, "revoke rights to keys from role {role:?}"),
        }
    }
}
