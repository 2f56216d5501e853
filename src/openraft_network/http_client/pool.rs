//! A pool of HTTP/1.1 connections to peers.
//!
//! A request that finds no idle connection waits in line for one, and meanwhile for a slot to dial (`dial.rs`). The pool
//! has its own slot for its first connection to a peer, so that no purpose can lock out another. Additional connections
//! need a second slot, which the pools for client traffic share.
//!
//! The pool of `hyper-util` does not allow this. It completes a dial for every request that has had to wait, and aborts
//! the handshake of a request that is cancelled. Here, a dial begins only while a request waits, and its connection
//! enters the pool even if that request is gone.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{HOST, HeaderValue};
use hyper::http::Extensions;
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use kvorum_tls::Stream;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{AcquireError, Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::dial::{DialError, Dialer, Pacer, Slot};
use super::on_dispatch::OnDispatch;
use super::{Authentication, PeerBody, Purpose};

/// Shorter than the server's keep-alive, so that the client closes an idle connection first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a pool without requests closes the connections that have reached that timeout.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long the handshake for a message of Raft waits for those of other pools.
const MAX_RAFT_WAIT: Duration = Duration::from_secs(1);
/// How long a connection waits for the response to a request that has been cancelled.
const ABANDONED_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum PoolError {
    /// The request was not sent.
    #[error("no connection")]
    Connect(#[source] DialError),
    /// The request may have been sent.
    #[error("the connection failed")]
    Send(#[source] hyper::Error),
}

/// The connections of one purpose.
#[derive(Debug)]
pub(super) struct Pool {
    dialer: Arc<Dialer>,
    /// Drives the connections. Otherwise one that was opened on a client's thread would be pooled, and every Raft
    /// message on it would have to wake that thread and wait for it.
    runtime: Handle,
    purpose: Purpose,
    peers: Mutex<Vec<Arc<PeerPool>>>,
}

/// A pool's connections to one peer URL.
#[derive(Debug)]
struct PeerPool {
    /// Only its scheme and authority count.
    url: Uri,
    host_header: HeaderValue,
    purpose: Purpose,
    idle: Mutex<Idle>,
    /// Number of connections, idle or not.
    open: AtomicUsize,
    /// Wakes the waiting requests when the first connection is opened or the last is closed.
    changed: Notify,
    first_slot: Arc<Semaphore>,
    additional_slot: Arc<Semaphore>,
    pacer: Arc<Pacer>,
}

/// The connections that wait for a request, or else the requests that wait for a connection.
#[derive(Debug, Default)]
struct Idle {
    /// With the time since when each is idle, most recently used last.
    connections: Vec<(Connection, Instant)>,
    /// Oldest first. Otherwise a request could starve, and a later pre-vote could overtake a vote.
    waiters: VecDeque<oneshot::Sender<Connection>>,
}

/// A request's place in line. If it is dropped with a connection, that goes to the next.
struct Waiter<'a> {
    peer: &'a PeerPool,
    connection: oneshot::Receiver<Connection>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.connection.close();
        if let Ok(connection) = self.connection.try_recv() {
            self.peer.put_idle(connection);
        }
    }
}

#[derive(Debug)]
struct Connection {
    sender: SendRequest<PeerBody>,
    authentication: Authentication,
    /// Whether it has been idle, so that the peer may have closed it for no fault.
    was_idle: bool,
    driver: JoinHandle<hyper::Result<()>>,
}

/// A connection, and the result of the request on it.
type Exchanged = (Connection, Result<Response<Incoming>, TrySendError<Request<PeerBody>>>);

/// Discards the response to a cancelled request in the background, and returns its connection to the pool.
struct CompleteOnDrop<'a> {
    exchange: Option<BoxFuture<'static, Exchanged>>,
    peer: &'a Arc<PeerPool>,
    runtime: &'a Handle,
}

impl Drop for CompleteOnDrop<'_> {
    fn drop(&mut self) {
        let Some(exchange) = self.exchange.take() else { return };
        let peer = Arc::clone(self.peer);
        let complete = async move {
            let (mut connection, Ok(mut response)) = exchange.await else { return };
            while let Some(Ok(_)) = response.frame().await {}
            if connection.sender.ready().await.is_ok() {
                peer.put_idle(connection);
            }
        };
        // The current thread may have no timers any more.
        self.runtime.spawn(async { timeout(ABANDONED_RESPONSE_TIMEOUT, complete).await });
    }
}

impl Pool {
    /// Creates a pool whose connections are driven by the current runtime.
    pub(super) fn new(purpose: Purpose, dialer: &Arc<Dialer>) -> Self {
        Self { dialer: Arc::clone(dialer), runtime: Handle::current(), purpose, peers: Mutex::default() }
    }

    /// Returns whether it carries Raft's own messages, whose dials must not queue behind those for clients.
    fn is_for_raft(&self) -> bool {
        matches!(self.purpose, Purpose::Append | Purpose::Heartbeat | Purpose::Snapshot)
    }

    /// Sends `request` to its absolute URI, at most once. The response carries its [`Authentication`] as an extension.
    pub(super) async fn send(&self, mut request: Request<PeerBody>) -> Result<Response<Incoming>, PoolError> {
        let peer = self.peer(request.uri()).map_err(PoolError::Connect)?;
        request.headers_mut().insert(HOST, peer.host_header.clone());
        *request.uri_mut() = request.uri().path_and_query().cloned().map_or_default(Uri::from);

        loop {
            let connection = match peer.take_idle_or_wait() {
                Ok(connection) => connection,
                Err(waiter) => Box::pin(self.wait_for_connection(&peer, waiter, request.extensions()))
                    .await
                    .map_err(PoolError::Connect)?,
            };

            OnDispatch::notify(request.extensions());
            let (connection, result) = self.exchange(&peer, connection, request).await;
            let mut error = match result {
                Ok(mut response) => {
                    response.extensions_mut().insert(connection.authentication);
                    self.release_after_response(peer, connection);
                    return Ok(response);
                }
                Err(error) => error,
            };

            // The peer may have closed an idle connection. A request that was never written can use another one.
            request = match error.take_message() {
                Some(unsent) if connection.was_idle => unsent,
                Some(_) => {
                    // Only the driver knows why a new connection has closed, such as for a rejected certificate.
                    let cause = connection.driver.await.ok().and_then(Result::err);
                    return Err(PoolError::Send(cause.unwrap_or_else(|| error.into_error())));
                }
                None => return Err(PoolError::Send(error.into_error())),
            };
        }
    }

    /// Sends `request` on `connection`. Cancelling a stream or a forwarded request closes the connection, which tells
    /// the peer to stop. Any other is cheaper to complete than its connection is to replace.
    async fn exchange(
        &self,
        peer: &Arc<PeerPool>,
        mut connection: Connection,
        request: Request<PeerBody>,
    ) -> Exchanged {
        let pacer = Arc::clone(&peer.pacer);
        let exchange = async move {
            let sent_at = Instant::now();
            let result = connection.sender.try_send_request(request).await;
            // A proxy may respond with an error of its own, which says nothing about the peer's distance.
            if result.as_ref().is_ok_and(|response| response.status().is_success()) {
                pacer.record_response(sent_at, Instant::now());
            }
            (connection, result)
        };
        if !matches!(self.purpose, Purpose::Heartbeat | Purpose::Confirmation) {
            return exchange.await;
        }
        let mut guard = CompleteOnDrop { exchange: None, peer, runtime: &self.runtime };
        let outcome = guard.exchange.insert(Box::pin(exchange)).await;
        guard.exchange = None;
        outcome
    }

    fn peer(&self, url: &Uri) -> Result<Arc<PeerPool>, DialError> {
        let mut peers = self.peers.lock();
        let is_same = |other: &Uri| other.scheme() == url.scheme() && other.authority() == url.authority();
        if let Some(peer) = peers.iter().find(|peer| is_same(&peer.url)) {
            return Ok(Arc::clone(peer));
        }

        // This peer is new. First forget those that are neither in use nor connected.
        peers.retain(|peer| Arc::strong_count(peer) > 1 || peer.is_connected());

        let addr = url.authority().ok_or("its URL has no host")?.as_str();
        let pacer = self.dialer.pacer(addr);
        let peer = Arc::new(PeerPool {
            url: url.clone(),
            host_header: HeaderValue::from_str(addr)?,
            purpose: self.purpose,
            idle: Mutex::default(),
            open: AtomicUsize::new(0),
            changed: Notify::new(),
            first_slot: Arc::new(Semaphore::new(1)),
            additional_slot: if self.is_for_raft() {
                Arc::new(Semaphore::new(1))
            } else {
                Arc::clone(&pacer.shared_slot)
            },
            pacer,
        });
        peers.push(Arc::clone(&peer));
        Ok(peer)
    }

    /// Returns the connection that is handed to `waiter`, or the result of this request's own dial if that comes first.
    async fn wait_for_connection(
        &self,
        peer: &Arc<PeerPool>,
        mut waiter: Waiter<'_>,
        extensions: &Extensions,
    ) -> Result<Connection, DialError> {
        let own_dial = async {
            let permit = peer.wait_for_slot().await?;
            OnDispatch::notify(extensions);
            self.start_dial(Arc::clone(peer), permit).await.map_err(|_| "the node is stopping")?
        };
        tokio::select! {
            biased;
            Ok(connection) = &mut waiter.connection => Ok(connection),
            dialed = own_dial => dialed,
        }
    }

    fn start_dial(
        &self,
        peer: Arc<PeerPool>,
        permit: OwnedSemaphorePermit,
    ) -> oneshot::Receiver<Result<Connection, DialError>> {
        let (mut requester, outcome) = oneshot::channel();
        let dialer = Arc::clone(&self.dialer);
        let max_wait = if self.is_for_raft() { MAX_RAFT_WAIT } else { Duration::MAX };
        // A socket is bound to the runtime that opens it.
        self.runtime.spawn(async move {
            let mut slot = Slot::new(permit);
            let stream = dialer.dial(&peer.url, &peer.pacer, &mut slot, max_wait, requester.closed()).await;
            let connection = match stream {
                Ok(stream) => peer.add_connection(stream).await,
                Err(error) => Err(error),
            };
            if let Err(Ok(connection)) = requester.send(connection) {
                peer.put_idle(connection);
            }
        });
        outcome
    }

    /// Returns `connection` to the pool once the bodies of its request and response have ended.
    fn release_after_response(&self, peer: Arc<PeerPool>, mut connection: Connection) {
        if connection.sender.is_ready() {
            return peer.put_idle(connection);
        }
        self.runtime.spawn(async move {
            if connection.sender.ready().await.is_ok() {
                peer.put_idle(connection);
            }
        });
    }
}

impl PeerPool {
    fn is_connected(&self) -> bool {
        self.open.load(Ordering::SeqCst) > 0
    }

    /// Waits for the slot of the first or of an additional connection, whichever the next one would be.
    async fn wait_for_slot(&self) -> Result<OwnedSemaphorePermit, AcquireError> {
        loop {
            let changed = self.changed.notified();
            let slot = async {
                if !self.is_connected() {
                    return Arc::clone(&self.first_slot).acquire_owned().await;
                }
                let permit = Arc::clone(&self.additional_slot).acquire_owned().await?;
                self.pacer.pause(self.purpose).await;
                Ok(permit)
            };
            tokio::select! {
                biased;
                () = changed => {}
                permit = slot => return permit,
            }
        }
    }

    /// Returns an idle connection, or else a place at the end of the line.
    fn take_idle_or_wait(&self) -> Result<Connection, Waiter<'_>> {
        self.close_expired();
        let mut idle = self.idle.lock();
        if let Some((connection, _)) = idle.connections.pop() {
            return Ok(connection);
        }
        let (sender, connection) = oneshot::channel();
        idle.waiters.retain(|waiter| !waiter.is_closed());
        idle.waiters.push_back(sender);
        Err(Waiter { peer: self, connection })
    }

    /// Hands `connection` to the request that has waited longest, or else keeps it for the next.
    fn put_idle(&self, mut connection: Connection) {
        connection.was_idle = true;
        let mut idle = self.idle.lock();
        while let Some(waiter) = idle.waiters.pop_front() {
            let Err(unwanted) = waiter.send(connection) else { return };
            connection = unwanted;
        }
        idle.connections.push((connection, Instant::now()));
    }

    fn close_expired(&self) {
        let now = Instant::now();
        self.idle
            .lock()
            .connections
            .retain(|(connection, since)| now - *since < IDLE_TIMEOUT && !connection.sender.is_closed());
    }

    async fn add_connection(self: &Arc<Self>, stream: Stream<TcpStream>) -> Result<Connection, DialError> {
        let authentication = match &stream {
            stream if stream.has_proven_secret() => Authentication::Secret,
            Stream::Tls(_) => Authentication::Certificate,
            Stream::Plain(_) => Authentication::None,
        };
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        if self.open.fetch_add(1, Ordering::SeqCst) == 0 {
            self.changed.notify_waiters();
        }
        let driver = tokio::spawn(drive(connection, Arc::downgrade(self)));
        Ok(Connection { sender, authentication, was_idle: false, driver })
    }
}

/// Drives a `connection` to `peer` until it closes. The reference is weak, so that dropping the pool closes it.
async fn drive(
    connection: impl Future<Output = hyper::Result<()>>,
    peer: Weak<PeerPool>,
) -> hyper::Result<()> {
    let mut connection = pin!(connection);
    let closed = loop {
        if let Ok(closed) = timeout(EXPIRY_INTERVAL, &mut connection).await {
            break closed;
        }
        if let Some(peer) = peer.upgrade() {
            peer.close_expired();
        }
    };
    if let Some(peer) = peer.upgrade() {
        let was_last = peer.open.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last {
            peer.changed.notify_waiters();
        }
    }
    closed
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::{join, join_all};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::super::DialOptions;
    use super::*;

    /// A pool, and the listener of its only peer.
    struct Fixture {
        pool: Pool,
        peer: Arc<PeerPool>,
        listener: TcpListener,
    }

    impl Fixture {
        async fn new() -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let pool = Pool::new(Purpose::Confirmation, &Arc::new(Dialer::new(DialOptions::default())));
            let url = format!("http://{}/", listener.local_addr().unwrap());
            Self { peer: pool.peer(&url.parse().unwrap()).unwrap(), pool, listener }
        }

        async fn accept(&self) -> TcpStream {
            soon(self.listener.accept()).await.unwrap().0
        }
    }

    async fn send(pool: &Pool, peer: &PeerPool) -> Result<(), PoolError> {
        soon(pool.send(Request::post(&peer.url).body(PeerBody::default()).unwrap())).await.map(drop)
    }

    async fn soon<T>(future: impl Future<Output = T>) -> T {
        timeout(Duration::from_secs(60), future).await.unwrap()
    }

    async fn respond(socket: &mut TcpStream) {
        assert!(soon(socket.read(&mut [0; 4_096])).await.unwrap() > 0);
        socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
    }

    /// Leaves one connection in the pool, and returns its other end.
    async fn connect(t: &Fixture) -> TcpStream {
        assert!(send(&t.pool, &t.peer).now_or_never().is_none());
        let socket = t.accept().await;
        soon(async {
            while t.peer.idle.lock().connections.is_empty() {
                tokio::task::yield_now().await;
            }
        })
        .await;
        socket
    }

    #[tokio::test]
    async fn dial_of_a_cancelled_request_serves_the_next() {
        let t = Fixture::new().await;
        let mut socket = connect(&t).await;
        join(send(&t.pool, &t.peer), respond(&mut socket)).await.0.unwrap();
    }

    #[tokio::test]
    async fn requests_share_a_connection_while_the_slot_is_taken_and_leave_no_dials_behind() {
        let t = Fixture::new().await;
        let mut socket = connect(&t).await;
        let taken = t.peer.additional_slot.acquire().await.unwrap();
        let requests = join_all((0..20).map(|_| send(&t.pool, &t.peer)));
        let responses = async {
            for _ in 0..20 {
                respond(&mut socket).await;
            }
        };
        assert!(join(requests, responses).await.0.iter().all(Result::is_ok));
        drop(taken);
        assert_eq!(t.peer.additional_slot.available_permits(), 1);
        assert_eq!(t.peer.open.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn idle_connection_goes_to_the_request_that_has_waited_longest() {
        let t = Fixture::new().await;
        let mut socket = connect(&t).await;
        let _taken = t.peer.additional_slot.acquire().await.unwrap();
        let busy = t.peer.take_idle_or_wait().ok().unwrap();
        let request =
            |path| Request::post(format!("{}{path}", t.peer.url)).body(PeerBody::default()).unwrap();
        let [mut cancelled, mut oldest, mut younger, mut newest] =
            ["cancelled", "oldest", "younger", "newest"].map(|path| Box::pin(t.pool.send(request(path))));
        assert!(
            [&mut cancelled, &mut oldest, &mut younger].into_iter().all(|it| it.now_or_never().is_none())
        );

        // A new request runs before those that wait for the freed connection.
        t.peer.put_idle(busy);
        assert!((&mut newest).now_or_never().is_none());
        drop(cancelled);
        assert!([&mut newest, &mut younger, &mut oldest].into_iter().all(|it| it.now_or_never().is_none()));

        let mut head = [0; 12];
        soon(socket.read_exact(&mut head)).await.unwrap();
        assert_eq!(&head, b"POST /oldest");
    }

    #[tokio::test]
    async fn request_is_dispatched_once_it_dials_or_has_a_connection() {
        let t = Fixture::new().await;
        let dispatched = Arc::new(AtomicUsize::new(0));
        let send =
            || {
                let counter = Arc::clone(&dispatched);
                let on_dispatch = OnDispatch(Arc::new(move || {
                    counter.fetch_add(1, Ordering::SeqCst);
                }));
                Box::pin(t.pool.send(
                    Request::post(&t.peer.url).extension(on_dispatch).body(PeerBody::default()).unwrap(),
                ))
            };
        let _socket = connect(&t).await;
        let taken = t.peer.additional_slot.acquire().await.unwrap();

        let (mut first, mut second) = (send(), send());
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        assert_eq!(dispatched.load(Ordering::SeqCst), 1);
        drop(taken);
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(dispatched.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn exit_of_the_peer_is_seen_while_the_additional_slot_is_taken() {
        let t = Fixture::new().await;
        let mut socket = connect(&t).await;
        let _taken = t.peer.additional_slot.acquire().await.unwrap();
        let exit = async {
            let _ = socket.read(&mut [0; 4_096]).await.unwrap();
            drop((t.listener, socket));
        };
        let (sent, waiting, ()) = tokio::join!(biased; send(&t.pool, &t.peer), send(&t.pool, &t.peer), exit);
        assert!(matches!(sent, Err(PoolError::Send(_))), "{sent:?}");
        assert!(matches!(waiting, Err(PoolError::Connect(_))), "{waiting:?}");
    }

    #[tokio::test]
    async fn dial_that_hangs_loses_its_slot() {
        let t = Fixture::new().await;
        let _hanging = Slot::new(Arc::clone(&t.peer.first_slot).acquire_owned().await.unwrap());
        join(send(&t.pool, &t.peer), async { respond(&mut t.accept().await).await }).await.0.unwrap();
    }

    #[tokio::test]
    async fn cancelled_request_keeps_its_connection() {
        let t = Fixture::new().await;
        let mut socket = connect(&t).await;
        let _taken = t.peer.additional_slot.acquire().await.unwrap();
        assert!(send(&t.pool, &t.peer).now_or_never().is_none());
        respond(&mut socket).await;
        join(send(&t.pool, &t.peer), respond(&mut socket)).await.0.unwrap();
    }
}
