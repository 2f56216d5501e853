//! Tests of watches against mock nodes: requests, messages, and resuming without gaps or duplicates.

use serde_json::{Value, json};

use super::*;
use kvorum_mock_server::{MockServer, Request, Step};

const LONG: Duration = Duration::from_secs(60);

fn client(nodes: &[&MockServer], timeout: Duration) -> Client {
    Client::builder().endpoints(nodes.iter().map(|node| node.addr())).timeout(timeout).build().unwrap()
}

fn at(revision: i64) -> Value {
    json!({ "revision": revision })
}

fn created(revision: i64) -> (&'static str, i64, Value) {
    ("created", revision, at(revision))
}

fn change(revision: i64) -> (&'static str, i64, Value) {
    let put = json!({ "type": "put", "key": "k", "value": revision.to_string(), "create_revision": 2,
                      "mod_revision": revision, "version": revision });
    ("change", revision, json!({ "revision": revision, "events": [put] }))
}

fn error(code: &str) -> (&'static str, i64, Value) {
    ("error", 0, json!({ "error": { "code": code, "message": "m", "details": { "oldest": 9 } } }))
}

/// Returns the revisions of the next `count` changes, and the error if one occurs first.
async fn changes(watch: &mut Watch, count: usize) -> (Vec<i64>, Option<Error>) {
    let mut revisions = Vec::new();
    while revisions.len() < count {
        match watch.message().await {
            Ok(WatchMessage::Change { revision, .. }) => revisions.push(revision),
            Ok(_) => {}
            Err(error) => return (revisions, Some(error)),
        }
    }
    (revisions, None)
}

fn resumed_after(request: &Request) -> Option<&str> {
    request.header("last-event-id")
}

#[tokio::test]
async fn watch_options_map_to_query() {
    let node = MockServer::steps([Step::events(&[created(4)], true)]).await;
    let client = client(&[&node], LONG);
    let options = WatchOptions {
        range: Range::prefix("a b/"),
        from_revision: Some(5),
        previous: true,
        only: Some(EventKind::Delete),
    };
    let mut watch = client.watch(options);
    assert_eq!(watch.message().await, Ok(WatchMessage::Created { revision: 4 }));
    client
        .watch(WatchOptions { range: Range::key([0xff]), ..WatchOptions::default() })
        .message()
        .await
        .unwrap();
    client.watch(WatchOptions::default()).message().await.unwrap();
    // The API does not accept an end without a start.
    let range = Range::Between { start: None, end: Some("b".into()) };
    client.watch(WatchOptions { range, ..WatchOptions::default() }).message().await.unwrap();
    let targets: Vec<_> = node.requests().iter().map(|request| request.target.clone()).collect();
    let expected = [
        "/v1/watch?prefix=a%20b%2F&from_revision=5&previous=true&only=delete",
        "/v1/watch?key=%FF",
        "/v1/watch",
        "/v1/watch?start=%00&end=b",
    ];
    assert_eq!(targets, expected);
    assert_eq!(node.requests()[0].header("accept"), Some("text/event-stream, application/json"));
}

#[tokio::test]
async fn events_decode_with_all_fields() {
    let item = json!({ "key": "a", "value": "0", "create_revision": 3, "mod_revision": 3, "version": 1 });
    let events = json!({ "revision": 7, "events": [
        { "type": "put", "key": "a", "value_base64": "/w==", "create_revision": 3, "mod_revision": 7,
          "version": 2, "lease": 5, "previous": item },
        { "type": "delete", "key": "b", "mod_revision": 7 },
    ]});
    let node = MockServer::steps([Step::events(&[created(6), ("change", 7, events)], true)]).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    watch.message().await.unwrap();
    let Ok(WatchMessage::Change { revision: 7, events }) = watch.message().await else {
        panic!("expected a change")
    };
    let [put, delete] = events.as_slice() else { panic!("expected two events") };
    let Event::Put { item, previous } = put else { panic!("expected a put") };
    assert_eq!((item.value.as_deref(), item.version, item.lease), (Some(&[0xff][..]), 2, Some(5)));
    assert_eq!(previous.as_ref().and_then(|item| item.value.as_deref()), Some(&b"0"[..]));
    assert_eq!(*delete, Event::Delete { key: "b".into(), previous: None });
    assert_eq!(watch.revision(), Some(7));
}

#[tokio::test]
async fn watch_resumes_on_next_endpoint_without_gap_or_duplicate() {
    let first = MockServer::steps([Step::events(&[created(4), change(5), change(7)], false)]).await;
    // The second node repeats the last delivered revision, as a node may that treats it as an inclusive
    // bound.
    let second =
        MockServer::steps([Step::events(&[created(7), change(7), change(8), change(9)], true)]).await;
    let mut watch = client(&[&first, &second], LONG).watch(WatchOptions::default());
    assert_eq!(changes(&mut watch, 4).await, (vec![5, 7, 8, 9], None));
    assert_eq!(resumed_after(&first.requests()[0]), None);
    assert_eq!(resumed_after(&second.requests()[0]), Some("7"));
}

#[tokio::test]
async fn progress_advances_resume_revision() {
    let steps = [
        Step::events(&[created(4), ("progress", 20, at(20))], false),
        Step::events(&[created(20), ("progress", 20, at(20)), change(21)], true),
    ];
    let node = MockServer::steps(steps).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    assert_eq!(watch.message().await, Ok(WatchMessage::Created { revision: 4 }));
    assert_eq!(watch.message().await, Ok(WatchMessage::Progress { revision: 20 }));
    assert!(matches!(watch.message().await, Ok(WatchMessage::Change { revision: 21, .. })));
    assert_eq!(resumed_after(&node.requests()[1]), Some("20"));
}

#[tokio::test]
async fn heartbeat_advances_resume_revision() {
    let steps = [
        Step::events(&[created(4), ("heartbeat", 4, at(4)), ("heartbeat", 20, at(20))], false),
        Step::events(&[created(20), change(21)], true),
    ];
    let node = MockServer::steps(steps).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    assert_eq!(changes(&mut watch, 1).await, (vec![21], None));
    assert_eq!(resumed_after(&node.requests()[1]), Some("20"));
}

#[tokio::test]
async fn watch_fails_over_from_stopping_node() {
    let first = MockServer::steps([Step::events(&[created(4), change(5), error("unavailable")], true)]).await;
    let second = MockServer::steps([Step::events(&[created(5), change(6)], true)]).await;
    let mut watch = client(&[&first, &second], LONG).watch(WatchOptions::default());
    assert_eq!(changes(&mut watch, 2).await, (vec![5, 6], None));
}

#[tokio::test]
async fn truncated_message_is_not_delivered() {
    let Step::Stream { mut body, .. } = Step::events(&[created(4), change(5)], false) else {
        panic!("expected a stream")
    };
    body.truncate(body.len() - 1);
    let steps = [Step::Stream { body, keep_open: false }, Step::events(&[created(4), change(5)], true)];
    let node = MockServer::steps(steps).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    assert_eq!(changes(&mut watch, 1).await, (vec![5], None));
    assert_eq!(resumed_after(&node.requests()[1]), Some("4"));
}

#[tokio::test]
async fn compaction_ends_watch_permanently() {
    let node = MockServer::steps([Step::events(&[created(4), change(5), error("compacted")], true)]).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    let (revisions, error) = changes(&mut watch, 2).await;
    let Some(Error::Api { status: 410, code, details, .. }) = error else { panic!("{error:?}") };
    assert_eq!((revisions, code.as_str(), details.get("oldest")), (vec![5], "compacted", Some(&9.into())));
    assert_eq!(watch.message().await.unwrap_err().code(), "compacted");
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn compacted_start_revision_is_rejected() {
    let node = MockServer::steps([Step::error(410, "compacted")]).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    assert_eq!(watch.message().await.unwrap_err().code(), "compacted");
}

#[tokio::test]
async fn watch_ends_if_resume_would_leave_gap() {
    let steps = [Step::events(&[created(4), change(5)], false), Step::events(&[created(9)], true)];
    let node = MockServer::steps(steps).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    let (revisions, error) = changes(&mut watch, 2).await;
    assert!(revisions == [5] && matches!(error, Some(Error::Protocol { .. })), "{error:?}");
}

#[tokio::test]
async fn watch_times_out_if_no_node_serves_it() {
    let node = MockServer::steps([Step::events(&[], false)]).await;
    let mut watch = client(&[&node], Duration::from_millis(700)).watch(WatchOptions::default());
    let error = watch.message().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    let requests = node.requests().len();
    assert!(requests < 12, "{requests} requests in 700 ms are too many for a backoff");
}

#[tokio::test]
async fn resumed_watch_skips_nothing() {
    let invalid = ("change", 6, json!({ "revision": 6 }));
    let steps = [
        Step::events(&[created(4), change(5), invalid, change(7)], true),
        Step::events(&[created(5), change(6), change(7)], true),
    ];
    let node = MockServer::steps(steps).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    assert!(changes(&mut watch, 2).await.1.is_some());
    watch.resume();
    assert_eq!(changes(&mut watch, 2).await, (vec![6, 7], None));
    assert_eq!(resumed_after(&node.requests()[1]), Some("5"));
}

#[tokio::test]
async fn watch_message_is_cancel_safe() {
    let node = MockServer::steps([Step::events(&[created(4), change(5), change(6)], true)]).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    let mut received = Vec::new();
    let mut timeout = Duration::ZERO;
    while received.len() < 3 {
        // Wherever the future is dropped, the next call must continue from there.
        timeout += Duration::from_micros(50);
        if let Ok(message) = tokio::time::timeout(timeout, watch.message()).await {
            received.push(message.unwrap());
        }
    }
    let revisions = received.iter().filter_map(|message| match message {
        WatchMessage::Change { revision, .. } => Some(*revision),
        WatchMessage::Created { .. } | WatchMessage::Progress { .. } => None,
    });
    assert_eq!(revisions.collect::<Vec<_>>(), [5, 6]);
}

#[tokio::test]
async fn watch_stream_survives_reconnect_and_ends_after_error() {
    let first = Step::events(&[created(4), change(5)], false);
    let node =
        MockServer::steps([first, Step::events(&[created(5), change(6), error("compacted")], true)]).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    let received: Vec<_> = watch.by_ref().map(|received| received.is_ok()).collect().await;
    assert_eq!((received, watch.revision()), (vec![true, true, true, false], Some(6)));
}

#[tokio::test]
async fn invalid_message_ends_watch_without_reconnect() {
    let Step::Stream { mut body, .. } = Step::events(&[created(4), change(5)], true) else {
        panic!("expected a stream")
    };
    body.extend_from_slice(b"event: change\ndata: \xff\n\n");
    let node = MockServer::steps([Step::Stream { body, keep_open: true }]).await;
    let mut watch = client(&[&node], LONG).watch(WatchOptions::default());
    let (revisions, error) = changes(&mut watch, 2).await;
    assert!(matches!(error, Some(Error::Protocol { .. })), "{error:?}");
    assert_eq!((revisions, watch.message().await.err(), node.requests().len()), (vec![5], error, 1));

    let large = ("change", 6, json!({ "revision": 6, "events": [], "more": "x".repeat(1_000) }));
    let node = MockServer::steps([Step::events(&[created(4), change(5), large], true)]).await;
    let mut watch = client(&[&node], LONG).watch_with_limit(WatchOptions::default(), 1_000);
    let (revisions, error) = changes(&mut watch, 2).await;
    let message = error.map_or_default(|error| error.to_string());
    assert!(message.contains("larger than 1000 bytes"), "{message}");
    assert_eq!((revisions, node.requests().len()), (vec![5], 1));
}
