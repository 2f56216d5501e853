//! Tests of retries against mock nodes. Each covers one attempt outcome and the result for the caller.

use std::time::{Duration, Instant};

use crate::{Client, Error, Operation, PutOptions, Txn};
use kvorum_mock_server::{MockServer, Step};

/// Returns the address of a just-closed port, which refuses connections.
fn closed_port() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}

fn client(endpoints: &[&str], timeout: Duration) -> Client {
    let client = Client::builder().endpoints(endpoints.iter().copied()).timeout(timeout).build().unwrap();
    // Skip cluster discovery, so that only the requests under test are counted.
    client.cluster_pin.disable();
    client
}

fn written() -> Step {
    Step::reply(201, r#"{"revision":7,"created":true,"version":1}"#)
}

fn value() -> Step {
    Step::reply(200, "v")
        .with_header("etag", "\"3\"")
        .with_header("x-kvorum-revision", "9")
        .with_header("x-kvorum-create-revision", "2")
        .with_header("x-kvorum-version", "2")
}

fn keyed() -> PutOptions {
    PutOptions { idempotency_key: Some("t-1".to_owned()), ..PutOptions::default() }
}

const SHORT: Duration = Duration::from_millis(1200);
const LONG: Duration = Duration::from_secs(10);
/// A call that takes this long is waiting for something that it should not.
const HANG: Duration = Duration::from_secs(60);

#[tokio::test]
async fn write_fails_over_on_refused_connection_and_prefers_responding_node() {
    let node = MockServer::steps([written()]).await;
    let client = client(&[&closed_port(), node.addr()], LONG);
    for _ in 0..2 {
        client.put("k", "v").await.unwrap();
    }
    assert_eq!(client.preferred_endpoint(), node.addr());
    assert_eq!(node.requests().len(), 2);
}

#[tokio::test]
async fn request_without_time_for_a_second_endpoint_leaves_it_to_the_next() {
    let frozen = MockServer::steps([Step::Hang]).await;
    let node = MockServer::steps([Step::Hang]).await;
    let client = client(&[frozen.addr(), node.addr()], Duration::from_millis(900));
    client.lease_keep_alive(7).await.unwrap_err();
    assert_eq!(client.preferred_endpoint(), node.addr());
}

#[tokio::test]
async fn write_is_retried_when_not_executed() {
    for code in [(503, "not_leader"), (503, "unavailable"), (429, "overloaded"), (429, "throttled")] {
        let node = MockServer::steps([Step::error(code.0, code.1), written()]).await;
        client(&[node.addr()], LONG).put("k", "v").await.unwrap();
        assert_eq!(node.requests().len(), 2, "{code:?}");
    }
}

#[tokio::test]
async fn ambiguous_write_without_key_is_not_retried() {
    let lost = [
        Step::Close,
        Step::Hang,
        Step::error(504, "outcome_unknown"),
        Step::error(500, "internal"),
        Step::reply(502, "a proxy's page"),
        Step::reply(503, "a proxy's page"),
    ];
    for step in lost {
        let node = MockServer::steps([step.clone(), written()]).await;
        let other = MockServer::steps([written()]).await;
        let once = Client::builder().endpoints([node.addr(), other.addr()]).repeat_writes(false);
        let once = once.timeout(SHORT).build().unwrap();
        once.cluster_pin.disable();
        let outcome = once.put("k", "v").await;
        let is_unknown = matches!(outcome, Err(Error::OutcomeUnknown { idempotency_key: None, .. }));
        assert!(is_unknown, "{step:?}: {outcome:?}");
        assert_eq!((node.requests().len(), other.requests().len()), (1, 0), "{step:?}");
    }
}

#[tokio::test]
async fn write_rejected_by_alarm_is_not_retried() {
    for (status, code) in [(507, "no_space"), (507, "quota_exceeded"), (500, "corrupt_alarm")] {
        let node = MockServer::steps([Step::error(status, code), written()]).await;
        let outcome = client(&[node.addr()], SHORT).put_with("k", "v", keyed()).await;
        assert!(matches!(&outcome, Err(Error::Api { code: found, .. }) if found == code), "{outcome:?}");
        assert_eq!(node.requests().len(), 1, "{code}");
    }
}

#[tokio::test]
async fn ambiguous_write_is_retried_with_same_key() {
    for step in [Step::Close, Step::Hang, Step::error(504, "outcome_unknown"), Step::error(500, "internal")] {
        let node = MockServer::steps([step.clone()]).await;
        let other = MockServer::steps([written()]).await;
        let done = client(&[node.addr(), other.addr()], LONG).with_timeout(Duration::from_secs(4));
        assert_eq!(done.put_with("k", "v", keyed()).await.unwrap().revision, 7, "{step:?}");
        for server in [&node, &other] {
            assert_eq!(server.requests()[0].header("idempotency-key"), Some("t-1"), "{step:?}");
        }
    }
}

#[tokio::test]
async fn each_write_gets_unique_key_kept_across_retries() {
    let done =
        || Step::reply(200, r#"{"revision":7,"created":true,"version":1,"deleted":1,"succeeded":true}"#);
    let node = MockServer::steps([Step::Close, done(), Step::Close, done(), Step::Close, done()]).await;
    let client = client(&[node.addr()], LONG);
    client.put("k", "v").await.unwrap();
    client.delete("k").await.unwrap();
    client.txn(&Txn::new().then(Operation::put("k", "v"))).await.unwrap();
    let requests = node.requests();
    let mut keys: Vec<_> = requests.iter().map(|sent| sent.header("idempotency-key").unwrap()).collect();
    assert!(keys.chunks(2).all(|pair| pair[0] == pair[1]), "{keys:?}");
    keys.dedup();
    assert_eq!(keys.len(), 3);
}

#[tokio::test]
async fn ambiguity_survives_later_rejection() {
    let node = MockServer::steps([Step::Close, Step::error(503, "unavailable")]).await;
    let outcome = client(&[node.addr()], SHORT).put_with("k", "v", keyed()).await;
    assert!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), "{outcome:?}");
    assert!(node.requests().len() > 1);
}

#[tokio::test]
async fn read_is_retried_after_any_failure() {
    let lost = [
        Step::Close,
        Step::Hang,
        Step::error(504, "timeout"),
        Step::error(500, "internal"),
        Step::reply(502, ""),
    ];
    for step in lost {
        let node = MockServer::steps([step.clone(), value()]).await;
        let other = MockServer::steps([value()]).await;
        let client = client(&[node.addr(), other.addr()], Duration::from_secs(4));
        let found = client.get("k").await.unwrap().unwrap();
        assert_eq!(found.value, "v", "{step:?}");
    }
}

#[tokio::test]
async fn proxy_without_backend_counts_as_unavailable() {
    let node = MockServer::steps([Step::reply(502, "a proxy's page")]).await;
    let outcome = client(&[node.addr()], Duration::from_secs(2)).get("k").await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
}

#[tokio::test]
async fn read_times_out_on_hanging_nodes() {
    let node = MockServer::steps([Step::Hang]).await;
    let outcome = tokio::time::timeout(HANG, client(&[node.addr()], SHORT).get("k")).await.unwrap();
    assert!(matches!(outcome, Err(Error::Timeout { .. })), "{outcome:?}");
    // No attempt may outlast the deadline.
    for request in node.requests() {
        let timeout = request.header("x-kvorum-timeout-ms").unwrap().parse().unwrap();
        assert!(Duration::from_millis(timeout) <= SHORT, "{timeout} ms");
    }
}

#[tokio::test]
async fn node_error_takes_precedence_over_later_timeout() {
    let node = MockServer::steps([Step::error(503, "unavailable"), Step::Hang]).await;
    let outcome = client(&[node.addr()], SHORT).get("k").await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
    assert!(node.requests().len() > 1);
}

#[tokio::test]
async fn nodes_without_cluster_are_retried_only_if_another_may_serve() {
    let body = r#"{"error":{"code":"unavailable","message":"no cluster","details":{"uninitialized":true}}}"#;
    let uninitialized = || Step::reply(503, body).with_header("retry-after", "1");
    let lone = MockServer::steps([uninitialized(), value()]).await;
    let outcome = client(&[lone.addr()], LONG).get("k").await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");

    let empty = MockServer::steps([uninitialized(), uninitialized()]).await;
    let member = MockServer::steps([Step::error(503, "unavailable"), value()]).await;
    client(&[empty.addr(), member.addr()], LONG).get("k").await.unwrap();
}

#[tokio::test]
async fn retry_after_is_honoured_within_timeout() {
    let busy = || Step::error(429, "overloaded").with_header("retry-after", "1");
    let node = MockServer::steps([busy(), value()]).await;
    let started = Instant::now();
    client(&[node.addr()], LONG).get("k").await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(1));

    // The client gives up at once, rather than wait for a deadline that comes before the retry.
    let node = MockServer::steps([Step::error(429, "overloaded").with_header("retry-after", "3600")]).await;
    let patient = client(&[node.addr()], Duration::from_secs(1_800));
    let outcome = tokio::time::timeout(HANG, patient.get("k")).await.unwrap();
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn request_sends_remaining_timeout() {
    let node = MockServer::steps([Step::error(503, "unavailable"), written()]).await;
    client(&[node.addr()], LONG).put("k", "v").await.unwrap();
    let timeouts: Vec<u64> = node
        .requests()
        .iter()
        .map(|request| request.header("x-kvorum-timeout-ms").unwrap().parse().unwrap())
        .collect();
    // The timeout leaves a margin for the response, and shrinks with each attempt.
    assert!(timeouts[0] <= 9_500 && timeouts[1] < timeouts[0], "{timeouts:?}");
}

#[tokio::test]
async fn write_is_not_retried_close_to_deadline() {
    let node =
        MockServer::steps([Step::error(503, "unavailable").with_header("retry-after", "1"), Step::Hang])
            .await;
    let outcome = client(&[node.addr()], SHORT).put("k", "v").await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn definite_errors_are_not_retried() {
    let node = MockServer::steps([Step::error(401, "invalid_cluster_secret")]).await;
    let outcome = client(&[node.addr()], LONG).promote(4).await;
    assert!(matches!(outcome, Err(Error::Api { status: 401, .. })), "{outcome:?}");
    let node = MockServer::steps([Step::reply(
        412,
        r#"{"error":{"code":"condition_failed","message":"m","details":{"mod_revision":4,"revision":9}}}"#,
    )])
    .await;
    let outcome = client(&[node.addr()], LONG).delete("k").await;
    let expected = Error::ConditionFailed { mod_revision: 4, revision: 9, message: "m".to_owned() };
    assert_eq!(outcome, Err(expected));
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn unreachable_error_names_all_endpoints() {
    let (a, b) = (closed_port(), closed_port());
    let client = Client::builder()
        .endpoints([a.as_str(), b.as_str()])
        .timeout(Duration::from_secs(1_800))
        .unreachable_timeout(Duration::from_millis(100))
        .build()
        .unwrap();
    let outcome = tokio::time::timeout(HANG, client.get("k")).await.unwrap();
    let Err(Error::Transport { message, tls: None }) = outcome else {
        panic!("expected a transport error");
    };
    assert!(message.contains(&a) && message.contains(&b), "{message}");
}

#[tokio::test]
async fn rejected_probe_is_not_retried() {
    let node = MockServer::steps([Step::error(503, "unavailable"), Step::reply(200, "{}")]).await;
    let client = client(&[node.addr()], LONG);
    assert!(matches!(client.ready().await, Err(Error::Unavailable { .. })));
    client.ready().await.unwrap();
}

#[tokio::test]
async fn cluster_secret_is_sent_only_with_management_requests() {
    let node = MockServer::steps([value(), Step::reply(200, "{}")]).await;
    let client = Client::builder().endpoints([node.addr()]).cluster_secret("hush").build().unwrap();
    client.get("k").await.unwrap();
    client.promote(2).await.unwrap();
    let sent: Vec<_> =
        node.requests().iter().map(|request| request.header("authorization").map(str::to_owned)).collect();
    assert_eq!(sent, [None, Some("Bearer hush".to_owned())]);
}

#[tokio::test]
async fn management_falls_back_to_user_if_secret_is_rejected() {
    for code in ["invalid_cluster_secret", "invalid_token"] {
        let node = MockServer::steps([Step::error(401, code), Step::reply(200, "{}")]).await;
        let client = Client::builder().endpoints([node.addr()]).user("root", "p").cluster_secret("old");
        client.build().unwrap().promote(2).await.unwrap();
        let sent: Vec<_> = node
            .requests()
            .iter()
            .map(|request| request.header("authorization").map(str::to_owned))
            .collect();
        assert_eq!(sent, ["Bearer old", "Basic cm9vdDpw"].map(|value| Some(value.to_owned())));
    }
}

#[tokio::test]
async fn cluster_secret_replaces_missing_user_only_for_admin_requests() {
    let node =
        MockServer::steps([Step::error(401, "unauthenticated"), Step::reply(200, "{\"members\":[]}")]).await;
    let client = Client::builder().endpoints([node.addr()]).cluster_secret("hush").build().unwrap();
    client.members().await.unwrap();
    let sent: Vec<_> =
        node.requests().iter().map(|request| request.header("authorization").map(str::to_owned)).collect();
    assert_eq!(sent, [None, Some("Bearer hush".to_owned())]);

    let node = MockServer::steps([Step::error(401, "unauthenticated")]).await;
    let client = Client::builder().endpoints([node.addr()]).cluster_secret("hush").build().unwrap();
    assert!(matches!(client.get("k").await, Err(Error::Unauthenticated { .. })));
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn auth_failures_map_to_typed_errors() {
    let node =
        MockServer::steps([Step::error(401, "wrong_password"), Step::error(403, "permission_denied")]).await;
    let client = Client::builder().endpoints([node.addr()]).token("t").build().unwrap();
    let rejected = client.get("k").await;
    assert!(matches!(&rejected, Err(Error::Unauthenticated { code, .. }) if code == "wrong_password"));
    let rejected = client.put("k", "v").await;
    assert!(matches!(rejected, Err(Error::PermissionDenied { .. })), "{rejected:?}");
    assert!(node.requests().iter().all(|request| request.header("authorization") == Some("Bearer t")));
}

#[tokio::test]
async fn response_from_other_service_is_protocol_error() {
    let node = MockServer::steps([Step::reply(404, "<html>"), Step::reply(200, "<html>")]).await;
    let client = client(&[node.addr()], SHORT);
    assert!(matches!(client.get("k").await, Err(Error::Protocol { .. })));
    assert!(matches!(client.members().await, Err(Error::Protocol { .. })));
}

#[tokio::test]
async fn rejected_retry_leaves_outcome_unknown() {
    for (status, code, expected) in [
        (401, "invalid_token", "outcome_unknown"),
        (401, "wrong_password", "outcome_unknown"),
        (403, "permission_denied", "outcome_unknown"),
        (413, "too_large", "outcome_unknown"),
        (500, "corrupt_alarm", "outcome_unknown"),
        (507, "no_space", "outcome_unknown"),
        (404, "lease_not_found", "lease_not_found"),
        (412, "condition_failed", "condition_failed"),
    ] {
        let node = MockServer::steps([Step::Close, Step::error(status, code)]).await;
        let error = client(&[node.addr()], LONG).put("k", "v").await.unwrap_err();
        assert_eq!(error.code(), expected, "{code}");
    }
}

#[tokio::test]
async fn token_rejected_by_one_node_is_tried_on_others() {
    let restarted = MockServer::steps([Step::error(401, "invalid_token")]).await;
    let other = MockServer::steps([written()]).await;
    client(&[restarted.addr(), other.addr()], LONG).put("k", "v").await.unwrap();
    let error = client(&[restarted.addr(), &closed_port()], LONG).put("k", "v").await.unwrap_err();
    assert_eq!((error.code().as_str(), restarted.requests().len()), ("invalid_token", 2));
}

#[tokio::test]
async fn retry_timeout_is_unknown_outcome_with_key_and_stamp() {
    let node = MockServer::steps([Step::Close, Step::error(504, "timeout")]).await;
    let options = PutOptions { idempotency_key: Some("job.stamp-7".to_owned()), ..PutOptions::default() };
    let error = client(&[node.addr()], SHORT).put_with("k", "v", options).await.unwrap_err();
    let Error::OutcomeUnknown { idempotency_key, .. } = error else { panic!("{error:?}") };
    assert_eq!(idempotency_key.as_deref(), Some("job.stamp-7.kvorum-stamp-scripted"));
    assert_eq!(node.requests()[0].header("idempotency-key"), Some("job.stamp-7"));
}

#[test]
fn backoff_is_spread_over_its_upper_half() {
    use super::{MAX_BACKOFF, jittered};

    let waits: std::collections::BTreeSet<_> = (0..100).map(|_| jittered(MAX_BACKOFF)).collect();
    assert!(waits.len() > 10 && waits.iter().all(|wait| (MAX_BACKOFF / 2..=MAX_BACKOFF).contains(wait)));
}
