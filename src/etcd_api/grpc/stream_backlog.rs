//! Limits the streams whose clients do not keep up with their responses.
//!
//! Such a stream fills its HTTP/2 send buffer. That cannot be inspected, so a stream counts as backlogged until it is
//! polled and has nothing to send. It needs a permit for that time. Without one it produces nothing, so its watchers
//! fall behind and catch up later.
//!
//! Each connection has a permit of its own, so that a client which has stopped cannot block another of the same
//! caller. It has a second one for lease renewals, which must not wait behind watches.
//!
//! A stream that is never read keeps its permit. Those that starve behind it end with `UNAVAILABLE`, and the connection
//! is drained, so that the client resumes them on a new one, with a new permit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvorum_core::memory_budget::{MemoryBudget, Reservation};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::either::Either;
use tonic::Status;

use super::connection::Connection;
use crate::admission::slow_client::STALL_TIMEOUT;

/// A stream that has sent this much queues for its permit again, so that all take turns.
const TURN_BYTES: usize = 256 << 10;

/// The permit of a connection, or one of its caller's.
type Permit = Either<OwnedSemaphorePermit, Reservation>;

/// A connection's own permit for one kind of stream.
#[derive(Debug)]
pub(super) struct OwnPermit {
    permit: Arc<Semaphore>,
    /// Number of frames that its streams of this kind have sent, with any permit.
    frames_sent: AtomicUsize,
}

impl Default for OwnPermit {
    fn default() -> Self {
        Self { permit: Arc::new(Semaphore::new(1)), frames_sent: AtomicUsize::new(0) }
    }
}

impl OwnPermit {
    /// Waits for a period of `timeout` in which the client reads from `connection`, but from no stream of this kind.
    async fn starved(&self, connection: &Connection, timeout: Duration) {
        loop {
            let frames_sent = self.frames_sent.load(Ordering::Relaxed);
            let progress = connection.progress();
            tokio::time::sleep(timeout).await;
            if self.frames_sent.load(Ordering::Relaxed) == frames_sent && connection.progress() != progress {
                return;
            }
        }
    }
}

/// Waits for the `own` permit of `connection`, or one of its caller's `shared` ones. Returns `None` on starvation.
async fn wait_for_permit(
    own: Arc<OwnPermit>,
    shared: Arc<MemoryBudget>,
    connection: Connection,
    stall_timeout: Duration,
) -> Option<Permit> {
    // This closes the connection if its client reads nothing at all.
    let _pending = connection.track_response();
    tokio::select! {
        biased;
        Ok(own) = Arc::clone(&own.permit).acquire_owned() => Some(Either::Left(own)),
        shared = shared.acquire_for_body(1) => Some(Either::Right(shared)),
        () = own.starved(&connection, stall_timeout) => None,
    }
}

/// Holds a permit while a stream is backlogged.
pub(super) struct StreamBacklog {
    connection: Connection,
    own: Arc<OwnPermit>,
    shared: Arc<MemoryBudget>,
    /// The permit, and the bytes sent with it.
    permit: Option<(Permit, usize)>,
    waiting: Option<BoxFuture<'static, Option<Permit>>>,
    stall_timeout: Duration,
}

impl StreamBacklog {
    /// Starts to track a stream whose caller has the permits `shared`.
    pub(super) fn new(shared: Arc<MemoryBudget>, connection: Connection, renews_leases: bool) -> Self {
        Self {
            own: connection.backlog_permit(renews_leases),
            connection,
            shared,
            permit: None,
            waiting: None,
            stall_timeout: STALL_TIMEOUT,
        }
    }

    /// Waits until the stream may produce its next frame.
    ///
    /// # Errors
    /// `Unavailable` if it starves behind streams that are not read.
    pub(super) fn poll_permit(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        // Give up the permit after a full turn. Then try the connection's own, which needs no waiting if it is free.
        self.permit.take_if(|(_, sent)| *sent >= TURN_BYTES);
        if self.permit.is_none() && self.waiting.is_none() {
            self.permit =
                Arc::clone(&self.own.permit).try_acquire_owned().ok().map(|own| (Either::Left(own), 0));
        }

        if self.permit.is_none() {
            let waiting = self.waiting.get_or_insert_with(|| {
                let own = Arc::clone(&self.own);
                let shared = Arc::clone(&self.shared);
                Box::pin(wait_for_permit(own, shared, self.connection.clone(), self.stall_timeout))
            });
            self.permit = ready!(waiting.as_mut().poll(context)).map(|permit| (permit, 0));
            self.waiting = None;
        }

        // If the stream has starved, drain the connection, so that the client resumes the stream on a new one.
        if self.permit.is_none() {
            self.connection.drain();
            return Poll::Ready(Err(Status::unavailable(
                "etcdserver: this stream is blocked by others that the client does not read; cancel those, or reconnect",
            )));
        }
        Poll::Ready(Ok(()))
    }

    /// Records that the stream has nothing to send.
    pub(super) fn record_idle(&mut self) {
        self.permit = None;
    }

    /// Records that `bytes` were passed to the connection, and may wait there for the client.
    pub(super) fn record_sent(&mut self, bytes: usize) {
        self.connection.record_progress();
        self.own.frames_sent.fetch_add(1, Ordering::Relaxed);
        if let Some((_, sent)) = &mut self.permit {
            *sent += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt as _;

    use super::*;

    fn may_send(stream: &mut StreamBacklog) -> bool {
        poll_fn(|context| stream.poll_permit(context)).now_or_never().is_some()
    }

    #[tokio::test]
    async fn backlogged_streams_take_turns_and_block_neither_renewals_nor_other_connections() {
        let (shared, slow) = (MemoryBudget::new(1), Connection::default());
        let open = |connection: &Connection, renews| {
            StreamBacklog::new(Arc::clone(&shared), connection.clone(), renews)
        };
        let mut watches = [false; 3].map(|renews| open(&slow, renews));
        assert_eq!(watches.each_mut().map(may_send), [true, true, false]);
        assert!(may_send(&mut open(&slow, true)) && may_send(&mut open(&Connection::default(), false)));
        watches[0].record_sent(TURN_BYTES);
        assert_eq!(watches.each_mut().map(may_send), [false, true, true]);
        // While one waits, a client that reads nothing is stalled.
        tokio::time::timeout(Duration::from_secs(60), slow.stalled(Duration::from_millis(1))).await.unwrap();
    }

    #[tokio::test]
    async fn stream_ends_behind_a_stalled_one_but_not_behind_a_slow_one() {
        const TIMEOUT: Duration = Duration::from_millis(1);
        let shared = MemoryBudget::new(1);
        let _taken = shared.acquire_for_body(1).await;
        let connection = Connection::default();
        let [mut holder, mut waiter, mut renewals] = [false, false, true].map(|renews| StreamBacklog {
            stall_timeout: TIMEOUT,
            ..StreamBacklog::new(Arc::clone(&shared), connection.clone(), renews)
        });
        assert!(may_send(&mut holder) && !may_send(&mut waiter));
        let mut wait_beside = async |sender: &mut StreamBacklog| {
            sender.record_sent(1);
            tokio::time::sleep(3 * TIMEOUT).await;
            poll_fn(|context| waiter.poll_permit(context)).now_or_never()
        };

        assert!(wait_beside(&mut holder).await.is_none());
        assert!(connection.drain_requested().now_or_never().is_none());
        let status = wait_beside(&mut renewals).await.unwrap().unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unavailable);
        assert!(connection.drain_requested().now_or_never().is_some());
        tokio::time::timeout(Duration::from_secs(60), connection.stalled(TIMEOUT)).await.unwrap();
    }
}
