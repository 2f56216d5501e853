//! The client and how it is made.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kvorum_client_tls::{Tls, no_tls};

use crate::Error;
use crate::cluster_id_check::Allegiance;
use crate::credentials::Credentials;
use crate::endpoint::{Endpoint, Scheme};
use crate::stamp::StampCache;

/// How long a call may take unless the caller says otherwise.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

const DEFAULT_ENDPOINT: &str = "127.0.0.1:21001";
const LONGEST_CONNECT: Duration = Duration::from_secs(2);
const LONGEST_IDLE: Duration = Duration::from_secs(4);

/// A handle on a cluster; cheap to clone, clones share connections and what was
/// learnt about which node answers.
#[derive(Clone)]
pub struct Client {
    pub(crate) http: reqwest::Client,
    pub(crate) endpoints: Arc<[Endpoint]>,
    /// That of addresses without one, as members tell them.
    pub(crate) scheme: Scheme,
    /// False if it knows nobody whom to trust.
    pub(crate) speaks_tls: bool,
    pub(crate) preferred: Arc<AtomicUsize>,
    pub(crate) allegiance: Allegiance,
    pub(crate) stamps: StampCache,
    pub(crate) credentials: Credentials,
    pub(crate) timeout: Duration,
    pub(crate) patience: Duration,
    pub(crate) repeats_writes: bool,
}

impl Client {
    /// Begins a client.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// The endpoints, as `host:port`.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.endpoints.iter().map(Endpoint::authority)
    }

    /// The endpoint that answered last.
    pub fn preferred_endpoint(&self) -> &str {
        let index = self.preferred.load(Ordering::Relaxed);
        self.endpoints.get(index).map_or(DEFAULT_ENDPOINT, Endpoint::authority)
    }

    /// The same client, speaking to `endpoint` alone.
    ///
    /// # Errors
    /// As for [`Client::among`].
    pub fn only(&self, endpoint: &str) -> Result<Self, Error> {
        self.among([endpoint])
    }

    /// The same client with other endpoints. Those without `http://` or `https://` are spoken to as
    /// the client's own are, so that the addresses that members tell of each other can be followed.
    ///
    /// # Errors
    /// `InvalidInput` if there are none, if one is not `host:port`, or if one begins with `https://`
    /// and the client was made without TLS.
    pub fn among<'a>(&self, endpoints: impl IntoIterator<Item = &'a str>) -> Result<Self, Error> {
        let parse = |text: &'a str| {
            let own = self.endpoints.iter().find(|own| own.authority() == text);
            let endpoint = Endpoint::parse(text, own.map_or(self.scheme, Endpoint::scheme))?;
            if endpoint.scheme() == Scheme::Https && !self.speaks_tls {
                let message = format!("endpoint {text:?} asks for TLS, and this client was made without");
                return Err(Error::InvalidInput(message));
            }
            Ok(endpoint)
        };
        let endpoints = endpoints.into_iter().map(parse).collect::<Result<Arc<[_]>, _>>()?;
        if endpoints.is_empty() {
            return Err(Error::InvalidInput("no endpoint is given".to_owned()));
        }
        let (allegiance, stamps) = Default::default();
        Ok(Self { endpoints, preferred: Arc::default(), allegiance, stamps, ..self.clone() })
    }

    /// The same client, once it is known that there are nodes at its endpoints: it
    /// goes on trying when none can be connected to.
    pub(crate) fn patient(&self) -> Self {
        Self { patience: Duration::MAX, ..self.clone() }
    }

    /// The same client with another time limit for each call.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }
}

impl fmt::Debug for Client {
    /// Leaves out passwords, tokens and the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.endpoints)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// Gathers what a [`Client`] needs.
#[derive(Clone, Default)]
pub struct Builder {
    endpoints: Vec<String>,
    user: Option<(String, String)>,
    token: Option<String>,
    secret: Option<String>,
    tls: Option<Tls>,
    timeout: Option<Duration>,
    patience: Option<Duration>,
    repeats_writes: Option<bool>,
}

impl Builder {
    /// The nodes to speak to, as `host:port`; `127.0.0.1:21001` unless given. `https://` before one
    /// asks for TLS.
    #[must_use]
    pub fn endpoints<I: IntoIterator<Item = S>, S: Into<String>>(mut self, endpoints: I) -> Self {
        self.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// The user to act as, with its password; both are sent with every call, and can be read
    /// on the way unless TLS is spoken.
    ///
    /// ```
    /// # fn example() -> Result<(), kvorum_client::Error> {
    /// use kvorum_client::Client;
    ///
    /// let client = Client::builder().user("billing", "a password").build()?;
    /// assert!(!format!("{client:?}").contains("a password"));
    /// # Ok(())
    /// # }
    /// # example().unwrap();
    /// ```
    #[must_use]
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.user = Some((name.into(), password.into()));
        self
    }

    /// A token to show with every call, in place of a user: that of a login, or the one that a
    /// node keeps for its operator.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// The cluster's secret. Calls that manage the cluster show it, and after it the user's
    /// credentials if it is not believed. For a client without user and token, so do looks at the
    /// cluster and calls for users and roles, but only if the cluster requires a login.
    #[must_use]
    pub fn cluster_secret(mut self, secret: impl Into<String>) -> Self {
        self.secret = Some(secret.into());
        self
    }

    /// Speaks TLS, in this way, to all endpoints that do not begin with `http://`. Without it, those
    /// that begin with `https://` are trusted if one of the system's authorities vouches for them.
    ///
    /// ```
    /// use kvorum_client::{Client, Tls};
    ///
    /// let tls = Tls::new().ca("certs/ca.crt").certificate("certs/billing.crt", "certs/billing.key");
    /// let client = Client::builder().endpoints(["kv1.example.org:21001"]).tls(tls).build();
    /// assert!(client.is_err(), "there are no such files");
    /// ```
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// How long a call may take, retries and waiting included; [`DEFAULT_TIMEOUT`]
    /// unless given. Keep it below the nodes' `idempotency_ttl_ms`, ten minutes by default: a write that is
    /// retried later than that ends as [`Error::OutcomeUnknown`].
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// How long to go on when no endpoint can even be connected to; as long as
    /// the time limit unless given. With it, a fault of TLS on all of them ends a call at once.
    #[must_use]
    pub fn patience_when_unreachable(mut self, patience: Duration) -> Self {
        self.patience = Some(patience);
        self
    }

    /// Whether puts, deletes and transactions get an idempotency key, with which they are sent again when
    /// their answer is lost; they do unless this says otherwise. Without one the nodes have nothing to
    /// remember, and each write that a failing node interrupts ends as [`Error::OutcomeUnknown`].
    #[must_use]
    pub fn repeat_writes(mut self, repeats: bool) -> Self {
        self.repeats_writes = Some(repeats);
        self
    }

    /// Makes the client. Nothing is sent yet.
    ///
    /// # Errors
    /// `InvalidInput` if an endpoint is not `host:port`, if both a user and a token are
    /// given, if one of them or the secret cannot stand in a header, or if a file for TLS does not
    /// hold what it should.
    pub fn build(self) -> Result<Client, Error> {
        let scheme = if self.tls.is_some() { Scheme::Https } else { Scheme::Http };
        let endpoints = if self.endpoints.is_empty() {
            vec![Endpoint::parse(DEFAULT_ENDPOINT, scheme)?]
        } else {
            self.endpoints.iter().map(|text| Endpoint::parse(text, scheme)).collect::<Result<Vec<_>, _>>()?
        };
        let speaks_tls =
            self.tls.is_some() || endpoints.iter().any(|endpoint| endpoint.scheme() == Scheme::Https);
        let tls = if speaks_tls {
            let tls = self.tls.unwrap_or_default().config(&["http/1.1"]);
            tls.map_err(|error| Error::InvalidInput(error.to_string()))?
        } else {
            no_tls()
        };
        let credentials = Credentials::new(self.user, self.token.as_deref(), self.secret.as_deref())?;
        let timeout = self.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let share = timeout / u32::try_from(endpoints.len()).unwrap_or(u32::MAX);
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            // The answer of a proxy or behind a redirect is not this cluster's.
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            // Shorter than servers keep idle connections, so that a write is
            // hardly ever sent into one that is just being closed.
            .pool_idle_timeout(LONGEST_IDLE)
            .connect_timeout(share.clamp(Duration::from_millis(100), LONGEST_CONNECT))
            .user_agent(concat!("kvorum-client/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| Error::InvalidInput(format!("no HTTP client can be made: {error}")))?;
        Ok(Client {
            http,
            scheme: endpoints.first().map_or(scheme, Endpoint::scheme),
            speaks_tls,
            endpoints: endpoints.into(),
            preferred: Arc::default(),
            allegiance: Allegiance::default(),
            stamps: StampCache::default(),
            credentials,
            timeout,
            patience: self.patience.unwrap_or(Duration::MAX),
            repeats_writes: self.repeats_writes.unwrap_or(true),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_not_shown_in_debug_output() {
        let user = Client::builder().user("bob", "quiet").cluster_secret("hush");
        for client in [user, Client::builder().token("mute")] {
            let shown = format!("{:?}", client.build().unwrap());
            assert!(!["quiet", "hush", "mute", "Basic", "Bearer"].iter().any(|word| shown.contains(word)));
        }
    }

    #[test]
    fn the_endpoint_is_local_unless_given() {
        let client = Client::builder().build().unwrap();
        assert_eq!(client.endpoints().collect::<Vec<_>>(), [DEFAULT_ENDPOINT]);
        assert_eq!(client.preferred_endpoint(), DEFAULT_ENDPOINT);
    }
}
