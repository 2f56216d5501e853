//! Tests permissions on a lease's keys. Revoking a lease deletes all of them, and attaching a key ties it to
//! their lifetime.

use futures_util::stream;
use kvorum_config::{Options, TimeSpan};
use kvorum_etcd_proto::etcdserverpb::LeaseKeepAliveRequest;
use kvorum_etcd_proto::etcdserverpb::lease_client::LeaseClient;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::{
    AuthOutcome, HttpCall, base64, channel, enable_auth, fast_auth_cluster, grant_lease_with_key,
    request_with_token,
};

/// The sets of keys attached to the test leases.
const ATTACHED: [&[&str]; 5] = [&[], &["b/1"], &["b/1", "b/2"], &["b/1", "c"], &["a"]];

/// Builds a POST request with a JSON body.
fn post(path: &str, body: &Value) -> HttpCall {
    ("POST", path.to_owned(), body.to_string())
}

/// Returns the requests that read a lease's keys, list leases, or renew the lease.
fn reads_and_renewals(id: usize) -> Vec<HttpCall> {
    vec![
        post("/v3/lease/timetolive", &json!({"ID": id.to_string(), "keys": true})),
        ("GET", format!("/v1/leases/{id}?keys=true"), String::new()),
        post("/v3/lease/leases", &json!({})),
        ("GET", "/v1/leases".to_owned(), String::new()),
        post("/v3/lease/keepalive", &json!({"ID": id.to_string()})),
        ("POST", format!("/v1/leases/{id}/keep-alive"), String::new()),
    ]
}

/// Returns the requests that attach `b/new` to a lease: standalone, in a transaction, nested, and in a batch.
fn puts(id: usize) -> Vec<HttpCall> {
    let etcd_put = json!({"key": base64("b/new"), "lease": id.to_string()});
    let v1_put = json!({"put": {"key": "b/new", "value": "v", "lease": id}});
    let operation = json!({"request_put": etcd_put});
    vec![
        post("/v3/kv/put", &etcd_put),
        post("/v3/kv/txn", &json!({"success": [operation]})),
        post("/v3/kv/txn", &json!({"failure": [{"request_txn": {"success": [operation]}}]})),
        ("PUT", format!("/v1/kv/b/new?lease={id}"), "v".to_owned()),
        post("/v1/txn", &json!({"then": [v1_put]})),
        post("/v1/txn", &json!({"else": [{"txn": {"then": [v1_put]}}]})),
        post("/v1/batch", &json!({"operations": [v1_put]})),
    ]
}

/// Returns the requests that revoke a lease.
fn revocations(id: usize) -> Vec<HttpCall> {
    vec![
        post("/v3/lease/revoke", &json!({"ID": id.to_string()})),
        ("DELETE", format!("/v1/leases/{id}"), String::new()),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_operations_require_permission_on_all_attached_keys() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    for (id, keys) in (100_usize..).zip(ATTACHED) {
        let grant = json!({"ID": id.to_string(), "TTL": "600"});
        cluster.http.post(cluster.addr(1), "/v3/lease/grant", &grant).await.ok();
        for key in keys {
            let put = json!({"key": base64(key), "lease": id.to_string()});
            cluster.http.post(cluster.addr(1), "/v3/kv/put", &put).await.ok();
        }
        let allowed = |is_allowed: bool| if is_allowed { AuthOutcome::Allowed } else { AuthOutcome::Denied };
        let bob_outcome = allowed(keys.iter().all(|key| key.starts_with("b/")));
        // Least privileged first, because nothing is denied once the lease is revoked. By then `b/new` is
        // attached too.
        let cases = [
            (None, [AuthOutcome::Anonymous; 3]),
            (Some("bad"), [AuthOutcome::BadToken; 3]),
            (
                Some(callers.unprivileged.as_str()),
                [allowed(keys.is_empty()), AuthOutcome::Denied, AuthOutcome::Denied],
            ),
            (Some(callers.bob.as_str()), [bob_outcome; 3]),
            (Some(callers.root.as_str()), [AuthOutcome::Allowed; 3]),
        ];
        for (step, requests) in [reads_and_renewals(id), puts(id), revocations(id)].iter().enumerate() {
            for (token, expected) in &cases {
                for request in requests {
                    let outcome = callers.auth_outcome(&cluster, *token, request).await;
                    assert_eq!(outcome, expected[step], "{token:?}, lease with keys {keys:?}, {request:?}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_details_omit_leases_with_a_key_that_the_user_may_not_read() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await;
    let addr = cluster.addr(1);
    for (id, keys) in (100_usize..).zip(ATTACHED) {
        cluster.http.post(addr, "/v1/leases", &json!({"id": id, "ttl": 600})).await.ok();
        for key in keys {
            let put = json!({"key": base64(&format!("{key}{id}")), "lease": id.to_string()});
            cluster.http.post(addr, "/v3/kv/put", &put).await.ok();
        }
    }

    let all = [json!(null), json!("b/1101"), json!("b/1102"), json!("b/1103"), json!("a104")];
    for (token, visible) in [(&callers.unprivileged, 1), (&callers.bob, 3), (&callers.root, 5)] {
        let authorization = format!("Bearer {token}");
        let headers = [("authorization", authorization.as_str())];
        let page = cluster.http.call("GET", addr, "/v1/lease-details", &headers, "").await.ok().json();
        let leases = page["leases"].as_array().unwrap();
        let keys: Vec<_> = leases.iter().map(|lease| lease["first_key"]["key"].clone()).collect();
        assert_eq!(keys, all[..visible], "{page}");
        assert_eq!(page["incomplete"], visible < all.len(), "{page}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_keepalive_stream_checks_write_permission_on_each_renewal() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    grant_lease_with_key(&cluster).await;
    let (addr, bob) = (cluster.addr(1), enable_auth(&cluster).await.bob);
    cluster.http.post(addr, "/v3/lease/grant", &json!({"ID": "8", "TTL": "600"})).await.ok();
    cluster.http.post(addr, "/v3/kv/put", &json!({"key": base64("b/lock"), "lease": "8"})).await.ok();
    let mut leases = LeaseClient::new(channel(&cluster).await);

    // Pipelined renewals succeed up to the first denied one.
    let pipelined = stream::iter([8, 8, 7].map(|id| LeaseKeepAliveRequest { id }));
    let mut responses =
        leases.lease_keep_alive(request_with_token(Some(&bob), pipelined)).await.unwrap().into_inner();
    for _ in 0..2 {
        assert_eq!(responses.message().await.unwrap().unwrap().ttl, 600);
    }
    assert_eq!(responses.message().await.unwrap_err().code(), Code::PermissionDenied);

    let (renew, requests) = mpsc::channel(1);
    let requests = request_with_token(Some(&bob), ReceiverStream::new(requests));
    let mut responses = leases.lease_keep_alive(requests).await.unwrap().into_inner();
    renew.send(LeaseKeepAliveRequest { id: 8 }).await.unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 600);
    // Read permission is not enough.
    let permission = json!({"key": base64("b/"), "range_end": base64("b0"), "permType": "READ"});
    cluster.http.post(addr, "/v3/auth/role/grant", &json!({"name": "r", "perm": permission})).await.ok();
    renew.send(LeaseKeepAliveRequest { id: 8 }).await.unwrap();
    assert_eq!(responses.message().await.unwrap_err().code(), Code::PermissionDenied);
}

/// A follower that receives no entries is as far behind as one that is slow to apply them.
#[tokio::test(flavor = "multi_thread")]
async fn follower_that_is_behind_renews_leases_by_the_permissions_of_the_leader() {
    // It considers itself isolated after ten heartbeats.
    let slow_heartbeats = |options: &mut Options| options.heartbeat_interval = Some(TimeSpan::from_secs(5));
    let cluster = fast_auth_cluster()
        .without_election_timeouts()
        .options(slow_heartbeats)
        .with_links()
        .bootstrap(3)
        .await;
    let (leader, follower) = (cluster.addr(1), 2);
    let bob = format!("Bearer {}", enable_auth(&cluster).await.bob);
    cluster.http.post(leader, "/v3/lease/grant", &json!({"ID": "8", "TTL": "600"})).await.ok();
    cluster.http.post(leader, "/v3/kv/put", &json!({"key": base64("b/lock"), "lease": "8"})).await.ok();
    let revision = cluster.converge().await.revision;
    cluster.links.block_requests(1, follower);
    cluster.http.post(leader, "/v3/kv/put", &json!({"key": base64("other")})).await.ok();

    let headers = [("authorization", bob.as_str())];
    let renew = || cluster.http.call("POST", cluster.addr(follower), "/v1/leases/8/keep-alive", &headers, "");
    assert_eq!(renew().await.ok().json(), json!({"revision": revision, "id": 8, "ttl": 600}));
    cluster.http.post(leader, "/v3/kv/put", &json!({"key": base64("forbidden"), "lease": "8"})).await.ok();
    renew().await.error(403, "permission_denied");
    assert_eq!(cluster.status(follower).await.revision, revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn ttl_put_needs_only_the_permissions_of_its_key() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let bearer = format!("Bearer {}", callers.bob);
    let headers = [("authorization", bearer.as_str()), ("idempotency-key", "once")];
    let put = async |path: &str| callers.http.call("PUT", cluster.addr(1), path, &headers, "v").await;

    put("/v1/kv/a?ttl=3600").await.error(403, "permission_denied");
    let written = put("/v1/kv/b/1?ttl=3600").await.ok().json();
    assert_eq!(put("/v1/kv/b/1?ttl=3600").await.ok().json(), written);
    let listed = cluster.http.get(cluster.addr(1), "/v1/leases").await.ok().json();
    assert_eq!(listed["leases"], json!([written["lease"]]));
}
