//! Tests of single-key requests and the parsing of their responses.

use super::*;
use kvorum_mock_server::{MockServer, Step};

fn client(node: &MockServer) -> Client {
    Client::builder().endpoints([node.addr()]).build().unwrap()
}

#[tokio::test]
async fn put_sends_raw_value_and_condition_headers() {
    let node = MockServer::steps([Step::reply(200, r#"{"revision":8,"created":false,"version":3}"#)]).await;
    let client = client(&node);
    let put = |condition| PutOptions { condition, idempotency_key: None, lease: Some(5) };
    for condition in [None, Some(Condition::Exists), Some(Condition::Absent), Some(Condition::Revision(4))] {
        let done = client.put_with(b"a/b \xff", vec![0, 1, 2], put(condition)).await.unwrap();
        assert_eq!(done, Written { revision: 8, created: false, version: 3, lease: None });
    }
    let requests = node.requests();
    assert!(requests.iter().all(|r| r.method == "PUT" && r.target == "/v1/kv/a%2Fb%20%FF?lease=5"));
    assert!(requests.iter().all(|r| r.body == [0, 1, 2]));
    let conditions: Vec<_> =
        requests.iter().map(|r| (r.header("if-match"), r.header("if-none-match"))).collect();
    assert_eq!(conditions, [(None, None), (Some("*"), None), (None, Some("*")), (Some("\"4\""), None)]);
}

#[tokio::test]
async fn get_parses_value_and_headers() {
    let found = Step::reply(200, [0, 159])
        .with_header("etag", "\"3\"")
        .with_header("x-kvorum-revision", "9")
        .with_header("x-kvorum-create-revision", "2")
        .with_header("x-kvorum-version", "2")
        .with_header("x-kvorum-lease", "77");
    let node = MockServer::steps([found]).await;
    let options = GetOptions { revision: Some(9), consistency: Consistency::Local };
    let found = client(&node).get_with("k", options).await.unwrap().unwrap();
    assert_eq!(node.requests()[0].target, "/v1/kv/k?revision=9&consistency=local");
    let expected = Found {
        value: Bytes::from_static(&[0, 159]),
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        lease: Some(77),
        revision: 9,
    };
    assert_eq!(found, expected);
}

#[tokio::test]
async fn get_returns_none_for_absent_key() {
    let node = MockServer::steps([Step::error(404, "not_found")]).await;
    assert_eq!(client(&node).get("k").await, Ok(None));
}

#[tokio::test]
async fn unknown_route_or_foreign_404_is_not_absent_key() {
    for (step, code) in [
        (Step::error(404, "unknown_route"), "unknown_route"),
        (Step::reply(404, r#"{"error":{"code":"not_found","message":"no such upstream"}}"#), "protocol"),
        (Step::reply(404, "404 page not found"), "protocol"),
        (Step::reply(404, "").with_header("x-kvorum-port", "metrics; client=21001"), "wrong_port"),
    ] {
        let node = MockServer::steps([step]).await;
        assert_eq!(client(&node).get("k").await.unwrap_err().code(), code);
    }
}

#[tokio::test]
async fn delete_returns_deleted_count() {
    let node = MockServer::steps([Step::reply(200, r#"{"revision":8,"deleted":0}"#)]).await;
    let options =
        DeleteOptions { condition: Some(Condition::Exists), idempotency_key: Some("once".to_owned()) };
    let done = client(&node).delete_with("k", options).await.unwrap();
    assert_eq!(done, Deleted { revision: 8, deleted: 0 });
    let request = &node.requests()[0];
    assert_eq!((request.method.as_str(), request.header("if-match")), ("DELETE", Some("*")));
    assert_eq!(request.header("idempotency-key"), Some("once"));
}

#[tokio::test]
async fn invalid_input_is_not_sent() {
    let node = MockServer::steps([Step::error(500, "internal")]).await;
    let client = client(&node);
    for key in ["", ".", ".."] {
        let rejected = client.get(key).await;
        assert!(matches!(rejected, Err(Error::InvalidInput(_))), "{key:?}");
    }
    for key in ["", "a\nb", " a", &"x".repeat(257)] {
        let options = PutOptions { idempotency_key: Some(key.to_owned()), ..PutOptions::default() };
        assert!(matches!(client.put_with("k", "v", options).await, Err(Error::InvalidInput(_))), "{key:?}");
    }
    let absent = DeleteOptions { condition: Some(Condition::Absent), ..DeleteOptions::default() };
    assert!(matches!(client.delete_with("k", absent).await, Err(Error::InvalidInput(_))));
    assert!(node.requests().is_empty());
}

#[tokio::test]
async fn key_with_dot_segments_stays_one_path_segment() {
    let node = MockServer::steps([Step::error(404, "not_found")]).await;
    client(&node).get("a/../b").await.unwrap();
    assert_eq!(node.requests()[0].target, "/v1/kv/a%2F..%2Fb");
}
