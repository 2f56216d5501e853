//! Changes to the auth store, and their encoding in the Raft log.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Permission;
use crate::codec::{DecodeError, Encode, Reader, Writer as _};
use crate::keyspace::KeyRange;

/// A change to users, roles, or whether authentication is enabled.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuthChange {
    /// Enables authentication.
    Enable,
    /// Disables authentication.
    Disable,
    /// Sets the peer key, with which members authenticate each other, unless one is already set.
    SetPeerKey {
        /// A random, unguessable key.
        key: String,
    },
    /// Adds a user without roles.
    AddUser {
        /// User name.
        name: String,
        /// The bcrypt hash of the password. If empty, password login is impossible.
        hash: String,
        /// Whether the user authenticates by client certificate only.
        no_password: bool,
    },
    /// Deletes a user.
    DeleteUser {
        /// User name.
        name: String,
    },
    /// Sets a user's password, invalidating all earlier ones and the logins made with them.
    SetPassword {
        /// User name.
        name: String,
        /// The bcrypt hash of the new password.
        hash: String,
    },
    /// Sets a user's password, and keeps the current one valid as the old password.
    RotatePassword {
        /// User name.
        name: String,
        /// The bcrypt hash of the new password.
        hash: String,
    },
    /// Invalidates a user's old password, if there is one, and the logins made with it.
    DropOldPassword {
        /// User name.
        name: String,
    },
    /// Grants a role to a user.
    GrantRole {
        /// User name.
        user: String,
        /// Role name.
        role: String,
    },
    /// Revokes a role from a user.
    RevokeRole {
        /// User name.
        user: String,
        /// Role name.
        role: String,
    },
    /// Adds a role without permissions.
    AddRole {
        /// Role name.
        name: String,
    },
    /// Deletes a role and revokes it from all users.
    DeleteRole {
        /// Role name.
        name: String,
    },
    /// Grants a role a permission, replacing any that it had on exactly the same range.
    GrantKeys {
        /// Role name.
        role: String,
        /// The permission to grant.
        grant: Permission,
    },
    /// Revokes a role's permission on exactly this range.
    RevokeKeys {
        /// Role name.
        role: String,
        /// The range of the permission.
        keys: KeyRange,
    },
}

impl Encode for AuthChange {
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
            Self::RotatePassword { name, hash } => out.tag(13).field(name).field(hash),
            Self::DropOldPassword { name } => out.tag(14).field(name),
        };
    }
}

impl AuthChange {
    /// Decodes the output of [`Encode::encode_to`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is truncated or malformed, or has an unknown tag.
    pub fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match r.u8("auth change")? {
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
            10 => Self::GrantKeys { role: r.string("role")?, grant: Permission::decode_from(r)? },
            11 => Self::RevokeKeys { role: r.string("role")?, keys: KeyRange::decode_from(r)? },
            12 => Self::SetPeerKey { key: r.string("peer key")? },
            13 => Self::RotatePassword { name: r.string("user")?, hash: r.string("password hash")? },
            14 => Self::DropOldPassword { name: r.string("user")? },
            tag => return Err(DecodeError::UnknownTag { field: "auth change", tag }),
        })
    }
}

impl fmt::Debug for AuthChange {
    /// Omits the peer key and password hashes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Enable => f.write_str("enable authentication"),
            Self::Disable => f.write_str("disable authentication"),
            Self::SetPeerKey { .. } => f.write_str("set the peer key"),
            Self::AddUser { name, .. } => write!(f, "add user {name:?}"),
            Self::DeleteUser { name } => write!(f, "delete user {name:?}"),
            Self::SetPassword { name, .. } => write!(f, "set the password of user {name:?}"),
            Self::RotatePassword { name, .. } => {
                write!(f, "set the password of user {name:?}, and keep the old one")
            }
            Self::DropOldPassword { name } => write!(f, "drop the old password of user {name:?}"),
            Self::GrantRole { user, role } => write!(f, "grant role {role:?} to user {user:?}"),
            Self::RevokeRole { user, role } => write!(f, "revoke role {role:?} from user {user:?}"),
            Self::AddRole { name } => write!(f, "add role {name:?}"),
            Self::DeleteRole { name } => write!(f, "delete role {name:?}"),
            Self::GrantKeys { role, grant } => {
                write!(f, "grant {} permission on {} to role {role:?}", grant.permission.name(), grant.keys)
            }
            Self::RevokeKeys { role, keys } => {
                write!(f, "revoke the permission on {keys} from role {role:?}")
            }
        }
    }
}
