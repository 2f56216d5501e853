//! Proves the hash chain: that each change of a store is the one that it was when it was made.
//!
//! Checksums tell that files are as they were written. The chain tells more: every hash is computed
//! anew from the one before and from the record that a read of that revision finds, by the way that
//! reads go. So a store that proves itself answers for each revision what the one did that it is a
//! copy of. Records that are older than all changes are in no hash that is left; they are read, for the
//! checksums that the files have.

use bytes::Bytes;
use kvorum_core::error::StorageError;

use crate::engine::Scan;
use crate::history::Stretch;
use crate::schema::{self, CHANGES, StoredChange};
use crate::view::corrupt_change;
use crate::{Change, Meter, RangeQuery, ReadError, Store};

/// Changes that are held: what one of them left in its key, a later one mostly holds.
const CHANGES_AT_ONCE: usize = 1_000;
/// Bytes of keys and values that are read at a time.
const BYTES_AT_ONCE: usize = 4 << 20;

impl Store {
    /// Proves all changes after the oldest revision that can be read, and answers how many there are.
    /// Reads everything else. Nobody writes or compacts meanwhile.
    ///
    /// # Errors
    /// When one does not fit, which it names, and when the storage fails.
    pub fn prove(&self) -> Result<u64, ReadError> {
        self.prove_within(&Meter::unlimited())
    }

    /// The same for somebody who may end it.
    ///
    /// # Errors
    /// As [`Self::prove`], and when the `meter` ends it.
    pub fn prove_within(&self, meter: &Meter<'_>) -> Result<u64, ReadError> {
        let shared = &*self.shared;
        let head = shared.head();
        let mut hash = self.hash_at(head.oldest())?;
        let start = Some(schema::change_key(head.oldest() + 1, 0).to_vec());
        let later = Scan { start, end: None, bypass_cache: true };
        let mut cursor = shared.db.cursor(shared.family(CHANGES), later);
        cursor.first()?;
        let (mut proven, mut reached, mut scratch) = (0, head.oldest(), Vec::new());
        loop {
            let mut stretch = Stretch::default();
            while let Some((key, value)) = cursor.entry()
                && stretch.len() < CHANGES_AT_ONCE
            {
                let stored = StoredChange::decode(value).map_err(corrupt_change)?;
                let change = Change::of(key, &stored).map_err(corrupt_change)?;
                stretch.push(change, &stored);
                cursor.step()?;
            }
            if stretch.len() == 0 {
                break;
            }
            for written in stretch.into_written() {
                let record = written.after(shared)?;
                meter.count(record.as_ref().map_or(0, |record| record.value.len()))?;
                let Change { main, sub, key, hash: expected, .. } = &written.change;
                hash = schema::next_hash(&mut scratch, hash, (*main, *sub), key, record.as_ref());
                if hash != *expected {
                    return Err(broken(*main).into());
                }
                reached = *main;
                proven += 1;
            }
        }
        if (reached, hash) != (head.revision, head.hash) {
            return Err(broken(head.revision).into());
        }
        self.read_all(meter)?;
        Ok(proven)
    }

    /// Reads every key with its value.
    fn read_all(&self, meter: &Meter<'_>) -> Result<(), ReadError> {
        let mut start = Bytes::new();
        loop {
            let query = RangeQuery { start, max_bytes: BYTES_AT_ONCE, ..RangeQuery::ALL };
            let page = self.range(&query, meter)?;
            let Some(last) = page.items.last().filter(|_| page.more) else { return Ok(()) };
            // The first key that can follow.
            start = [&last.key[..], b"\0"].concat().into();
        }
    }
}

fn broken(revision: i64) -> StorageError {
    StorageError::Database {
        action: "proving the history",
        reason: format!("the state hash of revision {revision} does not follow from what is stored"),
    }
}
