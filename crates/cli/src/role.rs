//! `role`: manages roles and their key permissions.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};
use kvorum_client::{Permission, PermissionType, Range};
use serde_json::json;

use crate::args::{ClientArgs, bytes, help};
use crate::failure::Failure;
use crate::output::{Io, Object, escape};
use crate::prefix::select;

pub(crate) const HELP: &str = help!(
    "  kvorum role add billing
  kvorum role grant billing readwrite invoices/ --prefix
  kvorum role grant billing read config/currency
  kvorum user grant bob billing

A role has permissions on keys, and a user has the permissions of all its roles. The
root role has every permission and does not need to be added."
);
/// The built-in role for monitoring. Every cluster has it, and it has no key permissions.
pub(crate) const MONITORING: &str = "kvorum:monitoring";

const ADD_HELP: &str = help!("  kvorum role add billing");
const LIST_HELP: &str = help!("  kvorum role list\n  kvorum role list -o json");
const GET_HELP: &str = help!("  kvorum role get billing\n  kvorum role get billing -o json");
const DELETE_HELP: &str = help!("  kvorum role delete billing");
const GRANT_HELP: &str = help!(
    "  kvorum role grant billing read config/currency
  kvorum role grant billing readwrite invoices/ --prefix
  kvorum role grant archive write 2024 --range-end 2025
  kvorum role grant backup read --all

Replaces any permission that the role already has on exactly these keys."
);
const REVOKE_HELP: &str = help!(
    "  kvorum role revoke billing config/currency
  kvorum role revoke billing invoices/ --prefix

Specify the keys exactly as they were granted; `kvorum role get` lists them."
);

/// Subcommands of `role`.
#[derive(Debug, Subcommand)]
pub enum RoleAction {
    /// Add a role with no permissions
    #[command(after_help = ADD_HELP)]
    Add {
        /// The new role
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the names of all roles
    #[command(after_help = LIST_HELP)]
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a role's permissions
    #[command(after_help = GET_HELP)]
    Get {
        /// The role
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a role and revoke it from all users
    #[command(after_help = DELETE_HELP)]
    Delete {
        /// The role
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Grant a role a permission on keys
    #[command(after_help = GRANT_HELP)]
    Grant {
        /// The role
        role: String,
        /// The permission type
        #[arg(value_enum)]
        permission: PermissionArg,
        #[command(flatten)]
        keys: KeysArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke a role's permission on keys
    #[command(after_help = REVOKE_HELP)]
    Revoke {
        /// The role
        role: String,
        #[command(flatten)]
        keys: KeysArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// A permission type.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum PermissionArg {
    /// Read the keys.
    Read,
    /// Write the keys.
    Write,
    /// Read and write the keys.
    #[value(name = "readwrite")]
    ReadWrite,
}

impl From<PermissionArg> for PermissionType {
    fn from(arg: PermissionArg) -> Self {
        match arg {
            PermissionArg::Read => Self::Read,
            PermissionArg::Write => Self::Write,
            PermissionArg::ReadWrite => Self::ReadWrite,
        }
    }
}

/// The keys that a permission covers.
#[derive(Debug, Args)]
pub struct KeysArgs {
    /// The key, prefix or start of the range
    #[arg(required_unless_present = "all")]
    key: Option<OsString>,
    /// All keys with the prefix KEY
    #[arg(long, group = "extent")]
    prefix: bool,
    /// All keys from KEY up to END (exclusive)
    #[arg(long, value_name = "END", group = "extent")]
    range_end: Option<OsString>,
    /// All keys greater than or equal to KEY
    #[arg(long, group = "extent")]
    from_key: bool,
    /// All keys
    #[arg(long, group = "extent", conflicts_with = "key")]
    all: bool,
}

impl KeysArgs {
    fn range(self, io: &mut Io<'_>) -> Range {
        let Some(key) = self.key.map(bytes) else { return Range::All };
        if self.from_key {
            Range::Between { start: Some(key), end: None }
        } else if let Some(end) = self.range_end {
            Range::Between { start: Some(key), end: Some(bytes(end)) }
        } else {
            select(key, self.prefix, io)
        }
    }
}

impl RoleAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        match self {
            Self::Add { client, .. }
            | Self::List { client }
            | Self::Get { client, .. }
            | Self::Delete { client, .. }
            | Self::Grant { client, .. }
            | Self::Revoke { client, .. } => client,
        }
    }
}

pub(crate) async fn role(action: RoleAction, io: &mut Io<'_>) -> Result<(), Failure> {
    let name = match &action {
        RoleAction::Add { .. } | RoleAction::List { .. } => None,
        RoleAction::Get { role, .. }
        | RoleAction::Delete { role, .. }
        | RoleAction::Grant { role, .. }
        | RoleAction::Revoke { role, .. } => Some(role.clone()),
    };
    execute(action, io).await.map_err(|failure| failure.with_subject(None, name.as_deref()))
}

async fn execute(action: RoleAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        RoleAction::Add { role, client } => {
            client.client()?.role_add(&role).await?;
            io.done(&format!("added role {role}"), &json!({ "role": role }))
        }
        RoleAction::List { client } => {
            let mut roles = client.client()?.roles().await?;
            // The API omits it, so that etcd's tools see the same list as on etcd.
            roles.push(MONITORING.to_owned());
            roles.sort();
            roles.dedup();
            print_names("roles", &roles, io)
        }
        RoleAction::Get { role, client } => get(&role, &client, io).await,
        RoleAction::Delete { role, client } => {
            client.client()?.role_delete(&role).await?;
            io.done(&format!("deleted role {role}"), &json!({ "deleted": role }))
        }
        RoleAction::Grant { role, permission, keys, client } => {
            let permission = Permission { permission_type: permission.into(), keys: keys.range(io) };
            client.client()?.role_grant(&role, permission.permission_type, &permission.keys).await?;
            let access = permission.permission_type.name();
            let keys = describe_keys(&permission.keys);
            let text = format!("granted {access} permission to role {role}: {keys}");
            io.done(&text, &permission_json(&permission).with("role", &role))
        }
        RoleAction::Revoke { role, keys, client } => {
            let keys = keys.range(io);
            client.client()?.role_revoke(&role, &keys).await?;
            let text = format!("revoked permission from role {role}: {}", describe_keys(&keys));
            io.done(&text, &json!({ "role": role, "revoked": keys_json(&keys) }))
        }
    }
}

async fn get(role: &str, args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let permissions = args.client()?.role_permissions(role).await?;
    let json =
        json!({ "role": role, "permissions": permissions.iter().map(permission_json).collect::<Vec<_>>() });
    let row = |permission: &Permission| {
        vec![permission.permission_type.name().to_owned(), describe_keys(&permission.keys)]
    };
    io.notice_if_empty(permissions.is_empty(), "the role has no permissions");
    io.list(&permissions, &json, describe_permission, &["PERMISSION", "KEYS"], row)
}

/// Prints user or role names, one per line.
pub(crate) fn print_names(kind: &str, names: &[String], io: &mut Io<'_>) -> Result<(), Failure> {
    io.notice_if_empty(names.is_empty(), &format!("no {kind}"));
    // Backslashes are escaped too, as in keys, so that no two names look the same.
    let shown: Vec<_> = names.iter().map(|name| escape(name.as_bytes())).collect();
    io.list(&shown, &json!({ kind: names }), String::clone, &[&kind.to_uppercase()], |name| {
        vec![name.clone()]
    })
}

/// Describes a permission: `readwrite prefix a/`.
pub(crate) fn describe_permission(permission: &Permission) -> String {
    format!("{} {}", permission.permission_type.name(), describe_keys(&permission.keys))
}

pub(crate) fn describe_keys(keys: &Range) -> String {
    match keys {
        Range::All | Range::Between { start: None, end: None } => "all keys".to_owned(),
        Range::Key(key) => format!("key {}", escape(key)),
        Range::Prefix(prefix) => format!("prefix {}", escape(prefix)),
        Range::Between { start, end } => {
            let start = start.as_ref().map(|start| format!("from {}", escape(start)));
            let end = end.as_ref().map(|end| format!("before {}", escape(end)));
            [start, end].into_iter().flatten().collect::<Vec<_>>().join(" ")
        }
    }
}

pub(crate) fn permission_json(permission: &Permission) -> Object {
    keys_json(&permission.keys).with("permission", permission.permission_type.name())
}

/// Returns a key range in the API's JSON format, where an empty prefix means all keys.
fn keys_json(keys: &Range) -> Object {
    let json = Object::default();
    match keys {
        Range::All => json.bytes("prefix", b""),
        Range::Key(key) => json.bytes("key", key),
        Range::Prefix(prefix) => json.bytes("prefix", prefix),
        Range::Between { start, end } => {
            json.some_bytes("start", start.as_ref()).some_bytes("end", end.as_ref())
        }
    }
}

#[cfg(test)]
mod tests;
