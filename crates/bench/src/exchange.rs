//! One HTTP request-response exchange on a stream, and its errors.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::{HeaderValue, Method, Request, Response, request};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use kvorum_client_tls::{TlsFault, describe_network_error};
use tokio::time::{Instant, Sleep};

use crate::client::OpOutcome;
use crate::connect::Connector;

/// More than any value that a server accepts.
const MAX_BODY_BYTES: usize = 1 << 30;

/// Why a request got no valid response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("connect: {}", describe_network_error(.0))]
    Connect(io::Error),
    #[error("transport: {}", describe_network_error(.0))]
    Transport(io::Error),
    #[error("request timed out")]
    Timeout,
    #[error("the response is not a valid status")]
    InvalidStatus,
    #[error("HTTP: {}", describe_network_error(.0))]
    Http(hyper::Error),
    #[error("{fault}; {}", .fault.hint())]
    Tls { fault: TlsFault },
    #[error("the response is not a single message of the expected type")]
    InvalidMessage,
}

impl Failure {
    /// Returns the short name under which this failure is counted.
    pub(crate) fn kind(&self) -> String {
        match self {
            Self::Connect(error) => format!("connect: {}", describe_kind(error)),
            Self::Transport(error) => format!("transport: {}", describe_kind(error)),
            Self::InvalidStatus | Self::InvalidMessage => "malformed response".to_owned(),
            Self::Http(_) => "transport: HTTP".to_owned(),
            Self::Tls { .. } => "connect: TLS".to_owned(),
            Self::Timeout => "timeout".to_owned(),
        }
    }
}

/// Names the kind of `error`, unless the standard library's name would tell a user nothing.
fn describe_kind(error: &io::Error) -> String {
    let kind = error.kind().to_string();
    match kind.as_str() {
        "uncategorized error" | "other error" | "unexpected end of file" => describe_network_error(error),
        _ => kind,
    }
}

impl From<hyper::Error> for Failure {
    fn from(error: hyper::Error) -> Self {
        // Hyper's message omits the cause.
        let cause = std::error::Error::source(&error).and_then(|it| it.downcast_ref()).map(io::Error::kind);
        match (TlsFault::from_error(&error), cause) {
            (Some(fault), _) => Self::Tls { fault },
            (None, Some(kind)) => Self::Transport(kind.into()),
            (None, None) if error.is_incomplete_message() => {
                Self::Transport(io::ErrorKind::UnexpectedEof.into())
            }
            (None, None) => Self::Http(error),
        }
    }
}

impl From<Failure> for OpOutcome {
    fn from(failure: Failure) -> Self {
        Self::Failed { kind: failure.kind(), detail: failure.to_string() }
    }
}

/// An HTTP/1.1 connection, which closes when it is dropped.
pub(crate) struct HttpConnection {
    sender: SendRequest<Full<Bytes>>,
    host: String,
    token: Option<HeaderValue>,
}

impl HttpConnection {
    /// Connects to `host`. Every request will carry `token`.
    pub(crate) async fn open(
        connector: &Connector,
        host: &str,
        token: Option<&HeaderValue>,
    ) -> Result<Self, Failure> {
        let (sender, connection) = http1::handshake(TokioIo::new(connector.connect(host).await?)).await?;
        tokio::spawn(connection);
        Ok(Self { sender, host: host.to_owned(), token: token.cloned() })
    }

    /// Waits until the connection can take a request, and returns false if the server has closed it.
    pub(crate) async fn is_ready(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Sends a request and reads the whole response. The body of a `POST` is JSON.
    pub(crate) async fn send(
        &mut self,
        head: request::Builder,
        body: Bytes,
    ) -> Result<Response<Bytes>, Failure> {
        let request = head.header(HOST, &self.host).body(Full::new(body));
        let mut request = request.map_err(|error| Failure::Transport(io::Error::other(error)))?;
        if request.method() == Method::POST {
            request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        request.headers_mut().extend(self.token.clone().map(|token| (AUTHORIZATION, token)));
        let (head, body) = self.sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
        Ok(Response::from_parts(
            head,
            body.map_err(|error| Failure::Transport(io::Error::other(error)))?.to_bytes(),
        ))
    }
}

/// Sends one request on a new connection and returns the response body. With `json`, it is a `POST`.
pub(crate) async fn request_once(
    connector: &Connector,
    endpoint: &str,
    token: Option<&HeaderValue>,
    path: &str,
    json: Option<String>,
) -> Result<Bytes, Failure> {
    let head = if json.is_some() { Request::post(path) } else { Request::get(path) };
    let mut connection = HttpConnection::open(connector, endpoint, token).await?;
    Ok(connection.send(head, json.unwrap_or_default().into()).await?.into_body())
}

/// Awaits `work`, or returns `None` once `deadline` has passed.
///
/// The timer is reset only when it fires, not for every operation: resetting it costs about as much as all
/// other work per response.
pub(crate) async fn with_deadline<F: Future>(
    timer: &mut Pin<Box<Sleep>>,
    deadline: Instant,
    work: F,
) -> Option<F::Output> {
    let mut work = pin!(work);
    poll_fn(|context| {
        if let Poll::Ready(output) = work.as_mut().poll(context) {
            return Poll::Ready(Some(output));
        }
        while timer.as_mut().poll(context).is_ready() {
            if Instant::now() >= deadline {
                return Poll::Ready(None);
            }
            timer.as_mut().reset(deadline);
        }
        Poll::Pending
    })
    .await
}
