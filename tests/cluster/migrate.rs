//! A cluster that takes the place of another one. Both are Kvorum's here; `tests/etcd/migrate.sh` does the
//! same with an etcd, there and back.

use serde_json::{Value, json};

use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster};

fn with_grpc() -> Builder {
    Builder::new().options(|options| options.grpc_addr = Some("127.0.0.1:0".to_owned()))
}

/// The address at which node 1 serves etcd's API.
async fn place(cluster: &TestCluster) -> String {
    cluster.status(1).await.grpc_addr.unwrap()
}

/// Sets `count` keys, which begin with `prefix`, in a few transactions.
async fn put_many(cluster: &TestCluster, prefix: &str, count: usize) {
    let put = |number: usize| json!({ "put": { "key": format!("{prefix}{number:04}"), "value": "v" } });
    let operations: Vec<_> = (0..count).map(put).collect();
    cluster.http.post(cluster.addr(1), "/v1/batch", &json!({ "operations": operations })).await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_goes_on_with_the_revisions_the_history_and_the_leases_of_the_old_one() {
    let old = with_grpc().form(1).await;
    let cli = Cli::of(&old);
    for value in ["first", "second"] {
        old.put(1, "k-a", value).await.ok();
    }
    let first = old.scan(1, "k-a", "linearizable").await["k-a"].revision - 1;
    put_many(&old, "k-many-", 300).await;
    cli.ok(&["lease", "grant", "10m", "--id", "7"]).await;
    cli.ok(&["put", "leased", "v", "--lease", "7"]).await;

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("old.db");
    let (file, from) = (file.to_str().unwrap(), place(&old).await);
    let saved = cli.ok(&["migrate", "--from", &from, "--save", file, "--json"]).await;
    let saved: Value = serde_json::from_str(&saved).unwrap();
    assert_eq!(saved["revision"], old.settle().await.revision);
    let mut new = with_grpc().beside_another().start(0).await;
    new.place_node(1);
    let data = new.nodes[&1].data_dir();
    let data = data.to_str().unwrap();
    let told = cli.ok(&["restore", "--from", file, "--data-dir", data, "--keep-revisions"]).await;
    assert!(told.contains("--http-addr HOST:PORT --grpc-addr HOST:2379\n"), "{told}");
    new.node(1).start().await;
    new.leader().await;
    // It has the history from revision 1 on, and yet it did not begin empty.
    assert_eq!(Cli::of(&new).code(&["diff", "--from", "1d ago"]).await, Some(3));

    // More at once than a transaction has operations side by side.
    cli.ok(&["del", "--prefix", "k-many-"]).await;
    put_many(&old, "k-later-", 300).await;
    old.put(1, "k-a", "third").await.ok();
    let (keys, revision) = (old.scan(1, "k-", "linearizable").await, old.settle().await.revision);
    let to = place(&new).await;
    let migrate = ["migrate", "--from", &from, "--to", &to, "--cutover", "--json"];
    let done: Value = serde_json::from_str(&cli.ok(&migrate).await).unwrap();
    assert_eq!((&done["cutover_revision"], &done["leases"]), (&json!(revision), &json!(1)), "{done}");
    assert_eq!((keys.len(), &done["keys"]), (301, &json!(302)));

    assert_eq!(new.scan(1, "k-", "linearizable").await, keys);
    let there = Cli::of(&new);
    let lease = there.ok(&["lease", "show", "7", "--keys"]).await;
    assert!(lease.contains("of 600 s\nleased"), "{lease}");
    for (revision, value) in [(first, "first"), (first + 1, "second"), (revision, "third")] {
        assert_eq!(there.ok(&["get", "k-a", "--revision", &revision.to_string()]).await, value);
    }
    new.put(1, "k-a", "fourth").await.ok();
    assert_eq!(old.put(1, "k-a", "lost").await.status, 500, "the old cluster takes no writes");
    assert_eq!(cli.code(&migrate).await, Some(1), "what was handed over is not taken up again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_is_no_copy_is_left_alone_and_an_empty_one_gets_all_of_the_history() {
    let old = with_grpc().form(1).await;
    for number in 0..5 {
        old.put(1, "k-a", &number.to_string()).await.ok();
    }
    let (cli, from) = (Cli::of(&old), place(&old).await);
    let other = with_grpc().beside_another().form(1).await;
    other.put(1, "k-b", "other").await.ok();
    let to = place(&other).await;
    assert_eq!(cli.code(&["migrate", "--from", &from, "--to", &to, "--cutover"]).await, Some(4));
    assert_eq!(other.scan(1, "k-", "linearizable").await.len(), 1);
    assert_eq!(cli.code(&["migrate", "--from", &from, "--to", &from, "--cutover"]).await, Some(4));
    old.put(1, "k-a", "last").await.ok();

    let new = with_grpc().beside_another().form(1).await;
    let to = place(&new).await;
    cli.ok(&["migrate", "--from", &from, "--to", &to, "--cutover", "--no-alarms"]).await;
    old.put(1, "k-a", "goes on").await.ok();
    let there = Cli::of(&new);
    assert_eq!(there.ok(&["get", "k-a"]).await, "last");
    assert_eq!(there.ok(&["get", "k-a", "--revision", "2"]).await, "0");
}
