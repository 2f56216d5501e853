//! Diagnosis of failed TLS handshakes, with messages that name the side and the cause.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConnection, InvalidMessage};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::network_error::causes;
use crate::{CertLint, PortInfo, PortKind, Usage, WrongPort};

/// Timeout for a server's reply to a `ClientHello` probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const DAY: u64 = 24 * 60 * 60;

/// Why a connection could not be established. No request was executed on it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TlsFault {
    /// The server requires TLS, but the client connected without it.
    #[error("it requires TLS, but the client connected without it")]
    TlsExpected,
    /// The client used TLS, but the server does not.
    #[error("it does not use TLS")]
    NoTls,
    /// The server closed the connection during the handshake.
    #[error(
        "it closed the connection during the handshake; it may be at its connection limit, or not use TLS"
    )]
    Closed,
    /// The server's certificate is not signed by a trusted CA.
    #[error("its certificate is not signed by a trusted CA")]
    UnknownCa,
    /// The server's certificate does not match the requested name.
    #[error("its certificate is not for {requested}, but for {names}")]
    NameMismatch {
        /// The name or address that the client connected to.
        requested: String,
        /// The names in the certificate.
        names: String,
    },
    /// The server's certificate has expired.
    #[error("its certificate has expired{0}")]
    Expired(String),
    /// The server's certificate is not valid yet.
    #[error("its certificate is not valid yet")]
    NotValidYet,
    /// The server requires a client certificate, and none was presented.
    #[error("it requires a client certificate, and none was presented")]
    CertificateRequired,
    /// The server rejected the client's certificate.
    #[error("it rejected this client's certificate: {0}")]
    CertificateRejected(&'static str),
    /// The address is one of a node's non-client ports.
    #[error(transparent)]
    WrongPort(WrongPort),
    /// Any other TLS error.
    #[error("TLS failed: {0}")]
    Other(String),
}

impl TlsFault {
    /// Returns the TLS fault in an error's source chain, if there is one.
    pub fn from_error(error: &(dyn Error + 'static)) -> Option<Self> {
        causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>()).map(Self::from)
    }

    /// Returns the TLS fault of a failed handshake, which includes a server that closes the connection
    /// without an alert.
    pub fn from_handshake_error(error: &(dyn Error + 'static)) -> Option<Self> {
        let kinds = [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset];
        let is_closed = |cause: &io::Error| kinds.contains(&cause.kind());
        let was_closed = || causes(error).filter_map(|cause| cause.downcast_ref()).any(is_closed);
        Self::from_error(error).or_else(|| was_closed().then_some(Self::Closed))
    }

    /// Replaces the fault with [`Self::WrongPort`] if `addr`, which is `host:port`, is not a node's client
    /// port. Other ports have different certificates or none, so the handshake fails for misleading reasons.
    pub async fn or_wrong_port(self, addr: &str) -> Self {
        if !self.is_permanent() {
            return self;
        }
        PortInfo::probe(TcpStream::connect(addr), PortKind::Client).await.map_or(self, Self::WrongPort)
    }

    /// Returns whether the fault persists until an operator fixes it. A server that only closed the
    /// connection may be restarting, or temporarily at its connection limit.
    pub fn is_permanent(&self) -> bool {
        !matches!(self, Self::Closed)
    }

    /// Returns whether the server objected to the client's certificate. With TLS 1.3 that happens after the
    /// client has sent its first request, which the server then ignores.
    pub fn is_client_cert_error(&self) -> bool {
        matches!(self, Self::CertificateRequired | Self::CertificateRejected(_))
    }
}

impl From<&rustls::Error> for TlsFault {
    #[expect(clippy::wildcard_enum_match_arm, reason = "rustls may add variants, which are handled alike")]
    fn from(error: &rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::NoTls,
            rustls::Error::InvalidCertificate(error) => Self::from_certificate_error(error),
            rustls::Error::AlertReceived(alert) => Self::from_alert(*alert),
            error => Self::Other(error.to_string()),
        }
    }
}

impl TlsFault {
    #[expect(clippy::wildcard_enum_match_arm, reason = "rustls may add variants, which are handled alike")]
    fn from_certificate_error(error: &CertificateError) -> Self {
        if let Some(lint) = CertLint::from_error(error) {
            return Self::Other(lint.explain(Usage::Server));
        }
        match error {
            // A different CA with the same name shows up as a bad signature.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::UnknownCa,
            CertificateError::NotValidForNameContext { expected, presented } => {
                Self::NameMismatch { requested: expected.to_str().into_owned(), names: host_names(presented) }
            }
            CertificateError::Expired => Self::Expired(String::new()),
            CertificateError::ExpiredContext { time, not_after } => {
                Self::Expired(match time.as_secs().saturating_sub(not_after.as_secs()) / DAY {
                    0 => " today".to_owned(),
                    1 => " a day ago".to_owned(),
                    days => format!(" {days} days ago"),
                })
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => Self::NotValidYet,
            error => Self::Other(format!("its certificate is invalid: {error}")),
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "rustls may add variants, which are handled alike")]
    fn from_alert(alert: AlertDescription) -> Self {
        Self::CertificateRejected(match alert {
            AlertDescription::CertificateRequired | AlertDescription::NoCertificate => {
                return Self::CertificateRequired;
            }
            AlertDescription::UnknownCA => "it is not signed by a CA that the server trusts",
            AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
            AlertDescription::CertificateRevoked => "it was revoked",
            AlertDescription::BadCertificate => "it is missing or malformed",
            AlertDescription::UnsupportedCertificate => "it is not valid for client authentication",
            AlertDescription::AccessDenied => "its name is not on the server's allowlist",
            AlertDescription::DecryptError | AlertDescription::CertificateUnknown => "it cannot be verified",
            // Also sent by TLS 1.2 servers that require a client certificate.
            AlertDescription::HandshakeFailure => {
                let message = "it aborted the handshake; it may require a client certificate";
                return Self::Other(message.to_owned());
            }
            alert => return Self::Other(format!("it closed the connection with {alert:?}")),
        })
    }
}

/// Formats the host names and IP addresses among the certificate names in a rustls error.
pub fn host_names(presented: &[String]) -> String {
    presented.iter().filter_map(|name| host_name(name)).collect::<Vec<_>>().join(", ")
}

/// Extracts the host from `DnsName("kv1")` or `IpAddress(10.0.0.1)`. Other name types are ignored.
fn host_name(name: &str) -> Option<&str> {
    let dns = name.strip_prefix("DnsName(\"").and_then(|name| name.strip_suffix("\")"));
    dns.or_else(|| name.strip_prefix("IpAddress(")?.strip_suffix(')'))
}

/// Returns whether the server at `addr`, which is `host:port`, replies to a `ClientHello` with a TLS record.
pub async fn probe_tls(addr: &str) -> bool {
    let probe = async {
        let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
        let mut client_hello = Vec::new();
        ClientConnection::new(Arc::new(crate::no_tls()), name)
            .map_err(io::Error::other)?
            .write_tls(&mut client_hello)?;
        let mut stream = TcpStream::connect(addr).await?;
        stream.write_all(&client_hello).await?;
        let mut record_header = [0; 2];
        stream.read_exact(&mut record_header).await?;
        io::Result::Ok(record_header)
    };
    // A handshake (22) or alert (21) record with major version 3, which all TLS versions use.
    matches!(tokio::time::timeout(PROBE_TIMEOUT, probe).await, Ok(Ok([21 | 22, 3])))
}
