//! The steps that make the users, passwords and roles of the new cluster match those of the old one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_etcd_proto::authpb::{Permission, UserAddOptions};
use kvorum_etcd_proto::etcdserverpb as pb;
use tonic::Status;

use super::endpoint::Side;
use super::passwords::Password;
use crate::auth::ROOT;
use crate::etcd_permissions::{Permissions, effective};
use crate::role::MONITORING;

/// A user of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct User {
    pub(super) roles: BTreeSet<String>,
    pub(super) password: Password,
}

/// The users and roles of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AuthState {
    pub(super) users: BTreeMap<String, User>,
    roles: BTreeMap<String, Permissions>,
    /// The roles from which permissions were left out, because no current release would grant them.
    pub(super) incomplete_roles: BTreeSet<String>,
}

impl AuthState {
    /// Adds a role in the form in which etcd and Kvorum can both hold it, so that a copy compares equal.
    pub(super) fn add_role(&mut self, name: String, granted: Vec<Permission>) {
        // The root role has all permissions, which some versions report as an explicit grant.
        if name == ROOT {
            self.roles.insert(name, Permissions::new());
            return;
        }

        // Kvorum always has this role, does not list it, and grants it no keys.
        if name == MONITORING {
            if !granted.is_empty() {
                self.incomplete_roles.insert(name);
            }
            return;
        }

        let listed = granted.into_iter().map(|Permission { perm_type, key, range_end }| {
            kvorum_etcd_snapshot::Permission { kind: perm_type, key, range_end }
        });
        let (permissions, invalid) = effective(listed);
        if invalid > 0 {
            self.incomplete_roles.insert(name.clone());
        }
        self.roles.insert(name, permissions);
    }
}

/// One change needed to make the new cluster match the old one.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    AddRole(String),
    Grant { role: String, kind: i32, key: Bytes, range_end: Bytes },
    Revoke { role: String, key: Bytes, range_end: Bytes },
    AddUser { user: String, password: Password },
    SetPassword { user: String, password: Password },
    GrantRole { user: String, role: String },
    RevokeRole { user: String, role: String },
    DeleteUser(String),
    DeleteRole(String),
}

impl Step {
    /// Returns the error with which etcd rejects the step if it has already taken effect, as in a retry after a lost
    /// response. A grant or a password change can be repeated.
    pub(super) fn error_if_done(&self) -> Option<&'static str> {
        match self {
            Self::AddRole(_) => Some("etcdserver: role name already exists"),
            Self::AddUser { .. } => Some("etcdserver: user name already exists"),
            Self::Revoke { .. } => Some("etcdserver: permission is not granted to the role"),
            Self::RevokeRole { .. } => Some("etcdserver: role is not granted to the user"),
            Self::DeleteUser(_) => Some("etcdserver: user name not found"),
            Self::DeleteRole(_) => Some("etcdserver: role name not found"),
            Self::Grant { .. } | Self::GrantRole { .. } | Self::SetPassword { .. } => None,
        }
    }

    /// Names the user or role that the step changes.
    pub(super) fn subject(&self) -> String {
        match self {
            Self::AddRole(role)
            | Self::Grant { role, .. }
            | Self::Revoke { role, .. }
            | Self::DeleteRole(role) => {
                format!("role {role}")
            }
            Self::AddUser { user, .. }
            | Self::SetPassword { user, .. }
            | Self::GrantRole { user, .. }
            | Self::RevokeRole { user, .. }
            | Self::DeleteUser(user) => format!("user {user}"),
        }
    }
}

/// Returns the steps that turn `found` into `wanted`.
pub(super) fn steps(wanted: &AuthState, found: &AuthState) -> Vec<Step> {
    let mut steps = Vec::new();
    // Roles come first, because users are granted them.
    let no_permissions = Permissions::new();
    for (role, permissions) in &wanted.roles {
        let existing = found.roles.get(role).unwrap_or_else(|| {
            steps.push(Step::AddRole(role.clone()));
            &no_permissions
        });

        // A grant of another type can leave the old one in place in etcd, so revoke that first.
        for (keys, _) in existing.iter().filter(|(keys, kind)| permissions.get(*keys) != Some(*kind)) {
            let (key, range_end) = keys.clone();
            steps.push(Step::Revoke { role: role.clone(), key, range_end });
        }
        for (keys, kind) in permissions.iter().filter(|(keys, kind)| existing.get(*keys) != Some(*kind)) {
            let (key, range_end) = keys.clone();
            steps.push(Step::Grant { role: role.clone(), kind: *kind, key, range_end });
        }
    }

    for (name, user) in &wanted.users {
        push_user_steps(name, user, found.users.get(name), &mut steps);
    }

    let is_removed = |name: &&String| !wanted.users.contains_key(*name);
    steps.extend(found.users.keys().filter(is_removed).cloned().map(Step::DeleteUser));
    let is_removed = |name: &&String| !wanted.roles.contains_key(*name);
    steps.extend(found.roles.keys().filter(is_removed).cloned().map(Step::DeleteRole));
    steps
}

/// Appends the steps that turn the user `found` into `wanted`.
fn push_user_steps(name: &str, wanted: &User, mut found: Option<&User>, steps: &mut Vec<Step>) {
    let password = &wanted.password;

    // No request lifts `--no-password`, so such a user is created again.
    if !password.no_password && found.is_some_and(|found| found.password.no_password) {
        steps.push(Step::DeleteUser(name.to_owned()));
        found = None;
    }

    // Setting a password ends the user's logins, so an equal one is left alone. etcd ignores the hash of a new
    // user, and accepts the empty password instead. It is therefore set again, before the user has any role.
    let sets_password = if let Some(found) = found {
        found.password.hash != password.hash
    } else {
        steps.push(Step::AddUser { user: name.to_owned(), password: password.clone() });
        !password.no_password
    };
    if sets_password {
        steps.push(Step::SetPassword { user: name.to_owned(), password: password.clone() });
    }

    let no_roles = BTreeSet::new();
    let existing = found.map_or(&no_roles, |found| &found.roles);
    for role in wanted.roles.difference(existing).cloned() {
        steps.push(Step::GrantRole { user: name.to_owned(), role });
    }
    for role in existing.difference(&wanted.roles).cloned() {
        steps.push(Step::RevokeRole { user: name.to_owned(), role });
    }
}

/// Sends the request for `step` to the new cluster.
pub(super) async fn apply_step(new: &Side, step: Step) -> Result<(), Status> {
    match step {
        Step::AddRole(name) => new.role_add(pb::AuthRoleAddRequest { name }).await.map(drop),
        Step::Grant { role: name, kind: perm_type, key, range_end } => {
            let perm = Some(Permission { perm_type, key, range_end });
            new.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name, perm }).await.map(drop)
        }
        Step::Revoke { role, key, range_end } => {
            let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
            new.role_revoke_permission(request).await.map(drop)
        }
        Step::AddUser { user: name, password } => {
            let request = pb::AuthUserAddRequest {
                name,
                password: String::new(),
                options: Some(UserAddOptions { no_password: password.no_password }),
                hashed_password: password.encoded(),
            };
            new.user_add(request).await.map(drop)
        }
        Step::SetPassword { user: name, password } => {
            let hashed_password = password.encoded();
            let request =
                pb::AuthUserChangePasswordRequest { name, password: String::new(), hashed_password };
            new.user_change_password(request).await.map(drop)
        }
        Step::GrantRole { user, role } => {
            // etcd needs the role first, and Kvorum rejects that. If it is still missing, the grant fails.
            if role == MONITORING {
                let _ = new.role_add(pb::AuthRoleAddRequest { name: role.clone() }).await;
            }
            new.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await.map(drop)
        }
        Step::RevokeRole { user: name, role } => {
            new.user_revoke_role(pb::AuthUserRevokeRoleRequest { name, role }).await.map(drop)
        }
        Step::DeleteUser(name) => new.user_delete(pb::AuthUserDeleteRequest { name }).await.map(drop),
        Step::DeleteRole(role) => new.role_delete(pb::AuthRoleDeleteRequest { role }).await.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_PASSWORD: Password = Password { hash: Bytes::new(), no_password: true };

    /// Builds users with their roles, and roles with their permission type on the key `k`.
    fn access(users: &[(&str, &[&str])], roles: &[(&str, Option<i32>)]) -> AuthState {
        let name = |name: &&str| (*name).to_owned();
        let user = |(user, roles): &(&str, &[&str])| {
            (name(user), User { roles: roles.iter().map(name).collect(), password: NO_PASSWORD })
        };
        let role = |(role, kind): &(&str, Option<i32>)| {
            let permissions = kind.iter().map(|kind| (("k".into(), Bytes::new()), *kind)).collect();
            (name(role), permissions)
        };
        AuthState {
            users: users.iter().map(user).collect(),
            roles: roles.iter().map(role).collect(),
            ..AuthState::default()
        }
    }

    #[test]
    fn permissions_that_cannot_be_granted_are_left_out_and_reported() {
        let permission = |key: &'static str, range_end: &'static str| Permission {
            perm_type: 2,
            key: key.into(),
            range_end: range_end.into(),
        };
        let mut state = AuthState::default();
        state.add_role("r".to_owned(), vec![permission("k", ""), permission("b", "a"), permission("", "")]);
        state.add_role(ROOT.to_owned(), vec![permission("", "\0")]);
        state.add_role(MONITORING.to_owned(), Vec::new());
        assert_eq!(state.roles, access(&[], &[("r", Some(2)), (ROOT, None)]).roles);
        assert_eq!(state.incomplete_roles, ["r".to_owned()].into());
    }

    #[test]
    fn password_is_set_only_if_it_differs_and_before_any_role() {
        let hashed = |hash: &'static str| Password { hash: hash.into(), no_password: false };
        let between = |found: Option<Password>, wanted: Password| {
            let user = |password| User { roles: ["r".to_owned()].into(), password };
            let mut steps = Vec::new();
            push_user_steps("u", &user(wanted), found.map(user).as_ref(), &mut steps);
            steps
        };
        let add = || Step::AddUser { user: "u".to_owned(), password: hashed("new") };
        let set = |password| Step::SetPassword { user: "u".to_owned(), password };
        let grant = || Step::GrantRole { user: "u".to_owned(), role: "r".to_owned() };

        assert!(between(Some(hashed("new")), hashed("new")).is_empty());
        assert_eq!(between(Some(hashed("old")), hashed("new")), [set(hashed("new"))]);
        assert_eq!(between(None, hashed("new")), [add(), set(hashed("new")), grant()]);
        let created_again = [Step::DeleteUser("u".to_owned()), add(), set(hashed("new")), grant()];
        assert_eq!(between(Some(NO_PASSWORD), hashed("new")), created_again);

        // An empty hash stands in for `--no-password`, because `root` cannot be created again.
        assert_eq!(between(Some(hashed("old")), NO_PASSWORD), [set(NO_PASSWORD)]);
        assert!(between(Some(hashed("")), NO_PASSWORD).is_empty());
    }

    #[test]
    fn only_differences_are_migrated() {
        let roles = [("r", Some(2)), ("s", None), ("t", None)];
        let wanted = access(&[("a", &["r", "s"]), ("new", &["r"])], &roles);
        let roles = [("q", None), ("r", Some(0)), ("s", Some(1))];
        let found = access(&[("a", &["q"]), ("gone", &[])], &roles);
        let (text, k) = (str::to_owned, || Bytes::from("k"));
        let expected = [
            Step::Revoke { role: text("r"), key: k(), range_end: Bytes::new() },
            Step::Grant { role: text("r"), kind: 2, key: k(), range_end: Bytes::new() },
            Step::Revoke { role: text("s"), key: k(), range_end: Bytes::new() },
            Step::AddRole(text("t")),
            Step::GrantRole { user: text("a"), role: text("r") },
            Step::GrantRole { user: text("a"), role: text("s") },
            Step::RevokeRole { user: text("a"), role: text("q") },
            Step::AddUser { user: text("new"), password: NO_PASSWORD },
            Step::GrantRole { user: text("new"), role: text("r") },
            Step::DeleteUser(text("gone")),
            Step::DeleteRole(text("q")),
        ];
        assert_eq!(steps(&wanted, &found), expected);
        assert!(steps(&wanted, &wanted.clone()).is_empty());
    }
}
