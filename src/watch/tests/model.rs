//! Model test: runs random writes, compactions, snapshots, watchers and slow readers, and checks that each
//! watcher receives exactly the changes to its range, once, in order, and with each revision kept together.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::watch::{ALL_WATCHERS, CreateWatchError};

const SESSIONS: usize = 3;
const KEYS: [&str; 6] = ["a", "a1", "a2", "b", "b1", "c"];

#[derive(Debug, Clone)]
enum Step {
    /// One revision that puts or deletes these keys.
    Write(BTreeMap<usize, bool>),
    /// Compacts at this many revisions before the latest.
    Compact(i64),
    /// Bumps the revision by this much.
    Bump(i64),
    /// Installs a snapshot with these revisions, then optionally compacts as `Compact` does.
    Install(Vec<usize>, Option<i64>),
    /// A session creates a watcher, whose start revision is relative to the next revision.
    Create(usize, WatchRequest),
    Cancel(usize, i64),
    RequestProgress(usize),
    /// One progress interval elapses.
    Wait,
    /// A session reads this many messages.
    Read(usize, usize),
    Dispatch(usize),
    BeginBatch,
    FinishBatch,
    /// The client reconnects without watchers.
    Reconnect(usize),
}

fn keys() -> impl Strategy<Value = KeyRange> {
    let key = || proptest::sample::select(KEYS.as_slice()).prop_map(|key| Bytes::from_static(key.as_bytes()));
    prop_oneof![
        3 => key().prop_map(KeyRange::One),
        2 => key().prop_map(KeyRange::prefix),
        1 => key().prop_map(KeyRange::From),
        1 => (key(), key()).prop_map(|(start, end)| KeyRange::Between { start, end }),
        1 => Just(KeyRange::all()),
    ]
}

fn create() -> impl Strategy<Value = Step> {
    let from = prop_oneof![2 => Just(None), 4 => (-12_i64..1).prop_map(Some), 1 => (0_i64..5).prop_map(Some)];
    let flags = [any::<bool>(), any::<bool>(), any::<bool>()];
    let filters = (prop::bool::weighted(0.2), prop::bool::weighted(0.2));
    let id = prop::option::weighted(0.2, 0_i64..6);
    (0..SESSIONS, keys(), from, filters, flags, id).prop_map(
        |(session, keys, from, (no_put, no_delete), [with_previous, fragment, progress], id)| {
            let request =
                WatchRequest { keys, from, with_previous, no_put, no_delete, progress, fragment, id };
            Step::Create(session, request)
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    let write = proptest::collection::btree_map(0..KEYS.len(), prop::bool::weighted(0.7), 1..5);
    let installed = proptest::collection::vec(0..KEYS.len(), 0..4);
    prop_oneof![
        10 => write.prop_map(Step::Write),
        1 => (0_i64..6).prop_map(Step::Compact),
        1 => (1_i64..9).prop_map(Step::Bump),
        1 => (installed, prop::option::weighted(0.3, 0_i64..6)).prop_map(|(keys, compact)| Step::Install(keys, compact)),
        4 => create(),
        1 => (0..SESSIONS, 0_i64..6).prop_map(|(session, id)| Step::Cancel(session, id)),
        1 => (0..SESSIONS).prop_map(Step::RequestProgress),
        1 => Just(Step::Wait),
        4 => (0..SESSIONS, 1_usize..6).prop_map(|(session, count)| Step::Read(session, count)),
        5 => (1_usize..5).prop_map(Step::Dispatch),
        4 => Just(Step::BeginBatch),
        4 => Just(Step::FinishBatch),
        1 => (0..SESSIONS).prop_map(Step::Reconnect),
    ]
}

/// The model of one watcher: what it should receive, and what it has received.
struct Expected {
    request: WatchRequest,
    start: i64,
    /// The compact revision at its creation.
    compacted: i64,
    is_created: bool,
    received: Vec<(i64, Event)>,
    /// Whether the last message's revision continues in the next.
    is_mid_revision: bool,
    is_canceled: bool,
}

impl Expected {
    fn wants(&self, revision: i64, event: &Event) -> bool {
        let is_filtered = match event.kind {
            ChangeKind::Put => self.request.no_put,
            ChangeKind::Delete => self.request.no_delete,
        };
        revision >= self.start && !is_filtered && self.request.keys.contains(&event.key)
    }

    /// Returns all events that it should receive up to `revision`.
    fn up_to(&self, state: &MemoryState, revision: i64) -> Vec<(i64, Event)> {
        let all = state.revisions.iter().filter(|events| events.revision <= revision);
        let all = all.flat_map(|events| events.events.iter().map(|event| (events.revision, event.clone())));
        let wanted = all.filter(|(revision, event)| self.wants(*revision, event));
        let as_delivered = |(revision, mut event): (i64, Event)| {
            event.previous =
                event.previous.filter(|_| self.request.with_previous && revision > self.compacted);
            (revision, event)
        };
        wanted.map(as_delivered).collect()
    }
}

struct Client {
    session: WatchSession,
    watchers: Vec<(i64, Expected)>,
    /// The store's revision at each pending progress request.
    pending_progress: Vec<i64>,
    progress_requests: usize,
    progress_responses: usize,
    /// IDs of watchers that were canceled by compaction, and that the client has not canceled yet.
    compacted: BTreeSet<i64>,
}

impl Client {
    fn new(fixture: &Fixture) -> Self {
        Self {
            session: fixture.session(),
            watchers: Vec::new(),
            pending_progress: Vec::new(),
            progress_requests: 0,
            progress_responses: 0,
            compacted: BTreeSet::new(),
        }
    }

    /// Returns the oldest active watcher with this ID.
    fn watcher(&mut self, wanted: i64) -> &mut Expected {
        let found = self.watchers.iter_mut().find(|(id, watcher)| *id == wanted && !watcher.is_canceled);
        &mut found.expect("messages are only sent for active watchers").1
    }

    /// Reads one message and checks it against the history. Returns `false` if none is queued.
    fn read(&mut self, state: &MemoryState) -> bool {
        let Some(message) = self.session.try_next() else { return false };
        match message {
            WatchMessage::LargeRevision { .. } => panic!("this history has no large revision"),
            WatchMessage::Created { id, revision } => {
                let watcher = self.watcher(id);
                assert!(!watcher.is_created);
                assert!(watcher.request.from.is_some() || revision + 1 == watcher.start);
                watcher.is_created = true;
            }
            WatchMessage::Events { id, revision, events, more } => {
                let watcher = self.watcher(id);
                assert!(watcher.is_created && !events.is_empty());
                assert!(!more || watcher.request.fragment);
                for event in &events {
                    let received = Event {
                        kind: event.kind(),
                        key: event.key().clone(),
                        record: event.record().cloned(),
                        previous: event.previous().cloned(),
                    };
                    watcher.received.push((event.revision(), received));
                }
                let last = watcher.received.last().expect("there is at least one event").0;
                assert_eq!(revision, last);
                watcher.is_mid_revision = more;
                let expected = watcher.up_to(state, last);
                if more {
                    assert!(watcher.received.len() < expected.len(), "more fragments must follow");
                    assert_eq!(watcher.received, expected[..watcher.received.len()]);
                } else {
                    assert_eq!(watcher.received, expected);
                }
            }
            WatchMessage::Progress { id: ALL_WATCHERS, revision } => {
                self.progress_responses += 1;
                assert!(self.progress_responses <= self.progress_requests, "unrequested progress response");
                self.pending_progress.retain(|requested| *requested > revision);
                for (_, watcher) in
                    self.watchers.iter().filter(|(_, watcher)| watcher.is_created && !watcher.is_canceled)
                {
                    assert!(!watcher.is_mid_revision);
                    assert!(revision >= watcher.request.from.unwrap_or(watcher.start - 1));
                    assert_eq!(watcher.received, watcher.up_to(state, revision));
                }
            }
            WatchMessage::Progress { id, revision } => {
                let watcher = self.watcher(id);
                assert!(watcher.is_created && watcher.request.progress && !watcher.is_mid_revision);
                assert!(revision + 1 >= watcher.start);
                assert_eq!(watcher.received, watcher.up_to(state, revision));
            }
            WatchMessage::Canceled { id, reason: CancelReason::ByClient, .. }
                if self.compacted.remove(&id) => {}
            WatchMessage::Canceled { id, reason, .. } => {
                let watcher = self.watcher(id);
                assert!(watcher.is_created && !watcher.is_mid_revision);
                watcher.is_canceled = true;
                if let CancelReason::Compacted { compacted } = reason {
                    assert!(compacted <= state.compacted && watcher.start < compacted);
                    self.compacted.insert(id);
                }
                // A progress request is dropped with the last watcher; those created since don't revive it.
                if self.watchers.iter().all(|(_, watcher)| watcher.is_canceled || !watcher.is_created) {
                    self.pending_progress.clear();
                }
            }
            WatchMessage::Closed => panic!("the hub is open"),
        }
        true
    }
}

struct World {
    fixture: Fixture,
    clients: Vec<Client>,
    /// A catch-up batch that has been read but not delivered yet.
    batch: Option<(CatchUpBatch, Read)>,
    now_ms: u64,
}

impl World {
    fn new(options: WatchOptions, cache_bytes: usize) -> Self {
        let fixture = Fixture::with_cache(options, cache_bytes);
        let clients = (0..SESSIONS).map(|_| Client::new(&fixture)).collect();
        let now_ms = fixture.hub.now_ms();
        Self { fixture, clients, batch: None, now_ms }
    }

    fn read(&mut self, client: usize, count: usize) -> usize {
        let state = self.fixture.memory.state.lock();
        let revision = state.revision();
        let copy = MemoryState {
            current: BTreeMap::new(),
            revisions: state.revisions.clone(),
            compacted: state.compacted,
        };
        drop(state);
        assert_eq!(copy.revision(), revision);
        (0..count).take_while(|_| self.clients[client].read(&copy)).count()
    }

    fn compact(&self, before_last: i64) {
        let mut state = self.fixture.memory.state.lock();
        state.compacted = state.compacted.max(state.revision() - before_last);
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Write(keys) => {
                let changes: Vec<_> = keys
                    .iter()
                    .map(|(key, put)| (KEYS[*key].as_bytes(), put.then_some(b"value".as_slice())))
                    .collect();
                self.fixture.write(&changes);
            }
            Step::Compact(before_last) => self.compact(before_last),
            Step::Bump(by) => {
                self.fixture.bump(by);
            }
            Step::Install(keys, compact) => {
                let keys: Vec<_> = keys.into_iter().map(|key| KEYS[key]).collect();
                self.fixture.install(&keys);
                if let Some(before_last) = compact {
                    self.compact(before_last);
                }
            }
            Step::Create(session, requested) => {
                let next = self.fixture.memory.state.lock().revision() + 1;
                let from = requested.from.map(|from| next + from);
                let request = WatchRequest { from, ..requested };
                let compacted = self.fixture.memory.state.lock().compacted;
                let client = &mut self.clients[session];
                let is_used = |id| {
                    client.compacted.contains(&id)
                        || client.watchers.iter().any(|(other, it)| *other == id && !it.is_canceled)
                };
                match client.session.create(request.clone()) {
                    Ok(given) => {
                        assert!(request.id.is_none_or(|id| id == given));
                        let start = from.unwrap_or(next).max(OLDEST_REVISION);
                        let (received, is_created) = (Vec::new(), false);
                        let expected = Expected {
                            request,
                            start,
                            compacted,
                            is_created,
                            received,
                            is_mid_revision: false,
                            is_canceled: false,
                        };
                        client.watchers.push((given, expected));
                    }
                    Err(error) => {
                        assert_eq!(error, CreateWatchError::DuplicateId);
                        assert!(is_used(request.id.expect("only IDs chosen by the client can be in use")));
                    }
                }
            }
            Step::Cancel(session, id) => {
                self.clients[session].session.cancel(id);
            }
            Step::RequestProgress(session) => {
                let revision = self.fixture.memory.state.lock().revision();
                let client = &mut self.clients[session];
                client.session.request_progress();
                client.progress_requests += 1;
                if client.watchers.iter().any(|(_, watcher)| !watcher.is_canceled) {
                    client.pending_progress.push(revision);
                }
            }
            Step::Wait => {
                self.now_ms += 600_000;
                self.fixture.hub.notify_progress(self.now_ms);
            }
            Step::Read(session, count) => {
                self.read(session, count);
            }
            Step::Dispatch(revisions) => {
                self.fixture.dispatch(revisions);
            }
            Step::BeginBatch => {
                if self.batch.is_none()
                    && let Some(batch) = self.fixture.hub.begin_batch()
                {
                    let read = self.fixture.read(&batch);
                    self.batch = Some((batch, read));
                }
            }
            Step::FinishBatch => {
                if let Some((batch, read)) = self.batch.take() {
                    self.fixture.finish_batch(&batch, read);
                }
            }
            Step::Reconnect(session) => self.clients[session] = Client::new(&self.fixture),
        }
    }

    /// Runs the hub until it is idle, and checks that no watcher has missed anything.
    fn finish(mut self) {
        self.apply(Step::FinishBatch);
        // Progress requests wait for watchers that start in the future.
        for _ in 0..5 {
            self.fixture.put("z");
        }
        loop {
            self.fixture.settle();
            if (0..SESSIONS).map(|client| self.read(client, usize::MAX)).sum::<usize>() == 0 {
                break;
            }
        }
        assert_eq!(self.fixture.unsynced(), 0);
        let state = self.fixture.memory.state.lock();
        for client in &self.clients {
            assert!(client.pending_progress.is_empty(), "every progress request gets a response");
            for (_, watcher) in &client.watchers {
                assert!(watcher.is_created && !watcher.is_mid_revision);
                if !watcher.is_canceled {
                    assert_eq!(watcher.received, watcher.up_to(&state, state.revision()));
                }
            }
        }
        drop(state);
        assert_eq!(self.fixture.hub.counters.queue_bytes.load(Ordering::Relaxed), 0);
        self.clients.clear();
        assert_eq!(self.fixture.hub.registry.lock().sizes(), [0; 7]);
    }
}

proptest! {
    #[test]
    fn watchers_receive_exactly_the_changes_to_their_range(
        steps in proptest::collection::vec(step(), 1..120),
        queue_messages in 1_usize..8,
        queue_bytes in prop_oneof![Just(400_usize), Just(2_000), Just(usize::MAX)],
        total_queue_bytes in prop_oneof![Just(1_000_usize), Just(usize::MAX)],
        message_bytes in prop_oneof![Just(90_usize), Just(300), Just(usize::MAX)],
        cache_bytes in prop_oneof![Just(0_usize), Just(1_500), Just(usize::MAX)],
    ) {
        let options = WatchOptions {
            queue_messages,
            queue_bytes,
            total_queue_bytes,
            message_bytes,
            ..WatchOptions::default()
        };
        let mut world = World::new(options, cache_bytes);
        for step in steps {
            world.apply(step);
        }
        world.finish();
    }
}
