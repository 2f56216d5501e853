//! Server side of the TLS handshake.
//!
//! The first byte distinguishes TLS from plaintext, and the ALPN protocols distinguish peers from clients.
//! One deadline covers the whole exchange.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kvorum_client_tls::{PortInfo, PortKind};
use rustls::ServerConfig;
use rustls::server::{Acceptor as Hello, ClientHello};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsStream};

use crate::handshake_error::HandshakeError;
use crate::rejections::HandshakeFailures;
use crate::revocable::RevocableStream;
use crate::secret::ClusterSecret;
use crate::socket::Socket;
use crate::stream::Stream;
use crate::tls::Tls;
use crate::{HTTP_1, PEER_AND_SECRET_PROTOCOL, PEER_PROTOCOL, SECRET_PROTOCOL, verify};

/// Record type that starts a TLS handshake.
const HANDSHAKE: u8 = 0x16;

/// Number of bytes to peek at to classify a plaintext connection.
const FIRST_BYTES: usize = 3;

/// Start of the plaintext HTTP/2 preface. Such clients cannot read an HTTP/1.1 response.
const PREFACE: &[u8] = b"PRI";

/// How long a rejected client has to read the reason before the connection is closed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum bytes drained during that time. Closing with unread data would reset the connection and discard
/// the response.
const MAX_DRAIN_BYTES: u64 = 64 << 10;

/// TLS policy for either clients or peers.
#[derive(Debug, Clone, Default)]
pub struct Policy {
    /// `None` for plaintext only.
    pub tls: Option<Arc<Tls>>,
    /// Whether plaintext is accepted in addition to TLS.
    pub allows_plain_text: bool,
}

impl Policy {
    /// Returns whether connections are allowed without the certificates of `tls`.
    pub(crate) fn accepts_plain_text(&self) -> bool {
        self.tls.is_none() || self.allows_plain_text
    }

    /// Returns whether requests are served without a client certificate verified under this policy.
    fn accepts_anonymous(&self) -> bool {
        self.allows_plain_text || self.tls.as_ref().is_none_or(|tls| !tls.settings().requires_client_cert)
    }
}

/// Performs the server-side handshake for one listener.
#[derive(Debug)]
pub struct Acceptor {
    listener: &'static str,
    /// ALPN protocols offered to clients, in order of preference.
    protocols: &'static [&'static [u8]],
    /// `None` if this listener does not serve clients.
    clients: Option<Policy>,
    peers: Option<Policy>,
    secret: Option<Arc<ClusterSecret>>,
    handshake_timeout: Duration,
    failures: Arc<HandshakeFailures>,
    port_info: Option<PortInfo>,
}

/// An accepted connection.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent and occur in many combinations")]
#[derive(Debug)]
pub struct Accepted<S = TcpStream> {
    /// The connection.
    pub stream: Stream<S>,
    /// The names in the client certificate, if certificates identify users.
    pub names: Arc<[String]>,
    /// Whether the connection may carry client requests.
    pub is_for_clients: bool,
    /// Whether the connection may carry peer requests.
    pub is_for_peers: bool,
    /// Whether the handshake authenticated the remote end, by certificate or cluster secret.
    pub is_authenticated: bool,
    /// Whether the remote end authenticated with the cluster secret.
    pub knows_secret: bool,
    /// Whether a client offered HTTP/1.1 in its TLS handshake, whichever protocol was selected.
    pub offers_http1: bool,
}

/// The configuration selected for one handshake.
struct HandshakeConfig<'a> {
    config: Arc<ServerConfig>,
    /// The operator's certificates; `None` if only the cluster secret is used.
    tls: Option<&'a Tls>,
    /// Whether this is the configuration for peers.
    is_peer_config: bool,
}

/// A failed handshake, with the configuration that was used.
struct FailedHandshake<'a> {
    cause: HandshakeError,
    tls: Option<&'a Tls>,
}

impl Default for Acceptor {
    /// Accepts every connection as plaintext.
    fn default() -> Self {
        Self::new("any", &[HTTP_1], Some(Policy::default()), Some(Policy::default()), Arc::default())
    }
}

impl Acceptor {
    /// Creates an acceptor for the named listener. It serves clients and peers only if their policy is given.
    pub fn new(
        listener: &'static str,
        protocols: &'static [&'static [u8]],
        clients: Option<Policy>,
        peers: Option<Policy>,
        failures: Arc<HandshakeFailures>,
    ) -> Self {
        Self {
            listener,
            protocols,
            clients,
            peers,
            secret: None,
            handshake_timeout: Duration::from_secs(10),
            failures,
            port_info: None,
        }
    }

    /// Sets the port description that is sent to callers that connect to the wrong port. A listener that
    /// serves both clients and peers has none.
    #[must_use]
    pub fn with_port_info(self, port_info: Option<PortInfo>) -> Self {
        Self { port_info, ..self }
    }

    /// Returns the description set by [`Self::with_port_info`].
    pub fn port_info(&self) -> Option<PortInfo> {
        self.port_info
    }

    /// Authenticates peers with `secret`. Has no effect if this listener does not serve peers.
    #[must_use]
    pub fn with_secret(self, secret: Option<Arc<ClusterSecret>>) -> Self {
        let secret = if self.peers.is_some() { secret } else { None };
        Self { secret, ..self }
    }

    /// Sets the handshake timeout.
    #[must_use]
    pub fn with_handshake_timeout(self, handshake_timeout: Duration) -> Self {
        Self { handshake_timeout, ..self }
    }

    /// Returns whether this listener never uses TLS.
    pub fn is_plain(&self) -> bool {
        self.secret.is_none() && [&self.clients, &self.peers].into_iter().flatten().all(|it| it.tls.is_none())
    }

    /// Returns whether this listener serves clients.
    pub fn serves_clients(&self) -> bool {
        self.clients.is_some()
    }

    /// Returns whether this listener serves clients that present no certificate.
    pub fn serves_anonymous_clients(&self) -> bool {
        self.clients.as_ref().is_some_and(Policy::accepts_anonymous)
    }

    /// Performs the handshake on a new connection. Returns `None` if it fails; failures are counted and
    /// logged.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn accept<S: Socket>(&self, stream: S) -> Option<Accepted<S>> {
        if self.is_plain() {
            return Some(self.plain(stream));
        }
        let remote = stream.remote_ip();
        let failure = match timeout(self.handshake_timeout, Box::pin(self.handshake(stream))).await {
            Ok(Ok(accepted)) => return accepted,
            Ok(Err(failure)) => failure,
            Err(_) => FailedHandshake { cause: HandshakeError::Timeout, tls: None },
        };
        let reason = failure.cause.explain(failure.tls.map(Tls::settings));
        self.failures.record(self.listener, remote, failure.cause, &reason);
        None
    }

    fn plain<S>(&self, stream: S) -> Accepted<S> {
        let accepts = |policy: &Option<Policy>| policy.as_ref().is_some_and(Policy::accepts_plain_text);
        Accepted {
            stream: Stream::Plain(stream),
            names: Arc::default(),
            is_for_clients: accepts(&self.clients),
            is_for_peers: accepts(&self.peers),
            is_authenticated: false,
            knows_secret: false,
            offers_http1: false,
        }
    }

    /// Performs the handshake. Returns `None` if the remote end closed without sending anything, as TCP
    /// health checks do.
    async fn handshake<S: Socket>(&self, stream: S) -> Result<Option<Accepted<S>>, FailedHandshake<'_>> {
        let mut first = [0; FIRST_BYTES];
        let Ok(seen @ 1..) = stream.peek(&mut first).await else { return Ok(None) };
        if first.first() != Some(&HANDSHAKE) {
            debug_assert!(seen <= first.len());
            return self.accept_plain_text(stream, first.get(..seen).unwrap_or_default()).await;
        }

        // Read the client hello first, because its protocols select the certificate.
        let mut hello = LazyConfigAcceptor::new(Hello::default(), stream);
        let mut start = match (&mut hello).await {
            Ok(start) => start,
            Err(error) => {
                if let Some(mut stream) = hello.take_io() {
                    lingering_close(&mut stream).await;
                }
                return Err(FailedHandshake { cause: HandshakeError::from_io_error(&error), tls: None });
            }
        };
        let HandshakeConfig { config, tls, is_peer_config } = match self.select_config(&start.client_hello())
        {
            Ok(selected) => selected,
            Err(cause) => {
                // Respond as a listener without TLS would, so that clients can tell what is wrong.
                let advice = "This port speaks plain text: use http:// instead of https://.";
                self.send_bad_request(&mut start.io, advice).await;
                lingering_close(&mut start.io).await;
                return Err(FailedHandshake { cause, tls: None });
            }
        };

        let offers_http1 = offers_protocol(&start.client_hello(), HTTP_1);
        let mut stream = match start.into_stream(config).into_fallible().await {
            Ok(stream) => stream,
            Err((error, mut stream)) => {
                lingering_close(&mut stream).await;
                return Err(FailedHandshake { cause: HandshakeError::from_io_error(&error), tls });
            }
        };

        // The handshake does not check that a peer's certificate may be used from this address.
        let (socket, session) = stream.get_ref();
        let remote = socket.remote_ip();
        if let Some((settings, certificate)) = tls.zip(session.peer_certificates().and_then(<[_]>::first))
            && !settings.accepts_from(certificate, remote).await
        {
            return Err(FailedHandshake { cause: HandshakeError::Address, tls });
        }

        // A peer proves the cluster secret inside the session, instead of a certificate or in addition to one.
        let chosen = stream.get_ref().1.alpn_protocol();
        let needs_secret = tls.is_none() || chosen == Some(PEER_AND_SECRET_PROTOCOL);
        if needs_secret && let Some(secret) = &self.secret {
            match secret.authenticate_as_server(&mut stream).await {
                Ok(true) => {}
                Ok(false) => return Err(FailedHandshake { cause: HandshakeError::Secret, tls }),
                Err(error) => {
                    return Err(FailedHandshake { cause: HandshakeError::from_io_error(&error), tls });
                }
            }
            let accepted = self.secured(stream, tls, is_peer_config);
            return Ok(Some(Accepted {
                is_for_clients: false,
                is_authenticated: true,
                knows_secret: true,
                ..accepted
            }));
        }
        Ok(Some(Accepted { offers_http1, ..self.secured(stream, tls, is_peer_config) }))
    }

    /// Accepts a plaintext connection that starts with the bytes `first`, or closes it if the listener requires TLS.
    /// Returns `None` after closing a port probe, which does not count as a failure.
    async fn accept_plain_text<S: Socket>(
        &self,
        stream: S,
        first: &[u8],
    ) -> Result<Option<Accepted<S>>, FailedHandshake<'_>> {
        let accepted = self.plain(stream);
        if accepted.is_for_clients || accepted.is_for_peers {
            return Ok(Some(accepted));
        }

        if let Stream::Plain(mut stream) = accepted.stream {
            let is_http1 = first.first().is_some_and(u8::is_ascii_uppercase) && first != PREFACE;
            if is_http1 {
                let advice = "This port speaks TLS: use https:// instead of http://.";
                self.send_bad_request(&mut stream, advice).await;
            }
            lingering_close(&mut stream).await;
        }

        // A probe follows a failed handshake, whose real cause has already been logged.
        let is_probe = PortInfo::PROBE_METHOD.as_bytes().starts_with(first);
        if is_probe { Ok(None) } else { Err(FailedHandshake { cause: HandshakeError::PlainText, tls: None }) }
    }

    /// Selects the configuration for a client hello. If only clients or only peers have certificates, those
    /// are used for every TLS connection. A peer that offers a protocol this node lacks learns so from the
    /// handshake.
    fn select_config(&self, hello: &ClientHello<'_>) -> Result<HandshakeConfig<'_>, HandshakeError> {
        let offers = |protocol| offers_protocol(hello, protocol);
        let is_peer = [PEER_PROTOCOL, SECRET_PROTOCOL, PEER_AND_SECRET_PROTOCOL].into_iter().any(offers);
        let wanted = if is_peer { PortKind::Peer } else { PortKind::Client };
        let is_wrong_port = self.port_info.and_then(|info| info.mismatch(wanted)).is_some();

        let selected = if !is_peer {
            self.config_for_clients().or_else(|| self.config_for_peers())
        } else if is_wrong_port {
            // A handshake with the client-facing certificate would fail for a misleading reason.
            None
        } else if offers(SECRET_PROTOCOL) && self.peers.as_ref().is_some_and(Policy::accepts_plain_text) {
            self.config_for_secret().or_else(|| self.config_for_peers()).or_else(|| self.config_for_clients())
        } else {
            self.config_for_peers().or_else(|| self.config_for_secret()).or_else(|| self.config_for_clients())
        };

        selected.ok_or(if is_wrong_port && (is_peer || self.clients.is_none()) {
            HandshakeError::WrongPort
        } else {
            HandshakeError::Protocol
        })
    }

    /// Returns the configuration for peers that authenticate with the cluster secret alone, if there is a secret.
    fn config_for_secret(&self) -> Option<HandshakeConfig<'_>> {
        let secret = self.secret.as_ref()?;
        Some(HandshakeConfig { config: secret.server(), tls: None, is_peer_config: true })
    }

    /// Returns the configuration with the certificate for peers, if there is one.
    fn config_for_peers(&self) -> Option<HandshakeConfig<'_>> {
        let tls = self.peers.as_ref()?.tls.as_deref()?;
        let protocols: &[&[u8]] = match self.secret {
            Some(_) => &[PEER_AND_SECRET_PROTOCOL, PEER_PROTOCOL, HTTP_1],
            None => &[PEER_PROTOCOL, HTTP_1],
        };
        Some(HandshakeConfig { config: tls.server(protocols), tls: Some(tls), is_peer_config: true })
    }

    /// Returns the configuration with the certificate for clients, if there is one.
    fn config_for_clients(&self) -> Option<HandshakeConfig<'_>> {
        let tls = self.clients.as_ref()?.tls.as_deref()?;
        Some(HandshakeConfig { config: tls.server(self.protocols), tls: Some(tls), is_peer_config: false })
    }

    /// Sends `advice` as a plaintext HTTP/1.1 400 response.
    async fn send_bad_request(&self, stream: &mut impl Socket, advice: &str) {
        let port = self.port_info.map_or_default(|info| format!("X-Kvorum-Port: {info}\r\n"));
        // The caller may be a node without certificates, for which the advice is correct, or a client on the
        // wrong port.
        let wrong = if self.clients.is_none() { self.port_info } else { None };
        let wrong = wrong.and_then(|info| info.mismatch(PortKind::Client));
        let port_hint = wrong.map_or_default(|wrong| format!(" For clients, {wrong}."));

        let length = advice.len() + port_hint.len() + 1;
        let response = format!(
            "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\n{port}Connection: close\r\n\r\n{advice}{port_hint}\n"
        );
        // The remote end may already have closed the connection.
        let _ = stream.write_all(response.as_bytes()).await;
    }

    fn secured<S>(
        &self,
        stream: tokio_rustls::server::TlsStream<S>,
        tls: Option<&Tls>,
        is_peer_config: bool,
    ) -> Accepted<S> {
        let chain = stream.get_ref().1.peer_certificates();
        let registration = tls.zip(chain).and_then(|(tls, chain)| tls.register(chain, None));
        let certificate = chain.and_then(<[_]>::first);
        let identifies_users = tls.is_some_and(|tls| tls.settings().identifies_users);
        let names = if identifies_users { certificate.map(verify::subject_names) } else { None };
        let accepts = |policy: &Option<Policy>| policy.as_ref().is_some_and(Policy::accepts_anonymous);
        Accepted {
            is_authenticated: certificate.is_some(),
            names: names.unwrap_or_default(),
            is_for_clients: !is_peer_config || accepts(&self.clients),
            is_for_peers: is_peer_config || accepts(&self.peers),
            knows_secret: false,
            offers_http1: false,
            stream: Stream::Tls(Box::new(RevocableStream::new(TlsStream::Server(stream), registration))),
        }
    }
}

/// Returns whether `hello` names the ALPN `protocol`.
fn offers_protocol(hello: &ClientHello<'_>, protocol: &[u8]) -> bool {
    hello.alpn().is_some_and(|mut named| named.any(|name| name == protocol))
}

/// Shuts down the write side and drains the input, so that the remote end can read the last response. Closing
/// a socket with unread data resets the connection, which discards that response.
async fn lingering_close(stream: &mut impl Socket) {
    let drain = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(MAX_DRAIN_BYTES), &mut tokio::io::sink()).await
    };
    let _: Result<io::Result<_>, _> = timeout(LINGER_TIMEOUT, drain).await;
}
