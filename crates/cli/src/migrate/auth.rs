//! Users and roles, at the end of a migration: what was changed since the copy was made.
//!
//! The copy has them all, with their passwords. etcd's API tells no password, so that users who were added
//! since come without one, and whoever has a new one keeps the old one here.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_etcd_proto::authpb::Permission;
use kvorum_etcd_proto::etcdserverpb as pb;
use tonic::Status;

use super::endpoint::Side;
use crate::auth::ROOT;

/// The kind of each right of a role, by the first key and the end of its range.
type Rights = BTreeMap<(Bytes, Bytes), i32>;

/// The users and roles of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Access {
    /// The roles of each user.
    users: BTreeMap<String, BTreeSet<String>>,
    roles: BTreeMap<String, Rights>,
}

/// One difference between two clusters.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    AddRole(String),
    Grant { role: String, kind: i32, key: Bytes, range_end: Bytes },
    Revoke { role: String, key: Bytes, range_end: Bytes },
    AddUser(String),
    GiveRole { user: String, role: String },
    TakeRole { user: String, role: String },
    DeleteUser(String),
    DeleteRole(String),
}

/// Makes the users and roles of the new cluster those of the old one. Answers the users who have no
/// password yet.
pub(super) async fn carry(old: &Side, new: &Side) -> Result<Vec<String>, Status> {
    let (wanted, found) = (read(old).await?, read(new).await?);
    let mut without_password = Vec::new();
    for step in steps(&wanted, &found) {
        if let Step::AddUser(name) = &step {
            without_password.push(name.clone());
        }
        carry_out(new, step).await?;
    }
    Ok(without_password)
}

async fn read(side: &Side) -> Result<Access, Status> {
    let mut access = Access::default();
    for name in side.user_list(pb::AuthUserListRequest {}).await?.users {
        let user = side.user_get(pb::AuthUserGetRequest { name: name.clone() }).await?;
        access.users.insert(name, user.roles.into_iter().collect());
    }
    for role in side.role_list(pb::AuthRoleListRequest {}).await?.roles {
        let found = side.role_get(pb::AuthRoleGetRequest { role: role.clone() }).await?;
        let right = |right: Permission| ((right.key, right.range_end), right.perm_type);
        // That role may do everything, and some releases tell so by a right.
        let rights = if role == ROOT { Rights::new() } else { found.perm.into_iter().map(right).collect() };
        access.roles.insert(role, rights);
    }
    Ok(access)
}

/// The way from what was found to what is wanted.
fn steps(wanted: &Access, found: &Access) -> Vec<Step> {
    let mut steps = Vec::new();
    let no_rights = Rights::new();
    for (role, rights) in &wanted.roles {
        let has = found.roles.get(role).unwrap_or_else(|| {
            steps.push(Step::AddRole(role.clone()));
            &no_rights
        });
        for (keys, kind) in rights.iter().filter(|(keys, kind)| has.get(*keys) != Some(*kind)) {
            let (key, range_end) = keys.clone();
            steps.push(Step::Grant { role: role.clone(), kind: *kind, key, range_end });
        }
        for (key, range_end) in has.keys().filter(|keys| !rights.contains_key(*keys)).cloned() {
            steps.push(Step::Revoke { role: role.clone(), key, range_end });
        }
    }
    let no_roles = BTreeSet::new();
    for (user, roles) in &wanted.users {
        let has = found.users.get(user).unwrap_or_else(|| {
            steps.push(Step::AddUser(user.clone()));
            &no_roles
        });
        for role in roles.difference(has).cloned() {
            steps.push(Step::GiveRole { user: user.clone(), role });
        }
        for role in has.difference(roles).cloned() {
            steps.push(Step::TakeRole { user: user.clone(), role });
        }
    }
    let gone = |name: &&String| !wanted.users.contains_key(*name);
    steps.extend(found.users.keys().filter(gone).cloned().map(Step::DeleteUser));
    let gone = |name: &&String| !wanted.roles.contains_key(*name);
    steps.extend(found.roles.keys().filter(gone).cloned().map(Step::DeleteRole));
    steps
}

async fn carry_out(new: &Side, step: Step) -> Result<(), Status> {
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
        // An empty password lets nobody in, and can be replaced.
        Step::AddUser(name) => {
            new.user_add(pb::AuthUserAddRequest { name, ..Default::default() }).await.map(drop)
        }
        Step::GiveRole { user, role } => {
            new.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await.map(drop)
        }
        Step::TakeRole { user: name, role } => {
            new.user_revoke_role(pb::AuthUserRevokeRoleRequest { name, role }).await.map(drop)
        }
        Step::DeleteUser(name) => new.user_delete(pb::AuthUserDeleteRequest { name }).await.map(drop),
        Step::DeleteRole(role) => new.role_delete(pb::AuthRoleDeleteRequest { role }).await.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Users with their roles, and roles with the kind of their right to the key `k`.
    fn access(users: &[(&str, &[&str])], roles: &[(&str, Option<i32>)]) -> Access {
        let name = |name: &&str| (*name).to_owned();
        let user = |(user, roles): &(&str, &[&str])| (name(user), roles.iter().map(name).collect());
        let role = |(role, kind): &(&str, Option<i32>)| {
            let rights = kind.iter().map(|kind| (("k".into(), Bytes::new()), *kind)).collect();
            (name(role), rights)
        };
        Access { users: users.iter().map(user).collect(), roles: roles.iter().map(role).collect() }
    }

    #[test]
    fn only_differences_are_carried_over() {
        let roles = [("r", Some(2)), ("s", None), ("t", None)];
        let wanted = access(&[("a", &["r", "s"]), ("new", &["r"])], &roles);
        let roles = [("q", None), ("r", Some(0)), ("s", Some(1))];
        let found = access(&[("a", &["q"]), ("gone", &[])], &roles);
        let (text, k) = (str::to_owned, || Bytes::from("k"));
        let expected = [
            Step::Grant { role: text("r"), kind: 2, key: k(), range_end: Bytes::new() },
            Step::Revoke { role: text("s"), key: k(), range_end: Bytes::new() },
            Step::AddRole(text("t")),
            Step::GiveRole { user: text("a"), role: text("r") },
            Step::GiveRole { user: text("a"), role: text("s") },
            Step::TakeRole { user: text("a"), role: text("q") },
            Step::AddUser(text("new")),
            Step::GiveRole { user: text("new"), role: text("r") },
            Step::DeleteUser(text("gone")),
            Step::DeleteRole(text("q")),
        ];
        assert_eq!(steps(&wanted, &found), expected);
        assert!(steps(&wanted, &wanted.clone()).is_empty());
    }
}
