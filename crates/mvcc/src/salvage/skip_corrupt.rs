//! Reads around damage: what a range still has, and where it can be read again.
//!
//! A damaged block hides all that it holds, also how many keys that is and where the next block
//! begins. So the way past it is found by trying: from which key on can something be read? That takes
//! some reads for each byte in which the keys around it differ. Readable keys between two damaged places
//! that lie close together may be passed over, and are then a part of what is told to be missing.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvorum_core::error::StorageError;

use crate::view::{Bounds, View, check_readable};
use crate::{Meter, Page, RangeQuery, ReadError, Store};

/// Bytes by which a tried key may be longer than those around the damage.
const MORE_BYTES: usize = 4;

/// A part of a range that holds damage.
#[derive(Debug)]
pub enum Readable {
    /// The keys from the start of the range, up to its end or to the first that can't be read.
    Page {
        /// The keys; there are more if some can't be read.
        page: Page,
        /// The damage before which the page ends, if it does.
        damage: Option<StorageError>,
    },
    /// Nothing can be read at the start of the range.
    Gap {
        /// The damage.
        damage: StorageError,
        /// The revision of the read.
        at: i64,
        /// Where something can be read again; `None` if nothing can up to the end of the range.
        next: Option<Bytes>,
    },
}

impl Store {
    /// The same as [`range`](Self::range), but what lies before damage is answered, and then how to get past
    /// it.
    ///
    /// # Errors
    /// As `range`, for all but damage.
    pub fn readable(&self, query: &RangeQuery, meter: &Meter<'_>) -> Result<Readable, ReadError> {
        let view = View::new(&self.shared)?;
        let at = query.at.unwrap_or(view.head.revision);
        check_readable(&view.head, at)?;
        let mut page = Page { revision: view.head.revision, at, items: Vec::new(), more: false, count: None };
        let damage = match view.fill(query, meter, &mut page) {
            Err(ReadError::Storage(error)) if error.is_damage() => error,
            read => return read.map(|()| Readable::Page { page, damage: None }),
        };
        if !page.items.is_empty() {
            page.more = true;
            return Ok(Readable::Page { page, damage: Some(damage) });
        }
        let next = readable_again(&query.start, query.end.as_deref(), |start| {
            let rest = Bounds { start: start.to_vec().into(), end: query.end.clone(), bypass_cache: true };
            let mut first = None;
            let read = view.walk(&rest, at, meter, |key, stored| {
                if !query.keys_only {
                    crate::large_values::read_record(&view, key, stored)?;
                }
                first = Some(key.to_vec());
                Ok(ControlFlow::Break(()))
            });
            match read {
                Ok(()) => Ok(Tried::Read(first)),
                Err(ReadError::Storage(error)) if error.is_damage() => Ok(Tried::Damaged),
                Err(error) => Err(error),
            }
        })?;
        Ok(Readable::Gap { damage, at, next: next.map(Bytes::from) })
    }
}

/// The outcome of an attempt to read from some key on.
pub(crate) enum Tried {
    /// The first key there; `None` if there is none up to the end.
    Read(Option<Vec<u8>>),
    Damaged,
}

/// The key at which something can be read again behind `from`, where nothing can; `None` if nothing can up to
/// `end`.
pub(crate) fn readable_again<E>(
    from: &[u8],
    end: Option<&[u8]>,
    mut attempt: impl FnMut(&[u8]) -> Result<Tried, E>,
) -> Result<Option<Vec<u8>>, E> {
    // Nothing can be read from `damaged` on; from `whole` on something can, or there is nothing.
    let (mut damaged, mut whole, mut found) = (from.to_vec(), end.map(<[u8]>::to_vec), None);
    let mut longest = from.len();
    // From near to far, so that as little as possible is passed over.
    for start in successors(from) {
        if whole.as_ref().is_some_and(|whole| start >= *whole) {
            break;
        }
        match attempt(&start)? {
            Tried::Damaged => damaged = start,
            Tried::Read(first) => {
                (whole, found) = (Some(start), first);
                break;
            }
        }
    }
    longest = longest.max(found.as_ref().map_or(0, Vec::len)) + MORE_BYTES;
    while let Some(middle) = between(&damaged, whole.as_deref(), longest) {
        match attempt(&middle)? {
            Tried::Damaged => damaged = middle,
            Tried::Read(first) => {
                longest = longest.max(first.as_ref().map_or(0, Vec::len) + MORE_BYTES);
                (whole, found) = (Some(middle), first);
            }
        }
    }
    Ok(found)
}

/// The key right after `key`, the first one that does not begin with it, and the same for each of its own
/// beginnings.
fn successors(key: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let next = [key, b"\0"].concat();
    let beginnings = (1..=key.len()).rev().filter_map(|length| {
        let (last, before) = key.get(..length)?.split_last()?;
        Some([before, &[last.checked_add(1)?]].concat())
    });
    std::iter::once(next).chain(beginnings)
}

/// A key about halfway between two, of which `high` may be the end of all keys; `None` if there is none of up
/// to `longest` bytes.
fn between(low: &[u8], mut high: Option<&[u8]>, longest: usize) -> Option<Vec<u8>> {
    // The end of a key comes before each byte that may follow, and the end of all keys after them.
    let rank = |byte: Option<&u8>| byte.map_or(0, |byte| u16::from(*byte) + 1);
    let mut middle = Vec::new();
    while middle.len() < longest {
        let place = middle.len();
        let (least, most) = (rank(low.get(place)), high.map_or(257, |high| rank(high.get(place))));
        if most > least + 1 {
            middle.push(u8::try_from(least.midpoint(most) - 1).ok()?);
            return Some(middle);
        }
        let Some(byte) = low.get(place) else {
            // A zero follows in `high`, and perhaps more.
            middle.push(0);
            return high.is_none_or(|high| middle.as_slice() < high).then_some(middle);
        };
        middle.push(*byte);
        if most > least {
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

    /// Makes a store with so many keys, in two batches, and answers its revision and hash.
    pub(crate) fn fill(folder: &Path, keys: u64) -> (i64, u64) {
        let store = Store::open(folder, &EngineOptions::default()).unwrap();
        for numbers in [0..keys / 2, keys / 2..keys] {
            let mut session = store.begin();
            for number in numbers {
                // Nothing that can be compressed.
                let value = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes().repeat(20);
                session.put(format!("key-{number:04}").into(), value.into(), 0).unwrap();
            }
            session.commit().unwrap();
        }
        let told = store.state_hash();
        store.close().unwrap();
        told
    }

    /// Flips a bit within the largest table in `folder`, after one part in so many of it.
    pub(crate) fn flip_bit(folder: &Path, part: usize) {
        let files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        let tables = files.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
        let largest = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let mut bytes = fs::read(&largest).unwrap();
        let place = bytes.len() / part;
        bytes[place] ^= 1;
        fs::write(&largest, bytes).unwrap();
    }

    #[test]
    fn all_keys_around_a_damaged_block_are_read() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), 4_000);
        flip_bit(dir.path(), 3);
        let store = Store::open(dir.path(), &EngineOptions::default()).unwrap();
        // At the present, and in the past, where more has to be read.
        for at in [store.revision(), store.revision() - 1] {
            let (mut start, mut keys, mut gaps) = (Bytes::new(), Vec::new(), Vec::new());
            loop {
                let query = RangeQuery { start: start.clone(), at: Some(at), limit: 700, ..RangeQuery::ALL };
                match store.readable(&query, &Meter::unlimited()).unwrap() {
                    Readable::Page { page, .. } => {
                        keys.extend(page.items.iter().map(|item| item.key.clone()));
                        let Some(last) = page.items.last().filter(|_| page.more) else { break };
                        start = [&last.key[..], b"\0"].concat().into();
                    }
                    Readable::Gap { next, .. } => {
                        let next = next.unwrap();
                        gaps.push((keys.last().cloned(), next.clone()));
                        start = next;
                    }
                }
            }
            let [(Some(before), behind)] = &gaps[..] else { panic!("{gaps:?}") };
            let all = (0..4_000).map(|number| Bytes::from(format!("key-{number:04}")));
            let there = if at == store.revision() { 4_000 } else { 3_999 };
            let expected: Vec<_> = all.take(there).filter(|key| key <= before || key >= behind).collect();
            assert!(keys == expected, "{} keys are there, and {} are expected", keys.len(), expected.len());
            let missing = there - keys.len();
            assert!(
                (1..400).contains(&missing),
                "{missing} keys are missing between {before:?} and {behind:?}"
            );
        }
    }

    /// The keys that are found behind damage which covers what lies in `damaged`.
    fn found(keys: &[&str], damaged: (&str, &str), from: &str, end: Option<&str>) -> Option<String> {
        let first_from = |start: &[u8]| {
            let is_in = |key: &&&str| key.as_bytes() >= start && end.is_none_or(|end| **key < end);
            keys.iter().find(is_in).map(|key| key.as_bytes().to_vec())
        };
        let attempt = |start: &[u8]| {
            let is_damaged = start > damaged.0.as_bytes() && start <= damaged.1.as_bytes();
            Ok::<_, Infallible>(if is_damaged { Tried::Damaged } else { Tried::Read(first_from(start)) })
        };
        let next = readable_again(from.as_bytes(), end.map(str::as_bytes), attempt).unwrap();
        next.map(|key| String::from_utf8(key).unwrap())
    }

    #[test]
    fn the_first_key_behind_damage_is_found() {
        let keys = ["a", "b/1", "b/17", "b/2", "b/20", "b/21", "c/long/name", "d"];
        let behind = |damaged, from, end| found(&keys, damaged, from, end);
        assert_eq!(behind(("a", "b/17"), "a\0", None).as_deref(), Some("b/2"));
        assert_eq!(behind(("a", "b/20"), "a\0", None).as_deref(), Some("b/21"));
        assert_eq!(behind(("b/1", "c"), "b/1\0", None).as_deref(), Some("c/long/name"));
        assert_eq!(behind(("b/1", "c"), "b/1\0", Some("c")), None, "there is nothing more in the range");
        assert_eq!(behind(("b/1", "z"), "b/1\0", None), None, "all else is damaged");
    }

    proptest! {
        #[test]
        fn halving_stays_between_and_ends(low in any::<Vec<u8>>(), high in any::<Option<Vec<u8>>>()) {
            prop_assume!(high.as_ref().is_none_or(|high| low < *high));
            let (mut low, mut steps) = (low, 0);
            let longest = low.len() + 2;
            while let Some(middle) = between(&low, high.as_deref(), longest) {
                prop_assert!(middle > low && high.as_ref().is_none_or(|high| middle < *high));
                (low, steps) = (middle, steps + 1);
                prop_assert!(steps <= 9 * (longest + 1));
            }
        }
    }
}
