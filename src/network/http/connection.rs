//! HTTP connection tracking: admission, per-connection state, and header and idle timeouts.
//!
//! Actix does its I/O through a [`Socket`], which shares a [`Connection`] with handlers and guards. A
//! connection can therefore be closed without a second file descriptor, and admission control knows which
//! connections are idle. Each worker sweeps its connections once a second to apply the header timeout to
//! a body that no handler reads, which Actix would receive for as long as it trickles in.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use actix_http::body::{BodySize, BoxBody, MessageBody};
use actix_web::{HttpRequest, rt};
use bytes::Bytes;
use kvorum_core::memory_budget::FlowKey;
use kvorum_tls::{Accepted, Acceptor, Stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::admission::client_info::Client;
use crate::admission::connections::{AuthState, ConnectionPermit, ConnectionState, Connections, OpenRequest};
use crate::admission::sockets;

/// How often a worker checks its connections for timeouts.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Backstop for idle connections. Actix normally closes them sooner, but waits forever for the rest of a
/// request body that no handler reads.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Maximum that Actix gets at a time of a client's request. It reads all that it can get, into a buffer that never shrinks.
const SLICE_BYTES: usize = 16 << 10;

/// What a connection is currently doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// No bytes of the next request have arrived.
    Idle,
    /// The request headers have partly arrived.
    Headers,
    /// A request is being served.
    Busy,
}

/// Shared state of a client or peer connection. It may outlive the socket.
#[derive(Debug)]
pub(in crate::network) struct Connection {
    /// Admission state, also used to close the connection. A request of which nothing was read by then is not
    /// executed.
    pub(in crate::network) state: Arc<ConnectionState>,
    client: Client,
    /// Whether the current request comes from a read-only web page.
    pub(in crate::network) read_only: Cell<bool>,
    /// See [`Client::is_foreign_page`].
    pub(in crate::network) foreign_page: Cell<bool>,
    is_for_clients: bool,
    is_for_peers: bool,
    /// Whether the TLS handshake authenticated the peer with the cluster secret.
    pub(in crate::network) has_cluster_secret: bool,
    /// Authentication state of the current request, if its headers were checked.
    pub(in crate::network) auth_state: RefCell<Option<AuthState>>,
    phase: Cell<Phase>,
    /// When the current phase began, by the worker's coarse clock.
    since: Cell<Instant>,
    worker: Rc<Worker>,
}

impl Connection {
    /// Returns the connection on which `request` arrived.
    pub(in crate::network) fn from_request(request: &HttpRequest) -> &Rc<Self> {
        request.conn_data().expect("the middleware admits only requests that have a connection")
    }

    /// Returns the client of the current request.
    pub(in crate::network) fn client(&self) -> Client {
        Client {
            is_read_only: self.read_only.get(),
            is_foreign_page: self.foreign_page.get(),
            ..self.client.clone()
        }
    }

    /// See [`Client::is_stranger`].
    pub(in crate::network) fn is_stranger(&self) -> bool {
        self.client.is_stranger()
    }

    /// Returns whether client requests are allowed on this connection.
    pub(in crate::network) fn is_for_clients(&self) -> bool {
        self.is_for_clients
    }

    /// Returns whether peer requests are allowed on this connection.
    pub(in crate::network) fn is_for_peers(&self) -> bool {
        self.is_for_peers
    }

    /// Marks the connection busy until the request's [`ResponseBody`] is dropped.
    pub(in crate::network) fn begin_request(&self) {
        self.set_phase(Phase::Busy);
    }

    fn set_phase(&self, phase: Phase) {
        self.phase.set(phase);
        self.since.set(self.worker.now.get());
    }
}

/// The stream that Actix reads and writes. Dropping it closes the connection.
pub(in crate::network) struct Socket {
    stream: Stream<TcpStream>,
    /// State shared with request handlers.
    pub(in crate::network) connection: Rc<Connection>,
    /// Bytes read since Actix last had to wait, and so processed its buffer.
    unprocessed_bytes: usize,
    _permit: ConnectionPermit,
}

impl Drop for Socket {
    fn drop(&mut self) {
        // Actix pools request objects for reuse, which keeps their `Connection` alive.
        drop(self.connection.auth_state.take());
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let is_peer = self.connection.state.is_peer();
        let max_bytes =
            if is_peer { buffer.remaining() } else { SLICE_BYTES.saturating_sub(self.unprocessed_bytes) };
        if max_bytes == 0 && !is_peer {
            self.unprocessed_bytes = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        let read = pin!((&mut self.stream).take(max_bytes as u64)).poll_read(context, buffer);
        let bytes = buffer.filled().len() - before;
        self.unprocessed_bytes = if read.is_pending() { 0 } else { self.unprocessed_bytes + bytes };

        self.connection.state.record_read(bytes, true);
        if bytes > 0 && self.connection.phase.get() == Phase::Idle {
            self.connection.set_phase(Phase::Headers);
        }
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.connection.state.set_blocked(written.is_pending());
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.connection.state.set_blocked(written.is_pending());
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        // TLS buffers bytes before the kernel accepts them, so a flush can block too.
        self.connection.state.set_blocked(flushed.is_pending());
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// A response body that marks its connection idle when dropped.
pub(in crate::network) struct ResponseBody {
    body: BoxBody,
    connection: Rc<Connection>,
    _request: Option<OpenRequest>,
}

impl ResponseBody {
    /// Wraps the body of a response sent on `connection`.
    pub(in crate::network) fn new(body: BoxBody, connection: Rc<Connection>) -> Self {
        Self { body, _request: connection.state.open(), connection }
    }
}

impl MessageBody for ResponseBody {
    type Error = <BoxBody as MessageBody>::Error;

    fn size(&self) -> BodySize {
        self.body.size()
    }

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Self::Error>>> {
        Pin::new(&mut self.body).poll_next(context)
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        drop(self.connection.auth_state.take());
        self.connection.set_phase(Phase::Idle);
    }
}

/// Tracks the connections of one server thread.
#[derive(Debug)]
pub(in crate::network) struct Worker {
    /// Closed connections are pruned by the next sweep.
    connections: RefCell<Vec<Weak<Connection>>>,
    /// Coarse clock: the time of the last sweep. Cheaper than reading the clock for each request.
    now: Cell<Instant>,
    limiter: Arc<Connections>,
    acceptor: Arc<Acceptor>,
    /// Time allowed for receiving a request's headers.
    header_timeout: Duration,
}

impl Worker {
    /// Starts a worker that takes connection permits from `limiter` and handshakes through `acceptor`. Must
    /// be called on the thread that serves the connections.
    pub(in crate::network) fn start(
        limiter: Arc<Connections>,
        acceptor: Arc<Acceptor>,
        header_timeout: Duration,
    ) -> Rc<Self> {
        let connections = RefCell::default();
        let now = Cell::new(Instant::now());
        let worker = Rc::new(Self { connections, now, limiter, acceptor, header_timeout });

        // The sweep holds no strong reference, so it ends with the worker.
        let weak = Rc::downgrade(&worker);
        let interval = SWEEP_INTERVAL.min(header_timeout / 4);
        rt::spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                let Some(worker) = weak.upgrade() else { return };
                worker.sweep();
            }
        });
        worker
    }

    /// Admits a connection and performs its TLS handshake, if any. Returns `None` if there is no permit for
    /// it or the handshake fails.
    pub(in crate::network) async fn accept(
        self: Rc<Self>,
        stream: TcpStream,
    ) -> Option<(Socket, Option<SocketAddr>)> {
        // Do not wait for a permit: Actix would keep accepting, and peers may be queued behind this
        // connection.
        let port = sockets::port(&self.acceptor, false);
        let permit = self.limiter.admit(FlowKey::from_addr(stream.peer_addr().ok()?.ip()), port).await?;

        let handshake = async {
            let (accepted, client) = sockets::handshake(stream, &self.acceptor).await?;
            // A connection over the limit gets an error response, unless it turns out to be a peer's.
            permit.finish_handshake(accepted.is_authenticated, accepted.is_for_clients).await;
            Some((accepted, client))
        };
        let (accepted, client) = permit.until_closed(handshake).await??;

        let Accepted { stream, is_for_clients, is_for_peers, knows_secret: has_cluster_secret, .. } =
            accepted;
        let addr = client.addr;
        let connection = Rc::new(Connection {
            client,
            read_only: Cell::new(false),
            foreign_page: Cell::new(false),
            state: Arc::clone(&permit),
            is_for_clients,
            is_for_peers,
            has_cluster_secret,
            auth_state: RefCell::new(None),
            phase: Cell::new(Phase::Idle),
            since: Cell::new(self.now.get()),
            worker: Rc::clone(&self),
        });
        self.connections.borrow_mut().push(Rc::downgrade(&connection));
        Some((Socket { stream, connection, unprocessed_bytes: 0, _permit: permit }, addr))
    }

    fn sweep(&self) {
        self.now.set(Instant::now());
        self.connections.borrow_mut().retain(|connection| {
            let Some(connection) = connection.upgrade() else { return false };
            let age = connection.since.get().elapsed();
            let timed_out = match connection.phase.get() {
                // Slightly longer than Actix's timeout, so that Actix can send its own response.
                Phase::Headers => age > self.header_timeout + self.header_timeout / 4,
                Phase::Idle => age > IDLE_TIMEOUT,
                Phase::Busy => false,
            };
            if timed_out {
                tracing::debug!("closed connection: timed out waiting for a request");
                connection.state.close();
            }
            true
        });
    }
}
