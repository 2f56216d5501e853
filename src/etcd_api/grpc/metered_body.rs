//! An HTTP body whose bytes pass through a meter, which may reject them.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

/// Charges the bytes of a body to a limit.
pub(in crate::etcd_api) trait Meter: Unpin {
    /// The error with which the body fails.
    type Error;

    /// Called when the next chunk is polled, which means that the previous one was consumed.
    fn on_poll(&mut self) {}

    /// Charges the next chunk.
    ///
    /// # Errors
    /// `Self::Error` if the chunk does not fit. The body then fails with it.
    fn count(&mut self, data: &[u8]) -> Result<(), Self::Error>;
}

/// A `body` whose data passes through `meter`.
#[derive(Debug)]
pub(in crate::etcd_api) struct Metered<B, M> {
    pub(in crate::etcd_api) body: B,
    pub(in crate::etcd_api) meter: M,
}

impl<B, M: Meter> HttpBody for Metered<B, M>
where
    B: HttpBody<Data = Bytes, Error: Into<M::Error>> + Unpin,
{
    type Data = Bytes;
    type Error = M::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, M::Error>>> {
        self.meter.on_poll();
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context).map_err(Into::into)?).map(|frame| {
            frame.data_ref().map_or(Ok(()), |data| self.meter.count(data))?;
            Ok(frame)
        });
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
