//! Sparse index of the log's cumulative size by entry.
//!
//! Entries range from a few bytes to many megabytes, so their count says little about disk usage. Marks about
//! a megabyte apart are accurate enough to decide when to take a snapshot and how much of the log to retain.

use std::collections::VecDeque;

/// Initial distance between marks, in bytes. The simulation scales down all sizes of the log.
const STEP: u64 = if cfg!(feature = "simulation") { 8 << 10 } else { 1 << 20 };
/// Above this many marks, every other one is dropped.
const MAX_MARKS: usize = 8_192;

/// A log index, and the total size of the entries up to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mark {
    index: u64,
    bytes: u64,
}

/// A log's marks, in index order.
#[derive(Debug)]
pub(in crate::store) struct LogSizes {
    marks: VecDeque<Mark>,
    step: u64,
}

impl LogSizes {
    /// Builds the index from the last index and size of each file, in log order.
    pub(in crate::store) fn from_files(files: impl IntoIterator<Item = (u64, u64)>) -> Self {
        let mut sizes = Self { marks: VecDeque::new(), step: STEP };
        for (last, bytes) in files {
            sizes.append(last, bytes);
        }
        sizes
    }

    /// Records appended entries up to `last`, with a total size of `bytes`.
    pub(in crate::store) fn append(&mut self, last: u64, bytes: u64) {
        let total = self.marks.back().map_or(0, |mark| mark.bytes) + bytes;
        let mark = Mark { index: last, bytes: total };

        // The last mark keeps moving until it is a full step past the previous one.
        let before = self.marks.len().checked_sub(2).and_then(|before| self.marks.get(before)).copied();
        match (before, self.marks.back_mut()) {
            (Some(before), Some(end)) if end.bytes < before.bytes + self.step => *end = mark,
            _ => self.marks.push_back(mark),
        }

        // Bound the memory by halving the resolution.
        if self.marks.len() > MAX_MARKS {
            self.step *= 2;
            let mut nth = 0_usize;
            self.marks.retain(|_| {
                nth += 1;
                nth % 2 == 1
            });
            // Always keep the last mark, from which all sizes are measured.
            if self.marks.back() != Some(&mark) {
                self.marks.push_back(mark);
            }
        }
    }

    /// Removes the entries from `from` on.
    pub(in crate::store) fn truncate(&mut self, from: u64) {
        while self.marks.back().is_some_and(|mark| mark.index >= from) {
            self.marks.pop_back();
        }
    }

    /// Removes the entries up to `upto`.
    pub(in crate::store) fn purge(&mut self, upto: u64) {
        // Keep the last mark before the retained entries, which marks their start.
        while self.marks.get(1).is_some_and(|mark| mark.index <= upto) {
            self.marks.pop_front();
        }
    }

    fn up_to(&self, index: u64) -> u64 {
        let after = self.marks.partition_point(|mark| mark.index <= index);
        after.checked_sub(1).and_then(|last| self.marks.get(last)).map_or(0, |mark| mark.bytes)
    }

    /// Returns the size of the entries after `index`, overestimated by at most one step.
    pub(in crate::store) fn after(&self, index: u64) -> u64 {
        self.marks.back().map_or(0, |end| end.bytes - self.up_to(index))
    }

    /// Returns the index up to which to purge, so that at most `keep` bytes of the entries up to `end`
    /// remain.
    pub(in crate::store) fn purge_index(&self, end: u64, keep: u64) -> u64 {
        let to_purge = self.up_to(end).saturating_sub(keep);
        let at = self.marks.partition_point(|mark| mark.bytes < to_purge);
        if to_purge == 0 { 0 } else { self.marks.get(at).map_or(end, |mark| mark.index.min(end)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns a log of entries 1 to `last`, each of `size` bytes.
    fn log(last: u64, size: u64) -> LogSizes {
        let mut sizes = LogSizes::from_files([]);
        (1..=last).for_each(|index| sizes.append(index, size));
        sizes
    }

    #[test]
    fn size_after_index_is_accurate_to_one_step() {
        for size in [100, MIB / 3, MIB, 5 * MIB] {
            let sizes = log(1_000, size);
            for index in [0, 1, 500, 999, 1_000, 2_000] {
                let exact = 1_000_u64.saturating_sub(index) * size;
                let found = sizes.after(index);
                assert!((exact..=exact + 2 * MIB.max(size)).contains(&found), "{size} {index}: {found}");
            }
        }
        assert_eq!(LogSizes::from_files([]).after(0), 0);
    }

    #[test]
    fn purge_index_retains_at_most_keep_bytes() {
        let sizes = log(1_000, MIB);
        assert_eq!(sizes.purge_index(1_000, 100 * MIB), 900);
        assert_eq!(sizes.purge_index(500, 100 * MIB), 400);
        assert_eq!(sizes.purge_index(500, 0), 500);
        assert_eq!(sizes.purge_index(50, 100 * MIB), 0);
        assert_eq!(log(10, 100).purge_index(10, MIB), 0);
    }

    #[test]
    fn purged_and_truncated_entries_are_not_counted() {
        let mut sizes = log(1_000, MIB);
        sizes.purge(900);
        assert_eq!((sizes.after(900), sizes.marks.len()), (100 * MIB, 101));
        sizes.truncate(951);
        assert_eq!(sizes.after(900), 50 * MIB);
        sizes.append(951, 7 * MIB);
        assert_eq!(sizes.after(900), 57 * MIB);
        sizes.purge(2_000);
        assert_eq!(sizes.after(2_000), 0);
    }

    #[test]
    fn mark_count_is_bounded() {
        let sizes = log(100_000, MIB);
        assert!(sizes.marks.len() <= MAX_MARKS + 1);
        let found = sizes.after(50_000) / MIB;
        assert!((50_000..50_100).contains(&found), "{found}");
    }
}
