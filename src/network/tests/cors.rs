//! Requests from web pages: origin checks, CORS and read-only mode.

use kvorum_config::ConsoleMode;

use super::{Fixture, Setup};
use crate::admission::cors::{CONSOLE_HEADER, OriginPolicy};

const FORM: (&str, &str) = ("Content-Type", "text/plain");
/// Origins of a page served by this node, and by another member.
const OWN_ORIGIN: (&str, &str) = ("Origin", "http://x");
const MEMBER_ORIGIN: (&str, &str) = ("Origin", "http://10.0.0.2:21001");

#[test]
fn disallowed_origin_or_host_changes_nothing() {
    let t = Fixture::new();
    for (method, path, body) in [
        ("POST", "/write", r#"{"Put":{"key":"k","value":"v"}}"#),
        ("POST", "/v1/txn", r#"{"then":[{"delete":{"prefix":""}}]}"#),
        ("POST", "/add-learner", r#"[66,"10.0.0.66:21001"]"#),
        ("POST", "/v3/kv/put", "{}"),
        ("POST", "/append", "{}"),
        ("GET", "/read-all", ""),
        ("GET", "/no/such/path", ""),
    ] {
        for foreign in [("Origin", "http://evil.example"), ("Sec-Fetch-Site", "cross-site")] {
            let response = t.request_with(method, path, &[FORM, foreign], body);
            response.error(403, "origin_not_allowed");
        }
        if path != "/append" {
            // The helper would add a second `Host` header, so write the request by hand.
            let length = body.len();
            let mut client = t.client();
            client.send(
                format!("{method} {path} HTTP/1.1\r\nHost: evil.example:21001\r\nContent-Length: {length}\r\n\r\n{body}")
                    .as_bytes(),
            );
            let response = client.read_response(false).unwrap();
            response.error(403, "unknown_host");
            assert!(response.message().contains("allowed_hosts"));
        }
    }
    assert_eq!((t.revision(), t.metric("kvorum_reads_local_total")), (1, 0));
    assert_eq!(t.request("POST", "/write", r#"{"Put":{"key":"k","value":"v"}}"#).status, 200);
}

#[test]
fn allowed_origin_gets_cors_headers() {
    let origins = OriginPolicy::new([], &[], &["https://app.example.com".to_owned()]);
    let t = Setup { origins, ..Setup::default() }.start();
    let page = ("Origin", "https://app.example.com");
    let preflight =
        [page, ("Access-Control-Request-Method", "PUT"), ("Access-Control-Request-Headers", "if-match")];
    let response = t.request_with("OPTIONS", "/v1/kv/k", &preflight, "");
    assert_eq!(response.status, 204);
    assert_eq!(response.header("access-control-allow-origin"), Some(page.1));
    assert_eq!(response.header("access-control-allow-headers"), Some("if-match"));
    assert!(response.header("access-control-allow-methods").unwrap().contains("PUT"));
    let response = t.request_with("PUT", "/v1/kv/k", &[page, ("Sec-Fetch-Site", "cross-site")], "v");
    assert_eq!((response.status, response.header("access-control-allow-origin")), (201, Some(page.1)));
    assert!(response.header("access-control-expose-headers").unwrap().contains("ETag"));
    t.request_with("PUT", "/v1/kv/k", &[("Origin", "https://other.example.com")], "v")
        .error(403, "origin_not_allowed");
    // No web page may use a peer route, however the path is encoded.
    for path in ["/append", "/%61ppend"] {
        t.request_with("POST", path, &[page], "{}").error(403, "origin_not_allowed");
    }
}

#[test]
fn api_explorer_is_read_only_from_allowed_origin() {
    for allowed in [OWN_ORIGIN.1, "*"] {
        let origins = OriginPolicy::new([], &[], &[allowed.to_owned()]);
        let t = Setup { origins, ..Setup::default() }.start();
        let put = |page| t.request_with("PUT", "/v1/kv/k", &[OWN_ORIGIN, ("Referer", page)], "v");

        for page in ["http://x/docs/", "http://x/kv/docs/?a=b/c", "http://x/docs/index.html"] {
            put(page).error(403, "read_only");
        }
        assert_eq!(put("http://x/app/").status, 201, "an application at that origin can write");
    }
}

#[test]
fn node_pages_are_read_only_unless_console_is_full() {
    let with_members = || OriginPolicy::default().with_members(|| vec![MEMBER_ORIGIN.1.to_owned()]);
    for console in [ConsoleMode::Off, ConsoleMode::ReadOnly] {
        let t = Setup { console, origins: with_members(), ..Setup::default() }.start();
        t.grant(7);
        t.put(b"k", b"v");
        let revision = t.revision();
        for page in [OWN_ORIGIN, MEMBER_ORIGIN, CONSOLE_HEADER] {
            for (method, path, body) in [
                ("PUT", "/v1/kv/k", "other"),
                ("DELETE", "/v1/kv/k", ""),
                ("POST", "/write", r#"{"Del":{"key":"k"}}"#),
                ("POST", "/v1/txn", r#"{"else":[{"delete":{"prefix":""}}]}"#),
                ("POST", "/v1/batch", r#"{"operations":[{"delete":{"key":"k"}}]}"#),
                ("POST", "/v1/leases", r#"{"ttl":60}"#),
                ("POST", "/v1/leases/7/keep-alive", ""),
                ("DELETE", "/v1/leases/7", ""),
                ("DELETE", "/v1/members/9", ""),
            ] {
                t.request_with(method, path, &[page], body).error(403, "read_only");
            }
            for (path, body) in [("/read", r#""k""#), ("/v1/txn", r#"{"then":[{"get":{"key":"k"}}]}"#)] {
                assert_eq!(t.request_with("POST", path, &[page], body).status, 200, "{path} for {page:?}");
            }
        }
        assert_eq!(t.revision(), revision);
        assert_eq!(
            t.request("PUT", "/v1/kv/k", "other").status,
            200,
            "clients other than browsers can still write"
        );
    }
    let t = Setup { console: ConsoleMode::Full, origins: with_members(), ..Setup::default() }.start();
    let response = t.request_with("PUT", "/v1/kv/k", &[MEMBER_ORIGIN, CONSOLE_HEADER], "v");
    assert_eq!(
        (response.status, response.header("access-control-allow-origin")),
        (201, Some(MEMBER_ORIGIN.1))
    );
    assert_eq!(t.request_with("PUT", "/v1/kv/k", &[OWN_ORIGIN], "v").status, 200);
}
