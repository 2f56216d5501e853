//! Rotating key names: many clients share a key for a while, then it is never used again.
//!
//! Checking cost grows much faster than the length of a key's history, so a key is retired after a fixed
//! number of requests.

use std::sync::atomic::{AtomicU64, Ordering};

use kvorum_harness::rng::SeededRng;

/// A fixed number of slots, each mapping to a sequence of keys.
#[derive(Debug)]
pub(super) struct Slots {
    prefix: &'static str,
    requests_per_key: u64,
    used: Vec<AtomicU64>,
}

impl Slots {
    /// Creates `count` slots under `prefix`, each of which moves to a new key every `requests_per_key`
    /// requests.
    pub(super) fn new(prefix: &'static str, count: usize, requests_per_key: u64) -> Self {
        Self { prefix, requests_per_key, used: (0..count).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Picks a random slot.
    pub(super) fn random(&self, rng: &mut SeededRng) -> usize {
        rng.below(self.used.len())
    }

    /// Returns the slot's current key.
    pub(super) fn key(&self, slot: usize) -> String {
        let used = self.used.get(slot).map_or(0, |used| used.load(Ordering::Relaxed));
        format!("{}{slot}/{}", self.prefix, used / self.requests_per_key)
    }

    /// Counts a request against the slot and returns the key to use.
    pub(super) fn take(&self, slot: usize) -> String {
        let used = self.used.get(slot).map_or(0, |used| used.fetch_add(1, Ordering::Relaxed));
        format!("{}{slot}/{}", self.prefix, used / self.requests_per_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_retired_after_its_request_quota() {
        let slots = Slots::new("reg/", 2, 3);
        let keys: Vec<_> = (0..7).map(|_| slots.take(1)).collect();
        assert_eq!(keys, ["reg/1/0", "reg/1/0", "reg/1/0", "reg/1/1", "reg/1/1", "reg/1/1", "reg/1/2"]);
        assert_eq!((slots.key(0), slots.key(1)), ("reg/0/0".to_owned(), "reg/1/2".to_owned()));
        assert!((0..20).all(|seed| slots.random(&mut SeededRng::new(seed)) < 2));
    }
}
