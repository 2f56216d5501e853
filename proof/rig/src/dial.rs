//! Connections to nodes, by TLS or without: the one place that makes them.
//!
//! Nothing here knows what is said on a connection. Files with certificates are read for each one, so
//! that it is made as they are by then.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use kvorum_client_tls::Tls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tower_service::Service;

/// How long a client lets a connection take to be made.
pub const CONNECT: Duration = Duration::from_secs(1);

/// The protocol that is spoken on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2,
}

impl Protocol {
    /// Its name in handshakes.
    fn name(self) -> &'static str {
        match self {
            Self::Http1 => "http/1.1",
            Self::Http2 => "h2",
        }
    }
}

/// Both directions of a connection, whatever carries them.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// A connection.
pub type Stream = Box<dyn Duplex>;

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// The way to the nodes of a run, which all speak TLS or all do not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dialer {
    tls: Option<Tls>,
    former: Option<Tls>,
}

impl Dialer {
    /// The way to nodes that speak TLS.
    pub fn secured(tls: Tls) -> Self {
        Self { tls: Some(tls), former: None }
    }

    /// The same, and how those speak TLS who still have the certificate that was replaced last.
    #[must_use]
    pub fn with_former(self, tls: Tls) -> Self {
        Self { former: Some(tls), ..self }
    }

    /// The way of those who still have that certificate.
    pub fn former(&self) -> Option<Self> {
        self.former.clone().map(Self::secured)
    }

    /// Connects to `HOST:PORT`.
    pub async fn connect(&self, addr: &str, protocol: Protocol) -> io::Result<Stream> {
        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) => Ok(Box::new(shake_hands(tls, addr, stream, protocol).await?)),
            None => Ok(Box::new(stream)),
        }
    }

    /// The certificate that the node at `HOST:PORT` shows now; `None` if it shows none or does not answer.
    pub async fn certificate(&self, addr: &str) -> Option<Vec<u8>> {
        let tls = self.tls.as_ref()?;
        let looking = async {
            let stream = TcpStream::connect(addr).await?;
            shake_hands(tls, addr, stream, Protocol::Http1).await
        };
        let stream = timeout(CONNECT, looking).await.ok()?.ok()?;
        let (_, session) = stream.get_ref();
        session.peer_certificates()?.first().map(|certificate| certificate.to_vec())
    }

    /// The same way for a library's client, whose connections may take `limit` each.
    pub fn connector(&self, protocol: Protocol, limit: Duration) -> Connector {
        Connector { dialer: self.clone(), protocol, limit }
    }
}

async fn shake_hands(
    tls: &Tls,
    addr: &str,
    stream: TcpStream,
    protocol: Protocol,
) -> io::Result<TlsStream<TcpStream>> {
    let config = tls.config(&[protocol.name()]).map_err(io::Error::other)?;
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    Box::pin(TlsConnector::from(Arc::new(config)).connect(name, stream)).await
}

/// Makes the connections of a library's client.
#[derive(Debug, Clone)]
pub struct Connector {
    dialer: Dialer,
    protocol: Protocol,
    limit: Duration,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Stream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, node: Uri) -> Self::Future {
        let Self { dialer, protocol, limit } = self.clone();
        Box::pin(async move {
            let addr = node.authority().map(ToString::to_string).unwrap_or_default();
            let connected = timeout(limit, dialer.connect(&addr, protocol)).await;
            connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(TokioIo::new)
        })
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{Scripted, Secured, Step, Terms};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn ask(dialer: &Dialer, addr: &str) -> io::Result<Vec<u8>> {
        let mut stream = dialer.connect(addr, Protocol::Http1).await?;
        stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await?;
        let mut begin = vec![0; 12];
        stream.read_exact(&mut begin).await?;
        Ok(begin)
    }

    #[tokio::test]
    async fn nodes_are_reached_by_tls_and_without() {
        let node = Scripted::steps([Step::reply(200, "one"), Step::reply(200, "two")]).await;
        assert_eq!(ask(&Dialer::default(), node.addr()).await.unwrap(), b"HTTP/1.1 200");
        assert_eq!(Dialer::default().certificate(node.addr()).await, None);

        let terms = Terms { wants_certificates: true, ..Terms::default() };
        let secured = Secured::start(node.addr(), terms).await;
        let [certificate, key] = secured.client("client");
        let dialer = Dialer::secured(Tls::new().ca(secured.authority()).certificate(certificate, key));
        assert_eq!(ask(&dialer, secured.addr()).await.unwrap(), b"HTTP/1.1 200");
        let shown = dialer.certificate(secured.addr()).await;
        assert!(shown.is_some_and(|certificate| !certificate.is_empty()));
        assert!(ask(&Dialer::secured(Tls::new().ca(secured.authority())), secured.addr()).await.is_err());
    }
}
