//! Idempotency entries within a write session. They are opaque to the store, and take no revision.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;

use super::WriteSession;
use crate::engine::{Batch, ColumnFamily, Scan};

/// The idempotency entries as modified by a session.
#[derive(Default)]
pub(super) struct IdempotencyDelta {
    /// Idempotency entries that were set or removed. Each is added to the batch once, at commit.
    entries: BTreeMap<Bytes, Option<Bytes>>,
    /// Size of `entries` in bytes.
    pub(super) bytes: usize,
    /// For each prefix, the prefetched idempotency entries that the session has not touched.
    prefetch: BTreeMap<Bytes, Prefetch>,
    /// For each prefix, a key before which no idempotency entry remains.
    pub(super) fronts: BTreeMap<Bytes, Bytes>,
}

/// Prefetched idempotency entries. Opening a cursor costs as much as reading dozens of them.
struct Prefetch {
    entries: VecDeque<(Bytes, Bytes)>,
    /// The key to resume from; `None` at the end.
    next: Option<Vec<u8>>,
}

impl IdempotencyDelta {
    pub(super) fn new(fronts: BTreeMap<Bytes, Bytes>) -> Self {
        Self { fronts, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds the entries to `batch`, in key order.
    pub(super) fn add_to(&self, batch: &mut Batch, family: ColumnFamily<'_>) {
        for (key, value) in &self.entries {
            match value {
                Some(value) => batch.put(family, key, value),
                None => batch.delete(family, key),
            }
        }
    }
}

impl WriteSession<'_> {
    /// Returns the idempotency entry for `key`.
    pub fn idempotency_get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let Some(entry) = self.idempotency.entries.get(key) {
            return Ok(entry.clone());
        }
        let found = self.shared.db.get(self.families.idempotency, key)?;
        Ok(found.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// Sets an idempotency entry without taking a revision. The entry is opaque to the store.
    pub fn idempotency_put(&mut self, key: Bytes, value: Bytes) {
        for (prefix, front) in &mut self.idempotency.fronts {
            if key < *front && key.starts_with(prefix) {
                *front = key.clone();
            }
        }
        self.idempotency.bytes += key.len() + value.len();
        self.idempotency.entries.insert(key, Some(value));
    }

    /// Removes an idempotency entry if it exists.
    pub fn idempotency_delete(&mut self, key: Bytes) {
        self.idempotency.bytes += key.len();
        self.idempotency.entries.insert(key, None);
    }

    /// Returns the first idempotency entry whose key starts with `prefix`.
    ///
    /// The position is cached, also for later sessions once this one commits, so that expiring entries from
    /// the front does not rescan their tombstones.
    pub fn idempotency_first(&mut self, prefix: &[u8]) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        /// Maximum number of entries prefetched at a time.
        const MAX_PREFETCH: usize = 256;
        let name = Bytes::copy_from_slice(prefix);
        let front = self.idempotency.fronts.get(prefix).unwrap_or(&name).clone();

        // Find the first stored entry that the session has not touched, reading more whenever none is left.
        let unread = || Prefetch { entries: VecDeque::new(), next: Some(front.to_vec()) };
        let prefetch = self.idempotency.prefetch.entry(name.clone()).or_insert_with(unread);
        loop {
            while prefetch.entries.front().is_some_and(|(key, _)| self.idempotency.entries.contains_key(key))
            {
                prefetch.entries.pop_front();
            }
            if !prefetch.entries.is_empty() {
                break;
            }
            let Some(from) = prefetch.next.take() else { break };

            // Bound the scan, so that it does not step over another prefix's tombstones.
            let end = KeyRange::prefix(name.clone()).end().map(Vec::from);
            let mut cursor =
                self.shared.db.cursor(self.families.idempotency, Scan { end, ..Scan::default() });
            cursor.seek(&from)?;
            while let Some((key, value)) = cursor.entry().filter(|(key, _)| key.starts_with(prefix)) {
                prefetch.entries.push_back((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                // Scale the prefetch with the number of entries that the session has touched.
                if prefetch.entries.len() >= self.idempotency.entries.len().min(MAX_PREFETCH) {
                    prefetch.next = Some([key, &[0]].concat());
                    break;
                }
                cursor.step()?;
            }
        }

        // An entry that the session has set may precede it.
        let in_batch = self
            .idempotency
            .entries
            .range::<[u8], _>((Bound::Included(front.as_ref()), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .find_map(|(key, value)| Some((key.clone(), value.clone()?)));
        let first = in_batch.into_iter().chain(prefetch.entries.front().cloned()).min();

        if let Some((key, _)) = &first {
            self.idempotency.fronts.insert(name, key.clone());
        }
        Ok(first)
    }

    /// Returns the first idempotency entry at or after `from` whose key starts with `prefix`, bypassing the cached
    /// position.
    pub fn idempotency_from(
        &self,
        prefix: &[u8],
        from: &[u8],
    ) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let from = from.max(prefix);
        let in_batch = self
            .idempotency
            .entries
            .range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .find_map(|(key, value)| value.as_ref().map(|value| (key, value)));
        // Bound the scan, so that it does not step over another prefix's tombstones.
        let end = KeyRange::prefix(Bytes::copy_from_slice(prefix)).end().map(Vec::from);
        let mut cursor = self.shared.db.cursor(self.families.idempotency, Scan { end, ..Scan::default() });
        cursor.seek(from)?;
        while let Some((key, value)) = cursor.entry().filter(|(key, _)| key.starts_with(prefix)) {
            if in_batch.is_some_and(|(first, _)| first.as_ref() <= key) {
                break;
            }
            if !self.idempotency.entries.contains_key(key) {
                return Ok(Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))));
            }
            cursor.step()?;
        }
        Ok(in_batch.map(|(key, value)| (key.clone(), value.clone())))
    }
}
