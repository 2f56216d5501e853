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
