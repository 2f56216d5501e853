//! Writes the changes of a large deletion ahead of its batch, so that they need not be in memory at once.
//!
//! The changes of a million keys hold up to a gigabyte of replaced records. A staged change has a revision above the
//! head's, so it is not part of the state until the batch that advances the head is committed (I4). Readers of the
//! change log stop at the head. A historical read may start from a staged deletion, as it may from any later change,
//! so only deletions of committed records are staged: the chain from those is complete.
//!
//! A crash or a checkpoint can preserve staged changes without their batch. A marker records that there may be some,
//! and opening the store discards them.

use std::sync::atomic::Ordering;

use kvorum_core::error::StorageError;

use crate::Change;
use crate::engine::{Batch, Db, Scan};
use crate::schema::{self, CHANGES, HISTORY, META, STAGED_KEY, corrupt_change};
use crate::shared::Shared;

/// Size of the session's batch from which deletions are staged, and of each batch of staged changes. It is tiny in
/// tests, so that most of their deletions are staged.
const BATCH_BYTES: usize = if cfg!(any(test, feature = "simulation")) { 64 } else { 1 << 20 };

/// The staged changes of a write session. Dropping it discards them, unless the session has committed.
pub(super) struct Staging<'a> {
    shared: &'a Shared,
    /// The changes that have not been written yet.
    pending: Option<Batch>,
    /// Whether any have been written.
    is_written: bool,
}

impl<'a> Staging<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        Self { shared, pending: None, is_written: false }
    }

    /// Returns the batch for the change that deletes a committed record: `own`, the session's, while that is small.
    pub(super) fn batch<'b>(&'b mut self, own: &'b mut Batch) -> Result<&'b mut Batch, StorageError> {
        if self.pending.is_none() && own.size_in_bytes() < BATCH_BYTES {
            return Ok(own);
        }
        if self.pending.as_ref().is_some_and(|pending| pending.size_in_bytes() >= BATCH_BYTES) {
            self.write()?;
        }
        Ok(self.pending.get_or_insert_with(|| Batch::with_capacity(2 * BATCH_BYTES)))
    }

    fn write(&mut self) -> Result<(), StorageError> {
        let Some(mut batch) = self.pending.take() else { return Ok(()) };
        if !std::mem::replace(&mut self.is_written, true) {
            batch.put(self.shared.family(META), STAGED_KEY, &[]);
        }
        self.shared.deletion_progress.fetch_add(1, Ordering::Relaxed);
        self.shared.db.write(batch)
    }

    /// Writes the remaining changes, and makes `own`, the session's batch, remove the marker.
    pub(super) fn finish(&mut self, own: &mut Batch) -> Result<(), StorageError> {
        self.write()?;
        // If the batch then fails, the database is poisoned, and discards them when it is opened again.
        if std::mem::take(&mut self.is_written) {
            own.delete(self.shared.family(META), STAGED_KEY);
        }
        Ok(())
    }
}

impl Drop for Staging<'_> {
    fn drop(&mut self) {
        if self.is_written
            && let Err(error) = discard(&self.shared.db, self.shared.head().revision)
        {
            tracing::error!(
                code = "cleanup_failed",
                %error,
                "failed to discard the changes of an unfinished deletion; will retry at the next start"
            );
        }
    }
}

/// Deletes the changes after `revision`, the head's, if any may have been staged.
pub(super) fn discard(db: &Db, revision: i64) -> Result<(), StorageError> {
    if db.get(db.family(META), STAGED_KEY)?.is_none() {
        return Ok(());
    }

    let changes = db.family(CHANGES);
    let history = db.family(HISTORY);
    let mut staged = db.cursor(changes, Scan { bypass_cache: true, ..Scan::default() });
    staged.seek(&schema::change_key(revision + 1, 0))?;
    let mut batch = Batch::new();
    let mut index_key = Vec::new();
    while let Some((position, stored)) = staged.entry() {
        let change = Change::decode(position, stored).map_err(corrupt_change)?;
        index_key.clear();
        schema::history_key(&mut index_key, &change.key, change.main);
        batch.delete(history, &index_key);
        batch.delete(changes, position);
        if batch.size_in_bytes() >= BATCH_BYTES {
            db.write(std::mem::take(&mut batch))?;
        }
        staged.step()?;
    }

    // Remove the marker last, so that an interrupted discard is repeated.
    batch.delete(db.family(META), STAGED_KEY);
    db.write(batch)
}
