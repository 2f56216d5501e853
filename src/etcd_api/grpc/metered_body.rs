//! A body whose bytes are counted as they pass, by a rule that may refuse them.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

/// A rule by which the bytes of a body count among those in flight.
pub(in crate::etcd_api) trait Meter: Unpin {
    /// The failure of the body.
    type Error;

    /// Notes that the next part is asked for, so that the one before it was taken.
    fn asked(&mut self) {}

    /// Counts the next part.
    ///
    /// # Errors
    /// When it does not fit; the body fails with that.
    fn count(&mut self, data: &[u8]) -> Result<(), Self::Error>;
}

/// A `body` that passes its `meter`.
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
        self.meter.asked();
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
