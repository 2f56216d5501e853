//! Prefix quotas: byte limits for all keys with a prefix, and their usage.
//!
//! Each quota has its own metadata key, which is updated in the same batch as the keys that it covers. A key
//! counts with its current value only. History is excluded because it is freed by compaction, which the
//! quota's owner does not control. All quotas are also cached in memory, so a key without a quota costs only
//! one map lookup.
//!
//! A quota set over existing keys is counted incrementally while writes continue. Changes to keys that are
//! already counted update the usage immediately; other keys are picked up when the count reaches them. The
//! usage is thus exact for the counted keys, and the limit is enforced once the count is complete.
//!
//! This module also produces the quota rejections. A change that does not increase usage is never rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use kvorum_core::codec::{DecodeError, Reader, put_bytes, put_option};
use kvorum_core::command::Rejection;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;

use crate::engine::{Batch, ColumnFamily, Db, Scan};
use crate::schema::{CURRENT, META, QUOTA_KEY_PREFIX, RecordCodec as _, corrupt_record};
use crate::shared::Shared;
use crate::{Record, Store};

const QUOTA_VERSION: u8 = 1;

/// A limit on the total size of all keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quota {
    /// Maximum bytes of keys and their latest values.
    pub limit: u64,
    /// Bytes used by the keys counted so far.
    pub used: u64,
    /// The first key not counted yet; `None` once the count is complete.
    pub next: Option<Bytes>,
}

/// Quotas by prefix.
pub type Quotas = BTreeMap<Bytes, Quota>;

impl Quota {
    /// Creates a quota whose count has not started.
    pub(super) fn uncounted(prefix: &Bytes, limit: u64) -> Self {
        Self { limit, used: 0, next: Some(prefix.clone()) }
    }

    /// Returns whether the count has already passed `key`, which must have the prefix.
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
        let limit = r.u64("limit")?;
        let used = r.u64("used bytes")?;
        let next = r.option("next key", |r| r.bytes("next key"))?;
        r.finish()?;
        Ok(Self { limit, used, next })
    }
}

/// Returns the metadata key of the quota for `prefix`.
fn quota_key(prefix: &[u8]) -> Vec<u8> {
    [QUOTA_KEY_PREFIX, prefix].concat()
}

/// Loads the quotas from `db`.
pub(super) fn stored(db: &Db) -> Result<Quotas, StorageError> {
    let end = KeyRange::prefix(QUOTA_KEY_PREFIX).end().map(|end| end.to_vec());
    let scan = Scan { start: Some(QUOTA_KEY_PREFIX.to_vec()), end, bypass_cache: false, max_skipped: None };
    let mut cursor = db.cursor(db.family(META), scan);
    cursor.first()?;
    let mut quotas = Quotas::new();
    while let Some((name, encoded)) = cursor.entry() {
        let prefix = name.strip_prefix(QUOTA_KEY_PREFIX).unwrap_or_default();
        let quota = Quota::decode(Bytes::copy_from_slice(encoded))
            .map_err(|source| StorageError::Corrupt { what: "a quota", source })?;
        quotas.insert(Bytes::copy_from_slice(prefix), quota);
        cursor.step()?;
    }
    Ok(quotas)
}

/// Returns the quotas that cover `key`, longest prefix first.
fn covering<'a>(quotas: &'a Quotas, key: &'a [u8]) -> impl Iterator<Item = (&'a Bytes, &'a Quota)> {
    // Upper bound of the prefixes left to check.
    let mut end = Bound::Included(key);
    std::iter::from_fn(move || {
        loop {
            let (prefix, quota) = quotas.range::<[u8], _>((Bound::Unbounded, end)).next_back()?;
            if key.starts_with(prefix) {
                end = Bound::Excluded(prefix.as_ref());
                return Some((prefix, quota));
            }
            // No prefix of the key sorts between this prefix and their common prefix.
            let common = key.iter().zip(prefix).take_while(|(one, other)| one == other).count();
            end = Bound::Included(key.get(..common)?);
        }
    })
}

/// The bytes that a command adds and removes under each quota.
pub(super) struct Growth {
    quotas: Arc<Quotas>,
    /// Bytes added and removed, by prefix.
    changes: BTreeMap<Bytes, (u64, u64)>,
}

impl Growth {
    pub(super) fn new(quotas: Arc<Quotas>) -> Self {
        Self { quotas, changes: BTreeMap::new() }
    }

    /// Records that the command writes `key` with a value of length `value`.
    pub(super) fn add(&mut self, key: &[u8], value: usize) {
        for (prefix, _) in covering(&self.quotas, key) {
            self.changes.entry(prefix.clone()).or_default().0 += (key.len() + value) as u64;
        }
    }

    /// Records that the command replaces or deletes `key`, whose value has length `value`.
    pub(super) fn remove(&mut self, key: &[u8], value: usize) {
        for (prefix, _) in covering(&self.quotas, key) {
            self.changes.entry(prefix.clone()).or_default().1 += (key.len() + value) as u64;
        }
    }

    /// Returns the rejection for the first quota that the command would exceed. A command that does not
    /// increase usage is accepted even over the limit.
    pub(super) fn rejection(&self) -> Option<Rejection> {
        self.changes.iter().find_map(|(prefix, (added, removed))| {
            let Quota { limit, used, next } = self.quotas.get(prefix)?;
            let bytes = (used + added).saturating_sub(*removed);
            let exceeds_limit = next.is_none() && added > removed && bytes > *limit;
            exceeds_limit.then(|| Rejection::QuotaExceeded { prefix: prefix.clone(), limit: *limit, bytes })
        })
    }
}

/// Returns the rejection for a put that would exceed a quota. `before` returns the length of the key's
/// current value, and is called only if that matters.
pub(super) fn put_rejection(
    quotas: &Arc<Quotas>,
    key: &[u8],
    value: usize,
    before: impl FnOnce() -> Result<Option<usize>, StorageError>,
) -> Result<Option<Rejection>, StorageError> {
    let mut growth = Growth::new(Arc::clone(quotas));
    growth.add(key, value);
    if growth.rejection().is_none() {
        return Ok(None);
    }
    if let Some(before) = before()? {
        growth.remove(key, before);
    }
    Ok(growth.rejection())
}

impl Store {
    /// Returns all quotas as of the last batch.
    pub fn quotas(&self) -> Arc<Quotas> {
        self.shared.quotas.load_full()
    }

    /// Returns the rejection that a put of `key` with a value of length `value` would get now, if that is
    /// certain. It is not certain while a batch is being published.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn quota_rejection(&self, key: &[u8], value: usize) -> Result<Option<Rejection>, StorageError> {
        let shared = &*self.shared;
        if shared.quotas.load().is_empty() {
            return Ok(None);
        }

        let revision = shared.head().revision;
        let rejection = put_rejection(&self.quotas(), key, value, || self.value_len(key))?;

        // Unless the store has stayed at `revision`, the quotas and the key may be from different revisions.
        if rejection.is_some() && shared.is_settled_at(revision) { Ok(rejection) } else { Ok(None) }
    }

    /// Returns the length of the key's current value without loading it, or `None` if the key is absent.
    ///
    /// # Errors
    /// [`StorageError`] if the key's record cannot be read.
    pub fn value_len(&self, key: &[u8]) -> Result<Option<usize>, StorageError> {
        let found = self.shared.db.get(self.shared.family(CURRENT), key)?;
        let found = found.as_deref().map(Record::decode).transpose().map_err(corrupt_record)?;
        Ok(found.map(|(_, value)| value.len()))
    }
}

impl Shared {
    /// Restarts every quota's count. Needed after a rewind, which restores keys without a change.
    pub(super) fn reset_quota_counts(&self, batch: &mut Batch) {
        let quotas = self.quotas.load_full();
        for (prefix, quota) in &*quotas {
            let uncounted = Quota::uncounted(prefix, quota.limit);
            batch.put(self.family(META), &quota_key(prefix), &uncounted.encode());
        }
    }
}

/// The quotas as modified by a write session.
pub(super) struct QuotaDelta {
    pub(super) all: Arc<Quotas>,
    /// The prefixes of the quotas that the session set, updated or removed.
    pub(super) touched: BTreeSet<Bytes>,
}

impl QuotaDelta {
    pub(super) fn new(shared: &Shared) -> Self {
        Self { all: shared.quotas.load_full(), touched: BTreeSet::new() }
    }

    /// Returns all quotas if any of them changed.
    pub(super) fn into_changed(self) -> Option<Arc<Quotas>> {
        (!self.touched.is_empty()).then_some(self.all)
    }

    /// Counts a change to `key`. `before` and `after` are the value's lengths, or `None` if the key is
    /// absent.
    pub(super) fn count(&mut self, key: &[u8], before: Option<usize>, after: Option<usize>) {
        if self.all.is_empty() || before == after {
            return;
        }
        let bytes = |value: Option<usize>| value.map_or(0, |value| (key.len() + value) as u64);
        let counting = covering(&self.all, key).filter(|(_, quota)| quota.has_counted(key));
        let prefixes: Vec<_> = counting.map(|(prefix, _)| prefix.clone()).collect();
        for prefix in prefixes {
            if let Some(quota) = Arc::make_mut(&mut self.all).get_mut(&prefix) {
                // Saturate, so that a wrong count cannot panic every replica.
                quota.used = (quota.used + bytes(after)).saturating_sub(bytes(before));
            }
            self.touched.insert(prefix);
        }
    }

    /// Adds the changed quotas to `batch`.
    pub(super) fn add_to(&self, batch: &mut Batch, meta: ColumnFamily<'_>) {
        for prefix in &self.touched {
            match self.all.get(prefix) {
                Some(quota) => batch.put(meta, &quota_key(prefix), &quota.encode()),
                None => batch.delete(meta, &quota_key(prefix)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_test_support::check_decoder;
    use proptest::prelude::*;

    use super::*;

    /// Uses a small alphabet, so that keys and prefixes often overlap.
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
        fn covering_finds_all_prefixes_of_key(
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
    }

    #[test]
    fn encoding_matches_format_documentation() {
        let quota = Quota { limit: 258, used: 3, next: Some("k".into()) };
        let numbers = b"\x01\x02\x01\0\0\0\0\0\0\x03\0\0\0\0\0\0\0";
        assert_eq!(quota.encode(), [numbers.as_slice(), b"\x01\x01\0\0\0k"].concat());
        assert_eq!(Quota { next: None, ..quota }.encode(), [numbers.as_slice(), b"\0"].concat());
        assert_eq!(quota_key(b"k"), b"quota/k");
    }

    #[test]
    fn decoding_never_panics() {
        check_decoder(quota().prop_map(|quota| quota.encode()), |input| Quota::decode(input.into()).is_ok());
    }
}
