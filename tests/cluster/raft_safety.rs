//! Tests known Raft safety hazards: a node that forgets its promises across a restart, and a leader that
//! mistakes stale responses for fresh ones. None of them may occur.

use std::time::{Duration, Instant};

use kvorum_client::NodeRole;
use kvorum_config::TimeSpan;
use kvorum_core::NodeId;
use serde_json::json;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::node::copy_dir;

/// A leader that resumed its term after a restart would not first append an entry of its own. If its disk had
/// lost the newest entries, which other nodes hold, it would reuse their log IDs for different entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_leader_does_not_resume_its_term() {
    let mut cluster = Builder::new().default_election_timeouts().bootstrap(3).await;
    for round in 0..6 {
        let leader = cluster.leader().await;
        let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
        cluster.put(leader, "round", &round.to_string()).await.ok();
        let term = cluster.converge().await.term;

        // Pause the others, so that no new leader is elected in the meantime.
        for other in &others {
            cluster.node(*other).pause();
        }
        cluster.node(leader).kill();
        cluster.node(leader).start().await;
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(300) {
            let status = cluster.status(leader).await;
            assert!(status.role != NodeRole::Leader, "resumed leadership without a quorum: {status:?}");
            assert!(status.leader_id != Some(leader), "believes that it is the leader: {status:?}");
        }
        for other in &others {
            cluster.node(*other).resume();
        }
        let converged = cluster.converge().await;
        assert!(converged.term > term, "the leader resumed term {}", converged.term);
        assert_eq!(cluster.get(leader, "round", "linearizable").await, Some(round.to_string()));
    }
}

/// Rolls the leader's data directory back to before an acknowledged entry that the followers have persisted,
/// as if the leader's disk had been the slowest and had lost it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_lost_log_tail_does_not_reuse_log_ids() {
    let mut cluster = Builder::new().default_election_timeouts().bootstrap(3).await;
    let mut valid_rounds = 0;
    for round in 0..8 {
        if valid_rounds == 3 {
            break;
        }
        let leader = cluster.leader().await;
        cluster.put(leader, "before", &round.to_string()).await.ok();
        cluster.converge().await;
        let dir = cluster.nodes[&leader].data_dir();
        let earlier = dir.with_extension(format!("{round}"));
        cluster.node(leader).pause();
        copy_dir(&dir, &earlier);
        cluster.node(leader).resume();
        // The pause may have cost it leadership, in which case this round tests nothing.
        if cluster.leader().await != leader {
            continue;
        }
        valid_rounds += 1;
        let acknowledged = cluster.put(leader, "acknowledged", &round.to_string()).await.ok();
        let revision = acknowledged.json()["revision"].as_i64().unwrap();
        cluster.converge().await;

        cluster.node(leader).kill();
        std::fs::remove_dir_all(&dir).unwrap();
        std::fs::rename(&earlier, &dir).unwrap();
        cluster.node(leader).start_without_waiting().await;
        eventually("another write is acknowledged through the restarted node", async || {
            let path = "/v1/kv/next";
            let http = cluster.http.with_timeout(Duration::from_secs(6));
            match http.send("PUT", cluster.addr(leader), path, &[], round.to_string()).await {
                Ok(response) if response.status < 300 => Ok(()),
                Ok(response) => Err(response.text()),
                Err(error) => Err(error.to_string()),
            }
        })
        .await;
        cluster.converge().await;
        for id in cluster.ids() {
            let found =
                cluster.http.get(cluster.addr(id), "/v1/kv/acknowledged?consistency=local").await.ok();
            assert_eq!(found.text(), round.to_string(), "on node {id}");
            assert_eq!(found.number("etag"), Some(revision), "on node {id}");
            assert_eq!(cluster.get(id, "next", "local").await, Some(round.to_string()), "on node {id}");
        }
    }
    assert!(valid_rounds > 0, "the leader lost leadership every time its data directory was copied");
}

/// A leader lease relies on the followers' promise not to vote for a while. A restarted follower forgets that
/// promise, so a new leader can be elected during the old leader's lease. The old leader must not serve reads
/// from it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_leader_serves_no_stale_read_when_followers_forget_its_lease() {
    let mut cluster = Builder::new()
        .default_election_timeouts()
        .with_links()
        .options(|options| options.request_timeout = Some(TimeSpan::from_secs(1)))
        .bootstrap(3)
        .await;
    for round in 0..3 {
        let old = cluster.leader().await;
        let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != old).collect();
        cluster.put(old, "k", &format!("old {round}")).await.ok();
        cluster.converge().await;

        // From here on the old leader is partitioned.
        cluster.links.isolate(old, cluster.ids());
        for other in &others {
            cluster.node(*other).kill();
            cluster.node(*other).start_without_waiting().await;
        }
        // Read from the old leader continuously. Only reads that start after the new value was acknowledged
        // must see it.
        let (http, addr) = (cluster.http.clone(), cluster.addr(old).to_owned());
        let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
        let reader = tokio::spawn(async move {
            let mut responses = Vec::new();
            while stopped.try_recv().is_err() {
                let started = Instant::now();
                let response = http.get(&addr, "/v1/kv/k").await;
                if response.status == 200 {
                    responses.push((started, response.text()));
                }
            }
            responses
        });
        let value = format!("new {round}");
        let acknowledged = eventually("the other nodes commit a write", async || {
            let http = cluster.http.with_timeout(Duration::from_secs(3));
            match http.send("PUT", cluster.addr(others[0]), "/v1/kv/k", &[], value.clone()).await {
                Ok(response) if response.status < 300 => Ok(Instant::now()),
                Ok(response) => Err(response.text()),
                Err(error) => Err(error.to_string()),
            }
        })
        .await;
        let path = "/v1/kv/k?consistency=linearizable";
        let late = cluster.http.get(cluster.addr(old), path).await;
        assert!(matches!(late.status, 503 | 504), "{}: {}", late.status, late.text());
        stop.send(()).unwrap();
        for (started, response) in reader.await.unwrap() {
            assert!(
                started < acknowledged || response == value,
                "read {response:?} after {value:?} was acknowledged"
            );
        }
        cluster.links.heal();
        cluster.converge().await;
        assert_eq!(cluster.get(old, "k", "linearizable").await, Some(value));
    }
}

/// A voter that lost its data directory has forgotten what it acknowledged. Together with a node that missed
/// a write, it could elect a leader that lacks the write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_that_lost_its_data_dir_does_not_vote() {
    let mut cluster = Builder::new().default_request_timeout().default_election_timeouts().bootstrap(3).await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "acknowledged").await.ok();
    cluster.converge().await;
    let wiped = cluster.other_than(leader);
    let third = cluster.ids().into_iter().find(|id| ![leader, wiped].contains(id)).unwrap();
    cluster.node(wiped).kill();
    cluster.node(leader).kill();
    std::fs::remove_dir_all(cluster.nodes[&wiped].data_dir()).unwrap();
    cluster.node(wiped).start().await;
    // The request waits through several election timeouts.
    cluster.put_once(third, "k", "must not commit").await.error(503, "unavailable");
    assert_ne!(cluster.status(third).await.role, NodeRole::Leader);
    assert_eq!(cluster.status(wiped).await.role, NodeRole::Uninitialized);
    // With the old leader back, a quorum has intact data and replicates it to the wiped node.
    cluster.node(leader).start().await;
    cluster.converge().await;
    assert_eq!(cluster.get(wiped, "k", "linearizable").await.as_deref(), Some("acknowledged"));
}

/// Only the log and the state are lost, as when they are on a separate disk. The rest of the data directory
/// still says that the node is a member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_that_lost_its_log_does_not_vote() {
    let mut cluster = Builder::new().default_request_timeout().default_election_timeouts().bootstrap(3).await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "acknowledged").await.ok();
    cluster.converge().await;
    let wiped = cluster.other_than(leader);
    let third = cluster.ids().into_iter().find(|id| ![leader, wiped].contains(id)).unwrap();
    cluster.node(wiped).kill();
    cluster.node(leader).kill();
    for part in ["log", "state"] {
        std::fs::remove_dir_all(cluster.nodes[&wiped].data_dir().join(part)).unwrap();
    }
    cluster.node(wiped).start().await;
    cluster.put_once(third, "k", "must not commit").await.error(503, "unavailable");
    assert_eq!(cluster.status(wiped).await.role, NodeRole::Uninitialized);
    // Nor may it bootstrap a cluster of its own.
    let init = cluster.http.call("POST", cluster.addr(wiped), "/init", &[], "[]").await;
    assert!(init.error(409, "already_initialized").0.contains("lost its data directory"));
    cluster.node(leader).start().await;
    cluster.converge().await;
    assert_eq!(cluster.get(wiped, "k", "linearizable").await.as_deref(), Some("acknowledged"));
}

/// The snapshot and the log together contain everything in the state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_state_is_rebuilt_from_snapshot_and_log() {
    let mut cluster =
        Builder::new().options(|options| options.raft_log_entries_to_keep = Some(1)).bootstrap(3).await;
    let node = cluster.other_than(cluster.leader().await);
    for number in 0..20 {
        cluster.put(node, &format!("early-{number}"), "v").await.ok();
    }
    // After this, the log alone no longer contains these keys.
    cluster.http.send("POST", cluster.addr(node), "/v1/snapshot", &[], "").await.unwrap().ok();
    cluster.put(node, "late", "v").await.ok();
    cluster.converge().await;
    cluster.node(node).kill();
    std::fs::remove_dir_all(cluster.nodes[&node].data_dir().join("state")).unwrap();
    cluster.node(node).start().await;
    cluster.converge().await;
    for key in ["early-0", "early-19", "late"] {
        assert_eq!(cluster.get(node, key, "local").await.as_deref(), Some("v"), "{key}");
    }
}

/// The followers' responses to an append are held back while they elect a new leader, which commits a write.
/// The old leader receives a linearizable read, and only then gets the stale responses, one at a time. The
/// first commits the entry, which triggers appends that end at the same index as the second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deposed_leader_does_not_confirm_read_with_stale_responses() {
    let cluster =
        Builder::new().default_request_timeout().without_election_timeouts().with_links().bootstrap(3).await;
    for round in 0..10 {
        if deliver_stale_responses_during_read(&cluster, &format!("round-{round}")).await {
            return;
        }
    }
    panic!("the stale responses never reached the old leader during a read");
}

/// Returns whether the responses arrived during the read, at a node that still believed that it was the leader.
/// It abandons an append after two seconds, which a busy machine may need for the election.
async fn deliver_stale_responses_during_read(cluster: &TestCluster, key: &str) -> bool {
    let before = cluster.converge().await;
    let old = cluster.leader().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != old).collect();
    let request = |method: &'static str, path: String| {
        let (http, addr) = (cluster.http.clone(), cluster.addr(old).to_owned());
        tokio::spawn(async move { http.call(method, &addr, &path, &[], "").await })
    };

    // From now on, only responses to the old leader's own requests can reach it.
    let mut cuts = Vec::new();
    for &other in &others {
        cluster.links.block_requests(other, old);
        cuts.push(cluster.links.cut(other, old));
    }
    let writing = request("PUT", "/v1/kv/uncommitted".to_owned());
    for &other in &others {
        eventually("the follower has the entry", async || {
            let last = cluster.status(other).await.last_log_index;
            if last > before.last_log_index { Ok(()) } else { Err(format!("{last:?}")) }
        })
        .await;
        cluster.links.cut(old, other);
    }
    let vote = json!({ "leader_id": { "term": before.term, "node_id": old }, "committed": true });
    let transfer = json!({ "from_leader": vote, "to_node_id": others[0], "last_log_id": null });
    cluster.http.post(cluster.addr(others[0]), "/transfer-leader", &transfer).await.ok();
    let new = cluster.leader_among(&others).await;
    cluster.put(new, key, "new").await.ok();

    let rounds = cluster.counter(old, "read_index_rounds").await;
    let reading = request("GET", format!("/v1/kv/{key}?consistency=linearizable"));
    eventually("the old leader tries to confirm the read", async || {
        let now = cluster.counter(old, "read_index_rounds").await;
        if now > rounds { Ok(()) } else { Err(format!("{now} rounds")) }
    })
    .await;
    let mut arrived = true;
    for (&other, cut) in others.iter().zip(cuts) {
        cluster.links.restore(cut);
        arrived &= eventually("the response arrives, or the read ends", async || {
            let is_reading = !reading.is_finished();
            let has_arrived = matched_index(cluster, old, other).await > before.last_log_index;
            if has_arrived || !is_reading { Ok(has_arrived && is_reading) } else { Err("neither".to_owned()) }
        })
        .await;
    }
    let status = cluster.status(old).await;
    arrived &= status.role == NodeRole::Leader && status.term == before.term;

    // Nothing fresh can reach the old leader, so its read must not succeed.
    let read = reading.await.unwrap();
    assert!(matches!(read.status, 503 | 504), "{}: {}", read.status, read.text());
    cluster.links.heal();
    writing.await.unwrap();
    arrived
}

/// Returns the last index that `leader` believes `follower` to have.
async fn matched_index(cluster: &TestCluster, leader: NodeId, follower: NodeId) -> Option<u64> {
    let metrics = cluster.http.get(cluster.addr(leader), "/metrics").await.ok().json();
    metrics["replication"][follower.to_string()]["index"].as_u64()
}
