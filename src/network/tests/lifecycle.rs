//! Startup, overload and shutdown.

use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use actix_web::{HttpResponse, web};
use kvorum_config::Limits;

use super::raw_client::{Client, request};
use super::{Fixture, Setup, eventually, limits, options};
use crate::network::http::server::Timeouts;
use crate::network::{bind, start, start_peer};
use crate::service::peers::PATHS;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Starts a write that has been admitted and is waiting for its one-byte body.
fn begin_write(t: &Fixture) -> Client {
    let mut client = t.client();
    client.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n");
    assert_eq!(client.read_response(true).unwrap().status, 100);
    client
}

/// Writes 40 MB of values.
fn fill(t: &Fixture) {
    t.fill((0..400).map(|n| format!("{n:04}")), &vec![b'v'; 100_000]);
}

#[test]
fn inflight_limit_sheds_requests_except_exempt_routes() {
    let t = Fixture::with_limits(Limits { max_inflight_requests: 2, ..limits() });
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
        let response = t.request(method, path, body);
        response.error(429, "overloaded");
        assert_eq!(response.header("retry-after"), Some("1"), "{path}");
        assert_eq!(response.json()["error"]["details"]["limit"], "inflight_requests", "{path}");
    }
    assert_eq!(
        t.metric(r#"kvorum_requests_rejected_total{class="requests",reason="inflight_requests"}"#),
        14
    );
    // These routes are exempt: they release resources, renew leases or repair the cluster.
    for (method, path, status) in [
        ("DELETE", "/v1/kv/k", 200),
        ("DELETE", "/v1/leases/1", 404),
        ("POST", "/v1/leases/1/keep-alive", 404),
        ("GET", "/v1/members", 200),
        ("POST", "/add-learner", 400),
        ("POST", "/change-membership", 400),
        ("GET", "/v1/alarms", 200),
    ] {
        assert_eq!(t.request(method, path, "").status, status, "{method} {path}");
    }
    for path in ["/health", "/ready", "/version", "/metrics", "/v1/status"] {
        assert_eq!(t.request("GET", path, "").status, 200, "{path}");
    }
    for client in &mut waiting {
        client.send(b"v");
        assert!(client.read_response(false).unwrap().status < 300);
    }
    assert_eq!(t.request("PUT", "/v1/kv/k", "v").status, 200);
}

#[test]
fn peer_requests_are_unaffected_by_client_overload() {
    let t = Fixture::with_limits(Limits { max_inflight_requests: 1, max_inflight_bytes: 1, ..limits() });
    let statuses = || PATHS.map(|path| t.request("POST", path, "{}").status);
    let before = statuses();
    let _waiting = begin_write(&t);
    t.request("PUT", "/v1/kv/k", "v").error(429, "overloaded");
    assert!(statuses() == before && !before.contains(&429), "{before:?}");
}

#[test]
fn body_over_memory_budget_is_rejected_early() {
    let t = Fixture::with_limits(Limits { max_inflight_bytes: 1000, ..limits() });
    let mut announced = t.client();
    announced.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 1001\r\n\r\n");
    assert_eq!(
        announced.read_response(false).unwrap().error(413, "too_large")["option"],
        "max_inflight_bytes"
    );
    let mut chunked = t.client();
    chunked.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3e9\r\n");
    chunked.send(&[b'v'; 1001]);
    chunked.read_response(false).unwrap().error(413, "too_large");

    // A body that fits once other requests have ended is told to retry.
    let mut others = t.node.replica.inflight.reserve();
    assert!(others.grow(1));
    let mut chunked = t.client();
    chunked.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3e8\r\n");
    chunked.send(&[b'v'; 1000]);
    chunked.read_response(false).unwrap().error(429, "overloaded");
    drop(others);
    assert_eq!(t.metric(r#"kvorum_requests_rejected_total{class="requests",reason="inflight_bytes"}"#), 1);
    assert_eq!(t.revision(), 1);
    assert_eq!(
        t.request("PUT", "/v1/kv/k", &"v".repeat(1000)).status,
        201,
        "all reservations must be released"
    );
}

#[test]
fn json_response_is_charged_by_encoded_size() {
    let t = Fixture::with_limits(Limits { max_inflight_bytes: 1 << 20, ..limits() });
    for key in ["a", "b"] {
        // Each byte is escaped to six in JSON.
        t.put(key.as_bytes(), &vec![1; 256 << 10]);
    }
    t.request("GET", "/read-all", "").error(413, "response_too_large");
    assert_eq!(t.node.replica.inflight.reserved(), 0);
}

#[test]
fn disconnect_releases_request_permit() {
    let t = Fixture::with_limits(Limits { max_inflight_requests: 1, ..limits() });
    let client = begin_write(&t);
    t.request("GET", "/v1/kv/k", "").error(429, "overloaded");
    drop(client);
    eventually(|| t.request("GET", "/v1/kv/k", "").status == 404);
    assert_eq!(t.revision(), 1, "a partial request must not be executed");
}

#[test]
fn stalled_body_times_out() {
    let t = Setup { body_timeout: Duration::from_millis(100), ..Setup::default() }.start();
    let mut client = t.client();
    client.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\nfive5");
    client.read_response(false).unwrap().error(408, "timeout");
    assert!(client.is_closed());
    assert_eq!(t.revision(), 1);
    t.assert_serves();
}

#[test]
fn slow_reader_holds_permit_but_not_memory() {
    let t = Fixture::with_limits(Limits { max_inflight_requests: 1, ..limits() });
    fill(&t);
    let slow = t.client();
    slow.send(b"GET /read-all HTTP/1.1\r\nHost: x\r\n\r\n");
    slow.stream().read_exact(&mut [0; 1]).unwrap();
    // The kernel buffers a few megabytes, not forty, so the scan has paused.
    let pages = t.metric("kvorum_reads_local_total");
    assert!(pages < 150, "{pages} pages were read ahead of the client");
    t.request("GET", "/v1/kv/0000", "").error(429, "overloaded");
    drop(slow);
    eventually(|| t.request("GET", "/v1/kv/0000", "").status == 200);
}

#[test]
fn stalled_reader_is_disconnected() {
    let timeouts = Timeouts { stall: Duration::from_millis(100), ..Timeouts::default() };
    let limits = Limits { max_inflight_requests: 1, ..limits() };
    let t = Setup { limits, timeouts, ..Setup::default() }.start();
    fill(&t);
    let mut stuck = t.client();
    stuck.send(b"GET /read-all HTTP/1.1\r\nHost: x\r\n\r\n");
    stuck.stream().read_exact(&mut [0; 1]).unwrap();
    eventually(|| t.request("GET", "/v1/kv/0000", "").status == 200);
    assert!(stuck.response_is_truncated(), "the response must be truncated");
}

#[test]
fn graceful_shutdown_drains_requests_and_closes_idle_connections() {
    let t = Fixture::new();
    let addr = t.addr();
    let mut idle = t.client();
    assert_eq!(idle.request("GET", "/health", &[], b"").status, 200);
    let held = t.pause_writes();
    let mut busy = t.client();
    busy.send(&request("PUT", "/v1/kv/k", &[], b"v"));
    eventually(|| t.pending_writes() == 1);
    let server = t.server;
    std::thread::scope(|scope| {
        let stopping = scope.spawn(|| block_on(server.stop(true)).unwrap());
        assert!(idle.is_closed());
        assert!(!stopping.is_finished(), "a write is still in flight");
        drop(held);
        assert_eq!(busy.read_response(false).unwrap().status, 201);
        assert!(busy.is_closed());
        stopping.join().unwrap();
    });
    assert!(TcpStream::connect(addr).is_err());
}

#[test]
fn immediate_shutdown_abandons_inflight_requests() {
    let t = Fixture::new();
    let _held = t.pause_writes();
    let mut busy = t.client();
    busy.send(&request("PUT", "/v1/kv/k", &[], b"v"));
    eventually(|| t.pending_writes() == 1);
    block_on(t.server.stop(false)).unwrap();
    assert!(busy.read_response(false).is_none());
}

#[test]
fn bind_works_inside_and_outside_runtime() {
    let loopback = "127.0.0.1:0".parse().unwrap();
    let outside = bind(loopback).unwrap();
    let inside = block_on(async { bind(loopback).unwrap() });
    for listener in [outside, inside] {
        let taken = listener.local_addr().unwrap();
        assert!(bind(taken).is_err(), "a port in use must not be bound again");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn client_connections_use_tcp_keepalive() {
    let t = Fixture::new();
    let client = t.client();
    let addr = client.stream().local_addr().unwrap();
    eventually(|| crate::admission::sockets::is_kept_alive(t.addr(), addr));
}

fn raft(config: &mut web::ServiceConfig) {
    config.route("/append", web::post().to(async || HttpResponse::Ok().body("appended")));
}

#[test]
fn peer_routes_are_served_with_api_or_alone() {
    let listen = || TcpListener::bind("127.0.0.1:0").unwrap();
    let t = Fixture::new();
    let both = start(listen(), t.node.replica.service.clone(), &options(), raft).unwrap();
    let alone = start_peer(listen(), &options(), raft).unwrap();
    for server in [&both, &alone] {
        let mut client = Client::connect(server.addr());
        assert_eq!(client.request("POST", "/append", &[], b"").text(), "appended");
        assert_eq!(client.request("GET", "/health", &[], b"").status, 200);
    }
    assert_eq!(Client::connect(both.addr()).request("GET", "/v1/kv", &[], b"").status, 200);
    Client::connect(alone.addr()).request("GET", "/v1/kv", &[], b"").error(404, "unknown_route");
    Client::connect(alone.addr()).request("POST", "/health", &[], b"").error(405, "method_not_allowed");
    for server in [both, alone] {
        block_on(server.stop(true)).unwrap();
    }
}
