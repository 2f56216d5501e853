//! Tests login storms, as after a restart, and the audit logging of user changes.

use futures_util::future::join_all;
use serde_json::json;

use super::{AuthOutcome, base64, classify_response, enable_auth, fast_auth_cluster};
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_logins_succeed_beyond_request_timeout() {
    let cluster = fast_auth_cluster().default_request_timeout().bootstrap(1).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    // Each password check takes a few hundred milliseconds.
    let user = json!({"name": "slow", "hashedPassword": base64(&bcrypt::hash("slow", 12).unwrap())});
    cluster.http.post(cluster.addr(1), "/v3/auth/user/add", &user).await.ok();

    let (login, basic) =
        (json!({"name": "slow", "password": "slow"}), format!("Basic {}", base64("slow:slow")));
    let (cluster, callers, empty_body) = (&cluster, &callers, &json!({}));
    let logins = (0..60).map(|_| callers.etcd(cluster, None, "/v3/auth/authenticate", &login));
    let reads = (0..60).map(|_| callers.etcd(cluster, Some(&basic), "/v3/lease/leases", empty_body));
    let (logins, reads) = tokio::join!(join_all(logins), join_all(reads));
    for read in reads {
        read.unwrap().ok();
    }
    for login in logins {
        let token = login.unwrap().ok().json()["token"].as_str().unwrap().to_owned();
        let status = callers.etcd(cluster, Some(&token), "/v3/maintenance/status", empty_body).await;
        assert_eq!(classify_response(status), AuthOutcome::Allowed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn user_changes_are_logged_with_principal_and_address() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let user = json!({"name": "bob"});
    callers.etcd(&cluster, Some(&callers.root), "/v3/auth/user/delete", &user).await.unwrap().ok();
    for (change, principal) in [("add user", "an operator"), ("delete user", "root")] {
        let parts = ["auth change applied", change, "bob", principal, "127."];
        let is_logged =
            || cluster.nodes[&1].log().lines().any(|line| parts.iter().all(|part| line.contains(part)));
        eventually("the change is logged", async || is_logged().then_some(()).ok_or_else(String::new)).await;
    }
}
