//! Tests for per-user limits and the contents of the access log.

use std::path::PathBuf;

use bytes::Bytes;
use kvorum_core::auth::{AuthChange, Permission, PermissionType};
use kvorum_core::command::{Command, DeleteOp, Op, PutOp, Txn, Write};
use kvorum_core::keyspace::KeyRange;
use serde_json::{Value, json};

use super::*;

const GRPC: RequestSource = RequestSource { name: "grpc", is_streaming: false };
const STREAM: RequestSource = RequestSource { name: "grpc", is_streaming: true };

fn user(name: &str) -> Principal {
    Principal::user(name, 1)
}

fn open(options: &TrackerOptions<'_>) -> RequestTracker {
    RequestTracker::open(
        options,
        &FairShareBudget::new(&MemoryBudget::new(1 << 20)),
        &OverloadReporter::new(1),
    )
    .unwrap()
    .unwrap()
}

fn begin(tracker: &RequestTracker, source: RequestSource) -> Arc<TrackedRequest> {
    tracker.begin(source, || "/etcdserverpb.KV/Put".into(), "10.0.0.7:50000".parse().ok(), None)
}

struct Log {
    dir: tempfile::TempDir,
    tracker: RequestTracker,
}

impl Log {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tracker =
            open(&TrackerOptions { log: Some(&dir.path().join("log")), ..TrackerOptions::default() });
        Self { dir, tracker }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// Returns all lines so far, without the fields that vary between runs.
    fn lines(&self) -> Vec<Value> {
        self.tracker.flush();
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
fn tracker_is_disabled_without_limits_or_log() {
    assert!(
        RequestTracker::open(
            &TrackerOptions::default(),
            &FairShareBudget::new(&MemoryBudget::new(1)),
            &OverloadReporter::new(1)
        )
        .unwrap()
        .is_none()
    );
}

#[test]
fn access_log_names_the_granted_keys_and_only_a_valid_traceparent() {
    let log = Log::new();
    let grant = Permission { keys: KeyRange::prefix("invoices/"), permission: PermissionType::ReadWrite };
    let command = Command::new(Write::Auth(AuthChange::GrantKeys { role: "billing".to_owned(), grant }));
    let valid = "00-0123456789abcdef0123456789abcdef-0123456789abcdef-01";
    for header in [valid, &format!("{valid}-later"), &format!("{valid}0"), &valid.replace('f', "g"), "00"] {
        let tracked = log.tracker.begin(GRPC, Cow::default, None, Some(header.as_bytes()));
        tracked.record(Some(&user("root")), Request::Write(&command)).unwrap();
    }
    let lines = log.lines();
    assert_eq!(lines[0]["change"], r#"grant readwrite permission on prefix "invoices/" to role "billing""#);
    let logged: Vec<_> = lines.iter().map(|line| line["traceparent"].as_str()).collect();
    assert_eq!(logged, [Some(valid), Some(valid), None, None, None]);
}

#[test]
fn access_log_records_user_keys_and_outcome_but_no_values() {
    let log = Log::new();
    let tracked = begin(&log.tracker, GRPC);
    let put = |key: &'static [u8]| {
        Op::Put(PutOp { key: key.into(), value: Some("secret".into()), lease: Some(7), want_previous: false })
    };
    let delete = Op::Delete(DeleteOp { keys: KeyRange::From("m".into()), want_previous: false });
    let txn = Txn { compares: Vec::new(), success: vec![put(b"k"), put(b"\xff")], failure: vec![delete] };
    let command = Command::new(Write::Txn(txn));
    // A request may be recorded more than once.
    for _ in 0..2 {
        tracked.record(Some(&user("bob")), Request::Write(&command)).unwrap();
    }
    tracked.finish("OK");
    tracked.finish("never");
    drop(begin(&log.tracker, GRPC));
    let login = begin(&log.tracker, GRPC);
    login.record_login("eve");
    login.finish("InvalidArgument");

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
fn stream_request_is_logged_immediately() {
    let log = Log::new();
    let tracked = begin(&log.tracker, STREAM);
    let keys = KeyRange::prefix("a");
    tracked.log_stream_request(Some(&user("bob")), Request::Read(&keys), "OK");
    let lines = log.lines();
    assert_eq!((lines.len(), &lines[0]["is_open"], &lines[0]["outcome"]), (1, &json!(true), &json!("OK")));
    assert_eq!(lines[0]["keys"], json!([{ "permission": "read", "key": "a", "range_end": "b" }]));
    drop(tracked);
    assert_eq!(log.lines().len(), 2);
}

#[test]
fn streaming_response_is_logged_at_start_and_end() {
    let log = Log::new();
    let tracked = begin(&log.tracker, GRPC);
    tracked.record(Some(&user("bob")), Request::Read(&KeyRange::prefix("a"))).unwrap();
    tracked.mark_streaming();
    tracked.finish("200");
    drop(tracked);
    let lines = log.lines();
    let fields: Vec<_> =
        lines.iter().map(|line| (&line["user"], &line["outcome"], &line["is_open"])).collect();
    let bob = json!("bob");
    assert_eq!(fields, [(&bob, &json!("200"), &json!(true)), (&bob, &json!("canceled"), &Value::Null)]);
}

#[test]
fn access_log_is_reopened_after_rotation() {
    let log = Log::new();
    drop(begin(&log.tracker, GRPC));
    assert_eq!(log.lines().len(), 1);
    let moved = log.dir.path().join("log.1");
    std::fs::rename(log.path(), &moved).unwrap();
    drop(begin(&log.tracker, GRPC));
    drop(begin(&log.tracker, GRPC));
    assert_eq!(log.lines().len(), 2);
    assert_eq!(std::fs::read_to_string(moved).unwrap().lines().count(), 1);
}

#[test]
fn access_log_open_error_names_path() {
    let path = PathBuf::from("/nowhere/access.jsonl");
    let options = TrackerOptions { log: Some(&path), ..TrackerOptions::default() };
    let error = RequestTracker::open(
        &options,
        &FairShareBudget::new(&MemoryBudget::new(1)),
        &OverloadReporter::new(1),
    )
    .unwrap_err()
    .to_string();
    assert!(error.contains("/nowhere/access.jsonl"), "{error}");
}

#[test]
fn request_limit_applies_per_user() {
    let (options, overload) =
        (TrackerOptions { max_user_requests: 2, ..TrackerOptions::default() }, OverloadReporter::new(1));
    let tracker = RequestTracker::open(&options, &FairShareBudget::new(&MemoryBudget::new(1)), &overload)
        .unwrap()
        .unwrap();
    let start_request = |source, principal: &Principal| {
        let request = begin(&tracker, source);
        request.record(Some(principal), Request::ClusterInfo).map(|()| request)
    };
    let bob = user("bob");
    let first = start_request(GRPC, &bob).unwrap();
    first.record(Some(&bob), Request::ClusterInfo).expect("a request needs only one permit");
    let _second = start_request(GRPC, &bob).unwrap();
    assert!(
        matches!(start_request(GRPC, &bob), Err(Error::Overloaded { reason, .. }) if reason.contains("\"bob\""))
    );
    let _others = [
        start_request(GRPC, &user("eve")).unwrap(),
        start_request(GRPC, &Principal::Operator).unwrap(),
        start_request(GRPC, &Principal::Anonymous).unwrap(),
        start_request(STREAM, &bob).unwrap(),
    ];
    let other = {
        first.mark_blocked();
        start_request(GRPC, &bob).expect("a blocked request releases its permit")
    };
    first.record(Some(&bob), Request::ClusterInfo).expect("a blocked request continues without a permit");
    drop(other);
    let first = start_request(GRPC, &bob).unwrap();
    // Finishing releases the permit, even though the request is still referenced.
    first.finish("");
    let _third = start_request(GRPC, &bob).unwrap();
    assert!(start_request(GRPC, &bob).is_err());
    let mut metrics = MetricSet::default();
    overload.collect_metrics(&mut metrics);
    let text = metrics.encode(kvorum_core::metrics::ExpositionFormat::Classic);
    assert!(text.contains("reason=\"user_inflight\"} 2\n"), "{text}");
}

#[test]
fn user_byte_limit_covers_requests_and_responses() {
    let global_budget = MemoryBudget::new(1 << 20);
    let options = TrackerOptions { max_user_bytes: 100_000, ..TrackerOptions::default() };
    let tracker =
        RequestTracker::open(&options, &FairShareBudget::new(&global_budget), &OverloadReporter::new(1))
            .unwrap()
            .unwrap();
    let put = |bytes: usize| Command::put("k", Bytes::from(vec![0; bytes]));
    let (first, second) = (begin(&tracker, GRPC), begin(&tracker, GRPC));
    let bob = user("bob");
    first.record(Some(&bob), Request::Write(&put(60_000))).unwrap();
    assert_eq!(global_budget.reserved(), 0, "the API server counts the request against the global budget");
    assert!(second.record(Some(&bob), Request::Write(&put(60_000))).is_err());
    second.record(Some(&bob), Request::ClusterInfo).unwrap();
    let user_budget = second.user_budget().unwrap();
    assert!(user_budget.reserve_response(60_000).is_none());
    let error_code = |bytes| second.user_limit_error(bytes).map(|error| error.code().label());
    assert_eq!((error_code(60_000), error_code(100_001)), (Some("throttled"), Some("response_too_large")));
    let response = user_budget.reserve_response(30_000).unwrap();
    drop((first, second));
    assert_eq!(global_budget.reserved(), 30_000, "the response counts until it is sent");
    drop(response);
    assert_eq!(global_budget.reserved(), 0);
}
