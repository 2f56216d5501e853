//! Tests what nodes report about slow requests.

use std::time::Duration;

use kvorum_config::TimeSpan;
use kvorum_core::NodeId;
use serde_json::Value;

use crate::support::cluster::{Builder, TestCluster};

/// Returns the latest slow request of node `id`, and the names of the stages in which it spent any time.
async fn latest(cluster: &TestCluster, id: NodeId) -> (Value, String) {
    let request =
        cluster.http.get(cluster.addr(id), "/v1/slow-requests").await.ok().json()["requests"][0].take();
    let stages = request["stages_us"].as_object().unwrap();
    let total: u64 = stages.values().map(|micros| micros.as_u64().unwrap()).sum();
    // Each stage is rounded down.
    assert!(request["duration_us"].as_u64().unwrap() - total < stages.len() as u64, "{request}");
    let names: Vec<_> =
        stages.iter().filter(|(_, micros)| **micros != 0).map(|(name, _)| name.clone()).collect();
    (request, names.join(" "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_requests_have_their_stages_and_a_failure_is_not_a_slow_apply() {
    let builder = Builder::new().with_links().without_election_timeouts();
    let cluster =
        builder.options(|options| options.slow_request = Some(TimeSpan::from_millis(1))).bootstrap(3).await;
    let leader = cluster.leader().await;
    let followers: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    // This makes every request slow.
    for follower in &followers {
        cluster.links.delay(leader, *follower, Duration::from_millis(5));
    }
    cluster.put(followers[0], "k", "value").await.ok();
    let (put, stages) = latest(&cluster, followers[0]).await;
    assert_eq!(
        (&put["outcome"], &put["request_bytes"], &put["keys"][0]["key"]),
        (&"ok".into(), &6.into(), &"k".into())
    );
    assert!(stages.contains("forwarding fsync"), "the leader's stages are missing: {put}");

    cluster.get(leader, "k", "linearizable").await;
    let (get, stages) = latest(&cluster, leader).await;
    assert!(
        get["response_bytes"] == 6 && stages.contains("read_index") && !stages.contains("fsync"),
        "{get}"
    );
    cluster.http.call("GET", cluster.addr(leader), "/v1/usage", &[], "").await.ok();
    assert_eq!(latest(&cluster, leader).await.0, get, "scans of the usage are not listed");

    cluster.links.isolate(leader, followers);
    let timeout = [("x-kvorum-timeout-ms", "200")];
    let response = cluster.http.call("PUT", cluster.addr(leader), "/v1/kv/lost", &timeout, "").await;
    let (failed, _) = latest(&cluster, leader).await;
    assert_eq!(failed["outcome"], response.json()["error"]["code"]);
    let log = cluster.nodes[&leader].log();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("lost\\\"")).collect();
    assert!(matches!(lines[..], [line] if line.contains("slow request failed")), "{log}");
}
