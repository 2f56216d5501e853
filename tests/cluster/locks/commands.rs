//! Tests how `kvorum lock` and `kvorum elect` start and stop their command.
//!
//! A command and its children share the CLI's standard output, so that ends only when all of them have exited.

use std::time::{Duration, Instant};

use crate::cli::{Cli, wait_for_count};
use crate::support::cluster::Builder;

/// A script that reports SIGTERM, and goes on.
const STUBBORN: &str = "trap 'echo term' TERM; echo started; while :; do sleep 0.1; done 2>/dev/null";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_and_its_children_die_with_killed_lock() {
    let cluster = Builder::new().bootstrap(1).await;
    let script = "trap '' HUP TERM; sleep 600 & echo started; wait";
    let mut holder = Cli::new(&cluster).start(&["lock", "l", "--", "sh", "-c", script]);
    assert_eq!(holder.line().await, "started");
    holder.signal("KILL");
    assert_eq!(holder.next_line().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_that_exits_by_itself_keeps_its_children() {
    let cluster = Builder::new().bootstrap(1).await;
    let script = "(while kill -0 $PPID 2>/dev/null; do sleep 0.1; done; sleep 1; echo alive) &";
    let mut holder = Cli::new(&cluster).start(&["lock", "l", "--", "sh", "-c", script]);
    assert_eq!(holder.exit_code().await, Some(0));
    assert_eq!(holder.line().await, "alive");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_outlasts_the_children_of_a_stopped_command() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let wrapper = ["--", "sh", "-c", r#"sh -c "$1" & wait"#, "sh", STUBBORN];
    for (flags, seconds) in [(&["--grace", "3s"][..], 3), (&[][..], 10)] {
        let mut holder = cli.start(&[&["lock", "l", "--ttl", "1h"][..], flags, &wrapper[..]].concat());
        assert_eq!(holder.line().await, "started");
        let stopped_at = Instant::now();
        holder.signal("TERM");
        assert_eq!(holder.line().await, "term");

        wait_for_count(&cluster, "l/", 0).await;
        assert!(stopped_at.elapsed() >= Duration::from_secs(seconds), "{flags:?}");
        assert_eq!(holder.next_line().await, None);
        assert_eq!(holder.exit_code().await, Some(143));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grace_follows_a_deleted_key_and_ends_with_sigkill() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    assert_eq!(cli.code(&["lock", "l", "--ttl", "9s", "--grace", "6s", "--", "true"]).await, Some(2));

    // The wrapper dies of SIGTERM at once, and its child still gets the whole grace period.
    let wrapper = ["sh", "-c", r#"sh -c "$1" & wait"#, "sh", STUBBORN];
    let mut holder =
        cli.start(&[&["lock", "l", "--ttl", "1h", "--grace", "5s", "--"][..], &wrapper[..]].concat());
    assert_eq!(holder.line().await, "started");
    let deleted_at = Instant::now();
    cli.ok(&["del", "--prefix", "l/"]).await;
    assert_eq!(holder.line().await, "term");
    assert_eq!(holder.next_line().await, None);
    assert!(deleted_at.elapsed() >= Duration::from_secs(5));
    assert_eq!(holder.exit_code().await, Some(6));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grace_precedes_the_expiry_of_a_lease_that_cannot_be_renewed() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let start =
        |name, script| cli.start(&["lock", name, "--ttl", "12s", "--grace", "4s", "--", "sh", "-c", script]);
    let mut stubborn = start("a", STUBBORN);
    let mut polite = start("b", "trap 'echo term; exit 0' TERM; echo started; while :; do sleep 0.1; done");
    for holder in [&mut stubborn, &mut polite] {
        assert_eq!(holder.line().await, "started");
    }

    cluster.node(1).pause();
    for holder in [&mut stubborn, &mut polite] {
        assert_eq!(holder.line().await, "term");
        assert_eq!(holder.next_line().await, None);
        assert_eq!(holder.exit_code().await, Some(6));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn elect_runs_its_command_while_it_leads() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let mut first =
        cli.start(&["elect", "e", "one", "--ttl", "1h", "--grace", "3s", "--", "sh", "-c", STUBBORN]);
    assert_eq!(first.line().await, "started");
    let leader = cli.start(&["elect", "e", "--observe"]).line().await;
    let key = leader.strip_suffix("\tone").expect("observers see the value");
    let mut second = cli.start(&["elect", "e", "--", "sh", "-c", r#"echo "$KVORUM_LOCK_KEY"; exit 7"#]);
    wait_for_count(&cluster, "e/", 2).await;

    cli.ok(&["del", key]).await;
    assert_eq!(first.line().await, "term");
    assert_eq!(first.exit_code().await, Some(6));
    assert!(second.line().await.starts_with("e/"));
    assert_eq!(second.exit_code().await, Some(7));
    wait_for_count(&cluster, "e/", 0).await;
}
