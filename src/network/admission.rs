//! The bound on what is in flight: requests, and the bytes they hold.
//!
//! One [`Admission`] is shared by all workers of a server. A request takes a
//! [`Permit`] before its body is read and keeps it until its answer has been
//! handed over; beyond the bound it is refused at once, because a request that
//! waits in line here would only time out later. No caller may hold nearly all bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::edge::inflight::{Held, Holder, InflightBytes, SPARE_REQUESTS, SharedBytes, take};

/// Counts what is in flight.
#[derive(Debug)]
pub(super) struct Admission {
    requests: AtomicUsize,
    max_requests: usize,
    bytes: SharedBytes,
}

impl Admission {
    /// Nothing is in flight yet here; `bytes` may be others' too.
    pub(super) fn new(max_requests: usize, bytes: &Arc<InflightBytes>) -> Arc<Self> {
        Arc::new(Self { requests: AtomicUsize::new(0), max_requests, bytes: SharedBytes::new(bytes) })
    }

    /// Lets a request of `caller` in, or refuses it. Beyond the bound there are some places for requests
    /// that others live by.
    pub(super) fn admit(self: &Arc<Self>, caller: Holder, is_lived_by: impl Fn() -> bool) -> Option<Permit> {
        let with_spare = self.max_requests.saturating_add(SPARE_REQUESTS);
        let has_place = take(&self.requests, 1, self.max_requests)
            || (is_lived_by() && take(&self.requests, 1, with_spare));
        has_place.then(|| Permit { admission: Arc::clone(self), held: self.bytes.of(caller).hold() })
    }
}

/// A request's place, given back when dropped.
#[derive(Debug)]
pub(super) struct Permit {
    admission: Arc<Admission>,
    held: Held,
}

impl Permit {
    /// Counts `bytes` more as held by this request; false if that is too much.
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        self.held.grow(bytes)
    }

    /// Gives `bytes` back, of those that [`Self::grow`] took.
    pub(super) fn shrink(&mut self, bytes: usize) {
        self.held.shrink(bytes);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.admission.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_beyond_the_bound_are_refused_until_one_ends() {
        let bytes = InflightBytes::new(10);
        let admission = Admission::new(2, &bytes);
        let admit = |is_lived_by| admission.admit(Holder::default(), || is_lived_by);
        let mut first = admit(false).unwrap();
        let _second = admit(false).unwrap();
        assert!(admit(false).is_none());
        let spare: Vec<_> = std::iter::from_fn(|| admit(true)).collect();
        assert_eq!(spare.len(), SPARE_REQUESTS);
        drop(spare);
        assert!(first.grow(10));
        drop(first);
        assert_eq!(bytes.held(), 0);
        assert!(admit(false).is_some());
    }
}
