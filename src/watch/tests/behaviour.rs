//! One test per watch guarantee.

use super::*;
use crate::watch::{ALL_WATCHERS, CreateWatchError};

fn fixture() -> Fixture {
    Fixture::new(WatchOptions::default())
}

#[test]
fn created_precedes_events() {
    let fixture = fixture();
    fixture.put("a");
    let mut session = fixture.session();
    assert_eq!(session.create(one("a")), Ok(0));
    fixture.put("a");
    fixture.put("b");
    fixture.put("a");
    fixture.settle();
    let messages = drain(&mut session);
    assert_eq!(summaries(&messages), ["created 0 at 2", "2 events for 0"]);
    assert_eq!(delivered(&messages), [(3, "a".to_owned()), (5, "a".to_owned())]);
    assert!(matches!(messages[1], WatchMessage::Events { revision: 5, .. }));
}

#[test]
fn earlier_revisions_are_not_delivered_when_dispatch_lags() {
    let fixture = fixture();
    let mut early = fixture.session();
    early.create(one("a")).unwrap();
    fixture.put("a");
    let mut late = fixture.session();
    late.create(one("a")).unwrap();
    fixture.put("a");
    fixture.settle();
    assert_eq!(delivered(&drain(&mut early)).len(), 2);
    assert_eq!(delivered(&drain(&mut late)), [(3, "a".to_owned())]);
}

#[test]
fn old_start_revision_replays_history() {
    let fixture = Fixture::with_cache(WatchOptions::default(), 0);
    for _ in 0..50 {
        fixture.put("a");
        fixture.put("b");
    }
    let mut session = fixture.session();
    session.create(WatchRequest { from: Some(31), ..one("a") }).unwrap();
    assert_eq!(fixture.unsynced(), 1);
    fixture.settle();
    fixture.put("a");
    fixture.settle();
    assert_eq!(fixture.unsynced(), 0);
    let revisions: Vec<_> =
        delivered(&drain(&mut session)).into_iter().map(|(revision, _)| revision).collect();
    assert_eq!(revisions, (32..=102).filter(|revision| revision % 2 == 0).collect::<Vec<_>>());
}

#[test]
fn committed_start_revision_is_delivered_in_one_message() {
    let fixture = fixture();
    let mut early = fixture.session();
    early.create(one("a")).unwrap();
    let first = fixture.put("a");
    fixture.put("a");
    // Dispatch, which must deliver both to the early watcher, has reached neither.
    let mut late = fixture.session();
    late.create(WatchRequest { from: Some(first), ..one("a") }).unwrap();
    while fixture.dispatch(1) {}
    fixture.settle();
    assert_eq!(summaries(&drain(&mut late)), ["created 0 at 3", "2 events for 0"]);
    assert_eq!(delivered(&drain(&mut early)).len(), 2);
}

#[test]
fn client_cannot_read_partial_catch_up_batch() {
    let fixture = fixture();
    let mut session = fixture.session();
    session.create(one("a")).unwrap();
    fixture.put("a");
    let queue = fixture.hub.registry.lock().any_session();
    queue.suspend_reads();
    while fixture.dispatch(1) {}
    assert_eq!(summaries(&drain(&mut session)), [""; 0]);
    queue.resume_reads();
    assert_eq!(summaries(&drain(&mut session)), ["created 0 at 1", "1 events for 0"]);
}

#[test]
fn start_below_compact_revision_is_canceled() {
    let fixture = fixture();
    for _ in 0..5 {
        fixture.put("a");
    }
    fixture.compact(4);
    let mut session = fixture.session();
    session.create(WatchRequest { from: Some(3), ..one("a") }).unwrap();
    session.create(WatchRequest { from: Some(4), ..one("a") }).unwrap();
    fixture.settle();
    let messages = drain(&mut session);
    assert_eq!(
        summaries(&messages),
        ["created 0 at 6", "canceled 0, compacted 4", "created 1 at 6", "3 events for 1"]
    );
    assert_eq!(session.len(), 1);
}

#[test]
fn start_before_first_revision_starts_at_first_event() {
    let fixture = Fixture::with_cache(WatchOptions::default(), 0);
    let mut session = fixture.session();
    for from in [0, 1, 2] {
        session.create(WatchRequest { from: Some(from), ..one("a") }).unwrap();
    }
    assert_eq!(fixture.unsynced(), 0, "there is no history to catch up with");
    drain(&mut session);
    fixture.put("a");
    fixture.settle();
    session.create(WatchRequest { from: Some(1), ..one("a") }).unwrap();
    fixture.settle();
    assert_eq!(summaries(&drain(&mut session)).len(), 5);
}

#[test]
fn compaction_cancels_unsynced_watcher() {
    let fixture = Fixture::with_cache(WatchOptions::default(), 0);
    for _ in 0..5 {
        fixture.put("a");
    }
    let mut session = fixture.session();
    session.create(WatchRequest { from: Some(2), ..one("a") }).unwrap();
    fixture.compact(5);
    fixture.settle();
    assert_eq!(summaries(&drain(&mut session)), ["created 0 at 6", "canceled 0, compacted 5"]);
    assert!(session.is_empty());
    assert_eq!(fixture.hub.registry.lock().unsynced.len(), 0);
}

#[test]
fn revision_bump_cancels_only_watchers_before_it() {
    let fixture = fixture();
    fixture.put("a");
    let mut session = fixture.session();
    // Synced, unsynced, in the future, and after the bump.
    for from in [None, Some(2), Some(50), Some(102)] {
        session.create(WatchRequest { from, ..one("a") }).unwrap();
    }
    assert_eq!(fixture.bump(99), 101);
    session.request_progress();
    fixture.settle();
    let messages = summaries(&drain(&mut session));
    let created = (0..4).map(|id| format!("created {id} at 2")).collect::<Vec<_>>();
    assert_eq!(messages[..4], created);
    let mut canceled = messages[4..].to_vec();
    canceled.sort();
    assert_eq!(canceled, [0, 1, 2].map(|id| format!("canceled {id}, compacted 101")));

    session.create(WatchRequest { from: Some(101), ..one("a") }).unwrap();
    assert_eq!(fixture.put("a"), 102);
    fixture.settle();
    let messages = drain(&mut session);
    assert_eq!(delivered(&messages), [(102, "a".to_owned()), (102, "a".to_owned())]);
    assert!(summaries(&messages).contains(&"progress of -1: 102".to_owned()));
}

#[test]
fn future_start_revision_delivers_nothing_until_reached() {
    let fixture = fixture();
    let mut session = fixture.session();
    session.create(WatchRequest { from: Some(4), ..one("a") }).unwrap();
    fixture.put("a");
    fixture.put("a");
    fixture.settle();
    assert_eq!(summaries(&drain(&mut session)), ["created 0 at 1"]);
    fixture.put("a");
    fixture.settle();
    assert_eq!(delivered(&drain(&mut session)), [(4, "a".to_owned())]);
}

#[test]
fn watchers_receive_only_keys_in_their_range() {
    let fixture = fixture();
    let mut session = fixture.session();
    let between = KeyRange::Between { start: Bytes::from_static(b"b"), end: Bytes::from_static(b"c") };
    let empty = KeyRange::Between { start: Bytes::from_static(b"c"), end: Bytes::from_static(b"b") };
    for keys in [KeyRange::all(), KeyRange::prefix("b"), between, empty, KeyRange::From("b1".into())] {
        session.create(WatchRequest::new(keys)).unwrap();
    }
    drain(&mut session);
    for key in ["a", "b", "b2", "c"] {
        fixture.put(key);
    }
    fixture.settle();
    let mut counts = BTreeMap::new();
    for message in drain(&mut session) {
        if let WatchMessage::Events { id, events, .. } = message {
            *counts.entry(id).or_insert(0) += events.len();
        }
    }
    assert_eq!(counts, BTreeMap::from([(0, 4), (1, 2), (2, 2), (4, 2)]));
}

#[test]
fn filters_drop_puts_or_deletes() {
    let fixture = fixture();
    let mut session = fixture.session();
    session.create(WatchRequest { no_put: true, ..prefix("") }).unwrap();
    session.create(WatchRequest { no_delete: true, ..prefix("") }).unwrap();
    session.create(WatchRequest { no_put: true, no_delete: true, ..prefix("") }).unwrap();
    fixture.write(&[(b"a", Some(b"1")), (b"b", Some(b"1"))]);
    fixture.write(&[(b"a", None), (b"b", Some(b"2"))]);
    fixture.settle();
    let messages = drain(&mut session);
    let for_watcher = |wanted| -> Vec<_> {
        let is_for_watcher =
            |message: &&WatchMessage| matches!(message, WatchMessage::Events { id, .. } if *id == wanted);
        delivered(&messages.iter().filter(is_for_watcher).cloned().collect::<Vec<_>>())
    };
    assert_eq!(for_watcher(0), [(3, "a".to_owned())]);
    assert_eq!(for_watcher(1), [(2, "a".to_owned()), (2, "b".to_owned()), (3, "b".to_owned())]);
    assert_eq!(for_watcher(2), []);
}

#[test]
fn previous_record_is_included_only_on_request() {
    let fixture = fixture();
    let mut session = fixture.session();
    session.create(WatchRequest { with_previous: true, ..one("a") }).unwrap();
    session.create(one("a")).unwrap();
    fixture.write(&[(b"a", Some(b"1"))]);
    fixture.write(&[(b"a", None)]);
    fixture.settle();
    let mut previous = BTreeMap::<i64, Vec<_>>::new();
    for message in drain(&mut session) {
        if let WatchMessage::Events { id, events, .. } = message {
            let values = events.iter().map(|event| event.previous().map(|record| record.value.clone()));
            previous.entry(id).or_default().extend(values);
        }
    }
    assert_eq!(previous[&0], [None, Some(Bytes::from_static(b"1"))]);
    assert_eq!(previous[&1], [None, None]);
}

#[test]
fn slow_client_falls_behind_without_missing_events() {
    for cache_bytes in [0, 1_000, usize::MAX] {
        let options = WatchOptions { queue_messages: 3, ..WatchOptions::default() };
        let fixture = Fixture::with_cache(options, cache_bytes);
        let (mut slow, mut fast) = (fixture.session(), fixture.session());
        slow.create(prefix("")).unwrap();
        fast.create(prefix("")).unwrap();
        let mut fast_events = Vec::new();
        for _ in 0..40 {
            fixture.put("a");
            fixture.settle();
            fast_events.extend(delivered(&drain(&mut fast)));
        }
        assert_eq!((fixture.unsynced(), fast_events.len()), (1, 40));
        let mut slow_events = Vec::new();
        loop {
            let messages = drain(&mut slow);
            if messages.is_empty() {
                break;
            }
            slow_events.extend(delivered(&messages));
            fixture.settle();
        }
        assert_eq!(slow_events, fast_events);
        assert_eq!(fixture.unsynced(), 0);
        assert_eq!(fixture.hub.counters.queue_bytes.load(Ordering::Relaxed), 0);
    }
}

#[test]
fn session_queue_stays_within_byte_limit() {
    let options = WatchOptions { queue_bytes: 10_000, ..WatchOptions::default() };
    let fixture = Fixture::new(options);
    let mut session = fixture.session();
    for _ in 0..10 {
        session.create(prefix("")).unwrap();
    }
    for _ in 0..100 {
        fixture.write(&[(b"k", Some(&[b'v'; 1_000]))]);
        fixture.settle();
    }
    let held = fixture.hub.counters.queue_bytes.load(Ordering::Relaxed);
    assert!((8_000..=10_000).contains(&held), "{held}");
    drop(session);
    assert_eq!(fixture.hub.counters.queue_bytes.load(Ordering::Relaxed), 0);
    assert_eq!(fixture.memory.recent.bytes(), 0, "the cache is dropped with the last watcher");
}

#[test]
fn rejected_revision_is_not_retried_until_client_reads() {
    let options = WatchOptions { queue_bytes: 10_000, ..WatchOptions::default() };
    let fixture = Fixture::new(options);
    let mut session = fixture.session();
    session.create(prefix("")).unwrap();
    fixture.put("small");
    fixture.write(&[(b"large", Some(&[b'v'; 9_900]))]);
    fixture.settle();
    assert_eq!((fixture.unsynced(), fixture.catch_up()), (1, false));
    assert_eq!(delivered(&drain(&mut session)).len(), 1);
    assert!(fixture.catch_up());
    assert_eq!(delivered(&drain(&mut session)).len(), 1);
}

#[test]
fn total_queue_limit_holds_without_starving_sessions() {
    let options = WatchOptions { total_queue_bytes: 5_000, ..WatchOptions::default() };
    let fixture = Fixture::new(options);
    let mut sessions: Vec<_> = (0..4).map(|_| fixture.session()).collect();
    for session in &mut sessions {
        session.create(prefix("")).unwrap();
    }
    for _ in 0..50 {
        fixture.write(&[(b"k", Some(&[b'v'; 1_000]))]);
        fixture.settle();
    }
    let held = fixture.hub.counters.queue_bytes.load(Ordering::Relaxed);
    assert!((4_000..=2 * 5_000).contains(&held), "{held}");
    // A client that reads is served although the others have used up the total limit.
    let mut late = fixture.session();
    late.create(prefix("")).unwrap();
    for _ in 0..20 {
        fixture.put("a");
    }
    fixture.settle();
    assert!(delivered(&drain(&mut late)).len() >= 3);
    let mut counts = [0; 4];
    for _ in 0..100 {
        for (session, count) in sessions.iter_mut().zip(&mut counts) {
            *count += delivered(&drain(session)).len();
        }
        fixture.settle();
    }
    assert_eq!(counts, [70; 4]);
}

#[test]
fn progress_follows_all_earlier_events() {
    let options = WatchOptions { queue_messages: 2, ..WatchOptions::default() };
    let fixture = Fixture::new(options);
    let mut session = fixture.session();
    session.create(prefix("")).unwrap();
    for _ in 0..10 {
        fixture.put("a");
    }
    session.request_progress();
    session.request_progress();
    let mut messages = Vec::new();
    for _ in 0..20 {
        fixture.settle();
        messages.extend(drain(&mut session));
    }
    assert_eq!(delivered(&messages).len(), 10);
    let progress: Vec<_> =
        messages.iter().enumerate().filter(|(_, it)| matches!(it, WatchMessage::Progress { .. })).collect();
    assert_eq!(progress.len(), 1, "progress requests are coalesced");
    assert_eq!(
        (progress[0].0, summary(progress[0].1)),
        (messages.len() - 1, "progress of -1: 11".to_owned())
    );
}

#[test]
fn progress_waits_for_dispatch() {
    let fixture = fixture();
    let mut session = fixture.session();
    session.create(one("a")).unwrap();
    fixture.put("b");
    session.request_progress();
    assert_eq!(summaries(&drain(&mut session)), ["created 0 at 1"]);
    fixture.settle();
    assert_eq!(summaries(&drain(&mut session)), ["progress of -1: 2"]);
}

#[test]
fn repeated_progress_requests_are_coalesced() {
    let fixture = fixture();
    let mut session = fixture.session();
    session.create(one("b")).unwrap();
    for _ in 0..1_000 {
        session.request_progress();
        fixture.put("a");
        fixture.settle();
    }
    assert_eq!(summaries(&drain(&mut session)), ["created 0 at 1", "progress of -1: 1000"]);
}

#[test]
fn canceling_unsynced_watcher_unblocks_progress() {
    let fixture = fixture();
    fixture.put("a");
    let mut session = fixture.session();
    session.create(WatchRequest { from: Some(1), ..one("a") }).unwrap();
    session.create(one("a")).unwrap();
    session.request_progress();
    assert!(session.cancel(0));
    assert_eq!(summaries(&drain(&mut session))[2..], ["canceled 0", "progress of -1: 2"]);
}

#[test]
fn idle_watchers_get_progress_notifications() {
    let fixture = fixture();
    let mut session = fixture.session();
    let with_progress = |request| WatchRequest { progress: true, ..request };
    session.create(with_progress(one("a"))).unwrap();
    session.create(with_progress(one("b"))).unwrap();
    session.create(one("c")).unwrap();
    session.create(WatchRequest { from: Some(1_000), ..with_progress(one("d")) }).unwrap();
    drain(&mut session);
    fixture.put("a");
    fixture.settle();
    let interval = fixture.hub.now_ms() + 600_000;
    fixture.hub.notify_progress(interval);
    assert_eq!(summaries(&drain(&mut session)), ["1 events for 0"], "events were queued");
    fixture.hub.notify_progress(interval + 599_999);
    assert!(drain(&mut session).is_empty(), "not due yet");
    fixture.hub.notify_progress(interval + 600_000);
    assert_eq!(summaries(&drain(&mut session)), ["progress of 1: 2"], "watcher 0 has received events since");
    fixture.hub.notify_progress(interval + 1_200_000);
    assert_eq!(summaries(&drain(&mut session)), ["progress of 0: 2", "progress of 1: 2"]);
    session.cancel(0);
    session.cancel(1);
    session.cancel(3);
    assert_eq!(fixture.hub.registry.lock().due_len(), 0);
}

#[test]
fn unread_progress_notifications_do_not_accumulate() {
    let fixture = fixture();
    let mut session = fixture.session();
    for _ in 0..3 {
        session.create(WatchRequest { progress: true, ..one("a") }).unwrap();
    }
    drain(&mut session);
    for intervals in 1..10 {
        fixture.hub.notify_progress(fixture.hub.now_ms() + intervals * 601_000);
    }
    assert_eq!(summaries(&drain(&mut session)), ["progress of 0: 1", "progress of 1: 1", "progress of 2: 1"]);
    fixture.hub.notify_progress(fixture.hub.now_ms() + 10 * 601_000);
    assert_eq!(drain(&mut session).len(), 3);
}

#[test]
fn large_revision_is_fragmented_only_on_request() {
    let options = WatchOptions { message_bytes: 300, ..WatchOptions::default() };
    let fixture = Fixture::new(options);
    let mut session = fixture.session();
    session.create(one("k1")).unwrap();
    session.create(prefix("k")).unwrap();
    session.create(WatchRequest { fragment: true, ..prefix("k") }).unwrap();
    drain(&mut session);
    let value = [b'v'; 60];
    let changes: Vec<(&[u8], Option<&[u8]>)> = [b"k1", b"k2", b"x1", b"k3", b"k4", b"k5"]
        .iter()
        .map(|key| (key.as_slice(), Some(value.as_slice())))
        .collect();
    fixture.write(&changes);
    fixture.put("k6");
    fixture.settle();
    let messages = drain(&mut session);
    let for_watcher = |wanted| -> Vec<_> {
        let is_for_watcher =
            |message: &&WatchMessage| matches!(message, WatchMessage::Events { id, .. } if *id == wanted);
        messages.iter().filter(is_for_watcher).map(summary).collect()
    };
    assert_eq!(for_watcher(0), ["1 events for 0"]);
    assert_eq!(for_watcher(1), ["5 events for 1", "1 events for 1"]);
    assert_eq!(
        for_watcher(2),
        ["2 events for 2, more", "2 events for 2, more", "1 events for 2", "1 events for 2"]
    );
    assert_eq!(fixture.hub.counters.queue_bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn oversized_event_gets_its_own_message() {
    let options = WatchOptions { message_bytes: 50, ..WatchOptions::default() };
    let fixture = Fixture::new(options);
    let mut session = fixture.session();
    session.create(WatchRequest { fragment: true, ..prefix("") }).unwrap();
    fixture.write(&[(b"a", Some(&[b'v'; 100]))]);
    fixture.write(&[(b"b", Some(&[b'v'; 100])), (b"c", Some(&[b'v'; 100]))]);
    fixture.settle();
    let messages = drain(&mut session);
    assert_eq!(
        summaries(&messages)[1..],
        ["1 events for 0", "1 events for 0, more", "1 events for 0"].map(str::to_owned)
    );
}

#[test]
fn assigned_ids_skip_ids_chosen_by_client() {
    let fixture = fixture();
    let mut session = fixture.session();
    let chosen = |id| WatchRequest { id: Some(id), ..one("a") };
    assert_eq!(session.create(chosen(1)), Ok(1));
    assert_eq!(session.create(chosen(1)), Err(CreateWatchError::DuplicateId));
    assert_eq!(session.create(chosen(ALL_WATCHERS)), Err(CreateWatchError::DuplicateId));
    assert_eq!(session.create(one("a")), Ok(0));
    assert_eq!(session.create(one("a")), Ok(2));
    assert!(session.cancel(1));
    assert!(!session.cancel(1));
    assert_eq!(session.create(chosen(1)), Ok(1));
    let mut other = fixture.session();
    assert_eq!(other.create(chosen(1)), Ok(1), "IDs are per session");
}

#[test]
fn canceled_watcher_receives_only_queued_events() {
    let fixture = fixture();
    let mut session = fixture.session();
    session.create(one("a")).unwrap();
    fixture.put("a");
    fixture.settle();
    session.cancel(0);
    fixture.put("a");
    fixture.settle();
    assert_eq!(summaries(&drain(&mut session)), ["created 0 at 1", "1 events for 0", "canceled 0"]);
}

#[test]
fn watchers_and_unread_responses_are_limited() {
    let options = WatchOptions {
        max_watchers: 5,
        max_session_watchers: 3,
        max_unread_responses: 10,
        ..WatchOptions::default()
    };
    let fixture = Fixture::new(options);
    let mut session = fixture.session();
    for _ in 0..3 {
        session.create(one("a")).unwrap();
    }
    assert_eq!(session.create(one("a")), Err(CreateWatchError::TooMany { limit: 3 }));
    let mut other = fixture.session();
    for _ in 0..2 {
        other.create(one("a")).unwrap();
    }
    assert_eq!(other.create(one("a")), Err(CreateWatchError::TooMany { limit: 5 }));
    drop(session);
    let unread = std::iter::repeat_with(|| {
        let created = other.create(one("a"));
        created.map(|id| other.cancel(id))
    });
    assert!(unread.take(100).flatten().count() <= 5);
    drain(&mut other);
    assert!(other.create(one("a")).is_ok());
}

#[test]
fn events_of_installed_snapshot_are_read_from_store() {
    let fixture = fixture();
    let (mut live, mut behind) = (fixture.session(), fixture.session());
    live.create(prefix("")).unwrap();
    fixture.put("a");
    behind.create(WatchRequest { from: Some(2), ..prefix("") }).unwrap();
    fixture.install(&["b", "c", "d"]);
    fixture.put("e");
    fixture.settle();
    let expected: Vec<_> = (2..).zip(["a", "b", "c", "d", "e"].map(str::to_owned)).collect();
    assert_eq!(delivered(&drain(&mut live)), expected);
    assert_eq!(delivered(&drain(&mut behind)), expected);
}

#[test]
fn compacted_snapshot_cancels_watchers_behind_it() {
    let fixture = fixture();
    let mut session = fixture.session();
    session.create(prefix("")).unwrap();
    session.create(WatchRequest { from: Some(5), ..prefix("") }).unwrap();
    fixture.install(&["b", "c", "d", "e"]);
    fixture.compact(4);
    fixture.settle();
    let messages = drain(&mut session);
    assert_eq!(
        summaries(&messages),
        ["created 0 at 1", "created 1 at 1", "canceled 0, compacted 4", "1 events for 1"]
    );
    assert_eq!(delivered(&messages), [(5, "e".to_owned())]);
}

#[test]
fn long_catch_up_does_not_starve_others() {
    let fixture = Fixture::with_cache(WatchOptions::default(), 0);
    let mut keep = fixture.session();
    keep.create(one("none")).unwrap();
    for _ in 0..5_000 {
        fixture.put("a");
    }
    while fixture.dispatch(100) {}
    let (mut old, mut recent) = (fixture.session(), fixture.session());
    old.create(WatchRequest { from: Some(2), ..one("a") }).unwrap();
    old.create(WatchRequest { from: Some(4_999), ..one("a") }).unwrap();
    recent.create(WatchRequest { from: Some(4_999), ..one("a") }).unwrap();
    for _ in 0..3 {
        fixture.catch_up();
    }
    assert_eq!(delivered(&drain(&mut recent)).len(), 3);
    let second_watcher: Vec<_> = drain(&mut old)
        .into_iter()
        .filter(|message| matches!(message, WatchMessage::Events { id: 1, .. }))
        .collect();
    assert_eq!(delivered(&second_watcher).len(), 3, "nor watchers of the same session");
    assert_eq!(fixture.unsynced(), 1);
}

#[test]
fn reconnecting_clients_share_history_reads() {
    let fixture = Fixture::with_cache(WatchOptions::default(), 0);
    for _ in 0..200 {
        fixture.put("a");
    }
    let mut sessions: Vec<_> = (0..100).map(|_| fixture.session()).collect();
    for session in &mut sessions {
        session.create(WatchRequest { from: Some(2), ..one("a") }).unwrap();
    }
    fixture.settle();
    for session in &mut sessions {
        assert_eq!(delivered(&drain(session)).len(), 200);
    }
    let reads = fixture.memory.reads.load(Ordering::Relaxed);
    assert!(reads <= 200 / 16 + 1, "{reads} reads");
}

#[test]
fn watchers_from_different_revisions_share_history_reads() {
    const REVISIONS: usize = 6 * MAX_SKIPPED_CHANGES;
    for sessions in [1, 50] {
        let fixture = Fixture::with_cache(WatchOptions::default(), 0);
        for _ in 0..REVISIONS {
            fixture.put("busy");
        }
        let mut sessions: Vec<_> = (0..sessions).map(|_| fixture.session()).collect();
        for number in 0..50 {
            let (key, session) = (format!("quiet/{number}"), number % sessions.len());
            fixture.put(&key);
            let from = i64::try_from(2 + number * 7 % 50 * REVISIONS / 50).ok();
            sessions[session].create(WatchRequest { from, ..one(&key) }).unwrap();
        }
        fixture.settle();
        assert_eq!(sessions.iter_mut().map(|session| delivered(&drain(session)).len()).sum::<usize>(), 50);
        // Six reads cover the busy key, and two the events.
        let reads = fixture.memory.reads.load(Ordering::Relaxed);
        assert!(reads <= 2 * (6 + 2) + 1, "{reads} reads for {} sessions", sessions.len());
    }
}

#[test]
fn watcher_created_during_a_read_is_not_served_from_it() {
    let fixture = Fixture::with_cache(WatchOptions::default(), 0);
    fixture.put("a");
    fixture.put("b");
    let mut session = fixture.session();
    session.create(WatchRequest { from: Some(2), ..one("a") }).unwrap();
    let batch = fixture.hub.begin_batch().unwrap();
    let read = fixture.read(&batch);
    session.create(WatchRequest { from: Some(2), ..one("b") }).unwrap();
    fixture.finish_batch(&batch, read);
    fixture.settle();
    assert_eq!(delivered(&drain(&mut session)), [(2, "a".to_owned()), (3, "b".to_owned())]);
}

#[test]
fn dropped_session_releases_everything() {
    let fixture = fixture();
    fixture.put("a");
    let mut session = fixture.session();
    for from in [None, Some(1), Some(100)] {
        session.create(WatchRequest { from, progress: true, ..one("a") }).unwrap();
        session.create(WatchRequest { from, progress: true, ..prefix("a") }).unwrap();
    }
    session.request_progress();
    let queue = Arc::downgrade(&fixture.hub.registry.lock().any_session());
    drop(session);
    fixture.settle();
    assert!(queue.upgrade().is_none());
    assert_eq!(fixture.hub.registry.lock().sizes(), [0; 7]);
}
