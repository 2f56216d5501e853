//! Keys of a running cluster that come back as they were, out of its own past and out of a backup.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::cli::Cli;
use crate::manual::Operator;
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
        let path = format!("/v1/moments?revision={good}");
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
