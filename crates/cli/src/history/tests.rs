//! Tests of `history`, `diff` and `undo` against a mock cluster with two states.

use std::collections::BTreeMap;

use kvorum_mock_server::{MockServer, Request, Step};
use serde_json::{Value, json};

use super::*;
use crate::failure::Exit;
use crate::output::Environment;
use crate::testing::{Captured, parse};

/// A key, its value, its `mod_revision` and its lease.
type Key = (&'static str, &'static str, i64, i64);

/// The past state. Since then, `same` was rewritten with the same value and `a` was not written.
const THEN: (i64, &[Key]) =
    (5, &[("a", "1", 2, 0), ("b", "old", 3, 7), ("c", "gone", 4, 0), ("same", "s", 5, 0)]);
/// The current state.
const NOW: (i64, &[Key]) =
    (9, &[("a", "1", 2, 0), ("b", "new", 8, 0), ("d", "more", 9, 0), ("same", "s", 7, 0)]);

const STATUS: &str = r#"{"node_id":1,"cluster_id":"00000000000000ab","version":"0.1.0","addr":"a:1",
    "http_addr":"a:1","role":"leader","term":1,"leader_id":1,"last_log_index":1,"committed_index":1,
    "applied_index":1,"snapshot_index":null,"purged_index":null,"revision":1,"compacted_revision":0,
    "state_hash":"0000000000000000","data_bytes":0,"resident_bytes":0,"uptime_seconds":1}"#;

fn item(key: &Key, keys_only: bool) -> Value {
    let (key, value, revision, lease) = *key;
    let mut item = json!({ "key": key, "create_revision": 2, "mod_revision": revision, "version": 1 });
    if !keys_only {
        item["value"] = value.into();
    }
    if lease > 0 {
        item["lease"] = lease.into();
    }
    item
}

fn keys_at(revision: Option<i64>) -> (i64, &'static [Key]) {
    if revision == Some(THEN.0) { THEN } else { NOW }
}

/// Returns the results of a transaction's operations, evaluating compares with `holds`.
fn results(operations: &Value, holds: &dyn Fn(&Value) -> bool) -> Value {
    let result = |operation: &Value| {
        if let Some(get) = operation.get("get") {
            let (revision, keys) = keys_at(get["revision"].as_i64());
            let found: Vec<_> =
                keys.iter().filter(|key| get["key"] == key.0).map(|key| item(key, false)).collect();
            json!({ "get": { "revision": revision, "count": found.len(), "items": found } })
        } else if let Some(txn) = operation.get("txn") {
            let succeeded = txn["compare"].as_array().is_none_or(|all| all.iter().all(holds));
            let done = if succeeded { results(&txn["then"], holds) } else { json!([]) };
            json!({ "txn": { "succeeded": succeeded, "results": done } })
        } else if operation.get("put").is_some() {
            json!({ "put": { "revision": 11 } })
        } else {
            json!({ "delete": { "revision": 11, "deleted": 1 } })
        }
    };
    operations.as_array().unwrap().iter().map(result).collect()
}

/// Responds like a cluster in which another client has written `conflicting_key` since it was listed.
fn cluster(request: &Request, conflicting_key: &str) -> Step {
    let (path, query) = request.target.split_once('?').unwrap_or((request.target.as_str(), ""));
    let query: BTreeMap<_, _> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
    let number = |name: &str| query.get(name).and_then(|text| text.parse::<i64>().ok());
    let response = match path {
        "/v1/kv" => {
            let (revision, keys) = keys_at(number("revision"));
            let keys = keys.iter().filter(|(key, ..)| key.starts_with(query["prefix"]));
            let limit = number("limit").map_or(usize::MAX, |limit| limit as usize);
            let items: Vec<_> =
                keys.take(limit).map(|key| item(key, query.contains_key("keys_only"))).collect();
            json!({ "revision": revision, "items": items, "more": false, "cursor": null })
        }
        "/v1/txn" => {
            let body: Value = serde_json::from_slice(&request.body).unwrap();
            let holds = |compare: &Value| compare["key"] != conflicting_key;
            json!({ "revision": 11, "succeeded": true, "results": results(&body["then"], &holds) })
        }
        "/v1/revision" => json!({ "revision": 5, "time_ms": 1_577_934_245_000_u64 }),
        "/v1/members" => json!({ "members": [] }),
        "/v1/status" => return Step::reply(200, STATUS),
        "/v1/changes" => json!({ "revision": 11, "oldest_revision": 1, "changes": [], "next": null }),
        "/v1/leases/8" => json!({ "revision": 9, "id": 8, "ttl": 5, "granted_ttl": 10 }),
        "/v1/leases/7" => return Step::error(404, "lease_not_found"),
        _ => return Step::error(404, "not_found"),
    };
    Step::reply(200, response.to_string())
}

async fn mock_cluster(conflicting_key: &'static str) -> MockServer {
    MockServer::start(move |request| cluster(request, conflicting_key)).await
}

/// Returns the bodies of all write transactions.
fn writes(node: &MockServer) -> Vec<String> {
    let bodies = node.requests().into_iter().map(|request| String::from_utf8(request.body).unwrap());
    bodies.filter(|body| body.contains("mod_revision")).collect()
}

#[tokio::test]
async fn diff_lists_changes_and_fetches_only_modified_values() {
    let node = mock_cluster("").await;
    let mut captured = Captured::default();
    let line = ["diff", "--since", "2020-01-02 03:05", "--until", "9"];
    assert_eq!(captured.run(&node, &line).await, Exit::Done, "{}", captured.err());
    let time = "(2020-01-02 03:04:05 UTC)";
    let expected =
        format!("--- revision 5 {time}\n+++ revision 9 {time}\n- b\told\n+ b\tnew\n- c\tgone\n+ d\tmore\n");
    assert_eq!(captured.out(), expected);
    assert_eq!(captured.err(), "3 keys differ: 1 added, 1 removed, 1 changed\n");
    let read = node.requests().into_iter().filter(|request| request.target == "/v1/txn");
    let read: Vec<_> = read.map(|request| String::from_utf8(request.body).unwrap()).collect();
    assert!(read.len() == 2 && !read.iter().any(|body| body.contains(r#""a""#)), "{read:?}");

    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["diff", "--since", "5", "--keys-only"]).await, Exit::Done);
    assert!(captured.out().ends_with("9 (now)\n~ b\n- c\n+ d\n~ same\n"), "{}", captured.out());

    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["diff", "--since", "5", "--prefix", "b", "--json"]).await, Exit::Done);
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((&output["from"]["revision"], &output["to"]["revision"]), (&json!(5), &json!(9)));
    let before = json!({ "value": "old", "create_revision": 2, "mod_revision": 3, "version": 1, "lease": 7 });
    let after = json!({ "value": "new", "create_revision": 2, "mod_revision": 8, "version": 1 });
    let change = json!({ "type": "changed", "key": "b", "from": before, "to": after });
    assert_eq!((&output["changes"], &output["changed"]), (&json!([change]), &json!(1)));
}

/// Runs an undo that restores all keys to revision 5.
async fn undo_all(node: &MockServer, captured: &mut Captured, extra: &[&str]) -> Exit {
    captured
        .run(node, &[&["undo", "", "--since", "5", "--delete-created", "--include-expired"], extra].concat())
        .await
}

#[tokio::test]
async fn undo_from_archive_selects_live_cluster_id() {
    let node = MockServer::steps([Step::reply(200, STATUS)]).await;
    // A directory is an archive, which may contain several clusters.
    let line = ["undo", "k", "--archive", env!("CARGO_MANIFEST_DIR"), "--endpoints", node.addr()];
    let mut command = parse(&line).unwrap();
    let task = tokio::task::spawn_blocking(move || {
        let mut running = None;
        let opened = command.open_stored(|archive, _| {
            running.clone_from(&archive.running);
            Ok(StoredState::new(Archived))
        });
        opened.map(|()| running)
    });
    assert_eq!(task.await.unwrap(), Ok(Some("00000000000000ab".to_owned())));
}

#[tokio::test]
async fn time_before_cluster_creation_is_valid_for_diff_but_not_undo() {
    for began_empty in [true, false] {
        let oldest = json!({ "revision": 3, "time_ms": 1_577_934_245_001_u64, "began_empty": began_empty });
        let unknown = json!({ "revision": null, "time_ms": null, "oldest": oldest }).to_string();
        let node = MockServer::start(move |request| {
            let is_time = request.target.starts_with("/v1/revision?at=");
            if is_time { Step::reply(200, unknown.as_str()) } else { cluster(request, "") }
        });
        let node = node.await;
        let diff = ["diff", "--since", "2020-01-01"];
        for line in [&diff[..], &["undo", "", "--since", "2020-01-01", "--delete-created", "--yes"]] {
            let mut captured = Captured::default();
            let exit = captured.run(&node, line).await;
            assert_eq!((exit, captured.out()), (Exit::NotFound, ""), "{line:?}");
            assert!(captured.err().contains("revision 3, at 2020-01-02 03:04:06 UTC"), "{}", captured.err());
        }
    }
}

#[tokio::test]
async fn undo_restores_at_one_revision_and_skips_concurrent_writes() {
    let node = mock_cluster("d").await;
    let mut captured = Captured { typed: vec!["y"], ..Captured::default() };
    assert_eq!(undo_all(&node, &mut captured, &[]).await, Exit::ConditionFailed);
    let out = captured.out();
    assert!(out.starts_with("--- revision 9 (now)\n+++ revision 5 "), "{out}");
    assert!(out.contains("\n- b\tnew\n+ b\told\n+ c\tgone\n- d\tmore\n3 keys differ: "), "{out}");
    assert!(out.ends_with("restored 2 keys at revision 11\n"), "{out}");
    assert!(captured.err().contains("were skipped: d\n"), "{}", captured.err());
    assert!(captured.err().contains("1 of the keys had an expired lease"), "{}", captured.err());

    let [write] = <[String; 1]>::try_from(writes(&node)).unwrap();
    let write: Value = serde_json::from_str(&write).unwrap();
    let groups = write["then"].as_array().unwrap().iter();
    let changes: Vec<_> = groups.flat_map(|group| group["txn"]["then"].as_array().unwrap()).collect();
    let expected = [
        ("b", 8, json!({ "put": { "key": "b", "value": "old" } })),
        ("c", 0, json!({ "put": { "key": "c", "value": "gone" } })),
        ("d", 9, json!({ "delete": { "key": "d" } })),
    ];
    assert_eq!(changes.len(), expected.len());
    for (change, (key, revision, write)) in changes.into_iter().zip(expected) {
        let compare = json!({ "key": key, "target": "mod_revision", "relation": "=", "number": revision });
        assert_eq!(change, &json!({ "txn": { "compare": [compare], "then": [write] } }));
    }
}

#[tokio::test]
async fn undo_writes_only_after_confirmation() {
    let node = mock_cluster("").await;
    let mut captured = Captured::default();
    assert_eq!(undo_all(&node, &mut captured, &[]).await, Exit::Usage);
    assert!(captured.err().contains("--yes"), "{}", captured.err());
    let mut captured = Captured { typed: vec!["no"], ..Captured::default() };
    assert_eq!(undo_all(&node, &mut captured, &[]).await, Exit::Done);
    assert!(captured.out().ends_with("nothing was changed\n"), "{}", captured.out());
    let mut captured = Captured::default();
    let dry_run = &["--dry-run", "--yes", "--json"];
    assert_eq!(undo_all(&node, &mut captured, dry_run).await, Exit::Done);
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!(
        (&output["written"], &output["dry_run"], &output["removed"]),
        (&json!(0), &json!(true), &json!(1))
    );
    assert!(writes(&node).is_empty());

    let mut captured = Captured::default();
    assert_eq!(undo_all(&node, &mut captured, &["--yes", "--json"]).await, Exit::Done);
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!(
        (&output["written"], &output["batches"]),
        (&json!(3), &json!([{ "revision": 11, "keys": 3 }]))
    );
}

#[tokio::test]
async fn undo_splits_oversized_txn() {
    let mut attempts = 0;
    let node = MockServer::start(move |request| {
        let is_write = String::from_utf8_lossy(&request.body).contains("mod_revision");
        attempts += i32::from(is_write);
        if is_write && attempts == 1 { Step::error(400, "too_many_operations") } else { cluster(request, "") }
    });
    let node = node.await;
    let mut captured = Captured::default();
    assert_eq!(undo_all(&node, &mut captured, &["--yes"]).await, Exit::Done, "{}", captured.err());
    let parts = "restored 3 keys in batches:\n  revision 11: 1 key\n  revision 11: 2 keys\n";
    assert!(captured.out().ends_with(parts), "{}", captured.out());
}

#[tokio::test]
async fn failed_undo_reports_progress_and_how_to_resume() {
    let mut attempts = 0;
    let node = MockServer::start(move |request| {
        let is_write = String::from_utf8_lossy(&request.body).contains("mod_revision");
        attempts += i32::from(is_write);
        match attempts {
            1 if is_write => Step::error(413, "too_large"),
            3 if is_write => Step::error(507, "no_space"),
            _ => cluster(request, ""),
        }
    });
    let node = node.await;
    let mut captured = Captured::default();
    assert_eq!(undo_all(&node, &mut captured, &["--yes"]).await, Exit::Failed);
    let err = captured.err();
    assert!(err.contains("1 of 3 keys were restored") && err.contains("--since 5"), "{err}");
}

/// The state at revision 5, as a stored source.
struct Archived;

impl HistorySource for Archived {
    fn origin(&self) -> &'static str {
        "an archive"
    }

    fn revision(&self) -> i64 {
        THEN.0
    }

    fn time_ms(&self) -> Option<u64> {
        None
    }

    fn items(&self, prefix: &[u8], after: Option<&[u8]>) -> Result<Vec<Item>, String> {
        let is_wanted = |(key, ..): &&Key| {
            key.as_bytes().starts_with(prefix) && after.is_none_or(|after| key.as_bytes() > after)
        };
        let item = |(key, value, mod_revision, _): &Key| {
            Item::new((*key).into(), Some((*value).into()), 2, *mod_revision, 1)
        };
        // Return two items at a time to exercise paging.
        Ok(THEN.1.iter().filter(is_wanted).take(2).map(item).collect())
    }

    fn versions(&self, key: &[u8], _before: Option<i64>, limit: u64) -> Result<History, String> {
        let found = self.items(key, None)?.into_iter().next();
        let version = |revision, item: Option<Item>| {
            let author = item.is_none().then_some(Author::LeaseExpiry);
            KeyVersion::new(revision, item, None, author)
        };
        let created = found.map(|item| version(item.mod_revision, Some(item)));
        let deletion = version(4, None);
        let versions = created.into_iter().chain([deletion]).take(limit as usize).collect();
        Ok(History::new(5, 0, versions, false))
    }
}

#[tokio::test]
async fn archive_is_read_offline_at_each_point_in_time() {
    let run = async |line: &[&str]| {
        let mut command = parse(line).unwrap();
        let mut opened = Vec::new();
        let done: Result<(), u8> = command.open_stored(|archive, point| {
            opened.push((archive.archive.clone(), point));
            Ok(StoredState::new(Archived))
        });
        done.unwrap();
        let mut captured = Captured::default();
        let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
        assert_eq!(exit, Exit::Done, "{}", captured.err());
        (opened, captured)
    };
    let (opened, captured) = run(&["diff", "--since", "3", "--archive", "x"]).await;
    assert_eq!(
        opened,
        [(Some("x".to_owned()), Some(PointInTime::Revision(3))), (Some("x".to_owned()), None)]
    );
    assert_eq!(captured.out(), "--- an archive, revision 5\n+++ an archive, revision 5\n");
    let (opened, captured) = run(&["history", "b", "--archive", "x"]).await;
    assert_eq!(opened, [(Some("x".to_owned()), None)]);
    let expected = "\
REVISION  TIME  BY              CHANGE   VALUE
3         -     -               created  old
4         -     (lease expiry)  deleted
";
    assert_eq!(captured.out(), expected);
}

#[tokio::test]
async fn history_pages_up_to_limit() {
    let node = MockServer::start(|request| {
        let page = |versions: Value, extra: bool| {
            json!({ "revision": 9, "compacted_revision": 2, "versions": versions, "more": extra }).to_string()
        };
        let put = |revision: i64, version: i64, value: &str| json!({ "revision": revision, "type": "put", "value": value, "version": version });
        Step::reply(
            200,
            match request.target.as_str() {
                "/v1/history/k?limit=20" => {
                    let deleted =
                        json!({ "revision": 9, "type": "delete", "time_ms": 1_577_934_245_000_u64 });
                    page(json!([deleted, put(7, 3, "new")]), true)
                }
                "/v1/history/k?before=7&limit=18" => page(json!([put(2, 2, "old")]), false),
                _ => page(json!([]), false),
            },
        )
    });
    let node = node.await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["history", "k"]).await, Exit::Done, "{}", captured.err());
    let lines: Vec<_> = captured.out().lines().map(|line| line.split_whitespace().last().unwrap()).collect();
    assert_eq!(lines, ["VALUE", "deleted", "new", "old"]);
    assert!(captured.out().contains("2020-01-02 03:04:05 UTC  -   deleted"), "{}", captured.out());
    assert!(captured.err().starts_with("earlier versions have been compacted"), "{}", captured.err());
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["history", "never"]).await, Exit::NotFound);
}

#[tokio::test]
async fn time_is_rejected_when_nodes_disagree() {
    let revisions = [3_i64, 5, 9];
    let node_at = |revision: i64| {
        MockServer::start(move |_: &Request| {
            Step::reply(200, json!({ "revision": revision, "time_ms": null }).to_string())
        })
    };
    let nodes = [node_at(revisions[0]).await, node_at(revisions[1]).await, node_at(revisions[2]).await];
    let members: Vec<_> = (1..)
        .zip(&nodes)
        .map(|(id, node)| {
            let status = json!({ "node_id": id, "version": "0", "addr": "127.0.0.1:1",
                                 "http_addr": node.addr(), "role": "follower", "term": 1, "revision": 12 });
            json!({ "id": id, "addr": "127.0.0.1:1", "role": "voter", "status": status })
        })
        .collect();
    let members = json!({ "members": members }).to_string();
    let node = MockServer::start(move |request: &Request| match request.target.as_str() {
        "/v1/members" => Step::reply(200, members.as_str()),
        _ => cluster(request, ""),
    })
    .await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, &["diff", "--since", "2020-01-02 03:05"]).await;
    assert_eq!(exit, Exit::NotFound);
    let output = "2020-01-02 03:05:00 UTC: node 1 reports 3, node 2 reports 5, node 3 reports 9\nhint: ";
    assert!(captured.err().contains(output), "{}", captured.err());
}

#[tokio::test]
async fn undo_skips_and_lists_key_with_expired_lease() {
    for expires_late in [false, true] {
        let node = MockServer::start(move |request| {
            if expires_late && request.target == "/v1/leases/7" {
                Step::reply(200, r#"{"revision":9,"id":7,"ttl":1,"granted_ttl":10}"#)
            } else if String::from_utf8_lossy(&request.body).contains(r#""lease":7"#) {
                Step::reply(
                    404,
                    r#"{"error":{"code":"lease_not_found","message":"m","details":{"lease":7}}}"#,
                )
                .with_header("x-kvorum-error", "lease_not_found")
            } else {
                cluster(request, "")
            }
        });
        let (node, mut captured) = (node.await, Captured::default());
        let exit = captured.run(&node, &["undo", "", "--since", "5", "--yes"]).await;
        assert_eq!(exit, if expires_late { Exit::ConditionFailed } else { Exit::Done }, "{}", captured.err());
        assert_eq!(captured.out().contains("never released): b\nrestored 1 key"), !expires_late);
        let write = writes(&node).pop().unwrap();
        assert!(write.contains("gone") && !write.contains("old"), "{write}");
    }
}

#[tokio::test]
async fn undo_reverts_lease_change_unless_old_lease_expired() {
    for (old, label) in [(0, Some("(no lease)")), (8, Some("(lease 8)")), (7, None)] {
        let node = MockServer::start(move |request| {
            let body = String::from_utf8_lossy(&request.body);
            let is_past = request.target.contains("revision=5") || body.contains(r#""revision":5"#);
            let key = if is_past { ("k", "v", 3, old) } else { ("k", "v", 8, 9) };
            let response = if request.target.starts_with("/v1/kv") {
                json!({ "revision": 9, "items": [item(&key, true)], "more": false })
            } else if body.contains(r#""get""#) {
                let found = json!({ "get": { "revision": 9, "count": 1, "items": [item(&key, false)] } });
                json!({ "revision": 9, "succeeded": true, "results": [found] })
            } else {
                return cluster(request, "");
            };
            Step::reply(200, response.to_string())
        });
        let (node, mut captured) = (node.await, Captured::default());
        assert_eq!(undo_all(&node, &mut captured, &["--yes"]).await, Exit::Done, "{}", captured.err());
        let output =
            label.map_or("nothing to undo".to_owned(), |old| format!("v\t(lease 9)\n+ k\tv\t{old}\n"));
        assert!(captured.out().contains(&output), "{}", captured.out());
        let leases: Vec<_> = writes(&node).iter().map(|write| write.contains(r#""lease":8"#)).collect();
        assert_eq!(leases, Vec::from_iter(label.map(|_| old == 8)));
    }
}

/// Starts a cluster whose revision is 9 at the preview and `revision` afterwards, and whose change list is
/// `page` for revisions up to 10. The undo's first transaction gets revision 11.
async fn with_changes(revision: i64, page: Value) -> MockServer {
    let mut revisions = std::iter::once(NOW.0).chain(std::iter::repeat(revision));
    MockServer::start(move |request| {
        let target = request.target.as_str();
        if target.starts_with("/v1/kv") && !target.contains("revision=") {
            Step::reply(200, json!({ "revision": revisions.next(), "items": [], "more": false }).to_string())
        } else if target.starts_with("/v1/changes") && target.contains("after=9&before=11") {
            Step::reply(200, page.to_string())
        } else if target.starts_with("/v1/history/c?before=11") {
            let versions = json!([{ "revision": 10, "type": "delete" }]);
            let history =
                json!({ "revision": 11, "compacted_revision": 0, "versions": versions, "more": true });
            Step::reply(200, history.to_string())
        } else {
            cluster(request, "")
        }
    })
    .await
}

fn deletion_of_c(count: u64, keys: &Value) -> Value {
    let change = json!({ "revision": 10, "count": count, "prefix": "c", "keys": keys });
    json!({ "revision": 10, "oldest_revision": 1, "changes": [change], "next": null })
}

#[tokio::test]
async fn key_put_and_deleted_after_preview_is_not_restored() {
    // The change list either names the key or is truncated before it.
    for page in [deletion_of_c(1, &json!([{ "key": "c" }])), deletion_of_c(2, &json!([{ "key": "c2" }]))] {
        let (node, mut captured) = (with_changes(10, page).await, Captured::default());
        assert_eq!(undo_all(&node, &mut captured, &["--yes"]).await, Exit::ConditionFailed);
        assert!(captured.err().contains("were skipped: c\n"), "{}", captured.err());
        let [write] = <[String; 1]>::try_from(writes(&node)).unwrap();
        assert!(write.contains("old") && !write.contains("gone"), "{write}");
    }
}

#[tokio::test]
async fn key_put_and_deleted_just_before_txn_is_deleted_again() {
    let node = with_changes(9, deletion_of_c(1, &json!([{ "key": "c" }]))).await;
    let mut captured = Captured::default();
    assert_eq!(undo_all(&node, &mut captured, &["--yes"]).await, Exit::ConditionFailed);
    assert!(captured.out().ends_with("restored 2 keys at revision 11\n"), "{}", captured.out());
    let [_, revert] = <[String; 2]>::try_from(writes(&node)).unwrap();
    let compare = json!({ "key": "c", "target": "mod_revision", "relation": "=", "number": 11 });
    let expected = json!([{ "txn": { "compare": [compare], "then": [{ "delete": { "key": "c" } }] } }]);
    assert_eq!(serde_json::from_str::<Value>(&revert).unwrap()["then"][0]["txn"]["then"], expected);
}

#[tokio::test]
async fn compaction_gap_stops_undo_before_first_write_and_keeps_plan() {
    let node = with_changes(10, json!({ "revision": 10, "oldest_revision": 10, "changes": [] })).await;
    let home = tempfile::tempdir().unwrap();
    let environment = Environment { state_home: Some(home.path().into()), ..Environment::default() };
    let mut captured = Captured { environment: environment.clone(), ..Captured::default() };
    assert_eq!(undo_all(&node, &mut captured, &["--yes"]).await, Exit::Failed);
    assert!(captured.err().contains("nothing was changed; run it again"), "{}", captured.err());
    assert!(writes(&node).is_empty());

    let mut captured = Captured { environment, ..Captured::default() };
    assert_eq!(undo_all(&node, &mut captured, &["--yes"]).await, Exit::Done, "{}", captured.err());
    assert!(captured.err().contains("warning: the history has been compacted"), "{}", captured.err());
    assert!(captured.out().ends_with("restored 3 keys at revision 11\n"), "{}", captured.out());
    assert_eq!(std::fs::read_dir(home.path().join("kvorum/undo")).unwrap().count(), 0);
}
