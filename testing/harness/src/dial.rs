//! The harness's only way to connect to nodes, with or without TLS.
//!
//! This module is independent of the application protocol. Certificate files are read for each connection, so
//! it always uses their current content.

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

/// Connect timeout for clients.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The application protocol of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2,
}

impl Protocol {
    /// Returns the ALPN protocol name.
    fn name(self) -> &'static str {
        match self {
            Self::Http1 => "http/1.1",
            Self::Http2 => "h2",
        }
    }
}

/// A bidirectional byte stream over any transport.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// A connection.
pub type Stream = Box<dyn Duplex>;

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// Connects to the nodes of a run. Either all of them use TLS or none does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dialer {
    tls: Option<Tls>,
    previous: Option<Tls>,
}

impl Dialer {
    /// Creates a dialer for nodes that use TLS.
    pub fn secured(tls: Tls) -> Self {
        Self { tls: Some(tls), previous: None }
    }

    /// Sets the TLS configuration of clients that still hold the certificate from before the last rotation.
    #[must_use]
    pub fn with_previous(self, tls: Tls) -> Self {
        Self { previous: Some(tls), ..self }
    }

    /// Returns a dialer that uses the certificate from before the last rotation.
    pub fn previous(&self) -> Option<Self> {
        self.previous.clone().map(Self::secured)
    }

    /// Connects to `HOST:PORT`.
    pub async fn connect(&self, addr: &str, protocol: Protocol) -> io::Result<Stream> {
        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) => Ok(Box::new(handshake(tls, addr, stream, protocol).await?)),
            None => Ok(Box::new(stream)),
        }
    }

    /// Returns the certificate that the node at `HOST:PORT` currently presents, or `None` if it presents none
    /// or does not respond.
    pub async fn certificate(&self, addr: &str) -> Option<Vec<u8>> {
        let tls = self.tls.as_ref()?;
        let connecting = async {
            let stream = TcpStream::connect(addr).await?;
            handshake(tls, addr, stream, Protocol::Http1).await
        };
        let stream = timeout(CONNECT_TIMEOUT, connecting).await.ok()?.ok()?;
        let (_, session) = stream.get_ref();
        session.peer_certificates()?.first().map(|certificate| certificate.to_vec())
    }

    /// Returns a connector for hyper or tonic clients, with a connect timeout of `limit`.
    pub fn connector(&self, protocol: Protocol, limit: Duration) -> Connector {
        Connector { dialer: self.clone(), protocol, limit }
    }
}

async fn handshake(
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

/// A [`Dialer`] as a connector for hyper or tonic clients.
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
            let addr = node.authority().map_or_default(ToString::to_string);
            let connected = timeout(limit, dialer.connect(&addr, protocol)).await;
            connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(TokioIo::new)
        })
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step, TlsProxy, TlsSettings};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn request_status_line(dialer: &Dialer, addr: &str) -> io::Result<Vec<u8>> {
        let mut stream = dialer.connect(addr, Protocol::Http1).await?;
        stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await?;
        let mut status_line = vec![0; 12];
        stream.read_exact(&mut status_line).await?;
        Ok(status_line)
    }

    #[tokio::test]
    async fn dialer_connects_with_and_without_tls() {
        let node = MockServer::steps([Step::reply(200, "one"), Step::reply(200, "two")]).await;
        assert_eq!(request_status_line(&Dialer::default(), node.addr()).await.unwrap(), b"HTTP/1.1 200");
        assert_eq!(Dialer::default().certificate(node.addr()).await, None);

        let terms = TlsSettings { require_client_cert: true, ..TlsSettings::default() };
        let secured = TlsProxy::start(node.addr(), terms).await;
        let [certificate, key] = secured.client("client");
        let dialer = Dialer::secured(Tls::new().ca(secured.ca()).certificate(certificate, key));
        assert_eq!(request_status_line(&dialer, secured.addr()).await.unwrap(), b"HTTP/1.1 200");
        let presented = dialer.certificate(secured.addr()).await;
        assert!(presented.is_some_and(|certificate| !certificate.is_empty()));
        assert!(
            request_status_line(&Dialer::secured(Tls::new().ca(secured.ca())), secured.addr()).await.is_err()
        );
    }
}
