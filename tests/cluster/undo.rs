//! Tests `kvorum undo`, which restores keys in a running cluster from its history or from a backup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum_client::{Client, WatchMessage, WatchOptions};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cli::Cli;
use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

/// Number of deleted keys: more than one transaction can restore.
const KEYS: usize = 2_500;
/// A key that a concurrent client keeps writing.
const BUSY_KEY: &str = "config/0000";

async fn assert_all_good(cluster: &TestCluster) {
    let found = cluster.scan(1, "config/", "linearizable").await;
    assert_eq!(found.len(), KEYS);
    assert!(found.values().all(|found| found.value == "good"), "all keys have their original value");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_restores_prefix_without_overwriting_concurrent_writes() {
    let cluster = Builder::new().bootstrap(3).await;
    let cli = Cli::new(&cluster);
    let put = |number: usize| json!({ "put": { "key": format!("config/{number:04}"), "value": "good" } });
    let puts: Vec<_> = (0..KEYS).map(put).collect();
    cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": puts })).await.ok();
    let good = cluster.converge().await.revision;
    let time_ms = eventually("a node has recorded the revision's time", async || {
        let path = format!("/v1/revision?revision={good}");
        let revision_time = cluster.http.get(cluster.addr(1), &path).await.ok().json();
        revision_time["time_ms"].as_u64().ok_or_else(|| revision_time.to_string())
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("kv.backup");
    let backup = backup.to_str().unwrap();
    cli.ok(&["backup", "create", backup]).await;

    // An accidental delete, followed by a concurrent writer.
    cli.ok(&["del", "--prefix", "config/"]).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = {
        let (http, addr, stop) = (cluster.http.clone(), cluster.addr(2).to_owned(), Arc::clone(&stop));
        tokio::spawn(async move {
            let mut number = 0_u32;
            while !stop.load(Ordering::Relaxed) {
                number += 1;
                http.put(&addr, BUSY_KEY, number.to_string()).await.ok();
            }
        })
    };
    let at = format!("@{time_ms}");
    let output =
        cli.output(&["undo", "config/", "--since", &at, "--delete-created", "--yes", "--json"], b"").await;
    stop.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    // Exit code 4 means that the busy key was written concurrently.
    assert!(matches!(output.status.code(), Some(0 | 4)), "{output:?}");
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(printed["to"]["revision"], good);
    assert!(printed["batches"].as_array().unwrap().len() > 1, "{}", printed["batches"]);
    let path = format!("/v1/history/{BUSY_KEY}?limit=10000");
    let history = cluster.http.get(cluster.addr(3), &path).await.ok().json();
    let revision = |version: &Value| version["revision"].as_i64().unwrap();
    for pair in history["versions"].as_array().unwrap().windows(2) {
        let (newer, older) = (&pair[0], &pair[1]);
        let was_restored = newer["value"] == "good" && revision(newer) > good;
        assert!(!was_restored || revision(older) <= revision(&printed["from"]), "{newer} behind {older}");
    }

    // With the writer stopped, a second run restores the rest.
    let revision = good.to_string();
    cli.ok(&["undo", "config/", "--since", &revision, "--delete-created", "--yes"]).await;
    assert_all_good(&cluster).await;

    cli.ok(&["del", "--prefix", "config/1"]).await;
    let printed = cli.ok(&["undo", "config/", "--archive", backup, "--yes"]).await;
    assert!(printed.contains("\nrestored 1000 keys at revision "), "{printed}");
    assert_all_good(&cluster).await;
    let printed = cli.ok(&["diff", "--archive", backup, "--since", "1", "--prefix", BUSY_KEY]).await;
    assert!(printed.ends_with("\n+ config/0000\tgood\n"), "{printed}");
    cluster.converge().await;
}

/// A case of `tests/undo_cases.json`, which explains the fields.
#[derive(Deserialize)]
struct SharedCase {
    name: String,
    prefix: Option<String>,
    before: Vec<String>,
    mistake: Vec<String>,
    after: Vec<String>,
    options: Vec<String>,
    expected: Vec<String>,
    revisions: i64,
}

/// Runs the steps of a [`SharedCase`], and returns the revision after them.
async fn run_steps(cli: &Cli, steps: &[String], lease: &str) -> i64 {
    for step in steps {
        match step.split(' ').collect::<Vec<_>>().as_slice() {
            ["put", key, value, "lease"] => cli.ok(&["put", key, value, "--lease", lease]).await,
            ["revoke"] => cli.ok(&["lease", "revoke", lease]).await,
            words => cli.ok(words).await,
        };
    }
    scan_all(cli).await["revision"].as_i64().unwrap()
}

async fn scan_all(cli: &Cli) -> Value {
    serde_json::from_str(&cli.ok(&["scan", "--json"]).await).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_passes_the_cases_that_it_shares_with_the_console() {
    let mut file: Value = serde_json::from_str(include_str!("../undo_cases.json")).unwrap();
    let cases: Vec<SharedCase> = serde_json::from_value(file["cases"].take()).unwrap();
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    for case in cases {
        let delete_all = json!({ "then": [{ "delete": { "prefix": "" } }] });
        cluster.http.post(cluster.addr(1), "/v1/txn", &delete_all).await.ok();
        let lease = cli.ok(&["lease", "grant", "300"]).await;
        let lease = lease.trim();
        let since = run_steps(&cli, &case.before, lease).await.to_string();
        let until = run_steps(&cli, &case.mistake, lease).await.to_string();
        let start = run_steps(&cli, &case.after, lease).await;

        let prefix = case.prefix.as_deref().unwrap_or("k/");
        let mut undo = vec!["undo", prefix, "--since", &since, "--until", &until, "--yes"];
        undo.extend(case.options.iter().map(String::as_str));
        cli.ok(&undo).await;

        let state = scan_all(&cli).await;
        let keys = state["items"].as_array().unwrap().iter().map(|item| {
            let lease = if item["lease"].is_null() { "" } else { " lease" };
            format!("{} {}{lease}", item["key"].as_str().unwrap(), item["value"].as_str().unwrap())
        });
        assert_eq!(keys.collect::<Vec<_>>(), case.expected, "{}", case.name);
        assert_eq!(state["revision"], start + case.revisions, "{}", case.name);
    }
}

/// Runs a deletion and returns the undo command that it prints, with `--yes` added.
async fn undo_command_for(deletion: &str, operator: &Operator, cluster: &TestCluster) -> String {
    let printed = operator.ok(deletion, cluster).await;
    let line = printed.lines().find_map(|line| line.strip_prefix("to undo: "));
    line.unwrap_or_else(|| panic!("{printed}")).replacen("kvorum undo", "kvorum undo --yes", 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn printed_undo_command_reverts_only_that_deletion() {
    let cluster = Builder::new().bootstrap(1).await;
    let (cli, mut operator) = (Cli::new(&cluster), Operator::new());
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
    // The printed command must include the endpoints.
    let deletion = format!(r#"kvorum del --prefix --endpoints {} -- "$P""#, cluster.addr(1));
    let line = undo_command_for(&deletion, &operator, &cluster).await;
    run(r#"for k in b d; do kvorum put -- "$P$k" theirs; done"#).await;
    let printed = run(&format!("unset KVORUM_ENDPOINTS; {line}")).await;
    assert!(printed.contains("skipped, written since: ") && printed.contains("restored 2 keys"), "{printed}");
    assert_eq!(keys().await, "a=old b=theirs c=old d=theirs");

    // Undoing a transaction also reverts its puts, but not later deletions.
    let line = undo_command_for(r#"printf %s "$TXN" | kvorum txn -"#, &operator, &cluster).await;
    run(r#"kvorum put z theirs; kvorum del -- "$P"c; kvorum del -- "$P"d"#).await;
    run(&line).await;
    assert_eq!(keys().await, "a=old b=theirs z=theirs");

    // Without `--until`, only keys created since then are preserved.
    let since = cluster.converge().await.revision;
    run(r#"kvorum del --prefix -- "$P"; for k in "$P"b x y z; do kvorum put -- "$k" later; done"#).await;
    run(&format!("kvorum undo '' --since {since} --yes")).await;
    assert_eq!(keys().await, "a=old b=later x=later y=later z=theirs");
    let line = undo_command_for(
        &format!("kvorum undo '' --since {since} --yes --delete-created"),
        &operator,
        &cluster,
    )
    .await;
    assert_eq!(keys().await, "a=old b=theirs z=theirs");
    run(&line).await;
    assert_eq!(keys().await, "a=old b=later x=later y=later z=theirs");

    // The cluster is less than a day old.
    assert_eq!(cli.code(&["undo", "", "--since", "1d ago", "--delete-created", "--yes"]).await, Some(3));
    assert_eq!(cli.code(&["diff", "--since", "1d ago"]).await, Some(3));
}

/// Returns the keys under `prefix` ordered by create revision, and asserts that those are distinct.
async fn queue(cluster: &TestCluster, prefix: &str) -> Vec<String> {
    let page = cluster.http.get(cluster.addr(1), &format!("/v1/kv?prefix={prefix}")).await.ok().json();
    let items = page["items"].as_array().unwrap();
    let entry = |item: &Value| (item["create_revision"].as_i64(), item["key"].as_str().unwrap().to_owned());
    let queue: BTreeMap<_, _> = items.iter().map(entry).collect();
    assert_eq!(queue.len(), items.len(), "keys share a create revision: {page}");
    queue.into_values().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_skips_leased_keys_by_default_and_preserves_their_order() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    // The creation order differs from both key order and modification order.
    let contenders = ["app/lock/c", "app/lock/a", "app/lock/b"];
    let lease = cli.ok(&["lease", "grant", "1h"]).await;
    for key in contenders.iter().chain(&contenders[..1]) {
        cli.ok(&["put", key, "", "--lease", lease.trim()]).await;
    }
    cli.ok(&["put", "app/mode", "green"]).await;
    let since = cluster.converge().await.revision.to_string();
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("kv.backup");
    cli.ok(&["backup", "create", backup.to_str().unwrap()]).await;

    for source in [["--since", &since], ["--archive", backup.to_str().unwrap()]] {
        let undo = async |extra_args: &[&str]| {
            cli.ok(&[&["undo", "app/", "--yes"], &source[..], extra_args].concat()).await
        };
        cli.ok(&["del", "--prefix", "app/"]).await;
        cli.ok(&["put", "app/held/d", "", "--lease", lease.trim()]).await;
        let printed = undo(&["--delete-created"]).await;
        for key in contenders.iter().chain(&["app/held/d"]) {
            assert!(printed.contains(&format!("! {key}\t(skipped: lease ")), "{printed}");
        }
        assert_eq!(queue(&cluster, "app/").await, ["app/held/d", "app/mode"]);

        undo(&["--include-leased"]).await;
        assert_eq!(queue(&cluster, "app/lock/").await, contenders);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_skips_key_claimed_by_another_lease() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let (former, holder) = (cli.ok(&["lease", "grant", "1h"]).await, cli.ok(&["lease", "grant", "1h"]).await);
    cli.ok(&["put", "p/free", ""]).await;
    cli.ok(&["put", "p/leader", "a", "--lease", former.trim()]).await;
    let since = cluster.converge().await.revision.to_string();
    for key in ["p/free", "p/leader"] {
        cli.ok(&["put", key, "b", "--lease", holder.trim()]).await;
    }
    let printed = cli.ok(&["undo", "p/", "--since", &since, "--yes"]).await;
    for key in ["p/free", "p/leader"] {
        assert!(printed.contains(&format!("! {key}\t")), "{printed}");
        assert_eq!(cluster.get(1, key, "linearizable").await.as_deref(), Some("b"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_until_respects_later_put_and_delete() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let put_all = async |keys: Vec<String>| {
        let puts: Vec<_> = keys.iter().map(|key| json!({ "put": { "key": key, "value": "v" } })).collect();
        cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": puts })).await.ok();
    };
    // Revisions have up to 16 digits after a bump.
    cli.ok(&["bump-revision", "1798368904567008"]).await;
    put_all(["p/alice", "p/bob", "p/many/0000", "p/many/kept"].map(String::from).to_vec()).await;
    let since = cluster.converge().await.revision;
    cli.ok(&["del", "--prefix", "p/"]).await;
    cli.ok(&["put", "p/bob", "new"]).await;
    cli.ok(&["del", "p/bob"]).await;
    // More keys than the change list reports for one revision.
    put_all((0..1_100).map(|number| format!("p/many/{number:04}")).collect()).await;
    cli.ok(&["del", "--prefix", "p/many/"]).await;

    let [since, until] = [since, since + 1].map(|revision| revision.to_string());
    let printed = cli.ok(&["undo", "p/", "--since", &since, "--until", &until, "--yes"]).await;
    assert!(printed.contains("skipped, written since: p/bob, p/many/0000\n"), "{printed}");
    let found = cluster.scan(1, "p/", "linearizable").await;
    assert_eq!(found.keys().collect::<Vec<_>>(), ["p/alice", "p/many/kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_undo_resumes_after_compaction() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let put = |number: usize| json!({ "put": { "key": format!("config/{number:04}"), "value": "good" } });
    let puts: Vec<_> = (0..KEYS).map(put).collect();
    cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": puts })).await.ok();
    let since = cluster.converge().await.revision;
    cli.ok(&["del", "--prefix", "config/"]).await;
    let [since, until] = [since, since + 1].map(|revision| revision.to_string());
    let undo = ["undo", "config/", "--since", &since, "--until", &until, "--yes"];

    // The first transaction fits in the quota, and the second does not.
    cli.ok(&["quota", "set", "config/", "33000"]).await;
    eventually("the quota is enforced", async || {
        let quotas = cluster.http.get(cluster.addr(1), "/v1/quotas").await.ok().json();
        if quotas["quotas"][0]["next_key"].is_null() { Ok(()) } else { Err(quotas.to_string()) }
    })
    .await;
    let failed = cli.output(&undo, b"").await;
    let stderr = String::from_utf8_lossy(&failed.stderr);
    assert!(!failed.status.success() && stderr.contains("2000 of 2500 keys were restored"), "{stderr}");
    cli.ok(&["quota", "set", "config/", "1MiB"]).await;
    cli.ok(&["del", "config/0001"]).await;
    cli.ok(&["put", "config/2400", "theirs"]).await;
    cli.ok(&["compact", &cluster.converge().await.revision.to_string()]).await;

    let printed = cli.ok(&undo).await;
    assert!(printed.contains("written since: config/2400\nrestored 499 keys"), "{printed}");
    let found = cluster.scan(1, "config/", "linearizable").await;
    assert_eq!((found.len(), found.contains_key("config/0001")), (KEYS - 1, false));
    assert_eq!(found["config/2400"].value, "theirs");
    // The saved plan is deleted after the last write.
    assert_eq!(cli.code(&undo).await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_key_is_listed_compared_and_undone_without_its_neighbours() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let run = async |line: &str| cli.ok(&line.split(' ').collect::<Vec<_>>()).await;
    for line in ["put u/1 good", "put u/1 bad", "put u/10 other", "put u/11 gone", "del u/11"] {
        run(line).await;
    }
    let listed = async |line: &str| {
        let printed: Value = serde_json::from_str(&run(&format!("{line} --json")).await).unwrap();
        let changes = printed["changes"].as_array().unwrap().iter();
        changes.map(|it| format!("{}+{}-{}", it["revision"], it["put"], it["deleted"])).collect::<Vec<_>>()
    };
    assert_eq!(listed("undo u/1").await, ["3+1-0", "2+1-0"]);
    assert_eq!(listed("history u/ --limit 2").await, ["6+0-1", "5+1-0"]);
    assert_eq!(listed("history u/1 --prefix --since 2 --until 4").await, ["4+1-0", "3+1-0"]);
    assert!(
        !run("history u/1 --since 2").await.contains("good")
            && !run("history u/1 --until 2").await.contains("bad")
    );
    assert_eq!(cli.code(&["undo", "u/", "--yes"]).await, Some(2));
    assert!(!run("diff u/1 --since 2").await.contains("u/10"));

    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("kv.backup").display().to_string();
    run(&format!("backup create {backup}")).await;
    for (line, expected) in [
        ("undo u/1 --since 2", "good other"),
        ("undo u/1 --since 2 --prefix", "good"),
        (&format!("undo u/1 --archive {backup}"), "bad"),
    ] {
        run(&format!("{line} --delete-created --yes")).await;
        let values = cluster.scan(1, "u/", "linearizable").await.into_values().map(|found| found.value);
        assert_eq!(values.collect::<Vec<_>>().join(" "), expected, "{line}");
    }

    run("put u/10 other").await;
    run("del --prefix u/1").await;
    assert!(
        listed("undo u/1").await[0].ends_with("+0-1"),
        "a revision that also changed a neighbour is listed"
    );
    assert!(run("history u/1 --since 10d").await.contains("good"), "the cluster is younger than that");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_revision_is_undone_and_an_empty_undo_names_the_nearest() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    let run = async |script: &str| operator.ok(script, &cluster).await;
    // `color` changes at revisions 2, 9, 10 and 11, and its neighbour at 3 to 8.
    run("kvorum put color red; for v in 3 4 5 6 7 8; do kvorum put colors $v; done").await;
    run("for v in green blue bad; do kvorum put color $v; done").await;
    assert!(run("kvorum undo color").await.contains("add --revision 11,"));

    for (options, reason, nearest) in [
        ("--since 11", r#"no revision after 11 changed "color""#, 11),
        ("--revision 4", r#"revision 4 did not change "color""#, 2),
        ("--revision 7", r#"revision 7 did not change "color""#, 9),
        ("--since 4 --until 8", r#"no revision after 4 and up to 8 changed "color""#, 9),
    ] {
        let printed = run(&format!("kvorum undo color {options} --yes")).await;
        let suggestion = format!("undo it with --revision {nearest}\n");
        assert!(printed.contains(reason) && printed.contains(&suggestion), "{options}: {printed}");
        let printed = run(&format!("kvorum undo color {options} --yes --json")).await;
        assert_eq!(serde_json::from_str::<Value>(&printed).unwrap()["nearest_revision"], nearest);
    }

    run("kvorum undo color --revision 11 --yes").await;
    assert_eq!(cluster.get(1, "color", "linearizable").await.as_deref(), Some("blue"));
    let printed = run("kvorum undo color --revision 11 --yes").await;
    assert!(printed.contains("is left to revert") && !printed.contains("hint"), "{printed}");

    // A key that is skipped gets the advice that applies to it.
    let printed = run("kvorum undo color --revision 9 --yes").await;
    assert!(printed.contains("--since 8 alone") && !printed.contains("--delete-created"), "{printed}");
    let printed = run("kvorum put size 1; kvorum undo size --revision 13 --yes").await;
    assert!(printed.contains("--delete-created") && !printed.contains("written since"), "{printed}");

    // Errors name the revision that the user typed.
    let printed = run("kvorum undo color --revision 99 --yes || true").await;
    assert!(printed.contains("revision 99 is in the future"), "{printed}");
    let printed = run("kvorum compact 11; kvorum undo color --revision 11 --yes || true").await;
    assert!(printed.contains("undoing revision 11 needs the values before it"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn printed_undo_command_works_after_a_failover() {
    let (mut cluster, operator) = (Builder::new().bootstrap(3).await, Operator::new());
    let script = format!(
        "kvorum put a1 v; kvorum put a2 v; kvorum del --prefix a --endpoints {}",
        cluster.addrs().join(",")
    );
    let line = undo_command_for(&script, &operator, &cluster).await;
    assert!(line.ends_with(&cluster.addrs().join(",")), "{line}");
    cluster.node(1).kill();
    cluster.leader().await;
    assert!(operator.ok(&line, &cluster).await.contains("restored 2 keys"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_commands_split_only_the_keys_of_kubernetes() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    let client = Client::builder().endpoints([cluster.addr(1)]).build().unwrap();
    let mut watch = client.watch(WatchOptions::default());
    assert!(matches!(watch.message().await, Ok(WatchMessage::Created { .. })));
    let mut expect = async |command: &str, keys_per_revision: &[usize]| {
        let printed = operator.ok(command, &cluster).await;
        assert_eq!(printed.contains("not atomic"), keys_per_revision.len() > 1, "{command}: {printed}");
        for keys in keys_per_revision {
            let events = loop {
                if let WatchMessage::Change { events, .. } = watch.message().await.unwrap() {
                    break events;
                }
            };
            assert_eq!(events.len(), *keys, "{command}");
        }
        printed.lines().find_map(|line| Some(format!("{} --yes", line.strip_prefix("to undo: ")?)))
    };
    let import = |prefix| format!(r#"printf '{{"key":"{prefix}%s","value":"v"}}\n' a b c | kvorum import"#);

    expect(&import("/k8s/"), &[3]).await;
    let undo = expect("kvorum del --prefix /k8s/ --one-per-revision", &[1; 3]).await.unwrap();
    expect(&undo, &[3]).await;
    let stores: [(&[&str], &str, &[usize]); 4] = [
        (&["compact_rev_key"], "/k8s/", &[1; 3]),
        (&["compact_rev_key"], "config/", &[3]),
        (&["/registry/web1"], "config/", &[3]),
        (&["/registry/web1", "compact_rev_key"], "/k8s/", &[3]),
    ];
    for (signs, prefix, revisions) in stores {
        for sign in signs {
            expect(&format!("kvorum put {sign} v"), &[1]).await;
        }
        expect(&import(prefix), revisions).await;
        let undo = expect(&format!("kvorum del --prefix {prefix}"), revisions).await.unwrap();
        expect(&undo, revisions).await;
        for sign in signs {
            expect(&format!("kvorum del {sign}"), &[1]).await;
        }
    }
    expect("kvorum del --prefix config/", &[3]).await;

    // Only the keys that are to be written reveal Kubernetes here.
    expect(&import("/registry/"), &[1; 3]).await;
    let undo = expect("kvorum del --prefix / --one-per-revision=false", &[6]).await.unwrap();
    expect(&undo, &[3, 1, 1, 1]).await;

    // The keys on either side of Kubernetes' stay together.
    let mixed = r#"printf '{"key":"/%s","value":"v"}\n' a b registry/a registry/b y z | kvorum import"#;
    expect(mixed, &[2, 1, 1, 2]).await;
    let before = cluster.converge().await.revision;
    assert!(operator.ok("kvorum del --prefix /", &cluster).await.contains("not atomic"));
    assert_eq!(cluster.converge().await.revision, before + 5);
}
