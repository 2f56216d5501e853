//! Checks key range permissions against the model for everything except etcd's unary RPCs: `/v1` and the base
//! API, which have their own range syntax, and gRPC streams.

use futures_util::future::join_all;
use serde_json::{Map, Value, json};

use super::ranges::{RANGES, expected_outcomes};
use super::{
    Callers, HttpCall, channel, enable_auth, fast_auth_cluster, grant_lease_with_key, range_stream_outcome,
    watch_outcome,
};
use crate::support::cluster::TestCluster;

/// A future revision. An authorized watch from it fails immediately, so the test never waits on a silent
/// stream.
const FUTURE_REVISION: i64 = 1 << 40;

/// The `/v1` fields that specify a range, and the equivalent etcd key and range end.
type RangeSpec = (&'static [(&'static str, &'static str)], (&'static str, &'static str));

/// Ranges in every syntax that `/v1` supports.
const RANGE_SPECS: [RangeSpec; 11] = [
    (&[("key", "b/1")], ("b/1", "")),
    (&[("key", "b")], ("b", "")),
    (&[("key", "b0")], ("b0", "")),
    (&[("start", "b/1"), ("end", "b/2")], ("b/1", "b/2")),
    (&[("start", "a"), ("end", "b/2")], ("a", "b/2")),
    (&[("start", "b/1"), ("end", "c")], ("b/1", "c")),
    (&[("start", "b/"), ("end", "b/\0")], ("b/", "b/\0")),
    (&[("start", "b/1")], ("b/1", "\0")),
    (&[("prefix", "b/")], ("b/", "b0")),
    (&[("prefix", "b")], ("b", "c")),
    (&[("prefix", "")], ("\0", "\0")),
];

/// Builds a JSON object from range fields and extra fields.
fn object(fields: &[(&str, &str)], extra: &[(&str, Value)]) -> Value {
    let fields = fields.iter().map(|(name, value)| ((*name).to_owned(), json!(value)));
    let extra = extra.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
    Value::Object(fields.chain(extra).collect::<Map<_, _>>())
}

/// Returns the requests that access exactly one key.
fn single_key_requests(key: &str) -> Vec<HttpCall> {
    let path = format!("/v1/kv/{key}");
    vec![
        ("GET", path.clone(), String::new()),
        ("GET", format!("{path}?consistency=local"), String::new()),
        ("GET", format!("/v1/history/{key}"), String::new()),
        ("PUT", path.clone(), "v".to_owned()),
        ("DELETE", path, String::new()),
        ("POST", "/read".to_owned(), json!(key).to_string()),
        ("POST", "/write".to_owned(), json!({"Put": {"key": key, "value": "v"}}).to_string()),
        ("POST", "/write".to_owned(), json!({"Del": {"key": key}}).to_string()),
    ]
}

/// Returns every request on a range: standalone, in a transaction, nested, as a compare, and in a batch.
fn requests(fields: &[(&str, &str)]) -> Vec<HttpCall> {
    let query: Vec<_> =
        fields.iter().map(|(name, value)| format!("{name}={}", value.replace('\0', "%00"))).collect();
    let query = query.join("&");
    let mut requests =
        vec![("GET", format!("/v1/watch?{query}&from_revision={FUTURE_REVISION}"), String::new())];
    let delete = json!({"delete": object(fields, &[])});
    let mut writes = vec![delete];
    let mut operations = vec![
        json!({"get": object(fields, &[])}),
        json!({"delete": object(fields, &[("previous", json!(true))])}),
    ];
    if let [("key", key)] = fields {
        requests.extend(single_key_requests(key));
        let put = json!({"put": {"key": key, "value": "v"}});
        writes.push(put.clone());
        operations.push(put);
    } else {
        requests.push(("GET", format!("/v1/kv?{query}"), String::new()));
        requests.push(("GET", format!("/v1/kv?{query}&count_only=true"), String::new()));
    }
    if query == "prefix=" {
        requests.push(("GET", "/read-all".to_owned(), String::new()));
    }
    let compare = [("target", json!("version")), ("relation", json!("=")), ("number", json!(0))];
    let mut transactions = vec![json!({"compare": [object(fields, &compare)]})];
    for operation in operations {
        transactions.push(json!({"then": [operation]}));
        transactions.push(json!({"else": [{"txn": {"then": [operation]}}]}));
    }
    requests.extend(transactions.iter().map(|body| ("POST", "/v1/txn".to_owned(), body.to_string())));
    let bodies = writes.iter().map(|operation| json!({"operations": [operation]}).to_string());
    requests.extend(bodies.map(|body| ("POST", "/v1/batch".to_owned(), body)));
    requests
}

/// Checks every HTTP request against the model, for all users concurrently.
pub(super) async fn check_http_requests(cluster: &TestCluster, callers: &Callers, context: &str) {
    for (fields, range) in RANGE_SPECS {
        let (requests, cases) = (requests(fields), expected_outcomes(callers, range));
        let pairs = requests.iter().flat_map(|request| cases.iter().map(move |case| (request, case)));
        let checks = pairs.map(|(request, (token, expected))| async move {
            let outcome = callers.auth_outcome(cluster, *token, request).await;
            assert_eq!(outcome, *expected, "{context}: {token:?}, {request:?}");
        });
        join_all(checks).await;
    }
}

/// Checks the gRPC streams against the model.
pub(super) async fn check_streams(cluster: &TestCluster, callers: &Callers, context: &str) {
    let channel = &channel(cluster).await;
    for range in RANGES {
        let cases = expected_outcomes(callers, range);
        let checks = cases.iter().map(|(token, expected)| async move {
            let outcome = range_stream_outcome(channel.clone(), *token, range).await;
            assert_eq!(outcome, *expected, "{context}: a stream of {range:?} for {token:?}");
            // A watch on an empty range is rejected for every user.
            let (key, end) = range;
            if end.is_empty() || end == "\0" || key < end {
                let outcome = watch_outcome(channel.clone(), *token, range).await;
                assert_eq!(outcome, *expected, "{context}: a watch of {range:?} for {token:?}");
            }
        });
        join_all(checks).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_with_denied_last_operation_changes_nothing() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    grant_lease_with_key(&cluster).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    let bearer = format!("Bearer {}", callers.bob);
    let as_bob = [("authorization", bearer.as_str())];
    // More operations than fit in three transactions.
    let put = |number: usize| json!({"put": {"key": format!("b/{number}"), "value": "v"}});
    let allowed: Vec<_> = (0..400).map(put).collect();
    let send = async |operations: Vec<Value>| {
        let body = json!({ "operations": operations }).to_string();
        callers.http.call("POST", cluster.addr(1), "/v1/batch", &as_bob, body).await
    };
    let before = cluster.status(1).await.revision;
    for forbidden in [
        json!({"put": {"key": "a", "value": "v"}}),
        json!({"delete": {"prefix": "b"}}),
        // The lease has a key that `bob` cannot write.
        json!({"put": {"key": "b/last", "value": "v", "lease": 7}}),
    ] {
        let mut operations = allowed.clone();
        operations.push(forbidden.clone());
        send(operations).await.error(403, "permission_denied");
        assert_eq!(cluster.status(1).await.revision, before, "{forbidden}");
    }
    assert_eq!(send(allowed).await.ok().json()["operations"], 400);
}
