//! Hostile clients: malformed input gets an error, and the server keeps running.

use std::fmt::Write as _;
use std::net::Shutdown;

use proptest::prelude::*;

use super::Fixture;
use crate::openraft_network::wire::{BINARY, BINARY_STREAM, JSON, JSON_STREAM};

#[test]
fn complete_snapshot_request_with_junk_is_invalid() {
    let t = Fixture::new();
    for content_type in [JSON, JSON_STREAM, BINARY, BINARY_STREAM] {
        for body in ["", "x", "{}", "junk", "junk\n", "\0\0\0\u{9}a", "\u{9}\0\0\0a"] {
            t.request_with("POST", "/snapshot", &[("Content-Type", content_type)], body)
                .error(400, "invalid_request");
        }
    }
}

#[test]
fn oversized_body_is_rejected_with_or_without_content_length() {
    let t = Fixture::new();
    let cases = [
        ("PUT", "/v1/kv/k", 256 << 10, "max_value_bytes"),
        ("POST", "/write", 512 << 10, "max_request_bytes"),
        ("POST", "/v1/txn", 512 << 10, "max_request_bytes"),
        ("POST", "/v1/batch", 512 << 10, "max_request_bytes"),
    ];
    for (method, path, limit, option) in cases {
        // With `Content-Length`: rejected before any of the body is read.
        let mut client = t.client();
        let size = limit + 1;
        client.send(
            format!("{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {size}\r\n\r\n").as_bytes(),
        );
        let details = client.read_response(false).unwrap().error(413, "too_large");
        assert_eq!(
            (details["limit"].as_u64(), details["option"].as_str()),
            (Some(limit as u64), Some(option))
        );

        // Chunked: rejected at the limit, although the body never ends.
        let mut client = t.client();
        client.send(
            format!("{method} {path} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n").as_bytes(),
        );
        let mut chunk = b"10000\r\n".to_vec();
        chunk.resize(chunk.len() + 0x10000, b' ');
        chunk.extend_from_slice(b"\r\n");
        for _ in 0..=limit >> 16 {
            client.send(&chunk);
        }
        client.read_response(false).unwrap().error(413, "too_large");
    }
    let mut client = t.client();
    client.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 18446744073709551615\r\n\r\n");
    client.read_response(false).unwrap().error(413, "too_large");
    assert_eq!(t.revision(), 1);
    t.assert_serves();
}

#[test]
fn unknown_route_has_its_own_code() {
    let t = Fixture::new();
    for target in [
        "/v1",
        "/v1/",
        "/v1/kvs",
        "/v1/txn/",
        "/v1/leases/",
        "/v1/leases/1/x",
        "/write/",
        "/Write",
        "/read-all/x",
        "/v1/members/1/x",
        "/%77rite/x",
    ] {
        t.request("GET", target, "").error(404, "unknown_route");
        t.request("POST", target, "body").error(404, "unknown_route");
    }
}

#[test]
fn malformed_http_gets_4xx_and_connection_close() {
    let t = Fixture::new();
    let mut many = "GET /health HTTP/1.1\r\nHost: x\r\n".to_owned();
    for n in 0..200 {
        write!(many, "x{n}: y\r\n").unwrap();
    }
    let long = format!("GET /health HTTP/1.1\r\nHost: x\r\nx: {}\r\n\r\n", "y".repeat(200_000));
    for (bytes, statuses) in [
        (&b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"[..], &[400][..]),
        (b"hello\r\n\r\n", &[400]),
        (b"GET /health HTTP/9.9\r\n\r\n", &[400]),
        (b"GET /health HTTP/1.1\r\n\r\n", &[400]),
        (b"GET \xff HTTP/1.1\r\nHost: x\r\n\r\n", &[400]),
        (b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: x\r\n\r\n", &[400]),
        (b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", &[400]),
        (
            b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n",
            &[400],
        ),
        (b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip\r\n\r\n", &[400]),
        (many.as_bytes(), &[400, 431]),
        (long.as_bytes(), &[400, 431]),
    ] {
        let mut client = t.client();
        client.send(bytes);
        let response = client.read_response(false).unwrap();
        assert!(statuses.contains(&response.status), "{}", response.status);
        assert!(client.is_closed());
    }
    t.assert_serves();
}

#[test]
fn malformed_chunked_body_writes_nothing() {
    let t = Fixture::new();
    let mut client = t.client();
    client.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\nzz\r\n");
    client.read_response(false).unwrap().error(400, "invalid_request");
    let client = t.client();
    client.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nabc");
    client.stream().shutdown(Shutdown::Write).unwrap();
    let response = { client }.read_response(false);
    if let Some(response) = response {
        response.error(400, "invalid_request");
    }
    assert_eq!(t.revision(), 1);
    t.assert_serves();
}

#[test]
fn pipelined_responses_keep_request_order() {
    let t = Fixture::new();
    let mut client = t.client();
    let mut bytes = Vec::new();
    for n in 0..50 {
        bytes.extend_from_slice(&super::raw_client::request("PUT", &format!("/v1/kv/{n}"), &[], b"v"));
        bytes.extend_from_slice(&super::raw_client::request("GET", &format!("/v1/kv/{n}"), &[], b""));
        bytes.extend_from_slice(&super::raw_client::request("GET", "/v1/kv/none", &[], b""));
    }
    client.send(&bytes);
    for revision in 2..=51 {
        assert_eq!(client.read_response(false).unwrap().json()["revision"], revision);
        assert_eq!(client.read_response(false).unwrap().text(), "v");
        client.read_response(false).unwrap().error(404, "not_found");
    }
}

#[test]
fn http_1_0_and_absolute_targets_work() {
    let t = Fixture::new();
    let mut old = t.client();
    old.send(b"PUT /v1/kv/k HTTP/1.0\r\nContent-Length: 1\r\n\r\nv");
    assert_eq!(old.read_response(false).unwrap().status, 201);
    assert!(old.is_closed());
    let mut proxied = t.client();
    proxied.send(b"GET http://kvorum.example/v1/kv/k HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(proxied.read_response(false).unwrap().text(), "v");
}

#[test]
fn expect_continue_is_honoured() {
    let t = Fixture::new();
    let mut client = t.client();
    client.send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n");
    assert_eq!(client.read_response(true).unwrap().status, 100);
    client.send(b"v");
    assert_eq!(client.read_response(false).unwrap().status, 201);
}

#[test]
fn rejected_request_gets_no_100_continue() {
    let t = Fixture::new();
    for (head, status) in [
        ("PUT /v1/kv/k HTTP/1.1\r\nContent-Length: 300000000", 413),
        ("PUT /no/such/path HTTP/1.1\r\nContent-Length: 10", 404),
        ("PUT /v1/kv/k HTTP/1.1\r\nOrigin: http://evil.example\r\nContent-Length: 10", 403),
    ] {
        let mut client = t.client();
        client.send(format!("{head}\r\nHost: x\r\nExpect: 100-continue\r\n\r\n").as_bytes());
        assert_eq!(client.read_response(false).unwrap().status, status, "{head}");
        assert!(
            client.is_closed(),
            "the connection must close: the next bytes could be the body or a new request"
        );
    }
    t.assert_serves();
}

#[test]
fn connection_survives_rejection_after_body_was_read() {
    let t = Fixture::new();
    let mut client = t.client();
    client.request("POST", "/write", &[], b"{").error(400, "invalid_request");
    client.request("PATCH", "/write", &[], b"").error(405, "method_not_allowed");
    client.request("GET", "/none", &[], b"").error(404, "unknown_route");
    client.request("GET", "/v1/kv?x=1", &[], b"").error(400, "invalid_request");
    assert_eq!(client.request("GET", "/health", &[], b"").status, 200);
}

/// Runs a few dozen cases, all against one node.
fn config() -> ProptestConfig {
    ProptestConfig { cases: 64, ..ProptestConfig::default() }
}

#[test]
fn server_survives_arbitrary_requests() {
    let t = Fixture::new();
    let method =
        prop_oneof![Just("GET".to_owned()), Just("PUT".to_owned()), Just("POST".to_owned()), "[A-Z]{1,8}",];
    let path = prop_oneof![
        Just("/v1/kv/".to_owned()),
        Just("/write".to_owned()),
        Just("/v1/kv?".to_owned()),
        ".{0,9}",
    ];
    let (rest, headers, body) = (any::<Vec<u8>>(), any::<Vec<u8>>(), any::<Vec<u8>>());
    proptest!(config(), |(method in method, path in path, rest in rest, headers in headers, body in body)| {
        let mut bytes = format!("{method} {path}").into_bytes();
        bytes.extend_from_slice(&rest);
        bytes.extend_from_slice(b" HTTP/1.1\r\nHost: x\r\n");
        bytes.extend_from_slice(&headers);
        bytes.extend_from_slice(format!("Content-Length: {}\r\n\r\n", body.len()).as_bytes());
        bytes.extend_from_slice(&body);
        send_and_close(&t, &bytes);
    });
}

#[test]
fn server_survives_arbitrary_bytes() {
    let t = Fixture::new();
    proptest!(config(), |(bytes in any::<Vec<u8>>())| send_and_close(&t, &bytes));
}

/// Sends `bytes`, drains the responses, and checks that the server is still healthy.
fn send_and_close(t: &Fixture, bytes: &[u8]) {
    let mut client = t.client();
    client.send(bytes);
    client.stream().shutdown(Shutdown::Write).unwrap();
    while client.read_response(false).is_some() {}
    t.assert_serves();
}

#[test]
fn arbitrary_key_round_trips_through_encoded_path() {
    let t = Fixture::new();
    proptest!(config(), |(key in proptest::collection::vec(any::<u8>(), 1..64), value in "[a-z]{8}")| {
        let target = key.iter().fold("/v1/kv/".to_owned(), |mut target, byte| {
            write!(target, "%{byte:02X}").unwrap();
            target
        });
        prop_assert!(t.request("PUT", &target, &value).status < 300);
        prop_assert_eq!(t.value(&key).unwrap(), value.as_str());
        let read = t.request("GET", &target, "");
        prop_assert_eq!(read.text(), value.as_str());
    });
}
