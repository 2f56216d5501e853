//! Tests whom `kvorum lock` admits, and when.

use std::time::{Duration, Instant};

use crate::cli::{Cli, wait_for_count};
use crate::support::cluster::Builder;

/// Runs `true` under the lock `name` if it is free, and returns the exit code.
async fn try_lock(cli: &Cli, name: &str, flags: &[&str]) -> Option<i32> {
    cli.code(&[&["lock", name, "--wait", "0s"][..], flags, &["--", "true"][..]].concat()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hold_outlasts_the_command_and_a_killed_cli() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    assert_eq!(try_lock(&cli, "exited", &["--hold", "1h"]).await, Some(0));
    assert_eq!(try_lock(&cli, "exited", &["--hold", "1h"]).await, Some(4));
    assert_eq!(try_lock(&cli, "exited", &[]).await, Some(4));
    wait_for_count(&cluster, "exited/", 1).await;

    let mut holder = cli.start(&["lock", "killed", "--ttl", "5s", "--hold", "1h"]);
    holder.line().await;
    holder.signal("KILL");
    wait_for_count(&cluster, "killed/", 1).await;
    assert_eq!(try_lock(&cli, "killed", &[]).await, Some(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hold_counts_from_the_acquisition_and_precedes_earlier_waiters() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let mut first = cli.start(&["lock", "l"]);
    first.line().await;
    let mut second = cli.start(&["lock", "l", "--hold", "4s", "--", "true"]);
    wait_for_count(&cluster, "l/", 3).await;
    let mut third = cli.start(&["lock", "l", "--", "true"]);
    wait_for_count(&cluster, "l/", 4).await;

    let released_at = Instant::now();
    first.signal("INT");
    assert_eq!(second.exit_code().await, Some(0));
    assert_eq!(third.exit_code().await, Some(0));
    assert!(released_at.elapsed() >= Duration::from_secs(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hold_ends_with_a_longer_command_or_one_that_cannot_start() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    cli.ok(&["lock", "l", "--hold", "100ms", "--", "sleep", "0.2"]).await;
    assert_eq!(try_lock(&cli, "l", &[]).await, Some(0));
    assert_eq!(cli.code(&["lock", "l", "--hold", "1h", "--", "/nowhere/at/all"]).await, Some(1));
    assert_eq!(try_lock(&cli, "l", &[]).await, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limit_admits_the_oldest_when_any_holder_leaves() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let mut clients = Vec::new();
    for count in 1..=4 {
        clients.push(cli.start(&["lock", "l", "--limit", "2", "--ttl", "1h"]));
        wait_for_count(&cluster, "l/", count).await;
    }
    clients[0].line().await;
    clients[1].line().await;
    assert_eq!(try_lock(&cli, "l", &["--limit", "2"]).await, Some(4));

    // The oldest holder is not the predecessor of any waiter.
    clients[0].signal("INT");
    clients[2].line().await;
    clients[3].signal("INT");
    assert_eq!(clients[3].next_line().await, None, "the last one was never admitted");
    clients[2].signal("INT");
    wait_for_count(&cluster, "l/", 1).await;
    assert_eq!(try_lock(&cli, "l", &["--limit", "2"]).await, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limit_refuses_another_limit_and_never_passes_a_key_without_one() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    assert_eq!(try_lock(&cli, "l", &["--limit", "3", "--hold", "1h"]).await, Some(0));
    for flags in [&["--limit", "2", "--hold", "1h"][..], &["--limit", "1"][..], &[][..]] {
        assert_eq!(try_lock(&cli, "l", flags).await, Some(1), "{flags:?}");
    }
    wait_for_count(&cluster, "l/", 1).await;
    assert_eq!(try_lock(&cli, "l", &["--limit", "3"]).await, Some(0));

    // A key like that of an etcd client, which takes the lock as soon as it is the oldest.
    cli.ok(&["put", "l/ab1", "etcd"]).await;
    assert_eq!(try_lock(&cli, "l", &["--limit", "3"]).await, Some(4));
    cli.ok(&["del", "--prefix", "l/limit-3/"]).await;
    assert_eq!(try_lock(&cli, "l", &["--limit", "3"]).await, Some(1));
}
