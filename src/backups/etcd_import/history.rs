//! Loads etcd's changes into a store in two layers: a bulk-loaded base, and the history on top.
//!
//! Up to the oldest revision that must stay readable, only the last change of each key matters; these form
//! the base. Each later revision is applied as a node would apply it, and keeps its etcd revision number. A
//! revision with no changes left is skipped with a revision bump, which makes everything before it
//! unreadable.

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_mvcc::{BulkLoader, Record, Store, WriteSession};

/// Size of one write batch, in bytes.
const BATCH_BYTES: usize = 4 << 20;

/// Loads changes into a store, of which it must be the only writer.
pub(super) struct HistoryLoader<'a> {
    store: &'a Store,
    /// The oldest revision that must stay readable.
    oldest: i64,
    /// `None` once the base is complete.
    base: Option<BulkLoader<'a>>,
    /// `None` when there are no uncommitted writes.
    session: Option<WriteSession<'a>>,
    /// The revision whose changes are being buffered.
    revision: i64,
    changes: Vec<(Bytes, Option<Record>)>,
    /// Number of live keys.
    keys: u64,
}

impl<'a> HistoryLoader<'a> {
    /// Starts loading into a store that has never held keys.
    ///
    /// # Errors
    /// [`StorageError`] if the store is not empty or storage fails.
    pub(super) fn begin(store: &'a Store, oldest: i64) -> Result<Self, StorageError> {
        let mut base = store.bulk_load()?;
        base.keep_events_at(oldest);
        Ok(Self { store, oldest, base: Some(base), session: None, revision: 0, changes: Vec::new(), keys: 0 })
    }

    /// Adds the `sub`-th change of revision `main`: a record for `key`, or `None` for a delete. Changes must
    /// arrive in order.
    ///
    /// # Errors
    /// [`StorageError`] if storage fails.
    pub(super) fn add(
        &mut self,
        main: i64,
        sub: u32,
        key: Bytes,
        record: Option<Record>,
    ) -> Result<(), StorageError> {
        if main <= self.oldest
            && let Some(base) = &mut self.base
        {
            return base.load(main, sub, &key, record.as_ref());
        }
        if main != self.revision {
            self.apply_buffered()?;
            self.revision = main;
        }
        self.changes.push((key, record));
        Ok(())
    }

    /// Completes the state at `revision`, which must not precede the last change. Returns the number of keys.
    ///
    /// # Errors
    /// [`StorageError`] if storage fails.
    pub(super) fn finish(mut self, revision: i64) -> Result<u64, StorageError> {
        self.apply_buffered()?;
        self.advance_to(revision)?;
        self.commit()?;
        Ok(self.keys)
    }

    /// Applies the buffered changes at their revision.
    fn apply_buffered(&mut self) -> Result<(), StorageError> {
        if let Some(base) = self.base.take() {
            self.keys = base.finish(self.oldest)?;
        }
        if self.changes.is_empty() {
            return Ok(());
        }

        self.advance_to(self.revision - 1)?;
        let store = self.store;
        let changes = std::mem::take(&mut self.changes);
        let keys = &mut self.keys;
        let session = self.session.get_or_insert_with(|| store.begin());
        session.at_one_revision(|session| {
            for (key, record) in changes {
                match record {
                    Some(record) => *keys += u64::from(session.put(key, record.value, record.lease)?.created),
                    None => *keys -= u64::from(session.delete(key)?.is_some()),
                }
            }
            Ok(())
        })?;

        if session.size_in_bytes() >= BATCH_BYTES { self.commit() } else { Ok(()) }
    }

    /// Bumps the store's revision to `revision` if it is behind.
    fn advance_to(&mut self, revision: i64) -> Result<(), StorageError> {
        let reached = self.session.as_ref().map_or_else(|| self.store.revision(), WriteSession::revision);
        if reached >= revision {
            return Ok(());
        }
        self.commit()?;
        let mut session = self.store.begin();
        session.bump_revision(revision)?;
        session.commit().map(drop)
    }

    fn commit(&mut self) -> Result<(), StorageError> {
        if let Some(session) = self.session.take() {
            session.commit()?;
        }
        Ok(())
    }
}
