//! Tests of `txn` with clauses and with documents, and of its output.

use std::io::Cursor;

use kvorum_mock_server::{MockServer, Step};
use serde_json::{Value, json};

use crate::failure::Exit;
use crate::testing::{Captured, parse};

fn response(succeeded: bool) -> Step {
    let item = json!({ "key": "k\t", "value": "1", "create_revision": 2, "mod_revision": 3, "version": 2 });
    let body = json!({ "revision": 9, "succeeded": succeeded, "results": [
        { "put": { "revision": 9, "previous": item } },
        { "delete": { "revision": 9, "deleted": 2, "previous": [] } },
        { "get": { "revision": 9, "items": [item], "count": 5, "more": true } },
        { "txn": { "succeeded": false, "results": [{ "put": { "revision": 9, "previous": null } }] } },
    ]});
    Step::reply(200, body.to_string())
}

async fn run(step: Step, input: &str, line: &[&str]) -> (Exit, Captured, MockServer) {
    let node = MockServer::steps([step]).await;
    let input = Cursor::new(input.as_bytes().to_vec());
    let mut captured = Captured { input, ..Captured::default() };
    let exit = captured.run(&node, line).await;
    (exit, captured, node)
}

fn body(node: &MockServer) -> Value {
    serde_json::from_slice(&node.requests()[0].body).unwrap()
}

#[tokio::test]
async fn clauses_build_txn_request() {
    let line = [
        "txn",
        "--if",
        "a b",
        "exists",
        "--if",
        "b",
        "absent",
        "--if",
        "c",
        "value",
        "!=",
        "x y",
        "--if",
        "d",
        "mod_revision",
        "gt",
        "41",
        "--then",
        "put",
        "n",
        "-5",
        "--then",
        "del",
        "a b",
        "--else",
        "get",
        "c",
    ];
    let (exit, _, node) = run(response(true), "", &line).await;
    let expected = json!({
        "compare": [
            { "key": "a b", "target": "create_revision", "relation": ">", "number": 0 },
            { "key": "b", "target": "create_revision", "relation": "=", "number": 0 },
            { "key": "c", "target": "value", "relation": "!=", "value": "x y" },
            { "key": "d", "target": "mod_revision", "relation": ">", "number": 41 },
        ],
        "then": [{ "put": { "key": "n", "value": "-5" } }, { "delete": { "key": "a b" } }],
        "else": [{ "get": { "key": "c" } }],
    });
    assert_eq!((exit, body(&node)), (Exit::Done, expected));
}

#[tokio::test]
async fn document_is_sent_unchanged() {
    // Rejecting a duplicate field is the cluster's job.
    let document =
        "{ \"then\": [{\"put\": {\"key\":\"a\", \"key\":\"b\", \"value\":\"1\", \"later\":true}}]}\n";
    let (exit, _, node) = run(response(true), document, &["txn", "-", "--idempotency-key", "t"]).await;
    assert_eq!((exit, node.requests()[0].body.as_slice()), (Exit::Done, document.as_bytes()));
    assert_eq!(node.requests()[0].header("idempotency-key"), Some("t"));
    let (exit, captured, node) = run(response(true), "{", &["txn", "-"]).await;
    assert_eq!(exit, Exit::Usage);
    assert!(captured.err().contains("not valid JSON") && node.requests().is_empty(), "{}", captured.err());
}

#[tokio::test]
async fn document_of_any_depth_gets_the_error_of_the_cluster() {
    for depth in [33, 60, 10_000] {
        let document = r#"{"then":[{"txn":"#.repeat(depth) + "{}" + &"}]}".repeat(depth);
        let (_, captured, node) = run(Step::error(400, "invalid_request"), &document, &["txn", "-"]).await;
        assert!(!captured.err().contains("not valid JSON"), "{}", captured.err());
        assert_eq!(node.requests().len(), 1);
    }
}

#[tokio::test]
async fn text_prints_outcome_then_one_line_per_operation() {
    let (exit, captured, _) = run(response(true), "", &["txn", "--then", "get", "k"]).await;
    let expected =
        "succeeded (revision 9)\nput\nk\\t\t1\ndeleted 2\ngot 1 of 5\nk\\t\t1\nnot succeeded\nput\n";
    assert_eq!((exit, captured.out()), (Exit::Done, expected));
}

#[tokio::test]
async fn failed_compare_sets_exit_code() {
    let (exit, captured, _) = run(response(false), "", &["txn", "--if", "k", "exists"]).await;
    assert_eq!(exit, Exit::ConditionFailed);
    assert!(!captured.err().contains("error"), "{}", captured.err());
    assert!(captured.out().starts_with("not succeeded (revision 9)\n"), "{}", captured.out());
}

#[tokio::test]
async fn json_output_is_api_response() {
    let (_, captured, _) = run(response(true), "", &["txn", "--then", "get", "k", "-o", "json"]).await;
    let Step::Reply { body, .. } = response(true) else { panic!("expected a reply") };
    assert_eq!(captured.out(), String::from_utf8(body).unwrap() + "\n");
}

#[test]
fn invalid_clause_error_shows_syntax() {
    for (line, expected) in [
        ("txn --if k there", "--if KEY exists"),
        ("txn --if k size = 3", "--if KEY exists"),
        ("txn --if k version = many", "a number"),
        ("txn --if k version ~ 3", "not a relation"),
        ("txn --then set k v", "put KEY VALUE"),
        ("txn --then put k", "put KEY VALUE"),
        ("txn --else del k v", "put KEY VALUE"),
        ("txn --if k", "required"),
        ("txn", "required"),
        ("txn f --then get k", "cannot be used with"),
    ] {
        let words: Vec<_> = line.split(' ').collect();
        let error = parse(&words).expect_err(line);
        assert!(error.to_string().contains(expected) && error.exit_code() == 2, "{line}: {error}");
    }
}

#[tokio::test]
async fn txn_deleting_several_keys_prints_undo_command() {
    let range = json!({ "delete": { "start": "app/a", "end": "app/b" } });
    for (other, prefix) in [
        (json!({ "get": { "key": "elsewhere" } }), "app/"),
        (json!({ "txn": { "else": [{ "put": { "key": "apple" } }] } }), "app --prefix"),
        (json!({ "delete": { "start": "app/z" } }), "''"),
        (json!({ "put": { "key_base64": "/w==" } }), "''"),
    ] {
        let document = json!({ "then": [range, other] }).to_string();
        let (_, captured, node) = run(response(true), &document, &["txn", "-"]).await;
        let line = format!("kvorum undo {prefix} --revision 9 --delete-created --endpoints {}", node.addr());
        assert_eq!(captured.err(), format!("to undo: {line}\n"));
    }
}

#[tokio::test]
async fn txn_that_can_delete_every_key_needs_confirmation() {
    for (range, is_everything) in [
        (json!({ "prefix": "" }), true),
        (json!({ "prefix_base64": "" }), true),
        (json!({ "start": "" }), true),
        (json!({ "start": "\0", "end": null }), true),
        (json!({ "start_base64": "AA==", "end_base64": "/w==" }), true),
        (json!({ "start": "", "end": "b" }), false),
        (json!({ "start": "a" }), false),
        (json!({ "prefix": "a" }), false),
    ] {
        let direct = json!({ "then": [{ "delete": range }] });
        for document in [json!({ "else": [{ "txn": direct }] }).to_string(), direct.to_string()] {
            let (exit, _, node) = run(response(true), &document, &["txn", "-"]).await;
            let expected = if is_everything { (Exit::Usage, 0) } else { (Exit::Done, 1) };
            assert_eq!((exit, node.requests().len()), expected, "{document}");
            assert_eq!(run(response(true), &document, &["txn", "-", "--yes"]).await.0, Exit::Done);
        }
    }
}

#[test]
fn document_with_too_many_parts_is_rejected_before_it_is_parsed() {
    let document = |part: &str, count| format!("{{\"then\":[{}0]}}", part.repeat(count));
    let put = r#"{"put":{"key":"k","value":"v","lease":1}},"#;
    assert!(super::parse_document(document(put, 32_768).as_bytes()).is_ok());
    for part in [put, "0,"] {
        assert!(super::parse_document(document(part, 600_000).as_bytes()).is_err(), "{part}");
    }
}
