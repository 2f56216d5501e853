//! Tests of page parsing and of how a scan follows cursors.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};

use super::*;
use kvorum_mock_server::{MockServer, Step};

fn client(node: &MockServer) -> Client {
    Client::builder().endpoints([node.addr()]).build().unwrap()
}

fn page(keys: &[&str], cursor: Option<&str>) -> Step {
    let items: Vec<_> = keys
        .iter()
        .map(
            |key| serde_json::json!({"key":key,"value":"v","create_revision":2,"mod_revision":2,"version":1}),
        )
        .collect();
    let body = serde_json::json!({"revision":5,"items":items,"more":cursor.is_some(),"cursor":cursor});
    Step::reply(200, body.to_string())
}

async fn keys(scan: Scan) -> Result<Vec<Bytes>, Error> {
    scan.map_ok(|item| item.key).try_collect().await
}

#[tokio::test]
async fn scan_stream_ends_after_error() {
    let node = MockServer::steps([page(&["a", "b"], Some("c1")), Step::error(410, "compacted")]).await;
    let scan = client(&node).scan(ListOptions::default());
    assert_eq!(scan.map(|result| result.is_ok()).take(9).collect::<Vec<_>>().await, [true, true, false]);
}

#[tokio::test]
async fn scan_follows_cursors_across_empty_page() {
    let node =
        MockServer::steps([page(&["a", "b"], Some("c1")), page(&[], Some("c2")), page(&["c"], None)]).await;
    let mut scan = client(&node).scan(ListOptions::default());
    assert_eq!(scan.next_page().await.unwrap().unwrap().len(), 2);
    assert_eq!(scan.revision(), Some(5));
    assert!(scan.more());
    assert_eq!(scan.next_page().await.unwrap().unwrap().len(), 1);
    assert!(!scan.more());
    assert_eq!(scan.next_page().await.unwrap(), None);
    let targets: Vec<_> = node.requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["/v1/kv", "/v1/kv?cursor=c1", "/v1/kv?cursor=c2"]);
}

#[tokio::test]
async fn scan_stops_at_limit_and_reports_more() {
    let node = MockServer::steps([page(&["a", "b"], Some("c1")), page(&["c"], Some("c2"))]).await;
    let mut scan = client(&node).scan(ListOptions { limit: Some(3), ..ListOptions::default() });
    while scan.try_next().await.unwrap().is_some() {}
    assert!(scan.more());
    let targets: Vec<_> = node.requests().into_iter().map(|request| request.target).collect();
    assert_eq!(targets, ["/v1/kv?limit=3", "/v1/kv?limit=1&cursor=c1"]);
}

#[tokio::test]
async fn scan_fails_on_cursor_that_does_not_advance() {
    let node = MockServer::steps([page(&["a"], Some("c1")), page(&[], Some("c1"))]).await;
    let outcome = keys(client(&node).scan(ListOptions::default())).await;
    assert!(matches!(outcome, Err(Error::Protocol { .. })), "{outcome:?}");
}

#[tokio::test]
async fn binary_keys_and_values_are_preserved() {
    let body = r#"{"revision":5,"items":[
        {"key_base64":"/wA=","value_base64":"gA==","create_revision":2,"mod_revision":3,"version":2,"lease":7},
        {"key":"k","create_revision":4,"mod_revision":4,"version":1}],"more":false,"cursor":null}"#;
    let node = MockServer::steps([Step::reply(200, body)]).await;
    let range = Range::Between { start: Some(Bytes::from_static(&[0xff])), end: None };
    let options = ListOptions { range, keys_only: true, revision: Some(5), ..ListOptions::default() };
    let page = client(&node).list(&options, None).await.unwrap();
    assert_eq!(node.requests()[0].target, "/v1/kv?start=%FF&revision=5&keys_only=true");
    assert_eq!(page.items[0].key, &[0xff, 0][..]);
    assert_eq!(page.items[0].value.as_deref(), Some(&[0x80][..]));
    assert_eq!((page.items[0].lease, page.items[1].value.clone()), (Some(7), None));
}

#[tokio::test]
async fn count_sends_count_only() {
    let node = MockServer::steps([Step::reply(200, r#"{"revision":5,"count":12}"#)]).await;
    let options = ListOptions { range: Range::Prefix("a&b".into()), ..ListOptions::default() };
    assert_eq!(client(&node).count(&options).await.unwrap(), Count { revision: 5, count: 12 });
    assert_eq!(node.requests()[0].target, "/v1/kv?prefix=a%26b&count_only=true");
}

#[tokio::test]
async fn single_key_is_listed_as_range() {
    let node = MockServer::steps([Step::reply(200, r#"{"revision":5,"count":1}"#)]).await;
    let options = ListOptions { range: Range::key("k"), ..ListOptions::default() };
    client(&node).count(&options).await.unwrap();
    assert_eq!(node.requests()[0].target, "/v1/kv?start=k&end=k%00&count_only=true");
}
