//! gRPC connections to both sides of a migration, with or without TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use kvorum_client_tls::Tls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use crate::failure::Failure;

/// Connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between HTTP/2 keep-alive pings. etcd allows at most one every five seconds.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for a keep-alive ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// HTTP/2 flow control window, per stream and per connection.
const WINDOW_BYTES: u32 = 4 << 20;

/// Returns a lazily connecting, self-reconnecting channel to the node at `host:port`. It uses TLS for an
/// `https://` address, and for one without a scheme if `tls` is given.
///
/// # Errors
/// A usage [`Failure`] if the address is invalid or a TLS file is unusable. Both are checked here, because
/// connection errors would be retried.
pub(super) fn channel(address: &str, tls: Option<&Tls>) -> Result<Channel, Failure> {
    let invalid = |reason: &str| {
        let message = format!("the address {address:?} {reason}");
        Failure::usage(message)
            .hint("use HOST:PORT, or https://HOST:PORT for TLS, with the port of the etcd API")
    };

    // A scheme in the address decides whether TLS is used.
    let plain = address.trim().trim_end_matches('/');
    let (tls, authority) = match plain.split_once("://") {
        None => (tls.cloned(), plain),
        Some(("http", authority)) => (None, authority),
        Some(("https", authority)) => (Some(tls.cloned().unwrap_or_default()), authority),
        Some(_) => return Err(invalid("starts with neither http:// nor https://")),
    };
    if let Some(Err(error)) = tls.as_ref().map(|tls| tls.config(&["h2"])) {
        return Err(Failure::usage(error.to_string()));
    }

    // Servers use the scheme to decide whether the client certificate applies.
    let scheme = if tls.is_some() { "https" } else { "http" };
    let endpoint =
        Endpoint::from_shared(format!("{scheme}://{authority}")).map_err(|_| invalid("is invalid"))?;
    if endpoint.uri().port_u16().is_none() {
        return Err(invalid("has no port"));
    }

    let endpoint = endpoint
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let connector = service_fn(move |node: Uri| {
        let tls = tls.clone();
        async move {
            let address = node.authority().map_or_default(ToString::to_string);
            let connected = timeout(CONNECT_TIMEOUT, connect(&address, tls.as_ref())).await;
            connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(TokioIo::new)
        }
    });
    Ok(endpoint.connect_with_connector_lazy(connector))
}

/// A bidirectional stream, with or without TLS.
trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

async fn connect(address: &str, tls: Option<&Tls>) -> io::Result<Box<dyn Duplex>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Box::new(stream)) };
    // Read the files for each connection, to pick up renewed certificates.
    let config = tls.config(&["h2"]).map_err(io::Error::other)?;
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    let connecting = TlsConnector::from(Arc::new(config)).connect(name, stream);
    Ok(Box::new(Box::pin(connecting).await?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;
    use crate::testing::message;

    #[tokio::test]
    async fn address_needs_a_port_and_optional_scheme() {
        for address in ["a:2379", "http://a:2379/", "https://[::1]:2379", " 10.0.0.1:1 "] {
            assert!(channel(address, None).is_ok(), "{address}");
        }
        for (address, reason) in
            [("a", "no port"), ("https://a", "no port"), ("unix://a:1", "neither"), ("a b:1", "is invalid")]
        {
            let error = channel(address, None).map(drop).unwrap_err();
            assert!(message(&error).contains(reason), "{address}: {}", message(&error));
            assert_eq!(error.exit(), Exit::Usage);
        }
        let absent = Tls::new().ca("/absent.pem");
        let error = channel("a:2379", Some(&absent)).map(drop).unwrap_err();
        assert!(message(&error).contains("/absent.pem"), "{}", message(&error));
    }
}
