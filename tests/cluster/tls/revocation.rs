//! Tests that revoking a certificate closes its open connections on every port, and no others.

use std::convert::Infallible;
use std::fs;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::Request;
use hyper::body::Frame;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvorum_certs::{Role, Subject};
use kvorum_tls::{HTTP_1, HTTP_2, PEER_PROTOCOL};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{Certificates, cluster_with_peer_certificates_from};
use crate::support::node::free_addr;
use crate::support::{WAIT_TIMEOUT, eventually};

/// A request to watch the key `k`, for the JSON gateway.
const JSON_WATCH: &str = r#"{"create_request":{"key":"aw=="}}"#;

/// The same as a gRPC message.
const GRPC_WATCH: &[u8] = b"\0\0\0\0\x05\x0a\x03\x0a\x01k";

async fn connect(mut config: ClientConfig, protocol: &[u8], addr: &str) -> TlsStream<TcpStream> {
    config.alpn_protocols = vec![protocol.to_vec()];
    let host = ServerName::try_from("127.0.0.1").unwrap();
    let socket = TcpStream::connect(addr).await.unwrap();
    Box::pin(TlsConnector::from(Arc::new(config)).connect(host, socket)).await.unwrap()
}

/// The bytes that a watch receives. They end when its connection closes.
struct Watch(BoxStream<'static, Bytes>);

impl Watch {
    async fn over_http1(config: ClientConfig, addr: &str, request: &[u8]) -> Self {
        let mut socket = connect(config, HTTP_1, addr).await;
        socket.write_all(request).await.unwrap();
        socket.flush().await.unwrap();
        let chunks = stream::unfold(socket, |mut socket| async move {
            let mut chunk = Vec::with_capacity(4_096);
            let Ok(1..) = socket.read_buf(&mut chunk).await else { return None };
            Some((Bytes::from(chunk), socket))
        });

        let mut watch = Self(chunks.boxed());
        assert!(watch.receives(&["created"]).await, "{}", String::from_utf8_lossy(request));
        watch
    }

    async fn over_grpc(config: ClientConfig, addr: &str) -> Self {
        let socket = TokioIo::new(connect(config, HTTP_2, addr).await);
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await.unwrap();
        tokio::spawn(connection);

        let message = Ok::<_, Infallible>(Frame::data(Bytes::from_static(GRPC_WATCH)));
        let body = StreamBody::new(stream::iter([message]).chain(stream::pending()));
        let request = Request::post(format!("https://{addr}/etcdserverpb.Watch/Watch"));
        let request = request.header("content-type", "application/grpc").header("te", "trailers");
        let response = sender.send_request(request.body(body).unwrap()).await.unwrap();
        let chunks = stream::unfold((response.into_body(), sender), |(mut body, sender)| async move {
            let chunk = body.frame().await?.ok()?.into_data().ok()?;
            Some((chunk, (body, sender)))
        });

        let mut watch = Self(chunks.boxed());
        assert!(watch.0.next().await.is_some(), "the watch is created");
        watch
    }

    /// Returns whether one of `texts` arrives before the connection closes.
    async fn receives(&mut self, texts: &[&str]) -> bool {
        let receiving = async {
            let mut received = String::new();
            while let Some(chunk) = self.0.next().await {
                received.push_str(&String::from_utf8_lossy(&chunk));
                if texts.iter().any(|text| received.contains(*text)) {
                    return true;
                }
            }
            false
        };
        timeout(WAIT_TIMEOUT, receiving).await.expect("the connection is still open, and silent")
    }
}

/// Watches the key `k` through each API.
async fn watch_everywhere(config: ClientConfig, http: &str, grpc: &str) -> Vec<(&'static str, Watch)> {
    let events = b"GET /v1/watch?key=k HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".to_vec();
    let length = JSON_WATCH.len();
    let gateway =
        format!("POST /v3/watch HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {length}\r\n\r\n{JSON_WATCH}");
    let mut websocket =
        b"GET /v3/watch HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
            .to_vec();
    // One text frame, with a mask of zeros.
    websocket.extend_from_slice(&[0x81, 0x80 | u8::try_from(length).unwrap(), 0, 0, 0, 0]);
    websocket.extend_from_slice(JSON_WATCH.as_bytes());

    let mut watches = Vec::new();
    for (api, addr, request) in
        [("HTTP", http, events), ("gateway", grpc, gateway.into_bytes()), ("WebSocket", grpc, websocket)]
    {
        watches.push((api, Watch::over_http1(config.clone(), addr, &request).await));
    }
    watches.push(("gRPC", Box::pin(Watch::over_grpc(config, grpc)).await));
    watches
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_ends_idle_watches_of_every_api_and_no_others() {
    let certificates = Certificates::new("a cluster");
    certificates.revoke(&[]);
    let grpc = free_addr();
    let builder = certificates.cluster().options(|options| {
        options.client_crl_file = Some(certificates.path("revoked.pem"));
        options.grpc_addr = Some(grpc.clone());
    });
    let cluster = builder.bootstrap(1).await;
    let (good, stolen) = (certificates.issue("laptop"), certificates.issue("laptop"));
    let innocent = watch_everywhere(certificates.client_with(&good), cluster.addr(1), &grpc).await;
    let revoked = watch_everywhere(certificates.client_with(&stolen), cluster.addr(1), &grpc).await;

    certificates.revoke(&[&stolen.certificate]);
    for (api, mut watch) in revoked {
        assert!(!watch.receives(&[]).await, "{api}");
    }

    cluster.put(1, "k", "rotated").await.ok();
    for (api, mut watch) in innocent {
        // The gateway encodes values in Base64.
        assert!(watch.receives(&["rotated", "cm90YXRlZA"]).await, "{api}");
    }
    eventually("the node logs the revocation", async || {
        let log = cluster.nodes[&1].log();
        if log.contains("certificate_revoked") { Ok(()) } else { Err(log) }
    })
    .await;
}

async fn responds(sender: &mut SendRequest<Full<Bytes>>) -> bool {
    if sender.ready().await.is_err() {
        return false;
    }
    let request = Request::get("/version").header("host", "127.0.0.1").body(Full::default()).unwrap();
    let Ok(response) = sender.send_request(request).await else { return false };
    response.into_body().collect().await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_closes_busy_connection_on_every_port() {
    let certificates = Certificates::new("a cluster");
    certificates.revoke(&[]);
    let (grpc, peer) = (free_addr(), free_addr());
    let builder = certificates.cluster().options(|options| {
        options.client_crl_file = Some(certificates.path("revoked.pem"));
        options.grpc_addr = Some(grpc.clone());
        options.peer_addr = Some(peer.clone());
        options.peer_cert_file = Some(certificates.path("member.pem"));
        options.peer_key_file = Some(certificates.path("member-key.pem"));
        options.peer_trusted_ca_file = Some(certificates.path("ca.pem"));
        options.peer_client_crl_file = Some(certificates.path("revoked.pem"));
    });
    let cluster = builder.start(1).await;

    // One port at a time, so that no connection is idle for long enough to time out.
    for (addr, protocol) in
        [(cluster.addr(1), HTTP_1), (grpc.as_str(), HTTP_1), (peer.as_str(), PEER_PROTOCOL)]
    {
        let subject = Subject { name: "stolen", days: 30, ..Subject::default() };
        let stolen = certificates.ca.issue(&subject, Role::Member).unwrap();
        let socket = connect(certificates.client_with(&stolen), protocol, addr).await;
        let (mut sender, connection) = handshake(TokioIo::new(socket)).await.unwrap();
        tokio::spawn(connection);
        assert!(responds(&mut sender).await && responds(&mut sender).await, "{addr}");

        certificates.revoke(&[&stolen.certificate]);
        eventually("the connection is closed", async || {
            if responds(&mut sender).await { Err(format!("{addr} still responds")) } else { Ok(()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_cuts_off_leader_until_it_has_a_new_certificate() {
    let certificates = Certificates::new("a cluster");
    certificates.revoke(&[]);
    let builder = certificates.cluster().options(|options| {
        options.peer_client_crl_file = Some(certificates.path("revoked.pem"));
    });
    let cluster = cluster_with_peer_certificates_from(builder, &certificates).await;
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();

    let stolen = fs::read_to_string(certificates.path(&format!("peer-{leader}.pem"))).unwrap();
    certificates.revoke(&[&stolen]);
    cluster.leader_among(&others).await;
    cluster.put(others[0], "a", "1").await.ok();

    certificates.issue_to_peer(leader, 300_000);
    cluster.converge().await;
    assert_eq!(cluster.get(leader, "a", "local").await.as_deref(), Some("1"));
}
