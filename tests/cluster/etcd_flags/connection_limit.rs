//! Tests that a member at its connection limit serves its metrics on every port.

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::Member;
use crate::support::eventually;
use crate::support::http::Http;
use crate::support::node::free_addr;

/// Opens watches until the node at `addr` rejects one, and adds their connections to `watches`.
async fn fill_slots(addr: &str, headers: &[(&str, &str)], watches: &mut Vec<TcpStream>) {
    let lines: Vec<_> = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let request = format!("GET /v1/watch?prefix=k HTTP/1.1\r\nHost: {addr}\r\n{}\r\n", lines.concat());
    loop {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        if status.ends_with(b"503") {
            return;
        }
        assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 200");
        watches.push(stream);
    }
}

/// Scrapes each port of a member whose client slots are all taken by watches of the scraper's own user.
async fn assert_scrapes_get_in(uses_auth: bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    let http_addr = free_addr();
    let metrics_addr = free_addr();
    member.open_files = Some(256);
    member.variables = vec![("KVORUM_HTTP_ADDR", http_addr.clone()), ("KVORUM_HTTP_WORKERS", "1".to_owned())];
    member.start_with(&member.entries(), "new", &[&format!("--listen-metrics-urls=http://{metrics_addr}")]);
    member.wait_until_passes("/readyz").await;

    let mut bearer = None;
    if uses_auth {
        member.enable_auth().await;
        let login = json!({ "name": "root", "password": "pw" });
        let session = member.post("/v3/auth/authenticate", &login).await.unwrap();
        bearer = Some(format!("Bearer {}", session["token"].as_str().unwrap()));
    }
    let headers: Vec<_> = bearer.iter().map(|bearer| ("authorization", bearer.as_str())).collect();

    // With authentication, only users see the addresses of members.
    let peer_addr = member.peer_url.trim_start_matches("http://");
    let mut watches = Vec::new();
    for (addr, path, expected) in [
        (&http_addr, "/metrics", peer_addr),
        (&http_addr, "/metrics/prometheus", "kvorum_connections_rejected_total"),
        (&member.client_addr, "/metrics", "etcd_server_has_leader"),
        (&metrics_addr, "/metrics", "etcd_server_has_leader"),
    ] {
        // A scrape may take the slot of an idle connection. The next attempt fills that with a watch.
        let text = eventually("a scrape finds no client slot", async || {
            fill_slots(&http_addr, &headers, &mut watches).await;
            let response = Http::new().send("GET", addr, path, &headers, "").await;
            let response = response.map_err(|error| error.to_string())?.ok();
            let is_closed = response.headers.get("connection").is_some_and(|value| value == "close");
            if is_closed { Ok(response.text()) } else { Err("the connection stays open".to_owned()) }
        })
        .await;
        assert!(text.contains(expected), "{addr}{path}: {text}");
    }

    let anonymous = Http::new().get(&http_addr, "/metrics").await.ok();
    assert_eq!(anonymous.text().contains(peer_addr), !uses_auth);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limit_admits_scrapes_on_every_port() {
    assert_scrapes_get_in(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limit_admits_scrapes_with_credentials() {
    assert_scrapes_get_in(true).await;
}
