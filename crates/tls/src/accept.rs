//! How those who connect to a listener are met.
//!
//! The first byte tells TLS from plain text, and the protocols that a handshake names tell members
//! from clients. All of it has one deadline.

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

use crate::handshake_error::Cause;
use crate::rejections::Refusals;
use crate::secret::ClusterSecret;
use crate::stream::Stream;
use crate::tls::Tls;
use crate::{HTTP_1, PEER_AND_SECRET_PROTOCOL, PEER_PROTOCOL, SECRET_PROTOCOL, verify};

/// The byte that opens a handshake.
const HANDSHAKE: u8 = 0x16;

/// The bytes by which plain text is told apart.
const FIRST_BYTES: usize = 3;

/// The beginning of HTTP/2 in plain text. Its clients can't read what HTTP/1.1 answers.
const PREFACE: &[u8] = b"PRI";

/// How long somebody who was refused may take to read why.
const FAREWELL: Duration = Duration::from_secs(1);

/// The most that is read from it meanwhile: what is left unread would take the answer back.
const MOST_UNREAD: u64 = 64 << 10;

/// How one party is met.
#[derive(Debug, Clone, Default)]
pub struct Policy {
    /// `None` for plain text.
    pub tls: Option<Arc<Tls>>,
    /// Whether plain text will do as well.
    pub allows_plain_text: bool,
}

impl Policy {
    /// Whether it does without the certificates of `tls`.
    pub(crate) fn takes_plain_text(&self) -> bool {
        self.tls.is_none() || self.allows_plain_text
    }

    /// Whether its requests are answered without a handshake of its own kind.
    fn takes_anybody(&self) -> bool {
        self.allows_plain_text || self.tls.as_ref().is_none_or(|tls| !tls.settings().requires_client_cert)
    }
}

/// Meets those who connect to a listener.
#[derive(Debug)]
pub struct Acceptor {
    listener: &'static str,
    /// Those that clients may speak, the most wanted first.
    protocols: &'static [&'static [u8]],
    /// `None` if they are not served.
    clients: Option<Policy>,
    peers: Option<Policy>,
    secret: Option<Arc<ClusterSecret>>,
    patience: Duration,
    refusals: Arc<Refusals>,
    port_info: Option<PortInfo>,
}

/// A connection that was accepted.
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own, and they come in many mixes")]
#[derive(Debug)]
pub struct Accepted {
    /// The connection.
    pub stream: Stream<TcpStream>,
    /// The names in the client's certificate, if they say who it is.
    pub names: Arc<[String]>,
    /// Whether clients may send their requests on it.
    pub is_for_clients: bool,
    /// Whether members may.
    pub is_for_peers: bool,
    /// Whether the handshake has verified the caller's certificate or secret. It is no stranger then.
    pub is_proven: bool,
    /// Whether the caller has proven that it knows the cluster's secret.
    pub knows_secret: bool,
}

/// The terms of one handshake.
struct Terms<'a> {
    config: Arc<ServerConfig>,
    /// The operator's files, unless the secret alone is proven.
    tls: Option<&'a Tls>,
    /// Whether they are those for members.
    is_peers: bool,
}

/// Why a handshake failed, and with whom in mind.
struct Refused<'a> {
    cause: Cause,
    tls: Option<&'a Tls>,
}

impl Default for Acceptor {
    /// Accepts everybody in plain text.
    fn default() -> Self {
        Self::new("any", &[HTTP_1], Some(Policy::default()), Some(Policy::default()), Arc::default())
    }
}

impl Acceptor {
    /// An acceptor for the listener of this name, which serves the parties that are given.
    pub fn new(
        listener: &'static str,
        protocols: &'static [&'static [u8]],
        clients: Option<Policy>,
        peers: Option<Policy>,
        refusals: Arc<Refusals>,
    ) -> Self {
        Self {
            listener,
            protocols,
            clients,
            peers,
            secret: None,
            patience: Duration::from_secs(10),
            refusals,
            port_info: None,
        }
    }

    /// Sets the description that callers get who have connected to the wrong port. A listener that serves
    /// both clients and peers has none.
    #[must_use]
    pub fn with_port_info(self, port_info: Option<PortInfo>) -> Self {
        Self { port_info, ..self }
    }

    /// Returns what [`Self::with_port_info`] has set.
    pub fn port_info(&self) -> Option<PortInfo> {
        self.port_info
    }

    /// The same, where members prove `secret` if there is one and members are served.
    #[must_use]
    pub fn with_secret(self, secret: Option<Arc<ClusterSecret>>) -> Self {
        Self { secret: secret.filter(|_| self.peers.is_some()), ..self }
    }

    /// The same with another deadline for handshakes.
    #[must_use]
    pub fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Whether nobody is met with TLS.
    pub fn is_plain(&self) -> bool {
        self.secret.is_none() && [&self.clients, &self.peers].into_iter().flatten().all(|it| it.tls.is_none())
    }

    /// Whether clients are served.
    pub fn serves_clients(&self) -> bool {
        self.clients.is_some()
    }

    /// Whether clients are served who show no certificate.
    pub fn serves_anybody(&self) -> bool {
        self.clients.as_ref().is_some_and(Policy::takes_anybody)
    }

    /// Meets somebody who has connected; `None` if it was refused, which the log says then.
    ///
    /// # Cancel safety
    /// When dropped, the connection is closed.
    pub async fn accept(&self, stream: TcpStream) -> Option<Accepted> {
        if self.is_plain() {
            return Some(self.plain(stream));
        }
        let remote = stream.peer_addr().ok().map(|remote| remote.ip().to_canonical());
        let refused = match timeout(self.patience, Box::pin(self.meet(stream))).await {
            Ok(Ok(accepted)) => return accepted,
            Ok(Err(refused)) => refused,
            Err(_) => Refused { cause: Cause::Silence, tls: None },
        };
        let why = refused.cause.explain(refused.tls.map(Tls::settings));
        self.refusals.note(self.listener, remote, refused.cause, &why);
        None
    }

    fn plain(&self, stream: TcpStream) -> Accepted {
        let takes = |party: &Option<Policy>| party.as_ref().is_some_and(Policy::takes_plain_text);
        Accepted {
            stream: Stream::Plain(stream),
            names: Arc::default(),
            is_for_clients: takes(&self.clients),
            is_for_peers: takes(&self.peers),
            is_proven: false,
            knows_secret: false,
        }
    }

    /// `None` if it has gone without a word, as those do who only look whether somebody listens.
    async fn meet(&self, stream: TcpStream) -> Result<Option<Accepted>, Refused<'_>> {
        let mut first = [0; FIRST_BYTES];
        let Ok(seen @ 1..) = stream.peek(&mut first).await else { return Ok(None) };
        if first.first() != Some(&HANDSHAKE) {
            let accepted = self.plain(stream);
            if accepted.is_for_clients || accepted.is_for_peers {
                return Ok(Some(accepted));
            }
            let first = first.get(..seen).unwrap_or_default();
            if let Stream::Plain(mut stream) = accepted.stream {
                if first.first().is_some_and(u8::is_ascii_uppercase) && first != PREFACE {
                    self.refuse(&mut stream, "This port speaks TLS: use https:// instead of http://.").await;
                }
                farewell(&mut stream).await;
            }
            // A probe follows a failed handshake, whose real cause is in the log already.
            let is_probe = PortInfo::PROBE_METHOD.as_bytes().starts_with(first);
            return if is_probe { Ok(None) } else { Err(Refused { cause: Cause::PlainText, tls: None }) };
        }
        let mut hello = LazyConfigAcceptor::new(Hello::default(), stream);
        let mut start = match (&mut hello).await {
            Ok(start) => start,
            Err(error) => {
                if let Some(mut stream) = hello.take_io() {
                    farewell(&mut stream).await;
                }
                return Err(Refused { cause: Cause::of(&error), tls: None });
            }
        };
        let Terms { config, tls, is_peers } = match self.terms(&start.client_hello()) {
            Ok(terms) => terms,
            Err(cause) => {
                // As a listener without any TLS answers, by which clients know what is wrong.
                let advice = "This port speaks plain text: use http:// instead of https://.";
                self.refuse(&mut start.io, advice).await;
                farewell(&mut start.io).await;
                return Err(Refused { cause, tls: None });
            }
        };
        let mut stream = match start.into_stream(config).into_fallible().await {
            Ok(stream) => stream,
            Err((error, mut stream)) => {
                farewell(&mut stream).await;
                return Err(Refused { cause: Cause::of(&error), tls });
            }
        };
        let chosen = stream.get_ref().1.alpn_protocol();
        let has_to_prove = tls.is_none() || chosen == Some(PEER_AND_SECRET_PROTOCOL);
        if let Some(secret) = self.secret.as_ref().filter(|_| has_to_prove) {
            match secret.check(&mut stream).await {
                Ok(true) => {}
                Ok(false) => return Err(Refused { cause: Cause::Secret, tls }),
                Err(error) => return Err(Refused { cause: Cause::of(&error), tls }),
            }
            let accepted = self.secured(stream, tls, is_peers);
            return Ok(Some(Accepted {
                is_for_clients: false,
                is_proven: true,
                knows_secret: true,
                ..accepted
            }));
        }
        Ok(Some(self.secured(stream, tls, is_peers)))
    }

    /// The terms for somebody who opens with `hello`. If one party alone has certificates, everybody who
    /// speaks TLS is met with them. A member that offers what this node lacks is told so by the handshake.
    fn terms(&self, hello: &ClientHello<'_>) -> Result<Terms<'_>, Cause> {
        let names = |protocol| hello.alpn().is_some_and(|mut named| named.any(|name| name == protocol));
        let is_a_member = [PEER_PROTOCOL, SECRET_PROTOCOL, PEER_AND_SECRET_PROTOCOL].into_iter().any(names);
        let by_secret = || {
            self.secret.as_ref().map(|secret| Terms { config: secret.server(), tls: None, is_peers: true })
        };
        let as_member = || {
            let tls = self.peers.as_ref()?.tls.as_deref()?;
            let protocols: &[&[u8]] = match self.secret {
                Some(_) => &[PEER_AND_SECRET_PROTOCOL, PEER_PROTOCOL, HTTP_1],
                None => &[PEER_PROTOCOL, HTTP_1],
            };
            Some(Terms { config: tls.server(protocols), tls: Some(tls), is_peers: true })
        };
        let as_client = || {
            let tls = self.clients.as_ref()?.tls.as_deref()?;
            Some(Terms { config: tls.server(self.protocols), tls: Some(tls), is_peers: false })
        };
        let wanted = if is_a_member { PortKind::Peer } else { PortKind::Client };
        let is_wrong_port = self.port_info.and_then(|info| info.mismatch(wanted)).is_some();
        let terms = if !is_a_member {
            as_client().or_else(as_member)
        } else if is_wrong_port {
            // A handshake with the clients' certificate would fail for a misleading reason.
            None
        } else if names(SECRET_PROTOCOL) && self.peers.as_ref().is_some_and(Policy::takes_plain_text) {
            by_secret().or_else(as_member).or_else(as_client)
        } else {
            as_member().or_else(by_secret).or_else(as_client)
        };
        terms.ok_or(if is_wrong_port && (is_a_member || self.clients.is_none()) {
            Cause::WrongPort
        } else {
            Cause::Protocol
        })
    }

    /// Gives `advice` to a client, as an answer of HTTP/1.1 in plain text.
    async fn refuse(&self, stream: &mut TcpStream, advice: &str) {
        let port = self.port_info.map(|info| format!("{}: {info}\r\n", PortInfo::HEADER)).unwrap_or_default();
        // The caller may be a node without certificates, for which the advice is right, or a client.
        let wrong = self.port_info.filter(|_| self.clients.is_none());
        let wrong = wrong.and_then(|info| info.mismatch(PortKind::Client));
        let note = wrong.map(|wrong| format!(" For clients, {wrong}.")).unwrap_or_default();
        let length = advice.len() + note.len() + 1;
        let answer = format!(
            "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\n{port}connection: close\r\n\r\n{advice}{note}\n"
        );
        // It may have gone.
        let _ = stream.write_all(answer.as_bytes()).await;
    }

    fn secured(
        &self,
        stream: tokio_rustls::server::TlsStream<TcpStream>,
        tls: Option<&Tls>,
        is_peers: bool,
    ) -> Accepted {
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let names =
            certificate.filter(|_| tls.is_some_and(|tls| tls.settings().names_users)).map(verify::owner);
        let takes = |party: &Option<Policy>| party.as_ref().is_some_and(Policy::takes_anybody);
        Accepted {
            is_proven: certificate.is_some(),
            names: names.unwrap_or_default(),
            is_for_clients: !is_peers || takes(&self.clients),
            is_for_peers: is_peers || takes(&self.peers),
            knows_secret: false,
            stream: Stream::Tls(Box::new(TlsStream::Server(stream))),
        }
    }
}

/// Lets the other side read what it was told last. A connection that is closed while there is
/// something to read is reset, and takes that back.
async fn farewell(stream: &mut TcpStream) {
    let reading = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(MOST_UNREAD), &mut tokio::io::sink()).await
    };
    let _: Result<io::Result<_>, _> = timeout(FAREWELL, reading).await;
}
