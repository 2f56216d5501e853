//! Places for connections, and heads that take too long.

use std::time::Duration;

use super::raw_client::{Client, request};
use super::{Fixture, Setup, eventually};
use crate::fd_limit::Shares;
use crate::network::http::server::Patience;

/// A server with few places, on which heads may take a tenth of a second.
fn small(clients: usize) -> Fixture {
    let shares = Shares { state: 0, log: 0, clients, spare: 2 };
    let patience = Patience { head: Duration::from_millis(100), ..Patience::default() };
    Setup { shares, patience, ..Setup::default() }.start()
}

#[test]
fn the_longest_idle_connection_makes_room_for_another() {
    let t = small(2);
    let answered = || {
        let mut client = t.client();
        client.send(&request("GET", "/v1/kv/k", &[], b""));
        client.answer(false).filter(|answer| answer.status == 404).map(|_| client)
    };
    let mut first = answered().unwrap();
    let _second = answered().unwrap();
    let _third = answered().unwrap();
    assert!(first.is_closed());
}

#[test]
fn without_a_place_a_client_is_told_so_and_a_peer_is_served() {
    let t = small(1);
    let held = t.hold_writes();
    let mut busy = t.client();
    busy.send(&request("PUT", "/v1/kv/k", &[], b"v"));
    eventually(|| t.waiting_writes() == 1);
    let mut refused = t.client();
    refused.call("PUT", "/v1/kv/other", &[], b"v").error(503, "unavailable");
    assert!(refused.is_closed());
    // A node that is full is alive, and says so once.
    eventually(|| {
        let mut probe = t.client();
        probe.send(&request("GET", "/health", &[], b""));
        probe.answer(false).is_some_and(|answer| answer.status == 200) && probe.is_closed()
    });
    // The place is free once the server has seen the client go.
    eventually(|| {
        let mut peer = t.client();
        peer.send(&request("POST", "/peer-status", &[], b""));
        peer.answer(false).is_some_and(|answer| answer.json()["node_id"] == 1)
    });
    drop(held);
    assert_eq!(busy.answer(false).unwrap().status, 201);
    assert_eq!(t.value(b"other"), None);
}

#[test]
fn no_head_may_take_for_ever() {
    let t = small(8);
    let mut slow = t.client();
    assert_eq!(slow.call("GET", "/health", &[], b"").status, 200);
    slow.send(b"GET /health HTTP/1.1\r\nHost: x\r\n");
    // Each line comes in time, and the head never ends.
    eventually(|| {
        slow.send(b"X-More: x\r\n");
        std::thread::sleep(Duration::from_millis(5));
        server_closed(&slow)
    });
    assert!(slow.is_closed());
}

/// Tells whether the server has ended the connection, without waiting for it.
fn server_closed(client: &Client) -> bool {
    client.stream().set_nonblocking(true).unwrap();
    let looked = client.stream().peek(&mut [0]);
    client.stream().set_nonblocking(false).unwrap();
    !looked.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}
