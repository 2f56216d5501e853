//! Counts what a command would delete against its limits, before anything changes.
//!
//! The estimates are part of the log's semantics: they depend only on the logical state, and changing a number here
//! makes replicas of different releases reject different commands (I3).
//!
//! Memory is needed for the keys that [no range tombstone covers](crate::write::large_deletes). Those are at most the
//! first [`GROUP_KEYS`] of each *group*: the keys of one lease in a deleted range, or adjacent keys of a revoked lease.
//!
//! A command may use 64 MiB for them. With *n* the longest key of its group, each counts as 2*n* + 100 bytes in a
//! deleted range, and otherwise as 6*n* + 400. Puts *rewrite* the values that they keep, twice what a replaced value
//! under 1 KiB shrinks by, and three to seven copies of each key. That takes twice as much from the same limit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use kvorum_core::codec::DecodeError;
use kvorum_core::command::Rejection;
use kvorum_core::error::StorageError;

use crate::engine::Db;
use crate::schema::{COPIED_BYTES_KEY, LARGE_VALUE_BYTES, META, StoredValue};
use crate::shared::Shared;

/// Number of keys of a group that may need point tombstones. It is tiny in tests.
pub(crate) const GROUP_KEYS: u8 = if cfg!(any(test, feature = "simulation")) { 2 } else { 16 };
/// Number of keys whose counting is reported as progress.
const PROGRESS_KEYS: u64 = if cfg!(test) { 8 } else { 8_192 };

/// The most that one command may delete, or what it does delete.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeleteLimit {
    /// Number of keys.
    pub keys: u64,
    /// Total bytes of the keys, each of which is written twice more.
    pub key_bytes: u64,
    /// Total bytes of the values, which a watcher may receive in one message.
    pub value_bytes: u64,
    /// Estimated bytes of memory for the keys that are deleted one by one.
    pub memory_bytes: u64,
    /// Estimated bytes of disk space for their changes and tombstones, without compression.
    pub disk_bytes: u64,
}

impl DeleteLimit {
    /// Returns what remains of this limit after `used`.
    #[must_use]
    pub fn saturating_sub(self, used: Self) -> Self {
        self.combine(used, u64::saturating_sub)
    }

    fn combine(self, other: Self, with: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            keys: with(self.keys, other.keys),
            key_bytes: with(self.key_bytes, other.key_bytes),
            value_bytes: with(self.value_bytes, other.value_bytes),
            memory_bytes: with(self.memory_bytes, other.memory_bytes),
            disk_bytes: with(self.disk_bytes, other.disk_bytes),
        }
    }
}

/// The keys of a group so far.
#[derive(Default)]
struct Group {
    /// Their number, up to [`GROUP_KEYS`].
    keys: u8,
    /// The length of the longest.
    longest: u32,
}

impl Group {
    /// Adds `key`, and returns by how much the group's memory grows, given that of one key of a length.
    fn add(&mut self, key: &[u8], memory: fn(u64) -> u64) -> u64 {
        let total = |group: &Self| u64::from(group.keys) * memory(group.longest.into());
        let before = total(self);
        *self = Self { keys: GROUP_KEYS.min(self.keys + 1), longest: self.longest.max(key.len() as u32) };
        total(self) - before
    }
}

/// What a command deletes, counted against its limit.
pub(crate) struct DeleteTally<'a> {
    /// The store's [progress](crate::Store::deletion_progress).
    progress: &'a AtomicU64,
    limit: DeleteLimit,
    used: DeleteLimit,
    /// By how much the first key that did not fit exceeded the limit.
    excess: DeleteLimit,
    /// The groups of the current range by lease, or under zero the current run of adjacent keys.
    groups: BTreeMap<i64, Group>,
}

impl<'a> DeleteTally<'a> {
    pub(crate) fn new(shared: &'a Shared, limit: DeleteLimit) -> Self {
        Self {
            progress: &shared.deletion_progress,
            limit,
            used: DeleteLimit::default(),
            excess: DeleteLimit::default(),
            groups: BTreeMap::new(),
        }
    }

    /// Counts a key that is deleted on its own or with its lease, unless it exceeds the limit. Returns whether it fit.
    /// It `is_adjacent` if no other key exists between the previous one and it.
    pub(crate) fn add_key(&mut self, key: &[u8], value: StoredValue<'_>, is_adjacent: bool) -> bool {
        let run = self.groups.entry(0).or_default();
        if !is_adjacent {
            *run = Group::default();
        }
        // The session, its batch and the memtable each hold the key and its entry in the lease index.
        let memory_bytes = run.add(key, |length| 6 * length + 400);
        self.add(key, value, memory_bytes)
    }

    /// Starts the next range.
    pub(crate) fn begin_range(&mut self) {
        self.groups.clear();
    }

    /// Like [`Self::add_key`], for the next key of the current range, which is attached to `lease` unless that is zero.
    pub(crate) fn add_in_range(&mut self, key: &[u8], value: StoredValue<'_>, lease: i64) -> bool {
        // The batch and the memtable each hold the entry in the lease index.
        let memory = |length| 2 * length + 100;
        let memory_bytes =
            if lease == 0 { 0 } else { self.groups.entry(lease).or_default().add(key, memory) };
        self.add(key, value, memory_bytes)
    }

    fn add(&mut self, key: &[u8], value: StoredValue<'_>, memory_bytes: u64) -> bool {
        let key_bytes = key.len() as u64;
        let value_bytes = value.len() as u64;
        // The change holds the key and a small value. The history index and two tombstones hold the key again.
        let disk_bytes = 4 * key_bytes + 100 + if value.len() < LARGE_VALUE_BYTES { value_bytes } else { 0 };
        let one = DeleteLimit { keys: 1, key_bytes, value_bytes, memory_bytes, disk_bytes };
        let used = self.used.combine(one, u64::saturating_add);
        if used.keys.is_multiple_of(PROGRESS_KEYS) {
            self.progress.fetch_add(1, Ordering::Relaxed);
        }
        self.excess = used.saturating_sub(self.limit);
        let fits = self.excess == DeleteLimit::default();
        if fits {
            self.used = used;
        }
        fits
    }

    /// Returns the total of the keys that fit.
    pub(crate) fn used(&self) -> DeleteLimit {
        self.used
    }

    /// Returns the rejection for the key that did not fit.
    pub(crate) fn rejection(&self) -> Rejection {
        let Self { limit, used, excess, .. } = self;
        if excess.disk_bytes > 0 {
            return Rejection::InsufficientSpace { available_bytes: limit.disk_bytes, member: 0 };
        }
        Rejection::DeletionTooLarge {
            max_keys: if excess.memory_bytes > 0 { used.keys } else { limit.keys },
            max_bytes: if excess.key_bytes > 0 { limit.key_bytes } else { limit.value_bytes },
        }
    }
}

/// Loads the [copied bytes](crate::Store::copied_bytes) from `db`.
pub(crate) fn stored_copied_bytes(db: &Db) -> Result<u64, StorageError> {
    let Some(stored) = db.get(db.family(META), COPIED_BYTES_KEY)? else { return Ok(0) };
    <[u8; 8]>::try_from(&*stored).map(u64::from_le_bytes).map_err(|_| StorageError::Corrupt {
        what: "the count of copied bytes",
        source: DecodeError::Truncated { field: "copied bytes", need: 8, have: stored.len() },
    })
}
