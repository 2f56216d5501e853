//! Tests membership changes: adding and removing nodes, and rejecting unsafe changes.

use std::time::Duration;

use kvorum_config::TimeSpan;
use serde_json::json;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::load::Load;
use crate::support::node::free_addr;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_grows_to_five_voters_and_shrinks_to_one() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let load = Load::start(&cluster.addrs(), 2);
    for (size, voters) in [(3, vec![1, 2, 3]), (5, vec![1, 2, 3, 4, 5])] {
        for id in (size - 1)..=size {
            cluster.add_node(id).await;
            cluster.add_learner(1, id).await.ok();
        }
        // A follower forwards the request to the leader.
        cluster.change_membership(size, &voters).await.ok();
        load.progress(20).await;
        assert_eq!(cluster.voters(size).await, voters);
    }
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;

    let members = cluster.members(1).await;
    assert!(members.members.iter().all(|member| member.reachable && member.lag.is_some()));
    for voters in [vec![3, 4, 5], vec![5]] {
        cluster.change_membership(5, &voters).await.ok();
        assert_eq!(cluster.voters(5).await, voters);
        assert!(voters.contains(&cluster.leader_among(&[5]).await) || voters.len() > 1);
    }
    for id in 1..=4 {
        cluster.node(id).terminate().await;
    }
    cluster.put(5, "k", "v").await.ok();
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_leader_transfers_leadership_first() {
    let cluster = Builder::new().bootstrap(3).await;
    let old = cluster.leader().await;
    let remaining: Vec<_> = cluster.ids().into_iter().filter(|id| *id != old).collect();
    let load = Load::start(&[cluster.addr(remaining[0]).to_owned()], 2);
    load.progress(20).await;
    let removed =
        cluster.http.call("DELETE", cluster.addr(old), &format!("/v1/members/{old}"), &[], "").await;
    assert_eq!(removed.ok().json(), json!({"removed": old}));
    load.progress(20).await;
    let new = cluster.leader_among(&remaining).await;
    assert_ne!(new, old);
    assert_eq!(cluster.voters(new).await, remaining);
    let acknowledged = load.stop().await;
    let found = cluster.scan(new, "load-", "linearizable").await;
    assert_eq!(found.values().collect::<Vec<_>>(), acknowledged.values().collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfer_goes_to_named_voter() {
    let cluster = Builder::new().bootstrap(3).await;
    for to in [2, 3, 1, 1] {
        let transfer = cluster.http.post(cluster.addr(3), "/v1/leader/transfer", &json!({ "to": to })).await;
        assert_eq!(transfer.ok().json(), json!({ "leader_id": to }));
        assert_eq!(cluster.leader().await, to);
    }
    let rejected = cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 9 })).await;
    rejected.error(409, "not_a_voter");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfer_to_down_voter_is_rejected() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let stopped = cluster.other_than(leader);
    let term = cluster.status(leader).await.term;
    cluster.node(stopped).kill();
    let rejected =
        cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &json!({ "to": stopped })).await;
    let (message, _) = rejected.error(409, "unreachable_successor");
    assert!(message.contains(&format!("node {stopped}")), "{message}");
    cluster.put_once(leader, "k", "v").await.ok();
    let status = cluster.status(leader).await;
    assert_eq!((status.leader_id, status.term), (Some(leader), term));
    // Without a target, leadership goes to a live node.
    let third = cluster.ids().into_iter().find(|id| ![leader, stopped].contains(id)).unwrap();
    let transfer = cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &json!({})).await;
    assert_eq!(transfer.ok().json(), json!({ "leader_id": third }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_membership_change_is_rejected_without_effect() {
    let cluster = Builder::new().bootstrap(3).await;
    cluster.change_membership(1, &[]).await.error(400, "invalid_request");
    let (message, _) = cluster.change_membership(1, &[1, 2, 7]).await.error(400, "invalid_request");
    assert!(message.contains("[7]"), "{message}");
    let unknown = cluster.http.call("DELETE", cluster.addr(1), "/v1/members/7", &[], "").await;
    unknown.error(404, "not_found");
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_change_to_unreachable_quorum_requires_force() {
    let mut cluster = Builder::new().bootstrap(1).await;
    for id in [2, 3] {
        cluster.add_node(id).await;
        cluster.add_learner(1, id).await.ok();
        cluster.node(id).kill();
    }
    let (message, _) = cluster.change_membership(1, &[1, 2, 3]).await.error(409, "no_quorum");
    assert!(message.contains("[2, 3]"), "{message}");
    assert_eq!(cluster.voters(1).await, [1]);
    cluster.put(1, "k", "v").await.ok();

    // With `force`, the change enters joint consensus and completes once the nodes are up.
    let (http, addr) = (cluster.http.clone(), cluster.addr(1).to_owned());
    let forced =
        tokio::spawn(
            async move { http.post(&addr, "/change-membership?force=true", &json!([1, 2, 3])).await },
        );
    wait_for_config_count(&cluster, 2).await;
    cluster.node(2).start().await;
    forced.await.unwrap().ok();
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);
    cluster.node(3).start().await;
    cluster.converge().await;
}

/// Waits until node 1 has `expected` voter configs: two during joint consensus, otherwise one.
async fn wait_for_config_count(cluster: &TestCluster, expected: usize) {
    eventually("the membership has the expected number of configs", async || {
        let metrics = cluster.http.get(cluster.addr(1), "/metrics").await.ok().json();
        let configs = metrics["membership"]["configs"].clone();
        match configs.as_array() {
            Some(all) if all.len() == expected => Ok(()),
            Some(_) | None => Err(configs.to_string()),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joint_consensus_completes_after_leader_crash() {
    let mut cluster = Builder::new().bootstrap(1).await;
    for id in [2, 3] {
        cluster.add_node(id).await;
        cluster.add_learner(1, id).await.ok();
        // Stop gracefully, so that it persists what it applied. Otherwise it would not vote.
        assert_eq!(cluster.node(id).terminate().await.0, Some(0));
    }
    let (http, addr) = (cluster.http.clone(), cluster.addr(1).to_owned());
    let change = tokio::spawn(async move {
        http.send("POST", &addr, "/change-membership?force=true", &[], json!([1, 2, 3]).to_string()).await
    });
    wait_for_config_count(&cluster, 2).await;
    cluster.node(1).kill();
    assert!(change.await.unwrap().is_err());
    for id in [1, 2] {
        cluster.node(id).start().await;
    }
    wait_for_config_count(&cluster, 1).await;
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);
    cluster.put(1, "k", "v").await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_learner_is_not_promoted_by_any_leader() {
    let mut cluster = Builder::new().bootstrap(3).await;
    cluster.add_node(4).await;
    cluster.add_learner(1, 4).await.ok();
    cluster.node(4).kill();
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    // This leader believes that the learner is caught up, and the next one has never heard from it.
    cluster.http.post(cluster.addr(leader), "/v1/members/4/promote", &json!({})).await.error(504, "timeout");
    let next = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    let transfer =
        cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &json!({ "to": next })).await;
    transfer.ok();
    cluster.http.post(cluster.addr(next), "/v1/members/4/promote", &json!({})).await.error(504, "timeout");
    assert_eq!(cluster.voters(next).await, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_with_wrong_id_or_address_is_rejected() {
    let mut cluster = Builder::new().bootstrap(2).await;
    cluster.add_node(3).await;
    let node_3 = cluster.addr(3).to_owned();
    let unused_addr = free_addr();
    let add = async |id: u64, addr: &str| {
        cluster.http.post(cluster.addr(2), "/add-learner", &json!([id, addr])).await
    };

    let (message, _) = add(4, &node_3).await.error(409, "wrong_node");
    assert!(message.contains("this is node 3"), "{message}");
    let (message, _) = add(4, &unused_addr).await.error(400, "invalid_request");
    assert!(message.contains(&unused_addr), "{message}");
    add(2, &node_3).await.error(409, "node_id_in_use");
    add(3, cluster.addr(2)).await.error(409, "node_id_in_use");
    let members: Vec<_> = cluster.members(1).await.members.iter().map(|member| member.id).collect();
    assert_eq!(members, [1, 2]);
    // The correct request succeeds and is idempotent.
    add(3, &node_3).await.ok();
    add(3, &node_3).await.ok();
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_rejoins_under_same_id_with_empty_data_dir() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let departed = cluster.other_than(leader);
    let path = format!("/v1/members/{departed}");
    cluster.http.call("DELETE", cluster.addr(leader), &path, &[], "").await.ok();
    cluster.node(departed).terminate().await;
    cluster.put(leader, "k", "written without it").await.ok();
    cluster.add_node(departed).await;
    cluster.add_learner(leader, departed).await.ok();
    cluster.change_membership(leader, &[1, 2, 3]).await.ok();
    cluster.converge().await;
    assert_eq!(cluster.get(departed, "k", "local").await.as_deref(), Some("written without it"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_learner_times_out_while_catch_up_continues() {
    let mut cluster = Builder::new()
        .options(|options| {
            options.learner_catch_up_timeout = Some(TimeSpan::from_millis(500));
            options.snapshot_rate_bytes_per_second = Some("160KiB".parse().unwrap());
        })
        .bootstrap(1)
        .await;
    // Incompressible values make the snapshot transfer take several seconds.
    let mut noise = 1_u64;
    for number in 0..150 {
        let value: Vec<u8> = std::iter::repeat_with(|| {
            noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (noise >> 33) as u8
        })
        .take(4 << 10)
        .collect();
        cluster.http.put(cluster.addr(1), &format!("k{number}"), value).await.ok();
    }
    cluster.http.call("POST", cluster.addr(1), "/v1/snapshot", &[], "").await.ok();
    assert!(cluster.status(1).await.purged_index.is_some());
    cluster.add_node(2).await;
    let (message, details) = cluster.add_learner(1, 2).await.error(504, "timeout");
    assert!(message.contains("replication continues"), "{message}");
    assert!(details["last_log_index"].as_u64().unwrap() >= 150, "{details}");
    assert!(details["matched_index"].is_null(), "{details}");
    eventually("the learner has caught up", async || {
        let response = cluster.add_learner(1, 2).await;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_accepts_membership_changes_immediately() {
    let mut cluster = Builder::new().start(3).await;
    cluster.http.post(cluster.addr(1), "/init", &json!([])).await.ok();
    cluster.add_learner(1, 2).await.ok();
    cluster.add_learner(1, 3).await.ok();
    cluster.change_membership(1, &[1, 2]).await.ok();
    for to in [2, 1, 2] {
        cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": to })).await.ok();
        // A removed node rejoins with its existing data.
        cluster.add_learner(1, 3).await.ok();
        cluster.change_membership(1, &[1, 2, 3]).await.ok();
        cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 3 })).await.ok();
        cluster.change_membership(1, &[1, 2]).await.ok();
    }
    cluster.node(3).terminate().await;
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_deposed_while_removing_itself_reports_success() {
    let mut cluster = Builder::new().with_links().bootstrap(1).await;
    cluster.add_node(2).await;
    cluster.add_learner(1, 2).await.ok();
    // Node 2 elects itself once it is the sole voter. Its acknowledgement of that entry is still in transit
    // then, and is lost with the connection.
    cluster.links.delay(2, 1, Duration::from_millis(300));
    let lose_acknowledgement = async {
        cluster.leader_among(&[2]).await;
        cluster.links.reset(1, 2);
    };
    let (response, ()) = tokio::join!(cluster.change_membership(1, &[2]), lose_acknowledgement);
    response.ok();
    assert_eq!(cluster.voters(2).await, [2]);
}

/// Starts three voters with node 1 as leader, and wipes node 3. Its catch-up outlasts the test.
async fn cluster_with_wiped_voter() -> TestCluster {
    let slow = Builder::new().options(|options| {
        options.snapshot_rate_bytes_per_second = Some(kvorum_config::ByteSize(64 << 10));
        options.learner_catch_up_timeout = Some(TimeSpan::from_millis(500));
    });
    let mut cluster = slow.bootstrap(3).await;
    for number in 0..10 {
        let mut large = vec![0; 1_000_000];
        getrandom::fill(&mut large).unwrap();
        cluster.http.put(cluster.addr(1), &format!("large-{number}"), large).await.ok();
    }
    crate::rollback::make_node_1_leader(&cluster).await;
    for id in [1, 2] {
        cluster.http.call("POST", cluster.addr(id), "/v1/snapshot", &[], "").await.ok();
        eventually("the log is purged", async || cluster.status(id).await.purged_index.ok_or(String::new()))
            .await;
    }
    cluster.node(3).kill();
    std::fs::remove_dir_all(cluster.nodes[&3].data_dir()).unwrap();
    cluster.node(3).start().await;
    eventually("node 3 is admitted", async || cluster.status(3).await.cluster_id.ok_or(String::new())).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_that_needs_vote_of_catching_up_node_is_rejected_even_with_force() {
    let mut cluster = cluster_with_wiped_voter().await;
    cluster.add_node(4).await;
    cluster.add_learner(1, 4).await.error(504, "timeout");
    for (method, path, body) in [
        ("DELETE", "/v1/members/2", ""),
        ("DELETE", "/v1/members/2?force=true", ""),
        ("DELETE", "/v1/members/1?force=true", ""),
        ("POST", "/change-membership?force=true", "[1,3]"),
        // Node 4 is a learner that is still catching up.
        ("POST", "/change-membership", "[1,4]"),
        ("POST", "/change-membership?force=true", "[1,2,3,4]"),
    ] {
        let rejected = cluster.http.call(method, cluster.addr(2), path, &[], body).await;
        let (message, _) = rejected.error(409, "no_quorum");
        assert!(message.contains("cannot vote yet"), "{path} {body}: {message}");
    }
    let etcd_removal =
        cluster.http.post(cluster.addr(1), "/v3/cluster/member/remove", &json!({ "ID": "2" })).await;
    assert!(etcd_removal.text().contains("not enough started members"), "{}", etcd_removal.text());
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);
    cluster.put(1, "k", "v").await.ok();

    // Without node 2, no change can commit and no voter can become leader.
    cluster.node(2).kill();
    let removal = cluster.http.call("DELETE", cluster.addr(1), "/v1/members/4", &[], "").await;
    removal.error(409, "no_quorum");
    let transfer = cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({})).await;
    transfer.error(409, "unreachable_successor");
    cluster.node(2).start().await;

    // The voter that is catching up can be removed.
    cluster.leader_among(&[1, 2]).await;
    cluster.http.call("DELETE", cluster.addr(1), "/v1/members/3", &[], "").await.ok();
    assert_eq!(cluster.voters(1).await, [1, 2]);
}
