//! Versions of keys, ordered by revision.
//!
//! Every command that changes something takes one new main revision. The newest
//! record of each key is kept apart from what it replaced: reads at the present
//! meet no old versions, and reads in the past go back from change to change. Readers never
//! wait for the writer and see whole batches only.
//!
//! Nothing here knows Raft, sockets or time: equal state and equal command give
//! equal bytes, and a hash that is chained over all changes proves it. Nor does
//! this write a log of its own: after a crash the store is as it was after one
//! of its batches, and whoever applied the batches applies the lost ones again,
//! from the position that it stored in the same batch.
//!
//! `docs/design/storage-format.md` describes every stored byte.

use bytes::Bytes;
use kvorum_core::error::{Error, StorageError};
use kvorum_core::keyspace::KeyRange;

mod alarm;
mod bulk_load;
mod compaction;
mod count_cache;
mod dump;
pub mod engine;
mod feature_level;
mod history;
mod large_values;
mod lease;
mod quota;
mod range;
mod recent_changes;
mod record_cache;
mod rewind;
mod salvage;
mod scan_budget;
mod schema;
mod store;
mod txn;
mod verify_hash;
mod versions;
mod view;
mod write;

pub use crate::engine::{EngineOptions, MemoryUsage};
pub use bulk_load::Foundation;
#[cfg(feature = "simulation")]
pub use compaction::{SPAWN, Task};
pub use dump::{KeptChange, Moment};
pub use kvorum_core::keyspace::{KeyValue, Record};
pub use quota::{Quota, Quotas};
pub use range::Room;
pub use recent_changes::{ChangedKeys, Recap, RecapQuery};
pub use salvage::merge_copies::merge;
pub use salvage::skip_corrupt::Readable;
pub use scan_budget::{Extent, Meter};
pub use schema::{ChangeKind, FORMAT_VERSION, OLDEST_REVISION};
pub use store::Store;
pub use txn::TxnLimits;
pub use versions::{KeyVersion, Versions, VersionsQuery};
pub use write::{Committed, PutDone, Work, WriteSession};

/// The result of a point read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    /// The store's revision at the time of the read. A read of the present is
    /// exactly the state at this revision.
    pub revision: i64,
    /// The key's record; `None` if absent.
    pub record: Option<Record>,
}

/// Which keys to read, and how much of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeQuery {
    /// The first key.
    pub start: Bytes,
    /// The key before which the range ends; `None` is the end of the keyspace.
    pub end: Option<Bytes>,
    /// The revision to read at; `None` is the present.
    pub at: Option<i64>,
    /// At most so many items. Counting ignores it.
    pub limit: usize,
    /// At most so many bytes of keys and values, but at least one item, so that
    /// whoever pages always gets on. Counting ignores it.
    pub max_bytes: usize,
    /// Leave the values out.
    pub keys_only: bool,
    /// Count the range's keys and return none.
    pub count_only: bool,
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
    };

    /// The keys that it may meet.
    pub fn keys(&self) -> KeyRange {
        match &self.end {
            Some(end) => KeyRange::Between { start: self.start.clone(), end: end.clone() },
            None => KeyRange::From(self.start.clone()),
        }
    }
}

/// A part of a range, in key order, all at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The store's revision at the time of the read.
    pub revision: i64,
    /// The revision that the page reflects.
    pub at: i64,
    /// Keys from the start of the range.
    pub items: Vec<KeyValue>,
    /// True if the range holds keys after the last item.
    pub more: bool,
    /// How many keys the range holds; only when counting.
    pub count: Option<u64>,
}

/// One change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The revision of the command.
    pub main: i64,
    /// The position among the command's changes, from zero.
    pub sub: u32,
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// The state hash after this change.
    pub hash: u64,
}

impl Change {
    /// Whether it stands for a [leap of the revision](WriteSession::bump_revision): it removes
    /// the empty key, which no client can name.
    pub fn is_bump(&self) -> bool {
        self.kind == ChangeKind::Delete && self.key.is_empty()
    }
}

/// One change of one key, with what the key held before and after.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The kind of the change.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// The record of the key since; `None` after a deletion.
    pub record: Option<Record>,
    /// The record of the key before; `None` if it was absent, or if that was compacted.
    pub previous: Option<Record>,
}

impl Event {
    /// Bytes of its key and both values.
    pub fn bytes(&self) -> usize {
        let value = |record: &Option<Record>| record.as_ref().map_or(0, |record| record.value.len());
        self.key.len() + value(&self.record) + value(&self.previous)
    }
}

/// All changes of one revision, in the order in which they were made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevisionEvents {
    /// The revision.
    pub revision: i64,
    /// The changes; none where revisions were only moved on.
    pub events: Vec<Event>,
}

impl RevisionEvents {
    /// Adds a change of `revision` behind `revisions`, of which none is later.
    fn append(revisions: &mut Vec<Self>, revision: i64, event: Event) {
        match revisions.last_mut().filter(|last| last.revision == revision) {
            Some(last) => last.events.push(event),
            None => revisions.push(Self { revision, events: vec![event] }),
        }
    }
}

/// A promise to keep the keys attached to it until its time is up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// Its id; never zero.
    pub id: i64,
    /// Its time to live in seconds.
    pub ttl: i64,
    /// When it may be ended, in milliseconds on the lease clock.
    pub expires_at: u64,
    /// True if it has ended and only its last keys are still to be removed. Nobody can
    /// attach to it or renew it any more.
    pub ending: bool,
}

/// A change of the leases or of their clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    /// The lease was granted, renewed or is now ending.
    Set(Lease),
    /// The lease of this id is gone.
    Removed(i64),
    /// The lease clock stands here, in milliseconds.
    Clock(u64),
}

/// Why a read gave no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    /// The revision asked for was compacted, or never existed.
    #[error("revision {requested} has been compacted; the oldest that can be read is {oldest}")]
    Compacted {
        /// The revision asked for.
        requested: i64,
        /// The oldest readable revision.
        oldest: i64,
    },
    /// The revision asked for is not written yet.
    #[error("revision {requested} is in the future; the current one is {current}")]
    FutureRevision {
        /// The revision asked for.
        requested: i64,
        /// The store's revision.
        current: i64,
    },
    /// The reader ended it, by its [`Meter`].
    #[error("the read was ended before it was complete")]
    Stopped,
    /// The node's storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl ReadError {
    /// The trouble that made a read fail which has no other reason to.
    pub fn into_trouble(self) -> StorageError {
        match self {
            Self::Storage(error) => error,
            Self::Compacted { .. } | Self::FutureRevision { .. } | Self::Stopped => {
                StorageError::Database { action: "reading what can be read", reason: self.to_string() }
            }
        }
    }

    /// The answer that a client of `node` gets.
    pub fn into_answer(self, node: kvorum_core::NodeId) -> Error {
        match self {
            Self::Compacted { requested, oldest } => Error::Compacted { requested, oldest },
            Self::FutureRevision { requested, current } => Error::FutureRevision { requested, current },
            // Only for want of a place; who has no time left is not there to be told.
            Self::Stopped => Error::overloaded(node, kvorum_core::limit::Bound::Places),
            Self::Storage(error) if error.is_damage() => Error::Damaged { node, reason: error.to_string() },
            Self::Storage(error) => Error::Internal { node, reason: error.to_string() },
        }
    }
}

#[cfg(test)]
mod tests;
