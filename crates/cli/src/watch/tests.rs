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

/// Runs `watch` with `--` in `line`, against a node that responds with `steps`. Also returns the requests' targets.
async fn run_command(steps: Vec<Step>, line: &[&str]) -> (Exit, Captured, Vec<String>) {
    let node = MockServer::steps(steps).await;
    let words = [&["watch", "--endpoints", node.addr()][..], line].concat();
    let command = crate::testing::parse(&words).unwrap();
    let mut captured = Captured::default();
    let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
    (exit, captured, node.requests().into_iter().map(|request| request.target).collect())
}

fn page(revision: i64, cursor: Option<&str>) -> Step {
    let item = json!({ "key": "p/a", "value": "v", "create_revision": 2, "mod_revision": 2, "version": 1 });
    let body = json!({ "revision": revision, "items": [item], "more": cursor.is_some(), "cursor": cursor });
    Step::reply(200, body.to_string())
}

#[tokio::test]
async fn command_gets_only_whole_listings_through_outages_compactions_and_restores() {
    let steps = vec![
        created(5, true),
        page(5, Some("next")),
        outage(),
        page(6, Some("next")),
        Step::error(410, "compacted"),
        page(7, None),
        outage(),
        Step::error(410, "compacted"),
        page(9, None),
        Step::error(400, "future_revision"),
        page(3, None),
        Step::error(401, "invalid_token"),
    ];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("inputs");
    let line = ["--prefix", "p/", "--", "sh", "-c", r#"cat >>"$0"; exit 7"#, path.to_str().unwrap()];
    let (exit, captured, targets) = run_command(steps, &line).await;

    let inputs = std::fs::read(&path).unwrap();
    let listings = serde_json::Deserializer::from_slice(&inputs).into_iter::<Value>();
    let revisions: Vec<_> = listings.map(|listing| listing.unwrap()["revision"].as_i64().unwrap()).collect();
    assert_eq!((exit, revisions), (Exit::Failed, vec![7, 9, 3]), "{}", captured.err());
    assert!(
        captured.err().contains("error: sh failed for revision 9 (exit status: 7)"),
        "{}",
        captured.err()
    );
    assert_eq!(targets.last().unwrap(), "/v1/watch?prefix=p%2F&from_revision=4");
}

#[tokio::test]
async fn command_ends_in_an_outage_if_a_timeout_is_given() {
    let steps = vec![created(5, true), page(5, None), outage()];
    let (exit, ..) = run_command(steps, &["k", "--timeout", "1m", "--", "true"]).await;
    assert_eq!(exit, Exit::Unavailable);
}

#[tokio::test]
async fn mistyped_command_ends_the_watch() {
    let steps = vec![created(5, true), page(5, None), created(5, true)];
    let (exit, captured, _) = run_command(steps, &["--prefix=p/", "--", "/nonexistent"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.err().starts_with("error: cannot run /nonexistent"), "{}", captured.err());
}

#[tokio::test]
async fn lone_word_after_separator_is_never_executed() {
    let (_, _, targets) = run_command(vec![stream()], &["--", "-k"]).await;
    assert_eq!(targets, ["/v1/watch?key=-k"]);
    for line in [&["--", "true"][..], &["--prefix", "--", "true"], &["--prefix", "--", "echo", "a"]] {
        let (exit, _, targets) = run_command(vec![stream()], line).await;
        assert_eq!((exit, targets.len()), (Exit::Usage, 0), "{line:?}");
    }
}
