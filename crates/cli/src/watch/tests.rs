//! Tests of `watch` in each output format, against a node whose stream ends with an error.

use kvorum_mock_server::{MockServer, Step};
use serde_json::{Value, json};

use crate::failure::Exit;
use crate::testing::Captured;

fn stream() -> Step {
    let before = json!({ "key": "a", "value": "0", "create_revision": 3, "mod_revision": 3, "version": 1 });
    let events = json!([
        { "type": "put", "key": "a", "value": "1\n", "create_revision": 3, "mod_revision": 7, "version": 2,
          "previous": before },
        { "type": "delete", "key_base64": "/w==", "mod_revision": 7, "previous": before },
    ]);
    let error = json!({ "error": { "code": "compacted", "message": "gone", "details": { "oldest": 9 } } });
    Step::events(
        &[
            ("created", 5, json!({ "revision": 5 })),
            ("progress", 6, json!({ "revision": 6 })),
            ("change", 7, json!({ "revision": 7, "events": events })),
            ("error", 0, error),
        ],
        true,
    )
}

async fn run(step: Step, line: &[&str]) -> (Exit, Captured, Vec<String>) {
    let node = MockServer::steps([step]).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    (exit, captured, node.requests().into_iter().map(|request| request.target).collect())
}

#[tokio::test]
async fn text_prints_one_event_per_line() {
    let (exit, captured, targets) = run(stream(), &["watch"]).await;
    assert_eq!((exit, captured.out()), (Exit::Failed, "7\tput\ta\t1\\n\n7\tdelete\t\\xff\n"));
    assert!(
        captured.err().starts_with("watching changes after revision 5\nerror: gone\nhint: list the keys")
    );
    assert_eq!(targets, ["/v1/watch"]);
    let (_, captured, targets) = run(stream(), &["watch", "a", "--previous"]).await;
    assert_eq!(captured.out(), "7\tput\ta\t1\\n\t0\n7\tdelete\t\\xff\t\t0\n");
    assert_eq!(targets, ["/v1/watch?key=a&previous=true"]);
}

#[tokio::test]
async fn json_prints_one_revision_per_line_and_only_errors_on_stderr() {
    let line = ["watch", "--prefix", "p/", "--from-revision", "6", "--only", "delete", "--json"];
    let (_, captured, targets) = run(stream(), &line).await;
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    let before = json!({ "key": "a", "value": "0", "create_revision": 3, "mod_revision": 3, "version": 1 });
    let expected = json!({ "revision": 7, "events": [
        { "type": "put", "key": "a", "value": "1\n", "create_revision": 3, "mod_revision": 7, "version": 2,
          "previous": before },
        { "type": "delete", "key_base64": "/w==", "mod_revision": 7, "previous": before },
    ]});
    assert_eq!(output, expected);
    let error: Value = serde_json::from_str(captured.err()).unwrap();
    assert_eq!(error["error"]["details"]["oldest"], 9);
    assert_eq!(targets, ["/v1/watch?prefix=p%2F&from_revision=6&only=delete"]);
}

#[tokio::test]
async fn unavailable_watch_reports_resume_revision() {
    let step = Step::events(&[("created", 5, json!({ "revision": 5 }))], false);
    let node = MockServer::start({
        let mut first = Some(step);
        move |_| first.take().unwrap_or(Step::Close)
    })
    .await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, &["watch", "--start", "a", "--timeout", "300ms"]).await;
    assert_eq!(exit, Exit::Unavailable);
    assert!(captured.err().contains("resume with --from-revision 6"), "{}", captured.err());
}

/// A response after which the client fails at once, as it otherwise does at its timeout.
fn outage() -> Step {
    let error = json!({ "code": "unavailable", "message": "down", "details": { "uninitialized": true } });
    Step::reply(503, json!({ "error": error }).to_string())
}

fn created(revision: i64, keep_open: bool) -> Step {
    Step::events(&[("created", revision, json!({ "revision": revision }))], keep_open)
}

#[tokio::test]
async fn watch_outlasts_an_outage_only_once_connected() {
    let node = MockServer::steps([created(5, false), outage(), outage(), stream()]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["watch"]).await, Exit::Failed);
    assert!(captured.out().starts_with("7\tput\ta"), "{}", captured.err());
    assert_eq!(captured.err().matches("warning: down; retrying\n").count(), 1);
    assert_eq!(node.requests()[3].header("last-event-id"), Some("5"));

    assert_eq!(run(outage(), &["watch"]).await.0, Exit::Unavailable);
}
