//! Tests that an undo to before a cutover tells leased keys from ordinary ones.

use kvorum_api::MIGRATION_LEASE;
use serde_json::Value;

use super::cutover::{Migration, run};
use super::{etcd_addr, with_grpc};
use crate::cli::Cli;

/// Undoes all changes under `app/` since `revision`, and returns the names of the keys that then exist.
async fn undo(cli: &Cli, revision: i64, options: &[&str]) -> Vec<String> {
    let since = revision.to_string();
    cli.ok(&[&["undo", "app/", "--since", &since, "--yes"], options].concat()).await;
    let scan: Value = serde_json::from_str(&cli.ok(&["scan", "app/", "--json"]).await).unwrap();
    let items = scan["items"].as_array().unwrap().iter();
    items.map(|item| item["key"].as_str().unwrap().trim_start_matches("app/").to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_to_before_the_cutover_skips_locks_whenever_they_were_released() {
    let migration = Migration::after(&[
        "lease grant 10m --id 1",
        "lease grant 10m --id 2",
        "put app/config good",
        "put app/held v --lease 1",
        "put app/leased-later v",
        "put app/released-after-cutover v --lease 2",
        "put app/released-before-save v --lease 1",
        "put app/released-in-replay v --lease 1",
        "del app/released-before-save",
    ])
    .await;
    let saved = migration.old.converge().await.revision;
    let old = Cli::new(&migration.old);
    run(&old, &["put app/replayed v --lease 1"]).await;
    let replayed = migration.old.converge().await.revision;
    run(&old, &["del app/replayed", "del app/released-in-replay"]).await;
    run(&old, &["del app/config", "put app/leased-later v --lease 2"]).await;

    // Until the cutover, the new cluster has no lease that a client could use.
    let new = Cli::new(&migration.new);
    assert_eq!(new.ok(&["lease", "list"]).await, "");
    let listed = migration.new.http.get(migration.new.addr(1), "/v1/leases").await.ok().json();
    assert!(listed["leases"].as_array().unwrap().is_empty(), "{listed}");

    migration.cut_over(&["--json"], async |call| call).await.summary();
    assert_eq!(new.code(&["lease", "show", &MIGRATION_LEASE.to_string()]).await, Some(3));
    run(&new, &["lease revoke 2"]).await;

    for revision in [saved - 1, replayed] {
        for options in [&[][..], &["--include-leased", "--delete-created"]] {
            assert_eq!(undo(&new, revision, options).await, ["config", "held", "leased-later"]);
        }
    }
    let all = ["config", "held", "leased-later", "released-after-cutover", "released-in-replay", "replayed"];
    assert_eq!(undo(&new, replayed, &["--include-expired"]).await, all);
    assert!(new.ok(&["lease", "show", "1", "--keys"]).await.ends_with("\napp/held\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_skips_a_lock_that_was_replayed_on_an_empty_cluster() {
    let old = with_grpc().bootstrap(1).await;
    let new = with_grpc().second_cluster().bootstrap(1).await;
    let cli = Cli::new(&old);
    run(&cli, &["lease grant 10m --id 1", "put app/config good", "put app/lock v --lease 1"]).await;
    let good = old.converge().await.revision;
    run(&cli, &["lease revoke 1", "del app/config"]).await;

    let from = etcd_addr(&old).await;
    let to = etcd_addr(&new).await;
    cli.ok(&["migrate", "--from", &from, "--to", &to, "--cutover"]).await;
    assert_eq!(undo(&Cli::new(&new), good, &[]).await, ["config"]);
}
