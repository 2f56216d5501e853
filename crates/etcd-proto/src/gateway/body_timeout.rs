//! Progress timeout for request bodies.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::codegen::StdError;

use super::response::body_error;

/// The timeout restarts each time this many bytes have arrived.
const PROGRESS_BYTES: usize = 64 << 10;

/// A body that fails with `DeadlineExceeded` unless each 64 KiB arrives within the timeout.
///
/// Only the time spent waiting for the inner body counts, not the time that the reader takes between two frames. So
/// wrap the client's own body, inside any layer that may wait for the server. No timer is started for a body that is
/// immediately available.
#[derive(Debug)]
pub struct TimeoutBody<B> {
    body: Pin<Box<B>>,
    timeout: Duration,
    /// What is left of the timeout for the current 64 KiB.
    remaining: Duration,
    /// Runs while a frame is awaited.
    timer: Option<Pin<Box<Sleep>>>,
    progress: usize,
}

impl<B> TimeoutBody<B> {
    /// Wraps `body` with the given timeout.
    pub fn new(body: B, timeout: Duration) -> Self {
        Self { body: Box::pin(body), timeout, remaining: timeout, timer: None, progress: 0 }
    }
}

impl<B> HttpBody for TimeoutBody<B>
where
    B: HttpBody<Data = Bytes>,
    B::Error: Into<StdError>,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.body.as_mut().poll_frame(context) {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(timer) = self.timer.take() {
                    self.remaining = timer.deadline().saturating_duration_since(Instant::now());
                }
                self.progress += frame.data_ref().map_or(0, Bytes::len);
                if self.progress >= PROGRESS_BYTES {
                    self.progress = 0;
                    self.remaining = self.timeout;
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(body_error(&error.into())))),
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending => {
                let remaining = self.remaining;
                let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(remaining)));
                let stalled = || Status::deadline_exceeded("the body of the request did not arrive in time");
                timer.as_mut().poll(context).map(|()| Some(Err(stalled())))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
