//! The HTTP front of a node that waits, with a damaged log, until the others can do without it.
//!
//! Neither Raft nor the service runs then. The node says why to all who call, so that clients go on elsewhere
//! and `kvorum status` can tell what to do. It also learns who calls: the members that it knew may all be gone.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kvorum_tls::Acceptor;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::service::{Call, Waiting};

/// Connections that are served at once. Each has one request.
const CONNECTIONS: usize = 128;
/// How long one may last.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a body is read, and how many bytes of it: an answer may get lost on a connection that is closed
/// with unread bytes.
const BODY: (Duration, usize) = (Duration::from_millis(200), 64 << 10);
/// The pause after the system has refused a connection.
const PAUSE: Duration = Duration::from_millis(100);

/// Answers all who come to `listener` for the node that is `waiting`, until it is dropped.
///
/// # Errors
/// When the listener can't be used.
pub async fn answer_while_waiting(
    listener: std::net::TcpListener,
    acceptor: Arc<Acceptor>,
    waiting: Arc<Waiting>,
) -> io::Result<Infallible> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(timeout(PATIENCE, meet(stream, Arc::clone(&acceptor), Arc::clone(&waiting))));
                }
                Err(_) => tokio::time::sleep(PAUSE).await,
            },
        }
    }
}

async fn meet(stream: TcpStream, acceptor: Arc<Acceptor>, waiting: Arc<Waiting>) {
    let Some(accepted) = acceptor.accept(stream).await else { return };
    let (is_for_peers, knows_secret) = (accepted.is_for_peers, accepted.knows_secret);
    let service = service_fn(|request| answer(request, is_for_peers, knows_secret, &waiting));
    let mut http = http1::Builder::new();
    // A caller that has gone needs no answer.
    let _ = http.keep_alive(false).serve_connection(TokioIo::new(accepted.stream), service).await;
}

async fn answer(
    request: Request<Incoming>,
    is_for_peers: bool,
    knows_secret: bool,
    waiting: &Waiting,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
    let (code, message) = waiting.refuse(is_for_peers.then(|| Call::of(header, knows_secret)).flatten());
    let _ = timeout(BODY.0, Limited::new(body, BODY.1).collect()).await;
    // A supervisor must not end a process that waits for good reasons.
    let (status, body) = if head.uri.path() == "/health" {
        (StatusCode::OK, json!({ "status": "alive" }))
    } else {
        let error = json!({ "code": code, "message": message, "details": { "corrupt_log": true } });
        (StatusCode::SERVICE_UNAVAILABLE, json!({ "error": error }))
    };
    let mut response = Response::new(Full::from(body.to_string()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if !status.is_success() {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    Ok(response)
}
