//! Keys of a running cluster that come back as they were, out of its own past and out of a backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::cli::Cli;
use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

/// Keys that get lost: more than come back in one transaction.
const KEYS: usize = 2_500;
/// The one that somebody goes on writing.
const BUSY: &str = "config/0000";

async fn assert_all_good(cluster: &TestCluster) {
    let found = cluster.scan(1, "config/", "linearizable").await;
    assert_eq!(found.len(), KEYS);
    assert!(found.values().all(|found| found.value == "good"), "all keys hold what they did");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefix_comes_back_as_it_was_and_takes_no_write_back_that_it_has_not_seen() {
    let cluster = Builder::new().form(3).await;
    let cli = Cli::of(&cluster);
    let put = |number: usize| json!({ "put": { "key": format!("config/{number:04}"), "value": "good" } });
    let puts: Vec<_> = (0..KEYS).map(put).collect();
    cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": puts })).await.ok();
    let good = cluster.settle().await.revision;
    let time_ms = eventually("a node has noted the time", async || {
        let path = format!("/v1/revision?revision={good}");
        let noted = cluster.http.get(cluster.addr(1), &path).await.ok().json();
        noted["time_ms"].as_u64().ok_or_else(|| noted.to_string())
    })
    .await;
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("kv.backup");
    let backup = backup.to_str().unwrap();
    cli.ok(&["backup", "create", backup]).await;

    // The slip of a finger; and somebody who goes on.
    cli.ok(&["del", "--prefix", "config/"]).await;
    let is_over = Arc::new(AtomicBool::new(false));
    let writer = {
        let (http, addr, is_over) = (cluster.http.clone(), cluster.addr(2).to_owned(), Arc::clone(&is_over));
        tokio::spawn(async move {
            let mut number = 0_u32;
            while !is_over.load(Ordering::Relaxed) {
                number += 1;
                http.put(&addr, BUSY, number.to_string()).await.ok();
            }
        })
    };
    let at = format!("@{time_ms}");
    let output = cli.output(&["undo", "config/", "--since", &at, "--exact", "--yes", "--json"], b"").await;
    is_over.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    // With 4, the busy key was written meanwhile.
    assert!(matches!(output.status.code(), Some(0 | 4)), "{output:?}");
    let told: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(told["to"]["revision"], good);
    assert!(told["parts"].as_array().unwrap().len() > 1, "{}", told["parts"]);
    let path = format!("/v1/history/{BUSY}?limit=10000");
    let history = cluster.http.get(cluster.addr(3), &path).await.ok().json();
    let revision = |version: &Value| version["revision"].as_i64().unwrap();
    for pair in history["versions"].as_array().unwrap().windows(2) {
        let (newer, older) = (&pair[0], &pair[1]);
        let came_back = newer["value"] == "good" && revision(newer) > good;
        assert!(!came_back || revision(older) <= revision(&told["from"]), "{newer} behind {older}");
    }

    // Now that nobody writes, the same again brings the rest back.
    let revision = good.to_string();
    cli.ok(&["undo", "config/", "--since", &revision, "--exact", "--yes"]).await;
    assert_all_good(&cluster).await;

    cli.ok(&["del", "--prefix", "config/1"]).await;
    let told = cli.ok(&["undo", "config/", "--archive", backup, "--yes"]).await;
    assert!(told.contains("\nput back 1000 keys at revision "), "{told}");
    assert_all_good(&cluster).await;
    let told = cli.ok(&["diff", "--archive", backup, "--from", "1", "--prefix", BUSY]).await;
    assert!(told.ends_with("\n+ config/0000\tgood\n"), "{told}");
    cluster.settle().await;
}

/// Runs a deletion, and gives the line that it prints, with the answer to its question.
async fn line_of(deletion: &str, operator: &Operator, cluster: &TestCluster) -> String {
    let printed = operator.ok(deletion, cluster).await;
    let line = printed.lines().find_map(|line| line.strip_prefix("to undo: "));
    line.unwrap_or_else(|| panic!("{printed}")).replacen("kvorum undo", "kvorum undo --yes", 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_line_that_a_deletion_prints_undoes_that_deletion_and_nothing_that_came_later() {
    let cluster = Builder::new().form(1).await;
    let (cli, mut operator) = (Cli::of(&cluster), Operator::new());
    let prefix = "-it's $HOME \"ü\" *\\/\n";
    operator.set("P", prefix);
    let puts = [&format!("{prefix}c"), "y", "z"].map(|key| json!({ "put": { "key": key, "value": "txn" } }));
    let deletions = ["a", "b"].map(|key| json!({ "delete": { "key": format!("{prefix}{key}") } }));
    operator.set("TXN", &json!({ "then": ([&puts[..], &deletions].concat()) }).to_string());
    let keys = async || {
        let all = cluster.scan(1, "", "linearizable").await;
        let all =
            all.iter().map(|(key, found)| format!("{}={}", key.trim_start_matches(prefix), found.value));
        all.collect::<Vec<_>>().join(" ")
    };
    let run = async |script: &str| operator.ok(&format!("set -e; {script}"), &cluster).await;

    run(r#"for k in a b c; do kvorum put -- "$P$k" old; done"#).await;
    // The line has to find the cluster by itself.
    let deletion = format!(r#"kvorum del --prefix --endpoints {} -- "$P""#, cluster.addr(1));
    let line = line_of(&deletion, &operator, &cluster).await;
    run(r#"for k in b d; do kvorum put -- "$P$k" theirs; done"#).await;
    let told = run(&format!("unset KVORUM_ENDPOINTS; {line}")).await;
    assert!(told.contains("left alone, written since: ") && told.contains("put back 2 keys"), "{told}");
    assert_eq!(keys().await, "a=old b=theirs c=old d=theirs");

    // A transaction is undone with what it put, and later deletions stay as they are.
    let line = line_of(r#"printf %s "$TXN" | kvorum txn -"#, &operator, &cluster).await;
    run(r#"kvorum put z theirs; kvorum del -- "$P"c; kvorum del -- "$P"d"#).await;
    run(&line).await;
    assert_eq!(keys().await, "a=old b=theirs z=theirs");

    // Without an end, only keys that were created since are somebody's own.
    let since = cluster.settle().await.revision;
    run(r#"kvorum del --prefix -- "$P"; for k in "$P"b x y z; do kvorum put -- "$k" later; done"#).await;
    run(&format!("kvorum undo '' --since {since} --yes")).await;
    assert_eq!(keys().await, "a=old b=later x=later y=later z=theirs");
    let line = line_of(&format!("kvorum undo '' --since {since} --yes --exact"), &operator, &cluster).await;
    assert_eq!(keys().await, "a=old b=theirs z=theirs");
    run(&line).await;
    assert_eq!(keys().await, "a=old b=later x=later y=later z=theirs");

    // The cluster is younger than a day.
    let told = cli.ok(&["diff", "--from", "1d ago"]).await;
    assert!(told.contains("empty beginning") && told.ends_with("+ z\ttheirs\n"), "{told}");
    assert_eq!(cli.code(&["undo", "", "--since", "1d ago", "--exact", "--yes"]).await, Some(3));
    cli.ok(&["compact", "3"]).await;
    assert_eq!(cli.code(&["diff", "--from", "1d ago"]).await, Some(3));
}

/// Returns the keys under `prefix`, in the order of their create revisions, which must all differ.
async fn queue(cluster: &TestCluster, prefix: &str) -> Vec<String> {
    let page = cluster.http.get(cluster.addr(1), &format!("/v1/kv?prefix={prefix}")).await.ok().json();
    let items = page["items"].as_array().unwrap();
    let place = |item: &Value| (item["create_revision"].as_i64(), item["key"].as_str().unwrap().to_owned());
    let queue: BTreeMap<_, _> = items.iter().map(place).collect();
    assert_eq!(queue.len(), items.len(), "keys share a create revision: {page}");
    queue.into_values().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leased_keys_are_skipped_unless_asked_for_and_then_keep_their_order() {
    let cluster = Builder::new().form(1).await;
    let cli = Cli::of(&cluster);
    // The order of creation is neither that of the keys nor that of their last writes.
    let contenders = ["app/lock/c", "app/lock/a", "app/lock/b"];
    let lease = cli.ok(&["lease", "grant", "1h"]).await;
    for key in contenders.iter().chain(&contenders[..1]) {
        cli.ok(&["put", key, "", "--lease", lease.trim()]).await;
    }
    cli.ok(&["put", "app/mode", "green"]).await;
    let since = cluster.settle().await.revision.to_string();
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("kv.backup");
    cli.ok(&["backup", "create", backup.to_str().unwrap()]).await;

    for source in [["--since", &since], ["--archive", backup.to_str().unwrap()]] {
        let undo =
            async |more: &[&str]| cli.ok(&[&["undo", "app/", "--yes"], &source[..], more].concat()).await;
        cli.ok(&["del", "--prefix", "app/"]).await;
        cli.ok(&["put", "app/held/d", "", "--lease", lease.trim()]).await;
        let told = undo(&["--exact"]).await;
        for key in contenders.iter().chain(&["app/held/d"]) {
            assert!(told.contains(&format!("! {key}\t(skipped: lease ")), "{told}");
        }
        assert_eq!(queue(&cluster, "app/").await, ["app/held/d", "app/mode"]);

        undo(&["--include-leased"]).await;
        assert_eq!(queue(&cluster, "app/lock/").await, contenders);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_that_another_lease_has_claimed_stays_with_its_holder() {
    let cluster = Builder::new().form(1).await;
    let cli = Cli::of(&cluster);
    let (former, holder) = (cli.ok(&["lease", "grant", "1h"]).await, cli.ok(&["lease", "grant", "1h"]).await);
    cli.ok(&["put", "p/free", ""]).await;
    cli.ok(&["put", "p/leader", "a", "--lease", former.trim()]).await;
    let since = cluster.settle().await.revision.to_string();
    for key in ["p/free", "p/leader"] {
        cli.ok(&["put", key, "b", "--lease", holder.trim()]).await;
    }
    let told = cli.ok(&["undo", "p/", "--since", &since, "--yes"]).await;
    for key in ["p/free", "p/leader"] {
        assert!(told.contains(&format!("! {key}\t")), "{told}");
        assert_eq!(cluster.get(1, key, "linearizable").await.as_deref(), Some("b"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn until_respects_a_later_put_followed_by_a_delete() {
    let cluster = Builder::new().form(1).await;
    let cli = Cli::of(&cluster);
    let put_all = async |keys: Vec<String>| {
        let puts: Vec<_> = keys.iter().map(|key| json!({ "put": { "key": key, "value": "v" } })).collect();
        cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": puts })).await.ok();
    };
    // The 16 digits that revisions have after a restore.
    cli.ok(&["bump-revision", "1798368904567008"]).await;
    put_all(["p/alice", "p/bob", "p/many/0000", "p/many/kept"].map(String::from).to_vec()).await;
    let since = cluster.settle().await.revision;
    cli.ok(&["del", "--prefix", "p/"]).await;
    cli.ok(&["put", "p/bob", "new"]).await;
    cli.ok(&["del", "p/bob"]).await;
    // More keys than the list of changes names for one revision.
    put_all((0..1_100).map(|number| format!("p/many/{number:04}")).collect()).await;
    cli.ok(&["del", "--prefix", "p/many/"]).await;

    let [since, until] = [since, since + 1].map(|revision| revision.to_string());
    let told = cli.ok(&["undo", "p/", "--since", &since, "--until", &until, "--yes"]).await;
    assert!(told.contains("left alone, written since: p/bob, p/many/0000\n"), "{told}");
    let found = cluster.scan(1, "p/", "linearizable").await;
    assert_eq!(found.keys().collect::<Vec<_>>(), ["p/alice", "p/many/kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_undo_is_finished_by_the_same_command_after_a_compaction() {
    let cluster = Builder::new().form(1).await;
    let cli = Cli::of(&cluster);
    let put = |number: usize| json!({ "put": { "key": format!("config/{number:04}"), "value": "good" } });
    let puts: Vec<_> = (0..KEYS).map(put).collect();
    cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": puts })).await.ok();
    let since = cluster.settle().await.revision;
    cli.ok(&["del", "--prefix", "config/"]).await;
    let [since, until] = [since, since + 1].map(|revision| revision.to_string());
    let undo = ["undo", "config/", "--since", &since, "--until", &until, "--yes"];

    // The first transaction fits into the quota, and the second does not.
    cli.ok(&["quota", "set", "config/", "33000"]).await;
    eventually("the quota is enforced", async || {
        let quotas = cluster.http.get(cluster.addr(1), "/v1/quotas").await.ok().json();
        if quotas["quotas"][0]["next_key"].is_null() { Ok(()) } else { Err(quotas.to_string()) }
    })
    .await;
    let failed = cli.output(&undo, b"").await;
    let said = String::from_utf8_lossy(&failed.stderr);
    assert!(!failed.status.success() && said.contains("2000 of 2500 keys are back"), "{said}");
    cli.ok(&["quota", "set", "config/", "1MiB"]).await;
    cli.ok(&["del", "config/0001"]).await;
    cli.ok(&["put", "config/2400", "theirs"]).await;
    cli.ok(&["compact", &cluster.settle().await.revision.to_string()]).await;

    let told = cli.ok(&undo).await;
    assert!(told.contains("written since: config/2400\nput back 499 keys"), "{told}");
    let found = cluster.scan(1, "config/", "linearizable").await;
    assert_eq!((found.len(), found.contains_key("config/0001")), (KEYS - 1, false));
    assert_eq!(found["config/2400"].value, "theirs");
    // The plan is gone with the last write.
    assert_eq!(cli.code(&undo).await, Some(1));
}
