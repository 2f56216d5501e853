//! `/v1/leases`, `/v1/compact` and `/v1/bump-revision`.

use serde_json::json;

use super::Fixture;
use crate::service::MAX_LEASE_TTL;

#[test]
fn lease_is_granted_inspected_renewed_and_revoked() {
    let t = Fixture::new();
    let granted = t.request("POST", "/v1/leases", r#"{"ttl":30,"id":7}"#);
    assert_eq!((granted.status, granted.json()), (201, json!({"revision": 1, "id": 7, "ttl": 30})));
    assert_eq!(granted.header("location"), Some("/v1/leases/7"));
    t.request("PUT", "/v1/kv/b?lease=7", "v");
    t.request("PUT", "/v1/kv/%FF?lease=7", "v");
    t.request("PUT", "/v1/kv/other", "v");
    let without_keys = json!({"revision": 4, "id": 7, "granted_ttl": 30});
    let mut with_keys = without_keys.clone();
    with_keys["keys"] = json!([{"key": "b"}, {"key_base64": "/w=="}]);
    for (query, expected) in [("", &without_keys), ("?keys=false", &without_keys), ("?keys=true", &with_keys)]
    {
        let mut lease = t.request("GET", &format!("/v1/leases/7{query}"), "").json();
        let remaining = lease.as_object_mut().unwrap().remove("ttl").unwrap();
        assert!((1..=30).contains(&remaining.as_i64().unwrap()), "{remaining}");
        assert_eq!(&lease, expected, "{query}");
    }
    let renewed = t.request("POST", "/v1/leases/7/keep-alive", "");
    assert_eq!((renewed.status, renewed.json()), (200, json!({"revision": 4, "id": 7, "ttl": 30})));
    assert_eq!(t.request("GET", "/v1/leases", "").json(), json!({"revision": 4, "leases": [7]}));
    let revoked = t.request("DELETE", "/v1/leases/7", "");
    assert_eq!((revoked.status, revoked.json()), (200, json!({"revision": 5, "revoked": 7})));
    assert_eq!(t.request("GET", "/v1/leases", "").json(), json!({"revision": 5, "leases": []}));
    assert_eq!(t.value(b"b"), None);
    assert!(t.value(b"other").is_some());
}

#[test]
fn lease_details_start_after_the_given_id() {
    let t = Fixture::new();
    for id in [-3, 7] {
        t.request("POST", "/v1/leases", &json!({"ttl": 600, "id": id}).to_string());
    }
    t.request("PUT", "/v1/kv/%FF?lease=7", "v");

    assert_eq!(t.request("GET", "/v1/lease-details", "").json()["leases"][0]["id"], -3);
    let mut page = t.request("GET", "/v1/lease-details?after=-3&consistency=local", "").json();
    assert!((1..=600).contains(&page["leases"][0]["ttl"].take().as_i64().unwrap()));
    let lease = json!({"id": 7, "ttl": null, "granted_ttl": 600, "first_key": {"key_base64": "/w=="}});
    assert_eq!(page, json!({"revision": 2, "leases": [lease], "incomplete": false}));
    t.request("GET", "/v1/lease-details?after=x", "").error(400, "invalid_request");
}

#[test]
fn lease_id_is_assigned_unless_given() {
    let t = Fixture::new();
    let mut chosen = t.request("POST", "/v1/leases", r#"{"ttl":1}"#).json();
    assert!(chosen["id"].take().as_i64().unwrap() > 0);
    assert_eq!(chosen, json!({"revision": 1, "id": null, "ttl": 2}), "the TTL must be raised to 2 s");
    t.request("POST", "/v1/leases", r#"{"ttl":60,"id":-9223372036854775807}"#);
    assert_eq!(t.request("GET", "/v1/leases/-9223372036854775807", "").json()["granted_ttl"], 60);
    let details =
        t.request("POST", "/v1/leases", r#"{"ttl":60,"id":-9223372036854775807}"#).error(409, "lease_exists");
    assert_eq!(details, json!({"lease": i64::MIN + 1}));
    let ttl = MAX_LEASE_TTL + 1;
    let rejected = t.request("POST", "/v1/leases", &json!({"ttl": ttl}).to_string());
    let details = rejected.error(400, "lease_ttl_too_large");
    assert_eq!(details, json!({"ttl": ttl, "limit": MAX_LEASE_TTL}));
}

#[test]
fn missing_lease_is_not_found() {
    let t = Fixture::new();
    for (method, path) in [
        ("GET", "/v1/leases/7"),
        ("GET", "/v1/leases/7?keys"),
        ("DELETE", "/v1/leases/7"),
        ("POST", "/v1/leases/7/keep-alive"),
    ] {
        assert_eq!(t.request(method, path, "").error(404, "lease_not_found"), json!({"lease": 7}));
    }
}

#[test]
fn malformed_lease_requests_are_rejected() {
    let t = Fixture::new();
    for body in ["", "{}", "30", r#"{"ttl":0}"#, r#"{"ttl":-1}"#, r#"{"ttl":"30"}"#, r#"{"ttl":1.5}"#] {
        t.request("POST", "/v1/leases", body).error(400, "invalid_request");
    }
    let unknown = t.request("POST", "/v1/leases", r#"{"ttl":30,"name":"x"}"#);
    unknown.error(400, "invalid_request");
    assert!(unknown.message().contains("name: unknown field `name`"), "{}", unknown.message());
    for (method, path) in [
        ("GET", "/v1/leases/x"),
        ("GET", "/v1/leases/9223372036854775808"),
        ("DELETE", "/v1/leases/1.5"),
        ("POST", "/v1/leases/%20/keep-alive"),
        ("GET", "/v1/leases/7?key=true"),
        ("GET", "/v1/leases?keys=true"),
        ("DELETE", "/v1/leases/7?force=true"),
        ("POST", "/v1/leases/7/keep-alive?ttl=5"),
        ("POST", "/v1/leases?ttl=5"),
    ] {
        t.request(method, path, r#"{"ttl":30}"#).error(400, "invalid_request");
    }
    assert_eq!(t.request("GET", "/v1/leases", "").json(), json!({"revision": 1, "leases": []}));
}

#[test]
fn compact_returns_oldest_readable_revision() {
    let t = Fixture::new();
    for _ in 0..5 {
        t.put(b"k", b"v");
    }
    let response = t.request("POST", "/v1/compact", r#"{"revision":4}"#);
    assert_eq!((response.status, response.json()), (200, json!({"revision": 6, "compacted_revision": 4})));
    assert_eq!(t.request("POST", "/v1/compact", r#"{"revision":5,"physical":true}"#).status, 200);
    let details = t.request("POST", "/v1/compact", r#"{"revision":5}"#).error(410, "compacted");
    assert_eq!(details, json!({"requested": 5, "oldest": 5}));
    let details = t.request("POST", "/v1/compact", r#"{"revision":7}"#).error(400, "future_revision");
    assert_eq!(details, json!({"requested": 7, "current": 6}));
    let details = t.request("GET", "/v1/kv/k?revision=4", "").error(410, "compacted");
    assert_eq!(details, json!({"requested": 4, "oldest": 5}));
    assert_eq!(t.request("GET", "/v1/kv/k?revision=5", "").status, 200);
    for body in ["", "{}", "3", r#"{"revision":0}"#, r#"{"revision":-1}"#, r#"{"revision":5,"x":1}"#] {
        t.request("POST", "/v1/compact", body).error(400, "invalid_request");
    }
    t.request("POST", "/v1/compact?physical=true", r#"{"revision":6}"#).error(400, "invalid_request");
}

#[test]
fn bump_revision_only_moves_forward() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    for (requested, expected) in [(500, 500), (500, 500), (20, 500)] {
        let response = t.request("POST", "/v1/bump-revision", &json!({"revision": requested}).to_string());
        assert_eq!((response.status, response.json()), (200, json!({"revision": expected})));
    }
    t.request("GET", "/v1/kv/k?revision=499", "").error(410, "compacted");
    assert_eq!(t.request("GET", "/v1/kv/k?revision=500", "").text(), "v");
    for body in ["", "{}", "3", r#"{"revision":0}"#, r#"{"revision":-1}"#, r#"{"revision":5,"x":1}"#] {
        t.request("POST", "/v1/bump-revision", body).error(400, "invalid_request");
    }
    t.request("POST", "/v1/bump-revision", r#"{"revision":9000000000000000}"#).error(400, "invalid_request");
}
