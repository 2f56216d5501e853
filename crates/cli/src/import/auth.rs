//! Imports the users, roles, alarms and authentication setting of an etcd snapshot.
//!
//! The plan (`auth_plan.rs`) says whether users and roles precede or follow the keys. Alarms always come last,
//! because they reject writes. A user or role that exists in both the cluster and the snapshot is left unchanged.
//! Everything that was not imported is named (I14).

use std::str;

use bytes::Bytes;
use kvorum_client::{Client, Error, ErrorCode, PermissionType, Range};
use kvorum_etcd_snapshot::{Alarm, Auth, Permission, Role, User};
use serde::Serialize;

use super::auth_plan::{AuthPlan, unrelated_name};
use super::temporary_user::{delete_leftovers, is_temporary};
use crate::auth::ROOT;
use crate::etcd_permissions::effective;
use crate::failure::Failure;
use crate::output::{Io, last_argument, pluralize};
use crate::role::MONITORING;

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

/// Imports the users and roles, and enables authentication. `client` must be an administrator's, so that it still
/// works afterwards.
pub(super) async fn protect(client: &Client, auth: &Auth, io: &mut Io<'_>) -> Result<AuthSummary, Failure> {
    let mut summary = AuthSummary::default();
    import_users_and_roles(client, auth, &mut summary, io).await?;
    client.auth_enable().await?;
    summary.auth_enabled = true;

    // Until now, other clients could add users too.
    if let Some(other) = unrelated_name(client, auth).await? {
        let message =
            format!("authentication is enabled, but the user or role {other:?} was added meanwhile");
        return Err(Failure::failed("other_administrators", message)
            .hint("delete it unless you trust it, and import again with --user root"));
    }

    if !io.is_json() {
        io.notice(
            "enabled authentication before the first key; if the import stops, rerun it with --user root",
        );
    }
    if client.status().await.is_ok_and(|node| !node.peers_authenticated) {
        io.notice(
            "warning: the nodes do not authenticate their peers; start them all with the same \
             --cluster-secret-file, or with --peer-trusted-ca-file",
        );
    }
    Ok(summary)
}

/// Imports what follows the keys, and adds it to `summary`. Returns `None` if there is nothing to summarize.
pub(super) async fn finish(
    client: &Client,
    plan: &AuthPlan,
    auth: &Auth,
    alarms: &[Alarm],
    mut summary: AuthSummary,
    io: &mut Io<'_>,
) -> Result<Option<AuthSummary>, Failure> {
    match plan {
        AuthPlan::KeysOnly { exposes_keys } => {
            report_keys_only(auth, alarms, *exposes_keys, io);
            return Ok(None);
        }
        AuthPlan::Nothing if alarms.is_empty() => return Ok(None),
        AuthPlan::Nothing | AuthPlan::BeforeKeys => {}
        AuthPlan::KeepOwn { other } => {
            delete_leftovers(client).await?;
            skip_all(auth, other, &mut summary, io)?;
        }
        AuthPlan::AfterKeys => {
            delete_leftovers(client).await?;
            import_users_and_roles(client, auth, &mut summary, io)
                .await
                .map_err(|failure| failure.with_context("all keys are imported"))?;
            // With this plan, the cluster has authentication enabled if the snapshot has.
            summary.auth_enabled = auth.enabled;
        }
    }

    for alarm in alarms {
        let kind = if alarm.kind == Alarm::CORRUPT { "CORRUPT" } else { "NOSPACE" };
        client.raise(kind, alarm.member_id).await?;
        io.notice(&format!(
            "warning: the alarm {kind} was raised when the snapshot was taken, and is now raised here \
             too; `kvorum alarm disarm` clears it"
        ));
    }
    summary.alarms = alarms.len();
    Ok(Some(summary))
}

/// Reports what `--keys-only` has left out.
fn report_keys_only(auth: &Auth, alarms: &[Alarm], exposes_keys: bool, io: &mut Io<'_>) {
    if !auth.users.is_empty() || !auth.roles.is_empty() || !alarms.is_empty() {
        io.notice(&format!(
            "skipped {}, {} and {}",
            pluralize(auth.users.len() as u64, "user"),
            pluralize(auth.roles.len() as u64, "role"),
            pluralize(alarms.len() as u64, "alarm")
        ));
    }
    if exposes_keys {
        io.notice(
            "warning: authentication is enabled in the snapshot but not here, so any client can read its keys; \
             `kvorum auth enable` protects them",
        );
    }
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
        // A snapshot of Kvorum may have been saved during an import.
        if is_temporary(&name) {
            continue;
        }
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
        .with_context(&format!("the {what} {name} may be incomplete"))
        .hint(format!("run `kvorum {what} delete {}`, and then the whole import again", last_argument(name)))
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
