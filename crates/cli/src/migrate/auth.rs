//! Migrates the changes to users and roles since the snapshot, at the cutover.
//!
//! The snapshot includes all of them, with their passwords. etcd's API does not expose passwords, so users
//! added since then have none, and a changed password keeps its old value.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_etcd_proto::authpb::Permission;
use kvorum_etcd_proto::etcdserverpb as pb;
use tonic::Status;

use super::endpoint::Side;
use crate::auth::ROOT;

/// The permission types of a role, by key and range end.
type Permissions = BTreeMap<(Bytes, Bytes), i32>;

/// The users and roles of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct AuthState {
    /// The roles of each user.
    users: BTreeMap<String, BTreeSet<String>>,
    roles: BTreeMap<String, Permissions>,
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

/// Makes the new cluster's users and roles match the old one's. Returns the users that have no password yet.
pub(super) async fn sync(old: &Side, new: &Side) -> Result<Vec<String>, Status> {
    let (wanted, found) = (read(old).await?, read(new).await?);
    let mut without_password = Vec::new();
    for step in steps(&wanted, &found) {
        if let Step::AddUser(name) = &step {
            without_password.push(name.clone());
        }
        apply_step(new, step).await?;
    }
    Ok(without_password)
}

async fn read(side: &Side) -> Result<AuthState, Status> {
    let mut access = AuthState::default();
    for name in side.user_list(pb::AuthUserListRequest {}).await?.users {
        let user = side.user_get(pb::AuthUserGetRequest { name: name.clone() }).await?;
        access.users.insert(name, user.roles.into_iter().collect());
    }
    for role in side.role_list(pb::AuthRoleListRequest {}).await?.roles {
        let found = side.role_get(pb::AuthRoleGetRequest { role: role.clone() }).await?;
        let permission =
            |permission: Permission| ((permission.key, permission.range_end), permission.perm_type);
        // The root role has all permissions, which some versions report as an explicit grant.
        let permissions =
            if role == ROOT { Permissions::new() } else { found.perm.into_iter().map(permission).collect() };
        access.roles.insert(role, permissions);
    }
    Ok(access)
}

/// Returns the steps that turn `found` into `wanted`.
fn steps(wanted: &AuthState, found: &AuthState) -> Vec<Step> {
    let mut steps = Vec::new();
    let no_permissions = Permissions::new();
    for (role, permissions) in &wanted.roles {
        let existing = found.roles.get(role).unwrap_or_else(|| {
            steps.push(Step::AddRole(role.clone()));
            &no_permissions
        });
        for (keys, kind) in permissions.iter().filter(|(keys, kind)| existing.get(*keys) != Some(*kind)) {
            let (key, range_end) = keys.clone();
            steps.push(Step::Grant { role: role.clone(), kind: *kind, key, range_end });
        }
        for (key, range_end) in existing.keys().filter(|keys| !permissions.contains_key(*keys)).cloned() {
            steps.push(Step::Revoke { role: role.clone(), key, range_end });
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
        // An empty password allows no login, and can be changed later.
        Step::AddUser(name) => {
            new.user_add(pb::AuthUserAddRequest { name, ..Default::default() }).await.map(drop)
        }
        Step::GrantRole { user, role } => {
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

    /// Builds users with their roles, and roles with their permission type on the key `k`.
    fn access(users: &[(&str, &[&str])], roles: &[(&str, Option<i32>)]) -> AuthState {
        let name = |name: &&str| (*name).to_owned();
        let user = |(user, roles): &(&str, &[&str])| (name(user), roles.iter().map(name).collect());
        let role = |(role, kind): &(&str, Option<i32>)| {
            let permissions = kind.iter().map(|kind| (("k".into(), Bytes::new()), *kind)).collect();
            (name(role), permissions)
        };
        AuthState { users: users.iter().map(user).collect(), roles: roles.iter().map(role).collect() }
    }

    #[test]
    fn only_differences_are_migrated() {
        let roles = [("r", Some(2)), ("s", None), ("t", None)];
        let wanted = access(&[("a", &["r", "s"]), ("new", &["r"])], &roles);
        let roles = [("q", None), ("r", Some(0)), ("s", Some(1))];
        let found = access(&[("a", &["q"]), ("gone", &[])], &roles);
        let (text, k) = (str::to_owned, || Bytes::from("k"));
        let expected = [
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
