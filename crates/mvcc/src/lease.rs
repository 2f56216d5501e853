//! Lease storage, and the index of attached keys.
//!
//! The keys' records determine which lease each key belongs to; the index only avoids a full scan. Callers
//! decide when a lease expires: nothing here interprets the lease clock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use kvorum_core::codec::DecodeError;
use kvorum_core::command::Rejection;
use kvorum_core::error::StorageError;

use crate::engine::{Batch, ColumnFamily, Scan};
use crate::gaps::{GapCursor, MAX_SKIPPED};
use crate::lease_limit::{LIMIT_KEY, LeaseCounts, stored_limit};
use crate::schema::{
    self, ATTACHMENT_PREFIX_BYTES, EXTRA_GRACE_KEY, LEASE_CLOCK_KEY, LEASE_KEYS, LEASES, META, corrupt_lease,
};
use crate::shared::Shared;
use crate::{Lease, LeaseChange, Store, WriteSession};

impl Lease {
    /// Returns a stand-in for the lease `id`, which has expired or was revoked, for restored keys that are
    /// still attached to it. It cannot be renewed, and the leader deletes its keys at once.
    pub fn ended(id: i64) -> Self {
        Self { id, ttl: 1, expires_at: 0, ending: true, mark: None, owner: 0 }
    }
}

impl Store {
    /// Returns the maximum number of leases.
    pub fn lease_limit(&self) -> Result<u64, StorageError> {
        stored_limit(&self.shared)
    }

    /// Returns the lease `id`, even if it is `ending`.
    pub fn lease(&self, id: i64) -> Result<Option<Lease>, StorageError> {
        stored_lease(&self.shared, id)
    }

    /// Returns up to `limit` leases with ids greater than `after`, in id order.
    pub fn leases(&self, after: i64, limit: usize) -> Result<Vec<Lease>, StorageError> {
        let shared = &*self.shared;
        let mut cursor = shared.db.cursor(shared.family(LEASES), Scan::default());
        cursor.seek(&schema::lease_key(after))?;
        let mut leases = Vec::new();
        while let Some((key, value)) = cursor.entry()
            && leases.len() < limit
        {
            let lease = Lease::decode(key, value).map_err(corrupt_lease)?;
            if lease.id > after || (after == i64::MIN && lease.id == after) {
                leases.push(lease);
            }
            cursor.step()?;
        }
        Ok(leases)
    }

    /// Returns up to `limit` keys attached to the lease `id`, in key order, starting after `after`.
    pub fn lease_keys(
        &self,
        id: i64,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Bytes>, StorageError> {
        self.lease_keys_from(id, after.map_or(Bound::Unbounded, Bound::Excluded), limit)
    }

    /// Returns the first key at or after `from` that is attached to the lease `id`.
    pub fn first_lease_key(&self, id: i64, from: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.lease_keys_from(id, Bound::Included(from), 1)?.pop())
    }

    /// Like [`Self::first_lease_key`], in bounded time. Takes one from `lookups_left`. If none is left, or many tombstones
    /// precede the key, it gives up: it returns `None`, and leaves zero there.
    pub fn nearby_lease_key(
        &self,
        id: i64,
        from: &[u8],
        lookups_left: &mut usize,
    ) -> Result<Option<Bytes>, StorageError> {
        if *lookups_left == 0 {
            return Ok(None);
        }
        let scan = Scan { max_skipped: Some(MAX_SKIPPED), ..attachments(id, Bound::Included(from)) };
        let mut cursor = self.shared.db.cursor(self.shared.family(LEASE_KEYS), scan);
        cursor.first()?;
        *lookups_left = if cursor.is_interrupted() { 0 } else { *lookups_left - 1 };
        Ok(cursor.key().and_then(|stored| stored.get(ATTACHMENT_PREFIX_BYTES..)).map(Bytes::copy_from_slice))
    }

    fn lease_keys_from(&self, id: i64, from: Bound<&[u8]>, limit: usize) -> Result<Vec<Bytes>, StorageError> {
        let cursor = GapCursor::open(&*self.shared, LEASE_KEYS, attachments(id, from), None, |_| false)?;
        read_attachments(cursor, KeyBudget::of_keys(limit))
    }

    /// Returns the lease clock in milliseconds.
    pub fn lease_clock(&self) -> Result<u64, StorageError> {
        stored_millis(&self.shared, LEASE_CLOCK_KEY)
    }

    /// Returns the milliseconds that are added to the grace period of a lease that is granted or renewed now.
    pub fn extra_grace(&self) -> Result<u64, StorageError> {
        stored_millis(&self.shared, EXTRA_GRACE_KEY)
    }
}

/// How many more keys may be read. The last one may exceed the bytes.
#[derive(Clone, Copy)]
pub(super) struct KeyBudget {
    pub(super) keys: usize,
    pub(super) bytes: usize,
}

impl KeyBudget {
    fn of_keys(keys: usize) -> Self {
        Self { keys, bytes: usize::MAX }
    }

    pub(super) fn is_spent(self) -> bool {
        self.keys == 0 || self.bytes == 0
    }

    /// Counts `key`. Returns `false` instead if the budget is spent.
    fn take(&mut self, key: &[u8]) -> bool {
        if self.is_spent() {
            return false;
        }
        self.keys -= 1;
        self.bytes = self.bytes.saturating_sub(key.len());
        true
    }
}

/// The leases and their attachments as modified by a write session.
#[derive(Default)]
pub(super) struct LeaseDelta {
    /// The modified leases; `None` if removed.
    changed: BTreeMap<i64, Option<Lease>>,
    /// The index keys of the lease attachments that were added.
    pub(super) attached: BTreeSet<Bytes>,
    /// The index keys of those that were removed, even if they were added again.
    detached: BTreeSet<Bytes>,
    /// For each lease that accepts no new keys, the key up to which none remain; `None` once the lease is removed.
    pub(super) swept: BTreeMap<i64, Option<Bytes>>,
    /// The new lease clock, if it was advanced.
    clock: Option<u64>,
    /// The new extra grace period, if it was set.
    extra_grace: Option<u64>,
    /// The new lease limit, if it was set.
    pub(super) limit: Option<u64>,
    pub(super) counts: LeaseCounts,
}

impl LeaseDelta {
    /// Merges the sweep positions into those `known` from earlier batches, once this one is committed.
    pub(super) fn merge_swept_into(self, known: &mut BTreeMap<i64, Bytes>) {
        for (id, key) in self.swept {
            match key {
                Some(key) => known.insert(id, key),
                None => known.remove(&id),
            };
        }
    }
}

impl WriteSession<'_> {
    /// Sets the maximum number of leases. Those that exist are kept.
    pub fn set_lease_limit(&mut self, limit: u64) {
        self.batch.put(self.families.meta, LIMIT_KEY, &limit.to_le_bytes());
        self.leases.limit = Some(limit);
    }

    /// Stores a new lease. Returns a rejection instead if the store has reached the limit, or the owner half of it.
    pub fn add_lease(&mut self, lease: Lease) -> Result<Option<Rejection>, StorageError> {
        let limit = self.leases.limit.map_or_else(|| stored_limit(self.shared), Ok)?;
        let committed = self.hints.lease_counts.take().map_or_else(|| LeaseCounts::load(self.shared), Ok)?;
        let committed = self.hints.lease_counts.insert(committed);
        let count = |owner| (committed.get(owner) + self.leases.counts.get(owner)).unsigned_abs();
        if count(0) >= limit || (lease.owner != 0 && count(lease.owner) >= limit.div_ceil(2)) {
            return Ok(Some(Rejection::TooManyLeases { limit }));
        }
        self.leases.counts.add(lease.owner, 1);
        self.set_lease(lease);
        Ok(None)
    }

    /// Returns the lease `id` as of this session, even if it is `ending`.
    pub fn lease(&self, id: i64) -> Result<Option<Lease>, StorageError> {
        match self.leases.changed.get(&id) {
            Some(lease) => Ok(*lease),
            None => stored_lease(self.shared, id),
        }
    }

    /// Stores a lease under its id. Only a restore may create one this way, before any is [added](Self::add_lease).
    pub fn set_lease(&mut self, lease: Lease) {
        self.batch.put(self.families.leases, &schema::lease_key(lease.id), &lease.encode());
        self.leases.changed.insert(lease.id, Some(lease));
        self.committed.leases.push(LeaseChange::Set(lease));
    }

    /// Removes a lease without deleting its attached keys.
    pub fn remove_lease(&mut self, Lease { id, owner, .. }: Lease) {
        self.leases.counts.add(owner, -1);
        self.batch.delete(self.families.leases, &schema::lease_key(id));
        self.leases.changed.insert(id, None);
        self.leases.swept.insert(id, None);
        self.committed.leases.push(LeaseChange::Removed(id));
    }

    /// Returns the key up to which the lease is known to have no keys.
    fn swept(&self, id: i64) -> Option<Bytes> {
        match self.leases.swept.get(&id) {
            Some(swept) => swept.clone(),
            None => self.hints.swept.get(&id).cloned(),
        }
    }

    /// Returns up to `limit` keys attached to the lease `id` as of this session, in key order.
    pub fn lease_keys(&self, id: i64, limit: usize) -> Result<Vec<Bytes>, StorageError> {
        self.lease_keys_from(id, &Bytes::new(), &mut KeyBudget::of_keys(limit))
    }

    /// Returns the first key at or after `from` that is attached to the lease `id` as of this session.
    pub fn first_lease_key(&self, id: i64, from: &Bytes) -> Result<Option<Bytes>, StorageError> {
        Ok(self.lease_keys_from(id, from, &mut KeyBudget::of_keys(1))?.pop())
    }

    /// Returns the keys at or after `from` that are attached to the lease `id` as of this session, until `budget` is spent.
    pub(super) fn lease_keys_from(
        &self,
        id: i64,
        from: &Bytes,
        budget: &mut KeyBudget,
    ) -> Result<Vec<Bytes>, StorageError> {
        let swept = self.swept(id).filter(|swept| swept >= from);
        let start = swept.as_deref().map_or(Bound::Included(from.as_ref()), Bound::Excluded);
        let scan = attachments(id, start);

        // Either source may supply all keys, so each gets the whole budget.
        let mut added_budget = *budget;
        let added = self.leases.attached.range(Bytes::from(scan.start.clone().unwrap_or_default())..);
        let lease = schema::lease_key(id);
        let added = added.map_while(|added| added.strip_prefix(&lease));
        let mut keys: Vec<_> =
            added.take_while(|key| added_budget.take(key)).map(Bytes::copy_from_slice).collect();

        let is_detached = |stored: &[u8]| {
            self.leases.detached.contains(stored)
                || stored.get(ATTACHMENT_PREFIX_BYTES..).is_some_and(|key| self.overlay.deleted.contains(key))
        };
        let stored =
            GapCursor::open(self.shared, LEASE_KEYS, scan, Some(&self.overlay.gaps.lease_keys), is_detached)?;
        keys.extend(read_attachments(stored, *budget)?);

        keys.sort();
        keys.retain(|key| budget.take(key));
        Ok(keys)
    }

    /// Returns the lease clock in milliseconds.
    pub fn lease_clock(&self) -> Result<u64, StorageError> {
        self.leases.clock.map_or_else(|| stored_millis(self.shared, LEASE_CLOCK_KEY), Ok)
    }

    /// Sets the lease clock.
    pub fn set_lease_clock(&mut self, clock: u64) {
        self.batch.put(self.families.meta, LEASE_CLOCK_KEY, &clock.to_le_bytes());
        self.leases.clock = Some(clock);
        self.committed.leases.push(LeaseChange::Clock(clock));
    }

    /// Returns the extra grace period in milliseconds.
    pub fn extra_grace(&self) -> Result<u64, StorageError> {
        self.leases.extra_grace.map_or_else(|| stored_millis(self.shared, EXTRA_GRACE_KEY), Ok)
    }

    /// Sets the extra grace period.
    pub fn set_extra_grace(&mut self, millis: u64) {
        self.batch.put(self.families.meta, EXTRA_GRACE_KEY, &millis.to_le_bytes());
        self.leases.extra_grace = Some(millis);
        self.committed.leases.push(LeaseChange::ExtraGrace(millis));
    }

    /// Updates the attachment index when a key moves between leases. Zero means no lease.
    pub(super) fn move_attachment(&mut self, key: &Bytes, from: i64, to: i64) {
        if from == to {
            return;
        }
        store_attachment(&mut self.batch, self.families.lease_keys, key, from, to);
        if from != 0 {
            let index_key = index_key(from, key);
            self.leases.attached.remove(index_key.as_slice());
            self.leases.detached.insert(index_key.into());
        }
        if to != 0 {
            self.leases.attached.insert(index_key(to, key).into());
        }
    }
}

/// Adds to `batch` the updates of the attachment index `lease_keys` for a key that moves between leases. Zero
/// means no lease.
pub(super) fn store_attachment(
    batch: &mut Batch,
    lease_keys: ColumnFamily<'_>,
    key: &[u8],
    from: i64,
    to: i64,
) {
    if from == to {
        return;
    }
    if from != 0 {
        batch.delete(lease_keys, &index_key(from, key));
    }
    if to != 0 {
        batch.put(lease_keys, &index_key(to, key), &[]);
    }
}

/// Returns the key of `key`'s attachment to the lease `id` in the index.
pub(super) fn index_key(id: i64, key: &[u8]) -> Vec<u8> {
    let mut stored = Vec::with_capacity(ATTACHMENT_PREFIX_BYTES + key.len());
    schema::attachment_key(&mut stored, id, key);
    stored
}

fn stored_lease(shared: &Shared, id: i64) -> Result<Option<Lease>, StorageError> {
    let key = schema::lease_key(id);
    let found = shared.db.get(shared.family(LEASES), &key)?;
    found.map(|value| Lease::decode(&key, &value)).transpose().map_err(corrupt_lease)
}

fn stored_millis(shared: &Shared, key: &[u8]) -> Result<u64, StorageError> {
    let found = shared.db.get(shared.family(META), key)?;
    found
        .map_or(Ok(0), |value| schema::decode_u64(&value))
        .map_err(|source| StorageError::Corrupt { what: "the lease clock", source })
}

/// Returns the scan of a lease's attachments, starting at the key `from`.
fn attachments(id: i64, from: Bound<&[u8]>) -> Scan {
    let start = match from {
        Bound::Included(key) => index_key(id, key),
        Bound::Excluded(key) => index_key(id, &[key, &[0]].concat()),
        Bound::Unbounded => index_key(id, &[]),
    };
    // The largest id has no successor, so its keys run to the end of the column family.
    let end = id.checked_add(1).map(|next| schema::lease_key(next).to_vec());
    Scan { start: Some(start), end, ..Scan::default() }
}

/// Returns the keys of the first attachments, until `budget` is spent.
fn read_attachments(
    mut cursor: GapCursor<'_, impl Fn(&[u8]) -> bool>,
    mut budget: KeyBudget,
) -> Result<Vec<Bytes>, StorageError> {
    let mut keys = Vec::new();
    while let Some(stored) = cursor.key() {
        let (_, key) = stored.split_at_checked(ATTACHMENT_PREFIX_BYTES).ok_or(StorageError::Corrupt {
            what: "a lease attachment",
            source: DecodeError::Truncated {
                field: "lease id",
                need: ATTACHMENT_PREFIX_BYTES,
                have: stored.len(),
            },
        })?;
        if budget.take(key) {
            keys.push(Bytes::copy_from_slice(key));
        }
        // Another step might have to skip many tombstones.
        if budget.is_spent() {
            break;
        }
        cursor.step()?;
    }
    Ok(keys)
}
