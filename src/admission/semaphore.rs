//! A pool of places, of which a connection or a request holds one while it lasts.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::memory_budget::take;

/// So many places. Nobody waits for one: who finds none is refused.
#[derive(Debug)]
pub struct Pool {
    taken: AtomicUsize,
    max: usize,
}

/// A place, given back when dropped.
#[derive(Debug)]
pub struct Permit(Arc<Pool>);

impl Pool {
    /// A pool of `max` places, which are all free.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { taken: AtomicUsize::new(0), max })
    }

    /// Takes a place, if one is free.
    pub fn take(self: &Arc<Self>) -> Option<Permit> {
        self.take_with_spare(0)
    }

    /// The same as if there were `spare` places more.
    pub fn take_with_spare(self: &Arc<Self>, spare: usize) -> Option<Permit> {
        take(&self.taken, 1, self.max.saturating_add(spare)).then(|| Permit(Arc::clone(self)))
    }

    /// The places that are taken.
    pub fn taken(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }

    /// All places.
    pub fn max(&self) -> usize {
        self.max
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.taken.fetch_sub(1, Ordering::Relaxed);
    }
}
