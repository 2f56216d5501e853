//! Verifies the hash chain, which shows that every change in a store is as it was originally written.
//!
//! Checksums only show that files are unchanged since they were written. The chain shows more: each hash is
//! recomputed from the previous one and from the record that an ordinary read at that revision returns. A
//! verified copy therefore returns the same results as its original at every revision. Records older than all
//! retained changes are not covered by any remaining hash, so they are only read to check the file checksums.

use bytes::Bytes;
use kvorum_core::error::StorageError;

use crate::history::ChangeRun;
use crate::schema::{self, CHANGES, StoredChange, corrupt_change};
use crate::{Change, RangeQuery, ReadError, ScanBudget, Store};

/// Number of changes buffered at a time. A change's resulting record is usually held by a later change in the
/// same buffer.
const CHANGE_BUFFER_LEN: usize = 1_000;
/// Bytes of keys and values read per page.
const PAGE_BYTES: usize = 4 << 20;

impl Store {
    /// Verifies all changes after the oldest readable revision, reads all current records, and returns the
    /// number of changes. There must be no concurrent writes or compactions.
    ///
    /// # Errors
    /// [`ReadError::Storage`] if a hash does not match, naming the revision, or if the storage fails.
    pub fn verify_hash_chain(&self) -> Result<u64, ReadError> {
        self.verify_hash_chain_within(&ScanBudget::unlimited())
    }

    /// Verifies the hash chain under a scan budget, so that the caller can stop it.
    ///
    /// # Errors
    /// As for [`Self::verify_hash_chain`], and [`ReadError::Stopped`] if the budget stops it.
    pub fn verify_hash_chain_within(&self, scan_budget: &ScanBudget<'_>) -> Result<u64, ReadError> {
        let shared = &*self.shared;
        let head = shared.head();
        let mut hash = self.hash_at(head.oldest())?;
        let mut cursor = shared.db.cursor(shared.family(CHANGES), head.changes_after(head.oldest()));
        cursor.first()?;
        let (mut verified, mut reached, mut scratch) = (0, head.oldest(), Vec::new());
        loop {
            let mut run = ChangeRun::default();
            while let Some((key, value)) = cursor.entry()
                && run.len() < CHANGE_BUFFER_LEN
            {
                let stored = StoredChange::decode(value).map_err(corrupt_change)?;
                let change = Change::from_stored(key, &stored).map_err(corrupt_change)?;
                run.push(change, &stored);
                cursor.step()?;
            }
            if run.len() == 0 {
                break;
            }
            for change_records in run.into_records() {
                let record = change_records.after(shared)?;
                scan_budget.count(record.as_ref().map_or(0, |record| record.value.len()))?;
                let Change { main, sub, key, hash: expected, .. } = &change_records.change;
                hash = schema::next_hash(&mut scratch, hash, (*main, *sub), key, record.as_ref());
                if hash != *expected {
                    return Err(hash_mismatch(*main).into());
                }
                reached = *main;
                verified += 1;
            }
        }
        if (reached, hash) != (head.revision, head.hash) {
            return Err(hash_mismatch(head.revision).into());
        }
        self.read_all(scan_budget)?;
        Ok(verified)
    }

    /// Reads every key and its value.
    fn read_all(&self, scan_budget: &ScanBudget<'_>) -> Result<(), ReadError> {
        let mut start = Bytes::new();
        loop {
            let query = RangeQuery { start, max_bytes: PAGE_BYTES, ..RangeQuery::ALL };
            let page = self.range(&query, scan_budget)?;
            let Some(last) = page.items.last().filter(|_| page.more) else { return Ok(()) };
            // The smallest key after the last one.
            start = [&last.key[..], b"\0"].concat().into();
        }
    }
}

fn hash_mismatch(revision: i64) -> StorageError {
    StorageError::Database {
        action: "verifying the hash chain",
        reason: format!("the state hash of revision {revision} does not match the stored data"),
    }
}
