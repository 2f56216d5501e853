//! Clients who connect and then do nothing: nodes must refuse what is too much for them, and go on.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use kvorum_rig::dial::{CONNECT, Dialer, Protocol, Stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until, timeout};

use super::{Demand, Findings, Scene};
use crate::cluster::most_files;

/// One question, so that the connection is one that has served somebody.
const QUESTION: &[u8] = b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n";

/// Holds up to so many connections to each port of each node, and demands that writes go on.
pub(super) async fn crowd(mut scene: Scene, connections: usize, time: Duration) -> Findings {
    let end = Instant::now() + time;
    let ports = scene.nodes.iter().flat_map(|node| [node.http.clone(), node.grpc.clone()]);
    let ports: Vec<_> = ports.collect();
    // The proxies and the other clients need some, too.
    let connections = connections.min(most_files() / 2 / ports.len().max(1));
    let dialer = scene.shared.dialer.clone();
    let holding = join_all(ports.iter().map(|port| hold(&dialer, port, connections, end)));
    let keys = scene.dice.next();
    let writing = async {
        sleep_until(end - time / 2).await;
        Box::pin(Demand::Writes { keys }.look(scene)).await
    };
    let (held, mut findings) = join(holding, writing).await;
    findings.note = Some(format!("of {connections} for each port, held were {held:?}"));
    findings
}

/// Opens idle connections and holds them until `end`; gives how many the node had not closed then.
async fn hold(dialer: &Dialer, port: &str, connections: usize, end: Instant) -> usize {
    let mut held = Vec::new();
    for _ in 0..connections {
        let connecting = dialer.connect(port, Protocol::Http1);
        let Ok(Ok(mut stream)) = timeout(CONNECT, connecting).await else { break };
        // One that is refused at once is none.
        if stream.write_all(QUESTION).await.is_ok() && stream.flush().await.is_ok() {
            held.push(stream);
        }
    }
    sleep_until(end).await;
    held.iter_mut().map(is_open).filter(|is_open| *is_open).count()
}

fn is_open(stream: &mut Stream) -> bool {
    let mut answer = [0; 1 << 10];
    loop {
        // A task that has read much would be told that there is nothing.
        match unconstrained(stream.read(&mut answer)).now_or_never() {
            None => return true,
            Some(Ok(0) | Err(_)) => return false,
            Some(Ok(_)) => {}
        }
    }
}
