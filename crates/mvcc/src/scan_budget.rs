//! The keys and bytes that reads look at, counted, so that none goes on without end.
//!
//! An answer may be short and its read long: a count of all keys, a search for the newest one.
//! The reader says how much it may look at, or is asked now and then whether to go on. Nothing
//! here knows time.

use std::cell::Cell;

use crate::ReadError;

/// The extent of a read between two questions: a few milliseconds of work.
const BETWEEN_QUESTIONS: Extent = Extent { keys: 4_096, bytes: 4 << 20 };

/// A number of keys, with the bytes of them and their values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Keys.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
}

impl Extent {
    /// Takes one key off; answers whether it was still there.
    pub(super) fn take(&mut self, bytes: usize) -> bool {
        let left = self.keys.checked_sub(1).zip(self.bytes.checked_sub(bytes as u64));
        if let Some((keys, bytes)) = left {
            *self = Self { keys, bytes };
        }
        left.is_some()
    }
}

/// Counts what a read looks at, and ends it.
pub struct Meter<'a> {
    left: Cell<Extent>,
    may_go_on: Option<&'a dyn Fn() -> bool>,
}

impl<'a> Meter<'a> {
    /// For a read that may look at everything.
    #[inline]
    pub fn unlimited() -> Self {
        Self::of(Extent { keys: u64::MAX, bytes: u64::MAX })
    }

    /// For a read that may look at `most`. Equal stores end equal reads at the same key.
    #[inline]
    pub fn of(most: Extent) -> Self {
        Self { left: Cell::new(most), may_go_on: None }
    }

    /// For a read that asks every few thousand keys whether it `may_go_on`.
    #[inline]
    pub fn asking(may_go_on: &'a dyn Fn() -> bool) -> Self {
        Self { left: Cell::new(BETWEEN_QUESTIONS), may_go_on: Some(may_go_on) }
    }

    /// Counts a key that is looked at, with the `bytes` of it and its value.
    ///
    /// # Errors
    /// [`ReadError::Stopped`] when the read is to end.
    #[inline]
    pub fn count(&self, bytes: usize) -> Result<(), ReadError> {
        let mut left = self.left.get();
        if !left.take(bytes) {
            return self.ask();
        }
        self.left.set(left);
        Ok(())
    }

    /// Counts `keys` that were stepped over, of which nothing was looked at. They are no more than there may
    /// be between two questions.
    ///
    /// # Errors
    /// As [`Self::count`].
    pub(super) fn count_keys(&self, keys: u64) -> Result<(), ReadError> {
        let left = self.left.get();
        let Some(keys) = left.keys.checked_sub(keys) else { return self.ask() };
        self.left.set(Extent { keys, ..left });
        Ok(())
    }

    /// Counts what is only met because it was not removed yet. When that happens differs
    /// between equal stores, so it ends no read that must end alike on all of them.
    pub(super) fn count_obsolete(&self) -> Result<(), ReadError> {
        if self.may_go_on.is_some() { self.count(0) } else { Ok(()) }
    }

    fn ask(&self) -> Result<(), ReadError> {
        if !self.may_go_on.is_some_and(|may_go_on| may_go_on()) {
            return Err(ReadError::Stopped);
        }
        self.left.set(BETWEEN_QUESTIONS);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_ends_where_its_extent_does() {
        let meter = Meter::of(Extent { keys: 2, bytes: 100 });
        assert!(meter.count(60).is_ok() && meter.count_obsolete().is_ok() && meter.count(40).is_ok());
        assert!(matches!(meter.count(0), Err(ReadError::Stopped)));
        let meter = Meter::of(Extent { keys: 9, bytes: 100 });
        assert!(meter.count(60).is_ok() && meter.count(41).is_err());
        assert!(Meter::unlimited().count(usize::MAX).is_ok());
    }

    #[test]
    fn a_read_that_asks_goes_on_until_it_is_told_to_end() {
        let asked = Cell::new(0);
        let may_go_on = || {
            asked.set(asked.get() + 1);
            asked.get() < 3
        };
        let meter = Meter::asking(&may_go_on);
        let looked_at = std::iter::repeat_with(|| meter.count(1)).take_while(Result::is_ok).count();
        assert_eq!((asked.get(), looked_at as u64), (3, 3 * BETWEEN_QUESTIONS.keys + 2));
        let always = || true;
        let large = Meter::asking(&always);
        assert!(large.count(1 << 30).is_ok() && large.count_obsolete().is_ok());
    }
}
