//! Tests `PUT /v1/kv/{key}?ttl=`. `auth/leases.rs` tests its permissions.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster, until_executed};
use crate::support::eventually;
use crate::support::http::TestResponse;

const ONCE: (&str, &str) = ("idempotency-key", "once");
const IF_ABSENT: (&str, &str) = ("if-none-match", "*");

/// Writes `value` to `target`, which is a key and a query.
async fn put(
    cluster: &TestCluster,
    via: u64,
    target: &str,
    headers: &[(&str, &str)],
    value: &str,
) -> TestResponse {
    let path = format!("/v1/kv/{target}");
    until_executed(async || {
        cluster.http.call("PUT", cluster.addr(via), &path, headers, value.to_owned()).await
    })
    .await
}

async fn leases(cluster: &TestCluster, via: u64) -> Value {
    cluster.http.get(cluster.addr(via), "/v1/leases").await.ok().json()["leases"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttl_put_names_its_lease_and_the_key_expires() {
    let cluster = Builder::new().bootstrap(1).await;
    let written = put(&cluster, 1, "long?ttl=3600", &[], "v").await;
    assert_eq!(written.status, 201);
    let path = format!("/v1/leases/{}?keys=true", written.json()["lease"]);
    let lease = cluster.http.get(cluster.addr(1), &path).await.ok().json();
    assert_eq!((&lease["granted_ttl"], &lease["keys"]), (&json!(3_600), &json!([{ "key": "long" }])));

    put(&cluster, 1, "short?ttl=1", &[], "v").await.ok();
    eventually("the key expires", async || cluster.get(1, "short", "linearizable").await.map_or(Ok(()), Err))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttl_put_that_is_rejected_leaves_no_lease() {
    let cluster = Builder::new().bootstrap(1).await;
    for query in
        ["0", "-1", "", "30s", "1.5", "99999999999999999999", "30&lease=7", "30&lease=0", "30&ttl=30"]
    {
        put(&cluster, 1, &format!("k?ttl={query}"), &[], "v").await.error(400, "invalid_request");
    }
    put(&cluster, 1, "k?ttl=9000000001", &[], "v").await.error(400, "lease_ttl_too_large");
    put(&cluster, 1, "k?ttl=3600", &[("if-match", "*")], "v").await.error(412, "condition_failed");

    let cli = Cli::new(&cluster);
    cli.ok(&["quota", "set", "k", "1KiB"]).await;
    let value = "v".repeat(2_000);
    assert_eq!(put(&cluster, 1, "k?ttl=3600", &[ONCE], &value).await.code(), "quota_exceeded");
    assert_eq!(leases(&cluster, 1).await, json!([]));
    assert_eq!(cluster.get(1, "k", "linearizable").await, None);

    // That rejection is not recorded, so the retry executes.
    cli.ok(&["quota", "delete", "k"]).await;
    let lease = put(&cluster, 1, "k?ttl=3600", &[ONCE], &value).await.ok().json()["lease"].clone();
    assert_eq!(leases(&cluster, 1).await, json!([lease]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttl_put_with_an_idempotency_key_has_one_lease_and_one_response() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let duplicates = (1..=3).map(|via| put(&cluster, via, "k?ttl=3600", &[ONCE, IF_ABSENT], "v"));
    let responses: Vec<_> = join_all(duplicates).await.iter().map(|it| (it.status, it.json())).collect();
    let first = responses[0].clone();
    assert_eq!(first.0, 201, "{responses:?}");
    assert!(responses.iter().all(|response| *response == first), "{responses:?}");

    for (target, value) in [("k?ttl=3600", "w"), ("k?ttl=7200", "v"), ("other?ttl=3600", "v"), ("k", "v")] {
        put(&cluster, 1, target, &[ONCE, IF_ABSENT], value).await.error(409, "idempotency_mismatch");
    }
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));

    cluster.put(1, "k", "later").await.ok();
    let old = cluster.leader().await;
    cluster.node(old).kill();
    let new = cluster.leader().await;
    let again = put(&cluster, new, "k?ttl=3600", &[ONCE, IF_ABSENT], "v").await;
    assert_eq!((again.status, again.json()), first);
    assert_eq!(cluster.get(new, "k", "linearizable").await.as_deref(), Some("later"));
    assert_eq!(leases(&cluster, new).await, json!([first.1["lease"]]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttl_put_repeats_a_failed_condition() {
    let cluster = Builder::new().bootstrap(1).await;
    cluster.put(1, "k", "v").await.ok();
    let failed = put(&cluster, 1, "k?ttl=3600", &[ONCE, IF_ABSENT], "w").await.error(412, "condition_failed");
    put(&cluster, 1, "k?ttl=3600", &[ONCE, ("if-match", "*")], "w").await.error(409, "idempotency_mismatch");

    Cli::new(&cluster).ok(&["del", "k"]).await;
    let again = put(&cluster, 1, "k?ttl=3600", &[ONCE, IF_ABSENT], "w").await.error(412, "condition_failed");
    assert_eq!(again, failed);
    assert_eq!(leases(&cluster, 1).await, json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttl_put_is_not_repeated_at_the_lease_limit_or_after_a_compaction() {
    let cluster = Builder::new().bootstrap(1).await;
    let first = put(&cluster, 1, "k?ttl=3600", &[ONCE], "v").await.ok().json();
    let write_and_compact = async |key: &str| {
        let revision = cluster.put(1, key, "later").await.ok().json()["revision"].clone();
        cluster.http.post(cluster.addr(1), "/v1/compact", &json!({ "revision": revision })).await.ok();
    };

    Cli::new(&cluster).ok(&["quota", "leases", "1"]).await;
    put(&cluster, 1, "other?ttl=3600", &[], "v").await.error(409, "too_many_leases");
    write_and_compact("other").await;
    assert_eq!(put(&cluster, 1, "k?ttl=3600", &[ONCE], "v").await.ok().json(), first);

    write_and_compact("k").await;
    assert_eq!(put(&cluster, 1, "k?ttl=3600", &[ONCE], "v").await.code(), "response_unavailable");
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("later"));
}
