//! Charges the unread input of a stream to its caller.
//!
//! The HTTP/2 library buffers a whole flow-control window for a stream that is not read, and cannot be asked how much
//! it holds. A task therefore moves the input into a buffer that is counted. It stops only after it has paid for
//! the window too.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;

use super::request_body::RequestBytes;
use super::server::STREAM_WINDOW;

/// Size of the buffer from which the client must wait.
const FULL_BYTES: usize = 64 << 10;
/// Maximum that is passed on at a time, because it is no longer counted then.
const CHUNK_BYTES: usize = 16 << 10;

struct ReadAhead {
    buffer: Mutex<Vec<u8>>,
    /// The most that the stream has needed since the buffer was last empty.
    charge: RequestBytes,
    added: Notify,
    taken: Notify,
}

impl ReadAhead {
    async fn fill(self: Arc<Self>, mut body: Body) -> Result<(), Status> {
        while let Some(frame) = body.frame().await.transpose()? {
            self.add(&frame.into_data().unwrap_or_default())?;
            while self.buffer.lock().len() >= FULL_BYTES {
                self.taken.notified().await;
            }
        }
        Ok(())
    }

    fn add(&self, data: &[u8]) -> Result<(), Status> {
        let mut buffer = self.buffer.lock();
        buffer.extend_from_slice(data);
        self.added.notify_one();
        let window = if buffer.len() >= FULL_BYTES { STREAM_WINDOW as usize } else { 0 };
        self.charge.grow_to(buffer.capacity() + window).inspect_err(|_| {
            *buffer = Vec::new();
            self.charge.release();
        })
    }

    fn take(&self) -> Option<Bytes> {
        let mut buffer = self.buffer.lock();
        self.taken.notify_one();
        if buffer.len() > CHUNK_BYTES {
            return Some(buffer.drain(..CHUNK_BYTES).collect());
        }
        self.charge.release();
        Some(Bytes::from(std::mem::take(&mut *buffer))).filter(|data| !data.is_empty())
    }
}

/// Returns the data of `body`, which is read ahead at the expense of `charge`. It fails with `ResourceExhausted` if
/// that does not fit.
pub(super) fn read_ahead(body: Body, charge: RequestBytes) -> Body {
    let shared =
        Arc::new(ReadAhead { buffer: Mutex::default(), charge, added: Notify::new(), taken: Notify::new() });
    // Dropping the set ends the task.
    let task = JoinSet::from_iter([Arc::clone(&shared).fill(body)]);
    let frames = stream::try_unfold((shared, task, None), |(shared, mut task, mut end)| async move {
        loop {
            if let Some(data) = shared.take() {
                return Ok(Some((Frame::data(data), (shared, task, end))));
            }
            if let Some(end) = end {
                return Result::<(), Status>::map(end, |()| None);
            }
            tokio::select! {
                () = shared.added.notified() => {}
                ended = task.join_next() => end = Some(ended.and_then(Result::ok).unwrap_or(Ok(()))),
            }
        }
    });
    Body::new(StreamBody::new(frames))
}

#[cfg(test)]
mod tests {
    use kvorum_core::memory_budget::MemoryBudget;

    use super::*;
    use crate::admission::overload::OverloadReporter;
    use crate::etcd_api::tests::parts;

    #[tokio::test]
    async fn unread_input_is_charged_and_ends_the_stream_that_does_not_fit() {
        let (budget, input) =
            (MemoryBudget::new(256 << 10), (0..40).map(|n| vec![n; CHUNK_BYTES]).collect::<Vec<_>>());
        let open = async |input: &[Vec<u8>]| {
            let body = read_ahead(
                Body::new(parts(input.to_vec())),
                RequestBytes::new(&budget, &OverloadReporter::new(1)),
            );
            tokio::task::yield_now().await;
            body
        };
        let (first, second, modest) = (open(&input).await, open(&input).await, open(&[vec![7; 100]]).await);
        assert!(budget.reserved() > STREAM_WINDOW as usize);
        assert_eq!(second.collect().await.unwrap_err().code(), tonic::Code::ResourceExhausted);
        assert_eq!(modest.collect().await.unwrap().to_bytes(), vec![7; 100]);
        assert_eq!(first.collect().await.unwrap().to_bytes(), input.concat());
        assert_eq!(budget.reserved(), 0);
    }
}
