//! Tests of the proxy between a plain TCP sender and receiver.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};

use super::{Callers, Proxy, address_of};
use crate::links::{CLIENTS, Effect, Links, between};

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to observe a link on which nothing may arrive.
const QUIET_PERIOD: Duration = Duration::from_millis(200);

/// Both ends of a connection through a proxy in front of node 2.
struct ProxiedPair {
    sender: TcpStream,
    receiver: TcpStream,
    target: TcpListener,
    links: Links,
    /// Closes the connection when dropped.
    proxy: Proxy,
}

async fn connect(callers: Callers, first: &[u8]) -> ProxiedPair {
    let target = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = free_address();
    let links = Links::default();
    let proxy = Proxy::new(&links, callers, 2, address, target.local_addr().unwrap().to_string());
    proxy.set_open(true);
    let mut sender = dial(proxy.address()).await;
    sender.write_all(first).await.unwrap();
    let (mut receiver, _) = timeout(TEST_TIMEOUT, target.accept()).await.unwrap().unwrap();
    let mut seen = vec![0; first.len()];
    receiver.read_exact(&mut seen).await.unwrap();
    assert_eq!(seen, first);
    ProxiedPair { sender, receiver, target, links, proxy }
}

/// Returns a free address outside the ephemeral port range. Dialing an ephemeral port before anything listens
/// on it can result in a TCP self-connect.
fn free_address() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let next =
        || 20_000 + (std::process::id().wrapping_mul(331) + NEXT.fetch_add(1, Ordering::Relaxed)) % 7_000;
    let mut addresses = (0..7_000).map(|_| format!("127.0.0.1:{}", next()));
    addresses.find(|address| std::net::TcpListener::bind(address).is_ok()).expect("a port is free")
}

async fn dial(address: &str) -> TcpStream {
    let started = Instant::now();
    loop {
        match TcpStream::connect(address).await {
            Ok(stream) => return stream,
            Err(error) => assert!(started.elapsed() < TEST_TIMEOUT, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn arrives(to: &mut TcpStream, text: &[u8]) -> bool {
    let mut seen = vec![0; text.len()];
    match timeout(TEST_TIMEOUT, to.read_exact(&mut seen)).await {
        Ok(read) => {
            read.unwrap();
            assert_eq!(seen, text);
            true
        }
        Err(_) => false,
    }
}

async fn is_quiet(stream: &mut TcpStream) -> bool {
    timeout(QUIET_PERIOD, stream.read_u8()).await.is_err()
}

const PEER_HEAD: &[u8] = b"POST /append HTTP/1.1\r\nX-Kvorum-From: 7\r\ncontent-length: 0\r\n\r\n";

#[tokio::test]
async fn cut_delays_one_direction_until_removed() {
    for (callers, from, head) in
        [(Callers::Clients, CLIENTS, b"hello".as_slice()), (Callers::Peers, 7, PEER_HEAD)]
    {
        let mut pair = connect(callers, head).await;
        let cut = pair.links.add_rule([(from, 2)], Effect::cut());
        pair.sender.write_all(b"there").await.unwrap();
        pair.receiver.write_all(b"back").await.unwrap();
        assert!(arrives(&mut pair.sender, b"back").await, "the other direction is unaffected");
        assert!(is_quiet(&mut pair.receiver).await, "{callers:?}");
        // A second fault on the same link is removed before the first.
        let other = pair.links.add_rule(between(&[2], &[from]), Effect::cut());
        pair.links.remove_rule(other);
        assert!(is_quiet(&mut pair.receiver).await);
        pair.links.remove_rule(cut);
        assert!(arrives(&mut pair.receiver, b"there").await, "held back, not lost");
    }
}

#[tokio::test]
async fn sender_is_identified_by_source_address() {
    let target = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let links = Links::default();
    let inner = target.local_addr().unwrap().to_string();
    let proxy = Proxy::new(&links, Callers::Peers, 2, free_address(), inner);
    proxy.set_open(true);
    drop(dial(proxy.address()).await);
    links.add_rule([(7, 2)], Effect::cut());
    for (node, passes) in [(6, true), (7, false)] {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((address_of(node), 0).into()).unwrap();
        let mut sender = socket.connect(proxy.address().parse().unwrap()).await.unwrap();
        // The start of a TLS handshake.
        sender.write_all(&[0x16, 3, 1]).await.unwrap();
        let wait = if passes { TEST_TIMEOUT } else { QUIET_PERIOD };
        assert_eq!(timeout(wait, target.accept()).await.is_ok(), passes, "node {node}");
    }
}

#[tokio::test]
async fn unreachable_affects_only_connections_of_the_sender() {
    let mut pair = connect(Callers::Peers, PEER_HEAD).await;
    pair.links.add_rule([(2, 7)], Effect::unreachable());
    pair.sender.write_all(b"there").await.unwrap();
    pair.receiver.write_all(b"back").await.unwrap();
    assert!(arrives(&mut pair.receiver, b"there").await && arrives(&mut pair.sender, b"back").await);
    let cut = pair.links.add_rule([(7, 2)], Effect::unreachable());
    pair.sender.write_all(b"there").await.unwrap();
    pair.receiver.write_all(b"back").await.unwrap();
    assert!(is_quiet(&mut pair.receiver).await && is_quiet(&mut pair.sender).await);
    pair.links.remove_rule(cut);
    assert!(arrives(&mut pair.receiver, b"there").await && arrives(&mut pair.sender, b"back").await);
}

#[tokio::test]
async fn held_bytes_arrive_after_sender_closes() {
    let mut pair = connect(Callers::Clients, b"hello").await;
    let cut = pair.links.add_rule([(CLIENTS, 2)], Effect::cut());
    pair.sender.write_all(b"late").await.unwrap();
    drop(pair.sender);
    assert!(is_quiet(&mut pair.receiver).await);
    pair.links.remove_rule(cut);
    assert!(arrives(&mut pair.receiver, b"late").await);
    let mut rest = Vec::new();
    timeout(TEST_TIMEOUT, pair.receiver.read_to_end(&mut rest)).await.unwrap().unwrap();
    assert!(rest.is_empty(), "EOF follows");
}

#[tokio::test]
async fn delay_does_not_accumulate_per_chunk() {
    let mut pair = connect(Callers::Clients, b"hello").await;
    let delay = Duration::from_secs(2);
    pair.links.add_rule([(CLIENTS, 2)], Effect { delay, ..Effect::default() });
    let started = Instant::now();
    for _ in 0..100 {
        pair.sender.write_all(b"piece").await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // One delay per chunk would add up to minutes.
    assert!(arrives(&mut pair.receiver, &b"piece".repeat(100)).await);
    assert!(started.elapsed() >= delay, "{:?}", started.elapsed());
}

#[tokio::test]
async fn bandwidth_limit_throttles_transfer() {
    let mut pair = connect(Callers::Clients, b"hello").await;
    pair.links.add_rule([(2, CLIENTS)], Effect { bytes_per_second: Some(2_000), ..Effect::default() });
    let started = Instant::now();
    pair.receiver.write_all(&[1; 1_000]).await.unwrap();
    let mut seen = [0; 1_000];
    timeout(TEST_TIMEOUT, pair.sender.read_exact(&mut seen)).await.unwrap().unwrap();
    assert!(started.elapsed() >= Duration::from_millis(400), "{:?}", started.elapsed());
}

#[tokio::test]
async fn reset_affects_only_its_link() {
    let mut pair = connect(Callers::Peers, PEER_HEAD).await;
    pair.links.reset([(8, 2), (CLIENTS, 2)]);
    pair.sender.write_all(b"on").await.unwrap();
    assert!(arrives(&mut pair.receiver, b"on").await);
    pair.links.reset([(7, 2)]);
    let mut end = [0];
    for side in [&mut pair.sender, &mut pair.receiver] {
        let error = timeout(TEST_TIMEOUT, side.read(&mut end)).await.unwrap().unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
}

#[tokio::test]
async fn reset_opened_spares_connections_of_other_side() {
    let mut pair = connect(Callers::Peers, PEER_HEAD).await;
    pair.links.reset_opened([(2, 7)]);
    pair.sender.write_all(b"on").await.unwrap();
    assert!(arrives(&mut pair.receiver, b"on").await);
    pair.links.reset([(2, 7)]);
    timeout(TEST_TIMEOUT, pair.sender.read(&mut [0])).await.unwrap().unwrap_err();
}

#[tokio::test]
async fn blocked_link_holds_new_connections_only() {
    let mut pair = connect(Callers::Peers, PEER_HEAD).await;
    let rule = pair.links.add_rule([(7, 2)], Effect::blocks_connect());
    pair.sender.write_all(b"on").await.unwrap();
    assert!(arrives(&mut pair.receiver, b"on").await);
    let mut second = dial(pair.proxy.address()).await;
    second.write_all(PEER_HEAD).await.unwrap();
    assert!(timeout(QUIET_PERIOD, pair.target.accept()).await.is_err());
    pair.links.remove_rule(rule);
    timeout(TEST_TIMEOUT, pair.target.accept()).await.unwrap().unwrap();
    assert_eq!(pair.links.connections(), 2);
}

#[tokio::test]
async fn closed_proxy_rejects_new_connections_only() {
    let mut pair = connect(Callers::Clients, b"hello").await;
    pair.proxy.set_open(false);
    let started = Instant::now();
    while TcpStream::connect(pair.proxy.address()).await.is_ok() {
        assert!(started.elapsed() < TEST_TIMEOUT);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    pair.sender.write_all(b"on").await.unwrap();
    assert!(arrives(&mut pair.receiver, b"on").await);
    pair.proxy.set_open(true);
    dial(pair.proxy.address()).await;
}

#[tokio::test]
async fn receiver_close_reaches_sender() {
    let mut pair = connect(Callers::Peers, PEER_HEAD).await;
    drop(pair.receiver);
    let mut end = [0];
    let read = timeout(TEST_TIMEOUT, pair.sender.read(&mut end)).await.unwrap();
    assert!(matches!(read, Ok(0)) || read.is_err());
}
