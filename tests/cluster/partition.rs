//! Tests network partitions and slow links between running nodes.

use std::time::Duration;

use kvorum_config::TimeSpan;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

fn partitionable() -> Builder {
    Builder::new()
        .with_links()
        .options(|options| options.request_timeout = Some(TimeSpan::from_millis(1_500)))
}

fn isolate(cluster: &TestCluster, id: u64) -> Vec<u64> {
    cluster.links.isolate(id, cluster.ids());
    cluster.ids().into_iter().filter(|other| *other != id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_acknowledges_nothing_while_majority_continues() {
    let cluster = partitionable().default_election_timeouts().bootstrap(3).await;
    let old = cluster.leader().await;
    cluster.put(old, "k", "before").await.ok();
    let majority = isolate(&cluster, old);

    // Some writes arrive before it steps down, and some after.
    for number in 0..3 {
        let response = cluster.put_once(old, "k", &format!("doubtful {number}")).await;
        assert!(matches!(response.status, 503 | 504), "{}: {}", response.status, response.text());
        assert!(matches!(response.code().as_str(), "unavailable" | "outcome_unknown" | "not_leader"));
    }
    let response = cluster.http.get(cluster.addr(old), "/v1/kv/k").await;
    assert!(matches!(response.status, 503 | 504), "{}: {}", response.status, response.text());
    let new = cluster.leader_among(&majority).await;
    assert_ne!(new, old);
    cluster.put(new, "k", "after").await.ok();
    assert_eq!(cluster.get(old, "k", "local").await.as_deref(), Some("before"));

    cluster.links.heal();
    cluster.converge().await;
    for id in cluster.ids() {
        for consistency in ["linearizable", "local"] {
            assert_eq!(cluster.get(id, "k", consistency).await.as_deref(), Some("after"));
        }
    }
    let revision = cluster.status(new).await.revision;
    cluster.put(old, "k", "healed").await.ok();
    assert_eq!(cluster.converge().await.revision, revision + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoining_isolated_follower_does_not_depose_leader() {
    let mut cluster = partitionable().bootstrap(3).await;
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.term;
    let follower = cluster.other_than(leader);
    // With the default timeouts, it campaigns before a request to it times out.
    cluster.node(follower).terminate().await;
    let options = cluster.node(follower).options_mut();
    (options.election_timeout_min, options.election_timeout_max) = (None, None);
    cluster.node(follower).start().await;
    cluster.converge().await;
    let majority = isolate(&cluster, follower);
    // Wait until the follower notices that it has lost the leader.
    eventually("the follower has lost its leader", async || {
        let response = cluster.http.get(cluster.addr(follower), "/v1/kv/k").await;
        if response.status == 404 { Err("it still serves reads".to_owned()) } else { Ok(()) }
    })
    .await;
    cluster.put_once(leader, "k", "v").await.ok();
    assert_eq!(cluster.leader_among(&majority).await, leader);

    cluster.links.heal();
    let converged = cluster.converge().await;
    assert_eq!((converged.leader_id, converged.term), (Some(leader), term));
    assert_eq!(cluster.get(follower, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_cannot_receive_acknowledges_nothing() {
    let cluster = partitionable().default_election_timeouts().bootstrap(3).await;
    let old = cluster.leader().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != old).collect();
    for other in &others {
        cluster.links.cut(*other, old);
    }
    let response = cluster.put_once(old, "k", "doubtful").await;
    assert!(matches!(response.status, 503 | 504), "{}: {}", response.status, response.text());
    let read = cluster.http.get(cluster.addr(old), "/v1/kv/k?consistency=linearizable").await;
    assert!(matches!(read.status, 503 | 504), "{}: {}", read.status, read.text());
    cluster.links.heal();
    cluster.converge().await;
    cluster.put(others[0], "k", "sure").await.ok();
    for id in cluster.ids() {
        assert_eq!(cluster.get(id, "k", "linearizable").await.as_deref(), Some("sure"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_links_only_increase_latency() {
    let cluster = partitionable().bootstrap(3).await;
    let delay = Duration::from_millis(20);
    for from in cluster.ids() {
        for to in cluster.ids() {
            cluster.links.delay(from, to, delay);
        }
    }
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.term;
    for number in 0..10 {
        let started = std::time::Instant::now();
        cluster.put_once(leader, "k", &number.to_string()).await.ok();
        assert!(started.elapsed() >= 2 * delay, "{:?} is less than a round trip", started.elapsed());
        let follower = cluster.other_than(leader);
        assert_eq!(cluster.get_once(follower, "k", "linearizable").await, Some(number.to_string()));
    }
    assert_eq!(cluster.status(leader).await.term, term);
    cluster.links.heal();
    cluster.converge().await;
}

/// Each heartbeat response arrives after the next heartbeat is due.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_quorum_when_round_trip_exceeds_heartbeat_interval() {
    // Three times the defaults, so that a busy machine does not cause an election.
    let scaled = Builder::new().with_links().options(|options| {
        options.heartbeat_interval = Some(TimeSpan::from_millis(300));
        options.election_timeout_min = Some(TimeSpan::from_millis(1_200));
        options.election_timeout_max = Some(TimeSpan::from_millis(1_800));
    });
    let cluster = scaled.bootstrap(3).await;
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.term;
    for from in cluster.ids() {
        for to in cluster.ids() {
            cluster.links.delay(from, to, Duration::from_millis(240));
        }
    }
    // Stay idle, so that only heartbeats confirm the quorum.
    let started = std::time::Instant::now();
    while started.elapsed() < Duration::from_secs(12) {
        let status = cluster.status(leader).await;
        assert!(status.ready, "{:?} after {:?}", status.not_ready_reason, started.elapsed());
        tokio::time::sleep(crate::support::POLL_INTERVAL).await;
    }
    cluster.put_once(leader, "k", "v").await.ok();
    assert_eq!(cluster.status(leader).await.term, term);
    cluster.links.heal();
    cluster.converge().await;
}
