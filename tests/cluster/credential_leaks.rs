//! Tests what an attacker gains from a leak: a node's files, its operator token, or an open watch.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::support::cluster::{Builder, TestCluster};
use super::support::http::Http;

const PASSWORD: &str = "correct-horse-battery-staple-battery-staple";

/// Starts a cluster with authentication enabled, where `bob` has read-write access to the prefix `b/`. The
/// cluster's own client has the secret and therefore full access.
async fn cluster_with_auth(nodes: u64) -> TestCluster {
    let builder = Builder::new().secret("the-secret-of-the-cluster");
    let cluster = builder.bootstrap(nodes).await;
    let key = |text: &str| STANDARD.encode(text);
    for (path, body) in [
        ("user/add", json!({"name": "root", "password": PASSWORD})),
        ("user/grant", json!({"user": "root", "role": "root"})),
        ("user/add", json!({"name": "bob", "password": PASSWORD})),
        ("role/add", json!({"name": "r"})),
        (
            "role/grant",
            json!({"name": "r", "perm": {"key": key("b/"), "range_end": key("b0"), "permType": "READWRITE"}}),
        ),
        ("user/grant", json!({"user": "bob", "role": "r"})),
        ("enable", json!({})),
    ] {
        change_auth(&cluster, path, &body).await;
    }
    cluster
}

async fn change_auth(cluster: &TestCluster, path: &str, body: &serde_json::Value) {
    cluster.http.post(cluster.addr(1), &format!("/v3/auth/{path}"), body).await.ok();
}

async fn log_in(cluster: &TestCluster) -> String {
    let login = json!({"name": "bob", "password": PASSWORD});
    let response = cluster.http.post(cluster.addr(1), "/v3/auth/authenticate", &login).await.ok();
    response.json()["token"].as_str().unwrap().to_owned()
}

async fn is_watched(cluster: &TestCluster) -> bool {
    let headers = [("accept", "text/plain")];
    let metrics = cluster.http.call("GET", cluster.addr(1), "/metrics", &headers, "").await.ok().text();
    metrics.lines().any(|line| line == "kvorum_watch_watchers 1")
}

/// Returns whether any file under `dir` contains `text`.
pub(crate) fn dir_contains(dir: &Path, text: &str) -> bool {
    fs::read_dir(dir).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return dir_contains(&path, text);
        }
        fs::read(path).unwrap().windows(text.len()).any(|window| window == text.as_bytes())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn data_dir_contains_no_password_or_token() {
    let mut cluster = cluster_with_auth(1).await;
    let token = log_in(&cluster).await;
    let (token_secret, _) = token.rsplit_once('.').unwrap();
    let basic = format!("Basic {}", STANDARD.encode(format!("bob:{PASSWORD}")));
    for (authorization, value) in [(&token, "first-value"), (&basic, "second-value")] {
        let headers = [("authorization", authorization.as_str())];
        Http::new().call("PUT", cluster.addr(1), "/v1/kv/b%2F1", &headers, value).await.ok();
    }
    cluster.node(1).kill();
    let dir = cluster.node(1).data_dir();
    assert!(dir_contains(&dir, "first-value") && dir_contains(&dir, "second-value"), "data is not encrypted");
    assert!(!dir_contains(&dir, PASSWORD) && !dir_contains(&dir, token_secret));
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_token_is_valid_only_on_its_node_until_restart() {
    let mut cluster = cluster_with_auth(3).await;
    let file = cluster.node(1).data_dir().join("operator-token");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let token = fs::read_to_string(&file).unwrap();
    let authorization = format!("Bearer {}", token.trim());
    let list = async |cluster: &TestCluster, id| {
        Http::new().call("GET", cluster.addr(id), "/v1/kv", &[("authorization", &authorization)], "").await
    };
    list(&cluster, 1).await.ok();
    list(&cluster, 2).await.error(401, "invalid_token");
    cluster.node(1).kill();
    cluster.node(1).start().await;
    cluster.converge().await;
    list(&cluster, 1).await.error(401, "invalid_token");
    assert_ne!(fs::read_to_string(&file).unwrap(), token);
}

#[tokio::test(flavor = "multi_thread")]
async fn open_watch_closes_when_permission_is_revoked() {
    let cluster = cluster_with_auth(1).await;
    for (path, body, code) in [
        (
            "role/revoke",
            json!({"role": "r", "key": STANDARD.encode("b/"), "range_end": STANDARD.encode("b0")}),
            "permission_denied",
        ),
        ("user/changepw", json!({"name": "bob", "password": "another"}), "invalid_token"),
    ] {
        let (http, addr, token) = (Http::new(), cluster.addr(1).to_owned(), log_in(&cluster).await);
        let watching = tokio::spawn(async move {
            http.call("GET", &addr, "/v1/watch?prefix=b/", &[("authorization", &token)], "").await.ok().text()
        });
        let deadline = Instant::now() + Duration::from_secs(20);
        while !is_watched(&cluster).await {
            assert!(Instant::now() < deadline, "the watch was not established");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster.put(1, "b%2Fbefore", "v").await.ok();
        change_auth(&cluster, path, &body).await;
        cluster.put(1, "b%2Fafter", "v").await.ok();
        let events = watching.await.unwrap();
        assert!(
            events.contains("b/before") && !events.contains("b/after") && events.contains(code),
            "{path}: {events}"
        );
        // Restore the permission for the next case.
        let grant = json!({"key": STANDARD.encode("b/"), "range_end": STANDARD.encode("b0"), "permType": "READWRITE"});
        change_auth(&cluster, "role/grant", &json!({"name": "r", "perm": grant})).await;
    }
}
