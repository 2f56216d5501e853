//! `user`: users, their passwords and their roles.

use clap::Subcommand;
use kvorum_client::{Client, Grant, Range, Right};
use serde_json::json;

use crate::args::{ClientArgs, Format, help};
use crate::auth::ROOT;
use crate::credential_args::NewPasswordArgs;
use crate::failure::Failure;
use crate::output::Io;
use crate::role::{described, grant_json, keys_described, print_names};

pub(crate) const HELP: &str = help!(
    "  kvorum user add bob
  kvorum user grant bob billing
  kvorum user get bob --detail
  kvorum user passwd bob

A user may do what its roles may; see `kvorum role`. Users count once authentication
is enabled; see `kvorum auth`."
);
const ADD_HELP: &str = help!(
    "  kvorum user add bob
  kvorum user add bob --new-password-file ./password
  openssl rand -hex 16 | tee password | kvorum user add bob --new-password-file -
  kvorum user add gateway --no-password

Without a password a user can log in by a certificate alone."
);
const LIST_HELP: &str = help!("  kvorum user list\n  kvorum user list -o json");
const GET_HELP: &str = help!("  kvorum user get bob\n  kvorum user get bob --detail");
const DELETE_HELP: &str = help!("  kvorum user delete bob");
const PASSWD_HELP: &str = help!(
    "  kvorum user passwd bob
  kvorum user passwd bob --new-password-file ./password"
);
const GRANT_HELP: &str = help!(
    "  kvorum user grant bob billing
  kvorum user grant alice root       makes her an administrator"
);
const REVOKE_HELP: &str = help!("  kvorum user revoke bob billing");

/// The subcommands of `user`.
#[derive(Debug, Subcommand)]
pub enum UserAction {
    /// Add a user, who has no role yet
    #[command(after_help = ADD_HELP)]
    Add {
        /// The new user
        name: String,
        /// Let nobody log in as this user by a password
        #[arg(long, conflicts_with_all = ["new_password", "new_password_file"])]
        no_password: bool,
        #[command(flatten)]
        new_password: NewPasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the names of all users
    #[command(after_help = LIST_HELP)]
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show the roles of a user
    #[command(after_help = GET_HELP)]
    Get {
        /// The user
        name: String,
        /// Show the rights of the roles too
        #[arg(long)]
        detail: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a user
    #[command(after_help = DELETE_HELP)]
    Delete {
        /// The user
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Give a user another password
    #[command(after_help = PASSWD_HELP)]
    Passwd {
        /// The user
        name: String,
        #[command(flatten)]
        new_password: NewPasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Give a user a role
    #[command(after_help = GRANT_HELP)]
    Grant {
        /// The user
        name: String,
        /// The role
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Take a role from a user
    #[command(after_help = REVOKE_HELP)]
    Revoke {
        /// The user
        name: String,
        /// The role
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl UserAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        match self {
            Self::Add { client, .. }
            | Self::List { client }
            | Self::Get { client, .. }
            | Self::Delete { client, .. }
            | Self::Passwd { client, .. }
            | Self::Grant { client, .. }
            | Self::Revoke { client, .. } => client,
        }
    }
}

pub(crate) async fn user(action: UserAction, io: &mut Io<'_>) -> Result<(), Failure> {
    let (user, role) = match &action {
        UserAction::Add { .. } | UserAction::List { .. } => (None, None),
        UserAction::Get { name, .. } | UserAction::Delete { name, .. } | UserAction::Passwd { name, .. } => {
            (Some(name.clone()), None)
        }
        UserAction::Grant { name, role, .. } | UserAction::Revoke { name, role, .. } => {
            (Some(name.clone()), Some(role.clone()))
        }
    };
    carry_out(action, io).await.map_err(|failure| failure.naming(user.as_deref(), role.as_deref()))
}

async fn carry_out(action: UserAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        UserAction::Add { name, no_password, new_password, client } => {
            if name.contains(':') && !no_password {
                let message =
                    "the name of a user with a password has no colon, for the password begins behind one";
                return Err(Failure::usage(message)
                    .hint("users of a certificate, such as spiffe://…, are added with --no-password"));
            }
            let cluster = client.client()?;
            let password = if no_password { None } else { Some(new_password.read(&name, io)?) };
            cluster.user_add(&name, password.as_deref()).await?;
            io.done(&format!("added user {name}"), &json!({ "user": name }))
        }
        UserAction::List { client } => {
            let users = client.client()?.users().await?;
            print_names("users", &users, io)
        }
        UserAction::Get { name, detail, client } => {
            let cluster = client.client()?;
            let roles = cluster.user_roles(&name).await?;
            if detail {
                return print_detail(&cluster, &name, &roles, io).await;
            }
            if io.is_json() {
                return io.json(&json!({ "user": name, "roles": roles }));
            }
            print_names("roles", &roles, io)
        }
        UserAction::Delete { name, client } => {
            client.client()?.user_delete(&name).await?;
            io.done(&format!("the user {name} is deleted"), &json!({ "deleted": name }))
        }
        UserAction::Passwd { name, new_password, client } => {
            let cluster = client.client()?;
            let password = new_password.read(&name, io)?;
            cluster.user_set_password(&name, &password).await?;
            // As with etcd, it stays without one.
            if cluster.auth_can(&name, Right::Read, &Range::All).await.is_ok_and(|user| !user.has_password) {
                let message = format!("{name} was added without a password, and can't log in by one");
                let hint =
                    format!("delete {name} with `kvorum user delete`, and add it again with a password");
                return Err(Failure::failed("no_password", message).hint(hint));
            }
            io.done(&format!("{name} has another password"), &json!({ "user": name }))
        }
        UserAction::Grant { name, role, client } => {
            client.client()?.user_grant(&name, &role).await?;
            let json = json!({ "user": name, "role": role });
            io.done(&format!("{name} has the role {role}"), &json)
        }
        UserAction::Revoke { name, role, client } => {
            client.client()?.user_revoke(&name, &role).await?;
            let json = json!({ "user": name, "revoked": role });
            io.done(&format!("{name} has the role {role} no more"), &json)
        }
    }
}

/// Shows the roles of a user with their rights.
async fn print_detail(
    cluster: &Client,
    name: &str,
    roles: &[String],
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let mut detail = Vec::new();
    for role in roles {
        let rights = if role == ROOT {
            // It may do everything, and need not have been added.
            vec![Grant { right: Right::ReadWrite, keys: Range::All }]
        } else {
            cluster.role_rights(role).await?
        };
        detail.push((role, rights));
    }
    let rights = detail.iter().flat_map(|(role, rights)| rights.iter().map(move |grant| (*role, grant)));
    match io.format {
        Format::Json => {
            let rights: Vec<_> = rights.map(|(role, grant)| grant_json(grant).with("role", role)).collect();
            io.json(&json!({ "user": name, "roles": roles, "permissions": rights }))
        }
        Format::Text => detail.iter().try_for_each(|(role, rights)| {
            io.line(role)?;
            rights.iter().try_for_each(|grant| io.line(&format!("  {}", described(grant))))
        }),
        Format::Table => {
            let rows = rights.map(|(role, grant)| {
                vec![role.clone(), grant.right.name().to_owned(), keys_described(&grant.keys)]
            });
            io.rows(&["ROLE", "PERMISSION", "KEYS"], rows)
        }
    }
}

#[cfg(test)]
mod tests;
