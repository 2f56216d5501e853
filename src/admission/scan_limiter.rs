//! Concurrency limiter for range scans, which hold memory and compete for the disk.
//!
//! A scan's length is not known in advance. Every scan starts with one of the many short-scan permits, and
//! needs a long-scan permit once it has visited several thousand keys. If none is free, the scan aborts and
//! restarts when one is. A small listing, such as a lock's, therefore waits only for short scans, however
//! many full scans are running. Permits are granted round-robin by caller, so a client that lists everything
//! in a loop cannot starve others.
//!
//! A cancelled scan stops within a few thousand keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::task::JoinError;

use super::fair_queue::{FairQueue, FairQueuePermit};
use crate::memory_budget::FlowKey;
use crate::mvcc::{ReadError, ScanBudget};
use crate::tasks::Handle;

/// Maximum number of concurrent short scans.
const MAX_SHORT_SCANS: usize = 16;
/// Maximum number of concurrent long scans. Kept low to leave CPU for short scans.
const MAX_LONG_SCANS: usize = 4;
/// Number of checks, one every few thousand keys, after which a scan counts as long.
const SHORT_SCAN_CHECKS: u32 = 3;

/// The permit queues for short and long scans.
pub(crate) struct ScanLimiter {
    short: Arc<FairQueue>,
    long: Arc<FairQueue>,
}

impl Default for ScanLimiter {
    fn default() -> Self {
        Self { short: FairQueue::new(MAX_SHORT_SCANS), long: FairQueue::new(MAX_LONG_SCANS) }
    }
}

impl ScanLimiter {
    /// Runs `read` for `caller` on the blocking pool. Runs it a second time if it turns out to be long and
    /// has to wait for a permit.
    ///
    /// # Errors
    /// [`JoinError`] if `read` panicked.
    ///
    /// # Cancel safety
    /// If the future is dropped, the read stops soon and releases its permit.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        runtime: &Handle,
        caller: FlowKey,
        read: Arc<impl Fn(&ScanBudget<'_>) -> Result<T, ReadError> + Send + Sync + 'static>,
    ) -> Result<Result<T, ReadError>, JoinError> {
        let permit = ScanPermit::new(self.short.acquire(caller).await, Some(Arc::clone(&self.long)));
        let result = run_with_permit(permit, runtime, Arc::clone(&read)).await;
        if !matches!(result, Ok(Err(ReadError::Stopped))) {
            return result;
        }
        run_with_permit(ScanPermit::new(self.long.acquire(caller).await, None), runtime, read).await
    }
}

/// The permit held by a running scan.
struct ScanPermit {
    held: FairQueuePermit,
    /// The long-scan queue, while the scan still holds a short-scan permit.
    upgrade_queue: Option<Arc<FairQueue>>,
    checks: u32,
}

impl ScanPermit {
    fn new(held: FairQueuePermit, upgrade_queue: Option<Arc<FairQueue>>) -> Self {
        Self { held, upgrade_queue, checks: 0 }
    }

    /// Returns whether the scan may continue, upgrading to a long-scan permit if it needs one.
    fn may_continue(&mut self) -> bool {
        self.checks = self.checks.saturating_add(1);
        let Some(long) = self.upgrade_queue.as_ref().filter(|_| self.checks > SHORT_SCAN_CHECKS) else {
            return true;
        };
        let Some(taken) = long.try_acquire() else { return false };
        (self.held, self.upgrade_queue) = (taken, None);
        true
    }
}

async fn run_with_permit<T: Send + 'static>(
    permit: ScanPermit,
    runtime: &Handle,
    read: Arc<impl Fn(&ScanBudget<'_>) -> Result<T, ReadError> + Send + Sync + 'static>,
) -> Result<Result<T, ReadError>, JoinError> {
    let cancelled = Arc::new(AtomicBool::new(false));
    let _cancel = CancelOnDrop(Arc::clone(&cancelled));
    let scan = move || {
        // The permit is held until the scan stops, even if the caller has gone.
        let permit = Mutex::new(permit);
        read(&ScanBudget::polled(&|| !cancelled.load(Ordering::Relaxed) && permit.lock().may_continue()))
    };
    runtime.spawn_blocking(scan).await
}

/// Cancels the scan when dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    /// Returns a scan that runs until it is stopped, and reports when it becomes long and when it stops.
    fn endless(
        sender: &mpsc::SyncSender<&'static str>,
    ) -> Arc<impl Fn(&ScanBudget<'_>) -> Result<(), ReadError> + Send + Sync + use<>> {
        let sender = Mutex::new(sender.clone());
        Arc::new(move |budget: &ScanBudget<'_>| {
            let mut keys = 0;
            loop {
                if let Err(error) = budget.count(0) {
                    let _ = sender.lock().send("ended");
                    return Err(error);
                }
                keys += 1;
                if keys == 100_000 {
                    let _ = sender.lock().send("long");
                }
            }
        })
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn long_scans_do_not_block_short_ones_and_stop_when_cancelled() {
        let scans = Arc::new(ScanLimiter::default());
        let runtime = Handle::current();
        let (sender, receiver) = mpsc::sync_channel(16 * MAX_SHORT_SCANS);
        let running: Vec<_> = (0..3 * MAX_SHORT_SCANS)
            .map(|_| {
                let (scans, read) = (Arc::clone(&scans), endless(&sender));
                tokio::spawn(async move { scans.run(&Handle::current(), FlowKey::default(), read).await })
            })
            .collect();
        // Scans that got no long-scan permit have stopped and are queued. The others keep running.
        let mut events = Vec::new();
        while events.len() < 3 * MAX_SHORT_SCANS {
            events.push(receiver.recv_timeout(Duration::from_secs(60)).unwrap());
        }
        assert_eq!(events.iter().filter(|events| **events == "long").count(), MAX_LONG_SCANS);
        for _ in 0..MAX_SHORT_SCANS {
            let few = Arc::new(|budget: &ScanBudget<'_>| (0..1_000).try_for_each(|_| budget.count(100)));
            scans.run(&runtime, FlowKey::default(), few).await.unwrap().unwrap();
        }
        for task in &running {
            task.abort();
        }
        for task in running {
            assert!(task.await.unwrap_err().is_cancelled());
        }
        // All permits have been released.
        for (queue, permits) in [(&scans.long, MAX_LONG_SCANS), (&scans.short, MAX_SHORT_SCANS)] {
            let mut taken = Vec::new();
            while taken.len() < permits {
                taken.push(queue.acquire(FlowKey::default()).await);
            }
        }
    }
}
