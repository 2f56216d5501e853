//! A minimal HTTP/1.1 client, over a single connection or a pool.
//!
//! It never retries, and an error says whether the request may have been sent.

mod pool;

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Collected, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST, HeaderMap};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

pub use self::pool::Pool;
use crate::dial::{CONNECT_TIMEOUT, Dialer, Protocol};

/// Maximum response size, far above anything these workloads produce.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// An HTTP request.
#[derive(Debug, Clone)]
pub struct HttpRequest {
    /// The method.
    pub method: Method,
    /// The path with its query.
    pub path: String,
    /// Headers in addition to those that every request has.
    pub headers: Vec<(&'static str, String)>,
    /// The body.
    pub body: String,
}

impl HttpRequest {
    /// Creates a request without a body or extra headers.
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), headers: Vec::new(), body: String::new() }
    }

    /// Sets the body.
    #[must_use]
    pub fn with_body(self, body: impl Into<String>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Adds a header.
    #[must_use]
    pub fn with_header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Adds an `authorization` header, if a value is given.
    #[must_use]
    pub fn with_authorization(self, authorization: Option<String>) -> Self {
        match authorization {
            Some(authorization) => self.with_header("authorization", authorization),
            None => self,
        }
    }

    fn into_hyper(self, addr: &str) -> Result<Request<Full<Bytes>>, SendError> {
        let mut request = Request::builder()
            .method(self.method)
            .uri(self.path)
            .header(HOST, addr)
            .header(CONTENT_TYPE, "application/json");
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        let body = Full::new(Bytes::from(self.body));
        request.body(body).map_err(|error| SendError::NotSent(format!("invalid request: {error}")))
    }
}

/// A complete HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

impl HttpResponse {
    /// Returns the body as JSON, or null if it is not valid JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or(Value::Null)
    }

    /// Returns the body as text, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Checks that the status is 2xx.
    pub fn ok(&self) -> Result<(), String> {
        if (200..300).contains(&self.status) {
            Ok(())
        } else {
            Err(format!("{}: {}", self.status, self.text()))
        }
    }

    /// Parses the JSON body of a 2xx response. Any other status is an error.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, String> {
        self.ok()?;
        serde_json::from_slice(&self.body).map_err(|error| format!("{error}: {}", self.text()))
    }

    /// Returns the `code` of an API error response.
    pub fn code(&self) -> Option<String> {
        self.json().pointer("/error/code")?.as_str().map(str::to_owned)
    }

    /// Parses a header as a number, with or without quotes.
    pub fn number(&self, name: &str) -> Option<i64> {
        self.headers.get(name)?.to_str().ok()?.trim_matches('"').parse().ok()
    }

    /// Creates a response by hand, for testing code that reads responses.
    pub fn new(status: u16, body: &str) -> Self {
        Self { status, headers: HeaderMap::new(), body: Bytes::from(body.to_owned()) }
    }

    /// Adds a header.
    #[must_use]
    pub fn with_header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.insert(name, value.parse().expect("a valid header value"));
        self
    }
}

/// Why a request got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The request was definitely not sent.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request may have been sent.
    #[error("lost: {0}")]
    Lost(String),
}

/// An HTTP connection that connects on demand.
#[derive(Debug)]
pub struct HttpConnection {
    addr: String,
    dialer: Dialer,
    sender: Option<SendRequest<Full<Bytes>>>,
    connections: u64,
}

impl HttpConnection {
    /// Creates a connection to `HOST:PORT`, without connecting yet.
    pub fn new(addr: &str, dialer: &Dialer) -> Self {
        Self { addr: addr.to_owned(), dialer: dialer.clone(), sender: None, connections: 0 }
    }

    /// Returns how many times it has connected: once, unless the connection was lost.
    pub fn connections(&self) -> u64 {
        self.connections
    }

    /// Sends the request once, and waits up to `limit` for the complete response.
    ///
    /// # Errors
    /// [`SendError`], which says whether the request may have been sent. The next request then reconnects.
    pub async fn send(&mut self, message: HttpRequest, limit: Duration) -> Result<HttpResponse, SendError> {
        let request = message.into_hyper(&self.addr)?;
        let mut sender = self.ready(limit.min(CONNECT_TIMEOUT)).await?;
        let exchange = async {
            let response = start(&mut sender, request).await?;
            let (parts, body) = response.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
            let body =
                body.map_err(|error| SendError::Lost(format!("incomplete response: {error}")))?.to_bytes();
            Ok(HttpResponse { status: parts.status.as_u16(), headers: parts.headers, body })
        };
        let complete = timeout(limit, exchange)
            .await
            .unwrap_or_else(|_| Err(SendError::Lost(format!("no response within {limit:?}"))))?;
        self.sender = Some(sender);
        Ok(complete)
    }

    /// Returns the existing connection if it is still usable, or else a new one.
    async fn ready(&mut self, limit: Duration) -> Result<SendRequest<Full<Bytes>>, SendError> {
        if let Some(mut sender) = self.sender.take()
            && let Ok(Ok(())) = timeout(limit, sender.ready()).await
        {
            return Ok(sender);
        }
        let sender = connect(&self.dialer, &self.addr, limit).await?;
        self.connections += 1;
        Ok(sender)
    }
}

async fn connect(
    dialer: &Dialer,
    addr: &str,
    limit: Duration,
) -> Result<SendRequest<Full<Bytes>>, SendError> {
    let connecting = async {
        let stream = dialer.connect(addr, Protocol::Http1).await.map_err(|error| error.to_string())?;
        http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())
    };
    let (sender, connection) = timeout(limit, connecting)
        .await
        .unwrap_or_else(|_| Err(format!("no connection within {limit:?}")))
        .map_err(SendError::NotSent)?;
    // Connection errors surface through the sender.
    tokio::spawn(connection);
    Ok(sender)
}

async fn start(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> Result<hyper::Response<Incoming>, SendError> {
    sender.try_send_request(request).await.map_err(|mut error| {
        // If hyper returns the request, none of it was written.
        if error.take_message().is_some() {
            SendError::NotSent(error.error().to_string())
        } else {
            SendError::Lost(error.error().to_string())
        }
    })
}

/// Opens a streaming response on a dedicated connection.
///
/// # Errors
/// [`StreamError`] if the node responds with a status other than 200, or does not respond.
pub async fn stream(
    dialer: &Dialer,
    addr: &str,
    message: HttpRequest,
    limit: Duration,
) -> Result<Incoming, StreamError> {
    let opening = async {
        let request = message.into_hyper(addr)?;
        let mut sender = connect(dialer, addr, limit).await?;
        start(&mut sender, request).await
    };
    let opened = timeout(limit, opening).await;
    let response =
        opened.unwrap_or_else(|_| Err(SendError::Lost(format!("no response within {limit:?}"))))?;
    if response.status().as_u16() == 200 {
        return Ok(response.into_body());
    }
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let body = timeout(limit, Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect()).await;
    let body =
        body.map_or_else(|_| Bytes::new(), |body| body.map_or_else(|_| Bytes::new(), Collected::to_bytes));
    Err(StreamError::Rejected(HttpResponse { status, headers, body }))
}

/// Why a stream could not be opened.
#[derive(Debug)]
pub enum StreamError {
    /// The node responded with a status other than 200.
    Rejected(HttpResponse),
    /// The node did not respond.
    NoResponse(SendError),
}

impl From<SendError> for StreamError {
    fn from(error: SendError) -> Self {
        Self::NoResponse(error)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    fn put_request() -> HttpRequest {
        HttpRequest::new(Method::PUT, "/v1/kv/a").with_body("x").with_header("if-match", "\"3\"")
    }

    #[tokio::test]
    async fn connection_is_reused_and_reopened() {
        let server = MockServer::steps([
            Step::reply(200, "one").with_header("etag", "\"12\""),
            Step::reply(404, r#"{"error":{"code":"not_found"}}"#),
            Step::Close,
            Step::reply(200, "three"),
        ])
        .await;
        let mut connection = HttpConnection::new(server.addr(), &Dialer::default());
        let first = connection.send(put_request(), LIMIT).await.unwrap();
        assert_eq!((first.status, first.text().as_str(), first.number("etag")), (200, "one", Some(12)));
        assert_eq!(connection.send(put_request(), LIMIT).await.unwrap().code().as_deref(), Some("not_found"));
        assert!(matches!(connection.send(put_request(), LIMIT).await, Err(SendError::Lost(_))));
        assert_eq!(connection.send(put_request(), LIMIT).await.unwrap().text(), "three");
        let seen = server.requests();
        assert_eq!(seen.len(), 4, "nothing is sent twice");
        assert_eq!(connection.connections(), 2, "one was closed");
        assert_eq!((seen[0].method.as_str(), seen[0].header("if-match")), ("PUT", Some("\"3\"")));
        assert_eq!((seen[0].target.as_str(), seen[0].body.as_slice()), ("/v1/kv/a", &b"x"[..]));
    }

    #[tokio::test]
    async fn timeout_is_lost_and_connect_failure_is_not_sent() {
        let server = MockServer::steps([Step::Hang]).await;
        let addr = server.addr().to_owned();
        let mut connection = HttpConnection::new(&addr, &Dialer::default());
        let timed_out = connection.send(put_request(), Duration::from_millis(300)).await.unwrap_err();
        assert_eq!(timed_out, SendError::Lost("no response within 300ms".to_owned()));
        let nowhere = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let mut connection = HttpConnection::new(&nowhere.to_string(), &Dialer::default());
        let error = connection.send(put_request(), LIMIT).await.unwrap_err();
        assert!(matches!(error, SendError::NotSent(_)), "{error:?}");
    }
}
