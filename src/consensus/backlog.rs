//! The write backlog: limits the writes awaiting their outcome on this node, and estimates their latency.

mod permits;

pub(super) mod latency_estimate;

use std::time::Duration;

use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use self::latency_estimate::LatencyEstimator;
use self::permits::{AcquireError, WritePermits};
use crate::admission::overload::OverloadReporter;
use crate::error::Error;
use crate::overload_limit::LimitKind;

/// The writes awaiting their outcome.
pub(crate) struct Backlog {
    overload: OverloadReporter,
    /// Permits for writes from this node's clients.
    local: WritePermits,
    /// Permits for writes forwarded by other nodes; separate, so that neither kind starves the other.
    forwarded: WritePermits,
    latency: LatencyEstimator,
}

impl Backlog {
    /// Creates a backlog that allows `max` local writes and as many forwarded ones.
    pub(super) fn new(overload: OverloadReporter, max: usize) -> Self {
        let [local, forwarded] = [max; 2].map(WritePermits::new);
        Self { overload, local, forwarded, latency: LatencyEstimator::new(Instant::now()) }
    }

    /// Acquires a permit for one local write.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the backlog is full, and [`Error::Unavailable`] if the node is stopping.
    pub(crate) fn acquire_local(&self) -> Result<SemaphorePermit<'_>, Error> {
        self.local.try_acquire(1).map_err(|reason| match reason {
            AcquireError::Full => self.overload.reject(LimitKind::PendingProposals),
            AcquireError::Stopping => self.stopping(),
        })
    }

    /// Acquires permits for forwarded writes. The forwarding node retries, so a failure does not count as a
    /// rejected request here.
    pub(super) fn acquire_forwarded(&self, writes: usize) -> Result<SemaphorePermit<'_>, Error> {
        self.forwarded.try_acquire(u32::try_from(writes).unwrap_or(u32::MAX)).map_err(|reason| match reason {
            AcquireError::Full => Error::overloaded(self.overload.node, LimitKind::PendingProposals),
            AcquireError::Stopping => self.stopping(),
        })
    }

    fn stopping(&self) -> Error {
        Error::unavailable(format!("node {} is stopping", self.overload.node))
    }

    pub(crate) fn len(&self) -> usize {
        self.local.in_use() + self.forwarded.in_use()
    }

    /// Records completed writes.
    pub(crate) fn record_completed(&self, writes: usize) {
        self.latency.record_completed(writes);
    }

    /// Estimates how long a new write would wait; `None` if unknown. `leader_changes` is the number of leader
    /// changes so far.
    pub(super) fn expected_wait(&self, leader_changes: u64) -> Option<Duration> {
        self.latency.estimate(self.len(), leader_changes, Instant::now())
    }

    /// Rejects new writes and waits up to `timeout` for the pending ones.
    pub(super) async fn drain(&self, timeout: Duration) {
        tokio::join!(self.local.drain(timeout), self.forwarded.drain(timeout));
    }
}
