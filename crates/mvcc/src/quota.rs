//! Quotas: how many bytes all keys with a prefix may take together, and how many they do.
//!
//! Each quota has a cell of its own, which changes in the same batch as the keys that it counts. A key
//! counts with the value that it has now. Its past does not: that goes with compactions, which are not
//! in the hands of those who have the quota. All quotas are in memory besides, so that a key without
//! one costs a search among them and nothing else.
//!
//! A quota that is set over keys which are there already is counted part by part, between which
//! writes go on. Changes of keys that are counted count at once, and the others when their turn has
//! come. So the bytes are right for as far as the count has come, and the limit binds once it has all.
//!
//! The refusals of quotas are made here too. A change that adds nothing is never refused.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use kvorum_core::codec::{DecodeError, Reader, put_bytes, put_option};
use kvorum_core::command::Rejection;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;

use crate::engine::{Batch, Db, Family, Scan};
use crate::range::Source;
use crate::schema::{CURRENT, META, QUOTA_CELLS, RecordCodec as _};
use crate::store::Shared;
use crate::view::corrupt_record;
use crate::{Extent, Meter, ReadError, Record, Store, WriteSession};

const QUOTA_VERSION: u8 = 1;

/// A limit on the bytes of all keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quota {
    /// The most bytes of keys and their newest values together.
    pub limit: u64,
    /// The bytes of the keys that are counted.
    pub used: u64,
    /// The first key that is not counted yet; `None` once all are.
    pub next: Option<Bytes>,
}

/// Quotas by their prefixes.
pub type Quotas = BTreeMap<Bytes, Quota>;

impl Quota {
    /// A quota of which nothing is counted.
    fn uncounted(prefix: &Bytes, limit: u64) -> Self {
        Self { limit, used: 0, next: Some(prefix.clone()) }
    }

    /// Whether a change of `key`, which has the prefix, is one of what is counted.
    fn has_counted(&self, key: &[u8]) -> bool {
        self.next.as_ref().is_none_or(|next| key < next.as_ref())
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![QUOTA_VERSION];
        out.put_u64_le(self.limit);
        out.put_u64_le(self.used);
        put_option(&mut out, self.next.as_ref(), |out, next| put_bytes(out, next));
        out
    }

    fn decode(stored: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(stored);
        r.version("quota", QUOTA_VERSION)?;
        let (limit, used) = (r.u64("limit")?, r.u64("used bytes")?);
        let next = r.option("next key", |r| r.bytes("next key"))?;
        r.finish()?;
        Ok(Self { limit, used, next })
    }
}

/// The cell of the quota that `prefix` has.
fn cell_of(prefix: &[u8]) -> Vec<u8> {
    [QUOTA_CELLS, prefix].concat()
}

/// The quotas that `db` holds.
pub(super) fn stored(db: &Db) -> Result<Quotas, StorageError> {
    let end = KeyRange::prefix(QUOTA_CELLS).end().map(|end| end.to_vec());
    let scan = Scan { start: Some(QUOTA_CELLS.to_vec()), end, bypass_cache: false };
    let mut cells = db.cursor(db.family(META), scan);
    cells.first()?;
    let mut quotas = Quotas::new();
    while let Some((name, cell)) = cells.entry() {
        let prefix = name.strip_prefix(QUOTA_CELLS).unwrap_or_default();
        let quota = Quota::decode(Bytes::copy_from_slice(cell))
            .map_err(|source| StorageError::Corrupt { what: "a quota", source })?;
        quotas.insert(Bytes::copy_from_slice(prefix), quota);
        cells.step()?;
    }
    Ok(quotas)
}

/// The quotas whose prefix `key` has, the longest one first.
fn covering<'a>(quotas: &'a Quotas, key: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Quota)> {
    // The end of the prefixes that are still to be looked at.
    let mut end = Bound::Included(key);
    std::iter::from_fn(move || {
        loop {
            let (prefix, quota) = quotas.range::<[u8], _>((Bound::Unbounded, end)).next_back()?;
            if key.starts_with(prefix) {
                end = Bound::Excluded(prefix.as_ref());
                return Some((prefix, quota));
            }
            // No prefix of the key lies between this one and what both have in common.
            let common = key.iter().zip(prefix).take_while(|(one, other)| one == other).count();
            end = Bound::Included(key.get(..common)?);
        }
    })
}

/// The bytes that a command adds under quotas, and those that it takes away.
pub(super) struct Growth {
    quotas: Arc<Quotas>,
    /// By prefix: added, taken away.
    changes: BTreeMap<Bytes, (u64, u64)>,
    /// The keys whose bytes were taken away: several deletions may name one.
    taken: BTreeSet<Bytes>,
}

impl Growth {
    fn under(quotas: Arc<Quotas>) -> Self {
        Self { quotas, changes: BTreeMap::new(), taken: BTreeSet::new() }
    }

    /// Notes that the command leaves `key` with a value of this length.
    pub(super) fn add(&mut self, key: &[u8], value: usize) {
        for (prefix, _) in covering(&self.quotas, key) {
            self.changes.entry(prefix.clone()).or_default().0 += (key.len() + value) as u64;
        }
    }

    /// Notes that `key` has one of this length before it.
    pub(super) fn take_away(&mut self, key: &[u8], value: usize) {
        let mut covering = covering(&self.quotas, key).peekable();
        if covering.peek().is_none() || !self.taken.insert(Bytes::copy_from_slice(key)) {
            return;
        }
        for (prefix, _) in covering {
            self.changes.entry(prefix.clone()).or_default().1 += (key.len() + value) as u64;
        }
    }

    /// Why the command is refused by what was noted, if so: by the first quota that it would exceed.
    /// One that adds nothing is not, however much there is.
    pub(super) fn refusal(&self) -> Option<Rejection> {
        self.changes.iter().find_map(|(prefix, (added, removed))| {
            let Quota { limit, used, next } = self.quotas.get(prefix)?;
            let bytes = (used + added).saturating_sub(*removed);
            let is_beyond = next.is_none() && added > removed && bytes > *limit;
            is_beyond.then(|| Rejection::QuotaExceeded { prefix: prefix.clone(), limit: *limit, bytes })
        })
    }
}

/// Why a put is refused, if so. The length of the value that the key has `before`, if it has one, is
/// asked for only where it matters.
fn why_no_put(
    quotas: &Arc<Quotas>,
    key: &[u8],
    value: usize,
    before: impl FnOnce() -> Result<Option<usize>, StorageError>,
) -> Result<Option<Rejection>, StorageError> {
    let mut growth = Growth::under(Arc::clone(quotas));
    growth.add(key, value);
    if growth.refusal().is_none() {
        return Ok(None);
    }
    if let Some(before) = before()? {
        growth.take_away(key, before);
    }
    Ok(growth.refusal())
}

impl Store {
    /// All quotas as of the last batch.
    pub fn quotas(&self) -> Arc<Quotas> {
        self.shared.quotas.load_full()
    }

    /// Why a put of `key` with a value of this length would be refused for a quota now, if that is certain:
    /// while a batch becomes visible, nobody can tell.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn why_beyond_quota(&self, key: &[u8], value: usize) -> Result<Option<Rejection>, StorageError> {
        let shared = &*self.shared;
        if shared.quotas.load().is_empty() {
            return Ok(None);
        }
        let revision = shared.head().revision;
        let refusal = why_no_put(&self.quotas(), key, value, || {
            let found = shared.db.get(shared.family(CURRENT), key)?;
            let found = found.as_deref().map(Record::decode).transpose().map_err(corrupt_record)?;
            Ok(found.map(|(_, value)| value.len()))
        })?;
        // Otherwise the quotas may be those of another moment than the key.
        Ok(refusal.filter(|_| shared.is_settled_at(revision)))
    }
}

impl Shared {
    /// Has all quotas counted anew, for keys that came back by no change.
    pub(super) fn forget_counts(&self, batch: &mut Batch) {
        let quotas = self.quotas.load_full();
        for (prefix, quota) in &*quotas {
            let uncounted = Quota::uncounted(prefix, quota.limit);
            batch.put(self.family(META), &cell_of(prefix), &uncounted.encode());
        }
    }
}

/// The quotas as a session has left them.
pub(super) struct Book {
    all: Arc<Quotas>,
    /// The prefixes of those that it has set, changed or removed.
    touched: BTreeSet<Bytes>,
}

impl Book {
    pub(super) fn new(shared: &Shared) -> Self {
        Self { all: shared.quotas.load_full(), touched: BTreeSet::new() }
    }

    /// All quotas, if any has changed.
    pub(super) fn into_changed(self) -> Option<Arc<Quotas>> {
        (!self.touched.is_empty()).then_some(self.all)
    }

    /// Counts a change of `key`. It had a value of the length `before` and has one of the length `after`,
    /// or none.
    pub(super) fn count(&mut self, key: &[u8], before: Option<usize>, after: Option<usize>) {
        if self.all.is_empty() || before == after {
            return;
        }
        let bytes = |value: Option<usize>| value.map_or(0, |value| (key.len() + value) as u64);
        let counting = covering(&self.all, key).filter(|(_, quota)| quota.has_counted(key));
        let prefixes: Vec<_> = counting.map(|(prefix, _)| prefix.clone()).collect();
        for prefix in prefixes {
            if let Some(quota) = Arc::make_mut(&mut self.all).get_mut(&prefix) {
                // Were the count ever wrong, it must not end all replicas.
                quota.used = (quota.used + bytes(after)).saturating_sub(bytes(before));
            }
            self.touched.insert(prefix);
        }
    }

    /// Adds the cells that have changed to a batch.
    pub(super) fn add_to(&self, batch: &mut Batch, meta: Family<'_>) {
        for prefix in &self.touched {
            match self.all.get(prefix) {
                Some(quota) => batch.put(meta, &cell_of(prefix), &quota.encode()),
                None => batch.delete(meta, &cell_of(prefix)),
            }
        }
    }
}

impl WriteSession<'_> {
    /// The quota that exactly `prefix` has.
    pub fn quota(&self, prefix: &[u8]) -> Option<&Quota> {
        self.quotas.all.get(prefix)
    }

    /// Lets the keys that begin with `prefix` take `limit` bytes together; it takes no revision. For a
    /// new quota nothing is [counted](Self::count_on) yet.
    pub fn set_quota(&mut self, prefix: &[u8], limit: u64) {
        // As it comes, it is a part of a log entry.
        let prefix = Bytes::copy_from_slice(prefix);
        let uncounted = Quota::uncounted(&prefix, limit);
        Arc::make_mut(&mut self.quotas.all).entry(prefix.clone()).or_insert(uncounted).limit = limit;
        self.quotas.touched.insert(prefix);
    }

    /// Removes the quota that exactly `prefix` has; answers whether there was one.
    pub fn remove_quota(&mut self, prefix: &[u8]) -> bool {
        let Some((prefix, _)) = Arc::make_mut(&mut self.quotas.all).remove_entry(prefix) else {
            return false;
        };
        self.quotas.touched.insert(prefix);
        true
    }

    /// Counts the next keys of the quota that exactly `prefix` has, if there is one and keys are left to
    /// count: at most so many, but one in any case.
    ///
    /// # Errors
    /// When the storage fails. The session must be dropped then.
    pub fn count_on(&mut self, prefix: &[u8], most: Extent) -> Result<(), StorageError> {
        let Some(start) = self.quota(prefix).and_then(|quota| quota.next.clone()) else { return Ok(()) };
        let prefix = Bytes::copy_from_slice(prefix);
        let keys = match KeyRange::prefix(prefix.clone()).end() {
            Some(end) => KeyRange::Between { start, end },
            None => KeyRange::From(start),
        };
        let (mut left, mut counted, mut next) = (most, 0, None);
        let walked = self.walk(&keys, None, true, &Meter::unlimited(), &mut |found| {
            let bytes = found.key.len() + found.value.len();
            if left.take(bytes) || counted == 0 {
                counted += bytes as u64;
                return Ok(ControlFlow::Continue(()));
            }
            next = Some(Bytes::copy_from_slice(found.key));
            Ok(ControlFlow::Break(()))
        });
        walked.map_err(ReadError::into_trouble)?;
        if let Some(quota) = Arc::make_mut(&mut self.quotas.all).get_mut(&prefix) {
            quota.used += counted;
            quota.next = next;
        }
        self.quotas.touched.insert(prefix);
        Ok(())
    }

    /// Why a put of `key` with a value of this length is refused for a quota, if so.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn why_beyond_quota(&mut self, key: &[u8], value: usize) -> Result<Option<Rejection>, StorageError> {
        if self.quotas.all.is_empty() {
            return Ok(None);
        }
        let quotas = Arc::clone(&self.quotas.all);
        why_no_put(&quotas, key, value, || self.length_of(key))
    }

    /// The length of the value that `key` has now; `None` if it is absent.
    pub(super) fn length_of(&mut self, key: &[u8]) -> Result<Option<usize>, StorageError> {
        Ok(self.look(key)?.map(|record| record.value().len()))
    }

    /// Nothing yet that a command changes; `None` if there is no quota at all.
    pub(super) fn growth(&self) -> Option<Growth> {
        (!self.quotas.all.is_empty()).then(|| Growth::under(Arc::clone(&self.quotas.all)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Few letters, so that keys and prefixes meet often.
    fn text() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(prop_oneof![Just(0_u8), Just(1), Just(0xff)], 1..5).prop_map(Bytes::from)
    }

    fn quota() -> impl Strategy<Value = Quota> {
        (any::<u64>(), any::<u64>(), proptest::option::of(text())).prop_map(|(limit, used, next)| Quota {
            limit,
            used,
            next,
        })
    }

    proptest! {
        #[test]
        fn all_prefixes_of_a_key_are_found(
            quotas in proptest::collection::btree_map(text(), quota(), 0..20),
            key in text(),
        ) {
            let found: Vec<_> = covering(&quotas, &key).map(|(prefix, _)| prefix.clone()).collect();
            let plain = quotas.keys().rev().filter(|prefix| key.starts_with(prefix)).cloned();
            prop_assert_eq!(found, plain.collect::<Vec<_>>());
        }

        #[test]
        fn quotas_round_trip(quota in quota()) {
            prop_assert_eq!(Quota::decode(quota.encode().into()), Ok(quota));
        }

        #[test]
        fn any_bytes_decode_or_are_refused(stored in any::<Vec<u8>>()) {
            let _ = Quota::decode(stored.into());
        }
    }

    #[test]
    fn stored_bytes_are_those_of_the_format_description() {
        let quota = Quota { limit: 258, used: 3, next: Some("k".into()) };
        let numbers = b"\x01\x02\x01\0\0\0\0\0\0\x03\0\0\0\0\0\0\0";
        assert_eq!(quota.encode(), [numbers.as_slice(), b"\x01\x01\0\0\0k"].concat());
        assert_eq!(Quota { next: None, ..quota }.encode(), [numbers.as_slice(), b"\0"].concat());
        assert_eq!(cell_of(b"k"), b"quota/k");
    }
}
