//! Calls that are repeated and calls that are not, against scripted nodes: each test
//! names the way an attempt ends and the result for the caller.

use std::time::{Duration, Instant};

use crate::{Client, Error, Operation, PutOptions, Txn};
use kvorum_mock_server::{Scripted, Step};

/// An address that refuses connections: it was free a moment ago.
fn nobody() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}

fn client(endpoints: &[&str], timeout: Duration) -> Client {
    let client = Client::builder().endpoints(endpoints.iter().copied()).timeout(timeout).build().unwrap();
    // Only the calls count here.
    client.allegiance.ask_nobody();
    client
}

fn written() -> Step {
    Step::reply(201, r#"{"revision":7,"created":true,"version":1}"#)
}

fn value() -> Step {
    Step::reply(200, "v")
        .with("etag", "\"3\"")
        .with("x-kvorum-revision", "9")
        .with("x-kvorum-create-revision", "2")
        .with("x-kvorum-version", "2")
}

fn keyed() -> PutOptions {
    PutOptions { idempotency_key: Some("t-1".to_owned()), ..PutOptions::default() }
}

const SHORT: Duration = Duration::from_millis(1200);
const LONG: Duration = Duration::from_secs(10);

#[tokio::test]
async fn write_moves_on_from_a_refused_connection_and_stays_with_who_answers() {
    let node = Scripted::steps([written()]).await;
    let client = client(&[&nobody(), node.addr()], LONG);
    for _ in 0..2 {
        client.put("k", "v").await.unwrap();
    }
    assert_eq!(client.preferred_endpoint(), node.addr());
    assert_eq!(node.requests().len(), 2);
}

#[tokio::test]
async fn write_is_repeated_when_the_node_says_that_it_did_not_happen() {
    for code in [(503, "not_leader"), (503, "unavailable"), (429, "overloaded"), (429, "throttled")] {
        let node = Scripted::steps([Step::error(code.0, code.1), written()]).await;
        client(&[node.addr()], LONG).put("k", "v").await.unwrap();
        assert_eq!(node.requests().len(), 2, "{code:?}");
    }
}

#[tokio::test]
async fn lost_write_without_a_key_is_sent_once_and_its_outcome_is_unknown() {
    let lost = [
        Step::Close,
        Step::Hang,
        Step::error(504, "outcome_unknown"),
        Step::error(500, "internal"),
        Step::reply(502, "a proxy's page"),
        Step::reply(503, "a proxy's page"),
    ];
    for step in lost {
        let node = Scripted::steps([step.clone(), written()]).await;
        let other = Scripted::steps([written()]).await;
        let once = Client::builder().endpoints([node.addr(), other.addr()]).repeat_writes(false);
        let once = once.timeout(SHORT).build().unwrap();
        once.allegiance.ask_nobody();
        let outcome = once.put("k", "v").await;
        let is_unknown = matches!(outcome, Err(Error::OutcomeUnknown { idempotency_key: None, .. }));
        assert!(is_unknown, "{step:?}: {outcome:?}");
        assert_eq!((node.requests().len(), other.requests().len()), (1, 0), "{step:?}");
    }
}

#[tokio::test]
async fn write_that_an_alarm_forbids_is_not_repeated_and_certainly_did_not_happen() {
    for (status, code) in [(507, "no_space"), (507, "quota_exceeded"), (500, "corrupt_alarm")] {
        let node = Scripted::steps([Step::error(status, code), written()]).await;
        let outcome = client(&[node.addr()], SHORT).put_with("k", "v", keyed()).await;
        assert!(matches!(&outcome, Err(Error::Api { code: found, .. }) if found == code), "{outcome:?}");
        assert_eq!(node.requests().len(), 1, "{code}");
    }
}

#[tokio::test]
async fn lost_write_with_a_key_is_repeated_with_the_same_key() {
    for step in [Step::Close, Step::Hang, Step::error(504, "outcome_unknown"), Step::error(500, "internal")] {
        let node = Scripted::steps([step.clone()]).await;
        let other = Scripted::steps([written()]).await;
        let done = client(&[node.addr(), other.addr()], LONG).with_timeout(Duration::from_secs(4));
        assert_eq!(done.put_with("k", "v", keyed()).await.unwrap().revision, 7, "{step:?}");
        for server in [&node, &other] {
            assert_eq!(server.requests()[0].header("idempotency-key"), Some("t-1"), "{step:?}");
        }
    }
}

#[tokio::test]
async fn each_write_gets_a_key_of_its_own_and_keeps_it_when_it_is_repeated() {
    let done =
        || Step::reply(200, r#"{"revision":7,"created":true,"version":1,"deleted":1,"succeeded":true}"#);
    let node = Scripted::steps([Step::Close, done(), Step::Close, done(), Step::Close, done()]).await;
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
async fn doubt_of_an_earlier_attempt_outlives_a_later_refusal() {
    let node = Scripted::steps([Step::Close, Step::error(503, "unavailable")]).await;
    let outcome = client(&[node.addr()], SHORT).put_with("k", "v", keyed()).await;
    assert!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), "{outcome:?}");
    assert!(node.requests().len() > 1);
}

#[tokio::test]
async fn read_is_repeated_whatever_happens_to_it() {
    let lost = [
        Step::Close,
        Step::Hang,
        Step::error(504, "timeout"),
        Step::error(500, "internal"),
        Step::reply(502, ""),
    ];
    for step in lost {
        let node = Scripted::steps([step.clone(), value()]).await;
        let other = Scripted::steps([value()]).await;
        let client = client(&[node.addr(), other.addr()], Duration::from_secs(4));
        let found = client.get("k").await.unwrap().unwrap();
        assert_eq!(found.value, "v", "{step:?}");
    }
}

#[tokio::test]
async fn hanging_nodes_end_a_read_at_the_time_limit() {
    let node = Scripted::steps([Step::Hang]).await;
    let started = Instant::now();
    let outcome = client(&[node.addr()], SHORT).get("k").await;
    assert!(matches!(outcome, Err(Error::Timeout { .. })), "{outcome:?}");
    assert!(started.elapsed() < SHORT * 2, "{:?}", started.elapsed());
}

#[tokio::test]
async fn the_words_of_a_node_outlast_the_silence_of_a_shorter_attempt() {
    let node = Scripted::steps([Step::error(503, "unavailable"), Step::Hang]).await;
    let outcome = client(&[node.addr()], SHORT).get("k").await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
    assert!(node.requests().len() > 1);
}

#[tokio::test]
async fn nodes_without_a_cluster_are_waited_for_only_while_another_one_may_serve() {
    let body = r#"{"error":{"code":"unavailable","message":"no cluster","details":{"no_cluster":true}}}"#;
    let outside = || Step::reply(503, body).with("retry-after", "1");
    let lone = Scripted::steps([outside(), value()]).await;
    let outcome = client(&[lone.addr()], LONG).get("k").await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");

    let empty = Scripted::steps([outside(), outside()]).await;
    let member = Scripted::steps([Step::error(503, "unavailable"), value()]).await;
    client(&[empty.addr(), member.addr()], LONG).get("k").await.unwrap();
}

#[tokio::test]
async fn retry_after_is_waited_for_within_the_limit_and_not_beyond() {
    let busy = || Step::error(429, "overloaded").with("retry-after", "1");
    let node = Scripted::steps([busy(), value()]).await;
    let started = Instant::now();
    client(&[node.addr()], LONG).get("k").await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(1));

    let node = Scripted::steps([busy().with("retry-after", "1")]).await;
    let started = Instant::now();
    let outcome = client(&[node.addr()], Duration::from_millis(600)).get("k").await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
    assert!(started.elapsed() < Duration::from_millis(600));
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn a_node_is_told_how_long_its_answer_is_waited_for() {
    let node = Scripted::steps([Step::error(503, "unavailable"), written()]).await;
    client(&[node.addr()], LONG).put("k", "v").await.unwrap();
    let waited: Vec<u64> = node
        .requests()
        .iter()
        .map(|request| request.header("x-kvorum-timeout-ms").unwrap().parse().unwrap())
        .collect();
    // With time for the way back, and less for each further attempt.
    assert!(waited[0] <= 9_500 && waited[1] < waited[0], "{waited:?}");
}

#[tokio::test]
async fn no_write_begins_that_could_not_be_answered_in_time() {
    let node = Scripted::steps([Step::error(503, "unavailable").with("retry-after", "1"), Step::Hang]).await;
    let outcome = client(&[node.addr()], SHORT).put("k", "v").await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn definite_refusals_are_not_repeated() {
    let node = Scripted::steps([Step::error(401, "invalid_cluster_secret")]).await;
    let outcome = client(&[node.addr()], LONG).promote(4).await;
    assert!(matches!(outcome, Err(Error::Api { status: 401, .. })), "{outcome:?}");
    let node = Scripted::steps([Step::reply(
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
async fn unreachable_endpoints_are_all_named_once_patience_ends() {
    let (a, b) = (nobody(), nobody());
    let client = Client::builder()
        .endpoints([a.as_str(), b.as_str()])
        .patience_when_unreachable(Duration::from_millis(100))
        .build()
        .unwrap();
    let started = Instant::now();
    let Err(Error::Transport { message, tls: None }) = client.get("k").await else {
        panic!("nobody answers");
    };
    assert!(message.contains(&a) && message.contains(&b), "{message}");
    assert!(started.elapsed() < Duration::from_secs(3));
}

#[tokio::test]
async fn a_refused_probe_is_the_answer() {
    let node = Scripted::steps([Step::error(503, "unavailable"), Step::reply(200, "{}")]).await;
    let client = client(&[node.addr()], LONG);
    assert!(matches!(client.ready().await, Err(Error::Unavailable { .. })));
    client.ready().await.unwrap();
}

#[tokio::test]
async fn the_secret_goes_with_management_calls_only() {
    let node = Scripted::steps([value(), Step::reply(200, "{}")]).await;
    let client = Client::builder().endpoints([node.addr()]).cluster_secret("hush").build().unwrap();
    client.get("k").await.unwrap();
    client.promote(2).await.unwrap();
    let sent: Vec<_> =
        node.requests().iter().map(|request| request.header("authorization").map(str::to_owned)).collect();
    assert_eq!(sent, [None, Some("Bearer hush".to_owned())]);
}

#[tokio::test]
async fn a_user_manages_the_cluster_where_the_secret_is_not_believed() {
    for refusal in ["invalid_cluster_secret", "invalid_token"] {
        let node = Scripted::steps([Step::error(401, refusal), Step::reply(200, "{}")]).await;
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
async fn the_secret_stands_in_for_a_missing_user_only_where_the_cluster_is_looked_after() {
    let node =
        Scripted::steps([Step::error(401, "unauthenticated"), Step::reply(200, "{\"members\":[]}")]).await;
    let client = Client::builder().endpoints([node.addr()]).cluster_secret("hush").build().unwrap();
    client.members().await.unwrap();
    let sent: Vec<_> =
        node.requests().iter().map(|request| request.header("authorization").map(str::to_owned)).collect();
    assert_eq!(sent, [None, Some("Bearer hush".to_owned())]);

    let node = Scripted::steps([Step::error(401, "unauthenticated")]).await;
    let client = Client::builder().endpoints([node.addr()]).cluster_secret("hush").build().unwrap();
    assert!(matches!(client.get("k").await, Err(Error::Unauthenticated { .. })));
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn refused_callers_have_errors_of_their_own() {
    let node =
        Scripted::steps([Step::error(401, "wrong_password"), Step::error(403, "permission_denied")]).await;
    let client = Client::builder().endpoints([node.addr()]).token("t").build().unwrap();
    let refused = client.get("k").await;
    assert!(matches!(&refused, Err(Error::Unauthenticated { code, .. }) if code == "wrong_password"));
    let refused = client.put("k", "v").await;
    assert!(matches!(refused, Err(Error::PermissionDenied { .. })), "{refused:?}");
    assert!(node.requests().iter().all(|request| request.header("authorization") == Some("Bearer t")));
}

#[tokio::test]
async fn an_answer_of_another_service_is_told_apart() {
    let node = Scripted::steps([Step::reply(404, "<html>"), Step::reply(200, "<html>")]).await;
    let client = client(&[node.addr()], SHORT);
    assert!(matches!(client.get("k").await, Err(Error::Protocol { .. })));
    assert!(matches!(client.members().await, Err(Error::Protocol { .. })));
}

#[tokio::test]
async fn a_repetition_that_is_turned_away_says_nothing_about_the_lost_attempt() {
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
        let node = Scripted::steps([Step::Close, Step::error(status, code)]).await;
        let error = client(&[node.addr()], LONG).put("k", "v").await.unwrap_err();
        assert_eq!(error.code(), expected, "{code}");
    }
}

#[tokio::test]
async fn a_token_that_one_node_has_forgotten_is_shown_to_the_others() {
    let forgetful = Scripted::steps([Step::error(401, "invalid_token")]).await;
    let other = Scripted::steps([written()]).await;
    client(&[forgetful.addr(), other.addr()], LONG).put("k", "v").await.unwrap();
    let error = client(&[forgetful.addr(), &nobody()], LONG).put("k", "v").await.unwrap_err();
    assert_eq!((error.code(), forgetful.requests().len()), ("invalid_token", 2));
}

#[tokio::test]
async fn timeout_of_a_retry_is_an_unknown_outcome_with_the_callers_key_and_its_stamp() {
    let node = Scripted::steps([Step::Close, Step::error(504, "timeout")]).await;
    let options = PutOptions { idempotency_key: Some("job.stamp-7".to_owned()), ..PutOptions::default() };
    let error = client(&[node.addr()], SHORT).put_with("k", "v", options).await.unwrap_err();
    let Error::OutcomeUnknown { idempotency_key, .. } = error else { panic!("{error:?}") };
    assert_eq!(idempotency_key.as_deref(), Some("job.stamp-7.kvorum-stamp-scripted"));
    assert_eq!(node.requests()[0].header("idempotency-key"), Some("job.stamp-7"));
}
