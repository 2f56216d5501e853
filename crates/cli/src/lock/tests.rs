//! Tests of `lock` and `elect` with real child processes, against a mock node with one lock.

use std::ffi::OsStr;

use kvorum_mock_server::{MockServer, Request, Step};
use serde_json::{Value, json};

use super::*;
use crate::process;
use crate::signals::StopSignal;
use crate::testing::Captured;

fn item(key: &str, value: &str, revision: i64) -> Value {
    json!({ "key": key, "value": value, "create_revision": revision, "mod_revision": revision, "version": 1 })
}

/// Starts a node whose lease 0xab1 has `ttl` seconds and is renewable if `alive`. The head of every queue is
/// `first`.
async fn node(ttl: i64, first: &'static str, alive: bool) -> MockServer {
    let lease = move || Step::reply(200, json!({ "revision": 5, "id": 2737, "ttl": ttl }).to_string());
    MockServer::start(move |request: &Request| {
        let first = item(first, "kv7, pid 8", if first == "l/ab1" { 9 } else { 3 });
        match (request.method.as_str(), request.target.as_str()) {
            ("POST", "/v1/leases") => lease(),
            ("POST", "/v1/leases/2737/keep-alive") if alive => lease(),
            ("POST", "/v1/leases/2737/keep-alive") => Step::error(404, "lease_not_found"),
            ("DELETE", "/v1/leases/2737") => Step::reply(200, r#"{"revision":20,"revoked":2737}"#),
            ("POST", "/v1/txn") => {
                let results = json!([
                    { "put": { "revision": 9 } },
                    { "get": { "revision": 9, "items": [first], "count": 1, "more": false } },
                ]);
                let body = json!({ "revision": 9, "succeeded": true, "results": results });
                Step::reply(200, body.to_string())
            }
            ("GET", target) if target.starts_with("/v1/watch") => {
                Step::events(&[("created", 9, json!({ "revision": 9 }))], true)
            }
            ("GET", _) => {
                let items = [first, item("l/ab1", "", 9)];
                let body = json!({ "revision": 9, "items": items, "more": false, "cursor": null });
                Step::reply(200, body.to_string())
            }
            other => panic!("{other:?}"),
        }
    })
    .await
}

fn released(node: &MockServer) -> bool {
    node.requests().iter().any(|request| request.method == "DELETE")
}

async fn run(node: &MockServer, line: &[&str]) -> (Exit, Captured) {
    // Options must precede the command, which takes all remaining arguments.
    let split = line.iter().position(|word| *word == "--").unwrap_or(line.len());
    let (options, command) = line.split_at(split);
    let words: Vec<_> = options.iter().chain(&["--endpoints", node.addr()]).chain(command).copied().collect();
    let mut captured = Captured::default();
    let command = crate::testing::parse(&words).unwrap();
    let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
    (exit, captured)
}

#[tokio::test]
async fn lock_runs_command_and_propagates_exit_code() {
    let node = node(30, "l/ab1", true).await;
    let script = r#"test "$KVORUM_LOCK_KEY $KVORUM_LOCK_REVISION $1" = "l/ab1 9 --ttl" && exit 77"#;
    let (exit, captured) = run(&node, &["lock", "l", "--", "sh", "-c", script, "sh", "--ttl"]).await;
    assert_eq!((exit, captured.err()), (Exit::Command(77), ""));
    assert!(released(&node));
    let (exit, _) = run(&node, &["lock", "l", "--", "true"]).await;
    assert_eq!(exit, Exit::Done);
    let (exit, _) = run(&node, &["lock", "l", "--", "sh", "-c", "kill -9 $$"]).await;
    assert_eq!(exit, Exit::Command(137));
}

#[tokio::test]
async fn lock_is_released_if_command_cannot_start() {
    let node = node(30, "l/ab1", true).await;
    let (exit, captured) = run(&node, &["lock", "l", "--", "/nowhere/at/all"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.err().contains("/nowhere/at/all") && released(&node), "{}", captured.err());
}

/// Returns whether a process has exited, even if it has not been reaped.
fn has_exited(pid: &str) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.trim())).unwrap_or_default();
    !status.contains("State:") || status.contains("State:\tZ")
}

#[tokio::test]
async fn lost_lock_kills_process_group_and_exits_with_6() {
    let node = node(1, "l/ab1", false).await;
    let path = std::env::temp_dir().join(format!("kvorum-lock-{}", std::process::id()));
    let script = r#"sleep 600 & echo $! > "$1"; wait"#;
    let command = ["lock", "l", "--", "sh", "-c", script, "sh", path.to_str().unwrap()];
    let (exit, captured) = run(&node, &command).await;
    let child = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    assert_eq!((exit, exit.code()), (Exit::LeaseLost, 6));
    assert!(captured.err().contains("has expired or was revoked"), "{}", captured.err());
    while !has_exited(&child) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns a signal source that yields these signals in order.
fn signals(signals: &[StopSignal]) -> StopSignals {
    let (tx, rx) = tokio::sync::mpsc::channel(signals.len());
    for signal in signals {
        tx.try_send(*signal).unwrap();
    }
    StopSignals::scripted(rx)
}

async fn holding(node: &MockServer) -> (Session, Ownership) {
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    let session = client.session(Duration::from_secs(30)).await.unwrap();
    let held = session.lock("l").await.unwrap();
    (session, held)
}

#[tokio::test]
async fn signals_are_forwarded_unless_sent_by_terminal() {
    use StopSignal::{Hangup, Interrupt, Quit, Terminate};
    use rustix::process::Signal;
    for (signal, on_terminal, elsewhere) in [
        (Interrupt, None, Signal::INT),
        (Quit, None, Signal::QUIT),
        (Terminate, Some(Signal::TERM), Signal::TERM),
        (Hangup, Some(Signal::HUP), Signal::HUP),
    ] {
        let forwarded = [false, true].map(|own_group| process::forwarded_signal(own_group, signal));
        assert_eq!(forwarded, [on_terminal, Some(elsewhere)]);
    }
    let node = node(30, "l/ab1", true).await;
    let (session, held) = holding(&node).await;
    let run = async |own_group, signal, script: &str| {
        let arguments = ["-c".into(), script.into()];
        let mut stop = signals(&[signal]);
        let job = Job { program: OsStr::new("sh"), arguments: &arguments, own_group, grace: None };
        let outcome = child::run(&job, &session, &held, &mut stop).await;
        // The signal is consumed even if the command exits at the same time.
        assert!(stop.next().now_or_never().is_none(), "{signal:?}");
        outcome.err().map(|failure| failure.exit().code())
    };
    for (own_group, signal, script, code) in [
        (true, Terminate, "sleep 600; exit 9", 143),
        (false, Terminate, "exec sleep 600", 143),
        (false, Interrupt, "exit 9", 9),
        (false, Quit, "exit 9", 9),
    ] {
        assert_eq!(run(own_group, signal, script).await, Some(code), "{own_group} {signal:?}");
    }
}

#[tokio::test]
async fn earlier_signals_do_not_interrupt_release() {
    // Repeat, to catch a `select!` that picks a ready branch at random.
    for _ in 0..10 {
        let node = node(30, "l/ab1", true).await;
        let (session, _) = holding(&node).await;
        let mut captured = Captured::default();
        let mut stop = signals(&[StopSignal::Interrupt, StopSignal::Terminate]);
        release(session, &mut stop, &mut captured.io()).await;
        assert!(released(&node) && captured.err().is_empty(), "{}", captured.err());
    }
}

#[tokio::test]
async fn lease_lost_while_queued_is_replaced() {
    let mut grants = 0;
    let node = MockServer::start(move |request: &Request| {
        let (revision, first) = if grants < 2 { (9, "l/1") } else { (15, "l/ab1") };
        match (request.method.as_str(), request.target.as_str()) {
            ("POST", "/v1/leases") => {
                grants += 1;
                Step::reply(201, r#"{"revision":5,"id":2737,"ttl":1}"#)
            }
            ("POST", "/v1/leases/2737/keep-alive") if grants < 2 => Step::error(404, "lease_not_found"),
            ("POST", "/v1/leases/2737/keep-alive") => Step::reply(200, r#"{"revision":5,"id":2737,"ttl":1}"#),
            ("DELETE", _) => Step::reply(200, r#"{"revision":20,"revoked":2737}"#),
            ("POST", "/v1/txn") => {
                let results = json!([
                    { "put": { "revision": revision } },
                    { "get": { "revision": revision, "items": [item(first, "", 3)], "count": 1 } },
                ]);
                let body = json!({ "revision": revision, "succeeded": true, "results": results });
                Step::reply(200, body.to_string())
            }
            ("GET", target) if target.starts_with("/v1/watch") => {
                Step::events(&[("created", 9, json!({ "revision": 9 }))], true)
            }
            _ => {
                let items = [item("l/1", "", 3), item("l/ab1", "", revision)];
                Step::reply(200, json!({ "revision": revision, "items": items, "more": false }).to_string())
            }
        }
    })
    .await;
    let script = r#"exit "$KVORUM_LOCK_REVISION""#;
    let (exit, captured) = run(&node, &["lock", "l", "--wait", "1m", "--", "sh", "-c", script]).await;
    assert_eq!((exit, captured.err()), (Exit::Command(15), ""));
}

#[tokio::test]
async fn wait_timeout_is_not_reported_as_lock_held() {
    for hanging in ["/v1/leases", "/v1/txn"] {
        let node = MockServer::start(move |request: &Request| match request.target.as_str() {
            target if target == hanging => Step::Hang,
            "/v1/leases" => Step::reply(201, r#"{"revision":5,"id":2737,"ttl":30}"#),
            _ => Step::reply(200, r#"{"revision":20,"revoked":2737}"#),
        })
        .await;
        let (exit, captured) =
            run(&node, &["lock", "l", "--wait", "300ms", "-o", "json", "--", "true"]).await;
        let error: Value = serde_json::from_str(captured.err()).unwrap();
        assert_eq!((exit, &error["error"]["code"]), (Exit::Unavailable, &json!("timeout")), "{hanging}");
    }
}

#[tokio::test]
async fn wait_for_held_lock_times_out() {
    let node = node(30, "l/1", true).await;
    for wait in ["0s", "1s"] {
        let (exit, captured) = run(&node, &["lock", "l", "--wait", wait, "-o", "json", "--", "true"]).await;
        assert_eq!(exit, Exit::ConditionFailed, "{wait}");
        let error: Value = serde_json::from_str(captured.err()).unwrap();
        assert_eq!(error["error"]["code"], "lock_held", "{wait}");
        assert_eq!(error["error"]["message"], "lock \"l\" is held by kv7, pid 8", "{wait}");
    }
    let requests = node.requests();
    assert_eq!(
        requests.iter().filter(|request| request.method == "DELETE").count(),
        2,
        "it leaves the queue"
    );
    let own = format!(", pid {}\"", std::process::id());
    assert!(requests.iter().any(|request| String::from_utf8_lossy(&request.body).contains(&own)));
}

#[tokio::test]
async fn held_key_is_printed_until_lost() {
    for (line, shown) in [
        (vec!["lock", "l"], "l/ab1\n"),
        (vec!["lock", "l", "--json"], "{\"key\":\"l/ab1\",\"lease\":2737,\"revision\":9}\n"),
        (vec!["elect", "l", "me"], "l/ab1\n"),
        (
            vec!["elect", "l", "me", "--json"],
            "{\"key\":\"l/ab1\",\"lease\":2737,\"revision\":9,\"value\":\"me\"}\n",
        ),
    ] {
        let node = node(1, "l/ab1", false).await;
        let (exit, captured) = run(&node, &line).await;
        assert_eq!((exit, captured.out()), (Exit::LeaseLost, shown), "{line:?}");
    }
}

#[tokio::test]
async fn observe_prints_one_line_per_leader() {
    let events = [
        ("created", 9, json!({ "revision": 9 })),
        (
            "change",
            10,
            json!({ "revision": 10, "events": [{ "type": "delete", "key": "e/a", "mod_revision": 10 }] }),
        ),
        ("error", 0, json!({ "error": { "code": "invalid_request", "message": "end", "details": {} } })),
    ];
    let listed = json!({ "revision": 9, "items": [item("e/a", "one\n", 3)], "more": false, "cursor": null });
    let steps = [Step::reply(200, listed.to_string()), Step::events(&events, true)];
    let expected = [
        ("text", "e/a\tone\\n\n-\n"),
        ("json", "{\"leader\":{\"key\":\"e/a\",\"revision\":3,\"value\":\"one\\n\"}}\n{\"leader\":null}\n"),
    ];
    for (format, shown) in expected {
        let node = MockServer::steps(steps.clone()).await;
        let (exit, captured) = run(&node, &["elect", "e", "--observe", "-o", format]).await;
        assert_eq!((exit, captured.out()), (Exit::Failed, shown));
    }
}

#[tokio::test]
async fn closed_pipe_releases_lock() {
    let node = node(30, "l/ab1", true).await;
    let mut captured = Captured::default();
    let mut io = captured.io();
    let mut closed = crate::testing::ClosedPipe;
    io.out = &mut closed;
    let command = crate::testing::parse(&["lock", "l", "--endpoints", node.addr()]).unwrap();
    assert_eq!(crate::run_with(command, clap::Command::default, &mut io).await, Exit::BrokenPipe);
    assert!(released(&node));
}

#[test]
fn wait_accepts_zero() {
    assert_eq!(parse_wait("0s"), Ok(Duration::ZERO));
    assert_eq!(parse_wait("2s"), Ok(Duration::from_secs(2)));
    assert!(parse_wait("soon").is_err());
}

#[test]
fn hold_accepts_days_but_not_zero() {
    assert_eq!(hold::parse("7d"), Ok(Duration::from_secs(7 * 86_400)));
    for text in ["0s", "400d", "soon"] {
        assert!(hold::parse(text).is_err(), "{text}");
    }
}

#[test]
fn hold_counts_as_lock_key() {
    assert!(is_lock_key(b"l/ab1.hold", 7));
    for (key, lease) in [("l/ab1.hold", 0), ("l/.hold", 7), ("l/on.hold", 7), ("ab1.hold", 7)] {
        assert!(!is_lock_key(key.as_bytes(), lease), "{key}");
    }
}
