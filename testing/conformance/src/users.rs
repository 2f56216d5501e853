//! The callers of steps, and the requests that manage users and roles.
//!
//! A caller is identified by the login that issued its token, so that a step means the same on every server,
//! although the tokens differ.

use std::fmt;

use crate::step::{Keys, Step};

/// The name of a user or a role.
pub type Name = &'static str;

/// The token that a call carries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// No token.
    Anonymous,
    /// A token that was never issued.
    UnknownToken,
    /// The token of this user's last login in the sequence, even if the user has since changed or been
    /// deleted.
    User(Name),
    /// The token of this user's second-to-last login.
    PreviousLogin(Name),
}

/// One request of a sequence, and its caller.
#[derive(Clone, PartialEq, Eq)]
pub struct Call {
    /// The caller.
    pub caller: Caller,
    /// The request.
    pub step: Step,
}

/// A permission type, with etcd's numbering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermissionType {
    /// Read permission.
    Read = 0,
    /// Write permission.
    Write = 1,
    /// Read and write permission.
    ReadWrite = 2,
}

/// A request about users, or about whether authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserOp {
    /// Enables authentication.
    Enable,
    /// Disables authentication.
    Disable,
    /// Queries whether authentication is enabled.
    Status,
    /// Requests a token.
    LogIn {
        /// The user.
        user: Name,
        /// The password, which may be wrong.
        password: &'static str,
    },
    /// Adds a user.
    Add {
        /// The user.
        user: Name,
        /// The password; `None` for a user without one.
        password: Option<&'static str>,
    },
    /// Removes a user.
    Delete {
        /// The user.
        user: Name,
    },
    /// Changes a password.
    SetPassword {
        /// The user.
        user: Name,
        /// The new password.
        password: &'static str,
    },
    /// Gets a user.
    Get {
        /// The user.
        user: Name,
    },
    /// Lists all users.
    List,
    /// Grants a role to a user.
    GrantRole {
        /// The user.
        user: Name,
        /// The role.
        role: Name,
    },
    /// Revokes a role from a user.
    RevokeRole {
        /// The user.
        user: Name,
        /// The role.
        role: Name,
    },
}

/// A request about roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleOp {
    /// Adds a role.
    Add {
        /// The role.
        role: Name,
    },
    /// Removes a role.
    Delete {
        /// The role.
        role: Name,
    },
    /// Gets a role.
    Get {
        /// The role.
        role: Name,
    },
    /// Lists all roles.
    List,
    /// Grants a permission to a role.
    Grant {
        /// The role.
        role: Name,
        /// The permission type.
        permission: PermissionType,
        /// The key range.
        keys: Keys,
    },
    /// Revokes a permission from a role.
    Revoke {
        /// The role.
        role: Name,
        /// The key range.
        keys: Keys,
    },
}

impl UserOp {
    /// Returns whether the request changes nothing.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Status | Self::Get { .. } | Self::List => true,
            Self::Enable
            | Self::Disable
            | Self::LogIn { .. }
            | Self::Add { .. }
            | Self::Delete { .. }
            | Self::SetPassword { .. }
            | Self::GrantRole { .. }
            | Self::RevokeRole { .. } => false,
        }
    }
}

impl RoleOp {
    /// Returns whether the request changes nothing.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Get { .. } | Self::List => true,
            Self::Add { .. } | Self::Delete { .. } | Self::Grant { .. } | Self::Revoke { .. } => false,
        }
    }
}

impl From<Step> for Call {
    fn from(step: Step) -> Self {
        Self { caller: Caller::Anonymous, step }
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => out.write_str("anonymous"),
            Self::UnknownToken => out.write_str("unknown token"),
            Self::User(name) => out.write_str(name),
            Self::PreviousLogin(name) => write!(out, "{name} (previous token)"),
        }
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.caller != Caller::Anonymous {
            write!(out, "{:?}: ", self.caller)?;
        }
        self.step.fmt(out)
    }
}
