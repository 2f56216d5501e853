//! Checks key range permissions against a naive model, under alarms, restarts and membership changes.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{
    ALARMS, AuthOutcome, Callers, all_apis, base64, classify_text, enable_auth, fast_auth_cluster, set_alarm,
};
use crate::support::cluster::TestCluster;

/// Key ranges as etcd's key and range end: a single key, a range, a prefix, an open end, all keys, and empty
/// ranges.
pub(super) const RANGES: [(&str, &str); 12] = [
    ("b/1", ""),
    ("b", ""),
    ("b/1", "b/2"),
    ("a", "b/2"),
    ("b/1", "c"),
    ("b/", "b0"),
    ("b", "c"),
    ("b/1", "\0"),
    ("\0", "\0"),
    ("b/", "b/\0"),
    ("b/1", "b/1"),
    ("b0", ""),
];

/// Returns whether every key in the range starts with `b/`, by enumerating short keys.
fn is_within_bob_prefix((start, end): (&str, &str)) -> bool {
    let letters = ["", "\0", "/", "0", "1", "2", "a", "b", "c"];
    let extend = |keys: &[String]| -> Vec<String> {
        keys.iter().flat_map(|key| letters.iter().map(move |letter| format!("{key}{letter}"))).collect()
    };
    let keys = extend(&extend(&extend(&[String::new()])));
    let in_range = |key: &str| match end {
        "" => key == start,
        "\0" => key >= start,
        // An empty range is authorized as its start key.
        end if end <= start => key == start,
        end => (start..end).contains(&key),
    };
    keys.iter().all(|key| key.is_empty() || !in_range(key) || key.starts_with("b/"))
}

/// Returns the transaction operations that can use a range.
fn operations((key, end): (&str, &str)) -> Vec<(&'static str, Value)> {
    let (key, range_end) = (base64(key), base64(end));
    let mut operations = vec![
        ("range", json!({"request_range": {"key": key, "range_end": range_end}})),
        (
            "delete_range",
            json!({"request_delete_range": {"key": key, "range_end": range_end, "prev_kv": true}}),
        ),
    ];
    if end.is_empty() {
        operations.push(("put", json!({"request_put": {"key": key, "prev_kv": true}})));
    }
    operations
}

/// Returns each test user's token and the outcome that the model predicts for `range`.
pub(super) fn expected_outcomes<'a>(
    callers: &'a Callers,
    range: (&str, &str),
) -> [(Option<&'a str>, AuthOutcome); 5] {
    [
        (None, AuthOutcome::Anonymous),
        (Some("bad"), AuthOutcome::BadToken),
        (Some(&callers.unprivileged), AuthOutcome::Denied),
        (
            Some(&callers.bob),
            if is_within_bob_prefix(range) { AuthOutcome::Allowed } else { AuthOutcome::Denied },
        ),
        (Some(&callers.root), AuthOutcome::Allowed),
    ]
}

/// Checks every range against the model, for all users concurrently: standalone, in a transaction, nested and
/// as a compare. Then does the same for the other APIs.
pub(super) async fn check_ranges(cluster: &TestCluster, callers: &Callers, context: &str) {
    // Every request here must get a response, so use the long timeout.
    let callers = &callers.with_long_timeout();
    for range in RANGES {
        let cases = expected_outcomes(callers, range);
        for (name, operation) in operations(range) {
            let standalone = operation.as_object().unwrap().values().next().unwrap().clone();
            let path = if name == "delete_range" { "deleterange" } else { name };
            let compare = json!({"key": base64(range.0), "range_end": base64(range.1), "target": "VERSION", "version": "0"});
            let requests = [
                (path, standalone),
                ("txn", json!({"success": [operation]})),
                ("txn", json!({"failure": [{"request_txn": {"success": [operation]}}]})),
                ("txn", json!({"compare": [compare]})),
            ];
            let pairs = requests.iter().flat_map(|request| cases.iter().map(move |case| (request, case)));
            let checks = pairs.map(|((path, body), (token, expected))| async move {
                let url_path = format!("/v3/kv/{path}");
                let response = callers.etcd(cluster, *token, &url_path, body).await.unwrap();
                let outcome = classify_text(&response.text());
                assert_eq!(outcome, *expected, "{context}: {token:?}, {range:?}, {url_path} {body}");
            });
            join_all(checks).await;
        }
    }
    all_apis::check_http_requests(cluster, callers, context).await;
    all_apis::check_streams(cluster, callers, context).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn range_permissions_hold_under_alarms_and_after_restart() {
    let mut cluster = fast_auth_cluster().bootstrap(1).await;
    super::tokens::await_stored_tokens(&cluster).await;
    let callers = enable_auth(&cluster).await;
    for alarm in ALARMS {
        set_alarm(&cluster, "ACTIVATE", alarm).await;
        check_ranges(&cluster, &callers, alarm).await;
        set_alarm(&cluster, "DEACTIVATE", alarm).await;
    }
    cluster.node(1).kill();
    cluster.node(1).start().await;
    while cluster.http.get(cluster.addr(1), "/ready").await.status != 200 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    check_ranges(&cluster, &callers, "with the tokens from before a restart").await;
    check_ranges(&cluster, &Callers::log_in_all(&cluster).await, "after a restart").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn range_permissions_hold_while_member_joins() {
    let mut cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await;
    cluster.add_node(2).await;
    let joining = async {
        cluster.add_learner(1, 2).await.ok();
        cluster.change_membership(1, &[1, 2]).await.ok();
    };
    tokio::join!(joining, check_ranges(&cluster, &callers, "while a member joins"));
}
