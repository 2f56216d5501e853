//! Replay into a separate store: extracts a base backup, then applies the log that follows it.
//!
//! Everything here blocks, so it runs in steps on blocking threads.

use std::cmp::Ordering;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use kvorum_archive::{Position, Segment, SegmentHeader};
use kvorum_backup_format::{Decoder, Extractor, FormatError, Header, Part};
use kvorum_core::auth::AuthStore;
use kvorum_core::codec::Reader;
use kvorum_core::error::StorageError;
use kvorum_mvcc::{EngineOptions, ReadError, Store};

use super::{Object, ReplayError};
use crate::store::applied_state::Applied;
use crate::store::apply::{load_auth_store, with_auth_hash};
use crate::store::entry_batch::{EntryBatch, decode_commands};
use crate::store::log::codec::read_entry;

/// Maximum number of entries per write batch.
const ENTRIES_PER_BATCH: usize = 1_024;

/// Extracts a base backup to disk.
pub(super) struct BaseExtractor {
    cluster_id: String,
    begin: Position,
    decoder: Decoder,
    unpacker: Extractor,
    header: Option<Header>,
}

impl BaseExtractor {
    /// Prepares to extract the base backup at `begin` into the empty directory `dir`.
    pub(super) fn new(cluster_id: &str, begin: Position, dir: &Path) -> Self {
        Self {
            cluster_id: cluster_id.to_owned(),
            begin,
            decoder: Decoder::default(),
            unpacker: Extractor::new(dir),
            header: None,
        }
    }

    /// Writes the next chunk.
    pub(super) fn write_chunk(mut self, mut chunk: &[u8]) -> Result<Self, ReplayError> {
        while let Some(part) = self.decoder.next(&mut chunk).map_err(|fault| self.bad_object(&fault))? {
            if let Part::Header(header) = part {
                self.header = Some(header);
            } else {
                self.unpacker.write_part(part)?;
            }
        }
        Ok(self)
    }

    /// Fsyncs the files after the last chunk. The decoder has already verified their checksums.
    pub(super) fn finish(self) -> Result<Header, ReplayError> {
        self.decoder.finish().map_err(|fault| self.bad_object(&fault))?;
        let header = self.header.clone().ok_or_else(|| self.bad_object(&FormatError::NotBackup))?;
        self.unpacker.finish()?;
        Ok(header)
    }

    fn bad_object(&self, fault: &FormatError) -> ReplayError {
        ReplayError::bad_object(&self.cluster_id, Object::Base(self.begin), fault)
    }
}

/// Applies an archived log to a store.
pub(super) struct Player {
    cluster_id: String,
    /// The base backup that it started from.
    begin: Position,
    store: Store,
    applied: Applied,
    auth_store: Arc<AuthStore>,
    /// End position and checksum of each applied segment that a later one may follow.
    ends: Vec<(Position, String)>,
}

/// The state at which a replay ends: the first that has reached both numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stop {
    pub(super) revision: i64,
    /// See [`AuthStore::version`].
    pub(super) auth_version: u64,
}

impl Stop {
    /// Returns the state right after the write of `revision`.
    pub(super) fn at_revision(revision: i64) -> Self {
        Self { revision, auth_version: 0 }
    }

    fn is_reached_by(self, batch: &EntryBatch<'_>) -> bool {
        batch.session.revision() >= self.revision && batch.auth.auth_store.version() >= self.auth_version
    }
}

/// A store that has reached the recovery target.
pub(super) struct Finished {
    pub(super) store: Store,
    pub(super) revision: i64,
    pub(super) state_hash: u64,
    pub(super) is_rewound: bool,
}

impl Player {
    /// Opens the base backup at `begin`, and verifies it against its name and header.
    pub(super) fn open(
        dir: &Path,
        options: &EngineOptions,
        cluster_id: &str,
        begin: Position,
        header: &Header,
    ) -> Result<Self, ReplayError> {
        let store = Store::open(dir, options)?;
        let applied = Applied::load(&store)?;
        let auth_store = Arc::new(load_auth_store(&store)?);
        let cluster_id = cluster_id.to_owned();
        let ends = Vec::new();
        let player = Self { cluster_id, begin, store, applied, auth_store, ends };
        let next = next_index(&player.applied);
        let revision = player.store.revision();
        if (next, revision) != (begin.index, begin.revision) {
            let reason = format!("it actually precedes log entry {next}, at revision {revision}");
            return Err(ReplayError::bad_object(&player.cluster_id, Object::Base(begin), reason));
        }
        player.check(Object::Base(begin), (header.revision, header.state_hash))?;
        Ok(player)
    }

    /// Verifies the revision and state hash against those recorded in `object`.
    fn check(&self, object: Object, expected: (i64, u64)) -> Result<(), ReplayError> {
        let (revision, hash) = with_auth_hash(self.store.state_hash(), self.auth_store.hash());
        if (revision, hash) == expected {
            return Ok(());
        }
        // Omit the hashes, because every user may read why a test restore failed.
        let (expected, _) = expected;
        let reason = format!(
            "it produces revision {revision}, with a state hash that differs from the cluster's at revision {expected}"
        );
        Err(ReplayError::bad_object(&self.cluster_id, object, reason))
    }

    /// Applies a segment's new entries, up to the one that reaches `stop`. Also returns
    /// whether the state at the segment's end was verified against the cluster's.
    pub(super) fn play(
        mut self,
        segment: &Segment,
        checksum: String,
        stop: Option<Stop>,
    ) -> Result<(Self, bool), ReplayError> {
        let header = &segment.header;
        self.check_follows(header)?;

        // The missing entries may matter even if none of this segment is needed.
        let next = next_index(&self.applied);
        if header.begin.index > next {
            return Err(self.missing_entry(header, next));
        }

        let mut entries = Reader::new(segment.entries.clone());
        self.apply_entries(header, &mut entries, stop)?;

        let is_fully_read = entries.remaining() == 0;
        let next = next_index(&self.applied);
        let end = header.end.index;
        if is_fully_read && next < end {
            return Err(
                self.bad_segment(header, format!("it ends before log entry {next}, but should reach {end}"))
            );
        }
        // The header describes only the state at the segment's end. Where two chains overlap, the store may be beyond that.
        let is_at_end = is_fully_read && next == end;
        if is_at_end {
            self.check(Object::Segment(header.begin), (header.end.revision, header.state_hash))?;
        }

        // The ends up to this segment's beginning have been followed or passed.
        self.ends.retain(|(end, _)| *end > header.begin);
        self.ends.push((header.end, checksum));
        Ok((self, is_at_end))
    }

    /// Checks that a segment that names its predecessor follows one that was applied. There is nothing to compare if none
    /// ends where it begins, as after a base backup.
    fn check_follows(&self, header: &SegmentHeader) -> Result<(), ReplayError> {
        let predecessors = self.ends.iter().filter(|(end, _)| *end == header.begin);
        let checksums: Vec<_> = predecessors.map(|(_, checksum)| checksum).collect();
        let is_comparable = !header.previous.is_empty() && !checksums.is_empty();
        if is_comparable && !checksums.contains(&&header.previous) {
            return Err(self.bad_segment(header, "it does not follow the preceding segment in the archive"));
        }
        Ok(())
    }

    /// Applies the `entries` that the store does not have yet, up to the one that reaches `stop`.
    fn apply_entries(
        &mut self,
        header: &SegmentHeader,
        entries: &mut Reader,
        stop: Option<Stop>,
    ) -> Result<(), ReplayError> {
        // A batch borrows its store, while `write` changes the player.
        let store = self.store.clone();
        let mut batch = EntryBatch::new(&store, self.applied.clone(), Arc::clone(&self.auth_store));
        let mut batched = 0;
        // An entry may hold several commands, and so overshoot. `finish` rewinds those.
        while entries.remaining() > 0 && !stop.is_some_and(|stop| stop.is_reached_by(&batch)) {
            let entry = read_entry(entries).map_err(|error| self.bad_segment(header, error))?;
            let next = next_index(&batch.applied);
            match entry.log_id.index.cmp(&next) {
                // The base backup or an overlapping segment had it.
                Ordering::Less => continue,
                Ordering::Greater => return Err(self.missing_entry(header, next)),
                Ordering::Equal => {}
            }

            let commands = decode_commands(&entry)?;
            if batch.is_full_for(&commands) || batched >= ENTRIES_PER_BATCH {
                self.write(batch)?;
                batch = EntryBatch::new(&store, self.applied.clone(), Arc::clone(&self.auth_store));
                batched = 0;
            }
            batch.apply(&entry, &commands, None, drop)?;
            batched += 1;
        }
        Ok(self.write(batch)?)
    }

    /// Returns the error for a segment that skips the entry `index`.
    fn missing_entry(&self, header: &SegmentHeader, index: u64) -> ReplayError {
        let reached = self.ends.iter().map(|(end, _)| *end).max();
        let (object, reason) = match reached {
            Some(_) => (Object::Segment(header.begin), format!("the log up to it is missing entry {index}")),
            // Blame the base backup, because an earlier one may work.
            None => (Object::Base(self.begin), format!("the log after it is missing entry {index}")),
        };
        let intact_until = Some(reached.unwrap_or(self.begin));
        ReplayError::BadObject { cluster_id: self.cluster_id.clone(), object, reason, intact_until }
    }

    fn bad_segment(&self, header: &SegmentHeader, reason: impl fmt::Display) -> ReplayError {
        ReplayError::bad_object(&self.cluster_id, Object::Segment(header.begin), reason)
    }

    fn write(&mut self, batch: EntryBatch<'_>) -> Result<(), StorageError> {
        let EntryBatch { mut session, auth, applied, has_membership } = batch;
        applied.put(&mut session, has_membership);
        session.commit()?;
        (self.applied, self.auth_store) = (applied, auth.auth_store);
        Ok(())
    }

    /// Rewinds any revisions after `wanted`.
    pub(super) fn finish(
        self,
        wanted: Option<i64>,
        dir: &Path,
        options: &EngineOptions,
    ) -> Result<Finished, ReplayError> {
        let mut store = self.store;
        let later = wanted.filter(|wanted| store.revision() > *wanted);
        if let Some(revision) = later {
            store.rewind(revision).map_err(|error| match error {
                // The log contains every revision that existed, so this one was skipped.
                ReadError::Compacted { requested, oldest } => {
                    ReplayError::Skipped { revision: requested, next: oldest }
                }
                ReadError::FutureRevision { .. } | ReadError::Stopped | ReadError::Storage(_) => {
                    error.into_storage_error().into()
                }
            })?;
            // Reopen, because the record cache holds later revisions.
            store.close()?;
            store = Store::open(dir, options)?;
        }
        let (revision, state_hash) = with_auth_hash(store.state_hash(), self.auth_store.hash());
        Ok(Finished { store, revision, state_hash, is_rewound: later.is_some() })
    }
}

/// Returns the index of the next entry to apply.
fn next_index(applied: &Applied) -> u64 {
    applied.log_id.map_or(0, |last| last.index + 1)
}
