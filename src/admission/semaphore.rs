//! A non-blocking semaphore that limits the concurrent requests of one connection or user.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvorum_core::memory_budget::try_add;

/// A counting semaphore without a wait queue: acquiring fails immediately if no permit is free.
#[derive(Debug)]
pub struct TrySemaphore {
    in_use: AtomicUsize,
    max: usize,
}

/// A permit, released on drop.
#[derive(Debug)]
pub struct Permit(Arc<TrySemaphore>);

impl TrySemaphore {
    /// Creates a semaphore with `max` free permits.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { in_use: AtomicUsize::new(0), max })
    }

    /// Acquires a permit if one is free.
    pub fn try_acquire(self: &Arc<Self>) -> Option<Permit> {
        try_add(&self.in_use, 1, self.max).then(|| Permit(Arc::clone(self)))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.in_use.fetch_sub(1, Ordering::Relaxed);
    }
}
