//! Tests the watch hub on a real store: events read from disk must equal those delivered at commit time.

use kvorum_core::keyspace::Record;
use kvorum_mvcc::ChangeKind;

use super::*;
use crate::watch::{CancelReason, WatchHub, WatchMessage, WatchOptions, WatchRequest, WatchSession};

/// Revision, kind, key, new record and previous record.
type Received = (i64, ChangeKind, Bytes, Option<Record>, Option<Record>);

fn all(from: i64) -> WatchRequest {
    WatchRequest { from: Some(from), with_previous: true, ..WatchRequest::new(KeyRange::all()) }
}

fn hub(node: &Node) -> WatchHub {
    WatchHub::start(node.store.clone(), WatchOptions::default(), &tokio::runtime::Handle::current())
}

/// Reads until all committed events have been delivered. If the watcher is canceled by a compaction, returns
/// the compact revision.
async fn read(session: &mut WatchSession, received: &mut Vec<Received>) -> Option<i64> {
    session.request_progress();
    loop {
        match tokio::time::timeout(Duration::from_secs(60), session.next()).await.unwrap() {
            WatchMessage::Created { .. } => {}
            WatchMessage::Events { events, .. } => received.extend(events.iter().map(|event| {
                let (record, previous) = (event.record().cloned(), event.previous().cloned());
                (event.revision(), event.kind(), event.key().clone(), record, previous)
            })),
            WatchMessage::Progress { .. } => return None,
            WatchMessage::Canceled { reason: CancelReason::Compacted { compacted }, .. } => {
                return Some(compacted);
            }
            message @ (WatchMessage::LargeRevision { .. }
            | WatchMessage::Canceled { .. }
            | WatchMessage::Closed) => panic!("{message:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn historical_watch_matches_live_events() {
    let node = Node::new();
    let hub = hub(&node);
    let mut live = hub.session();
    live.create(all(2)).unwrap();
    let mut received = Vec::new();
    for last in (10..1_500).step_by(10) {
        node.apply_to(last).await;
        assert_eq!(read(&mut live, &mut received).await, None);
    }
    let (last, oldest) = (node.store.mvcc().revision(), node.store.mvcc().compacted_revision());
    assert!(received.len() > 500 && last - oldest > 50, "the log must produce enough events");
    drop(live);
    assert_eq!(node.store.recent().bytes(), 0, "from here on, all events are read from disk");
    for from in (oldest..=last).step_by(29).chain([oldest - 1, last]) {
        let mut late = hub.session();
        late.create(all(from)).unwrap();
        let mut late_received = Vec::new();
        let canceled = read(&mut late, &mut late_received).await;
        if from < oldest {
            assert_eq!((canceled, late_received), (Some(oldest), Vec::new()));
            continue;
        }
        assert_eq!(canceled, None);
        let expected = received.iter().filter(|received| received.0 >= from);
        for (late, live) in late_received.iter().zip(expected.clone()) {
            assert_eq!((late.0, late.1, &late.2, &late.3), (live.0, live.1, &live.2, &live.3));
            assert!(late.4 == live.4 || (late.4.is_none() && late.0 == oldest), "{late:?} {live:?}");
        }
        assert_eq!(late_received.len(), expected.count());
    }
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn events_before_first_watcher_are_read_from_disk() {
    let node = Node::new();
    let hub = hub(&node);
    node.apply_to(100).await;
    assert_eq!((node.store.recent().bytes(), hub.counters().disk_reads), (0, 0));
    let mut late = hub.session();
    late.create(all(2)).unwrap();
    let mut received = Vec::new();
    assert_eq!(read(&mut late, &mut received).await, None);
    let (before, reads) = (received.len(), hub.counters().disk_reads);
    assert!(before > 0 && reads > 0);
    node.apply_to(110).await;
    assert_eq!(read(&mut late, &mut received).await, None);
    assert!(received.len() > before && node.store.recent().bytes() > 0);
    assert_eq!(hub.counters().disk_reads, reads, "live events are served from memory");
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn watcher_continues_across_snapshot_or_is_compacted() {
    for (before, after) in [(100, 140), (100, 900), (700, 720)] {
        let (leader, node) = (Node::new(), Node::new());
        let (leader_hub, node_hub) = (hub(&leader), hub(&node));
        let (mut expected, mut received) = (Vec::new(), Vec::new());
        let mut reference = leader_hub.session();
        reference.create(all(2)).unwrap();
        for last in (10..=after).step_by(10) {
            leader.apply_to(last).await;
            assert_eq!(read(&mut reference, &mut expected).await, None);
        }
        let mut session = node_hub.session();
        session.create(all(2)).unwrap();
        for last in (10..=before).step_by(10) {
            node.apply_to(last).await;
            assert_eq!(read(&mut session, &mut received).await, None);
        }
        let seen = node.store.mvcc().revision();
        node.install(leader.build().await).await.unwrap();
        let canceled = read(&mut session, &mut received).await;
        let compacted = leader.store.mvcc().compacted_revision();
        if seen + 1 < compacted {
            assert_eq!(canceled, Some(compacted));
            continue;
        }
        assert_eq!(canceled, None);
        leader.apply_to(after + 30).await;
        node.apply_to(after + 30).await;
        read(&mut reference, &mut expected).await;
        read(&mut session, &mut received).await;
        // Only one of the nodes may still have the previous value at the compact revision.
        for received in received.iter_mut().chain(&mut expected) {
            received.4 = None;
        }
        assert_eq!(received, expected);
        node_hub.stop().await;
        leader_hub.stop().await;
    }
}

/// On one thread, dispatch cannot run before all entries are applied.
#[tokio::test]
async fn synced_watcher_outlasts_large_deletions_and_their_compaction() {
    let node = Node::new();
    let hub = hub(&node);
    let mut session = hub.session();
    session
        .create(WatchRequest { with_previous: true, ..WatchRequest::new(KeyRange::One("config".into())) })
        .unwrap();
    let mut commands = Vec::new();
    for round in 1..=2 {
        commands.extend((0..3).map(|number| Command::put(format!("log/{number}"), vec![7; 6 << 20])));
        let delete = DeleteOp { keys: KeyRange::prefix("log/"), want_previous: false };
        commands.push(Command::new(Write::Txn(Txn::from_op(Op::Delete(delete)))));
        commands.extend([
            Command::put("config", round.to_string()),
            Command::new(Write::Compact { revision: 1 + 5 * round }),
        ]);
    }
    apply(&node.store, (0..).zip(&commands).map(|(index, command)| normal(index, command))).await;
    assert_eq!((node.store.mvcc().compacted_revision(), hub.counters().disk_reads), (11, 0));
    let mut received = Vec::new();
    assert_eq!(read(&mut session, &mut received).await, None);
    let previous = |received: &Received| received.4.as_ref().map(|record| record.mod_revision);
    assert_eq!(
        received.iter().map(|it| (it.0, previous(it))).collect::<Vec<_>>(),
        [(6, None), (11, Some(6))]
    );
    assert!(node.store.recent().retained_view(11).is_none());
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn revision_bump_cancels_watches_before_it() {
    let node = Node::new();
    let hub = hub(&node);
    node.apply_to(50).await;
    let mut live = hub.session();
    live.create(all(2)).unwrap();
    assert_eq!(read(&mut live, &mut Vec::new()).await, None);
    let seen = node.store.mvcc().revision();
    let bumped = seen + 1_000;
    // One watcher resumes at a revision that this state never had, and one waits for a revision after the
    // bump.
    let (mut resuming, mut awaiting) = (hub.session(), hub.session());
    resuming.create(all(seen + 500)).unwrap();
    awaiting.create(all(bumped + 1)).unwrap();

    let batch = [
        Command::put("before", "1"),
        Command::new(Write::BumpRevision { revision: bumped }),
        Command::put("after", "2"),
    ];
    apply(&node.store, (51..).zip(&batch).map(|(index, command)| normal(index, command))).await;
    for session in [&mut live, &mut resuming] {
        let mut received = Vec::new();
        assert_eq!((read(session, &mut received).await, received), (Some(bumped), Vec::new()));
        assert!(session.is_empty());
    }
    let keys = |received: &[Received]| {
        received.iter().map(|received| (received.0, received.2.clone())).collect::<Vec<_>>()
    };
    let after = (bumped + 1, Bytes::from("after"));
    let mut received = Vec::new();
    assert_eq!((read(&mut awaiting, &mut received).await, keys(&received)), (None, vec![after.clone()]));

    // First from memory, while a watcher exists, and then from disk.
    for index in [54, 55] {
        let (mut early, mut late, mut next) = (hub.session(), hub.session(), hub.session());
        early.create(all(seen + 1)).unwrap();
        late.create(all(bumped)).unwrap();
        next.create(WatchRequest { from: None, ..all(0) }).unwrap();
        let (mut late_received, mut next_received) = (Vec::new(), Vec::new());
        assert_eq!(read(&mut early, &mut Vec::new()).await, Some(bumped));
        assert_eq!(read(&mut late, &mut late_received).await, None);
        assert_eq!(keys(&late_received)[0], after);
        apply(&node.store, [normal(index, &Command::put("next", "3"))]).await;
        assert_eq!((read(&mut next, &mut next_received).await, next_received.len()), (None, 1));
        awaiting.cancel(0);
    }
    hub.stop().await;
}
