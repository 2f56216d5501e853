//! Defragmentation: returns the space of [reclaimed](crate::compaction) data to the file system, online.
//!
//! A deleted value becomes garbage in its blob file once RocksDB has compacted its tombstone, and the file is removed
//! when it holds nothing else. RocksDB's own garbage collection rewrites only the oldest files, so old values that
//! stay shield all younger garbage. Instead, this module picks the files with the most garbage and writes their live
//! values again under the same keys, as `WiscKey` does (Lu et al., FAST 2016).
//! Files without garbage are not rewritten, except that tiny ones are merged.
//!
//! The work is done in bounded steps, so that the caller can watch the free space and stop at any point. No step
//! changes what a read returns, so replicas need not agree on them, and a crash only loses progress.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use kvorum_core::error::StorageError;

use crate::Store;
use crate::compaction::{MIN_GARBAGE_BYTES, Reclaimer};
use crate::engine::{BlobFile, Db, SstFile};
use crate::schema::{self, CHANGES, FAMILIES, VALUES};
use crate::store::compacted_change_bytes;

/// A routine defragmentation leaves less garbage than this alone.
const MIN_ROUTINE_BYTES: u64 = 8 * MIN_GARBAGE_BYTES;
/// A blob file below this size is tiny. Every flush with a large value adds a file, however little it holds.
const TINY_FILE_BYTES: u64 = MIN_GARBAGE_BYTES / 8;
/// Number of tiny files from which they are merged.
const MIN_MERGED_FILES: usize = 64;
/// Bytes that are relocated between two flushes, which keeps the memtables free for clients' writes.
const RELOCATED_PER_FLUSH: u64 = 8 << 20;
/// Bytes that are relocated before their old copies are dropped, unless the SST files are large.
const RELOCATED_PER_COMPACTION: u64 = 64 * MIN_GARBAGE_BYTES;
/// Bytes that are relocated in one write batch.
const BATCH_BYTES: usize = 1 << 20;
/// Size of the SST files that one step compacts.
const COMPACTED_PER_STEP: u64 = 64 * MIN_GARBAGE_BYTES;
/// Allowance for the files of the upper levels, which a step may have to compact as well.
const UPPER_LEVEL_BYTES: u64 = 512 << 20;

/// How much garbage a defragmentation leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effort {
    /// Up to a quarter of the blob files, and of the changes. Freeing a byte rewrites at most three. Other SST files are left
    /// to RocksDB.
    Routine,
    /// Up to an eighth of each blob file and each column family.
    Thorough,
}

impl Effort {
    fn is_worth_rewriting(self, garbage: u64, total: u64) -> bool {
        let divisor = match self {
            Self::Routine => 4,
            Self::Thorough => 8,
        };
        garbage > total / divisor
    }
}

/// The state of a defragmentation after a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefragmentationStatus {
    /// More steps follow.
    Running,
    /// An open view still needs the garbage. Try again later.
    AwaitingReaders,
    /// The next step needs this many bytes of free space.
    NeedsSpace(u64),
    /// It has finished.
    Done,
}

/// The remaining steps of one defragmentation of a store.
pub struct Defragmentation {
    effort: Effort,
    steps: VecDeque<Step>,
}

enum Step {
    Begin,
    /// Writes the tombstones to files, so that they can be compacted.
    Flush,
    /// Plans that compaction for the values, once no view predates the write `sequence`.
    PlanValues {
        sequence: u64,
        obsolete_bytes: u64,
    },
    Compact {
        family: &'static str,
        start: Option<Vec<u8>>,
        end: Option<Vec<u8>>,
        space: u64,
    },
    /// Records that so many bytes of obsolete values are now garbage in their blob files.
    Settle(u64),
    PlanRelocation,
    Relocate(BlobFile),
    /// Keeps the present files from being merged again. Values that compress very well stay in tiny files.
    FinishMerge,
    /// Plans the compaction of the compacted changes.
    PlanChanges,
    /// Plans the compaction of the other column families. It comes last, because it needs the most space.
    PlanOthers,
}

impl Defragmentation {
    /// Prepares to free the space of the data that a store has reclaimed so far. Run only one at a time.
    pub fn new(effort: Effort) -> Self {
        let others = (effort == Effort::Thorough).then_some(Step::PlanOthers);
        Self {
            effort,
            steps: [Step::Begin, Step::PlanRelocation, Step::PlanChanges].into_iter().chain(others).collect(),
        }
    }

    /// Does the next step if it fits in `free_bytes` of disk space. Blocks for up to a few seconds. `store` must be
    /// the same for all steps.
    ///
    /// # Errors
    /// [`StorageError::CorruptFile`] or [`StorageError::Database`] if a file is corrupt or cannot be written, and
    /// [`StorageError::File`] if it cannot be read.
    pub fn step(&mut self, store: &Store, free_bytes: u64) -> Result<DefragmentationStatus, StorageError> {
        let db = &store.shared.db;
        let Some(reclaimer) = &store.shared.reclaimer else { return Ok(DefragmentationStatus::Done) };

        // A step that cannot run yet stays in the queue.
        let space = match self.steps.front() {
            Some(Step::PlanValues { sequence, .. }) if db.has_view_before(*sequence) => {
                return Ok(DefragmentationStatus::AwaitingReaders);
            }
            Some(Step::Compact { space, .. }) => *space,
            Some(Step::Relocate(file)) => file.live_bytes() + db.memory().write_buffers,
            _ => 0,
        };
        if space > free_bytes {
            return Ok(DefragmentationStatus::NeedsSpace(space));
        }

        let Some(step) = self.steps.pop_front() else { return Ok(DefragmentationStatus::Done) };
        for next in self.run(step, store, reclaimer, free_bytes - space)?.into_iter().rev() {
            self.steps.push_front(next);
        }
        Ok(DefragmentationStatus::Running)
    }

    /// Runs `step`, which leaves `free_bytes`, and returns the steps that must follow it immediately.
    fn run(
        &self,
        step: Step,
        store: &Store,
        reclaimer: &Reclaimer,
        free_bytes: u64,
    ) -> Result<Vec<Step>, StorageError> {
        let db = &*store.shared.db;
        // Compacting the tombstones of values rewrites the keys of all, so it should free at least as much.
        let key_bytes = db.sst_bytes(db.family(VALUES));

        let mut next = Vec::new();
        match step {
            Step::Begin => next.extend(self.begin(store, reclaimer, key_bytes)?),
            Step::Flush => {
                let obsolete_bytes = reclaimer.obsolete_bytes();
                next.push(Step::PlanValues { sequence: db.sequence(), obsolete_bytes });
                db.flush()?;
            }
            Step::PlanValues { obsolete_bytes, .. } => {
                if obsolete_bytes > 0 {
                    next = compactions(VALUES, &db.sst_files(VALUES)?, None, 0);
                }
                next.push(Step::Settle(obsolete_bytes));
            }
            Step::Compact { family, start, end, .. } => {
                db.compact_range(db.family(family), start.as_deref(), end.as_deref());
            }
            Step::Settle(bytes) => reclaimer.settle(bytes),
            Step::PlanRelocation => next = self.plan_relocation(store)?,
            Step::FinishMerge => {
                let newest = db.blob_files(db.family(VALUES))?.iter().map(|file| file.number).max();
                store.shared.merged_blob_files.store(newest.unwrap_or(0), Ordering::Relaxed);
            }
            Step::Relocate(file) => {
                relocate(db, reclaimer, &file)?;
                // The old copies stay on disk until the next compaction.
                let can_continue = matches!(self.steps.front(), Some(Step::Relocate(file))
                    if 2 * file.live_bytes() + key_bytes + db.memory().write_buffers <= free_bytes / 2
                        && reclaimer.obsolete_bytes() < RELOCATED_PER_COMPACTION.max(4 * key_bytes));
                if !can_continue {
                    next.push(Step::Flush);
                }
            }
            Step::PlanChanges => {
                if are_changes_fragmented(store, self.effort) {
                    let end = schema::change_key(store.compacted_revision(), 0).to_vec();
                    next = compactions(
                        CHANGES,
                        &db.sst_files(CHANGES)?,
                        Some(end),
                        compacted_change_bytes(store),
                    );
                }
            }
            Step::PlanOthers => next = plan_others(store)?,
        }
        Ok(next)
    }

    /// Returns the step that starts on the reclaimed data, or `None` if there is too little of it.
    fn begin(
        &self,
        store: &Store,
        reclaimer: &Reclaimer,
        key_bytes: u64,
    ) -> Result<Option<Step>, StorageError> {
        let db = &*store.shared.db;
        let is_due = match self.effort {
            Effort::Routine => reclaimer.obsolete_bytes() >= key_bytes.max(MIN_GARBAGE_BYTES),
            // Expired responses count against the quota until their memtable is flushed.
            Effort::Thorough => {
                db.disk_bytes() + reclaimer.obsolete_bytes() >= MIN_GARBAGE_BYTES
                    || db.memtable_bytes(db.family(schema::IDEMPOTENCY)) >= MIN_ROUTINE_BYTES / 2
            }
        };
        if is_due {
            return Ok(Some(Step::Flush));
        }
        if !are_changes_fragmented(store, self.effort) {
            return Ok(None);
        }

        // The changes too need a flush and the end of older views, but the values stay as they are.
        let sequence = db.sequence();
        db.flush()?;
        Ok(Some(Step::PlanValues { sequence, obsolete_bytes: 0 }))
    }

    /// Returns the steps that merge the tiny blob files, if there are many, and rewrite the fragmented ones.
    fn plan_relocation(&self, store: &Store) -> Result<Vec<Step>, StorageError> {
        let db = &*store.shared.db;
        let mut files = db.blob_files(db.family(VALUES))?;
        let mut steps = Vec::new();

        let merged = store.shared.merged_blob_files.load(Ordering::Relaxed);
        let is_tiny = |file: &BlobFile| file.bytes < TINY_FILE_BYTES && file.number > merged;
        if files.iter().filter(|file| is_tiny(file)).count() >= MIN_MERGED_FILES {
            steps.extend(files.extract_if(.., |file| is_tiny(file)).map(Step::Relocate));
            steps.push(Step::FinishMerge);
        }

        steps.extend(fragmented(files, self.effort).into_iter().map(Step::Relocate));
        Ok(steps)
    }
}

/// Returns whether the files hold enough compacted changes to be compacted themselves.
///
/// RocksDB drops those changes when their range tombstone reaches them, unless a view is open then. It does not try again.
fn are_changes_fragmented(store: &Store, effort: Effort) -> bool {
    let garbage = compacted_change_bytes(store);
    match effort {
        Effort::Routine => {
            let is_deleted = store.reclaimed_revision() >= store.compacted_revision();
            let total = store.shared.db.sst_bytes(store.shared.family(CHANGES));
            is_deleted && garbage >= MIN_ROUTINE_BYTES && effort.is_worth_rewriting(garbage, total)
        }
        Effort::Thorough => garbage >= MIN_GARBAGE_BYTES,
    }
}

/// Plans the compaction of each of the other column families that has many tombstones.
fn plan_others(store: &Store) -> Result<Vec<Step>, StorageError> {
    let db = &store.shared.db;
    let mut steps = Vec::new();
    for family in FAMILIES.iter().map(|family| family.name).filter(|name| ![VALUES, CHANGES].contains(name)) {
        let files = db.sst_files(family)?;
        let sum = |field: fn(&SstFile) -> u64| files.iter().map(field).sum::<u64>();
        // A tombstone and the entry that it deletes are both garbage.
        if sum(|file| file.bytes) >= MIN_GARBAGE_BYTES
            && Effort::Thorough.is_worth_rewriting(2 * sum(|file| file.tombstones), sum(|file| file.entries))
        {
            steps.extend(compactions(family, &files, None, 0));
        }
    }
    Ok(steps)
}

/// Divides the compaction of a column family's `files`, up to the key `end`, into steps. The output is known
/// to be smaller by `dropped_bytes`.
fn compactions(
    family: &'static str,
    files: &[SstFile],
    end: Option<Vec<u8>>,
    dropped_bytes: u64,
) -> Vec<Step> {
    let files = || files.iter().take_while(|file| end.as_ref().is_none_or(|end| file.first_key < *end));
    let total: u64 = files().map(|file| file.bytes).sum();
    let largest = files().map(|file| file.bytes).max().unwrap_or(0);
    let space = total.saturating_sub(dropped_bytes).min(UPPER_LEVEL_BYTES + COMPACTED_PER_STEP + 2 * largest);
    let mut steps = Vec::new();
    let mut start = None;
    let mut bytes = 0;
    for file in files() {
        if bytes >= COMPACTED_PER_STEP {
            let end = Some(file.first_key.clone());
            steps.push(Step::Compact { family, start, end: end.clone(), space });
            (start, bytes) = (end, 0);
        }
        bytes += file.bytes;
    }
    steps.push(Step::Compact { family, start, end, space });
    steps
}

/// Returns the blob files to relocate, starting with those that need the least space.
fn fragmented(mut files: Vec<BlobFile>, effort: Effort) -> Vec<BlobFile> {
    let garbage = |file: &BlobFile| file.garbage_bytes;
    let total = files.iter().map(|file| file.bytes).sum();
    let all_garbage = files.iter().map(garbage).sum();
    files.retain(|file| effort.is_worth_rewriting(file.garbage_bytes, file.bytes));
    let freed: u64 = files.iter().map(garbage).sum();
    let is_due = match effort {
        Effort::Routine => freed >= MIN_ROUTINE_BYTES && effort.is_worth_rewriting(all_garbage, total),
        Effort::Thorough => freed >= MIN_GARBAGE_BYTES,
    };
    files.retain(|_| is_due);
    files.sort_unstable_by_key(BlobFile::live_bytes);
    files
}

/// Writes the live values of `file` again, so that all of it becomes garbage.
fn relocate(db: &Db, reclaimer: &Reclaimer, file: &BlobFile) -> Result<(), StorageError> {
    let mut keys = db.blob_keys(file)?.into_iter();
    while keys.len() > 0 {
        reclaimer.replace_values(|| db.rewrite(db.family(VALUES), &mut keys, BATCH_BYTES))?;
        if db.memtable_bytes(db.family(VALUES)) >= RELOCATED_PER_FLUSH {
            db.flush()?;
        }
    }
    Ok(())
}
