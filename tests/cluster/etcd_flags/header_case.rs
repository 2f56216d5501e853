//! Tests that HTTP/1 header names are spelled as in etcd.

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::Member;
use crate::support::node::free_addr;

const WEBSOCKET: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: Bearer, token\r\n";

/// Asserts that the response to a request has the header `expected`, and none in lower case.
async fn assert_header(addr: &str, target: &str, headers: &str, body: &str, expected: &str) {
    let length = body.len();
    let request =
        format!("{target} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();

    let mut lines = BufReader::new(stream).lines();
    let mut head = Vec::new();
    while let Some(line) = lines.next_line().await.unwrap().filter(|line| !line.is_empty()) {
        head.push(line);
    }
    assert!(head.iter().any(|line| line.starts_with(&format!("{expected}: "))), "{target}: {head:?}");
    assert!(head.iter().all(|line| line.starts_with(char::is_uppercase)), "{target}: {head:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn header_names_are_spelled_as_in_etcd_on_both_ports() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    let http_addr = free_addr();
    member.variables.push(("KVORUM_HTTP_ADDR", http_addr.clone()));
    member.start(&member.entries(), "new");
    member.wait_for_log("ready to serve client requests").await;

    for addr in [&member.client_addr, &http_addr] {
        assert_header(addr, "POST /v3/lease/grant", "", r#"{"TTL":60}"#, "Content-Type").await;
        assert_header(addr, "POST /v3/kv/put", "", "{}", "Content-Length").await;
        assert_header(
            addr,
            "POST /v3/watch",
            "",
            r#"{"create_request":{"key":"YQ=="}}"#,
            "Transfer-Encoding",
        )
        .await;
        assert_header(addr, "GET /unknown", "", "", "Content-Length").await;
    }
    assert_header(&http_addr, "GET /v1/status", "Origin: https://example.com\r\n", "", "X-Kvorum-Error")
        .await;
    for name in ["Sec-WebSocket-Accept", "Sec-WebSocket-Protocol"] {
        assert_header(&member.client_addr, "GET /v3/watch", WEBSOCKET, "", name).await;
    }
}
