//! Start, overload and stop.

use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use actix_web::{HttpResponse, web};

use super::raw_client::{Client, request};
use super::{Fixture, Setup, eventually, limits, options};
use crate::config::Limits;
use crate::network::http::server::Patience;
use crate::network::{bind, start, start_peer};
use crate::service::peers::PATHS;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// A client whose write has its place, and waits for a body of one byte.
fn begin_write(t: &Fixture) -> Client {
    let mut client = t.client();
    client.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n");
    assert_eq!(client.answer(true).unwrap().status, 100);
    client
}

/// Sets 40 MB of values.
fn fill(t: &Fixture) {
    t.fill((0..400).map(|n| format!("{n:04}")), &vec![b'v'; 100_000]);
}

#[test]
fn requests_beyond_the_bound_are_refused_at_once_and_status_calls_are_not() {
    let t = Fixture::limited(Limits { max_inflight_requests: 2, ..limits() });
    let mut waiting = [begin_write(&t), begin_write(&t)];
    for (method, path, body) in [
        ("PUT", "/v1/kv/k", "v"),
        ("GET", "/v1/kv/k", ""),
        ("GET", "/v1/kv", ""),
        ("GET", "/v1/watch", ""),
        ("POST", "/v1/txn", "{}"),
        ("POST", "/v1/batch", r#"{"operations":[]}"#),
        ("POST", "/v1/leases", r#"{"ttl":30}"#),
        ("GET", "/v1/leases", ""),
        ("GET", "/v1/leases/1", ""),
        ("POST", "/write", r#"{"Del":{"key":"k"}}"#),
        ("POST", "/read", "\"k\""),
        ("GET", "/read-all", ""),
        ("POST", "/init", "[]"),
        ("GET", "/v1/backup", ""),
    ] {
        let answer = t.call(method, path, body);
        answer.error(429, "overloaded");
        assert_eq!(answer.header("retry-after"), Some("1"), "{path}");
        assert_eq!(answer.json()["error"]["details"]["limit"], "inflight_requests", "{path}");
    }
    assert_eq!(
        t.figure(r#"kvorum_requests_rejected_total{class="requests",reason="inflight_requests"}"#),
        14
    );
    // Others live by these.
    for (method, path, status) in [
        ("DELETE", "/v1/kv/k", 200),
        ("DELETE", "/v1/leases/1", 404),
        ("POST", "/v1/leases/1/keep-alive", 404),
        ("GET", "/v1/members", 200),
        ("POST", "/add-learner", 400),
        ("POST", "/change-membership", 400),
        ("GET", "/v1/alarms", 200),
    ] {
        assert_eq!(t.call(method, path, "").status, status, "{method} {path}");
    }
    for path in ["/health", "/ready", "/version", "/metrics", "/v1/status"] {
        assert_eq!(t.call("GET", path, "").status, 200, "{path}");
    }
    for client in &mut waiting {
        client.send(b"v");
        assert!(client.answer(false).unwrap().status < 300);
    }
    assert_eq!(t.call("PUT", "/v1/kv/k", "v").status, 200);
}

#[test]
fn members_calls_are_answered_as_ever_while_clients_have_all_places_and_bytes() {
    let t = Fixture::limited(Limits { max_inflight_requests: 1, max_inflight_bytes: 1, ..limits() });
    let answers = || PATHS.map(|path| t.call("POST", path, "{}").status);
    let before = answers();
    let _waiting = begin_write(&t);
    t.call("PUT", "/v1/kv/k", "v").error(429, "overloaded");
    assert!(answers() == before && !before.contains(&429), "{before:?}");
}

#[test]
fn bodies_beyond_the_bound_are_refused_before_they_are_read() {
    let t = Fixture::limited(Limits { max_inflight_bytes: 1000, ..limits() });
    let mut announced = t.client();
    announced.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 1001\r\n\r\n");
    announced.answer(false).unwrap().error(429, "overloaded");
    let mut chunked = t.client();
    chunked.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3e9\r\n");
    chunked.send(&[b'v'; 1001]);
    chunked.answer(false).unwrap().error(429, "overloaded");
    assert_eq!(t.figure(r#"kvorum_requests_rejected_total{class="requests",reason="inflight_bytes"}"#), 2);
    assert_eq!(t.revision(), 1);
    assert_eq!(t.call("PUT", "/v1/kv/k", &"v".repeat(1000)).status, 201, "nothing stayed counted");
}

#[test]
fn text_counts_by_its_length_whatever_it_was_made_of() {
    let t = Fixture::limited(Limits { max_inflight_bytes: 1 << 20, ..limits() });
    for key in ["a", "b"] {
        // Each byte takes six in JSON.
        t.put(key.as_bytes(), &vec![1; 256 << 10]);
    }
    t.call("GET", "/read-all", "").error(429, "overloaded");
    assert_eq!(t.node.replica.inflight.held(), 0);
}

#[test]
fn a_client_that_hangs_up_gives_its_place_back() {
    let t = Fixture::limited(Limits { max_inflight_requests: 1, ..limits() });
    let client = begin_write(&t);
    t.call("GET", "/v1/kv/k", "").error(429, "overloaded");
    drop(client);
    eventually(|| t.call("GET", "/v1/kv/k", "").status == 404);
    assert_eq!(t.revision(), 1, "half a request is none");
}

#[test]
fn a_stalled_body_is_answered_and_given_up() {
    let t = Setup { body_patience: Duration::from_millis(100), ..Setup::default() }.start();
    let mut client = t.client();
    client.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nfive5");
    client.answer(false).unwrap().error(408, "timeout");
    assert!(client.is_closed());
    assert_eq!(t.revision(), 1);
    t.assert_serves();
}

#[test]
fn slow_readers_hold_their_place_and_not_the_memory() {
    let t = Fixture::limited(Limits { max_inflight_requests: 1, ..limits() });
    fill(&t);
    let slow = t.client();
    slow.send(b"GET /read-all HTTP/1.1\r\nHost: x\r\n\r\n");
    slow.stream().read_exact(&mut [0; 1]).unwrap();
    // The kernel buffers some megabytes; forty don't fit, so reading has paused.
    let pages = t.figure("kvorum_reads_local_total");
    assert!(pages < 150, "{pages} pages were read for nobody");
    t.call("GET", "/v1/kv/0000", "").error(429, "overloaded");
    drop(slow);
    eventually(|| t.call("GET", "/v1/kv/0000", "").status == 200);
}

#[test]
fn a_reader_that_takes_nothing_is_cut_off() {
    let patience = Patience { stall: Duration::from_millis(100), ..Patience::default() };
    let limits = Limits { max_inflight_requests: 1, ..limits() };
    let t = Setup { limits, patience, ..Setup::default() }.start();
    fill(&t);
    let mut stuck = t.client();
    stuck.send(b"GET /read-all HTTP/1.1\r\nHost: x\r\n\r\n");
    stuck.stream().read_exact(&mut [0; 1]).unwrap();
    eventually(|| t.call("GET", "/v1/kv/0000", "").status == 200);
    assert!(stuck.answer_is_cut(), "what it has is no whole answer");
}

#[test]
fn stopping_finishes_what_is_in_flight_and_closes_what_is_idle() {
    let t = Fixture::new();
    let addr = t.addr();
    let mut idle = t.client();
    assert_eq!(idle.call("GET", "/health", &[], b"").status, 200);
    let held = t.hold_writes();
    let mut busy = t.client();
    busy.send(&request("PUT", "/v1/kv/k", &[], b"v"));
    eventually(|| t.waiting_writes() == 1);
    let server = t.server;
    let stopping = std::thread::scope(|scope| {
        let stopping = scope.spawn(|| {
            let begin = Instant::now();
            block_on(server.stop(true)).unwrap();
            begin.elapsed()
        });
        assert!(idle.is_closed());
        assert!(!stopping.is_finished(), "a write is still in flight");
        drop(held);
        assert_eq!(busy.answer(false).unwrap().status, 201);
        assert!(busy.is_closed());
        stopping.join().unwrap()
    });
    assert!(stopping < Duration::from_secs(9), "it did not wait for the time limit: {stopping:?}");
    assert!(TcpStream::connect(addr).is_err());
}

#[test]
fn stopping_at_once_abandons_what_is_in_flight() {
    let t = Fixture::new();
    let _held = t.hold_writes();
    let mut busy = t.client();
    busy.send(&request("PUT", "/v1/kv/k", &[], b"v"));
    eventually(|| t.waiting_writes() == 1);
    block_on(t.server.stop(false)).unwrap();
    assert!(busy.answer(false).is_none());
}

#[test]
fn a_listener_can_be_bound_inside_and_outside_a_runtime() {
    let loopback = "127.0.0.1:0".parse().unwrap();
    let outside = bind(loopback).unwrap();
    let inside = block_on(async { bind(loopback).unwrap() });
    for listener in [outside, inside] {
        let taken = listener.local_addr().unwrap();
        assert!(bind(taken).is_err(), "a port that is served can't be bound again");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn clients_that_vanish_are_noticed() {
    let t = Fixture::new();
    let client = t.client();
    let addr = client.stream().local_addr().unwrap();
    eventually(|| crate::admission::sockets::is_kept_alive(t.addr(), addr));
}

fn raft(config: &mut web::ServiceConfig) {
    config.route("/append", web::post().to(async || HttpResponse::Ok().body("appended")));
}

#[test]
fn peers_routes_are_served_beside_the_api_or_alone() {
    let listen = || TcpListener::bind("127.0.0.1:0").unwrap();
    let t = Fixture::new();
    let both = start(listen(), t.node.replica.service.clone(), &options(), raft).unwrap();
    let alone = start_peer(listen(), &options(), raft).unwrap();
    for server in [&both, &alone] {
        let mut client = Client::connect(server.addr());
        assert_eq!(client.call("POST", "/append", &[], b"").text(), "appended");
        assert_eq!(client.call("GET", "/health", &[], b"").status, 200);
    }
    assert_eq!(Client::connect(both.addr()).call("GET", "/v1/kv", &[], b"").status, 200);
    Client::connect(alone.addr()).call("GET", "/v1/kv", &[], b"").error(404, "unknown_route");
    Client::connect(alone.addr()).call("POST", "/health", &[], b"").error(405, "method_not_allowed");
    for server in [both, alone] {
        block_on(server.stop(true)).unwrap();
    }
}
