//! Tests of `put`, `get` and `del` against a mock node.

use std::io::Cursor;

use kvorum_mock_server::{MockServer, Step};
use serde_json::json;

use crate::failure::Exit;
use crate::testing::Captured;

fn found(value: &[u8]) -> Step {
    Step::reply(200, value)
        .with_header("etag", "\"3\"")
        .with_header("x-kvorum-revision", "9")
        .with_header("x-kvorum-create-revision", "2")
        .with_header("x-kvorum-version", "2")
}

fn written() -> Step {
    Step::reply(201, r#"{"revision":7,"created":true,"version":1}"#)
}

async fn run(step: Step, line: &[&str]) -> (Exit, Captured, MockServer) {
    let node = MockServer::steps([step]).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    (exit, captured, node)
}

/// Skips the reads that detect Kubernetes, which `tests/cluster/undo.rs` covers.
const NO_DETECTION: &str = "--one-per-revision=false";

#[tokio::test]
async fn chunked_del_deletes_each_page_and_halves_one_that_is_too_large() {
    let page = |keys: &[&str], cursor: Option<&str>| {
        let item = |key| json!({"key": key, "create_revision": 2, "mod_revision": 2, "version": 1});
        let items: Vec<_> = keys.iter().map(item).collect();
        Step::reply(
            200,
            json!({"revision": 5, "items": items, "more": cursor.is_some(), "cursor": cursor}).to_string(),
        )
    };
    let deleted = |revision: i64| {
        let results = json!([{"delete": {"revision": revision, "deleted": 1}}]);
        Step::reply(200, json!({"revision": revision, "succeeded": true, "results": results}).to_string())
    };
    let too_large = Step::reply(413, r#"{"error":{"code":"deletion_too_large","message":"too much"}}"#);
    let steps =
        [page(&["p1", "p2"], Some("c")), too_large, deleted(6), deleted(7), page(&["p3"], None), deleted(8)];
    let (node, mut captured) = (MockServer::steps(steps).await, Captured::default());
    assert_eq!(captured.run(&node, &["del", NO_DETECTION, "--prefix", "--chunked", "p"]).await, Exit::Done);
    assert_eq!(captured.out(), "deleted 3 (revision 8)\n");
    let bodies = node.requests().into_iter().filter_map(|request| serde_json::from_slice(&request.body).ok());
    let ranges: Vec<_> = bodies.map(|body: serde_json::Value| body["then"][0]["delete"].clone()).collect();
    let range = |start: &str, last: &str| json!({"start": start, "end": format!("{last}\0")});
    assert_eq!(ranges, [range("p1", "p2"), range("p1", "p1"), range("p2", "p2"), range("p3", "p3")]);
}

#[tokio::test]
async fn chunked_del_compacts_when_space_runs_out_and_at_the_end() {
    let page = |key: &str, cursor: Option<&str>| {
        let items = [json!({"key": key, "create_revision": 2, "mod_revision": 2, "version": 1})];
        Step::reply(
            200,
            json!({"revision": 5, "items": items, "more": cursor.is_some(), "cursor": cursor}).to_string(),
        )
    };
    let deleted = |revision: i64| {
        let results = json!([{"delete": {"revision": revision, "deleted": 1}}]);
        Step::reply(200, json!({"revision": revision, "succeeded": true, "results": results}).to_string())
    };
    let compacted = || Step::reply(200, r#"{"revision":9,"compacted_revision":9}"#);
    let first = [page("p1", Some("c")), deleted(6), page("p2", None), Step::error(507, "insufficient_space")];
    let steps = first.into_iter().chain([compacted(), page("p2", None), deleted(7), compacted()]);
    let (node, mut captured) = (MockServer::steps(steps).await, Captured::default());
    assert_eq!(
        captured.run(&node, &["del", NO_DETECTION, "--prefix", "--chunked", "--compact", "p"]).await,
        Exit::Done
    );
    assert_eq!(captured.out(), "deleted 2 (revision 7)\n");
    let bodies = node.requests().into_iter().filter_map(|request| serde_json::from_slice(&request.body).ok());
    let revisions: Vec<_> = bodies.filter_map(|body: serde_json::Value| body["revision"].as_i64()).collect();
    assert_eq!(revisions, [6, 7]);
}

#[tokio::test]
async fn get_prints_raw_value_to_pipe() {
    let (exit, captured, _) = run(found(b"a\xff\n"), &["get", "k"]).await;
    assert_eq!((exit, captured.out.as_slice()), (Exit::Done, b"a\xff\n".as_slice()));
}

#[tokio::test]
async fn get_adds_newline_on_terminal() {
    let node = MockServer::steps([found(b"v")]).await;
    let mut captured = Captured { out_is_terminal: true, ..Captured::default() };
    captured.run(&node, &["get", "k"]).await;
    assert_eq!(captured.out(), "v\n");
}

#[tokio::test]
async fn get_json_includes_metadata() {
    let (_, captured, _) = run(found(&[0xff]), &["get", "k", "-o", "json"]).await;
    let shown: serde_json::Value = serde_json::from_str(captured.out()).unwrap();
    let expected = json!({
        "key": "k", "value_base64": "/w==", "create_revision": 2, "mod_revision": 3, "version": 2, "revision": 9
    });
    assert_eq!(shown, expected);
}

#[tokio::test]
async fn get_writes_to_file() {
    let path = std::env::temp_dir().join(format!("kvorum-get-{}", std::process::id()));
    let (exit, captured, _) = run(found(b"v"), &["get", "k", "--write-to", path.to_str().unwrap()]).await;
    let value = std::fs::read(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    assert_eq!((exit, captured.out(), value.as_slice()), (Exit::Done, "", b"v".as_slice()));
}

#[tokio::test]
async fn get_of_missing_key_is_not_found() {
    let (exit, captured, _) = run(Step::error(404, "not_found"), &["get", "k\t", "--revision", "4"]).await;
    assert_eq!(exit, Exit::NotFound);
    assert_eq!(captured.err(), "error: key \"k\\t\" does not exist at revision 4\ncode: not_found\n");
    assert_eq!(captured.out(), "");
}

#[tokio::test]
async fn put_reads_value_from_argument_file_or_stdin() {
    let path = std::env::temp_dir().join(format!("kvorum-put-{}", std::process::id()));
    std::fs::write(&path, "from a file").unwrap();
    let file = path.to_str().unwrap();
    let cases: [(&[&str], &str); 4] = [
        (&["put", "k", "v"], "v"),
        (&["put", "k", "--file", file], "from a file"),
        (&["put", "k", "-"], "from input"),
        (&["put", "k", "--file", "-"], "from input"),
    ];
    for (line, value) in cases {
        let node = MockServer::steps([written()]).await;
        let mut captured = Captured { input: Cursor::new(b"from input".to_vec()), ..Captured::default() };
        assert_eq!(captured.run(&node, line).await, Exit::Done, "{line:?}");
        assert_eq!(captured.out(), "revision 7 (created)\n");
        assert_eq!(node.requests()[0].body, value.as_bytes(), "{line:?}");
    }
    std::fs::remove_file(&path).unwrap();
}

#[tokio::test]
async fn put_from_a_missing_file_sends_nothing() {
    let (exit, captured, node) = run(written(), &["put", "k", "--file", "/nowhere/at/all"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.err().contains("/nowhere/at/all"), "{}", captured.err());
    assert!(node.requests().is_empty());
}

#[tokio::test]
async fn put_reports_failed_condition() {
    let body =
        r#"{"error":{"code":"condition_failed","message":"m","details":{"mod_revision":4,"revision":9}}}"#;
    let line = ["put", "k", "v", "--if-revision", "3", "-o", "json"];
    let (exit, captured, node) = run(Step::reply(412, body), &line).await;
    assert_eq!(exit, Exit::ConditionFailed);
    assert_eq!(node.requests()[0].header("if-match"), Some("\"3\""));
    let error: serde_json::Value = serde_json::from_str(captured.err()).unwrap();
    assert_eq!(error["error"]["details"]["mod_revision"], 4);
    assert_eq!(captured.out(), "");
}

#[tokio::test]
async fn failed_precondition_hint_matches_the_condition() {
    for (option, mod_revision, hint) in [
        ("--if-absent", 4, "hint: the key already exists"),
        ("--if-exists", 0, "hint: the key does not exist"),
        ("--if-revision=3", 4, "hint: read the key again"),
    ] {
        let details = serde_json::json!({ "mod_revision": mod_revision, "revision": 9 });
        let body = format!(r#"{{"error":{{"code":"condition_failed","message":"m","details":{details}}}}}"#);
        let (_, captured, _) = run(Step::reply(412, body), &["put", "k", "v", option]).await;
        assert!(captured.err().contains(hint), "{option}: {}", captured.err());
    }
}

#[tokio::test]
async fn write_with_lost_response_is_retried_with_same_idempotency_key() {
    for line in [&["put", "k", "v"][..], &["del", "k"], &["txn", "--then", "put", "k", "v"]] {
        let response =
            r#"{"revision":7,"created":true,"version":1,"deleted":1,"succeeded":true,"results":[]}"#;
        let node = MockServer::steps([Step::Close, Step::reply(200, response)]).await;
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, line).await, Exit::Done, "{line:?}: {}", captured.err());
        let keys: Vec<_> = node
            .requests()
            .iter()
            .map(|request| request.header("idempotency-key").map(str::to_owned))
            .collect();
        assert!(keys.len() == 2 && keys[0].is_some() && keys[0] == keys[1], "{line:?}: {keys:?}");
    }
}

#[tokio::test]
async fn put_with_unknown_outcome_suggests_idempotency_key() {
    let (exit, captured, node) = run(Step::Close, &["put", "k", "v", "--timeout", "700ms"]).await;
    assert_eq!(exit, Exit::Unavailable);
    assert!(captured.err().contains("the outcome is unknown"), "{}", captured.err());
    let requests = node.requests();
    let key = requests[0].header("idempotency-key").unwrap();
    assert!(captured.err().contains(&format!("--idempotency-key {key}")), "{}", captured.err());
}

#[tokio::test]
async fn del_prefix_is_one_txn() {
    let response = || {
        Step::reply(
            200,
            r#"{"revision":8,"succeeded":true,"results":[{"delete":{"revision":8,"deleted":3}}]}"#,
        )
    };
    let (exit, captured, node) = run(response(), &["del", NO_DETECTION, "--prefix", "tmp/"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "deleted 3 (revision 8)\n"));
    assert_eq!(node.requests()[0].body, br#"{"then":[{"delete":{"prefix":"tmp/"}}]}"#);
    let (_, captured, _) = run(response(), &["del", NO_DETECTION, "tmp/", "--prefix", "-o", "json"]).await;
    let shown: serde_json::Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!(shown, json!({ "prefix": "tmp/", "revision": 8, "deleted": 3 }));
}

#[tokio::test]
async fn del_of_missing_key_succeeds() {
    let response = || Step::reply(200, r#"{"revision":8,"deleted":0}"#);
    let (exit, captured, node) = run(response(), &["del", "k", "--idempotency-key", "t"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "deleted 0 (revision 8)\n"));
    assert_eq!(node.requests()[0].header("idempotency-key"), Some("t"));
    let (_, captured, _) = run(response(), &["del", "k", "-o", "json"]).await;
    let shown: serde_json::Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!(shown, json!({ "key": "k", "revision": 8, "deleted": 0 }));
}

#[tokio::test]
async fn del_prints_undo_command_without_secrets() {
    let response = |deleted: u64| {
        let results = json!([{ "delete": { "revision": 8, "deleted": deleted } }]);
        Step::reply(200, json!({ "revision": 8, "succeeded": true, "results": results }).to_string())
    };
    let line = [
        "del",
        NO_DETECTION,
        "--prefix",
        "it's\n",
        "--user",
        "bob:hush",
        "--cluster-secret",
        "hush",
        "--json",
    ];
    let (_, captured, node) = run(response(2), &line).await;
    let undo = format!(r"kvorum undo 'it'\''s' --prefix --revision 8 --endpoints {} --user bob", node.addr());
    assert_eq!(captured.err(), format!("{}\n", json!({ "undo": undo })));
    let (_, captured, _) = run(response(1), &line).await;
    assert_eq!(captured.err(), "");
}

#[tokio::test]
async fn get_prefix_lists_keys() {
    let item = r#"{"key":"c/a","value":"v","create_revision":2,"mod_revision":2,"version":1}"#;
    let node =
        MockServer::steps([Step::reply(200, format!(r#"{{"revision":5,"items":[{item}],"more":false}}"#))])
            .await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["get", "--prefix", "c/"]).await, Exit::Done);
    assert_eq!(captured.out(), "c/a\tv\n");
    assert!(node.requests()[0].target.contains("prefix=c"), "{:?}", node.requests());
}

#[tokio::test]
async fn del_of_all_keys_needs_confirmation() {
    let cases: [(&[&str], &[&str], Exit); 5] = [
        (&[], &[], Exit::Usage),
        (&[], &[""], Exit::Failed),
        (&[], &["n"], Exit::Failed),
        (&[], &["y"], Exit::Done),
        (&["--yes"], &[], Exit::Done),
    ];
    for (options, typed, exit) in cases {
        let response = json!({ "revision": 8, "succeeded": true, "results": [] });
        let node = MockServer::steps([Step::reply(200, response.to_string())]).await;
        let mut captured = Captured { typed: typed.to_vec(), ..Captured::default() };
        assert_eq!(
            captured.run(&node, &[&["del", NO_DETECTION, "--prefix", ""], options].concat()).await,
            exit
        );
        assert_eq!(node.requests().len(), usize::from(exit == Exit::Done), "{options:?} {typed:?}");
        assert_eq!(captured.err().contains("--yes"), exit == Exit::Usage, "{}", captured.err());
    }
}

#[tokio::test]
async fn put_without_a_value_leaves_standard_input_unread() {
    let node = MockServer::steps([Step::reply(200, r#"{"revision":2,"created":true,"version":1}"#)]).await;
    let mut captured = Captured { input: std::io::Cursor::new("x\n".into()), ..Captured::default() };
    assert_eq!(captured.run(&node, &["put", "k"]).await, Exit::Usage);
    assert_eq!(captured.run(&node, &["put", "k", "-"]).await, Exit::Done);
    assert_eq!(node.requests().pop().unwrap().body, b"x\n");
}

#[tokio::test]
async fn missing_key_that_ends_in_a_slash_or_an_asterisk_suggests_the_prefix_option() {
    let node = MockServer::start(|request| {
        if request.method == "GET" {
            Step::error(404, "not_found")
        } else {
            Step::reply(200, r#"{"revision":2,"deleted":0}"#)
        }
    })
    .await;
    for line in [["get", "a/"], ["get", "a/*"], ["get", "a"], ["del", "a/"], ["del", "a*"], ["del", "a"]] {
        let mut captured = Captured::default();
        captured.run(&node, &line).await;
        assert_eq!(captured.err().contains("--prefix"), line[1] != "a", "{}", captured.err());
        assert_eq!(captured.err().contains("wildcard"), line[1].ends_with('*'), "{}", captured.err());
    }
}

#[tokio::test]
async fn get_wait_reads_after_the_watch_is_established_and_at_the_revision_of_the_write() {
    let absent = || Step::error(404, "not_found");
    let events =
        [("created", 2, json!({ "revision": 2 })), ("change", 3, json!({ "revision": 3, "events": [] }))];
    let node = MockServer::steps([absent(), Step::events(&events, true), absent(), found(b"v")]).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, &["get", "k", "--wait", "1m"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "v"));
    let targets: Vec<_> = node.requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["/v1/kv/k", "/v1/watch?key=k&only=put", "/v1/kv/k", "/v1/kv/k?revision=3"]);
}

#[tokio::test]
async fn get_wait_fails_at_once_without_permission() {
    let (exit, _, node) = run(Step::error(403, "permission_denied"), &["get", "k", "--wait", "1m"]).await;
    assert_eq!((exit, node.requests().len()), (Exit::Failed, 1));
}
