//! `login`: saves a cluster under a name, so that later commands need no connection options.

use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_client::{Builder, DEFAULT_TIMEOUT, Error};
use serde_json::json;

use crate::args::{ClientArgs, ConnectionArgs, help, with_port};
use crate::contexts::{Context, Contexts, TokenCheck};
use crate::credential_args::{Credentials, no_password};
use crate::failure::Failure;
use crate::output::{Environment, Io, escape_controls, or_dash, shell_quote};

pub(crate) const HELP: &str = help!(
    "  kvorum login prod --endpoints kv1,kv2,kv3 --cacert ca.crt --user root
  kvorum login prod                log in again, or switch back to prod
  kvorum get k --context staging   run one command on another saved cluster
  kvorum login --list

Later commands use the cluster of the last login. Flags and environment variables take
precedence, and a saved login is only ever sent to its saved endpoints.

The endpoints, the paths of certificates and of --cluster-secret-file, and a token are
saved in ~/.config/kvorum/clusters.json, which only you can read. The password is not
saved. The token survives restarts and failovers, and expires once it has been unused for
auth_token_ttl. The next command then prompts for the password. A new login does not end
the token that it replaces, so commands that are still running keep working."
);

/// Arguments of `login`.
#[derive(Debug, Args)]
pub struct LogInArgs {
    /// The name to save the cluster under [default: its existing name, or its first endpoint]
    name: Option<String>,
    /// List the saved clusters
    #[arg(long, conflicts_with = "name")]
    list: bool,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn login(args: LogInArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let contexts = Contexts::read(&io.environment)?;
    if args.list {
        return list(&contexts, io);
    }

    // Start from the saved cluster that the name or the endpoints select, if there is one.
    let connection = &args.client.connection;
    let given = connection.given_endpoints();
    let name = args.name.as_deref().or(connection.given_context());
    let name = name.or_else(|| contexts.name_for(&given).map(String::as_str));
    let mut saved = name.and_then(|name| contexts.clusters.get(name)).cloned().unwrap_or_default();
    if !saved.has_endpoints(&given) {
        let is_other = !saved.endpoints.is_empty() && !given.iter().any(|it| saved.endpoints.contains(it));
        if is_other && let Some(name) = name {
            let message = format!("{name} is saved with other endpoints: {}", saved.endpoints.join(","));
            return Err(Failure::usage(message).hint(format!(
                "choose another name, unset KVORUM_ENDPOINTS, or run `kvorum logout {} --forget` first",
                shell_quote(name)
            )));
        }
        // Never send saved credentials to endpoints that were not saved with them.
        saved.token = None;
        saved.cluster_secret_file = None;
    }

    let mut context = connection.merge_into(saved);
    for path in [&mut context.cacert, &mut context.cert, &mut context.key, &mut context.cluster_secret_file] {
        if let Some(given) = path.as_deref() {
            *path = Some(absolute(given)?);
        }
    }

    // Nothing is saved unless the login succeeds.
    let anonymous = connection.anonymous_builder(&context, DEFAULT_TIMEOUT)?;
    let first = anonymous.clone().build()?.preferred_endpoint().to_owned();
    if context.endpoints.is_empty() {
        context.endpoints.push(first.clone());
    }
    get_token(connection, anonymous, &mut context, io).await?;

    let name = name.unwrap_or(&first).to_owned();
    let user = logged_in_user(&context);
    let json = json!({ "name": name, "endpoints": context.endpoints, "user": user });
    let done = user.map_or_else(
        || format!("saved {name}, which needs no login"),
        |user| format!("logged in to {name} as {user}"),
    );
    let overriding_variable = overriding_variable(&io.environment, &name, &context);
    let suffix = if overriding_variable.is_some() { "" } else { "; it is now the current cluster" };
    let text = format!("{}{suffix}\nconsole: {}", escape_controls(&done), console_url(&context));

    Contexts::update(&io.environment, |contexts| {
        contexts.clusters.insert(name.clone(), context);
        contexts.current = Some(name);
    })?;

    // The environment takes precedence over a saved login, which would otherwise seem to have no effect.
    if let Some(variable) = overriding_variable {
        io.notice(&format!(
            "warning: {variable} points elsewhere and overrides this login; unset it to use this cluster"
        ));
    }
    if connection.login.is_user_exported() {
        io.notice("warning: KVORUM_USER overrides this login; unset it to avoid the password prompt");
    }
    io.done_lines(&text, &json)
}

/// Returns the user whose token `context` holds.
fn logged_in_user(context: &Context) -> Option<String> {
    if context.token.is_some() { context.user.clone() } else { None }
}

/// Returns the environment variable, if any, that would direct later commands away from the cluster saved as
/// `name`.
fn overriding_variable(environment: &Environment, name: &str, context: &Context) -> Option<&'static str> {
    let endpoints = environment.endpoints.iter().flat_map(|list| list.split(',')).map(with_port);
    if !context.has_endpoints(&endpoints.filter(|endpoint| !endpoint.is_empty()).collect::<Vec<_>>()) {
        return Some("KVORUM_ENDPOINTS");
    }
    environment.context.as_ref().filter(|exported| *exported != name).map(|_| "KVORUM_CONTEXT")
}

/// Makes `path` absolute, because later commands may run in other directories.
fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    let found = std::fs::metadata(path).and_then(|_| std::path::absolute(path));
    found.map_err(|error| Failure::cannot_read(path, error))
}

fn console_url(context: &Context) -> String {
    let first = context.endpoints.first().map_or("", String::as_str);
    let has_tls = context.cacert.is_some() || context.cert.is_some() || context.insecure_skip_tls_verify;
    let scheme = match first.split_once("://") {
        Some(_) => "",
        None if has_tls => "https://",
        None => "http://",
    };
    format!("{scheme}{first}/console/")
}

/// Stores a valid token in `context`, or none if the cluster needs no authentication.
async fn get_token(
    connection: &ConnectionArgs,
    anonymous: Builder,
    context: &mut Context,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    // Keep a saved token that is still valid, unless other credentials are given.
    if !connection.login.is_given()
        && let Some(token) = &context.token
    {
        let probe = TokenCheck::run(&anonymous.clone().token(token).build()?, true).await;
        if !probe.accepted_by.is_empty() && !probe.is_rejected {
            return Ok(());
        }
    }

    // The replaced token is not ended, because a running `kvorum lock` may still use it.
    context.token = None;
    let client = anonymous.build()?;

    // Check connectivity first: a password prompt is pointless if no node is reachable.
    match client.status().await {
        Ok(_) if !connection.login.is_given() => return Ok(()),
        Ok(_) if !client.auth_status().await?.enabled => return Ok(()),
        Ok(_) | Err(Error::Unauthenticated { .. }) => {}
        Err(error) => return Err(error.into()),
    }

    // Log in as the given user, or else as the one of the previous login.
    connection.login.prompt_for_password(io)?;
    let (user, password) = match (connection.login.credentials()?, context.user.take()) {
        (Credentials::User { name, password }, _) => (name, password.text()),
        (Credentials::Anonymous, Some(user)) => {
            let password = connection.login.password(&format!("Password for {user}: "), io)?;
            let password = password.ok_or_else(|| no_password(&user))?;
            (user, password)
        }
        (Credentials::Anonymous | Credentials::Token(_), _) => {
            return Err(Failure::usage("this cluster requires a user and a password").hint("add --user NAME"));
        }
    };
    context.token = Some(client.log_in(&user, &password).await?);
    context.user = Some(user);
    Ok(())
}

fn list(contexts: &Contexts, io: &mut Io<'_>) -> Result<(), Failure> {
    let is_current = |name: &String| contexts.current.as_ref() == Some(name);
    if io.is_json() {
        let clusters = contexts.clusters.iter().map(|(name, it)| {
            json!({ "name": name, "current": is_current(name), "endpoints": it.endpoints, "user": logged_in_user(it) })
        });
        return io.json(&json!({ "clusters": clusters.collect::<Vec<_>>() }));
    }
    if contexts.clusters.is_empty() {
        io.notice_if_empty(true, "no cluster is saved");
        return Ok(());
    }
    let rows = contexts.clusters.iter().map(|(name, it)| {
        let mark = if is_current(name) { " *" } else { "" };
        vec![format!("{name}{mark}"), or_dash(logged_in_user(it)), it.endpoints.join(",")]
    });
    io.rows(&["NAME", "USER", "ENDPOINTS"], rows)
}

#[cfg(test)]
mod tests;
