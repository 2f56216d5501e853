//! Reads a range while skipping corrupt blocks.
//!
//! A corrupt block hides its contents, including how many keys it holds and where the next block starts. The
//! next readable key is therefore found by bisection, which takes a few reads per byte in which the
//! surrounding keys differ. Readable keys between two nearby corrupt blocks may be skipped, and are then
//! reported as part of the gap.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvorum_core::error::StorageError;

use crate::view::{Bounds, View};
use crate::{Page, RangeQuery, ReadError, ScanBudget, Store};

/// How many bytes longer than the surrounding keys a probe key may be.
const EXTRA_PROBE_BYTES: usize = 4;

/// One step through a range that may contain corruption.
#[derive(Debug)]
pub enum SalvagedRange {
    /// The keys from the start of the range up to its end or the first unreadable key.
    Page {
        /// The keys. `more` is set if the page ends at corruption.
        page: Page,
        /// The corruption that ended the page, if any.
        corruption: Option<StorageError>,
    },
    /// The start of the range is unreadable.
    Gap {
        /// The read error.
        corruption: StorageError,
        /// The revision of the read.
        at: i64,
        /// The next readable key; `None` if nothing else in the range is readable.
        next: Option<Bytes>,
    },
}

impl Store {
    /// Reads a page like [`range`](Self::range), but on corruption returns the keys before it, or else the
    /// position after it.
    ///
    /// # Errors
    /// As for `range`, except for corruption.
    pub fn range_skipping_corruption(
        &self,
        query: &RangeQuery,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<SalvagedRange, ReadError> {
        let view = View::new(&self.shared)?;
        let at = query.at.unwrap_or(view.head.revision);
        view.shared.check_readable(&view.head, at)?;

        let mut page = Page { revision: view.head.revision, at, items: Vec::new(), more: false, count: None };
        let corruption = match view.fill(query, scan_budget, &mut page) {
            Err(ReadError::Storage(error)) if error.is_corruption() => error,
            read => return read.map(|()| SalvagedRange::Page { page, corruption: None }),
        };

        // Return the readable keys first. The next page then starts at the corruption.
        if !page.items.is_empty() {
            page.more = true;
            return Ok(SalvagedRange::Page { page, corruption: Some(corruption) });
        }

        // Not even one key was readable, so search for the first key after the corruption.
        let next = next_readable_key(&query.start, query.end.as_deref(), |start| {
            let rest = Bounds { start: start.to_vec().into(), end: query.end.clone(), bypass_cache: true };
            let mut first = None;
            let read = view.walk(&rest, at, scan_budget, |key, stored| {
                if !query.keys_only {
                    crate::large_values::read_record(&view, key, stored)?;
                }
                first = Some(key.to_vec());
                Ok(ControlFlow::Break(()))
            });
            match read {
                Ok(()) => Ok(Probe::Read(first)),
                Err(ReadError::Storage(error)) if error.is_corruption() => Ok(Probe::Corrupt),
                Err(error) => Err(error),
            }
        })?;
        Ok(SalvagedRange::Gap { corruption, at, next: next.map(Bytes::from) })
    }
}

/// The outcome of a read that starts at a probe key.
pub(crate) enum Probe {
    /// The first key found; `None` if the rest of the range is empty.
    Read(Option<Vec<u8>>),
    Corrupt,
}

/// Returns the first readable key after `from`, which is unreadable. Returns `None` if there is none before
/// `end`.
pub(crate) fn next_readable_key<E>(
    from: &[u8],
    end: Option<&[u8]>,
    mut attempt: impl FnMut(&[u8]) -> Result<Probe, E>,
) -> Result<Option<Vec<u8>>, E> {
    // Invariant: a read from `corrupt` fails, and a read from `intact` succeeds or finds nothing.
    let mut corrupt = from.to_vec();
    let mut intact = end.map(<[u8]>::to_vec);
    let mut found = None;
    let mut max_len = from.len();

    // Probe from near to far, to skip as little as possible.
    for start in successors(from) {
        if intact.as_ref().is_some_and(|intact| start >= *intact) {
            break;
        }
        match attempt(&start)? {
            Probe::Corrupt => corrupt = start,
            Probe::Read(first) => {
                intact = Some(start);
                found = first;
                break;
            }
        }
    }

    // Bisect between the two, to find readable keys that the probes have jumped over.
    max_len = max_len.max(found.as_ref().map_or(0, Vec::len)) + EXTRA_PROBE_BYTES;
    while let Some(middle) = between(&corrupt, intact.as_deref(), max_len) {
        match attempt(&middle)? {
            Probe::Corrupt => corrupt = middle,
            Probe::Read(first) => {
                max_len = max_len.max(first.as_ref().map_or(0, Vec::len) + EXTRA_PROBE_BYTES);
                intact = Some(middle);
                found = first;
            }
        }
    }
    Ok(found)
}

/// Yields the key right after `key`, then the first key past each prefix of `key`, longest prefix first.
fn successors(key: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let next = [key, b"\0"].concat();
    let prefix_ends = (1..=key.len()).rev().filter_map(|length| {
        let (last, before) = key.get(..length)?.split_last()?;
        Some([before, &[last.checked_add(1)?]].concat())
    });
    std::iter::once(next).chain(prefix_ends)
}

/// Returns a key about halfway between `low` and `high`, where `None` is the end of the keyspace. Returns
/// `None` if no such key has at most `max_len` bytes.
fn between(low: &[u8], mut high: Option<&[u8]>, max_len: usize) -> Option<Vec<u8>> {
    // The end of a key ranks below every byte, and the end of the keyspace above every byte.
    let rank = |byte: Option<&u8>| byte.map_or(0, |byte| u16::from(*byte) + 1);
    let mut middle = Vec::new();
    while middle.len() < max_len {
        let offset = middle.len();
        let low_rank = rank(low.get(offset));
        let high_rank = high.map_or(257, |high| rank(high.get(offset)));
        if high_rank > low_rank + 1 {
            middle.push(u8::try_from(low_rank.midpoint(high_rank) - 1).ok()?);
            return Some(middle);
        }
        let Some(byte) = low.get(offset) else {
            // `low` has ended, and `high` continues with a zero byte and possibly more.
            middle.push(0);
            return high.is_none_or(|high| middle.as_slice() < high).then_some(middle);
        };
        middle.push(*byte);
        if high_rank > low_rank {
            high = None;
        }
    }
    None
}

#[cfg(test)]
pub(crate) mod tests {
    use std::convert::Infallible;
    use std::fs;
    use std::path::Path;

    use proptest::prelude::*;

    use super::*;
    use crate::EngineOptions;

    /// Creates a store with `keys` keys in two batches, and returns its revision and hash.
    pub(crate) fn fill(dir: &Path, keys: u64) -> (i64, u64) {
        let store = Store::open(dir, &EngineOptions::default()).unwrap();
        for numbers in [0..keys / 2, keys / 2..keys] {
            let mut session = store.begin();
            for number in numbers {
                // Use values that compress poorly.
                let value = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes().repeat(20);
                session.put(format!("key-{number:04}").into(), value.into(), 0).unwrap();
            }
            session.commit().unwrap();
        }
        let state_hash = store.state_hash();
        store.close().unwrap();
        state_hash
    }

    /// Flips one bit of the largest table in `dir`, at `1 / part` of its length.
    pub(crate) fn flip_bit(dir: &Path, part: usize) {
        let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let tables = files.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
        let largest = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let mut bytes = fs::read(&largest).unwrap();
        let offset = bytes.len() / part;
        bytes[offset] ^= 1;
        fs::write(&largest, bytes).unwrap();
    }

    #[test]
    fn keys_around_corrupt_block_are_readable() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), 4_000);
        flip_bit(dir.path(), 3);
        let store = Store::open(dir.path(), &EngineOptions::default()).unwrap();
        // Read the current revision and a historical one, which touches more data.
        for at in [store.revision(), store.revision() - 1] {
            let (mut start, mut keys, mut gaps) = (Bytes::new(), Vec::new(), Vec::new());
            loop {
                let query = RangeQuery { start: start.clone(), at: Some(at), limit: 700, ..RangeQuery::ALL };
                match store.range_skipping_corruption(&query, &ScanBudget::unlimited()).unwrap() {
                    SalvagedRange::Page { page, .. } => {
                        keys.extend(page.items.iter().map(|item| item.key.clone()));
                        let Some(last) = page.items.last().filter(|_| page.more) else { break };
                        start = [&last.key[..], b"\0"].concat().into();
                    }
                    SalvagedRange::Gap { next, .. } => {
                        let next = next.unwrap();
                        gaps.push((keys.last().cloned(), next.clone()));
                        start = next;
                    }
                }
            }
            let [(Some(before), after)] = &gaps[..] else { panic!("{gaps:?}") };
            let all = (0..4_000).map(|number| Bytes::from(format!("key-{number:04}")));
            let total = if at == store.revision() { 4_000 } else { 3_999 };
            let expected: Vec<_> = all.take(total).filter(|key| key <= before || key >= after).collect();
            assert!(keys == expected, "found {} keys, expected {}", keys.len(), expected.len());
            let missing = total - keys.len();
            assert!(
                (1..400).contains(&missing),
                "{missing} keys are missing between {before:?} and {after:?}"
            );
        }
    }

    /// Returns the first key found after a corrupt region that covers `corrupt`.
    fn found(keys: &[&str], corrupt: (&str, &str), from: &str, end: Option<&str>) -> Option<String> {
        let first_from = |start: &[u8]| {
            let is_in = |key: &&&str| key.as_bytes() >= start && end.is_none_or(|end| **key < end);
            keys.iter().find(is_in).map(|key| key.as_bytes().to_vec())
        };
        let attempt = |start: &[u8]| {
            let is_corrupt = start > corrupt.0.as_bytes() && start <= corrupt.1.as_bytes();
            Ok::<_, Infallible>(if is_corrupt { Probe::Corrupt } else { Probe::Read(first_from(start)) })
        };
        let next = next_readable_key(from.as_bytes(), end.map(str::as_bytes), attempt).unwrap();
        next.map(|key| String::from_utf8(key).unwrap())
    }

    #[test]
    fn first_key_after_corruption_is_found() {
        let keys = ["a", "b/1", "b/17", "b/2", "b/20", "b/21", "c/long/name", "d"];
        let after = |corrupt, from, end| found(&keys, corrupt, from, end);
        assert_eq!(after(("a", "b/17"), "a\0", None).as_deref(), Some("b/2"));
        assert_eq!(after(("a", "b/20"), "a\0", None).as_deref(), Some("b/21"));
        assert_eq!(after(("b/1", "c"), "b/1\0", None).as_deref(), Some("c/long/name"));
        assert_eq!(after(("b/1", "c"), "b/1\0", Some("c")), None, "the range has no more keys");
        assert_eq!(after(("b/1", "z"), "b/1\0", None), None, "the rest of the range is corrupt");
    }

    proptest! {
        #[test]
        fn bisection_stays_in_bounds_and_terminates(low in any::<Vec<u8>>(), high in any::<Option<Vec<u8>>>()) {
            prop_assume!(high.as_ref().is_none_or(|high| low < *high));
            let (mut low, mut steps) = (low, 0);
            let max_len = low.len() + 2;
            while let Some(middle) = between(&low, high.as_deref(), max_len) {
                prop_assert!(middle > low && high.as_ref().is_none_or(|high| middle < *high));
                (low, steps) = (middle, steps + 1);
                prop_assert!(steps <= 9 * (max_len + 1));
            }
        }
    }
}
