//! Stream wrapper that coalesces small writes.
//!
//! One task serves an HTTP/2 connection with many requests. A Raft log batch completes many responses at
//! once, but the task is woken by the first and would send each one separately. h2 also sends a payload of a
//! few hundred bytes on its own if the stream supports vectored writes. Each such write costs more than the
//! response it carries. This wrapper therefore yields to other ready tasks before sending, and copies short
//! writes into one buffer.
//!
//! A flush always sends the buffer, so no response waits for another that may never come.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum bytes buffered between flushes. Larger writes are not copied.
const MAX_BUFFERED_BYTES: usize = 16 << 10;

/// Coalesces writes to `S`. Reads pass through.
#[derive(Debug)]
pub struct CoalescingStream<S> {
    stream: S,
    /// Buffered bytes. Those from `sent` onwards have not been written to `stream` yet.
    buffered: Vec<u8>,
    sent: usize,
    /// Whether this task has yielded since the last flush.
    has_yielded: bool,
}

impl<S> CoalescingStream<S> {
    /// Wraps `stream` with an empty buffer.
    pub fn new(stream: S) -> Self {
        Self { stream, buffered: Vec::new(), sent: 0, has_yielded: false }
    }

    /// Yields to other ready tasks, once per flush.
    fn poll_yield(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.has_yielded {
            return Poll::Ready(());
        }
        self.has_yielded = true;
        // A task that is woken while running goes to the back of the run queue.
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<S: AsyncWrite + Unpin> CoalescingStream<S> {
    /// Sends the buffer followed by `more`. Returns how many bytes of `more` were sent, which is zero only if
    /// it is empty.
    fn poll_send(&mut self, context: &mut Context<'_>, more: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            debug_assert!(self.sent <= self.buffered.len());
            let buffered = self.buffered.get(self.sent..).unwrap_or_default();
            if buffered.is_empty() {
                self.buffered.clear();
                self.sent = 0;
                if more.is_empty() {
                    return Poll::Ready(Ok(0));
                }
                return Pin::new(&mut self.stream).poll_write(context, more);
            }
            let parts = [IoSlice::new(buffered), IoSlice::new(more)];
            let sent = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, &parts))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let sent_from_more = sent.saturating_sub(buffered.len());
            self.sent += sent - sent_from_more;
            if sent_from_more > 0 {
                self.buffered.clear();
                self.sent = 0;
                return Poll::Ready(Ok(sent_from_more));
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

/// Reports no support for vectored writes, which makes h2 coalesce short payloads.
impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_yield(context));
        if self.buffered.len() + bytes.len() <= MAX_BUFFERED_BYTES {
            self.buffered.extend_from_slice(bytes);
            return Poll::Ready(Ok(bytes.len()));
        }
        self.poll_send(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context, &[]))?;
        self.has_yielded = false;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context, &[]))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// Test writer that records each write, accepts at most `max_write` bytes at a time, and returns
    /// `Pending` on every other call.
    #[derive(Debug, Clone, Default)]
    struct ThrottledWriter {
        max_write: usize,
        writes: Arc<Mutex<Vec<Vec<u8>>>>,
        is_full: bool,
    }

    impl ThrottledWriter {
        fn new(max_write: usize) -> Self {
            Self { max_write, ..Self::default() }
        }

        fn writes(&self) -> Vec<usize> {
            self.writes.lock().unwrap().iter().map(Vec::len).collect()
        }

        fn bytes(&self) -> Vec<u8> {
            self.writes.lock().unwrap().concat()
        }
    }

    impl AsyncWrite for ThrottledWriter {
        fn poll_write(
            self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(context, &[IoSlice::new(bytes)])
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            parts: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            self.is_full = !self.is_full;
            if self.is_full {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let max_write = self.max_write;
            let accepted: Vec<u8> =
                parts.iter().flat_map(|part| part.iter().copied()).take(max_write).collect();
            let count = accepted.len();
            self.writes.lock().unwrap().push(accepted);
            Poll::Ready(Ok(count))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn short_writes_are_coalesced_until_flush() {
        let sink = ThrottledWriter::new(usize::MAX);
        let mut stream = CoalescingStream::new(sink.clone());
        for _ in 0..10 {
            stream.write_all(b"some bytes").await.unwrap();
        }
        assert_eq!(sink.writes(), []);
        stream.flush().await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(sink.writes(), [100]);
        stream.write_all(b"last").await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(sink.writes(), [100, 4]);
    }

    #[tokio::test]
    async fn large_write_is_sent_together_with_buffer() {
        let sink = ThrottledWriter::new(usize::MAX);
        let mut stream = CoalescingStream::new(sink.clone());
        stream.write_all(b"head").await.unwrap();
        stream.write_all(&[7; MAX_BUFFERED_BYTES]).await.unwrap();
        assert_eq!(sink.writes(), [4 + MAX_BUFFERED_BYTES]);
    }

    #[tokio::test]
    async fn partial_writes_preserve_bytes_and_order() {
        for max_write in [1, 7, 1_000, MAX_BUFFERED_BYTES + 1] {
            let sink = ThrottledWriter::new(max_write);
            let mut stream = CoalescingStream::new(sink.clone());
            let mut expected = Vec::new();
            for (chunk, length) in
                [10, 3_000, 1, MAX_BUFFERED_BYTES, 2 * MAX_BUFFERED_BYTES, 0, 5_000].into_iter().enumerate()
            {
                let bytes = vec![chunk as u8; length];
                stream.write_all(&bytes).await.unwrap();
                expected.extend(bytes);
                if chunk == 2 {
                    stream.flush().await.unwrap();
                    assert_eq!(sink.bytes(), expected);
                }
            }
            stream.flush().await.unwrap();
            assert_eq!(sink.bytes(), expected, "{max_write} at a time");
        }
    }

    #[tokio::test]
    async fn ready_tasks_write_before_first_send() {
        let sink = ThrottledWriter::new(usize::MAX);
        let (sender, mut chunks) = tokio::sync::mpsc::channel::<&[u8]>(3);
        let mut stream = CoalescingStream::new(sink.clone());
        let writer_task = tokio::spawn(async move {
            while let Some(chunk) = chunks.recv().await {
                stream.write_all(chunk).await.unwrap();
                while let Ok(chunk) = chunks.try_recv() {
                    stream.write_all(chunk).await.unwrap();
                }
                stream.flush().await.unwrap();
            }
        });
        sender.try_send(b"first ").unwrap();
        for _ in 0..2 {
            let sender = sender.clone();
            tokio::spawn(async move { sender.try_send(b"another ").unwrap() });
        }
        drop(sender);
        writer_task.await.unwrap();
        assert_eq!(sink.writes(), [22]);
    }

    #[tokio::test]
    async fn zero_length_write_is_an_error() {
        let mut stream = CoalescingStream::new(ThrottledWriter::new(0));
        stream.write_all(b"some bytes").await.unwrap();
        assert_eq!(stream.flush().await.unwrap_err().kind(), io::ErrorKind::WriteZero);
    }
}
