//! Counts: how many keys lie in which part of the keyspace, so that a range is counted only once.
//!
//! A list by pages tells with each page how many keys its range has, and Kubernetes asks for the size of
//! each collection again and again. RocksDB can only step from key to key. So whoever counts a part of
//! the keyspace leaves the number here, and the writer keeps it right: it adds the keys that a batch
//! creates and takes off those that it deletes, before the batch becomes visible.
//!
//! A part also knows the revision of its last such change. Its number holds from there on: a reader at
//! that revision or a later one may take it, and all others count for themselves. A part that was
//! counted while batches went on lacks what they changed; this is noted as long as anybody counts, and
//! added to the number.
//!
//! All of this is in memory alone. After a start, the first count of a range looks at every key.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::view::Bounds;

/// The keys of a part when it is counted: about a millisecond of work. The tests of this module's parent
/// compare small stores with a model, and are to meet many parts.
pub(super) const PART_KEYS: u64 = if cfg!(test) { 2 } else { 4_096 };
/// The keys from which on a part is too large to be counted where a range ends within it.
const MOST_PART_KEYS: u64 = 8 * PART_KEYS;
/// More parts than this are not held: some ten megabytes, for 200 million keys and more.
const MOST_PARTS: usize = 1 << 16;
/// More keys are not noted while somebody counts.
const MOST_NOTED: usize = 1 << 16;

/// See the file's comment.
#[derive(Default)]
pub(super) struct Counts {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Parts that don't overlap, by their first key.
    parts: BTreeMap<Bytes, Part>,
    /// The counts that go on now.
    counting: usize,
    /// Keys that were created (1) or deleted (-1), with the revision of their batch: all of them after the
    /// revision `noted_after`.
    noted: BTreeMap<(Bytes, i64), i64>,
    noted_after: i64,
    /// The revision of the last batch that created or deleted keys.
    changed: i64,
}

struct Part {
    /// The key before which it ends.
    end: Bytes,
    keys: u64,
    /// The revision since which it has so many keys.
    since: i64,
}

/// The next step of a count.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// So many keys are known to lie before this one.
    Known(u64, Bytes),
    /// The keys before this one have to be counted; `None` is the end of the range. A part that is known
    /// begins there.
    Unknown(Option<Bytes>),
}

impl Counts {
    /// Takes note of the keys that a batch creates (1) or deletes (-1), before anybody can see it.
    /// `revision` is the last one of the batch.
    pub(super) fn note(&self, revision: i64, keys: &[(Bytes, i64)]) {
        if keys.is_empty() {
            return;
        }
        let mut inner = self.inner.lock();
        // Without anybody who counts, only the last batch matters: a reader may not see it yet.
        if inner.counting == 0 || inner.noted.len() + keys.len() > MOST_NOTED {
            inner.noted.clear();
            inner.noted_after = inner.changed;
        }
        if keys.len() > MOST_NOTED {
            inner.noted_after = revision;
        }
        inner.changed = revision;
        for (key, change) in keys {
            if inner.noted_after < revision {
                // As it comes, it is a part of a log entry.
                *inner.noted.entry((Bytes::copy_from_slice(key), revision)).or_default() += change;
            }
            inner.change(key, *change, revision);
        }
    }

    /// Begins a count, which ends when the answer is dropped.
    pub(super) fn begin(&self) -> Counting<'_> {
        self.inner.lock().counting += 1;
        Counting { counts: self }
    }
}

impl Inner {
    fn change(&mut self, key: &Bytes, change: i64, revision: i64) {
        let Some((start, part)) = self.parts.range_mut::<Bytes, _>(..=key).next_back() else { return };
        if part.end <= *key {
            return;
        }
        part.since = revision;
        let keys = part.keys.checked_add_signed(change);
        if let Some(keys) = keys.filter(|keys| *keys <= MOST_PART_KEYS) {
            part.keys = keys;
        } else {
            let start = start.clone();
            self.parts.remove(&start);
        }
    }
}

/// Somebody who counts keys.
pub(super) struct Counting<'a> {
    counts: &'a Counts,
}

impl Counting<'_> {
    /// How to go on with a count within `bounds`, as of revision `at`.
    pub(super) fn next(&self, bounds: &Bounds, at: i64) -> Step {
        let inner = self.counts.inner.lock();
        let is_within = |part: &Part| bounds.end.as_ref().is_none_or(|end| part.end <= *end);
        let parts = inner.parts.range::<Bytes, _>(&bounds.start..);
        let mut usable =
            parts.take_while(|(_, part)| is_within(part)).filter(|(_, part)| part.since <= at).peekable();
        let (mut keys, mut next) = (0, &bounds.start);
        while let Some((_, part)) = usable.next_if(|(start, _)| *start == next) {
            keys += part.keys;
            next = &part.end;
        }
        if next == &bounds.start {
            Step::Unknown(usable.next().map(|(start, _)| start.clone()))
        } else {
            Step::Known(keys, next.clone())
        }
    }

    /// Leaves the number of keys from `start` to `end` at revision `at`, the last one that was visible.
    pub(super) fn keep(&self, start: Bytes, end: Bytes, keys: u64, at: i64) {
        let mut inner = self.counts.inner.lock();
        let before = inner.parts.range::<Bytes, _>(..&end).next_back();
        if at < inner.noted_after || start >= end || before.is_some_and(|(_, part)| part.end > start) {
            return;
        }
        let mut part = Part { end, keys, since: at };
        let noted = (Bound::Included((start.clone(), 0)), Bound::Excluded((part.end.clone(), 0)));
        for ((_, revision), change) in inner.noted.range(noted) {
            if *revision > at {
                part.keys = part.keys.saturating_add_signed(*change);
                part.since = part.since.max(*revision);
            }
        }
        if inner.parts.len() >= MOST_PARTS {
            inner.parts.clear();
        }
        inner.parts.insert(start, part);
    }
}

impl Drop for Counting<'_> {
    fn drop(&mut self) {
        let mut inner = self.counts.inner.lock();
        inner.counting -= 1;
        if inner.counting == 0 {
            inner.noted = BTreeMap::new();
            inner.noted_after = inner.changed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounds(start: &'static str, end: &'static str) -> Bounds {
        let end = (!end.is_empty()).then(|| end.into());
        Bounds { start: start.into(), end, bypass_cache: true }
    }

    fn key(key: &'static str) -> Bytes {
        key.into()
    }

    #[test]
    fn a_part_is_known_to_those_who_read_since_its_last_change_and_have_all_of_it() {
        let counts = Counts::default();
        let counting = counts.begin();
        counting.keep(key("b"), key("d"), 7, 5);
        counting.keep(key("d"), key("f"), 2, 5);
        assert_eq!(counting.next(&bounds("b", ""), 5), Step::Known(9, key("f")));
        assert_eq!(counting.next(&bounds("b", "e"), 5), Step::Known(7, key("d")));
        assert_eq!(counting.next(&bounds("d", "e"), 5), Step::Unknown(None));
        assert_eq!(counting.next(&bounds("a", ""), 5), Step::Unknown(Some(key("b"))));
        assert_eq!(counting.next(&bounds("b", ""), 4), Step::Unknown(None));
        counts.note(6, &[(key("c"), -1), (key("f"), 1)]);
        assert_eq!(counting.next(&bounds("b", ""), 5), Step::Unknown(Some(key("d"))));
        assert_eq!(counting.next(&bounds("b", ""), 6), Step::Known(8, key("f")));
    }

    #[test]
    fn changes_since_the_counted_revision_are_added() {
        let counts = Counts::default();
        counts.note(3, &[(key("b"), 1)]);
        // Not visible yet when the count begins.
        counts.note(4, &[(key("c"), 1), (key("x"), 1)]);
        let counting = counts.begin();
        counts.note(5, &[(key("c1"), 1), (key("b"), -1)]);
        counting.keep(key("a"), key("d"), 1, 3);
        assert_eq!(counting.next(&bounds("a", ""), 4), Step::Unknown(None));
        assert_eq!(counting.next(&bounds("a", ""), 5), Step::Known(2, key("d")));
        // Nobody knows any more what came after revision 2.
        counting.keep(key("d"), key("z"), 1, 2);
        assert_eq!(counting.next(&bounds("d", ""), 5), Step::Unknown(None));
        drop(counting);
        let counting = counts.begin();
        counting.keep(key("d"), key("z"), 1, 4);
        assert_eq!(counting.next(&bounds("d", ""), 5), Step::Unknown(None));
        counting.keep(key("d"), key("z"), 1, 5);
        assert_eq!(counting.next(&bounds("d", ""), 5), Step::Known(1, key("z")));
    }

    #[test]
    fn parts_never_overlap_and_one_that_grows_large_is_given_up() {
        let counts = Counts::default();
        let counting = counts.begin();
        counting.keep(key("c"), key("f"), MOST_PART_KEYS, 5);
        for (start, end) in [("a", "d"), ("d", "e"), ("e", "g"), ("a", "z"), ("c", "f"), ("b", "b")] {
            counting.keep(key(start), key(end), 1, 5);
        }
        counting.keep(key("a"), key("c"), 1, 5);
        assert_eq!(counting.next(&bounds("a", ""), 5), Step::Known(MOST_PART_KEYS + 1, key("f")));
        counts.note(6, &[(key("e"), 1)]);
        assert_eq!(counting.next(&bounds("a", ""), 6), Step::Known(1, key("c")));
        assert_eq!(counting.next(&bounds("c", ""), 6), Step::Unknown(None));
    }

    #[test]
    fn what_is_held_has_a_bound() {
        let counts = Counts::default();
        let counting = counts.begin();
        let many: Vec<_> = (0..=MOST_NOTED).map(|n| (Bytes::from(format!("{n:08}")), 1)).collect();
        counts.note(2, &many[..MOST_NOTED]);
        assert_eq!(counts.inner.lock().noted.len(), MOST_NOTED);
        counts.note(3, &many[..1]);
        assert_eq!(counts.inner.lock().noted.len(), 1);
        counts.note(4, &many);
        assert_eq!(counts.inner.lock().noted.len(), 0);
        counting.keep(key("0"), key("1"), 1, 3);
        assert_eq!(counting.next(&bounds("0", ""), 4), Step::Unknown(None));
        for pair in many.windows(2) {
            counting.keep(pair[0].0.clone(), pair[1].0.clone(), 1, 4);
        }
        assert!(counts.inner.lock().parts.len() <= MOST_PARTS);
    }
}
