//! `GET /v1/history/{key}`, `GET /v1/changes` and `GET /v1/revision`.

use serde_json::{Value, json};

use super::{Fixture, eventually};

/// Returns a key's history without timestamps, which the node records asynchronously.
fn history(t: &Fixture, target: &str) -> Value {
    let mut response = t.request("GET", &format!("/v1/history/{target}"), "").json();
    for version in response["versions"].as_array_mut().unwrap() {
        version.as_object_mut().unwrap().remove("time_ms");
    }
    response
}

fn revisions(response: &Value) -> Vec<i64> {
    let versions = response["versions"].as_array().unwrap();
    versions.iter().map(|version| version["revision"].as_i64().unwrap()).collect()
}

#[test]
fn history_lists_versions_newest_first() {
    let t = Fixture::new();
    t.grant(7);
    t.put(b"a/k", b"one");
    t.put(b"a/k", b"\xff");
    t.put(b"other", b"");
    t.request("DELETE", "/v1/kv/a/k", "");
    t.request("PUT", "/v1/kv/a/k?lease=7", "two");
    let expected = json!({"revision": 6, "compacted_revision": 0, "more": false, "versions": [
        {"revision": 6, "type": "put", "value": "two", "create_revision": 6, "version": 1, "lease": 7},
        {"revision": 5, "type": "delete"},
        {"revision": 3, "type": "put", "value_base64": "/w==", "create_revision": 2, "version": 2},
        {"revision": 2, "type": "put", "value": "one", "create_revision": 2, "version": 1},
    ]});
    assert_eq!(history(&t, "a/k"), expected);
    let page = history(&t, "a%2Fk?limit=2&keys_only");
    assert_eq!((revisions(&page), &page["more"]), (vec![6, 5], &json!(true)));
    assert_eq!(page["versions"][0]["value"], Value::Null);
    let page = history(&t, "a/k?limit=2&before=5");
    assert_eq!((revisions(&page), &page["more"]), (vec![3, 2], &json!(false)));
    assert!(revisions(&history(&t, "never")).is_empty());

    t.request("POST", "/v1/compact", r#"{"revision":4}"#);
    let rest = history(&t, "a/k");
    assert_eq!((revisions(&rest), &rest["compacted_revision"]), (vec![6, 5, 3], &json!(4)));
    for query in ["limit=0", "limit=2001", "before=0", "revision=3"] {
        t.request("GET", &format!("/v1/history/a/k?{query}"), "").error(400, "invalid_request");
    }
    t.request("GET", "/v1/history/", "").error(400, "invalid_request");
}

#[test]
fn revision_and_time_lookups_round_trip() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    let lookup = |query: &str| t.request("GET", &format!("/v1/revision?{query}"), "").json();
    // A time far in the future maps to the latest revision.
    eventually(|| lookup("at=99999999999999")["revision"] == 2);
    let before = lookup("at=1");
    let oldest = lookup(&format!("revision={}", before["oldest"]["revision"]));
    let oldest = json!({"revision": oldest["revision"], "time_ms": oldest["time_ms"], "began_empty": true});
    assert_eq!(before, json!({"revision": null, "time_ms": null, "oldest": oldest}));
    let recorded = lookup("revision=2");
    let time_ms = recorded["time_ms"].as_u64().unwrap();
    assert_eq!(lookup(&format!("at={time_ms}")), recorded);
    let versions = t.request("GET", "/v1/history/k", "").json();
    assert_eq!(versions["versions"][0]["time_ms"], time_ms);
    for query in ["", "at=1&revision=1", "at=soon"] {
        t.request("GET", &format!("/v1/revision?{query}"), "").error(400, "invalid_request");
    }
}

#[test]
fn changes_lists_whole_revisions_newest_first() {
    let t = Fixture::new();
    for key in ["a/x/1", "a/x/2", "a/y", "b"] {
        t.put(key.as_bytes(), b"v");
    }
    t.request("POST", "/v1/txn", r#"{"then":[{"delete":{"prefix":"a/"}},{"put":{"key":"c","value":""}}]}"#);
    t.request("DELETE", "/v1/kv/b", "");
    let page = |query: &str| {
        let response = t.request("GET", &format!("/v1/changes?{query}"), "").json();
        let summarize =
            |change: &Value| json!([change["revision"], change["count"], change["prefix"], change["keys"]]);
        json!([
            response["changes"].as_array().unwrap().iter().map(summarize).collect::<Vec<_>>(),
            response["next"]
        ])
    };
    let (b, y) = (json!([7, 1, "b", [{"key": "b"}]]), json!({"key": "a/y"}));
    assert_eq!(page("only=delete&names=1"), json!([[b, [6, 3, "a/", [y]]], null]));
    assert_eq!(page("limit=1"), json!([[b], 7]));
    assert_eq!(page("limit=1&before=7&names=1"), json!([[[6, 4, "", [{"key": "c"}]]], 6]));
    assert_eq!(page("prefix=a/y&after=3&before=6"), json!([[[4, 1, "a/y", [y]]], null]));
    for query in ["after=7", "after=9223372036854775807", "after=5&before=2"] {
        assert_eq!(page(query), json!([[], null]), "{query}");
    }
    // The state before the compacted revision is gone, so that revision's deletions cannot be undone.
    t.request("POST", "/v1/compact", r#"{"revision":6}"#);
    assert_eq!(page(""), json!([[b], null]));
    for query in ["only=put", "limit=0", "limit=1001", "names=1001"] {
        t.request("GET", &format!("/v1/changes?{query}"), "").error(400, "invalid_request");
    }
}
