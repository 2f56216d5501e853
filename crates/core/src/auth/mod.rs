//! Role-based access control (RBAC): users, roles and the single authorization function.
//!
//! The model is etcd's. A user has roles, a role has permissions on key ranges, and the `root` role may do
//! everything. [`AuthStore`] holds them all. It is replicated state, changed only by [`AuthChange`] and
//! identically on every replica. [`Request::required_permissions`] lists what each kind of request needs, and
//! [`AuthStore::authorize`] checks that against the store. The API frontends, the read path and the state
//! machine all call it; nothing else makes authorization decisions.
//!
//! This module does no I/O, reads no clock and verifies no password.

mod change;
mod error;
mod principal;
mod required_permissions;
mod store;

pub use change::AuthChange;
pub use error::{AuthError, Denial};
pub use principal::{Principal, Proof, TokenId};
pub use required_permissions::{Request, RequiredPermission};
pub use store::{
    AuthStore, FIRST_REVISION, OldPassword, Permission, PermissionType, Role, User, is_valid_range,
};

/// Name of the user that must exist to enable authentication, and of the superuser role.
pub const ROOT: &str = "root";

/// Built-in role for monitoring: it can read status, members, alarms and metrics, but no keys. Combined with
/// read permission on all keys, it can also request state hashes through etcd's API.
///
/// Like `root`, it exists without being created, and is granted with etcd's ordinary RPC. The prefix keeps it
/// from colliding with user-defined roles, and the name is reserved. A snapshot for etcd stores it as a role
/// without permissions, which in etcd also gives access to status, members and alarms.
pub const MONITORING: &str = "kvorum:monitoring";

/// Prefix of the peer key, which all members share.
pub const PEER_KEY_PREFIX: &str = "members-";
