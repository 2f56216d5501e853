//! The write backlog: counts the writes that await their outcome on this node, and estimates their latency.
//!
//! Admission control bounds the writes of this node's clients. Logins are bounded by the rate of password checks,
//! and the releases of abandoned locks by the number of waiters. Forwarded writes are limited here.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::error::Error;
use kvorum_core::memory_budget::{FairShareBudget, FlowKey, Reservation};
use tokio::time::Instant;

use super::latency_estimate::LatencyEstimator;

/// Interval at which a stopping node checks whether its writes have completed.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The writes awaiting their outcome.
pub(crate) struct Backlog {
    node: NodeId,
    local: AtomicUsize,
    forwarded: FairShareBudget,
    is_stopping: AtomicBool,
    latency: LatencyEstimator,
}

/// A write that counts in the backlog until this is dropped.
pub(crate) struct PendingWrite<'a>(&'a AtomicUsize);

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Backlog {
    pub(super) fn new(node: NodeId, max_forwarded: usize) -> Self {
        let (local, is_stopping) = Default::default();
        Self {
            node,
            local,
            forwarded: FairShareBudget::with_reserve(max_forwarded),
            is_stopping,
            latency: LatencyEstimator::new(Instant::now()),
        }
    }

    /// Adds a write from this node.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node is stopping.
    pub(crate) fn add_local(&self) -> Result<PendingWrite<'_>, Error> {
        self.local.fetch_add(1, Ordering::SeqCst);
        self.unless_stopping(PendingWrite(&self.local))
    }

    /// Adds the writes that `sender` has forwarded, until the result is dropped.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node is stopping or has too many of them. The forwarding node retries.
    pub(super) fn add_forwarded(&self, sender: FlowKey, writes: usize) -> Result<Reservation, Error> {
        self.unless_stopping(self.forwarded.try_reserve(sender, writes))?
            .ok_or_else(|| Error::unavailable(format!("node {} has too many pending proposals", self.node)))
    }

    /// The writes are `counted` first, so that `drain` sees every write that does not see the flag.
    fn unless_stopping<T>(&self, counted: T) -> Result<T, Error> {
        if self.is_stopping.load(Ordering::SeqCst) {
            return Err(Error::unavailable(format!("node {} is stopping", self.node)));
        }
        Ok(counted)
    }

    pub(crate) fn len(&self) -> usize {
        self.local.load(Ordering::SeqCst) + self.forwarded.total().reserved()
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
        self.is_stopping.store(true, Ordering::SeqCst);
        let deadline = Instant::now() + timeout;
        while self.len() > 0 && Instant::now() < deadline {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn backlog_limits_forwarded_writes_and_drains() {
        let backlog = Backlog::new(1, 3);
        let pending = (backlog.add_forwarded(FlowKey::peer(2), 3).unwrap(), backlog.add_local().unwrap());
        assert!(backlog.add_forwarded(FlowKey::peer(2), 1).is_err());
        let mut drained = Box::pin(backlog.drain(Duration::from_secs(3_600)));
        assert!(drained.as_mut().now_or_never().is_none());
        assert!(backlog.add_local().is_err());
        assert_eq!(backlog.len(), 4);
        drop(pending);
        drained.await;
    }
}
