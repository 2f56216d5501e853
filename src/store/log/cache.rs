//! In-memory cache of the log's tail, which serves replication and apply.
//!
//! It holds consecutive entries up to the end of the log. Entries that are not yet written are never evicted,
//! so everything below the cache can be read from disk. It does no locking or I/O. Evicted entries are
//! returned, so that the caller can free them outside its lock.

use std::collections::VecDeque;

use super::codec::{Entry, entry_size};

/// A cached entry and its size in memory.
#[derive(Debug)]
pub(in crate::store) struct Cached {
    entry: Entry,
    bytes: usize,
    /// Sequence number of the write request that appends it.
    seq: u64,
}

impl Cached {
    /// Wraps an entry for [`TailCache::push`], which sets its sequence number.
    pub(in crate::store) fn new(entry: Entry) -> Self {
        let bytes = entry_size(&entry) + size_of::<Self>();
        Self { entry, bytes, seq: 0 }
    }
}

/// Entries from [`Self::first`] to the end of the log.
#[derive(Debug)]
pub(in crate::store) struct TailCache {
    entries: VecDeque<Cached>,
    /// Index of the first cached entry or, if the cache is empty, of the next one to be appended.
    first: u64,
    bytes: usize,
    limit: usize,
    /// Sequence number of the last written request.
    written: u64,
}

impl TailCache {
    /// Creates an empty cache for a log whose next index is `next`.
    pub(in crate::store) fn new(next: u64, limit: usize) -> Self {
        Self { entries: VecDeque::new(), first: next, bytes: 0, limit, written: 0 }
    }

    /// Returns the first index that is served from memory.
    pub(in crate::store) fn first(&self) -> u64 {
        self.first
    }

    /// Returns the cache's size in bytes.
    pub(in crate::store) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends consecutive entries that request `seq` will write. `first` is their first index, which must be
    /// the next one unless the log is empty.
    pub(in crate::store) fn push(&mut self, first: u64, entries: Vec<Cached>, seq: u64) {
        if self.entries.is_empty() {
            self.first = first;
        }
        self.bytes += entries.iter().map(|cached| cached.bytes).sum::<usize>();
        self.entries.extend(entries.into_iter().map(|cached| Cached { seq, ..cached }));
    }

    /// Removes the entries from `index` on.
    pub(in crate::store) fn truncate(&mut self, index: u64) -> VecDeque<Cached> {
        let kept = usize::try_from(index.saturating_sub(self.first)).unwrap_or(usize::MAX);
        let removed = self.entries.split_off(kept.min(self.entries.len()));
        self.first = self.first.min(index);
        self.release(removed)
    }

    /// Removes the entries before `index`.
    pub(in crate::store) fn purge(&mut self, index: u64) -> VecDeque<Cached> {
        let removed = usize::try_from(index.saturating_sub(self.first)).unwrap_or(usize::MAX);
        let removed = self.drop_front(removed);
        // A purge past the end leaves the log empty.
        self.first = self.first.max(index);
        removed
    }

    /// Marks all requests up to `seq` as written, and evicts entries down to the size limit.
    pub(in crate::store) fn written(&mut self, seq: u64) -> VecDeque<Cached> {
        self.written = seq;
        let mut excess = self.bytes.saturating_sub(self.limit);
        let mut count = 0;
        for cached in &self.entries {
            if excess == 0 || cached.seq > self.written {
                break;
            }
            excess = excess.saturating_sub(cached.bytes);
            count += 1;
        }
        self.drop_front(count)
    }

    fn drop_front(&mut self, count: usize) -> VecDeque<Cached> {
        let count = count.min(self.entries.len());
        // Not `split_off`, which would move all the retained entries.
        let removed = self.entries.drain(..count).collect();
        self.first += count as u64;
        self.release(removed)
    }

    fn release(&mut self, removed: VecDeque<Cached>) -> VecDeque<Cached> {
        self.bytes -= removed.iter().map(|cached| cached.bytes).sum::<usize>();
        removed
    }

    /// Copies up to `count` entries of `start..end`, limited to `budget` bytes except for the first entry.
    /// Stops at the end of the cache.
    ///
    /// `start` must not be below [`Self::first`].
    pub(in crate::store) fn copy(
        &self,
        start: u64,
        end: u64,
        count: usize,
        budget: usize,
        out: &mut Vec<Entry>,
    ) -> usize {
        let skip = usize::try_from(start.saturating_sub(self.first)).unwrap_or(usize::MAX);
        let count = count.min(usize::try_from(end.saturating_sub(start)).unwrap_or(usize::MAX));
        let mut bytes = 0;
        for cached in self.entries.iter().skip(skip).take(count) {
            let size = entry_size(&cached.entry);
            if bytes + size > budget && !out.is_empty() {
                break;
            }
            bytes += size;
            out.push(cached.entry.clone());
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::log::codec::{LeaderId, LogId, Payload};
    use openraft::vote::RaftLeaderId as _;

    fn blanks(range: std::ops::Range<u64>) -> Vec<Cached> {
        let leader = LeaderId::new(1, 1);
        let entry = |index| Entry { log_id: LogId::new(leader, index), payload: Payload::Blank };
        range.map(|index| Cached::new(entry(index))).collect()
    }

    fn indexes(cache: &TailCache, start: u64, end: u64) -> Vec<u64> {
        let mut out = Vec::new();
        cache.copy(start, end, usize::MAX, usize::MAX, &mut out);
        out.iter().map(|entry| entry.log_id.index()).collect()
    }

    #[test]
    fn unwritten_entries_are_never_evicted() {
        let mut cache = TailCache::new(1, 0);
        cache.push(1, blanks(1..4), 1);
        cache.push(4, blanks(4..6), 2);
        cache.written(0);
        assert_eq!(indexes(&cache, 1, 9), [1, 2, 3, 4, 5]);
        cache.written(1);
        assert_eq!((cache.first(), indexes(&cache, 4, 9)), (4, vec![4, 5]));
        cache.written(2);
        assert_eq!((cache.first(), cache.bytes()), (6, 0));
    }

    #[test]
    fn truncate_and_purge_keep_cache_at_log_tail() {
        let mut cache = TailCache::new(1, usize::MAX);
        cache.push(1, blanks(1..10), 1);
        cache.truncate(6);
        cache.purge(3);
        assert_eq!((cache.first(), indexes(&cache, 3, 99)), (3, vec![3, 4, 5]));
        cache.truncate(2);
        assert_eq!((cache.first(), cache.bytes()), (2, 0));
        cache.push(2, blanks(2..4), 2);
        cache.purge(50);
        assert_eq!((cache.first(), cache.bytes()), (50, 0));
        cache.push(50, blanks(50..52), 3);
        assert_eq!(indexes(&cache, 50, 51), [50]);
    }

    #[test]
    fn copy_respects_budget_but_returns_at_least_one_entry() {
        let mut cache = TailCache::new(1, usize::MAX);
        cache.push(1, blanks(1..10), 1);
        let size = {
            let mut out = Vec::new();
            cache.copy(1, 2, 1, 0, &mut out)
        };
        let mut out = Vec::new();
        assert_eq!(cache.copy(1, 10, 99, size * 3, &mut out), size * 3);
        assert_eq!(out.len(), 3);
    }
}
