//! Tests for services, probes and server shutdown.

use futures_util::{StreamExt as _, stream};
use http_body_util::Full;
use kvorum_config::ConsoleMode;
use kvorum_core::command::AlarmKind;
use kvorum_core::memory_budget::MemoryBudget;
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::v3lockpb::lock_client::LockClient;
use kvorum_etcd_proto::v3lockpb::{LockRequest, UnlockRequest};
use serde_json::json;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};
use tungstenite::client::IntoClientRequest as _;

use super::*;
use crate::network::{HttpOptions, etcd_gateway, start_peer};

fn lock(name: &'static str) -> LockRequest {
    LockRequest { name: name.into(), lease: 0 }
}

async fn until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, wait).await.expect("the condition holds in time");
}

#[tokio::test]
async fn grpc_and_json_share_a_port() {
    let fixture = Fixture::new();
    let mut locks = LockClient::new(fixture.channel().await);
    assert_eq!(locks.lock(lock("a")).await.unwrap().into_inner().key, "a");
    assert_eq!(locks.lock(lock("who")).await.unwrap().into_inner().key, "127.0.0.1");
    let rejection = locks.unlock(UnlockRequest::default()).await.unwrap_err();
    assert_eq!(
        (rejection.code(), rejection.message()),
        (Code::InvalidArgument, "etcdserver: key is not provided")
    );

    fixture.assert_serves().await;
    let who = fixture.call("POST", "/v3/lock/lock", r#"{"name":"d2hv"}"#).await;
    assert_eq!(who.json(), json!({"key": "MTI3LjAuMC4x"}), "JSON requests carry the client address too");
    let rejection = fixture.call("POST", "/v3/lock/unlock", "").await;
    assert_eq!((rejection.status, &rejection.json()["code"]), (400, &json!(3)));
    let version_2 = fixture.call("GET", "/v2/keys/a", "").await;
    assert_eq!((version_2.status, version_2.body.as_str()), (404, "404 page not found\n"));
    let unknown = fixture.call("GET", "/v3/keys", "").await;
    assert_eq!(
        (unknown.status, unknown.body.as_str()),
        (404, r#"{"error":"Not Found","message":"Not Found","code":5}"#)
    );
}

#[tokio::test]
async fn json_is_served_over_http_2_as_well() {
    let fixture = Fixture::new();
    let mut channel = fixture.channel().await;
    let uri = format!("http://{}/v3/lock/lock", fixture.addr());
    let body = Body::new(Full::new(Bytes::from_static(br#"{"name":"YQ=="}"#)));
    let request = Request::post(uri).body(body).unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let response = channel.call(request).await.unwrap();
    assert_eq!(response.version(), hyper::Version::HTTP_2);
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), r#"{"key":"YQ=="}"#);
}

#[tokio::test]
async fn probes_report_health_and_version() {
    let fixture = Fixture::new();
    let version = fixture.call("GET", "/version", "").await;
    assert_eq!(version.body, r#"{"etcdserver":"3.7.0","etcdcluster":"3.7.0","storage":"3.7.0"}"#);
    assert!(version.headers.contains("content-type: application/json"), "{}", version.headers);
    let health = fixture.call("GET", "/health", "").await;
    assert_eq!((health.status, health.body.as_str()), (200, r#"{"health":"true","reason":""}"#));
    assert_eq!(fixture.call("HEAD", "/health", "").await.body, "");
    for path in ["/health", "/readyz", "/livez/serializable_read"] {
        let rejection = fixture.call("POST", path, "").await;
        assert!(
            rejection.status == 405 && rejection.headers.contains("allow: get, head"),
            "{}",
            rejection.headers
        );
    }
}

#[tokio::test]
async fn metrics_use_etcd_names() {
    let fixture = Fixture::new();
    let lock = fixture.call("POST", "/v3/lock/lock", r#"{"name":"YQ=="}"#).await;
    assert_eq!(lock.status, 200, "{}", lock.body);
    assert_eq!(fixture.probe("/health").await.0, 200);
    let accept = "Accept: application/openmetrics-text;version=1.0.0,text/plain;q=0.5\r\n";
    let classic = fixture.call_with("GET", "/metrics", accept, "").await;
    assert!(classic.headers.contains("content-type: text/plain; version=0.0.4"), "{}", classic.headers);
    for line in [
        "# TYPE etcd_server_has_leader gauge",
        "etcd_server_has_leader 1",
        "# TYPE grpc_server_started_total counter",
        r#"grpc_server_started_total{grpc_method="Lock",grpc_service="v3lockpb.Lock",grpc_type="unary"} 1"#,
        r#"etcd_server_client_requests_total{client_api_version="unknown",type="unary"} 1"#,
        "# TYPE etcd_server_health_success counter",
        "etcd_server_health_success 1",
        "etcd_server_health_failures 0",
        "# TYPE process_resident_memory_bytes gauge",
    ] {
        assert!(classic.body.lines().any(|written| written == line), "{line}\n{}", classic.body);
    }
    assert!(!classic.body.contains("grpc_server_handling_seconds"), "latency histograms are opt-in");
    assert_eq!(fixture.call("POST", "/metrics", "").await.status, 405);
}

impl Fixture {
    /// Returns the status and body of a probe's response.
    async fn probe(&self, path: &str) -> (u16, String) {
        let response = self.call("GET", path, "").await;
        (response.status, response.body)
    }
}

fn ok() -> (u16, String) {
    (200, "ok\n".to_owned())
}

#[tokio::test]
async fn readyz_reports_each_check() {
    let fixture = Fixture::new();
    assert_eq!(fixture.probe("/readyz").await, ok());
    let expected =
        "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
    assert_eq!(fixture.probe("/readyz?verbose").await, (200, expected.to_owned()));
    assert_eq!(fixture.probe("/livez?verbose").await, (200, "[+]serializable_read ok\nok\n".to_owned()));
    assert_eq!(fixture.probe("/readyz/unknown").await.0, 404);
    assert_eq!(fixture.probe("/livez/linearizable_read").await.0, 404);
    assert_eq!(fixture.probe("/readyzz").await.0, 404);

    fixture.node.has_leader.store(false, Ordering::Relaxed);
    fixture.node.is_learner.store(true, Ordering::Relaxed);
    *fixture.node.alarms.lock() = vec![Alarm { kind: AlarmKind::Corrupt, member: 7 }];
    let expected = "[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n\
                [-]linearizable_read failed: no leader\n[-]non_learner failed: not supported for learner\n";
    assert_eq!(fixture.probe("/readyz").await, (503, expected.to_owned()));
    let excluding = "/readyz?exclude=data_corruption&exclude=non_learner&exclude=of_another_version";
    let expected = "[+]serializable_read ok\n[-]linearizable_read failed: no leader\n";
    assert_eq!(fixture.probe(excluding).await, (503, expected.to_owned()));
    assert_eq!(fixture.probe(&format!("{excluding}&exclude=linearizable_read")).await, ok());
    assert_eq!(fixture.probe("/readyz/serializable_read").await, ok());
    assert_eq!(fixture.probe("/readyz/non_learner").await.0, 503);
}

#[tokio::test]
async fn leaderless_node_is_live() {
    let fixture = Fixture::new();
    fixture.node.has_leader.store(false, Ordering::Relaxed);
    let unhealthy = (503, r#"{"health":"false","reason":"RAFT NO LEADER"}"#.to_owned());
    assert_eq!(fixture.probe("/health").await, unhealthy);
    let healthy = (200, r#"{"health":"true","reason":""}"#.to_owned());
    for alive in ["/health?serializable=true", "/health?exclude=NOSPACE&serializable=true"] {
        assert_eq!(fixture.probe(alive).await, healthy, "{alive}");
    }
    assert_eq!(fixture.probe("/livez").await, ok());

    fixture.node.is_readable.store(false, Ordering::Relaxed);
    let unreadable = (503, r#"{"health":"false","reason":"RANGE ERROR:broken"}"#.to_owned());
    assert_eq!(fixture.probe("/health?serializable=true").await, unreadable);
    assert_eq!(fixture.probe("/livez").await, (503, "[-]serializable_read failed: broken\n".to_owned()));
}

#[tokio::test]
async fn active_alarms_fail_health_unless_excluded() {
    let fixture = Fixture::new();
    *fixture.node.alarms.lock() = vec![Alarm { kind: AlarmKind::NoSpace, member: 7 }];
    let unhealthy = (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#.to_owned());
    assert_eq!(fixture.probe("/health").await, unhealthy);
    assert_eq!(fixture.probe("/health?serializable=true").await, unhealthy);
    assert_eq!(fixture.probe("/health?exclude=CORRUPT").await, unhealthy);
    assert_eq!(fixture.probe("/health?exclude=NOSPACE").await.0, 200);
    // A node that is out of space is still ready for other requests.
    assert_eq!(fixture.probe("/readyz").await, ok());
    assert_eq!(fixture.probe("/livez").await, ok());
}

#[tokio::test]
async fn grpc_health_reports_liveness_or_readiness_of_a_named_service() {
    let fixture = Fixture::new();
    let mut health = HealthClient::new(fixture.channel().await);
    let request = |service: &str| HealthCheckRequest { service: service.to_owned() };
    let status =
        |response: tonic::Response<tonic_health::pb::HealthCheckResponse>| response.into_inner().status();
    for service in ["", "etcdserverpb.KV", "v3electionpb.Election"] {
        assert_eq!(
            status(health.check(request(service)).await.unwrap()),
            ServingStatus::Serving,
            "{service}"
        );
    }
    assert_eq!(health.check(request("etcdserverpb")).await.unwrap_err().code(), Code::NotFound);

    let mut changes = health.watch(request("etcdserverpb.KV")).await.unwrap().into_inner();
    assert_eq!(changes.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    fixture.node.has_leader.store(false, Ordering::Relaxed);
    assert_eq!(status(health.check(request("")).await.unwrap()), ServingStatus::Serving);
    fixture.node.is_readable.store(false, Ordering::Relaxed);
    assert_eq!(status(health.check(request("")).await.unwrap()), ServingStatus::NotServing);
    let next = timeout(TIMEOUT, changes.message()).await.unwrap();
    assert_eq!(next.unwrap().unwrap().status(), ServingStatus::NotServing);
    let too_large = health.watch(request(&"x".repeat(5_000))).await.unwrap_err();
    assert_eq!(too_large.code(), Code::OutOfRange, "its stream would keep the buffer");
    let mut unknown = health.watch(request("unknown")).await.unwrap().into_inner();
    assert_eq!(unknown.message().await.unwrap().unwrap().status(), ServingStatus::ServiceUnknown);
}

#[tokio::test]
async fn reflection_lists_services_and_descriptors() {
    let fixture = Fixture::new();
    let mut reflection = ServerReflectionClient::new(fixture.channel().await);
    let wrap = |request| ServerReflectionRequest { host: String::new(), message_request: Some(request) };
    let requests = stream::iter([
        wrap(MessageRequest::ListServices(String::new())),
        wrap(MessageRequest::FileContainingSymbol("etcdserverpb.KV".to_owned())),
        wrap(MessageRequest::FileByFilename("kv.proto".to_owned())),
    ]);
    let responses: Vec<ServerReflectionResponse> = reflection
        .server_reflection_info(requests)
        .await
        .unwrap()
        .into_inner()
        .map(|response| response.unwrap())
        .collect()
        .await;
    let Some(MessageResponse::ListServicesResponse(services)) = &responses[0].message_response else {
        panic!()
    };
    let names: Vec<_> = services.service.iter().map(|service| service.name.as_str()).collect();
    for name in [
        "etcdserverpb.KV",
        "etcdserverpb.Watch",
        "etcdserverpb.Lease",
        "etcdserverpb.Cluster",
        "etcdserverpb.Maintenance",
        "etcdserverpb.Auth",
        "v3lockpb.Lock",
        "v3electionpb.Election",
        "grpc.health.v1.Health",
    ] {
        assert!(names.contains(&name), "{name} is missing from {names:?}");
    }
    for (response, text) in
        [(&responses[1], "rpc.proto"), (&responses[1], "/v3/kv/range"), (&responses[2], "KeyValue")]
    {
        let Some(MessageResponse::FileDescriptorResponse(files)) = &response.message_response else {
            panic!()
        };
        let found = files.file_descriptor_proto[0].windows(text.len()).any(|part| part == text.as_bytes());
        assert!(found, "{text}");
    }
}

#[tokio::test]
async fn json_stream_is_bidirectional_on_one_connection() {
    let fixture = Fixture::new();
    let mut stream = TcpStream::connect(fixture.addr()).await.unwrap();
    let head = "POST /v3/watch HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut received = String::new();
    for number in 0..3 {
        stream.write_all(b"15\r\n{\"create_request\":{}}\r\n").await.unwrap();
        let line = if number == 0 {
            r#"{"result":{"created":true}}"#.to_owned()
        } else {
            format!(r#"{{"result":{{"watch_id":"{number}","created":true}}}}"#)
        };
        while !received.contains(&line) {
            let mut part = [0; 1024];
            let length = timeout(TIMEOUT, stream.read(&mut part)).await.unwrap().unwrap();
            assert_ne!(length, 0, "the stream ended after {received:?}");
            received.push_str(std::str::from_utf8(&part[..length]).unwrap());
        }
    }
}

/// Opens a WebSocket, optionally as a page from `origin`.
pub(super) fn websocket(
    addr: SocketAddr,
    path: &str,
    origin: Option<&str>,
) -> Result<tungstenite::WebSocket<std::net::TcpStream>, String> {
    let stream = std::net::TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut request = format!("ws://{addr}{path}").into_client_request().unwrap();
    request.headers_mut().extend(origin.map(|origin| (hyper::header::ORIGIN, origin.parse().unwrap())));
    tungstenite::client(request, stream).map(|(socket, _)| socket).map_err(|error| error.to_string())
}

#[tokio::test]
async fn json_stream_works_over_websocket() {
    let fixture = Fixture::new();
    let addr = fixture.addr();
    let client = tokio::task::spawn_blocking(move || {
        let mut socket = websocket(addr, "/v3/watch", None).unwrap();
        // Send several requests in one write. The server replaces its buffers after a large one.
        for padding in [10_000, 0, 10_000] {
            socket.write(format!(r#"{{"create_request":{}{{}}}}"#, " ".repeat(padding)).into()).unwrap();
        }
        socket.flush().unwrap();
        for number in 0..3 {
            let response: Value = serde_json::from_str(socket.read().unwrap().to_text().unwrap()).unwrap();
            let expected = (number > 0).then(|| number.to_string());
            assert_eq!(response["result"]["watch_id"].as_str(), expected.as_deref(), "{response}");
        }
        websocket(addr, "/v3/kv/range", None).expect_err("not a streaming method");
        websocket(addr, "/v3/watch", Some("http://elsewhere.example"))
            .expect_err("the origin is not allowed");
        // A WebSocket that the client closes.
        let mut other = websocket(addr, "/v3/watch", Some(&format!("http://{addr}"))).unwrap();
        other.close(None).unwrap();
        while other.read().is_ok() {}
        socket
    });
    let mut socket = client.await.unwrap();
    let ending = tokio::task::spawn_blocking(move || {
        let last = socket.read().unwrap();
        assert!(last.to_text().unwrap().contains("etcdserver: server stopped"), "{last}");
        assert!(socket.read().unwrap().is_close());
    });
    timeout(TIMEOUT, fixture.server.stop(true)).await.unwrap().unwrap();
    ending.await.unwrap();
}

#[tokio::test]
async fn http_server_serves_json_gateway() {
    let fixture = Fixture::new();
    let options = HttpOptions {
        workers: 1,
        metrics: Arc::default(),
        connections: Connections::new(FdBudget::current()),
        origins: Arc::default(),
        console: ConsoleMode::default(),
        acceptor: Arc::default(),
        request_timeout: TIMEOUT,
        shutdown_timeout: TIMEOUT,
    };
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let http = start_peer(listener, &options, etcd_gateway::routes(fixture.api.json_handler())).unwrap();

    let mut simple = TcpStream::connect(http.addr()).await.unwrap();
    let body = r#"{"name":"d2hv"}"#;
    let length = body.len();
    let request = format!(
        "POST /v3/lock/lock HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    simple.write_all(request.as_bytes()).await.unwrap();
    let response = HttpResponse::parse(&read_to_end(&mut simple).await);
    assert_eq!((response.status, response.json()), (200, json!({"key": "MTI3LjAuMC4x"})));

    let mut watch = TcpStream::connect(http.addr()).await.unwrap();
    let request = "POST /v3/watch HTTP/1.1\r\nHost: h\r\nContent-Length: 21\r\n\r\n{\"create_request\":{}}";
    watch.write_all(request.as_bytes()).await.unwrap();
    let mut received = String::new();
    while !received.contains(r#"{"result":{"created":true}}"#) {
        let mut part = [0; 1024];
        let length = timeout(TIMEOUT, watch.read(&mut part)).await.unwrap().unwrap();
        assert_ne!(length, 0, "the stream ended after {received:?}");
        received.push_str(std::str::from_utf8(&part[..length]).unwrap());
    }
    // Both servers share the interceptor, so closing it ends the streams of both.
    fixture.api.close();
    while !received.ends_with("0\r\n\r\n") {
        let mut part = [0; 1024];
        let length = timeout(TIMEOUT, watch.read(&mut part)).await.unwrap().unwrap();
        assert_ne!(length, 0, "the stream was cut off after {received:?}");
        received.push_str(std::str::from_utf8(&part[..length]).unwrap());
    }
    assert!(received.contains("etcdserver: server stopped"), "{received}");
    assert_eq!(fixture.api.metrics().counts().len(), 2);
    http.stop(true).await.unwrap();
}

#[tokio::test]
async fn graceful_stop_completes_requests_and_ends_streams() {
    // A stop that waited for the streams would outlast the test's timeout.
    let options = ServerOptions { shutdown_timeout: 4 * TIMEOUT, ..ServerOptions::default() };
    let fixture = Fixture::with(limits(), options);
    let channel = fixture.channel().await;
    let mut watches = WatchClient::new(channel.clone());
    let mut responses = watches.watch(stream::pending()).await.unwrap().into_inner();
    let mut json = TcpStream::connect(fixture.addr()).await.unwrap();
    json.write_all(b"POST /v3/watch HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\n{}").await.unwrap();
    timeout(TIMEOUT, json.read_u8()).await.expect("the response begins").unwrap();
    let json = tokio::spawn(async move { String::from_utf8(read_to_end(&mut json).await).unwrap() });
    let streams = fixture.api.metrics().inflight();
    let mut locks = LockClient::new(channel);
    let slow = tokio::spawn(async move { locks.lock(lock("slow")).await });
    until(|| fixture.api.metrics().inflight() > streams || slow.is_finished()).await;

    timeout(TIMEOUT, fixture.server.stop(true)).await.unwrap().unwrap();
    assert_eq!(slow.await.unwrap().unwrap().into_inner().key, "slow");
    let end = responses.message().await.unwrap_err();
    assert_eq!((end.code(), end.message()), (Code::Unavailable, "etcdserver: server stopped"));
    let json = json.await.unwrap();
    assert!(json.contains(r#""message":"etcdserver: server stopped""#), "{json}");
}

#[tokio::test]
async fn hanging_request_is_aborted_at_shutdown_deadline() {
    let options = ServerOptions { shutdown_timeout: Duration::from_millis(200), ..ServerOptions::default() };
    for graceful in [true, false] {
        let fixture = Fixture::with(limits(), options.clone());
        let mut locks = LockClient::new(fixture.channel().await);
        let hanging = tokio::spawn(async move { locks.lock(lock("hang")).await });
        until(|| fixture.api.metrics().inflight() == 1).await;
        timeout(TIMEOUT, fixture.server.stop(graceful)).await.unwrap().unwrap();
        hanging.await.unwrap().unwrap_err();
    }
}

#[tokio::test]
async fn dropped_server_closes_listener_and_connections() {
    let Fixture { server, .. } = Fixture::new();
    let addr = server.addr().unwrap();
    let mut idle = TcpStream::connect(addr).await.unwrap();
    drop(server);
    assert_eq!(read_to_end(&mut idle).await, b"");
    while TcpStream::connect(addr).await.is_ok() {
        tokio::task::yield_now().await;
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn accepted_connections_have_tcp_keepalive() {
    let fixture = Fixture::new();
    let client = TcpStream::connect(fixture.addr()).await.unwrap();
    let addr = client.local_addr().unwrap();
    until(|| crate::admission::sockets::is_kept_alive(fixture.addr(), addr)).await;
}

#[tokio::test]
async fn client_deadlines_are_enforced_and_outcomes_counted() {
    let fixture = Fixture::new();
    let late =
        fixture.call_with("POST", "/v3/lock/lock", "Grpc-Timeout: 50m\r\n", r#"{"name":"aGFuZw=="}"#).await;
    assert_eq!((late.status, &late.json()["message"]), (504, &json!("context deadline exceeded")));
    fixture.assert_serves().await;
    fixture.call("POST", "/v3/lock/unlock", "{}").await;
    let mut locks = LockClient::new(fixture.channel().await);
    locks.lock(lock("a")).await.unwrap();
    let cancelled = tokio::spawn(async move { locks.lock(lock("hang")).await });
    until(|| fixture.api.metrics().inflight() == 1).await;
    cancelled.abort();
    until(|| fixture.api.metrics().inflight() == 0).await;
    let counts = fixture.api.metrics().counts();
    let found: Vec<_> = counts.iter().map(|count| (count.method, count.code, count.count)).collect();
    assert_eq!(
        found,
        [
            ("/v3lockpb.Lock/Lock", Code::Ok, 2),
            ("/v3lockpb.Lock/Lock", Code::Cancelled, 1),
            ("/v3lockpb.Lock/Lock", Code::DeadlineExceeded, 1),
            ("/v3lockpb.Lock/Unlock", Code::InvalidArgument, 1),
        ]
    );
}

#[tokio::test]
async fn require_leader_rejects_unary_request_without_leader() {
    let fixture = Fixture::new();
    let mut locks = LockClient::new(fixture.channel().await);
    let mut require_leader = async || {
        let mut request = tonic::Request::new(lock("a"));
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        locks.lock(request).await
    };
    require_leader().await.unwrap();
    fixture.node.has_leader.store(false, Ordering::Relaxed);
    let rejection = require_leader().await.unwrap_err();
    assert_eq!((rejection.code(), rejection.message()), (Code::Unavailable, "etcdserver: no leader"));
    let header = "Grpc-Metadata-Hasleader: true\r\n";
    let rejection = fixture.call_with("POST", "/v3/lock/lock", header, "{}").await;
    assert_eq!((rejection.status, &rejection.json()["message"]), (503, &json!("etcdserver: no leader")));
    // Other requests are passed on, and their services decide whether to wait.
    fixture.assert_serves().await;
}

#[tokio::test]
async fn stream_ends_at_client_deadline() {
    let fixture = Fixture::new();
    let mut request = tonic::Request::new(stream::pending());
    request.metadata_mut().insert("grpc-timeout", "50m".parse().unwrap());
    let mut watches = WatchClient::new(fixture.channel().await);
    let mut responses = watches.watch(request).await.unwrap().into_inner();
    let end = timeout(TIMEOUT, responses.message()).await.unwrap().unwrap_err();
    assert_eq!((end.code(), end.message()), (Code::DeadlineExceeded, "context deadline exceeded"));
    let counts = fixture.api.metrics().counts();
    assert_eq!((counts.len(), counts[0].code), (1, Code::DeadlineExceeded));
}

#[tokio::test]
async fn large_metadata_is_accepted_and_charged() {
    let inflight = MemoryBudget::new(200_000);
    let options = EtcdOptions { admission: super::admission(64, &inflight), ..limits() };
    let fixture = Fixture::with(options, ServerOptions::default());
    let mut locks = LockClient::new(fixture.channel().await);
    let mut with_metadata = async |name, size| {
        let mut request = tonic::Request::new(lock(name));
        request.metadata_mut().insert("baggage", "a".repeat(size).parse().unwrap());
        locks.lock(request).await
    };
    for size in [12_000, 40_000, 100_000] {
        with_metadata("a", size).await.unwrap();
    }
    assert_eq!(inflight.reserved(), 0);
    let _others = inflight.reserve_response(150_000).unwrap();
    assert_eq!(with_metadata("a", 100_000).await.unwrap_err().code(), Code::ResourceExhausted);
}

#[tokio::test]
async fn requests_may_be_compressed() {
    let fixture = Fixture::new();
    let mut channel = fixture.channel().await;
    // `LockRequest { name: "a" }`, gzipped, after its length prefix.
    let gzipped: &[u8] =
        &[1, 0, 0, 0, 23, 31, 139, 8, 0, 0, 0, 0, 0, 2, 3, 227, 98, 76, 4, 0, 75, 60, 120, 209, 3, 0, 0, 0];
    let request = Request::post(format!("http://{}/v3lockpb.Lock/Lock", fixture.addr()))
        .header("content-type", "application/grpc")
        .header("grpc-encoding", "gzip")
        .body(Body::new(Full::new(Bytes::from_static(gzipped))))
        .unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let response = channel.call(request).await.unwrap().into_body().collect().await.unwrap();
    assert_eq!(response.trailers().unwrap()["grpc-status"], "0");
    assert!(response.to_bytes().ends_with(b"a"));
}

#[tokio::test]
async fn invalid_authority_is_tolerated() {
    let fixture = Fixture::new();
    let field = |name: u8, value: &str| [&[name, value.len() as u8], value.as_bytes()].concat();
    for authority in ["#initially=[http://127.0.0.1:2379]", "", "/tmp/etcd.sock", "h"] {
        let head = [
            vec![0x83, 0x86],
            field(0x44, "/v3lockpb.Lock/Lock"),
            field(0x41, authority),
            field(0x5f, "application/grpc"),
        ];
        let head = head.concat();
        // A `SETTINGS` frame, and a request that consists only of headers.
        let frames = [&[0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, head.len() as u8, 1, 5, 0, 0, 0, 1], &*head];
        let mut stream = TcpStream::connect(fixture.addr()).await.unwrap();
        stream.write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &*frames.concat()].concat()).await.unwrap();
        let (kind, stream_id) = loop {
            let mut head = [0; 9];
            timeout(TIMEOUT, stream.read_exact(&mut head)).await.unwrap().unwrap();
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
            if head[8] != 0 {
                break (head[3], head[8]);
            }
        };
        assert_eq!((kind, stream_id), (1, 1), "{authority:?} gets a response");
    }
}

#[tokio::test]
async fn unknown_methods_are_unimplemented_and_counted_together() {
    let fixture = Fixture::new();
    let mut channel = fixture.channel().await;
    for path in ["/etcdserverpb.KV/Get", "/a/b"] {
        let uri = format!("http://{}{path}", fixture.addr());
        let request =
            Request::post(uri).header("content-type", "application/grpc").body(Body::empty()).unwrap();
        std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let response = channel.call(request).await.unwrap();
        assert_eq!(Status::from_header_map(response.headers()).unwrap().code(), Code::Unimplemented);
    }
    let counts = fixture.api.metrics().counts();
    assert_eq!((counts.len(), counts[0].method, counts[0].count), (1, "other", 2));
}

#[tokio::test]
async fn unix_socket_serves_everything_unless_probes_only() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.sock");
    let Fixture { server: _others, api, .. } = Fixture::new();
    for only_probes in [false, true] {
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let options = ServerOptions { only_probes, ..ServerOptions::default() };
        let server =
            GrpcServer::start(Listener::Unix(listener), api.clone(), options, &Handle::current()).unwrap();
        assert_eq!(server.addr(), None);
        let send = async |line: &str, body: &str| {
            let mut stream = tokio::net::UnixStream::connect(&path).await.unwrap();
            let length = body.len();
            let request = format!(
                "{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
            );
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut received = Vec::new();
            timeout(TIMEOUT, stream.read_to_end(&mut received)).await.unwrap().unwrap();
            HttpResponse::parse(&received).status
        };
        assert_eq!(send("GET /health", "").await, 200);
        let locked = send("POST /v3/lock/lock", r#"{"name":"YQ=="}"#).await;
        assert_eq!(locked, if only_probes { 404 } else { 200 });
        std::fs::remove_file(&path).unwrap();
        server.stop(false).await.unwrap();
    }
}

#[tokio::test]
async fn long_unary_json_response_is_one_chunk() {
    let name = "AAAA".repeat(15_000);
    let response = Fixture::new().call("POST", "/v3/lock/lock", &format!(r#"{{"name":"{name}"}}"#)).await;
    let first_chunk = response.body.split("\r\n").nth(1).unwrap();
    assert!(serde_json::from_str::<serde_json::Value>(first_chunk).unwrap()["key"] == name);
}
