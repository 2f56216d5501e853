//! Tests of `lease` against a mock node.

use kvorum_mock_server::{MockServer, Step};
use serde_json::{Value, json};

use crate::failure::Exit;
use crate::testing::Captured;

async fn run(steps: impl IntoIterator<Item = Step>, line: &[&str]) -> (Exit, Captured, Vec<String>) {
    let node = MockServer::steps(steps).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    let sent = node.requests().into_iter().map(|request| format!("{} {}", request.method, request.target));
    (exit, captured, sent.collect())
}

fn granted() -> Step {
    Step::reply(201, r#"{"revision":5,"id":7,"ttl":120}"#)
}

#[tokio::test]
async fn grant_prints_only_the_id() {
    let (exit, captured, sent) = run([granted()], &["lease", "grant", "2m"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "7\n"));
    assert_eq!(sent, ["POST /v1/leases"]);
    let (_, captured, _) = run([granted()], &["lease", "grant", "2m", "--json"]).await;
    assert_eq!(captured.out(), "{\"revision\":5,\"id\":7,\"ttl\":120}\n");
}

#[tokio::test]
async fn revoke_confirms_or_reports_not_found() {
    let done = Step::reply(200, r#"{"revision":6,"revoked":7}"#);
    let (exit, captured, sent) = run([done], &["lease", "revoke", "7"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "revoked 7 (revision 6)\n"));
    assert_eq!(sent, ["DELETE /v1/leases/7"]);
    let (exit, captured, _) = run([Step::error(404, "lease_not_found")], &["lease", "revoke", "7"]).await;
    assert_eq!((exit, captured.err()), (Exit::NotFound, "error: lease_not_found\ncode: lease_not_found\n"));
}

#[tokio::test]
async fn keep_alive_renews_until_lease_is_gone() {
    let renewed = || Step::reply(200, r#"{"revision":5,"id":7,"ttl":1}"#);
    // A transient error within the TTL is retried.
    let steps = [renewed(), Step::error(500, "internal"), renewed(), Step::error(404, "lease_not_found")];
    let (exit, captured, sent) = run(steps, &["lease", "keep-alive", "7"]).await;
    assert_eq!(
        (exit, captured.out()),
        (Exit::NotFound, "lease 7 renewed with TTL 1 s\nlease 7 renewed with TTL 1 s\n")
    );
    assert_eq!(sent, ["POST /v1/leases/7/keep-alive"; 4]);
    let (exit, _, sent) = run([renewed()], &["lease", "keep-alive", "7", "--once"]).await;
    assert_eq!((exit, sent.len()), (Exit::Done, 1));
}

#[tokio::test]
async fn keep_alive_fails_as_unavailable_after_ttl() {
    let steps = [Step::reply(200, r#"{"revision":5,"id":7,"ttl":1}"#), Step::error(503, "unavailable")];
    let (exit, captured, _) = run(steps, &["lease", "keep-alive", "7", "--json"]).await;
    let error: Value = serde_json::from_str(captured.err()).unwrap();
    assert_eq!((exit, &error["error"]["code"]), (Exit::Unavailable, &json!("lease_lost")));
}

#[tokio::test]
async fn list_prints_all_pages_by_remaining_ttl() {
    let pages = || {
        let keyed = json!({ "id": -7, "ttl": 28, "granted_ttl": 30, "first_key": { "key": "a\n" } });
        let empty = json!({ "id": 9, "ttl": 3, "granted_ttl": 5 });
        [
            json!({ "revision": 5, "leases": [keyed], "next": -7, "incomplete": true }),
            json!({ "revision": 5, "leases": [empty], "incomplete": false }),
        ]
        .map(|page| Step::reply(200, page.to_string()))
    };
    let (exit, captured, sent) = run(pages(), &["lease", "list"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "9\t3 s\n-7\t28 s\ta\\n\n"));
    assert!(captured.err().contains("may not read"), "{}", captured.err());
    assert_eq!(sent, ["GET /v1/lease-details", "GET /v1/lease-details?after=-7"]);

    let (_, captured, _) = run(pages(), &["lease", "list", "-o", "json"]).await;
    let details = json!([
        { "id": 9, "ttl": 3, "granted_ttl": 5 },
        { "id": -7, "ttl": 28, "granted_ttl": 30, "first_key": { "key": "a\n" } },
    ]);
    assert_eq!(
        serde_json::from_str::<Value>(captured.out()).unwrap(),
        json!({ "revision": 5, "leases": [9, -7], "details": details, "incomplete": true })
    );

    let (_, captured, _) = run(pages(), &["lease", "list", "-o", "table"]).await;
    assert!(captured.out().contains("FIRST KEY") && captured.out().contains("a\\n"), "{}", captured.out());
}

#[tokio::test]
async fn show_prints_ttl_and_keys() {
    let status = || {
        let keys = json!([{ "key": "a\t" }, { "key_base64": "/w==" }]);
        let body = json!({ "revision": 5, "id": 7, "ttl": 28, "granted_ttl": 30, "keys": keys });
        Step::reply(200, body.to_string())
    };
    let (_, captured, sent) = run([status()], &["lease", "show", "7", "--keys"]).await;
    assert_eq!(captured.out(), "lease 7 (7) has 28 s left of its 30 s TTL\na\\t\n\\xff\n");
    assert_eq!(sent, ["GET /v1/leases/7?keys=true"]);
    let (_, captured, _) = run([status()], &["lease", "show", "7", "--keys", "-o", "json"]).await;
    let shown: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!(shown["keys"], json!([{ "key": "a\t" }, { "key_base64": "/w==" }]));
    let (_, captured, _) = run([status()], &["lease", "show", "7", "--keys", "-o", "table"]).await;
    assert!(captured.out().contains("GRANTED TTL"), "{}", captured.out());
}
