//! `/v1/kv/{key}`: values, preconditions, revisions and key encoding in paths.

use serde_json::json;

use super::Fixture;

#[test]
fn key_is_created_replaced_read_and_deleted() {
    let t = Fixture::new();
    t.grant(9);
    let put = t.request("PUT", "/v1/kv/a", "one");
    assert_eq!(put.json(), json!({"revision": 2, "created": true, "version": 1}));
    assert_eq!((put.status, put.header("etag")), (201, Some("\"2\"")));
    let put = t.request("PUT", "/v1/kv/a?lease=9", "two");
    assert_eq!(put.json(), json!({"revision": 3, "created": false, "version": 2}));
    assert_eq!((put.status, put.header("etag")), (200, Some("\"3\"")));

    let get = t.request("GET", "/v1/kv/a", "");
    assert_eq!((get.status, get.text()), (200, "two"));
    for (name, value) in [
        ("content-type", "application/octet-stream"),
        ("etag", "\"3\""),
        ("cache-control", "no-cache"),
        ("x-content-type-options", "nosniff"),
        ("x-kvorum-revision", "3"),
        ("x-kvorum-create-revision", "2"),
        ("x-kvorum-version", "2"),
        ("x-kvorum-lease", "9"),
    ] {
        assert_eq!(get.header(name), Some(value), "{name}");
    }
    let historical = t.request("GET", "/v1/kv/a?revision=2", "");
    assert_eq!((historical.text(), historical.header("x-kvorum-lease")), ("one", None));

    let delete = t.request("DELETE", "/v1/kv/a", "");
    assert_eq!((delete.status, delete.json()), (200, json!({"revision": 4, "deleted": 1})));
    assert_eq!(t.request("DELETE", "/v1/kv/a", "").json(), json!({"revision": 4, "deleted": 0}));
    let gone = t.request("GET", "/v1/kv/a", "");
    assert_eq!(gone.error(404, "not_found"), json!({"revision": 4}));
    assert_eq!(gone.header("x-kvorum-revision"), Some("4"));
    t.request("GET", "/v1/kv/a?revision=9", "").error(400, "future_revision");
}

#[test]
fn head_distinguishes_missing_key_from_unknown_route() {
    let t = Fixture::new();
    for (target, code) in [("/v1/kv/a", "not_found"), ("/v1/kvs/a", "unknown_route")] {
        let head = t.request("HEAD", target, "");
        assert_eq!((head.status, head.header("x-kvorum-error")), (404, Some(code)));
    }
}

#[test]
fn head_matches_get_without_body() {
    let t = Fixture::new();
    t.put(b"k", b"value");
    let mut client = t.client();
    let head = client.request("HEAD", "/v1/kv/k", &[], b"");
    assert_eq!((head.status, head.header("content-length")), (200, Some("5")));
    assert_eq!(head.header("etag"), Some("\"2\""));
    assert_eq!(client.request("HEAD", "/v1/kv/none", &[], b"").status, 404);
    assert_eq!(
        client.request("GET", "/v1/kv/k", &[], b"").text(),
        "value",
        "the connection must stay usable"
    );
}

#[test]
fn values_are_bytes_and_may_be_empty_or_chunked() {
    let t = Fixture::new();
    let all: Vec<u8> = (0..=255).collect();
    let mut client = t.client();
    assert_eq!(client.request("PUT", "/v1/kv/bytes", &[], &all).status, 201);
    assert_eq!(client.request("GET", "/v1/kv/bytes", &[], b"").body, all);
    assert_eq!(client.request("PUT", "/v1/kv/empty", &[], b"").status, 201);
    assert_eq!(client.request("GET", "/v1/kv/empty", &[], b"").header("content-length"), Some("0"));
    client.send(b"PUT /v1/kv/c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n");
    assert_eq!(client.read_response(false).unwrap().status, 201);
    assert_eq!(t.value(b"c").unwrap(), "abcde");
}

#[test]
fn large_values_round_trip() {
    let t = Fixture::new();
    let value: Vec<u8> = (0..256 << 10).map(|n: u32| (n % 251) as u8).collect();
    let mut client = t.client();
    assert_eq!(client.request("PUT", "/v1/kv/k", &[], &value).status, 201);
    assert_eq!(client.request("GET", "/v1/kv/k", &[], b"").body, value);
    assert_eq!(client.request("GET", "/v1/kv/k", &[], b"").body, value, "the connection must stay usable");
}

#[test]
fn writes_compare_and_swap_with_etags() {
    let t = Fixture::new();
    let put = |header: (&str, &str)| t.request_with("PUT", "/v1/kv/k", &[header], "v");
    let details = put(("If-Match", "*")).error(412, "condition_failed");
    assert_eq!(details, json!({"mod_revision": 0, "revision": 1}));
    assert_eq!(put(("If-None-Match", "*")).status, 201);
    let details = put(("If-None-Match", "*")).error(412, "condition_failed");
    assert_eq!(details, json!({"mod_revision": 2, "revision": 2}));
    assert_eq!(put(("If-Match", "\"2\"")).status, 200);
    put(("If-Match", "\"2\"")).error(412, "condition_failed");
    assert_eq!(put(("If-Match", "*")).status, 200);
    for rejected in
        [("If-Match", "W/\"3\""), ("If-Match", "\"3\", \"4\""), ("If-None-Match", "\"3\""), ("If-Match", "3")]
    {
        put(rejected).error(400, "invalid_request");
    }
    put(("Content-Range", "bytes 0-1/2")).error(400, "invalid_request");

    let delete = |header: (&str, &str)| t.request_with("DELETE", "/v1/kv/k", &[header], "");
    delete(("If-Match", "\"1\"")).error(412, "condition_failed");
    delete(("If-None-Match", "*")).error(400, "invalid_request");
    assert_eq!(delete(("If-Match", "\"4\"")).json(), json!({"revision": 5, "deleted": 1}));
}

#[test]
fn reads_are_conditional_with_etags() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    let mut client = t.client();
    let cached = client.request("GET", "/v1/kv/k", &[("If-None-Match", "\"9\", W/\"2\"")], b"");
    assert_eq!((cached.status, cached.header("etag"), cached.body.len()), (304, Some("\"2\""), 0));
    let other = client.request("GET", "/v1/kv/k", &[("If-None-Match", "\"9\"")], b"");
    assert_eq!((other.status, other.text()), (200, "v"), "the connection must stay usable");
    let failed = client.request("GET", "/v1/kv/k", &[("If-Match", "\"9\"")], b"");
    failed.error(412, "condition_failed");
    client.request("GET", "/v1/kv/k", &[("If-None-Match", "k")], b"").error(400, "invalid_request");
}

#[test]
fn stamp_is_issued_renewed_and_checked() {
    let t = Fixture::new();
    assert_eq!(t.request("PUT", "/v1/quotas/team", r#"{"limit_bytes":9}"#).status, 200);
    let stamp = t.request("GET", "/v1/stamp", "").json()["stamp"].as_str().unwrap().to_owned();
    let put = |stamp: &str| {
        t.request_with("PUT", "/v1/kv/k", &[("Idempotency-Key", "t"), ("X-Kvorum-Stamp", stamp)], "v")
    };
    let (cluster, index) = stamp.split_once('-').unwrap();
    put(&format!("1-{index}")).error(409, "stale_stamp");
    put(&format!("{cluster}-{}", u64::MAX)).error(409, "stale_stamp");
    for malformed in ["", "7", "x-1", &format!("{cluster}--1")] {
        put(malformed).error(400, "invalid_request");
    }
    t.request_with("PUT", "/v1/kv/k", &[("X-Kvorum-Stamp", &stamp)], "v").error(400, "invalid_request");

    let first = put(&stamp);
    assert_eq!(first.status, 201);
    assert!(first.header("x-kvorum-stamp").is_some_and(|renewed| renewed != stamp));
    let plain = t.request_with("PUT", "/v1/kv/k", &[("Idempotency-Key", "t")], "v");
    assert_eq!((plain.json(), plain.header("x-kvorum-stamp")), (first.json(), None));
}

#[test]
fn idempotency_key_deduplicates_puts_and_deletes() {
    let t = Fixture::new();
    let idempotency_key = [("Idempotency-Key", "p")];
    for _ in 0..2 {
        let put = t.request_with("PUT", "/v1/kv/k", &idempotency_key, "v");
        assert_eq!((put.status, put.json()["revision"].as_i64()), (201, Some(2)));
    }
    let idempotency_key = [("Idempotency-Key", "d")];
    for _ in 0..2 {
        assert_eq!(
            t.request_with("DELETE", "/v1/kv/k", &idempotency_key, "").json(),
            json!({"revision": 3, "deleted": 1})
        );
    }
}

#[test]
fn path_keys_are_raw_bytes_without_normalization() {
    let t = Fixture::new();
    for (path, key) in [
        ("a/b", &b"a/b"[..]),
        ("a//b", b"a//b"),
        ("/", b"/"),
        ("a/", b"a/"),
        ("a%2Fb%2f", b"a/b/"),
        (".", b"."),
        ("..", b".."),
        ("a/../b", b"a/../b"),
        ("%2E%2e", b".."),
        ("%00%ff", b"\x00\xff"),
        ("a+b", b"a+b"),
        ("a%20b%25", b"a b%"),
        ("%C3%A9", "é".as_bytes()),
        ("kv/v1/kv/", b"kv/v1/kv/"),
        ("a:b@c;d,e=f&g", b"a:b@c;d,e=f&g"),
    ] {
        let target = format!("/v1/kv/{path}");
        assert!(t.request("PUT", &target, path).status < 300, "{path}");
        assert_eq!(t.value(key).unwrap(), path, "{path}");
        assert_eq!(t.request("GET", &target, "").text(), path);
    }
    for path in ["", "%", "%4", "%zz", "a%"] {
        t.request("PUT", &format!("/v1/kv/{path}"), "v").error(400, "invalid_request");
    }
    t.request("PUT", &format!("/v1/kv/{}", "k".repeat(65)), "v").error(413, "too_large");
    assert_eq!(t.request("PUT", &format!("/v1/kv/{}", "%6b".repeat(64)), "v").status, 201);
    // Only the key is percent-decoded; an encoded route prefix does not match.
    t.request("PUT", "/v1/%6bv/k", "v").error(404, "unknown_route");
    t.request("GET", "//v1/kv/k", "").error(404, "unknown_route");
    t.request("GET", "/v1/kvx", "").error(404, "unknown_route");
}

#[test]
fn parameters_are_checked() {
    let t = Fixture::new();
    for target in [
        "/v1/kv/k?revison=1",
        "/v1/kv/k?revision=0",
        "/v1/kv/k?revision=1&revision=1",
        "/v1/kv/k?consistency=",
    ] {
        t.request("GET", target, "").error(400, "invalid_request");
    }
    t.request("PUT", "/v1/kv/k?revision=1", "v").error(400, "invalid_request");
    t.request("PUT", "/v1/kv/k?lease=-1", "v").error(400, "invalid_request");
    t.request("DELETE", "/v1/kv/k?consistency=local", "").error(400, "invalid_request");
    t.request("GET", "/v1/kv/k?consistency=lease", "").error(400, "invalid_request");
    for target in ["/v1/kv/k?consistency=linearizable", "/v1/kv/k?"] {
        t.request("GET", target, "").error(404, "not_found");
    }
}
