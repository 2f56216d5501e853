//! `login` and `logout`: a cluster is saved under a name, so that later commands need no options.

use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_client::{Builder, DEFAULT_TIMEOUT, Error};
use serde_json::json;

use crate::args::{ClientArgs, ConnectionArgs, OutputArgs, help, with_port};
use crate::contexts::{Context, Contexts, Reception};
use crate::credential_args::{Credentials, no_password};
use crate::failure::Failure;
use crate::output::{Environment, Io, or_dash, quoted};

pub(crate) const LOGIN_HELP: &str = help!(
    "  kvorum login prod --endpoints kv1,kv2,kv3 --cacert ca.crt --user root
  kvorum login prod                log in again, or switch back to prod
  kvorum get k --context staging   one command for another saved cluster
  kvorum login --list

Later commands use the cluster of the last login. Options and variables still win, and
a saved login is not used for other endpoints than the saved ones.

Endpoints, the paths of certificates and of --cluster-secret-file, and a token are saved
in ~/.config/kvorum/clusters.json, which only you can read. The password is not. A node
forgets a token when it restarts, or has not seen it for its auth_token_ttl. Once all
have, the next command asks for the password."
);
pub(crate) const LOGOUT_HELP: &str = help!(
    "  kvorum logout
  kvorum logout staging --forget

The token is deleted from this machine. A copy of it works until it expires, or until
`kvorum user passwd` ends all logins of its user."
);

/// Arguments of `login`.
#[derive(Debug, Args)]
pub struct LogInArgs {
    /// The name to save the cluster under [default: the name that it has, or its first endpoint]
    name: Option<String>,
    /// List the saved clusters
    #[arg(long, conflicts_with = "name")]
    list: bool,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// Arguments of `logout`.
#[derive(Debug, Args)]
pub struct LogOutArgs {
    /// The saved cluster [default: that of the last login]
    #[arg(env = "KVORUM_CONTEXT")]
    name: Option<String>,
    /// Forget its endpoints and certificates too
    #[arg(long)]
    forget: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

pub(crate) async fn login(args: LogInArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let all = Contexts::read(&io.environment)?;
    if args.list {
        return list(&all, io);
    }
    let connection = &args.client.connection;
    let given = connection.given_endpoints();
    let name = args.name.as_deref().or(connection.given_context());
    let name = name.or_else(|| all.name_for(&given).map(String::as_str));
    let mut saved = name.and_then(|name| all.clusters.get(name)).cloned().unwrap_or_default();
    if !saved.has(&given) {
        let is_other = !saved.endpoints.is_empty() && !given.iter().any(|it| saved.endpoints.contains(it));
        if let Some(name) = name.filter(|_| is_other) {
            let message = format!("{name} is saved with other endpoints: {}", saved.endpoints.join(","));
            return Err(Failure::usage(message).hint(format!(
                "choose another name, unset KVORUM_ENDPOINTS, or run `kvorum logout {} --forget` first",
                quoted(name)
            )));
        }
        // Hosts that are new to it get nothing that was saved for the others.
        (saved.token, saved.cluster_secret_file) = (None, None);
    }
    let mut context = connection.over(saved);
    for path in [&mut context.cacert, &mut context.cert, &mut context.key, &mut context.cluster_secret_file] {
        *path = path.as_deref().map(absolute).transpose()?;
    }
    let stranger = connection.stranger(&context, DEFAULT_TIMEOUT)?;
    let first = stranger.clone().build()?.preferred_endpoint().to_owned();
    if context.endpoints.is_empty() {
        context.endpoints.push(first.clone());
    }
    get_token(connection, stranger, &mut context, io).await?;
    let name = name.unwrap_or(&first).to_owned();
    let user = context.user.clone().filter(|_| context.token.is_some());
    let json = json!({ "name": name, "endpoints": context.endpoints, "user": user });
    let done = user.map_or_else(
        || format!("saved {name}, which needs no login"),
        |user| format!("logged in to {name} as {user}"),
    );
    let rival = rival(&io.environment, &name, &context);
    let outlook = if rival.is_some() { "" } else { "; commands use it from now on" };
    let text = format!("{done}{outlook}\nconsole: {}", console(&context));
    Contexts::change(&io.environment, |all| {
        all.clusters.insert(name.clone(), context);
        all.current = Some(name);
    })?;
    if let Some(variable) = rival {
        io.note(&format!(
            "warning: {variable} points elsewhere and wins over this login; unset it to use this cluster"
        ));
    }
    if connection.login.is_user_exported() {
        io.note("warning: KVORUM_USER wins over this login; unset it to be spared the password");
    }
    io.done(&text, &json)
}

/// The variable that leads later commands away from the cluster that is saved as `name`, if one does.
fn rival(environment: &Environment, name: &str, context: &Context) -> Option<&'static str> {
    let endpoints = environment.endpoints.iter().flat_map(|list| list.split(',')).map(with_port);
    if !context.has(&endpoints.filter(|endpoint| !endpoint.is_empty()).collect::<Vec<_>>()) {
        return Some("KVORUM_ENDPOINTS");
    }
    environment.context.as_ref().filter(|exported| *exported != name).map(|_| "KVORUM_CONTEXT")
}

/// Commands are run in other folders too.
fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    let found = std::fs::metadata(path).and_then(|_| std::path::absolute(path));
    found.map_err(|error| Failure::cannot_read(path, error))
}

fn console(context: &Context) -> String {
    let first = context.endpoints.first().map_or("", String::as_str);
    let has_tls = context.cacert.is_some() || context.cert.is_some() || context.insecure_skip_tls_verify;
    let scheme = match first.split_once("://") {
        Some(_) => "",
        None if has_tls => "https://",
        None => "http://",
    };
    format!("{scheme}{first}/console/")
}

/// Leaves `context` with a token that the nodes know, or with none if they want none.
async fn get_token(
    connection: &ConnectionArgs,
    stranger: Builder,
    context: &mut Context,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    if let Some(token) = context.token.as_ref().filter(|_| !connection.login.is_given()) {
        let heard = Reception::of(&stranger.clone().token(token).build()?, true).await;
        if !heard.known_at.is_empty() && !heard.is_refused {
            return Ok(());
        }
    }
    context.token = None;
    let client = stranger.build()?;
    // Before the question for a password, which is of no use if no node can be reached.
    match client.status().await {
        Ok(_) if !connection.login.is_given() => return Ok(()),
        Ok(_) if !client.auth_status().await?.enabled => return Ok(()),
        Ok(_) | Err(Error::Unauthenticated { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    connection.login.ask(io)?;
    let (user, password) = match (connection.login.credentials()?, context.user.take()) {
        (Credentials::User { name, password }, _) => (name, password),
        (Credentials::Nobody, Some(user)) => {
            let password = connection.login.password(&format!("Password of {user}: "), io)?;
            let password = password.ok_or_else(|| no_password(&user))?;
            (user, password)
        }
        (Credentials::Nobody | Credentials::Token(_), _) => {
            return Err(Failure::usage("this cluster requires a user and a password").hint("add --user NAME"));
        }
    };
    context.token = Some(client.log_in(&user, &password).await?);
    context.user = Some(user);
    Ok(())
}

fn list(all: &Contexts, io: &mut Io<'_>) -> Result<(), Failure> {
    let is_current = |name: &String| all.current.as_ref() == Some(name);
    let user = |context: &Context| context.user.clone().filter(|_| context.token.is_some());
    if io.is_json() {
        let clusters = all.clusters.iter().map(|(name, it)| {
            json!({ "name": name, "current": is_current(name), "endpoints": it.endpoints, "user": user(it) })
        });
        return io.json(&json!({ "clusters": clusters.collect::<Vec<_>>() }));
    }
    if all.clusters.is_empty() {
        io.note_if_empty(true, "no cluster is saved");
        return Ok(());
    }
    let rows = all.clusters.iter().map(|(name, it)| {
        let mark = if is_current(name) { " *" } else { "" };
        vec![format!("{name}{mark}"), or_dash(user(it)), it.endpoints.join(",")]
    });
    io.rows(&["NAME", "USER", "ENDPOINTS"], rows)
}

pub(crate) fn logout(args: LogOutArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let all = Contexts::read(&io.environment)?;
    let name =
        args.name.filter(|name| !name.is_empty()).or_else(|| all.current.clone()).ok_or_else(|| {
            Failure::usage("there is no current cluster to log out of")
                .hint("`kvorum login --list` shows the names")
        })?;
    all.named(&name)?;
    Contexts::change(&io.environment, |all| {
        if args.forget {
            all.clusters.remove(&name);
            // No other one takes its place: the next write would go where nobody meant it to.
            all.current.take_if(|current| *current == name);
        } else if let Some(context) = all.clusters.get_mut(&name) {
            (context.token, context.cluster_secret_file) = (None, None);
        }
    })?;
    let text = if args.forget { format!("forgot {name}") } else { format!("logged out of {name}") };
    io.done(&text, &json!({ "name": name, "forgotten": args.forget }))
}

#[cfg(test)]
mod tests;
