//! End-to-end tests of the CLI. Each command runs as a process, as it does for users and scripts, and knows
//! only the cluster's endpoints.

use std::path::Path;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use kvorum_core::NodeId;
use kvorum_etcd_snapshot as etcd;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::support::cluster::{Builder, TestCluster};
use crate::support::node::binary;
use crate::support::{WAIT_TIMEOUT, eventually};

/// Runs CLI commands with all of a cluster's nodes as endpoints, in ID order.
pub(crate) struct Cli {
    endpoints: String,
}

impl Cli {
    pub(crate) fn new(cluster: &TestCluster) -> Self {
        Self { endpoints: cluster.addrs().join(",") }
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(binary());
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("KVORUM_") {
                command.env_remove(name);
            }
        }
        // Ignore the developer's saved login contexts.
        command.args(args).env("KVORUM_ENDPOINTS", &self.endpoints).env("XDG_CONFIG_HOME", "/nonexistent");
        command.env("XDG_STATE_HOME", env!("CARGO_TARGET_TMPDIR"));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
        command
    }

    /// Spawns a long-running command.
    pub(crate) fn start(&self, args: &[&str]) -> RunningCommand {
        let mut child = self.command(args).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap()).lines();
        RunningCommand { child, stdout }
    }

    /// Runs a command to completion.
    pub(crate) async fn output(&self, args: &[&str], input: &[u8]) -> Output {
        let mut child = self.command(args).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let exchange = async {
            // A command that needs no input may exit before reading it.
            let written = async move { stdin.write_all(input).await };
            tokio::join!(child.wait_with_output(), written).0
        };
        tokio::time::timeout(WAIT_TIMEOUT, exchange).await.expect("the command exits").unwrap()
    }

    /// Runs a command, asserts that it succeeds, and returns its stdout.
    pub(crate) async fn ok(&self, args: &[&str]) -> String {
        let output = self.output(args, b"").await;
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command and returns its exit code.
    pub(crate) async fn code(&self, args: &[&str]) -> Option<i32> {
        self.output(args, b"").await.status.code()
    }
}

/// Returns the first tab-separated field of each line, such as the IDs from `lease list`.
pub(crate) fn first_column(text: &str) -> String {
    text.lines().filter_map(|line| line.split('\t').next()).collect::<Vec<_>>().join("\n")
}

/// A running command and its stdout.
pub(crate) struct RunningCommand {
    child: Child,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl RunningCommand {
    /// Returns the next line of output, or `None` at EOF.
    pub(crate) async fn next_line(&mut self) -> Option<String> {
        tokio::time::timeout(WAIT_TIMEOUT, self.stdout.next_line()).await.expect("a line is printed").unwrap()
    }

    pub(crate) async fn line(&mut self) -> String {
        self.next_line().await.expect("the command prints another line")
    }

    /// Sends a signal. The child has not been reaped, so its PID cannot have been reused.
    pub(crate) fn signal(&self, name: &str) {
        let kill = format!("kill -{name} {}", self.child.id().unwrap());
        assert!(std::process::Command::new("sh").arg("-c").arg(kill).status().unwrap().success());
    }

    /// Waits for the command to exit and returns its exit code.
    pub(crate) async fn exit_code(&mut self) -> Option<i32> {
        tokio::time::timeout(WAIT_TIMEOUT, self.child.wait())
            .await
            .expect("the command exits")
            .unwrap()
            .code()
    }
}

/// Writes key `w-{number}` exactly once, retrying through node failures, and returns the revision.
async fn put(cluster: &TestCluster, node: NodeId, number: usize) -> i64 {
    let path = format!("/v1/kv/w-{number}");
    let idempotency_key = format!("write-{number}");
    let http = cluster.http.with_timeout(Duration::from_secs(10));
    eventually("the write is acknowledged", async || {
        let headers = [("idempotency-key", idempotency_key.as_str())];
        let response = http.send("PUT", cluster.addr(node), &path, &headers, number.to_string()).await;
        match response {
            Ok(response) if (200..300).contains(&response.status) => {
                Ok(response.json()["revision"].as_i64().unwrap())
            }
            Ok(response) => Err(response.text()),
            Err(error) => Err(error.to_string()),
        }
    })
    .await
}

/// Returns the revision and keys of the next change printed by `watch --json`.
async fn json(watch: &mut RunningCommand) -> (i64, Vec<String>) {
    let json: Value = serde_json::from_str(&watch.line().await).unwrap();
    let events = json["events"].as_array().unwrap();
    let keys = events.iter().map(|event| event["key"].as_str().unwrap().to_owned()).collect();
    (json["revision"].as_i64().unwrap(), keys)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_survives_node_failures_without_gaps_or_duplicates() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let next = (cluster.converge().await.revision + 1).to_string();
    let mut watch =
        Cli::new(&cluster).start(&["watch", "--prefix", "w-", "--from-revision", &next, "--json"]);
    let mut written = Vec::new();
    let mut received = Vec::new();
    // The CLI tries its endpoints in order, so each of these nodes is serving the watch when it is killed.
    for victim in [1, 2] {
        for round in 0..2 {
            for _ in 0..4 {
                let number = written.len();
                written.push((put(&cluster, 3, number).await, vec![format!("w-{number}")]));
            }
            if round == 0 {
                received.push(json(&mut watch).await);
                assert!(
                    cluster.counter(victim, "watch_events").await > 0,
                    "the watch is served by an unexpected node"
                );
                cluster.node(victim).kill();
            }
        }
        while received.len() < written.len() {
            received.push(json(&mut watch).await);
        }
        cluster.node(victim).start().await;
        cluster.converge().await;
    }
    assert_eq!(received, written);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_survives_leader_failover() {
    let mut cluster = Builder::new().bootstrap(3).await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let cli = Cli::new(&cluster);
        cluster.node(leader).kill();
        cli.ok(&["put", "round", &round.to_string(), "--timeout", "1m"]).await;
        assert_eq!(cli.ok(&["get", "round", "--timeout", "1m"]).await, round.to_string());
        cluster.node(leader).start().await;
    }
}

/// Counts the keys under `prefix`.
async fn count(cluster: &TestCluster, prefix: &str) -> i64 {
    let path = format!("/v1/kv?prefix={prefix}&count_only=true");
    cluster.http.get(cluster.addr(1), &path).await.ok().json()["count"].as_i64().unwrap()
}

pub(crate) async fn wait_for_count(cluster: &TestCluster, prefix: &str, expected: i64) {
    eventually("the queue has the expected length", async || match count(cluster, prefix).await {
        found if found == expected => Ok(()),
        found => Err(found.to_string()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_exclusive_and_released_when_holder_is_terminated() {
    let cluster = Builder::new().bootstrap(3).await;
    let cli = Cli::new(&cluster);
    let script = r#"echo "$$ $KVORUM_LOCK_REVISION"; exec sleep 100"#;
    // The TTL exceeds the test timeout, so the lock cannot be freed by expiry.
    let mut first = cli.start(&["lock", "l", "--ttl", "10m", "--", "sh", "-c", script]);
    let line = first.line().await;
    let (pid, revision) = line.split_once(' ').unwrap();
    let proc_dir = Path::new("/proc").join(pid);
    assert!(proc_dir.exists());

    let mut second = cli.start(&["lock", "l", "--", "sh", "-c", r#"echo "$KVORUM_LOCK_REVISION"; exit 7"#]);
    wait_for_count(&cluster, "l/", 2).await;
    assert_eq!(cli.code(&["lock", "l", "--wait", "0s", "--", "true"]).await, Some(4));
    assert_eq!(cli.code(&["lock", "l", "--wait", "3s", "--", "true"]).await, Some(4));
    assert_eq!(count(&cluster, "l/").await, 2, "a waiter that times out leaves the queue");

    first.signal("TERM");
    assert_eq!(first.exit_code().await, Some(143));
    assert!(!proc_dir.exists(), "the command outlived its lock");
    let fence = second.line().await;
    assert!(fence.parse::<i64>().unwrap() > revision.parse().unwrap(), "{fence} after {revision}");
    assert_eq!(second.exit_code().await, Some(7));
    assert_eq!(count(&cluster, "l/").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_kills_command_when_lease_is_revoked() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let mut holder = cli.start(&["lock", "l", "--ttl", "2s", "--", "sh", "-c", "echo $$; sleep 100; true"]);
    let proc_dir = Path::new("/proc").join(holder.line().await);
    let lease = cli.ok(&["lease", "list"]).await;
    cli.ok(&["lease", "revoke", &first_column(&lease)]).await;
    assert_eq!(holder.exit_code().await, Some(6));
    assert!(!proc_dir.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn elect_observer_sees_each_leader_change() {
    let cluster = Builder::new().bootstrap(3).await;
    let cli = Cli::new(&cluster);
    let mut observer = cli.start(&["elect", "e", "--observe"]);
    assert_eq!(observer.line().await, "-");
    let mut first = cli.start(&["elect", "e", "one", "--ttl", "10m"]);
    let key = first.line().await;
    assert_eq!(observer.line().await, format!("{key}\tone"));
    let mut second = cli.start(&["elect", "e", "two", "--ttl", "10m"]);
    wait_for_count(&cluster, "e/", 2).await;

    first.signal("INT");
    assert_eq!(first.exit_code().await, Some(0));
    let key = second.line().await;
    assert_eq!(observer.line().await, format!("{key}\ttwo"));
    second.signal("QUIT");
    assert_eq!(second.exit_code().await, Some(0));
    assert_eq!(observer.line().await, "-");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_import_round_trips_binary_data() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let addr = cluster.addr(1);
    let long = b"\x00\x01\"\\\n".repeat(20_000);
    let pairs: [(&str, &[u8]); 6] = [
        ("x%00", b""),
        ("x%0Aline%0D%09", b"\r\n\t\\ \"quoted\""),
        ("x%FF%FE", &[0xff, 0, 0x80]),
        ("x%E2%82%AC", "\u{20ac}\u{2028}\u{1f980}".as_bytes()),
        ("x%2F%22%5C", b"{\"key\":\"x\"}"),
        ("xlong", &long),
    ];
    for (key, value) in pairs {
        cluster.http.put(addr, key, value.to_vec()).await.ok();
    }
    cluster.put(1, "other", "1").await.ok();
    let exported = cli.output(&["export", "--prefix", "x"], b"").await;
    assert!(exported.status.success(), "{exported:?}");

    let remove = json!({ "then": [{ "delete": { "prefix": "x" } }] }).to_string();
    let removed = cli.output(&["txn", "-", "--json"], remove.as_bytes()).await;
    let removed: Value = serde_json::from_slice(&removed.stdout).unwrap();
    assert_eq!(removed["results"][0]["delete"]["deleted"], pairs.len());
    let imported = cli.output(&["import", "-", "--json"], &exported.stdout).await;
    let response: Value = serde_json::from_slice(&imported.stdout).unwrap();
    assert_eq!(
        (imported.status.code(), &response["imported"]),
        (Some(0), &json!(pairs.len())),
        "{imported:?}"
    );
    for (key, value) in pairs {
        let found = cluster.http.get(addr, &format!("/v1/kv/{key}")).await.ok();
        assert!(found.body == value, "{key}: {} bytes", found.body.len());
    }
    assert_eq!(cluster.get(1, "other", "local").await.as_deref(), Some("1"));

    // The export exceeds the pipe buffer, so it hits the closed pipe however fast it is written.
    let mut truncated = cli.command(&["export", "--prefix", "x"]).stderr(Stdio::null()).spawn().unwrap();
    drop(truncated.stdout.take());
    let status =
        tokio::time::timeout(WAIT_TIMEOUT, truncated.wait()).await.expect("the command exits").unwrap();
    assert_eq!(status.code(), Some(141), "a truncated export must not exit with success");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_error_names_rejected_line() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let lines = "{\"key\":\"a\",\"value\":\"1\"}\n\n{\"key\":\"\",\"value\":\"2\"}\n{\"key\":\"c\",\"value\":\"3\"}\n";
    let rejected = cli.output(&["import", "-"], lines.as_bytes()).await;
    let stderr = String::from_utf8(rejected.stderr).unwrap();
    assert_eq!(rejected.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("line 3: put.key is empty") && stderr.contains("--from-line 3"), "{stderr}");
    assert_eq!(cluster.get(1, "a", "local").await.as_deref(), Some("1"));
    assert_eq!(cluster.get(1, "c", "local").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_reports_present_and_absent_previous_values() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    cli.ok(&["put", "k", "old"]).await;
    let document = json!({
        "compare": [{ "key": "k", "target": "value", "relation": "=", "value": "old" }],
        "then": [
            { "put": { "key": "k", "value": "new", "previous": true } },
            { "put": { "key": "n", "value": "1", "previous": true } },
            { "delete": { "key": "none", "previous": true } },
        ],
        "else": [{ "get": { "key": "k" } }],
    });
    let output = cli.output(&["txn", "-", "--json"], document.to_string().as_bytes()).await;
    let response: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((output.status.code(), &response["succeeded"]), (Some(0), &json!(true)));
    let results = response["results"].as_array().unwrap();
    assert_eq!(results[0]["put"]["previous"]["value"], "old");
    let previous =
        |index: usize, name: &str| results[index][name].as_object().unwrap().get("previous").cloned();
    assert_eq!((previous(1, "put"), previous(2, "delete")), (Some(Value::Null), Some(json!([]))));

    let again = cli.output(&["txn", "-"], document.to_string().as_bytes()).await;
    let stdout = String::from_utf8(again.stdout).unwrap();
    assert_eq!(again.status.code(), Some(4));
    assert!(stdout.starts_with("not succeeded") && stdout.ends_with("got 1 of 1\nk\tnew\n"), "{stdout}");

    let duplicate_field = br#"{"then":[{"put":{"key":"k","key":"l","value":"x"}}]}"#;
    assert_eq!(cli.output(&["txn", "-"], duplicate_field).await.status.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_with_only_end_starts_at_first_key() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let from = cluster.put(1, "a", "1").await.ok().json()["revision"].to_string();
    let mut watch = cli.start(&["watch", "--end", "c", "--from-revision", &from]);
    assert_eq!(watch.line().await, format!("{from}\tput\ta\t1"));
    for key in ["c", "d", "b"] {
        cluster.put(1, key, "2").await.ok();
    }
    let line = watch.line().await;
    assert!(line.ends_with("\tput\tb\t2"), "{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_survives_with_keep_alive_until_revoked() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let granted: Value = serde_json::from_str(&cli.ok(&["lease", "grant", "2s", "--json"]).await).unwrap();
    let (id, ttl) = (granted["id"].to_string(), granted["ttl"].as_u64().unwrap());
    cli.ok(&["put", "k", "v", "--lease", &id]).await;
    assert_eq!(first_column(&cli.ok(&["lease", "list"]).await), id);

    let started = Instant::now();
    let mut keep_alive = cli.start(&["lease", "keep-alive", &id]);
    while started.elapsed() < 2 * Duration::from_secs(ttl) {
        assert_eq!(keep_alive.line().await, format!("lease {id} renewed with TTL {ttl} s"));
    }
    assert!(cli.ok(&["lease", "show", &id, "--keys"]).await.ends_with("\nk\n"));

    assert!(cli.ok(&["lease", "revoke", &id]).await.starts_with(&format!("revoked {id} ")));
    assert_eq!(cluster.get(1, "k", "linearizable").await, None);
    while keep_alive.next_line().await.is_some() {}
    assert_eq!(keep_alive.exit_code().await, Some(3));
    for again in [["lease", "revoke", &id], ["lease", "show", &id]] {
        assert_eq!(cli.code(&again).await, Some(3), "{again:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_commands_manage_users_and_recover_root_password() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    std::fs::write(&file, "of bob\n").unwrap();
    for args in [
        &["user", "add", "bob", "--new-password-file", file.to_str().unwrap()][..],
        &["role", "add", "billing"],
        &["role", "grant", "billing", "readwrite", "invoices/", "--prefix"],
        &["user", "grant", "bob", "billing"],
    ] {
        cli.ok(args).await;
    }
    let enable = ["auth", "enable", "--new-password", "forgotten"];
    assert_eq!(cli.code(&enable).await, Some(1), "enabling auth requires peer authentication");
    cli.ok(&[&enable[..], &["--allow-unauthenticated-peers"]].concat()).await;
    let is_warned = || cluster.nodes[&1].log().contains("peers are not authenticated, so anyone who poses");
    eventually("the node logs a warning", async || is_warned().then_some(()).ok_or_else(String::new)).await;
    assert_eq!(cli.ok(&["auth", "status"]).await, "enabled\n");
    assert_eq!(cli.code(&["get", "invoices/7"]).await, Some(1), "unauthenticated clients are rejected");

    let run = async |(name, password): (&str, &str), args: &[&str]| {
        let mut command = cli.command(args);
        let output =
            command.env("KVORUM_USER", name).env("KVORUM_PASSWORD", password).output().await.unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let (bob, root) = (("bob", "of bob"), ("root", "forgotten"));
    for (user, args, code, expected) in [
        (bob, &["put", "invoices/7", "paid"][..], 0, ""),
        (bob, &["get", "invoices/7"], 0, "paid"),
        (bob, &["put", "payroll/7", "paid"], 1, ""),
        (bob, &["user", "list"], 1, ""),
        (root, &["user", "list"], 0, "bob\nroot\n"),
        (root, &["role", "get", "billing"], 0, "readwrite prefix invoices/\n"),
        (root, &["auth", "can", "bob", "write", "invoices/7"], 0, "yes, through role billing\n"),
        (root, &["auth", "can", "bob", "read", "payroll/7"], 4, "no\n"),
    ] {
        let (exit_code, stdout) = run(user, args).await;
        assert!(exit_code == Some(code) && stdout.contains(expected), "{args:?}: {exit_code:?}, {stdout}");
    }

    let home = tempfile::tempdir().unwrap();
    let login = ["login", "test", "--user", "root:forgotten", "--endpoints", &cli.endpoints];
    let bench = ["bench", "--context", "test", "--ops", "5", "--clients", "1"];
    for args in [&login[..], &["get", "invoices/7"], &["status"], &bench] {
        let mut command = cli.command(args);
        let output =
            command.env_remove("KVORUM_ENDPOINTS").env("XDG_CONFIG_HOME", home.path()).output().await;
        assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{args:?}: {output:?}");
    }

    let token = cluster.nodes[&1].data_dir().join("operator-token");
    let node = ["--endpoints", cluster.addr(1), "--token-file", token.to_str().unwrap()];
    cli.ok(&[&["user", "passwd", "root", "--new-password", "found"], &node[..]].concat()).await;
    for (password, code) in [("forgotten", 1), ("found", 0)] {
        assert_eq!(run(("root", password), &["user", "list"]).await.0, Some(code), "{password}");
    }
}

/// Writes an etcd snapshot whose last write is a put of `k` at `revision`.
fn write_snapshot(path: &Path, revision: i64) {
    let file = std::fs::File::options().read(true).write(true).create(true).truncate(true).open(path);
    let info = etcd::SnapshotInfo {
        term: 1,
        applied_index: 9,
        compact_revision: None,
        cluster_version: None,
        members: Vec::new(),
    };
    let mut writer = etcd::Writer::new(file.unwrap(), info).unwrap();
    let put = etcd::Event::Put(etcd::KeyValue {
        key: "k".into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        value: "v".into(),
        lease: 0,
    });
    writer.push(etcd::Revision { main: revision, sub: 0 }, &put).unwrap();
    writer.finish().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_bump_fails_watches_from_before_restore_as_compacted() {
    let cluster = Builder::new().bootstrap(3).await;
    let cli = Cli::new(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.db");
    write_snapshot(&path, 300);
    let imported = cli.ok(&["import", "--etcd-snapshot", path.to_str().unwrap(), "--json"]).await;
    let imported: Value = serde_json::from_str(&imported).unwrap();
    let bumped = 1_000_000_300;
    assert_eq!((&imported["bumped_revision"], &imported["revision"]), (&json!(bumped), &json!(bumped + 1)));
    assert_eq!(cluster.converge().await.revision, bumped + 1);

    // Writes after the snapshot are lost, and clients that saw them get a compaction error.
    for node in cluster.ids() {
        let stale_watch = cluster.http.get(cluster.addr(node), "/v1/watch?from_revision=305").await;
        let (_, details) = stale_watch.error(410, "compacted");
        assert_eq!(details["oldest"], bumped);
        assert_eq!(cluster.get(node, "k", "linearizable").await.as_deref(), Some("v"));
    }

    // An up-to-date watch is canceled too, but one started after the bump works.
    let from = (bumped + 1).to_string();
    let mut watch = cli.start(&["watch", "k", "--from-revision", &from, "--json"]);
    assert_eq!(json(&mut watch).await, (bumped + 1, vec!["k".to_owned()]));
    let again = bumped + 1_000;
    assert_eq!(
        cli.ok(&["bump-revision", &again.to_string(), "--json"]).await,
        format!("{{\"revision\":{again}}}\n")
    );
    assert_eq!((watch.next_line().await, watch.exit_code().await), (None, Some(1)));
    let mut watch = cli.start(&["watch", "k", "--from-revision", &again.to_string(), "--json"]);
    cli.ok(&["put", "k", "w"]).await;
    assert_eq!(json(&mut watch).await, (again + 1, vec!["k".to_owned()]));

    assert_eq!(cli.code(&["bump-revision", "9000000000000000"]).await, Some(1));
    assert_eq!(cluster.converge().await.revision, again + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_with_a_ttl_keeps_its_lease_only_if_it_writes() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    for code in [0, 4] {
        assert_eq!(cli.code(&["put", "session", "v", "--ttl", "1h", "--if-absent"]).await, Some(code));
    }
    assert_ne!(cli.code(&["put", "", "v", "--ttl", "1h"]).await, Some(0));
    let lease = cli.ok(&["lease", "list"]).await;
    let shown = cli.ok(&["lease", "show", &first_column(&lease), "--keys", "--json"]).await;
    assert!(shown.contains("3600") && shown.contains("session"), "{shown}");
}
