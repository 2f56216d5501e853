//! Users, roles, alarms and whether authentication is enabled, out of a snapshot of etcd.
//!
//! They come after the keys, in an order in which an import that stops can be begun anew, and in
//! which each step is still allowed: roles, users, alarms, and last of all authentication. Of a
//! cluster that has users or roles of its own nothing is changed: rights of strangers would be mixed.

use std::str;

use bytes::Bytes;
use kvorum_client::{Client, Error, Range, Right};
use kvorum_etcd_snapshot::{Alarm, Auth, Permission, Reader, Role, User};
use serde::Serialize;

use crate::failure::Failure;
use crate::output::Io;

/// The role that may look at the whole. Every cluster has it, and in a snapshot it has no rights.
const MONITORING: &str = "kvorum:monitoring";
const ROOT: &str = "root";

/// The things that were carried over.
#[derive(Debug, Default, Serialize)]
pub(super) struct Carried {
    users: usize,
    roles: usize,
    alarms: usize,
    auth_enabled: bool,
}

impl Carried {
    /// A line for people.
    pub(super) fn summary(&self) -> String {
        let Self { users, roles, alarms, auth_enabled } = self;
        let enabled = if *auth_enabled { "; clients have to say who they are now" } else { "" };
        format!("carried over {users} users, {roles} roles and {alarms} alarms{enabled}")
    }
}

/// Carries over what `reader` has; `None` if that is nothing.
pub(super) async fn carry(
    client: &Client,
    reader: &Reader,
    io: &mut Io<'_>,
) -> Result<Option<Carried>, Failure> {
    let damaged = |error| Failure::failed("input", format!("cannot read users and alarms: {error}"));
    let (auth, alarms) = (reader.auth().map_err(damaged)?, reader.alarms().map_err(damaged)?);
    let has_access = !auth.users.is_empty() || !auth.roles.is_empty();
    if !has_access && alarms.is_empty() {
        return Ok(None);
    }
    let mut carried = Carried::default();
    let access = if has_access { own(client, auth, io).await? } else { None };
    if let Some(Auth { users, roles, .. }) = &access {
        for role in roles {
            carry_role(client, role, io).await?;
        }
        for user in users {
            carry_user(client, user).await?;
        }
        (carried.users, carried.roles) = (users.len(), roles.len());
    }
    for alarm in &alarms {
        let kind = if alarm.kind == Alarm::CORRUPT { "CORRUPT" } else { "NOSPACE" };
        client.raise(kind, alarm.member_id).await?;
        io.note(&format!(
            "warning: the alarm {kind} was raised when the snapshot was made, and is raised here \
             too; `kvorum alarm disarm` ends it"
        ));
    }
    carried.alarms = alarms.len();
    if access.is_some_and(|auth| auth.enabled) {
        client.auth_enable().await?;
        carried.auth_enabled = true;
    }
    Ok(Some(carried))
}

/// The users and roles, unless the cluster has others.
async fn own(client: &Client, auth: Auth, io: &mut Io<'_>) -> Result<Option<Auth>, Failure> {
    let (users, roles) = (client.users().await?, client.roles().await?);
    let other_user = users.iter().find(|name| auth.users.iter().all(|user| user.name != name.as_bytes()));
    let other_role = roles.iter().find(|name| auth.roles.iter().all(|role| role.name != name.as_bytes()));
    let Some(other) = other_user.or(other_role) else { return Ok(Some(auth)) };
    io.note(&format!(
        "warning: users and roles are not carried over: the cluster has {other}, which the snapshot \
         has not; import into a cluster without users to restore them"
    ));
    Ok(None)
}

fn name_of(what: &str, name: &Bytes) -> Result<String, Failure> {
    let unreadable = || Failure::failed("input", format!("the name of the {what} {name:?} is no text"));
    str::from_utf8(name).map(str::to_owned).map_err(|_| unreadable())
}

/// Passes over a refusal because of what an earlier import has done.
fn unless(already: &str, done: Result<(), Error>) -> Result<(), Error> {
    done.or_else(|error| if error.code() == already { Ok(()) } else { Err(error) })
}

async fn carry_role(client: &Client, role: &Role, io: &mut Io<'_>) -> Result<(), Failure> {
    let name = name_of("role", &role.name)?;
    if name == MONITORING {
        if !role.permissions.is_empty() {
            io.note(&format!(
                "warning: the role {name} is built in and has no rights to keys; \
                 those of the snapshot are left out: give them to another role"
            ));
        }
        return Ok(());
    }
    unless("role_exists", client.role_add(&name).await)?;
    // That role may do everything, whatever it is given besides.
    let permissions: &[Permission] = if name == ROOT { &[] } else { role.permissions.as_slice() };
    for Permission { kind, key, range_end } in permissions {
        let right = match *kind {
            Permission::READ => Right::Read,
            Permission::WRITE => Right::Write,
            _ => Right::ReadWrite,
        };
        let end = Some(range_end.clone()).filter(|end| end != &b"\0"[..]);
        let keys = match range_end.as_ref() {
            b"" => Range::Key(key.clone()),
            _ => Range::Between { start: Some(key.clone()), end },
        };
        client.role_grant(&name, right, &keys).await?;
    }
    Ok(())
}

async fn carry_user(client: &Client, user: &User) -> Result<(), Failure> {
    let name = name_of("user", &user.name)?;
    let no_password = user.options.is_some_and(|options| options.no_password);
    let added = if no_password {
        client.user_add(&name, None).await
    } else if user.password.is_empty() {
        client.user_add(&name, Some("")).await
    } else {
        client.user_add_with_hash(&name, &user.password).await
    };
    unless("user_exists", added)?;
    for role in &user.roles {
        client.user_grant(&name, role).await?;
    }
    Ok(())
}
