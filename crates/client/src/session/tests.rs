//! Tests of session renewal and lease loss. The tests of the schedule cover the exact timing.

use super::*;
use kvorum_mock_server::{MockServer, Request, Step};

/// Generous, because it only matters when a test fails.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

fn granted(ttl: i64) -> Step {
    Step::reply(201, serde_json::json!({ "revision": 5, "id": 7, "ttl": ttl }).to_string())
}

/// Starts a node that grants a lease of `ttl` seconds and handles renewals with `renew`.
async fn node(ttl: i64, mut renew: impl FnMut(usize) -> Step + Send + 'static) -> (MockServer, Client) {
    let mut renewals = 0;
    let node = MockServer::start(move |request: &Request| {
        match (request.method.as_str(), request.target.as_str()) {
            ("POST", "/v1/leases") => granted(ttl),
            ("POST", "/v1/leases/7/keep-alive") => {
                renewals += 1;
                renew(renewals)
            }
            ("DELETE", "/v1/leases/7") => Step::reply(200, r#"{"revision":6,"revoked":7}"#),
            other => panic!("{other:?}"),
        }
    })
    .await;
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    (node, client)
}

/// Waits until `count` requests have arrived, and fails if the session is lost first.
async fn requests(node: &MockServer, session: &Session, count: usize) {
    let arrived = async {
        while node.requests().len() < count {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = arrived => {}
        error = session.lost() => panic!("lost after {} requests: {error}", node.requests().len()),
        () = tokio::time::sleep(TEST_TIMEOUT) => panic!("only {} requests", node.requests().len()),
    }
}

#[tokio::test]
async fn session_renews_lease_until_ended() {
    let (node, client) = node(2, |_| granted(2)).await;
    let session = client.session(Duration::from_secs(2)).await.unwrap();
    assert_eq!((session.lease(), session.ttl()), (7, Duration::from_secs(2)));
    let first_expiry = session.expires_at();
    assert!(first_expiry <= Instant::now() + session.ttl());
    // The fourth renewal is sent after the original TTL has passed.
    requests(&node, &session, 5).await;
    assert!(session.expires_at() > first_expiry);
    session.end().await.unwrap();
    assert_eq!(node.requests().last().map(|request| request.method.clone()).as_deref(), Some("DELETE"));
}

#[tokio::test]
async fn lease_is_renewed_first_after_slow_grant() {
    let mut steps = [
        Step::error(503, "unavailable").with_header("retry-after", "2"),
        granted(2),
        Step::error(503, "unavailable"),
    ]
    .into_iter();
    let node = MockServer::start(move |_| steps.next().unwrap_or_else(|| granted(2))).await;
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    let session = client.session(Duration::from_secs(2)).await.unwrap();
    let sent: Vec<_> = node.requests().into_iter().map(|request| request.target).collect();
    let renewal = "/v1/leases/7/keep-alive";
    assert_eq!(sent, ["/v1/leases", "/v1/leases", renewal, renewal]);
    requests(&node, &session, 6).await;
}

#[tokio::test]
async fn lease_expired_before_grant_response_is_lost() {
    let steps = [
        Step::error(503, "unavailable").with_header("retry-after", "1"),
        granted(1),
        Step::error(404, "lease_not_found"),
    ];
    let node = MockServer::steps(steps).await;
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    let outcome = client.session(Duration::from_secs(1)).await;
    assert!(matches!(outcome, Err(Error::LeaseLost { .. })), "{outcome:?}");
}

#[tokio::test]
async fn lease_not_found_ends_session_immediately() {
    let (_first, client) = node(30, |_| Step::error(404, "lease_not_found")).await;
    // The session uses the granted TTL, not the requested one.
    let session = client.session(Duration::from_millis(1)).await.unwrap();
    assert_eq!(session.ttl(), Duration::from_secs(30));
    drop(session);
    let (node, client) = node(1, |_| Step::error(404, "lease_not_found")).await;
    let session = client.session(Duration::from_secs(1)).await.unwrap();
    let error = session.lost().await;
    assert_eq!(error, Error::LeaseLost { message: "lease 7 has expired or was revoked".to_owned() });
    assert_eq!(session.lost().await, error);
    assert_eq!(node.requests().len(), 2);
}

#[tokio::test]
async fn unrenewable_lease_is_lost_after_ttl() {
    let (node, client) = node(1, |_| Step::error(503, "unavailable")).await;
    let session = client.session(Duration::from_secs(1)).await.unwrap();
    let error = session.lost().await;
    assert!(error.to_string().contains("was not renewed within 1 s: unavailable"), "{error}");
    assert!(node.requests().len() > 2, "the renewal was not retried");
}

#[tokio::test]
async fn loss_has_the_cause_of_the_failed_renewals() {
    for (status, code, cause) in [
        (404, "lease_not_found", LossCause::LeaseEnded),
        (401, "invalid_token", LossCause::Denied),
        (403, "permission_denied", LossCause::Denied),
        (503, "unavailable", LossCause::NotRenewed),
    ] {
        let (_node, client) = node(2, move |_| Step::error(status, code)).await;
        let session = client.session(Duration::from_secs(2)).await.unwrap();
        assert_eq!(session.lease_lost().await.cause, cause, "{code}");
    }
}

#[tokio::test]
async fn session_survives_transient_errors() {
    let (node, client) = node(2, |renewal| if renewal % 2 == 1 { Step::Close } else { granted(2) }).await;
    let session = client.session(Duration::from_secs(2)).await.unwrap();
    requests(&node, &session, 7).await;
}

#[tokio::test]
async fn ending_expired_session_succeeds() {
    let node = MockServer::steps([granted(30), Step::error(404, "lease_not_found")]).await;
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    client.session(Duration::from_secs(30)).await.unwrap().end().await.unwrap();
}
