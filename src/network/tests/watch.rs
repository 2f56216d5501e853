//! `/v1/watch`: server-sent events.

use serde_json::{Value, json};

use super::Fixture;
use super::raw_client::{Client, request};

/// Metric that counts linearizable reads, here those of the latest revision.
const LINEARIZABLE_READS: &str = "kvorum_reads_linearizable_total";

/// Client-side reader of a server-sent event stream.
struct Stream {
    client: Client,
    text: String,
}

/// Event type, ID and data of a message.
type Message = (String, Option<i64>, Value);

impl Stream {
    #[track_caller]
    fn open(fixture: &Fixture, target: &str, headers: &[(&str, &str)]) -> Self {
        let mut client = fixture.client();
        client.send(&request("GET", target, headers, b""));
        let head = client.head().unwrap();
        assert_eq!((head.status, head.header("content-type")), (200, Some("text/event-stream")));
        assert_eq!(head.header("cache-control"), Some("no-store"));
        Self { client, text: String::new() }
    }

    /// Returns the next message, or `None` at the end of the stream.
    fn next(&mut self) -> Option<Message> {
        let text = loop {
            if let Some((message, rest)) = self.text.split_once("\n\n") {
                let message = message.to_owned();
                self.text = rest.to_owned();
                if message.starts_with("event: heartbeat") {
                    continue;
                }
                break message;
            }
            self.text += &self.client.chunk()?;
        };
        let field = |name: &str| {
            text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).map(str::to_owned)
        };
        let data = serde_json::from_str(&field("data").unwrap()).unwrap();
        Some((field("event").unwrap(), field("id").map(|id| id.parse().unwrap()), data))
    }

    /// Checks that the connection is closed without the chunk that ends a response.
    #[track_caller]
    fn expect_abort(&mut self) {
        assert_eq!((self.text.as_str(), self.client.line()), ("", None));
    }

    #[track_caller]
    fn expect(&mut self, kind: &str, id: i64, data: &Value) {
        let (got_kind, got_id, got_data) = self.next().unwrap();
        assert_eq!((got_kind.as_str(), got_id, &got_data), (kind, Some(id), data));
    }
}

fn put(key: &str, value: &str, created: i64, revision: i64, version: i64) -> Value {
    json!({"type": "put", "key": key, "value": value, "create_revision": created, "mod_revision": revision,
        "version": version})
}

#[test]
fn watch_starts_after_current_revision_with_one_message_per_revision() {
    let t = Fixture::new();
    t.put(b"a", b"0");
    let mut stream = Stream::open(&t, "/v1/watch?prefix=a&previous", &[]);
    stream.expect("created", 2, &json!({"revision": 2}));
    t.request(
        "POST",
        "/v1/txn",
        r#"{"then":[{"put":{"key":"a","value":"1"}},{"put":{"key":"ab","value":"2"}}]}"#,
    );
    t.put(b"b", b"not watched");
    t.request("DELETE", "/v1/kv/a", "");
    let before = json!({"key": "a", "value": "0", "create_revision": 2, "mod_revision": 2, "version": 1});
    let mut first = put("a", "1", 2, 3, 2);
    first["previous"] = before;
    stream.expect("change", 3, &json!({"revision": 3, "events": [first, put("ab", "2", 3, 3, 1)]}));
    let before = json!({"key": "a", "value": "1", "create_revision": 2, "mod_revision": 3, "version": 2});
    let deleted = json!({"type": "delete", "key": "a", "mod_revision": 5, "previous": before});
    stream.expect("change", 5, &json!({"revision": 5, "events": [deleted]}));
    assert_eq!(t.metric(LINEARIZABLE_READS), 1);
}

#[test]
fn watch_resumes_after_last_event_id() {
    let t = Fixture::new();
    for value in [b"1", b"2", b"3"] {
        t.put(b"a", value);
    }
    let mut stream = Stream::open(&t, "/v1/watch?key=a&from_revision=3", &[]);
    stream.expect("created", 2, &json!({"revision": 2}));
    stream.expect("change", 3, &json!({"revision": 3, "events": [put("a", "2", 2, 3, 2)]}));
    drop(stream);
    // `Last-Event-ID` takes precedence over `from_revision`.
    let mut stream = Stream::open(&t, "/v1/watch?key=a&from_revision=3", &[("Last-Event-ID", "3")]);
    stream.expect("created", 3, &json!({"revision": 3}));
    stream.expect("change", 4, &json!({"revision": 4, "events": [put("a", "3", 2, 4, 3)]}));
    assert_eq!(t.metric(LINEARIZABLE_READS), 0, "an explicit start revision needs no linearizable read");
}

#[test]
fn watch_filters_by_event_type() {
    let t = Fixture::new();
    t.grant(7);
    t.put(b"before", b"");
    let mut puts = Stream::open(&t, "/v1/watch?only=put&progress=false", &[]);
    let mut deletes = Stream::open(&t, "/v1/watch?only=delete", &[]);
    for stream in [&mut puts, &mut deletes] {
        stream.expect("created", 2, &json!({"revision": 2}));
    }
    t.request("PUT", "/v1/kv/%FF?lease=7", "v");
    t.request("DELETE", "/v1/kv/%FF", "");
    t.put(b"last", b"");
    let put = json!({"type": "put", "key_base64": "/w==", "value": "v", "create_revision": 3, "mod_revision": 3,
        "version": 1, "lease": 7});
    puts.expect("change", 3, &json!({"revision": 3, "events": [put]}));
    let event = json!({"type": "delete", "key_base64": "/w==", "mod_revision": 4});
    deletes.expect("change", 4, &json!({"revision": 4, "events": [event]}));
    assert_eq!(puts.next().unwrap().1, Some(5));
}

#[test]
fn watch_from_compacted_revision_is_rejected() {
    let t = Fixture::new();
    for _ in 0..5 {
        t.put(b"a", b"");
    }
    t.request("POST", "/v1/compact", r#"{"revision":5}"#);
    let details = t.request("GET", "/v1/watch?from_revision=4", "").error(410, "compacted");
    assert_eq!(details, json!({"requested": 4, "oldest": 5}));
    let details = t.request_with("GET", "/v1/watch", &[("Last-Event-ID", "1")], "").error(410, "compacted");
    assert_eq!(details, json!({"requested": 2, "oldest": 5}));
    let mut stream = Stream::open(&t, "/v1/watch?from_revision=5", &[]);
    stream.expect("created", 4, &json!({"revision": 4}));
    assert_eq!(stream.next().unwrap().1, Some(5));
}

#[test]
fn watch_from_future_revision_is_rejected() {
    let t = Fixture::new();
    t.put(b"a", b"1");
    t.put(b"a", b"2");
    let seen = |id| t.request_with("GET", "/v1/watch", &[("Last-Event-ID", id)], "");
    assert_eq!(seen("5000").error(400, "future_revision"), json!({"requested": 5000, "current": 3}));
    let details = t.request("GET", "/v1/watch?from_revision=5", "").error(400, "future_revision");
    assert_eq!(details, json!({"requested": 5, "current": 3}));
    let mut stream = Stream::open(&t, "/v1/watch?from_revision=4", &[]);
    stream.expect("created", 3, &json!({"revision": 3}));
}

/// `EventSource` stops reconnecting on any status but 200.
#[test]
fn event_source_gets_recoverable_errors_in_stream() {
    let t = Fixture::new();
    for _ in 0..5 {
        t.put(b"a", b"");
    }
    t.request("POST", "/v1/compact", r#"{"revision":5}"#);
    let watch = |t: &Fixture, target, seen| {
        let headers = [("Accept", "text/event-stream"), ("Last-Event-ID", seen)];
        let response = t.request_with("GET", target, &headers, "");
        (response.status, String::from_utf8(response.body).unwrap())
    };
    for (seen, code) in [("1", "compacted"), ("5000", "future_revision")] {
        let (status, text) = watch(&t, "/v1/watch", seen);
        // The ID is reset, so the next attempt starts like the first.
        assert!(status == 200 && text.starts_with("event: error\ndata: {"), "{text}");
        assert!(text.contains(code) && text.ends_with("}\nid\n\n"), "{text}");
    }
    assert_eq!(watch(&t, "/v1/watch?only=all", "5").0, 400);
    let t = Fixture::leaderless();
    let mut stream =
        Stream::open(&t, "/v1/watch", &[("Accept", "text/event-stream"), ("Last-Event-ID", "9")]);
    let text = stream.client.chunk().unwrap();
    assert!(text.starts_with("event: error\ndata: {"), "{text}");
    stream.expect_abort();
    assert!(text.contains("unavailable") && text.ends_with("}\n\n"), "{text}");
}

#[test]
fn large_revision_is_one_message() {
    let t = Fixture::new();
    let value = "\u{1}\\".repeat(100_000);
    for key in [b"a", b"b", b"c"] {
        t.put(key, value.as_bytes());
    }
    let mut stream = Stream::open(&t, "/v1/watch?previous", &[]);
    stream.expect("created", 4, &json!({"revision": 4}));
    t.request(
        "POST",
        "/v1/txn",
        r#"{"then":[{"delete":{"start":"a","end":"d"}},{"put":{"key":"d","value":"v"}}]}"#,
    );
    t.put(b"e", b"last");
    let (kind, id, data) = stream.next().unwrap();
    assert_eq!((kind.as_str(), id, data["events"].as_array().unwrap().len()), ("change", Some(5), 4));
    for event in &data["events"].as_array().unwrap()[..3] {
        assert_eq!(event["previous"]["value"], value);
    }
    assert_eq!(stream.next().unwrap().1, Some(6));
}

#[test]
fn invalid_watch_parameter_is_rejected_by_name() {
    let t = Fixture::new();
    for (query, name) in [
        ("only=all", "only"),
        ("key=a&prefix=b", "combined"),
        ("end=a", "start"),
        ("key=", "empty"),
        ("from_revision=0", "from_revision"),
        ("progress=no", "progress"),
        ("rev=1", "rev"),
    ] {
        let response = t.request("GET", &format!("/v1/watch?{query}"), "");
        response.error(400, "invalid_request");
        assert!(response.message().contains(name), "{query}: {}", response.message());
    }
    for name in ["key", "prefix", "start", "start=a&end"] {
        let response = t.request("GET", &format!("/v1/watch?{name}={}", "k".repeat(65)), "");
        assert_eq!(response.error(413, "too_large")["option"], "max_key_bytes", "{name}");
    }
    for seen in ["x", "-1", "9223372036854775807"] {
        let response = t.request_with("GET", "/v1/watch", &[("Last-Event-ID", seen)], "");
        response.error(400, "invalid_request");
    }
    assert_eq!(t.request("HEAD", "/v1/watch", "").header("content-type"), Some("text/event-stream"));
    t.assert_serves();
}

#[test]
fn watchers_hold_no_request_permit() {
    let t = Fixture::new();
    t.put(b"before", b"");
    let mut streams: Vec<_> = (0..100).map(|_| Stream::open(&t, "/v1/watch?key=a", &[])).collect();
    t.request("PUT", "/v1/kv/a", "v");
    for stream in &mut streams {
        assert_eq!(stream.next().unwrap().0, "created");
        assert_eq!(stream.next().unwrap().1, Some(3));
    }
}

#[test]
fn watch_ends_with_error_after_leader_loss() {
    // The node reports the loss of its leader only after a delay.
    let t = Fixture::without_quorum();
    let mut stream = Stream::open(&t, "/v1/watch?from_revision=1", &[]);
    assert_eq!(stream.next().unwrap().0, "created");
    let (kind, id, data) = stream.next().unwrap();
    assert_eq!((kind.as_str(), id, data["error"]["code"].as_str()), ("error", None, Some("unavailable")));
    stream.expect_abort();
}

#[test]
fn watch_ends_with_error_at_shutdown() {
    let t = Fixture::new();
    let mut stream = Stream::open(&t, "/v1/watch", &[]);
    assert_eq!(stream.next().unwrap().0, "created");
    t.node.run(t.node.replica.service.cancel_watches());
    let (kind, id, data) = stream.next().unwrap();
    assert_eq!((kind.as_str(), id, data["error"]["code"].as_str()), ("error", None, Some("unavailable")));
    stream.expect_abort();
}

#[test]
fn idle_watch_gets_heartbeat_events() {
    let t = Fixture::new();
    t.put(b"a", b"");
    let mut stream = Stream::open(&t, "/v1/watch?progress=false", &[]);
    stream.expect("created", 2, &json!({"revision": 2}));
    assert_eq!(stream.client.chunk().unwrap(), "event: heartbeat\ndata: {\"revision\":2}\nid: 2\n\n");
}

#[test]
fn heartbeat_advances_past_other_keys_and_follows_own_changes() {
    let t = Fixture::new();
    t.put(b"before", b"");
    let mut stream = Stream::open(&t, "/v1/watch?key=a&progress=false", &[]);
    stream.expect("created", 2, &json!({"revision": 2}));
    t.put(b"a", b"");
    t.put(b"other", b"");

    // An idle stream gets one chunk per second.
    let advanced = "event: heartbeat\ndata: {\"revision\":4}\nid: 4\n\n";
    let mut text = String::new();
    for _ in 0..60 {
        text += &stream.client.chunk().unwrap();
        if text.contains(advanced) {
            break;
        }
    }
    let (earlier, _) = text.split_once(advanced).expect("a heartbeat has the latest revision");
    assert!(earlier.contains("event: change") && !earlier.contains("event: progress"), "{text}");
}

#[test]
fn last_event_id_may_be_a_query_parameter() {
    let t = Fixture::new();
    for _ in 0..4 {
        t.put(b"a", b"");
    }
    for (query, headers, start) in [
        ("lastEventId=3&from_revision=2", &[][..], 3),
        ("lastEventId=3", &[("Last-Event-ID", "4")], 4),
        ("lastEventId=&from_revision=3", &[], 2),
    ] {
        Stream::open(&t, &format!("/v1/watch?{query}"), headers).expect(
            "created",
            start,
            &json!({"revision": start}),
        );
    }
    t.request("GET", "/v1/watch?lastEventId=x", "").error(400, "invalid_request");
}
