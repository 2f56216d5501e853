//! Opens connections to peers, at a pace that a slow peer can sustain.
//!
//! An HTTP/1.1 connection carries one request at a time, so the slower a peer responds, the more connections are
//! wanted. Each costs both sides a TLS handshake, which makes them slower still. Under a CPU limit, that overload would
//! sustain itself. Every dial therefore needs a [`Slot`], and a [`Pacer`] spaces the handshakes with each peer.
//!
//! A peer's kernel accepts a connection however busy its process is. A dial that is not connected at once thus has a
//! distant or unreachable peer, not a slow one, and passes its slot on.

use std::collections::HashMap;
use std::convert::Infallible;
use std::error::Error;
use std::future::{Ready, ready};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioIo;
use kvorum_tls::{Connector, Stream};
use parking_lot::Mutex;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tower_service::Service;

/// Timeout for establishing a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a dial keeps its slot while it waits for the TCP connection.
const NEARBY_CONNECT_TIME: Duration = Duration::from_millis(20);
/// How long a slot is held at most. A partition may interrupt a handshake, which then lasts until its timeout.
const SLOT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before an additional connection, as a multiple of the time that the last handshake took. The leader of five
/// nodes has four peers to dial, and is dialed by four.
const PAUSE_FACTOR: u32 = 16;
/// Shorter than the default request timeout, because a long request may occupy a pool's only connection.
const MAX_PAUSE: Duration = Duration::from_secs(3);
/// Number of permits for the handshakes with one peer. One that is paced takes them all.
const HANDSHAKE_PERMITS: u32 = 16;
/// One for TLS, and one for the proof of the cluster secret.
const HANDSHAKE_ROUND_TRIPS: u32 = 2;
const TCP_KEEPALIVE: Duration = Duration::from_secs(10);

/// Why an `https://` URL cannot be dialed.
const NO_TLS: &str = "its peer URL is https://, but this node has no peer certificate; set --peer-cert-file or --peer-auto-tls";

/// Why no connection was established.
pub(super) type DialError = Box<dyn Error + Send + Sync>;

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

/// The permission to dial. It passes to the next dial when it is dropped, or after [`SLOT_TIMEOUT`].
pub(super) struct Slot {
    /// The task that owns the permit, and drops it when it is aborted.
    holder: JoinSet<()>,
}

impl Slot {
    pub(super) fn new(permit: OwnedSemaphorePermit) -> Self {
        let mut holder = JoinSet::new();
        holder.spawn(async move {
            sleep(SLOT_TIMEOUT).await;
            drop(permit);
        });
        Self { holder }
    }
}

/// Spaces the handshakes of all pools with one peer.
#[derive(Debug)]
pub(super) struct Pacer {
    /// The slot that pools share for their additional connections.
    pub(super) shared_slot: Arc<Semaphore>,
    handshakes: Arc<Semaphore>,
    paused_until: Mutex<Instant>,
}

impl Default for Pacer {
    fn default() -> Self {
        Self {
            shared_slot: Arc::new(Semaphore::new(1)),
            handshakes: Arc::new(Semaphore::new(HANDSHAKE_PERMITS as usize)),
            paused_until: Mutex::new(Instant::now()),
        }
    }
}

impl Pacer {
    /// Waits for the end of the pause after the last handshake, which leaves both nodes time for their requests.
    pub(super) async fn pause(&self) {
        let until = *self.paused_until.lock();
        if until > Instant::now() {
            sleep_until(until).await;
        }
    }
}

/// Opens the connections of all pools.
#[derive(Debug)]
pub(super) struct Dialer {
    options: DialOptions,
    /// By the peer's host and port.
    pacers: Mutex<HashMap<String, Arc<Pacer>>>,
}

impl Dialer {
    pub(super) fn new(options: DialOptions) -> Self {
        Self { options, pacers: Mutex::default() }
    }

    /// Returns the pacer of the peer at `addr`.
    pub(super) fn pacer(&self, addr: &str) -> Arc<Pacer> {
        let mut pacers = self.pacers.lock();
        pacers.retain(|_, pacer| Arc::strong_count(pacer) > 1);
        Arc::clone(pacers.entry(addr.to_owned()).or_default())
    }

    /// Connects to `peer`. The handshake waits for those of other pools, for up to `max_wait`.
    ///
    /// # Errors
    /// If the lookup, the connection or the handshake fails, or if `cancelled` resolves while the handshake waits.
    pub(super) async fn dial(
        &self,
        peer: &Uri,
        pacer: &Pacer,
        slot: &mut Slot,
        max_wait: Duration,
        cancelled: impl Future<Output = ()>,
    ) -> Result<Stream<TcpStream>, DialError> {
        let is_https = peer.scheme_str() == Some("https");
        let connector =
            if is_https { self.options.https.as_ref().ok_or(NO_TLS)? } else { &self.options.http };
        let host = peer.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
        // The lookup is not timed with the connection, because a shortage of CPU delays it too.
        let addrs = lookup_host((host, 0)).await?.collect();
        let mut tcp = self.tcp_connector(ResolvedAddrs(addrs));

        let connect_started = Instant::now();
        let mut connecting = pin!(tcp.call(peer.clone()));
        let nearby = timeout(NEARBY_CONNECT_TIME, &mut connecting).await;
        // The cluster secret alone uses a key that signs cheaply.
        let is_paced = is_https && nearby.is_ok();
        let socket = if let Ok(connected) = nearby {
            connected?
        } else {
            slot.holder.abort_all();
            connecting.await?
        };
        let round_trip = connect_started.elapsed().min(NEARBY_CONNECT_TIME);

        let permits = if is_paced { HANDSHAKE_PERMITS } else { 1 };
        let acquiring = Arc::clone(&pacer.handshakes).acquire_many_owned(permits);
        let _handshake_slot = tokio::select! {
            biased;
            permit = acquiring => Some(Slot::new(permit?)),
            () = cancelled => return Err("the request is gone".into()),
            () = sleep(max_wait) => None,
        };
        // Each fallback to a weaker offer needs another socket.
        let mut first_socket = Some(socket);
        let next_socket = || {
            let open = first_socket.take().ok_or_else(|| tcp.call(peer.clone()));
            async move {
                match open {
                    Ok(socket) => Ok(socket.into_inner()),
                    Err(connecting) => connecting.await.map(TokioIo::into_inner),
                }
            }
        };
        let started = Instant::now();
        let stream = connector.connect(next_socket, host).await?;
        if is_paced {
            let cost = started.elapsed().saturating_sub(HANDSHAKE_ROUND_TRIPS * round_trip);
            *pacer.paused_until.lock() = Instant::now() + MAX_PAUSE.min(cost * PAUSE_FACTOR);
        }
        Ok(stream)
    }

    fn tcp_connector(&self, addrs: ResolvedAddrs) -> HttpConnector<ResolvedAddrs> {
        let mut tcp = HttpConnector::new_with_resolver(addrs);
        tcp.enforce_http(false);
        tcp.set_local_address(self.options.local_addr);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(TCP_KEEPALIVE));
        tcp
    }
}

/// A resolver that returns the result of an earlier lookup. The connector sets the port.
#[derive(Clone)]
struct ResolvedAddrs(Vec<SocketAddr>);

impl Service<Name> for ResolvedAddrs {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Name) -> Self::Future {
        ready(Ok(self.0.clone().into_iter()))
    }
}
