//! How connections to peers are made.
//!
//! An address does not say what its node has, so a handshake offers the most that this node has. While a
//! cluster changes over, a node that lacks it is called again with less. Each new connection begins with the
//! most again: the other may have been given it meanwhile, and may refuse less from then on.

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use kvorum_client_tls::{Flaw, PortInfo, PortKind, WrongPort, plain_names};
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error, InvalidMessage};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};

use crate::accept::Policy;
use crate::handshake_error::{Cause, OTHER_SECRET, authorities, explain_alert, tls_error};
use crate::secret::ClusterSecret;
use crate::stream::Stream;
use crate::tls::Tls;
use crate::{HTTP_1, PEER_AND_SECRET_PROTOCOL, PEER_PROTOCOL};

/// How long a handshake may take.
const PATIENCE: Duration = Duration::from_secs(5);

/// Why there is no connection to a peer. Each text says what to do.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The other side has no certificates for nodes, and this one demands them.
    #[error(
        "it has no certificates for nodes, and this node has; give it some too, or start this node with \
         --peer-allow-plaintext until it has some"
    )]
    NoCertificates,
    /// The other side has no secret, or differs from this one in whether it has certificates.
    #[error(
        "it was started without a cluster secret, or only one of the two nodes has certificates for nodes; \
         start all nodes with the same --cluster-secret-file, and with --peer-allow-plaintext until all have \
         certificates"
    )]
    NoSecret,
    /// The other side does not prove this node's secret.
    #[error("{OTHER_SECRET}")]
    OtherSecret,
    /// The address is a node's port for something else than peers.
    #[error("{0}")]
    WrongPort(WrongPort),
    /// The handshake failed.
    #[error("{0}")]
    Refused(String),
    /// Nobody took the connection.
    #[error("no connection")]
    Unreachable(#[source] Box<dyn StdError + Send + Sync>),
}

/// Makes connections to peers; by default in plain text.
#[derive(Debug, Clone, Default)]
pub struct Connector {
    policy: Policy,
    secret: Option<Arc<ClusterSecret>>,
}

impl Connector {
    /// A connector on the terms of `policy`, as they are at each connection, which proves `secret`.
    pub fn new(policy: Policy, secret: Option<Arc<ClusterSecret>>) -> Self {
        Self { policy, secret }
    }

    /// Connects to the peer that is called `host`, over connections that `dial` makes.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub async fn connect<Dialed, E>(
        &self,
        mut dial: impl FnMut() -> Dialed,
        host: &str,
    ) -> Result<Stream<TcpStream>, ConnectError>
    where
        Dialed: Future<Output = Result<TcpStream, E>>,
        E: StdError + Send + Sync + 'static,
    {
        let unreachable = |error: E| ConnectError::Unreachable(error.into());
        let demands_secret = self.secret.as_ref().is_some_and(|secret| secret.is_demanded());
        let mut offers = Vec::new();
        if let Some(tls) = &self.policy.tls {
            let name = ServerName::try_from(host.to_owned()).map_err(|_| {
                let reason = format!("no certificate can bear its name {host:?}; have it advertise another");
                ConnectError::Refused(reason)
            })?;
            let protocols: &[&[u8]] = match &self.secret {
                Some(_) if demands_secret => &[PEER_AND_SECRET_PROTOCOL],
                Some(_) => &[PEER_AND_SECRET_PROTOCOL, PEER_PROTOCOL, HTTP_1],
                None => &[PEER_PROTOCOL, HTTP_1],
            };
            offers.push((tls.client(protocols), name, Some(&**tls)));
        }
        if let Some(secret) = self.secret.as_ref().filter(|_| self.policy.takes_plain_text()) {
            let (config, name) = secret.client();
            offers.push((config, name, None));
        }
        let mut has_plain_reply = false;
        for (config, name, tls) in offers {
            let stream = dial().await.map_err(unreachable)?;
            let shaken = timeout(PATIENCE, Box::pin(self.shake_hands(stream, config, name, tls.is_none())));
            match shaken.await {
                Ok(Ok(stream)) => return stream.ok_or(ConnectError::OtherSecret),
                Ok(Err(error)) if is_plain_reply(&error) => has_plain_reply = true,
                Ok(Err(error)) if lacks_the_offer(&error) => {}
                Ok(Err(error)) => return Err(ConnectError::Refused(explain(&error, tls, host))),
                Err(_) => {
                    return Err(ConnectError::Refused(format!(
                        "its handshake took longer than {PATIENCE:?}"
                    )));
                }
            }
        }
        if !demands_secret && self.policy.takes_plain_text() {
            return dial().await.map(Stream::Plain).map_err(unreachable);
        }
        // A port for clients replies to a node's handshake in plain text, as a node without TLS does.
        if has_plain_reply && let Some(wrong) = PortInfo::probe(dial(), PortKind::Peer).await {
            return Err(ConnectError::WrongPort(wrong));
        }
        Err(if demands_secret { ConnectError::NoSecret } else { ConnectError::NoCertificates })
    }

    /// `None` if the secret had to be proven and was not. That is so `without_files` whatever the other side
    /// chooses: it must not get past the proof by choosing no protocol.
    async fn shake_hands(
        &self,
        stream: TcpStream,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        without_files: bool,
    ) -> io::Result<Option<Stream<TcpStream>>> {
        let mut stream = TlsConnector::from(config).connect(name, stream).await?;
        let is_chosen = stream.get_ref().1.alpn_protocol() == Some(PEER_AND_SECRET_PROTOCOL);
        if let Some(secret) = &self.secret
            && (secret.is_demanded() || without_files || is_chosen)
            && !secret.prove(&mut stream).await?
        {
            return Ok(None);
        }
        Ok(Some(Stream::Tls(Box::new(TlsStream::Client(stream)))))
    }
}

/// Whether the other side has replied to a handshake in plain text.
fn is_plain_reply(error: &io::Error) -> bool {
    matches!(tls_error(error), Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)))
}

/// Whether the other side speaks none of the protocols that it was offered.
fn lacks_the_offer(error: &io::Error) -> bool {
    matches!(tls_error(error), Some(Error::AlertReceived(AlertDescription::NoApplicationProtocol)))
}

/// The failure of a handshake with `host`, by the files of `tls` if it was made with any, and what to do.
#[expect(clippy::wildcard_enum_match_arm, reason = "the library may add others, which are told alike")]
fn explain(error: &io::Error, tls: Option<&Tls>, host: &str) -> String {
    match (tls_error(error), tls.map(Tls::settings)) {
        (Some(Error::AlertReceived(alert)), _) => explain_alert(*alert)
            .map_or_else(|| format!("it ended the handshake ({alert:?}); its log says why"), str::to_owned),
        (Some(Error::InvalidCertificate(wrong)), Some(settings)) => match wrong {
            CertificateError::NotValidForNameContext { presented, .. } if Flaw::of(wrong).is_none() => {
                let names = plain_names(presented);
                format!(
                    "its certificate is for {names} and not for {host}; give it one for {host}, or have it \
                     advertise a name of its certificate"
                )
            }
            CertificateError::UnknownIssuer => {
                format!("its certificate is not signed by {}; add its authority there", authorities(settings))
            }
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                "its certificate is not made for servers; members need the usages serverAuth and clientAuth"
                    .to_owned()
            }
            _ => Cause::of(error).explain(Some(settings)),
        },
        (Some(Error::InvalidCertRevocationList(_)), settings) => Cause::List.explain(settings),
        (Some(other), _) => other.to_string(),
        (None, _) => format!("the connection ended during the handshake: {error}"),
    }
}

/// The reason for which a peer ended a connection because of this node's certificate, if that is behind
/// `error`. With TLS 1.3 it is told only after the handshake. Such a peer has read no request.
pub fn refused_certificate(error: &(dyn StdError + 'static)) -> Option<&'static str> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(Error::AlertReceived(alert)) = error.downcast_ref::<io::Error>().and_then(tls_error) {
            return explain_alert(*alert);
        }
        cause = error.source();
    }
    None
}
