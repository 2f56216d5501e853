//! Connections to both sides of a migration, by TLS or without.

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

/// How long a connection may take to be made.
const CONNECT: Duration = Duration::from_secs(3);
/// After which silence a connection is asked whether it still stands; etcd allows no more than one
/// such question in five seconds.
const PROBE_AFTER: Duration = Duration::from_secs(10);
/// How long it has to answer.
const PROBE_LIMIT: Duration = Duration::from_secs(10);
/// Bytes that a node may send ahead, of one answer and of all.
const AHEAD_BYTES: u32 = 4 << 20;

/// A channel to a node at `host:port`, which is not connected yet and connects anew by itself. With
/// `https://` before the address it speaks TLS, and without a scheme if `tls` says how.
///
/// # Errors
/// When that is no address, and when a file for TLS can't be used: a connection would be tried again.
pub(super) fn channel(address: &str, tls: Option<&Tls>) -> Result<Channel, Failure> {
    let refused = |why: &str| {
        let message = format!("the address {address:?} {why}");
        Failure::usage(message)
            .hint("write HOST:PORT, or https://HOST:PORT for TLS; the port is the one for etcd's API")
    };
    let plain = address.trim().trim_end_matches('/');
    let (tls, place) = match plain.split_once("://") {
        None => (tls.cloned(), plain),
        Some(("http", place)) => (None, place),
        Some(("https", place)) => (Some(tls.cloned().unwrap_or_default()), place),
        Some(_) => return Err(refused("begins with neither http:// nor https://")),
    };
    if let Some(Err(error)) = tls.as_ref().map(|tls| tls.config(&["h2"])) {
        return Err(Failure::usage(error.to_string()));
    }
    // Servers tell by the scheme whether a client's certificate counts.
    let scheme = if tls.is_some() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{place}")).map_err(|_| refused("is none"))?;
    if endpoint.uri().port_u16().is_none() {
        return Err(refused("has no port"));
    }
    let endpoint = endpoint
        .http2_keep_alive_interval(PROBE_AFTER)
        .keep_alive_timeout(PROBE_LIMIT)
        .initial_stream_window_size(AHEAD_BYTES)
        .initial_connection_window_size(AHEAD_BYTES);
    let connector = service_fn(move |node: Uri| {
        let tls = tls.clone();
        async move {
            let address = node.authority().map(ToString::to_string).unwrap_or_default();
            let connected = timeout(CONNECT, connect(&address, tls.as_ref())).await;
            connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(TokioIo::new)
        }
    });
    Ok(endpoint.connect_with_connector_lazy(connector))
}

/// Both directions of a connection, whatever carries them.
trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

async fn connect(address: &str, tls: Option<&Tls>) -> io::Result<Box<dyn Duplex>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Box::new(stream)) };
    // The files are read for each connection, so that renewed ones are taken up.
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
    async fn addresses_are_those_of_ports_with_a_scheme_or_without() {
        for address in ["a:2379", "http://a:2379/", "https://[::1]:2379", " 10.0.0.1:1 "] {
            assert!(channel(address, None).is_ok(), "{address}");
        }
        for (address, why) in
            [("a", "no port"), ("https://a", "no port"), ("unix://a:1", "neither"), ("a b:1", "is none")]
        {
            let refused = channel(address, None).map(drop).unwrap_err();
            assert!(message(&refused).contains(why), "{address}: {}", message(&refused));
            assert_eq!(refused.exit(), Exit::Usage);
        }
        let absent = Tls::new().ca("/absent.pem");
        let refused = channel("a:2379", Some(&absent)).map(drop).unwrap_err();
        assert!(message(&refused).contains("/absent.pem"), "{}", message(&refused));
    }
}
