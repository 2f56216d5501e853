//! The carrier of requests to peers: one HTTP client per purpose.
//!
//! Knows connections and nothing of what goes over them. The one place that a
//! simulation replaces, by connections of its own.

use hyper::{Request, Response};
pub(super) use kvorum_tls::OWN_EXPIRED;
use kvorum_tls::WrongPort;

use super::transport::{PeerBody, Purpose};

#[cfg(not(feature = "simulation"))]
pub use real::AnswerBody;
#[cfg(not(feature = "simulation"))]
pub use real::Carrier;

/// Why a request was not answered.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about one failure")]
pub struct Lost {
    /// No connection: the peer certainly did not see the request.
    pub is_unseen: bool,
    /// The peer is there, and does not prove the cluster's secret.
    pub lacks_secret: bool,
    /// The address is a node's port for something else than peers.
    pub is_wrong_port: bool,
    /// The peer's system has said that nothing listens there.
    pub is_refused: bool,
    /// Why.
    pub reason: String,
}

/// The code of a call that has reached another port of a node than its peer port.
pub const WRONG_PORT: &str = WrongPort::CODE;

#[cfg(not(feature = "simulation"))]
mod real {
    use std::future::Future;
    use std::io;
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
    use kvorum_tls::{ConnectError, Connector, PortInfo, PortKind, Stream, refused_certificate};
    use parking_lot::Mutex;
    use tokio::net::TcpStream;
    use tokio::runtime::{self, Handle};
    use tokio::task::JoinSet;
    use tower_service::Service;

    use super::{Lost, PeerBody, Purpose, Request, Response};

    /// How long a connection may take to be made.
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
    /// Shorter than a server's keep-alive, so that an idle connection is dropped
    /// here before it is closed there.
    const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

    /// Runtimes that may have a pool of their own. Peers have only so many places for connections, so
    /// further ones ask by the pool of heartbeats.
    const MAX_NEARBY: usize = 6;

    /// The body of an answer.
    pub type AnswerBody = hyper::body::Incoming;

    type Pool = Client<Dialer, PeerBody>;

    /// A pool of connections for each purpose.
    #[derive(Debug)]
    pub struct Carrier {
        append: Pool,
        heartbeat: Pool,
        /// The pools for confirmations, each on the runtime that asks.
        nearby: Mutex<Vec<(runtime::Id, Arc<Pool>)>>,
        connector: Connector,
        snapshot: Pool,
        forward: Pool,
    }

    impl Default for Carrier {
        /// Speaks plain text.
        fn default() -> Self {
            Self::new(&Connector::default())
        }
    }

    impl Carrier {
        /// A carrier that makes its connections by `connector`, and keeps them on the current runtime.
        ///
        /// # Panics
        /// Outside of a runtime.
        pub fn new(connector: &Connector) -> Self {
            let client = || new_client(connector.clone());
            Self {
                append: client(),
                heartbeat: client(),
                nearby: Mutex::default(),
                connector: connector.clone(),
                snapshot: client(),
                forward: client(),
            }
        }

        /// The pool of the current runtime, unless too many others have one.
        fn nearby(&self) -> Option<Arc<Pool>> {
            let (here, mut pools) = (Handle::current().id(), self.nearby.lock());
            if pools.len() < MAX_NEARBY && pools.iter().all(|(runtime, _)| *runtime != here) {
                pools.push((here, Arc::new(new_client(self.connector.clone()))));
            }
            pools.iter().find(|(runtime, _)| *runtime == here).map(|(_, pool)| Arc::clone(pool))
        }

        /// Sends a request and returns once the head of the answer is here.
        pub(in crate::openraft_network) async fn send(
            &self,
            purpose: Purpose,
            request: Request<PeerBody>,
        ) -> Result<Response<AnswerBody>, Lost> {
            let nearby = if purpose == Purpose::Confirmation { self.nearby() } else { None };
            let client = match purpose {
                Purpose::Append => &self.append,
                Purpose::Heartbeat => &self.heartbeat,
                Purpose::Confirmation => nearby.as_deref().unwrap_or(&self.heartbeat),
                Purpose::Snapshot => &self.snapshot,
                Purpose::Forward => &self.forward,
            };
            let lost = |error: hyper_util::client::legacy::Error| {
                if let Some(reason) = refused_certificate(&error) {
                    return Lost { is_unseen: true, reason: reason.to_owned(), ..Lost::default() };
                }
                let cause = root_cause(&error);
                let lacks_secret =
                    matches!(cause.downcast_ref(), Some(ConnectError::NoSecret | ConnectError::OtherSecret));
                let is_refused =
                    cause.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::ConnectionRefused);
                let is_wrong_port = matches!(cause.downcast_ref(), Some(ConnectError::WrongPort(_)));
                Lost {
                    is_unseen: error.is_connect(),
                    lacks_secret,
                    is_wrong_port,
                    is_refused,
                    reason: cause.to_string(),
                }
            };
            let response = client.request(request).await.map_err(lost)?;
            let port =
                response.headers().get(PortInfo::HEADER).and_then(|info| PortInfo::parse(info.as_bytes()));
            match port.and_then(|port| port.mismatch(PortKind::Peer)) {
                Some(wrong) => Err(Lost {
                    is_unseen: true,
                    is_wrong_port: true,
                    reason: wrong.to_string(),
                    ..Lost::default()
                }),
                None => Ok(response),
            }
        }
    }

    fn new_client(connector: Connector) -> Pool {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(Duration::from_secs(10)));
        let home = Home(Handle::current());
        Client::builder(home.clone())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_timer(TokioTimer::new())
            .build(Dialer { tcp, connector, home })
    }

    /// The runtime of a pool's connections. One that was made on a client's thread would be pooled, and each of
    /// Raft's messages on it would wake that thread and wait for it.
    #[derive(Debug, Clone)]
    struct Home(Handle);

    impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Home {
        fn execute(&self, task: F) {
            self.0.spawn(task);
        }
    }

    /// Makes connections to peers, whose addresses don't say whether they speak TLS.
    #[derive(Debug, Clone)]
    struct Dialer {
        tcp: HttpConnector,
        connector: Connector,
        home: Home,
    }

    impl Service<Uri> for Dialer {
        type Response = Link;
        type Error = Box<dyn std::error::Error + Send + Sync>;
        type Future = Pin<Box<dyn Future<Output = Result<Link, Self::Error>> + Send>>;

        fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
            self.tcp.poll_ready(context).map_err(Into::into)
        }

        fn call(&mut self, peer: Uri) -> Self::Future {
            let Self { mut tcp, connector, home } = self.clone();
            // A socket belongs to the runtime on which it is opened.
            let connecting = async move {
                let host = peer.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
                let dial = || tcp.call(peer.clone()).map_ok(TokioIo::into_inner);
                Ok(Link(TokioIo::new(connector.connect(dial, host).await?)))
            };
            // The set ends its task when the call is given up.
            let mut task = JoinSet::new();
            task.spawn_on(connecting, &home.0);
            Box::pin(async move { task.join_next().await.expect("the set has a task")? })
        }
    }

    /// A connection to a peer.
    struct Link(TokioIo<Stream<TcpStream>>);

    impl Connection for Link {
        fn connected(&self) -> Connected {
            Connected::new()
        }
    }

    impl Read for Link {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: ReadBufCursor<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(context, buffer)
        }
    }

    impl Write for Link {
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

    /// The innermost reason of an error chain, which is what an operator can act on.
    fn root_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
        let mut cause = error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        cause
    }
}

/// The body of an answer.
#[cfg(feature = "simulation")]
pub type AnswerBody = PeerBody;

/// Hands requests to the simulation.
#[cfg(feature = "simulation")]
#[derive(Debug, Default)]
pub struct Carrier;

#[cfg(feature = "simulation")]
impl Carrier {
    pub(super) async fn send(
        &self,
        purpose: Purpose,
        request: Request<PeerBody>,
    ) -> Result<Response<AnswerBody>, Lost> {
        let carried = crate::simulation::world().carry(purpose, request);
        carried.await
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
    fn a_connection_outlives_the_runtime_of_the_caller_that_asked_for_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let home = Runtime::new().unwrap();
        let carrier = home.block_on(async { Carrier::default() });
        let (go, going) = std::sync::mpsc::sync_channel(1);
        let peer = std::thread::Builder::new().spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let _ = socket.read(&mut [0; 4_096]).unwrap();
            socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n").unwrap();
            going.recv_timeout(Duration::from_secs(60)).unwrap();
            socket.write_all(b"late").unwrap();
        });
        let request = Request::post(url).body(PeerBody::default()).unwrap();
        let caller = Builder::new_current_thread().enable_all().build().unwrap();
        let answer = caller.block_on(carrier.send(Purpose::Heartbeat, request)).unwrap();
        drop(caller);
        go.send(()).unwrap();
        let body = home.block_on(http_body_util::BodyExt::collect(answer.into_body())).unwrap();
        assert_eq!(body.to_bytes(), "late");
        peer.unwrap().join().unwrap();
    }
}
