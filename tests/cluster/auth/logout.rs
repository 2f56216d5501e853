//! Tests `kvorum logout` with real nodes: what happens to a copy of the token.

use std::path::Path;
use std::process::{Output, Stdio};

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::upgraded_auth_cluster;
use crate::cli::Cli;
use crate::support::cluster::TestCluster;
use crate::support::http::Http;
use crate::support::{WAIT_TIMEOUT, eventually};

/// Returns a command that keeps its saved logins in `home`.
fn command(cluster: &TestCluster, home: &Path, args: &[&str]) -> Command {
    let mut command = Cli::new(cluster).command(args);
    command.env("XDG_CONFIG_HOME", home).stderr(Stdio::piped());
    command
}

async fn run(cluster: &TestCluster, home: &Path, args: &[&str]) -> Output {
    let output = timeout(WAIT_TIMEOUT, command(cluster, home, args).output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    output
}

fn saved_token(home: &Path) -> Option<String> {
    let saved = std::fs::read(home.join("kvorum/clusters.json")).unwrap();
    let saved: Value = serde_json::from_slice(&saved).unwrap();
    saved["clusters"]["test"]["token"].as_str().map(str::to_owned)
}

/// Logs in as bob, and returns a copy of the token.
async fn log_in(cluster: &TestCluster, home: &Path) -> String {
    run(cluster, home, &["login", "test", "--user", "bob:bob"]).await;
    saved_token(home).unwrap()
}

/// Returns the status of a linearizable read with `token`.
async fn read_status(addr: &str, token: &str) -> u16 {
    let bearer = format!("Bearer {token}");
    let headers = [("authorization", bearer.as_str())];
    let http = Http::new().with_timeout(WAIT_TIMEOUT);
    http.call("GET", addr, "/v1/kv?prefix=b/", &headers, String::new()).await.status
}

#[tokio::test(flavor = "multi_thread")]
async fn logout_ends_token_and_its_watch_on_all_nodes() {
    let cluster = upgraded_auth_cluster().await;
    let home = tempfile::tempdir().unwrap();
    let replaced = log_in(&cluster, home.path()).await;
    let token = log_in(&cluster, home.path()).await;
    for addr in cluster.addrs() {
        assert_eq!(read_status(&addr, &token).await, 200, "{addr}");
    }

    // The logout goes to the first node, so watch on another.
    let args = ["watch", "--prefix", "b/", "--endpoints", cluster.addr(3)];
    let mut watch = command(&cluster, home.path(), &args).spawn().unwrap();
    let mut notices = BufReader::new(watch.stderr.take().unwrap()).lines();
    let notice = timeout(WAIT_TIMEOUT, notices.next_line()).await.unwrap().unwrap().unwrap();
    assert!(notice.starts_with("watching"), "{notice}");

    let output = run(&cluster, home.path(), &["logout"]).await;
    assert!(output.stderr.is_empty(), "{output:?}");
    assert_eq!(saved_token(home.path()), None);
    for addr in cluster.addrs() {
        assert_eq!(read_status(&addr, &token).await, 401, "{addr}");
        assert_eq!(read_status(&addr, &replaced).await, 200, "an earlier login stays valid on {addr}");
    }
    let status = timeout(WAIT_TIMEOUT, watch.wait()).await.expect("the watch ends").unwrap();
    assert_eq!(status.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn logout_is_named_as_the_cause_of_a_lost_lock() {
    let cluster = upgraded_auth_cluster().await;
    let home = tempfile::tempdir().unwrap();
    log_in(&cluster, home.path()).await;
    let mut holder = command(&cluster, home.path(), &["lock", "b/lock"]).spawn().unwrap();
    let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();
    timeout(WAIT_TIMEOUT, lines.next_line()).await.unwrap().unwrap().expect("the key is printed");

    // The watch fails at once, but the lock lasts as long as its lease.
    run(&cluster, home.path(), &["logout"]).await;
    let output = timeout(WAIT_TIMEOUT, holder.wait_with_output()).await.expect("it exits").unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(6), "{error}");
    assert!(error.contains("was not renewed") && error.contains("the user's login"), "{error}");
    assert!(!error.contains("--ttl"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn logout_without_quorum_says_that_token_is_still_valid() {
    let mut cluster = upgraded_auth_cluster().await;
    let home = tempfile::tempdir().unwrap();
    let token = log_in(&cluster, home.path()).await;

    // Keep a follower, because a leader would append the logout to its log and commit it later.
    let survivor = cluster.other_than(cluster.leader().await);
    let stopped: Vec<_> = cluster.ids().into_iter().filter(|id| *id != survivor).collect();
    assert_eq!(read_status(cluster.addr(survivor), &token).await, 200);
    for id in &stopped {
        cluster.node(*id).kill();
    }

    let output = run(&cluster, home.path(), &["logout"]).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("still valid"), "{output:?}");
    assert_eq!(saved_token(home.path()), None);

    // A request that still waits for a leader must not be executed once there is one.
    cluster.node(survivor).kill();
    for id in cluster.ids() {
        cluster.node(id).start().await;
    }
    cluster.leader().await;
    eventually("the token is accepted", async || {
        let status = read_status(cluster.addr(survivor), &token).await;
        if status == 200 { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}
