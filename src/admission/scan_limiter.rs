//! Concurrency limiter for range scans, which hold memory and compete for the disk.
//!
//! A scan's length is not known in advance. Every scan starts with one of the many short-scan permits, and
//! needs a long-scan permit once it has visited several thousand keys. If none is free, the scan aborts and
//! restarts when one is. A small listing, such as a lock's, therefore waits only for short scans, however
//! many full scans are running. While another caller waits, scans are preempted after each time slice, and resume
//! where they were.
//!
//! A cancelled scan stops within a few thousand keys, or after the run of tombstones that it is stepping over.

use std::cell::RefCell;
use std::sync::Arc;

use kvorum_core::memory_budget::FlowKey;
use kvorum_mvcc::{ReadError, ScanBudget};
use tokio::task::JoinError;

use super::fair_queue::{FairPool, Job};
use crate::tasks::Handle;

/// Maximum number of concurrent short scans.
const MAX_SHORT_SCANS: usize = 16;
/// Maximum number of concurrent long scans. Kept low to leave CPU for short scans.
const MAX_LONG_SCANS: usize = 4;
/// Number of polling intervals, each of a few thousand keys, after which a scan counts as long.
const SHORT_SCAN_INTERVALS: u64 = 3;

/// The pools for short and long scans.
pub(crate) struct ScanLimiter {
    short: Arc<FairPool>,
    long: Arc<FairPool>,
}

impl Default for ScanLimiter {
    fn default() -> Self {
        Self { short: FairPool::new(MAX_SHORT_SCANS), long: FairPool::new(MAX_LONG_SCANS) }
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
        let long = Arc::clone(&self.long);
        let scan = move |job: &mut Job| {
            let job = RefCell::new(job);
            read(&ScanBudget::polled(&|intervals| {
                let mut job = job.borrow_mut();
                (intervals <= SHORT_SCAN_INTERVALS || job.try_move_to(&long)) && job.may_continue()
            }))
        };
        match self.short.run(runtime, caller, scan.clone()).await {
            Ok(Err(ReadError::Stopped)) => self.long.run(runtime, caller, scan).await,
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use parking_lot::Mutex;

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
        for (pool, permits) in [(&scans.long, MAX_LONG_SCANS), (&scans.short, MAX_SHORT_SCANS)] {
            let barrier = Arc::new(std::sync::Barrier::new(permits));
            let jobs = std::iter::repeat_n(barrier, permits)
                .map(|barrier| pool.run(&runtime, FlowKey::default(), move |_| barrier.wait()));
            futures_util::future::try_join_all(jobs).await.unwrap();
        }
    }
}
