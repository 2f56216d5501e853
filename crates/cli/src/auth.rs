//! `auth`: enables and disables authentication, and checks a user's permissions.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};
use kvorum_client::{Client, PermissionType, Range};
use serde_json::json;

use crate::args::{ClientArgs, bytes, help};
use crate::credential_args::NewPasswordArgs;
use crate::failure::{Exit, Failure};
use crate::output::Io;
use crate::prefix::select;

/// The name of the superuser, who exists while authentication is enabled, and of the role with all
/// permissions.
pub(crate) const ROOT: &str = "root";

pub(crate) const HELP: &str = help!(
    "  kvorum auth enable
  kvorum auth can bob write invoices/7
  kvorum auth disable --token-file DATA/operator-token

Once authentication is enabled, every client needs a user, so create them first: see
`kvorum user` and `kvorum role`. If you are locked out, the file operator-token in a node's
data directory restores access."
);
const ENABLE_HELP: &str = help!(
    "  kvorum auth enable
  kvorum auth enable --new-password-file ./root-password

Sets the password of the superuser root, even if that user already exists, prompting for it if
necessary. If other users have the root role, they are listed for confirmation.
From then on, unauthenticated clients are rejected."
);
const DISABLE_HELP: &str = help!(
    "  kvorum auth disable --user root
  kvorum auth disable --endpoints NODE --token-file DATA/operator-token

All clients then have full access. Users, roles and permissions are kept. An operator token
is only valid on its own node, so pass that node to --endpoints."
);
const STATUS_HELP: &str = help!("  kvorum auth status\n  kvorum auth status -o json");
const CAN_HELP: &str = help!(
    "  kvorum auth can bob write invoices/7
  kvorum auth can bob read invoices/ --prefix

The exit code is 0 if access is allowed, and 4 if not."
);

/// The subcommands of `auth`.
#[derive(Debug, Subcommand)]
pub enum AuthAction {
    /// Enable authentication and create the root user
    #[command(after_help = ENABLE_HELP)]
    Enable {
        #[command(flatten)]
        options: EnableArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Disable authentication, giving all clients full access
    #[command(after_help = DISABLE_HELP)]
    Disable {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show whether authentication is enabled
    #[command(after_help = STATUS_HELP)]
    Status {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Check whether a user may read or write keys, and through which roles
    #[command(after_help = CAN_HELP)]
    Can {
        /// The user
        #[arg(value_name = "USER")]
        name: String,
        /// The permission to check
        #[arg(value_enum)]
        permission: PermissionArg,
        /// The key
        key: OsString,
        /// Check all keys with the prefix KEY
        #[arg(long)]
        prefix: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// The options of `auth enable`.
#[derive(Debug, Args)]
pub struct EnableArgs {
    #[command(flatten)]
    new_password: NewPasswordArgs,
    /// Do not ask for confirmation if other users have the root role
    #[arg(long)]
    yes: bool,
    /// Proceed even if peers authenticate with neither a cluster secret nor certificates
    #[arg(long)]
    allow_unauthenticated_peers: bool,
}

/// A permission on keys.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum PermissionArg {
    /// Read access.
    Read,
    /// Write access.
    Write,
}

impl AuthAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        match self {
            Self::Enable { client, .. }
            | Self::Disable { client }
            | Self::Status { client }
            | Self::Can { client, .. } => client,
        }
    }
}

pub(crate) async fn auth(action: AuthAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        AuthAction::Enable { options, client } => enable(&options, &client, io).await,
        AuthAction::Disable { client } => {
            client.client()?.auth_disable().await?;
            let text = "authentication is disabled: all clients have full access";
            io.done(text, &json!({ "enabled": false }))
        }
        AuthAction::Status { client } => {
            let status = client.client()?.auth_status().await?;
            let text = if status.enabled { "enabled" } else { "disabled" };
            io.done(text, &json!({ "enabled": status.enabled, "revision": status.revision }))
        }
        AuthAction::Can { name, permission, key, prefix, client } => {
            let permission = match permission {
                PermissionArg::Read => PermissionType::Read,
                PermissionArg::Write => PermissionType::Write,
            };
            let keys = select(bytes(key), prefix, io);
            let found = client.client()?.auth_can(&name, permission, &keys).await?;
            let text = match found.roles.as_slice() {
                _ if !found.allowed => "no".to_owned(),
                [] => "yes".to_owned(),
                [role] => format!("yes, through role {role}"),
                roles => format!("yes, through roles {} combined", roles.join(", ")),
            };
            io.done(&text, &json!({ "allowed": found.allowed, "roles": found.roles }))?;
            if found.allowed { Ok(()) } else { Err(Failure::Quiet(Exit::ConditionFailed)) }
        }
    }
}

/// Enables authentication, after setting up a root user who can disable it again.
///
/// Until now any client could create users, so existing users with the `root` role are not trusted. Nothing
/// is changed until all prompts are complete, and the command can be repeated.
async fn enable(options: &EnableArgs, args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client()?;
    if client.auth_status().await?.enabled {
        if options.new_password.is_given() {
            let message = "authentication is already enabled; the password of root was not changed";
            return Err(
                Failure::failed("auth_enabled", message).hint("change it with `kvorum user passwd root`")
            );
        }
        return io.done("authentication is already enabled", &json!({ "enabled": true }));
    }

    // Finish all checks and prompts before the first change.
    if !options.allow_unauthenticated_peers {
        ensure_peers_authenticated(&client).await?;
    }
    let users = client.users().await?;
    let others = other_administrators(&client, &users).await?;
    if !others.is_empty() && !options.yes {
        confirm(&others, io)?;
    }
    let password = options.new_password.read(ROOT, io)?;

    // Whether or not root exists already, it ends up with this password and the root role.
    if !users.iter().any(|user| user == ROOT) {
        client.user_add(ROOT, Some(&password)).await?;
    } else if client.auth_can(ROOT, PermissionType::Read, &Range::All).await?.has_password {
        client.user_set_password(ROOT, &password).await?;
    } else {
        // A user created without a password cannot be given one.
        client.user_delete(ROOT).await?;
        client.user_add(ROOT, Some(&password)).await?;
    }
    client.user_grant(ROOT, ROOT).await?;

    // Any client could grant the root role until authentication is enabled, so check again afterwards.
    client.auth_enable().await?;
    recheck_administrators(&args.client_for_user(ROOT, &password)?, &others).await?;

    let administrators: Vec<_> = [ROOT.to_owned()].into_iter().chain(others).collect();
    let text = format!(
        "authentication is enabled: all clients must log in from now on. Users with the root role: {}.
Continue as root:

  kvorum login --user root
  kvorum role add NAME; kvorum role grant NAME readwrite PREFIX --prefix
  kvorum user add NAME; kvorum user grant NAME ROLE",
        quote_names(&administrators)
    );
    io.done_lines(&text, &json!({ "enabled": true, "administrators": administrators }))
}

/// Fails if an unauthenticated client could impersonate a peer, and thereby any user. Unreachable members
/// need no check: they cannot rejoin without the authentication that the others require.
async fn ensure_peers_authenticated(client: &Client) -> Result<(), Failure> {
    let statuses = client.members().await?.members.into_iter().filter_map(|member| member.status);
    let unsecured: Vec<_> =
        statuses.filter(|node| !node.peers_authenticated).map(|node| node.node_id).collect();
    if unsecured.is_empty() {
        return Ok(());
    }
    let message = format!(
        "nodes {unsecured:?} do not authenticate their peers, so any client could pose as one and read all data; nothing was changed"
    );
    Err(Failure::failed("peer_auth_disabled", message).hint(
        "start all nodes with the same --cluster-secret-file, or with --peer-trusted-ca-file, and finish \
         any rollout of them; or add --allow-unauthenticated-peers if only trusted hosts can reach the \
         nodes",
    ))
}

/// Returns those `users`, other than `root`, who have the `root` role.
async fn other_administrators(client: &Client, users: &[String]) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    for user in users.iter().filter(|user| *user != ROOT) {
        if client.user_roles(user).await?.iter().any(|role| role == ROOT) {
            found.push(user.clone());
        }
    }
    Ok(found)
}

/// Formats names quoted and escaped, so that untrusted names cannot inject terminal control sequences.
fn quote_names(names: &[String]) -> String {
    names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}

/// Prompts whether `others` should keep the `root` role.
fn confirm(others: &[String], io: &mut Io<'_>) -> Result<(), Failure> {
    let message =
        format!("besides root, these users have the root role and full access: {}", quote_names(others));
    let exit = match io.terminal.confirm(&format!("{message}. Do you trust them all? [y/N] "))? {
        Some(true) => return Ok(()),
        Some(false) => Exit::Failed,
        None => Exit::Usage,
    };
    Err(Failure::new(exit, "other_administrators", format!("nothing was changed; {message}"))
        .hint("remove unknown users with `kvorum user delete NAME`, or add --yes if you trust them all"))
}

/// Checks that no other client changed root's password or took the `root` role before authentication was
/// enabled.
async fn recheck_administrators(root: &Client, known: &[String]) -> Result<(), Failure> {
    let unverified = |failure: Failure| {
        failure
            .with_context("authentication is enabled, but root could not list the users")
            .hint("check `kvorum user list` and reset root's password, with --token-file DATA/operator-token")
    };
    let users = root.users().await.map_err(|error| unverified(error.into()))?;
    let mut new = other_administrators(root, &users).await.map_err(unverified)?;
    new.retain(|user| !known.contains(user));
    if new.is_empty() {
        return Ok(());
    }
    let message = format!(
        "authentication is enabled, but these users were granted the root role in the meantime: {}",
        quote_names(&new)
    );
    Err(Failure::failed("other_administrators", message)
        .hint("remove unknown users immediately with `kvorum user delete NAME --user root`"))
}

#[cfg(test)]
mod tests;
