//! Tests of locks and elections against a mock node: ownership, wait order and requests.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use kvorum_mock_server::{MockServer, Request, Step};

fn item(key: &str, revision: i64) -> Value {
    json!({ "key": key, "value": "", "create_revision": revision, "mod_revision": revision, "version": 1 })
}

fn enqueued(revision: i64, first: &Value) -> Step {
    let results = json!([{ "put": { "revision": revision } },
                         { "get": { "revision": revision, "items": [first], "count": 1, "more": false } }]);
    Step::reply(200, json!({ "revision": revision, "succeeded": true, "results": results }).to_string())
}

fn listed(revision: i64, items: &[Value]) -> Step {
    let body = json!({ "revision": revision, "items": items, "more": false, "cursor": null });
    Step::reply(200, body.to_string())
}

fn deleted(revision: i64, key: &str) -> Step {
    let event = json!({ "type": "delete", "key": key, "mod_revision": revision });
    let created = ("created", revision - 1, json!({ "revision": revision - 1 }));
    let change = ("change", revision, json!({ "revision": revision, "events": [event] }));
    Step::events(&[created, change], true)
}

fn left(revision: i64) -> Step {
    let results = json!([{ "delete": { "revision": revision, "deleted": 1 } }]);
    Step::reply(200, json!({ "revision": revision, "succeeded": true, "results": results }).to_string())
}

/// Returns the request that leaves the queue, for a key created at `revision`.
fn leave(revision: i64) -> Value {
    json!({
        "compare": [{ "key": "l/ab1", "target": "create_revision", "relation": "=", "number": revision }],
        "then": [{ "delete": { "key": "l/ab1" } }],
    })
}

/// Starts a node that grants and renews lease 0xab1, and uses `steps` for all other requests.
async fn node(steps: impl IntoIterator<Item = Step>) -> (MockServer, Client) {
    let steps = Mutex::new(steps.into_iter().collect::<Vec<_>>().into_iter());
    let node = MockServer::start(move |request: &Request| {
        let lease = Step::reply(201, r#"{"revision":5,"id":2737,"ttl":30}"#);
        match request.target.as_str() {
            "/v1/leases" | "/v1/leases/2737/keep-alive" => lease,
            _ => steps.lock().unwrap().next().unwrap_or(Step::Hang),
        }
    })
    .await;
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    (node, client)
}

async fn session(client: &Client) -> Session {
    client.session(Duration::from_secs(30)).await.unwrap()
}

fn held(revision: i64) -> Ownership {
    Ownership { key: "l/ab1".into(), revision }
}

fn sent(node: &MockServer) -> Vec<String> {
    node.requests().iter().skip(1).map(|request| format!("{} {}", request.method, request.target)).collect()
}

#[tokio::test]
async fn free_lock_is_acquired_with_one_txn_in_etcd_layout() {
    let (node, client) = node([enqueued(9, &item("l/ab1", 9))]).await;
    assert_eq!(session(&client).await.lock("l").await, Ok(held(9)));
    let body: Value = serde_json::from_slice(&node.requests()[1].body).unwrap();
    let first =
        json!({ "get": { "prefix": "l/", "limit": 1, "keys_only": true, "sort_by": "create_revision" } });
    let expected = json!({
        "compare": [{ "key": "l/ab1", "target": "create_revision", "relation": "=", "number": 0 }],
        "then": [{ "put": { "key": "l/ab1", "value": "", "lease": 2737 } }, first],
        "else": [{ "get": { "key": "l/ab1" } }, first],
    });
    assert_eq!(body, expected);
}

#[tokio::test]
async fn waiter_watches_each_predecessor_until_first() {
    let own = item("l/ab1", 9);
    let (node, client) = node([
        enqueued(9, &item("l/1", 3)),
        listed(9, &[item("l/1", 3), own.clone(), item("l/c", 6), item("l/d", 12)]),
        deleted(13, "l/c"),
        listed(13, &[item("l/1", 3), own.clone(), item("l/d", 12)]),
        deleted(14, "l/1"),
        listed(14, &[own, item("l/d", 12)]),
    ])
    .await;
    assert_eq!(session(&client).await.lock("l").await, Ok(held(9)));
    let list = "GET /v1/kv?prefix=l%2F&keys_only=true";
    let expected = [
        "POST /v1/txn",
        list,
        "GET /v1/watch?key=l%2Fc&from_revision=10&only=delete",
        list,
        "GET /v1/watch?key=l%2F1&from_revision=14&only=delete",
        list,
    ];
    assert_eq!(sent(&node), expected);
}

#[tokio::test]
async fn compaction_while_waiting_rereads_queue() {
    let (_node, client) = node([
        enqueued(9, &item("l/1", 3)),
        listed(9, &[item("l/1", 3), item("l/ab1", 9)]),
        Step::error(410, "compacted"),
        listed(20, &[item("l/ab1", 9)]),
    ])
    .await;
    assert_eq!(session(&client).await.lock("l").await, Ok(held(9)));
}

#[tokio::test]
async fn waiter_with_deleted_key_does_not_acquire_lock() {
    for left in [vec![], vec![item("l/ab1", 17)]] {
        let (_node, client) = node([
            enqueued(9, &item("l/1", 3)),
            listed(9, &[item("l/1", 3), item("l/ab1", 9)]),
            deleted(13, "l/1"),
            listed(18, &left),
        ])
        .await;
        let outcome = session(&client).await.lock("l").await;
        assert!(matches!(outcome, Err(Error::LeaseLost { .. })), "{outcome:?}");
    }
}

#[tokio::test]
async fn waiter_stops_when_lease_is_lost() {
    let lost = Arc::new(Mutex::new(false));
    let observed = Arc::clone(&lost);
    let node = MockServer::start(move |request: &Request| match request.target.as_str() {
        "/v1/leases" => Step::reply(201, r#"{"revision":5,"id":2737,"ttl":1}"#),
        "/v1/leases/2737/keep-alive" => {
            *observed.lock().unwrap() = true;
            Step::error(404, "lease_not_found")
        }
        "/v1/txn" => enqueued(9, &item("l/1", 3)),
        target if target.starts_with("/v1/watch") => {
            Step::events(&[("created", 9, json!({ "revision": 9 }))], true)
        }
        _ => listed(9, &[item("l/1", 3), item("l/ab1", 9)]),
    })
    .await;
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    let outcome = session(&client).await.lock("l").await;
    assert!(matches!(outcome, Err(Error::LeaseLost { .. })) && *lost.lock().unwrap(), "{outcome:?}");
}

#[tokio::test]
async fn retry_after_lost_response_finds_own_key() {
    let results = json!([
        { "get": { "revision": 9, "items": [item("l/ab1", 8)], "count": 1, "more": false } },
        { "get": { "revision": 9, "items": [item("l/ab1", 8)], "count": 1, "more": false } },
    ]);
    let found = json!({ "revision": 9, "succeeded": false, "results": results });
    let (node, client) = node([Step::Close, Step::reply(200, found.to_string())]).await;
    assert_eq!(session(&client).await.lock("l").await, Ok(held(8)));
    assert_eq!(sent(&node), ["POST /v1/txn", "POST /v1/txn"]);
}

#[tokio::test]
async fn try_lock_leaves_queue_if_lock_is_held() {
    let (node, client) = node([enqueued(9, &item("l/1", 3)), left(10)]).await;
    assert_eq!(session(&client).await.try_lock("l").await, Ok(None));
    let body: Value = serde_json::from_slice(&node.requests()[2].body).unwrap();
    assert_eq!(body, leave(9));
}

#[tokio::test]
async fn late_duplicate_of_try_lock_spares_later_acquisition() {
    let steps = [enqueued(9, &item("l/1", 3)), Step::Close, left(10), enqueued(12, &item("l/ab1", 12))];
    let (node, client) = node(steps).await;
    let session = session(&client).await;
    assert_eq!(session.try_lock("l").await, Ok(None));
    assert_eq!(session.try_lock("l").await, Ok(Some(held(12))));
    let sent = node.requests();
    // No duplicate of the leave request, however late, deletes the key created at 12.
    for copy in &sent[2..=3] {
        assert_eq!(serde_json::from_slice::<Value>(&copy.body).unwrap(), leave(9));
    }
    // Each duplicate also has its original's idempotency key, and the enqueue requests have their own.
    let keys: Vec<_> = sent[1..].iter().map(|request| request.header("idempotency-key").unwrap()).collect();
    assert_eq!((keys.len(), keys[1]), (4, keys[2]));
    assert_eq!(keys.iter().collect::<HashSet<_>>().len(), 3, "{keys:?}");
}

#[tokio::test]
async fn holder_watches_its_key_from_its_latest_read() {
    let (node, client) = node([listed(40, &[item("l/ab1", 9)]), deleted(41, "l/ab1")]).await;
    let loss = session(&client).await.ownership_lost(&held(9)).await;
    assert_eq!((loss.cause, loss.message.as_str()), (LossCause::KeyDeleted, "the key \"l/ab1\" was deleted"));
    assert_eq!(sent(&node)[1], "GET /v1/watch?key=l%2Fab1&from_revision=41&only=delete");
}

#[tokio::test]
async fn holder_rereads_its_key_after_compaction() {
    // The key is absent, or was written again.
    for left in [vec![], vec![item("l/ab1", 17)]] {
        let steps = [listed(9, &[item("l/ab1", 9)]), Step::error(410, "compacted"), listed(20, &left)];
        let (_node, client) = node(steps).await;
        assert_eq!(session(&client).await.ownership_lost(&held(9)).await.cause, LossCause::KeyDeleted);
    }
}

#[tokio::test]
async fn holder_keeps_lock_while_its_watch_fails() {
    let present = || listed(9, &[item("l/ab1", 9)]);
    let steps = [
        present(),
        Step::error(410, "compacted"),
        Step::error(401, "invalid_token"),
        present(),
        Step::error(403, "permission_denied"),
        present(),
        deleted(10, "l/ab1"),
    ];
    let count = steps.len();
    let (node, client) = node(steps).await;
    session(&client).await.ownership_lost(&held(9)).await;
    assert_eq!(sent(&node).iter().filter(|request| request.starts_with("GET")).count(), count);
}

#[tokio::test]
async fn holder_and_waiter_do_not_depend_on_one_silent_node() {
    let start = |watch: Step| {
        MockServer::start(move |request: &Request| {
            if request.target.starts_with("/v1/watch") {
                watch.clone()
            } else {
                listed(9, &[item("l/ab1", 9)])
            }
        })
    };
    let silent = start(Step::events(&[("created", 9, json!({ "revision": 9 }))], true)).await;
    let healthy = start(deleted(10, "l/ab1")).await;
    let client = Client::builder().endpoints([silent.addr(), healthy.addr()]).build().unwrap();
    let held = held(9);
    let gone = key_watch::wait_until_gone(&client, &held);
    tokio::time::timeout(Duration::from_secs(40), gone).await.expect("the healthy node reports the deletion");

    // A single watch would leave the silent node only after 45 s.
    let deleted = key_watch::wait_for_deletion(&client, Range::key("l/ab1"), 9);
    assert_eq!(tokio::time::timeout(Duration::from_secs(40), deleted).await, Ok(Ok(())));
}

#[tokio::test]
async fn hold_is_reserved_with_the_key_and_moves_to_its_own_lease() {
    let failed = Step::reply(200, r#"{"revision":11,"succeeded":false}"#);
    let (node, client) = node([enqueued(9, &item("l/ab1", 9)), left(10), failed]).await;
    let session = session(&client).await;
    let options = LockOptions { reserves_hold: true, ..LockOptions::default() };
    let held = session.enqueue_with("l", options).await.unwrap().wait().await.unwrap();
    session.start_hold(&held, Duration::from_millis(1_500)).await.unwrap();

    let body = |index: usize| serde_json::from_slice::<Value>(&node.requests()[index].body).unwrap();
    assert_eq!(body(1)["then"][2], json!({ "put": { "key": "l/ab1.hold", "value": "", "lease": 2737 } }));
    assert_eq!(body(2), json!({ "ttl": 2 }));
    assert_eq!(
        body(3)["then"],
        json!([{ "put": { "key": "l/ab1.hold", "keep_value": true, "lease": 2737 } }])
    );

    let outcome = session.start_hold(&held, Duration::from_secs(2)).await;
    assert!(matches!(outcome, Err(Error::LeaseLost { .. })), "{outcome:?}");
}

#[tokio::test]
async fn participant_with_another_limit_leaves_queue() {
    let (node, client) = node([enqueued(9, &item("l/limit-3/1", 3)), left(10)]).await;
    assert_eq!(session(&client).await.lock("l").await.unwrap_err().code(), "limit_mismatch");
    assert_eq!(serde_json::from_slice::<Value>(&node.requests()[2].body).unwrap(), leave(9));
}

#[tokio::test]
async fn election_publishes_leader_value() {
    let (node, client) = node([enqueued(9, &item("e/ab1", 9))]).await;
    let won = session(&client).await.elect("e", "me").await.unwrap();
    assert_eq!(won, Ownership { key: "e/ab1".into(), revision: 9 });
    let body: Value = serde_json::from_slice(&node.requests()[1].body).unwrap();
    assert_eq!(body["then"][0]["put"]["value"], "me");
}

#[tokio::test]
async fn observer_reports_each_leader_once() {
    let candidate = |key: &str, value: &str, revision: i64, version: i64| {
        json!({ "key": key, "value": value, "create_revision": revision, "mod_revision": revision + version - 1,
                "version": version })
    };
    let put = |item: Value| {
        let mut event = json!({ "type": "put" });
        event.as_object_mut().unwrap().extend(item.as_object().unwrap().clone());
        event
    };
    let delete = |key: &str| json!({ "type": "delete", "key": key, "mod_revision": 0 });
    let change = |revision: i64, events: Vec<Value>| {
        ("change", revision, json!({ "revision": revision, "events": events }))
    };
    let events = [
        ("created", 9, json!({ "revision": 9 })),
        change(10, vec![put(candidate("e/c", "three", 10, 1))]),
        change(11, vec![put(candidate("e/a", "one again", 3, 2))]),
        change(12, vec![delete("e/a")]),
        change(13, vec![delete("e/c"), delete("e/b")]),
        change(14, vec![put(candidate("e/d", "four", 14, 1))]),
    ];
    let candidates = [candidate("e/a", "one", 3, 1), candidate("e/b", "two", 7, 1)];
    let node = MockServer::steps([listed(9, &candidates), Step::events(&events, true)]).await;
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    let mut observer = client.observe("e");
    let mut leaders = Vec::new();
    for _ in 0..5 {
        let leader = observer.next().await.unwrap();
        leaders.push(leader.map(|leader| String::from_utf8(leader.value.to_vec()).unwrap()));
    }
    let leaders: Vec<_> = leaders.iter().map(Option::as_deref).collect();
    assert_eq!(leaders, [Some("one"), Some("one again"), Some("two"), None, Some("four")]);
    let targets: Vec<_> = node.requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["/v1/kv?prefix=e%2F", "/v1/watch?prefix=e%2F&from_revision=10"]);
}

#[tokio::test]
async fn observer_resumes_after_compaction() {
    let node = MockServer::steps([
        listed(9, &[item("e/a", 3)]),
        Step::error(410, "compacted"),
        listed(20, &[item("e/b", 15)]),
        Step::events(&[("created", 20, json!({ "revision": 20 }))], true),
    ])
    .await;
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    let mut observer = client.observe("e");
    for key in ["e/a", "e/b"] {
        assert_eq!(observer.next().await.unwrap().unwrap().key, key);
    }
}
