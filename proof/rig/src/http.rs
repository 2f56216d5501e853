//! HTTP/1.1 as a client without opinions speaks it: over one connection, or over a pool of them.
//!
//! Nothing is ever sent twice, and what ends without an answer says whether the call can
//! have been sent at all.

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
use crate::dial::{CONNECT, Dialer, Protocol};

/// No answer of these workloads comes near this.
const LARGEST: usize = 32 << 20;

/// The request.
#[derive(Debug, Clone)]
pub struct Question {
    /// The method.
    pub method: Method,
    /// The path with its query.
    pub path: String,
    /// Headers besides those that every call has.
    pub headers: Vec<(&'static str, String)>,
    /// The body.
    pub body: String,
}

impl Question {
    /// A call without body or headers of its own.
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), headers: Vec::new(), body: String::new() }
    }

    /// The same with a body.
    #[must_use]
    pub fn with_body(self, body: impl Into<String>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// The same with a header.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// The same with the header that says who asks, if there is one.
    #[must_use]
    pub fn by(self, authorization: Option<String>) -> Self {
        match authorization {
            Some(authorization) => self.with("authorization", authorization),
            None => self,
        }
    }

    fn request(self, addr: &str) -> Result<Request<Full<Bytes>>, Trouble> {
        let mut request = Request::builder()
            .method(self.method)
            .uri(self.path)
            .header(HOST, addr)
            .header(CONTENT_TYPE, "application/json");
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        let body = Full::new(Bytes::from(self.body));
        request.body(body).map_err(|error| Trouble::NotSent(format!("cannot be asked: {error}")))
    }
}

/// A whole answer.
#[derive(Debug)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

impl Answer {
    /// The body as JSON, null if it is none.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or(Value::Null)
    }

    /// The body as text for people: what is no UTF-8 is replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Checks that it is a 2xx.
    pub fn ok(&self) -> Result<(), String> {
        if (200..300).contains(&self.status) {
            Ok(())
        } else {
            Err(format!("{}: {}", self.status, self.text()))
        }
    }

    /// The content of a 2xx; anything else is an error.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, String> {
        self.ok()?;
        serde_json::from_slice(&self.body).map_err(|error| format!("{error}: {}", self.text()))
    }

    /// The code of an error in the API's form.
    pub fn code(&self) -> Option<String> {
        self.json().pointer("/error/code")?.as_str().map(str::to_owned)
    }

    /// The number in a header, with or without quotes.
    pub fn number(&self, name: &str) -> Option<i64> {
        self.headers.get(name)?.to_str().ok()?.trim_matches('"').parse().ok()
    }

    /// An answer that no node gave, for tests of those who read answers.
    pub fn of(status: u16, body: &str) -> Self {
        Self { status, headers: HeaderMap::new(), body: Bytes::from(body.to_owned()) }
    }

    /// The same with a header.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.insert(name, value.parse().expect("it can stand in a header"));
        self
    }
}

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Trouble {
    /// It was certainly not sent.
    #[error("not sent: {0}")]
    NotSent(String),
    /// It may have been sent.
    #[error("lost: {0}")]
    Lost(String),
}

/// A connection that is made when it is needed.
#[derive(Debug)]
pub struct Link {
    addr: String,
    dialer: Dialer,
    sender: Option<SendRequest<Full<Bytes>>>,
    connections: u64,
}

impl Link {
    /// A connection to `HOST:PORT`, which is not made yet.
    pub fn new(addr: &str, dialer: &Dialer) -> Self {
        Self { addr: addr.to_owned(), dialer: dialer.clone(), sender: None, connections: 0 }
    }

    /// How often it was made: once, unless it was lost.
    pub fn connections(&self) -> u64 {
        self.connections
    }

    /// Sends once, and waits for the whole answer no longer than `limit`.
    ///
    /// # Errors
    /// Tells if it can have been sent. The next call makes a new connection.
    pub async fn send(&mut self, question: Question, limit: Duration) -> Result<Answer, Trouble> {
        let request = question.request(&self.addr)?;
        let mut sender = self.ready(limit.min(CONNECT)).await?;
        let exchange = async {
            let response = start(&mut sender, request).await?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, LARGEST).collect().await;
            let body = body.map_err(|error| Trouble::Lost(format!("answer broke off: {error}")))?.to_bytes();
            Ok(Answer { status: head.status.as_u16(), headers: head.headers, body })
        };
        let answer = timeout(limit, exchange)
            .await
            .unwrap_or_else(|_| Err(Trouble::Lost(format!("no answer within {limit:?}"))))?;
        self.sender = Some(sender);
        Ok(answer)
    }

    /// The connection that there is, if it still stands, else a new one.
    async fn ready(&mut self, limit: Duration) -> Result<SendRequest<Full<Bytes>>, Trouble> {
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

async fn connect(dialer: &Dialer, addr: &str, limit: Duration) -> Result<SendRequest<Full<Bytes>>, Trouble> {
    let connecting = async {
        let stream = dialer.connect(addr, Protocol::Http1).await.map_err(|error| error.to_string())?;
        http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())
    };
    let (sender, connection) = timeout(limit, connecting)
        .await
        .unwrap_or_else(|_| Err(format!("no connection within {limit:?}")))
        .map_err(Trouble::NotSent)?;
    // Its end shows in the sender.
    tokio::spawn(connection);
    Ok(sender)
}

async fn start(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> Result<hyper::Response<Incoming>, Trouble> {
    sender.try_send_request(request).await.map_err(|mut error| {
        // A request that is given back did not begin to be written.
        if error.take_message().is_some() {
            Trouble::NotSent(error.error().to_string())
        } else {
            Trouble::Lost(error.error().to_string())
        }
    })
}

/// Opens an answer that has no end, over a connection of its own.
///
/// # Errors
/// The answer that came instead.
pub async fn stream(
    dialer: &Dialer,
    addr: &str,
    question: Question,
    limit: Duration,
) -> Result<Incoming, StreamRefused> {
    let opening = async {
        let request = question.request(addr)?;
        let mut sender = connect(dialer, addr, limit).await?;
        start(&mut sender, request).await
    };
    let opened = timeout(limit, opening).await;
    let response = opened.unwrap_or_else(|_| Err(Trouble::Lost(format!("no answer within {limit:?}"))))?;
    if response.status().as_u16() == 200 {
        return Ok(response.into_body());
    }
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let body = timeout(limit, Limited::new(response.into_body(), LARGEST).collect()).await;
    let body =
        body.map_or_else(|_| Bytes::new(), |body| body.map_or_else(|_| Bytes::new(), Collected::to_bytes));
    Err(StreamRefused::Told(Answer { status, headers, body }))
}

/// Why a stream did not open.
#[derive(Debug)]
pub enum StreamRefused {
    /// The node answered otherwise.
    Told(Answer),
    /// It did not answer.
    Silent(Trouble),
}

impl From<Trouble> for StreamRefused {
    fn from(trouble: Trouble) -> Self {
        Self::Silent(trouble)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{Scripted, Step};

    use super::*;

    const LIMIT: Duration = Duration::from_millis(300);

    fn question() -> Question {
        Question::new(Method::PUT, "/v1/kv/a").with_body("x").with("if-match", "\"3\"")
    }

    #[tokio::test]
    async fn a_connection_is_kept_and_replaced() {
        let server = Scripted::steps([
            Step::reply(200, "one").with("etag", "\"12\""),
            Step::reply(404, r#"{"error":{"code":"not_found"}}"#),
            Step::Close,
            Step::reply(200, "three"),
        ])
        .await;
        let mut link = Link::new(server.addr(), &Dialer::default());
        let first = link.send(question(), LIMIT).await.unwrap();
        assert_eq!((first.status, first.text().as_str(), first.number("etag")), (200, "one", Some(12)));
        assert_eq!(link.send(question(), LIMIT).await.unwrap().code().as_deref(), Some("not_found"));
        assert!(matches!(link.send(question(), LIMIT).await, Err(Trouble::Lost(_))));
        assert_eq!(link.send(question(), LIMIT).await.unwrap().text(), "three");
        let seen = server.requests();
        assert_eq!(seen.len(), 4, "nothing is sent twice");
        assert_eq!(link.connections(), 2, "one was closed");
        assert_eq!((seen[0].method.as_str(), seen[0].header("if-match")), ("PUT", Some("\"3\"")));
        assert_eq!((seen[0].target.as_str(), seen[0].body.as_slice()), ("/v1/kv/a", &b"x"[..]));
    }

    #[tokio::test]
    async fn silence_may_have_been_heard_and_a_refused_connection_not() {
        let server = Scripted::steps([Step::Hang]).await;
        let addr = server.addr().to_owned();
        let mut link = Link::new(&addr, &Dialer::default());
        let silence = link.send(question(), LIMIT).await.unwrap_err();
        assert_eq!(silence, Trouble::Lost("no answer within 300ms".to_owned()));
        let nowhere = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let mut link = Link::new(&nowhere.to_string(), &Dialer::default());
        let refused = link.send(question(), LIMIT).await.unwrap_err();
        assert!(matches!(refused, Trouble::NotSent(_)), "{refused:?}");
    }
}
