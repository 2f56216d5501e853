//! Tests floods from unauthenticated clients that share a source address with legitimate clients and members,
//! as behind a proxy.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::{join_all, select_all};
use http_body_util::{BodyExt as _, Full};
use kvorum_config::TimeSpan;
use kvorum_etcd_proto::etcdserverpb::PutRequest;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

use super::{base64, enable_auth, fast_auth_cluster};
use crate::support::cluster::TestCluster;
use crate::support::http::Http;
use crate::support::{WAIT_TIMEOUT, eventually};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const PUT: &str = r#"{"key":"Yi8x"}"#;

/// HTTP/2 frame types and flags.
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes the HEADERS frame of a gRPC request, leaving the stream open.
fn headers_frame(stream: u32, path: &str, extra_header: Option<(&str, &str)>) -> Vec<u8> {
    let fields =
        [(":method", "POST"), (":scheme", "http"), (":path", path), ("content-type", "application/grpc")];
    let fields = fields.into_iter().chain(extra_header).flat_map(|(name, value)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    });
    frame(HEADERS, END_HEADERS, stream, &fields.collect::<Vec<_>>())
}

/// Opens an HTTP/2 connection and waits until the node accepts or closes it.
async fn connect_http2(addr: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &*frame(SETTINGS, 0, 0, b"")].concat();
    let _ = stream.write_all(&preface).await;
    let _ = timeout(WAIT_TIMEOUT, stream.peek(&mut [0])).await.unwrap();
    stream
}

/// Returns the IDs of the first `count` streams that the node closes.
async fn closed(reader: OwnedReadHalf, count: usize) -> BTreeSet<u32> {
    let (mut reader, mut closed) = (BufReader::new(reader), BTreeSet::new());
    while closed.len() < count {
        let (length_and_kind, flags) = (reader.read_u32().await.unwrap(), reader.read_u8().await.unwrap());
        let (kind, stream) = (length_and_kind as u8, reader.read_u32().await.unwrap());
        reader.read_exact(&mut vec![0; length_and_kind as usize >> 8]).await.unwrap();
        if kind == RESET || (kind == HEADERS && flags & END_STREAM != 0) {
            closed.insert(stream);
        }
    }
    closed
}

fn request(method_and_path: &str, token: &str, body: &str) -> String {
    let authorization =
        if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    format!(
        "{method_and_path} HTTP/1.1\r\nHost: localhost\r\n{authorization}Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Opens a connection and sends `text`.
async fn connect_and_send(addr: &str, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let _ = stream.write_all(text.as_bytes()).await;
    stream
}

/// Reads the next response, a single JSON object, and returns whether its status is 200.
async fn succeeds(stream: &mut TcpStream) -> bool {
    let mut response = Vec::new();
    let count = |response: &[u8], brace| response.split(|byte| *byte == brace).count();
    while !response.contains(&b'{') || count(&response, b'{') > count(&response, b'}') {
        if !matches!(timeout(WAIT_TIMEOUT, stream.read_buf(&mut response)).await.unwrap(), Ok(1..)) {
            return false;
        }
    }
    response.starts_with(b"HTTP/1.1 200")
}

/// Returns the addresses of the HTTP and etcd listeners.
async fn ports(cluster: &TestCluster) -> [String; 2] {
    kvorum_core::fd_limit::raise_limit();
    [cluster.addr(1).to_owned(), cluster.status(1).await.grpc_addr.unwrap()]
}

/// Puts a key over a new connection, without retries.
async fn put(addr: &str, token: &str) -> TcpStream {
    let mut stream = connect_and_send(addr, &request("POST /v3/kv/put", token, PUT)).await;
    assert!(succeeds(&mut stream).await, "a client is served at {addr}");
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_streams_are_evicted_but_user_stream_on_same_connection_survives() {
    const STREAMS: u32 = 4_000;
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let (callers, [_, etcd]) = (enable_auth(&cluster).await, ports(&cluster).await);
    for token in [None, Some(callers.bob.as_str())] {
        let (reader, mut writer) = connect_http2(&etcd).await.into_split();
        let flood = (1..=STREAMS)
            .flat_map(|nth| headers_frame(2 * nth + 1, WATCH, (nth % 2 == 0).then_some(("token", "wrong"))));
        let flood: Vec<_> =
            headers_frame(1, WATCH, token.map(|token| ("token", token))).into_iter().chain(flood).collect();
        let closing = closed(reader, STREAMS as usize / 2);
        let (written, closed) = tokio::join!(writer.write_all(&flood), timeout(WAIT_TIMEOUT, closing));
        written.unwrap();
        assert_eq!(closed.expect("most streams are closed").contains(&1), token.is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_slow_reader_is_disconnected() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let (_, [_, etcd]) = (enable_auth(&cluster).await, ports(&cluster).await);
    let (mut reader, mut writer) = connect_http2(&etcd).await.into_split();
    // A one-byte window per stream, and a large connection window.
    let windows = [frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 1]), frame(WINDOW, 0, 0, &[1, 0, 0, 0])].concat();
    let version = [&[0x82, 0x86, 0x04, 8][..], b"/version"].concat();
    let requests = (0..3_000).flat_map(|nth| frame(HEADERS, END_HEADERS | END_STREAM, 2 * nth + 1, &version));
    let sending = async {
        let _ = writer.write_all(&windows.into_iter().chain(requests).collect::<Vec<_>>()).await;
        // Keep pinging, so that the idle timeout is not what closes the connection.
        while writer.write_all(&frame(PING, 0, 0, &[0; 8])).await.is_ok() {
            tokio::time::sleep(WAIT_TIMEOUT / 100).await;
        }
    };
    let sink = &mut tokio::io::sink();
    let closed = async { tokio::join!(sending, tokio::io::copy(&mut reader, sink)) };
    assert!(timeout(WAIT_TIMEOUT / 2, closed).await.is_ok(), "the connection is closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_unauthenticated_connections_do_not_block_clients() {
    let cluster = fast_auth_cluster().open_files(512).bootstrap(1).await;
    let (callers, ports) = (enable_auth(&cluster).await, ports(&cluster).await);
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(connect_http2(&ports[1]).await);
    }
    for port in &ports {
        put(port, &callers.bob).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_requests_do_not_block_leader_election() {
    kvorum_core::fd_limit::raise_limit();
    let mut cluster = fast_auth_cluster().open_files(512).bootstrap(3).await;
    enable_auth(&cluster).await;
    cluster.converge().await;
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let mut hanging = Vec::new();
    for id in &others {
        for _ in 0..220 {
            hanging.push(connect_and_send(cluster.addr(*id), "POST /v3/kv/put HTTP/1.1\r\nHost: loc").await);
        }
    }
    cluster.node(leader).kill();
    cluster.leader_among(&others).await;
    for (id, connections) in others.into_iter().zip(hanging.chunks_mut(220)) {
        let read_result = timeout(WAIT_TIMEOUT, connections[0].read(&mut [0])).await.unwrap();
        assert!(!matches!(read_result, Ok(1..)), "the oldest connection is evicted, not timed out");
        assert_eq!(cluster.counter(id, "connections_rejected").await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_from_same_address_does_not_drop_users_or_logins() {
    let cluster = fast_auth_cluster().open_files(1_024).bootstrap(1).await;
    let (callers, ports) = (enable_auth(&cluster).await, ports(&cluster).await);
    // A slow password hash keeps logins in flight during the flood.
    let user = json!({"name": "slow", "hashedPassword": base64(&bcrypt::hash("slow", 12).unwrap())});
    cluster.http.post(&ports[0], "/v3/auth/user/add", &user).await.ok();
    let (mut users, mut logins, mut flood) = (Vec::new(), Vec::new(), Vec::new());
    let status = request("POST /v3/maintenance/status", &callers.bob, "{}");
    for port in ports.iter().cycle().take(300) {
        let mut user = connect_and_send(port, &status).await;
        assert!(succeeds(&mut user).await);
        users.push(user);
    }
    let login = request("POST /v3/auth/authenticate", "", r#"{"name":"slow","password":"slow"}"#);
    for _ in 0..120 {
        logins.push(connect_and_send(&ports[1], &login).await);
        for _ in 0..4 {
            flood.push(connect_http2(&ports[1]).await);
        }
    }
    for login in &mut logins {
        assert!(succeeds(login).await, "the login succeeds");
    }
    for user in &mut users {
        user.write_all(status.as_bytes()).await.unwrap();
        assert!(succeeds(user).await, "a user is still connected");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_on_either_port_are_evicted_immediately_without_auth() {
    let cluster = fast_auth_cluster().open_files(1_024).bootstrap(1).await;
    let ports = ports(&cluster).await;
    for flooded_port in &ports {
        let mut idle = Vec::new();
        for _ in 0..480 {
            let mut client = connect_and_send(flooded_port, &request("GET /version", "", "")).await;
            assert!(succeeds(&mut client).await);
            idle.push(client);
        }
        for port in ports.iter().cycle().take(10) {
            idle.push(put(port, "").await);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_upload_counts_against_user_limit() {
    let cluster = fast_auth_cluster().options(|options| {
        options.max_user_inflight_requests = Some(1);
        options.request_timeout = Some(TimeSpan::from_secs(60));
    });
    let cluster = cluster.bootstrap(1).await;
    let (callers, [http, etcd]) = (enable_auth(&cluster).await, ports(&cluster).await);
    let bearer = format!("Bearer {}", callers.bob);
    let read =
        async || Http::new().call("GET", &http, "/v1/kv/b/0", &[("authorization", &bearer)], "").await.status;
    let json = Some("POST /v3/kv/put");
    for (port, call) in [(&http, Some("PUT /v1/kv/b/1")), (&http, json), (&etcd, json), (&etcd, None)] {
        let mut stalled = Vec::new();
        // Retry, because the upload is the one rejected if the read arrives first.
        eventually("the upload holds the user's only slot", async || {
            stalled.push(if let Some(call) = call {
                connect_and_send(port, request(call, &callers.bob, PUT).trim_end_matches('}')).await
            } else {
                let mut stream = connect_http2(port).await;
                stream
                    .write_all(&headers_frame(1, "/etcdserverpb.KV/Put", Some(("token", &callers.bob))))
                    .await
                    .unwrap();
                stream
            });
            (read().await == 429).then_some(()).ok_or_else(|| format!("{call:?} at {port}"))
        })
        .await;
        drop(stalled);
        eventually("the slot is released", async || {
            (read().await == 404).then_some(()).ok_or_else(String::new)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_buffered_bytes_cause_eviction_but_probe_survives() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let (_, [http, etcd]) = (enable_auth(&cluster).await, ports(&cluster).await);
    let version = request("GET /version", "", "");
    let mut probe = connect_and_send(&etcd, &version).await;
    assert!(succeeds(&mut probe).await);
    let partial_headers =
        format!("GET /version HTTP/1.1\r\nHost: localhost\r\nX-Long: {}", "x".repeat(60_000));
    let upgrade = "GET /v3/watch HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    // A message of 256 KiB, masked with zeros.
    let partial_message =
        [&[0x82, 0xff, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0][..], &vec![b' '; 200_000]].concat();
    for (port, is_websocket) in [(&http, false), (&etcd, false), (&etcd, true)] {
        let mut flood = Vec::new();
        for _ in 0..if is_websocket { 100 } else { 650 } {
            let mut stream =
                connect_and_send(port, if is_websocket { upgrade } else { &partial_headers }).await;
            if is_websocket {
                assert!(stream.read(&mut [0; 512]).await.unwrap() > 0);
                let _ = stream.write_all(&partial_message).await;
            }
            flood.push(stream);
        }
        let reads = flood.iter_mut().map(|stream| Box::pin(stream.read_u8()));
        let (read_result, ..) =
            timeout(WAIT_TIMEOUT, select_all(reads)).await.expect("one connection is evicted");
        assert!(read_result.is_err(), "the connection is evicted, not timed out");
    }
    probe.write_all(version.as_bytes()).await.unwrap();
    assert!(succeeds(&mut probe).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_request_without_valid_credentials_is_rejected_before_it_is_decoded() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let (callers, [http, etcd]) = (enable_auth(&cluster).await.with_long_timeout(), ports(&cluster).await);
    cluster.http.post(&http, "/v3/auth/user/delete", &json!({"name": "bob"})).await.ok();
    // Neither is a valid request, so decoding one would result in another error.
    let (protobuf, json) = (vec![0xff; 17 << 10], "x".repeat(17 << 10));
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(&protobuf).unwrap();
    let framed =
        |flag, message: &[u8]| [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let messages = [framed(0, &protobuf), framed(1, &gzip.finish().unwrap())];
    let mut channel = Endpoint::from_shared(format!("http://{etcd}")).unwrap().connect().await.unwrap();
    for (token, error) in [(None, "user name is empty"), (Some(callers.bob.as_str()), "invalid auth token")] {
        let credentials: Vec<_> = token.map(|token| ("authorization", token)).into_iter().collect();
        for port in [&http, &etcd] {
            let response = callers.http.call("POST", port, "/v3/kv/txn", &credentials, json.clone()).await;
            assert!(response.text().contains(error), "{port}: {}", response.text());
        }
        for (path, message) in ["/etcdserverpb.Cluster/MemberAdd", WATCH]
            .iter()
            .flat_map(|path| messages.iter().map(move |it| (path, it)))
        {
            let headers = [("content-type", "application/grpc"), ("grpc-encoding", "gzip")];
            let request = headers
                .iter()
                .chain(&credentials)
                .fold(hyper::Request::post(*path), |request, (name, value)| request.header(*name, *value));
            let request = request.body(Body::new(Full::new(Bytes::from(message.clone())))).unwrap();
            poll_fn(|context| channel.poll_ready(context)).await.unwrap();
            let (head, body) = channel.call(request).await.unwrap().into_parts();
            let trailers = body.collect().await.unwrap().trailers().cloned().unwrap_or(head.headers);
            let status = Status::from_header_map(&trailers).unwrap();
            assert!(status.message().contains(error), "{path}, {} bytes: {status}", message.len());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_pending_authentication_all_get_responses() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let (callers, ports) = (enable_auth(&cluster).await, ports(&cluster).await);
    let user = json!({"name": "slow", "hashedPassword": base64(&bcrypt::hash("slow", 12).unwrap())});
    cluster.http.post(&ports[0], "/v3/auth/user/add", &user).await.ok();
    cluster.http.post(&ports[0], "/v3/auth/user/grant", &json!({"user": "slow", "role": "r"})).await.ok();
    let (http, body) = (callers.with_long_timeout().http, PUT.to_owned() + &" ".repeat(1_000_000));
    for (authorization, status) in
        [(format!("Basic {}", base64("slow:slow")), 200), ("stale.1".to_owned(), 401)]
    {
        let headers = [("authorization", authorization.as_str())];
        let requests = ports.iter().cycle().take(24);
        let requests = requests.map(|port| http.call("POST", port, "/v3/kv/range", &headers, body.clone()));
        assert!(join_all(requests).await.iter().all(|response| response.status == status), "{status}");
    }
    let channel = Endpoint::from_shared(format!("http://{}", ports[1])).unwrap().connect().await.unwrap();
    let requests = (0..24).map(|_| {
        let mut put = Request::new(PutRequest { value: vec![0; 1_000_000].into(), ..PutRequest::default() });
        put.metadata_mut().insert("token", "stale.1".parse().unwrap());
        let mut client = KvClient::new(channel.clone());
        async move { client.put(put).await.unwrap_err().code() }
    });
    assert_eq!(join_all(requests).await, [Code::Unauthenticated; 24]);
}
