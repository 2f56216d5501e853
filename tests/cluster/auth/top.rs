//! Tests that `/v1/top` names users, and needs the permissions of the slow requests.

use serde_json::json;

use super::watch::Watch;
use super::{enable_auth, fast_auth_cluster};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_names_users_only_to_monitors_who_may_read_all_keys() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let addr = cluster.addr(1);
    let call = async |token: &str, method: &str, path: &str| {
        let bearer = format!("Bearer {token}");
        callers.http.call(method, addr, path, &[("authorization", bearer.as_str())], "").await
    };
    call(&callers.bob, "PUT", "/v1/kv/b/k").await.ok();
    let _watch = Watch::open(addr, "/v3/watch", &callers.bob).await;

    call(&callers.all_keys, "GET", "/v1/top").await.error(403, "permission_denied");
    for user in ["bob", "keeper"] {
        cluster
            .http
            .post(addr, "/v3/auth/user/grant", &json!({"user": user, "role": "kvorum:monitoring"}))
            .await
            .ok();
    }
    call(&callers.bob, "GET", "/v1/top").await.error(403, "permission_denied");
    assert_eq!(call(&callers.all_keys, "GET", "/v1/top?by=port").await.status, 400);

    let top = call(&callers.all_keys, "GET", "/v1/top").await.ok().json();
    let bob = json!({"user": "bob", "reads": 0, "writes": 1, "bytes": 3, "watches": 1});
    assert!(top["rows"].as_array().unwrap().contains(&bob), "{top}");
}
