//! Minimal HTTP server of a node on which neither Raft nor the service runs.
//!
//! Liveness probes succeed, so that a supervisor does not kill the node. Every other request is rejected with the reason, so
//! that clients fail over and `kvorum status` can advise the operator.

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
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use kvorum_api::ErrorCode;
use kvorum_tls::Acceptor;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::service::{PeerRequest, QuarantinedNode};

/// Maximum number of concurrent connections. Each serves one request.
const MAX_CONNECTIONS: usize = 128;
/// Maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Time and size limits for draining a request body. Closing a connection with unread data can lose the
/// response.
const DRAIN_LIMITS: (Duration, usize) = (Duration::from_millis(200), 64 << 10);
/// Backoff after a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Why a node serves no requests.
pub enum Unavailable {
    /// Its Raft log is corrupt, and it waits until the cluster can do without its data. It records which peers contact it,
    /// because all the members it knew may have been replaced.
    Quarantined(Arc<QuarantinedNode>),
    /// It is in a step of its startup that can take long.
    Starting {
        /// The message for clients.
        message: String,
        /// Whether the port has etcd's probes instead of Kvorum's.
        is_etcd_port: bool,
    },
}

/// Serves `listener` on behalf of `node` until the future is dropped.
///
/// # Errors
/// An [`io::Error`] if the listener cannot be used.
pub async fn serve_unavailable(
    listener: std::net::TcpListener,
    acceptor: Arc<Acceptor>,
    node: Arc<Unavailable>,
) -> io::Result<Infallible> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(timeout(CONNECTION_TIMEOUT, serve_connection(stream, Arc::clone(&acceptor), Arc::clone(&node))));
                }
                Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
            },
        }
    }
}

async fn serve_connection(stream: TcpStream, acceptor: Arc<Acceptor>, node: Arc<Unavailable>) {
    let Some(accepted) = acceptor.accept(stream).await else { return };
    let is_for_peers = accepted.is_for_peers;
    let has_cluster_secret = accepted.knows_secret;
    let service = service_fn(|request| respond(request, is_for_peers, has_cluster_secret, &node));
    let mut http = http1::Builder::new();
    http.title_case_headers(true);
    // A client that has disconnected needs no response.
    let _ = http.keep_alive(false).serve_connection(TokioIo::new(accepted.stream), service).await;
}

async fn respond(
    request: Request<Incoming>,
    is_for_peers: bool,
    has_cluster_secret: bool,
    node: &Unavailable,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
    let is_health = head.uri.path() == "/health";

    // A liveness probe succeeds, and every other request gets the reason why the node cannot serve.
    let (liveness, error) = match node {
        Unavailable::Quarantined(node) => {
            let peer =
                if is_for_peers { PeerRequest::from_headers(header, has_cluster_secret) } else { None };
            let (code, message) = node.reject(peer);
            let error = json!({ "code": code, "message": message, "details": { "corrupt_log": true } });
            (is_health.then_some("alive"), error)
        }
        Unavailable::Starting { message, is_etcd_port } => {
            let is_liveness = if *is_etcd_port { is_etcd_liveness(&head.uri) } else { is_health };
            (is_liveness.then_some("starting"), json!({ "code": ErrorCode::Unavailable, "message": message }))
        }
    };

    // Closing the connection with an unread body could lose the response.
    let _ = timeout(DRAIN_LIMITS.0, Limited::new(body, DRAIN_LIMITS.1).collect()).await;

    let (status, body) = match liveness {
        Some(status) => (StatusCode::OK, json!({ "status": status })),
        None => (StatusCode::SERVICE_UNAVAILABLE, json!({ "error": error })),
    };
    let mut response = Response::new(Full::from(body.to_string()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if !status.is_success() {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    Ok(response)
}

/// Returns whether `uri` is a liveness probe of etcd. Before `/livez` existed, that was the serializable health check.
fn is_etcd_liveness(uri: &Uri) -> bool {
    match uri.path() {
        "/livez" | "/livez/serializable_read" => true,
        "/health" => uri.query().unwrap_or_default().split('&').any(|pair| pair == "serializable=true"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn unavailable_node_spells_header_names_as_etcd_does() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();

        let (stream, _) = listener.accept().await.unwrap();
        let node = Unavailable::Starting { message: "starting".to_owned(), is_etcd_port: true };
        Box::pin(serve_connection(stream, Arc::default(), Arc::new(node))).await;

        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        for expected in ["HTTP/1.1 503 ", "\r\nContent-Length: ", "\r\nRetry-After: "] {
            assert!(response.contains(expected), "{response}");
        }
    }
}
