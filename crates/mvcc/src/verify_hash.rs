//! Verifies the hash chain, which shows that every change in a store is as it was originally written.
//!
//! Checksums only show that files are unchanged since they were written. The chain shows more: each hash is
//! recomputed from the previous one and from the record that the change wrote. Records older than all
//! retained changes are not covered by any remaining hash, so they are only read to check the file checksums.
//!
//! Looking up each change's record would be a random read. So, as for a [dump](crate::dump), all versions are scanned, sorted
//! by revision, and joined with the changes. That is also the order of the large values on disk. A sample is looked up as
//! well, to show that ordinary reads find the same records.
//!
//! Versions for which the disk has no space are left out of the sort, and looked up. A full disk thus slows a verification
//! down, but does not fail it.

use std::fs::File;
use std::io;

use kvorum_core::error::StorageError;

use crate::history::{LaterChange, record_at};
use crate::large_values::read_record;
use crate::schema::{self, CHANGES, RecordCodec as _, StoredValue, corrupt_change, corrupt_record};
use crate::view::View;
use crate::{Change, ChangeKind, Dump, DumpedVersion, ReadError, Record, ScanBudget, Sorter, Store};

/// Bytes sorted in memory. It is small in tests, so that their data spills.
const SORT_BUFFER_BYTES: usize = if cfg!(test) { 16 << 10 } else { 16 << 20 };
/// The sample has this many versions from the start, and then one in as many. A prime avoids the patterns of the data.
const SAMPLE_INTERVAL: u64 = 997;

/// Disk space for sorting.
pub struct SortSpace<'a> {
    /// An empty file, open for reading and writing.
    pub file: File,
    /// Returns whether the file may grow to this many bytes.
    pub has_room_for: &'a dyn Fn(u64) -> bool,
}

impl Store {
    /// Verifies all changes after the oldest readable revision, reads all readable records with their values, and
    /// returns the number of changes. There must be no concurrent writes or compactions.
    ///
    /// # Errors
    /// [`ReadError::Storage`] if a hash does not match, naming the revision, or if the storage fails.
    /// [`ReadError::Stopped`] if the budget stops it.
    pub fn verify_hash_chain_within(
        &self,
        space: SortSpace<'_>,
        budget: &ScanBudget<'_>,
    ) -> Result<u64, ReadError> {
        // Unlike an export, this includes the history before a revision gap.
        let dump = Dump { view: View::new(&self.shared)? };
        let mut sorter = sort_versions(&dump, space, budget)?;
        let mut next = sorter.merge().map_err(|error| sort_error(&error))?;
        let first_hash = self.hash_at(dump.view.head.oldest())?;
        verify_changes(&dump.view, first_hash, || next().map_err(|error| sort_error(&error)), budget)
    }

    /// Verifies the hash chain without limits.
    #[cfg(test)]
    pub(crate) fn verify_hash_chain(&self) -> Result<u64, ReadError> {
        let space = SortSpace { file: tempfile::tempfile().unwrap(), has_room_for: &|_| true };
        self.verify_hash_chain_within(space, &ScanBudget::unlimited())
    }
}

/// Scans all versions, checks the sample, and sorts those that are still needed, as far as there is `space`.
fn sort_versions(
    dump: &Dump<'_>,
    space: SortSpace<'_>,
    budget: &ScanBudget<'_>,
) -> Result<Sorter, ReadError> {
    let view = &dump.view;
    let mut sorter = Sorter::new(space.file, SORT_BUFFER_BYTES);
    let mut has_room = true;
    let mut scanned = 0;
    dump.versions(|version| {
        budget.count(version.key.len() + version.stored.len())?;
        scanned += 1;
        if scanned < SAMPLE_INTERVAL || scanned % SAMPLE_INTERVAL == 0 {
            compare_with_ordinary_read(view, &version, budget)?;
        }

        let has_change = version.revision > view.head.oldest();
        let (_, value) = Record::decode(&version.stored).map_err(corrupt_record)?;
        if !has_change && matches!(value, StoredValue::Inline(_)) {
            // The scan has read all of it.
            return Ok(());
        }

        // Without space, a version is read now, unless the verification of its change will look it up.
        if has_room && sorter.would_spill(&version) {
            has_room = (space.has_room_for)(sorter.next_file_bytes());
        }
        if has_room {
            sorter.push(version).map_err(|error| sort_error(&error))?;
        } else if !has_change {
            read_version(view, &version, budget)?;
        }
        Ok::<_, ReadError>(())
    })?;
    Ok(sorter)
}

/// Recomputes the chain from `hash`, which is that of the oldest revision. `next` yields the sorted versions.
fn verify_changes(
    view: &View<'_>,
    mut hash: u64,
    mut next: impl FnMut() -> Result<Option<DumpedVersion>, StorageError>,
    budget: &ScanBudget<'_>,
) -> Result<u64, ReadError> {
    let View { shared, db, head, .. } = view;

    // No retained hash covers the oldest versions, so they are only read.
    let mut reached = head.oldest();
    let mut ahead = next()?;
    while let Some(version) = ahead.take_if(|version| version.revision <= reached) {
        read_version(view, &version, budget)?;
        ahead = next()?;
    }

    // The versions of the revision `reached`, in key order.
    let mut written = Vec::new();
    let mut scratch = Vec::new();
    let mut verified = 0;
    // The sorted versions that no change has accounted for.
    let mut unexplained = 0_i64;
    let mut changes = db.cursor(shared.family(CHANGES), head.changes_after(reached));
    changes.first()?;
    while let Some((position, stored)) = changes.entry() {
        let Change { main, sub, kind, key, hash: expected, .. } =
            Change::decode(position, stored).map_err(corrupt_change)?;
        if main != reached {
            reached = main;
            written.clear();
            while let Some(version) = ahead.take_if(|version| version.revision <= main) {
                written.push(version);
                unexplained += 1;
                ahead = next()?;
            }
        }

        // Find the record that the change wrote. One that was left out of the sort is looked up.
        let sorted =
            written.binary_search_by(|version| version.key.cmp(&key)).ok().and_then(|at| written.get(at));
        let record = match (kind, sorted) {
            (ChangeKind::Delete, _) => None,
            (ChangeKind::Put, Some(version)) => {
                unexplained -= 1;
                Some(read_record(view, &key, &version.stored)?)
            }
            (ChangeKind::Put, None) => record_at(view, &key, main)?,
        };
        budget.count(record.as_ref().map_or(0, |record| record.value.len()))?;

        hash = schema::next_hash(&mut scratch, hash, (main, sub), &key, record.as_ref());
        if hash != expected {
            return Err(mismatch(main).into());
        }
        verified += 1;
        changes.step()?;
    }

    // The chain must end at the head, and account for every sorted version.
    if (reached, hash) != (head.revision, head.hash) || unexplained > 0 || ahead.is_some() {
        return Err(mismatch(head.revision).into());
    }
    Ok(verified)
}

/// Reads `version` with its value.
fn read_version(
    view: &View<'_>,
    version: &DumpedVersion,
    budget: &ScanBudget<'_>,
) -> Result<Record, ReadError> {
    let record = read_record(view, &version.key, &version.stored)?;
    budget.count(record.value.len())?;
    Ok(record)
}

/// Checks that a read of its key at its revision returns `version`.
fn compare_with_ordinary_read(
    view: &View<'_>,
    version: &DumpedVersion,
    budget: &ScanBudget<'_>,
) -> Result<(), ReadError> {
    let revision = version.revision.max(view.head.oldest());
    let expected = read_version(view, version, budget)?;
    let found = record_at(view, &version.key, revision)?;
    // History that is imported from etcd can put and then delete a key in one revision.
    let is_deleted = found.is_none()
        && LaterChange::last_deletion(view, &version.key, revision)?
            .is_some_and(|it| it.revision() == version.revision);
    if is_deleted || found == Some(expected) { Ok(()) } else { Err(mismatch(revision).into()) }
}

fn sort_error(error: &io::Error) -> StorageError {
    StorageError::Database { action: "sorting the records in a temporary file", reason: error.to_string() }
}

fn mismatch(revision: i64) -> StorageError {
    StorageError::Database {
        action: "verifying the hash chain",
        reason: format!("the state hash of revision {revision} does not match the stored data"),
    }
}
