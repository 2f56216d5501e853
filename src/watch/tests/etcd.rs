//! Corner cases in which the hub behaves as etcd 3.7 does.

use super::*;
use crate::watch::CreateWatchError;

/// Returns a hub at revision 4 that is compacted at 3, and a session that keeps all events cached.
fn compacted() -> (Fixture, WatchSession) {
    let fixture = Fixture::new(WatchOptions::default());
    let mut other = fixture.session();
    other.create(one("b")).unwrap();
    for _ in 0..3 {
        fixture.put("a");
    }
    fixture.settle();
    fixture.compact(3);
    (fixture, other)
}

#[test]
fn progress_request_without_watchers_gets_no_response() {
    let (fixture, _other) = compacted();
    let mut session = fixture.session();
    session.request_progress();
    session.create(WatchRequest { from: Some(3), ..one("a") }).unwrap();
    session.request_progress();
    session.cancel(0);
    session.create(one("a")).unwrap();
    fixture.settle();
    assert_eq!(summaries(&drain(&mut session)), ["created 0 at 4", "canceled 0", "created 1 at 4"]);
}

#[test]
fn compacted_watcher_keeps_its_id_until_the_client_cancels_it() {
    for reads_first in [true, false] {
        let (fixture, _other) = compacted();
        let mut session = fixture.session();
        let request = |from| WatchRequest { id: Some(7), from, ..one("a") };
        session.create(request(Some(2))).unwrap();
        let mut messages = if reads_first { drain(&mut session) } else { Vec::new() };
        assert_eq!(session.create(request(None)), Err(CreateWatchError::DuplicateId));
        assert!(session.cancel(7) && !session.cancel(7));
        session.create(request(None)).unwrap();
        messages.extend(drain(&mut session));
        let expected = ["created 7 at 4", "canceled 7, compacted 3", "canceled 7", "created 7 at 4"];
        assert_eq!(summaries(&messages), expected);
        assert_eq!(session.len(), 1);
    }
}

#[test]
fn ids_of_compacted_watchers_that_are_never_canceled_are_limited() {
    let (fixture, _other) = compacted();
    let mut session = fixture.session();
    for _ in 0..2_000 {
        session.create(WatchRequest { from: Some(2), ..one("a") }).unwrap();
        drain(&mut session);
    }
    assert_eq!((0..2_000).filter(|id| session.cancel(*id)).count(), 1_024);
}

#[test]
fn cached_event_at_the_compacted_revision_has_no_previous_record() {
    let (fixture, _other) = compacted();
    let mut session = fixture.session();
    session.create(WatchRequest { from: Some(3), with_previous: true, ..one("a") }).unwrap();
    fixture.settle();
    let Some(WatchMessage::Events { events, .. }) = drain(&mut session).pop() else { panic!("no events") };
    let previous = events.iter().map(|event| event.previous().map(|record| record.mod_revision));
    assert_eq!(previous.collect::<Vec<_>>(), [None, Some(3)]);
}
