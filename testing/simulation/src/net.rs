//! Simulated network: connections whose chunks arrive in order, late, or not at all. The headers, a body of
//! known length and the end of a message travel together, like a single packet.
//!
//! Each request has its own full-duplex connection: request chunks go to the peer's service while response
//! chunks come back. A cut link holds chunks back, as TCP does, until it heals or one side gives up. A reset
//! connection loses the chunks in flight, and the receiver sees the reset. Nothing is delivered twice.
//!
//! In most random runs, chance decides whether a request finds a pooled connection. Those with a cluster secret, and
//! all scenarios, [model the pools](model_pools) and the round trips that a new connection costs.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use hyper::{Request, Response, StatusCode};
use kvorum::openraft_network::http_client::{OnDispatch, SendError};
use kvorum::openraft_network::transport::{PeerBody, PeerResponseBody, Purpose};
use kvorum::service::peers::PeerResponse;
use kvorum::simulation::{Handle, current_node};
use kvorum_core::NodeId;
use kvorum_torture::rng::SeededRng;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::peer::{self, PeerServices};
use crate::trace;

/// Maximum chunks in flight on one connection.
const MAX_CHUNKS_IN_FLIGHT: usize = 16;
/// Timeout for connecting to an unreachable peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a connection stays in its pool.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the chunks in which data crosses a link with limited bandwidth. At least ten arrive per second.
const THROTTLED_CHUNK_BYTES: usize = 16 << 10;
/// The largest chunk that crosses a link with a wrong MTU.
const MAX_SMALL_CHUNK_BYTES: usize = 1_000;

/// The connection pools of all nodes.
struct Pools {
    /// Round trips before a new connection can carry a request.
    setup_round_trips: u32,
    /// The idle connections and since when they are idle, most recently used last.
    idle: Vec<(Route, Purpose, Instant)>,
}

/// One direction of a connection.
#[derive(Clone, Copy)]
struct Route {
    from: NodeId,
    to: NodeId,
    /// The node that accepted the connection.
    server: NodeId,
    opened_at: Instant,
}

impl Route {
    fn reverse(self) -> Self {
        Self { from: self.to, to: self.from, ..self }
    }

    fn is_blocked(self) -> bool {
        with_net(|net| {
            net.cut.contains(&(self.from, self.to))
                || net.blocked_ports.contains(&self.server)
                || net.dropped_at.is_some_and(|dropped_at| self.opened_at < dropped_at)
        })
    }

    /// Waits until the route is not blocked.
    async fn wait_until_open(self) {
        self.wait_until_open_for(0).await;
    }

    /// Waits until the route carries a chunk of `bytes`.
    async fn wait_until_open_for(self, bytes: usize) {
        let is_too_large =
            || bytes > MAX_SMALL_CHUNK_BYTES && with_net(|net| net.wrong_mtu.contains(&self.to));
        let mut changes = with_net(|net| net.changes.subscribe());
        while self.is_blocked() || is_too_large() {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}

struct Net {
    rng: SeededRng,
    latency_us: usize,
    resets_per_10k: usize,
    peers: BTreeMap<NodeId, (Handle, PeerServices)>,
    cut: BTreeSet<(NodeId, NodeId)>,
    slow: BTreeMap<(NodeId, NodeId), Duration>,
    /// Nodes behind a firewall that drops all packets of incoming connections.
    blocked_ports: BTreeSet<NodeId>,
    /// Nodes that receive no large chunks.
    wrong_mtu: BTreeSet<NodeId>,
    /// When a firewall started to drop the packets of all connections that were open then.
    dropped_at: Option<Instant>,
    /// Nodes whose next heartbeat is lost.
    loses_heartbeat: BTreeSet<NodeId>,
    /// Bytes per second that each connection of a node carries.
    bandwidth: BTreeMap<NodeId, u64>,
    pools: Option<Pools>,
    streamed_chunks: usize,
    /// Notifies waiters when links are cut or healed.
    changes: watch::Sender<u64>,
}

thread_local! {
    static NET: RefCell<Option<Net>> = const { RefCell::new(None) };
}

fn with_net<T>(work: impl FnOnce(&mut Net) -> T) -> T {
    NET.with_borrow_mut(|net| work(net.as_mut().expect("the network exists during a run")))
}

/// Sets up the network for a run.
pub(crate) fn begin(rng: SeededRng, latency_us: usize, resets_per_10k: usize) {
    NET.set(Some(Net {
        rng,
        latency_us,
        resets_per_10k,
        peers: BTreeMap::new(),
        cut: BTreeSet::new(),
        slow: BTreeMap::new(),
        blocked_ports: BTreeSet::new(),
        wrong_mtu: BTreeSet::new(),
        dropped_at: None,
        loses_heartbeat: BTreeSet::new(),
        bandwidth: BTreeMap::new(),
        pools: None,
        streamed_chunks: 0,
        changes: watch::Sender::new(0),
    }));
}

/// Pools connections as the server does. A new one takes `setup_round_trips` before it carries a request.
pub(crate) fn model_pools(setup_round_trips: u32) {
    with_net(|net| net.pools = Some(Pools { setup_round_trips, idle: Vec::new() }));
}

/// Tears down the network.
pub(crate) fn end() {
    NET.take();
}

/// Returns a node's peer address.
pub(crate) fn addr(node: NodeId) -> String {
    format!("10.0.0.{node}:7000")
}

fn node_at(addr: &str) -> Option<NodeId> {
    addr.strip_prefix("10.0.0.")?.strip_suffix(":7000")?.parse().ok()
}

/// Connects a node.
pub(crate) fn join(node: NodeId, handle: Handle, services: PeerServices) {
    with_net(|net| net.peers.insert(node, (handle, services)));
}

/// Disconnects a node.
pub(crate) fn leave(node: NodeId) {
    drop(with_net(|net| {
        if let Some(pools) = &mut net.pools {
            pools.idle.retain(|(route, ..)| route.from != node && route.to != node);
        }
        net.peers.remove(&node)
    }));
}

/// Drops all packets of the connections that `node` accepts. Those that it opens keep working.
pub(crate) fn block_port(node: NodeId) {
    with_net(|net| net.blocked_ports.insert(node));
}

/// Sets whether the large packets to `node` are dropped, as by a tunnel with a wrong MTU. Heartbeats still arrive.
pub(crate) fn drop_large_packets(node: NodeId, are_dropped: bool) {
    with_net(|net| {
        if are_dropped {
            net.wrong_mtu.insert(node);
        } else if net.wrong_mtu.remove(&node) {
            net.changes.send_modify(|changes| *changes += 1);
        }
    });
}

/// Drops all packets of the connections that are open now. New connections work.
pub(crate) fn drop_connections() {
    with_net(|net| net.dropped_at = Some(Instant::now()));
}

/// Drops the next heartbeat to `node` with its connection, and returns once that has happened.
pub(crate) async fn lose_heartbeat(node: NodeId) {
    with_net(|net| net.loses_heartbeat.insert(node));
    while with_net(|net| net.loses_heartbeat.contains(&node)) {
        sleep(Duration::from_millis(10)).await;
    }
}

/// Limits each connection of `node` to `bytes_per_second` in each direction.
pub(crate) fn throttle(node: NodeId, bytes_per_second: u64) {
    with_net(|net| net.bandwidth.insert(node, bytes_per_second));
}

/// Returns whether `node` is behind a thin link.
pub(crate) fn is_throttled(node: NodeId) -> bool {
    with_net(|net| net.bandwidth.contains_key(&node))
}

/// Resets the connection of this many chunks in 10,000.
pub(crate) fn set_resets(per_10k: usize) {
    with_net(|net| net.resets_per_10k = per_10k);
}

/// Returns the number of chunks of streamed requests so far.
pub(crate) fn streamed_chunks() -> usize {
    with_net(|net| net.streamed_chunks)
}

/// Returns the links from each node of `from` to each node of `to`.
pub(crate) fn links(from: &[NodeId], to: &[NodeId]) -> Vec<(NodeId, NodeId)> {
    from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))).collect()
}

/// Cuts the given links.
pub(crate) fn cut(links: &[(NodeId, NodeId)]) {
    with_net(|net| {
        net.cut.extend(links);
        net.changes.send_modify(|changes| *changes += 1);
    });
}

/// Returns whether the link between two nodes is cut in either direction.
pub(crate) fn is_cut(one: NodeId, other: NodeId) -> bool {
    with_net(|net| net.cut.contains(&(one, other)) || net.cut.contains(&(other, one)))
}

/// Heals the given links.
pub(crate) fn heal_links(links: &[(NodeId, NodeId)]) {
    with_net(|net| {
        net.cut.retain(|link| !links.contains(link));
        net.changes.send_modify(|changes| *changes += 1);
    });
}

/// Adds the latency `by` to the given links.
pub(crate) fn slow(links: &[(NodeId, NodeId)], by: Duration) {
    with_net(|net| net.slow.extend(links.iter().map(|link| (*link, by))));
}

/// Removes the extra latency from the given links.
pub(crate) fn restore_latency(links: &[(NodeId, NodeId)]) {
    with_net(|net| net.slow.retain(|link, _| !links.contains(link)));
}

/// Clears all network faults.
pub(crate) fn heal() {
    with_net(|net| {
        net.cut.clear();
        net.slow.clear();
        net.blocked_ports.clear();
        net.wrong_mtu.clear();
        net.bandwidth.clear();
        net.resets_per_10k = 0;
        net.changes.send_modify(|changes| *changes += 1);
    });
}

/// Returns a random latency for one chunk.
fn delay(from: NodeId, to: NodeId) -> Duration {
    with_net(|net| {
        let slow = net.slow.get(&(from, to)).copied().unwrap_or_default();
        slow + Duration::from_micros(50 + net.rng.below(net.latency_us) as u64)
    })
}

fn should_reset() -> bool {
    with_net(|net| net.resets_per_10k > 0 && net.rng.below(10_000) < net.resets_per_10k)
}

/// A unit of traffic on a connection, with its arrival time.
enum Chunk {
    Data(Bytes, Instant),
    End(Instant),
}

/// The sending end of one direction of a connection.
struct ChunkSender {
    route: Route,
    chunks: mpsc::Sender<Chunk>,
    last: Instant,
}

impl ChunkSender {
    fn new(route: Route, chunks: mpsc::Sender<Chunk>) -> Self {
        Self { route, chunks, last: Instant::now() }
    }

    /// Returns the arrival time of a chunk sent now, which is never before that of the previous chunk.
    fn due(&mut self) -> Instant {
        self.last = self.last.max(Instant::now() + delay(self.route.from, self.route.to));
        self.last
    }

    /// Sends a chunk. Returns false if the connection is broken.
    async fn send(&mut self, data: Bytes) -> bool {
        if should_reset() {
            return false;
        }
        self.due();
        self.send_in_same_packet(data).await
    }

    /// Sends data with no latency after the previous chunk. Returns false if the connection is broken.
    async fn send_in_same_packet(&mut self, mut data: Bytes) -> bool {
        let ends = [self.route.from, self.route.to];
        // The link may be healed in the middle of a large message.
        while let Some(bandwidth) =
            with_net(|net| ends.iter().filter_map(|end| net.bandwidth.get(end)).min().copied())
        {
            let chunk = data.split_to(data.len().min(THROTTLED_CHUNK_BYTES).min(bandwidth as usize / 10));
            self.last += Duration::from_secs_f64(chunk.len() as f64 / bandwidth as f64);
            if self.chunks.send(Chunk::Data(chunk, self.last)).await.is_err() {
                return false;
            }
            if data.is_empty() {
                return true;
            }
        }
        self.chunks.send(Chunk::Data(data, self.last)).await.is_ok()
    }

    async fn end(mut self) {
        let due = self.due();
        let _ = self.chunks.send(Chunk::End(due)).await;
    }

    /// Ends the stream in the same packet as the previous chunk.
    async fn end_in_same_packet(self) {
        let _ = self.chunks.send(Chunk::End(self.last)).await;
    }
}

/// Returns the next chunk of a connection, or `None` at the end of the stream.
async fn receive(chunks: &mut mpsc::Receiver<Chunk>, route: Route) -> io::Result<Option<Bytes>> {
    let reset = || io::Error::new(io::ErrorKind::ConnectionReset, "connection reset");
    let Some(chunk) = chunks.recv().await else { return Err(reset()) };
    let (data, due) = match chunk {
        Chunk::Data(data, due) => (Some(data), due),
        Chunk::End(due) => (None, due),
    };
    sleep_until(due).await;
    route.wait_until_open_for(data.as_ref().map_or(0, Bytes::len)).await;
    Ok(data)
}

/// Takes a connection from the pool or opens one. Returns it, and whether it is new.
async fn connect(from: NodeId, to: NodeId, purpose: Purpose) -> (Route, bool) {
    let new = Route { from, to, server: to, opened_at: Instant::now() };
    let (route, is_new, round_trips) = with_net(|net| {
        let Some(Pools { setup_round_trips, idle }) = &mut net.pools else {
            return (new, net.rng.chance(30), 0);
        };
        idle.retain(|(.., since)| since.elapsed() < IDLE_TIMEOUT);
        match idle.iter().rposition(|(it, pool, _)| (it.from, it.to, *pool) == (from, to, purpose)) {
            Some(position) => (idle.remove(position).0, false, 0),
            None => (new, true, if net.peers.contains_key(&to) { *setup_round_trips } else { 0 }),
        }
    });
    if !route.is_blocked() {
        for _ in 0..round_trips {
            sleep(delay(from, to) + delay(to, from)).await;
        }
    }
    (route, is_new)
}

/// Returns a connection to its pool, once its response is complete.
fn release(route: Route, purpose: Purpose) {
    with_net(|net| {
        if let Some(pools) = &mut net.pools {
            pools.idle.push((route, purpose, Instant::now()));
        }
    });
}

/// Delivers a request to the peer in its URI, and returns the response.
pub(crate) fn send_request(
    purpose: Purpose,
    request: Request<PeerBody>,
) -> BoxFuture<'static, Result<Response<PeerResponseBody>, SendError>> {
    let from = current_node();
    let local = Handle::current();
    async move {
        let (head, body) = request.into_parts();
        // The server closes a connection after a streamed request.
        let is_reusable = body.size_hint().exact().is_some();
        let to = head.uri.authority().and_then(|addr| node_at(addr.as_str()));
        let Some(to) = to else {
            let reason = "no such host".to_owned();
            return Err(SendError { not_delivered: true, reason, ..SendError::default() });
        };
        trace::record(|| format!("{from}>{to} {purpose:?} {}", head.uri.path()));
        // These pools dial at once.
        OnDispatch::notify(&head.extensions);
        let (route, is_new) = connect(from, to, purpose).await;
        let is_heartbeat = purpose == Purpose::Heartbeat && head.uri.path() == "/append";
        if is_heartbeat && with_net(|net| net.loses_heartbeat.remove(&to)) {
            return std::future::pending().await;
        }
        let back = route.reverse();
        sleep(delay(from, to)).await;
        if is_new && (route.is_blocked() || back.is_blocked()) {
            sleep(CONNECT_TIMEOUT).await;
            return Err(SendError {
                not_delivered: true,
                reason: "connect timed out".to_owned(),
                ..SendError::default()
            });
        }
        route.wait_until_open().await;
        let Some((remote, services)) = with_net(|net| net.peers.get(&to).cloned()) else {
            sleep(delay(to, from)).await;
            back.wait_until_open().await;
            // A pooled connection has been closed by the peer.
            let reason = if is_new { "connection refused" } else { "connection reset" };
            return Err(SendError {
                not_delivered: is_new,
                connection_refused: is_new,
                reason: reason.to_owned(),
                ..SendError::default()
            });
        };
        let (up, incoming) = mpsc::channel(MAX_CHUNKS_IN_FLIGHT);
        let (down, mut response_chunks) = mpsc::channel(MAX_CHUNKS_IN_FLIGHT);
        let (status_tx, status_rx) = oneshot::channel();
        // Dropping the response closes the connection.
        let (cancel_guard, canceled) = oneshot::channel::<()>();
        local.spawn(upload(ChunkSender::new(route, up), body, canceled));
        let incoming = IncomingBody { chunks: incoming, route };
        remote.spawn(serve(services, head, incoming, status_tx, ChunkSender::new(back, down)));
        let Ok((status, due)) = status_rx.await else {
            sleep(delay(to, from)).await;
            return Err(SendError { reason: "connection reset".to_owned(), ..SendError::default() });
        };
        sleep_until(due).await;
        back.wait_until_open().await;
        let chunks = stream::unfold(
            Some((take_receiver(&mut response_chunks), cancel_guard)),
            move |state| async move {
                let (mut chunks, cancel_guard) = state?;
                match receive(&mut chunks, back).await {
                    Ok(Some(data)) => Some((Ok(Frame::data(data)), Some((chunks, cancel_guard)))),
                    Ok(None) => {
                        if is_reusable {
                            release(route, purpose);
                        }
                        None
                    }
                    Err(error) => Some((Err(error), None)),
                }
            },
        );
        let mut response = Response::new(StreamBody::new(chunks).boxed_unsync());
        *response.status_mut() = status;
        Ok(response)
    }
    .boxed()
}

/// Moves the receiver out of `chunks` once the response headers have arrived.
fn take_receiver(chunks: &mut mpsc::Receiver<Chunk>) -> mpsc::Receiver<Chunk> {
    let (_, placeholder) = mpsc::channel(1);
    std::mem::replace(chunks, placeholder)
}

/// Sends the request body for as long as the caller awaits the response.
async fn upload(mut sender: ChunkSender, mut body: PeerBody, canceled: oneshot::Receiver<()>) {
    let has_known_length = body.size_hint().exact().is_some();
    let sending = async {
        while let Some(frame) = body.frame().await {
            let Ok(frame) = frame else { return };
            let Ok(data) = frame.into_data() else { continue };
            with_net(|net| net.streamed_chunks += usize::from(!has_known_length));
            if has_known_length {
                sender.send_in_same_packet(data).await;
            } else if !sender.send(data).await {
                return;
            }
        }
        if has_known_length { sender.end_in_same_packet().await } else { sender.end().await }
    };
    tokio::select! {
        biased;
        _ = canceled => {}
        () = sending => {}
    }
}

/// A request body, as seen by the receiver.
pub(crate) struct IncomingBody {
    chunks: mpsc::Receiver<Chunk>,
    route: Route,
}

impl IncomingBody {
    /// Returns the next chunk, or `None` at the end.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        receive(&mut self.chunks, self.route).await
    }
}

/// Serves the peer's end of a connection.
async fn serve(
    services: PeerServices,
    head: hyper::http::request::Parts,
    body: IncomingBody,
    status_tx: oneshot::Sender<(StatusCode, Instant)>,
    mut sender: ChunkSender,
) {
    let (status, response) = peer::serve(&services, &head, body).await;
    drop(services);
    if should_reset() || status_tx.send((status, sender.due())).is_err() {
        return;
    }
    match response {
        PeerResponse::Full(body) | PeerResponse::Reserved(body, _) => {
            sender.send_in_same_packet(body).await;
            sender.end_in_same_packet().await;
            return;
        }
        PeerResponse::Stream(mut chunks, _) => {
            while let Some(chunk) = chunks.recv().await {
                if !sender.send(chunk).await {
                    return;
                }
            }
        }
    }
    sender.end().await;
}
