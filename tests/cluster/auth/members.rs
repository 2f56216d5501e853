//! Tests auth across nodes: replication of logins and permission changes, lagging nodes, and peer
//! authentication.

use std::fs;
use std::time::Duration;

use kvorum_config::Seconds;
use serde_json::{Value, json};

use super::{AuthOutcome, base64, enable_auth, fast_auth_cluster, log_in};
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::http::Http;

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_revocations_take_effect_on_all_members_immediately() {
    let cluster = fast_auth_cluster().bootstrap(3).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let as_bob = [("authorization", callers.bob.as_str())];
    for round in 0..20 {
        let token = log_in(&cluster, "bob").await;
        let key = format!("b%2F{round}");
        for id in 1..=3 {
            let path = format!("/v1/kv/{key}");
            let put =
                callers.http.call("PUT", cluster.addr(id), &path, &[("authorization", &token)], "v").await;
            assert_eq!(put.status / 100, 2, "{}", put.text());
        }
    }
    let revoke = json!({"name": "bob", "role": "r"});
    callers.etcd(&cluster, Some(&callers.root), "/v3/auth/user/revoke", &revoke).await.unwrap().ok();
    // Once one node acknowledges the revocation, all enforce it for writes and linearizable reads.
    for id in 1..=3 {
        for (method, body) in [("PUT", "v"), ("GET", "")] {
            let response = callers.http.call(method, cluster.addr(id), "/v1/kv/b%2F1", &as_bob, body).await;
            response.error(403, "permission_denied");
        }
    }
}

/// The node is partitioned before the revocation, so it cannot learn of it.
#[tokio::test(flavor = "multi_thread")]
async fn local_read_is_authorized_by_local_auth_store() {
    let cluster = fast_auth_cluster().with_links().bootstrap(3).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    cluster.put(1, "b%2F1", "v").await.ok();
    cluster.converge().await;
    let leader = cluster.leader().await;
    let lagging = [2, 3].into_iter().find(|id| *id != leader).unwrap();
    let as_bob = [("authorization", callers.bob.as_str())];
    let read = async |id, consistency: &str| {
        let path = format!("/v1/kv/b%2F1?consistency={consistency}");
        callers.http.call("GET", cluster.addr(id), &path, &as_bob, "").await
    };
    // Make sure that the node has applied the login.
    read(lagging, "linearizable").await.ok();
    cluster.links.isolate(lagging, cluster.ids());
    let revoke = json!({"name": "bob", "role": "r"});
    callers.etcd(&cluster, Some(&callers.root), "/v3/auth/user/revoke", &revoke).await.unwrap().ok();
    for consistency in ["linearizable", "local"] {
        read(1, consistency).await.error(403, "permission_denied");
    }
    assert_eq!(read(lagging, "local").await.ok().text(), "v");
    cluster.links.heal();
    eventually("the node has applied the revocation", async || {
        let response = read(lagging, "local").await;
        if response.code() == "permission_denied" { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_token_can_create_root_user() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let token = fs::read_to_string(cluster.nodes[&1].data_dir().join("operator-token")).unwrap();
    for (path, body) in [
        ("user/add", json!({"name": "mallory", "password": "mallory"})),
        ("user/grant", json!({"user": "mallory", "role": "root"})),
    ] {
        let path = format!("/v3/auth/{path}");
        callers.etcd(&cluster, Some(token.trim()), &path, &body).await.unwrap().ok();
    }
    let mallory = log_in(&cluster, "mallory").await;
    let list = ("POST", "/v3/auth/user/list".to_owned(), "{}".to_owned());
    for (token, expected) in [(&callers.bob, AuthOutcome::Denied), (&mallory, AuthOutcome::Allowed)] {
        assert_eq!(callers.auth_outcome(&cluster, Some(token), &list).await, expected);
    }
}

/// Writes as `bob` through one of `nodes`, retrying until it succeeds.
async fn write_as_bob(cluster: &TestCluster, nodes: &[u64]) {
    let headers = [("authorization", format!("Basic {}", base64("bob:bob")))];
    let headers = headers.each_ref().map(|(name, value)| (*name, value.as_str()));
    let http = Http::new();
    for attempt in 0.. {
        let node = nodes[attempt % nodes.len()];
        let put = http.send("PUT", cluster.addr(node), "/v1/kv/b%2F1", &headers, "v").await;
        if put.is_ok_and(|put| put.status / 100 == 2) {
            return;
        }
        assert!(attempt < 600, "no node accepted bob's write");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_auth_without_cluster_secret_rejects_clients_and_survives_restarts() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    for path in [
        "/append",
        "/vote",
        "/pre-vote",
        "/transfer-leader",
        "/snapshot",
        "/snapshot-offer",
        "/forward",
        "/manage",
        "/join",
        "/peer-status",
    ] {
        for token in [None, Some("bad"), Some(callers.root.as_str())] {
            let bearer = token.map(|token| format!("Bearer {token}"));
            let headers: Vec<_> = bearer.iter().map(|bearer| ("authorization", bearer.as_str())).collect();
            let response = callers.http.call("POST", cluster.addr(leader), path, &headers, "{}").await;
            response.error(401, "invalid_cluster_secret");
        }
    }
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    cluster.node(leader).kill();
    write_as_bob(&cluster, &others).await;
    cluster.node(leader).start().await;
    write_as_bob(&cluster, &[leader]).await;
    // Restart all nodes, so that they have only their on-disk state.
    for id in cluster.ids() {
        cluster.node(id).kill();
    }
    for id in cluster.ids() {
        cluster.node(id).start().await;
    }
    write_as_bob(&cluster, &[1, 2, 3]).await;
    let anonymous = callers.http.call("GET", cluster.addr(1), "/read-all", &[], "").await;
    anonymous.error(401, "unauthenticated");
}

/// The leader trusts a node that forwards a request, but this node has not yet learned that authentication is
/// enabled.
#[tokio::test(flavor = "multi_thread")]
async fn lagging_node_does_not_forward_unauthenticated_membership_changes() {
    let cluster = Builder::new().default_request_timeout().with_links().bootstrap(3).await;
    let leader = cluster.leader().await;
    let lagging = cluster.other_than(leader);
    let third = cluster.ids().into_iter().find(|id| ![leader, lagging].contains(id)).unwrap();
    let change = async |path: &str, body: Value| {
        cluster.http.post(cluster.addr(leader), &format!("/v3/auth/{path}"), &body).await.ok();
    };
    // Adding the first user also creates the peer key.
    change("user/add", json!({"name": "root", "password": "root"})).await;
    change("user/grant", json!({"user": "root", "role": "root"})).await;
    cluster.converge().await;
    for other in [leader, third] {
        cluster.links.block_requests(other, lagging);
    }
    change("enable", json!({})).await;

    let join_request = json!({"id": 9, "addr": "127.0.0.1:1", "votes": true}).to_string();
    let removal = format!("/v1/members/{third}");
    for (method, path, body) in [("DELETE", removal.as_str(), String::new()), ("POST", "/join", join_request)]
    {
        let response = cluster.http.call(method, cluster.addr(lagging), path, &[], body).await;
        assert_ne!(response.status, 200, "{path}: {}", response.text());
    }
    let root = format!("Basic {}", base64("root:root"));
    let as_root = [("authorization", root.as_str())];
    let members = cluster.http.call("GET", cluster.addr(leader), "/v1/members", &as_root, "").await.ok();
    assert_eq!(members.json()["members"].as_array().unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_node_does_not_forward_changes_of_former_administrator() {
    let cluster = fast_auth_cluster().with_links().without_election_timeouts().bootstrap(3).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let leader = cluster.leader().await;
    let lagging = cluster.other_than(leader);
    let third = cluster.ids().into_iter().find(|id| ![leader, lagging].contains(id)).unwrap();
    let change = async |path: &str, body: Value| {
        cluster.http.post(cluster.addr(leader), &format!("/v3/auth/{path}"), &body).await.ok();
    };
    change("user/grant", json!({"user": "bob", "role": "root"})).await;
    cluster.converge().await;
    for other in [leader, third] {
        cluster.links.block_requests(other, lagging);
    }
    change("user/revoke", json!({"name": "bob", "role": "root"})).await;

    let headers = [("authorization", callers.bob.as_str()), ("x-kvorum-timeout-ms", "1000")];
    let removal = format!("/v1/members/{third}?force=true");
    let transfer = json!({"to": third}).to_string();
    for (method, path, body) in
        [("DELETE", removal.as_str(), String::new()), ("POST", "/v1/leader/transfer", transfer)]
    {
        let response = callers.http.call(method, cluster.addr(lagging), path, &headers, body).await;
        response.error(503, "unavailable");
    }
    cluster.links.heal();
    cluster.converge().await;
    let response = callers.http.call("DELETE", cluster.addr(lagging), &removal, &headers[..1], "").await;
    response.error(403, "permission_denied");
    let members = cluster.http.get(cluster.addr(leader), "/v1/members").await.ok().json();
    assert_eq!((members["members"].as_array().unwrap().len(), cluster.leader().await), (3, leader));
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_token_is_invalid_on_node_that_applies_its_login_late() {
    const TTL: u64 = 2;
    let builder = fast_auth_cluster().options(|options| options.auth_token_ttl = Some(Seconds(TTL)));
    let mut cluster = builder.with_links().without_election_timeouts().bootstrap(3).await;
    let (http, leader) = (cluster.http.clone(), cluster.leader().await);
    for (path, body) in [
        ("user/add", json!({"name": "root", "password": "root"})),
        ("user/grant", json!({"user": "root", "role": "root"})),
        ("enable", json!({})),
    ] {
        http.post(cluster.addr(leader), &format!("/v3/auth/{path}"), &body).await.ok();
    }
    let late = cluster.other_than(leader);
    for is_down in [true, false] {
        cluster.converge().await;
        if is_down {
            cluster.node(late).kill();
        } else {
            cluster.links.isolate(late, cluster.ids());
        }
        let login = json!({"name": "root", "password": "root"});
        let login = http.post(cluster.addr(leader), "/v3/auth/authenticate", &login).await.ok().json();
        tokio::time::sleep(Duration::from_secs(TTL)).await;
        if is_down {
            cluster.node(late).start().await;
        }
        cluster.links.heal();
        cluster.converge().await;
        let headers = [("authorization", login["token"].as_str().unwrap())];
        let response = Http::new().call("PUT", cluster.addr(late), "/v1/kv/k", &headers, "v").await;
        response.error(401, "invalid_token");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn local_backup_waits_briefly_for_leader_but_does_not_need_one() {
    let cluster = fast_auth_cluster().with_links().without_election_timeouts().bootstrap(3).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let leader = cluster.leader().await;
    let lagging = cluster.other_than(leader);
    let change = async |path: &str, body: Value| {
        cluster.http.post(cluster.addr(leader), &format!("/v3/auth/{path}"), &body).await.ok();
    };
    let backup = async |token: &str| {
        let path = "/v1/backup?consistency=local";
        callers.http.call("GET", cluster.addr(lagging), path, &[("authorization", token)], "").await
    };
    change("user/grant", json!({"user": "bob", "role": "root"})).await;
    cluster.converge().await;
    cluster.links.isolate(lagging, cluster.ids());
    backup(&callers.root).await.ok();
    cluster.links.heal();
    cluster.converge().await;
    change("user/revoke", json!({"name": "bob", "role": "root"})).await;
    backup(&callers.bob).await.error(403, "permission_denied");
}
