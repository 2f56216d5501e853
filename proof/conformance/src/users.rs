//! The callers of steps, and the calls that say what callers may do.
//!
//! A caller is named by the login that it goes back to, so that a step says the same to every
//! server, whatever the tokens are there.

use std::fmt;

use crate::step::{Keys, Step};

/// The name of a user or a role.
pub type Name = &'static str;

/// The token that a call carries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Who {
    /// None.
    Nobody,
    /// One that no login gave.
    Stranger,
    /// That of the last login by this name in the sequence, whatever has become of the user since.
    User(Name),
    /// That of the login before the last one.
    Formerly(Name),
}

/// One call of a sequence, and who makes it.
#[derive(Clone, PartialEq, Eq)]
pub struct Call {
    /// The caller.
    pub by: Who,
    /// The thing that is asked for.
    pub step: Step,
}

/// A right as etcd numbers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// To read.
    Read = 0,
    /// To write.
    Write = 1,
    /// Both.
    ReadWrite = 2,
}

/// A call about users, roles, and whether anybody is asked for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// Switches authentication on.
    Enable,
    /// Switches it off.
    Disable,
    /// Asks whether it is on.
    Status,
    /// Asks for a token.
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
        /// The password; `None` for one who has none.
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
    /// Looks at a user.
    Get {
        /// The user.
        user: Name,
    },
    /// Looks at the names of all.
    List,
    /// Gives a user a role.
    GrantRole {
        /// The user.
        user: Name,
        /// The role.
        role: Name,
    },
    /// Takes a role from a user.
    RevokeRole {
        /// The user.
        user: Name,
        /// The role.
        role: Name,
    },
}

/// A call about roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Roles {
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
    /// Looks at a role.
    Get {
        /// The role.
        role: Name,
    },
    /// Looks at the names of all.
    List,
    /// Gives a role a right.
    Grant {
        /// The role.
        role: Name,
        /// The right.
        right: Right,
        /// To which keys.
        keys: Keys,
    },
    /// Takes a right from a role.
    Revoke {
        /// The role.
        role: Name,
        /// To which keys.
        keys: Keys,
    },
}

impl Users {
    /// True if it leaves everything as it is.
    pub fn only_reads(&self) -> bool {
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

impl Roles {
    /// True if it leaves everything as it is.
    pub fn only_reads(&self) -> bool {
        match self {
            Self::Get { .. } | Self::List => true,
            Self::Add { .. } | Self::Delete { .. } | Self::Grant { .. } | Self::Revoke { .. } => false,
        }
    }
}

impl From<Step> for Call {
    fn from(step: Step) -> Self {
        Self { by: Who::Nobody, step }
    }
}

impl fmt::Debug for Who {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nobody => out.write_str("nobody"),
            Self::Stranger => out.write_str("a stranger"),
            Self::User(name) => out.write_str(name),
            Self::Formerly(name) => write!(out, "{name} before the last login"),
        }
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.by != Who::Nobody {
            write!(out, "{:?}: ", self.by)?;
        }
        self.step.fmt(out)
    }
}
