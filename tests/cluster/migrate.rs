//! Tests migration between two Kvorum clusters. `tests/etcd/migrate.sh` tests migration from and back to a
//! real etcd.

mod cutover;
mod passwords;
mod proxy;
mod renewal_process;
mod renewals;
mod undo;

use kvorum_config::ByteSize;
use serde_json::{Value, json};

use self::renewal_process::RenewalProcess;
use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster};

fn with_grpc() -> Builder {
    Builder::new().options(|options| options.grpc_addr = Some("127.0.0.1:0".to_owned()))
}

/// Returns the address of node 1's etcd API.
async fn etcd_addr(cluster: &TestCluster) -> String {
    cluster.status(1).await.grpc_addr.unwrap()
}

/// Writes `count` keys under `prefix` in a few transactions.
async fn put_many(cluster: &TestCluster, prefix: &str, count: usize) {
    let put = |number: usize| json!({ "put": { "key": format!("{prefix}{number:04}"), "value": "v" } });
    let operations: Vec<_> = (0..count).map(put).collect();
    cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": operations })).await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_preserves_revisions_history_and_leases() {
    let old = with_grpc().bootstrap(1).await;
    let cli = Cli::new(&old);
    for value in ["first", "second"] {
        old.put(1, "k-a", value).await.ok();
    }
    let first = old.scan(1, "k-a", "linearizable").await["k-a"].revision - 1;
    put_many(&old, "k-many-", 300).await;
    cli.ok(&["lease", "grant", "10m", "--id", "7"]).await;
    cli.ok(&["put", "leased", "v", "--lease", "7"]).await;

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("old.db");
    let (file, from) = (file.to_str().unwrap(), etcd_addr(&old).await);
    let saved = cli.ok(&["migrate", "--from", &from, "--save", file, "--json"]).await;
    let saved: Value = serde_json::from_str(&saved).unwrap();
    assert_eq!(saved["revision"], old.converge().await.revision);
    let mut new = with_grpc().second_cluster().start(0).await;
    new.prepare_node(1);
    let data = new.nodes[&1].data_dir();
    let data = data.to_str().unwrap();
    let printed = cli.ok(&["restore", "--from", file, "--data-dir", data, "--keep-revisions"]).await;
    assert!(printed.contains("with grpc_addr for etcd's clients"), "{printed}");
    assert!(!printed.contains("stop all nodes of the old cluster"), "a mirror needs its source: {printed}");
    new.node(1).start().await;
    new.leader().await;
    // The cluster has history from revision 1, but did not start out empty.
    assert_eq!(Cli::new(&new).code(&["diff", "--since", "1d ago"]).await, Some(3));

    // More changes in one revision than a transaction may have operations.
    cli.ok(&["del", "--prefix", "k-many-"]).await;
    put_many(&old, "k-later-", 300).await;
    old.put(1, "k-a", "third").await.ok();
    let (keys, revision) = (old.scan(1, "k-", "linearizable").await, old.converge().await.revision);
    let to = etcd_addr(&new).await;
    let migrate = ["migrate", "--from", &from, "--to", &to, "--cutover", "--json"];
    let report = cli.ok(&migrate).await;
    let _renewals = RenewalProcess::named_in(&report);
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!((&report["cutover_revision"], &report["leases"]), (&json!(revision), &json!(1)), "{report}");
    assert_eq!((keys.len(), &report["keys"]), (301, &json!(302)));

    assert_eq!(new.scan(1, "k-", "linearizable").await, keys);
    let new_cli = Cli::new(&new);
    let lease = new_cli.ok(&["lease", "show", "7", "--keys"]).await;
    assert!(lease.contains("of its 600 s TTL\nleased"), "{lease}");
    for (revision, value) in [(first, "first"), (first + 1, "second"), (revision, "third")] {
        assert_eq!(new_cli.ok(&["get", "k-a", "--revision", &revision.to_string()]).await, value);
    }
    new.put(1, "k-a", "fourth").await.ok();
    assert_eq!(old.put_once(1, "k-a", "lost").await.status, 500, "the old cluster rejects writes");
    assert_eq!(cli.code(&migrate).await, Some(1), "a migration cannot be resumed after cutover");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_rejects_unrelated_target_and_copies_full_history_to_empty_one() {
    let old = with_grpc().bootstrap(1).await;
    for number in 0..5 {
        old.put(1, "k-a", &number.to_string()).await.ok();
    }
    let (cli, from) = (Cli::new(&old), etcd_addr(&old).await);
    let other = with_grpc().second_cluster().bootstrap(1).await;
    other.put(1, "k-b", "other").await.ok();
    let to = etcd_addr(&other).await;
    assert_eq!(cli.code(&["migrate", "--from", &from, "--to", &to, "--cutover"]).await, Some(4));
    assert_eq!(other.scan(1, "k-", "linearizable").await.len(), 1);
    assert_eq!(cli.code(&["migrate", "--from", &from, "--to", &from, "--cutover"]).await, Some(4));
    old.put(1, "k-a", "last").await.ok();

    let new = with_grpc().second_cluster().bootstrap(1).await;
    let to = etcd_addr(&new).await;
    cli.ok(&["migrate", "--from", &from, "--to", &to, "--cutover", "--no-alarms"]).await;
    old.put(1, "k-a", "goes on").await.ok();
    let new_cli = Cli::new(&new);
    assert_eq!(new_cli.ok(&["get", "k-a"]).await, "last");
    assert_eq!(new_cli.ok(&["get", "k-a", "--revision", "2"]).await, "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_names_the_limit_that_a_large_transaction_exceeds() {
    let old = with_grpc().bootstrap(1).await;
    let put = |key| json!({ "put": { "key": key, "value": "v".repeat(1 << 20) } });
    let operations = ["k-a", "k-b", "k-c"].map(put);
    old.http.post(old.addr(1), "/v1/txn", &json!({ "then": operations })).await.ok();
    let limited = with_grpc().options(|options| options.max_request_bytes = Some(ByteSize(2 << 20)));
    let new = limited.second_cluster().bootstrap(1).await;

    let (from, to) = (etcd_addr(&old).await, etcd_addr(&new).await);
    let output = Cli::new(&old).output(&["migrate", "--from", &from, "--to", &to, "--cutover"], b"").await;
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("increase --max-request-bytes on the new cluster"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_gives_each_cluster_only_its_own_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let mut sides = Vec::new();
    for (secret, builder) in [
        ("correct-horse-battery-staple", with_grpc()),
        ("another-horse-another-staple", with_grpc().second_cluster()),
    ] {
        let file = dir.path().join(secret).to_str().unwrap().to_owned();
        std::fs::write(&file, secret).unwrap();
        let cluster = builder.secret(secret).bootstrap(1).await;
        let enable = ["auth", "enable", "--new-password", secret, "--token-file", &file];
        Cli::new(&cluster).ok(&enable).await;
        sides.push((etcd_addr(&cluster).await, file, cluster));
    }
    let [(from, old_secret, old), (to, new_secret, _)] = &sides[..] else { unreachable!() };
    let migrate = async |credentials: &[&str]| {
        let args =
            [&["migrate", "--from", from, "--to", to, "--cutover", "--no-alarms"], credentials].concat();
        String::from_utf8(Cli::new(old).output(&args, b"").await.stderr).unwrap()
    };
    // These would be valid for the side that they are not named for.
    for (credentials, denied) in [
        (&["--token-file", old_secret][..], "the old cluster"),
        (&["--user", "root:correct-horse-battery-staple"], "the old cluster"),
        (&["--from-token-file", old_secret], "the new cluster"),
    ] {
        let error = migrate(credentials).await;
        assert!(error.contains(&format!("error: {denied} at ")), "{error}");
        assert!(error.contains("user name is empty") || error.contains("permission denied"), "{error}");
    }
    let error =
        migrate(&["--from-user", "root:correct-horse-battery-staple", "--token-file", new_secret]).await;
    assert!(!error.contains("error"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_names_a_command_that_unfreezes_a_cluster_with_a_secret_and_no_users() {
    let secret = "correct-horse-battery-staple";
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    std::fs::write(&file, secret).unwrap();
    let file = file.to_str().unwrap();
    let old = with_grpc().secret(secret).bootstrap(1).await;
    let new = with_grpc().second_cluster().bootstrap(1).await;
    let (cli, from, to) = (Cli::new(&old), etcd_addr(&old).await, etcd_addr(&new).await);

    let migrate = ["migrate", "--from", &from, "--to", &to, "--cutover", "--from-token-file", file];
    let summary = cli.ok(&migrate).await;
    let error = String::from_utf8(cli.output(&migrate, b"").await.stderr).unwrap();
    for text in [summary, error] {
        assert!(text.contains("`kvorum alarm disarm --token-file SECRET`"), "{text}");
        assert!(text.contains("end the process that renews leases"), "{text}");
    }
    cli.ok(&["alarm", "disarm", "--token-file", file]).await;
    old.put(1, "k-a", "accepted").await.ok();
}
