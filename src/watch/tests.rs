//! Watch tests over an in-memory history. Most tests step the hub by hand, and none except the benchmarks
//! depends on timing.

mod behaviour;
mod concurrency;
mod etcd;
mod fair_sharing;
mod model;
mod resume_points;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use kvorum_core::keyspace::{KeyRange, KeySet, Record};
use kvorum_mvcc::{ChangeKind, Event, MAX_SKIPPED_CHANGES, OLDEST_REVISION, ReadError, RevisionEvents};
use parking_lot::Mutex;

use super::catch_up::CatchUpBatch;
use super::hub::Hub;
use super::{CancelReason, History, WatchEvent, WatchMessage, WatchOptions, WatchRequest, WatchSession};
use crate::store::RecentEvents;

/// An in-memory [`History`].
struct MemoryHistory {
    state: Mutex<MemoryState>,
    recent: RecentEvents,
    reads: AtomicUsize,
}

#[derive(Default)]
struct MemoryState {
    current: BTreeMap<Bytes, Record>,
    /// All revisions in order, starting with revision 2.
    revisions: Vec<RevisionEvents>,
    compacted: i64,
}

impl MemoryState {
    fn revision(&self) -> i64 {
        self.revisions.last().map_or(OLDEST_REVISION, |events| events.revision)
    }

    fn change(&mut self, changes: &[(&[u8], Option<&[u8]>)]) -> RevisionEvents {
        let revision = self.revision() + 1;
        let mut events = Vec::new();
        for (key, value) in changes {
            let key = Bytes::copy_from_slice(key);
            let previous = self.current.remove(&key);
            let record = value.map(|value| Record {
                value: Bytes::copy_from_slice(value),
                create_revision: previous.as_ref().map_or(revision, |record| record.create_revision),
                mod_revision: revision,
                version: previous.as_ref().map_or(1, |record| record.version + 1),
                lease: 0,
            });
            let kind = if record.is_some() { ChangeKind::Put } else { ChangeKind::Delete };
            self.current.extend(record.clone().map(|record| (key.clone(), record)));
            events.push(Event { kind, key, record, previous });
        }
        let events = RevisionEvents::new(revision, events);
        self.revisions.push(events.clone());
        events
    }
}

impl MemoryHistory {
    fn new(cache_bytes: usize) -> Self {
        Self {
            state: Mutex::default(),
            recent: RecentEvents::new(OLDEST_REVISION, cache_bytes),
            reads: AtomicUsize::new(0),
        }
    }
}

impl History for Arc<MemoryHistory> {
    fn revision(&self) -> i64 {
        self.state.lock().revision()
    }

    fn compacted(&self) -> i64 {
        self.state.lock().compacted
    }

    fn recent(&self) -> &RecentEvents {
        &self.recent
    }

    fn events(
        &self,
        from: i64,
        limit: usize,
        _: usize,
        keys: Option<&KeySet>,
    ) -> Result<Vec<RevisionEvents>, ReadError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let state = self.state.lock();
        let oldest = state.compacted.max(OLDEST_REVISION);
        if from < oldest {
            return Err(ReadError::Compacted { requested: from, oldest });
        }
        let mut found: Vec<RevisionEvents> = Vec::new();
        let (mut changes, mut skipped) = (0, 0);
        let first = state.revisions.partition_point(|events| events.revision < from);
        for events in &state.revisions[first..] {
            if changes >= limit || skipped >= MAX_SKIPPED_CHANGES {
                break;
            }
            let mut wanted = events.clone();
            wanted.events.retain(|event| keys.is_none_or(|keys| keys.contains(&event.key)));
            changes += wanted.events.len();
            skipped += events.events.len() - wanted.events.len();
            found.pop_if(|last| keys.is_some() && last.events.is_empty());
            found.push(wanted);
        }
        Ok(found)
    }
}

/// The result of reading a batch of history.
type Read = Result<Vec<Arc<RevisionEvents>>, ReadError>;

/// A hub without tasks, stepped by the test.
struct Fixture {
    memory: Arc<MemoryHistory>,
    hub: Arc<Hub>,
}

impl Fixture {
    fn new(options: WatchOptions) -> Self {
        Self::with_cache(options, usize::MAX)
    }

    fn with_cache(options: WatchOptions, cache_bytes: usize) -> Self {
        let memory = Arc::new(MemoryHistory::new(cache_bytes));
        let hub = Arc::new(Hub::new(Arc::new(Arc::clone(&memory)), options));
        Self { memory, hub }
    }

    fn session(&self) -> WatchSession {
        WatchSession::new(Arc::clone(&self.hub))
    }

    /// Commits one revision.
    fn write(&self, changes: &[(&[u8], Option<&[u8]>)]) -> i64 {
        let events = self.memory.state.lock().change(changes);
        let revision = events.revision;
        self.memory.recent.push(vec![events]);
        revision
    }

    fn put(&self, key: &str) -> i64 {
        self.write(&[(key.as_bytes(), Some(b"v"))])
    }

    /// Adds revisions as installing a peer's snapshot does, bypassing the event cache.
    fn install(&self, keys: &[&str]) -> i64 {
        let mut state = self.memory.state.lock();
        for key in keys {
            state.change(&[(key.as_bytes(), Some(b"installed"))]);
        }
        let revision = state.revision();
        drop(state);
        self.memory.recent.reset(revision);
        revision
    }

    fn compact(&self, revision: i64) {
        self.memory.state.lock().compacted = revision;
    }

    /// Bumps the revision by `by`, and returns the new one.
    fn bump(&self, by: i64) -> i64 {
        let mut state = self.memory.state.lock();
        let revision = state.revision() + by;
        let events = RevisionEvents::new(revision, Vec::new());
        state.revisions.push(events.clone());
        state.compacted = revision;
        drop(state);
        self.memory.recent.push(vec![events]);
        revision
    }

    /// Dispatches up to `revisions` revisions. Returns `false` if none were pending.
    fn dispatch(&self, revisions: usize) -> bool {
        let Some(from) = self.hub.next_to_dispatch() else { return false };
        match self
            .hub
            .read_cached(from, revisions)
            .map_or_else(|| self.hub.read_from_disk(from, revisions, None), Ok)
        {
            Ok(events) => {
                assert!(!events.is_empty());
                for events in &events {
                    self.hub.dispatch(events);
                }
            }
            Err(ReadError::Compacted { oldest, .. }) => self.hub.skip_compacted(oldest),
            Err(error) => panic!("{error}"),
        }
        true
    }

    /// Reads the history for a catch-up batch.
    fn read(&self, batch: &CatchUpBatch) -> Read {
        self.hub
            .read_cached(batch.from, 4)
            .map_or_else(|| self.hub.read_from_disk(batch.from, batch.changes, Some(&batch.keys())), Ok)
    }

    fn finish_batch(&self, batch: &CatchUpBatch, read: Read) {
        match read {
            Ok(events) => {
                assert!(!events.is_empty(), "history contains every committed revision");
                self.hub.finish_batch(batch, events);
            }
            Err(ReadError::Compacted { oldest, .. }) => self.hub.finish_compacted_batch(batch, oldest),
            Err(error) => panic!("{error}"),
        }
    }

    /// Runs one catch-up batch. Returns `false` if no session is waiting.
    fn catch_up(&self) -> bool {
        let Some(batch) = self.hub.begin_batch() else { return false };
        let read = self.read(&batch);
        self.finish_batch(&batch, read);
        true
    }

    /// Steps the hub until it is idle.
    fn settle(&self) {
        let steps = (0..1_000_000).take_while(|_| self.dispatch(3) || self.catch_up());
        assert!(steps.count() < 1_000_000, "the hub makes no progress");
    }

    fn unsynced(&self) -> usize {
        self.hub.registry.lock().unsynced.len()
    }
}

fn one(key: &str) -> WatchRequest {
    WatchRequest::new(KeyRange::One(Bytes::copy_from_slice(key.as_bytes())))
}

fn prefix(prefix: &str) -> WatchRequest {
    WatchRequest::new(KeyRange::prefix(Bytes::copy_from_slice(prefix.as_bytes())))
}

fn drain(session: &mut WatchSession) -> Vec<WatchMessage> {
    std::iter::from_fn(|| session.try_next()).collect()
}

/// Returns the revision and key of each event, for all watchers.
fn delivered(messages: &[WatchMessage]) -> Vec<(i64, String)> {
    let changes = |message: &WatchMessage| {
        if let WatchMessage::Events { events, .. } = message { events.clone() } else { Vec::new() }
    };
    let name = |event: WatchEvent| {
        (event.revision(), String::from_utf8(event.key().to_vec()).expect("test keys are UTF-8"))
    };
    messages.iter().flat_map(changes).map(name).collect()
}

/// Summarizes a message, without its events.
fn summary(message: &WatchMessage) -> String {
    match message {
        WatchMessage::LargeRevision { .. } => panic!("this history has no large revision"),
        WatchMessage::Created { id, revision } => format!("created {id} at {revision}"),
        WatchMessage::Events { id, events, more, .. } => {
            format!("{} events for {id}{}", events.len(), if *more { ", more" } else { "" })
        }
        WatchMessage::Progress { id, revision } => format!("progress of {id}: {revision}"),
        WatchMessage::Canceled { id, reason: CancelReason::ByClient, .. } => format!("canceled {id}"),
        WatchMessage::Canceled { id, reason: CancelReason::Forbidden(error), .. } => {
            format!("canceled {id}, {error}")
        }
        WatchMessage::Canceled { id, reason: CancelReason::Compacted { compacted }, .. } => {
            format!("canceled {id}, compacted {compacted}")
        }
        WatchMessage::Closed => "closed".to_owned(),
    }
}

fn summaries(messages: &[WatchMessage]) -> Vec<String> {
    messages.iter().map(summary).collect()
}
