//! `auth`: whether authentication is enabled, and what a user may do.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};
use kvorum_client::{Client, Range, Right};
use serde_json::json;

use crate::args::{ClientArgs, bytes, help};
use crate::credential_args::NewPasswordArgs;
use crate::failure::{Exit, Failure};
use crate::output::Io;

/// The user who is there as long as authentication is enabled, and the role that may do everything.
pub(crate) const ROOT: &str = "root";

pub(crate) const HELP: &str = help!(
    "  kvorum auth enable
  kvorum auth can bob write invoices/7
  kvorum auth disable --token-file DATA/operator-token

Once authentication is enabled, every caller needs a user: see `kvorum user` and
`kvorum role`, and give programs theirs before. If nobody can log in any more, the file
operator-token in a node's data folder is the way back in."
);
const ENABLE_HELP: &str = help!(
    "  kvorum auth enable
  kvorum auth enable --new-password-file ./root-password

The user root, who may do everything, gets the password that is given or asked for, also
if it was there before. If other users have the role root, they are shown and you are asked.
Programs without a user are refused from then on."
);
const DISABLE_HELP: &str = help!(
    "  kvorum auth disable --user root
  kvorum auth disable --endpoints NODE --token-file DATA/operator-token

Everybody may do everything then. Users, roles and rights stay as they are. The token of an
operator is good at its own node alone, so name that one."
);
const STATUS_HELP: &str = help!("  kvorum auth status\n  kvorum auth status -o json");
const CAN_HELP: &str = help!(
    "  kvorum auth can bob write invoices/7
  kvorum auth can bob read invoices/ --prefix

The exit code is 0 if the user may, and 4 if not."
);

/// The subcommands of `auth`.
#[derive(Debug, Subcommand)]
pub enum AuthAction {
    /// Ask every caller who it is, and make the first administrator
    #[command(after_help = ENABLE_HELP)]
    Enable {
        #[command(flatten)]
        options: EnableArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Let everybody do everything again
    #[command(after_help = DISABLE_HELP)]
    Disable {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Tell whether authentication is enabled
    #[command(after_help = STATUS_HELP)]
    Status {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Tell whether a user may read or write keys, and by which role
    #[command(after_help = CAN_HELP)]
    Can {
        /// The user
        #[arg(value_name = "USER")]
        name: String,
        /// The right that is asked about
        #[arg(value_enum)]
        permission: RightArg,
        /// The key
        key: OsString,
        /// All keys that begin with KEY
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
    /// Do not ask whether other users with the role root are to keep it
    #[arg(long)]
    yes: bool,
    /// Go on although nodes have neither a cluster secret nor certificates to know each other by
    #[arg(long)]
    allow_unauthenticated_peers: bool,
}

/// Half of what may be done with keys.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum RightArg {
    /// To read them.
    Read,
    /// To write them.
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
            let text = "authentication is disabled: everybody may do everything";
            io.done(text, &json!({ "enabled": false }))
        }
        AuthAction::Status { client } => {
            let status = client.client()?.auth_status().await?;
            let text = if status.enabled { "enabled" } else { "disabled" };
            io.done(text, &json!({ "enabled": status.enabled, "revision": status.revision }))
        }
        AuthAction::Can { name, permission, key, prefix, client } => {
            let permission = match permission {
                RightArg::Read => Right::Read,
                RightArg::Write => Right::Write,
            };
            let keys = if prefix { Range::Prefix(bytes(key)) } else { Range::Key(bytes(key)) };
            let found = client.client()?.auth_can(&name, permission, &keys).await?;
            let text = match found.roles.as_slice() {
                _ if !found.allowed => "no".to_owned(),
                [] => "yes".to_owned(),
                [role] => format!("yes, by the role {role}"),
                roles => format!("yes, by the roles {} together", roles.join(", ")),
            };
            io.done(&text, &json!({ "allowed": found.allowed, "roles": found.roles }))?;
            if found.allowed { Ok(()) } else { Err(Failure::Quiet(Exit::ConditionFailed)) }
        }
    }
}

/// Enables authentication when there is somebody who can disable it again.
///
/// Anybody may have made users until now, so none of those with the role `root` is taken on trust. Nothing is
/// changed before all questions are answered, and the command can be repeated.
async fn enable(options: &EnableArgs, args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client()?;
    if client.auth_status().await?.enabled {
        if options.new_password.is_given() {
            let message = "authentication is enabled already, and the password of root stays as it is";
            return Err(Failure::failed("auth_enabled", message)
                .hint("set another one with `kvorum user passwd root`"));
        }
        return io.done("authentication is enabled already", &json!({ "enabled": true }));
    }
    if !options.allow_unauthenticated_peers {
        refuse_unproven_members(&client).await?;
    }
    let users = client.users().await?;
    let others = other_administrators(&client, &users).await?;
    if !others.is_empty() && !options.yes {
        confirm(&others, io)?;
    }
    let password = options.new_password.read(ROOT, io)?;
    if !users.iter().any(|user| user == ROOT) {
        client.user_add(ROOT, Some(&password)).await?;
    } else if client.auth_can(ROOT, Right::Read, &Range::All).await?.has_password {
        client.user_set_password(ROOT, &password).await?;
    } else {
        // A user who was added without a password never gets one.
        client.user_delete(ROOT).await?;
        client.user_add(ROOT, Some(&password)).await?;
    }
    client.user_grant(ROOT, ROOT).await?;
    client.auth_enable().await?;
    look_again(&args.client_of(ROOT, &password)?, &others).await?;
    let administrators: Vec<_> = [ROOT.to_owned()].into_iter().chain(others).collect();
    let text = format!(
        "authentication is enabled: everybody has to log in from now on. Users with the role root: {}.
Continue as root:

  kvorum login --user root
  kvorum role add NAME; kvorum role grant NAME readwrite PREFIX --prefix
  kvorum user add NAME; kvorum user grant NAME ROLE",
        listed(&administrators)
    );
    io.done(&text, &json!({ "enabled": true, "administrators": administrators }))
}

/// Refuses a cluster in which a stranger could pass for a member, and so for any user. A member that does not
/// answer needs no look: it can't come back without the proof that the others demand.
async fn refuse_unproven_members(client: &Client) -> Result<(), Failure> {
    let statuses = client.members().await?.members.into_iter().filter_map(|member| member.status);
    let open: Vec<_> = statuses.filter(|node| !node.peers_authenticated).map(|node| node.node_id).collect();
    if open.is_empty() {
        return Ok(());
    }
    let message = format!(
        "nodes {open:?} can't tell members from strangers, who could get all data that way; nothing was changed"
    );
    Err(Failure::failed("unauthenticated_peers", message).hint(
        "start all nodes with the same --cluster-secret-file, or with --peer-trusted-ca-file, and end any \
         change-over to them; or add --allow-unauthenticated-peers if no stranger reaches them",
    ))
}

/// Those of `users` who have the role `root`, but for the user `root`.
async fn other_administrators(client: &Client, users: &[String]) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    for user in users.iter().filter(|user| *user != ROOT) {
        if client.user_roles(user).await?.iter().any(|role| role == ROOT) {
            found.push(user.clone());
        }
    }
    Ok(found)
}

/// Names in quotes, in which no character that a stranger has chosen can steer the terminal.
fn listed(names: &[String]) -> String {
    names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}

/// Asks whether `others` are to keep the role `root`.
fn confirm(others: &[String], io: &mut Io<'_>) -> Result<(), Failure> {
    let told =
        format!("besides root, these users have the role root and may do everything: {}", listed(others));
    let exit = match io.terminal.confirm(&format!("{told}\nAre they all yours? [y/N] "))? {
        Some(true) => return Ok(()),
        Some(false) => Exit::Failed,
        None => Exit::Usage,
    };
    Err(Failure::new(exit, "other_administrators", format!("nothing was changed; {told}"))
        .hint("remove strangers with `kvorum user delete NAME`, or add --yes if they are all yours"))
}

/// Makes sure that nobody has taken root's password or role between the first look and the enabling.
async fn look_again(root: &Client, known: &[String]) -> Result<(), Failure> {
    let unsure = |failure: Failure| {
        failure.after("authentication is enabled, but root could not look at the users").hint(
            "look at `kvorum user list` and set root's password anew, with --token-file DATA/operator-token",
        )
    };
    let users = root.users().await.map_err(|error| unsure(error.into()))?;
    let mut new = other_administrators(root, &users).await.map_err(unsure)?;
    new.retain(|user| !known.contains(user));
    if new.is_empty() {
        return Ok(());
    }
    let message = format!(
        "authentication is enabled, but these users have got the role root meanwhile: {}",
        listed(&new)
    );
    Err(Failure::failed("other_administrators", message)
        .hint("remove strangers at once with `kvorum user delete NAME --user root`"))
}

#[cfg(test)]
mod tests;
