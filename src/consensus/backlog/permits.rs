//! Permits for pending writes: a fixed number, and none once the node is stopping.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

/// Why no permit was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AcquireError {
    /// Too few permits are free.
    Full,
    /// The node is stopping.
    Stopping,
}

/// A semaphore for pending writes that can be drained at shutdown.
#[derive(Debug)]
pub(super) struct WritePermits {
    permits: Semaphore,
    max: u32,
    is_stopping: AtomicBool,
}

impl WritePermits {
    /// Creates `max` permits.
    pub(super) fn new(max: usize) -> Self {
        let max = u32::try_from(max).unwrap_or(u32::MAX);
        Self { permits: Semaphore::new(max as usize), max, is_stopping: AtomicBool::new(false) }
    }

    /// Acquires a permit for each of `writes` writes, without waiting.
    pub(super) fn try_acquire(&self, writes: u32) -> Result<SemaphorePermit<'_>, AcquireError> {
        // Check this first: while draining, all permits appear to be in use.
        if self.is_stopping.load(Ordering::Acquire) {
            return Err(AcquireError::Stopping);
        }
        self.permits.try_acquire_many(writes).map_err(|_| {
            if self.is_stopping.load(Ordering::Acquire) { AcquireError::Stopping } else { AcquireError::Full }
        })
    }

    /// Returns the number of permits in use.
    pub(super) fn in_use(&self) -> usize {
        (self.max as usize).saturating_sub(self.permits.available_permits())
    }

    /// Stops granting permits, and waits up to `timeout` for all to be released.
    pub(super) async fn drain(&self, timeout: Duration) {
        self.is_stopping.store(true, Ordering::Release);
        // All permits are free once the last write has completed.
        let _ = tokio::time::timeout(timeout, self.permits.acquire_many(self.max)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn acquire_reports_stopping_while_draining() {
        let permits = WritePermits::new(2);
        let last = permits.try_acquire(1).unwrap();
        assert_eq!(permits.try_acquire(2).unwrap_err(), AcquireError::Full);
        let draining = permits.drain(Duration::from_secs(60));
        let meanwhile = async {
            assert_eq!(permits.try_acquire(1).unwrap_err(), AcquireError::Stopping);
            drop(last);
        };
        tokio::join!(draining, meanwhile);
        assert_eq!(permits.try_acquire(1).unwrap_err(), AcquireError::Stopping);
    }
}
