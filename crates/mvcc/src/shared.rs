//! The state that all handles, views and write sessions of a store share.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU8, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;
use parking_lot::{Mutex, MutexGuard};

use crate::ReadError;
use crate::alarm::Alarms;
use crate::compaction::Reclaimer;
use crate::count_cache::CountCache;
use crate::engine::{Batch, ColumnFamily, Cursor, Db, Pinned, Scan};
use crate::gaps::Gaps;
use crate::large_values::Entries;
use crate::lease_limit::LeaseCounts;
use crate::prefetch::Prefetcher;
use crate::quota::Quotas;
use crate::record_cache::RecordCache;
use crate::schema::Head;

pub(super) struct Shared {
    /// Declared first, so that it releases the database before that is closed.
    pub(super) reclaimer: Option<Reclaimer>,
    pub(super) db: Arc<Db>,
    pub(super) record_cache: RecordCache,
    pub(super) counts: CountCache,
    pub(super) write_prefetcher: Prefetcher,
    pub(super) scan_prefetcher: Prefetcher,
    /// The head of the last batch known to be visible.
    pub(super) head: ArcSwap<Head>,
    /// The [revision gaps](crate::Store::bump_with_gap), in order.
    pub(super) revision_gaps: ArcSwap<Vec<Range<i64>>>,
    /// Those that are [known to be lossless](crate::Store::mark_gap_lossless).
    pub(super) lossless_gaps: ArcSwap<Vec<Range<i64>>>,
    /// The revision of the last batch whose commit has started.
    pub(super) committing: AtomicI64,
    /// The active alarms as of the last visible batch.
    pub(super) alarms: ArcSwap<Alarms>,
    /// The quotas as of the last visible batch.
    pub(super) quotas: ArcSwap<Quotas>,
    /// The feature level as of the last visible batch.
    pub(super) feature_level: AtomicU8,
    /// The copied bytes as of the last visible batch.
    pub(super) copied_bytes: AtomicU64,
    /// The [size of the current large values](crate::live_values) as of the last visible batch.
    pub(super) live_value_bytes: AtomicU64,
    /// See [`crate::Store::deletion_progress`].
    pub(super) deletion_progress: AtomicU64,
    /// Number of keys that write sessions have scanned.
    pub(super) scanned_by_writes: AtomicU64,
    /// The highest number of a blob file that is not to be merged with others.
    pub(super) merged_blob_files: AtomicU64,
    /// Admits one writer at a time.
    pub(super) write_lock: Mutex<WriterHints>,
}

impl Shared {
    /// See [`Store::gap_end`](crate::Store::gap_end).
    pub(super) fn gap_end(&self, revision: i64) -> Option<i64> {
        self.revision_gaps.load().iter().rev().find(|gap| gap.contains(&revision)).map(|gap| gap.end)
    }

    /// Checks that the state at revision `at` can be read while the store is at `head`.
    pub(super) fn check_readable(&self, head: &Head, at: i64) -> Result<(), ReadError> {
        crate::schema::check_retained(head, at)?;
        if Mutant::EarlyCompaction.is_active() && at == head.compacted && at < head.revision {
            return Err(ReadError::Compacted { requested: at, oldest: at + 1 });
        }
        if let Some(oldest) = self.gap_end(at) {
            return Err(ReadError::Compacted { requested: at, oldest });
        }
        Ok(())
    }

    pub(super) fn family(&self, name: &str) -> ColumnFamily<'_> {
        self.db.family(name)
    }

    pub(super) fn head(&self) -> Head {
        **self.head.load()
    }

    /// Returns whether no batch after `revision` has started to commit.
    ///
    /// Call it after the read. The marker is set before a batch is written, so a read that saw the batch also
    /// sees the marker.
    pub(super) fn is_settled_at(&self, revision: i64) -> bool {
        self.committing.load(Ordering::SeqCst) == revision
    }

    /// Writes a batch and then publishes its head, along with the alarms and quotas if it changed them.
    pub(super) fn commit(
        &self,
        batch: Batch,
        head: Head,
        alarms: Option<Alarms>,
        quotas: Option<Arc<Quotas>>,
    ) -> Result<(), StorageError> {
        self.committing.store(head.revision, Ordering::SeqCst);
        // Store the quotas first, because a reader that sees the batch may publish its head.
        if let Some(quotas) = quotas {
            self.quotas.store(quotas);
        }
        self.db.write(batch)?;
        if let Some(alarms) = alarms {
            self.alarms.store(Arc::new(alarms));
        }
        // Publish only after the write: a client that learns a revision must be able to read it.
        self.publish(head);
        if let Some(reclaimer) = &self.reclaimer {
            reclaimer.request(head.compacted);
        }
        Ok(())
    }

    /// Publishes a head whose batch is visible. Called by the writer, or by a reader that saw the batch
    /// before the writer published it.
    pub(super) fn publish(&self, head: Head) {
        let order = |head: &Head| (head.revision, head.compacted);
        self.head.rcu(|known| if order(known) < order(&head) { Arc::new(head) } else { Arc::clone(known) });
    }
}

/// What one write session leaves for the next. No stored state depends on it.
#[derive(Default)]
pub(super) struct WriterHints {
    /// For each lease whose keys are being deleted in chunks, the key up to which none remain. Lets scans
    /// skip the tombstones.
    pub(super) swept: BTreeMap<i64, Bytes>,
    /// The number of committed leases, once they have been counted.
    pub(super) lease_counts: Option<LeaseCounts>,
    /// The gaps in the lease attachments. A session takes them, and returns them only if it commits.
    pub(super) lease_key_gaps: Gaps,
    /// For each prefix, a key before which no idempotency entry remains, as of the last visible batch. Lets scans
    /// skip the tombstones.
    pub(super) idempotency_fronts: BTreeMap<Bytes, Bytes>,
    /// Capacity to preallocate for the next batch, based on the size of the last one.
    pub(super) batch_capacity: usize,
}

/// Exclusive write access, released on drop.
pub(super) type WriteGuard<'a> = MutexGuard<'a, WriterHints>;

impl Entries for Shared {
    fn entry(&self, family: &'static str, key: &[u8]) -> Result<Option<Pinned<'_>>, StorageError> {
        self.db.get(self.family(family), key)
    }

    fn cursor(&self, family: &'static str, scan: Scan) -> Cursor<'_> {
        self.db.cursor(self.family(family), scan)
    }
}
