//! `role`: roles and their rights to keys.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};
use kvorum_client::{Grant, Range, Right};
use serde_json::json;

use crate::args::{ClientArgs, bytes, help};
use crate::failure::Failure;
use crate::output::{Io, Object, escape};

pub(crate) const HELP: &str = help!(
    "  kvorum role add billing
  kvorum role grant billing readwrite invoices/ --prefix
  kvorum role grant billing read config/currency
  kvorum user grant bob billing

A role has rights to keys, and a user all rights of its roles. The role root, which
need not be added, may do everything."
);
const ADD_HELP: &str = help!("  kvorum role add billing");
const LIST_HELP: &str = help!("  kvorum role list\n  kvorum role list -o json");
const GET_HELP: &str = help!("  kvorum role get billing\n  kvorum role get billing -o json");
const DELETE_HELP: &str = help!("  kvorum role delete billing");
const GRANT_HELP: &str = help!(
    "  kvorum role grant billing read config/currency
  kvorum role grant billing readwrite invoices/ --prefix
  kvorum role grant archive write 2024 --range-end 2025
  kvorum role grant backup read --all

It takes the place of the right that the role has to exactly these keys."
);
const REVOKE_HELP: &str = help!(
    "  kvorum role revoke billing config/currency
  kvorum role revoke billing invoices/ --prefix

Name the keys as the role was granted them; `kvorum role get` shows that."
);

/// The subcommands of `role`.
#[derive(Debug, Subcommand)]
pub enum RoleAction {
    /// Add a role, which has no rights yet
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
    /// Show the rights of a role
    #[command(after_help = GET_HELP)]
    Get {
        /// The role
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a role, and take it from all who have it
    #[command(after_help = DELETE_HELP)]
    Delete {
        /// The role
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Give a role a right to keys
    #[command(after_help = GRANT_HELP)]
    Grant {
        /// The role
        role: String,
        /// The right
        #[arg(value_enum)]
        permission: RightArg,
        #[command(flatten)]
        keys: KeysArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Take a right to keys from a role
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

/// A right to keys.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum RightArg {
    /// To read them.
    Read,
    /// To write them.
    Write,
    /// Both.
    #[value(name = "readwrite")]
    ReadWrite,
}

impl From<RightArg> for Right {
    fn from(arg: RightArg) -> Self {
        match arg {
            RightArg::Read => Self::Read,
            RightArg::Write => Self::Write,
            RightArg::ReadWrite => Self::ReadWrite,
        }
    }
}

/// The keys of a right.
#[derive(Debug, Args)]
pub struct KeysArgs {
    /// The key, or the beginning of several
    #[arg(required_unless_present = "all")]
    key: Option<OsString>,
    /// All keys that begin with KEY
    #[arg(long, group = "extent")]
    prefix: bool,
    /// All keys from KEY up to this one, which is left out
    #[arg(long, value_name = "END", group = "extent")]
    range_end: Option<OsString>,
    /// All keys from KEY on
    #[arg(long, group = "extent")]
    from_key: bool,
    /// All keys
    #[arg(long, group = "extent", conflicts_with = "key")]
    all: bool,
}

impl KeysArgs {
    fn range(self) -> Range {
        let Some(key) = self.key.map(bytes) else { return Range::All };
        if self.prefix {
            Range::Prefix(key)
        } else if self.from_key {
            Range::Between { start: Some(key), end: None }
        } else if let Some(end) = self.range_end {
            Range::Between { start: Some(key), end: Some(bytes(end)) }
        } else {
            Range::Key(key)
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
    carry_out(action, io).await.map_err(|failure| failure.naming(None, name.as_deref()))
}

async fn carry_out(action: RoleAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        RoleAction::Add { role, client } => {
            client.client()?.role_add(&role).await?;
            io.done(&format!("added role {role}"), &json!({ "role": role }))
        }
        RoleAction::List { client } => {
            let roles = client.client()?.roles().await?;
            print_names("roles", &roles, io)
        }
        RoleAction::Get { role, client } => get(&role, &client, io).await,
        RoleAction::Delete { role, client } => {
            client.client()?.role_delete(&role).await?;
            io.done(&format!("the role {role} is deleted"), &json!({ "deleted": role }))
        }
        RoleAction::Grant { role, permission, keys, client } => {
            let grant = Grant { right: permission.into(), keys: keys.range() };
            client.client()?.role_grant(&role, grant.right, &grant.keys).await?;
            io.done(&format!("{role} may {}", described(&grant)), &grant_json(&grant).with("role", &role))
        }
        RoleAction::Revoke { role, keys, client } => {
            let keys = keys.range();
            client.client()?.role_revoke(&role, &keys).await?;
            let text = format!("{role} has no right to {} any more", keys_described(&keys));
            io.done(&text, &json!({ "role": role, "revoked": keys_json(&keys) }))
        }
    }
}

async fn get(role: &str, args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let rights = args.client()?.role_rights(role).await?;
    let json = json!({ "role": role, "permissions": rights.iter().map(grant_json).collect::<Vec<_>>() });
    let row = |grant: &Grant| vec![grant.right.name().to_owned(), keys_described(&grant.keys)];
    io.note_if_empty(rights.is_empty(), "the role has no rights");
    io.list(&rights, &json, described, &["PERMISSION", "KEYS"], row)
}

/// Prints the names of users or roles, one a line.
pub(crate) fn print_names(what: &str, names: &[String], io: &mut Io<'_>) -> Result<(), Failure> {
    io.note_if_empty(names.is_empty(), &format!("no {what}"));
    io.list(names, &json!({ what: names }), String::clone, &[&what.to_uppercase()], |name| vec![name.clone()])
}

/// A right in words: `readwrite prefix a/`.
pub(crate) fn described(grant: &Grant) -> String {
    format!("{} {}", grant.right.name(), keys_described(&grant.keys))
}

pub(crate) fn keys_described(keys: &Range) -> String {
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

pub(crate) fn grant_json(grant: &Grant) -> Object {
    keys_json(&grant.keys).with("permission", grant.right.name())
}

/// Keys in the names of the API; all of them are those with an empty prefix.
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
