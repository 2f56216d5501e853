//! HTTP client for peer requests, with one connection pool per purpose.
//!
//! It manages connections and knows nothing about the messages. It is the only layer that the simulation
//! replaces with its own connections.

use hyper::{Request, Response};
use kvorum_tls::WrongPort;

use super::transport::{PeerBody, Purpose};

#[cfg(not(feature = "simulation"))]
pub use real::PeerResponseBody;
#[cfg(not(feature = "simulation"))]
pub use real::{DialOptions, PeerHttpClient};

/// Why a request got no response.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about one failure")]
pub struct SendError {
    /// No connection was made, so the peer definitely did not receive the request.
    pub not_delivered: bool,
    /// The peer is reachable, but failed to authenticate with the cluster secret.
    pub lacks_secret: bool,
    /// The address is a node's port, but not its peer port.
    pub is_wrong_port: bool,
    /// The connection was refused: nothing listens at the address.
    pub connection_refused: bool,
    /// The peer rejected this node's certificate as expired.
    pub own_cert_expired: bool,
    /// Description of the failure.
    pub reason: String,
}

/// How the connection that carried a response has authenticated the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Authentication {
    /// It is plaintext.
    None,
    /// The peer has presented a certificate that this node accepts.
    Certificate,
    /// The peer has proven the cluster secret, in addition to any certificate.
    Secret,
}

/// Error code for a request that reached a port other than the peer port.
pub const WRONG_PORT: &str = WrongPort::CODE;

#[cfg(not(feature = "simulation"))]
mod real {
    use std::future::Future;
    use std::io;
    use std::net::IpAddr;
    use std::pin::Pin;
    use std::sync::Arc;
    use std::task::{Context, Poll};
    use std::time::Duration;

    use futures_util::TryFutureExt as _;
    use hyper::Uri;
    use hyper::rt::{Executor, Read, ReadBufCursor, Write};
    use hyper_util::client::legacy::Client;
    use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
    use hyper_util::rt::{TokioIo, TokioTimer};
    use kvorum_tls::{ConnectError, Connector, PortInfo, PortKind, Stream, certificate_rejection};
    use parking_lot::Mutex;
    use tokio::net::TcpStream;
    use tokio::runtime::{self, Handle};
    use tokio::task::JoinSet;
    use tokio::time::error::Elapsed;
    use tower_service::Service;

    use super::{Authentication, PeerBody, Purpose, Request, Response, SendError};

    /// Timeout for establishing a connection.
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
    /// Shorter than the server's keep-alive, so that the client closes an idle connection first.
    const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

    /// Maximum number of runtimes with a pool of their own. Peers accept a limited number of connections, so
    /// further runtimes share the heartbeat pool.
    const MAX_RUNTIME_POOLS: usize = 6;

    /// Why an `https://` URL cannot be dialed.
    const NO_TLS: &str = "its peer URL is https://, but this node has no peer certificate; set --peer-cert-file or --peer-auto-tls";

    /// A response body.
    pub type PeerResponseBody = hyper::body::Incoming;

    type Pool = Client<Dialer, PeerBody>;

    /// How connections to peers are opened.
    #[derive(Debug, Clone, Default)]
    pub struct DialOptions {
        /// Connects to `http://` URLs.
        pub http: Connector,
        /// Connects to `https://` URLs; `None` if this node cannot use TLS.
        pub https: Option<Connector>,
        /// The source address, if the kernel is not to select it.
        pub local_addr: Option<IpAddr>,
    }

    /// HTTP client with one connection pool per purpose.
    #[derive(Debug)]
    pub struct PeerHttpClient {
        append: Pool,
        heartbeat: Pool,
        /// Pools for leadership confirmations, one on each requesting runtime.
        runtime_pools: Mutex<Vec<(runtime::Id, Arc<Pool>)>>,
        options: DialOptions,
        snapshot: Pool,
        forward: Pool,
    }

    impl Default for PeerHttpClient {
        /// Creates a plaintext client.
        fn default() -> Self {
            Self::new(&DialOptions::default())
        }
    }

    impl PeerHttpClient {
        /// Creates a client that connects with `options` and drives its connections on the current
        /// runtime.
        ///
        /// # Panics
        /// If called outside a Tokio runtime.
        pub fn new(options: &DialOptions) -> Self {
            let client = || new_client(options.clone());
            Self {
                append: client(),
                heartbeat: client(),
                runtime_pools: Mutex::default(),
                options: options.clone(),
                snapshot: client(),
                forward: client(),
            }
        }

        /// Returns the current runtime's pool, or `None` if too many other runtimes have one.
        fn current_runtime_pool(&self) -> Option<Arc<Pool>> {
            let (current, mut pools) = (Handle::current().id(), self.runtime_pools.lock());
            if pools.len() < MAX_RUNTIME_POOLS && pools.iter().all(|(runtime, _)| *runtime != current) {
                pools.push((current, Arc::new(new_client(self.options.clone()))));
            }
            pools.iter().find(|(runtime, _)| *runtime == current).map(|(_, pool)| Arc::clone(pool))
        }

        /// Sends a request and returns once the response headers have arrived.
        pub(in crate::openraft_network) async fn send(
            &self,
            purpose: Purpose,
            request: Request<PeerBody>,
        ) -> Result<Response<PeerResponseBody>, SendError> {
            let runtime_pool =
                if purpose == Purpose::Confirmation { self.current_runtime_pool() } else { None };
            let client = match purpose {
                Purpose::Append => &self.append,
                Purpose::Heartbeat => &self.heartbeat,
                Purpose::Confirmation => runtime_pool.as_deref().unwrap_or(&self.heartbeat),
                Purpose::Snapshot => &self.snapshot,
                Purpose::Forward => &self.forward,
            };
            let to_send_error = |error: hyper_util::client::legacy::Error| {
                if let Some(rejection) = certificate_rejection(&error) {
                    return SendError {
                        not_delivered: true,
                        own_cert_expired: rejection.is_expired,
                        reason: rejection.reason.to_owned(),
                        ..SendError::default()
                    };
                }
                let cause = root_cause(&error);
                let lacks_secret = matches!(
                    cause.downcast_ref(),
                    Some(ConnectError::NoSecret | ConnectError::SecretMismatch)
                );
                let connection_refused =
                    cause.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::ConnectionRefused);
                let is_wrong_port = matches!(cause.downcast_ref(), Some(ConnectError::WrongPort(_)));
                let reason = if cause.is::<Elapsed>() {
                    format!("no connection within {CONNECT_TIMEOUT:?}")
                } else {
                    cause.to_string()
                };
                SendError {
                    not_delivered: error.is_connect(),
                    lacks_secret,
                    is_wrong_port,
                    connection_refused,
                    own_cert_expired: false,
                    reason,
                }
            };
            let response = client.request(request).await.map_err(to_send_error)?;
            let port =
                response.headers().get(PortInfo::HEADER).and_then(|info| PortInfo::parse(info.as_bytes()));
            match port.and_then(|port| port.mismatch(PortKind::Peer)) {
                Some(wrong) => Err(SendError {
                    not_delivered: true,
                    is_wrong_port: true,
                    reason: wrong.to_string(),
                    ..SendError::default()
                }),
                None => Ok(response),
            }
        }
    }

    fn new_client(options: DialOptions) -> Pool {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_local_address(options.local_addr);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(Duration::from_secs(10)));
        let runtime = PoolRuntime(Handle::current());
        Client::builder(runtime.clone())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_timer(TokioTimer::new())
            .build(Dialer { tcp, options, runtime })
    }

    /// The runtime that drives a pool's connections. Otherwise a connection opened on a client's thread would
    /// be pooled, and every Raft message on it would have to wake that thread and wait for it.
    #[derive(Debug, Clone)]
    struct PoolRuntime(Handle);

    impl<F: Future<Output = ()> + Send + 'static> Executor<F> for PoolRuntime {
        fn execute(&self, task: F) {
            self.0.spawn(task);
        }
    }

    /// Connects to peers.
    #[derive(Debug, Clone)]
    struct Dialer {
        tcp: HttpConnector,
        options: DialOptions,
        runtime: PoolRuntime,
    }

    impl Service<Uri> for Dialer {
        type Response = PeerConnection;
        type Error = Box<dyn std::error::Error + Send + Sync>;
        type Future = Pin<Box<dyn Future<Output = Result<PeerConnection, Self::Error>> + Send>>;

        fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
            self.tcp.poll_ready(context).map_err(Into::into)
        }

        fn call(&mut self, peer: Uri) -> Self::Future {
            let Self { mut tcp, options, runtime } = self.clone();
            let connector =
                if peer.scheme_str() == Some("https") { options.https } else { Some(options.http) };
            // A socket is bound to the runtime that opens it.
            let connecting = async move {
                let connector = connector.ok_or(NO_TLS)?;
                let host = peer.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
                let dial = || tcp.call(peer.clone()).map_ok(TokioIo::into_inner);
                Ok(PeerConnection(TokioIo::new(connector.connect(dial, host).await?)))
            };
            // Dropping the `JoinSet` aborts the task if the request is cancelled.
            let mut task = JoinSet::new();
            task.spawn_on(connecting, &runtime.0);
            Box::pin(async move { task.join_next().await.expect("the set has a task")? })
        }
    }

    /// A connection to a peer.
    struct PeerConnection(TokioIo<Stream<TcpStream>>);

    impl Connection for PeerConnection {
        fn connected(&self) -> Connected {
            Connected::new().extra(match self.0.inner() {
                stream if stream.has_proven_secret() => Authentication::Secret,
                Stream::Tls(_) => Authentication::Certificate,
                Stream::Plain(_) => Authentication::None,
            })
        }
    }

    impl Read for PeerConnection {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: ReadBufCursor<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(context, buffer)
        }
    }

    impl Write for PeerConnection {
        fn poll_write(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.0).poll_write(context, bytes)
        }

        fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_flush(context)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(context)
        }

        fn is_write_vectored(&self) -> bool {
            self.0.is_write_vectored()
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            slices: &[io::IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.0).poll_write_vectored(context, slices)
        }
    }

    /// Returns the innermost error of a chain, which is the one an operator can act on.
    fn root_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
        let mut cause = error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        cause
    }
}

/// A response body.
#[cfg(feature = "simulation")]
pub type PeerResponseBody = PeerBody;

/// Routes requests through the simulated network.
#[cfg(feature = "simulation")]
#[derive(Debug, Default)]
pub struct PeerHttpClient;

#[cfg(feature = "simulation")]
impl PeerHttpClient {
    pub(super) async fn send(
        &self,
        purpose: Purpose,
        request: Request<PeerBody>,
    ) -> Result<Response<PeerResponseBody>, SendError> {
        let response = crate::simulation::world().carry(purpose, request);
        response.await
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::time::Duration;

    use tokio::runtime::{Builder, Runtime};

    use super::*;

    #[test]
    fn connection_outlives_runtime_of_its_first_caller() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let runtime = Runtime::new().unwrap();
        let client = runtime.block_on(async { PeerHttpClient::default() });
        let (resume_tx, resume_rx) = std::sync::mpsc::sync_channel(1);
        let peer = std::thread::Builder::new().spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let _ = socket.read(&mut [0; 4_096]).unwrap();
            socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n").unwrap();
            resume_rx.recv_timeout(Duration::from_secs(60)).unwrap();
            socket.write_all(b"late").unwrap();
        });
        let request = Request::post(url).body(PeerBody::default()).unwrap();
        let caller = Builder::new_current_thread().enable_all().build().unwrap();
        let response = caller.block_on(client.send(Purpose::Heartbeat, request)).unwrap();
        drop(caller);
        resume_tx.send(()).unwrap();
        let body = runtime.block_on(http_body_util::BodyExt::collect(response.into_body())).unwrap();
        assert_eq!(body.to_bytes(), "late");
        peer.unwrap().join().unwrap();
    }
}
