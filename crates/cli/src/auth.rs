//! `auth`: whether callers are asked who they are, and what a user may do.

use std::ffi::OsString;

use clap::{Subcommand, ValueEnum};
use kvorum_client::{Error, Range, Right};
use serde_json::json;

use crate::args::{ClientArgs, bytes, help};
use crate::failure::{Exit, Failure};
use crate::login::NewPasswordArgs;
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

If there is no user root yet, it is added with the password that is given or asked for.
It may do everything. Programs without a user are refused from then on."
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
        new_password: NewPasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Let everybody do everything again
    #[command(after_help = DISABLE_HELP)]
    Disable {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Tell whether callers are asked who they are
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
        right: RightArg,
        /// The key
        key: OsString,
        /// All keys that begin with KEY
        #[arg(long)]
        prefix: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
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
        AuthAction::Enable { new_password, client } => enable(&new_password, &client, io).await,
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
        AuthAction::Can { name, right, key, prefix, client } => {
            let right = match right {
                RightArg::Read => Right::Read,
                RightArg::Write => Right::Write,
            };
            let keys = if prefix { Range::Prefix(bytes(key)) } else { Range::Key(bytes(key)) };
            let found = client.client()?.auth_can(&name, right, &keys).await?;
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
/// Each step is left out if it was done already, so that the command can be repeated.
async fn enable(new_password: &NewPasswordArgs, args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client()?;
    if client.auth_status().await?.enabled {
        if new_password.is_given() {
            let message = "authentication is enabled already, and the password of root stays as it is";
            return Err(Failure::failed("auth_enabled", message)
                .hint("set another one with `kvorum user passwd root`"));
        }
        return io.done("authentication is enabled already", &json!({ "enabled": true }));
    }
    let roles = match client.user_roles(ROOT).await {
        Ok(roles) => {
            let found = client.auth_can(ROOT, Right::Read, &Range::All).await;
            let has_password = found.map_or(true, |root| root.has_password);
            if has_password || args.shows_certificate() && !new_password.is_given() {
                if new_password.is_given() {
                    client.user_set_password(ROOT, &new_password.read(ROOT, io)?).await?;
                }
                roles
            } else {
                // A user who was added without a password never gets one.
                let password = new_password.read(ROOT, io)?;
                client.user_delete(ROOT).await?;
                client.user_add(ROOT, Some(&password)).await?;
                Vec::new()
            }
        }
        Err(Error::Api { code, .. }) if code == "user_not_found" => {
            client.user_add(ROOT, Some(&new_password.read(ROOT, io)?)).await?;
            Vec::new()
        }
        Err(error) => return Err(error.into()),
    };
    if !roles.iter().any(|role| role == ROOT) {
        client.user_grant(ROOT, ROOT).await?;
    }
    client.auth_enable().await?;
    let text = "authentication is enabled: every caller has to say who it is. Go on as root:

  export KVORUM_USER=root
  kvorum role add NAME; kvorum role grant NAME readwrite PREFIX --prefix
  kvorum user add NAME; kvorum user grant NAME ROLE";
    io.done(text, &json!({ "enabled": true }))
}

#[cfg(test)]
mod tests;
