//! One HTTP request-response exchange on a stream, and its errors.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::Poll;

use http::HeaderValue;
use kvorum_client_tls::TlsFault;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, Sleep};

use crate::client::OpOutcome;
use crate::connect::{Connector, Stream};
use crate::http1::{Malformed, RequestTemplate, Response, ResponseReader, Shape};

/// Ample for a status or login response, which is a few hundred bytes.
const MAX_BODY_BYTES: usize = 64 * 1024;

/// Why a request got no valid response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("connect: {0}")]
    Connect(io::Error),
    #[error("transport: {0}")]
    Transport(io::Error),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("request timed out")]
    Timeout,
    #[error("the response is not a valid status")]
    InvalidStatus,
    #[error("HTTP/2: {0}")]
    Http2(hyper::Error),
    #[error("{fault}; {}", .fault.hint())]
    Tls { fault: TlsFault },
    #[error("the response is not a single message of the expected type")]
    InvalidMessage,
}

impl Failure {
    /// Returns the short name under which this failure is counted.
    pub(crate) fn kind(&self) -> String {
        match self {
            Self::Connect(error) => format!("connect: {}", error.kind()),
            Self::Transport(error) => format!("transport: {}", error.kind()),
            Self::Malformed(_) | Self::InvalidStatus | Self::InvalidMessage => {
                "malformed response".to_owned()
            }
            Self::Http2(_) => "transport: HTTP/2".to_owned(),
            Self::Tls { .. } => "connect: TLS".to_owned(),
            Self::Timeout => "timeout".to_owned(),
        }
    }

    /// Classifies an I/O error on an established connection.
    fn transport(error: io::Error) -> Self {
        TlsFault::from_error(&error).map_or_else(|| Self::Transport(error), |fault| Self::Tls { fault })
    }
}

impl From<hyper::Error> for Failure {
    fn from(error: hyper::Error) -> Self {
        TlsFault::from_error(&error).map_or_else(|| Self::Http2(error), |fault| Self::Tls { fault })
    }
}

impl From<Failure> for OpOutcome {
    fn from(failure: Failure) -> Self {
        Self::Failed { kind: failure.kind(), detail: failure.to_string() }
    }
}

/// Sends one request on a new connection and returns the response body. `start` is the method and path.
pub(crate) async fn request_once(
    connector: &Connector,
    endpoint: &str,
    token: Option<&HeaderValue>,
    start: &'static str,
    json: Option<&str>,
) -> Result<Vec<u8>, Failure> {
    let shape = Shape { start, body_start: json.map(|_| ""), has_value: json.is_some(), ..Shape::default() };
    let json = json.unwrap_or_default().as_bytes();
    let request = RequestTemplate::new(shape, endpoint, token, 0, json.len());
    let mut reader = ResponseReader::new(MAX_BODY_BYTES);
    exchange(&mut connector.connect(endpoint).await?, &request, json, &mut reader, &mut [0; 2048]).await?;
    Ok(reader.body_start().to_vec())
}

/// Sends the request with `value` inserted, and reads the whole response.
///
/// # Cancel safety
/// Not cancel safe: if the future is dropped midway, the stream must be closed.
pub(crate) async fn exchange(
    stream: &mut Stream,
    request: &RequestTemplate,
    value: &[u8],
    reader: &mut ResponseReader,
    buffer: &mut [u8],
) -> Result<Response, Failure> {
    let (head, tail) = request.parts();
    if request.has_value() {
        write_parts(stream, &mut [IoSlice::new(head), IoSlice::new(value), IoSlice::new(tail)]).await
    } else {
        stream.write_all(head).await
    }
    .map_err(Failure::transport)?;
    reader.reset();
    loop {
        let len = stream.read(buffer).await.map_err(Failure::transport)?;
        let read = buffer.get(..len).unwrap_or_default();
        if read.is_empty() {
            return Err(Failure::Transport(io::ErrorKind::UnexpectedEof.into()));
        }
        if let Some(response) = reader.feed(read)? {
            return Ok(response);
        }
    }
}

async fn write_parts(stream: &mut Stream, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !parts.is_empty() {
        let written = stream.write_vectored(parts).await?;
        if written == 0 && parts.iter().any(|part| !part.is_empty()) {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut parts, written);
    }
    Ok(())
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
