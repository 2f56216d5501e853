//! Simulated network: connections whose chunks arrive in order, late, or not at all. The headers, a body of
//! known length and the end of a message travel together, like a single packet.
//!
//! Each request has its own full-duplex connection: request chunks go to the peer's service while response
//! chunks come back. A cut link holds chunks back, as TCP does, until it heals or one side gives up. A reset
//! connection loses the chunks in flight, and the receiver sees the reset. Nothing is delivered twice.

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
use kvorum::NodeId;
use kvorum::openraft_network::http_client::SendError;
use kvorum::openraft_network::transport::{PeerBody, PeerResponseBody, Purpose};
use kvorum::service::peers::PeerResponse;
use kvorum::simulation::{Handle, current_node};
use kvorum_torture::rng::SeededRng;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::peer::{self, PeerServices};
use crate::trace;

/// Maximum chunks in flight on one connection.
const MAX_CHUNKS_IN_FLIGHT: usize = 16;
/// Timeout for connecting to an unreachable peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

struct Net {
    rng: SeededRng,
    latency_us: usize,
    resets_per_10k: usize,
    peers: BTreeMap<NodeId, (Handle, PeerServices)>,
    cut: BTreeSet<(NodeId, NodeId)>,
    slow: BTreeMap<(NodeId, NodeId), Duration>,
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
        changes: watch::Sender::new(0),
    }));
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
    drop(with_net(|net| net.peers.remove(&node)));
}

/// Cuts the given links.
pub(crate) fn cut(links: &[(NodeId, NodeId)]) {
    with_net(|net| {
        net.cut.extend(links);
        net.changes.send_modify(|changes| *changes += 1);
    });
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

fn is_cut(from: NodeId, to: NodeId) -> bool {
    with_net(|net| net.cut.contains(&(from, to)))
}

fn should_reset() -> bool {
    with_net(|net| net.resets_per_10k > 0 && net.rng.below(10_000) < net.resets_per_10k)
}

/// Waits until the link is not cut.
async fn wait_for_link(from: NodeId, to: NodeId) {
    let mut changes = with_net(|net| net.changes.subscribe());
    while is_cut(from, to) {
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// A unit of traffic on a connection, with its arrival time.
enum Chunk {
    Data(Bytes, Instant),
    End(Instant),
}

/// The sending end of one direction of a connection.
struct ChunkSender {
    from: NodeId,
    to: NodeId,
    chunks: mpsc::Sender<Chunk>,
    last: Instant,
}

impl ChunkSender {
    fn new(from: NodeId, to: NodeId, chunks: mpsc::Sender<Chunk>) -> Self {
        Self { from, to, chunks, last: Instant::now() }
    }

    /// Returns the arrival time of a chunk sent now, which is never before that of the previous chunk.
    fn due(&mut self) -> Instant {
        self.last = self.last.max(Instant::now() + delay(self.from, self.to));
        self.last
    }

    /// Sends a chunk. Returns false if the connection is broken.
    async fn send(&mut self, data: Bytes) -> bool {
        if should_reset() {
            return false;
        }
        let due = self.due();
        self.chunks.send(Chunk::Data(data, due)).await.is_ok()
    }

    /// Sends data in the same packet as the previous chunk.
    async fn send_in_same_packet(&mut self, data: Bytes) {
        let _ = self.chunks.send(Chunk::Data(data, self.last)).await;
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
async fn receive(chunks: &mut mpsc::Receiver<Chunk>, from: NodeId, to: NodeId) -> io::Result<Option<Bytes>> {
    let reset = || io::Error::new(io::ErrorKind::ConnectionReset, "connection reset");
    let Some(chunk) = chunks.recv().await else { return Err(reset()) };
    let (data, due) = match chunk {
        Chunk::Data(data, due) => (Some(data), due),
        Chunk::End(due) => (None, due),
    };
    sleep_until(due).await;
    wait_for_link(from, to).await;
    Ok(data)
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
        let to = head.uri.authority().and_then(|addr| node_at(addr.as_str()));
        let Some(to) = to else {
            let reason = "no such host".to_owned();
            return Err(SendError { not_delivered: true, reason, ..SendError::default() });
        };
        trace::record(|| format!("{from}>{to} {purpose:?} {}", head.uri.path()));
        // Either reuse a pooled connection or open a new one.
        let is_new = with_net(|net| net.rng.chance(30));
        sleep(delay(from, to)).await;
        if is_new && (is_cut(from, to) || is_cut(to, from)) {
            sleep(CONNECT_TIMEOUT).await;
            return Err(SendError {
                not_delivered: true,
                reason: "connect timed out".to_owned(),
                ..SendError::default()
            });
        }
        wait_for_link(from, to).await;
        let Some((remote, services)) = with_net(|net| net.peers.get(&to).cloned()) else {
            sleep(delay(to, from)).await;
            wait_for_link(to, from).await;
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
        local.spawn(upload(ChunkSender::new(from, to, up), body, canceled));
        let incoming = IncomingBody { chunks: incoming, from, to };
        remote.spawn(serve(services, head, incoming, status_tx, ChunkSender::new(to, from, down)));
        let Ok((status, due)) = status_rx.await else {
            sleep(delay(to, from)).await;
            return Err(SendError { reason: "connection reset".to_owned(), ..SendError::default() });
        };
        sleep_until(due).await;
        wait_for_link(to, from).await;
        let chunks = stream::unfold(
            Some((take_receiver(&mut response_chunks), cancel_guard)),
            move |state| async move {
                let (mut chunks, cancel_guard) = state?;
                match receive(&mut chunks, to, from).await {
                    Ok(Some(data)) => Some((Ok(Frame::data(data)), Some((chunks, cancel_guard)))),
                    Ok(None) => None,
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
    from: NodeId,
    to: NodeId,
}

impl IncomingBody {
    /// Returns the next chunk, or `None` at the end.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        receive(&mut self.chunks, self.from, self.to).await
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
