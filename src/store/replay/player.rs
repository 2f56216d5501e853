//! A store of its own on its way to a moment: a copy of the state is written, and the log behind it applied.
//!
//! All of this blocks, and so it is done piece by piece on threads that may.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use kvorum_archive::{Position, Segment};
use kvorum_backup_format::{Decoder, Fault, Header, Part, Unpacker};

use super::{Object, ReplayError};
use crate::auth::Rules;
use crate::codec::Reader;
use crate::error::StorageError;
use crate::mvcc::{EngineOptions, ReadError, Store};
use crate::store::applied_state::Applied;
use crate::store::apply::{stored_rules, with_rules};
use crate::store::entry_batch::{EntryBatch, commands_of};
use crate::store::log::codec::read_entry;

/// Most entries in one write batch.
const ENTRIES_PER_BATCH: usize = 1_024;

/// A copy of the state that is being written.
pub(super) struct Laying {
    cluster_id: String,
    begin: Position,
    decoder: Decoder,
    unpacker: Unpacker,
    header: Option<Header>,
}

impl Laying {
    /// Writes the copy that begins at `begin` into the empty folder `place`.
    pub(super) fn new(cluster_id: &str, begin: Position, place: &Path) -> Self {
        Self {
            cluster_id: cluster_id.to_owned(),
            begin,
            decoder: Decoder::default(),
            unpacker: Unpacker::new(place),
            header: None,
        }
    }

    /// Takes the next bytes of it.
    pub(super) fn take(mut self, mut piece: &[u8]) -> Result<Self, ReplayError> {
        while let Some(part) = self.decoder.next(&mut piece).map_err(|fault| self.spoiled(&fault))? {
            if let Part::Header(header) = part {
                self.header = Some(header);
            } else {
                self.unpacker.take(part)?;
            }
        }
        Ok(self)
    }

    /// Syncs it once all bytes have come. All of it is what was written then: the decoder has compared the
    /// files' checksums.
    pub(super) fn finish(self) -> Result<Header, ReplayError> {
        self.decoder.finish().map_err(|fault| self.spoiled(&fault))?;
        let header = self.header.clone().ok_or_else(|| self.spoiled(&Fault::NotBackup))?;
        self.unpacker.finish()?;
        Ok(header)
    }

    fn spoiled(&self, fault: &Fault) -> ReplayError {
        ReplayError::spoiled(&self.cluster_id, Object::Base(self.begin), fault)
    }
}

/// A store to which an archived log is applied.
pub(super) struct Player {
    cluster_id: String,
    /// The copy of the state that it was.
    begin: Position,
    store: Store,
    applied: Applied,
    rules: Arc<Rules>,
    /// The ends of the segments that were applied and may be followed, and the sums by which they are named
    /// then.
    ends: Vec<(Position, String)>,
}

/// A store that has got to its moment.
pub(super) struct Finished {
    pub(super) store: Store,
    pub(super) revision: i64,
    pub(super) state_hash: u64,
    pub(super) is_rewound: bool,
}

impl Player {
    /// Opens the copy of the state that begins at `begin`, and compares it with its name and its header.
    pub(super) fn open(
        place: &Path,
        options: &EngineOptions,
        cluster_id: &str,
        begin: Position,
        header: &Header,
    ) -> Result<Self, ReplayError> {
        let store = Store::open(place, options)?;
        let (applied, rules) = (Applied::of(&store)?, Arc::new(stored_rules(&store)?));
        let (cluster_id, ends) = (cluster_id.to_owned(), Vec::new());
        let player = Self { cluster_id, begin, store, applied, rules, ends };
        let (next, revision) = (next_index(&player.applied), player.store.revision());
        if (next, revision) != (begin.index, begin.revision) {
            let reason = format!("it is the one before log entry {next}, at revision {revision}");
            return Err(ReplayError::spoiled(&player.cluster_id, Object::Base(begin), reason));
        }
        player.check(Object::Base(begin), (header.revision, header.state_hash))?;
        Ok(player)
    }

    /// Compares revision and state hash with those that an object names.
    fn check(&self, object: Object, told: (i64, u64)) -> Result<(), ReplayError> {
        let (revision, hash) = with_rules(self.store.state_hash(), self.rules.hash());
        if (revision, hash) == told {
            return Ok(());
        }
        // No hash is named: every user may read why a test restore has failed.
        let (told, _) = told;
        let reason = format!(
            "it leads to revision {revision}, and not to the state hash of the cluster at revision {told}"
        );
        Err(ReplayError::spoiled(&self.cluster_id, object, reason))
    }

    /// Applies the entries of a segment with this `sum` that are new here, up to the one that reaches the
    /// revision `wanted`. Answers whether the state at its end was compared with that of the cluster.
    pub(super) fn play(
        mut self,
        segment: &Segment,
        sum: String,
        wanted: Option<i64>,
    ) -> Result<(Self, bool), ReplayError> {
        let (header, cluster_id) = (&segment.header, self.cluster_id.clone());
        let object = Object::Segment(header.begin);
        let spoiled = |reason: &dyn fmt::Display| ReplayError::spoiled(&cluster_id, object, reason);
        let mut before = self.ends.iter().filter(|(end, _)| *end == header.begin).peekable();
        if !header.previous.is_empty()
            && before.peek().is_some()
            && before.all(|(_, sum)| *sum != header.previous)
        {
            return Err(spoiled(&"it follows another segment than the one that is there"));
        }
        let store = self.store.clone();
        let mut entries = Reader::new(segment.entries.clone());
        let mut batch = EntryBatch::new(&store, self.applied.clone(), Arc::clone(&self.rules));
        let mut gathered = 0;
        let mut is_reached = false;
        while entries.remaining() > 0 && !is_reached {
            let entry = read_entry(&mut entries).map_err(|error| spoiled(&error))?;
            let (index, next) = (entry.log_id.index, next_index(&batch.applied));
            if index < next {
                continue;
            }
            if index > next && self.ends.is_empty() {
                // An earlier copy may lead there.
                let reason = format!("the log behind it lacks entry {next}");
                return Err(ReplayError::spoiled(&cluster_id, Object::Base(self.begin), reason));
            }
            if index > next {
                return Err(spoiled(&format!("it lacks the log entry {next}")));
            }
            let commands = commands_of(&entry)?;
            if batch.is_full_for(&commands) || gathered >= ENTRIES_PER_BATCH {
                self.write(batch)?;
                batch = EntryBatch::new(&store, self.applied.clone(), Arc::clone(&self.rules));
                gathered = 0;
            }
            batch.apply(&entry, &commands, false, drop)?;
            gathered += 1;
            is_reached = wanted.is_some_and(|wanted| batch.session.revision() >= wanted);
        }
        self.write(batch)?;
        let (next, end) = (next_index(&self.applied), header.end.index);
        if entries.remaining() == 0 && next < end {
            return Err(spoiled(&format!("it ends before the log entry {next}, and is to reach {end}")));
        }
        // Of two chains that overlap, a segment may hold nothing new.
        let is_compared = entries.remaining() == 0 && next == end;
        if is_compared {
            self.check(object, (header.end.revision, header.state_hash))?;
        }
        self.ends.retain(|(end, _)| *end > header.begin);
        self.ends.push((header.end, sum));
        Ok((self, is_compared))
    }

    fn write(&mut self, batch: EntryBatch<'_>) -> Result<(), StorageError> {
        let EntryBatch { mut session, access, applied, has_membership } = batch;
        applied.put(&mut session, has_membership);
        session.commit()?;
        (self.applied, self.rules) = (applied, access.rules);
        Ok(())
    }

    /// Takes back what came after the revision `wanted`, if anything did.
    pub(super) fn finish(
        self,
        wanted: Option<i64>,
        place: &Path,
        options: &EngineOptions,
    ) -> Result<Finished, ReplayError> {
        let mut store = self.store;
        let later = wanted.filter(|wanted| store.revision() > *wanted);
        if let Some(revision) = later {
            store.rewind(revision).map_err(|error| match error {
                // The log has all revisions that there were.
                ReadError::Compacted { requested, oldest } => {
                    ReplayError::Skipped { revision: requested, next: oldest }
                }
                ReadError::FutureRevision { .. } | ReadError::Stopped | ReadError::Storage(_) => {
                    error.into_trouble().into()
                }
            })?;
            // The records in its memory are of later revisions.
            store.close()?;
            store = Store::open(place, options)?;
        }
        let (revision, state_hash) = with_rules(store.state_hash(), self.rules.hash());
        Ok(Finished { store, revision, state_hash, is_rewound: later.is_some() })
    }
}

/// The index of the entry that comes next.
fn next_index(applied: &Applied) -> u64 {
    applied.log_id.map_or(0, |last| last.index + 1)
}
