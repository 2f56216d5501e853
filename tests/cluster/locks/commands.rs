//! Tests how `kvorum lock` starts and stops its command.
//!
//! A command and its children share the CLI's standard output, so that ends only when all of them have exited.

use crate::cli::Cli;
use crate::support::cluster::Builder;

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
