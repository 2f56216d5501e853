//! Serving the web console to browsers.

use kvorum_config::ConsoleMode;
use kvorum_core::auth::{AuthChange, ROOT};

use super::{Fixture, Setup};
use crate::admission::cors::CONSOLE_HEADER;

const BROWSER: (&str, &str) = ("Accept", "text/html,application/xhtml+xml,*/*;q=0.8");

#[test]
fn console_has_security_headers_and_etag() {
    let t = Fixture::new();
    // After a write, the node knows the membership.
    t.put(b"k", b"v");
    let page = t.request("GET", "/console/", "");
    for (name, value) in [
        ("content-type", "text/html; charset=utf-8"),
        ("cache-control", "no-cache"),
        ("x-frame-options", "DENY"),
        ("referrer-policy", "no-referrer"),
        ("x-content-type-options", "nosniff"),
        ("x-kvorum-console", "read-only"),
    ] {
        assert_eq!(page.header(name), Some(value), "{name}");
    }
    let (tag, policy) = (page.header("etag").unwrap(), page.header("content-security-policy").unwrap());
    assert!(policy.starts_with("default-src 'none'; script-src 'self'; style-src 'self'; "), "{policy}");
    assert!(policy.contains(&format!("; connect-src 'self' {}; ", t.addr())), "{policy}");

    for cached in [tag.to_owned(), format!("\"x\", W/{tag}")] {
        let again = t.request_with("GET", "/console/", &[("If-None-Match", cached.as_str())], "");
        assert_eq!((again.status, again.header("etag"), again.body.len()), (304, Some(tag), 0));
    }
    let script = t.request("GET", "/console/app.js", "");
    assert_eq!(script.header("content-type"), Some("text/javascript; charset=utf-8"));
    assert_ne!(script.header("etag"), Some(tag));
    t.request("GET", "/console/none.js", "").error(404, "unknown_route");
    t.request("GET", "/console/../version", "").error(404, "unknown_route");
}

#[test]
fn root_redirects_only_browsers_to_console() {
    let t = Fixture::new();
    for (path, status) in [("/", 307), ("/console", 308)] {
        let redirect = t.request_with("GET", path, &[BROWSER], "");
        assert_eq!((redirect.status, redirect.header("location")), (status, Some("console/")));
    }
    t.request_with("GET", "/", &[("Accept", "*/*")], "").error(404, "unknown_route");

    let t = Setup { console: ConsoleMode::Off, ..Setup::default() }.start();
    for path in ["/", "/console", "/console/", "/console/app.js"] {
        t.request_with("GET", path, &[BROWSER], "").error(404, "unknown_route");
    }
}

#[test]
fn console_with_auth_hides_members_and_avoids_basic_challenge() {
    let t = Fixture::new();
    let caller = t.node.anonymous();
    let (user, role) = (ROOT.to_owned(), ROOT.to_owned());
    t.node.run(caller.add_user(user.clone(), Some("password".to_owned()))).unwrap();
    for change in [AuthChange::GrantRole { user, role }, AuthChange::Enable] {
        t.node.run(caller.change_auth(change)).unwrap();
    }
    let page = t.request("GET", "/console/", "");
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.contains(&format!("; connect-src 'self' *:{}; ", t.addr().port())), "{policy}");

    let scheme = |headers: &[(&str, &str)]| {
        let rejected = t.request_with("GET", "/v1/status", headers, "");
        rejected.error(401, "unauthenticated");
        rejected.header("www-authenticate").map(str::to_owned)
    };
    assert_eq!(scheme(&[]).as_deref(), Some("Basic realm=\"kvorum\""));
    assert_eq!(scheme(&[CONSOLE_HEADER]).as_deref(), Some("Bearer"));
}
