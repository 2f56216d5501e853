//! Connections: the place that each takes, what it is doing, and how it is cut off.
//!
//! Actix reads and writes through a [`Socket`], of which handlers and guards have the
//! [`Connection`]. So nobody needs a second descriptor to end one, and the edge knows which ones are idle. A
//! worker looks at its connections once a second, which ends heads that take too long; Actix bounds only the
//! first.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use actix_http::body::{BodySize, BoxBody, MessageBody};
use actix_web::{HttpRequest, rt};
use bytes::Bytes;
use kvorum_tls::{Accepted, Acceptor, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::admission::client_info::Client;
use crate::admission::connections::{ConnectionPermit, Connections, Link, Open, Standing};
use crate::admission::sockets;
use crate::memory_budget::Holder;

/// How often a worker looks at its connections.
const TURN: Duration = Duration::from_secs(1);

/// How long a connection may be idle. Actix closes idle ones before, but waits for ever for a
/// client that owes it the rest of a body that nobody wants.
const LONGEST_IDLE: Duration = Duration::from_secs(90);

/// The activity of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Nothing of a request has come.
    Idle,
    /// A part of a request's head has come.
    Head,
    /// A request is being answered.
    Busy,
}

/// A client's or a peer's connection, as long as anybody knows of it.
#[derive(Debug)]
pub(in crate::network) struct Connection {
    /// Its place, by which it is cut off. A request of which it had read nothing is not carried out then.
    pub(in crate::network) link: Arc<Link>,
    client: Client,
    /// Whether the request that is being answered is of a page that may only read.
    pub(in crate::network) reads_only: Cell<bool>,
    is_for_clients: bool,
    is_for_peers: bool,
    /// Whether its handshake has proven the cluster's secret.
    pub(in crate::network) knows_secret: bool,
    /// The caller of the request that is being answered, if its head was looked at for that.
    pub(in crate::network) standing: RefCell<Option<Standing>>,
    phase: Cell<Phase>,
    /// When the phase began, as of the worker's last turn.
    since: Cell<Instant>,
    worker: Rc<Worker>,
}

impl Connection {
    /// The connection by which `request` came.
    pub(in crate::network) fn of(request: &HttpRequest) -> &Rc<Self> {
        request.conn_data().expect("the entrance lets no request in that has no connection")
    }

    /// The client of the request that is being answered.
    pub(in crate::network) fn client(&self) -> Client {
        Client { reads_only: self.reads_only.get(), ..self.client.clone() }
    }

    /// Whether clients may send their requests on it.
    pub(in crate::network) fn is_for_clients(&self) -> bool {
        self.is_for_clients
    }

    /// Whether members may send theirs.
    pub(in crate::network) fn is_for_peers(&self) -> bool {
        self.is_for_peers
    }

    /// Notes that a request is being answered, until its [`ResponseBody`] is dropped.
    pub(in crate::network) fn begin(&self) {
        self.enter(Phase::Busy);
    }

    fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        self.since.set(self.worker.now.get());
    }
}

/// Actix's end of a connection, which lasts as long as this.
pub(in crate::network) struct Socket {
    stream: Stream<TcpStream>,
    /// The connection, for those who answer its requests.
    pub(in crate::network) connection: Rc<Connection>,
    _place: ConnectionPermit,
}

impl Drop for Socket {
    fn drop(&mut self) {
        // Actix keeps requests, and so their connections, to use their memory again.
        drop(self.connection.standing.take());
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.connection.link.note_read(buffer.filled().len() - before, true);
        if buffer.filled().len() > before && self.connection.phase.get() == Phase::Idle {
            self.connection.enter(Phase::Head);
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
        self.connection.link.set_blocked(written.is_pending());
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        // TLS takes some bytes before the system does.
        self.connection.link.set_blocked(flushed.is_pending());
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// The body of an answer, with which its connection's request ends.
pub(in crate::network) struct ResponseBody {
    body: BoxBody,
    connection: Rc<Connection>,
    _request: Option<Open>,
}

impl ResponseBody {
    /// An answer on `connection`.
    pub(in crate::network) fn new(body: BoxBody, connection: Rc<Connection>) -> Self {
        Self { body, _request: connection.link.open(), connection }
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
        drop(self.connection.standing.take());
        self.connection.enter(Phase::Idle);
    }
}

/// The connections of one of a server's threads.
#[derive(Debug)]
pub(in crate::network) struct Worker {
    /// Those that are gone go with the next turn.
    connections: RefCell<Vec<Weak<Connection>>>,
    /// The time of the last turn: a look at the clock for each request would cost more.
    now: Cell<Instant>,
    places: Arc<Connections>,
    acceptor: Arc<Acceptor>,
    /// How long a head may take.
    patience: Duration,
}

impl Worker {
    /// A worker whose connections take places of `places` and are met by `acceptor`.
    /// It must be started on the thread that serves them.
    pub(in crate::network) fn start(
        places: Arc<Connections>,
        acceptor: Arc<Acceptor>,
        patience: Duration,
    ) -> Rc<Self> {
        let (connections, now) = (RefCell::default(), Cell::new(Instant::now()));
        let worker = Rc::new(Self { connections, now, places, acceptor, patience });
        let (watched, turn) = (Rc::downgrade(&worker), TURN.min(patience / 4));
        rt::spawn(async move {
            loop {
                tokio::time::sleep(turn).await;
                let Some(worker) = watched.upgrade() else { return };
                worker.look_around();
            }
        });
        worker
    }

    /// Takes a connection in, after its handshake if it has one; refuses it if there is no place for it.
    pub(in crate::network) async fn admit(
        self: Rc<Self>,
        stream: TcpStream,
    ) -> Option<(Socket, Option<SocketAddr>)> {
        // Actix would go on accepting, and members may stand in its queue.
        let port = sockets::port(&self.acceptor, false);
        let place = self.places.admit(Holder::at(stream.peer_addr().ok()?.ip()), port).await?;
        let meeting = async {
            let (accepted, client) = sockets::meet(stream, &self.acceptor).await?;
            // Without a place it is told so, unless it turns out to be a member's.
            place.settle(accepted.is_proven, accepted.is_for_clients).await;
            Some((accepted, client))
        };
        let (accepted, client) = place.until_cut(meeting).await??;
        let (Accepted { stream, is_for_clients, is_for_peers, knows_secret, .. }, addr) =
            (accepted, client.addr);
        let connection = Rc::new(Connection {
            client,
            reads_only: Cell::new(false),
            link: Arc::clone(&place),
            is_for_clients,
            is_for_peers,
            knows_secret,
            standing: RefCell::new(None),
            phase: Cell::new(Phase::Idle),
            since: Cell::new(self.now.get()),
            worker: Rc::clone(&self),
        });
        self.connections.borrow_mut().push(Rc::downgrade(&connection));
        Some((Socket { stream, connection, _place: place }, addr))
    }

    fn look_around(&self) {
        self.now.set(Instant::now());
        self.connections.borrow_mut().retain(|connection| {
            let Some(connection) = connection.upgrade() else { return false };
            let age = connection.since.get().elapsed();
            let is_over = match connection.phase.get() {
                // Somewhat more than Actix gives the first head, which it also answers.
                Phase::Head => age > self.patience + self.patience / 4,
                Phase::Idle => age > LONGEST_IDLE,
                Phase::Busy => false,
            };
            if is_over {
                tracing::debug!("closed a connection whose client took too long for a request");
                connection.link.cut();
            }
            true
        });
    }
}
