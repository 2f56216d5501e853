//! The worth of what somebody may get hold of: the files of a node, its operator's token, and a
//! watch that is open.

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

/// A cluster that requires a login: `bob` may read and write what begins with `b/`. Its own client has
/// the secret, and may do everything.
async fn guarded(nodes: u64) -> TestCluster {
    let builder = Builder::new().secret("the-secret-of-the-cluster");
    let cluster = builder.options(|options| options.bcrypt_cost = Some(4)).form(nodes).await;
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
        change(&cluster, path, &body).await;
    }
    cluster
}

async fn change(cluster: &TestCluster, path: &str, body: &serde_json::Value) {
    cluster.http.post(cluster.addr(1), &format!("/v3/auth/{path}"), body).await.ok();
}

async fn log_in(cluster: &TestCluster) -> String {
    let login = json!({"name": "bob", "password": PASSWORD});
    let answer = cluster.http.post(cluster.addr(1), "/v3/auth/authenticate", &login).await.ok();
    answer.json()["token"].as_str().unwrap().to_owned()
}

async fn is_watched(cluster: &TestCluster) -> bool {
    let headers = [("accept", "text/plain")];
    let figures = cluster.http.call("GET", cluster.addr(1), "/metrics", &headers, "").await.ok().text();
    figures.lines().any(|line| line == "kvorum_watch_watchers 1")
}

/// Whether any file in `folder` has this text.
fn holds(folder: &Path, text: &str) -> bool {
    fs::read_dir(folder).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return holds(&path, text);
        }
        fs::read(path).unwrap().windows(text.len()).any(|window| window == text.as_bytes())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_folder_tells_no_password_and_no_token() {
    let mut cluster = guarded(1).await;
    let token = log_in(&cluster).await;
    let (letters, _) = token.rsplit_once('.').unwrap();
    let basic = format!("Basic {}", STANDARD.encode(format!("bob:{PASSWORD}")));
    for (shown, value) in [(&token, "first-value"), (&basic, "second-value")] {
        let headers = [("authorization", shown.as_str())];
        Http::new().call("PUT", cluster.addr(1), "/v1/kv/b%2F1", &headers, value).await.ok();
    }
    cluster.node(1).kill();
    let folder = cluster.node(1).data_dir();
    assert!(holds(&folder, "first-value") && holds(&folder, "second-value"), "data is not encrypted");
    assert!(!holds(&folder, PASSWORD) && !holds(&folder, letters));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operators_token_is_good_at_its_own_node_until_that_restarts() {
    let mut cluster = guarded(3).await;
    let file = cluster.node(1).data_dir().join("operator-token");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let token = fs::read_to_string(&file).unwrap();
    let shown = format!("Bearer {}", token.trim());
    let list = async |cluster: &TestCluster, id| {
        Http::new().call("GET", cluster.addr(id), "/v1/kv", &[("authorization", &shown)], "").await
    };
    list(&cluster, 1).await.ok();
    list(&cluster, 2).await.error(401, "invalid_token");
    cluster.node(1).kill();
    cluster.node(1).start().await;
    cluster.settle().await;
    list(&cluster, 1).await.error(401, "invalid_token");
    assert_ne!(fs::read_to_string(&file).unwrap(), token);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_watch_ends_when_its_right_is_taken_away() {
    let cluster = guarded(1).await;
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
        let until = Instant::now() + Duration::from_secs(20);
        while !is_watched(&cluster).await {
            assert!(Instant::now() < until, "nobody watches");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster.put(1, "b%2Fbefore", "v").await.ok();
        change(&cluster, path, &body).await;
        cluster.put(1, "b%2Fafter", "v").await.ok();
        let told = watching.await.unwrap();
        assert!(
            told.contains("b/before") && !told.contains("b/after") && told.contains(code),
            "{path}: {told}"
        );
        // For the next one.
        let grant = json!({"key": STANDARD.encode("b/"), "range_end": STANDARD.encode("b0"), "permType": "READWRITE"});
        change(&cluster, "role/grant", &json!({"name": "r", "perm": grant})).await;
    }
}
