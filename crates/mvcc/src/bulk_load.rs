//! The ground of a new store: records as another store had them, without the changes that led there.
//!
//! The changes of the other store are laid down one by one, in their order, and of each key only the
//! record stays that the last one has left. The ground is finished at a revision, which is the oldest
//! that can be read, as if all before it had been compacted. From there on the store is like any other.
//!
//! Until it is finished nothing is promised: who stops half way throws the folder away.

use std::collections::HashMap;

use kvorum_core::error::StorageError;

use crate::engine::{Batch, Family, Scan};
use crate::lease::store_attachment;
use crate::schema::{
    self, APART_BYTES, CHANGES, CURRENT, ChangeKind, HEAD_CELL, Head, LEASE_KEYS, META, OLDEST_REVISION,
    RecordCodec as _, StoredChange, StoredValue, VALUES,
};
use crate::store::{Shared, Turn};
use crate::view::corrupt_record;
use crate::{Record, Store};

/// Bytes that are gathered before they are written.
const BATCH_BYTES: usize = 4 << 20;

/// A new store whose ground is being laid. Nobody else writes meanwhile.
pub struct Foundation<'a> {
    shared: &'a Shared,
    current: Family<'a>,
    values: Family<'a>,
    lease_keys: Family<'a>,
    batch: Batch,
    /// The keys in the batch, each with its record; `None` if it has none any more.
    gathered: HashMap<Box<[u8]>, Option<Laid>>,
    /// The state hash after the last change.
    hash: u64,
    /// Keys that hold something.
    keys: u64,
    scratch: Vec<u8>,
    _turn: Turn<'a>,
}

/// The parts of a record that are needed to take it away again.
#[derive(Debug, Clone, Copy)]
struct Laid {
    mod_revision: i64,
    lease: i64,
    /// Whether its value lies apart.
    is_apart: bool,
}

impl Store {
    /// Begins to lay the ground of this store, which has no keys yet and never had any.
    ///
    /// # Errors
    /// When it has, and when the storage fails.
    pub fn lay_foundation(&self) -> Result<Foundation<'_>, StorageError> {
        let shared = &*self.shared;
        let turn = shared.take_turn();
        let current = shared.family(CURRENT);
        let mut keys = shared.db.cursor(current, Scan::default());
        keys.first()?;
        if shared.head() != Head::EMPTY || keys.key().is_some() {
            return Err(StorageError::Database {
                action: "laying down a state",
                reason: "the folder holds one already; choose an empty folder".to_owned(),
            });
        }
        Ok(Foundation {
            shared,
            current,
            values: shared.family(VALUES),
            lease_keys: shared.family(LEASE_KEYS),
            batch: Batch::new(),
            gathered: HashMap::new(),
            hash: Head::EMPTY.hash,
            keys: 0,
            scratch: Vec::new(),
            _turn: turn,
        })
    }
}

impl Foundation<'_> {
    /// Lays down what the `sub`-th change of revision `main`, from zero, has left in `key`: a record,
    /// or nothing. Changes come in their order; the first revision is 2, and a record has that of its change
    /// for its mod revision.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn lay(
        &mut self,
        main: i64,
        sub: u32,
        key: &[u8],
        record: Option<&Record>,
    ) -> Result<(), StorageError> {
        self.hash = schema::next_hash(&mut self.scratch, self.hash, (main, sub), key, record);
        let before = self.held(key)?;
        if before.is_none() && record.is_none() {
            return Ok(());
        }
        // First of all: a change of the same revision may have left a value in the same place.
        if let Some(before) = before.filter(|before| before.is_apart) {
            self.batch.delete(self.values, &schema::value_key(before.mod_revision, key));
        }
        match record {
            Some(record) => {
                if record.value.len() >= APART_BYTES {
                    self.batch.put(self.values, &schema::value_key(record.mod_revision, key), &record.value);
                }
                self.scratch.clear();
                record.encode_to(record.value.len(), &mut self.scratch);
                self.batch.put(self.current, key, &self.scratch);
            }
            None => self.batch.delete(self.current, key),
        }
        let lease_before = before.map_or(0, |before| before.lease);
        let lease = record.map_or(0, |record| record.lease);
        store_attachment(&mut self.batch, self.lease_keys, key, lease_before, lease);
        self.keys = self.keys + u64::from(record.is_some()) - u64::from(before.is_some());
        let laid = record.map(|record| Laid {
            mod_revision: record.mod_revision,
            lease: record.lease,
            is_apart: record.value.len() >= APART_BYTES,
        });
        self.gathered.insert(key.into(), laid);
        if self.batch.size_in_bytes() >= BATCH_BYTES {
            self.shared.db.write(std::mem::take(&mut self.batch))?;
            self.gathered.clear();
        }
        Ok(())
    }

    /// The record that `key` has so far.
    fn held(&self, key: &[u8]) -> Result<Option<Laid>, StorageError> {
        if let Some(laid) = self.gathered.get(key) {
            return Ok(*laid);
        }
        let Some(stored) = self.shared.db.get(self.current, key)? else { return Ok(None) };
        let (record, value) = Record::decode(&stored).map_err(corrupt_record)?;
        let is_apart = matches!(value, StoredValue::Apart(_));
        Ok(Some(Laid { mod_revision: record.mod_revision, lease: record.lease, is_apart }))
    }

    /// Lets the store begin at `revision`, which is that of the last change or a later one; answers how
    /// many keys it has. At revision 1, where there was no change yet, it stays a new store.
    ///
    /// As after a [leap](crate::WriteSession::bump_revision), a change that nobody is told of stands
    /// at the oldest revision, and is in the hash chain.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn finish(mut self, revision: i64) -> Result<u64, StorageError> {
        if revision <= OLDEST_REVISION {
            return Ok(0);
        }
        let hash = schema::next_hash(&mut self.scratch, self.hash, (revision, 0), &[], None);
        let head = Head { revision, hash, compacted: revision };
        self.scratch.clear();
        StoredChange::encode(&mut self.scratch, ChangeKind::Delete, hash, &[], None::<fn(&mut Vec<u8>)>);
        self.batch.put(self.shared.family(CHANGES), &schema::change_key(revision, 0), &self.scratch);
        self.batch.put(self.shared.family(META), HEAD_CELL, &head.encode());
        self.shared.commit(self.batch, head, None, None)?;
        Ok(self.keys)
    }
}
