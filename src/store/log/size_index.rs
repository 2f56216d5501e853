//! How many bytes the log has up to each of its entries, roughly.
//!
//! Entries weigh from a few bytes to many megabytes, so that their number says little of
//! the room that they take. Marks about a megabyte apart tell it well enough to decide
//! when a snapshot is due and how much of the log stays behind it.

use std::collections::VecDeque;

/// Marks are so many bytes apart at first.
const STEP: u64 = 1 << 20;
/// From so many marks on, every other one goes.
const MOST_MARKS: usize = 8_192;

/// An entry, and the bytes of all entries up to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mark {
    index: u64,
    bytes: u64,
}

/// The marks of a log, in its order.
#[derive(Debug)]
pub(in crate::store) struct LogSizes {
    marks: VecDeque<Mark>,
    step: u64,
}

impl LogSizes {
    /// A log whose files end at these entries and have these sizes, in its order.
    pub(in crate::store) fn of(files: impl IntoIterator<Item = (u64, u64)>) -> Self {
        let mut sizes = Self { marks: VecDeque::new(), step: STEP };
        for (last, bytes) in files {
            sizes.append(last, bytes);
        }
        sizes
    }

    /// Takes note of entries up to `last` that take so many bytes.
    pub(in crate::store) fn append(&mut self, last: u64, bytes: u64) {
        let total = self.marks.back().map_or(0, |mark| mark.bytes) + bytes;
        let mark = Mark { index: last, bytes: total };
        // The last one moves on until it is far enough from the one before it.
        let before = self.marks.len().checked_sub(2).and_then(|before| self.marks.get(before)).copied();
        match (before, self.marks.back_mut()) {
            (Some(before), Some(end)) if end.bytes < before.bytes + self.step => *end = mark,
            _ => self.marks.push_back(mark),
        }
        if self.marks.len() > MOST_MARKS {
            self.step *= 2;
            let mut nth = 0_usize;
            self.marks.retain(|_| {
                nth += 1;
                nth % 2 == 1
            });
            // The end is what all is counted from.
            if self.marks.back() != Some(&mark) {
                self.marks.push_back(mark);
            }
        }
    }

    /// Forgets the entries from `from` on.
    pub(in crate::store) fn truncate(&mut self, from: u64) {
        while self.marks.back().is_some_and(|mark| mark.index >= from) {
            self.marks.pop_back();
        }
    }

    /// Forgets the entries up to `upto`.
    pub(in crate::store) fn purge(&mut self, upto: u64) {
        // The last mark before what is left says where that begins.
        while self.marks.get(1).is_some_and(|mark| mark.index <= upto) {
            self.marks.pop_front();
        }
    }

    fn up_to(&self, index: u64) -> u64 {
        let after = self.marks.partition_point(|mark| mark.index <= index);
        after.checked_sub(1).and_then(|last| self.marks.get(last)).map_or(0, |mark| mark.bytes)
    }

    /// The bytes of the entries after `index`, up to a step too many.
    pub(in crate::store) fn after(&self, index: u64) -> u64 {
        self.marks.back().map_or(0, |end| end.bytes - self.up_to(index))
    }

    /// The entry up to which the log may go so that no more than `keep` bytes stay of what
    /// it has up to `end`.
    pub(in crate::store) fn cut(&self, end: u64, keep: u64) -> u64 {
        let most = self.up_to(end).saturating_sub(keep);
        let at = self.marks.partition_point(|mark| mark.bytes < most);
        if most == 0 { 0 } else { self.marks.get(at).map_or(end, |mark| mark.index.min(end)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Entries 1 to `last` of this size.
    fn log(last: u64, size: u64) -> LogSizes {
        let mut sizes = LogSizes::of([]);
        (1..=last).for_each(|index| sizes.append(index, size));
        sizes
    }

    #[test]
    fn what_lies_after_an_entry_is_known_to_a_step() {
        for size in [100, MIB / 3, MIB, 5 * MIB] {
            let sizes = log(1_000, size);
            for index in [0, 1, 500, 999, 1_000, 2_000] {
                let exact = 1_000_u64.saturating_sub(index) * size;
                let found = sizes.after(index);
                assert!((exact..=exact + 2 * MIB.max(size)).contains(&found), "{size} {index}: {found}");
            }
        }
        assert_eq!(LogSizes::of([]).after(0), 0);
    }

    #[test]
    fn a_cut_leaves_no_more_than_is_to_be_kept() {
        let sizes = log(1_000, MIB);
        assert_eq!(sizes.cut(1_000, 100 * MIB), 900);
        assert_eq!(sizes.cut(500, 100 * MIB), 400);
        assert_eq!(sizes.cut(500, 0), 500);
        assert_eq!(sizes.cut(50, 100 * MIB), 0);
        assert_eq!(log(10, 100).cut(10, MIB), 0);
    }

    #[test]
    fn what_is_purged_or_cut_off_weighs_nothing() {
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
    fn marks_are_bounded_whatever_the_log_takes() {
        let sizes = log(100_000, MIB);
        assert!(sizes.marks.len() <= MOST_MARKS + 1);
        let found = sizes.after(50_000) / MIB;
        assert!((50_000..50_100).contains(&found), "{found}");
    }
}
