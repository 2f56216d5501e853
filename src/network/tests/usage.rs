//! `GET /v1/usage`.

use kvorum_config::Limits;
use serde_json::{Value, json};

use super::Fixture;
use super::fixture::limits;

#[test]
fn usage_is_paged_and_ends_with_the_disk_only_for_all_keys() {
    let t = Fixture::with_limits(Limits { max_page_keys: 2, ..limits() });
    for key in [b"a/1".as_slice(), b"a/2", b"a/1", b"b", b"gone/1", b"\xff/1"] {
        t.put(key, b"value");
    }
    t.request("DELETE", "/v1/kv/gone/1", "");
    let mut pages = vec![t.request("GET", "/v1/usage", "").json()];
    while let Some(cursor) = pages.last().unwrap()["cursor"].as_str() {
        pages.push(t.request("GET", &format!("/v1/usage?cursor={cursor}"), "").json());
    }
    let entries: Vec<_> = pages.iter().flat_map(|page| page["entries"].as_array().unwrap().clone()).collect();
    let entry = |field: &str, name: &str, [keys, bytes, versions, history]: [u64; 4]| json!({ field: name, "keys": keys, "bytes": bytes, "history_versions": versions, "history_bytes": history });
    let expected = [
        entry("prefix", "a/", [2, 16, 0, 0]),
        entry("key", "b", [1, 6, 0, 0]),
        entry("prefix", "a/", [0, 0, 1, 8]),
        entry("prefix_base64", "/y8=", [1, 8, 0, 0]),
        entry("prefix", "gone/", [0, 0, 1, 11]),
    ];
    assert_eq!(entries, expected);
    let has_disk: Vec<_> = pages.iter().map(|page| page["disk"]["log_bytes"].as_u64() > Some(0)).collect();
    assert_eq!(has_disk, [false, false, true]);

    let page = t.request("GET", "/v1/usage?prefix=b&separator=:&depth=9", "").json();
    assert_eq!(
        (&page["entries"], &page["cursor"], &page["disk"]),
        (&json!([expected[1]]), &Value::Null, &Value::Null)
    );
    for query in ["depth=0", "separator=", "cursor=AQ", "cursor=*"] {
        t.request("GET", &format!("/v1/usage?{query}"), "").error(400, "invalid_request");
    }
}
