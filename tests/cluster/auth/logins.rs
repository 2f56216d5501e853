//! Logins of everybody at once, as after a restart, and what the log keeps of who did what to users.

use futures_util::future::join_all;
use serde_json::json;

use super::{Told, base64, fast, guard, told};
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn all_who_log_in_at_once_are_let_in_though_that_takes_longer_than_a_request_may() {
    let cluster = fast().form(1).await;
    let callers = guard(&cluster).await.patient();
    // Each check takes some tenths of a second.
    let user = json!({"name": "slow", "hashedPassword": base64(&bcrypt::hash("slow", 12).unwrap())});
    cluster.http.post(cluster.addr(1), "/v3/auth/user/add", &user).await.ok();

    let (login, basic) =
        (json!({"name": "slow", "password": "slow"}), format!("Basic {}", base64("slow:slow")));
    let (cluster, callers, nothing) = (&cluster, &callers, &json!({}));
    let logins = (0..60).map(|_| callers.etcd(cluster, None, "/v3/auth/authenticate", &login));
    let reads = (0..60).map(|_| callers.etcd(cluster, Some(&basic), "/v3/lease/leases", nothing));
    let (logins, reads) = tokio::join!(join_all(logins), join_all(reads));
    for read in reads {
        read.unwrap().ok();
    }
    for login in logins {
        let token = login.unwrap().ok().json()["token"].as_str().unwrap().to_owned();
        let status = callers.etcd(cluster, Some(&token), "/v3/maintenance/status", nothing).await;
        assert_eq!(told(status), Told::Allowed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_says_who_changed_a_user_and_from_where() {
    let cluster = fast().form(1).await;
    let callers = guard(&cluster).await.patient();
    let user = json!({"name": "bob"});
    callers.etcd(&cluster, Some(&callers.root), "/v3/auth/user/delete", &user).await.unwrap().ok();
    for (change, by) in [("add user", "an operator"), ("delete user", "root")] {
        let parts = ["users and roles were changed", change, "bob", by, "127."];
        let is_told =
            || cluster.nodes[&1].log().lines().any(|line| parts.iter().all(|part| line.contains(part)));
        eventually("the change is in the log", async || is_told().then_some(()).ok_or_else(String::new))
            .await;
    }
}
