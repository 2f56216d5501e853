//! Malicious and misbehaving clients. Every test ends with the server still serving others.

use std::io::Write as _;

use futures_util::StreamExt as _;
use kvorum_etcd_proto::etcdserverpb::WatchRequest;
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::v3lockpb::LockRequest;
use kvorum_etcd_proto::v3lockpb::lock_client::LockClient;
use serde_json::json;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::lifecycle::websocket;
use super::*;

fn short_timeouts() -> ServerOptions {
    ServerOptions {
        handshake_timeout: Duration::from_millis(100),
        keep_alive: Some(kvorum_config::KeepAlive {
            interval: Duration::from_millis(100),
            timeout: Duration::from_millis(100),
        }),
        ..ServerOptions::default()
    }
}

#[tokio::test]
async fn garbage_closes_connection() {
    let fixture = Fixture::with(limits(), short_timeouts());
    let tls_hello = b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03".repeat(10);
    let broken_frames = [PREFACE, &[0xff; 200]].concat();
    for garbage in [tls_hello.as_slice(), &broken_frames, b"GET\r\n\r\n", &vec![b'A'; 200_000], &[0; 30]] {
        let mut stream = TcpStream::connect(fixture.addr()).await.unwrap();
        let _ = stream.write_all(garbage).await;
        read_to_end(&mut stream).await;
    }
    fixture.assert_serves().await;
}

#[tokio::test]
async fn silent_connections_are_dropped() {
    let fixture = Fixture::with(limits(), short_timeouts());
    // Nothing at all, a partial preface, partial headers shorter than a preface, and a completed handshake
    // whose client no longer acknowledges pings.
    for start in
        [b"".as_slice(), &PREFACE[..10], b"GET /version", &[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()]
    {
        let mut stream = TcpStream::connect(fixture.addr()).await.unwrap();
        stream.write_all(start).await.unwrap();
        read_to_end(&mut stream).await;
    }
    fixture.assert_serves().await;
}

#[tokio::test]
async fn idle_client_that_acks_pings_stays_connected() {
    let fixture = Fixture::with(limits(), short_timeouts());
    let channel = fixture.channel().await;
    let mut responses =
        WatchClient::new(channel).watch(futures_util::stream::pending()).await.unwrap().into_inner();
    timeout(Duration::from_secs(1), responses.message()).await.expect_err("the stream stays open");
}

#[tokio::test]
async fn header_size_is_limited() {
    let fixture = Fixture::new();
    for (bytes, status) in [(60_000, 200), (66_000, 431), (100_000, 431)] {
        let long = format!("X: {}\r\n", "a".repeat(bytes));
        assert_eq!(fixture.call_with("GET", "/version", &long, "").await.status, status, "{bytes} bytes");
    }
    fixture.assert_serves().await;
}

#[tokio::test]
async fn oversized_requests_are_rejected() {
    let fixture = Fixture::new();
    let max = 256 << 10;
    let mut locks = LockClient::new(fixture.channel().await);
    let fits = LockRequest { name: vec![b'a'; max - 100].into(), lease: 0 };
    assert_eq!(locks.lock(fits).await.unwrap().into_inner().key.len(), max - 100);
    let rejection = locks.lock(LockRequest { name: vec![b'a'; max + 1].into(), lease: 0 }).await.unwrap_err();
    assert_eq!(rejection.code(), Code::ResourceExhausted, "{rejection}");

    let body = format!(r#"{{"name":"{}"}}"#, "A".repeat(2 * max));
    let rejection = fixture.call("POST", "/v3/lock/lock", &body).await;
    assert_eq!(
        (rejection.status, &rejection.json()["message"]),
        (400, &json!("etcdserver: request is too large"))
    );
    fixture.assert_serves().await;
}

#[tokio::test]
async fn inflight_limit_applies_to_unary_requests_only() {
    let fixture = Fixture::with(
        EtcdOptions {
            admission: super::admission(1, &kvorum_core::memory_budget::MemoryBudget::new(8 << 20)),
            ..limits()
        },
        ServerOptions::default(),
    );
    let channel = fixture.channel().await;
    let mut responses =
        WatchClient::new(channel.clone()).watch(futures_util::stream::pending()).await.unwrap();
    let mut locks = LockClient::new(channel.clone());
    let hanging =
        tokio::spawn(async move { locks.lock(LockRequest { name: "hang".into(), lease: 0 }).await });
    while fixture.api.metrics().inflight() == 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let rejection = LockClient::new(channel).lock(LockRequest::default()).await.unwrap_err();
    assert_eq!(
        (rejection.code(), rejection.message()),
        (Code::ResourceExhausted, "etcdserver: too many requests")
    );
    let rejection = fixture.call("POST", "/v3/lock/lock", "{}").await;
    assert_eq!((rejection.status, &rejection.json()["code"]), (429, &json!(8)));
    timeout(Duration::from_millis(50), responses.get_mut().message())
        .await
        .expect_err("the stream stays open");

    hanging.abort();
    while fixture.api.metrics().inflight() > 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    fixture.assert_serves().await;
}

#[tokio::test]
async fn memory_budget_applies_to_grpc_and_json() {
    let inflight = MemoryBudget::new(200 << 10);
    let with_timeout = |seconds| {
        let (admission, body_timeout) = (super::admission(64, &inflight), Duration::from_secs(seconds));
        Fixture::with(EtcdOptions { admission, body_timeout, ..limits() }, ServerOptions::default())
    };
    // The stalled body must outlast the requests that wait for its memory.
    let (patient, fixture) = (with_timeout(3_600), with_timeout(2));
    let mut channel = patient.channel().await;
    let partial = Bytes::from([&[0, 0, 2, 0x80, 0][..], &vec![0; 150 << 10]].concat());
    let partial = futures_util::stream::iter([Ok::<_, std::io::Error>(hyper::body::Frame::data(partial))]);
    let never_ends = http_body_util::StreamBody::new(partial.chain(futures_util::stream::pending()));
    let request = Request::post(format!("http://{}/v3lockpb.Lock/Lock", patient.addr()))
        .header("content-type", "application/grpc")
        .body(Body::new(never_ends))
        .unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let stalled = tokio::spawn(channel.call(request));
    while inflight.reserved() < 140 << 10 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let name = || LockRequest { name: vec![b'a'; 100 << 10].into(), lease: 0 };
    let mut locks = LockClient::new(fixture.channel().await);
    let rejection = locks.lock(name()).await.unwrap_err();
    assert_eq!(
        (rejection.code(), rejection.message()),
        (Code::ResourceExhausted, "etcdserver: too many requests")
    );
    let document = format!(r#"{{"name":"{}"}}"#, "A".repeat(100 << 10));
    let rejection = fixture.call("POST", "/v3/lock/lock", &document).await;
    assert_eq!(
        (rejection.status, &rejection.json()["message"]),
        (429, &json!("etcdserver: too many requests"))
    );
    // Empty operations are small on the wire, and large in memory. Thousands would not fit on an idle node either.
    for (operations, status) in [(500, 429), (2_000, 413)] {
        let document = format!(r#"{{"success":[{}]}}"#, vec!["{}"; operations].join(","));
        assert_eq!(fixture.call("POST", "/v3/kv/txn", &document).await.status, status);
    }
    fixture.assert_serves().await;

    stalled.abort();
    while inflight.reserved() > 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(locks.lock(name()).await.unwrap().into_inner().key.len(), 100 << 10);
}

#[tokio::test]
async fn stalled_body_times_out_and_releases_permit() {
    let fixture = Fixture::with(
        EtcdOptions { body_timeout: Duration::from_millis(100), ..limits() },
        ServerOptions::default(),
    );
    let mut channel = fixture.channel().await;
    let never = http_body_util::StreamBody::new(futures_util::stream::pending::<
        Result<hyper::body::Frame<Bytes>, std::io::Error>,
    >());
    let request = Request::post(format!("http://{}/v3lockpb.Lock/Lock", fixture.addr()))
        .header("content-type", "application/grpc")
        .body(Body::new(never))
        .unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let response = timeout(TIMEOUT, channel.call(request)).await.unwrap().unwrap();
    let status = tonic::Status::from_header_map(response.headers()).unwrap();
    assert_eq!(status.code(), Code::DeadlineExceeded);
    assert_eq!(fixture.api.metrics().inflight(), 0);
    fixture.assert_serves().await;
}

#[tokio::test]
async fn json_request_holds_permit_while_body_stalls() {
    let fixture =
        Fixture::with(EtcdOptions { body_timeout: 2 * TIMEOUT, ..limits() }, ServerOptions::default());
    let in_flight = async |requests| {
        while fixture.api.metrics().inflight() != requests {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let mut stream = TcpStream::connect(fixture.addr()).await.unwrap();
    stream.write_all(b"POST /v3/lock/lock HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n{").await.unwrap();
    timeout(TIMEOUT, in_flight(1)).await.unwrap();
    drop(stream);
    timeout(TIMEOUT, in_flight(0)).await.unwrap();
}

#[tokio::test]
async fn connections_are_limited() {
    let connections = Connections::new(FdBudget { state: 0, log: 0, clients: 2, spare: 1 });
    let fixture = Fixture::with(limits(), ServerOptions { connections, ..ServerOptions::default() });
    let mut kept = Vec::new();
    for _ in 0..2 {
        let addr = fixture.addr();
        let streaming = tokio::task::spawn_blocking(move || websocket(addr, "/v3/watch", None).unwrap());
        kept.push(streaming.await.unwrap());
    }
    let exchange = async |request: &[u8]| {
        let mut stream = TcpStream::connect(fixture.addr()).await.unwrap();
        let _ = stream.write_all(request).await;
        String::from_utf8_lossy(&read_to_end(&mut stream).await).into_owned()
    };

    // The server closes each of these connections after its response.
    let rejected = exchange(b"GET /other HTTP/1.1\r\nHost: h\r\n\r\n").await;
    assert!(rejected.starts_with("HTTP/1.1 503") && rejected.contains(CONNECTION_LIMIT), "{rejected}");
    let probed = exchange(b"GET /livez HTTP/1.1\r\nHost: h\r\n\r\n").await;
    assert!(probed.starts_with("HTTP/1.1 200"), "{probed}");
    let goaway = format!("\0\0\x50\x07\0\0\0\0\0\0\0\0\0\0\0\0\x07{CONNECTION_LIMIT}");
    assert_eq!(exchange(PREFACE).await, goaway, "without settings, a client counts the connection as failed");

    // The slots are free once the server has seen the other connections close.
    drop(kept);
    let request = b"GET /other HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    let served = async { while !exchange(request).await.starts_with("HTTP/1.1 404") {} };
    timeout(TIMEOUT, served).await.unwrap();
}

#[tokio::test]
async fn scrape_at_connection_limit_is_served_once_with_the_credentials_that_its_port_accepts() {
    let request = "GET /metrics HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer token\r\n\r\n";
    for only_probes in [false, true] {
        let fixture = Fixture::with(limits(), ServerOptions { only_probes, ..at_connection_limit() });
        let mut stream = TcpStream::connect(fixture.addr()).await.unwrap();
        stream.write_all(request.repeat(2).as_bytes()).await.unwrap();
        let response = HttpResponse::parse(&read_to_end(&mut stream).await);

        assert_eq!(response.status, 200, "{}", response.body);
        assert!(response.headers.contains("connection: close"), "{}", response.headers);
        assert!(!response.body.contains("HTTP/1.1 "), "the second request has no response");
        assert_eq!(response.body.contains("only_with_token"), !only_probes);
    }
}

#[tokio::test]
async fn stalled_scrapes_at_connection_limit_give_way_to_probes() {
    let fixture = Fixture::with(limits(), at_connection_limit());
    let mut stalled = Vec::new();
    for _ in 0..12 {
        let mut stream = TcpStream::connect(fixture.addr()).await.unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: h\r\n").await.unwrap();
        stalled.push(stream);
    }
    assert_eq!(fixture.call("GET", "/livez", "").await.status, 200);
    assert_eq!(fixture.call("GET", "/metrics", "").await.status, 200);
}

#[tokio::test]
async fn ping_flood_gets_backpressure() {
    let fixture = Fixture::new();
    let addr = fixture.addr();
    let flood = tokio::task::spawn_blocking(move || {
        let mut socket = websocket(addr, "/v3/watch", None).unwrap();
        let stream = socket.get_mut();
        stream.set_write_timeout(Some(Duration::from_secs(1))).unwrap();
        // The largest ping, masked with zeros.
        let ping = [&[0x89, 0xfd, 0, 0, 0, 0][..], &[b'x'; 0x7d]].concat();
        let pings = ping.repeat(8_000);
        // Far more than the kernel's socket buffers hold.
        (0..128).any(|_| stream.write_all(&pings).is_err())
    });
    assert!(flood.await.unwrap(), "the server buffered a pong for every ping");
    fixture.assert_serves().await;
}

#[tokio::test]
async fn incomplete_websocket_messages_count_against_the_budget() {
    const SENT_BYTES: usize = 450_000;
    let fixture = Fixture::new();
    let addr = fixture.addr();
    let budget = Arc::clone(fixture.api.interceptor.admission().streamed.total());
    let client = tokio::task::spawn_blocking(move || {
        // A text frame, masked with zeros, of which the end is missing.
        let header = [&[0x81, 0xff][..], &500_000_u64.to_be_bytes(), &[0; 4]].concat();
        let mut held = Vec::new();
        let started = std::time::Instant::now();
        loop {
            let mut socket = websocket(addr, "/v3/watch", None).unwrap();
            let _ = socket.get_mut().write_all(&[header.clone(), vec![b' '; SENT_BYTES]].concat());

            // Either nearly all of it is charged, or the connection is closed.
            socket.get_mut().set_read_timeout(Some(Duration::from_millis(10))).unwrap();
            while budget.reserved() < (held.len() + 1) * (SENT_BYTES - 4_096) {
                assert!(started.elapsed() < TIMEOUT, "the message is not counted");
                if let Ok(tokio_tungstenite::tungstenite::Message::Close(frame)) = socket.read() {
                    return frame.map(|frame| u16::from(frame.code));
                }
            }
            held.push(socket);
        }
    });
    assert_eq!(client.await.unwrap(), Some(1013));
    fixture.assert_serves().await;
}

#[tokio::test]
async fn cross_origin_requests_are_rejected() {
    let fixture = Fixture::new();
    let body = r#"{"name":"YQ=="}"#;
    for headers in [
        "Origin: http://evil.example\r\n",
        "Sec-Fetch-Site: cross-site\r\nContent-Type: text/plain\r\n",
        "Origin: http://evil.example\r\nContent-Type: application/grpc-web+proto\r\n",
        "Origin: http://evil.example\r\nContent-Type: application/grpc\r\n",
    ] {
        let response = fixture.call_with("POST", "/v3/lock/lock", headers, body).await;
        assert_eq!(response.status, 403, "{headers}");
        assert!(response.body.contains("allowed_origins"), "{}", response.body);
    }
    fixture.assert_serves().await;
}

fn with_max_streams(max_streams: usize) -> Fixture {
    let (max_streams, memory) = (Limits { max_streams, ..Limits::default() }, MemoryBudget::new(8 << 20));
    let admission = AdmissionController::open(1, &max_streams, &memory, None).unwrap();
    Fixture::with(EtcdOptions { admission, ..limits() }, ServerOptions::default())
}

#[tokio::test]
async fn health_check_is_served_when_its_caller_has_no_streams_left() {
    let fixture = with_max_streams(1);
    let mut health = HealthClient::new(fixture.channel().await);
    let _stream = WatchClient::new(fixture.channel().await).watch(stream::pending()).await.unwrap();
    let rejected = health.watch(HealthCheckRequest::default()).await.unwrap_err();
    assert_eq!(rejected.code(), Code::ResourceExhausted);
    health.check(HealthCheckRequest::default()).await.unwrap();
}

#[tokio::test]
async fn too_many_unread_streams_close_only_their_own_connection() {
    // This allows one backlogged stream.
    let fixture = with_max_streams(16);
    let (requests, received) = tokio::sync::mpsc::channel(1);
    let mut reader = WatchClient::new(fixture.channel().await);
    let _idle =
        (reader.watch(stream::pending()).await.unwrap(), reader.watch(stream::pending()).await.unwrap());
    let mut responses =
        reader.watch(tokio_stream::wrappers::ReceiverStream::new(received)).await.unwrap().into_inner();

    let endpoint = Endpoint::from_shared(format!("http://{}", fixture.addr())).unwrap();
    let mut stalled = WatchClient::new(endpoint.initial_stream_window_size(1).connect().await.unwrap());
    let mut idle = stalled.watch(stream::pending()).await.unwrap().into_inner();
    let flood = || stream::repeat(WatchRequest::default());
    let _unread = (
        stalled.watch(flood()).await.unwrap(),
        stalled.watch(flood()).await.unwrap(),
        stalled.watch(flood()).await.unwrap(),
    );
    timeout(2 * crate::admission::slow_client::STALL_TIMEOUT + TIMEOUT, idle.message())
        .await
        .unwrap()
        .expect_err("the connection is closed");

    requests.send(WatchRequest::default()).await.unwrap();
    assert!(responses.message().await.unwrap().unwrap().created);
}
