//! Tests that the holder of a lock which a restore or a recovery may have lost cannot go on renewing its lease.

use std::time::{Duration, Instant};

use kvorum_core::NodeId;

use crate::cli::Cli;
use crate::leases::{grant, remaining_ttl, renew, wait_until_deleted};
use crate::split_brain::restore;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

const LONG_TTL: u32 = 600;

async fn renewed_ttl(cluster: &TestCluster, via: NodeId, id: &str) -> u64 {
    eventually("the renewal gets a response", async || renew(cluster, via, id).await).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_lease_runs_out_its_ttl_and_cannot_be_renewed() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let (long, _) = grant(&cluster, 1, LONG_TTL, "long").await;
    grant(&cluster, 1, 8, "short").await;
    let file = cluster.nodes[&1].data_dir().with_extension("backup");
    let file = file.to_str().unwrap();
    Cli::new(&cluster).ok(&["backup", "create", file]).await;
    let has_short = cluster.get(1, "short", "linearizable").await.is_some();
    cluster.node(1).kill();

    let restored_at = Instant::now();
    restore(&mut cluster, 1, file).await;
    assert_eq!(renewed_ttl(&cluster, 1, &long).await, 0);
    let lived = wait_until_deleted(&cluster, 1, "short").await - restored_at;
    assert!(!has_short || lived >= Duration::from_secs(8), "the lease lived for {lived:?}");

    // Neither a restart nor a new member, which receives a snapshot, forgets it.
    cluster.node(1).kill();
    cluster.node(1).start().await;
    cluster.leader().await;
    cluster.add_node(2).await;
    cluster.add_learner(1, 2).await.ok();
    cluster.converge().await;
    for node in [1, 2] {
        assert_eq!(renewed_ttl(&cluster, node, &long).await, 0);
        let remaining = remaining_ttl(&cluster, node, &long).await.unwrap();
        assert!((1..=i64::from(LONG_TTL) - 7).contains(&remaining) || !has_short, "{remaining} s remain");
        assert_eq!(cluster.get(node, "long", "linearizable").await.as_deref(), Some("held"));
    }

    let (new, _) = grant(&cluster, 1, LONG_TTL, "new").await;
    assert_eq!(renewed_ttl(&cluster, 2, &new).await, u64::from(LONG_TTL));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_retires_leases_unless_it_can_rule_out_a_loss() {
    // Two voters commit nothing without each other.
    for (voters, expected_ttl) in [(3, 0), (2, LONG_TTL)] {
        let mut cluster = Builder::new().bootstrap(voters).await;
        let (id, _) = grant(&cluster, 1, LONG_TTL, "k").await;
        for node in cluster.nodes.values_mut() {
            node.kill();
        }

        let dir = cluster.nodes[&1].data_dir();
        let output = Cli::new(&cluster).ok(&["recover", "--yes", "--data-dir", dir.to_str().unwrap()]).await;
        assert_eq!(output.contains("cannot be renewed"), expected_ttl == 0, "{output}");

        cluster.node(1).start().await;
        assert_eq!(renewed_ttl(&cluster, 1, &id).await, u64::from(expected_ttl));
        assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("held"));
    }
}
