//! Connections to servers, with or without TLS.

use std::io;
use std::sync::Arc;

use kvorum_client_tls::{Options, Tls, TlsFault};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::exchange::Failure;
use crate::plan::{Api, InvalidOptions};

/// A connection to a server.
pub(crate) type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Connects to the servers of a run. Either all of them use TLS or none does.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    tls: Option<Arc<ClientConfig>>,
}

impl Connector {
    /// Creates a connector for the endpoints on the command line. Endpoints without a scheme use TLS if any
    /// TLS option is given.
    pub(crate) fn new(endpoints: &[String], options: &Options, api: Api) -> Result<Self, InvalidOptions> {
        let tls = options.tls().map_err(|message| InvalidOptions(message.to_owned()))?;
        let is_secure = |text: &String| match text.trim().split_once("://") {
            Some((scheme, _)) => scheme == "https",
            None => tls.is_some(),
        };
        let secure = endpoints.iter().filter(|text| is_secure(text)).count();
        if secure == 0 {
            return Ok(Self { tls: None });
        }
        if secure < endpoints.len() {
            return Err(InvalidOptions("--endpoints: cannot mix TLS and plaintext endpoints".to_owned()));
        }
        let protocol = match api {
            Api::Http => "http/1.1",
            Api::Grpc => "h2",
        };
        let config = tls.unwrap_or_else(Tls::new).config(&[protocol]);
        Ok(Self { tls: Some(Arc::new(config.map_err(|error| InvalidOptions(error.to_string()))?)) })
    }

    /// Returns the URL scheme of the servers.
    pub(crate) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Connects to `host:port`.
    pub(crate) async fn connect(&self, addr: &str) -> Result<Stream, Failure> {
        let stream = TcpStream::connect(addr).await.map_err(Failure::Connect)?;
        stream.set_nodelay(true).map_err(Failure::Connect)?;
        let Some(tls) = &self.tls else { return Ok(Either::Left(stream)) };
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(host)
            .map_err(|error| Failure::Connect(io::Error::new(io::ErrorKind::InvalidInput, error)))?;
        let connecting = Box::pin(TlsConnector::from(Arc::clone(tls)).connect(name, stream));
        let error = match connecting.await {
            Ok(stream) => return Ok(Either::Right(Box::new(stream))),
            Err(error) => error,
        };
        let Some(fault) = TlsFault::from_handshake_error(&error) else { return Err(Failure::Connect(error)) };
        // The advice names the HTTP API's port, which does not help a gRPC run.
        let is_grpc = tls.alpn_protocols == [b"h2"];
        Err(Failure::Tls { fault: if is_grpc { fault } else { fault.or_wrong_port(addr).await } })
    }
}
