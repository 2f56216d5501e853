//! Tests a takeover of etcd members whose values differ.

use std::fs;

use serde_json::json;

use super::Member;
use super::etcd_data::{EtcdData, cluster_of_etcd};
use crate::support::eventually;

/// The value `good` in Base64.
const GOOD: &str = "Z29vZA==";

fn start_all(members: &mut [Member]) {
    for member in members {
        member.start(&member.entries(), "new");
    }
}

async fn wait_for_text(member: &Member, text: &str) -> String {
    eventually(text, async || {
        let log = fs::read_to_string(member.log()).unwrap();
        if log.contains(text) { Ok(log) } else { Err(log) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_serves_the_values_of_the_majority() {
    let good = EtcdData::with_values(&["good"; 3]);
    let compacted = EtcdData { compact_revision: Some(3), ..good.clone() };
    // An empty entry makes it the most advanced member.
    let bad = EtcdData { applied_index: 5, ..EtcdData::with_values(&["evil", "good", "good"]) };

    for (data, is_compared) in [
        ([bad.clone(), good.clone(), compacted.clone()], true),
        ([bad, good, EtcdData::with_values(&["good"])], true),
        ([EtcdData::with_values(&["evil"]), compacted.clone(), compacted], false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut members = cluster_of_etcd(dir.path(), &data);
        start_all(&mut members);

        let all_keys = json!({ "key": "AA==", "range_end": "AA==" });
        let mut imports = 0;
        for member in &members {
            let response = eventually("a read", async || member.post("/v3/kv/range", &all_keys).await).await;
            let values: Vec<_> = response["kvs"].as_array().unwrap().iter().map(|it| &it["value"]).collect();
            assert_eq!(values, [GOOD; 3]);

            let log = wait_for_text(member, "the takeover is complete").await;
            assert_eq!(log.contains("the data of a differs from that of b, c"), is_compared);
            assert!(!log.contains("hashing etcd's database"), "the first scan suffices");
            imports += log.matches("imported etcd's database").count();
        }
        assert_eq!(imports, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_waits_before_the_lock_out_unless_a_confirmed_copy_is_up_to_date() {
    let lagging = EtcdData::with_values(&["good"]);
    // The second value is in its WAL, so it may have been acknowledged.
    let unapplied = EtcdData { last_change: 3, ..lagging.clone() };

    for (data, reason) in [
        (
            [EtcdData::with_values(&["evil", "good"]), unapplied, lagging.clone()],
            "the data of a differs from that of b, c at revision 2",
        ),
        (
            [EtcdData::with_values(&["good", "evil"]), EtcdData::with_values(&["good", "good"]), lagging],
            "the data of a, b differs at revision 3, and no majority agrees",
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut members = cluster_of_etcd(dir.path(), &data);
        start_all(&mut members);

        for member in &members {
            let log = wait_for_text(member, reason).await;
            assert!(!log.contains("importing etcd's database"));
            wait_for_text(member, "remove that member with `etcdctl member remove`").await;
            assert!(!member.data().join("proxy").exists());
        }
    }
}
