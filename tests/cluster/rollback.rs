//! Tests nodes that start from an older copy of their data directory, as after a VM rollback.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use kvorum_config::{ByteSize, TimeSpan};
use kvorum_core::NodeId;
use serde_json::json;

use crate::cli::Cli;
use crate::replace::wait_for_log;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::load::Load;
use crate::support::node::copy_dir;

const LOG_LOSS_MESSAGE: &str = "has lost log entries that it had acknowledged";

/// Makes node 1 the leader, and waits until all running nodes have its log.
pub(crate) async fn make_node_1_leader(cluster: &TestCluster) {
    cluster.leader().await;
    cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 1 })).await.ok();
    cluster.converge().await;
}

/// Stops node `id`, copies its data directory, and restarts it.
pub(crate) async fn take_copy(cluster: &mut TestCluster, id: NodeId) -> PathBuf {
    let directory = cluster.nodes[&id].data_dir();
    let copy = directory.with_extension("old");
    cluster.node(id).terminate().await;
    copy_dir(&directory, &copy);
    cluster.node(id).start().await;
    copy
}

/// Kills node `id` and replaces its data directory with `copy`.
pub(crate) fn roll_back(cluster: &mut TestCluster, id: NodeId, copy: PathBuf) {
    let directory = cluster.nodes[&id].data_dir();
    cluster.node(id).kill();
    fs::remove_dir_all(&directory).unwrap();
    fs::rename(copy, directory).unwrap();
}

/// Starts three voters with node 1 as leader.
async fn stable_cluster(builder: Builder) -> TestCluster {
    let cluster = Box::pin(builder.bootstrap(3)).await;
    make_node_1_leader(&cluster).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_leader_resyncs_rolled_back_follower_even_over_slow_link() {
    let mut cluster = stable_cluster(Builder::new().with_links()).await;
    // Longer than the heartbeat interval, after which a heartbeat times out.
    for delay in [Duration::ZERO, Duration::from_millis(150)] {
        let copy = take_copy(&mut cluster, 3).await;
        for number in 0..20 {
            cluster.put(1, "k", &format!("{delay:?} {number}")).await.ok();
        }
        let before = cluster.converge().await;
        roll_back(&mut cluster, 3, copy);
        cluster.links.delay(1, 3, delay);
        cluster.node(3).start().await;
        let after = cluster.converge().await;
        assert_eq!((after.term, after.last_log_index), (before.term, before.last_log_index));
        assert_eq!(cluster.get(3, "k", "linearizable").await, Some(format!("{delay:?} 19")));
        assert_eq!(cluster.status(3).await.cannot_vote, None);
    }
    assert_eq!(cluster.nodes[&1].log().matches(LOG_LOSS_MESSAGE).count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_follower_neither_votes_nor_confirms_reads_until_caught_up() {
    let slow = Builder::new().options(|options| {
        options.snapshot_rate_bytes_per_second = Some(ByteSize(64 << 10));
        options.request_timeout = Some(TimeSpan::from_secs(2));
    });
    let mut cluster = stable_cluster(slow).await;
    let copy = take_copy(&mut cluster, 3).await;
    // Only nodes 1 and 3 have the write, and catching up requires a slow snapshot transfer.
    cluster.converge().await;
    cluster.node(2).kill();
    let mut large = vec![0; 1_000_000];
    getrandom::fill(&mut large).unwrap();
    cluster.http.put(cluster.addr(1), "large", large).await.ok();
    cluster.put(1, "k", "acknowledged").await.ok();
    let last = cluster.converge().await.last_log_index;
    cluster.http.call("POST", cluster.addr(1), "/v1/snapshot", &[], "").await.ok();
    eventually("the log is purged", async || {
        let purged = cluster.status(1).await.purged_index;
        if purged >= last { Ok(()) } else { Err(format!("{purged:?}")) }
    })
    .await;

    roll_back(&mut cluster, 3, copy);
    cluster.node(3).start().await;
    eventually("node 3 stops voting", async || {
        let members = cluster.members(3).await.members;
        assert_ne!(members[2].lag, Some(0));
        members[2]
            .status
            .as_ref()
            .and_then(|status| status.cannot_vote.clone())
            .ok_or("the node can still vote".to_owned())
    })
    .await;
    assert_ne!(cluster.members(1).await.members[2].lag, Some(0));
    wait_for_log(&cluster, 1, LOG_LOSS_MESSAGE).await;
    let read = cluster.http.get(cluster.addr(1), "/v1/kv/k").await;
    assert!(matches!(read.status, 503 | 504), "node 3 confirmed a read: {}", read.text());

    // Nodes 2 and 3 could elect a leader that lacks the write. A restart must not allow that.
    cluster.node(1).kill();
    cluster.node(3).kill();
    for id in [2, 3] {
        cluster.node(id).start().await;
    }
    let vote = json!({ "vote": { "leader_id": { "term": 99, "node_id": 2 }, "committed": false },
        "last_log_id": null });
    cluster.http.post(cluster.addr(3), "/vote", &vote).await.error(409, "may_not_vote");
    let status = String::from_utf8(Cli::new(&cluster).output(&["status"], b"").await.stdout).unwrap();
    assert!(status.contains(&format!("node 3 at {} cannot vote yet", cluster.addr(3))), "{status}");

    cluster.node(1).options_mut().snapshot_rate_bytes_per_second = None;
    cluster.node(1).start().await;
    cluster.converge().await;
    assert_eq!(cluster.get(3, "k", "linearizable").await.as_deref(), Some("acknowledged"));
    assert_eq!(cluster.status(3).await.cannot_vote, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashed_follower_is_not_reported_as_rolled_back() {
    let mut cluster = stable_cluster(Builder::new().short_log()).await;
    let load = Load::start(&[cluster.addr(1).to_owned()], 8);
    // The second outage is long enough to need a snapshot.
    for missed in [10, 300, 10] {
        load.progress(50).await;
        cluster.node(3).kill();
        load.progress(missed).await;
        cluster.node(3).start().await;
    }
    cluster.assert_has_all(&load.stop().await).await;
    assert!(cluster.nodes.values().all(|node| !node.log().contains(LOG_LOSS_MESSAGE)));
}

/// Two of three voters are rolled back while the leader is down, so no node detects it and they elect a new
/// leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_whose_committed_log_conflicts_with_leader_stops_serving_and_keeps_data() {
    let mut cluster = Builder::new().default_request_timeout().bootstrap(3).await;
    cluster.put(1, "k", "old").await.ok();
    cluster.converge().await;
    let copies = [(2, take_copy(&mut cluster, 2).await), (3, take_copy(&mut cluster, 3).await)];
    for _ in 0..20 {
        cluster.put(1, "k", "only on node 1").await.ok();
    }
    let revision = cluster.converge().await.revision;
    for (id, copy) in copies {
        roll_back(&mut cluster, id, copy);
    }
    let term = cluster.status(1).await.term;
    cluster.node(1).terminate().await;
    for id in [2, 3] {
        cluster.node(id).start().await;
    }
    // They need a term that node 1 has not seen, or its longer log would win the next election.
    while cluster.converge().await.term <= term {
        let leader = cluster.leader().await;
        cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &json!({})).await;
    }

    // In the second round the leader's log has grown past that of node 1.
    for writes in [0, 40] {
        for _ in 0..writes {
            cluster.put(2, "other", "v").await.ok();
        }
        cluster.node(1).start().await;
        let read = cluster.http.get(cluster.addr(1), "/v1/kv/k").await;
        assert!(matches!(read.status, 503 | 504), "{}", read.text());
        let status = eventually("node 1 detects the conflict", async || {
            let status = cluster.status(1).await;
            if status.corruption.is_some() { Ok(status) } else { Err(format!("{status:?}")) }
        })
        .await;
        assert!(!status.ready && status.cannot_vote.is_some(), "{status:?}");
        assert_eq!(status.revision, revision);
        let local = cluster.http.get(cluster.addr(1), "/v1/kv/k?consistency=local").await;
        assert!(local.error(503, "unavailable").0.contains("contradicts"));
        cluster.put_once(1, "k", "new").await.error(503, "unavailable");
        assert_eq!(cluster.get_once(2, "k", "linearizable").await.as_deref(), Some("old"));
        assert_ne!(cluster.members(2).await.members[0].lag, Some(0));
        let status = Cli::new(&cluster).output(&["status"], b"").await;
        let hint = String::from_utf8_lossy(&status.stderr);
        assert!(status.status.code() == Some(1) && hint.contains("Rolled-back node"), "{status:?}");
        assert_eq!(cluster.node(1).terminate().await.0, Some(0));
    }
}

/// Node 2 leads a high term with node 1, is rolled back, and wins a lower term with node 3, which was down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_leader_does_not_resume_its_forgotten_term() {
    let mut cluster = stable_cluster(Builder::new()).await;
    cluster.put(1, "k", "old").await.ok();
    cluster.converge().await;
    let copy = take_copy(&mut cluster, 2).await;
    cluster.converge().await;
    cluster.node(3).kill();
    // Far more terms than the later election can use up.
    for to in [1, 2].repeat(8) {
        eventually("leadership is transferred", async || {
            let moved =
                cluster.http.post(cluster.addr(to), "/v1/leader/transfer", &json!({ "to": to })).await;
            if moved.status == 200 { Ok(()) } else { Err(format!("{moved:?}")) }
        })
        .await;
    }
    cluster.put(2, "k", "forgotten").await.ok();
    let forgotten = cluster.converge().await.term;
    cluster.node(1).kill();
    roll_back(&mut cluster, 2, copy);
    for id in [2, 3] {
        cluster.node(id).start().await;
    }
    cluster.leader().await;
    cluster.http.post(cluster.addr(2), "/v1/leader/transfer", &json!({ "to": 2 })).await.ok();
    cluster.put(2, "k", "new").await.ok();

    cluster.node(1).start().await;
    let read = cluster.http.get(cluster.addr(1), "/v1/kv/k").await;
    assert!(matches!(read.status, 503 | 504), "{}", read.text());
    assert!(cluster.status(2).await.term < forgotten);
    assert_eq!(cluster.get_once(3, "k", "linearizable").await.as_deref(), Some("new"));
}

/// Returns a stopped cluster in which node 1 alone has an acknowledged write: node 2 was down, and node 3 is rolled
/// back. Node 1 has led, so it campaigns only after its own election timeout, which becomes `seconds`.
async fn cluster_with_one_witness(seconds: u64) -> TestCluster {
    let mut cluster = stable_cluster(Builder::new()).await;
    cluster.put(1, "k", "old").await.ok();
    cluster.converge().await;
    let copy = take_copy(&mut cluster, 3).await;
    make_node_1_leader(&cluster).await;
    cluster.node(2).kill();
    cluster.put(1, "k", "acknowledged").await.ok();
    roll_back(&mut cluster, 3, copy);
    cluster.node(1).kill();

    let options = cluster.node(1).options_mut();
    options.election_timeout_min = Some(TimeSpan::from_secs(seconds));
    options.election_timeout_max = Some(TimeSpan::from_millis(seconds * 1_000 + 100));
    cluster
}

/// Nodes 2 and 3 campaign after five or six seconds, and hold their votes for over nine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_node_does_not_outvote_a_running_voter_that_has_the_write() {
    let mut cluster = Box::pin(cluster_with_one_witness(7)).await;
    for id in [1, 2, 3] {
        cluster.node(id).start().await;
    }
    cluster.leader().await;
    assert_eq!(cluster.get(2, "k", "linearizable").await.as_deref(), Some("acknowledged"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_that_is_ahead_but_never_campaigns_does_not_block_the_election() {
    let mut cluster = Box::pin(cluster_with_one_witness(300)).await;
    cluster.node(1).start().await;
    for id in [2, 3] {
        let options = cluster.node(id).options_mut();
        (options.election_timeout_min, options.election_timeout_max) = (None, None);
        cluster.node(id).start().await;
    }
    cluster.leader_among(&[2, 3]).await;
}
