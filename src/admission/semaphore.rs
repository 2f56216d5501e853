//! A non-blocking semaphore that limits concurrent connections or requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::memory_budget::try_add;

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
        self.try_acquire_with_spare(0)
    }

    /// Acquires a permit, exceeding the limit by up to `spare`.
    pub fn try_acquire_with_spare(self: &Arc<Self>, spare: usize) -> Option<Permit> {
        try_add(&self.in_use, 1, self.max.saturating_add(spare)).then(|| Permit(Arc::clone(self)))
    }

    /// Returns the number of permits in use.
    pub fn in_use(&self) -> usize {
        self.in_use.load(Ordering::Relaxed)
    }

    /// Returns the total number of permits.
    pub fn max(&self) -> usize {
        self.max
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.in_use.fetch_sub(1, Ordering::Relaxed);
    }
}
