//! Tests of multi-page `scan` in each output format.

use kvorum_mock_server::{MockServer, Step};
use serde_json::json;

use crate::failure::Exit;
use crate::testing::Captured;

fn page(pairs: &[(&str, &str)], cursor: Option<&str>) -> Step {
    let items: Vec<_> = pairs
        .iter()
        .map(|(key, value)| json!({"key":key,"value":value,"create_revision":2,"mod_revision":3,"version":2}))
        .collect();
    let body = json!({"revision":5,"items":items,"more":cursor.is_some(),"cursor":cursor});
    Step::reply(200, body.to_string())
}

async fn run(steps: Vec<Step>, line: &[&str]) -> (Exit, Captured, Vec<String>) {
    let node = MockServer::steps(steps).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    let targets = node.requests().into_iter().map(|request| request.target).collect();
    (exit, captured, targets)
}

fn two_pages() -> Vec<Step> {
    vec![page(&[("a", "1"), ("b\t", "2\n3")], Some("c1")), page(&[("c", "4")], None)]
}

#[tokio::test]
async fn text_prints_one_key_per_line_across_pages() {
    let (exit, captured, targets) = run(two_pages(), &["scan", "p/"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "a\t1\nb\\t\t2\\n3\nc\t4\n"));
    assert_eq!(targets, ["/v1/kv?prefix=p%2F", "/v1/kv?prefix=p%2F&cursor=c1"]);
}

#[tokio::test]
async fn json_is_one_document_across_pages() {
    let (_, captured, _) = run(two_pages(), &["scan", "-o", "json"]).await;
    let output: serde_json::Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((&output["revision"], &output["more"]), (&json!(5), &json!(false)));
    let keys: Vec<_> = output["items"].as_array().unwrap().iter().map(|item| &item["key"]).collect();
    assert_eq!(keys, [&json!("a"), &json!("b\t"), &json!("c")]);
}

#[tokio::test]
async fn json_of_empty_result_is_valid_document() {
    let (exit, captured, _) = run(vec![page(&[], None)], &["scan", "-o", "json"]).await;
    assert_eq!((exit, captured.out()), (Exit::Done, "{\"revision\":5,\"items\":[],\"more\":false}\n"));
}

#[tokio::test]
async fn limit_stops_listing_and_json_reports_more() {
    let (_, captured, targets) = run(two_pages(), &["scan", "--limit", "2", "-o", "json"]).await;
    let output: serde_json::Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!(output["more"], true);
    assert_eq!(targets, ["/v1/kv?limit=2"]);
}

#[tokio::test]
async fn table_includes_all_pages() {
    let (_, captured, _) = run(two_pages(), &["scan", "--keys-only", "-o", "table"]).await;
    assert!(captured.out().starts_with('┌') && captured.out().contains(" c "), "{}", captured.out());
    assert!(!captured.out().contains("VALUE"));
}

#[tokio::test]
async fn count_prints_number_of_keys() {
    let body = r#"{"revision":5,"count":12}"#;
    let line = ["scan", "--start", "a", "--end", "b", "--count"];
    let (_, captured, targets) = run(vec![Step::reply(200, body)], &line).await;
    assert_eq!(captured.out(), "12\n");
    assert_eq!(targets, ["/v1/kv?start=a&end=b&count_only=true"]);
}

#[tokio::test]
async fn failure_before_first_page_prints_no_partial_json() {
    let (exit, captured, _) = run(vec![Step::error(410, "compacted")], &["scan", "-o", "json"]).await;
    assert_eq!((exit, captured.out()), (Exit::Failed, ""));
}
