//! Skips the parts of a column family that a write session has already found empty.
//!
//! A scan steps over tombstones. Their number differs between replicas, so they cannot count against the
//! limits of a command (I3), and a command could scan the same ones thousands of times. A session therefore
//! remembers each long gap between two live entries, and later scans seek past it. The results are the same
//! either way.
//!
//! A gap stays empty for the whole session, because the session is the only writer and has not committed. Once
//! the gaps take too much memory, they are all forgotten. Finding that many again uses up the command's scan budget, so
//! it cannot repeat that more than a few hundred times.
//!
//! The gaps in the lease attachments outlive the session, because every renewal by a restricted user scans those.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::{KeyRange, KeySet};

use crate::engine::{Cursor, Scan};
use crate::large_values::Entries;

/// Number of tombstones and old versions from which a gap is remembered. Skipping them costs about one seek.
pub(super) const MAX_SKIPPED: u64 = 16;
/// Number of dead entries from which a gap is remembered.
pub(super) const MAX_DEAD: u64 = 2;

/// Number of moves after which a session is probably repeating its scans, and remembers short gaps too.
const MANY_MOVES: u64 = 10_000;
/// [`MAX_SKIPPED`] from then on: one deleted key, and the live entry after it.
const MAX_SKIPPED_WHEN_REPEATING: u64 = 3;

/// Maximum memory of the gaps in one column family, in bytes. It is tiny in the simulation.
pub(super) const MAX_BYTES: usize = if cfg!(feature = "simulation") { 1 << 10 } else { 8 << 20 };
/// Approximate memory of a gap beyond its bounds.
const GAP_OVERHEAD_BYTES: usize = 200;

/// What a session knows about one column family.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// The key ranges that have no live entry.
    ranges: RefCell<KeySet>,
    /// An upper bound on their memory.
    bytes: Cell<usize>,
    moves: Cell<u64>,
}

impl Gaps {
    /// Records that `keys` has no live entry any more.
    pub(super) fn add(&self, keys: &KeyRange) {
        self.add_to(&mut self.ranges.borrow_mut(), keys);
    }

    fn add_to(&self, ranges: &mut KeySet, keys: &KeyRange) {
        self.bytes.update(|bytes| {
            bytes + GAP_OVERHEAD_BYTES + keys.start().len() + keys.end().map_or(0, |end| end.len())
        });
        ranges.add(keys);
    }

    /// Returns the gaps that remain for the next session, once this one has committed the entries `added`.
    pub(super) fn without<'a>(mut self, added: impl IntoIterator<Item = &'a Bytes>) -> Self {
        for key in added {
            if self.ranges.get_mut().remove(key) {
                *self.bytes.get_mut() += GAP_OVERHEAD_BYTES + 2 * key.len();
            }
        }
        self.trim();
        self.moves.set(0);
        self
    }

    /// Forgets all gaps if they take too much memory.
    fn trim(&self) {
        if self.bytes.get() > MAX_BYTES {
            self.bytes.set(0);
            self.ranges.take();
        }
    }

    /// Returns the number of gaps.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.ranges.borrow().len()
    }

    fn max_skipped(&self) -> u64 {
        if self.moves.get() < MANY_MOVES { MAX_SKIPPED } else { MAX_SKIPPED_WHEN_REPEATING }
    }
}

/// The gaps that a write session has found.
#[derive(Debug, Default)]
pub(super) struct SessionGaps {
    /// In the current records, without those that the session has deleted.
    pub(super) current: Gaps,
    /// In the current records as of the last commit, which historical reads start from.
    pub(super) committed: Gaps,
    /// In the history index, without compacted entries.
    pub(super) history: Gaps,
    /// In the lease attachments, without those that the session has removed.
    pub(super) lease_keys: Gaps,
}

/// A forward cursor that crosses each long gap once per session. Outside a session it is a plain cursor.
pub(super) struct GapCursor<'a, F> {
    entries: &'a dyn Entries,
    family: &'static str,
    end: Option<Bytes>,
    gaps: Option<&'a Gaps>,
    /// Returns whether a stored key is to be skipped like a tombstone. Unused outside a session.
    is_dead: F,
    /// The cursor for short moves.
    short: Cursor<'a>,
    position: Position<'a>,
    /// The lowest key that the current move may stop at.
    from: Vec<u8>,
}

enum Position<'a> {
    /// That of the cursor for short moves.
    Short,
    /// That of the cursor which has just crossed a gap.
    AfterGap(Cursor<'a>),
    End,
}

impl<'a, F: Fn(&[u8]) -> bool> GapCursor<'a, F> {
    /// Opens a cursor at the first live entry of `scan`.
    pub(super) fn open(
        entries: &'a dyn Entries,
        family: &'static str,
        scan: Scan,
        gaps: Option<&'a Gaps>,
        is_dead: F,
    ) -> Result<Self, StorageError> {
        let start = scan.start.clone().unwrap_or_default();
        let end = scan.end.clone().map(Bytes::from);
        let short = entries.cursor(family, Scan { max_skipped: gaps.map(Gaps::max_skipped), ..scan });
        let position = Position::Short;
        let mut cursor = Self { entries, family, end, gaps, is_dead, short, position, from: Vec::new() };
        cursor.seek(&start)?;
        Ok(cursor)
    }

    /// Returns the current key and value, or `None` at the end.
    #[inline]
    pub(super) fn entry(&self) -> Option<(&[u8], &[u8])> {
        match &self.position {
            Position::Short => self.short.entry(),
            Position::AfterGap(cursor) => cursor.entry(),
            Position::End => None,
        }
    }

    /// Returns the current key, or `None` at the end.
    #[inline]
    pub(super) fn key(&self) -> Option<&[u8]> {
        self.entry().map(|(key, _)| key)
    }

    /// Seeks to the first live entry at or after `key`, which must not precede the start of the scan.
    pub(super) fn seek(&mut self, key: &[u8]) -> Result<(), StorageError> {
        let Some(gaps) = self.gaps else { return self.short.seek(key) };
        key.clone_into(&mut self.from);
        self.advance(gaps, false)
    }

    /// Moves to the next live entry. Does nothing at the end.
    #[inline]
    pub(super) fn step(&mut self) -> Result<(), StorageError> {
        let Some(gaps) = self.gaps else { return self.short.step() };
        let mut from = std::mem::take(&mut self.from);
        let Some(key) = self.key() else { return Ok(()) };
        key.clone_into(&mut from);
        from.push(0);
        self.from = from;
        self.advance(gaps, matches!(self.position, Position::Short))
    }

    /// Moves to the first live entry at or after `self.from`. With `may_step`, that is after the short
    /// cursor's position, and no entry lies in between.
    fn advance(&mut self, known: &Gaps, may_step: bool) -> Result<(), StorageError> {
        known.moves.update(|moves| moves + 1);
        known.trim();
        let mut gaps = known.ranges.borrow_mut();

        // Usually the next live entry is near, and there is nothing to remember.
        if !gaps.contains(&self.from) && self.try_short_move(may_step)? {
            return Ok(());
        }

        let from = Bytes::copy_from_slice(&self.from);
        if self.cross_gaps(known, &mut gaps, &from)? {
            self.remember_crossed(known, &mut gaps, from);
        }
        Ok(())
    }

    /// Moves the short cursor to the first live entry at or after `self.from`. Returns `false` if that is too far away.
    fn try_short_move(&mut self, may_step: bool) -> Result<bool, StorageError> {
        if may_step {
            self.short.step()?;
        } else {
            self.short.seek(&self.from)?;
        }
        self.settle()
    }

    /// Moves to the first live entry at or after `from`, scanning only between the `gaps` of `known`. Returns `false`
    /// if they then cover the rest of the scan.
    fn cross_gaps(&mut self, known: &Gaps, gaps: &mut KeySet, from: &Bytes) -> Result<bool, StorageError> {
        loop {
            let is_in_scan = |start: &Bytes| self.end.as_ref().is_none_or(|end| start < end);
            let Some(start) = gaps.first_outside(from).filter(is_in_scan) else {
                self.position = Position::End;
                return Ok(false);
            };

            // A live entry may closely follow a known gap. At `from` itself, a short move has already failed.
            if start != *from {
                self.short.seek(&start)?;
                if self.settle()? {
                    return Ok(true);
                }
            }

            // The bound keeps RocksDB from stepping through the next known gap.
            let end = gaps.next_start(&start).into_iter().chain(self.end.clone()).min();
            if self.try_long_move(&start, end.as_deref())? {
                return Ok(true);
            }
            known.add_to(gaps, &KeyRange::from_bounds(start, end));
        }
    }

    /// Moves to the first live entry in `[start, end)`, however far away. Returns `false` if there is none.
    fn try_long_move(&mut self, start: &[u8], end: Option<&[u8]>) -> Result<bool, StorageError> {
        let scan = Scan { end: end.map(Vec::from), ..Scan::default() };
        let mut cursor = self.entries.cursor(self.family, scan);
        cursor.seek(start)?;
        while cursor.key().is_some_and(&self.is_dead) {
            cursor.step()?;
        }

        let is_found = cursor.key().is_some();
        if is_found {
            self.position = Position::AfterGap(cursor);
        }
        Ok(is_found)
    }

    /// Remembers the keys from `from` to the cursor's position as a gap, unless it is already known.
    fn remember_crossed(&self, known: &Gaps, gaps: &mut KeySet, from: Bytes) {
        let end = self.key().map(Bytes::copy_from_slice).or_else(|| self.end.clone());
        if gaps.first_outside(&from) != end {
            known.add_to(gaps, &KeyRange::from_bounds(from, end));
        }
    }

    /// Completes a short move. Returns `false` if the next live entry is too far away.
    fn settle(&mut self) -> Result<bool, StorageError> {
        self.position = Position::Short;
        for _ in 0..MAX_DEAD {
            if !self.short.key().is_some_and(&self.is_dead) {
                return Ok(!self.short.is_interrupted());
            }
            self.short.step()?;
        }
        Ok(false)
    }
}
