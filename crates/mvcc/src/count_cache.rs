//! Cache of key counts per span of the keyspace, so that a range is counted only once.
//!
//! Every page of a paginated list reports the range's key count, and Kubernetes repeatedly asks for the size
//! of each collection. RocksDB can only count by iterating. A reader that counts a span therefore caches the
//! result here, and the writer keeps it current: it applies a batch's creations and deletions before the
//! batch becomes visible.
//!
//! Each span records the revision of its last such change. Readers at that revision or later can use its
//! count. Earlier readers undo the changes since their revision, or count for themselves if that is less work.
//! A span that was counted concurrently with writes misses
//! their changes, so these are logged while any count is running and added when the span is cached.
//!
//! A list at a fixed revision would count the changed spans again for every page. Counts at past revisions never
//! change, so they are kept as they are, and the next page only counts the keys by which its range is shorter.
//!
//! The cache is not persisted. After a restart, the first count of a range visits every key.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kvorum_core::keyspace::KeySet;
use parking_lot::Mutex;

use crate::view::Bounds;

/// Number of keys in a newly counted span: about a millisecond of work. It is tiny in tests, so that the
/// model tests' small stores have many spans.
pub(super) const SPAN_KEYS: u64 = if cfg!(test) { 2 } else { 4_096 };
/// Size above which a span is evicted, because a range that ends inside it would be too slow to count.
const MAX_SPAN_KEYS: u64 = 8 * SPAN_KEYS;
/// Maximum number of cached spans: about ten megabytes, covering over 200 million keys.
const MAX_SPANS: usize = 1 << 16;
/// Maximum number of key changes logged while a count is running.
const MAX_DELTAS: usize = 1 << 16;
/// Maximum size of the counts at past revisions: a few thousand pages.
const MAX_PAST_BYTES: usize = 1 << 20;
/// Approximate size of one of them, excluding its keys.
const PAST_COUNT_BYTES: usize = 128;

/// Cached key counts. See the module comment.
#[derive(Default)]
pub(super) struct CountCache {
    inner: Mutex<Inner>,
    past: Mutex<PastCounts>,
}

#[derive(Default)]
struct PastCounts {
    /// Number of keys by revision, end and start.
    keys: BTreeMap<(i64, Option<Bytes>, Bytes), u64>,
    bytes: usize,
}

#[derive(Default)]
struct Inner {
    /// Disjoint spans by start key.
    spans: BTreeMap<Bytes, Span>,
    /// Number of counts in progress.
    active_counts: usize,
    /// All key creations (1) and deletions (-1) after revision `deltas_after`, by key and batch revision.
    deltas: BTreeMap<(Bytes, i64), i64>,
    deltas_after: i64,
    /// The revision of the last batch that created or deleted keys.
    last_changed: i64,
}

struct Span {
    /// The exclusive end.
    end: Bytes,
    keys: u64,
    /// The revision from which `keys` is valid.
    since: i64,
}

/// The next step of a count.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// This many keys are cached as lying before this key.
    Cached(u64, Bytes),
    /// The keys before this one, where a cached span starts, must be counted. `None` means up to the end of
    /// the range.
    Uncached(Option<Bytes>),
}

impl CountCache {
    /// Records the keys that a batch creates (1) or deletes (-1). Call it before the batch becomes visible.
    /// `revision` is the batch's last revision.
    pub(super) fn record_changes(&self, revision: i64, keys: &[(Bytes, i64)]) {
        if keys.is_empty() {
            return;
        }
        let mut inner = self.inner.lock();
        // With no count running, only the last batch matters, because a reader may not see it yet.
        if inner.active_counts == 0 || inner.deltas.len() + keys.len() > MAX_DELTAS {
            inner.deltas.clear();
            inner.deltas_after = inner.last_changed;
        }
        if keys.len() > MAX_DELTAS {
            inner.deltas_after = revision;
        }
        inner.last_changed = revision;
        for (key, change) in keys {
            if inner.deltas_after < revision {
                // Copy the key so that it does not pin the whole log entry.
                *inner.deltas.entry((Bytes::copy_from_slice(key), revision)).or_default() += change;
            }
            inner.change(key, *change, revision);
        }
    }

    /// Forgets the spans that overlap `keys`, which a batch deletes without naming each. Call it after
    /// [`Self::record_changes`], with the same `revision`.
    pub(super) fn forget(&self, keys: &KeySet, revision: i64) {
        if keys.is_empty() {
            return;
        }
        let mut inner = self.inner.lock();
        inner.spans.retain(|start, span| {
            !keys.contains(start) && keys.next_start(start).is_none_or(|next| next >= span.end)
        });
        inner.deltas.clear();
        (inner.deltas_after, inner.last_changed) = (revision, revision);
    }

    /// Returns the number of keys in the spans within `bounds` that are valid at `at`.
    pub(super) fn cached_keys(&self, bounds: &Bounds, at: i64) -> u64 {
        self.inner.lock().usable_spans(bounds, at).map(|(_, span)| span.keys).sum()
    }

    /// Returns the start and the count of the shortest range counted at `at` that has `bounds` as its end part.
    pub(super) fn enclosing(&self, bounds: &Bounds, at: i64) -> Option<(Bytes, u64)> {
        let key = |start: Bytes| (at, bounds.end.clone(), start);
        let past = self.past.lock();
        let ((_, _, start), keys) =
            past.keys.range(key(Bytes::new())..=key(bounds.start.clone())).next_back()?;
        Some((start.clone(), *keys))
    }

    /// Caches the number of keys in `bounds` at the past revision `at`.
    pub(super) fn insert_past(&self, bounds: &Bounds, at: i64, keys: u64) {
        // Copy the keys so that they do not pin the whole request.
        let start = Bytes::copy_from_slice(&bounds.start);
        let end = bounds.end.as_deref().map(Bytes::copy_from_slice);
        let bytes = PAST_COUNT_BYTES + start.len() + end.as_ref().map_or(0, Bytes::len);
        let mut past = self.past.lock();
        if past.bytes + bytes > MAX_PAST_BYTES {
            *past = PastCounts::default();
        }
        if past.keys.insert((at, end, start), keys).is_none() {
            past.bytes += bytes;
        }
    }

    /// Starts a count, which lasts until the guard is dropped.
    pub(super) fn begin(&self) -> CountGuard<'_> {
        self.inner.lock().active_counts += 1;
        CountGuard { counts: self }
    }
}

impl Inner {
    /// Returns the spans within `bounds` that are valid at `at`, with their start keys.
    fn usable_spans(&self, bounds: &Bounds, at: i64) -> impl Iterator<Item = (&Bytes, &Span)> {
        let is_within = |span: &Span| bounds.end.as_ref().is_none_or(|end| span.end <= *end);
        let spans = self.spans.range::<Bytes, _>(&bounds.start..);
        spans.take_while(move |(_, span)| is_within(span)).filter(move |(_, span)| span.since <= at)
    }

    fn change(&mut self, key: &Bytes, change: i64, revision: i64) {
        let Some((start, span)) = self.spans.range_mut::<Bytes, _>(..=key).next_back() else { return };
        if span.end <= *key {
            return;
        }
        span.since = revision;
        let keys = span.keys.checked_add_signed(change);
        if let Some(keys) = keys.filter(|keys| *keys <= MAX_SPAN_KEYS) {
            span.keys = keys;
        } else {
            let start = start.clone();
            self.spans.remove(&start);
        }
    }
}

/// A count in progress.
pub(super) struct CountGuard<'a> {
    counts: &'a CountCache,
}

impl CountGuard<'_> {
    /// Returns the next step for counting `bounds` at revision `at`.
    pub(super) fn next(&self, bounds: &Bounds, at: i64) -> Step {
        let inner = self.counts.inner.lock();
        let mut usable = inner.usable_spans(bounds, at).peekable();
        let mut keys = 0;
        let mut next = &bounds.start;
        while let Some((_, span)) = usable.next_if(|(start, _)| *start == next) {
            keys += span.keys;
            next = &span.end;
        }
        if next == &bounds.start {
            Step::Uncached(usable.next().map(|(start, _)| start.clone()))
        } else {
            Step::Cached(keys, next.clone())
        }
    }

    /// Caches the number of keys in `[start, end)` at `at`, which must have been the latest visible revision.
    pub(super) fn insert(&self, start: Bytes, end: Bytes, keys: u64, at: i64) {
        let mut inner = self.counts.inner.lock();
        let before = inner.spans.range::<Bytes, _>(..&end).next_back();
        if at < inner.deltas_after || start >= end || before.is_some_and(|(_, span)| span.end > start) {
            return;
        }
        let mut span = Span { end, keys, since: at };
        let range = (Bound::Included((start.clone(), 0)), Bound::Excluded((span.end.clone(), 0)));
        for ((_, revision), change) in inner.deltas.range(range) {
            if *revision > at {
                span.keys = span.keys.saturating_add_signed(*change);
                span.since = span.since.max(*revision);
            }
        }
        if inner.spans.len() >= MAX_SPANS {
            inner.spans.clear();
        }
        inner.spans.insert(start, span);
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        let mut inner = self.counts.inner.lock();
        inner.active_counts -= 1;
        if inner.active_counts == 0 {
            inner.deltas = BTreeMap::new();
            inner.deltas_after = inner.last_changed;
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
    fn span_is_used_only_if_current_and_fully_in_range() {
        let counts = CountCache::default();
        let counting = counts.begin();
        counting.insert(key("b"), key("d"), 7, 5);
        counting.insert(key("d"), key("f"), 2, 5);
        assert_eq!(counting.next(&bounds("b", ""), 5), Step::Cached(9, key("f")));
        assert_eq!(counting.next(&bounds("b", "e"), 5), Step::Cached(7, key("d")));
        assert_eq!(counting.next(&bounds("d", "e"), 5), Step::Uncached(None));
        assert_eq!(counting.next(&bounds("a", ""), 5), Step::Uncached(Some(key("b"))));
        assert_eq!(counting.next(&bounds("b", ""), 4), Step::Uncached(None));
        counts.record_changes(6, &[(key("c"), -1), (key("f"), 1)]);
        assert_eq!(counting.next(&bounds("b", ""), 5), Step::Uncached(Some(key("d"))));
        assert_eq!(counting.next(&bounds("b", ""), 6), Step::Cached(8, key("f")));
    }

    #[test]
    fn concurrent_changes_are_added_to_cached_span() {
        let counts = CountCache::default();
        counts.record_changes(3, &[(key("b"), 1)]);
        // This batch is not visible yet when the count starts.
        counts.record_changes(4, &[(key("c"), 1), (key("x"), 1)]);
        let counting = counts.begin();
        counts.record_changes(5, &[(key("c1"), 1), (key("b"), -1)]);
        counting.insert(key("a"), key("d"), 1, 3);
        assert_eq!(counting.next(&bounds("a", ""), 4), Step::Uncached(None));
        assert_eq!(counting.next(&bounds("a", ""), 5), Step::Cached(2, key("d")));
        // The changes after revision 2 are no longer logged.
        counting.insert(key("d"), key("z"), 1, 2);
        assert_eq!(counting.next(&bounds("d", ""), 5), Step::Uncached(None));
        drop(counting);
        let counting = counts.begin();
        counting.insert(key("d"), key("z"), 1, 4);
        assert_eq!(counting.next(&bounds("d", ""), 5), Step::Uncached(None));
        counting.insert(key("d"), key("z"), 1, 5);
        assert_eq!(counting.next(&bounds("d", ""), 5), Step::Cached(1, key("z")));
    }

    #[test]
    fn spans_never_overlap_and_oversized_span_is_evicted() {
        let counts = CountCache::default();
        let counting = counts.begin();
        counting.insert(key("c"), key("f"), MAX_SPAN_KEYS, 5);
        for (start, end) in [("a", "d"), ("d", "e"), ("e", "g"), ("a", "z"), ("c", "f"), ("b", "b")] {
            counting.insert(key(start), key(end), 1, 5);
        }
        counting.insert(key("a"), key("c"), 1, 5);
        assert_eq!(counting.next(&bounds("a", ""), 5), Step::Cached(MAX_SPAN_KEYS + 1, key("f")));
        counts.record_changes(6, &[(key("e"), 1)]);
        assert_eq!(counting.next(&bounds("a", ""), 6), Step::Cached(1, key("c")));
        assert_eq!(counting.next(&bounds("c", ""), 6), Step::Uncached(None));
    }

    #[test]
    fn cache_size_is_bounded() {
        let counts = CountCache::default();
        let counting = counts.begin();
        let many: Vec<_> = (0..=MAX_DELTAS).map(|n| (Bytes::from(format!("{n:08}")), 1)).collect();
        counts.record_changes(2, &many[..MAX_DELTAS]);
        assert_eq!(counts.inner.lock().deltas.len(), MAX_DELTAS);
        counts.record_changes(3, &many[..1]);
        assert_eq!(counts.inner.lock().deltas.len(), 1);
        counts.record_changes(4, &many);
        assert_eq!(counts.inner.lock().deltas.len(), 0);
        counting.insert(key("0"), key("1"), 1, 3);
        assert_eq!(counting.next(&bounds("0", ""), 4), Step::Uncached(None));
        for pair in many.windows(2) {
            counting.insert(pair[0].0.clone(), pair[1].0.clone(), 1, 4);
        }
        assert!(counts.inner.lock().spans.len() <= MAX_SPANS);
        for at in 0..20_000 {
            counts.insert_past(&bounds("a", "b"), at, 1);
        }
        assert!(counts.past.lock().keys.len() <= MAX_PAST_BYTES / PAST_COUNT_BYTES);
    }
}
