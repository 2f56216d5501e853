//! Strangers who take all that they can get, beside clients and members at the same address, as behind a
//! proxy.

use std::collections::BTreeSet;
use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::{join_all, select_all};
use kvorum::config::Millis;
use kvorum_etcd_proto::etcdserverpb::PutRequest;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::time::timeout;
use tonic::transport::Endpoint;
use tonic::{Code, Request};

use super::{base64, fast, guard};
use crate::support::cluster::TestCluster;
use crate::support::http::Http;
use crate::support::{PATIENCE, eventually};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const PUT: &str = r#"{"key":"Yi8x"}"#;

/// The types of HTTP/2's frames, and their flags.
const DATA: u8 = 0;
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

/// The head of a call over gRPC, after which nothing comes.
fn head(stream: u32, path: &str, more: Option<(&str, &str)>) -> Vec<u8> {
    let fields =
        [(":method", "POST"), (":scheme", "http"), (":path", path), ("content-type", "application/grpc")];
    let fields = fields.into_iter().chain(more).flat_map(|(name, value)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    });
    frame(HEADERS, END_HEADERS, stream, &fields.collect::<Vec<_>>())
}

/// A connection over HTTP/2 that the node has taken or closed.
async fn http_2(addr: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &*frame(SETTINGS, 0, 0, b"")].concat();
    let _ = stream.write_all(&preface).await;
    let _ = timeout(PATIENCE, stream.peek(&mut [0])).await.unwrap();
    stream
}

/// The first `count` streams that the node ends.
async fn ended(reading: OwnedReadHalf, count: usize) -> BTreeSet<u32> {
    let (mut reading, mut ended) = (BufReader::new(reading), BTreeSet::new());
    while ended.len() < count {
        let (length_and_kind, flags) = (reading.read_u32().await.unwrap(), reading.read_u8().await.unwrap());
        let (kind, stream) = (length_and_kind as u8, reading.read_u32().await.unwrap());
        reading.read_exact(&mut vec![0; length_and_kind as usize >> 8]).await.unwrap();
        if kind == RESET || (kind == HEADERS && flags & END_STREAM != 0) {
            ended.insert(stream);
        }
    }
    ended
}

fn request(method_and_path: &str, token: &str, body: &str) -> String {
    let shown = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    format!(
        "{method_and_path} HTTP/1.1\r\nHost: localhost\r\n{shown}Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// A new connection on which `text` was sent.
async fn sent(addr: &str, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let _ = stream.write_all(text.as_bytes()).await;
    stream
}

/// Whether the next answer, which is one object in JSON, tells of success.
async fn succeeds(stream: &mut TcpStream) -> bool {
    let mut answer = Vec::new();
    let count = |answer: &[u8], sign| answer.split(|byte| *byte == sign).count();
    while !answer.contains(&b'{') || count(&answer, b'{') > count(&answer, b'}') {
        if !matches!(timeout(PATIENCE, stream.read_buf(&mut answer)).await.unwrap(), Ok(1..)) {
            return false;
        }
    }
    answer.starts_with(b"HTTP/1.1 200")
}

/// The HTTP port and etcd's.
async fn ports(cluster: &TestCluster) -> [String; 2] {
    kvorum::fd_limit::raise_limit();
    [cluster.addr(1).to_owned(), cluster.status(1).await.grpc_addr.unwrap()]
}

/// Puts a key on a new connection, at the first try.
async fn put(addr: &str, token: &str) -> TcpStream {
    let mut stream = sent(addr, &request("POST /v3/kv/put", token, PUT)).await;
    assert!(succeeds(&mut stream).await, "a client is served at {addr}");
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_streams_make_room_and_a_users_stream_on_their_connection_stays() {
    const STREAMS: u32 = 4_000;
    let cluster = fast().form(1).await;
    let (callers, [_, etcd]) = (guard(&cluster).await, ports(&cluster).await);
    for token in [None, Some(callers.bob.as_str())] {
        let (reading, mut writing) = http_2(&etcd).await.into_split();
        let flood = (1..=STREAMS)
            .flat_map(|nth| head(2 * nth + 1, WATCH, (nth % 2 == 0).then_some(("token", "wrong"))));
        let flood: Vec<_> =
            head(1, WATCH, token.map(|token| ("token", token))).into_iter().chain(flood).collect();
        let ending = ended(reading, STREAMS as usize / 2);
        let (written, ended) = tokio::join!(writing.write_all(&flood), timeout(PATIENCE, ending));
        written.unwrap();
        assert_eq!(ended.expect("most of the streams are ended").contains(&1), token.is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_who_lets_answers_pile_up_loses_its_connection() {
    let cluster = fast().form(1).await;
    let (_, [_, etcd]) = (guard(&cluster).await, ports(&cluster).await);
    let (mut reading, mut writing) = http_2(&etcd).await.into_split();
    // A window of one byte for each stream, and enough for the connection.
    let windows = [frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 1]), frame(WINDOW, 0, 0, &[1, 0, 0, 0])].concat();
    let version = [&[0x82, 0x86, 0x04, 8][..], b"/version"].concat();
    let asks = (0..3_000).flat_map(|nth| frame(HEADERS, END_HEADERS | END_STREAM, 2 * nth + 1, &version));
    let asking = async {
        let _ = writing.write_all(&windows.into_iter().chain(asks).collect::<Vec<_>>()).await;
        // It is not for silence that it is closed.
        while writing.write_all(&frame(PING, 0, 0, &[0; 8])).await.is_ok() {
            tokio::time::sleep(PATIENCE / 100).await;
        }
    };
    let sink = &mut tokio::io::sink();
    let closed = async { tokio::join!(asking, tokio::io::copy(&mut reading, sink)) };
    assert!(timeout(PATIENCE / 2, closed).await.is_ok(), "the connection is closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_idle_connections_keep_no_client_out() {
    let cluster = fast().open_files(512).form(1).await;
    let (callers, ports) = (guard(&cluster).await, ports(&cluster).await);
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(http_2(&ports[1]).await);
    }
    for port in &ports {
        put(port, &callers.bob).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn half_sent_requests_keep_no_member_out_of_an_election() {
    kvorum::fd_limit::raise_limit();
    let mut cluster = fast().open_files(512).form(3).await;
    guard(&cluster).await;
    cluster.settle().await;
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let mut hanging = Vec::new();
    for id in &others {
        for _ in 0..220 {
            hanging.push(sent(cluster.addr(*id), "POST /v3/kv/put HTTP/1.1\r\nHost: loc").await);
        }
    }
    cluster.node(leader).kill();
    cluster.leader_among(&others).await;
    for (id, of_one) in others.into_iter().zip(hanging.chunks_mut(220)) {
        let told = timeout(PATIENCE, of_one[0].read(&mut [0])).await.unwrap();
        assert!(!matches!(told, Ok(1..)), "the oldest has made room, and was not told that its time is up");
        assert_eq!(cluster.counter(id, "connections_rejected").await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_from_their_own_address_cuts_no_user_off_and_lets_all_log_in() {
    let cluster = fast().open_files(1_024).form(1).await;
    let (callers, ports) = (guard(&cluster).await, ports(&cluster).await);
    // The flood goes on while this is checked.
    let user = json!({"name": "slow", "hashedPassword": base64(&bcrypt::hash("slow", 12).unwrap())});
    cluster.http.post(&ports[0], "/v3/auth/user/add", &user).await.ok();
    let (mut users, mut logins, mut flood) = (Vec::new(), Vec::new(), Vec::new());
    let status = request("POST /v3/maintenance/status", &callers.bob, "{}");
    for port in ports.iter().cycle().take(300) {
        let mut user = sent(port, &status).await;
        assert!(succeeds(&mut user).await);
        users.push(user);
    }
    let login = request("POST /v3/auth/authenticate", "", r#"{"name":"slow","password":"slow"}"#);
    for _ in 0..120 {
        logins.push(sent(&ports[1], &login).await);
        for _ in 0..4 {
            flood.push(http_2(&ports[1]).await);
        }
    }
    for login in &mut logins {
        assert!(succeeds(login).await, "a login is done");
    }
    for user in &mut users {
        user.write_all(status.as_bytes()).await.unwrap();
        assert!(succeeds(user).await, "a user is still connected");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn where_everybody_may_call_idle_connections_of_either_port_make_room_at_once() {
    let cluster = fast().open_files(1_024).form(1).await;
    let ports = ports(&cluster).await;
    for crowded in &ports {
        let mut idle = Vec::new();
        for _ in 0..480 {
            let mut client = sent(crowded, &request("GET /version", "", "")).await;
            assert!(succeeds(&mut client).await);
            idle.push(client);
        }
        for port in ports.iter().cycle().take(10) {
            idle.push(put(port, "").await);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_stalls_counts_against_its_users_limit() {
    let cluster = fast().options(|options| {
        options.max_user_inflight_requests = Some(1);
        options.request_timeout_ms = Some(Millis(60_000));
    });
    let cluster = cluster.form(1).await;
    let (callers, [http, etcd]) = (guard(&cluster).await, ports(&cluster).await);
    let bearer = format!("Bearer {}", callers.bob);
    let read =
        async || Http::new().call("GET", &http, "/v1/kv/b/0", &[("authorization", &bearer)], "").await.status;
    let json = Some("POST /v3/kv/put");
    for (port, call) in [(&http, Some("PUT /v1/kv/b/1")), (&http, json), (&etcd, json), (&etcd, None)] {
        let mut stalled = Vec::new();
        // Again and again, for it is the upload that is refused if the read has come first.
        eventually("the upload takes the user's place", async || {
            stalled.push(if let Some(call) = call {
                sent(port, request(call, &callers.bob, PUT).trim_end_matches('}')).await
            } else {
                let mut stream = http_2(port).await;
                stream
                    .write_all(&head(1, "/etcdserverpb.KV/Put", Some(("token", &callers.bob))))
                    .await
                    .unwrap();
                stream
            });
            (read().await == 429).then_some(()).ok_or_else(|| format!("{call:?} at {port}"))
        })
        .await;
        drop(stalled);
        eventually("the place is given back", async || {
            (read().await == 404).then_some(()).ok_or_else(String::new)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_whose_bytes_no_call_has_seen_make_room_and_a_probe_stays() {
    let cluster = fast().form(1).await;
    let (_, [http, etcd]) = (guard(&cluster).await, ports(&cluster).await);
    let version = request("GET /version", "", "");
    let mut probe = sent(&etcd, &version).await;
    assert!(succeeds(&mut probe).await);
    let half_a_head = format!("GET /version HTTP/1.1\r\nHost: localhost\r\nX-Long: {}", "x".repeat(60_000));
    let upgrade = "GET /v3/watch HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    // A message of 256 KiB, masked with zeros.
    let half_a_message =
        [&[0x82, 0xff, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0][..], &vec![b' '; 200_000]].concat();
    for (port, is_websocket) in [(&http, false), (&etcd, false), (&etcd, true)] {
        let mut flood = Vec::new();
        for _ in 0..if is_websocket { 100 } else { 650 } {
            let mut stream = sent(port, if is_websocket { upgrade } else { &half_a_head }).await;
            if is_websocket {
                assert!(stream.read(&mut [0; 512]).await.unwrap() > 0);
                let _ = stream.write_all(&half_a_message).await;
            }
            flood.push(stream);
        }
        let ends = flood.iter_mut().map(|stream| Box::pin(stream.read_u8()));
        let (told, ..) = timeout(PATIENCE, select_all(ends)).await.expect("one of them makes room");
        assert!(told.is_err(), "it was not told that its time is up");
    }
    probe.write_all(version.as_bytes()).await.unwrap();
    assert!(succeeds(&mut probe).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strangers_compressed_messages_count_as_they_are_inflated() {
    let cluster = fast().form(1).await;
    let (_, [_, etcd]) = (guard(&cluster).await, ports(&cluster).await);
    // A field of 128 KiB that the request does not have.
    let mut message = GzEncoder::new(Vec::new(), Compression::default());
    message.write_all(&[&[0x7a, 0x80, 0x80, 0x08][..], &vec![0; 128 << 10]].concat()).unwrap();
    let message = message.finish().unwrap();
    let message = [&[1][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let (reading, mut writing) = http_2(&etcd).await.into_split();
    for stream in (1..300).step_by(2) {
        let call = [head(stream, WATCH, Some(("grpc-encoding", "gzip"))), frame(DATA, 0, stream, &message)];
        writing.write_all(&call.concat()).await.unwrap();
    }
    assert!(timeout(PATIENCE, ended(reading, 1)).await.unwrap().contains(&1), "the oldest makes room");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_of_callers_who_are_not_known_yet_are_all_answered() {
    let cluster = fast().form(1).await;
    let (callers, ports) = (guard(&cluster).await, ports(&cluster).await);
    let user = json!({"name": "slow", "hashedPassword": base64(&bcrypt::hash("slow", 12).unwrap())});
    cluster.http.post(&ports[0], "/v3/auth/user/add", &user).await.ok();
    cluster.http.post(&ports[0], "/v3/auth/user/grant", &json!({"user": "slow", "role": "r"})).await.ok();
    let (http, body) = (callers.patient().http, PUT.to_owned() + &" ".repeat(1_000_000));
    for (shown, status) in [(format!("Basic {}", base64("slow:slow")), 200), ("stale.1".to_owned(), 401)] {
        let headers = [("authorization", shown.as_str())];
        let calls = ports.iter().cycle().take(24);
        let calls = calls.map(|port| http.call("POST", port, "/v3/kv/range", &headers, body.clone()));
        assert!(join_all(calls).await.iter().all(|answer| answer.status == status), "{status}");
    }
    let channel = Endpoint::from_shared(format!("http://{}", ports[1])).unwrap().connect().await.unwrap();
    let calls = (0..24).map(|_| {
        let mut put = Request::new(PutRequest { value: vec![0; 1_000_000].into(), ..PutRequest::default() });
        put.metadata_mut().insert("token", "stale.1".parse().unwrap());
        let mut client = KvClient::new(channel.clone());
        async move { client.put(put).await.unwrap_err().code() }
    });
    assert_eq!(join_all(calls).await, [Code::Unauthenticated; 24]);
}
