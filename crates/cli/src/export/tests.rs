//! `export` over several pages, to the output and into a file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_mock_server::{Request, Scripted, Step};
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
    [page(&[("a", None), ("b\n", Some(7))], Some("c1")), page(&[("c", None)], None)]
}

const LINES: &str = "{\"key\":\"a\",\"value_base64\":\"/w==\"}\n{\"key\":\"b\\n\",\"value_base64\":\"/w==\"}\n\
                     {\"key\":\"c\",\"value_base64\":\"/w==\"}\n";

/// An empty folder of a test's own.
fn folder(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("kvorum-export-{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&path);
    std::fs::create_dir(&path).unwrap();
    path
}

/// The names in a folder.
fn names(folder: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn each_key_is_a_line_and_leases_are_warned_of() {
    let node = Scripted::steps(two_pages()).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["export", "--prefix", "p/"]).await, Exit::Done);
    assert_eq!(captured.out(), LINES);
    let said = "exported 3 keys at revision 5\nwarning: 1 of the keys have a lease, which is not exported\n";
    assert_eq!(captured.err(), said);
    assert_eq!(node.requests()[0].target, "/v1/kv?prefix=p%2F");
}

#[tokio::test]
async fn export_skips_keys_of_locks() {
    let items = [("lock/1f", Some(31)), ("lock/20", Some(32)), ("node/1f", Some(7)), ("plain/1f", None)];
    let node = Scripted::steps([page(&items, None)]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["export"]).await, Exit::Done);
    let key = |line| serde_json::from_str::<Value>(line).unwrap()["key"].clone();
    assert_eq!(captured.out().lines().map(key).collect::<Vec<_>>(), ["node/1f", "plain/1f"]);
    assert!(captured.err().ends_with("skipped 2 keys of locks and elections\n"), "{}", captured.err());
}

#[tokio::test]
async fn a_file_is_there_when_it_is_whole_and_not_before() {
    let folder = folder("whole");
    let path = folder.join("f");
    let line = ["export", "--out", path.to_str().unwrap(), "--json"];
    let failing = Scripted::steps([two_pages()[0].clone(), Step::error(410, "compacted")]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&failing, &line).await, Exit::Failed);
    assert!(names(&folder).is_empty());

    let node = Scripted::steps(two_pages()).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Done);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), LINES);
    assert_eq!(captured.out(), "{\"exported\":3,\"leased\":1,\"revision\":5}\n");
    assert_eq!(names(&folder), ["f"]);
    std::fs::remove_dir_all(&folder).unwrap();
}

#[tokio::test]
async fn exports_that_overlap_do_not_write_into_each_others_file() {
    let folder = folder("overlap");
    let path = folder.join("f");
    let line = ["export", "--out", path.to_str().unwrap()];
    let overtaken = Arc::new(AtomicBool::new(false));
    let may_end = Arc::clone(&overtaken);
    let [first_page, last_page] = two_pages();
    let slow = Scripted::start(move |request: &Request| {
        if !request.target.contains("cursor=") {
            first_page.clone()
        } else if may_end.load(Ordering::Relaxed) {
            last_page.clone()
        } else {
            Step::error(503, "unavailable")
        }
    })
    .await;
    let quick = Scripted::steps([page(&[("z", None)], None)]).await;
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
    assert_eq!(names(&folder), ["f"]);
    std::fs::remove_dir_all(&folder).unwrap();
}

#[tokio::test]
async fn what_a_killed_export_left_behind_goes_and_what_another_one_writes_stays() {
    let folder = folder("leftover");
    let path = folder.join("f");
    std::fs::write(folder.join("f.unfinished-1"), "left").unwrap();
    // Containers have the same ids of processes.
    let leftover = format!("f.unfinished-{}", std::process::id());
    std::fs::write(folder.join(&leftover), "left").unwrap();
    let other = std::fs::File::open(folder.join(&leftover)).unwrap();
    other.lock().unwrap();
    let node = Scripted::steps(two_pages()).await;
    let line = ["export", "--out", path.to_str().unwrap()];
    assert_eq!(Captured::default().run(&node, &line).await, Exit::Done);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), LINES);
    assert_eq!(std::fs::read_to_string(folder.join(&leftover)).unwrap(), "left");
    assert_eq!(names(&folder), ["f", leftover.as_str()]);
    std::fs::remove_dir_all(&folder).unwrap();
}

#[tokio::test]
async fn a_folder_that_is_not_there_is_named() {
    let node = Scripted::steps(two_pages()).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["export", "--out", "/nowhere/at/all"]).await, Exit::Failed);
    assert!(captured.err().contains("cannot write /nowhere/at/all"), "{}", captured.err());
}

#[tokio::test]
async fn an_export_whose_reader_has_gone_does_not_seem_complete() {
    let node = Scripted::steps(two_pages()).await;
    let mut captured = Captured::default();
    let mut io = captured.io();
    let mut closed = crate::testing::ClosedPipe;
    io.out = &mut closed;
    let command = crate::testing::parse(&["export", "--endpoints", node.addr()]).unwrap();
    assert_eq!(crate::run_with(command, clap::Command::default, &mut io).await, Exit::BrokenPipe);
    assert_eq!((captured.err(), node.requests().len()), ("", 1));
}

#[tokio::test]
async fn what_no_node_can_read_is_left_out_and_named_and_the_rest_is_kept() {
    let damaged = |cursor: Option<&str>| {
        let error = json!({ "code": "storage_corrupt", "message": "m", "details": { "cursor": cursor } });
        Step::reply(500, json!({ "error": error }).to_string())
    };
    let folder = folder("damaged");
    let path = folder.join("f");
    let node = Scripted::steps([
        page(&[("a", None)], Some("c1")),
        damaged(Some("c2")),
        page(&[("c", None), ("d", None)], Some("c3")),
        damaged(None),
    ])
    .await;
    let mut captured = Captured::default();
    let line = ["export", "--out", path.to_str().unwrap()];
    assert_eq!(captured.run(&node, &line).await, Exit::ConditionFailed);
    assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 3);
    assert_eq!(captured.out(), "exported 3 keys at revision 5\n");
    let told = "these are left out: those between a and c; all keys after d\n";
    assert!(captured.err().contains(told), "{}", captured.err());
    let targets: Vec<_> = node.requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["/v1/kv", "/v1/kv?cursor=c1", "/v1/kv?cursor=c2", "/v1/kv?cursor=c3"]);
    std::fs::remove_dir_all(&folder).unwrap();

    let node = Scripted::steps([damaged(Some("c1")), page(&[("b", None)], None)]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["export", "--json"]).await, Exit::ConditionFailed);
    let told: Value = serde_json::from_str(captured.err()).unwrap();
    assert_eq!(told["error"]["details"], json!({ "omitted": [{ "before": "b" }] }));
}
