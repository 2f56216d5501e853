//! `logout`: ends a saved login on all nodes, and deletes its token from this machine.
//!
//! The token is deleted even if the cluster cannot end it. The command then succeeds with a warning, because
//! without the token, repeating it could not help.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use kvorum_client::{ErrorCode, Logout};
use serde_json::{Value, json};

use crate::args::{ConnectionArgs, OutputArgs, help};
use crate::contexts::{Context, Contexts};
use crate::failure::Failure;
use crate::output::{Io, last_argument};
use crate::time_spec::format_time;

/// Timeout for ending the token: long enough for an election, short enough to wait for during an outage.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const HELP: &str = help!(
    "  kvorum logout
  kvorum logout staging --forget

Ends the token on all nodes, including its copies and their watches, and deletes it from
this machine. Commands that still use it, such as `kvorum lock`, fail.

A JWT cannot be ended, and no token can without a quorum. The command then only deletes
the token, warns that it is still valid, says what ends it, and exits with 0."
);

/// Arguments of `logout`.
#[derive(Debug, Args)]
pub struct LogOutArgs {
    /// The saved cluster [default: the cluster of the last login]
    #[arg(env = "KVORUM_CONTEXT")]
    name: Option<String>,
    /// Also forget its endpoints and certificates
    #[arg(long)]
    forget: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// A token that could not be ended.
struct ValidToken {
    reason: String,
    /// When it expires, in Unix seconds. Only a JWT has a fixed time.
    expires_at: Option<u64>,
}

impl ValidToken {
    fn warning(&self, user: &str) -> String {
        let expiry = match self.expires_at {
            Some(seconds) => format!("it expires at {}", format_time(seconds.saturating_mul(1_000))),
            None => "it has been unused for auth_token_ttl".to_owned(),
        };
        format!(
            "the token is still valid until {expiry}, or until `kvorum user passwd {}` ends all logins of \
             that user; {}",
            last_argument(user),
            self.reason
        )
    }
}

pub(crate) async fn logout(args: LogOutArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let contexts = Contexts::read(&io.environment)?;
    let name =
        args.name.filter(|name| !name.is_empty()).or_else(|| contexts.current.clone()).ok_or_else(|| {
            Failure::usage("there is no current cluster to log out of")
                .hint("`kvorum login --list` shows the saved clusters")
        })?;
    let context = contexts.named(&name)?;

    // End the token before deleting it, so that an interrupted command can be repeated.
    let valid = match &context.token {
        Some(token) => end_token(context, token).await,
        None => None,
    };

    Contexts::update(&io.environment, |contexts| {
        let Some(saved) = contexts.clusters.get_mut(&name) else { return };
        // The token of a login in the meantime has not been ended, so keep it for the next logout.
        if saved.token.is_some() && saved.token != context.token {
            return;
        }
        (saved.token, saved.cluster_secret_file) = (None, None);
        if args.forget {
            contexts.clusters.remove(&name);
            // Do not fall back to another cluster: the next write would go somewhere the user did not intend.
            contexts.current.take_if(|current| *current == name);
        }
    })?;

    let warning = valid.as_ref().map(|valid| valid.warning(context.user.as_deref().unwrap_or("NAME")));
    let text = match (args.forget, &valid) {
        (true, _) => format!("removed the saved cluster {name}"),
        (false, Some(_)) => format!("logged out of {name} on this machine only"),
        // An earlier logout may have left a token valid.
        (false, None) if context.token.is_none() && context.cluster_secret_file.is_none() => {
            format!("no login to {name} is saved; nothing was ended")
        }
        (false, None) => format!("logged out of {name}"),
    };
    let json = json!({
        "name": name,
        "forgotten": args.forget,
        "still_valid": valid.is_some(),
        "expires_at": valid.and_then(|valid| valid.expires_at),
        "warning": warning,
    });
    if let Some(warning) = warning
        && !io.is_json()
    {
        io.notice(&format!("warning: {warning}"));
    }
    io.done(&text, &json)
}

/// Asks the cluster to end `token`. Returns `None` if it is no longer valid.
async fn end_token(context: &Context, token: &str) -> Option<ValidToken> {
    let failure = match request_logout(context, token).await {
        Ok(logout) if logout.is_ended => return None,
        Ok(logout) => {
            let reason = "a JWT cannot be ended".to_owned();
            return Some(ValidToken { reason, expires_at: logout.expires_at });
        }
        Err(failure) => failure,
    };

    let reason = match failure {
        Failure::Report(report) if report.code == ErrorCode::UnknownRoute => {
            "a node runs an older release, which cannot end tokens".to_owned()
        }
        Failure::Report(report) => format!("it could not be ended: {}", report.message),
        Failure::Quiet(_) => "it could not be ended".to_owned(),
    };
    Some(ValidToken { reason, expires_at: jwt_expiry(token) })
}

/// Sends the request with only the saved settings, so that no variable can direct the token elsewhere.
async fn request_logout(context: &Context, token: &str) -> Result<Logout, Failure> {
    let client = ConnectionArgs::default().anonymous_builder(context, TIMEOUT)?.token(token).build()?;
    Ok(client.log_out().await?)
}

/// Returns when `token` expires, in Unix seconds, if it is a JWT.
fn jwt_expiry(token: &str) -> Option<u64> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    serde_json::from_slice::<Value>(&claims).ok()?.get("exp")?.as_u64()
}

#[cfg(test)]
mod tests;
