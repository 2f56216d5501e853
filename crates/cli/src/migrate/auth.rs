//! Migrates the changes to users and roles since the snapshot, at the cutover.
//!
//! The snapshot includes all of them, with their passwords. etcd's API does not expose passwords, so a user
//! added since then gets a random one, and a changed password keeps its old value.
//!
//! Alarms do not block changes to users and roles. They are therefore copied before the freeze, and compared
//! during it.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use kvorum_etcd_proto::authpb::Permission;
use kvorum_etcd_proto::etcdserverpb as pb;
use serde::Serialize;
use tonic::{Code, Status};

use super::endpoint::{MIGRATION, Side};
use crate::auth::ROOT;
use crate::etcd_permissions::{Permissions, effective};
use crate::failure::{Exit, Failure};
use crate::role::MONITORING;

/// Number of random bytes in the password of a new user.
const PASSWORD_BYTES: usize = 24;

/// The users and roles of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct AuthState {
    /// The roles of each user.
    users: BTreeMap<String, BTreeSet<String>>,
    roles: BTreeMap<String, Permissions>,
    /// The roles from which permissions were left out, because no current release would grant them.
    incomplete_roles: BTreeSet<String>,
}

impl AuthState {
    /// Adds a role in the form in which etcd and Kvorum can both hold it, so that a copy compares equal.
    fn add_role(&mut self, name: String, granted: Vec<Permission>) {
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
enum Step {
    AddRole(String),
    Grant { role: String, kind: i32, key: Bytes, range_end: Bytes },
    Revoke { role: String, key: Bytes, range_end: Bytes },
    AddUser(String),
    GrantRole { user: String, role: String },
    RevokeRole { user: String, role: String },
    DeleteUser(String),
    DeleteRole(String),
}

impl Step {
    /// Returns the error with which etcd rejects the step if it has already taken effect, as in a retry after a lost
    /// response. A grant can be repeated.
    fn error_if_done(&self) -> Option<&'static str> {
        match self {
            Self::AddRole(_) => Some("etcdserver: role name already exists"),
            Self::AddUser(_) => Some("etcdserver: user name already exists"),
            Self::Revoke { .. } => Some("etcdserver: permission is not granted to the role"),
            Self::RevokeRole { .. } => Some("etcdserver: role is not granted to the user"),
            Self::DeleteUser(_) => Some("etcdserver: user name not found"),
            Self::DeleteRole(_) => Some("etcdserver: role name not found"),
            Self::Grant { .. } | Self::GrantRole { .. } => None,
        }
    }

    /// Names the user or role that the step changes.
    fn subject(&self) -> String {
        match self {
            Self::AddRole(role)
            | Self::Grant { role, .. }
            | Self::Revoke { role, .. }
            | Self::DeleteRole(role) => {
                format!("role {role}")
            }
            Self::AddUser(user)
            | Self::GrantRole { user, .. }
            | Self::RevokeRole { user, .. }
            | Self::DeleteUser(user) => format!("user {user}"),
        }
    }
}

/// Copies users and roles, and records what the copy lacks. Its fields are part of the JSON summary.
#[derive(Default, Clone, Serialize)]
pub(super) struct AuthSync {
    /// The number of users in the old cluster.
    #[serde(skip)]
    pub(super) users: usize,
    /// The users that this run has added. Their passwords are random, and were not kept.
    pub(super) users_without_password: BTreeSet<String>,
    /// The roles with permissions that were not copied.
    pub(super) incomplete_roles: BTreeSet<String>,
}

impl AuthSync {
    /// Makes the new cluster's users and roles match the old one's.
    ///
    /// # Errors
    /// A [`Failure`] if authentication is enabled in only one cluster, or a request fails.
    pub(super) async fn sync(&mut self, old: &Side, new: &Side) -> Result<(), Failure> {
        let steps = self.compare(old, new).await?;
        self.apply(steps, new).await
    }

    /// Checks that both clusters have the same users and roles. If not, syncs once more and checks again.
    ///
    /// # Errors
    /// Same as [`Self::sync`]. Also a [`Failure`] if they still differ.
    pub(super) async fn verify(&mut self, old: &Side, new: &Side) -> Result<(), Failure> {
        let steps = self.compare(old, new).await?;
        if steps.is_empty() {
            return Ok(());
        }
        self.apply(steps, new).await?;

        let steps = self.compare(old, new).await?;
        let Some(first) = steps.first() else { return Ok(()) };
        let message = format!(
            "users and roles still differ after they were copied again, first at {}",
            first.subject()
        );
        Err(Failure::new(Exit::ConditionFailed, MIGRATION, message)
            .hint("stop whatever changes them in either cluster, and run this again"))
    }

    /// Returns the line that names the users that this run has added, if there are any.
    pub(super) fn new_users_notice(&self) -> Option<String> {
        if self.users_without_password.is_empty() {
            return None;
        }
        let names = self.users_without_password.iter().cloned().collect::<Vec<_>>().join(", ");
        Some(format!(
            "These users are new, and have a random password until you set one with `etcdctl user passwd`: {names}"
        ))
    }

    /// Returns the steps that would make the new cluster match the old one.
    async fn compare(&mut self, old: &Side, new: &Side) -> Result<Vec<Step>, Failure> {
        ensure_same_setting(old, new).await?;
        let wanted = read(old).await.map_err(|status| old.failure(&status))?;
        let found = read(new).await.map_err(|status| new.failure(&status))?;

        self.users = wanted.users.len();
        self.users_without_password.retain(|user| wanted.users.contains_key(user));
        self.incomplete_roles.clone_from(&wanted.incomplete_roles);
        Ok(steps(&wanted, &found))
    }

    async fn apply(&mut self, steps: Vec<Step>, new: &Side) -> Result<(), Failure> {
        for step in steps {
            // Record it before the request, whose response may be lost.
            if let Step::AddUser(name) = &step {
                self.users_without_password.insert(name.clone());
            }
            let context = format!("while copying {}", step.subject());
            let error_if_done = step.error_if_done();
            if let Err(status) = apply_step(new, step).await
                && error_if_done != Some(status.message())
            {
                return Err(new.failure(&status).with_context(&context));
            }
        }
        Ok(())
    }
}

/// Checks that authentication is enabled in both clusters or in neither. The migration does not change that
/// itself, because it may not have the password of `root`.
async fn ensure_same_setting(old: &Side, new: &Side) -> Result<(), Failure> {
    let in_old = is_enabled(old).await.map_err(|status| old.failure(&status))?;
    let in_new = is_enabled(new).await.map_err(|status| new.failure(&status))?;
    let (message, hint) = match (in_old, in_new) {
        (true, true) | (false, false) => return Ok(()),
        (true, false) => (
            "authentication is enabled in the old cluster, but not in the new one",
            "enable it there with `kvorum auth enable` or `etcdctl auth enable`, and run this again with --user \
             root; or start again from a new snapshot, which has all passwords",
        ),
        (false, true) => (
            "authentication is enabled in the new cluster, but not in the old one",
            "disable it there with `etcdctl auth disable`, or enable it in the old one, and run this again",
        ),
    };
    Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(hint))
}

/// Returns whether authentication is enabled.
async fn is_enabled(side: &Side) -> Result<bool, Status> {
    match side.auth_status(pb::AuthStatusRequest {}).await {
        Ok(response) => return Ok(response.enabled),
        Err(status) if status.code() == Code::Unimplemented => {}
        Err(status) => return Err(status),
    }

    // etcd 3.4 has no `AuthStatus`. It rejects a login without a name either way, but for different reasons.
    match side.authenticate(pb::AuthenticateRequest::default()).await {
        Err(status) if status.code() == Code::FailedPrecondition => Ok(false),
        Err(status) if status.code() != Code::InvalidArgument => Err(status),
        Ok(_) | Err(_) => Ok(true),
    }
}

/// Reads the users and roles of a cluster. This takes many requests, and so is not atomic.
async fn read(side: &Side) -> Result<AuthState, Status> {
    let mut state = AuthState::default();
    for name in side.user_list(pb::AuthUserListRequest {}).await?.users {
        let response = side.user_get(pb::AuthUserGetRequest { name: name.clone() }).await;
        let Some(user) = unless_deleted(response)? else { continue };
        state.users.insert(name, user.roles.into_iter().collect());
    }
    for name in side.role_list(pb::AuthRoleListRequest {}).await?.roles {
        let response = side.role_get(pb::AuthRoleGetRequest { role: name.clone() }).await;
        let Some(role) = unless_deleted(response)? else { continue };
        state.add_role(name, role.perm);
    }
    Ok(state)
}

/// Returns `None` for a user or role that was deleted after it was listed.
fn unless_deleted<T>(response: Result<T, Status>) -> Result<Option<T>, Status> {
    match response {
        Ok(found) => Ok(Some(found)),
        Err(status) if status.code() == Code::FailedPrecondition => Ok(None),
        Err(status) => Err(status),
    }
}

/// Returns the steps that turn `found` into `wanted`.
fn steps(wanted: &AuthState, found: &AuthState) -> Vec<Step> {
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

    let no_roles = BTreeSet::new();
    for (user, roles) in &wanted.users {
        let existing = found.users.get(user).unwrap_or_else(|| {
            steps.push(Step::AddUser(user.clone()));
            &no_roles
        });
        for role in roles.difference(existing).cloned() {
            steps.push(Step::GrantRole { user: user.clone(), role });
        }
        for role in existing.difference(roles).cloned() {
            steps.push(Step::RevokeRole { user: user.clone(), role });
        }
    }

    let is_removed = |name: &&String| !wanted.users.contains_key(*name);
    steps.extend(found.users.keys().filter(is_removed).cloned().map(Step::DeleteUser));
    let is_removed = |name: &&String| !wanted.roles.contains_key(*name);
    steps.extend(found.roles.keys().filter(is_removed).cloned().map(Step::DeleteRole));
    steps
}

async fn apply_step(new: &Side, step: Step) -> Result<(), Status> {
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
        Step::AddUser(name) => {
            let password = random_password()?;
            new.user_add(pb::AuthUserAddRequest { name, password, ..Default::default() }).await.map(drop)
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

/// Returns a password that nobody knows. Unlike a user without a password, its user can get one later.
fn random_password() -> Result<String, Status> {
    let mut random = [0; PASSWORD_BYTES];
    getrandom::fill(&mut random)
        .map_err(|error| Status::internal(format!("cannot generate a password: {error}")))?;
    Ok(URL_SAFE_NO_PAD.encode(random))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds users with their roles, and roles with their permission type on the key `k`.
    fn access(users: &[(&str, &[&str])], roles: &[(&str, Option<i32>)]) -> AuthState {
        let name = |name: &&str| (*name).to_owned();
        let user = |(user, roles): &(&str, &[&str])| (name(user), roles.iter().map(name).collect());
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
            Step::AddUser(text("new")),
            Step::GrantRole { user: text("new"), role: text("r") },
            Step::DeleteUser(text("gone")),
            Step::DeleteRole(text("q")),
        ];
        assert_eq!(steps(&wanted, &found), expected);
        assert!(steps(&wanted, &wanted.clone()).is_empty());
    }
}
