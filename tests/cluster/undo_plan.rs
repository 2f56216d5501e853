//! Tests `GET /v1/undo-plan`, with which the console plans an undo.

use serde_json::{Value, json};

use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster};

/// Executes `operations` in order, and returns the revision after them.
async fn batch(cluster: &TestCluster, operations: impl IntoIterator<Item = Value>) -> i64 {
    let operations: Vec<_> = operations.into_iter().collect();
    cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": operations })).await.ok();
    let listing = cluster.http.get(cluster.addr(1), "/v1/kv?count_only=true").await.ok().json();
    listing["revision"].as_i64().unwrap()
}

fn put(key: &str, value: &str) -> Value {
    json!({ "put": { "key": key, "value": value } })
}

fn put_leased(key: &str, value: &str, lease: i64) -> Value {
    json!({ "put": { "key": key, "value": value, "lease": lease } })
}

fn delete(key: &str) -> Value {
    json!({ "delete": { "key": key } })
}

/// Returns the changes of all pages, and the number of pages.
async fn plan(cluster: &TestCluster, query: &str) -> (Vec<Value>, usize) {
    let mut changes = Vec::new();
    let mut rest = String::new();
    let mut pages = 0;
    loop {
        let path = format!("/v1/undo-plan?{query}{rest}");
        let page = cluster.http.get(cluster.addr(1), &path).await.ok().json();
        changes.extend(page["changes"].as_array().unwrap().iter().cloned());
        pages += 1;
        let Some(next) = page["next"]["key"].as_str() else { return (changes, pages) };
        rest = format!("&revision={}&start={}", page["revision"], next.replace('\0', "%00"));
    }
}

fn sorted_keys<'a>(items: impl IntoIterator<Item = &'a Value>) -> Vec<&'a str> {
    let mut keys: Vec<_> = items.into_iter().map(|item| item["key"].as_str().unwrap()).collect();
    keys.sort_unstable();
    keys
}

/// Makes a mistake that meets each rule, and returns the revisions before and after it.
async fn make_mistake(cluster: &TestCluster) -> (i64, i64) {
    let addr = cluster.addr(1);
    for id in [7, 8] {
        cluster.http.post(addr, "/v1/leases", &json!({ "id": id, "ttl": 600 })).await.ok();
    }
    let plain =
        ["k/again", "k/changed", "k/deleted", "k/later", "k/recreated", "k/same", "k/undone", "other"];
    let leased = [put_leased("k/expired", "old", 8), put_leased("k/lock", "old", 7)];
    let since = batch(cluster, plain.map(|key| put(key, "old")).into_iter().chain(leased)).await;

    cluster.http.call("DELETE", addr, "/v1/leases/8", &[], "").await.ok();
    let deletions = ["k/again", "k/deleted", "k/lock", "k/recreated"].map(delete);
    let puts =
        ["k/changed", "k/created", "k/later", "k/recreated", "k/undone", "other"].map(|key| put(key, "bad"));
    let until = batch(cluster, deletions.into_iter().chain(puts).chain([put("k/same", "old")])).await;

    let later = [put("k/again", "new"), delete("k/again"), put("k/later", "new"), put("k/undone", "old")];
    batch(cluster, later).await;
    (since, until)
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_plan_equals_the_dry_run_of_the_cli() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let (since, until) = make_mistake(&cluster).await;

    let until = format!("until={until}");
    for end in [None, Some(until.as_str())] {
        for option in [None, Some("delete_created"), Some("include_leased"), Some("include_expired")] {
            let since = format!("since={since}");
            let parameters: Vec<_> = [Some(since.as_str()), end, option].into_iter().flatten().collect();
            let (changes, _) = plan(&cluster, &format!("prefix=k/&limit=3&{}", parameters.join("&"))).await;

            let flags: Vec<_> = parameters.iter().map(|it| format!("--{}", it.replace('_', "-"))).collect();
            let mut command = vec!["undo", "k/", "--dry-run", "-o", "json"];
            command.extend(flags.iter().map(String::as_str));
            let printed: Value = serde_json::from_str(&cli.ok(&command).await).unwrap();

            // The CLI prints each write as a change from the current state.
            let write = |key: &Value, guard: &Value, old: &Value| {
                json!([key, guard["mod_revision"], old["value"], old["lease"]])
            };
            let reverted = changes.iter().filter(|change| change["skipped"].is_null());
            let planned: Vec<_> = reverted.map(|it| write(&it["key"], &it["after"], &it["before"])).collect();
            let expected = printed["changes"].as_array().unwrap().iter();
            let expected: Vec<_> = expected.map(|it| write(&it["key"], &it["from"], &it["to"])).collect();
            assert!(!planned.is_empty());
            assert_eq!(planned, expected, "{parameters:?}");

            for (field, reasons) in [
                ("newer", ["newer", "created"]),
                ("leased", ["leased"; 2]),
                ("lease_expired", ["lease_expired"; 2]),
            ] {
                let skipped =
                    changes.iter().filter(|it| reasons.iter().any(|reason| it["skipped"] == *reason));
                let listed = printed[field].as_array().unwrap();
                assert_eq!(sorted_keys(skipped), sorted_keys(listed), "{field} with {parameters:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_plan_says_why_each_key_is_skipped() {
    let cluster = Builder::new().bootstrap(1).await;
    let (since, until) = make_mistake(&cluster).await;

    let (changes, _) = plan(&cluster, &format!("prefix=k/&since={since}&until={until}")).await;
    let reasons: Value = changes.iter().map(|change| json!([change["key"], change["skipped"]])).collect();
    let expected = json!([
        ["k/again", "newer"],
        ["k/changed", null],
        ["k/created", "created"],
        ["k/deleted", null],
        ["k/expired", "lease_expired"],
        ["k/later", "newer"],
        ["k/lock", "leased"],
        ["k/recreated", "created"],
        ["k/undone", "undone"],
    ]);
    assert_eq!(reasons, expected);
    assert_eq!(changes[6]["queue_position"], changes[6]["before"]["create_revision"]);
    assert_eq!(changes[6]["changes_lease_holder"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_plan_finds_each_change_once_across_windows_and_pages() {
    let cluster = Builder::new().bootstrap(1).await;
    let key = |number: usize| format!("k/{number:04}");
    let since = batch(&cluster, (0..2_500).map(|number| put(&key(number), "old"))).await;

    // Changes at the edges of windows, a deleted run, and values that fill a page.
    let large = "x".repeat(1 << 20);
    batch(&cluster, [999, 1_000, 2_499].map(|number| put(&key(number), "bad"))).await;
    batch(&cluster, (1_100..2_300).map(|number| delete(&key(number)))).await;
    for number in 0..6 {
        batch(&cluster, [put(&key(number), &large)]).await;
    }

    let (changes, pages) = plan(&cluster, &format!("since={since}")).await;
    let numbers = (0..6).chain([999, 1_000]).chain(1_100..2_300).chain([2_499]);
    let found: Vec<_> = changes.iter().map(|change| change["key"].as_str().unwrap()).collect();
    assert_eq!(found, numbers.map(key).collect::<Vec<_>>());
    assert_eq!(pages, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_plan_ends_a_page_among_keys_that_were_rewritten_unchanged() {
    let cluster = Builder::new().bootstrap(1).await;
    let large = "x".repeat(1 << 20);
    let write_all = async |last: &str| {
        for number in 0..110 {
            cluster.put(1, &format!("k/{number:03}"), &large).await.ok();
        }
        batch(&cluster, [put("last", last)]).await
    };
    let since = write_all("old").await;
    write_all("new").await;

    let (changes, pages) = plan(&cluster, &format!("since={since}")).await;
    assert_eq!((sorted_keys(&changes), pages), (vec!["last"], 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_plan_rejects_revisions_that_it_cannot_compare() {
    let cluster = Builder::new().bootstrap(1).await;
    let addr = cluster.addr(1);
    let revision = batch(&cluster, ["1", "2", "3", "4"].map(|value| put("k", value))).await;
    cluster.http.post(addr, "/v1/compact", &json!({ "revision": revision - 1 })).await.ok();

    for (query, status, code) in [
        (String::new(), 400, "invalid_request"),
        (format!("since={revision}&until=1"), 400, "invalid_request"),
        (format!("since={revision}&prefix=k&start=l"), 400, "invalid_request"),
        (format!("since={revision}&limit=1001"), 400, "invalid_request"),
        (format!("since={}", revision + 1), 400, "future_revision"),
        (format!("since={revision}&revision={}", i64::MAX), 400, "future_revision"),
        (format!("since={}", revision - 2), 410, "compacted"),
    ] {
        cluster.http.get(addr, &format!("/v1/undo-plan?{query}")).await.error(status, code);
    }
    let (changes, _) = plan(&cluster, &format!("since={}", revision - 1)).await;
    assert_eq!(changes[0]["before"]["value"], "3");
}
