//! The options that lead to a cluster, and the saved cluster that fills in what they leave open.
//!
//! Options win over variables, and both win over what `login` has saved.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use clap::builder::{StringValueParser, TypedValueParser as _};
use kvorum_client::{Client, Error};
use kvorum_client_tls::Options as TlsOptions;
use tokio::task::JoinSet;

use super::{SecretArgs, parse_duration};
use crate::contexts::{Context, Contexts, Reception};
use crate::credential_args::{Credentials, LoginArgs};
use crate::failure::Failure;
use crate::local::found_secret;
use crate::output::{Io, quoted};

/// How long a command goes on when nobody listens at any endpoint: enough for a
/// node that is being restarted, short enough for a mistyped address.
const PATIENCE: Duration = Duration::from_secs(2);

/// How long a command tries to renew a login before it does without.
const RENEWAL: Duration = Duration::from_secs(3);

/// The pause between two reminders of a saved token. Nodes don't tell how soon they forget one.
const REMINDER: Duration = Duration::from_secs(2);

/// The port of a node's HTTP API unless another one is named.
const DEFAULT_PORT: u16 = 21001;

/// Where the cluster is and how to speak to it.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Connection and output")]
pub struct ConnectionArgs {
    /// Nodes to talk to; any node takes any call [default: those of the last login, or 127.0.0.1:21001]
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        env = "KVORUM_ENDPOINTS",
        value_delimiter = ',',
        value_parser = StringValueParser::new().map(|text| with_port(&text))
    )]
    pub(crate) endpoints: Vec<String>,
    /// A cluster that `kvorum login` has saved [default: that of the last login]
    #[arg(long, value_name = "NAME", env = "KVORUM_CONTEXT")]
    pub(crate) context: Option<String>,
    /// How long the command may take: 500ms, 10s, 2m [default: 10s]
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

/// The saved cluster that a command uses. Debug output has its name alone.
#[derive(Clone)]
struct Saved {
    name: String,
    /// With the endpoints that are to be tried, in their order.
    context: Context,
    /// For commands that name no user of their own.
    credentials: Credentials,
}

impl std::fmt::Debug for Saved {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

/// The way to a cluster, for a command with a client of its own.
pub struct Way {
    /// The nodes, as `host:port`; empty for the default.
    pub endpoints: Vec<String>,
    /// The files for TLS.
    pub tls: TlsOptions,
    /// The token of a saved login, which all nodes that answer know.
    pub token: Option<String>,
}

impl ConnectionArgs {
    /// The endpoints that were given. An empty variable is how one unsets it for a single command.
    pub(crate) fn given_endpoints(&self) -> Vec<String> {
        self.endpoints.iter().filter(|endpoint| !endpoint.is_empty()).cloned().collect()
    }

    pub(crate) fn given_context(&self) -> Option<&str> {
        self.context.as_deref().filter(|name| !name.is_empty())
    }

    /// `saved`, with all that options and variables say in its place.
    pub(crate) fn over(&self, saved: Context) -> Context {
        let given = |file: &Option<OsString>| file.clone().filter(|file| !file.is_empty()).map(PathBuf::from);
        let (endpoints, pair) =
            (self.given_endpoints(), (given(&self.tls.certificate), given(&self.tls.key)));
        let (cert, key) = if pair == (None, None) { (saved.cert, saved.key) } else { pair };
        let authority = given(&self.tls.ca);
        // An authority is named in order to be checked.
        let still_trusts_anybody = saved.insecure_skip_tls_verify && authority.is_none();
        Context {
            endpoints: if endpoints.is_empty() { saved.endpoints } else { endpoints },
            cacert: authority.or(saved.cacert),
            cert,
            key,
            insecure_skip_tls_verify: self.tls.skip_verify || still_trusts_anybody,
            cluster_secret_file: self.secret.cluster_secret_file.clone().or(saved.cluster_secret_file),
            ..saved
        }
    }

    /// A client for `context` that shows no credentials yet.
    pub(crate) fn stranger(
        &self,
        context: &Context,
        timeout: Duration,
    ) -> Result<kvorum_client::Builder, Failure> {
        let builder = Client::builder()
            .endpoints(&context.endpoints)
            .timeout(self.timeout.unwrap_or(timeout))
            .patience_when_unreachable(PATIENCE);
        let tls = tls_of(context).tls().map_err(Failure::usage)?;
        Ok(if let Some(tls) = tls { builder.tls(tls) } else { builder })
    }

    /// Finds out what the command line leaves open: the saved cluster, and a password that is missing.
    pub(crate) async fn prepare(&self, io: &mut Io<'_>) -> Result<(), Failure> {
        self.login.ask(io)?;
        if self.saved.get().is_none() {
            self.take_up(self.login.is_given(), false, io).await?;
        }
        Ok(())
    }

    async fn take_up(&self, has_user: bool, needs_all: bool, io: &mut Io<'_>) -> Result<(), Failure> {
        let chosen = Contexts::choose(&io.environment, self.given_context(), &self.given_endpoints())?;
        let Some((name, saved)) = chosen else { return Ok(()) };
        let mut context = self.over(saved);
        let credentials = if has_user {
            Credentials::Nobody
        } else {
            self.resume(&name, &mut context, needs_all, io).await?
        };
        self.saved.get_or_init(|| Saved { name, context, credentials });
        Ok(())
    }

    /// Goes on with the saved login, or renews it. Endpoints that know its token come first afterwards.
    async fn resume(
        &self,
        name: &str,
        context: &mut Context,
        needs_all: bool,
        io: &mut Io<'_>,
    ) -> Result<Credentials, Failure> {
        let (Some(user), Some(token)) = (context.user.clone(), context.token.clone()) else {
            return Ok(Credentials::Nobody);
        };
        let stranger = self.stranger(context, kvorum_client::DEFAULT_TIMEOUT)?;
        let heard = Reception::of(&stranger.clone().token(&token).build()?, needs_all).await;
        if !heard.is_refused || !(needs_all || heard.known_at.is_empty()) {
            let mut places: Vec<_> = context.endpoints.drain(..).enumerate().collect();
            places.sort_by_key(|(place, _)| !heard.known_at.contains(place));
            context.endpoints = places.into_iter().map(|(_, endpoint)| endpoint).collect();
            return Ok(Credentials::Token(token));
        }
        let question = format!("Your login to {name} has expired. Password of {user}: ");
        let password = self.login.password(&question, io)?.ok_or_else(|| {
            Failure::failed("invalid_token", format!("your login to {name} has expired")).hint(format!(
                "log in again with `kvorum login {}`, or add --user {}, which also works in an outage",
                quoted(name),
                quoted(&user)
            ))
        })?;
        let token = match stranger.timeout(RENEWAL).build()?.log_in(&user, &password).await {
            // A login needs a majority, and an outage is no time to be locked out.
            Err(Error::Unavailable { .. } | Error::Timeout { .. }) => {
                return Ok(Credentials::User { name: user, password });
            }
            token => token?,
        };
        Contexts::change(&io.environment, |all| {
            // It may have been saved anew meanwhile, for other hosts.
            if let Some(saved) = all.clusters.get_mut(name).filter(|it| it.has(&context.endpoints)) {
                saved.token = Some(token.clone());
            }
        })?;
        Ok(Credentials::Token(token))
    }

    /// Keeps showing the saved token to all nodes until the result is dropped, so that the others still know
    /// it when the node that serves a long command fails.
    pub(crate) fn keep_login_alive(&self) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        if let (context, Credentials::Token(token)) = self.settled()
            && let Ok(stranger) = self.stranger(&context, REMINDER)
            && let Ok(client) = stranger.token(token).build()
        {
            for node in client.endpoints().filter_map(|endpoint| client.only(endpoint).ok()) {
                tasks.spawn(async move {
                    loop {
                        tokio::time::sleep(REMINDER).await;
                        let _ = node.status().await;
                    }
                });
            }
        }
        tasks
    }

    /// The way to the cluster for a command that has `context`, `endpoints` and `tls` as options of its own.
    /// It puts load on the cluster, so it never follows the last login unasked.
    pub(crate) async fn way(
        context: Option<String>,
        given: Way,
        has_user: bool,
        io: &mut Io<'_>,
    ) -> Result<Way, Failure> {
        let endpoints = given.endpoints.iter().map(|endpoint| with_port(endpoint)).collect();
        let args = Self { endpoints, context, tls: given.tls, ..Self::default() };
        if args.given_context().is_some() || !args.given_endpoints().is_empty() {
            args.take_up(has_user, true, io).await?;
        }
        let (context, credentials) = args.settled();
        let token = if let Credentials::Token(token) = credentials { Some(token) } else { None };
        Ok(Way { tls: tls_of(&context), endpoints: context.endpoints, token })
    }

    /// The endpoint at which `client` was last answered, as it was written.
    pub(crate) fn answering(&self, client: &Client) -> String {
        let answering = client.preferred_endpoint();
        let mut written = self.settled().0.endpoints.into_iter();
        written.find(|it| it.rsplit("://").next() == Some(answering)).unwrap_or_else(|| answering.to_owned())
    }

    /// An option and its value that lead to the cluster of `client` from any terminal and after any login:
    /// the saved name, or else one endpoint.
    pub(crate) fn place(&self, client: &Client) -> (&'static str, String) {
        match self.saved.get() {
            Some(saved) => ("context", saved.name.clone()),
            None => ("endpoints", self.answering(client)),
        }
    }

    /// The cluster, and the credentials of its saved login.
    pub(super) fn settled(&self) -> (Context, Credentials) {
        match self.saved.get() {
            Some(saved) => (saved.context.clone(), saved.credentials.clone()),
            None => (self.over(Context::default()), Credentials::Nobody),
        }
    }

    pub(super) fn secret(&self, context: &Context) -> Result<Option<String>, Failure> {
        let cluster_secret_file = context.cluster_secret_file.clone();
        let given = SecretArgs { cluster_secret_file, ..self.secret.clone() }.read()?;
        // The secret of a local cluster is not that of a saved one, which may be behind a tunnel.
        let is_anonymous = matches!(self.settled().1, Credentials::Nobody);
        Ok(given.or_else(|| found_secret(&context.endpoints).filter(|_| is_anonymous)))
    }

    /// Says which of the credentials a node has refused: nodes take a secret for one more token.
    pub(crate) fn explain(&self, failure: Failure) -> Failure {
        let (context, credentials) = self.settled();
        let has_user = self.login.is_given() || !matches!(credentials, Credentials::Nobody);
        let has_secret = || self.secret(&context).is_ok_and(|secret| secret.is_some());
        let wrong_secret = |failure: Failure| {
            failure
                .saying("the cluster does not accept this secret")
                .hint("check --cluster-secret-file and KVORUM_CLUSTER_SECRET, or log in as root")
        };
        match (failure.code(), self.saved.get()) {
            ("invalid_token", _) if !has_user && has_secret() => wrong_secret(failure),
            ("invalid_cluster_secret", _) if has_secret() => wrong_secret(failure),
            ("invalid_token" | "old_auth_revision" | "unauthenticated", Some(Saved { name, .. }))
                if context.user.is_some() && !self.login.is_given() =>
            {
                failure.hint(format!("log in again with `kvorum login {}`", quoted(name)))
            }
            ("unreachable", Some(Saved { name, .. })) if failure.has_not_running_hint() => {
                failure.hint(format!("is the cluster {name} running? `kvorum login --list` shows all"))
            }
            _ => failure,
        }
    }
}

fn tls_of(context: &Context) -> TlsOptions {
    let file = |path: &Option<PathBuf>| path.clone().map(PathBuf::into_os_string);
    TlsOptions {
        ca: file(&context.cacert),
        certificate: file(&context.cert),
        key: file(&context.key),
        skip_verify: context.insecure_skip_tls_verify,
    }
}

/// The endpoint with the usual port if it names none.
pub(crate) fn with_port(endpoint: &str) -> String {
    let endpoint = endpoint.trim().trim_end_matches('/');
    let host = endpoint.split_once("://").map_or(endpoint, |(_, host)| host);
    let lacks_port = host.ends_with(']') || !(host.is_empty() || host.contains(':'));
    if lacks_port { format!("{endpoint}:{DEFAULT_PORT}") } else { endpoint.to_owned() }
}
