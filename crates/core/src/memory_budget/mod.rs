//! The bound on the bytes that requests in flight hold, of all fronts together.
//!
//! Whoever holds more than fits is refused at once, because what waits in line here would hold
//! its bytes meanwhile. What is held is given back when its [`Held`] is dropped, whatever way the
//! request ends. An answer counts from where its items are collected until it has left: the
//! [`AnswerBytes`] that count it go with it.
//!
//! A read counts its answer by its `Room`. A command that is applied can't be refused, so its answer is
//! counted afterwards (`Outcome::counted_in`), also where a forwarded outcome arrives.

mod fair_share;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use fair_share::{Holder, KnownHolder, SharedBytes, may_hold_more};

/// Answers up to this size are not counted: counting them would cost more than it tells. As
/// many of these as there may be requests in flight take as much as may be counted.
pub const UNCOUNTED_ANSWER_BYTES: usize = 16 << 10;

/// Counts the bytes in flight.
#[derive(Debug)]
pub struct InflightBytes {
    held: AtomicUsize,
    max: usize,
    /// The bytes that these are a part of.
    whole: Option<Arc<Self>>,
    /// Whether the part is a caller's, who must leave some of the whole to others.
    is_callers: bool,
}

impl InflightBytes {
    /// Nothing is in flight yet; at most `max` bytes may be.
    pub fn new(max: usize) -> Arc<Self> {
        Self::within(None, max, false)
    }

    /// A part of these, of which at most `max` bytes may be in flight.
    pub fn part(self: &Arc<Self>, max: usize) -> Arc<Self> {
        Self::within(Some(Arc::clone(self)), max, false)
    }

    /// The part of one caller, which has no bound but what it must leave to others.
    fn share(self: &Arc<Self>) -> Arc<Self> {
        Self::within(Some(Arc::clone(self)), usize::MAX, true)
    }

    fn within(whole: Option<Arc<Self>>, max: usize, is_callers: bool) -> Arc<Self> {
        Arc::new(Self { held: AtomicUsize::new(0), max, whole, is_callers })
    }

    /// Counts `bytes` more for a request that holds `own`; false, and nothing changed, if that is too much.
    fn grow(&self, bytes: usize, own: usize) -> bool {
        // Of a caller with a single request, that may take all there is: it often grows piece by piece.
        let others = || self.held().saturating_sub(own);
        if self.is_callers
            && bytes > 0
            && let Some(whole) = &self.whole
            && !may_hold_more(others(), whole.room())
        {
            return false;
        }
        if !take(&self.held, bytes, self.max) {
            return false;
        }
        let fits = self.whole.as_ref().is_none_or(|whole| whole.grow(bytes, own));
        if !fits {
            self.held.fetch_sub(bytes, Ordering::Relaxed);
        }
        fits
    }

    fn shrink(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
        if let Some(whole) = &self.whole {
            whole.shrink(bytes);
        }
    }

    /// Counts `bytes` more that are counted among the whole already; false, and nothing changed, if
    /// that is too much.
    #[inline]
    pub fn take_alone(&self, bytes: usize) -> bool {
        take(&self.held, bytes, self.max)
    }

    /// Gives back what [`Self::take_alone`] counted.
    #[inline]
    pub fn leave_alone(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Whether this part has less room left than the whole.
    #[inline]
    pub fn is_fuller_than_whole(&self) -> bool {
        self.whole.as_ref().is_some_and(|whole| self.room() < whole.room())
    }

    /// The bytes that there is room for.
    fn room(&self) -> usize {
        self.max.saturating_sub(self.held())
    }

    /// The most bytes that may be in flight.
    #[inline]
    pub fn max(&self) -> usize {
        self.max
    }

    /// What a request holds, which is nothing at first.
    pub fn hold(self: &Arc<Self>) -> Held {
        Held { bytes: 0, of: Arc::clone(self) }
    }

    /// What an answer of `bytes` counts; `None` if that is too much.
    pub fn hold_answer(self: &Arc<Self>, bytes: usize) -> Option<AnswerBytes> {
        if bytes <= UNCOUNTED_ANSWER_BYTES {
            return Some(AnswerBytes::default());
        }
        let mut held = self.hold();
        held.grow(bytes).then(|| held.into())
    }

    /// Bytes in flight.
    #[inline]
    pub fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }
}

/// The bytes that one request holds, given back when dropped.
#[derive(Debug)]
pub struct Held {
    bytes: usize,
    of: Arc<InflightBytes>,
}

impl Held {
    /// Counts `bytes` more; false, and nothing changed, if that is too much.
    #[inline]
    pub fn grow(&mut self, bytes: usize) -> bool {
        let taken = self.of.grow(bytes, self.bytes);
        if taken {
            self.bytes += bytes;
        }
        taken
    }

    /// The bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Gives back what is more than `bytes`.
    #[inline]
    pub fn shrink_to(&mut self, bytes: usize) {
        self.shrink(self.bytes.saturating_sub(bytes));
    }

    /// Gives `bytes` back, of those that [`Self::grow`] took.
    #[inline]
    pub fn shrink(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.of.shrink(bytes);
    }
}

/// What an answer counts, until the last clone is dropped. No part of what the answer says, so
/// that any two are equal.
#[derive(Debug, Clone, Default)]
pub struct AnswerBytes(Option<Arc<Held>>);

impl AnswerBytes {
    /// The bytes; zero if the answer is too small to count.
    #[inline]
    pub fn count(&self) -> usize {
        self.0.as_ref().map_or(0, |held| held.bytes)
    }
}

impl From<Held> for AnswerBytes {
    fn from(held: Held) -> Self {
        Self((held.bytes > 0).then(|| Arc::new(held)))
    }
}

impl PartialEq for AnswerBytes {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for AnswerBytes {}

impl Drop for Held {
    #[inline]
    fn drop(&mut self) {
        self.of.shrink(self.bytes);
    }
}

/// Adds `amount` if the sum stays within `limit`. The counters order nothing
/// else, so relaxed is enough.
#[inline]
pub fn take(counter: &AtomicUsize, amount: usize, limit: usize) -> bool {
    let before = counter.fetch_add(amount, Ordering::Relaxed);
    let fits = before.checked_add(amount).is_some_and(|sum| sum <= limit);
    if !fits {
        counter.fetch_sub(amount, Ordering::Relaxed);
    }
    fits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_beyond_the_bound_are_refused_and_given_back_by_whoever_held_them() {
        let inflight = InflightBytes::new(10);
        let (mut first, mut second) = (inflight.hold(), inflight.hold());
        assert!(first.grow(6));
        assert!(!second.grow(5));
        assert!(!second.grow(usize::MAX));
        assert!(second.grow(4));
        assert_eq!(inflight.held(), 10);
        first.shrink(1);
        assert!(second.grow(1));
        first.shrink(100);
        assert_eq!(inflight.held(), 5);
        drop((first, second));
        assert_eq!(inflight.held(), 0);
    }

    #[test]
    fn a_part_has_a_bound_of_its_own_and_counts_with_the_whole() {
        let whole = InflightBytes::new(10);
        let (one, other) = (whole.part(6), whole.part(8));
        let (mut first, mut second) = (one.hold(), other.hold());
        assert!(!first.grow(7) && first.grow(6));
        assert!(!second.grow(5), "there is no room in the whole");
        assert_eq!((one.held(), other.held(), whole.held()), (6, 0, 6));
        assert!(second.grow(4));
        first.shrink(1);
        assert_eq!((one.held(), whole.held()), (5, 9));
        drop((first, second));
        assert_eq!((one.held(), other.held(), whole.held()), (0, 0, 0));
    }

    #[test]
    fn an_answer_counts_once_until_its_last_copy_is_gone() {
        let inflight = InflightBytes::new(3 * UNCOUNTED_ANSWER_BYTES);
        let small = inflight.hold_answer(UNCOUNTED_ANSWER_BYTES).unwrap();
        assert_eq!((small.count(), inflight.held()), (0, 0));
        let large = inflight.hold_answer(2 * UNCOUNTED_ANSWER_BYTES).unwrap();
        let copy = large.clone();
        drop(large);
        assert_eq!((copy.count(), inflight.held()), (2 * UNCOUNTED_ANSWER_BYTES, 2 * UNCOUNTED_ANSWER_BYTES));
        assert!(inflight.hold_answer(UNCOUNTED_ANSWER_BYTES + 1).is_none());
        drop(copy);
        assert_eq!(inflight.held(), 0);
    }
}
