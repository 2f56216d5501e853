//! The connection limit and the header timeout.

use std::time::Duration;

use kvorum_core::fd_limit::FdBudget;

use super::raw_client::{Client, request};
use super::{Fixture, Setup, eventually};
use crate::network::http::server::Timeouts;

/// Starts a server with a limit of `clients` connections.
fn start_with_limit(clients: usize) -> Fixture {
    let fd_budget = FdBudget { state: 0, log: 0, clients, spare: 2 };
    Setup { fd_budget, ..Setup::default() }.start()
}

#[test]
fn longest_idle_connection_is_evicted_at_limit() {
    let t = start_with_limit(2);
    let connect = || {
        let mut client = t.client();
        client.send(&request("GET", "/v1/kv/k", &[], b""));
        client.read_response(false).filter(|response| response.status == 404).map(|_| client)
    };
    let mut first = connect().unwrap();
    let _second = connect().unwrap();
    let _third = connect().unwrap();
    assert!(first.is_closed());
}

#[test]
fn connection_limit_rejects_clients_but_serves_peers() {
    let t = start_with_limit(1);
    let held = t.pause_writes();
    let mut busy = t.client();
    busy.send(&request("PUT", "/v1/kv/k", &[], b"v"));
    eventually(|| t.pending_writes() == 1);
    let mut rejected = t.client();
    rejected.request("PUT", "/v1/kv/other", &[], b"v").error(503, "unavailable");
    assert!(rejected.is_closed());
    // A node at its limit still responds to one probe or scrape per connection.
    for path in ["/health", "/ready", "/metrics", "/metrics/prometheus"] {
        eventually(|| {
            let mut probe = t.client();
            probe.send(&request("GET", path, &[], b""));
            // Writes are paused, so the node need not be ready.
            let is_answered = |response: super::RawResponse| {
                response.status == 200 || (path == "/ready" && !response.text().contains("connection limit"))
            };
            probe.read_response(false).is_some_and(is_answered) && probe.is_closed()
        });
    }
    // The permit is released once the server notices the disconnect.
    eventually(|| {
        let mut peer = t.client();
        peer.send(&request("POST", "/peer-status", &[], b""));
        peer.read_response(false).is_some_and(|response| response.json()["node_id"] == 1)
    });
    drop(held);
    assert_eq!(busy.read_response(false).unwrap().status, 201);
    assert_eq!(t.value(b"other"), None);
}

#[test]
fn header_timeout_applies_to_later_requests() {
    let timeouts = Timeouts { headers: Duration::from_millis(100), ..Timeouts::default() };
    let t = Setup { timeouts, ..Setup::default() }.start();
    let mut slow = t.client();
    assert_eq!(slow.request("GET", "/health", &[], b"").status, 200);
    slow.send(b"GET /health HTTP/1.1\r\nHost: x\r\n");
    // Each line arrives promptly, but the headers never end.
    eventually(|| {
        slow.send(b"X-More: x\r\n");
        std::thread::sleep(Duration::from_millis(5));
        server_closed(&slow)
    });
    // Actix responds, unless the sweep or a reset for the unread headers comes first.
    assert!(slow.read_response(false).is_none_or(|response| response.status == 408));
    assert!(slow.is_closed());
}

/// Returns whether the server has closed the connection, without blocking.
fn server_closed(client: &Client) -> bool {
    client.stream().set_nonblocking(true).unwrap();
    let peeked = client.stream().peek(&mut [0]);
    client.stream().set_nonblocking(false).unwrap();
    !peeked.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}
