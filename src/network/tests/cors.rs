//! Requests of web pages.

use super::{Fixture, Setup};
use crate::admission::cors::{CONSOLE, Origins};
use crate::config::ConsoleMode;

const FORM: (&str, &str) = ("Content-Type", "text/plain");
/// A page of the node, and one of another member.
const OWN: (&str, &str) = ("Origin", "http://x");
const MEMBERS: (&str, &str) = ("Origin", "http://10.0.0.2:21001");

#[test]
fn foreign_pages_and_unknown_hosts_change_nothing() {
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
            let answer = t.call_with(method, path, &[FORM, foreign], body);
            answer.error(403, "origin_not_allowed");
        }
        if path != "/append" {
            // The last of two hosts would count, so the request is written by hand.
            let length = body.len();
            let mut client = t.client();
            client.send(
                format!("{method} {path} HTTP/1.1\r\nHost: evil.example:21001\r\nContent-Length: {length}\r\n\r\n{body}")
                    .as_bytes(),
            );
            let answer = client.answer(false).unwrap();
            answer.error(403, "unknown_host");
            assert!(answer.message().contains("allowed_hosts"));
        }
    }
    assert_eq!((t.revision(), t.figure("kvorum_reads_local_total")), (1, 0));
    assert_eq!(t.call("POST", "/write", r#"{"Put":{"key":"k","value":"v"}}"#).status, 200);
}

#[test]
fn pages_that_may_call_are_told_so() {
    let origins = Origins::new([], &[], &["https://app.example.com".to_owned()]);
    let t = Setup { origins, ..Setup::default() }.start();
    let page = ("Origin", "https://app.example.com");
    let asked =
        [page, ("Access-Control-Request-Method", "PUT"), ("Access-Control-Request-Headers", "if-match")];
    let answer = t.call_with("OPTIONS", "/v1/kv/k", &asked, "");
    assert_eq!(answer.status, 204);
    assert_eq!(answer.header("access-control-allow-origin"), Some(page.1));
    assert_eq!(answer.header("access-control-allow-headers"), Some("if-match"));
    assert!(answer.header("access-control-allow-methods").unwrap().contains("PUT"));
    let answer = t.call_with("PUT", "/v1/kv/k", &[page, ("Sec-Fetch-Site", "cross-site")], "v");
    assert_eq!((answer.status, answer.header("access-control-allow-origin")), (201, Some(page.1)));
    assert!(answer.header("access-control-expose-headers").unwrap().contains("ETag"));
    t.call_with("PUT", "/v1/kv/k", &[("Origin", "https://other.example.com")], "v")
        .error(403, "origin_not_allowed");
    // None may speak as a node, however it writes the path.
    for path in ["/append", "/%61ppend"] {
        t.call_with("POST", path, &[page], "{}").error(403, "origin_not_allowed");
    }
}

#[test]
fn pages_of_nodes_only_read_unless_they_may_write() {
    let with_members = || Origins::default().with_members(|| vec![MEMBERS.1.to_owned()]);
    for console in [ConsoleMode::Off, ConsoleMode::ReadOnly] {
        let t = Setup { console, origins: with_members(), ..Setup::default() }.start();
        t.grant(7);
        t.put(b"k", b"v");
        let revision = t.revision();
        for page in [OWN, MEMBERS, CONSOLE] {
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
                t.call_with(method, path, &[page], body).error(403, "read_only");
            }
            for (path, body) in [("/read", r#""k""#), ("/v1/txn", r#"{"then":[{"get":{"key":"k"}}]}"#)] {
                assert_eq!(t.call_with("POST", path, &[page], body).status, 200, "{path} for {page:?}");
            }
        }
        assert_eq!(t.revision(), revision);
        assert_eq!(t.call("PUT", "/v1/kv/k", "other").status, 200, "programs write as before");
    }
    let t = Setup { console: ConsoleMode::Full, origins: with_members(), ..Setup::default() }.start();
    let answer = t.call_with("PUT", "/v1/kv/k", &[MEMBERS, CONSOLE], "v");
    assert_eq!((answer.status, answer.header("access-control-allow-origin")), (201, Some(MEMBERS.1)));
    assert_eq!(t.call_with("PUT", "/v1/kv/k", &[OWN], "v").status, 200);
}
