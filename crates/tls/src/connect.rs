//! Client side of connections to peers.
//!
//! An address does not reveal how its node is configured, so the first handshake offers the strongest
//! security this node has. During a rolling change, a peer that lacks it is redialed with a weaker offer.
//! Every new connection starts from the strongest offer again: the peer may have been upgraded since, and may
//! now reject anything weaker.

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use kvorum_client_tls::{CertLint, PortInfo, PortKind, WrongPort, describe_network_error, host_names};
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error, InvalidMessage};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};

use crate::accept::Policy;
use crate::handshake_error::{
    HandshakeError, SECRET_MISMATCH, describe_trusted_cas, explain_alert, tls_error,
};
use crate::revocable::RevocableStream;
use crate::secret::ClusterSecret;
use crate::stream::Stream;
use crate::tls::Tls;
use crate::{HTTP_1, PEER_AND_SECRET_PROTOCOL, PEER_PROTOCOL};

/// Timeout for one handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Error connecting to a peer. Each message says how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The peer has no peer certificates, and this node requires them.
    #[error(
        "it has no peer certificates, but this node does; give it certificates too, or start this node with \
         --peer-allow-plaintext until it has them"
    )]
    NoCertificates,
    /// The peer has no cluster secret, or only one of the two nodes has peer certificates.
    #[error(
        "it was started without a cluster secret, or only one of the two nodes has peer certificates; \
         start all nodes with the same --cluster-secret-file, and with --peer-allow-plaintext until all have \
         certificates. If it is not a Kvorum node, correct the address"
    )]
    NoSecret,
    /// The peer failed to authenticate with this node's cluster secret.
    #[error("{SECRET_MISMATCH}")]
    SecretMismatch,
    /// The address belongs to a node, but is not its peer port.
    #[error("{0}")]
    WrongPort(WrongPort),
    /// The handshake failed.
    #[error("{0}")]
    Handshake(String),
    /// The TCP connection could not be established.
    #[error("no connection")]
    Unreachable(#[source] Box<dyn StdError + Send + Sync>),
}

/// Connects to peers. The default connector uses plaintext.
#[derive(Debug, Clone, Default)]
pub struct Connector {
    policy: Policy,
    secret: Option<Arc<ClusterSecret>>,
}

impl Connector {
    /// Creates a connector that authenticates with `secret`, and uses the certificates of `policy` that are
    /// current at each connection.
    pub fn new(policy: Policy, secret: Option<Arc<ClusterSecret>>) -> Self {
        Self { policy, secret }
    }

    /// Connects to the peer named `host`. Calls `dial` for each TCP connection it needs.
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
        let requires_secret = self.secret.as_ref().is_some_and(|secret| secret.is_required());

        // List the handshakes to offer, in order of preference: with certificates, then with the secret alone.
        let mut offers = Vec::new();
        if let Some(tls) = &self.policy.tls {
            let name = ServerName::try_from(host.to_owned()).map_err(|_| {
                let reason = format!(
                    "its host name {host:?} is not valid in a certificate; have it advertise a different one"
                );
                ConnectError::Handshake(reason)
            })?;
            let protocols: &[&[u8]] = match &self.secret {
                Some(_) if requires_secret => &[PEER_AND_SECRET_PROTOCOL],
                Some(_) => &[PEER_AND_SECRET_PROTOCOL, PEER_PROTOCOL, HTTP_1],
                None => &[PEER_PROTOCOL, HTTP_1],
            };
            offers.push((tls.client(protocols), name, Some(&**tls)));
        }
        if self.policy.accepts_plain_text()
            && let Some(secret) = &self.secret
        {
            let (config, name) = secret.client();
            offers.push((config, name, None));
        }

        // Try each on a new connection. Go on to the next only if the peer does not support this one.
        let mut has_plain_reply = false;
        for (config, name, tls) in offers {
            let stream = dial().await.map_err(unreachable)?;
            let attempt = timeout(HANDSHAKE_TIMEOUT, Box::pin(self.handshake(stream, config, name, tls)));
            match attempt.await {
                Ok(Ok(stream)) => return stream.ok_or(ConnectError::SecretMismatch),
                Ok(Err(error)) if is_plain_reply(&error) => has_plain_reply = true,
                Ok(Err(error)) if is_alpn_mismatch(&error) => {}
                Ok(Err(error)) => return Err(ConnectError::Handshake(explain(&error, tls, host))),
                Err(_) => {
                    return Err(ConnectError::Handshake(format!(
                        "its handshake timed out after {HANDSHAKE_TIMEOUT:?}"
                    )));
                }
            }
        }

        // The peer supports none of them, so fall back to plaintext if that is allowed.
        if !requires_secret && self.policy.accepts_plain_text() {
            return dial().await.map(Stream::Plain).map_err(unreachable);
        }

        // A client port responds to a peer handshake in plaintext, just like a node without TLS.
        if has_plain_reply && let Some(wrong) = PortInfo::probe(dial(), PortKind::Peer).await {
            return Err(ConnectError::WrongPort(wrong));
        }
        Err(if requires_secret { ConnectError::NoSecret } else { ConnectError::NoCertificates })
    }

    /// Performs one handshake. Returns `None` if the peer had to authenticate with the cluster secret and
    /// failed. Without `tls` that is always required, so that a peer cannot bypass it by selecting no
    /// ALPN protocol.
    async fn handshake(
        &self,
        stream: TcpStream,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        tls: Option<&Tls>,
    ) -> io::Result<Option<Stream<TcpStream>>> {
        let mut stream = TlsConnector::from(config).connect(name.clone(), stream).await?;
        let is_chosen = stream.get_ref().1.alpn_protocol() == Some(PEER_AND_SECRET_PROTOCOL);
        if let Some(secret) = &self.secret
            && (secret.is_required() || tls.is_none() || is_chosen)
            && !secret.authenticate_as_client(&mut stream).await?
        {
            return Ok(None);
        }

        let chain = stream.get_ref().1.peer_certificates();
        let registration = tls.zip(chain).and_then(|(tls, chain)| tls.register(chain, Some(name)));
        Ok(Some(Stream::Tls(Box::new(RevocableStream::new(TlsStream::Client(stream), registration)))))
    }
}

/// Returns whether the peer responded to the handshake in plaintext.
fn is_plain_reply(error: &io::Error) -> bool {
    matches!(tls_error(error), Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)))
}

/// Returns whether the peer supports none of the offered ALPN protocols.
fn is_alpn_mismatch(error: &io::Error) -> bool {
    matches!(tls_error(error), Some(Error::AlertReceived(AlertDescription::NoApplicationProtocol)))
}

/// Describes a failed handshake with `host`, and how to fix it. `tls` holds the certificates that were used,
/// if any.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "rustls may add variants, which are all reported the same way"
)]
fn explain(error: &io::Error, tls: Option<&Tls>, host: &str) -> String {
    match (tls_error(error), tls.map(Tls::settings)) {
        (Some(Error::AlertReceived(alert)), _) => explain_alert(*alert)
            .map_or_else(|| format!("it aborted the handshake ({alert:?}); see its log for the reason"), str::to_owned),
        (Some(Error::InvalidCertificate(cert_error)), Some(settings)) => match cert_error {
            CertificateError::NotValidForNameContext { presented, .. } if CertLint::from_error(cert_error).is_none() => {
                let names = host_names(presented);
                format!(
                    "its certificate is for {names} and not for {host}; give it one for {host}, or have it \
                     advertise a name in its certificate"
                )
            }
            CertificateError::UnknownIssuer => {
                format!("its certificate is not signed by {}; add its CA to that file", describe_trusted_cas(settings))
            }
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                "its certificate is not valid for servers; peers need the extended key usages serverAuth and clientAuth"
                    .to_owned()
            }
            _ => HandshakeError::from_io_error(error).explain(Some(settings)),
        },
        (Some(Error::InvalidCertRevocationList(_)), settings) => HandshakeError::RevocationList.explain(settings),
        (Some(other), _) => format!("the TLS handshake failed: {other}"),
        (None, _) => format!("the handshake was interrupted: {}", describe_network_error(error)),
    }
}

/// A peer's rejection of this node's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateRejection {
    /// The cause and its remedy, for the operator.
    pub reason: &'static str,
    /// The certificate was rejected because it has expired.
    pub is_expired: bool,
}

/// Returns why a peer rejected this node's certificate, if that caused `error`. With TLS 1.3 the rejection
/// arrives only after the handshake. Such a peer has not read any request.
pub fn certificate_rejection(error: &(dyn StdError + 'static)) -> Option<CertificateRejection> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(Error::AlertReceived(alert)) = error.downcast_ref::<io::Error>().and_then(tls_error) {
            let is_expired = *alert == rustls::AlertDescription::CertificateExpired;
            return explain_alert(*alert).map(|reason| CertificateRejection { reason, is_expired });
        }
        cause = error.source();
    }
    None
}
