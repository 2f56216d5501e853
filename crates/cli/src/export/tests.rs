//! Tests of multi-page exports, to stdout and to a file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_mock_server::{MockServer, Request, Step};
use serde_json::json;

use super::*;
use crate::testing::Captured;
use serde_json::Value;

fn page(items: &[(&str, Option<i64>)], cursor: Option<&str>) -> Step {
    let item = |(key, lease): &(&str, Option<i64>)| {
        let mut item = json!({ "key": key, "value_base64": "/w==", "create_revision": 2, "mod_revision": 3, "version": 2 });
        if let Some(lease) = lease {
            item["lease"] = (*lease).into();
        }
        item
    };
    let items: Vec<_> = items.iter().map(item).collect();
    let body = json!({ "revision": 5, "items": items, "more": cursor.is_some(), "cursor": cursor });
    Step::reply(200, body.to_string())
}

fn two_pages() -> [Step; 2] {
    [page(&[("a", None), ("b\n", None)], Some("c1")), page(&[("c", None)], None)]
}

const LINES: &str = "{\"key\":\"a\",\"value_base64\":\"/w==\"}\n{\"key\":\"b\\n\",\"value_base64\":\"/w==\"}\n\
                     {\"key\":\"c\",\"value_base64\":\"/w==\"}\n";

/// Creates an empty directory for one test.
fn path(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("kvorum-export-{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&path);
    std::fs::create_dir(&path).unwrap();
    path
}

/// Lists the file names in a directory.
fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn export_writes_one_line_per_key() {
    let node = MockServer::steps(two_pages()).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["export", "--prefix", "p/"]).await, Exit::Done);
    assert_eq!(captured.out(), LINES);
    assert_eq!(captured.err(), "exported 3 keys at revision 5\n");
    assert_eq!(node.requests()[0].target, "/v1/kv?prefix=p%2F");
}

#[tokio::test]
async fn export_skips_keys_of_locks_and_ended_leases_and_writes_ttl_of_others() {
    let items = [
        ("ended", Some(8)),
        ("lock/1f", Some(31)),
        ("node/1f", Some(7)),
        ("node/2", Some(7)),
        ("plain/1f", None),
    ];
    let live = Step::reply(200, json!({ "revision": 5, "id": 7, "ttl": 3, "granted_ttl": 60 }).to_string());
    let node = MockServer::steps([page(&items, None), Step::error(404, "lease_not_found"), live]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["export"]).await, Exit::Done);
    let lines = captured.out().lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let lines: Value = lines.map(|line| json!([line["key"], line["ttl"]])).collect();
    assert_eq!(
        (lines, node.requests().len()),
        (json!([["node/1f", 60], ["node/2", 60], ["plain/1f", null]]), 3)
    );
    let notices = "2 keys had a lease, and will expire after an import\n\
                   skipped 1 key whose lease has ended\n\
                   skipped 1 key of locks and elections\n";
    assert!(captured.err().ends_with(notices), "{}", captured.err());
}

#[tokio::test]
async fn export_to_standard_output_reports_skipped_keys_with_json_too() {
    let node = MockServer::steps([page(&[("lock/1f", Some(31))], None)]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["export", "--json"]).await, Exit::Done);
    assert_eq!((captured.out(), captured.err()), ("", "skipped 1 key of locks and elections\n"));
}

#[tokio::test]
async fn file_appears_only_when_complete() {
    let dir = path("whole");
    let path = dir.join("f");
    let line = ["export", "--out", path.to_str().unwrap(), "--json"];
    let failing = MockServer::steps([two_pages()[0].clone(), Step::error(410, "compacted")]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&failing, &line).await, Exit::Failed);
    assert!(names(&dir).is_empty());

    let node = MockServer::steps(two_pages()).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Done);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), LINES);
    assert_eq!(captured.out(), "{\"exported\":3,\"leased\":0,\"revision\":5}\n");
    assert_eq!(names(&dir), ["f"]);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[tokio::test]
async fn concurrent_exports_use_separate_temp_files() {
    let dir = path("overlap");
    let path = dir.join("f");
    let line = ["export", "--out", path.to_str().unwrap()];
    let overtaken = Arc::new(AtomicBool::new(false));
    let may_end = Arc::clone(&overtaken);
    let [first_page, last_page] = two_pages();
    let slow = MockServer::start(move |request: &Request| {
        if !request.target.contains("cursor=") {
            first_page.clone()
        } else if may_end.load(Ordering::Relaxed) {
            last_page.clone()
        } else {
            Step::error(503, "unavailable")
        }
    })
    .await;
    let quick = MockServer::steps([page(&[("z", None)], None)]).await;
    let (mut first, mut second) = (Captured::default(), Captured::default());
    let overtaking = async {
        while slow.requests().len() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let exit = second.run(&quick, &line).await;
        let written = std::fs::read_to_string(&path).unwrap();
        overtaken.store(true, Ordering::Relaxed);
        (exit, written)
    };
    let (slow_exit, (quick_exit, quick_file)) = tokio::join!(first.run(&slow, &line), overtaking);
    assert_eq!((slow_exit, quick_exit), (Exit::Done, Exit::Done));
    assert_eq!(quick_file, "{\"key\":\"z\",\"value_base64\":\"/w==\"}\n");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), LINES);
    assert_eq!(names(&dir), ["f"]);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[tokio::test]
async fn export_removes_only_abandoned_temp_files() {
    let dir = path("leftover");
    let path = dir.join("f");
    std::fs::write(dir.join("f.unfinished-1"), "left").unwrap();
    // PIDs repeat across containers.
    let leftover = format!("f.unfinished-{}", std::process::id());
    std::fs::write(dir.join(&leftover), "left").unwrap();
    let other = std::fs::File::open(dir.join(&leftover)).unwrap();
    other.lock().unwrap();
    let node = MockServer::steps(two_pages()).await;
    let line = ["export", "--out", path.to_str().unwrap()];
    assert_eq!(Captured::default().run(&node, &line).await, Exit::Done);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), LINES);
    assert_eq!(std::fs::read_to_string(dir.join(&leftover)).unwrap(), "left");
    assert_eq!(names(&dir), ["f", leftover.as_str()]);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[tokio::test]
async fn missing_directory_error_names_path() {
    let node = MockServer::steps(two_pages()).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["export", "--out", "/nowhere/at/all"]).await, Exit::Failed);
    assert!(captured.err().contains("cannot write /nowhere/at/all"), "{}", captured.err());
}

#[tokio::test]
async fn closed_pipe_is_not_reported_as_success() {
    let node = MockServer::steps(two_pages()).await;
    let mut captured = Captured::default();
    let mut io = captured.io();
    let mut closed = crate::testing::ClosedPipe;
    io.out = &mut closed;
    let command = crate::testing::parse(&["export", "--endpoints", node.addr()]).unwrap();
    assert_eq!(crate::run_with(command, clap::Command::default, &mut io).await, Exit::BrokenPipe);
    assert_eq!((captured.err(), node.requests().len()), ("", 1));
}

#[tokio::test]
async fn corrupt_ranges_are_omitted_and_reported() {
    let corrupt = |cursor: Option<&str>| {
        let error = json!({ "code": "storage_corrupt", "message": "m", "details": { "cursor": cursor } });
        Step::reply(500, json!({ "error": error }).to_string())
    };
    let dir = path("corrupt");
    let path = dir.join("f");
    let node = MockServer::steps([
        page(&[("a", None)], Some("c1")),
        corrupt(Some("c2")),
        page(&[("c", None), ("d", None)], Some("c3")),
        corrupt(None),
    ])
    .await;
    let mut captured = Captured::default();
    let line = ["export", "--out", path.to_str().unwrap()];
    assert_eq!(captured.run(&node, &line).await, Exit::ConditionFailed);
    assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 3);
    assert_eq!(captured.out(), "exported 3 keys at revision 5\n");
    let output = "were omitted: keys between a and c; all keys after d\n";
    assert!(captured.err().contains(output), "{}", captured.err());
    let targets: Vec<_> = node.requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["/v1/kv", "/v1/kv?cursor=c1", "/v1/kv?cursor=c2", "/v1/kv?cursor=c3"]);
    std::fs::remove_dir_all(&dir).unwrap();

    let node = MockServer::steps([corrupt(Some("c1")), page(&[("b", None)], None)]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["export", "--json"]).await, Exit::ConditionFailed);
    let output: Value = serde_json::from_str(captured.err()).unwrap();
    assert_eq!(output["error"]["details"], json!({ "omitted": [{ "before": "b" }] }));
}
