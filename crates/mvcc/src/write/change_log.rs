//! Assigns revisions to a session's changes, and records them in the change log, the history and the hash chain.

use bytes::Bytes;
use kvorum_core::error::StorageError;

use super::WriteSession;
use crate::large_values::LazyRecord;
use crate::schema::{self, ChangeKind, Head, LARGE_VALUE_BYTES, RecordCodec as _, StoredChange};
use crate::shared::Shared;
use crate::staging::Staging;
use crate::{Author, Event, MAX_EVENT_BYTES, Record, RevisionEvents, history};

/// The position of a session in the change log, and the state for appending to it.
pub(super) struct ChangeLog<'a> {
    pub(super) head: Head,
    /// The revision before the session's changes.
    pub(super) start_revision: i64,
    /// Memory of the records written and the keys deleted.
    pub(super) written_bytes: usize,
    /// Memory of the collected events.
    event_bytes: usize,
    /// Set while the changes of one command share a revision.
    shared_revision: Option<SharedRevision>,
    /// The encoded author of the next revisions.
    pub(super) author: Bytes,
    pub(super) staging: Staging<'a>,
    pub(super) scratch: Vec<u8>,
}

/// A group of changes that share one revision.
#[derive(Debug, Clone, Copy)]
struct SharedRevision {
    /// The number of changes so far.
    changes: u32,
}

/// A change that is being logged.
struct NewChange<'a> {
    revision: i64,
    sub: u32,
    kind: ChangeKind,
    key: &'a Bytes,
    /// The record that it replaces; `None` if the key was absent.
    previous: Option<&'a LazyRecord>,
    /// The record that it writes; `None` for a deletion.
    record: Option<&'a Record>,
}

impl NewChange<'_> {
    /// Returns whether it replaces a record that the same command wrote, and that was therefore never visible.
    fn replaces_own_record(&self) -> bool {
        self.previous.is_some_and(|previous| previous.header().mod_revision == self.revision)
    }
}

impl<'a> ChangeLog<'a> {
    pub(super) fn new(shared: &'a Shared) -> Self {
        let head = shared.head();
        Self {
            head,
            start_revision: head.revision,
            written_bytes: 0,
            event_bytes: 0,
            shared_revision: None,
            author: Bytes::new(),
            staging: Staging::new(shared),
            scratch: Vec::new(),
        }
    }

    /// Returns the main and sub revision of the next change.
    pub(super) fn next_position(&self) -> (i64, u32) {
        match self.shared_revision {
            Some(SharedRevision { changes }) if changes > 0 => (self.head.revision, changes),
            Some(_) | None => (self.head.revision + 1, 0),
        }
    }

    /// Encodes `change` into `scratch`, with the record that it replaces.
    fn encode_change(&mut self, change: &NewChange<'_>, hash: u64) {
        // A record of the same command is stored inline, because its value key is reused or deleted.
        let is_same_command = change.replaces_own_record();
        let replaced = change.previous.map(|previous| {
            move |out: &mut Vec<u8>| {
                if is_same_command {
                    previous.header().encode_inline(&[], out);
                } else {
                    previous.encode_to(out);
                }
            }
        });

        // Only the first change of a revision stores the author.
        let author = if change.sub == 0 { &*self.author } else { &[] };
        self.scratch.clear();
        StoredChange::encode(&mut self.scratch, change.kind, hash, author, change.key, replaced);
    }

    /// Moves the head past a change at `revision` whose hash is `hash`.
    fn advance_head(&mut self, revision: i64, hash: u64) {
        self.head = Head { revision, hash, ..self.head };
        if let Some(shared_revision) = &mut self.shared_revision {
            shared_revision.changes += 1;
        }
    }
}

impl WriteSession<'_> {
    /// Sets the author of the following revisions; `None` if it is unknown.
    pub fn set_author(&mut self, author: Option<Author<&str>>) {
        self.log.scratch.clear();
        schema::encode_author(&mut self.log.scratch, author);
        // Successive commands usually have the same one.
        if self.log.author != self.log.scratch {
            self.log.author = Bytes::copy_from_slice(&self.log.scratch);
        }
    }

    /// Runs `f` so that all its changes share one revision, as one command's do.
    pub fn at_one_revision<T>(
        &mut self,
        f: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let outermost = self.log.shared_revision.is_none();
        if outermost {
            self.log.shared_revision = Some(SharedRevision { changes: 0 });
        }
        let result = f(self);
        if outermost {
            self.log.shared_revision = None;
        }
        result
    }

    /// Adds one change to the change log, the history, the hash chain and the quotas.
    pub(super) fn log_change(
        &mut self,
        kind: ChangeKind,
        key: &Bytes,
        previous: Option<&LazyRecord>,
        record: Option<&Record>,
    ) -> Result<(), StorageError> {
        let (revision, sub) = self.log.next_position();
        let change = NewChange { revision, sub, kind, key, previous, record };
        self.record_event(&change)?;
        if let Some(reclaimer) = &self.shared.reclaimer {
            reclaimer.record_change();
        }

        // Each hash covers the previous one, so replicas with the same hash have applied the same changes.
        let hash = schema::next_hash(&mut self.log.scratch, self.log.head.hash, (revision, sub), key, record);
        self.store_value(&change);
        self.store_change(&change, hash)?;
        self.log.advance_head(revision, hash);

        let length_before = previous.map(|previous| previous.value().len());
        let length_after = record.map(|record| record.value.len());
        self.quotas.count(key, length_before, length_after);
        self.meta.live_values.count(length_before, length_after);
        Ok(())
    }

    /// Counts the memory of the new value, and stores it apart from its record if it is large.
    fn store_value(&mut self, change: &NewChange<'_>) {
        let &NewChange { revision, key, record, .. } = change;

        // No reader can need a value that the same command has replaced.
        if change.replaces_own_record() {
            self.batch.delete(self.families.values, &schema::value_key(revision, key));
        }

        let Some(record) = record else { return };
        self.log.written_bytes += record.value.len() + self.log.author.len();
        if record.value.len() >= LARGE_VALUE_BYTES {
            self.batch.put(self.families.values, &schema::value_key(revision, key), &record.value);
        }
    }

    /// Stores `change` in the change log and, if it is indexed, in the history index.
    fn store_change(&mut self, change: &NewChange<'_>, hash: u64) -> Result<(), StorageError> {
        let &NewChange { revision, sub, kind, key, previous, record } = change;
        self.log.encode_change(change, hash);

        // The deletion of a committed record may be staged, so that a large deletion need not fit in memory.
        let is_committed =
            previous.is_some_and(|previous| previous.header().mod_revision <= self.log.start_revision);
        let batch = if record.is_none() && is_committed {
            self.log.staging.batch(&mut self.batch)?
        } else {
            &mut self.batch
        };
        let scratch = &mut self.log.scratch;
        batch.put(self.families.changes, &schema::change_key(revision, sub), scratch);

        if previous.is_some_and(|previous| history::is_indexed(kind, sub, previous.header())) {
            scratch.clear();
            schema::history_key(scratch, key, revision);
            // If the command changed the key more than once, its first change holds the old record, so the
            // search must start at 0.
            let search_from = if change.replaces_own_record() { 0 } else { sub };
            batch.put(self.families.history, scratch, &search_from.to_le_bytes());
        }
        Ok(())
    }

    /// Records the event for a change, with its previous record. If a batch changes too much data, its
    /// events are dropped and watchers read them from the store.
    fn record_event(&mut self, change: &NewChange<'_>) -> Result<(), StorageError> {
        let &NewChange { revision, kind, key, previous, record, .. } = change;
        let Some(revisions) = &mut self.committed.revisions else { return Ok(()) };

        let value_bytes = previous.map_or(0, |it| it.value().len()) + record.map_or(0, |it| it.value.len());
        self.log.event_bytes += size_of::<Event>() + key.len() + value_bytes;
        if self.log.event_bytes > MAX_EVENT_BYTES {
            self.committed.revisions = None;
            return Ok(());
        }

        let previous = previous.map(|previous| self.overlay.lookahead.load(key, previous)).transpose()?;
        let event = Event {
            kind,
            key: Bytes::copy_from_slice(key),
            record: record.map(crate::large_values::deep_copy),
            previous: previous.as_ref().map(crate::large_values::deep_copy),
        };
        RevisionEvents::append(revisions, revision, event);
        Ok(())
    }
}
