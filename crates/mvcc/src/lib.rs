//! The multi-version key-value store (MVCC).
//!
//! Every command that changes something takes one new main revision. Each key's latest record is stored
//! separately from its history, so current reads never touch old versions, and historical reads walk back
//! change by change. Readers never wait for the writer, and see only whole batches.
//!
//! Nothing here knows about Raft, sockets or time. Equal state and equal commands give equal bytes, which a
//! hash chain over all changes verifies. The store has no write-ahead log of its own. After a crash it is at
//! some batch boundary, and the caller replays the lost batches from the position that it stored in that
//! batch.
//!
//! `docs/design/storage-format.md` describes every stored byte.
//!
//! # Example
//!
//! An empty store is at revision 1. These are its column families after each of four commands. `x@2` is a record
//! with the value `x` and the mod revision 2.
//!
//! | Command | `current` | `changes` | `history` | Head in `meta` |
//! | --- | --- | --- | --- | --- |
//! | put a x | a: x@2 | 2: put a | | revision 2, compacted 0 |
//! | put a y | a: y@3 | 2: put a; 3: put a, was x@2 | | revision 3, compacted 0 |
//! | delete a | | 2: put a; 3: put a, was x@2; 4: delete a, was y@3 | a at 4 | revision 4, compacted 0 |
//! | compact 3 | | 3: put a, was x@2; 4: delete a, was y@3 | a at 4 | revision 4, compacted 3 |
//!
//! A change holds the record that it replaced, not the one that it wrote. Each value is therefore stored once, and
//! a key's versions form a backward chain. `history` lists where to enter that chain: at every delete, which leaves
//! no record in `current`, and at some overwrites, to keep the walk short.
//!
//! After the delete, a read of `a` at revision 2 finds no current record. It enters the chain at change 4, finds
//! `y@3` too new, follows it to change 3, and returns `x@2`. The compaction rejects that read at once, and removes
//! change 2 in the background. A watch from revision 3 still reads changes 3 and 4 in order.
//!
//! `values` would hold a value of 1,024 bytes or more in place of its record. The other families are for leases
//! and idempotency keys.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_core::error::{Error, StorageError};
use kvorum_core::keyspace::{KeyRange, Separator};

mod alarm;
mod bulk_load;
mod compaction;
mod count_cache;
mod defragment;
mod delete_limit;
mod dump;
pub mod engine;
mod feature_level;
mod gaps;
mod history;
mod large_revision;
mod large_values;
mod last_keys;
mod lease;
mod lease_limit;
mod list_changes;
mod list_versions;
mod live_values;
mod pinned_view;
mod prefetch;
mod quota;
mod range;
mod record_cache;
mod rewind;
mod salvage;
mod scan_budget;
mod schema;
mod shared;
mod sorter;
mod staging;
mod store;
mod txn;
mod usage;
mod verify_hash;
mod view;
mod write;

pub use crate::engine::{EngineOptions, MemoryUsage, ReadStats, cache_only, detect_disk_wait};
pub use bulk_load::BulkLoader;
#[cfg(feature = "simulation")]
pub use compaction::{SPAWN, Task};
pub use defragment::{Defragmentation, DefragmentationStatus, Effort};
pub use delete_limit::DeleteLimit;
pub use dump::{Dump, DumpedChange, DumpedVersion, LargeValues};
pub use kvorum_core::keyspace::{KeyValue, Record};
pub use large_revision::LargeRevision;
pub use list_changes::{ChangePage, ChangedKeys, ChangesQuery};
pub use list_versions::{KeyVersion, Versions, VersionsQuery};
pub use pinned_view::PinnedView;
pub use pinned_view::range_tail::{ItemLen, Paging, RangeTail};
pub use quota::{Quota, Quotas};
pub use range::ResponseBudget;
pub use salvage::merge_copies::merge;
pub use salvage::skip_corrupt::SalvagedRange;
pub use scan_budget::{Extent, ScanBudget};
pub use schema::{ChangeKind, FORMAT_VERSION, OLDEST_REVISION};
pub use sorter::Sorter;
pub use store::Store;
pub use txn::TxnLimits;
pub use usage::{
    FileUsage, LargeValueBytes, Usage, UsageCursor, UsageGroup, UsagePage, UsagePosition, UsageQuery,
};
pub use verify_hash::SortSpace;
pub use write::large_deletes::LeaseDeletion;
pub use write::lookahead::ExpectedKeys;
pub use write::{Committed, OpCounts, PutResult, WriteSession};

/// Number of changes to other keys after which [`Store::events`] stops: a few milliseconds of work.
pub const MAX_SKIPPED_CHANGES: usize = 16_384;

/// The result of a point read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    /// The store's revision at the time of the read. A read without a revision sees exactly the state at this
    /// one.
    pub revision: i64,
    /// The key's record; `None` if absent.
    pub record: Option<Record>,
}

/// A query for one page of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeQuery {
    /// The inclusive start.
    pub start: Bytes,
    /// The exclusive end, or `None` if unbounded.
    pub end: Option<Bytes>,
    /// The revision to read at, or `None` for the current one.
    pub at: Option<i64>,
    /// The maximum number of items. Ignored when counting.
    pub limit: usize,
    /// The maximum bytes of keys and values. At least one item is returned, so that pagination always makes
    /// progress. Ignored when counting.
    pub max_bytes: usize,
    /// Whether to omit values.
    pub keys_only: bool,
    /// Whether to return only the number of keys.
    pub count_only: bool,
    /// Replaces all keys that have a common prefix by one item, whose key is that prefix and whose value is empty.
    /// The keys after the first are not read. Ignored when counting.
    pub separator: Option<Separator>,
}

impl RangeQuery {
    /// Every key with its value, at the current revision and without limits.
    pub const ALL: Self = Self {
        start: Bytes::new(),
        end: None,
        at: None,
        limit: usize::MAX,
        max_bytes: usize::MAX,
        keys_only: false,
        count_only: false,
        separator: None,
    };

    /// Returns the queried key range.
    pub fn keys(&self) -> KeyRange {
        match &self.end {
            Some(end) => KeyRange::Between { start: self.start.clone(), end: end.clone() },
            None => KeyRange::From(self.start.clone()),
        }
    }
}

/// One page of a range, in key order and at a single revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The store's revision at the time of the read.
    pub revision: i64,
    /// The revision that the page reflects.
    pub at: i64,
    /// The first items of the range.
    pub items: Vec<KeyValue>,
    /// Whether the range has keys after the last item.
    pub more: bool,
    /// The number of keys in the range. Set only when counting.
    pub count: Option<u64>,
}

/// Who made a revision. It is stored with the revision's first change and with each record that it wrote, and is not
/// part of the state hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author<Name = String> {
    /// An authenticated user.
    User(Name),
    /// A holder of the cluster secret or of an operator token.
    Operator,
    /// The cluster, which deleted the keys of an expired lease.
    LeaseExpiry,
}

/// A change to one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The revision of the command.
    pub main: i64,
    /// The zero-based position among the command's changes.
    pub sub: u32,
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// The state hash after this change.
    pub hash: u64,
}

impl Change {
    /// Returns whether this change marks a [revision bump](WriteSession::bump_revision). A bump is recorded
    /// as a deletion of the empty key, which clients cannot use.
    pub fn is_bump(&self) -> bool {
        self.kind == ChangeKind::Delete && self.key.is_empty()
    }
}

/// A change to one key, with its records before and after.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// The new record; `None` for a deletion.
    pub record: Option<Record>,
    /// The previous record; `None` if the key was absent or the record was compacted.
    pub previous: Option<Record>,
}

impl Event {
    /// Returns the size of the key and both values in bytes.
    pub fn bytes(&self) -> usize {
        let value = |record: &Option<Record>| record.as_ref().map_or(0, |record| record.value.len());
        self.key.len() + value(&self.record) + value(&self.previous)
    }
}

/// All changes of one revision, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevisionEvents {
    /// The revision.
    pub revision: i64,
    /// The changes; empty for a revision bump, and if they are in `large`.
    pub events: Vec<Event>,
    /// The changes, if they are too large for memory.
    pub large: Option<Arc<LargeRevision>>,
}

/// Size of the keys and records of a revision above which its events are not held in memory.
const MAX_EVENT_BYTES: usize = 16 << 20;

impl From<LargeRevision> for RevisionEvents {
    fn from(large: LargeRevision) -> Self {
        Self { revision: large.revision(), events: Vec::new(), large: Some(Arc::new(large)) }
    }
}

impl RevisionEvents {
    /// Returns the `events` of `revision`, in memory.
    pub fn new(revision: i64, events: Vec<Event>) -> Self {
        Self { revision, events, large: None }
    }

    /// Appends an event of `revision` to `revisions`, which must not contain a later one.
    fn append(revisions: &mut Vec<Self>, revision: i64, event: Event) {
        match revisions.last_mut().filter(|last| last.revision == revision) {
            Some(last) => last.events.push(event),
            None => revisions.push(Self::new(revision, vec![event])),
        }
    }
}

/// A lease. Its attached keys are deleted when it expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// Its id; never zero.
    pub id: i64,
    /// Its time to live in seconds.
    pub ttl: i64,
    /// When it expires, in milliseconds on the lease clock.
    pub expires_at: u64,
    /// Whether it has expired or been revoked and still has keys to delete. It can no longer be renewed or
    /// have keys attached.
    pub ending: bool,
    /// Why no leader may extend it or defer its renewals. It is `None` while the lease is `ending`.
    pub mark: Option<LeaseMark>,
    /// A hash of the user against whose share of the lease limit it counts; zero for none.
    pub owner: u64,
}

/// The mark of a live [`Lease`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseMark {
    /// A new leader has extended the lease since its last logged renewal.
    Extended,
    /// A restore or a recovery may have lost some of the lease's keys, so it runs out its TTL and cannot be renewed.
    Retired,
}

/// A change to a lease or to the lease clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    /// The lease was granted, renewed, extended or marked as `ending`.
    Set(Lease),
    /// The lease with this id was removed.
    Removed(i64),
    /// The lease clock advanced to this time, in milliseconds.
    Clock(u64),
    /// The extra grace period changed to this many milliseconds.
    ExtraGrace(u64),
}

/// The error of a failed read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    /// The requested revision was compacted, or never existed.
    #[error("revision {requested} has been compacted; the oldest available revision is {oldest}")]
    Compacted {
        /// The requested revision.
        requested: i64,
        /// The oldest readable revision.
        oldest: i64,
    },
    /// The requested revision has not been written yet.
    #[error("revision {requested} is in the future; the current revision is {current}")]
    FutureRevision {
        /// The requested revision.
        requested: i64,
        /// The store's revision.
        current: i64,
    },
    /// The read was stopped by its [`ScanBudget`].
    #[error("the read was stopped before it completed")]
    Stopped,
    /// The node's storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl ReadError {
    /// Converts the error of a read that can only fail because of storage.
    pub fn into_storage_error(self) -> StorageError {
        match self {
            Self::Storage(error) => error,
            Self::Compacted { .. } | Self::FutureRevision { .. } | Self::Stopped => {
                StorageError::Database { action: "reading a retained revision", reason: self.to_string() }
            }
        }
    }

    /// Converts this to the error returned to a client of `node`.
    pub fn into_client_error(self, node: kvorum_core::NodeId) -> Error {
        match self {
            Self::Compacted { requested, oldest } => Error::Compacted { requested, oldest },
            Self::FutureRevision { requested, current } => Error::FutureRevision { requested, current },
            // The scan got no permit. A scan that was stopped by its deadline has no caller left.
            Self::Stopped => Error::overloaded(node, kvorum_core::overload_limit::LimitKind::Concurrency),
            Self::Storage(error) if error.is_corruption() => {
                Error::StorageCorrupt { node, reason: error.to_string() }
            }
            Self::Storage(error) => Error::Internal { node, reason: error.to_string() },
        }
    }
}

#[cfg(test)]
mod tests;
