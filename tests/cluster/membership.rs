//! Nodes that join and leave, and changes that are refused.

use kvorum::config::Millis;
use serde_json::json;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::load::Load;
use crate::support::node::free_addr;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_from_one_to_three_to_five_and_shrinks_to_one() {
    let mut cluster = Builder::new().form(1).await;
    let load = Load::start(&cluster.addrs(), 2);
    for (size, voters) in [(3, vec![1, 2, 3]), (5, vec![1, 2, 3, 4, 5])] {
        for id in (size - 1)..=size {
            cluster.add_node(id).await;
            cluster.add_learner(1, id).await.ok();
        }
        // A follower carries the call to the leader.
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
async fn removing_the_leader_hands_leadership_over_first() {
    let cluster = Builder::new().form(3).await;
    let old = cluster.leader().await;
    let staying: Vec<_> = cluster.ids().into_iter().filter(|id| *id != old).collect();
    let load = Load::start(&[cluster.addr(staying[0]).to_owned()], 2);
    load.progress(20).await;
    let removed =
        cluster.http.call("DELETE", cluster.addr(old), &format!("/v1/members/{old}"), &[], "").await;
    assert_eq!(removed.ok().json(), json!({"removed": old}));
    load.progress(20).await;
    let new = cluster.leader_among(&staying).await;
    assert_ne!(new, old);
    assert_eq!(cluster.voters(new).await, staying);
    let acknowledged = load.stop().await;
    let found = cluster.scan(new, "load-", "linearizable").await;
    assert_eq!(found.values().collect::<Vec<_>>(), acknowledged.values().collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_goes_to_the_voter_that_is_named() {
    let cluster = Builder::new().form(3).await;
    for to in [2, 3, 1, 1] {
        let moved = cluster.http.post(cluster.addr(3), "/v1/leader/transfer", &json!({ "to": to })).await;
        assert_eq!(moved.ok().json(), json!({ "leader_id": to }));
        assert_eq!(cluster.leader().await, to);
    }
    let refused = cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 9 })).await;
    refused.error(409, "not_a_voter");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_stays_while_the_voter_that_is_named_is_down() {
    let mut cluster = Builder::new().form(3).await;
    let leader = cluster.leader().await;
    let away = cluster.other_than(leader);
    let term = cluster.status(leader).await.term;
    cluster.node(away).kill();
    let refused =
        cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &json!({ "to": away })).await;
    let (message, _) = refused.error(409, "unreachable_successor");
    assert!(message.contains(&format!("node {away}")), "{message}");
    cluster.put(leader, "k", "v").await.ok();
    let status = cluster.status(leader).await;
    assert_eq!((status.leader_id, status.term), (Some(leader), term));
    // Without a name it goes to a node that is up.
    let third = cluster.ids().into_iter().find(|id| ![leader, away].contains(id)).unwrap();
    let moved = cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &json!({})).await;
    assert_eq!(moved.ok().json(), json!({ "leader_id": third }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_makes_no_sense_is_refused_and_changes_nothing() {
    let cluster = Builder::new().form(3).await;
    cluster.change_membership(1, &[]).await.error(400, "invalid_request");
    let (message, _) = cluster.change_membership(1, &[1, 2, 7]).await.error(400, "invalid_request");
    assert!(message.contains("[7]"), "{message}");
    let gone = cluster.http.call("DELETE", cluster.addr(1), "/v1/members/7", &[], "").await;
    gone.error(404, "not_found");
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_majority_that_cannot_be_reached_needs_force() {
    let mut cluster = Builder::new().form(1).await;
    for id in [2, 3] {
        cluster.add_node(id).await;
        cluster.add_learner(1, id).await.ok();
        cluster.node(id).kill();
    }
    let (message, _) = cluster.change_membership(1, &[1, 2, 3]).await.error(409, "no_quorum");
    assert!(message.contains("[2, 3]"), "{message}");
    assert_eq!(cluster.voters(1).await, [1]);
    cluster.put(1, "k", "v").await.ok();

    // With force it begins, and ends once the nodes are there.
    let (http, addr) = (cluster.http.clone(), cluster.addr(1).to_owned());
    let forced =
        tokio::spawn(
            async move { http.post(&addr, "/change-membership?force=true", &json!([1, 2, 3])).await },
        );
    sets_of_voters(&cluster, 2).await;
    cluster.node(2).start().await;
    forced.await.unwrap().ok();
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);
    cluster.node(3).start().await;
    cluster.settle().await;
}

/// Waits until node 1 knows so many sets of voters: two during a change, one otherwise.
async fn sets_of_voters(cluster: &TestCluster, wanted: usize) {
    eventually("the change is where it should be", async || {
        let metrics = cluster.http.get(cluster.addr(1), "/metrics").await.ok().json();
        let sets = metrics["membership"]["configs"].clone();
        match sets.as_array() {
            Some(all) if all.len() == wanted => Ok(()),
            Some(_) | None => Err(sets.to_string()),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_the_voters_ends_though_the_leader_that_began_it_was_killed() {
    let mut cluster = Builder::new().form(1).await;
    for id in [2, 3] {
        cluster.add_node(id).await;
        cluster.add_learner(1, id).await.ok();
        // In order, so that it has on disk what it applied, without which it would not vote.
        assert_eq!(cluster.node(id).terminate().await.0, Some(0));
    }
    let (http, addr) = (cluster.http.clone(), cluster.addr(1).to_owned());
    let begun = tokio::spawn(async move {
        http.send("POST", &addr, "/change-membership?force=true", &[], json!([1, 2, 3]).to_string()).await
    });
    sets_of_voters(&cluster, 2).await;
    cluster.node(1).kill();
    assert!(begun.await.unwrap().is_err());
    for id in [1, 2] {
        cluster.node(id).start().await;
    }
    sets_of_voters(&cluster, 1).await;
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);
    cluster.put(1, "k", "v").await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_does_not_answer_is_not_promoted_by_any_leader() {
    let mut cluster = Builder::new().form(3).await;
    cluster.add_node(4).await;
    cluster.add_learner(1, 4).await.ok();
    cluster.node(4).kill();
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    // It has everything, as far as this one knows, and the next one has never heard of it.
    cluster.http.post(cluster.addr(leader), "/v1/members/4/promote", &json!({})).await.error(504, "timeout");
    let next = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    let moved = cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &json!({ "to": next })).await;
    moved.ok();
    cluster.http.post(cluster.addr(next), "/v1/members/4/promote", &json!({})).await.error(504, "timeout");
    assert_eq!(cluster.voters(next).await, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_is_not_what_it_should_be_is_refused() {
    let mut cluster = Builder::new().form(2).await;
    cluster.add_node(3).await;
    let node_3 = cluster.addr(3).to_owned();
    let nobody = free_addr();
    let add = async |id: u64, addr: &str| {
        cluster.http.post(cluster.addr(2), "/add-learner", &json!([id, addr])).await
    };

    let (message, _) = add(4, &node_3).await.error(409, "wrong_node");
    assert!(message.contains("this is node 3"), "{message}");
    let (message, _) = add(4, &nobody).await.error(400, "invalid_request");
    assert!(message.contains(&nobody), "{message}");
    add(2, &node_3).await.error(409, "node_id_in_use");
    add(3, cluster.addr(2)).await.error(409, "node_id_in_use");
    let members: Vec<_> = cluster.members(1).await.members.iter().map(|member| member.id).collect();
    assert_eq!(members, [1, 2]);
    // Once it is right, it is taken, and asking again changes nothing.
    add(3, &node_3).await.ok();
    add(3, &node_3).await.ok();
    cluster.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_left_can_come_back_under_its_id_with_an_empty_folder() {
    let mut cluster = Builder::new().form(3).await;
    let leader = cluster.leader().await;
    let departed = cluster.other_than(leader);
    let path = format!("/v1/members/{departed}");
    cluster.http.call("DELETE", cluster.addr(leader), &path, &[], "").await.ok();
    cluster.node(departed).terminate().await;
    cluster.put(leader, "k", "written without it").await.ok();
    cluster.add_node(departed).await;
    cluster.add_learner(leader, departed).await.ok();
    cluster.change_membership(leader, &[1, 2, 3]).await.ok();
    cluster.settle().await;
    assert_eq!(cluster.get(departed, "k", "local").await.as_deref(), Some("written without it"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_a_slow_learner_answers_at_the_time_limit_and_goes_on() {
    let mut cluster = Builder::new()
        .options(|options| {
            options.learner_catch_up_timeout_ms = Some(Millis(500));
            options.snapshot_rate_bytes_per_second = Some("160KiB".parse().unwrap());
        })
        .form(1)
        .await;
    // Values that can't be compressed make the snapshot travel for some seconds.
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
    assert!(message.contains("goes on"), "{message}");
    assert!(details["last_log_index"].as_u64().unwrap() >= 150, "{details}");
    assert!(details["matched_index"].is_null(), "{details}");
    eventually("the learner has caught up", async || {
        let answer = cluster.add_learner(1, 2).await;
        if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
    })
    .await;
    cluster.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_was_just_elected_takes_changes_at_once() {
    let mut cluster = Builder::new().start(3).await;
    cluster.http.post(cluster.addr(1), "/init", &json!([])).await.ok();
    cluster.add_learner(1, 2).await.ok();
    cluster.add_learner(1, 3).await.ok();
    cluster.change_membership(1, &[1, 2]).await.ok();
    for to in [2, 1, 2] {
        cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": to })).await.ok();
        // A node that left comes back with all that it had.
        cluster.add_learner(1, 3).await.ok();
        cluster.change_membership(1, &[1, 2, 3]).await.ok();
        cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 3 })).await.ok();
        cluster.change_membership(1, &[1, 2]).await.ok();
    }
    cluster.node(3).terminate().await;
    cluster.settle().await;
}

/// Three voters, of which node 1 leads and node 3 has lost its data directory. Its refill outlasts the test.
async fn beside_refill() -> TestCluster {
    let slow = Builder::new().options(|options| {
        options.snapshot_rate_bytes_per_second = Some(kvorum::config::ByteSize(64 << 10));
        options.learner_catch_up_timeout_ms = Some(Millis(500));
        // Node 1 must stay the leader on a busy machine.
        options.election_timeout_min_ms = Some(Millis(2_000));
        options.election_timeout_max_ms = Some(Millis(3_000));
    });
    let mut cluster = slow.form(3).await;
    for number in 0..10 {
        let mut large = vec![0; 1_000_000];
        getrandom::fill(&mut large).unwrap();
        cluster.http.put(cluster.addr(1), &format!("large-{number}"), large).await.ok();
    }
    crate::rollback::lead_by_node_1(&cluster).await;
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
async fn change_that_needs_a_voter_being_refilled_is_refused_even_with_force() {
    let mut cluster = beside_refill().await;
    cluster.add_node(4).await;
    cluster.add_learner(1, 4).await.error(504, "timeout");
    for (method, path, body) in [
        ("DELETE", "/v1/members/2", ""),
        ("DELETE", "/v1/members/2?force=true", ""),
        ("DELETE", "/v1/members/1?force=true", ""),
        ("POST", "/change-membership?force=true", "[1,3]"),
        // Node 4 is a learner that is still being filled.
        ("POST", "/change-membership", "[1,4]"),
        ("POST", "/change-membership?force=true", "[1,2,3,4]"),
    ] {
        let refused = cluster.http.call(method, cluster.addr(2), path, &[], body).await;
        let (message, _) = refused.error(409, "no_quorum");
        assert!(message.contains("may not vote yet"), "{path} {body}: {message}");
    }
    let by_etcd =
        cluster.http.post(cluster.addr(1), "/v3/cluster/member/remove", &json!({ "ID": "2" })).await;
    assert!(by_etcd.text().contains("not enough started members"), "{}", by_etcd.text());
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);
    cluster.put(1, "k", "v").await.ok();

    // Without node 2 no change can be committed, and no voter can take over.
    cluster.node(2).kill();
    let removal = cluster.http.call("DELETE", cluster.addr(1), "/v1/members/4", &[], "").await;
    removal.error(409, "no_quorum");
    let transfer = cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({})).await;
    transfer.error(409, "unreachable_successor");
    cluster.node(2).start().await;

    // The voter that is being refilled can go.
    cluster.leader_among(&[1, 2]).await;
    cluster.http.call("DELETE", cluster.addr(1), "/v1/members/3", &[], "").await.ok();
    assert_eq!(cluster.voters(1).await, [1, 2]);
}
