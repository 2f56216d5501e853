//! Idle connection probe: nodes must reject the excess connections and keep serving.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use kvorum_harness::dial::{CONNECT_TIMEOUT, Dialer, Protocol, Stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until, timeout};

use super::{Probe, ProbeContext, ProbeResult};
use crate::cluster::raise_fd_limit;

/// One request, so that the connection counts as one that has been used.
const REQUEST: &[u8] = b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n";

/// Holds up to `connections` connections to each port of each node, and checks that writes continue.
pub(super) async fn probe_idle_connections(
    mut context: ProbeContext,
    connections: usize,
    time: Duration,
) -> ProbeResult {
    let deadline = Instant::now() + time;
    let ports = context.nodes.iter().flat_map(|node| [node.http.clone(), node.grpc.clone()]);
    let ports: Vec<_> = ports.collect();
    // Leave file descriptors for the proxies and the other clients.
    let connections = connections.min(raise_fd_limit() / 2 / ports.len().max(1));
    let dialer = context.shared.dialer.clone();
    let holding = join_all(ports.iter().map(|port| hold(&dialer, port, connections, deadline)));
    let keys = context.rng.next();
    let writing = async {
        sleep_until(deadline - time / 2).await;
        Box::pin(Probe::Writes { keys }.run(context)).await
    };
    let (held, mut result) = join(holding, writing).await;
    result.summary = Some(format!("of {connections} connections per port, {held:?} stayed open"));
    result
}

/// Opens idle connections and holds them until `deadline`. Returns how many the node had not closed by then.
async fn hold(dialer: &Dialer, port: &str, connections: usize, deadline: Instant) -> usize {
    let mut held = Vec::new();
    for _ in 0..connections {
        let connecting = dialer.connect(port, Protocol::Http1);
        let Ok(Ok(mut stream)) = timeout(CONNECT_TIMEOUT, connecting).await else { break };
        // A connection that is rejected immediately does not count.
        if stream.write_all(REQUEST).await.is_ok() && stream.flush().await.is_ok() {
            held.push(stream);
        }
    }
    sleep_until(deadline).await;
    held.iter_mut().map(is_open).filter(|is_open| *is_open).count()
}

fn is_open(stream: &mut Stream) -> bool {
    let mut response = [0; 1 << 10];
    loop {
        // Bypass Tokio's cooperative budget, which would make a readable socket look pending.
        match unconstrained(stream.read(&mut response)).now_or_never() {
            None => return true,
            Some(Ok(0) | Err(_)) => return false,
            Some(Ok(_)) => {}
        }
    }
}
