//! Resume points: the revisions after which a reconnecting client watches again.

use super::*;

/// Returns the header revision and the last event's revision of each event message.
fn headers(messages: &[WatchMessage]) -> Vec<(i64, i64)> {
    let header = |message: &WatchMessage| {
        let WatchMessage::Events { revision, events, .. } = message else { return None };
        Some((*revision, events.last()?.revision()))
    };
    messages.iter().filter_map(header).collect()
}

#[test]
fn backlog_headers_are_the_revisions_of_their_last_events() {
    let fixture = Fixture::with_cache(WatchOptions::default(), 0);
    for _ in 0..900 {
        fixture.put("a");
    }
    let mut session = fixture.session();
    session.create(WatchRequest { from: Some(2), ..one("a") }).unwrap();
    let mut messages = Vec::new();
    while fixture.catch_up() {
        messages.extend(drain(&mut session));
    }
    assert_eq!(summary(&messages[0]), "created 0 at 901");
    assert_eq!(delivered(&messages).len(), 900);
    let headers = headers(&messages);
    assert!(headers.len() > 1 && headers.iter().all(|(header, last)| header == last), "{headers:?}");
}

#[test]
fn live_header_ignores_later_revisions_and_canceled_has_the_stores() {
    let fixture = Fixture::new(WatchOptions::default());
    let mut session = fixture.session();
    session.create(WatchRequest { no_delete: true, ..one("a") }).unwrap();
    fixture.put("a");
    fixture.write(&[(b"a", None)]);
    fixture.settle();
    // Committed, but not dispatched yet.
    fixture.put("a");
    session.cancel(0);
    let messages = drain(&mut session);
    assert_eq!(headers(&messages), [(2, 2)]);
    assert!(matches!(messages.last(), Some(WatchMessage::Canceled { revision: 4, .. })), "{messages:?}");
}

#[test]
fn fragments_of_one_response_share_its_header() {
    let fixture = Fixture::new(WatchOptions { message_bytes: 300, ..WatchOptions::default() });
    let mut session = fixture.session();
    session.create(WatchRequest { fragment: true, ..prefix("") }).unwrap();
    let value = Some([b'v'; 80].as_slice());
    fixture.write(&[(b"a", value), (b"b", value), (b"c", value)]);
    fixture.put("d");
    fixture.settle();
    let messages = drain(&mut session);
    assert_eq!(summaries(&messages)[1..], ["2 events for 0, more", "1 events for 0", "1 events for 0"]);
    assert_eq!(headers(&messages), [(2, 2), (2, 2), (3, 3)]);
}

#[test]
fn progress_request_waits_for_start_revision_of_every_watcher() {
    let fixture = Fixture::new(WatchOptions::default());
    let (mut session, mut other) = (fixture.session(), fixture.session());
    other.create(one("a")).unwrap();
    for from in [None, Some(4), Some(3)] {
        session.create(WatchRequest { from, ..one("a") }).unwrap();
    }
    drain(&mut session);
    session.request_progress();
    other.request_progress();
    assert_eq!(summaries(&drain(&mut other)), ["created 0 at 1", "progress of -1: 1"]);
    while fixture.put("b") < 4 {
        fixture.settle();
        assert_eq!(summaries(&drain(&mut session)), [""; 0]);
    }
    fixture.settle();
    assert_eq!(summaries(&drain(&mut session)), ["progress of -1: 4"]);
}

#[test]
fn progress_request_completes_when_future_watcher_is_canceled() {
    let fixture = Fixture::new(WatchOptions::default());
    let mut session = fixture.session();
    session.create(one("a")).unwrap();
    session.create(WatchRequest { from: Some(i64::MAX), ..one("a") }).unwrap();
    drain(&mut session);
    session.request_progress();
    assert!(session.cancel(1));
    assert_eq!(summaries(&drain(&mut session)), ["canceled 1", "progress of -1: 1"]);
}

#[test]
fn pending_progress_is_not_older_than_a_later_created_response() {
    let fixture = Fixture::new(WatchOptions::default());
    let mut session = fixture.session();
    session.create(one("a")).unwrap();
    fixture.put("b");
    session.request_progress();
    fixture.put("b");
    session.create(one("b")).unwrap();
    while fixture.dispatch(1) {}
    assert_eq!(summaries(&drain(&mut session)), ["created 0 at 1", "created 1 at 3", "progress of -1: 3"]);
}

#[test]
fn pending_progress_is_not_older_than_events_that_catch_up_has_sent() {
    let fixture = Fixture::with_cache(WatchOptions::default(), 0);
    // Another client keeps dispatch from skipping ahead.
    let (mut other, mut session) = (fixture.session(), fixture.session());
    other.create(one("b")).unwrap();
    fixture.put("a");
    fixture.settle();
    session.create(WatchRequest { from: Some(2), ..one("a") }).unwrap();
    session.request_progress();
    fixture.put("a");
    assert!(fixture.catch_up());
    fixture.settle();
    assert_eq!(summaries(&drain(&mut session)), ["created 0 at 2", "2 events for 0", "progress of -1: 3"]);
}
