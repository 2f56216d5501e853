//! Tests updating a member's address while it keeps its data directory.

use serde_json::json;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::http::TestResponse;
use crate::support::load::Load;
use crate::support::node::{copy_dir, free_addr};

async fn request_update(cluster: &TestCluster, via: u64, id: u64, addr: &str) -> TestResponse {
    let (path, body) = (format!("/v1/members/{id}"), json!({ "addr": addr }).to_string());
    cluster.http.call("PATCH", cluster.addr(via), &path, &[], body).await
}

/// Requests an address update and returns the reason why it is pending.
async fn begin_update(cluster: &TestCluster, via: u64, id: u64, addr: &str) -> String {
    let response = request_update(cluster, via, id, addr).await.ok().json();
    response["pending"].as_str().unwrap_or_default().to_owned()
}

/// Returns the current and pending address of member `id`, as listed by node `from`.
async fn member_addrs(cluster: &TestCluster, from: u64, id: u64) -> (String, Option<String>) {
    let member = cluster.members(from).await.members.into_iter().find(|it| it.id == id).unwrap();
    (member.addr, member.pending_addr)
}

/// Restarts a node at `addr` and waits until its own membership shows the new address.
async fn restart_at(cluster: &mut TestCluster, id: u64, addr: &str) {
    cluster.node(id).kill();
    cluster.node(id).set_addr(addr);
    cluster.node(id).start().await;
    eventually("the address is updated", async || {
        let now = member_addrs(cluster, id, id).await;
        if now == (addr.to_owned(), None) { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_updates_of_all_members_succeed_under_load() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.other_than(leader);
    let (third, original_addr) = (6 - leader - follower, cluster.addr(follower).to_owned());
    let load = Load::start(&[cluster.addr(third).to_owned()], 2);
    for (id, addr) in [(follower, free_addr()), (follower, original_addr), (leader, free_addr())] {
        assert!(begin_update(&cluster, third, id, &addr).await.starts_with("no node responds at"));
        load.progress(20).await;
        restart_at(&mut cluster, id, &addr).await;
    }
    let acknowledged = load.stop().await;
    let addr = free_addr();
    cluster.leader().await;
    begin_update(&cluster, leader, third, &addr).await;
    restart_at(&mut cluster, third, &addr).await;
    cluster.assert_has_all(&acknowledged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_update_succeeds_for_member_needed_for_quorum() {
    let mut cluster = Builder::new().default_request_timeout().bootstrap(2).await;
    let leader = cluster.leader().await;
    let (mover, addr) = (cluster.other_than(leader), free_addr());
    begin_update(&cluster, mover, mover, &addr).await;
    cluster.node(mover).kill();
    // This makes the other node's log longer, so the moving node cannot be elected.
    cluster.put_once(leader, "unanswered", "v").await;
    restart_at(&mut cluster, mover, &addr).await;
    cluster.leader().await;
    cluster.put(mover, "k", "v").await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_update_requires_member_itself_and_runs_one_at_a_time() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let original_addr = cluster.addr(3).to_owned();
    let rejection = request_update(&cluster, 1, 3, cluster.addr(2)).await;
    assert!(
        rejection.status == 409 && rejection.text().contains("belongs to member 2"),
        "{}",
        rejection.text()
    );
    assert_eq!(request_update(&cluster, 1, 9, &free_addr()).await.status, 404);

    // Start a copy of its data directory while the real member keeps running.
    let mut elsewhere = Builder::new().second_cluster().start(0).await;
    elsewhere.prepare_node(3);
    cluster.node(3).terminate().await;
    copy_dir(&cluster.node(3).data_dir(), &elsewhere.node(3).data_dir());
    cluster.node(3).start().await;
    cluster.leader().await;
    cluster.put(1, "k", "v").await.ok();
    elsewhere.node(3).start().await;
    let addr = elsewhere.addr(3).to_owned();
    assert!(begin_update(&cluster, 1, 3, &addr).await.contains("has a copy of the member's data directory"));
    elsewhere.node(3).kill();
    assert_eq!(member_addrs(&cluster, 1, 3).await, (original_addr.clone(), Some(addr)));

    let rejection = request_update(&cluster, 1, 2, &free_addr()).await;
    assert!(
        rejection.status == 409 && rejection.text().contains("only one update can be pending"),
        "{}",
        rejection.text()
    );
    assert_eq!(begin_update(&cluster, 1, 3, &original_addr).await, "", "the update is canceled");
    assert_eq!(member_addrs(&cluster, 1, 3).await, (original_addr, None));

    cluster.add_node(4).await;
    assert!(begin_update(&cluster, 1, 2, cluster.addr(4)).await.contains("has an empty data directory"));
    assert_eq!(cluster.get(2, "k", "linearizable").await.as_deref(), Some("v"));
}
