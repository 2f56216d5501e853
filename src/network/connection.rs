//! Connections: the place that each takes, what it is doing, and how it is cut off.
//!
//! Actix reads and writes through a [`Socket`], of which handlers and guards have the
//! [`Connection`]. So nobody needs a second descriptor to end one, and it is known which ones are
//! idle: those are closed first when places for others run out. A worker looks at its connections
//! once a second, which also ends heads that take too long; Actix bounds only the first.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use actix_http::body::{BodySize, BoxBody, MessageBody};
use actix_web::{HttpRequest, rt};
use bytes::Bytes;
use kvorum_tls::{Accepted, Acceptor, Stream};
use rustix::net::Shutdown;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::edge::client::Client;
use crate::edge::descriptors::{ConnectionPermit, Connections, Party};
use crate::edge::sockets;

/// How often a worker looks at its connections.
const TURN: Duration = Duration::from_secs(1);

/// How many connections are looked at to find one that has been idle for long. The longest of
/// all would take a list that each request changes.
const SAMPLE: usize = 64;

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
pub(super) struct Connection {
    /// `None` once Actix has let go of it.
    stream: RefCell<Option<Stream<TcpStream>>>,
    client: Client,
    /// Whether the request that is being answered is of a page that may only read.
    pub(super) reads_only: Cell<bool>,
    is_for_clients: bool,
    is_for_peers: bool,
    /// Whether its handshake has proven the cluster's secret.
    pub(super) knows_secret: bool,
    place: RefCell<Option<ConnectionPermit>>,
    phase: Cell<Phase>,
    /// When the phase began, as of the worker's last turn.
    since: Cell<Instant>,
    /// True if bytes wait for the other side to take them.
    is_blocked: Cell<bool>,
    worker: Rc<Worker>,
}

impl Connection {
    /// The connection by which `request` came.
    pub(super) fn of(request: &HttpRequest) -> &Rc<Self> {
        request.conn_data().expect("the entrance lets no request in that has no connection")
    }

    /// Ends the connection, whatever it is doing. A request of which it had read nothing is not
    /// carried out.
    pub(super) fn cut(&self) {
        // Others may have the place now; the descriptor follows when Actix is told.
        drop(self.place.take());
        if let Some(stream) = &*self.stream.borrow() {
            // An error means that it is gone, which is what is wanted.
            let _ = rustix::net::shutdown(stream.get_ref().as_fd(), Shutdown::Both);
        }
    }

    /// The client of the request that is being answered.
    pub(super) fn client(&self) -> Client {
        Client { reads_only: self.reads_only.get(), ..self.client.clone() }
    }

    /// Whether clients may send their requests on it.
    pub(super) fn is_for_clients(&self) -> bool {
        self.is_for_clients
    }

    /// Whether members may send theirs.
    pub(super) fn is_for_peers(&self) -> bool {
        self.is_for_peers
    }

    /// Notes that a request is being answered, until its [`ResponseBody`] is dropped.
    pub(super) fn begin(&self) {
        self.enter(Phase::Busy);
    }

    /// Notes that a peer has made it, and no client.
    pub(super) fn is_a_peers(&self) {
        if let Some(place) = &mut *self.place.borrow_mut() {
            self.worker.places.exchange_for_a_peers(place);
        }
    }

    /// Tells whether there was no place for it.
    pub(super) fn is_a_guests(&self) -> bool {
        self.party() == Some(Party::Guest)
    }

    /// Counts it as refused.
    pub(super) fn refuse(&self) {
        self.worker.places.refuse();
    }

    fn party(&self) -> Option<Party> {
        self.place.borrow().as_ref().map(|place| place.party)
    }

    fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        self.since.set(self.worker.now.get());
    }

    /// Tells whether it may be closed for others: it has been idle for a turn at least.
    fn is_idle(&self) -> bool {
        self.phase.get() == Phase::Idle
            && self.since.get() < self.worker.now.get()
            && !self.is_blocked.get()
            && matches!(self.party(), Some(Party::Client | Party::Guest))
    }

    fn poll<T>(
        &self,
        io: impl FnOnce(Pin<&mut Stream<TcpStream>>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut *self.stream.borrow_mut() {
            Some(stream) if self.place.borrow().is_some() => io(Pin::new(stream)),
            // Bytes that the system still has of a connection that was cut count no more.
            Some(_) | None => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        }
    }
}

/// Actix's end of a connection, which lasts as long as this.
pub(super) struct Socket(Rc<Connection>);

impl Socket {
    /// The connection, for those who answer its requests.
    pub(super) fn connection(&self) -> &Rc<Connection> {
        &self.0
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        drop(self.0.stream.take());
        drop(self.0.place.take());
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = self.0.poll(|stream| stream.poll_read(context, buffer));
        if buffer.filled().len() > before && self.0.phase.get() == Phase::Idle {
            self.0.enter(Phase::Head);
        }
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = self.0.poll(|stream| stream.poll_write(context, bytes));
        self.0.is_blocked.set(written.is_pending());
        written
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = self.0.poll(|stream| stream.poll_flush(context));
        // TLS takes some bytes before the system does.
        self.0.is_blocked.set(flushed.is_pending());
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll(|stream| stream.poll_shutdown(context))
    }
}

/// The body of an answer, with which its connection's request ends.
pub(super) struct ResponseBody {
    body: BoxBody,
    connection: Rc<Connection>,
}

impl ResponseBody {
    /// An answer on `connection`.
    pub(super) fn new(body: BoxBody, connection: Rc<Connection>) -> Self {
        Self { body, connection }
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
        self.connection.enter(Phase::Idle);
    }
}

/// The connections of one of a server's threads.
#[derive(Debug)]
pub(super) struct Worker {
    /// In the order in which they are looked at; those that are gone go with the next turn.
    connections: RefCell<VecDeque<Weak<Connection>>>,
    /// The time of the last turn: a look at the clock for each request would cost more.
    now: Cell<Instant>,
    places: Arc<Connections>,
    party: Party,
    acceptor: Arc<Acceptor>,
    /// How long a head may take.
    patience: Duration,
}

impl Worker {
    /// A worker whose connections come from `party`, take places of `places` and are met by
    /// `acceptor`. It must be started on the thread that serves them.
    pub(super) fn start(
        places: Arc<Connections>,
        party: Party,
        acceptor: Arc<Acceptor>,
        patience: Duration,
    ) -> Rc<Self> {
        let (connections, now) = (RefCell::default(), Cell::new(Instant::now()));
        let worker = Rc::new(Self { connections, now, places, party, acceptor, patience });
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
    pub(super) async fn admit(self: Rc<Self>, stream: TcpStream) -> Option<(Socket, Option<SocketAddr>)> {
        let Some(place) = self.place() else {
            self.places.refuse();
            return None;
        };
        let (accepted, client) = sockets::meet(stream, &self.acceptor).await?;
        let (Accepted { stream, is_for_clients, is_for_peers, knows_secret, .. }, addr) =
            (accepted, client.addr);
        let connection = Rc::new(Connection {
            client,
            reads_only: Cell::new(false),
            stream: RefCell::new(Some(stream)),
            is_for_clients,
            is_for_peers,
            knows_secret,
            place: RefCell::new(Some(place)),
            phase: Cell::new(Phase::Idle),
            since: Cell::new(self.now.get()),
            is_blocked: Cell::new(false),
            worker: Rc::clone(&self),
        });
        self.connections.borrow_mut().push_back(Rc::downgrade(&connection));
        Some((Socket(connection), addr))
    }

    fn place(&self) -> Option<ConnectionPermit> {
        let place = self.places.admit(self.party);
        if place.is_some() || self.party == Party::Peer {
            return place;
        }
        let freed = if self.close_an_idle_one() { self.places.admit(self.party) } else { None };
        freed.or_else(|| self.places.admit(Party::Guest))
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
                connection.cut();
            }
            true
        });
        // Other listeners need places too, and have fewer connections that are idle.
        while self.places.is_nearly_full() && self.close_an_idle_one() {}
    }

    /// Closes a connection that has been idle for long, if there is one.
    fn close_an_idle_one(&self) -> bool {
        let mut connections = self.connections.borrow_mut();
        let mut longest: Option<Rc<Connection>> = None;
        for _ in 0..SAMPLE.min(connections.len()) {
            let Some(next) = connections.pop_front() else { break };
            let Some(connection) = next.upgrade() else { continue };
            connections.push_back(next);
            let is_longest = longest.as_ref().is_none_or(|other| connection.since.get() < other.since.get());
            if connection.is_idle() && is_longest {
                longest = Some(connection);
            }
        }
        if let Some(connection) = &longest {
            connection.cut();
        }
        longest.is_some()
    }
}
