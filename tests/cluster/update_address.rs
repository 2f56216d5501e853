//! Members that move to another address with their data folders.

use serde_json::json;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::http::Answer;
use crate::support::load::Load;
use crate::support::node::{copy_dir, free_addr};

async fn ask_to_move(cluster: &TestCluster, through: u64, id: u64, addr: &str) -> Answer {
    let (path, body) = (format!("/v1/members/{id}"), json!({ "addr": addr }).to_string());
    cluster.http.call("PATCH", cluster.addr(through), &path, &[], body).await
}

/// Announces a move, and gives why it is pending.
async fn announce(cluster: &TestCluster, through: u64, id: u64, addr: &str) -> String {
    let answer = ask_to_move(cluster, through, id, addr).await.ok().json();
    answer["pending"].as_str().unwrap_or_default().to_owned()
}

/// The address of member `id` and the one to which it moves, as node `from` lists them.
async fn listed(cluster: &TestCluster, from: u64, id: u64) -> (String, Option<String>) {
    let member = cluster.members(from).await.members.into_iter().find(|it| it.id == id).unwrap();
    (member.addr, member.pending_addr)
}

/// Kills a node, starts it at `addr`, and waits until it has heard that it is a member there.
async fn carry(cluster: &mut TestCluster, id: u64, addr: &str) {
    cluster.node(id).kill();
    cluster.node(id).move_to(addr);
    cluster.node(id).start().await;
    eventually("it has moved", async || {
        let now = listed(cluster, id, id).await;
        if now == (addr.to_owned(), None) { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_move_in_turn_under_load_and_one_moves_back() {
    let mut cluster = Builder::new().form(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.other_than(leader);
    let (third, home) = (6 - leader - follower, cluster.addr(follower).to_owned());
    let load = Load::start(&[cluster.addr(third).to_owned()], 2);
    for (id, addr) in [(follower, free_addr()), (follower, home), (leader, free_addr())] {
        assert!(announce(&cluster, third, id, &addr).await.starts_with("no node answers at"));
        load.progress(20).await;
        carry(&mut cluster, id, &addr).await;
    }
    let acknowledged = load.stop().await;
    let addr = free_addr();
    cluster.leader().await;
    announce(&cluster, leader, third, &addr).await;
    carry(&mut cluster, third, &addr).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_moves_without_which_there_is_no_majority() {
    let mut cluster = Builder::new().form(2).await;
    let leader = cluster.leader().await;
    let (mover, addr) = (cluster.other_than(leader), free_addr());
    announce(&cluster, mover, mover, &addr).await;
    cluster.node(mover).kill();
    // The other's log is longer from here on, so that the mover can't be elected.
    cluster.put(leader, "unanswered", "v").await;
    carry(&mut cluster, mover, &addr).await;
    cluster.leader().await;
    cluster.put(mover, "k", "v").await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_counts_only_for_the_member_itself_and_one_moves_at_a_time() {
    let mut cluster = Builder::new().form(3).await;
    let home = cluster.addr(3).to_owned();
    let refusal = ask_to_move(&cluster, 1, 3, cluster.addr(2)).await;
    assert!(refusal.status == 409 && refusal.text().contains("belongs to member 2"), "{}", refusal.text());
    assert_eq!(ask_to_move(&cluster, 1, 9, &free_addr()).await.status, 404);

    // A copy of its folder, beside the member that goes on.
    let mut elsewhere = Builder::new().beside_another().start(0).await;
    elsewhere.place_node(3);
    cluster.node(3).terminate().await;
    copy_dir(&cluster.node(3).data_dir(), &elsewhere.node(3).data_dir());
    cluster.node(3).start().await;
    cluster.leader().await;
    cluster.put(1, "k", "v").await.ok();
    elsewhere.node(3).start().await;
    let addr = elsewhere.addr(3).to_owned();
    assert!(announce(&cluster, 1, 3, &addr).await.contains("has a copy of the member's folder"));
    elsewhere.node(3).kill();
    assert_eq!(listed(&cluster, 1, 3).await, (home.clone(), Some(addr)));

    let refusal = ask_to_move(&cluster, 1, 2, &free_addr()).await;
    assert!(refusal.status == 409 && refusal.text().contains("one at a time"), "{}", refusal.text());
    assert_eq!(announce(&cluster, 1, 3, &home).await, "", "the move is called off");
    assert_eq!(listed(&cluster, 1, 3).await, (home, None));

    cluster.add_node(4).await;
    assert!(announce(&cluster, 1, 2, cluster.addr(4)).await.contains("has an empty data folder"));
    assert_eq!(cluster.get(2, "k", "linearizable").await.as_deref(), Some("v"));
}
