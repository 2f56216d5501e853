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
        self.record_event(revision, kind, key, previous, record)?;
        if let Some(reclaimer) = &self.shared.reclaimer {
            reclaimer.record_change();
        }
        // A record written by the same command was never visible. The change stores it inline, because its
        // value key is about to be reused or deleted.
        let is_same_command = previous.is_some_and(|previous| previous.header().mod_revision == revision);
        if is_same_command {
            self.batch.delete(self.families.values, &schema::value_key(revision, key));
        }
        let scratch = &mut self.log.scratch;
        let hash = schema::next_hash(scratch, self.log.head.hash, (revision, sub), key, record);
        if let Some(record) = record {
            self.log.written_bytes += record.value.len() + self.log.author.len();
            if record.value.len() >= LARGE_VALUE_BYTES {
                self.batch.put(self.families.values, &schema::value_key(revision, key), &record.value);
            }
        }
        scratch.clear();
        let replaced = previous.map(|previous| {
            move |out: &mut Vec<u8>| {
                if is_same_command {
                    previous.header().encode_inline(&[], out);
                } else {
                    previous.encode_to(out);
                }
            }
        });
        let author = if sub == 0 { &*self.log.author } else { &[] };
        StoredChange::encode(scratch, kind, hash, author, key, replaced);
        let is_committed =
            previous.is_some_and(|previous| previous.header().mod_revision <= self.log.start_revision);
        let batch = if record.is_none() && is_committed {
            self.log.staging.batch(&mut self.batch)?
        } else {
            &mut self.batch
        };
        batch.put(self.families.changes, &schema::change_key(revision, sub), scratch);
        if previous.is_some_and(|previous| history::is_indexed(kind, sub, previous.header())) {
            scratch.clear();
            schema::history_key(scratch, key, revision);
            // If the command changed the key more than once, its first change holds the old record, so the
            // search must start at 0.
            let search_from = if is_same_command { 0 } else { sub };
            batch.put(self.families.history, scratch, &search_from.to_le_bytes());
        }
        self.log.head = Head { revision, hash, ..self.log.head };
        if let Some(shared_revision) = &mut self.log.shared_revision {
            shared_revision.changes += 1;
        }
        let length_before = previous.map(|previous| previous.value().len());
        self.quotas.count(key, length_before, record.map(|record| record.value.len()));
        Ok(())
    }

    /// Records the event for a change, with its previous record. If a batch changes too much data, its
    /// events are dropped and watchers read them from the store.
    fn record_event(
        &mut self,
        revision: i64,
        kind: ChangeKind,
        key: &Bytes,
        previous: Option<&LazyRecord>,
        record: Option<&Record>,
    ) -> Result<(), StorageError> {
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
