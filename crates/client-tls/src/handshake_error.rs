//! Why client and server did not come together, in words that name the side and the cause.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConnection, InvalidMessage};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::{Flaw, PortInfo, PortKind, Usage, WrongPort};

/// How long a server may take to answer a greeting.
const GREETING: Duration = Duration::from_secs(1);
const DAY: u64 = 24 * 60 * 60;

/// The reason why no connection was made. Nothing was carried out on it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The server speaks TLS, and was asked without.
    #[error("it speaks TLS, and was asked without")]
    TlsExpected,
    /// The server was asked by TLS, and does not speak it.
    #[error("it does not speak TLS")]
    NoTls,
    /// The server has ended the connection when it was greeted in TLS.
    #[error("it ended the connection during the handshake, as servers do that are full or speak no TLS")]
    Closed,
    /// The server's certificate is signed by nobody who is trusted.
    #[error("its certificate is signed by no authority that is trusted here")]
    UnknownAuthority,
    /// The server's certificate is for other names.
    #[error("its certificate is not for {asked}, but for {names}")]
    OtherName {
        /// The name or address by which the server was asked.
        asked: String,
        /// Those in its certificate.
        names: String,
    },
    /// The server's certificate has expired.
    #[error("its certificate has expired{0}")]
    Expired(String),
    /// The server's certificate is not valid yet.
    #[error("its certificate is not valid yet")]
    NotValidYet,
    /// The server wants a certificate of its clients, and was shown none.
    #[error("it wants a certificate of its clients, and was shown none")]
    CertificateWanted,
    /// The server does not take the client's certificate.
    #[error("it does not take this client's certificate: {0}")]
    CertificateRefused(&'static str),
    /// The address is a node's port for something else than clients.
    #[error(transparent)]
    WrongPort(WrongPort),
    /// Anything else.
    #[error("TLS failed: {0}")]
    Other(String),
}

impl Fault {
    /// The fault that is the cause of an error, if TLS is.
    pub fn of(error: &(dyn Error + 'static)) -> Option<Self> {
        causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>()).map(Self::from)
    }

    /// The same for an error of connecting by TLS, which also fails when the server says nothing.
    pub fn of_handshake(error: &(dyn Error + 'static)) -> Option<Self> {
        let kinds = [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset];
        let is_end = |cause: &io::Error| kinds.contains(&cause.kind());
        let ended = || causes(error).filter_map(|cause| cause.downcast_ref()).any(is_end);
        Self::of(error).or_else(|| ended().then_some(Self::Closed))
    }

    /// Replaces the fault by [`Self::WrongPort`] if `addr`, which is `host:port`, is not a node's client
    /// port. Other ports have other certificates or none, so the handshake fails for misleading reasons.
    pub async fn or_wrong_port(self, addr: &str) -> Self {
        if !self.lasts() {
            return self;
        }
        PortInfo::probe(TcpStream::connect(addr), PortKind::Client).await.map_or(self, Self::WrongPort)
    }

    /// True if the same will happen again until somebody fixes it. A server that only ended the connection
    /// may be starting anew, or have no place for the moment.
    pub fn lasts(&self) -> bool {
        !matches!(self, Self::Closed)
    }

    /// True if the server said so about the client's certificate. By TLS 1.3 it does so when the
    /// client has sent its first request already, which is then not looked at.
    pub fn is_of_client(&self) -> bool {
        matches!(self, Self::CertificateWanted | Self::CertificateRefused(_))
    }
}

impl From<&rustls::Error> for Fault {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the library may add others, which are told alike")]
    fn from(error: &rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::NoTls,
            rustls::Error::InvalidCertificate(error) => Self::of_server(error),
            rustls::Error::AlertReceived(alert) => Self::of_alert(*alert),
            error => Self::Other(error.to_string()),
        }
    }
}

impl Fault {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the library may add others, which are told alike")]
    fn of_server(error: &CertificateError) -> Self {
        if let Some(flaw) = Flaw::of(error) {
            return Self::Other(flaw.explain(Usage::Server));
        }
        match error {
            // Another authority of the same name has other keys.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::UnknownAuthority,
            CertificateError::NotValidForNameContext { expected, presented } => {
                Self::OtherName { asked: expected.to_str().into_owned(), names: plain_names(presented) }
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
            error => Self::Other(format!("its certificate can't be believed: {error}")),
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the library may add others, which are told alike")]
    fn of_alert(alert: AlertDescription) -> Self {
        Self::CertificateRefused(match alert {
            AlertDescription::CertificateRequired | AlertDescription::NoCertificate => {
                return Self::CertificateWanted;
            }
            AlertDescription::UnknownCA => "it knows no authority that has signed it",
            AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
            AlertDescription::CertificateRevoked => "it was revoked",
            AlertDescription::BadCertificate => "it is missing or damaged",
            AlertDescription::UnsupportedCertificate => "it is not meant for clients",
            AlertDescription::AccessDenied => "its name is not among those that are let in",
            AlertDescription::DecryptError | AlertDescription::CertificateUnknown => "it can't be verified",
            // Also of servers that want a certificate by TLS 1.2.
            AlertDescription::HandshakeFailure => {
                let message = "it ended the handshake; it may want a certificate of its clients";
                return Self::Other(message.to_owned());
            }
            alert => return Self::Other(format!("it ended the connection with {alert:?}")),
        })
    }
}

/// An error and all that is behind it.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| {
        // The parts of such an error are not its source.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        inner.map(|inner| inner as &(dyn Error + 'static)).or_else(|| error.source())
    })
}

/// The hosts among the names of a certificate, as an error of the library has them.
pub fn plain_names(presented: &[String]) -> String {
    presented.iter().filter_map(|name| plain_name(name)).collect::<Vec<_>>().join(", ")
}

/// The host in `DnsName("kv1")` or `IpAddress(10.0.0.1)`; other names are of no help here.
fn plain_name(name: &str) -> Option<&str> {
    let dns = name.strip_prefix("DnsName(\"").and_then(|name| name.strip_suffix("\")"));
    dns.or_else(|| name.strip_prefix("IpAddress(")?.strip_suffix(')'))
}

/// Finds out whether the server at `addr`, which is `host:port`, answers a greeting of TLS in TLS.
pub async fn speaks_tls(addr: &str) -> bool {
    let answer = async {
        let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
        let mut greeting = Vec::new();
        ClientConnection::new(Arc::new(crate::no_tls()), name)
            .map_err(io::Error::other)?
            .write_tls(&mut greeting)?;
        let mut stream = TcpStream::connect(addr).await?;
        stream.write_all(&greeting).await?;
        let mut begin = [0; 2];
        stream.read_exact(&mut begin).await?;
        io::Result::Ok(begin)
    };
    // A handshake or an alert, of version 3, as all of TLS is to itself.
    matches!(tokio::time::timeout(GREETING, answer).await, Ok(Ok([21 | 22, 3])))
}
