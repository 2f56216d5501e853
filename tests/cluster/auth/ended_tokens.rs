//! Tests that a logout ends its token and that token's watches on all nodes, and nothing else.

use std::fs;
use std::time::Duration;

use ::base64::Engine as _;
use ::base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kvorum_core::NodeId;
use serde_json::{Value, json};

use super::tokens::{assert_valid, bearer, cluster_with_users, kill_all, purge_logs, send, start_all};
use super::watch::{WATCHED, Watch};
use super::{enable_auth, fast_auth_cluster};
use crate::support::cluster::TestCluster;

async fn log_out(cluster: &TestCluster, id: NodeId, token: &str) -> Value {
    send("POST", cluster.addr(id), "/v1/auth/logout", token).await.ok().json()
}

async fn assert_write_is_rejected(addr: &str, token: &str) {
    send("PUT", addr, "/v1/kv/b%2F1", token).await.error(401, "invalid_token");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logout_ends_token_and_its_watches_on_all_nodes_and_no_others() {
    let mut cluster = cluster_with_users(fast_auth_cluster()).await;
    let (ended, kept) = (bearer(&cluster).await, bearer(&cluster).await);
    let mut watches = Vec::new();
    for addr in cluster.addrs() {
        for path in ["/v1/watch", "/v3/watch"] {
            watches.push((Watch::open(&addr, path, &ended).await, Watch::open(&addr, path, &kept).await));
        }
    }

    let follower = cluster.other_than(cluster.leader().await);
    assert_eq!(log_out(&cluster, follower, &ended).await, json!({"is_ended": true}));
    for (ended, _) in &mut watches {
        assert!(!ended.receives("afterwards").await, "the watch ends without a write");
    }
    cluster.put(1, WATCHED, "afterwards").await.ok();
    for (_, kept) in &mut watches {
        assert!(kept.receives("afterwards").await, "the user's other watches stay open");
    }
    assert_valid(&cluster, &ended, false).await;
    assert_valid(&cluster, &kept, true).await;

    kill_all(&mut cluster);
    start_all(&mut cluster).await;
    assert_valid(&cluster, &ended, false).await;
    assert_valid(&cluster, &kept, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ended_token_cannot_write_through_follower_that_missed_the_logout() {
    let mut cluster = cluster_with_users(fast_auth_cluster().without_election_timeouts()).await;
    let leader = cluster.leader().await;
    let follower = cluster.other_than(leader);
    let addr = cluster.addr(follower).to_owned();

    let token = bearer(&cluster).await;
    assert_valid(&cluster, &token, true).await;
    cluster.node(follower).pause();
    log_out(&cluster, leader, &token).await;
    let resume = async {
        // Let the write reach the socket, so that it races with the logout's replication.
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.node(follower).resume();
    };
    tokio::join!(assert_write_is_rejected(&addr, &token), resume);

    for needs_snapshot in [false, true] {
        let token = bearer(&cluster).await;
        assert_valid(&cluster, &token, true).await;
        cluster.node(follower).kill();
        log_out(&cluster, leader, &token).await;
        if needs_snapshot {
            purge_logs(&cluster).await;
        }
        cluster.node(follower).start().await;
        assert_write_is_rejected(&addr, &token).await;
        assert_valid(&cluster, &token, false).await;
    }
    assert_eq!(cluster.get(leader, "b%2F1", "linearizable").await, None);
}

async fn restart_with_tokens(cluster: &mut TestCluster, auth_token: &str) {
    cluster.node(1).terminate().await;
    cluster.node(1).options_mut().auth_token = Some(auth_token.to_owned());
    cluster.node(1).start().await;
    cluster.converge().await;
}

async fn auth_revision(cluster: &TestCluster) -> String {
    let status = cluster.http.post(cluster.addr(1), "/v3/auth/status", &json!({})).await.ok().json();
    status["authRevision"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logout_reports_expiry_of_jwt_and_outdates_none() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    fs::write(&key, "a secret of all nodes").unwrap();
    let jwt_options = format!("jwt,sign-method=HS256,ttl=1h,priv-key={}", key.display());
    let builder = fast_auth_cluster().options(|options| options.auth_token = Some(jwt_options.clone()));
    let mut cluster = builder.bootstrap(1).await;
    enable_auth(&cluster).await;

    let jwt = bearer(&cluster).await;
    let claims = URL_SAFE_NO_PAD.decode(jwt.split('.').nth(1).unwrap()).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    assert_eq!(log_out(&cluster, 1, &jwt).await, json!({"is_ended": false, "expires_at": claims["exp"]}));

    restart_with_tokens(&mut cluster, "simple").await;
    let (before, token) = (auth_revision(&cluster).await, bearer(&cluster).await);
    assert_eq!(log_out(&cluster, 1, &token).await, json!({"is_ended": true}));
    assert_eq!(auth_revision(&cluster).await, before);

    restart_with_tokens(&mut cluster, &jwt_options).await;
    assert_valid(&cluster, &jwt, true).await;
}
