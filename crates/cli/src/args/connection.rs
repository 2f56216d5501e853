//! Connection options, with defaults from a saved cluster.
//!
//! Precedence: flags, then environment variables, then what `login` has saved.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use clap::builder::{StringValueParser, TypedValueParser as _};
use kvorum_client::{Client, Error, ErrorCode};
use kvorum_client_tls::Options as TlsOptions;
use tokio::task::JoinSet;

use super::{SecretArgs, parse_duration};
use crate::contexts::{Context, Contexts, TokenCheck};
use crate::credential_args::{Credentials, LoginArgs, Password};
use crate::failure::Failure;
use crate::local::found_secret;
use crate::output::{Io, shell_quote};

/// How long a command retries while no endpoint is reachable: long enough for a node restart, short enough
/// for a mistyped address.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for renewing a login, after which the command falls back to password authentication.
const LOGIN_RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between keep-alive requests for a saved token. Nodes do not advertise their token TTL.
const TOKEN_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Default port of a node's HTTP API.
const DEFAULT_PORT: u16 = 21001;

/// Options for connecting to the cluster.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Connection and output")]
pub struct ConnectionArgs {
    /// Nodes to connect to; any node accepts any request [default: from the last login, or 127.0.0.1:21001]
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        env = "KVORUM_ENDPOINTS",
        value_delimiter = ',',
        value_parser = StringValueParser::new().map(|text| with_port(&text))
    )]
    pub(crate) endpoints: Vec<String>,
    /// A cluster saved by `kvorum login` [default: that of the last login]
    #[arg(long, value_name = "NAME", env = "KVORUM_CONTEXT")]
    pub(crate) context: Option<String>,
    /// Timeout of the command: 500ms, 10s, 2m [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) timeout: Option<Duration>,
    #[command(flatten)]
    pub(crate) tls: TlsOptions,
    #[command(flatten)]
    pub(crate) login: LoginArgs,
    #[command(flatten)]
    pub(crate) secret: SecretArgs,
    #[arg(skip)]
    saved: OnceLock<Saved>,
}

/// The saved cluster that a command uses. Its `Debug` output shows only the name.
#[derive(Clone)]
struct Saved {
    name: String,
    /// Its settings, with the endpoints in the order in which to try them.
    context: Context,
    /// Used by commands that specify no user.
    credentials: Credentials,
}

impl std::fmt::Debug for Saved {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

/// Connection settings for a command that has its own client.
pub struct ClusterAccess {
    /// The nodes, as `host:port`; empty for the default.
    pub endpoints: Vec<String>,
    /// The TLS options.
    pub tls: TlsOptions,
    /// The token of a saved login, valid on all reachable nodes.
    pub token: Option<String>,
}

impl ConnectionArgs {
    /// Returns the endpoints given by flag or variable. An empty variable unsets them for a single command.
    pub(crate) fn given_endpoints(&self) -> Vec<String> {
        self.endpoints.iter().filter(|endpoint| !endpoint.is_empty()).cloned().collect()
    }

    pub(crate) fn given_context(&self) -> Option<&str> {
        self.context.as_deref().filter(|name| !name.is_empty())
    }

    /// Returns `saved`, overridden by flags and environment variables.
    pub(crate) fn merge_into(&self, saved: Context) -> Context {
        let given = |file: &Option<OsString>| file.clone().filter(|file| !file.is_empty()).map(PathBuf::from);
        let endpoints = self.given_endpoints();
        let pair = (given(&self.tls.certificate), given(&self.tls.key));
        let (cert, key) = if pair == (None, None) { (saved.cert, saved.key) } else { pair };
        let ca = given(&self.tls.ca);
        // Passing a CA implies that the server's certificate should be verified.
        let still_skips_verify = saved.insecure_skip_tls_verify && ca.is_none();
        Context {
            endpoints: if endpoints.is_empty() { saved.endpoints } else { endpoints },
            cacert: ca.or(saved.cacert),
            cert,
            key,
            insecure_skip_tls_verify: self.tls.skip_verify || still_skips_verify,
            cluster_secret_file: self.secret.cluster_secret_file.clone().or(saved.cluster_secret_file),
            ..saved
        }
    }

    /// Returns a client builder for `context` without credentials.
    pub(crate) fn anonymous_builder(
        &self,
        context: &Context,
        timeout: Duration,
    ) -> Result<kvorum_client::Builder, Failure> {
        let builder = Client::builder()
            .endpoints(&context.endpoints)
            .timeout(self.timeout.unwrap_or(timeout))
            .unreachable_timeout(UNREACHABLE_TIMEOUT);
        let tls = tls_options(context).tls().map_err(Failure::usage)?;
        Ok(if let Some(tls) = tls { builder.tls(tls) } else { builder })
    }

    /// Resolves what the command line leaves open: loads the saved cluster, and prompts for a missing
    /// password.
    pub(crate) async fn prepare(&self, io: &mut Io<'_>) -> Result<(), Failure> {
        self.login.prompt_for_password(io)?;
        if self.saved.get().is_none() {
            self.load_saved(self.login.is_given(), false, io).await?;
        }
        Ok(())
    }

    async fn load_saved(&self, has_user: bool, needs_all: bool, io: &mut Io<'_>) -> Result<(), Failure> {
        let chosen = Contexts::choose(&io.environment, self.given_context(), &self.given_endpoints())?;
        let Some((name, saved)) = chosen else { return Ok(()) };
        let mut context = self.merge_into(saved);
        let credentials = if has_user {
            Credentials::Anonymous
        } else {
            self.resume_login(&name, &mut context, needs_all, io).await?
        };
        self.saved.get_or_init(|| Saved { name, context, credentials });
        Ok(())
    }

    /// Reuses the saved login, or renews it. Moves the endpoints that accept its token to the front.
    async fn resume_login(
        &self,
        name: &str,
        context: &mut Context,
        needs_all: bool,
        io: &mut Io<'_>,
    ) -> Result<Credentials, Failure> {
        let (Some(user), Some(token)) = (context.user.clone(), context.token.clone()) else {
            return Ok(Credentials::Anonymous);
        };

        // A token ends with the password that it was issued for, so it would not survive a rotation.
        if let Some(password) = self.login.password_from_file()? {
            return Ok(Credentials::User { name: user, password });
        }

        // Keep the token unless a node rejects it. Even then, one node that accepts it is enough for a command that
        // does not need all of them.
        let anonymous = self.anonymous_builder(context, kvorum_client::DEFAULT_TIMEOUT)?;
        let check = TokenCheck::run(&anonymous.clone().token(&token).build()?, needs_all).await;
        let needs_renewal = check.is_rejected && (needs_all || check.accepted_by.is_empty());
        if !needs_renewal {
            let mut indexed: Vec<_> = context.endpoints.drain(..).enumerate().collect();
            indexed.sort_by_key(|(index, _)| !check.accepted_by.contains(index));
            context.endpoints = indexed.into_iter().map(|(_, endpoint)| endpoint).collect();
            return Ok(Credentials::Token(token));
        }

        let prompt = format!("Your login to {name} has expired. Password for {user}: ");
        let password = self.login.password(&prompt, io)?.ok_or_else(|| {
            Failure::failed(ErrorCode::InvalidToken, format!("your login to {name} has expired")).hint(
                format!(
                    "log in again with `kvorum login {}`, or add --user {}, which also works in an outage",
                    shell_quote(name),
                    shell_quote(&user)
                ),
            )
        })?;

        let token = match anonymous.timeout(LOGIN_RENEWAL_TIMEOUT).build()?.log_in(&user, &password).await {
            // Login needs a quorum, and operators must not be locked out during an outage.
            Err(Error::Unavailable { .. } | Error::Timeout { .. }) => {
                return Ok(Credentials::User { name: user, password: Password::Fixed(password) });
            }
            token => token?,
        };

        // Save the new token for later commands.
        Contexts::update(&io.environment, |all| {
            // The context may have been saved again since, for other hosts.
            if let Some(saved) = all.clusters.get_mut(name).filter(|it| it.has_endpoints(&context.endpoints))
            {
                saved.token = Some(token.clone());
            }
        })?;
        Ok(Credentials::Token(token))
    }

    /// Keeps sending the saved token to all nodes until the result is dropped, so that it is still valid on
    /// the others if a long command has to fail over.
    pub(crate) fn keep_login_alive(&self) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        if let (context, Credentials::Token(token)) = self.effective()
            && let Ok(anonymous) = self.anonymous_builder(&context, TOKEN_KEEP_ALIVE_INTERVAL)
            && let Ok(client) = anonymous.token(token).build()
        {
            for node in client.endpoints().filter_map(|endpoint| client.only(endpoint).ok()) {
                tasks.spawn(async move {
                    loop {
                        tokio::time::sleep(TOKEN_KEEP_ALIVE_INTERVAL).await;
                        let _ = node.status().await;
                    }
                });
            }
        }
        tasks
    }

    /// Resolves the connection settings of a command that has its own `context`, `endpoints` and `tls`
    /// options. Such a command generates load, so it never defaults to the last login.
    pub(crate) async fn resolve_access(
        context: Option<String>,
        given: ClusterAccess,
        has_user: bool,
        io: &mut Io<'_>,
    ) -> Result<ClusterAccess, Failure> {
        let endpoints = given.endpoints.iter().map(|endpoint| with_port(endpoint)).collect();
        let args = Self { endpoints, context, tls: given.tls, ..Self::default() };
        if args.given_context().is_some() || !args.given_endpoints().is_empty() {
            args.load_saved(has_user, true, io).await?;
        }
        let (context, credentials) = args.effective();
        let token = if let Credentials::Token(token) = credentials { Some(token) } else { None };
        Ok(ClusterAccess { tls: tls_options(&context), endpoints: context.endpoints, token })
    }

    /// Returns `endpoint` as the user wrote it.
    pub(crate) fn as_written(&self, endpoint: &str) -> String {
        let mut written = self.effective().0.endpoints.into_iter();
        written.find(|it| it.rsplit("://").next() == Some(endpoint)).unwrap_or_else(|| endpoint.to_owned())
    }

    /// Returns an option and value that select this cluster from any terminal and after any login: the saved
    /// context, or else all endpoints.
    pub(crate) fn cluster_option(&self, client: &Client) -> (&'static str, String) {
        match self.saved.get() {
            Some(saved) => ("context", saved.name.clone()),
            None => (
                "endpoints",
                Some(self.effective().0.endpoints.join(","))
                    .filter(|all| !all.is_empty())
                    .unwrap_or_else(|| self.as_written(client.preferred_endpoint())),
            ),
        }
    }

    /// Returns the effective cluster settings, and the credentials of the saved login.
    pub(super) fn effective(&self) -> (Context, Credentials) {
        match self.saved.get() {
            Some(saved) => (saved.context.clone(), saved.credentials.clone()),
            None => (self.merge_into(Context::default()), Credentials::Anonymous),
        }
    }

    pub(super) fn secret(&self, context: &Context) -> Result<Option<String>, Failure> {
        let cluster_secret_file = context.cluster_secret_file.clone();
        let given = SecretArgs { cluster_secret_file, ..self.secret.clone() }.read()?;
        if given.is_some() {
            return Ok(given);
        }

        // A saved cluster may be behind a tunnel on localhost, and must not get a local cluster's secret.
        let is_anonymous = matches!(self.effective().1, Credentials::Anonymous);
        Ok(if is_anonymous { found_secret(&context.endpoints) } else { None })
    }

    /// Rewrites an authentication error to name the credential that was rejected, since nodes treat a secret
    /// as just another token.
    pub(crate) fn explain(&self, failure: Failure) -> Failure {
        let (context, credentials) = self.effective();
        let has_user = self.login.is_given() || !matches!(credentials, Credentials::Anonymous);
        let has_secret = || self.secret(&context).is_ok_and(|secret| secret.is_some());
        let wrong_secret = |failure: Failure| {
            failure
                .with_message("the cluster rejected this secret")
                .hint("check --cluster-secret-file and KVORUM_CLUSTER_SECRET, or log in as root")
        };

        match (failure.code(), self.saved.get()) {
            (Some(ErrorCode::InvalidToken), _) if !has_user && has_secret() => wrong_secret(failure),
            (Some(ErrorCode::InvalidClusterSecret), _) if has_secret() => wrong_secret(failure),
            (
                Some(ErrorCode::InvalidToken | ErrorCode::OldAuthRevision | ErrorCode::Unauthenticated),
                Some(Saved { name, .. }),
            ) if context.user.is_some() && !self.login.is_given() => {
                failure.hint(format!("log in again with `kvorum login {}`", shell_quote(name)))
            }
            (Some(ErrorCode::Unreachable), Some(Saved { name, .. })) if failure.has_not_running_hint() => {
                failure.hint(format!(
                    "is the cluster {name} running? `kvorum login --list` shows the saved clusters"
                ))
            }
            _ => failure,
        }
    }
}

fn tls_options(context: &Context) -> TlsOptions {
    let file = |path: &Option<PathBuf>| path.clone().map(PathBuf::into_os_string);
    TlsOptions {
        ca: file(&context.cacert),
        certificate: file(&context.cert),
        key: file(&context.key),
        skip_verify: context.insecure_skip_tls_verify,
    }
}

/// Appends the default port if `endpoint` has none.
pub(crate) fn with_port(endpoint: &str) -> String {
    let endpoint = endpoint.trim().trim_end_matches('/');
    let host = endpoint.split_once("://").map_or(endpoint, |(_, host)| host);
    let lacks_port = host.ends_with(']') || !(host.is_empty() || host.contains(':'));
    if lacks_port { format!("{endpoint}:{DEFAULT_PORT}") } else { endpoint.to_owned() }
}
