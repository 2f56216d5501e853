//! Tests the lifetime of simple tokens: one that is in use survives restarts and failovers, and one that has expired
//! never returns.

use std::fs;
use std::time::{Duration, Instant};

use kvorum_config::{ByteSize, Seconds};
use kvorum_core::NodeId;
use tokio::time::sleep;

use super::watch::{WATCHED, Watch};
use super::{enable_auth, fast_auth_cluster, log_in};
use crate::cli::Cli;
use crate::credential_leaks::dir_contains;
use crate::split_brain::restore;
use crate::support::cluster::{Builder, TestCluster, until_executed};
use crate::support::eventually;
use crate::support::http::{Http, TestResponse};
use crate::support::node::TestNode;

/// The TTL of tokens that must stay valid for longer.
const TTL: Duration = Duration::from_secs(4);

/// The TTL of tokens that must expire.
const SHORT_TTL: Duration = Duration::from_secs(1);

/// Starts three nodes at feature level 2, with the users of [`enable_auth`]. A snapshot purges their whole log.
pub(super) async fn cluster_with_users(builder: Builder) -> TestCluster {
    let builder = builder.options(|options| {
        options.raft_log_entries_to_keep = Some(0);
        options.raft_log_bytes_to_keep = Some(ByteSize(0));
    });
    let cluster = builder.bootstrap(3).await;
    await_stored_tokens(&cluster).await;
    enable_auth(&cluster).await;
    cluster.converge().await;
    cluster
}

/// Waits for the feature level at which tokens are stored.
pub(super) async fn await_stored_tokens(cluster: &TestCluster) {
    eventually("the cluster is at feature level 2", async || {
        let level = cluster.converge().await.feature_level;
        if level >= 2 { Ok(()) } else { Err(format!("it is at {level}")) }
    })
    .await;
}

async fn cluster_with_ttl(ttl: Duration) -> TestCluster {
    let ttl = Some(Seconds(ttl.as_secs()));
    cluster_with_users(fast_auth_cluster().options(|options| options.auth_token_ttl = ttl)).await
}

/// Logs in as `bob`, and returns the `Authorization` header.
pub(super) async fn bearer(cluster: &TestCluster) -> String {
    format!("Bearer {}", log_in(cluster, "bob").await)
}

/// Sends a request without a body, and repeats it while the node is catching up.
pub(super) async fn send(method: &str, addr: &str, path: &str, authorization: &str) -> TestResponse {
    let (http, headers) = (Http::new(), [("authorization", authorization)]);
    until_executed(async || http.call(method, addr, path, &headers, "").await).await
}

/// Reads keys that `bob` may read.
pub(super) async fn read(cluster: &TestCluster, id: NodeId, authorization: &str) -> TestResponse {
    send("GET", cluster.addr(id), "/v1/kv?prefix=b/", authorization).await
}

/// Waits until the running nodes have caught up, and asserts whether each accepts the token.
pub(super) async fn assert_valid(cluster: &TestCluster, token: &str, is_valid: bool) {
    cluster.converge().await;
    for node in cluster.nodes.values().filter(|node| node.is_responsive()) {
        let response = read(cluster, node.id, token).await;
        let expected = if is_valid { (200, "") } else { (401, "invalid_token") };
        assert_eq!((response.status, response.code().as_str()), expected, "node {}", node.id);
    }
}

pub(super) fn kill_all(cluster: &mut TestCluster) {
    for node in cluster.nodes.values_mut() {
        node.kill();
    }
}

pub(super) async fn start_all(cluster: &mut TestCluster) {
    for node in cluster.nodes.values_mut() {
        node.start().await;
    }
}

/// Purges the logs of the running nodes, so that they restart from their state, and others catch up by snapshot.
pub(super) async fn purge_logs(cluster: &TestCluster) {
    let last = cluster.converge().await.last_log_index;
    for node in cluster.nodes.values().filter(|node| node.is_responsive()) {
        eventually("the log is purged", async || {
            cluster.http.call("POST", &node.addr, "/v1/snapshot", &[], "").await.ok();
            let purged = cluster.status(node.id).await.purged_index;
            if purged >= last { Ok(()) } else { Err(format!("purged up to {purged:?}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_survives_rolling_restart_and_restart_of_all_nodes() {
    let mut cluster = cluster_with_users(fast_auth_cluster()).await;
    let token = bearer(&cluster).await;
    for id in cluster.ids() {
        cluster.node(id).terminate().await;
        cluster.node(id).start().await;
        assert_valid(&cluster, &token, true).await;
    }

    // One login is now only in the state, and the other perhaps only in the log.
    purge_logs(&cluster).await;
    let recent = bearer(&cluster).await;
    kill_all(&mut cluster);
    start_all(&mut cluster).await;
    assert_valid(&cluster, &token, true).await;
    assert_valid(&cluster, &recent, true).await;

    for id in cluster.ids() {
        cluster.node(id).terminate().await;
    }
    start_all(&mut cluster).await;
    assert_valid(&cluster, &token, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_from_before_finalization_is_stored_afterwards() {
    let builder = fast_auth_cluster().options(|options| options.auto_finalize = Some(false));
    let mut cluster = builder.without_election_timeouts().bootstrap(1).await;
    enable_auth(&cluster).await;
    let token = bearer(&cluster).await;
    send("POST", cluster.addr(1), "/v1/auth/logout", &token).await.error(409, "upgrade_incomplete");

    // There is one entry for the level, and one for each token: this one, and the four of `enable_auth`.
    let before = cluster.converge().await.last_log_index;
    cluster.http.post(cluster.addr(1), "/v1/upgrade/finalize", &serde_json::json!({})).await.ok();
    eventually("the tokens are stored", async || {
        let entries = cluster.converge().await.last_log_index.unwrap() - before.unwrap();
        if entries == 6 { Ok(()) } else { Err(format!("there are {entries} new entries")) }
    })
    .await;

    kill_all(&mut cluster);
    start_all(&mut cluster).await;
    assert_valid(&cluster, &token, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_reaches_node_that_catches_up_by_snapshot() {
    let mut cluster = cluster_with_users(fast_auth_cluster()).await;
    cluster.node(3).terminate().await;
    cluster.converge().await;
    let token = bearer(&cluster).await;
    purge_logs(&cluster).await;

    cluster.node(3).start().await;
    assert_valid(&cluster, &token, true).await;
    assert!(cluster.counter(3, "snapshots_installed").await > 0);
}

/// Asserts that `nodes` accept `tokens`, which were last used at `used`. If the machine has stalled since then, they
/// may rightly have expired: the test is then reported as skipped, and the result is false.
async fn are_accepted(cluster: &TestCluster, nodes: &[NodeId], tokens: &[&String], used: Instant) -> bool {
    for id in nodes {
        for token in tokens {
            let response = read(cluster, *id, token).await;
            if response.status != 200 {
                assert!(used.elapsed() > TTL / 2, "node {id} rejects a token in use: {}", response.text());
                kvorum_test_support::skip("the machine stalled for half of a token's TTL");
                return false;
            }
        }
    }
    true
}

/// Keeps tokens in use on node `holder` alone, by requests and by watches, and then presents them to the others.
async fn check_use_on_one_node(cluster: &mut TestCluster, holder: NodeId) {
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != holder).collect();
    // A check is a use too, so the one after the kill has its own tokens.
    let mut used = Instant::now();
    let reading = [bearer(cluster).await, bearer(cluster).await];
    let watching = [bearer(cluster).await, bearer(cluster).await];
    if !are_accepted(cluster, &[holder], &watching.each_ref(), used).await {
        return;
    }
    let mut watches = Vec::new();
    for token in &watching {
        watches.push(Watch::open(cluster.addr(holder), "/v1/watch", token).await);
    }

    let started = Instant::now();
    while started.elapsed() < 2 * TTL {
        sleep(Duration::from_millis(100)).await;
        let sent = Instant::now();
        if !are_accepted(cluster, &[holder], &reading.each_ref(), used).await {
            return;
        }
        used = sent;
    }

    if !are_accepted(cluster, &others, &[&reading[0], &watching[0]], used).await {
        return;
    }
    cluster.put(holder, WATCHED, "still-open").await.ok();
    for watch in &mut watches {
        assert!(watch.receives("still-open").await);
    }

    cluster.node(holder).kill();
    are_accepted(cluster, &others, &[&reading[1], &watching[1]], used).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_in_use_on_follower_stays_valid_on_all_nodes_even_after_its_crash() {
    let mut cluster = cluster_with_ttl(TTL).await;
    let follower = cluster.other_than(cluster.leader().await);
    check_use_on_one_node(&mut cluster, follower).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_in_use_on_leader_stays_valid_on_all_nodes_even_after_its_crash() {
    let mut cluster = cluster_with_ttl(TTL).await;
    let leader = cluster.leader().await;
    check_use_on_one_node(&mut cluster, leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_of_a_watch_survives_a_stall_of_all_nodes() {
    let builder = fast_auth_cluster().without_election_timeouts();
    let ttl = Some(Seconds(TTL.as_secs()));
    let mut cluster = cluster_with_users(builder.options(|options| options.auth_token_ttl = ttl)).await;
    let leader = cluster.leader().await;
    let holder = cluster.other_than(leader);
    let used = Instant::now();
    let token = bearer(&cluster).await;
    if !are_accepted(&cluster, &[holder], &[&token], used).await {
        return;
    }
    let _watch = Watch::open(cluster.addr(holder), "/v1/watch", &token).await;
    sleep(TTL / 2).await;

    cluster.nodes.values_mut().for_each(TestNode::pause);
    sleep(2 * TTL).await;
    // The leader has a quorum before the holder can report.
    cluster.nodes.values_mut().filter(|node| node.id != holder).for_each(TestNode::resume);
    let resumed = Instant::now();
    sleep(Duration::from_millis(200)).await;
    cluster.node(holder).resume();

    sleep(TTL / 2).await;
    are_accepted(&cluster, &cluster.ids(), &[&token], resumed + TTL / 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_use_adds_no_log_entry() {
    let cluster = cluster_with_users(fast_auth_cluster().without_election_timeouts()).await;
    let token = bearer(&cluster).await;
    let before = cluster.converge().await.last_log_index;
    for nth in 0..200 {
        read(&cluster, 1 + nth % 3, &token).await.ok();
    }
    assert_eq!(cluster.converge().await.last_log_index, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_token_is_rejected_by_node_that_was_down_or_refilled() {
    let mut cluster = cluster_with_ttl(SHORT_TTL).await;
    let token = bearer(&cluster).await;
    cluster.converge().await;
    cluster.node(3).kill();
    // Polling would keep the token in use.
    sleep(3 * SHORT_TTL).await;
    cluster.node(3).start().await;
    read(&cluster, 3, &token).await.error(401, "invalid_token");
    assert_valid(&cluster, &token, false).await;

    // The first refill replays the login, and the second installs a snapshot.
    for _ in 0..2 {
        cluster.node(3).kill();
        fs::remove_dir_all(cluster.nodes[&3].data_dir()).unwrap();
        cluster.node(3).start().await;
        assert_valid(&cluster, &token, false).await;
        purge_logs(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_expires_while_all_nodes_are_down() {
    let mut cluster = cluster_with_ttl(SHORT_TTL).await;
    let token = bearer(&cluster).await;
    kill_all(&mut cluster);
    sleep(3 * SHORT_TTL).await;

    start_all(&mut cluster).await;
    read(&cluster, 3, &token).await.error(401, "invalid_token");
    assert_valid(&cluster, &token, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_is_not_stored_and_is_invalid_after_restore_or_recovery() {
    let mut cluster = cluster_with_users(fast_auth_cluster()).await;
    let token = log_in(&cluster, "bob").await;
    let old = format!("Bearer {token}");
    assert_valid(&cluster, &old, true).await;
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("kv.backup");
    fs::write(&backup, cluster.http.get(cluster.addr(1), "/v1/backup").await.ok().body).unwrap();
    // The other nodes keep the login in their logs.
    cluster.http.call("POST", cluster.addr(2), "/v1/snapshot", &[], "").await.ok();
    kill_all(&mut cluster);

    // A log index follows the dot.
    let (secret, _) = token.rsplit_once('.').unwrap();
    assert!(!dir_contains(dir.path(), secret), "the backup has the token");
    for node in cluster.nodes.values() {
        assert!(!dir_contains(&node.data_dir(), secret), "node {} has stored the token", node.id);
    }

    let data = cluster.nodes[&1].data_dir();
    Cli::new(&cluster).ok(&["recover", "--yes", "--data-dir", data.to_str().unwrap()]).await;
    cluster.node(1).start().await;
    assert_valid(&cluster, &old, false).await;
    assert_valid(&cluster, &bearer(&cluster).await, true).await;

    cluster.node(1).kill();
    restore(&mut cluster, 1, backup.to_str().unwrap()).await;
    assert_valid(&cluster, &old, false).await;
    assert_valid(&cluster, &bearer(&cluster).await, true).await;
}
