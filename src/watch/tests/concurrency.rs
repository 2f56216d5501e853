//! The hub with its tasks running, under concurrent clients and writers.

use std::time::Duration;

use super::*;
use crate::watch::WatchHub;
use crate::watch::hub::MAX_PAUSE;

#[tokio::test]
async fn tasks_serve_sessions_until_hub_stops() {
    let memory = Arc::new(MemoryHistory::new(1_000));
    let options = WatchOptions { queue_messages: 4, ..WatchOptions::default() };
    let hub = WatchHub::start(Arc::clone(&memory), options, &tokio::runtime::Handle::current());
    let mut session = hub.session();
    session.create(one("a")).unwrap();
    for _ in 0..500 {
        let events = memory.state.lock().change(&[(b"a", Some(b"v"))]);
        memory.recent.push(vec![events]);
    }
    session.request_progress();
    let mut revisions = Vec::new();
    loop {
        let message = tokio::time::timeout(Duration::from_secs(30), session.next()).await.unwrap();
        if matches!(message, WatchMessage::Progress { revision: 501, .. }) {
            break;
        }
        revisions.extend(delivered(&[message]).into_iter().map(|(revision, _)| revision));
    }
    assert_eq!(revisions, (2..=501).collect::<Vec<_>>());
    assert_eq!(hub.counters().events, 500);

    let waiting = tokio::spawn(async move { session.next().await });
    hub.stop().await;
    assert!(matches!(waiting.await.unwrap(), WatchMessage::Closed));
    assert_eq!(Arc::strong_count(&memory), 2, "the tasks have exited");
    let mut late = hub.session();
    assert!(matches!(late.next().await, WatchMessage::Closed));
}

/// Watches `keys` until revision `last` arrives, reconnecting periodically and reading slowly enough to fall
/// behind.
async fn follow(hub: WatchHub, keys: KeyRange, last: i64, sequence: usize) -> Vec<i64> {
    let mut revisions: Vec<i64> = Vec::new();
    loop {
        let mut session = hub.session();
        let from = revisions.last().map_or(2, |revision| revision + 1);
        session.create(WatchRequest { from: Some(from), ..WatchRequest::new(keys.clone()) }).unwrap();
        for read in 0..300 + 50 * sequence {
            let message = tokio::time::timeout(Duration::from_secs(60), session.next()).await.unwrap();
            revisions.extend(delivered(&[message]).into_iter().map(|(revision, _)| revision));
            if revisions.last() == Some(&last) {
                return revisions;
            }
            if read % (10 + sequence) == 0 {
                tokio::task::yield_now().await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_writers_and_clients_lose_no_events() {
    const REVISIONS: i64 = 20_000;
    let memory = Arc::new(MemoryHistory::new(20_000));
    let options = WatchOptions {
        queue_messages: 50,
        total_queue_bytes: 60_000,
        message_bytes: 400,
        ..WatchOptions::default()
    };
    let hub = WatchHub::start(Arc::clone(&memory), options, &tokio::runtime::Handle::current());
    let key_of = |revision: i64| if revision == REVISIONS { 0 } else { revision % 7 };
    let mut clients = Vec::new();
    for sequence in 0..8 {
        let keys = if sequence == 7 { KeyRange::all() } else { KeyRange::prefix("0") };
        clients.push(tokio::spawn(follow(hub.clone(), keys, REVISIONS, sequence)));
    }
    let writer = tokio::task::spawn_blocking(move || {
        for revision in 2..=REVISIONS {
            let key = key_of(revision).to_string();
            let events = memory.state.lock().change(&[(key.as_bytes(), Some(b"v"))]);
            assert_eq!(events.revision, revision);
            if revision % 5_000 == 0 {
                memory.recent.reset(revision);
            } else {
                memory.recent.push(vec![events]);
            }
            if revision % 64 == 0 {
                std::thread::yield_now();
            }
        }
    });
    writer.await.unwrap();
    let all: Vec<i64> = (2..=REVISIONS).collect();
    for (sequence, client) in clients.into_iter().enumerate() {
        let expected: Vec<_> =
            all.iter().copied().filter(|revision| sequence == 7 || key_of(*revision) == 0).collect();
        assert_eq!(client.await.unwrap(), expected, "client {sequence}");
    }
    hub.stop().await;
    assert_eq!(hub.counters().unsynced, 0);
}

#[tokio::test]
async fn popular_key_does_not_hold_up_progress() {
    write_popular_key().await;
}

#[tokio::test]
#[ignore = "judged by the wall clock; `./test.sh random` runs it"]
async fn popular_key_is_delivered_in_batches() {
    assert!(write_popular_key().await >= 4 * MAX_PAUSE);
}

/// Keeps writing a key that 100 sessions watch, and checks that a quiet watcher still gets a progress notification.
/// Returns how long the first five messages took.
async fn write_popular_key() -> Duration {
    let options = WatchOptions { progress_interval: Duration::from_millis(1), ..WatchOptions::default() };
    let fixture = Fixture::new(options.clone());
    let hub = WatchHub::start(Arc::clone(&fixture.memory), options, &tokio::runtime::Handle::current());
    let mut sessions: Vec<_> = (0..100).map(|_| hub.session()).collect();
    for session in &mut sessions {
        session.create(one("popular")).unwrap();
        drain(session);
    }
    // Dispatch shares this thread, so it finds a new revision after each pause.
    let mut write = async || {
        fixture.put("popular");
        std::thread::sleep(Duration::from_millis(1));
        tokio::task::yield_now().await;
        sessions.iter_mut().map(|session| drain(session).len()).max().unwrap()
    };
    let (started, mut messages) = (std::time::Instant::now(), 0);
    while messages < 5 {
        messages += write().await;
    }
    let elapsed = started.elapsed();

    let mut quiet = hub.session();
    quiet.create(WatchRequest { progress: true, ..one("quiet") }).unwrap();
    while messages < 10 {
        messages += write().await;
    }
    assert!(drain(&mut quiet).iter().any(|message| matches!(message, WatchMessage::Progress { .. })));
    elapsed
}

/// A history that commits a revision before each access to its event cache, as a concurrent apply might.
struct RacingHistory(Arc<MemoryHistory>);

impl History for RacingHistory {
    fn revision(&self) -> i64 {
        self.0.revision()
    }

    fn compacted(&self) -> i64 {
        self.0.compacted()
    }

    fn recent(&self) -> &RecentEvents {
        self.0.recent.push(vec![self.0.state.lock().change(&[(b"a", Some(b"v"))])]);
        &self.0.recent
    }

    fn events(
        &self,
        from: i64,
        limit: usize,
        max_bytes: usize,
        keys: Option<&KeySet>,
    ) -> Result<Vec<RevisionEvents>, ReadError> {
        self.0.events(from, limit, max_bytes, keys)
    }
}

#[test]
fn hub_without_watchers_dispatches_nothing_during_concurrent_applies() {
    let history = RacingHistory(Arc::new(MemoryHistory::new(1_000)));
    let hub = Arc::new(Hub::new(Arc::new(history), WatchOptions::default()));
    assert_eq!(hub.next_to_dispatch(), None);

    let mut session = WatchSession::new(Arc::clone(&hub));
    session.create(WatchRequest { from: Some(1_000), ..one("a") }).unwrap();
    assert!(hub.next_to_dispatch().is_some());
}
