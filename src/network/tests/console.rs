//! The console, as browsers are given it.

use super::{Fixture, Setup};
use crate::admission::cors::CONSOLE;
use crate::auth::{AccessChange, ROOT};
use crate::config::ConsoleMode;

const BROWSER: (&str, &str) = ("Accept", "text/html,application/xhtml+xml,*/*;q=0.8");

#[test]
fn the_console_comes_with_strict_rules_and_once() {
    let t = Fixture::new();
    // By then the node knows who is a member.
    t.put(b"k", b"v");
    let page = t.call("GET", "/console/", "");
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

    for known in [tag.to_owned(), format!("\"x\", W/{tag}")] {
        let again = t.call_with("GET", "/console/", &[("If-None-Match", known.as_str())], "");
        assert_eq!((again.status, again.header("etag"), again.body.len()), (304, Some(tag), 0));
    }
    let script = t.call("GET", "/console/app.js", "");
    assert_eq!(script.header("content-type"), Some("text/javascript; charset=utf-8"));
    assert_ne!(script.header("etag"), Some(tag));
    t.call("GET", "/console/none.js", "").error(404, "unknown_route");
    t.call("GET", "/console/../version", "").error(404, "unknown_route");
}

#[test]
fn browsers_find_the_console_and_programs_no_page() {
    let t = Fixture::new();
    for (path, status) in [("/", 307), ("/console", 308)] {
        let moved = t.call_with("GET", path, &[BROWSER], "");
        assert_eq!((moved.status, moved.header("location")), (status, Some("/console/")));
    }
    t.call_with("GET", "/", &[("Accept", "*/*")], "").error(404, "unknown_route");

    let t = Setup { console: ConsoleMode::Off, ..Setup::default() }.start();
    for path in ["/", "/console", "/console/", "/console/app.js"] {
        t.call_with("GET", path, &[BROWSER], "").error(404, "unknown_route");
    }
}

#[test]
fn strangers_get_the_console_without_the_members_and_it_asks_for_their_passwords_itself() {
    let t = Fixture::new();
    let caller = t.node.anyone();
    let (user, role) = (ROOT.to_owned(), ROOT.to_owned());
    t.node.run(caller.add_user(user.clone(), Some("password".to_owned()))).unwrap();
    for change in [AccessChange::GrantRole { user, role }, AccessChange::Enable] {
        t.node.run(caller.change_access(change)).unwrap();
    }
    let page = t.call("GET", "/console/", "");
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.contains(&format!("; connect-src 'self' *:{}; ", t.addr().port())), "{policy}");

    let scheme = |headers: &[(&str, &str)]| {
        let refused = t.call_with("GET", "/v1/status", headers, "");
        refused.error(401, "unauthenticated");
        refused.header("www-authenticate").map(str::to_owned)
    };
    assert_eq!(scheme(&[]).as_deref(), Some("Basic realm=\"kvorum\""));
    assert_eq!(scheme(&[CONSOLE]).as_deref(), Some("Bearer"));
}
