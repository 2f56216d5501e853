//! `GET /v1/kv`: ranges, pages, cursors.

use serde_json::{Value, json};

use super::Fixture;

fn keys(page: &Value) -> Vec<&str> {
    page["items"].as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap()).collect()
}

#[test]
fn list_encodes_items_as_text_or_base64() {
    let t = Fixture::new();
    t.grant(5);
    t.request("PUT", "/v1/kv/b?lease=5", "v");
    t.put(b"\xff", b"\xfe");
    let page = t.request("GET", "/v1/kv", "").json();
    let expected = json!({"revision": 3, "more": false, "cursor": null, "items": [
        {"key": "b", "value": "v", "create_revision": 2, "mod_revision": 2, "version": 1, "lease": 5},
        {"key_base64": "/w==", "value_base64": "/g==", "create_revision": 3, "mod_revision": 3, "version": 1},
    ]});
    assert_eq!(page, expected);
    let page = t.request("GET", "/v1/kv?keys_only=true&prefix=b", "").json();
    assert_eq!(
        page["items"][0],
        json!({"key": "b", "create_revision": 2, "mod_revision": 2, "version": 1, "lease": 5})
    );
    assert_eq!(t.request("GET", "/v1/kv?count_only=true", "").json(), json!({"revision": 3, "count": 2}));
    assert_eq!(
        t.request("GET", "/v1/kv?count_only&prefix=%FF&revision=2", "").json(),
        json!({"revision": 2, "count": 0})
    );
}

#[test]
fn list_range_is_prefix_or_half_open_interval() {
    let t = Fixture::new();
    for key in ["a", "a/1", "a/2", "a0", "b"] {
        t.put(key.as_bytes(), b"");
    }
    for (query, expected) in [
        ("prefix=a/", &["a/1", "a/2"][..]),
        ("prefix=a%2F", &["a/1", "a/2"]),
        ("prefix=", &["a", "a/1", "a/2", "a0", "b"]),
        ("start=a/2", &["a/2", "a0", "b"]),
        ("end=a/2", &["a", "a/1"]),
        ("start=a/1&end=b", &["a/1", "a/2", "a0"]),
        ("start=a0&end=", &["a0", "b"]),
        ("prefix=z", &[]),
    ] {
        assert_eq!(keys(&t.request("GET", &format!("/v1/kv?{query}"), "").json()), expected, "{query}");
    }
}

#[test]
fn cursor_pages_share_one_revision() {
    let t = Fixture::new();
    for n in 0..5 {
        t.put(format!("k{n}").as_bytes(), b"old");
    }
    t.put(b"l", b"outside");
    let mut page = t.request("GET", "/v1/kv?prefix=k&limit=2", "").json();
    let mut seen = Vec::new();
    loop {
        assert_eq!(page["revision"], 7);
        for item in page["items"].as_array().unwrap() {
            assert_eq!(item["value"], "old");
            seen.push(item["key"].as_str().unwrap().to_owned());
        }
        t.put(b"k0a", b"new");
        t.put(b"k4", b"new");
        let Some(cursor) = page["cursor"].as_str() else { break };
        assert_eq!(page["more"], true);
        let prefix = if seen.len() == 2 { "&prefix=k" } else { "" };
        page = t.request("GET", &format!("/v1/kv?limit=2&cursor={cursor}{prefix}"), "").json();
    }
    assert_eq!(seen, ["k0", "k1", "k2", "k3", "k4"]);
}

#[test]
fn page_size_is_limited_by_bytes() {
    let t = Fixture::new();
    for n in 0..4 {
        t.put(format!("{n}").as_bytes(), &vec![b'v'; 100_000]);
    }
    let page = t.request("GET", "/v1/kv", "").json();
    assert_eq!((keys(&page).len(), page["more"].as_bool()), (2, Some(true)));
}

#[test]
fn page_limit_defaults_to_1000_keys() {
    let t = Fixture::new();
    t.fill((0..1500).map(|n| format!("{n:04}")), b"");
    assert_eq!(keys(&t.request("GET", "/v1/kv", "").json()).len(), 1000);
    assert_eq!(keys(&t.request("GET", "/v1/kv?limit=2000", "").json()).len(), 1500);
    t.request("GET", "/v1/kv?limit=2001", "").error(400, "invalid_request");
}

#[test]
fn conflicting_parameters_and_mismatched_cursors_are_rejected() {
    let t = Fixture::new();
    for key in ["a", "b", "c"] {
        t.put(key.as_bytes(), b"");
    }
    let page = t.request("GET", "/v1/kv?start=a&limit=1", "").json();
    let cursor = page["cursor"].as_str().unwrap();
    let long = "k".repeat(65);
    for query in [
        "prefx=a".to_owned(),
        "prefix=a&start=a".to_owned(),
        "start=b&end=a".to_owned(),
        "start=a&end=a".to_owned(),
        "limit=0".to_owned(),
        "limit=-1".to_owned(),
        "keys_only=maybe".to_owned(),
        "count_only=true&limit=1".to_owned(),
        "count_only=true&keys_only".to_owned(),
        "cursor=".to_owned(),
        "cursor=AAAA".to_owned(),
        "cursor=!".to_owned(),
        format!("cursor={cursor}A"),
        format!("cursor={cursor}&prefix=a"),
        format!("cursor={cursor}&start=b"),
        format!("cursor={cursor}&start=a&end=z"),
        format!("cursor={cursor}&revision=1"),
    ] {
        let response = t.request("GET", &format!("/v1/kv?{query}"), "");
        response.error(400, "invalid_request");
    }
    assert!(t.request("GET", "/v1/kv?prefx=a", "").message().contains("\"prefx\""));
    t.request("GET", &format!("/v1/kv?prefix={long}"), "").error(413, "too_large");
    let next = t.request("GET", &format!("/v1/kv?cursor={cursor}&start=a&revision=4"), "").json();
    assert_eq!(keys(&next), ["b", "c"]);
}

#[test]
fn separator_lists_one_level_at_one_revision() {
    let t = Fixture::new();
    for key in
        [&b"a"[..], b"d/", b"d/a", b"d/b/", b"d/b/1", b"d/b/2/x", b"d/b0", b"d/c/1", b"d/\xff/1", b"e/1"]
    {
        t.put(key, b"v");
    }
    let level = |query: &str| {
        let page = t.request("GET", &format!("/v1/kv?{query}"), "").json();
        let entries = ["items", "prefixes"].into_iter().flat_map(|list| page[list].as_array().unwrap());
        let name = |entry: &serde_json::Value| {
            ["key", "prefix", "prefix_base64"]
                .iter()
                .find_map(|field| Some(format!("{field} {}", entry[field].as_str()?)))
        };
        (entries.filter_map(name).collect::<Vec<_>>(), page["cursor"].as_str().map(str::to_owned))
    };
    assert_eq!(level("separator=/").0, ["key a", "prefix d/", "prefix e/"]);
    assert_eq!(level("prefix=d&separator=/").0, ["prefix d/"]);
    assert_eq!(level("prefix=d/&separator=/&start=d/b/2&end=d/c").0, ["key d/b0", "prefix d/b/"]);
    assert_eq!(level("prefix=d/&separator=/2/").0.last().unwrap(), "prefix d/b/2/");

    let (mut names, mut cursor) = level("prefix=d/&separator=/&limit=1");
    t.put(b"d/added/later", b"");
    while let Some(next) = cursor {
        t.request("GET", &format!("/v1/kv?separator=:&cursor={next}"), "").error(400, "invalid_request");
        let page = level(&format!("limit=1&cursor={next}"));
        names.extend(page.0);
        cursor = page.1;
    }
    assert_eq!(
        names,
        ["key d/", "key d/a", "prefix d/b/", "key d/b0", "prefix d/c/", "prefix_base64 ZC//Lw=="]
    );
    for query in ["separator=", "separator=/&count_only", "separator=/&prefix=d&start=e"] {
        t.request("GET", &format!("/v1/kv?{query}"), "").error(400, "invalid_request");
    }
}
