//! Tests password rotation: a user keeps the old password beside the new one until it is dropped.

use std::fs;

use serde_json::json;

use super::restored::etcd_snapshot;
use super::tokens::{assert_valid, cluster_with_users, kill_all, purge_logs, read, start_all};
use super::watch::{WATCHED, Watch};
use super::{base64, fast_auth_cluster};
use crate::split_brain::restore;
use crate::support::cluster::{TestCluster, until_executed};
use crate::support::http::{Http, TestResponse};

/// The password that `bob` starts with.
const OLD: &str = "bob";
const NEW: &str = "new";

async fn rotate(cluster: &TestCluster, password: &str) -> TestResponse {
    let body = json!({"user": "bob", "password": password});
    cluster.http.post(cluster.addr(2), "/v1/auth/rotation", &body).await
}

async fn drop_old(cluster: &TestCluster) {
    cluster.http.call("DELETE", cluster.addr(3), "/v1/auth/rotation?user=bob", &[], "").await.ok();
}

fn basic(password: &str) -> String {
    format!("Basic {}", base64(&format!("bob:{password}")))
}

/// Logs in as `bob`, and returns the `Authorization` header, or `None` if the password is wrong.
async fn log_in_with(addr: &str, password: &str) -> Option<String> {
    let (http, login) = (Http::new(), json!({"name": "bob", "password": password}));
    let response = until_executed(async || http.post(addr, "/v3/auth/authenticate", &login).await).await;
    if response.text().contains("invalid user ID or password") {
        return None;
    }
    Some(format!("Bearer {}", response.ok().json()["token"].as_str().unwrap()))
}

/// Asserts that each running node accepts the `valid` passwords, and that [`OLD`] and [`NEW`] fail otherwise.
async fn assert_passwords(cluster: &TestCluster, valid: &[&str]) {
    cluster.converge().await;
    let invalid = [OLD, NEW].into_iter().filter(|password| !valid.contains(password));
    let cases: Vec<_> = valid.iter().map(|it| (*it, true)).chain(invalid.map(|it| (it, false))).collect();
    for node in cluster.nodes.values().filter(|node| node.is_responsive()) {
        for &(password, is_valid) in &cases {
            let status = read(cluster, node.id, &basic(password)).await.status;
            let logs_in = log_in_with(&node.addr, password).await.is_some();
            let expected = (if is_valid { 200 } else { 401 }, is_valid);
            assert_eq!((status, logs_in), expected, "{password} on node {}", node.id);
        }

        let can =
            cluster.http.get(&node.addr, "/v1/auth/can?user=bob&permission=read&key=a").await.ok().json();
        assert_eq!(can["has_old_password"].as_bool().unwrap_or_default(), valid.len() == 2, "{can}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_password_works_until_dropped_even_after_restart_and_auth_disable() {
    let mut cluster = cluster_with_users(fast_auth_cluster()).await;
    assert_passwords(&cluster, &[OLD]).await;
    rotate(&cluster, NEW).await.ok();
    let second = rotate(&cluster, "third").await;
    second.error(409, "old_password_exists");
    rotate(&cluster, OLD).await.error(409, "old_password_exists");
    rotate(&cluster, NEW).await.ok();
    assert_passwords(&cluster, &[OLD, NEW]).await;

    purge_logs(&cluster).await;
    kill_all(&mut cluster);
    start_all(&mut cluster).await;
    assert_passwords(&cluster, &[OLD, NEW]).await;

    for path in ["/v3/auth/disable", "/v3/auth/enable"] {
        cluster.http.post(cluster.addr(1), path, &json!({})).await.ok();
    }
    assert_passwords(&cluster, &[OLD, NEW]).await;

    drop_old(&cluster).await;
    assert_passwords(&cluster, &[NEW]).await;
    rotate(&cluster, "third").await.ok();
    assert_passwords(&cluster, &[NEW, "third"]).await;
}

/// A token, and watches that were opened with it and with its password.
struct Login {
    token: String,
    watches: Vec<Watch>,
}

impl Login {
    async fn new(cluster: &TestCluster, password: &str) -> Self {
        cluster.converge().await;
        let token = log_in_with(cluster.addr(1), password).await.unwrap();
        let mut watches = Vec::new();
        for authorization in [token.clone(), basic(password)] {
            for (id, path) in [(1, "/v1/watch"), (2, "/v3/watch")] {
                watches.push(Watch::open(cluster.addr(id), path, &authorization).await);
            }
        }
        Self { token, watches }
    }

    /// Asserts that the token is valid and that its watches receive `value`, or that all have ended.
    async fn assert_alive(&mut self, cluster: &TestCluster, value: &str, is_alive: bool) {
        assert_valid(cluster, &self.token, is_alive).await;
        for (nth, watch) in self.watches.iter_mut().enumerate() {
            assert_eq!(watch.receives(value).await, is_alive, "watch {nth}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_old_password_ends_exactly_its_tokens_and_watches() {
    let mut cluster = cluster_with_users(fast_auth_cluster()).await;
    let mut before = Login::new(&cluster, OLD).await;
    rotate(&cluster, NEW).await.ok();
    let mut during = Login::new(&cluster, OLD).await;
    let mut new = Login::new(&cluster, NEW).await;
    cluster.put(1, WATCHED, "overlap").await.ok();
    for login in [&mut before, &mut during, &mut new] {
        login.assert_alive(&cluster, "overlap", true).await;
    }

    // A restarted node still knows which password each token was made with.
    cluster.node(3).kill();
    cluster.node(3).start().await;
    cluster.converge().await;
    drop_old(&cluster).await;
    cluster.put(1, WATCHED, "dropped").await.ok();
    for (login, is_alive) in [(&mut before, false), (&mut during, false), (&mut new, true)] {
        login.assert_alive(&cluster, "dropped", is_alive).await;
    }

    // In the next rotation, the new password is the old one.
    rotate(&cluster, "third").await.ok();
    cluster.put(1, WATCHED, "next-overlap").await.ok();
    new.assert_alive(&cluster, "next-overlap", true).await;
    assert_valid(&cluster, &during.token, false).await;
    drop_old(&cluster).await;
    new.assert_alive(&cluster, "never-written", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_password_drops_both_passwords() {
    let cluster = cluster_with_users(fast_auth_cluster()).await;
    rotate(&cluster, NEW).await.ok();
    let logins = [Login::new(&cluster, OLD).await, Login::new(&cluster, NEW).await];

    let change = json!({"name": "bob", "password": "third"});
    cluster.http.post(cluster.addr(1), "/v3/auth/user/changepw", &change).await.ok();
    assert_passwords(&cluster, &["third"]).await;
    for mut login in logins {
        login.assert_alive(&cluster, "never-written", false).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_snapshot_carries_only_the_new_password() {
    let mut cluster = cluster_with_users(fast_auth_cluster()).await;
    rotate(&cluster, NEW).await.ok();
    cluster.converge().await;
    let file = cluster.nodes[&1].data_dir().with_extension("db");
    fs::write(&file, etcd_snapshot(&cluster).await).unwrap();

    kill_all(&mut cluster);
    restore(&mut cluster, 1, file.to_str().unwrap()).await;
    assert_passwords(&cluster, &[NEW]).await;
}
