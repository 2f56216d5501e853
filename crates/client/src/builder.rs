//! The [`Client`] and its [`Builder`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kvorum_client_tls::{Tls, no_tls};

use crate::Error;
use crate::cluster_id_check::ClusterPin;
use crate::credentials::Credentials;
use crate::endpoint::{Endpoint, Scheme};
use crate::password_file::{FileLogin, PasswordFile};
use crate::ping::LastResponse;
use crate::stamp::StampCache;

/// Default timeout of a request.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

const DEFAULT_ENDPOINT: &str = "127.0.0.1:21001";
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// A handle to a cluster. Cheap to clone: clones share connections and the preferred endpoint.
#[derive(Clone)]
pub struct Client {
    pub(crate) http: reqwest::Client,
    pub(crate) endpoints: Arc<[Endpoint]>,
    /// Scheme for addresses without one, such as those that members advertise.
    pub(crate) scheme: Scheme,
    /// False if the client was built without a TLS configuration.
    pub(crate) has_tls: bool,
    pub(crate) preferred: Arc<AtomicUsize>,
    pub(crate) last_response: LastResponse,
    pub(crate) cluster_pin: ClusterPin,
    pub(crate) stamps: StampCache,
    pub(crate) credentials: Credentials,
    /// If set, it supplies the user's current password.
    pub(crate) file_login: Option<Arc<FileLogin>>,
    pub(crate) timeout: Duration,
    pub(crate) unreachable_timeout: Duration,
    pub(crate) retries_writes: bool,
}

impl Client {
    /// Returns a builder with default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns the endpoints as `host:port`.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.endpoints.iter().map(Endpoint::authority)
    }

    /// Returns the endpoint that last responded.
    pub fn preferred_endpoint(&self) -> &str {
        let index = self.preferred.load(Ordering::Relaxed);
        self.endpoints.get(index).map_or(DEFAULT_ENDPOINT, Endpoint::authority)
    }

    /// Returns a copy of this client that uses only `endpoint`.
    ///
    /// # Errors
    /// Same as [`Client::with_endpoints`].
    pub fn only(&self, endpoint: &str) -> Result<Self, Error> {
        self.with_endpoints([endpoint])
    }

    /// Returns a copy of this client with different endpoints. Those without `http://` or `https://` use the
    /// client's own scheme, so that advertised member addresses can be passed directly.
    ///
    /// # Errors
    /// `InvalidInput` if the list is empty, an endpoint is not `host:port`, or one starts with `https://` and
    /// the client was built without TLS.
    pub fn with_endpoints<'a>(&self, endpoints: impl IntoIterator<Item = &'a str>) -> Result<Self, Error> {
        let parse = |text: &'a str| {
            let own = self.endpoints.iter().find(|own| own.authority() == text);
            let endpoint = Endpoint::parse(text, own.map_or(self.scheme, Endpoint::scheme))?;
            if endpoint.scheme() == Scheme::Https && !self.has_tls {
                let message = format!("endpoint {text:?} requires TLS, but this client was built without it");
                return Err(Error::InvalidInput(message));
            }
            Ok(endpoint)
        };
        let endpoints = endpoints.into_iter().map(parse).collect::<Result<Arc<[_]>, _>>()?;
        if endpoints.is_empty() {
            return Err(Error::InvalidInput("no endpoints were given".to_owned()));
        }
        let (last_response, cluster_pin, stamps) = Default::default();
        Ok(Self { endpoints, preferred: Arc::default(), last_response, cluster_pin, stamps, ..self.clone() })
    }

    /// Returns a copy of this client that keeps retrying even if no endpoint accepts connections. For use
    /// once the endpoints are known to be valid.
    #[must_use]
    pub fn without_unreachable_timeout(&self) -> Self {
        Self { unreachable_timeout: Duration::MAX, ..self.clone() }
    }

    /// Returns a copy of this client with a different request timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }
}

impl fmt::Debug for Client {
    /// Omits passwords, tokens and the cluster secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.endpoints)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// Builder for a [`Client`].
#[derive(Clone, Default)]
pub struct Builder {
    endpoints: Vec<String>,
    user: Option<(String, String)>,
    file_login: Option<Arc<FileLogin>>,
    token: Option<String>,
    secret: Option<String>,
    tls: Option<Tls>,
    timeout: Option<Duration>,
    unreachable_timeout: Option<Duration>,
    retries_writes: Option<bool>,
}

impl Builder {
    /// Sets the nodes to connect to, as `host:port`. The default is `127.0.0.1:21001`. An `https://` prefix
    /// enables TLS.
    #[must_use]
    pub fn endpoints<I: IntoIterator<Item = S>, S: Into<String>>(mut self, endpoints: I) -> Self {
        self.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the user name and password. Both are sent with every request, in plain text unless TLS is
    /// enabled.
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
        self.file_login = None;
        self
    }

    /// Like [`Self::user`], with the password in a file. Whenever a node rejects the password, the client reads
    /// the file again and retries if it has changed, so sessions and watches survive a password rotation. While
    /// the file is missing or empty, a rejected request is retried until its timeout.
    #[must_use]
    pub fn user_with_password_file(mut self, name: impl Into<String>, file: PasswordFile) -> Self {
        let name = name.into();
        self.user = Some((name.clone(), file.password()));
        self.file_login = Some(Arc::new(FileLogin { name, file }));
        self
    }

    /// Sets a token to send with every request instead of a user and password: either from a login, or a
    /// node's operator token.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Sets the cluster secret. Management requests send it first, and fall back to the user's credentials if
    /// it is rejected. A client with no user or token also uses it for status, user and role requests, but
    /// only if the cluster requires authentication.
    #[must_use]
    pub fn cluster_secret(mut self, secret: impl Into<String>) -> Self {
        self.secret = Some(secret.into());
        self
    }

    /// Uses this TLS configuration for all endpoints that do not start with `http://`. Without it, `https://`
    /// endpoints are verified against the system's CAs.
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

    /// Sets the request timeout, including retries and backoff. The default is [`DEFAULT_TIMEOUT`]. Keep it
    /// below the nodes' `idempotency_ttl` (ten minutes by default): a write retried later than that fails
    /// with [`Error::OutcomeUnknown`].
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets how long to keep retrying when no endpoint accepts a connection. The default is the request
    /// timeout. If this is set, a TLS error on all endpoints fails the request immediately.
    #[must_use]
    pub fn unreachable_timeout(mut self, unreachable_timeout: Duration) -> Self {
        self.unreachable_timeout = Some(unreachable_timeout);
        self
    }

    /// Sets whether puts, deletes and transactions get an idempotency key and are retried after a lost
    /// response. Enabled by default. If disabled, nodes need not store outcomes, but every write interrupted
    /// by a node failure returns [`Error::OutcomeUnknown`].
    #[must_use]
    pub fn repeat_writes(mut self, enabled: bool) -> Self {
        self.retries_writes = Some(enabled);
        self
    }

    /// Builds the client without connecting.
    ///
    /// # Errors
    /// `InvalidInput` if an endpoint is not `host:port`, both a user and a token are set, a credential is not
    /// a valid header value, or a TLS file is invalid.
    pub fn build(self) -> Result<Client, Error> {
        let scheme = if self.tls.is_some() { Scheme::Https } else { Scheme::Http };
        let endpoints = if self.endpoints.is_empty() {
            vec![Endpoint::parse(DEFAULT_ENDPOINT, scheme)?]
        } else {
            self.endpoints.iter().map(|text| Endpoint::parse(text, scheme)).collect::<Result<Vec<_>, _>>()?
        };

        let has_tls =
            self.tls.is_some() || endpoints.iter().any(|endpoint| endpoint.scheme() == Scheme::Https);
        let tls = if has_tls {
            let tls = self.tls.unwrap_or_default().config(&["http/1.1"]);
            tls.map_err(|error| Error::InvalidInput(error.to_string()))?
        } else {
            no_tls()
        };

        let credentials = Credentials::new(self.user, self.token.as_deref(), self.secret.as_deref())?;

        // An endpoint that does not accept the connection must leave time for the others.
        let timeout = self.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let per_endpoint = timeout / u32::try_from(endpoints.len()).unwrap_or(u32::MAX);
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            // A proxy or a redirect could return a response that is not from this cluster.
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            // Shorter than the servers' idle timeout, so that a write is rarely sent on a connection that is
            // being closed.
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .connect_timeout(per_endpoint.clamp(Duration::from_millis(100), MAX_CONNECT_TIMEOUT))
            .user_agent(concat!("kvorum-client/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| Error::InvalidInput(format!("cannot build the HTTP client: {error}")))?;

        Ok(Client {
            http,
            scheme: endpoints.first().map_or(scheme, Endpoint::scheme),
            has_tls,
            endpoints: endpoints.into(),
            preferred: Arc::default(),
            last_response: LastResponse::default(),
            cluster_pin: ClusterPin::default(),
            stamps: StampCache::default(),
            credentials,
            file_login: self.file_login,
            timeout,
            unreachable_timeout: self.unreachable_timeout.unwrap_or(Duration::MAX),
            retries_writes: self.retries_writes.unwrap_or(true),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_credentials() {
        let user = Client::builder().user("bob", "quiet").cluster_secret("hush");
        for client in [user, Client::builder().token("mute")] {
            let output = format!("{:?}", client.build().unwrap());
            assert!(!["quiet", "hush", "mute", "Basic", "Bearer"].iter().any(|word| output.contains(word)));
        }
    }

    #[test]
    fn default_endpoint_is_localhost() {
        let client = Client::builder().build().unwrap();
        assert_eq!(client.endpoints().collect::<Vec<_>>(), [DEFAULT_ENDPOINT]);
        assert_eq!(client.preferred_endpoint(), DEFAULT_ENDPOINT);
    }
}
