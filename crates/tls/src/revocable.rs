//! A TLS stream that fails once the remote end's certificate is revoked.
//!
//! Every server and the peer client drop a connection whose I/O fails, with its requests and watches. So none of them
//! needs to know about revocation.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use atomic_waker::AtomicWaker;
use rustls::CommonState;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

use crate::open_connections::{CloseSignal, Registration};

/// A TLS stream over `S`. After a revocation, all its reads and writes fail, including those that are waiting.
#[derive(Debug)]
pub struct RevocableStream<S> {
    stream: TlsStream<S>,
    /// `None` if there is no remote certificate, or no CRL that could revoke it.
    registration: Option<Registration>,
}

impl<S> RevocableStream<S> {
    pub(crate) fn new(stream: TlsStream<S>, registration: Option<Registration>) -> Self {
        Self { stream, registration }
    }

    /// Returns the underlying stream and the TLS session.
    pub fn get_ref(&self) -> (&S, &CommonState) {
        self.stream.get_ref()
    }
}

impl<S: Unpin> RevocableStream<S> {
    /// Polls `operation` unless the certificate is revoked. If it has to wait, a revocation wakes it through `waker`.
    fn poll_unless_revoked<T>(
        &mut self,
        context: &mut Context<'_>,
        waker: impl FnOnce(&CloseSignal) -> &AtomicWaker,
        operation: impl FnOnce(Pin<&mut TlsStream<S>>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let stream = Pin::new(&mut self.stream);
        let Some(registration) = &self.registration else { return operation(stream, context) };
        let signal: &CloseSignal = &registration.signal;
        if signal.is_set() {
            return Poll::Ready(Err(revoked()));
        }

        let result = operation(stream, context);
        if result.is_pending() {
            waker(signal).register(context.waker());
            // A revocation since the first check may have found no task to wake.
            if signal.is_set() {
                return Poll::Ready(Err(revoked()));
            }
        }
        result
    }
}

fn revoked() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "its certificate was revoked")
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for RevocableStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().poll_unless_revoked(
            context,
            |signal| &signal.reader,
            |stream, context| stream.poll_read(context, buffer),
        )
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for RevocableStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_unless_revoked(
            context,
            |signal| &signal.writer,
            |stream, context| stream.poll_write(context, bytes),
        )
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_unless_revoked(context, |signal| &signal.writer, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_unless_revoked(context, |signal| &signal.writer, AsyncWrite::poll_shutdown)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_unless_revoked(
            context,
            |signal| &signal.writer,
            |stream, context| stream.poll_write_vectored(context, slices),
        )
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
