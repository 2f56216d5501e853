//! Rights on several nodes: logins and changes that all of them know, one that is behind, and members
//! that others can't pass for.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use super::{Told, base64, fast, guard, log_in};
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::http::Http;

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_valid_on_all_members_at_once_and_a_right_is_taken_away_on_all() {
    let mut cluster = fast().form(3).await;
    let callers = guard(&cluster).await.patient();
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
    // Acknowledged by one node, and true on all: for writes, and for reads that want the latest.
    for id in 1..=3 {
        for (method, body) in [("PUT", "v"), ("GET", "")] {
            let answer = callers.http.call(method, cluster.addr(id), "/v1/kv/b%2F1", &as_bob, body).await;
            answer.error(403, "permission_denied");
        }
    }
    // A node that restarts forgets who has logged in, and the others do not.
    let leader = cluster.leader().await;
    let restarted = cluster.other_than(leader);
    cluster.node(restarted).kill();
    cluster.node(restarted).start().await;
    cluster.settle().await;
    for id in cluster.ids() {
        let answer = callers.http.call("GET", cluster.addr(id), "/v1/status", &as_bob, "").await;
        if id == restarted {
            answer.error(401, "invalid_token");
        } else {
            answer.ok();
        }
    }
}

/// The node is cut off before the right is taken away, so that it can't hear of that.
#[tokio::test(flavor = "multi_thread")]
async fn a_local_read_goes_by_the_rules_that_its_node_has() {
    let cluster = fast().with_links().form(3).await;
    let callers = guard(&cluster).await.patient();
    cluster.put(1, "b%2F1", "v").await.ok();
    cluster.settle().await;
    let leader = cluster.leader().await;
    let behind = [2, 3].into_iter().find(|id| *id != leader).unwrap();
    let as_bob = [("authorization", callers.bob.as_str())];
    let read = async |id, consistency: &str| {
        let path = format!("/v1/kv/b%2F1?consistency={consistency}");
        callers.http.call("GET", cluster.addr(id), &path, &as_bob, "").await
    };
    // It knows the login.
    read(behind, "linearizable").await.ok();
    cluster.links.isolate(behind, cluster.ids());
    let revoke = json!({"name": "bob", "role": "r"});
    callers.etcd(&cluster, Some(&callers.root), "/v3/auth/user/revoke", &revoke).await.unwrap().ok();
    for consistency in ["linearizable", "local"] {
        read(1, consistency).await.error(403, "permission_denied");
    }
    assert_eq!(read(behind, "local").await.ok().text(), "v");
    cluster.links.heal();
    eventually("the node has heard of the change", async || {
        let answer = read(behind, "local").await;
        if answer.code() == "permission_denied" { Ok(()) } else { Err(answer.text()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_an_operators_token_can_make_a_user_with_the_role_root() {
    let cluster = fast().form(1).await;
    let callers = guard(&cluster).await.patient();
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
    for (who, expected) in [(&callers.bob, Told::Denied), (&mallory, Told::Allowed)] {
        assert_eq!(callers.told(&cluster, Some(who), &list).await, expected);
    }
}

/// Writes as `bob` through one of `nodes`, for as long as it takes.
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
        assert!(attempt < 600, "no node writes for bob");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_passes_for_a_member_and_members_go_on_where_there_is_no_secret() {
    let mut cluster = Builder::new().options(|options| options.bcrypt_cost = Some(4)).form(3).await;
    let leader = cluster.leader().await;
    let callers = guard(&cluster).await;
    for path in [
        "/append",
        "/vote",
        "/pre-vote",
        "/transfer-leader",
        "/snapshot",
        "/forward",
        "/manage",
        "/join",
        "/peer-status",
    ] {
        for who in [None, Some("bad"), Some(callers.root.as_str())] {
            let bearer = who.map(|who| format!("Bearer {who}"));
            let headers: Vec<_> = bearer.iter().map(|bearer| ("authorization", bearer.as_str())).collect();
            let answer = callers.http.call("POST", cluster.addr(leader), path, &headers, "{}").await;
            answer.error(401, "invalid_cluster_secret");
        }
    }
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    cluster.node(leader).kill();
    write_as_bob(&cluster, &others).await;
    cluster.node(leader).start().await;
    write_as_bob(&cluster, &[leader]).await;
    // All of them, from nothing but what they have on disk.
    for id in cluster.ids() {
        cluster.node(id).kill();
    }
    for id in cluster.ids() {
        cluster.node(id).start().await;
    }
    write_as_bob(&cluster, &[1, 2, 3]).await;
    let stranger = callers.http.call("GET", cluster.addr(1), "/read-all", &[], "").await;
    stranger.error(401, "unauthenticated");
}

/// The leader believes a node that carries a call to it, and that one has not heard yet that callers are
/// asked who they are.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_missed_the_rules_changes_no_members_for_strangers() {
    let builder = Builder::new().options(|options| options.bcrypt_cost = Some(4));
    let cluster = builder.with_links().form(3).await;
    let leader = cluster.leader().await;
    let behind = cluster.other_than(leader);
    let third = cluster.ids().into_iter().find(|id| ![leader, behind].contains(id)).unwrap();
    let change = async |path: &str, body: Value| {
        cluster.http.post(cluster.addr(leader), &format!("/v3/auth/{path}"), &body).await.ok();
    };
    // With the first user comes the key by which members know each other.
    change("user/add", json!({"name": "root", "password": "root"})).await;
    change("user/grant", json!({"user": "root", "role": "root"})).await;
    cluster.settle().await;
    for other in [leader, third] {
        cluster.links.refuse(other, behind);
    }
    change("enable", json!({})).await;

    let application = json!({"id": 9, "addr": "127.0.0.1:1", "votes": true}).to_string();
    let removal = format!("/v1/members/{third}");
    for (method, path, body) in [("DELETE", removal.as_str(), String::new()), ("POST", "/join", application)]
    {
        let answer = cluster.http.call(method, cluster.addr(behind), path, &[], body).await;
        assert_ne!(answer.status, 200, "{path}: {}", answer.text());
    }
    let root = format!("Basic {}", base64("root:root"));
    let as_root = [("authorization", root.as_str())];
    let members = cluster.http.call("GET", cluster.addr(leader), "/v1/members", &as_root, "").await.ok();
    assert_eq!(members.json()["members"].as_array().unwrap().len(), 3);
}
