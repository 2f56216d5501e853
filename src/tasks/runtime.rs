//! The async runtime that Openraft runs on.
//!
//! Openraft abandons a vote request after the minimum election timeout, and has no setting for that. If a new
//! connection, a round trip and the voter's fsync take longer, no election can succeed. Openraft takes its
//! timers from this runtime, so a request can [extend](extend_timeout) the one around it. See
//! `docs/adr/0001-openraft-version.md`.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use tokio::time::{Instant, Sleep};

thread_local! {
    /// The deadline that the future being polled has asked for.
    static EXTENSION: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Makes the innermost Openraft timeout around the calling future last until at least `timeout` from now. Does
/// nothing if there is none.
pub(crate) fn extend_timeout(timeout: Duration) {
    EXTENSION.set(Some(Instant::now() + timeout));
}

/// A future with a timeout that it can extend.
#[derive(Debug)]
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    timer: Pin<Box<Sleep>>,
}

/// The error of a [`Timeout`] that has expired.
#[derive(Debug, thiserror::Error)]
#[error("timed out")]
pub struct TimedOut;

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, TimedOut>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outer = EXTENSION.take();
        let polled = self.future.as_mut().poll(context);
        if let Some(deadline) = EXTENSION.replace(outer).filter(|deadline| *deadline > self.timer.deadline())
        {
            self.timer.as_mut().reset(deadline);
        }
        match polled {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => self.timer.as_mut().poll(context).map(|()| Err(TimedOut)),
        }
    }
}

/// Openraft's async runtime: Tokio, except that tasks start in [`super::spawn`] and that timeouts can be extended.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = TimedOut;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        super::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout { future: Box::pin(future), timer: Box::pin(tokio::time::sleep(duration)) }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout { future: Box::pin(future), timer: Box::pin(TokioRuntime::sleep_until(deadline)) }
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn extension_applies_only_to_the_enclosing_timeout() {
        let extended = Runtime::timeout(Duration::ZERO, async {
            extend_timeout(HOUR);
            Runtime::timeout(Duration::from_millis(10), std::future::pending::<()>()).await
        });
        assert!(matches!(extended.await, Ok(Err(TimedOut))));
        extend_timeout(HOUR);
        assert!(Runtime::timeout(Duration::ZERO, std::future::pending::<()>()).await.is_err());
    }
}
