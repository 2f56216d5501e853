//! Opens connections to peers, at a pace that a slow peer can sustain.
//!
//! An HTTP/1.1 connection carries one request at a time, so the slower a peer responds, the more connections are
//! wanted. Each costs both sides a TLS handshake, which makes them slower still. Under a CPU limit, that overload would
//! sustain itself. Every dial therefore needs a [`Slot`], and a [`Pacer`] spaces the handshakes with each peer.
//!
//! A peer's kernel accepts a connection however busy its process is. A dial that is not connected at once thus has a
//! distant or unreachable peer, not a slow one, and passes its slot on. A proxy accepts at once however distant the
//! peer is, so the fastest recent response counts too: load delays some responses, but distance delays all of them.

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

use super::Purpose;

/// Timeout for establishing a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest round trip to a nearby peer, and how long a dial keeps its slot while it waits for the TCP connection.
const NEARBY_ROUND_TRIP: Duration = Duration::from_millis(20);
/// A response counts towards the round-trip time for one or two such windows. It is longer than an overload takes to
/// end, and has at least two responses to the status poll.
const ROUND_TRIP_WINDOW: Duration = Duration::from_secs(10);
/// How long a slot is held at most. A partition may interrupt a handshake, which then lasts until its timeout.
const SLOT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before an additional connection, as a multiple of the time that the last handshake took beyond its round trips.
/// The leader of five nodes has four peers to dial, and is dialed by four.
const PAUSE_FACTOR: u32 = 16;
/// Shorter than the default request timeout, because a long request may occupy a pool's only connection.
const MAX_PAUSE: Duration = Duration::from_secs(3);
/// Number of permits for the handshakes with one peer. One with a nearby peer's certificate takes them all.
const HANDSHAKE_PERMITS: u32 = 16;
/// One for a proxy's own connection, one for TLS, and one for the proof of the cluster secret.
const HANDSHAKE_ROUND_TRIPS: u32 = 3;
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

/// The timing of a handshake.
#[derive(Debug, Clone, Copy)]
struct Handshake {
    /// The fastest TCP connection to that peer so far. A shortage of CPU on this node delays some of them.
    connect_time: Duration,
    /// How long it took once it was connected.
    took: Duration,
    ended_at: Instant,
}

/// Spaces the handshakes of all pools with one peer.
#[derive(Debug)]
pub(super) struct Pacer {
    /// The slot that pools share for their additional connections.
    pub(super) shared_slot: Arc<Semaphore>,
    handshakes: Arc<Semaphore>,
    /// The last handshake with certificates. The cluster secret alone uses a key that signs cheaply.
    last_handshake: Mutex<Option<Handshake>>,
    /// `None` until the peer has responded.
    round_trip: Mutex<Option<WindowedMinimum>>,
}

impl Default for Pacer {
    fn default() -> Self {
        Self {
            shared_slot: Arc::new(Semaphore::new(1)),
            handshakes: Arc::new(Semaphore::new(HANDSHAKE_PERMITS as usize)),
            last_handshake: Mutex::default(),
            round_trip: Mutex::default(),
        }
    }
}

impl Pacer {
    /// Waits for the end of the pause after the last handshake, which leaves both nodes time for their requests.
    pub(super) async fn pause(&self, purpose: Purpose) {
        let Some(handshake) = *self.last_handshake.lock() else { return };
        let round_trip = handshake.connect_time.max(self.round_trip());

        // On a long link, one connection cannot carry all heartbeats, and a leader without their responses steps down.
        if purpose == Purpose::Heartbeat && round_trip > NEARBY_ROUND_TRIP {
            return;
        }

        let cost = handshake.took.saturating_sub(HANDSHAKE_ROUND_TRIPS * round_trip);
        let until = handshake.ended_at + MAX_PAUSE.min(cost * PAUSE_FACTOR);
        if !cost.is_zero() && until > Instant::now() {
            sleep_until(until).await;
        }
    }

    fn record_handshake(&self, connect_time: Duration, took: Duration) {
        let mut last = self.last_handshake.lock();
        let connect_time = last.map_or(connect_time, |last| last.connect_time.min(connect_time));
        *last = Some(Handshake { connect_time, took, ended_at: Instant::now() });
    }

    /// Records that the response to a request that was `sent_at` has arrived `now`.
    pub(super) fn record_response(&self, sent_at: Instant, now: Instant) {
        let took = now - sent_at;
        self.round_trip.lock().get_or_insert_with(|| WindowedMinimum::new(took, now)).record(took, now);
    }

    /// Returns the time of the fastest recent response, or zero during the first window.
    fn round_trip(&self) -> Duration {
        self.round_trip.lock().as_ref().map_or(Duration::ZERO, WindowedMinimum::get)
    }

    /// Returns whether all recent responses were too slow for a nearby peer. Handshakes with a distant one mostly wait
    /// for the network, so they run in parallel.
    fn is_distant(&self) -> bool {
        self.round_trip() > NEARBY_ROUND_TRIP
    }
}

/// The least sample of the current window and of the last one that had any.
#[derive(Debug)]
struct WindowedMinimum {
    previous: Duration,
    current: Duration,
    window_end: Instant,
}

impl WindowedMinimum {
    fn new(sample: Duration, now: Instant) -> Self {
        // The first few responses prove no distance: all of them are slow while a whole cluster starts.
        Self { previous: Duration::ZERO, current: sample, window_end: now + ROUND_TRIP_WINDOW }
    }

    fn record(&mut self, sample: Duration, now: Instant) {
        if now >= self.window_end {
            *self = Self { previous: self.current, ..Self::new(sample, now) };
        }
        self.current = self.current.min(sample);
    }

    fn get(&self) -> Duration {
        self.previous.min(self.current)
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

        // Only a dial to a nearby peer keeps its slot, so that no other dial waits for a slow link.
        let connect_started = Instant::now();
        let mut connecting = pin!(tcp.call(peer.clone()));
        let connected_at_once = timeout(NEARBY_ROUND_TRIP, &mut connecting).await;
        let is_nearby = connected_at_once.is_ok() && !pacer.is_distant();
        if !is_nearby {
            slot.holder.abort_all();
        }
        let socket = match connected_at_once {
            Ok(connected) => connected?,
            Err(_) => connecting.await?,
        };
        let connect_time = connect_started.elapsed();

        // A TLS handshake with a nearby peer takes all permits, and so runs alone.
        let permits = if is_https && is_nearby { HANDSHAKE_PERMITS } else { 1 };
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
        if is_https {
            pacer.record_handshake(connect_time, started.elapsed());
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::join;
    use hyper::Request;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::super::PeerBody;
    use super::super::pool::Pool;
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Returns a handshake behind a proxy, whose pause outlasts the test if it has any.
    fn handshake_of(took: Duration) -> Handshake {
        Handshake { connect_time: Duration::ZERO, took, ended_at: Instant::now() + HOUR }
    }

    async fn respond_after(socket: &mut TcpStream, delay: Duration) {
        assert!(socket.read(&mut [0; 4_096]).await.unwrap() > 0);
        sleep(delay).await;
        socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
    }

    #[tokio::test]
    async fn distant_peer_behind_a_proxy_is_dialed_without_a_pause() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let options = DialOptions { https: Some(Connector::default()), ..DialOptions::default() };
        let dialer = Arc::new(Dialer::new(options));
        let pool = Pool::new(Purpose::Confirmation, &dialer);
        let send = || pool.send(Request::post(format!("https://{addr}/")).body(PeerBody::default()).unwrap());
        let respond_from_afar = async {
            let mut socket = listener.accept().await.unwrap().0;
            respond_after(&mut socket, 2 * NEARBY_ROUND_TRIP).await;
            socket
        };
        let (response, _first_socket) = join(send(), respond_from_afar).await;
        response.unwrap();

        let later = Instant::now() + ROUND_TRIP_WINDOW;
        dialer.pacer(&addr).record_response(later, later + 2 * NEARBY_ROUND_TRIP);

        // No request is answered any more, so all but one need a new connection.
        *dialer.pacer(&addr).last_handshake.lock() = Some(handshake_of(6 * NEARBY_ROUND_TRIP));
        let requests = futures_util::future::join_all([(); 3].map(|()| send()));
        let dials = timeout(Duration::from_secs(20), join(listener.accept(), listener.accept()));
        tokio::select! {
            biased;
            accepted = dials => drop(accepted.expect("the pool should have grown")),
            responses = requests => panic!("nothing was answered: {responses:?}"),
        }
    }

    #[tokio::test]
    async fn one_slow_connection_does_not_end_the_pause() {
        let pacer = Pacer::default();
        for connect_time in [Duration::ZERO, Duration::from_secs(1)] {
            pacer.record_handshake(connect_time, Duration::from_secs(1));
        }
        assert_eq!(pacer.last_handshake.lock().unwrap().connect_time, Duration::ZERO);
    }

    #[tokio::test]
    async fn heartbeats_to_a_distant_peer_do_not_wait_for_the_pause() {
        let is_paused = |purpose, connect_time| {
            let pacer = Pacer::default();
            *pacer.last_handshake.lock() = Some(Handshake { connect_time, ..handshake_of(HOUR) });
            pacer.pause(purpose).now_or_never().is_none()
        };
        assert!(!is_paused(Purpose::Heartbeat, 2 * NEARBY_ROUND_TRIP));
        assert!(is_paused(Purpose::Heartbeat, Duration::ZERO));
        assert!(is_paused(Purpose::Forward, 2 * NEARBY_ROUND_TRIP));
    }

    #[tokio::test]
    async fn one_fast_response_shows_that_a_slow_peer_is_nearby() {
        let pacer = Pacer::default();
        *pacer.last_handshake.lock() = Some(handshake_of(Duration::from_secs(2)));
        let mut now = Instant::now();
        let mut respond_after = |took| {
            pacer.record_response(now, now + took);
            now += took;
        };
        let is_paused = || pacer.pause(Purpose::Forward).now_or_never().is_none();
        assert!(is_paused(), "an unknown peer");
        respond_after(Duration::from_secs(1));
        assert!(is_paused(), "a peer that is starting");

        respond_after(Duration::from_millis(1));
        for _ in 0..15 {
            respond_after(Duration::from_secs(1));
            assert!(is_paused(), "an overloaded peer");
        }
        for _ in 0..10 {
            respond_after(Duration::from_secs(1));
        }
        assert!(!is_paused(), "a peer that has moved away");
        *pacer.last_handshake.lock() = Some(handshake_of(Duration::from_secs(4)));
        assert!(is_paused(), "a distant peer whose handshakes are slow too");
        *pacer.last_handshake.lock() = Some(handshake_of(Duration::from_secs(2)));

        respond_after(Duration::from_millis(1));
        respond_after(HOUR / 2);
        assert!(is_paused(), "a peer that was frozen");
    }
}
