//! The layers of a state that is made of an etcd's changes: its ground, and the history above it.
//!
//! Of changes up to the oldest revision that is to be read, only the last one of each key counts: they are
//! the ground. Each later revision is made as a node would make it, and gets the number that it has in the
//! etcd. A number for which nothing is left to be made is passed over by a leap, before which nothing can be
//! read.

use bytes::Bytes;

use crate::error::StorageError;
use crate::mvcc::{Foundation, Record, Store, WriteSession};

/// Bytes of changes that are written at once.
const BATCH_BYTES: usize = 4 << 20;

/// A state in the making. Nobody else writes to its store meanwhile.
pub(super) struct Layers<'a> {
    store: &'a Store,
    /// The oldest revision that is to be read.
    oldest: i64,
    /// `None` once it is finished.
    ground: Option<Foundation<'a>>,
    /// `None` while all that was made is written.
    session: Option<WriteSession<'a>>,
    /// The revision whose changes are being gathered.
    revision: i64,
    changes: Vec<(Bytes, Option<Record>)>,
    /// How many keys hold something.
    keys: u64,
}

impl<'a> Layers<'a> {
    /// Begins with a store that never had any keys.
    ///
    /// # Errors
    /// When it has, and when the storage fails.
    pub(super) fn begin(store: &'a Store, oldest: i64) -> Result<Self, StorageError> {
        let ground = Some(store.lay_foundation()?);
        Ok(Self { store, oldest, ground, session: None, revision: 0, changes: Vec::new(), keys: 0 })
    }

    /// Lays down what the `sub`-th change of revision `main` has left in `key`: a record, or nothing. Changes
    /// come in their order.
    ///
    /// # Errors
    /// When the storage fails.
    pub(super) fn lay(
        &mut self,
        main: i64,
        sub: u32,
        key: Bytes,
        record: Option<Record>,
    ) -> Result<(), StorageError> {
        if main <= self.oldest
            && let Some(ground) = &mut self.ground
        {
            return ground.lay(main, sub, &key, record.as_ref());
        }
        if main != self.revision {
            self.make()?;
            self.revision = main;
        }
        self.changes.push((key, record));
        Ok(())
    }

    /// Completes the state at `revision`, which is that of the last change or a later one; answers how many
    /// keys it has.
    ///
    /// # Errors
    /// When the storage fails.
    pub(super) fn finish(mut self, revision: i64) -> Result<u64, StorageError> {
        self.make()?;
        self.move_on(revision)?;
        self.write()?;
        Ok(self.keys)
    }

    /// Makes the changes that were gathered, at their revision.
    fn make(&mut self) -> Result<(), StorageError> {
        if let Some(ground) = self.ground.take() {
            self.keys = ground.finish(self.oldest)?;
        }
        if self.changes.is_empty() {
            return Ok(());
        }
        self.move_on(self.revision - 1)?;
        let (store, changes, keys) = (self.store, std::mem::take(&mut self.changes), &mut self.keys);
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
        if session.size_in_bytes() >= BATCH_BYTES { self.write() } else { Ok(()) }
    }

    /// Lets revisions go on at `revision`, if they have not come so far.
    fn move_on(&mut self, revision: i64) -> Result<(), StorageError> {
        let reached = self.session.as_ref().map_or_else(|| self.store.revision(), WriteSession::revision);
        if reached >= revision {
            return Ok(());
        }
        self.write()?;
        let mut session = self.store.begin();
        session.bump_revision(revision)?;
        session.commit().map(drop)
    }

    fn write(&mut self) -> Result<(), StorageError> {
        self.session.take().map_or(Ok(()), |session| session.commit().map(drop))
    }
}
