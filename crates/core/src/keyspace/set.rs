//! A set of keys, stored as disjoint ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::KeyRange;

/// The smallest valid key. The empty string is not a key.
const MIN_KEY: Bytes = Bytes::from_static(b"\0");

/// Maps each range's start to its exclusive end, or to `None` if it is unbounded. Ranges neither overlap nor
/// touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeySet(BTreeMap<Bytes, Option<Bytes>>);

impl KeySet {
    /// Returns the number of disjoint ranges.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the set contains no keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the keys of a range.
    pub fn add(&mut self, keys: &KeyRange) {
        self.insert(keys.start().clone(), keys.end());
    }

    /// Adds the keys of another set.
    pub fn add_all(&mut self, other: Self) {
        for (start, end) in other.0 {
            self.insert(start, end);
        }
    }

    fn insert(&mut self, mut start: Bytes, mut end: Option<Bytes>) {
        if end.as_ref().is_some_and(|end| *end <= start) {
            return;
        }
        let before = self.0.range::<Bytes, _>(..&start).next_back();
        if let Some((earlier, other_end)) = before
            && other_end.as_ref().is_none_or(|other_end| *other_end >= start)
        {
            start = earlier.clone();
        }
        while let Some((later, other_end)) = self.0.range::<Bytes, _>(&start..).next()
            && end.as_ref().is_none_or(|end| later <= end)
        {
            end = end.zip(other_end.clone()).map(|(one, other)| one.max(other));
            let later = later.clone();
            self.0.remove(&later);
        }
        self.0.insert(start, end);
    }

    /// Removes one key, which splits its range. Returns whether the set contained it.
    pub fn remove(&mut self, key: &Bytes) -> bool {
        if !self.contains(key) {
            return false;
        }
        let found = self.0.range::<Bytes, _>(..=key).next_back();
        let Some((start, end)) = found.map(|(start, end)| (start.clone(), end.clone())) else { return false };
        self.0.remove(&start);
        self.insert(start, Some(key.clone()));
        self.insert([key.as_ref(), &[0]].concat().into(), end);
        true
    }

    /// Returns whether the set contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        let before = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        before.is_some_and(|(_, end)| end.as_ref().is_none_or(|end| key < end.as_ref()))
    }

    /// Returns the disjoint ranges in key order.
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.0.iter().map(|(start, end)| KeyRange::from_bounds(start.clone(), end.clone()))
    }

    /// Returns the start of the first range that starts at or after `from`, if any.
    pub fn next_start(&self, from: &Bytes) -> Option<Bytes> {
        self.0.range::<Bytes, _>(from..).next().map(|(start, _)| start.clone())
    }

    /// Returns whether the set contains any of `keys`.
    pub fn intersects(&self, keys: &BTreeSet<Bytes>) -> bool {
        self.0.iter().any(|(start, end)| {
            let first = keys.range::<Bytes, _>(start..).next();
            first.is_some_and(|key| end.as_ref().is_none_or(|end| key < end))
        })
    }

    /// Returns whether the set contains the whole range. An empty range is covered if its start is.
    pub fn covers(&self, keys: &KeyRange) -> bool {
        let start = if keys.start().is_empty() { &MIN_KEY } else { keys.start() };
        let reach = |end: Option<&Bytes>| {
            let before = self.0.range::<Bytes, _>(..=start).next_back();
            before.is_some_and(|(_, reach)| {
                reach.as_ref().is_none_or(|reach| start < reach && end.is_some_and(|end| end <= reach))
            })
        };
        match keys {
            KeyRange::One(_) => self.contains(start),
            KeyRange::From(_) => reach(None),
            KeyRange::Between { start: _, end } => reach(Some(end)),
        }
    }

    /// Returns the first key at or after `from` that is not in the set, or `None` if there is none.
    pub fn first_outside(&self, from: &Bytes) -> Option<Bytes> {
        match self.0.range::<Bytes, _>(..=from).next_back() {
            Some((_, None)) => None,
            // Ranges do not touch, so this end is not in the next range.
            Some((_, Some(end))) if end > from => Some(end.clone()),
            Some(_) | None => Some(from.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    fn between(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::Between { start: key(start), end: key(end) }
    }

    fn set(ranges: &[KeyRange]) -> KeySet {
        let mut set = KeySet::default();
        for range in ranges {
            set.add(range);
        }
        set
    }

    #[test]
    fn adjacent_and_overlapping_ranges_merge() {
        for ranges in [[between("a", "c"), between("b", "d")], [between("c", "d"), between("a", "c")]] {
            let joined = set(&ranges);
            assert_eq!(joined.len(), 1);
            assert!(joined.covers(&between("a", "d")) && joined.covers(&KeyRange::One(key("cc"))));
            assert!(!joined.covers(&between("a", "da")) && !joined.covers(&KeyRange::From(key("a"))));
        }
        let apart = set(&[between("a", "b"), between("c", "d")]);
        assert!(!apart.covers(&between("a", "d")) && apart.covers(&between("c", "cc")));
    }

    #[test]
    fn single_key_covers_only_itself() {
        let one = set(&[KeyRange::One(key("a"))]);
        assert!(one.covers(&KeyRange::One(key("a"))) && one.covers(&between("a", "a\0")));
        assert!(!one.covers(&KeyRange::One(key("a\0"))) && !one.covers(&KeyRange::From(key("a"))));
        assert!(
            set(&[KeyRange::One(key("a")), KeyRange::From(key("a\0"))]).covers(&KeyRange::From(key("a")))
        );
    }

    #[test]
    fn empty_start_is_equivalent_to_smallest_key() {
        for all in [KeyRange::all(), KeyRange::From(key("\0"))] {
            let set = set(std::slice::from_ref(&all));
            assert!(set.covers(&KeyRange::all()) && set.covers(&KeyRange::From(key("\0"))));
            assert!(set.covers(&between("", "b")));
        }
        assert!(!set(&[KeyRange::From(key("a"))]).covers(&KeyRange::all()));
    }

    #[test]
    fn empty_range_is_covered_if_its_start_is() {
        let some = set(&[between("a", "c")]);
        assert!(some.covers(&between("b", "b")) && some.covers(&between("b", "a")));
        assert!(!some.covers(&between("x", "a")) && !some.covers(&between("c", "c")));
    }

    fn ranges() -> impl Strategy<Value = KeyRange> {
        let key = || "[a-d]{1,2}".prop_map(Bytes::from);
        prop_oneof![
            key().prop_map(KeyRange::One),
            key().prop_map(KeyRange::From),
            (key(), key()).prop_map(|(start, end)| KeyRange::Between { start, end }),
        ]
    }

    proptest! {
        #[test]
        fn set_equals_union_of_its_ranges(
            ranges in proptest::collection::vec(ranges(), 0..6),
            asked in ranges(),
            from in "[a-d]{1,3}",
        ) {
            let set = set(&ranges);
            let letters = ["", "\0", "a", "b", "c", "d"];
            let mut keys: Vec<Bytes> = Vec::new();
            for one in letters {
                for two in letters {
                    for three in letters {
                        let text = [one, two, three].concat();
                        if !text.is_empty() && !keys.iter().any(|key| *key == text) {
                            keys.push(text.into());
                        }
                    }
                }
            }
            keys.sort();
            let is_in = |key: &Bytes| ranges.iter().any(|range| range.contains(key));
            for key in &keys {
                prop_assert_eq!(set.contains(key), is_in(key));
            }
            let mut within = keys.iter().filter(|key| asked.contains(key)).peekable();
            if within.peek().is_some() {
                // The sampled keys are dense enough to hit every gap.
                prop_assert_eq!(set.covers(&asked), within.all(is_in));
            }
            let from = Bytes::from(from);
            let outside = keys.iter().find(|key| **key >= from && !is_in(key));
            prop_assert_eq!(set.first_outside(&from).as_ref().is_none(), outside.is_none());
            if let Some(first) = set.first_outside(&from) {
                prop_assert!(first >= from && !is_in(&first));
                prop_assert!(outside.is_none_or(|outside| first <= *outside));
            }
        }
    }
}
