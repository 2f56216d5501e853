//! Tests of transaction encoding and of the parsing of each result type.

use proptest::prelude::*;
use serde_json::json;

use super::*;
use kvorum_mock_server::{MockServer, Step};

async fn node(steps: impl IntoIterator<Item = Step>) -> (MockServer, Client) {
    let node = MockServer::steps(steps).await;
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    (node, client)
}

fn done() -> Step {
    Step::reply(200, r#"{"revision":9,"succeeded":true,"results":[]}"#)
}

fn body(node: &MockServer) -> Value {
    serde_json::from_slice(&node.requests()[0].body).unwrap()
}

#[tokio::test]
async fn txn_encoding_matches_api() {
    let (node, client) = node([done()]).await;
    let put = Put { key: "b".into(), keep_lease: true, previous: true, ..Put::default() };
    let get = Get {
        range: Range::Between { start: None, end: Some("z".into()) },
        limit: Some(10),
        revision: Some(5),
        keys_only: true,
        count_only: true,
        sort_by: Some(SortBy::ModRevision),
        descending: true,
    };
    let txn = Txn::new()
        .when(Compare::new("a", Relation::NotEqual, Target::Value(vec![0xff].into())))
        .when(Compare { range: Range::All, relation: Relation::Less, target: Target::Version(3) })
        .when(Compare::exists("c"))
        .when(Compare::absent([0xff]))
        .when(Compare::new("d", Relation::Equal, Target::Lease(7)))
        .then(Operation::Put(Put { lease: Some(7), ..put.clone() }))
        .then(Operation::Put(Put { value: Some("1".into()), ..put }))
        .then(Operation::Delete { range: Range::prefix("p/"), previous: true })
        .otherwise(Operation::Get(get))
        .otherwise(Operation::Txn(Txn::new().then(Operation::get(Range::key("e")))));
    client.txn(&txn).await.unwrap();
    let expected = json!({
        "compare": [
            { "key": "a", "target": "value", "relation": "!=", "value_base64": "/w==" },
            { "start": "\0", "target": "version", "relation": "<", "number": 3 },
            { "key": "c", "target": "create_revision", "relation": ">", "number": 0 },
            { "key_base64": "/w==", "target": "create_revision", "relation": "=", "number": 0 },
            { "key": "d", "target": "lease", "relation": "=", "number": 7 },
        ],
        "then": [
            { "put": { "key": "b", "keep_value": true, "lease": 7, "keep_lease": true, "previous": true } },
            { "put": { "key": "b", "value": "1", "keep_lease": true, "previous": true } },
            { "delete": { "prefix": "p/", "previous": true } },
        ],
        "else": [
            { "get": { "start": "\0", "end": "z", "limit": 10, "revision": 5, "keys_only": true,
                       "count_only": true, "sort_by": "mod_revision", "descending": true } },
            { "txn": { "then": [{ "get": { "key": "e" } }] } },
        ],
    });
    assert_eq!(body(&node), expected);
    assert_eq!(node.requests()[0].target, "/v1/txn");
}

/// Returns what the API expects for `bytes` under `name`, with the `other` fields.
fn with_bytes(other: Value, name: &str, bytes: &[u8]) -> Value {
    let Value::Object(mut object) = other else { panic!("not an object") };
    crate::insert_bytes(&mut object, name, bytes);
    object.into()
}

fn any_bytes() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        any::<Vec<u8>>(),
        any::<String>().prop_map(String::into_bytes),
        "[\\x00-\\x7f]*".prop_map(String::into_bytes)
    ]
}

proptest! {
    #[test]
    fn txn_encodes_any_bytes_like_a_json_tree(key in any_bytes(), value in any_bytes()) {
        let txn = Txn::new()
            .when(Compare::new(&key, Relation::Equal, Target::Value(value.clone().into())))
            .then(Operation::put(&key, value.clone()))
            .otherwise(Operation::delete(Range::prefix(&key)));
        let entry = |other| with_bytes(with_bytes(other, "key", &key), "value", &value);
        let compare = entry(json!({ "target": "value", "relation": "=" }));
        let put = entry(json!({}));
        let delete = with_bytes(json!({}), "prefix", &key);
        let expected = json!({ "compare": [compare], "then": [{ "put": put }], "else": [{ "delete": delete }] });
        prop_assert_eq!(&serde_json::from_slice::<Value>(&txn.body().to_json()).unwrap(), &expected);
        prop_assert_eq!(txn.json(), expected);
    }
}

#[test]
fn txn_encodes_only_the_flags_that_are_set() {
    assert_eq!(Txn::new().json(), json!({}));
    let get = Get { range: Range::key("k"), ..Get::default() };
    for (get, expected) in [
        (Get { keys_only: true, ..get.clone() }, json!({ "key": "k", "keys_only": true })),
        (Get { count_only: true, ..get.clone() }, json!({ "key": "k", "count_only": true })),
        (Get { descending: true, ..get }, json!({ "key": "k", "descending": true })),
    ] {
        assert_eq!(Txn::new().then(Operation::Get(get)).json(), json!({ "then": [{ "get": expected }] }));
    }
}

#[tokio::test]
async fn every_result_type_parses() {
    let item = json!({ "key": "a", "value": "1", "create_revision": 2, "mod_revision": 3, "version": 2 });
    let response = json!({ "revision": 9, "succeeded": false, "results": [
        { "put": { "revision": 9, "previous": item } },
        { "put": { "revision": 9, "previous": null } },
        { "put": { "revision": 9 } },
        { "delete": { "revision": 9, "deleted": 1, "previous": [item] } },
        { "delete": { "revision": 9, "deleted": 2 } },
        { "get": { "revision": 9, "items": [item], "count": 5, "more": true } },
        { "txn": { "succeeded": true, "results": [{ "put": { "revision": 9 } }] } },
    ]});
    let document = response.to_string();
    let (_node, client) = node([Step::reply(200, document.clone())]).await;
    let response = client.txn(&Txn::new()).await.unwrap();
    assert_eq!(response.document(), &document);
    let item = Item::new("a".into(), Some("1".into()), 2, 3, 2);
    let put = |previous| OperationResult::Put { revision: 9, previous };
    let expected = [
        put(Some(item.clone())),
        put(None),
        put(None),
        OperationResult::Delete { revision: 9, deleted: 1, previous: vec![item.clone()] },
        OperationResult::Delete { revision: 9, deleted: 2, previous: vec![] },
        OperationResult::Get { revision: 9, items: vec![item], count: 5, more: true },
        OperationResult::Txn { succeeded: true, results: vec![put(None)] },
    ];
    assert_eq!((response.revision, response.succeeded), (9, false));
    assert_eq!(response.results, expected);
}

#[tokio::test]
async fn ambiguous_txn_is_retried_only_if_safe() {
    let write = Txn::new().then(Operation::put("a", "1"));
    let read = Txn::new().otherwise(Operation::Txn(Txn::new().then(Operation::get(Range::All))));
    let keyed = TxnOptions { idempotency_key: Some("t".to_owned()), ..TxnOptions::default() };
    let cases = [
        (&write, TxnOptions::default(), 1),
        (&write, keyed, 2),
        (&read, TxnOptions { consistency: Consistency::Local, ..TxnOptions::default() }, 2),
    ];
    for (txn, options, requests) in cases {
        let (node, client) = node([Step::Close, done()]).await;
        let label = format!("{options:?}");
        let outcome = Client { retries_writes: false, ..client }.txn_with(txn, options).await;
        assert_eq!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), requests == 1, "{label}");
        assert_eq!(node.requests().len(), requests, "{label}");
    }
}

#[tokio::test]
async fn txn_options_map_to_query_and_headers() {
    let (node, client) = node([done()]).await;
    let options = TxnOptions { idempotency_key: Some("t".to_owned()), consistency: Consistency::Local };
    let document = r#"{ "then": [], "then": [] }"#;
    client.txn_document(document, options).await.unwrap();
    let request = &node.requests()[0];
    assert_eq!(request.target, "/v1/txn?consistency=local");
    assert_eq!(request.header("idempotency-key"), Some("t"));
    assert_eq!(request.header("content-type"), Some("application/json"));
    assert_eq!(request.body, document.as_bytes());
}
