//! Imports the users, roles, alarms and authentication setting of an etcd snapshot.
//!
//! They follow the keys, in an order in which each step is still permitted: roles, users, alarms, and finally
//! enabling authentication. If the cluster has users or roles that the snapshot lacks, none are imported,
//! because that would mix unrelated permissions. For the same reason, a user or role that exists in both is
//! left unchanged. The summary names everything that was not imported (I16).

use std::str;

use bytes::Bytes;
use kvorum_client::{Client, Error, ErrorCode, PermissionType, Range};
use kvorum_etcd_snapshot::{Alarm, Auth, Permission, Reader, Role, User};
use serde::Serialize;

use crate::etcd_permissions::effective;
use crate::failure::Failure;
use crate::output::{Io, pluralize};
use crate::role::MONITORING;

const ROOT: &str = "root";

/// A summary of what was imported.
#[derive(Debug, Default, Serialize)]
pub(super) struct AuthSummary {
    users: usize,
    roles: usize,
    alarms: usize,
    auth_enabled: bool,
    /// The snapshot's users and roles that were not imported.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unchanged_users: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unchanged_roles: Vec<String>,
}

impl AuthSummary {
    /// Formats the summary as text.
    pub(super) fn summary(&self) -> String {
        let Self { users, roles, alarms, auth_enabled, .. } = self;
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
    let auth = reader.auth().map_err(read_error)?;
    let alarms = reader.alarms().map_err(read_error)?;
    let has_auth = !auth.users.is_empty() || !auth.roles.is_empty();
    if !has_auth && alarms.is_empty() {
        return Ok(None);
    }

    // A cluster that has other users or roles keeps its own, and its authentication setting too.
    let mut summary = AuthSummary::default();
    let mut enables_auth = auth.enabled;
    if has_auth {
        if let Some(other) = unrelated_name(client, &auth).await? {
            skip_all(&auth, &other, &mut summary, io)?;
            enables_auth = false;
        } else {
            import_users_and_roles(client, &auth, &mut summary, io).await?;
        }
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

    // This comes last, because later requests would need a login.
    if enables_auth {
        client.auth_enable().await?;
        summary.auth_enabled = true;
    }
    Ok(Some(summary))
}

/// Returns a user or role of the cluster that is not in `auth`, if there is one.
async fn unrelated_name(client: &Client, auth: &Auth) -> Result<Option<String>, Failure> {
    let users = client.users().await?;
    let roles = client.roles().await?;
    let other_user = users.iter().find(|name| auth.users.iter().all(|user| user.name != name.as_bytes()));
    let other_role = roles.iter().find(|name| auth.roles.iter().all(|role| role.name != name.as_bytes()));
    Ok(other_user.or(other_role).cloned())
}

/// Reports that nothing in `auth` is imported, because the cluster has the user or role `other`.
fn skip_all(auth: &Auth, other: &str, summary: &mut AuthSummary, io: &mut Io<'_>) -> Result<(), Failure> {
    for user in &auth.users {
        summary.unchanged_users.push(parse_name("user", &user.name)?);
    }
    for role in &auth.roles {
        summary.unchanged_roles.push(parse_name("role", &role.name)?);
    }

    io.notice(&format!(
        "warning: users ({}) and roles ({}) were not imported: the cluster has {other}, which is not in the \
         snapshot; import into a cluster without users to restore them",
        list(&summary.unchanged_users),
        list(&summary.unchanged_roles)
    ));
    if auth.enabled {
        io.notice("warning: authentication is enabled in the snapshot, but this import does not enable it");
    }
    Ok(())
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

/// Imports the users and roles that the cluster lacks, and reports the others.
async fn import_users_and_roles(
    client: &Client,
    auth: &Auth,
    summary: &mut AuthSummary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    // Roles come first, because users are granted them.
    for role in &auth.roles {
        let name = parse_name("role", &role.name)?;
        match import_role(client, &name, role, io).await {
            Ok(()) => summary.roles += 1,
            Err(error) if error.code() == ErrorCode::RoleExists => {
                io.notice(&format!(
                    "warning: the role {name} already exists, and was left unchanged; to get the snapshot's \
                     permissions, delete it and import again"
                ));
                summary.unchanged_roles.push(name);
            }
            Err(error) => return Err(interrupted(error, "role", &name)),
        }
    }

    for user in &auth.users {
        let name = parse_name("user", &user.name)?;
        match import_user(client, &name, user).await {
            Ok(()) => summary.users += 1,
            Err(error) if error.code() == ErrorCode::UserExists => {
                io.notice(&format!(
                    "warning: the user {name} already exists, and was left unchanged; it did not get the \
                     snapshot's password and roles ({})",
                    list(&user.roles)
                ));
                summary.unchanged_users.push(name);
            }
            Err(error) => return Err(interrupted(error, "user", &name)),
        }
    }
    Ok(())
}

/// Returns the failure for a user or role that may be half imported, which another import would not complete.
fn interrupted(error: Error, what: &str, name: &str) -> Failure {
    Failure::from(error)
        .with_context(&format!("all keys are imported, but the {what} {name} may be incomplete"))
        .hint(format!("run `kvorum {what} delete {name}`, and then the whole import again"))
}

fn parse_name(what: &str, name: &Bytes) -> Result<String, Failure> {
    let unreadable = || Failure::failed("input", format!("the {what} name {name:?} is not valid UTF-8"));
    str::from_utf8(name).map(str::to_owned).map_err(|_| unreadable())
}

async fn import_role(client: &Client, name: &str, role: &Role, io: &mut Io<'_>) -> Result<(), Error> {
    if name == MONITORING {
        if !role.permissions.is_empty() {
            io.notice(&format!(
                "warning: the role {name} is built in and has no key permissions; those in the snapshot \
                 were skipped: grant them to another role"
            ));
        }
        return Ok(());
    }
    client.role_add(name).await?;

    // The root role has all permissions, regardless of its grants.
    if name == ROOT {
        return Ok(());
    }
    let (permissions, invalid) = effective(role.permissions.iter().cloned());
    if invalid > 0 {
        let count = pluralize(invalid as u64, "invalid permission");
        io.notice(&format!("warning: skipped {count} of the role {name}"));
    }

    for ((key, range_end), kind) in permissions {
        let permission_type = match kind {
            Permission::READ => PermissionType::Read,
            Permission::WRITE => PermissionType::Write,
            _ => PermissionType::ReadWrite,
        };
        // In etcd, an empty range end means a single key, and a zero byte means that the range has no end.
        let keys = match range_end.as_ref() {
            b"" => Range::Key(key),
            b"\0" => Range::Between { start: Some(key), end: None },
            _ => Range::Between { start: Some(key), end: Some(range_end) },
        };
        client.role_grant(name, permission_type, &keys).await?;
    }
    Ok(())
}

async fn import_user(client: &Client, name: &str, user: &User) -> Result<(), Error> {
    let no_password = user.options.is_some_and(|options| options.no_password);
    if no_password {
        client.user_add(name, None).await?;
    } else if user.password.is_empty() {
        client.user_add(name, Some("")).await?;
    } else {
        client.user_add_with_hash(name, &user.password).await?;
    }

    for role in &user.roles {
        client.user_grant(name, role).await?;
    }
    Ok(())
}
