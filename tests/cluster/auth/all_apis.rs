//! Rights to ranges of keys behind all fronts but etcd's simple calls, held against the same model:
//! `/v1` and the calls beside it, which name ranges in their own ways, and the streams of gRPC.

use futures_util::future::join_all;
use serde_json::{Map, Value, json};

use super::ranges::{RANGES, askers};
use super::{Call, Callers, attach_a_key, channel, fast, guard, stream_of, watch_of};
use crate::support::cluster::TestCluster;

/// A revision that is not written yet: a watch from there is refused to those whom it is allowed, so
/// that nobody has to wait for a silent stream.
const FUTURE: i64 = 1 << 40;

/// The fields by which `/v1` names a range, and the key and the end that etcd has for it.
type Named = (&'static [(&'static str, &'static str)], (&'static str, &'static str));

/// Ranges in each of the ways in which `/v1` names them.
const NAMED: [Named; 11] = [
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

/// The fields that name a range, and further ones.
fn object(named: &[(&str, &str)], more: &[(&str, Value)]) -> Value {
    let named = named.iter().map(|(name, value)| ((*name).to_owned(), json!(value)));
    let more = more.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
    Value::Object(named.chain(more).collect::<Map<_, _>>())
}

/// The calls that touch one key and nothing else.
fn calls_of_a_key(key: &str) -> Vec<Call> {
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

/// All that can be done with a range: alone, in a transaction, nested in one, as a compare, in a batch.
fn calls(named: &[(&str, &str)]) -> Vec<Call> {
    let query: Vec<_> =
        named.iter().map(|(name, value)| format!("{name}={}", value.replace('\0', "%00"))).collect();
    let query = query.join("&");
    let mut calls = vec![("GET", format!("/v1/watch?{query}&from_revision={FUTURE}"), String::new())];
    let delete = json!({"delete": object(named, &[])});
    let mut writes = vec![delete];
    let mut operations = vec![
        json!({"get": object(named, &[])}),
        json!({"delete": object(named, &[("previous", json!(true))])}),
    ];
    if let [("key", key)] = named {
        calls.extend(calls_of_a_key(key));
        let put = json!({"put": {"key": key, "value": "v"}});
        writes.push(put.clone());
        operations.push(put);
    } else {
        calls.push(("GET", format!("/v1/kv?{query}"), String::new()));
        calls.push(("GET", format!("/v1/kv?{query}&count_only=true"), String::new()));
    }
    if query == "prefix=" {
        calls.push(("GET", "/read-all".to_owned(), String::new()));
    }
    let compare = [("target", json!("version")), ("relation", json!("=")), ("number", json!(0))];
    let mut transactions = vec![json!({"compare": [object(named, &compare)]})];
    for operation in operations {
        transactions.push(json!({"then": [operation]}));
        transactions.push(json!({"else": [{"txn": {"then": [operation]}}]}));
    }
    calls.extend(transactions.iter().map(|body| ("POST", "/v1/txn".to_owned(), body.to_string())));
    let bodies = writes.iter().map(|operation| json!({"operations": [operation]}).to_string());
    calls.extend(bodies.map(|body| ("POST", "/v1/batch".to_owned(), body)));
    calls
}

/// Compares every call over HTTP with the model, by everybody side by side.
pub(super) async fn check_calls(cluster: &TestCluster, callers: &Callers, while_: &str) {
    for (named, range) in NAMED {
        let (calls, askers) = (calls(named), askers(callers, range));
        let asked = calls.iter().flat_map(|call| askers.iter().map(move |asker| (call, asker)));
        let answers = asked.map(|(call, (who, expected))| async move {
            let told = callers.told(cluster, *who, call).await;
            assert_eq!(told, *expected, "{while_}: {who:?}, {call:?}");
        });
        join_all(answers).await;
    }
}

/// Compares the streams of gRPC with the model.
pub(super) async fn check_streams(cluster: &TestCluster, callers: &Callers, while_: &str) {
    let channel = &channel(cluster).await;
    for range in RANGES {
        let askers = askers(callers, range);
        let answers = askers.iter().map(|(who, expected)| async move {
            let told = stream_of(channel.clone(), *who, range).await;
            assert_eq!(told, *expected, "{while_}: a stream of {range:?} for {who:?}");
            // A watcher of no key is refused whoever asks.
            let (key, end) = range;
            if end.is_empty() || end == "\0" || key < end {
                let told = watch_of(channel.clone(), *who, range).await;
                assert_eq!(told, *expected, "{while_}: a watch of {range:?} for {who:?}");
            }
        });
        join_all(answers).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_whose_last_operation_is_forbidden_changes_nothing() {
    let cluster = fast().form(1).await;
    attach_a_key(&cluster).await;
    let callers = guard(&cluster).await.patient();
    let bearer = format!("Bearer {}", callers.bob);
    let as_bob = [("authorization", bearer.as_str())];
    // More than three transactions take.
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
        // The lease has a key that is not his.
        json!({"put": {"key": "b/last", "value": "v", "lease": 7}}),
    ] {
        let mut operations = allowed.clone();
        operations.push(forbidden.clone());
        send(operations).await.error(403, "permission_denied");
        assert_eq!(cluster.status(1).await.revision, before, "{forbidden}");
    }
    assert_eq!(send(allowed).await.ok().json()["operations"], 400);
}
