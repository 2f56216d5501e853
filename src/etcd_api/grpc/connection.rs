//! Per-connection state shared by its requests: a close signal, a limit on long-running requests, and
//! slow-client detection.
//!
//! HTTP/2 limits the concurrent streams of a connection, and clients block silently at that limit. Requests
//! that last as long as the client likes therefore have their own lower limit, which returns an error and
//! always leaves capacity for other requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_core::grpc_status::with_limit;
use kvorum_core::memory_budget::MemoryBudget;
use kvorum_core::overload_limit::LimitKind;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::stream_backlog::OwnPermit;
use crate::admission::overload::OverloadReporter;
use crate::admission::slow_client::{ClientProgress, STALL_TIMEOUT, StallGuard};

/// Maximum concurrent streams per connection. The connection window has space for one small unread frame on
/// each.
pub(in crate::etcd_api) const MAX_STREAMS: u32 = 16_384;

/// How many of those may be streaming RPCs or wait for locks. Programs that open one stream per watch use a
/// few thousand.
pub(in crate::etcd_api) const MAX_LONG_RUNNING: usize = 12_288;

/// A client connection, attached to each of its requests. Clones refer to the same connection.
#[derive(Debug, Clone, Default)]
pub(in crate::etcd_api) struct Connection(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    close: Notify,
    drain: Notify,
    long_running: Arc<Semaphore>,
    /// Its own permits for a backlogged stream of renewals, and for any other.
    renewal_backlog: Arc<OwnPermit>,
    other_backlog: Arc<OwnPermit>,
    /// Unary responses that are ready but not yet sent, and streams that wait for a permit.
    responses: ClientProgress,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            close: Notify::new(),
            drain: Notify::new(),
            long_running: Arc::new(Semaphore::new(MAX_LONG_RUNNING)),
            renewal_backlog: Arc::default(),
            other_backlog: Arc::default(),
            responses: ClientProgress::default(),
        }
    }
}

impl Connection {
    /// Returns a guard that closes the connection if the client stops reading a response, which holds memory in
    /// `budget`.
    pub(in crate::etcd_api) fn stall_guard(&self, budget: Option<Arc<MemoryBudget>>) -> StallGuard {
        let shared = Arc::clone(&self.0);
        let watched = Arc::clone(&self.0);
        let mut seen = 0;
        let held = budget.clone();
        let is_in_the_way = move || {
            // A client that reads other responses is not stalled, but shares a slow link among many.
            let steps = watched.responses.steps.load(Ordering::Relaxed);
            std::mem::replace(&mut seen, steps) == steps
                && budget.as_ref().is_some_and(|budget| budget.is_scarce())
        };

        let (stall_guard, watch) =
            StallGuard::new(STALL_TIMEOUT, held, is_in_the_way, move || shared.close.notify_one());
        tokio::spawn(watch);
        stall_guard
    }

    /// Returns the connection's own permit for a backlogged stream.
    pub(super) fn backlog_permit(&self, renews_leases: bool) -> Arc<OwnPermit> {
        Arc::clone(if renews_leases { &self.0.renewal_backlog } else { &self.0.other_backlog })
    }

    /// Records that the client has read something.
    pub(super) fn record_progress(&self) {
        self.0.responses.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a count that changes whenever the client reads something.
    pub(super) fn progress(&self) -> usize {
        self.0.responses.steps.load(Ordering::Relaxed)
    }

    /// Asks the client to send further requests on a new connection. Those in flight continue for as long as the client
    /// reads any. The connection then counts as [stalled](Self::stalled), which frees what its unread streams hold.
    pub(super) fn drain(&self) {
        self.0.responses.pending.fetch_add(1, Ordering::Relaxed);
        self.0.drain.notify_one();
    }

    /// Waits until the connection should be drained.
    pub(super) async fn drain_requested(&self) {
        self.0.drain.notified().await;
    }

    /// Waits until the connection should be closed, because its client has stopped reading one large response, or all.
    pub(in crate::etcd_api) async fn abandoned(&self) {
        tokio::select! {
            () = self.0.close.notified() => {}
            () = self.stalled(STALL_TIMEOUT) => {}
        }
    }

    /// Acquires a permit for a long-running request.
    ///
    /// # Errors
    /// `ResourceExhausted` if the connection has too many.
    pub(in crate::etcd_api) fn acquire_long_running(
        &self,
        overload: &OverloadReporter,
    ) -> Result<OwnedSemaphorePermit, Status> {
        Arc::clone(&self.0.long_running).try_acquire_owned().map_err(|_| {
            overload.record(LimitKind::Streams, None);
            let status = Status::resource_exhausted(format!(
                "etcdserver: the connection already has {MAX_LONG_RUNNING} streams and blocked requests; \
                 multiplex watches on one stream, or open another connection"
            ));
            with_limit(LimitKind::Streams, status)
        })
    }

    /// Tracks a response from when it is ready until it is sent.
    pub(in crate::etcd_api) fn track_response(&self) -> PendingResponse {
        self.0.responses.pending.fetch_add(1, Ordering::Relaxed);
        PendingResponse { connection: self.clone(), was_polled: false }
    }

    /// Waits until responses have been pending for a full `timeout` without the client reading any. Each
    /// holds an in-flight permit, so a client that never reads would lock out all others.
    pub(in crate::etcd_api) async fn stalled(&self, timeout: Duration) {
        self.0.responses.stalled(timeout).await;
    }
}

/// A response that is being sent to the client.
#[derive(Debug)]
pub(in crate::etcd_api) struct PendingResponse {
    connection: Connection,
    was_polled: bool,
}

impl PendingResponse {
    /// Records that the response body was polled. The first poll says nothing about the client; each later
    /// one means that it has read the previous chunk.
    pub(in crate::etcd_api) fn progress(&mut self) {
        if self.was_polled {
            self.connection.record_progress();
        }
        self.was_polled = true;
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        self.connection.record_progress();
        self.connection.0.responses.pending.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn client_is_stalled_only_if_it_reads_nothing() {
        const TIMEOUT: Duration = Duration::from_millis(20);
        let (idle, busy, slow) = (Connection::default(), Connection::default(), Connection::default());
        let _long = busy.track_response();
        let serve = async {
            let mut pending = Vec::new();
            loop {
                drop(busy.track_response());
                // A client that reads nothing may still keep sending requests.
                let mut response = slow.track_response();
                response.progress();
                pending.push(response);
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = idle.stalled(TIMEOUT) => panic!("the idle client sent no request"),
            () = busy.stalled(TIMEOUT) => panic!("the busy client is reading its responses"),
            () = slow.stalled(TIMEOUT) => {}
            () = serve => {}
        }
    }

    #[test]
    fn long_running_limit_is_per_connection_and_released() {
        assert!(MAX_LONG_RUNNING < MAX_STREAMS as usize);
        let (connection, overload) = (Connection::default(), OverloadReporter::new(1));
        let mut long_running: Vec<_> =
            (0..MAX_LONG_RUNNING).map(|_| connection.acquire_long_running(&overload).unwrap()).collect();
        assert_eq!(connection.acquire_long_running(&overload).unwrap_err().code(), Code::ResourceExhausted);
        drop(Connection::default().acquire_long_running(&overload).unwrap());
        long_running.pop();
        drop(connection.acquire_long_running(&overload).unwrap());
    }
}
