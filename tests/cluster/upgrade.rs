//! Tests rolling upgrades to a release with a higher feature level, and rollbacks from it.

use kvorum_core::NodeId;
use kvorum_core::command::FEATURE_LEVEL;

use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::load::Load;
use crate::support::node::Mode;

/// Restarts the nodes `ids` one at a time, as the next release or as this one.
async fn restart(cluster: &mut TestCluster, ids: &[NodeId], is_upgraded: bool) {
    for id in ids {
        cluster.node(*id).terminate().await;
        cluster.node(*id).is_upgraded = is_upgraded;
        cluster.node(*id).start().await;
        cluster.put(*id, "restarted", "yes").await.ok();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_upgrade_can_be_rolled_back_until_it_is_finalized() {
    let mut cluster = Builder::new().mode(Mode::InProcess).bootstrap(3).await;
    let operator = Operator::new();
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 0..2);
    load.progress(20).await;
    let acknowledged = load.stop().await;
    cluster.node(3).options_mut().auto_finalize = Some(false);
    restart(&mut cluster, &[3, 2], true).await;
    let (succeeded, output) = operator.run("kvorum upgrade finalize", &cluster).await;
    assert!(!succeeded && output.contains("node 1 supports only feature level"), "{output}");

    restart(&mut cluster, &[1], true).await;
    // A node that has not led before checks the members' levels at once. This one does not hold the level itself.
    operator.ok("kvorum leader transfer 3 && kvorum leader transfer 1", &cluster).await;
    eventually("the pending finalization is shown", async || {
        let (_, status) = operator.run("kvorum status", &cluster).await;
        if status.contains("is not finalized") { Ok(()) } else { Err(status) }
    })
    .await;

    // Each node would refuse to start if the level had been raised.
    restart(&mut cluster, &[1, 2, 3], false).await;
    cluster.assert_has_all(&acknowledged).await;

    restart(&mut cluster, &[3, 2, 1], true).await;
    let next = FEATURE_LEVEL + 1;
    let finalized = operator.ok("kvorum upgrade finalize && kvorum upgrade finalize", &cluster).await;
    assert_eq!(finalized, format!("the cluster is at feature level {next}\n").repeat(2));
    assert_eq!(cluster.converge().await.feature_level, next);
    assert!(!operator.ok("kvorum status", &cluster).await.contains("finalize"));
    cluster.assert_has_all(&acknowledged).await;
}
