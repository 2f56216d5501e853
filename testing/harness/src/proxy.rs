//! TCP proxy in front of each node port, which forwards bytes subject to the link faults.
//!
//! Each connection is attributed to one sender for its lifetime (nodes keep connections per target). The
//! sender is the node that owns the source address, which the torture preload library assigns; without that
//! library, the node named in the TLS handshake or the first request; otherwise the clients. Bytes from the
//! sender follow the link sender → target, and responses the link target → sender. As in a real partition,
//! bytes on a cut link are held back and delivered late, even if the sender has gone by then.
//!
//! A proxy listens only while its node runs, so that connecting to a stopped node through it fails too.

#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

use crate::NodeId;
use crate::links::{CLIENTS, Link, Links};
use crate::rng::SeededRng;

/// Maximum size of the request headers; a peer never sends more.
const MAX_HEAD_BYTES: usize = 16 << 10;
/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;
/// 127.1.0.0: base of the loopback addresses that nodes connect from, offset by node id.
const NODE_ADDR_BASE: u32 = 0x7f01_0000;
/// Maximum bytes per read.
const CHUNK_BYTES: usize = 16 << 10;
/// Maximum chunks in flight. Beyond that, the sender gets backpressure.
const MAX_CHUNKS_IN_FLIGHT: usize = 64;
/// Writes per second on a link with a bandwidth limit.
const THROTTLED_WRITES_PER_SECOND: u64 = 20;
/// Interval between attempts to bind a port that is in use.
const BIND_RETRY: Duration = Duration::from_millis(10);

/// Who connects to a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    /// Other nodes, each identified individually.
    Peers,
    /// Clients, which are all treated as one sender.
    Clients,
}

/// The proxy in front of one port. Dropping it closes all its connections.
#[derive(Debug)]
pub struct Proxy {
    address: String,
    is_open: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Creates a proxy at `address` for `inner`, a port of node `target`. It does not listen yet.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    pub fn new(links: &Links, callers: Callers, target: NodeId, address: String, inner: String) -> Self {
        let (is_open, open) = watch::channel(false);
        let forwarder = Forwarder { links: links.clone(), callers, target, inner };
        let task = tokio::spawn(serve(forwarder, address.clone(), open));
        Self { address, is_open, task }
    }

    /// Returns the proxy's listen address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Starts or stops listening. Existing connections are unaffected.
    pub fn set_open(&self, is_open: bool) {
        self.is_open.send_replace(is_open);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Debug, Clone)]
struct Forwarder {
    links: Links,
    callers: Callers,
    target: NodeId,
    inner: String,
}

async fn serve(forwarder: Forwarder, address: String, mut open: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    while open.wait_for(|open| *open).await.is_ok() {
        let Ok(listener) = TcpListener::bind(&address).await else {
            tokio::time::sleep(BIND_RETRY).await;
            continue;
        };
        loop {
            tokio::select! {
                accepted = listener.accept() => if let Ok((stream, _)) = accepted {
                    let forwarder = forwarder.clone();
                    // Connection errors are expected: causing them is the proxy's job.
                    connections.spawn(async move { forwarder.forward(stream).await.unwrap_or(()) });
                },
                Some(_) = connections.join_next() => {}
                _ = open.wait_for(|open| !*open) => break,
            }
        }
    }
}

impl Forwarder {
    async fn forward(&self, mut sender: TcpStream) -> io::Result<()> {
        // Each connection gets its own random delays.
        let mut rng = SeededRng::new(self.links.count_connection());
        sender.set_nodelay(true)?;
        let mut head = BytesMut::new();
        let from = match self.callers {
            Callers::Clients => CLIENTS,
            Callers::Peers => loop {
                if let Some(node) = node_at(sender.peer_addr()?.ip()) {
                    break node;
                }
                if let Some(from) = sender_of(&head) {
                    break from;
                }
                if sender.read_buf(&mut head).await? == 0 || head.len() > MAX_HEAD_BYTES {
                    return Ok(());
                }
            },
        };
        let outbound = (from, self.target);
        let mut reset = pin!(self.links.wait_for_reset(outbound));
        tokio::select! {
            () = self.links.wait_until_connectable(outbound) => {}
            () = &mut reset => return sender.set_zero_linger(),
        }
        let mut receiver = TcpStream::connect(&self.inner).await?;
        receiver.set_nodelay(true)?;
        let was_reset = {
            let (from_sender, to_sender) = sender.split();
            let (from_receiver, to_receiver) = receiver.split();
            let inbound = (self.target, from);
            // Each direction finishes independently: bytes held back in one are delivered even after the
            // other has closed.
            let both = async {
                tokio::join!(
                    self.pump(head.freeze(), from_sender, to_receiver, (outbound, outbound), rng.fork()),
                    self.pump(Bytes::new(), from_receiver, to_sender, (inbound, outbound), rng.fork()),
                )
            };
            tokio::select! {
                _ = both => false,
                () = &mut reset => true,
            }
        };
        if was_reset {
            sender.set_zero_linger()?;
            receiver.set_zero_linger()?;
        }
        Ok(())
    }

    async fn pump(
        &self,
        first: Bytes,
        from: impl AsyncRead + Unpin,
        to: impl AsyncWrite + Unpin,
        (link, opened): (Link, Link),
        rng: SeededRng,
    ) {
        let (chunks, queued) = mpsc::channel(MAX_CHUNKS_IN_FLIGHT);
        let reading = self.read_chunks(first, from, chunks, link, rng);
        let ((), written) = tokio::join!(reading, self.write_chunks(queued, to, (link, opened)));
        // The other direction may still be active.
        written.unwrap_or(());
    }

    /// Reads chunks, and queues each with the time at which it may be delivered.
    async fn read_chunks(
        &self,
        first: Bytes,
        mut from: impl AsyncRead + Unpin,
        chunks: mpsc::Sender<Chunk>,
        link: Link,
        mut rng: SeededRng,
    ) {
        let mut due = Instant::now();
        let mut bytes = first;
        loop {
            if !bytes.is_empty() {
                let effect = self.links.effect(link);
                let jitter = effect.jitter.mul_f64(rng.below(1_000) as f64 / 1_000.0);
                due = due.max(Instant::now() + effect.delay + jitter);
                if chunks.send(Chunk { bytes, due }).await.is_err() {
                    return;
                }
            }
            let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
            let read = tokio::select! {
                read = from.read_buf(&mut buffer) => read,
                // The writer has stopped.
                () = chunks.closed() => return,
            };
            match read {
                Ok(0) | Err(_) => return,
                Ok(_) => bytes = buffer.freeze(),
            }
        }
    }

    /// Writes each queued chunk once it is due and the link allows it.
    async fn write_chunks(
        &self,
        mut chunks: mpsc::Receiver<Chunk>,
        mut to: impl AsyncWrite + Unpin,
        (link, opened): (Link, Link),
    ) -> io::Result<()> {
        while let Some(Chunk { mut bytes, due }) = chunks.recv().await {
            // Even an expired deadline waits for the timer's next tick, which would add a millisecond to every hop.
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            while !bytes.is_empty() {
                self.links.wait_until_passable(link, opened).await;
                match self.links.effect(link).bytes_per_second {
                    None => to.write_all(&bytes.split_to(bytes.len())).await?,
                    Some(rate) => {
                        let count = (rate / THROTTLED_WRITES_PER_SECOND).max(1) as usize;
                        to.write_all(&bytes.split_to(count.min(bytes.len()))).await?;
                        tokio::time::sleep(Duration::from_secs(1) / THROTTLED_WRITES_PER_SECOND as u32).await;
                    }
                }
            }
        }
        self.links.wait_until_passable(link, opened).await;
        to.shutdown().await
    }
}

/// Returns the source address of a node's outgoing connections.
pub fn address_of(node: NodeId) -> Ipv4Addr {
    Ipv4Addr::from(NODE_ADDR_BASE | (node as u32 & 0xffff))
}

/// Returns the node that owns the source `address`, if any.
fn node_at(address: IpAddr) -> Option<NodeId> {
    let IpAddr::V4(address) = address else { return None };
    let address = u32::from(address);
    (address & !0xffff == NODE_ADDR_BASE).then_some(NodeId::from(address & 0xffff))
}

#[derive(Debug)]
struct Chunk {
    bytes: Bytes,
    due: Instant,
}

/// Returns the sender named in the request headers or the first TLS record, or `CLIENTS` if they name no
/// node. Returns `None` if `head` is incomplete.
fn sender_of(head: &[u8]) -> Option<NodeId> {
    let text = String::from_utf8_lossy(head);
    if head.first() == Some(&HANDSHAKE) {
        let [_, _, _, high, low, record @ ..] = head else { return None };
        // Nodes that have a cluster secret and no certificates send `node-ID.kvorum` as the SNI name.
        let named = text.split_once(".kvorum").and_then(|(before, _)| before.rsplit_once("node-"));
        let is_complete = record.len() >= usize::from(u16::from_be_bytes([*high, *low]));
        return is_complete.then(|| named.and_then(|(_, id)| id.parse().ok()).unwrap_or(CLIENTS));
    }
    let (head, _) = text.split_once("\r\n\r\n")?;
    let named = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("x-kvorum-from").then(|| value.trim().parse().ok())?
    });
    Some(named.unwrap_or(CLIENTS))
}
