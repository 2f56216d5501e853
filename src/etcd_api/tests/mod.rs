//! Tests the etcd API server over real sockets, with two stub services: locks for unary requests and watches
//! for streams.

mod abusive_clients;
mod body_timeout;
mod bursts;
mod lifecycle;
mod services;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use kvorum_config::Limits;
use kvorum_core::command::Alarm;
use kvorum_core::fd_limit::FdBudget;
use kvorum_core::memory_budget::MemoryBudget;
use kvorum_core::metrics::MetricSet;
use kvorum_etcd_proto::etcdserverpb::watch_server::WatchServer;
use kvorum_etcd_proto::v3lockpb::lock_server::LockServer;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use self::services::{Locks, Watches};
use super::*;
use crate::admission::connections::{CONNECTION_LIMIT, Connections, PreAuthPermit};
use crate::service::Credentials;

/// Far longer than any response takes, so that a hang fails the test.
const TIMEOUT: Duration = Duration::from_secs(30);

const MAX_REQUEST_BYTES: usize = 64 << 10;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Returns a body that arrives in the given `parts`.
pub(super) fn parts(parts: Vec<Vec<u8>>) -> Body {
    let frames = parts.into_iter().map(|part| Ok::<_, Status>(Frame::data(part.into())));
    Body::new(StreamBody::new(stream::iter(frames)))
}

/// Returns a gRPC message with its length prefix.
pub(super) fn framed(message: &[u8]) -> Vec<u8> {
    [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat()
}

/// A server on its own port.
struct Fixture {
    server: GrpcServer,
    api: EtcdApi,
    node: Arc<Node>,
}

/// A fake node whose health the test controls.
struct Node {
    has_leader: AtomicBool,
    is_readable: AtomicBool,
    is_learner: AtomicBool,
    alarms: Mutex<Vec<Alarm>>,
}

impl Node {
    fn healthy() -> Self {
        Self {
            has_leader: AtomicBool::new(true),
            is_readable: AtomicBool::new(true),
            is_learner: AtomicBool::new(false),
            alarms: Mutex::new(Vec::new()),
        }
    }
}

#[tonic::async_trait]
impl HealthSource for Node {
    async fn check_linearizable(&self) -> Result<(), String> {
        if self.has_leader() { Ok(()) } else { Err("no leader".to_owned()) }
    }

    async fn check_serializable(&self) -> Result<(), String> {
        if self.is_readable.load(Ordering::Relaxed) { Ok(()) } else { Err("broken".to_owned()) }
    }

    fn has_leader(&self) -> bool {
        self.has_leader.load(Ordering::Relaxed)
    }

    fn is_taking_over(&self) -> bool {
        false
    }

    fn is_learner(&self) -> bool {
        self.is_learner.load(Ordering::Relaxed)
    }

    fn alarms(&self) -> Vec<Alarm> {
        self.alarms.lock().clone()
    }

    async fn scrape(
        self: Arc<Self>,
        credentials: Credentials,
        _: Option<Arc<PreAuthPermit>>,
        out: &mut MetricSet,
    ) {
        out.gauge("etcd_server_has_leader", "Whether", u64::from(self.has_leader()));
        if credentials.token.is_some() {
            out.gauge("only_with_token", "Whether", 1_u64);
        }
    }
}

/// Returns an admission controller for this many unary requests, with `memory` as its budget.
pub(super) fn admission(
    max_inflight_requests: usize,
    memory: &Arc<MemoryBudget>,
) -> Arc<AdmissionController> {
    AdmissionController::open(1, &Limits { max_inflight_requests, ..Limits::default() }, memory, None)
        .unwrap()
}

fn limits() -> EtcdOptions {
    EtcdOptions {
        max_request_bytes: MAX_REQUEST_BYTES,
        admission: admission(64, &MemoryBudget::new(8 << 20)),
        body_timeout: TIMEOUT,
        origins: Arc::default(),
        extensive_metrics: false,
        serves_gateway: true,
    }
}

/// Returns the options of a server on which no connection finds a client slot.
fn at_connection_limit() -> ServerOptions {
    let connections = Connections::new(FdBudget { state: 0, log: 0, clients: 0, spare: 4 });
    ServerOptions { connections, ..ServerOptions::default() }
}

impl Fixture {
    fn new() -> Self {
        Self::with(limits(), ServerOptions::default())
    }

    fn with(limits: EtcdOptions, options: ServerOptions) -> Self {
        let node = Arc::new(Node::healthy());
        let max_message_bytes = max_message_bytes(limits.max_request_bytes);
        let locks = LockServer::new(Locks).max_decoding_message_size(max_message_bytes);
        let services = Dispatch::default().with(locks).with(WatchServer::new(Watches));
        let health: Arc<dyn HealthSource> = Arc::<Node>::clone(&node);
        let api = EtcdApi::new(services, health, limits);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = GrpcServer::start(listener, api.clone(), options, &Handle::current()).unwrap();
        Self { server, api, node }
    }

    fn addr(&self) -> SocketAddr {
        self.server.addr().unwrap()
    }

    async fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.addr())).unwrap().connect().await.unwrap()
    }

    async fn call(&self, method: &str, path: &str, body: &str) -> HttpResponse {
        self.call_with(method, path, "", body).await
    }

    /// Sends one HTTP/1.1 request with extra headers on a new connection.
    async fn call_with(&self, method: &str, path: &str, headers: &str, body: &str) -> HttpResponse {
        let mut stream = TcpStream::connect(self.addr()).await.unwrap();
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        );
        // A server that rejects a large body may close the connection before it is sent.
        let _ = stream.write_all(request.as_bytes()).await;
        HttpResponse::parse(&read_to_end(&mut stream).await)
    }

    /// Asserts that the server still works. Every hostile test ends with this.
    async fn assert_serves(&self) {
        let response = self.call("POST", "/v3/lock/lock", r#"{"name":"YQ=="}"#).await;
        assert_eq!((response.status, response.json()), (200, serde_json::json!({"key": "YQ=="})));
    }
}

async fn read_to_end(stream: &mut TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    // A reset after the response loses nothing that has already arrived.
    let _ =
        timeout(TIMEOUT, stream.read_to_end(&mut received)).await.expect("the server closes the connection");
    received
}

struct HttpResponse {
    status: u16,
    headers: String,
    body: String,
}

impl HttpResponse {
    #[track_caller]
    fn parse(received: &[u8]) -> Self {
        let text = String::from_utf8(received.to_vec()).unwrap();
        let (headers, body) =
            text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{text:?} is not an HTTP response"));
        let status = headers.split(' ').nth(1).unwrap().parse().unwrap();
        Self { status, headers: headers.to_ascii_lowercase(), body: body.to_owned() }
    }

    #[track_caller]
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error} in {:?}", self.body))
    }
}
