//! Why a request is refused for its caller, or a change of the rules for what they are.

use serde::{Deserialize, Serialize};

/// A reason that every replica finds alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum AccessRefusal {
    /// Authentication is on, and the caller has said nothing of itself.
    #[error("log in first: send a user name and password, or a login token")]
    Anonymous,
    /// The token is none, or has ended.
    #[error("the token is invalid or has expired; log in again")]
    InvalidToken,
    /// The signed token is of an earlier revision of the rules.
    #[error("users or roles were changed since this login; log in again")]
    OldRevision,
    /// The caller may not do this.
    #[error("the user has no right to do this")]
    Denied,
    /// Name and password do not belong together.
    #[error("wrong user name or password")]
    WrongPassword,
    /// The user logs in by certificate alone.
    #[error("this user has no password and logs in by certificate")]
    NoPassword,
    /// Nobody logs in while authentication is off.
    #[error("authentication is not enabled, so nobody has to log in")]
    NotEnabled,
    /// A user without a name.
    #[error("the user's name is empty")]
    EmptyUserName,
    /// A user of that name is there.
    #[error("there is a user of that name already")]
    UserExists,
    /// No user of that name is there.
    #[error("there is no user of that name")]
    UserNotFound,
    /// A role without a name.
    #[error("the role's name is empty")]
    EmptyRoleName,
    /// A role of that name is there.
    #[error("there is a role of that name already")]
    RoleExists,
    /// No role of that name is there.
    #[error("there is no role of that name")]
    RoleNotFound,
    /// The user does not have the role.
    #[error("the user does not have that role")]
    RoleNotGranted,
    /// The role does not have that right.
    #[error("the role has no right to exactly these keys")]
    PermissionNotGranted,
    /// Without a user `root` nobody could change anything any more.
    #[error("there is no user root, who could switch authentication off again")]
    NoRootUser,
    /// The user `root` could change nothing.
    #[error("the user root does not have the role root")]
    NoRootRole,
    /// The change would leave nobody who may change anything.
    #[error("root can't be changed while authentication is on; `kvorum auth disable` switches it off")]
    RootRequired,
    /// The right would be to no key at all.
    #[error("invalid key range: its start must not be empty, and its end must come after its start")]
    NoKeys,
    /// The role is there without being made, and is alike in every cluster.
    #[error("this role is built in and can't be changed; add another one for rights to keys")]
    BuiltIn,
    /// The rules would grow too large.
    #[error("there are too many users, roles and rights; remove some of them")]
    TooMany,
}

/// All reasons by their number in stored answers, which never changes.
const NUMBERS: [(u8, AccessRefusal); 21] = [
    (1, AccessRefusal::Anonymous),
    (2, AccessRefusal::InvalidToken),
    (3, AccessRefusal::Denied),
    (4, AccessRefusal::WrongPassword),
    (5, AccessRefusal::NoPassword),
    (6, AccessRefusal::NotEnabled),
    (7, AccessRefusal::EmptyUserName),
    (8, AccessRefusal::UserExists),
    (9, AccessRefusal::UserNotFound),
    (10, AccessRefusal::EmptyRoleName),
    (11, AccessRefusal::RoleExists),
    (12, AccessRefusal::RoleNotFound),
    (13, AccessRefusal::RoleNotGranted),
    (14, AccessRefusal::PermissionNotGranted),
    (15, AccessRefusal::NoRootUser),
    (16, AccessRefusal::NoRootRole),
    (17, AccessRefusal::RootRequired),
    (18, AccessRefusal::NoKeys),
    (19, AccessRefusal::TooMany),
    (20, AccessRefusal::OldRevision),
    (21, AccessRefusal::BuiltIn),
];

impl AccessRefusal {
    /// Its number in stored answers.
    pub fn number(self) -> u8 {
        let found = NUMBERS.iter().find(|(_, refusal)| *refusal == self);
        found.map_or(u8::MAX, |(number, _)| *number)
    }

    /// The reason of this number, if there is one.
    pub fn of_number(number: u8) -> Option<Self> {
        NUMBERS.iter().find(|(known, _)| *known == number).map(|(_, refusal)| *refusal)
    }

    /// All reasons.
    pub fn all() -> impl Iterator<Item = Self> {
        NUMBERS.into_iter().map(|(_, refusal)| refusal)
    }

    /// The stable code that programs read.
    pub fn code(self) -> &'static str {
        match self {
            Self::Anonymous => "unauthenticated",
            Self::InvalidToken => "invalid_token",
            Self::OldRevision => "old_auth_revision",
            Self::Denied => "permission_denied",
            Self::WrongPassword => "wrong_password",
            Self::NoPassword => "no_password",
            Self::NotEnabled => "auth_not_enabled",
            Self::EmptyUserName | Self::EmptyRoleName | Self::BuiltIn | Self::RootRequired | Self::NoKeys => {
                "invalid_request"
            }
            Self::UserExists => "user_exists",
            Self::UserNotFound => "user_not_found",
            Self::RoleExists => "role_exists",
            Self::RoleNotFound => "role_not_found",
            Self::RoleNotGranted => "role_not_granted",
            Self::PermissionNotGranted => "permission_not_granted",
            Self::NoRootUser => "no_root_user",
            Self::NoRootRole => "no_root_role",
            Self::TooMany => "auth_store_full",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_a_number_of_its_own() {
        for refusal in AccessRefusal::all() {
            assert_eq!(AccessRefusal::of_number(refusal.number()), Some(refusal));
        }
        assert_eq!((AccessRefusal::of_number(0), AccessRefusal::of_number(u8::MAX)), (None, None));
    }
}
