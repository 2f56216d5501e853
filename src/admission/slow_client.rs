//! Disconnects slow clients, which could otherwise hold the whole memory budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kvorum_core::memory_budget::MemoryBudget;
use tokio::sync::oneshot;

/// Large responses are sent in chunks of this size, so that the unsent remainder is still counted.
pub const CHUNK_BYTES: usize = 64 << 10;

/// How long a client may take to read one chunk.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of times that a response's progress is checked within the timeout.
const SAMPLES: u32 = 30;

/// A client's progress in reading its pending responses.
#[derive(Debug, Default)]
pub struct ClientProgress {
    /// Incremented whenever the client reads something.
    pub steps: AtomicUsize,
    /// Number of responses waiting to be read.
    pub pending: AtomicUsize,
}

impl ClientProgress {
    /// Returns the number of steps, if a response is pending.
    fn sample(&self) -> Option<usize> {
        (self.pending.load(Ordering::Relaxed) > 0).then(|| self.steps.load(Ordering::Relaxed))
    }

    /// Waits until responses have been pending for a full `timeout` without the client reading any.
    pub async fn stalled(&self, timeout: Duration) {
        let mut before = self.sample();
        loop {
            tokio::time::sleep(timeout).await;
            let now = self.sample();
            if now.is_some() && now == before {
                return;
            }
            before = now;
        }
    }
}

/// Monitors one response for a stall, until dropped.
#[derive(Debug)]
pub struct StallGuard {
    progress: Arc<ClientProgress>,
    _watched: oneshot::Receiver<()>,
}

impl StallGuard {
    /// Returns a guard, and a task that calls `disconnect` if the client reads no chunk within `timeout`, or within a
    /// tenth of it while `is_in_the_way`, which is polled regularly. It does so at once if the response holds memory in a
    /// `budget` that [must give way](MemoryBudget::must_give_way). The API server spawns the task on its own runtime.
    pub fn new(
        timeout: Duration,
        budget: Option<Arc<MemoryBudget>>,
        mut is_in_the_way: impl FnMut() -> bool,
        disconnect: impl FnOnce(),
    ) -> (Self, impl Future<Output = ()>) {
        let progress = Arc::new(ClientProgress { steps: AtomicUsize::new(0), pending: AtomicUsize::new(1) });
        let (mut guarded, watched) = oneshot::channel();
        let guard = Self { progress: Arc::clone(&progress), _watched: watched };

        // Count the consecutive samples in which a response is pending and the client has read nothing.
        let stalled = async move {
            let mut before = progress.sample();
            let mut idle = 0;
            loop {
                tokio::time::sleep(timeout / SAMPLES).await;
                let now = progress.sample();
                idle = if now.is_some() && now == before { idle + 1 } else { 0 };
                before = now;

                let max_idle = if is_in_the_way() { SAMPLES / 10 } else { SAMPLES };
                if idle >= max_idle || budget.as_deref().is_some_and(MemoryBudget::must_give_way) {
                    return;
                }
            }
        };

        // Dropping the guard ends the task.
        let watch = async move {
            tokio::select! {
                biased;
                () = guarded.closed() => {}
                () = stalled => disconnect(),
            }
        };
        (guard, watch)
    }

    /// Records that the client is ready for the next chunk.
    pub fn step(&self) {
        self.progress.steps.fetch_add(1, Ordering::Relaxed);
        self.progress.pending.store(1, Ordering::Relaxed);
    }

    /// Records that no chunk is ready yet, so the delay is not the client's.
    pub fn pause(&self) {
        self.progress.pending.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn client_is_disconnected_only_while_response_is_pending() {
        let timeout = Duration::from_millis(1);
        let (done, done_task) =
            StallGuard::new(timeout, None, || true, || panic!("the response was complete"));
        drop(done);
        done_task.await;
        let (paused, paused_task) =
            StallGuard::new(timeout, None, || true, || panic!("no chunk was pending"));
        paused.pause();
        let mut was_disconnected = false;
        let (_stalled, stalled_task) =
            StallGuard::new(50 * timeout, None, || false, || was_disconnected = true);
        tokio::select! {
            () = paused_task => panic!("the guard is still alive"),
            () = stalled_task => {}
        }
        assert!(was_disconnected);
    }

    #[tokio::test]
    async fn client_that_is_in_the_way_gets_a_tenth_of_the_time() {
        for (is_in_the_way, expected) in [(false, SAMPLES), (true, SAMPLES / 10)] {
            let mut samples = 0;
            let sample = || {
                samples += 1;
                is_in_the_way
            };
            let (_guard, task) = StallGuard::new(Duration::from_millis(1), None, sample, || ());
            task.await;
            assert_eq!(samples, expected);
        }
    }
}
