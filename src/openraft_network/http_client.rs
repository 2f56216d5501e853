//! HTTP client for peer requests, with one connection pool per purpose.
//!
//! It manages connections and knows nothing about the messages. It is the only layer that the simulation
//! replaces with its own connections.

#[cfg(not(feature = "simulation"))]
mod dial;
mod on_dispatch;
#[cfg(not(feature = "simulation"))]
mod pool;

use hyper::{Request, Response};
pub(super) use kvorum_tls::describe_network_error;

use super::transport::{PeerBody, Purpose};

#[cfg(not(feature = "simulation"))]
pub use dial::DialOptions;
pub use on_dispatch::OnDispatch;
#[cfg(not(feature = "simulation"))]
pub use real::{PeerHttpClient, PeerResponseBody};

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

#[cfg(not(feature = "simulation"))]
mod real {
    use std::io;
    use std::sync::Arc;

    use kvorum_tls::{ConnectError, PortInfo, PortKind, certificate_rejection, describe_network_error};
    use parking_lot::Mutex;
    use tokio::runtime::{self, Handle};

    use super::dial::{DialOptions, Dialer};
    use super::pool::{Pool, PoolError};
    use super::{PeerBody, Purpose, Request, Response, SendError};

    /// Maximum number of runtimes with a pool of their own. Peers accept a limited number of connections, so
    /// further runtimes share the heartbeat pool.
    const MAX_RUNTIME_POOLS: usize = 6;

    /// A response body.
    pub type PeerResponseBody = hyper::body::Incoming;

    /// HTTP client with one connection pool per purpose.
    #[derive(Debug)]
    pub struct PeerHttpClient {
        append: Pool,
        heartbeat: Pool,
        /// Pools for leadership confirmations, one on each requesting runtime.
        runtime_pools: Mutex<Vec<(runtime::Id, Arc<Pool>)>>,
        dialer: Arc<Dialer>,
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
            let dialer = Arc::new(Dialer::new(options.clone()));
            Self {
                append: Pool::new(Purpose::Append, &dialer),
                heartbeat: Pool::new(Purpose::Heartbeat, &dialer),
                runtime_pools: Mutex::default(),
                snapshot: Pool::new(Purpose::Snapshot, &dialer),
                forward: Pool::new(Purpose::Forward, &dialer),
                dialer,
            }
        }

        /// Returns the current runtime's pool, or `None` if too many other runtimes have one.
        fn current_runtime_pool(&self) -> Option<Arc<Pool>> {
            let current = Handle::current().id();
            let mut pools = self.runtime_pools.lock();
            if pools.len() < MAX_RUNTIME_POOLS && pools.iter().all(|(runtime, _)| *runtime != current) {
                pools.push((current, Arc::new(Pool::new(Purpose::Confirmation, &self.dialer))));
            }
            pools.iter().find(|(runtime, _)| *runtime == current).map(|(_, pool)| Arc::clone(pool))
        }

        /// Sends a request and returns once the response headers have arrived.
        pub(crate) async fn send(
            &self,
            purpose: Purpose,
            request: Request<PeerBody>,
        ) -> Result<Response<PeerResponseBody>, SendError> {
            let runtime_pool =
                if purpose == Purpose::Confirmation { self.current_runtime_pool() } else { None };
            let pool = match purpose {
                Purpose::Append => &self.append,
                Purpose::Heartbeat => &self.heartbeat,
                Purpose::Confirmation => runtime_pool.as_deref().unwrap_or(&self.heartbeat),
                Purpose::Snapshot => &self.snapshot,
                Purpose::Forward => &self.forward,
            };
            let response = pool.send(request).await.map_err(|error| to_send_error(&error))?;

            // The address may be another port of a node, which says so in a header.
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

    /// Classifies the failure of a request.
    fn to_send_error(error: &PoolError) -> SendError {
        if let Some(rejection) = certificate_rejection(error) {
            return SendError {
                not_delivered: true,
                own_cert_expired: rejection.is_expired,
                reason: rejection.reason.to_owned(),
                ..SendError::default()
            };
        }

        let cause = root_cause(error);
        let lacks_secret =
            matches!(cause.downcast_ref(), Some(ConnectError::NoSecret | ConnectError::SecretMismatch));
        let connection_refused =
            cause.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::ConnectionRefused);
        let is_wrong_port = matches!(cause.downcast_ref(), Some(ConnectError::WrongPort(_)));
        SendError {
            not_delivered: matches!(error, PoolError::Connect(_)),
            lacks_secret,
            is_wrong_port,
            connection_refused,
            own_cert_expired: false,
            reason: describe_network_error(error),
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

    async fn failure_of_request_to(addr: std::net::SocketAddr) -> SendError {
        let request = Request::post(format!("http://{addr}/")).body(PeerBody::default()).unwrap();
        PeerHttpClient::default().send(Purpose::Heartbeat, request).await.unwrap_err()
    }

    #[tokio::test]
    async fn unanswered_connection_is_reported_as_a_timeout() {
        // Once the backlog is full, the kernel drops connection attempts, as if the machine were gone.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(0).unwrap();
        let addr = listener.local_addr().unwrap();
        let mut backlog = Vec::new();
        while let Ok(queued) = std::net::TcpStream::connect_timeout(&addr, Duration::from_millis(500)) {
            backlog.push(queued);
        }

        let error = failure_of_request_to(addr).await;
        assert_eq!(error.reason, "connection timed out");
        assert!(error.not_delivered);
    }

    #[tokio::test]
    async fn close_without_a_response_is_reported_in_plain_words() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let peer = std::thread::Builder::new().spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let _ = socket.read(&mut [0; 4_096]).unwrap();
        });
        let error = failure_of_request_to(addr).await;
        peer.unwrap().join().unwrap();
        assert_eq!(error.reason, "the connection was closed");
        assert!(!error.not_delivered);
    }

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
