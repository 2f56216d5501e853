//! `/v1/watch`: server-sent events.

use serde_json::{Value, json};

use super::Fixture;
use super::raw_client::{Client, request};

/// The figure of questions for the newest revision that a leader confirms.
const QUESTIONS: &str = "kvorum_reads_linearizable_total";

/// A stream of messages, as a client reads them.
struct Stream {
    client: Client,
    text: String,
}

/// Kind, id and data of a message.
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

    /// The next message; `None` at the end of the stream.
    fn next(&mut self) -> Option<Message> {
        let text = loop {
            if let Some((message, rest)) = self.text.split_once("\n\n") {
                let message = message.to_owned();
                self.text = rest.to_owned();
                // Comments are signs of life.
                if message.starts_with(':') {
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
fn a_revision_is_one_message_and_begins_after_what_is_known() {
    let t = Fixture::new();
    t.put(b"a", b"0");
    let mut stream = Stream::open(&t, "/v1/watch?prefix=a&previous", &[]);
    stream.expect("created", 2, &json!({"revision": 2}));
    t.call(
        "POST",
        "/v1/txn",
        r#"{"then":[{"put":{"key":"a","value":"1"}},{"put":{"key":"ab","value":"2"}}]}"#,
    );
    t.put(b"b", b"not watched");
    t.call("DELETE", "/v1/kv/a", "");
    let before = json!({"key": "a", "value": "0", "create_revision": 2, "mod_revision": 2, "version": 1});
    let mut first = put("a", "1", 2, 3, 2);
    first["previous"] = before;
    stream.expect("change", 3, &json!({"revision": 3, "events": [first, put("ab", "2", 3, 3, 1)]}));
    let before = json!({"key": "a", "value": "1", "create_revision": 2, "mod_revision": 3, "version": 2});
    let gone = json!({"type": "delete", "key": "a", "mod_revision": 5, "previous": before});
    stream.expect("change", 5, &json!({"revision": 5, "events": [gone]}));
    assert_eq!(t.figure(QUESTIONS), 1);
}

#[test]
fn a_client_that_comes_back_goes_on_behind_what_it_saw() {
    let t = Fixture::new();
    for value in [b"1", b"2", b"3"] {
        t.put(b"a", value);
    }
    let mut stream = Stream::open(&t, "/v1/watch?key=a&from_revision=3", &[]);
    stream.expect("created", 2, &json!({"revision": 2}));
    stream.expect("change", 3, &json!({"revision": 3, "events": [put("a", "2", 2, 3, 2)]}));
    drop(stream);
    // Its last id wins over the revision at which it once began.
    let mut stream = Stream::open(&t, "/v1/watch?key=a&from_revision=3", &[("Last-Event-ID", "3")]);
    stream.expect("created", 3, &json!({"revision": 3}));
    stream.expect("change", 4, &json!({"revision": 4, "events": [put("a", "3", 2, 4, 3)]}));
    assert_eq!(t.figure(QUESTIONS), 0, "nobody asked for the present");
}

#[test]
fn a_client_is_told_only_the_changes_that_it_wants() {
    let t = Fixture::new();
    t.grant(7);
    t.put(b"before", b"");
    let mut puts = Stream::open(&t, "/v1/watch?only=put&progress=false", &[]);
    let mut deletes = Stream::open(&t, "/v1/watch?only=delete", &[]);
    for stream in [&mut puts, &mut deletes] {
        stream.expect("created", 2, &json!({"revision": 2}));
    }
    t.call("PUT", "/v1/kv/%FF?lease=7", "v");
    t.call("DELETE", "/v1/kv/%FF", "");
    t.put(b"last", b"");
    let put = json!({"type": "put", "key_base64": "/w==", "value": "v", "create_revision": 3, "mod_revision": 3,
        "version": 1, "lease": 7});
    puts.expect("change", 3, &json!({"revision": 3, "events": [put]}));
    let gone = json!({"type": "delete", "key_base64": "/w==", "mod_revision": 4});
    deletes.expect("change", 4, &json!({"revision": 4, "events": [gone]}));
    assert_eq!(puts.next().unwrap().1, Some(5));
}

#[test]
fn a_stream_that_would_begin_with_compacted_changes_is_refused() {
    let t = Fixture::new();
    for _ in 0..5 {
        t.put(b"a", b"");
    }
    t.call("POST", "/v1/compact", r#"{"revision":5}"#);
    let details = t.call("GET", "/v1/watch?from_revision=4", "").error(410, "compacted");
    assert_eq!(details, json!({"requested": 4, "oldest": 5}));
    let details = t.call_with("GET", "/v1/watch", &[("Last-Event-ID", "1")], "").error(410, "compacted");
    assert_eq!(details, json!({"requested": 2, "oldest": 5}));
    let mut stream = Stream::open(&t, "/v1/watch?from_revision=5", &[]);
    stream.expect("created", 4, &json!({"revision": 4}));
    assert_eq!(stream.next().unwrap().1, Some(5));
}

#[test]
fn an_id_that_nobody_can_have_seen_is_refused() {
    let t = Fixture::new();
    t.put(b"a", b"1");
    t.put(b"a", b"2");
    let seen = |id| t.call_with("GET", "/v1/watch", &[("Last-Event-ID", id)], "");
    assert_eq!(seen("5000").error(400, "future_revision"), json!({"requested": 5000, "current": 3}));
    let details = t.call("GET", "/v1/watch?from_revision=5", "").error(400, "future_revision");
    assert_eq!(details, json!({"requested": 5, "current": 3}));
    let mut stream = Stream::open(&t, "/v1/watch?from_revision=4", &[]);
    stream.expect("created", 3, &json!({"revision": 3}));
}

/// `EventSource` gives up for good on any status but 200.
#[test]
fn a_client_that_reads_events_alone_is_told_in_the_stream_what_it_can_recover_from() {
    let t = Fixture::new();
    for _ in 0..5 {
        t.put(b"a", b"");
    }
    t.call("POST", "/v1/compact", r#"{"revision":5}"#);
    let told = |t: &Fixture, target, seen| {
        let headers = [("Accept", "text/event-stream"), ("Last-Event-ID", seen)];
        let answer = t.call_with("GET", target, &headers, "");
        (answer.status, String::from_utf8(answer.body).unwrap())
    };
    for (seen, code) in [("1", "compacted"), ("5000", "future_revision")] {
        let (status, text) = told(&t, "/v1/watch", seen);
        // Without an id the next attempt begins as the first did.
        assert!(status == 200 && text.starts_with("id\nevent: error\ndata: {"), "{text}");
        assert!(text.contains(code) && text.ends_with("}\n\n"), "{text}");
    }
    assert_eq!(told(&t, "/v1/watch?only=all", "5").0, 400);
    let (status, text) = told(&Fixture::leaderless(), "/v1/watch", "9");
    assert!(status == 200 && text.starts_with("event: error\ndata: {"), "{text}");
    assert!(text.contains("unavailable") && text.ends_with("}\n\n"), "{text}");
}

#[test]
fn a_large_revision_is_one_message_all_the_same() {
    let t = Fixture::new();
    let value = "\u{1}\\".repeat(100_000);
    for key in [b"a", b"b", b"c"] {
        t.put(key, value.as_bytes());
    }
    let mut stream = Stream::open(&t, "/v1/watch?previous", &[]);
    stream.expect("created", 4, &json!({"revision": 4}));
    t.call(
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
fn a_parameter_that_makes_no_sense_is_refused_by_name() {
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
        let answer = t.call("GET", &format!("/v1/watch?{query}"), "");
        answer.error(400, "invalid_request");
        assert!(answer.message().contains(name), "{query}: {}", answer.message());
    }
    for name in ["key", "prefix", "start", "start=a&end"] {
        let answer = t.call("GET", &format!("/v1/watch?{name}={}", "k".repeat(65)), "");
        assert_eq!(answer.error(413, "too_large")["option"], "max_key_bytes", "{name}");
    }
    for seen in ["x", "-1", "9223372036854775807"] {
        let answer = t.call_with("GET", "/v1/watch", &[("Last-Event-ID", seen)], "");
        answer.error(400, "invalid_request");
    }
    assert_eq!(t.call("HEAD", "/v1/watch", "").header("content-type"), Some("text/event-stream"));
    t.assert_serves();
}

#[test]
fn watchers_take_no_place_of_a_request() {
    let t = Fixture::new();
    t.put(b"before", b"");
    let mut streams: Vec<_> = (0..100).map(|_| Stream::open(&t, "/v1/watch?key=a", &[])).collect();
    t.call("PUT", "/v1/kv/a", "v");
    for stream in &mut streams {
        assert_eq!(stream.next().unwrap().0, "created");
        assert_eq!(stream.next().unwrap().1, Some(3));
    }
}

#[test]
fn a_stream_ends_with_a_reason_when_the_node_has_had_no_leader_for_some_time() {
    // It takes a moment to say so.
    let t = Fixture::leaderless_and_patient();
    let mut stream = Stream::open(&t, "/v1/watch?from_revision=1", &[]);
    assert_eq!(stream.next().unwrap().0, "created");
    let (kind, id, data) = stream.next().unwrap();
    assert_eq!((kind.as_str(), id, data["error"]["code"].as_str()), ("error", None, Some("unavailable")));
    assert!(stream.next().is_none());
}

#[test]
fn a_stream_ends_with_a_reason_when_the_node_stops() {
    let t = Fixture::new();
    let mut stream = Stream::open(&t, "/v1/watch", &[]);
    assert_eq!(stream.next().unwrap().0, "created");
    t.node.run(t.node.replica.service.end_watches());
    let (kind, id, data) = stream.next().unwrap();
    assert_eq!((kind.as_str(), id, data["error"]["code"].as_str()), ("error", None, Some("unavailable")));
    assert!(stream.next().is_none());
}
