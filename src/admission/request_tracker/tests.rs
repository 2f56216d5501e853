//! Limits of users, and what the access log tells of requests.

use std::path::PathBuf;

use bytes::Bytes;
use serde_json::{Value, json};

use super::*;
use crate::command::{Command, DeleteOp, Op, PutOp, Txn, Write};
use crate::keyspace::KeyRange;

const GRPC: Front = Front { name: "grpc", streams: false };
const STREAM: Front = Front { name: "grpc", streams: true };

fn user(name: &str) -> Author {
    Author::User { name: name.to_owned(), at: 1 }
}

fn open(options: &VisitOptions<'_>) -> Visits {
    Visits::open(options, &InflightBytes::new(1 << 20), &Refusals::new(1)).unwrap().unwrap()
}

fn begin(visits: &Visits, front: Front) -> Arc<Visit> {
    visits.begin(front, || "/etcdserverpb.KV/Put".into(), "10.0.0.7:50000".parse().ok())
}

struct Log {
    dir: tempfile::TempDir,
    visits: Visits,
}

impl Log {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let visits = open(&VisitOptions { log: Some(&dir.path().join("log")), ..VisitOptions::default() });
        Self { dir, visits }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// All lines so far, without what differs from run to run.
    fn lines(&self) -> Vec<Value> {
        self.visits.flush();
        let text = std::fs::read_to_string(self.path()).unwrap();
        let line = |line| {
            let mut line: Value = serde_json::from_str(line).unwrap();
            let line_ = line.as_object_mut().unwrap();
            assert!(line_.remove("time").unwrap().as_str().unwrap().ends_with('Z'));
            assert!(line_.remove("duration_us").unwrap().is_u64());
            line
        };
        text.lines().map(line).collect()
    }
}

#[test]
fn without_limits_and_log_there_are_no_visits() {
    assert!(
        Visits::open(&VisitOptions::default(), &InflightBytes::new(1), &Refusals::new(1)).unwrap().is_none()
    );
}

#[test]
fn a_line_says_who_asked_for_which_keys_and_what_came_of_it_and_no_value() {
    let log = Log::new();
    let visit = begin(&log.visits, GRPC);
    let put = |key: &'static [u8]| {
        Op::Put(PutOp { key: key.into(), value: Some("secret".into()), lease: Some(7), want_previous: false })
    };
    let delete = Op::Delete(DeleteOp { keys: KeyRange::From("m".into()), want_previous: false });
    let txn = Txn { compares: Vec::new(), success: vec![put(b"k"), put(b"\xff")], failure: vec![delete] };
    let command = Command::of(Write::Txn(txn));
    // Requests may be looked at more than once.
    for _ in 0..2 {
        visit.note(Some(&user("bob")), Request::Write(&command)).unwrap();
    }
    visit.end("OK");
    visit.end("never");
    drop(begin(&log.visits, GRPC));
    let login = begin(&log.visits, GRPC);
    login.note_login("eve");
    login.end("InvalidArgument");

    let common = json!({ "from": "10.0.0.7:50000", "api": "grpc", "method": "/etcdserverpb.KV/Put" });
    let with = |more: Value| {
        let mut line = common.clone();
        line.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        line
    };
    let keys = json!([
        { "permission": "write", "key": "k" },
        { "permission": "write", "lease": 7 },
        { "permission": "write", "key_base64": "/w==" },
        { "permission": "write", "key": "m", "range_end": "\0" },
    ]);
    assert_eq!(
        log.lines(),
        [
            with(json!({ "user": "bob", "keys": keys, "outcome": "OK" })),
            with(json!({ "user": null, "keys": [], "outcome": "canceled" })),
            with(json!({ "user": null, "login": "eve", "keys": [], "outcome": "InvalidArgument" })),
        ]
    );
    assert!(!std::fs::read_to_string(log.path()).unwrap().contains("secret"));
}

#[test]
fn what_a_stream_asks_for_is_told_at_once() {
    let log = Log::new();
    let visit = begin(&log.visits, STREAM);
    let keys = KeyRange::prefix("a");
    visit.note_opened(Some(&user("bob")), Request::Read(&keys), "OK");
    let lines = log.lines();
    assert_eq!((lines.len(), &lines[0]["is_open"], &lines[0]["outcome"]), (1, &json!(true), &json!("OK")));
    assert_eq!(lines[0]["keys"], json!([{ "permission": "read", "key": "a", "range_end": "b" }]));
    drop(visit);
    assert_eq!(log.lines().len(), 2);
}

#[test]
fn an_answer_that_is_a_stream_has_a_line_when_it_begins_and_one_when_it_ends() {
    let log = Log::new();
    let visit = begin(&log.visits, GRPC);
    visit.note(Some(&user("bob")), Request::Read(&KeyRange::prefix("a"))).unwrap();
    visit.go_on();
    visit.end("200");
    drop(visit);
    let lines = log.lines();
    let told: Vec<_> = lines.iter().map(|line| (&line["user"], &line["outcome"], &line["is_open"])).collect();
    let bob = json!("bob");
    assert_eq!(told, [(&bob, &json!("200"), &json!(true)), (&bob, &json!("canceled"), &Value::Null)]);
}

#[test]
fn a_file_that_was_moved_is_made_anew() {
    let log = Log::new();
    drop(begin(&log.visits, GRPC));
    assert_eq!(log.lines().len(), 1);
    let moved = log.dir.path().join("log.1");
    std::fs::rename(log.path(), &moved).unwrap();
    drop(begin(&log.visits, GRPC));
    drop(begin(&log.visits, GRPC));
    assert_eq!(log.lines().len(), 2);
    assert_eq!(std::fs::read_to_string(moved).unwrap().lines().count(), 1);
}

#[test]
fn a_log_that_cannot_be_opened_is_refused_with_its_name() {
    let path = PathBuf::from("/nowhere/access.jsonl");
    let options = VisitOptions { log: Some(&path), ..VisitOptions::default() };
    let refusal = Visits::open(&options, &InflightBytes::new(1), &Refusals::new(1)).unwrap_err().to_string();
    assert!(refusal.contains("/nowhere/access.jsonl"), "{refusal}");
}

#[test]
fn a_user_has_so_many_requests_in_flight_and_keeps_nobody_else_out() {
    let (options, refusals) =
        (VisitOptions { max_user_requests: 2, ..VisitOptions::default() }, Refusals::new(1));
    let visits = Visits::open(&options, &InflightBytes::new(1), &refusals).unwrap().unwrap();
    let asks = |front, author: &Author| {
        let visit = begin(&visits, front);
        visit.note(Some(author), Request::Look).map(|()| visit)
    };
    let bob = user("bob");
    let first = asks(GRPC, &bob).unwrap();
    first.note(Some(&bob), Request::Look).expect("a request takes one place");
    let _second = asks(GRPC, &bob).unwrap();
    assert!(matches!(asks(GRPC, &bob), Err(Error::Overloaded { reason, .. }) if reason.contains("\"bob\"")));
    let _others = [
        asks(GRPC, &user("eve")).unwrap(),
        asks(GRPC, &Author::Operator).unwrap(),
        asks(GRPC, &Author::Anonymous).unwrap(),
        asks(STREAM, &bob).unwrap(),
    ];
    let other = {
        first.wait();
        asks(GRPC, &bob).expect("who waits for others does not keep them out")
    };
    first.note(Some(&bob), Request::Look).expect("it goes on all the same");
    drop(other);
    let first = asks(GRPC, &bob).unwrap();
    // The answer is made, though somebody may still look at the request.
    first.end("");
    let _third = asks(GRPC, &bob).unwrap();
    assert!(asks(GRPC, &bob).is_err());
    let mut figures = Figures::default();
    refusals.figures(&mut figures);
    let text = figures.encode(crate::metrics::Form::Classic);
    assert!(text.contains("reason=\"user_inflight\"} 2\n"), "{text}");
}

#[test]
fn the_bytes_of_a_users_requests_and_answers_have_a_bound() {
    let all = InflightBytes::new(1 << 20);
    let options = VisitOptions { max_user_bytes: 100_000, ..VisitOptions::default() };
    let visits = Visits::open(&options, &all, &Refusals::new(1)).unwrap().unwrap();
    let put = |bytes: usize| Command::put("k", Bytes::from(vec![0; bytes]));
    let (first, second) = (begin(&visits, GRPC), begin(&visits, GRPC));
    let bob = user("bob");
    first.note(Some(&bob), Request::Write(&put(60_000))).unwrap();
    assert_eq!(all.held(), 0, "the front counts the request among those of all");
    assert!(second.note(Some(&bob), Request::Write(&put(60_000))).is_err());
    second.note(Some(&bob), Request::Look).unwrap();
    let answers = second.inflight().unwrap();
    assert!(answers.hold_answer(60_000).is_none());
    let refused = |bytes| second.no_room(bytes).map(|error| error.code());
    assert_eq!((refused(60_000), refused(100_001)), (Some("throttled"), Some("response_too_large")));
    let answer = answers.hold_answer(30_000).unwrap();
    drop((first, second));
    assert_eq!(all.held(), 30_000, "until it has left");
    drop(answer);
    assert_eq!(all.held(), 0);
}
