//! Rights to the keys of leases: who ends a lease removes them all, and who attaches a key to one ties it
//! to them.

use futures_util::stream;
use kvorum_etcd_proto::etcdserverpb::LeaseKeepAliveRequest;
use kvorum_etcd_proto::etcdserverpb::lease_client::LeaseClient;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::{Call, Told, attach_a_key, base64, channel, fast, guard, request_by};

/// Keys that a lease has.
const ATTACHED: [&[&str]; 5] = [&[], &["b/1"], &["b/1", "b/2"], &["b/1", "c"], &["a"]];

/// A call whose body is JSON.
fn post(path: &str, body: &Value) -> Call {
    ("POST", path.to_owned(), body.to_string())
}

/// The calls that tell the keys of a lease, list it, or keep it alive.
fn looks(id: usize) -> Vec<Call> {
    vec![
        post("/v3/lease/timetolive", &json!({"ID": id.to_string(), "keys": true})),
        ("GET", format!("/v1/leases/{id}?keys=true"), String::new()),
        post("/v3/lease/leases", &json!({})),
        ("GET", "/v1/leases".to_owned(), String::new()),
        post("/v3/lease/keepalive", &json!({"ID": id.to_string()})),
        ("POST", format!("/v1/leases/{id}/keep-alive"), String::new()),
    ]
}

/// The calls that attach the key `b/new` to a lease: alone, in a transaction, nested in one, in a batch.
fn puts(id: usize) -> Vec<Call> {
    let etcds = json!({"key": base64("b/new"), "lease": id.to_string()});
    let ours = json!({"put": {"key": "b/new", "value": "v", "lease": id}});
    let operation = json!({"request_put": etcds});
    vec![
        post("/v3/kv/put", &etcds),
        post("/v3/kv/txn", &json!({"success": [operation]})),
        post("/v3/kv/txn", &json!({"failure": [{"request_txn": {"success": [operation]}}]})),
        ("PUT", format!("/v1/kv/b/new?lease={id}"), "v".to_owned()),
        post("/v1/txn", &json!({"then": [ours]})),
        post("/v1/txn", &json!({"else": [{"txn": {"then": [ours]}}]})),
        post("/v1/batch", &json!({"operations": [ours]})),
    ]
}

/// The calls that end a lease.
fn ends(id: usize) -> Vec<Call> {
    vec![
        post("/v3/lease/revoke", &json!({"ID": id.to_string()})),
        ("DELETE", format!("/v1/leases/{id}"), String::new()),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_is_looked_at_renewed_joined_and_ended_by_the_rights_to_all_of_its_keys() {
    let cluster = fast().form(1).await;
    let callers = guard(&cluster).await.patient();
    for (id, keys) in (100_usize..).zip(ATTACHED) {
        let grant = json!({"ID": id.to_string(), "TTL": "600"});
        cluster.http.post(cluster.addr(1), "/v3/lease/grant", &grant).await.ok();
        for key in keys {
            let put = json!({"key": base64(key), "lease": id.to_string()});
            cluster.http.post(cluster.addr(1), "/v3/kv/put", &put).await.ok();
        }
        let allowed = |is_allowed: bool| if is_allowed { Told::Allowed } else { Told::Denied };
        let bobs = allowed(keys.iter().all(|key| key.starts_with("b/")));
        // In the order of what they may do: once the lease has ended, nobody is refused any more. It has
        // the new key too by then.
        let askers = [
            (None, [Told::Anonymous; 3]),
            (Some("bad"), [Told::BadToken; 3]),
            (Some(callers.nobody.as_str()), [allowed(keys.is_empty()), Told::Denied, Told::Denied]),
            (Some(callers.bob.as_str()), [bobs; 3]),
            (Some(callers.root.as_str()), [Told::Allowed; 3]),
        ];
        for (step, calls) in [looks(id), puts(id), ends(id)].iter().enumerate() {
            for (who, expected) in &askers {
                for call in calls {
                    let told = callers.told(&cluster, *who, call).await;
                    assert_eq!(told, expected[step], "{who:?}, a lease of {keys:?}, {call:?}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_renewal_on_an_open_stream_needs_the_right_to_write_the_keys() {
    let cluster = fast().form(1).await;
    attach_a_key(&cluster).await;
    let (addr, bob) = (cluster.addr(1), guard(&cluster).await.bob);
    cluster.http.post(addr, "/v3/lease/grant", &json!({"ID": "8", "TTL": "600"})).await.ok();
    cluster.http.post(addr, "/v3/kv/put", &json!({"key": base64("b/lock"), "lease": "8"})).await.ok();
    let mut leases = LeaseClient::new(channel(&cluster).await);

    // Renewals that arrive together are answered up to the first that is not allowed.
    let together = stream::iter([8, 8, 7].map(|id| LeaseKeepAliveRequest { id }));
    let mut answers = leases.lease_keep_alive(request_by(Some(&bob), together)).await.unwrap().into_inner();
    for _ in 0..2 {
        assert_eq!(answers.message().await.unwrap().unwrap().ttl, 600);
    }
    assert_eq!(answers.message().await.unwrap_err().code(), Code::PermissionDenied);

    let (renew, requests) = mpsc::channel(1);
    let requests = request_by(Some(&bob), ReceiverStream::new(requests));
    let mut answers = leases.lease_keep_alive(requests).await.unwrap().into_inner();
    renew.send(LeaseKeepAliveRequest { id: 8 }).await.unwrap();
    assert_eq!(answers.message().await.unwrap().unwrap().ttl, 600);
    // The right to read them is not enough.
    let right = json!({"key": base64("b/"), "range_end": base64("b0"), "permType": "READ"});
    cluster.http.post(addr, "/v3/auth/role/grant", &json!({"name": "r", "perm": right})).await.ok();
    renew.send(LeaseKeepAliveRequest { id: 8 }).await.unwrap();
    assert_eq!(answers.message().await.unwrap_err().code(), Code::PermissionDenied);
}
