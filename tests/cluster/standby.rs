//! Tests a standby through the CLI. The simulated scenarios cover crashes, long links and leader priorities.

use std::fs;

use kvorum::openraft_network::transport::JOIN_PATH;
use kvorum_config::{ByteSize, JoinAs};
use serde_json::json;

use crate::bootstrap::{nodes_with_join_list, wait_until_ready};
use crate::cli::Cli;
use crate::replace::wait_for_log;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

/// Starts the voter 1 and the learner 2.
async fn start(cluster: &mut TestCluster) -> Cli {
    cluster.node(2).options_mut().join_as = Some(JoinAs::Learner);
    cluster.node(1).start().await;
    cluster.node(2).start().await;
    wait_until_ready(cluster, 2).await;
    Cli::new(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demoted_voter_stays_a_learner_after_a_wipe_until_the_switch_back() {
    let mut cluster = nodes_with_join_list(Builder::new(), 2).await;
    cluster.node(1).options_mut().leader_priority = Some(7);
    let cli = start(&mut cluster).await;
    let status = cli.ok(&["status"]).await;
    assert!(status.lines().next().unwrap().ends_with("PRIORITY  BEHIND"), "{status}");
    cluster.put(1, "k", "v").await.ok();
    for _ in 0..2 {
        assert_eq!(
            cli.ok(&["member", "switchover", "2"]).await,
            "the voters are 2, and node 2 is the leader\n"
        );
    }

    cluster.node(1).kill();
    for (voters, status, code) in [
        (json!([1]), 409, "unreachable_successor"),
        (json!([1, 2]), 400, "invalid_request"),
        (json!([]), 400, "invalid_request"),
    ] {
        cluster
            .http
            .post(cluster.addr(2), "/v1/members/switchover", &json!({ "voters": voters }))
            .await
            .error(status, code);
    }
    fs::remove_dir_all(cluster.node(1).data_dir()).unwrap();
    cluster.node(1).start().await;
    wait_until_ready(&cluster, 1).await;
    // The node may have been refilled before it could send this itself.
    let join = json!({ "id": 1, "addr": cluster.addr(1), "votes": true });
    assert_eq!(cluster.http.post(cluster.addr(2), JOIN_PATH, &join).await.ok().json(), "done");
    assert!(cluster.members(2).await.advice.iter().all(|advice| advice.code != "awaiting_promotion"));
    assert_eq!(cluster.voters(2).await, [2]);

    cli.ok(&["member", "switchover", "1"]).await;
    assert_eq!(cluster.voters(1).await, [1]);
    assert_eq!(cluster.get(1, "k", "local").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_voter_that_is_out_of_space_stops_writes() {
    let mut cluster = nodes_with_join_list(Builder::new(), 2).await;
    cluster.node(2).options_mut().quota_bytes = Some(ByteSize(1 << 20));
    cluster.node(1).options_mut().access_log = Some("-".into());
    let cli = start(&mut cluster).await;
    for (voter, expected) in [("2", 507), ("1", 200)] {
        cli.ok(&["member", "switchover", voter]).await;
        eventually("the alarm follows the role of node 2", async || {
            let response = cluster.put_once(1, "a", &"v".repeat(500_000)).await;
            if response.status == expected { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }

    let switchover =
        cluster.http.post(cluster.addr(1), "/v1/members/switchover", &json!({ "voters": [2] })).await;
    let (message, _) = switchover.error(409, "unreachable_successor");
    assert!(message.contains("over its quota"), "{message}");
    wait_for_log(&cluster, 1, r#""change":"set the voters to [2]""#).await;
}
