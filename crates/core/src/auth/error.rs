//! Errors of authentication, authorization and auth store changes.

use kvorum_api::ErrorCode;
use serde::{Deserialize, Serialize};

use super::{MONITORING, ROOT, RequiredPermission};

/// The first permission that a user lacks for a request. It reveals nothing that the request did not contain: in
/// particular, no key of a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("permission denied: user {user:?} has no {permission} permission on {resource}")]
pub struct Denial {
    /// The user's name.
    pub user: String,
    /// `read` or `write`, or `admin` for what needs a role.
    pub permission: &'static str,
    /// Describes the keys, or what else was requested.
    pub resource: String,
}

impl Denial {
    pub(super) fn new(user: &str, required: &RequiredPermission<'_>) -> Self {
        let needs_role = |role| ("admin", format!("the cluster, which needs the role {role:?}"));
        let (permission, resource) = match required {
            RequiredPermission::Read(keys) => ("read", keys.to_string()),
            RequiredPermission::Write(keys) => ("write", keys.to_string()),
            RequiredPermission::ReadLeaseKeys(lease) => ("read", format!("a key of lease {lease}")),
            RequiredPermission::WriteLeaseKeys(lease) => ("write", format!("a key of lease {lease}")),
            RequiredPermission::Monitoring => needs_role(MONITORING),
            RequiredPermission::Authenticated
            | RequiredPermission::IsUser(_)
            | RequiredPermission::HasRole(_)
            | RequiredPermission::Root => needs_role(ROOT),
        };
        Self { user: user.to_owned(), permission, resource }
    }
}

/// An auth error. It is deterministic: every replica reaches the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum AuthError {
    /// Authentication is enabled, and the request has no credentials.
    #[error("authentication required: send a user name and password, or a token")]
    Anonymous,
    /// The token is invalid or has expired.
    #[error("the token is invalid or has expired; log in again")]
    InvalidToken,
    /// The JWT was issued at an older auth revision.
    #[error("users or roles have changed since the token was issued; log in again")]
    OldRevision,
    /// The caller lacks a required permission.
    #[error("permission denied")]
    Denied,
    /// The user name or the password is wrong.
    #[error("wrong user name or password")]
    WrongPassword,
    /// The user authenticates by client certificate only.
    #[error("this user has no password and must authenticate with a client certificate")]
    NoPassword,
    /// A login was attempted while authentication is disabled.
    #[error("authentication is not enabled; no login is required")]
    NotEnabled,
    /// The user name is empty.
    #[error("user name is empty")]
    EmptyUserName,
    /// The user already exists.
    #[error("user already exists")]
    UserExists,
    /// The user does not exist.
    #[error("user not found")]
    UserNotFound,
    /// The role name is empty.
    #[error("role name is empty")]
    EmptyRoleName,
    /// The role already exists.
    #[error("role already exists")]
    RoleExists,
    /// The role does not exist.
    #[error("role not found")]
    RoleNotFound,
    /// The user does not have the role.
    #[error("the user does not have that role")]
    RoleNotGranted,
    /// The role has no permission on exactly that range.
    #[error("the role has no permission on exactly this key range")]
    PermissionNotGranted,
    /// Authentication cannot be enabled without a `root` user, because it could never be managed again.
    #[error("user root does not exist; it is required to manage or disable authentication")]
    NoRootUser,
    /// Authentication cannot be enabled while the `root` user lacks the `root` role.
    #[error("the user root does not have the role root")]
    NoRootRole,
    /// The change would lock out the `root` user.
    #[error(
        "cannot remove the root user or its root role while authentication is enabled; run `kvorum auth disable` first"
    )]
    RootRequired,
    /// The permission's key range is empty or starts with an empty key.
    #[error("invalid key range: its start must not be empty, and its end must come after its start")]
    NoKeys,
    /// The role is built in, and identical in every cluster.
    #[error("this role is built in and cannot be changed; add another role for key permissions")]
    BuiltIn,
    /// The auth store would exceed its size limit.
    #[error("auth store is full; remove some users, roles or permissions")]
    TooMany,
    /// The user's previous rotation is not finished.
    #[error(
        "the user still has an old password; drop it first with `kvorum user passwd NAME --drop-old`, once no program uses it"
    )]
    OldPasswordExists,
    /// A rotation was attempted for a user without a password.
    #[error("this user has no password to keep")]
    NoPasswordToKeep,
}

/// The tag of each error in stored responses. Tags must never change.
const TAGS: [(u8, AuthError); 23] = [
    (1, AuthError::Anonymous),
    (2, AuthError::InvalidToken),
    (3, AuthError::Denied),
    (4, AuthError::WrongPassword),
    (5, AuthError::NoPassword),
    (6, AuthError::NotEnabled),
    (7, AuthError::EmptyUserName),
    (8, AuthError::UserExists),
    (9, AuthError::UserNotFound),
    (10, AuthError::EmptyRoleName),
    (11, AuthError::RoleExists),
    (12, AuthError::RoleNotFound),
    (13, AuthError::RoleNotGranted),
    (14, AuthError::PermissionNotGranted),
    (15, AuthError::NoRootUser),
    (16, AuthError::NoRootRole),
    (17, AuthError::RootRequired),
    (18, AuthError::NoKeys),
    (19, AuthError::TooMany),
    (20, AuthError::OldRevision),
    (21, AuthError::BuiltIn),
    (22, AuthError::OldPasswordExists),
    (23, AuthError::NoPasswordToKeep),
];

impl AuthError {
    /// Returns the tag that represents this error in stored responses.
    pub fn tag(self) -> u8 {
        let found = TAGS.iter().find(|(_, error)| *error == self);
        found.map_or(u8::MAX, |(number, _)| *number)
    }

    /// Returns the error with this tag, if any.
    pub fn from_tag(tag: u8) -> Option<Self> {
        TAGS.iter().find(|(known, _)| *known == tag).map(|(_, error)| *error)
    }

    /// Returns all variants.
    pub fn all() -> impl Iterator<Item = Self> {
        TAGS.into_iter().map(|(_, error)| error)
    }

    /// Returns the stable, machine-readable error code.
    pub fn code(self) -> ErrorCode {
        match self {
            Self::Anonymous => ErrorCode::Unauthenticated,
            Self::InvalidToken => ErrorCode::InvalidToken,
            Self::OldRevision => ErrorCode::OldAuthRevision,
            Self::Denied => ErrorCode::PermissionDenied,
            Self::WrongPassword => ErrorCode::WrongPassword,
            Self::NoPassword => ErrorCode::NoPassword,
            Self::NotEnabled => ErrorCode::AuthDisabled,
            Self::EmptyUserName
            | Self::EmptyRoleName
            | Self::BuiltIn
            | Self::RootRequired
            | Self::NoKeys
            | Self::NoPasswordToKeep => ErrorCode::InvalidRequest,
            Self::UserExists => ErrorCode::UserExists,
            Self::UserNotFound => ErrorCode::UserNotFound,
            Self::RoleExists => ErrorCode::RoleExists,
            Self::RoleNotFound => ErrorCode::RoleNotFound,
            Self::RoleNotGranted => ErrorCode::RoleNotGranted,
            Self::PermissionNotGranted => ErrorCode::PermissionNotGranted,
            Self::NoRootUser => ErrorCode::NoRootUser,
            Self::NoRootRole => ErrorCode::NoRootRole,
            Self::TooMany => ErrorCode::AuthStoreFull,
            Self::OldPasswordExists => ErrorCode::OldPasswordExists,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_error_tags_round_trip() {
        for error in AuthError::all() {
            assert_eq!(AuthError::from_tag(error.tag()), Some(error));
        }
        assert_eq!((AuthError::from_tag(0), AuthError::from_tag(u8::MAX)), (None, None));
    }
}
