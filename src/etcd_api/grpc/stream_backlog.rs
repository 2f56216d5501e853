//! Limits the streams whose clients do not keep up with their responses.
//!
//! Such a stream fills its HTTP/2 send buffer. That cannot be inspected, so a stream counts as backlogged until it is
//! polled and has nothing to send. It needs a permit for that time. Without one it produces nothing, so its watchers
//! fall behind and catch up later.
//!
//! Each connection has a permit of its own, so that a client which has stopped cannot block another of the same
//! caller. It has a second one for lease renewals, which must not wait behind watches.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::either::Either;

use super::connection::Connection;
use crate::memory_budget::{MemoryBudget, Reservation};

/// A stream that has sent this much queues for its permit again, so that all take turns.
const TURN_BYTES: usize = 256 << 10;

/// The permit of a connection, or one of its caller's.
type Permit = Either<OwnedSemaphorePermit, Reservation>;

/// Holds a permit while a stream is backlogged.
pub(super) struct StreamBacklog {
    connection: Connection,
    own: Arc<Semaphore>,
    shared: Arc<MemoryBudget>,
    /// The permit, and the bytes sent with it.
    permit: Option<(Permit, usize)>,
    waiting: Option<BoxFuture<'static, Permit>>,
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
        }
    }

    /// Waits until the stream may produce its next frame.
    pub(super) fn poll_permit(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.permit.take_if(|(_, sent)| *sent >= TURN_BYTES);
        if self.permit.is_none() && self.waiting.is_none() {
            self.permit = Arc::clone(&self.own).try_acquire_owned().ok().map(|own| (Either::Left(own), 0));
        }
        if self.permit.is_none() {
            let waiting = self.waiting.get_or_insert_with(|| {
                let (own, shared, connection) =
                    (Arc::clone(&self.own), Arc::clone(&self.shared), self.connection.clone());
                Box::pin(async move {
                    // This closes the connection if its client reads nothing at all.
                    let _pending = connection.track_response();
                    tokio::select! {
                        biased;
                        Ok(own) = own.acquire_owned() => Either::Left(own),
                        shared = shared.acquire_for_body(1) => Either::Right(shared),
                    }
                })
            });
            self.permit = Some((ready!(waiting.as_mut().poll(context)), 0));
            self.waiting = None;
        }
        Poll::Ready(())
    }

    /// Records that the stream has nothing to send.
    pub(super) fn record_idle(&mut self) {
        self.permit = None;
    }

    /// Records that `bytes` were passed to the connection, and may wait there for the client.
    pub(super) fn record_sent(&mut self, bytes: usize) {
        self.connection.record_progress();
        if let Some((_, sent)) = &mut self.permit {
            *sent += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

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
}
