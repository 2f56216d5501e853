//! Tests failover: when nodes stop or crash, a new leader takes over and no acknowledged write is lost.

use std::time::Duration;

use kvorum_config::TimeSpan;

use crate::support::cluster::Builder;
use crate::support::eventually;
use crate::support::load::Load;
use crate::support::node::Mode;

async fn check_failover(mode: Mode) {
    let mut cluster = Builder::new().mode(mode).bootstrap(3).await;
    let old = cluster.leader().await;
    cluster.put(old, "before", "1").await.ok();

    cluster.node(old).kill();
    let new = cluster.leader().await;
    assert_ne!(new, old);
    cluster.put(new, "after", "2").await.ok();

    cluster.node(old).start().await;
    cluster.converge().await;
    for id in cluster.ids() {
        for consistency in ["linearizable", "local"] {
            assert_eq!(cluster.get(id, "before", consistency).await.as_deref(), Some("1"));
            assert_eq!(cluster.get(id, "after", consistency).await.as_deref(), Some("2"));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_leader_changes_and_membership_are_logged() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let old = cluster.leader().await;
    cluster.node(old).kill();
    let new = cluster.leader().await;
    let follower = cluster.ids().into_iter().find(|id| ![old, new].contains(id)).unwrap();
    cluster.node(old).start().await;
    let data = cluster.nodes[&old].data_dir();
    let start = ["the node is running", "version=", "cluster=", "revision=", "max_inflight_bytes="];
    let start = start.map(str::to_owned).into_iter().chain([format!("data_dir={}", data.display())]);
    let previous = format!("previous={old}");
    let members = ["cluster membership", "voters=", cluster.addr(old)].map(str::to_owned);
    for (id, line) in [
        (old, start.collect::<Vec<_>>()),
        (new, vec!["became leader".to_owned(), "term=".to_owned(), previous.clone()]),
        (follower, vec![format!("following leader leader={new}"), "term=".to_owned(), previous]),
        (follower, members.to_vec()),
    ] {
        eventually("the expected line is logged", async || {
            let log = cluster.nodes[&id].log();
            let is_logged = log.lines().any(|found| line.iter().all(|part| found.contains(part)));
            if is_logged { Ok(()) } else { Err(format!("{line:?} in {log}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_after_leader_process_is_killed() {
    check_failover(Mode::Process).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_after_in_process_leader_is_dropped() {
    check_failover(Mode::InProcess).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_leader_is_replaced_before_election_timeout() {
    let mut cluster = Builder::new().without_election_timeouts().bootstrap(3).await;
    let old = cluster.leader().await;
    cluster.put(old, "before", "1").await.ok();
    cluster.converge().await;
    cluster.node(old).kill();
    let new = cluster.leader().await;
    assert_eq!(cluster.get(new, "before", "linearizable").await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_survives_resets_pauses_and_false_suspicion_by_one_voter_at_a_time() {
    let mut cluster = Builder::new().without_election_timeouts().with_links().bootstrap(3).await;
    let leader = cluster.leader().await;
    let (first_follower, term) = (cluster.other_than(leader), cluster.status(leader).await.term);
    let other = 6 - leader - first_follower;
    let load = Load::start(&[cluster.addr(leader).to_owned()], 2);
    for _ in 0..3 {
        cluster.links.reset(leader, other);
        cluster.links.reset(leader, first_follower);
        load.progress(20).await;
    }
    // The kernel still accepts connections for a paused process, but nothing responds.
    cluster.node(leader).pause();
    cluster.links.reset(leader, first_follower);
    cluster.links.reset(leader, other);
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.node(leader).resume();
    load.progress(20).await;
    let suspects_leader = |id| cluster.nodes[&id].log().contains("refuses new ones");
    assert!(!suspects_leader(first_follower) && !suspects_leader(other));

    for id in [first_follower, other] {
        // Long enough for the other follower to have reconnected to the leader.
        load.progress(500).await;
        cluster.links.set_port_closed(leader, true);
        eventually("the follower suspects the leader", async || {
            cluster.links.reset(id, leader);
            cluster.links.reset(leader, id);
            if suspects_leader(id) { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
        load.progress(200).await;
        cluster.links.set_port_closed(leader, false);
    }
    load.stop().await;
    for id in cluster.ids() {
        assert_eq!(cluster.status(id).await.term, term, "node {id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_crash_under_load_loses_no_acknowledged_write() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let load = Load::start(&cluster.addrs(), 6);
    for _ in 0..3 {
        load.progress(100).await;
        let leader = cluster.leader().await;
        cluster.node(leader).kill();
        load.progress(100).await;
        cluster.node(leader).start().await;
    }
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_cluster_crash_under_load_loses_no_acknowledged_write() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let load = Load::start(&cluster.addrs(), 6);
    for _ in 0..3 {
        load.progress(100).await;
        for id in cluster.ids() {
            cluster.node(id).kill();
        }
        for id in cluster.ids() {
            cluster.node(id).start_without_waiting().await;
        }
    }
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_under_load_loses_no_acknowledged_write() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let load = Load::start(&cluster.addrs(), 4);
    for id in cluster.ids() {
        load.progress(50).await;
        let (code, _) = cluster.node(id).terminate().await;
        assert_eq!(code, Some(0));
        load.progress(50).await;
        cluster.node(id).start().await;
        cluster.leader().await;
    }
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
}

/// A leader that loses power goes silent without closing its connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_requests_do_not_hang_on_silent_leader() {
    let mut cluster = Builder::new()
        .default_election_timeouts()
        .options(|options| options.request_timeout = Some(TimeSpan::from_secs(600)))
        .bootstrap(3)
        .await;
    let old = cluster.leader().await;
    cluster.put(old, "k", "v").await.ok();
    let followers: Vec<_> = cluster.ids().into_iter().filter(|id| *id != old).collect();
    for id in &followers {
        // Establish connections to the leader.
        assert_eq!(cluster.get(*id, "k", "linearizable").await.as_deref(), Some("v"));
        cluster.put(*id, "k", "v").await.ok();
    }
    cluster.node(old).pause();
    let requests = followers.iter().map(|id| {
        let cluster = &cluster;
        async move {
            assert_eq!(cluster.get_once(*id, "k", "linearizable").await.as_deref(), Some("v"), "node {id}");
            let response = cluster.put_once(*id, "k", "v").await;
            assert!(matches!(response.status, 200 | 504), "{}: {}", response.status, response.text());
        }
    });
    futures_util::future::join_all(requests).await;
    cluster.node(old).resume();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_shutdown_completes_in_flight_writes() {
    let mut cluster = Builder::new().with_links().bootstrap(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.other_than(leader);
    let before = cluster.counter(follower, "writes_forwarded").await;
    cluster.links.delay(leader, follower, Duration::from_millis(200));
    let (http, addr) = (cluster.http.clone(), cluster.addr(follower).to_owned());
    let writing = tokio::spawn(async move { http.put(&addr, "k", "v".to_owned()).await });
    eventually("the write is in flight", async || {
        match cluster.counter(follower, "writes_forwarded").await {
            count if count == before => Err("not yet".to_owned()),
            _ => Ok(()),
        }
    })
    .await;
    assert_eq!(cluster.node(follower).terminate().await.0, Some(0));
    writing.await.unwrap().ok();
}

/// The node is building snapshots and catching up when it is stopped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_node_shuts_down_cleanly() {
    let mut cluster = Builder::new().short_log().bootstrap(3).await;
    let leader = cluster.leader().await;
    let busy = cluster.other_than(leader);
    let load = Load::start(&[cluster.addr(leader).to_owned()], 8);
    for nth in 0..20 {
        load.progress(5 + 5 * nth).await;
        assert_eq!(cluster.node(busy).terminate().await.0, Some(0));
        load.progress(150).await;
        cluster.node(busy).start().await;
    }
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_cluster_restart_preserves_state() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let load = Load::start(&cluster.addrs(), 4);
    load.progress(100).await;
    let acknowledged = load.stop().await;
    let before = cluster.converge().await;
    for id in cluster.ids() {
        assert_eq!(cluster.node(id).terminate().await.0, Some(0));
    }
    for id in cluster.ids() {
        cluster.node(id).start().await;
    }
    let after = cluster.converge().await;
    assert_eq!((after.revision, &after.state_hash), (before.revision, &before.state_hash));
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_on_shutdown() {
    let mut cluster = Builder::new().without_election_timeouts().bootstrap(3).await;
    let old = cluster.leader().await;
    assert_eq!(cluster.node(old).terminate().await.0, Some(0));
    let new = cluster.leader().await;
    assert_ne!(new, old);
    assert!(cluster.nodes[&old].log().contains("transferred leadership"));
    // It was elected before the exit, not by the failure detector.
    assert!(!cluster.nodes[&new].log().contains("refuses new ones"));
    cluster.put(new, "k", "v").await.ok();
}
