//! Tests of how the client fetches, keeps and replaces stamps, against mock nodes.

use kvorum_mock_server::{MockServer, Request, Step};
use serde_json::json;

use super::*;
use crate::{Operation, PermissionType, PutOptions, Range, Txn};

/// Starts a node that issues the stamps `s1`, `s2`, … and uses `steps` for other requests, repeating the
/// last.
async fn node(steps: impl IntoIterator<Item = Step>) -> MockServer {
    let (mut steps, mut issued) = (steps.into_iter().collect::<Vec<_>>(), 0);
    MockServer::start_raw(move |request| {
        if request.target == "/v1/stamp" {
            issued += 1;
            return Step::reply(200, json!({ "stamp": format!("s{issued}") }).to_string());
        }
        if steps.len() > 1 { steps.remove(0) } else { steps[0].clone() }
    })
    .await
}

fn client(nodes: &[&MockServer]) -> Client {
    let client = Client::builder().endpoints(nodes.iter().map(|node| node.addr())).build().unwrap();
    client.cluster_pin.disable();
    client
}

/// Returns `?` for each stamp request, and the stamp or `none` for each other request.
fn stamps(node: &MockServer) -> Vec<String> {
    let stamp = |request: &Request| match request.target.as_str() {
        "/v1/stamp" => "?".to_owned(),
        _ => request.header("x-kvorum-stamp").unwrap_or("none").to_owned(),
    };
    node.requests().iter().map(stamp).collect()
}

fn written() -> Step {
    Step::reply(201, r#"{"revision":7,"created":true,"version":1}"#)
}

fn stale() -> Step {
    Step::error(409, "stale_stamp").with_header("x-kvorum-stamp", "newer")
}

#[tokio::test]
async fn client_fetches_one_stamp_then_uses_response_stamps() {
    let node = node([written().with_header("x-kvorum-stamp", "next"), written()]).await;
    let client = client(&[&node]);
    for _ in 0..3 {
        client.clone().put("k", "v").await.unwrap();
    }
    assert_eq!(stamps(&node), ["?", "s1", "next", "next"]);
}

#[test]
fn cached_stamp_expires() {
    let cache = StampCache::default();
    let before = Instant::now();
    cache.set(Some(HeaderValue::from_static("s")));
    assert!(cache.get(before).is_some());
    assert_eq!(cache.get(Instant::now() + MAX_AGE), None);
}

#[tokio::test]
async fn stale_stamp_is_replaced_while_no_attempt_is_ambiguous() {
    let node = node([written(), Step::error(503, "unavailable"), stale(), written()]).await;
    let client = client(&[&node]);
    client.put("k", "1").await.unwrap();
    client.put("k", "2").await.unwrap();
    assert_eq!(stamps(&node), ["?", "s1", "s1", "s1", "?", "s2"]);
}

#[tokio::test]
async fn always_stale_stamps_end_as_unavailable() {
    let node = node([stale()]).await;
    let outcome = client(&[&node]).with_timeout(Duration::from_secs(2)).put("k", "v").await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
}

#[tokio::test]
async fn stale_stamp_after_ambiguous_attempt_is_unknown_outcome() {
    let (first, second) = (node([Step::Close]).await, node([stale(), written()]).await);
    let outcome = client(&[&first, &second]).put("k", "v").await;
    assert!(matches!(outcome, Err(Error::OutcomeUnknown { idempotency_key: None, .. })), "{outcome:?}");
    assert_eq!([stamps(&first), stamps(&second)].concat(), ["?", "s1", "s1"]);
}

#[tokio::test]
async fn retry_keeps_stamp_when_cache_is_updated() {
    let cache = StampCache::default();
    let shared = cache.clone();
    let first = MockServer::start(move |_| {
        shared.set(Some(HeaderValue::from_static("newer")));
        Step::Close
    })
    .await;
    let second = node([written()]).await;
    Client { stamps: cache, ..client(&[&first, &second]) }.put("k", "v").await.unwrap();
    assert_eq!(stamps(&second), ["scripted"]);
}

#[tokio::test]
async fn unknown_outcome_key_keeps_stamp_in_later_request() {
    let node = node([Step::Close, Step::error(507, "no_space"), stale(), written()]).await;
    let Err(Error::OutcomeUnknown { idempotency_key, .. }) = client(&[&node]).put("k", "v").await else {
        panic!("the first attempt is ambiguous");
    };
    let same = PutOptions { idempotency_key, ..PutOptions::default() };
    let outcome = client(&[&node]).put_with("k", "v", same).await;
    assert!(matches!(outcome, Err(Error::OutcomeUnknown { idempotency_key: None, .. })), "{outcome:?}");
    assert_eq!(stamps(&node), ["?", "s1", "s1", "s1"]);
    let requests = node.requests();
    assert_eq!(requests[1].header("idempotency-key"), requests[3].header("idempotency-key"));
}

#[tokio::test]
async fn unstamped_write_is_not_retried_after_ambiguous_attempt() {
    for no_stamp in [Step::reply(200, r#"{"stamp":null}"#), Step::error(404, "not_found")] {
        let script = move |request: &Request| match request.target.as_str() {
            "/v1/stamp" => no_stamp.clone(),
            _ => Step::Close,
        };
        let (first, second) = (MockServer::start_raw(script).await, node([written()]).await);
        let outcome = client(&[&first, &second]).put("k", "v").await;
        assert!(
            matches!(outcome, Err(Error::OutcomeUnknown { idempotency_key: Some(_), .. })),
            "{outcome:?}"
        );
        assert_eq!([stamps(&first), stamps(&second)].concat(), ["?", "none"]);
    }
}

#[tokio::test]
async fn lost_stamp_request_does_not_make_write_ambiguous() {
    for lost in [Step::Close, Step::error(504, "timeout")] {
        let first = MockServer::start_raw(move |_| lost.clone()).await;
        let second = node([stale(), written()]).await;
        client(&[&first, &second]).put("k", "v").await.unwrap();
        assert_eq!([stamps(&first), stamps(&second)].concat(), ["?", "?", "s1", "?", "s2"]);
        let outcome = client(&[&first]).with_timeout(Duration::from_secs(1)).put("k", "v").await;
        assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
    }
}

#[tokio::test]
async fn unrecorded_rejection_leaves_outcome_unknown() {
    for (status, code) in [(400, "invalid_request"), (404, "not_found"), (409, "idempotency_mismatch")] {
        let node = node([Step::Close, Step::error(status, code)]).await;
        let error = client(&[&node]).set_quota("team/", 1).await.unwrap_err();
        assert!(matches!(error, Error::OutcomeUnknown { idempotency_key: None, .. }), "{code}: {error:?}");
    }
}

#[tokio::test]
async fn every_write_is_stamped_or_sent_once_except_lease_grant_and_renewal() {
    let mut is_lost = false;
    let node = MockServer::start(move |request| {
        is_lost = !is_lost || request.header("x-kvorum-stamp").is_none();
        if is_lost { Step::Close } else { stale() }
    })
    .await;
    let (client, keys) = (client(&[&node]), Range::key("k"));
    let mut seen = 0;
    let mut check = |attempts: usize, outcome: Result<(), Error>| {
        let requests = node.requests().split_off(seen);
        seen += requests.len();
        assert_eq!(requests.len(), attempts, "{requests:?}");
        assert!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), "{requests:?}: {outcome:?}");
        let key = |request: &Request| request.header("idempotency-key").map(str::to_owned);
        assert!(attempts == 1 || (key(&requests[0]).is_some() && key(&requests[0]) == key(&requests[1])));
    };
    check(2, client.put("k", "v").await.map(drop));
    check(2, client.delete("k").await.map(drop));
    check(2, client.txn(&Txn::new().then(Operation::put("k", "v"))).await.map(drop));
    check(2, client.retryable_txn(&Txn::new().then(Operation::put("k", "v"))).await.map(drop));
    check(2, client.lease_revoke(7).await.map(drop));
    check(2, client.compact(7, false).await.map(drop));
    check(2, client.bump_revision(7).await.map(drop));
    check(2, client.set_quota("team/", 7).await.map(drop));
    check(2, client.remove_quota("team/").await.map(drop));
    check(2, client.raise("NOSPACE", 1).await);
    check(2, client.auth_enable().await);
    check(2, client.auth_disable().await);
    check(2, client.user_delete("bob").await);
    check(2, client.user_grant("bob", "app").await);
    check(2, client.user_revoke("bob", "app").await);
    check(2, client.role_add("app").await);
    check(2, client.role_delete("app").await);
    check(2, client.role_grant("app", PermissionType::Read, &keys).await);
    check(2, client.role_revoke("app", &keys).await);

    check(1, client.disarm(None, None).await.map(drop));
    check(1, client.compact(7, true).await.map(drop));
    check(1, client.lease_grant_with_id(Duration::from_secs(9), 7).await.map(drop));
    check(1, client.user_add("bob", Some("p")).await);
    check(1, client.user_set_password("bob", "p").await);
    check(1, client.promote(2).await.map(drop));
}
