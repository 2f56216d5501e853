//! Rights to ranges of keys, held against a naive model of them, whatever else is going on.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{ALARMS, Callers, Told, all_apis, base64, fast, guard, set_alarm, told, told_by};
use crate::support::cluster::TestCluster;

/// Ways to name keys, by key and end as etcd has them: one, a range, a prefix, an open end, all, and
/// those that name none.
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

/// Whether every key that a range can have begins with `b/`: by looking at enough of them.
fn is_bobs((start, end): (&str, &str)) -> bool {
    let letters = ["", "\0", "/", "0", "1", "2", "a", "b", "c"];
    let longer = |keys: &[String]| -> Vec<String> {
        keys.iter().flat_map(|key| letters.iter().map(move |letter| format!("{key}{letter}"))).collect()
    };
    let keys = longer(&longer(&longer(&[String::new()])));
    let is_meant = |key: &str| match end {
        "" => key == start,
        "\0" => key >= start,
        // Without any key it stands for its start.
        end if end <= start => key == start,
        end => (start..end).contains(&key),
    };
    keys.iter().all(|key| key.is_empty() || !is_meant(key) || key.starts_with("b/"))
}

/// The use of a range by an operation of a transaction.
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

/// Those who ask, and what the model has each of them told about a range.
pub(super) fn askers<'a>(callers: &'a Callers, range: (&str, &str)) -> [(Option<&'a str>, Told); 5] {
    [
        (None, Told::Anonymous),
        (Some("bad"), Told::BadToken),
        (Some(&callers.nobody), Told::Denied),
        (Some(&callers.bob), if is_bobs(range) { Told::Allowed } else { Told::Denied }),
        (Some(&callers.root), Told::Allowed),
    ]
}

/// Compares all of it with the model, by everybody side by side: alone, in a transaction, nested in one,
/// and as a compare, and then the same over every other front.
pub(super) async fn check_ranges(cluster: &TestCluster, callers: &Callers, while_: &str) {
    // No answer is one of those that are waited for here.
    let callers = &callers.patient();
    for range in RANGES {
        let askers = askers(callers, range);
        for (name, operation) in operations(range) {
            let alone = operation.as_object().unwrap().values().next().unwrap().clone();
            let path = if name == "delete_range" { "deleterange" } else { name };
            let compare = json!({"key": base64(range.0), "range_end": base64(range.1), "target": "VERSION", "version": "0"});
            let calls = [
                (path, alone),
                ("txn", json!({"success": [operation]})),
                ("txn", json!({"failure": [{"request_txn": {"success": [operation]}}]})),
                ("txn", json!({"compare": [compare]})),
            ];
            let asked = calls.iter().flat_map(|call| askers.iter().map(move |asker| (call, asker)));
            let answers = asked.map(|((path, body), (who, expected))| async move {
                let at = format!("/v3/kv/{path}");
                let answer = callers.etcd(cluster, *who, &at, body).await.unwrap();
                let told = told_by(&answer.text());
                assert_eq!(told, *expected, "{while_}: {who:?}, {range:?}, {at} {body}");
            });
            join_all(answers).await;
        }
    }
    all_apis::check_calls(cluster, callers, while_).await;
    all_apis::check_streams(cluster, callers, while_).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_read_alike_by_rules_and_keys_under_every_alarm_and_after_a_restart() {
    let mut cluster = fast().form(1).await;
    let callers = guard(&cluster).await;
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
    let read = json!({"key": base64("b/1")});
    let old = callers.patient().etcd(&cluster, Some(&callers.bob), "/v3/kv/range", &read).await;
    assert_eq!(told(old), Told::BadToken);
    check_ranges(&cluster, &Callers::of(&cluster).await, "after a restart").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_judged_alike_while_a_member_joins() {
    let mut cluster = fast().form(1).await;
    let callers = guard(&cluster).await;
    cluster.add_node(2).await;
    let joining = async {
        cluster.add_learner(1, 2).await.ok();
        cluster.change_membership(1, &[1, 2]).await.ok();
    };
    tokio::join!(joining, check_ranges(&cluster, &callers, "while a member joins"));
}
