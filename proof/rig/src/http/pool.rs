//! A pool of connections to any node, for calls that nobody writes down.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::Connect;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::time::timeout;

use super::{Answer, Trouble};
use crate::dial::{Connector, Dialer, Protocol};

/// How long connections are kept that nobody uses.
const IDLE: Duration = Duration::from_secs(5);
/// How long a connection may take to be made; calls have limits of their own.
const CONNECT: Duration = Duration::from_secs(10);

/// A pool of connections; clones share them.
#[derive(Debug, Clone)]
pub struct Pool<C = Connector> {
    client: Client<C, Full<Bytes>>,
    /// The cluster's secret, which lets a caller do everything where nodes require a login.
    pub secret: Option<String>,
}

impl<C: Connect + Clone + Send + Sync + 'static> Pool<C> {
    /// A pool whose connections `connector` makes, and which keeps unused ones for `idle`.
    pub fn over(connector: C, idle: Duration) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_idle_timeout(idle).pool_timer(TokioTimer::new());
        Self { client: builder.build(connector), secret: None }
    }

    /// Sends once, and waits for the whole answer no longer than `limit`.
    pub async fn send(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: Bytes,
        limit: Duration,
    ) -> Result<Answer, Trouble> {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if let Some(secret) = &self.secret {
            request = request.header("authorization", format!("Bearer {secret}"));
        }
        let request = request.body(Full::new(body));
        let request = request.map_err(|error| Trouble::NotSent(format!("{method} {url}: {error}")))?;
        let lost = |why: String| Trouble::Lost(format!("{method} {url}: {why}"));
        let exchange = async {
            let response = self.client.request(request).await.map_err(|error| {
                let why = format!("{method} {url}: {error:?}");
                if error.is_connect() { Trouble::NotSent(why) } else { Trouble::Lost(why) }
            })?;
            let (head, body) = response.into_parts();
            let body = body.collect().await.map_err(|error| lost(error.to_string()))?.to_bytes();
            Ok(Answer { status: head.status.as_u16(), headers: head.headers, body })
        };
        timeout(limit, exchange).await.unwrap_or_else(|_| Err(lost(format!("no answer in {limit:?}"))))
    }
}

impl Pool {
    /// A pool whose connections go the way of `dialer`.
    pub fn new(secret: Option<String>, dialer: &Dialer) -> Self {
        Self { secret, ..Self::over(dialer.connector(Protocol::Http1, CONNECT), IDLE) }
    }

    /// Sends JSON to `HOST:PORT`; the error says why there is no answer.
    pub async fn ask(
        &self,
        method: &str,
        addr: &str,
        path: &str,
        body: String,
        limit: Duration,
    ) -> Result<Answer, String> {
        let (url, headers) = (format!("http://{addr}{path}"), [("content-type", "application/json")]);
        self.send(method, &url, &headers, body.into(), limit).await.map_err(|trouble| trouble.to_string())
    }

    /// Asks with `GET`.
    pub async fn get(&self, addr: &str, path: &str, limit: Duration) -> Result<Answer, String> {
        self.ask("GET", addr, path, String::new(), limit).await
    }

    /// Asks with `POST`.
    pub async fn post(
        &self,
        addr: &str,
        path: &str,
        body: String,
        limit: Duration,
    ) -> Result<Answer, String> {
        self.ask("POST", addr, path, body, limit).await
    }
}
