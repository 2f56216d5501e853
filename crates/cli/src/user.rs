//! `user`: manages users, their passwords and their roles.

use clap::Subcommand;
use kvorum_client::{Client, ErrorCode, Permission, PermissionType, Range};
use serde_json::json;

use crate::args::{ClientArgs, Format, help};
use crate::auth::ROOT;
use crate::credential_args::NewPasswordArgs;
use crate::failure::Failure;
use crate::output::{Io, Object, last_argument};
use crate::role::{describe_keys, describe_permission, permission_json, print_names};

pub(crate) const HELP: &str = help!(
    "  kvorum user add bob
  kvorum user grant bob billing
  kvorum user get bob --detail
  kvorum user passwd bob

A user has the permissions of its roles; see `kvorum role`. They are enforced once
authentication is enabled; see `kvorum auth`."
);
const ADD_HELP: &str = help!(
    "  kvorum user add bob
  kvorum user add bob --new-password-file ./password
  openssl rand -hex 16 | tee password | kvorum user add bob --new-password-file -
  kvorum user add gateway --no-password

A user without a password can authenticate only with a client certificate."
);
const LIST_HELP: &str = help!("  kvorum user list\n  kvorum user list -o json");
const GET_HELP: &str = help!("  kvorum user get bob\n  kvorum user get bob --detail");
const DELETE_HELP: &str = help!("  kvorum user delete bob");
const PASSWD_HELP: &str = help!(
    "  kvorum user passwd bob
  kvorum user passwd bob --new-password-file ./password
  kvorum user passwd billing --keep-old --new-password-file ./password
  kvorum user passwd billing --drop-old

By default, all previous passwords stop working, and the user's logins and watches end.

To rotate the password of a running program, set the new one with --keep-old, so that both
are valid. Give it to the program, for example in its --password-file. Then run --drop-old,
which ends only the logins made with the old password. Any change of users also invalidates
all JWTs."
);
const GRANT_HELP: &str = help!(
    "  kvorum user grant bob billing
  kvorum user grant alice root       makes her an administrator"
);
const REVOKE_HELP: &str = help!("  kvorum user revoke bob billing");

/// Subcommands of `user`.
#[derive(Debug, Subcommand)]
pub enum UserAction {
    /// Add a user with no roles
    #[command(after_help = ADD_HELP)]
    Add {
        /// The new user
        name: String,
        /// Disable password authentication for this user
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
    /// Show a user's roles, and whether an old password is still valid
    #[command(after_help = GET_HELP)]
    Get {
        /// The user
        name: String,
        /// Also show each role's permissions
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
    /// Change a user's password
    #[command(after_help = PASSWD_HELP)]
    Passwd {
        /// The user
        name: String,
        /// Keep the old password valid until --drop-old
        #[arg(long)]
        keep_old: bool,
        /// Drop the password that --keep-old has kept, and set no new one
        #[arg(long, conflicts_with_all = ["keep_old", "new_password", "new_password_file"])]
        drop_old: bool,
        #[command(flatten)]
        new_password: NewPasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Grant a role to a user
    #[command(after_help = GRANT_HELP)]
    Grant {
        /// The user
        name: String,
        /// The role
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke a role from a user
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
    execute(action, io).await.map_err(|failure| failure.with_subject(user.as_deref(), role.as_deref()))
}

async fn execute(action: UserAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        UserAction::Add { name, no_password, new_password, client } => {
            if name.contains(':') && !no_password {
                let message = "the name of a user with a password cannot contain a colon, which separates the name from the password";
                return Err(Failure::usage(message)
                    .hint("add certificate users, such as spiffe://…, with --no-password"));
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
        UserAction::Get { name, detail, client } => get(&client.client()?, &name, detail, io).await,
        UserAction::Delete { name, client } => {
            client.client()?.user_delete(&name).await?;
            io.done(&format!("deleted user {name}"), &json!({ "deleted": name }))
        }
        UserAction::Passwd { name, drop_old: true, client, .. } => {
            client.client()?.user_drop_old_password(&name).await?;
            let json = json!({ "user": name, "has_old_password": false });
            io.done(&format!("only the current password of {name} is valid now"), &json)
        }
        UserAction::Passwd { name, keep_old, drop_old: false, new_password, client } => {
            let cluster = client.client()?;
            let password = new_password.read(&name, io)?;
            set_password(&cluster, &name, &password, keep_old).await?;
            let suffix = if keep_old { format!("; {}", old_password_note(&name)) } else { String::new() };
            let json = json!({ "user": name, "has_old_password": keep_old });
            io.done(&format!("changed the password of {name}{suffix}"), &json)
        }
        UserAction::Grant { name, role, client } => {
            client.client()?.user_grant(&name, &role).await?;
            let json = json!({ "user": name, "role": role });
            io.done(&format!("granted role {role} to {name}"), &json)
        }
        UserAction::Revoke { name, role, client } => {
            client.client()?.user_revoke(&name, &role).await?;
            let json = json!({ "user": name, "revoked": role });
            io.done(&format!("revoked role {role} from {name}"), &json)
        }
    }
}

/// Changes a user's password, and fails if the user cannot log in with one.
async fn set_password(cluster: &Client, name: &str, password: &str, keep_old: bool) -> Result<(), Failure> {
    if keep_old {
        cluster.user_rotate_password(name, password).await?;
    } else {
        cluster.user_set_password(name, password).await?;
    }

    // As in etcd, a user that was added without a password stays without one.
    let user = cluster.auth_can(name, PermissionType::Read, &Range::All).await;
    if user.is_ok_and(|user| !user.has_password) {
        let message = format!("{name} was added without a password, and cannot log in with one");
        let hint = format!("delete {name} with `kvorum user delete`, and add it again with a password");
        return Err(Failure::failed(ErrorCode::NoPassword, message).hint(hint));
    }
    Ok(())
}

fn old_password_note(name: &str) -> String {
    let word = last_argument(name);
    let arguments =
        if name.starts_with('-') { format!("--drop-old {word}") } else { format!("{word} --drop-old") };
    format!("two passwords are valid; drop the old one with `kvorum user passwd {arguments}`")
}

/// Prints a user's roles, followed by a note while the user has two passwords.
async fn get(cluster: &Client, name: &str, detail: bool, io: &mut Io<'_>) -> Result<(), Failure> {
    let roles = cluster.user_roles(name).await?;
    // etcd's API has no field for it, but a permission check reports it.
    let has_old_password = cluster.auth_can(name, PermissionType::Read, &Range::All).await?.has_old_password;

    let user = Object::new(json!({ "user": name, "roles": roles, "has_old_password": has_old_password }));
    if detail {
        print_detail(cluster, user, &roles, io).await?;
    } else if io.is_json() {
        io.json(&user)?;
    } else {
        print_names("roles", &roles, io)?;
    }

    if has_old_password && !io.is_json() {
        io.line(&old_password_note(name))?;
    }
    Ok(())
}

/// Prints a user's roles with their permissions. In JSON, it adds them to the fields of `user`.
async fn print_detail(
    cluster: &Client,
    user: Object,
    roles: &[String],
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let mut detail = Vec::new();
    for role in roles {
        let permissions = if role == ROOT {
            // The root role has every permission, and may not exist in the auth store.
            vec![Permission { permission_type: PermissionType::ReadWrite, keys: Range::All }]
        } else {
            cluster.role_permissions(role).await?
        };
        detail.push((role, permissions));
    }

    // JSON and tables have one entry per permission, while text groups them by role.
    let permissions = detail
        .iter()
        .flat_map(|(role, permissions)| permissions.iter().map(move |permission| (*role, permission)));
    match io.format {
        Format::Json => {
            let permissions: Vec<_> = permissions
                .map(|(role, permission)| permission_json(permission).with("role", role))
                .collect();
            io.json(&user.with("permissions", permissions))
        }
        Format::Text => {
            for (role, permissions) in &detail {
                io.line(role)?;
                for permission in permissions {
                    io.line(&format!("  {}", describe_permission(permission)))?;
                }
            }
            Ok(())
        }
        Format::Table => {
            let rows = permissions.map(|(role, permission)| {
                vec![
                    role.clone(),
                    permission.permission_type.name().to_owned(),
                    describe_keys(&permission.keys),
                ]
            });
            io.rows(&["ROLE", "PERMISSION", "KEYS"], rows)
        }
    }
}

#[cfg(test)]
mod tests;
