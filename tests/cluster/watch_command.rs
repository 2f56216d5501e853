//! Tests `kvorum watch -- COMMAND`. The command shares the CLI's standard output.

use crate::cli::{Cli, RunningCommand};
use crate::support::cluster::Builder;

/// Returns the next listing that `cat` has printed.
async fn listing(watch: &mut RunningCommand) -> String {
    let mut text = String::new();
    while !text.ends_with("\"more\":false}\n") {
        text += &watch.line().await;
        text.push('\n');
    }
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_gets_what_scan_prints_at_the_start_and_after_each_change() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let scan = ["scan", "web/", "-o", "json"];
    let mut watch = cli.start(&["watch", "--prefix", "web/", "--", "sh", "-c", "cat; exit 1"]);
    assert_eq!(listing(&mut watch).await, cli.ok(&scan).await);

    cli.ok(&["put", "other", "v"]).await;
    for change in [["put", "web/a", "1\n"], ["put", "web/b", "2"], ["del", "--prefix", "web/"]] {
        cli.ok(&change).await;
        assert_eq!(listing(&mut watch).await, cli.ok(&scan).await, "{change:?}");
    }

    cluster.node(1).kill();
    cluster.node(1).start().await;
    cli.ok(&["put", "web/c", "3", "--timeout", "1m"]).await;
    assert_eq!(listing(&mut watch).await, cli.ok(&scan).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_during_a_run_cause_one_more() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let gate = dir.path().join("gate");
    let script = r#"cat; until [ -e "$0" ]; do sleep 0.05; done"#;
    let mut watch = cli.start(&["watch", "k", "--", "sh", "-c", script, gate.to_str().unwrap()]);
    listing(&mut watch).await;

    for number in 0..20 {
        cluster.put(1, "k", &format!("v{number}")).await.ok();
    }
    cluster.put(1, "k2", "neighbor").await.ok();
    std::fs::write(&gate, "").unwrap();
    let second = listing(&mut watch).await;
    assert!(second.contains("v19") && !second.contains("neighbor"), "{second}");

    cli.ok(&["put", "k", "last"]).await;
    assert!(listing(&mut watch).await.contains("last"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_need_not_read_a_large_input() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let value = "v".repeat(500_000);
    cluster.put(1, "k", &value).await.ok();
    let mut watch = cli.start(&["watch", "k", "--", "sh", "-c", "echo ran"]);
    assert_eq!(watch.line().await, "ran");
    cluster.put(1, "k", &value).await.ok();
    assert_eq!(watch.line().await, "ran");

    // Nor does the full pipe hold up a signal.
    let script = "trap 'echo term; exit 9' TERM; echo started; while :; do sleep 0.1; done 2>/dev/null";
    let mut watch = cli.start(&["watch", "k", "--", "sh", "-c", script]);
    assert_eq!(watch.line().await, "started");
    watch.signal("TERM");
    assert_eq!(watch.line().await, "term");
    assert_eq!(watch.exit_code().await, Some(9));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_and_its_children_die_with_killed_watch() {
    let cluster = Builder::new().bootstrap(1).await;
    let mut watch =
        Cli::new(&cluster).start(&["watch", "k", "--", "sh", "-c", "sleep 600 & echo started; wait"]);
    assert_eq!(watch.line().await, "started");
    watch.signal("KILL");
    assert_eq!(watch.next_line().await, None);
}
