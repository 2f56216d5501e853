//! Scan budgets, which limit the keys and bytes that a read may visit.
//!
//! A small response can need a long scan, such as counting all keys or finding the newest one. The caller
//! either sets a fixed budget or supplies a callback that is polled periodically. Nothing here depends on
//! time.

use std::cell::Cell;

use kvorum_core::keyspace::KeyRange;

use crate::ReadError;

/// Work between two calls of the callback: a few milliseconds.
const POLL_INTERVAL: Extent = Extent { keys: 4_096, bytes: 4 << 20 };
/// The cost of opening a range, in keys.
const KEYS_PER_RANGE: u64 = 16;

/// A number of keys and their total size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Number of keys.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
}

impl Extent {
    /// Deducts one key of `bytes`. Returns whether it fit.
    pub(super) fn take(&mut self, bytes: usize) -> bool {
        let remaining = self.keys.checked_sub(1).zip(self.bytes.checked_sub(bytes as u64));
        if let Some((keys, bytes)) = remaining {
            *self = Self { keys, bytes };
        }
        remaining.is_some()
    }
}

/// Tracks what a read visits, and stops it when the budget is exhausted.
pub struct ScanBudget<'a> {
    remaining: Cell<Extent>,
    /// Number of polling intervals that have been used up.
    intervals: Cell<u64>,
    may_continue: Option<&'a dyn Fn(u64) -> bool>,
}

impl<'a> ScanBudget<'a> {
    /// Creates a budget without a limit.
    #[inline]
    pub fn unlimited() -> Self {
        Self::fixed(Extent { keys: u64::MAX, bytes: u64::MAX })
    }

    /// Creates a fixed budget of `max`. The same read on equal stores stops at the same key.
    #[inline]
    pub fn fixed(max: Extent) -> Self {
        Self { remaining: Cell::new(max), intervals: Cell::new(0), may_continue: None }
    }

    /// Creates a budget that polls `may_continue` at intervals of a few thousand keys, and before each range of a
    /// read-only transaction. Its argument is the number of intervals so far.
    #[inline]
    pub fn polled(may_continue: &'a dyn Fn(u64) -> bool) -> Self {
        Self {
            remaining: Cell::new(POLL_INTERVAL),
            intervals: Cell::new(0),
            may_continue: Some(may_continue),
        }
    }

    /// Counts a visited key whose key and value have `bytes`.
    ///
    /// # Errors
    /// [`ReadError::Stopped`] if the read must stop.
    #[inline]
    pub fn count(&self, bytes: usize) -> Result<(), ReadError> {
        let mut remaining = self.remaining.get();
        if !remaining.take(bytes) {
            return self.poll();
        }
        self.remaining.set(remaining);
        Ok(())
    }

    /// Counts `keys` that were skipped, or old versions that were looked up. The number must not exceed one polling interval.
    ///
    /// # Errors
    /// As for [`Self::count`].
    pub(super) fn count_keys(&self, keys: u64) -> Result<(), ReadError> {
        let remaining = self.remaining.get();
        let Some(keys) = remaining.keys.checked_sub(keys) else { return self.poll() };
        self.remaining.set(Extent { keys, ..remaining });
        Ok(())
    }

    /// Polls before one of many ranges is read. RocksDB steps over tombstones without reporting them, so a range
    /// may take long although it counts no key.
    pub(super) fn begin_range(&self, keys: &KeyRange) -> Result<(), ReadError> {
        let Some(may_continue) = self.may_continue else { return Ok(()) };
        if matches!(keys, KeyRange::One(_)) {
            return Ok(());
        }
        if !may_continue(self.intervals.get()) {
            return Err(ReadError::Stopped);
        }
        self.count_keys(KEYS_PER_RANGE)
    }

    fn poll(&self) -> Result<(), ReadError> {
        self.intervals.update(|intervals| intervals + 1);
        if !self.may_continue.is_some_and(|may_continue| may_continue(self.intervals.get())) {
            return Err(ReadError::Stopped);
        }
        self.remaining.set(POLL_INTERVAL);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_budget_stops_read_at_limit() {
        let scan_budget = ScanBudget::fixed(Extent { keys: 2, bytes: 100 });
        assert!(scan_budget.count(60).is_ok() && scan_budget.count(40).is_ok());
        assert!(matches!(scan_budget.count(0), Err(ReadError::Stopped)));
        let scan_budget = ScanBudget::fixed(Extent { keys: 9, bytes: 100 });
        assert!(scan_budget.count(60).is_ok() && scan_budget.count(41).is_err());
        assert!(ScanBudget::unlimited().count(usize::MAX).is_ok());
    }

    #[test]
    fn polled_budget_stops_read_when_callback_returns_false() {
        let polls = Cell::new(0);
        let may_continue = |intervals| {
            polls.set(intervals);
            polls.get() < 3
        };
        let scan_budget = ScanBudget::polled(&may_continue);
        let visited = std::iter::repeat_with(|| scan_budget.count(1)).take_while(Result::is_ok).count();
        assert_eq!((polls.get(), visited as u64), (3, 3 * POLL_INTERVAL.keys + 2));
        let always = |_| true;
        let large = ScanBudget::polled(&always);
        assert!(large.count(1 << 30).is_ok());
    }
}
