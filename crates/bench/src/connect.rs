//! Connections to servers, by TLS or without.

use std::io;
use std::sync::Arc;

use kvorum_client_tls::{Fault, Options, Tls};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::exchange::Failure;
use crate::plan::{Api, Invalid};

/// A connection to a server.
pub(crate) type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Connects to the servers of a run, which all speak TLS or all do not.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    tls: Option<Arc<ClientConfig>>,
}

impl Connector {
    /// A connector for endpoints as they were given. Those without a scheme are asked by TLS if one
    /// of its options is given.
    pub(crate) fn new(endpoints: &[String], options: &Options, api: Api) -> Result<Self, Invalid> {
        let tls = options.tls().map_err(|message| Invalid(message.to_owned()))?;
        let is_secure = |text: &String| match text.trim().split_once("://") {
            Some((scheme, _)) => scheme == "https",
            None => tls.is_some(),
        };
        let secure = endpoints.iter().filter(|text| is_secure(text)).count();
        if secure == 0 {
            return Ok(Self { tls: None });
        }
        if secure < endpoints.len() {
            return Err(Invalid("--endpoints: a run speaks TLS to all of them or to none".to_owned()));
        }
        let protocol = match api {
            Api::Http => "http/1.1",
            Api::Grpc => "h2",
        };
        let config = tls.unwrap_or_else(Tls::new).config(&[protocol]);
        Ok(Self { tls: Some(Arc::new(config.map_err(|error| Invalid(error.to_string()))?)) })
    }

    /// The scheme of the servers' addresses.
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
        let Some(fault) = Fault::of_handshake(&error) else { return Err(Failure::Connect(error)) };
        // The advice names the port of the HTTP API, which is of no use to a run over gRPC.
        let is_grpc = tls.alpn_protocols == [b"h2"];
        Err(Failure::Tls { fault: if is_grpc { fault } else { fault.or_wrong_port(addr).await } })
    }
}
