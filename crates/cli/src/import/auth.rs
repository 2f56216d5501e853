//! Imports the users, roles, alarms and authentication setting of an etcd snapshot.
//!
//! They follow the keys, in an order in which a failed import can be restarted and each step is still
//! permitted: roles, users, alarms, and finally enabling authentication. If the cluster has users or roles of
//! its own, none are imported, because that would mix unrelated permissions.

use std::str;

use bytes::Bytes;
use kvorum_client::{Client, Error, PermissionType, Range};
use kvorum_etcd_snapshot::{Alarm, Auth, Permission, Reader, Role, User};
use serde::Serialize;

use crate::failure::Failure;
use crate::output::Io;
use crate::role::MONITORING;

const ROOT: &str = "root";

/// A summary of what was imported.
#[derive(Debug, Default, Serialize)]
pub(super) struct AuthSummary {
    users: usize,
    roles: usize,
    alarms: usize,
    auth_enabled: bool,
}

impl AuthSummary {
    /// Formats the summary as text.
    pub(super) fn summary(&self) -> String {
        let Self { users, roles, alarms, auth_enabled } = self;
        let enabled = if *auth_enabled { "; authentication is now enabled" } else { "" };
        format!("imported {users} users, {roles} roles and {alarms} alarms{enabled}")
    }
}

/// Imports the auth store and alarms of `reader`. Returns `None` if it has neither.
pub(super) async fn import_auth(
    client: &Client,
    reader: &Reader,
    io: &mut Io<'_>,
) -> Result<Option<AuthSummary>, Failure> {
    let read_error = |error| Failure::failed("input", format!("cannot read users and alarms: {error}"));
    let (auth, alarms) = (reader.auth().map_err(read_error)?, reader.alarms().map_err(read_error)?);
    let has_auth = !auth.users.is_empty() || !auth.roles.is_empty();
    if !has_auth && alarms.is_empty() {
        return Ok(None);
    }
    let mut summary = AuthSummary::default();
    let access = if has_auth { unless_conflicting(client, auth, io).await? } else { None };
    if let Some(Auth { users, roles, .. }) = &access {
        for role in roles {
            import_role(client, role, io).await?;
        }
        for user in users {
            import_user(client, user).await?;
        }
        (summary.users, summary.roles) = (users.len(), roles.len());
    }
    for alarm in &alarms {
        let kind = if alarm.kind == Alarm::CORRUPT { "CORRUPT" } else { "NOSPACE" };
        client.raise(kind, alarm.member_id).await?;
        io.notice(&format!(
            "warning: the alarm {kind} was raised when the snapshot was taken, and is now raised here \
             too; `kvorum alarm disarm` clears it"
        ));
    }
    summary.alarms = alarms.len();
    if access.is_some_and(|auth| auth.enabled) {
        client.auth_enable().await?;
        summary.auth_enabled = true;
    }
    Ok(Some(summary))
}

/// Returns `auth`, unless the cluster has users or roles that are not in it.
async fn unless_conflicting(client: &Client, auth: Auth, io: &mut Io<'_>) -> Result<Option<Auth>, Failure> {
    let (users, roles) = (client.users().await?, client.roles().await?);
    let other_user = users.iter().find(|name| auth.users.iter().all(|user| user.name != name.as_bytes()));
    let other_role = roles.iter().find(|name| auth.roles.iter().all(|role| role.name != name.as_bytes()));
    let Some(other) = other_user.or(other_role) else { return Ok(Some(auth)) };
    io.notice(&format!(
        "warning: users and roles were not imported: the cluster has {other}, which is not in the \
         snapshot; import into a cluster without users to restore them"
    ));
    Ok(None)
}

fn parse_name(what: &str, name: &Bytes) -> Result<String, Failure> {
    let unreadable = || Failure::failed("input", format!("the {what} name {name:?} is not valid UTF-8"));
    str::from_utf8(name).map(str::to_owned).map_err(|_| unreadable())
}

/// Ignores an error with the given code, which is caused by an earlier import.
fn ignore_code(code: &str, result: Result<(), Error>) -> Result<(), Error> {
    result.or_else(|error| if error.code() == code { Ok(()) } else { Err(error) })
}

async fn import_role(client: &Client, role: &Role, io: &mut Io<'_>) -> Result<(), Failure> {
    let name = parse_name("role", &role.name)?;
    if name == MONITORING {
        if !role.permissions.is_empty() {
            io.notice(&format!(
                "warning: the role {name} is built in and has no key permissions; those in the snapshot \
                 were skipped: grant them to another role"
            ));
        }
        return Ok(());
    }
    ignore_code("role_exists", client.role_add(&name).await)?;
    // The root role has all permissions, regardless of its grants.
    let permissions: &[Permission] = if name == ROOT { &[] } else { role.permissions.as_slice() };
    for Permission { kind, key, range_end } in permissions {
        let permission_type = match *kind {
            Permission::READ => PermissionType::Read,
            Permission::WRITE => PermissionType::Write,
            _ => PermissionType::ReadWrite,
        };
        let end = Some(range_end.clone()).filter(|end| end != &b"\0"[..]);
        let keys = match range_end.as_ref() {
            b"" => Range::Key(key.clone()),
            _ => Range::Between { start: Some(key.clone()), end },
        };
        client.role_grant(&name, permission_type, &keys).await?;
    }
    Ok(())
}

async fn import_user(client: &Client, user: &User) -> Result<(), Failure> {
    let name = parse_name("user", &user.name)?;
    let no_password = user.options.is_some_and(|options| options.no_password);
    let added = if no_password {
        client.user_add(&name, None).await
    } else if user.password.is_empty() {
        client.user_add(&name, Some("")).await
    } else {
        client.user_add_with_hash(&name, &user.password).await
    };
    ignore_code("user_exists", added)?;
    for role in &user.roles {
        client.user_grant(&name, role).await?;
    }
    Ok(())
}
