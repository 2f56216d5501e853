//! Tests of `top` against mock nodes.

use kvorum_mock_server::{MockServer, Step};

use super::*;
use crate::failure::Exit;
use crate::testing::Captured;

fn counts(reads: u64) -> Value {
    json!({ "reads": reads, "writes": 0, "bytes": 0, "watches": 0 })
}

/// Starts node `id`, which reports the reads of `users` and `other` reads, and names `members`.
async fn node(id: u64, users: &[(&str, u64)], other: u64, members: &[(u64, &str)]) -> MockServer {
    let rows: Vec<_> =
        users.iter().map(|(user, reads)| Object::new(counts(*reads)).with("user", user)).collect();
    let members: Vec<_> = members.iter().map(|(id, addr)| json!({ "id": id, "client_addr": addr })).collect();
    let response = json!({ "node_id": id, "rows": rows, "other": counts(other), "members": members });
    MockServer::steps([Step::reply(200, response.to_string())]).await
}

#[tokio::test]
async fn top_sums_each_member_once_and_says_what_it_lacks() {
    let old = MockServer::steps([Step::error(404, "unknown_route")]).await;
    let second = node(2, &[("a\x1b[2J", 5), ("light", 1)], 10, &[]).await;
    let alias = node(2, &[("a\x1b[2J", 5), ("light", 1)], 10, &[]).await;
    let first = node(1, &[("bob", 6), ("a\x1b[2J", 4)], 0, &[(2, second.addr()), (3, old.addr())]).await;

    let mut captured = Captured::default();
    assert_eq!(captured.run(&first, &["top", "--limit", "2", "--endpoints", alias.addr()]).await, Exit::Done);
    let rows: Vec<_> = captured
        .out()
        .lines()
        .map(|line| line.split_whitespace().take(2).collect::<Vec<_>>().join(" "))
        .collect();
    assert_eq!(rows, ["USER READS", "a\\x1b[2J 9", "bob 6", "(other) 11"]);
    let unsupported = format!("{} is missing: its release does not support", old.addr());
    assert!(captured.err().contains(&unsupported) && captured.err().contains("note:"), "{}", captured.err());

    let mut captured = Captured::default();
    assert_eq!(captured.run(&first, &["top", "-o", "json"]).await, Exit::Done);
    let printed: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!(printed["node_ids"], json!([1, 2]));
    assert_eq!(printed["is_exact"], false);
    assert_eq!(printed["unsupported_endpoints"], json!([old.addr()]));
}

#[tokio::test]
async fn top_does_not_wait_for_the_address_of_a_member_that_has_responded() {
    let hung = MockServer::steps([Step::Hang]).await;
    let first = node(1, &[], 0, &[(2, hung.addr())]).await;
    let second = node(2, &[], 0, &[(1, hung.addr())]).await;
    let mut captured = Captured::default();
    assert_eq!(
        captured.run(&first, &["top", "--timeout", "1h", "--endpoints", second.addr()]).await,
        Exit::Done
    );
    assert!(!captured.err().contains("warning"), "{}", captured.err());
}

#[tokio::test]
async fn top_names_a_member_whose_address_leads_to_another_node() {
    let stranger = node(7, &[("elsewhere", 1)], 0, &[]).await;
    let first = node(1, &[], 0, &[(2, stranger.addr())]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&first, &["top"]).await, Exit::Done);
    assert_eq!(captured.out(), "");
    assert!(captured.err().contains("the load of node 2 is missing"), "{}", captured.err());
}

#[tokio::test]
async fn top_fails_if_no_node_reports_its_load() {
    let old = MockServer::steps([Step::error(404, "unknown_route")]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&old, &["top"]).await, Exit::Failed);
    assert!(captured.err().contains("does not support `kvorum top`"), "{}", captured.err());
}
