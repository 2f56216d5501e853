//! The places of writes that wait for their outcome: so many, and none once the node stops.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

/// Why a write can't wait here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoPlace {
    /// Others have taken all places.
    Taken,
    /// The node stops.
    Stopping,
}

/// The places.
#[derive(Debug)]
pub(super) struct WritePlaces {
    places: Semaphore,
    all: u32,
    is_stopping: AtomicBool,
}

impl WritePlaces {
    /// As many places as `max`.
    pub(super) fn new(max: usize) -> Self {
        let all = u32::try_from(max).unwrap_or(u32::MAX);
        Self { places: Semaphore::new(all as usize), all, is_stopping: AtomicBool::new(false) }
    }

    /// Takes places for `writes`, until what this gives is dropped.
    pub(super) fn take(&self, writes: u32) -> Result<SemaphorePermit<'_>, NoPlace> {
        // While the last writes are waited for, their places seem to be taken.
        if self.is_stopping.load(Ordering::Acquire) {
            return Err(NoPlace::Stopping);
        }
        self.places.try_acquire_many(writes).map_err(|_| {
            if self.is_stopping.load(Ordering::Acquire) { NoPlace::Stopping } else { NoPlace::Taken }
        })
    }

    /// Places that are taken.
    pub(super) fn taken(&self) -> usize {
        (self.all as usize).saturating_sub(self.places.available_permits())
    }

    /// Waits until all places are free, but no longer than `patience`. None is given from now on.
    pub(super) async fn finish(&self, patience: Duration) {
        self.is_stopping.store(true, Ordering::Release);
        // The last one who holds a place is the last one to be answered.
        let _ = tokio::time::timeout(patience, self.places.acquire_many(self.all)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_that_stops_says_so_while_its_last_writes_are_waited_for() {
        let places = WritePlaces::new(2);
        let last = places.take(1).unwrap();
        assert_eq!(places.take(2).unwrap_err(), NoPlace::Taken);
        let finishing = places.finish(Duration::from_secs(60));
        let meanwhile = async {
            assert_eq!(places.take(1).unwrap_err(), NoPlace::Stopping);
            drop(last);
        };
        tokio::join!(finishing, meanwhile);
        assert_eq!(places.take(1).unwrap_err(), NoPlace::Stopping);
    }
}
