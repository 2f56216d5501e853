//! Tests of `import` against a mock node that records the batches it receives.

use std::io::Cursor;
use std::path::Path;
use std::sync::{Arc, Mutex};

use kvorum_etcd_snapshot::{
    Alarm, Auth, Event, KeyValue, Lease, Permission, Revision, Role, SnapshotInfo, User, UserOptions, Writer,
};
use kvorum_mock_server::{MockServer, Request, Step};

use super::*;
use crate::failure::Exit;
use crate::testing::Captured;
use serde_json::Value;

/// The puts of each transaction that was executed.
type Batches = Arc<Mutex<Vec<Vec<Value>>>>;

/// Starts a node at revision 1 that responds to a transaction with `respond(its puts)`, or else executes it.
async fn node(mut respond: impl FnMut(&[Value]) -> Option<Step> + Send + 'static) -> (MockServer, Batches) {
    let batches = Batches::default();
    let executed = Arc::clone(&batches);
    let node = MockServer::start(move |request: &Request| {
        if let Some(step) = revisions(request, 1) {
            return step;
        }
        assert_eq!((request.method.as_str(), request.target.as_str()), ("POST", "/v1/txn"));
        assert!(request.header("idempotency-key").is_some() && request.header("x-kvorum-stamp").is_some());
        let txn: Value = serde_json::from_slice(&request.body).unwrap();
        // The check of a file executes nothing.
        if txn.get("else").is_some() {
            return Step::reply(200, json!({ "revision": 1, "succeeded": true }).to_string());
        }
        let puts = puts_in(&txn);
        respond(&puts).unwrap_or_else(|| {
            let mut executed = executed.lock().unwrap();
            executed.push(puts);
            Step::reply(200, json!({ "revision": 100 + executed.len(), "succeeded": true }).to_string())
        })
    })
    .await;
    (node, batches)
}

fn puts_in(txn: &Value) -> Vec<Value> {
    let ops = txn["then"].as_array().unwrap().iter();
    ops.flat_map(|op| op.get("txn").map_or_else(|| vec![op.clone()], puts_in)).collect()
}

fn sizes(batches: &Batches) -> Vec<usize> {
    batches.lock().unwrap().iter().map(Vec::len).collect()
}

/// Returns the response of a node at `revision` to a revision query, a bump, or the grant of a lease, whose ID
/// is its TTL.
fn revisions(request: &Request, revision: i64) -> Option<Step> {
    if request.target == "/v1/leases" {
        let ttl = &serde_json::from_slice::<Value>(&request.body).unwrap()["ttl"];
        return Some(Step::reply(200, json!({ "revision": revision, "id": ttl, "ttl": ttl }).to_string()));
    }
    if request.target == "/v1/bump-revision" {
        let body: Value = serde_json::from_slice(&request.body).unwrap();
        let reached = revision.max(body["revision"].as_i64().unwrap());
        return Some(Step::reply(200, json!({ "revision": reached }).to_string()));
    }
    let is_count = request.target.starts_with("/v1/kv?");
    is_count.then(|| Step::reply(200, json!({ "revision": revision, "count": 0 }).to_string()))
}

async fn import(node: &MockServer, input: &str, more: &[&str]) -> (Exit, Captured) {
    let mut captured = Captured { input: Cursor::new(input.as_bytes().to_vec()), ..Captured::default() };
    let line: Vec<_> = ["import", "--one-per-revision=false"].iter().chain(more).copied().collect();
    let exit = captured.run(node, &line).await;
    (exit, captured)
}

fn put(key: &str, value: &str) -> Value {
    json!({ "put": { "key": key, "value": value } })
}

fn leased_put(key: &str, value: &str, ttl: u64) -> Value {
    json!({ "put": { "key": key, "value": value, "lease": ttl } })
}

fn lines(count: usize) -> String {
    (1..=count)
        .map(|number| json!({ "key": format!("k{number}"), "value": "v" }).to_string() + "\n")
        .collect()
}

#[tokio::test]
async fn lines_become_puts_in_order() {
    let input = "{\"key\":\"a\",\"value\":\"1\"}\n\n  \r\n\
                 {\"key_base64\":\"/w==\",\"value_base64\":\"gA==\"}\r\n{\"key\":\"b\",\"value\":\"\"}";
    let expected = [vec![
        put("a", "1"),
        json!({ "put": { "key_base64": "/w==", "value_base64": "gA==" } }),
        put("b", ""),
    ]];
    for (arguments, shown) in [
        (&["-"][..], "imported 3 keys (revision 101)\n"),
        (&["--json"], "{\"imported\":3,\"revision\":101}\n"),
    ] {
        let (node, batches) = node(|_| None).await;
        let (exit, captured) = import(&node, input, arguments).await;
        assert_eq!((exit, captured.out(), captured.err()), (Exit::Done, shown, ""));
        assert_eq!(*batches.lock().unwrap(), expected);
    }
}

#[tokio::test]
async fn keys_with_equal_ttl_share_new_lease() {
    let line =
        |(key, ttl): (&str, Option<u64>)| json!({ "key": key, "value": "v", "ttl": ttl }).to_string() + "\n";
    let input = [("a", Some(5)), ("b", None), ("c", Some(9)), ("d", Some(5))].map(line).concat();
    let (node, batches) = node(|_| None).await;
    let (exit, captured) = import(&node, &input, &["-"]).await;
    assert_eq!(
        (exit, captured.err()),
        (Exit::Done, "3 keys had a lease, and will expire after the same TTL\n")
    );
    let expected = [leased_put("a", "v", 5), put("b", "v"), leased_put("c", "v", 9), leased_put("d", "v", 5)];
    assert_eq!((batches.lock().unwrap().concat(), node.requests().len()), (expected.to_vec(), 2 + 1));
}

#[tokio::test]
async fn empty_input_imports_nothing() {
    let (node, batches) = node(|_| None).await;
    let (exit, captured) = import(&node, "\n", &["-"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "imported 0 keys\n"));
    assert!(batches.lock().unwrap().is_empty());
}

#[tokio::test]
async fn batches_are_limited_by_count_size_and_repeated_keys() {
    let value = |(key, size)| json!({ "key": key, "value": "x".repeat(size) }).to_string() + "\n";
    let large = [("a", 400_000), ("b", 400_000), ("c", 400_000), ("d", 2_000_000), ("e", 1)];
    for (input, expected) in [
        (lines(2_500), &[1_000, 1_000, 500][..]),
        (large.map(value).concat(), &[2, 1, 1, 1]),
        (lines(3) + &lines(2), &[3, 2]),
    ] {
        let (node, batches) = node(|_| None).await;
        assert_eq!(import(&node, &input, &["-"]).await.0, Exit::Done);
        assert_eq!(sizes(&batches), expected);
    }
}

#[tokio::test]
async fn batches_shrink_to_clusters_limit() {
    let (node, batches) =
        node(|puts| (puts.len() > 300).then(|| Step::error(400, "too_many_operations"))).await;
    assert_eq!(import(&node, &lines(2_000), &["-"]).await.0, Exit::Done);
    assert_eq!((sizes(&batches), node.requests().len()), (vec![250; 8], 2 + 8));
}

#[tokio::test]
async fn rejected_key_is_reported_by_line_after_importing_earlier_ones() {
    let error = json!({ "error": { "code": "invalid_request", "message": "then[0].put.key is invalid" } });
    let rejection = Step::reply(400, error.to_string());
    let (node, batches) =
        node(move |puts| puts.contains(&put("k1129", "v")).then(|| rejection.clone())).await;
    let (exit, captured) = import(&node, &format!("\n{}", lines(1_500)), &["-"]).await;
    let expected = "error: line 1130: put.key is invalid; the import stopped at line 1130: 1128 keys before it are imported\n\
                    hint: resume with --from-line 1130, or rerun the whole import, which is idempotent\n\
                    code: invalid_request\n";
    assert_eq!((exit, captured.out(), captured.err()), (Exit::Failed, "", expected));
    assert_eq!(
        batches.lock().unwrap().concat(),
        (1..=1_128).map(|n| put(&format!("k{n}"), "v")).collect::<Vec<_>>()
    );
}

#[tokio::test]
async fn unknown_outcome_is_retried_with_same_key_and_then_reported() {
    let (node, _) = node(|_| Some(Step::Close)).await;
    let (exit, captured) = import(&node, &lines(3), &["-", "-o", "json", "--timeout", "2s"]).await;
    assert_eq!(exit, Exit::Unavailable);
    let error: Value = serde_json::from_str(captured.err()).unwrap();
    let error = &error["error"];
    assert_eq!((&error["code"], &error["details"]["stopped_at"]), (&json!("outcome_unknown"), &json!(1)));
    assert!(error["message"].as_str().unwrap().contains("some of the following may be too"), "{error}");
    let requests = node.requests();
    assert!(requests.iter().all(|it| it.header("idempotency-key") == requests[0].header("idempotency-key")));
}

#[tokio::test]
async fn malformed_line_stops_import_after_earlier_lines() {
    for (line, reason) in [
        ("{\"key\":\"k\"", "line 3 is not a JSON object with a key and a value: EOF while parsing"),
        (r#"{"key":"k","flags":0,"value":"dg=="}"#, "line 3 has the field \"flags\", which"),
        (r#"{"key":"k","value":"v","\u001b":0}"#, "line 3 has the field \"\\x1b\", which"),
        ("[1]", "line 3 is not a JSON object"),
        ("{\"value\":\"v\"}", "line 3 has neither \"key\" nor \"key_base64\""),
        (
            "{\"key\":\"k\",\"value\":\"v\",\"value_base64\":\"\"}",
            "line 3 has both \"value\" and \"value_base64\"",
        ),
        ("{\"key\":\"k\",\"value_base64\":\"?\"}", "line 3 has invalid Base64"),
        ("\u{0}", "line 3 is not a JSON object"),
    ] {
        let (node, batches) = node(|_| None).await;
        let (exit, captured) = import(&node, &format!("{}{line}\n{}", lines(2), lines(1)), &["-"]).await;
        assert_eq!(exit, Exit::Failed, "{line}");
        let message = captured.err();
        assert!(
            message.contains(reason) && message.contains("stopped at line 3: 2 keys before it"),
            "{line}: {message}"
        );
        assert_eq!(batches.lock().unwrap().concat().len(), 2, "{line}");
    }
}

#[tokio::test]
async fn malformed_line_in_file_imports_nothing_unless_skipped() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{}{{\n{}", lines(2_000), lines(1))).unwrap();
    let path = file.path().to_str().unwrap();
    let (node, batches) = node(|_| None).await;

    let (exit, captured) = import(&node, "", &[path]).await;
    assert_eq!((exit, node.requests().len()), (Exit::Failed, 0));
    let message = captured.err();
    assert!(message.contains("line 2001 is not") && message.contains("nothing was imported"), "{message}");

    assert_eq!(import(&node, "", &[path, "--from-line", "2002"]).await.0, Exit::Done);
    assert_eq!(sizes(&batches), [1]);
}

#[tokio::test]
async fn from_line_resumes_import() {
    let (node, batches) = node(|_| None).await;
    let (exit, captured) = import(&node, &lines(5), &["-", "--from-line", "4"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "imported 2 keys (revision 101)\n"));
    assert_eq!(batches.lock().unwrap().concat(), [put("k4", "v"), put("k5", "v")]);
}

#[tokio::test]
async fn large_file_is_imported_completely() {
    let path = std::env::temp_dir().join(format!("kvorum-import-{}", std::process::id()));
    std::fs::write(&path, lines(20_000)).unwrap();
    let (node, batches) = node(|_| None).await;
    let (exit, _) = import(&node, "", &[path.to_str().unwrap()]).await;
    std::fs::remove_file(&path).unwrap();
    let all = batches.lock().unwrap().concat();
    assert_eq!((exit, all.len(), &all[19_999]), (Exit::Done, 20_000, &put("k20000", "v")));
    let (exit, captured) = import(&node, "", &["/nowhere/at/all"]).await;
    assert!(exit == Exit::Failed && captured.err().contains("/nowhere/at/all"), "{}", captured.err());
}

fn write_snapshot(path: &Path) {
    let open = File::options().read(true).write(true).create(true).truncate(true).open(path);
    let info = SnapshotInfo {
        term: 1,
        applied_index: 9,
        compact_revision: None,
        cluster_version: None,
        members: Vec::new(),
    };
    let mut writer = Writer::new(open.unwrap(), info).unwrap();
    let event = |key: &'static str, value: &'static str, revision: i64, lease: i64| {
        Event::Put(KeyValue {
            key: key.into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            value: value.into(),
            lease,
        })
    };
    let events = [
        event("ended", "", 2, 9),
        event("lock/8", "", 3, 8),
        event("b", "1", 4, 7),
        event("a", "old", 5, 0),
        event("a", "new", 6, 0),
        Event::Delete { key: "b".into() },
        event("b", "again", 8, 7),
    ];
    for (event, main) in events.iter().zip(2..) {
        writer.push(Revision { main, sub: 0 }, event).unwrap();
    }
    for id in [7, 8] {
        writer.lease(&Lease { id, ttl: 60, remaining_ttl: 0 }).unwrap();
    }
    writer.finish().unwrap();
}

#[tokio::test]
async fn etcd_snapshot_imports_latest_keys_with_new_leases() {
    let path = std::env::temp_dir().join(format!("kvorum-import-etcd-{}", std::process::id()));
    write_snapshot(&path);
    let file = path.to_str().unwrap();
    let (node, batches) = node(|_| None).await;
    let (exit, captured) = import(&node, "", &["--etcd-snapshot", file]).await;
    let (_, json) = import(&node, "", &["--etcd-snapshot", file, "--json"]).await;
    let mut corrupt = std::fs::read(&path).unwrap();
    corrupt[5_000] ^= 1;
    std::fs::write(&path, corrupt).unwrap();
    let (failed, rejected) = import(&node, "", &["--etcd-snapshot", file]).await;
    std::fs::remove_file(&path).unwrap();

    let message = "imported 2 keys (revision 101) from etcd revision 8\n\
                bumped the revision to 1000000008, so that clients of this etcd reload their keys\n";
    assert_eq!((exit, captured.out()), (Exit::Done, message));
    let warning = "1 key had a lease, and will expire after the same TTL\n\
                   skipped 1 key whose lease has ended\n\
                   skipped 1 key of locks and elections\n";
    assert_eq!(captured.err(), warning);
    assert_eq!(batches.lock().unwrap()[0], [put("a", "new"), leased_put("b", "again", 60)]);
    let shown: Value = serde_json::from_str(json.out()).unwrap();
    let expected = json!({ "imported": 2, "revision": 102, "etcd_revision": 8, "bumped_revision": 1_000_000_008,
                           "leased": 1, "expired_skipped": 1, "locks_skipped": 1 });
    assert_eq!(shown, expected);
    assert!(failed == Exit::Failed && rejected.err().contains("SHA-256"), "{}", rejected.err());
}

#[tokio::test]
async fn etcd_snapshot_without_valid_checksum_needs_override() {
    let saved = tempfile::NamedTempFile::new().unwrap();
    write_snapshot(saved.path());
    let intact = std::fs::read(saved.path()).unwrap();
    let (database, checksum) = intact.split_at(intact.len() - 32);
    let wrong_checksum = [database, &[!checksum[0]], &checksum[1..]].concat();
    for (contents, problem) in [(database, "can lack acknowledged writes"), (&wrong_checksum, "SHA-256")] {
        std::fs::write(saved.path(), contents).unwrap();
        let file = saved.path().to_str().unwrap();
        let (node, batches) = node(|_| None).await;

        let (exit, rejected) = import(&node, "", &["--etcd-snapshot", file]).await;
        assert_eq!((exit, node.requests().len()), (Exit::Failed, 0));
        assert!(rejected.err().contains(problem) && rejected.err().contains("--skip-hash-check"));

        let (exit, accepted) = import(&node, "", &["--etcd-snapshot", file, "--skip-hash-check"]).await;
        assert_eq!((exit, sizes(&batches)), (Exit::Done, vec![2]));
        assert!(accepted.err().starts_with("warning: ") && accepted.err().contains(problem));
    }
}

#[tokio::test]
async fn revision_is_bumped_before_keys_are_imported() {
    let path = std::env::temp_dir().join(format!("kvorum-import-bumped-{}", std::process::id()));
    write_snapshot(&path);
    // The cluster's revision, the option, and the expected bumped revision.
    for (revision, option, bumped) in [
        (1, None, Some(1_000_000_008)),
        (8, None, Some(1_000_000_008)),
        (9, None, None),
        (9, Some("5"), Some(13)),
        (1, Some("0"), None),
        (20, Some("5"), None),
    ] {
        let done = json!({ "revision": 77, "succeeded": true }).to_string();
        let node = MockServer::start(move |request: &Request| {
            revisions(request, revision).unwrap_or_else(|| Step::reply(200, done.clone()))
        })
        .await;
        let mut line = vec!["--etcd-snapshot", path.to_str().unwrap(), "--json"];
        line.extend(option.iter().flat_map(|bump| ["--bump-revision", bump]));
        let (exit, captured) = import(&node, "", &line).await;
        let shown: Value = serde_json::from_str(captured.out()).unwrap();
        assert_eq!((exit, &shown["bumped_revision"]), (Exit::Done, &json!(bumped)), "{revision} {option:?}");
        assert_eq!(shown["revision"], 77);
        let requests = node.requests();
        let bump_at = requests.iter().position(|request| request.target == "/v1/bump-revision");
        let keys = requests.iter().position(|request| request.target == "/v1/txn");
        assert!(bump_at.is_none_or(|bump_at| Some(bump_at) < keys), "{revision} {option:?}");
        assert!(bumped.is_none() || bump_at.is_some());
    }
    std::fs::remove_file(&path).unwrap();
}

/// Writes a snapshot with users, roles and an alarm, and without keys.
fn write_auth_snapshot(path: &Path) {
    let mut open = File::options();
    let open = open.read(true).write(true).create(true).truncate(true).open(path);
    let info = SnapshotInfo {
        term: 1,
        applied_index: 9,
        compact_revision: None,
        cluster_version: None,
        members: Vec::new(),
    };
    let mut writer = Writer::new(open.unwrap(), info).unwrap();
    let user = |name: &'static str, password: &'static str, role: &str, no_password| User {
        name: name.into(),
        password: password.into(),
        roles: vec![role.to_owned()],
        options: Some(UserOptions { no_password }),
    };
    let permission = Permission { kind: Permission::WRITE, key: "a".into(), range_end: "b".into() };
    let empty_range = Permission { key: "c".into(), ..permission.clone() };
    let unknown_type = Permission { kind: 7, ..permission.clone() };
    let permissions = vec![permission, empty_range, unknown_type];
    let role = |name: &'static str| Role { name: name.into(), permissions: permissions.clone() };
    let auth = Auth {
        enabled: true,
        was_disabled: false,
        revision: 5,
        users: vec![user("root", "hash", "root", false), user("bob", "", "r", true)],
        roles: vec![role("r"), role("kvorum:monitoring")],
    };
    writer.auth(auth).unwrap();
    writer.alarms(vec![Alarm { member_id: 7, kind: Alarm::NOSPACE }]);
    writer.finish().unwrap();
}

#[tokio::test]
async fn etcd_auth_and_alarms_are_imported_unless_cluster_has_other_users() {
    let path = std::env::temp_dir().join(format!("kvorum-import-access-{}", std::process::id()));
    write_auth_snapshot(&path);
    let node = |users: &'static str, status: &'static str| {
        MockServer::start(move |request: &Request| {
            let response = match request.target.as_str() {
                "/v3/auth/user/list" => users,
                "/v3/auth/status" => status,
                _ => "{}",
            };
            revisions(request, 1).unwrap_or_else(|| Step::reply(200, response))
        })
    };
    let fresh = node("{}", "{}").await;
    let other = node(r#"{"users":["root","eve"]}"#, r#"{"enabled":true}"#).await;
    let (exit, captured) = import(&fresh, "", &["--etcd-snapshot", path.to_str().unwrap()]).await;
    let (_, rejected) = import(&other, "", &["--etcd-snapshot", path.to_str().unwrap(), "--json"]).await;
    std::fs::remove_file(&path).unwrap();

    assert_eq!(exit, Exit::Done, "{}", captured.err());
    let expected = "imported 2 users, 2 roles and 1 alarms; authentication is now enabled\n";
    assert!(captured.out().ends_with(expected), "{}", captured.out());
    assert!(captured.err().contains("NOSPACE") && captured.err().contains("kvorum:monitoring"));
    assert!(captured.err().contains("skipped 2 invalid permissions of the role r"), "{}", captured.err());
    let writes = |node: &MockServer| -> Vec<(String, Value)> {
        let requests = node.requests().into_iter().filter(|request| request.target.starts_with("/v3/"));
        let parsed = requests.map(|request| {
            let body: Value = serde_json::from_slice(&request.body).unwrap();
            (request.target.trim_start_matches("/v3/").to_owned(), body)
        });
        parsed.filter(|(path, _)| !path.ends_with("/list") && path != "auth/status").collect()
    };
    let temporary = writes(&fresh)[0].1.clone();
    let perm = json!({ "permType": "WRITE", "key": "YQ==", "range_end": "Yg==" });
    let alarm = json!({ "action": "ACTIVATE", "alarm": "NOSPACE", "memberID": "7" });
    let expected = [
        ("auth/user/add", temporary.clone()),
        ("auth/user/grant", json!({ "user": temporary["name"], "role": "root" })),
        ("auth/role/add", json!({ "name": "r" })),
        ("auth/role/grant", json!({ "name": "r", "perm": perm })),
        ("auth/user/add", json!({ "name": "bob", "options": { "no_password": true } })),
        ("auth/user/grant", json!({ "user": "bob", "role": "r" })),
        ("auth/user/add", json!({ "name": "root", "hashedPassword": "aGFzaA==" })),
        ("auth/user/grant", json!({ "user": "root", "role": "root" })),
        ("auth/enable", json!({})),
        ("maintenance/alarm", alarm.clone()),
        ("auth/user/delete", json!({ "name": temporary["name"] })),
    ];
    assert_eq!(writes(&fresh), expected.map(|(path, body)| (path.to_owned(), body)));
    assert_eq!(writes(&other), [("maintenance/alarm".to_owned(), alarm)]);
    assert!(rejected.err().contains("the cluster has eve"), "{}", rejected.err());
    let shown: Value = serde_json::from_str(rejected.out()).unwrap();
    let expected = json!({ "users": 0, "roles": 0, "alarms": 1, "auth_enabled": false,
                           "unchanged_users": ["bob", "root"], "unchanged_roles": ["kvorum:monitoring", "r"] });
    assert_eq!(shown["access"], expected);
}

#[tokio::test]
async fn existing_users_and_roles_are_left_unchanged_and_named() {
    let saved = tempfile::NamedTempFile::new().unwrap();
    write_auth_snapshot(saved.path());
    let node = MockServer::start(|request: &Request| {
        let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        match (request.target.as_str(), body["name"].as_str()) {
            ("/v3/auth/status", _) => Step::reply(200, r#"{"enabled":true}"#),
            ("/v3/auth/user/add", Some("root")) => Step::error(409, "user_exists"),
            ("/v3/auth/role/add", Some("r")) => Step::error(409, "role_exists"),
            _ => revisions(request, 1).unwrap_or_else(|| Step::reply(200, "{}")),
        }
    })
    .await;
    let (exit, captured) =
        import(&node, "", &["--etcd-snapshot", saved.path().to_str().unwrap(), "--json"]).await;

    assert_eq!(exit, Exit::Done, "{}", captured.err());
    let shown: Value = serde_json::from_str(captured.out()).unwrap();
    let expected = json!({ "users": 1, "roles": 1, "alarms": 1, "auth_enabled": true,
                           "unchanged_users": ["root"], "unchanged_roles": ["r"] });
    assert_eq!(shown["access"], expected);
    for warning in ["the user root already exists", "the role r already exists"] {
        assert!(captured.err().contains(warning), "{}", captured.err());
    }
    let grants = node.requests().into_iter().filter(|request| request.target.ends_with("/grant"));
    let grants: Vec<Value> = grants.map(|request| serde_json::from_slice(&request.body).unwrap()).collect();
    assert_eq!(grants, [json!({ "user": "bob", "role": "r" })]);
}

#[tokio::test]
async fn protected_snapshot_is_not_loaded_unless_authentication_gets_enabled() {
    let saved = tempfile::NamedTempFile::new().unwrap();
    write_auth_snapshot(saved.path());
    for rejected in ["/v3/auth/user/add", "/v3/auth/role/add", "/v3/auth/enable"] {
        let node = MockServer::start(move |request: &Request| {
            if request.target == rejected {
                return Step::error(401, "invalid_cluster_secret");
            }
            revisions(request, 1).unwrap_or_else(|| Step::reply(200, "{}"))
        })
        .await;
        let (exit, captured) = import(&node, "", &["--etcd-snapshot", saved.path().to_str().unwrap()]).await;

        // The bump is the first step of loading the keys.
        assert!(node.requests().iter().all(|request| request.target != "/v1/bump-revision"), "{rejected}");
        assert!(exit == Exit::Failed && captured.err().contains("no key was imported"), "{}", captured.err());
    }
}

#[tokio::test]
async fn failed_snapshot_import_counts_keys() {
    let path = std::env::temp_dir().join(format!("kvorum-import-stopped-{}", std::process::id()));
    write_snapshot(&path);
    let (node, _) =
        node(|puts| puts.iter().any(|op| op["put"]["key"] == "b").then(|| Step::error(413, "too_large")))
            .await;
    let (exit, captured) = import(&node, "", &["--etcd-snapshot", path.to_str().unwrap()]).await;
    std::fs::remove_file(&path).unwrap();
    assert_eq!(exit, Exit::Failed);
    let message = captured.err();
    assert!(
        message.contains("stopped at key 2: 1 key before it is") && !message.contains("--from-line"),
        "{message}"
    );
}

#[test]
fn progress_shows_percentage_and_time_left() {
    let text = lines(4);
    let mut source = super::LineSource::new(text.as_bytes(), Path::new("keys"), 1, text.len() as u64);
    super::Source::next(&mut source).unwrap();
    assert_eq!(super::Source::fraction_read(&source), Some(0.25));
    let format_progress =
        |fractions, seconds| super::progress(1_000, fractions, std::time::Duration::from_secs(seconds));
    assert_eq!(format_progress(Some((0.0, 0.25)), 10), "1000 keys, 25 %, about 30 s left");
    assert_eq!(format_progress(Some((0.5, 0.75)), 120), "1000 keys, 75 %, about 2 min left");
    assert_eq!(format_progress(None, 10), "1000 keys");
}
