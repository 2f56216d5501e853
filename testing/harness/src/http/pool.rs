//! A connection pool to any node, for requests that are not recorded in a history.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::Connect;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::time::timeout;

use super::{HttpResponse, SendError};
use crate::dial::{Connector, Dialer, Protocol};

/// Idle timeout of pooled connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connect timeout. Each request has its own timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection pool. Clones share the connections.
#[derive(Debug, Clone)]
pub struct Pool<C = Connector> {
    client: Client<C, Full<Bytes>>,
    /// The cluster secret, which grants full access when authentication is enabled.
    pub secret: Option<String>,
}

impl<C: Connect + Clone + Send + Sync + 'static> Pool<C> {
    /// Creates a pool that connects with `connector` and keeps unused connections for `idle`.
    pub fn with_connector(connector: C, idle: Duration) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_idle_timeout(idle).pool_timer(TokioTimer::new());
        Self { client: builder.build(connector), secret: None }
    }

    /// Sends the request once, and waits up to `limit` for the complete response.
    pub async fn send(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: Bytes,
        limit: Duration,
    ) -> Result<HttpResponse, SendError> {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if let Some(secret) = &self.secret {
            request = request.header("authorization", format!("Bearer {secret}"));
        }
        let request = request.body(Full::new(body));
        let request = request.map_err(|error| SendError::NotSent(format!("{method} {url}: {error}")))?;
        let lost = |reason: String| SendError::Lost(format!("{method} {url}: {reason}"));
        let exchange = async {
            let response = self.client.request(request).await.map_err(|error| {
                let reason = format!("{method} {url}: {error:?}");
                if error.is_connect() { SendError::NotSent(reason) } else { SendError::Lost(reason) }
            })?;
            let (parts, body) = response.into_parts();
            let body = body.collect().await.map_err(|error| lost(error.to_string()))?.to_bytes();
            Ok(HttpResponse { status: parts.status.as_u16(), headers: parts.headers, body })
        };
        timeout(limit, exchange).await.unwrap_or_else(|_| Err(lost(format!("no response within {limit:?}"))))
    }
}

impl Pool {
    /// Creates a pool that connects through `dialer`.
    pub fn new(secret: Option<String>, dialer: &Dialer) -> Self {
        Self {
            secret,
            ..Self::with_connector(dialer.connector(Protocol::Http1, CONNECT_TIMEOUT), IDLE_TIMEOUT)
        }
    }

    /// Sends a JSON request to `HOST:PORT`. The error says why there was no response.
    pub async fn send_json(
        &self,
        method: &str,
        addr: &str,
        path: &str,
        body: String,
        limit: Duration,
    ) -> Result<HttpResponse, String> {
        let (url, headers) = (format!("http://{addr}{path}"), [("content-type", "application/json")]);
        self.send(method, &url, &headers, body.into(), limit).await.map_err(|error| error.to_string())
    }

    /// Sends a `GET` request.
    pub async fn get(&self, addr: &str, path: &str, limit: Duration) -> Result<HttpResponse, String> {
        self.send_json("GET", addr, path, String::new(), limit).await
    }

    /// Sends a `POST` request.
    pub async fn post(
        &self,
        addr: &str,
        path: &str,
        body: String,
        limit: Duration,
    ) -> Result<HttpResponse, String> {
        self.send_json("POST", addr, path, body, limit).await
    }
}
