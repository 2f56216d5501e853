//! Who may do what: users, roles, and the one function that decides.
//!
//! The model is etcd's. A user has roles, a role has rights to ranges of keys, and who has the
//! role `root` may do everything. [`Rules`] are all of them together: replicated state that
//! changes by [`AccessChange`] alone, and alike on every replica. [`Request::ask`] says what each
//! request needs, for all requests there are; [`Rules::judge`] compares the two. Fronts, reads and
//! the state machine ask there, and nothing else decides.
//!
//! Nothing here reads a disk, a clock or a password.

mod change;
mod error;
mod required_permissions;
mod store;

pub use change::AccessChange;
pub use error::AccessRefusal;
pub use required_permissions::{Need, Request};
pub use store::{Grant, Right, Role, Rules, User};

use serde::{Deserialize, Serialize};

/// The user who switches authentication on, and the role that may do everything.
pub const ROOT: &str = "root";

/// The role that may look at the whole of a cluster, and at no key: status, members, alarms and figures. With
/// the right to read all keys besides, it may ask for hashes of the state by etcd's calls.
///
/// It is there without being made, as `root` is, and is granted by etcd's own call. Its name has a
/// prefix that no role of a user's happens to have, and nobody can make a role of that name. In a
/// snapshot it is a role without rights, by which etcd lets its users look at status, members and
/// alarms too.
pub const MONITORING: &str = "kvorum:monitoring";

/// The beginning of the key that members share.
pub const MEMBERS_KEY: &str = "members-";

/// The caller of a request, as it is judged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Author {
    /// Anybody: authentication was off, or no user was named.
    #[default]
    Anonymous,
    /// Somebody who has the cluster's secret, with which all of its data could be had.
    Operator,
    /// A user.
    User {
        /// The name.
        name: String,
        /// The revision of the rules at which the user was recognized. Who has got this name, or a
        /// password, since then is somebody else.
        at: u64,
    },
}

impl Author {
    /// The same caller, whatever the rules were.
    #[must_use]
    pub fn at_no_revision(self) -> Self {
        match self {
            Self::User { name, at: _ } => Self::User { name, at: 0 },
            Self::Anonymous | Self::Operator => self,
        }
    }
}
