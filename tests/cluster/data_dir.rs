//! Tests that a node rejects invalid data directories.

use std::fs;
use std::process::{Command, Output};

use crate::support::cluster::Builder;
use crate::support::node::{binary, free_addr};

/// Runs a node that is expected to reject its data directory and exit.
fn serve(id: u64, data_dir: &std::path::Path) -> Output {
    let mut command = Command::new(binary());
    command.args(["serve", "--id", &id.to_string(), "--http-addr", &free_addr(), "--data-dir"]);
    command.arg(data_dir).output().unwrap()
}

#[track_caller]
fn assert_rejected(output: &Output, code: i32, reason: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(reason), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_dir_in_use_or_of_other_node_is_rejected_and_untouched() {
    let mut cluster = Builder::new().bootstrap(1).await;
    cluster.put(1, "k", "v").await.ok();
    let data_dir = cluster.nodes[&1].data_dir();
    assert_rejected(&serve(1, &data_dir), 1, "in use by a running process");
    cluster.node(1).terminate().await;
    assert_rejected(&serve(2, &data_dir), 2, "--id 1");
    cluster.node(1).start().await;
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_stops_when_its_data_dir_or_log_is_moved_away() {
    let mut cluster = Builder::new().bootstrap(1).await;
    cluster.put(1, "k", "v").await.ok();
    let data_dir = cluster.nodes[&1].data_dir();
    for dir in [data_dir.join("log"), data_dir] {
        fs::rename(&dir, dir.with_extension("old")).unwrap();
        assert_eq!(cluster.node(1).wait_for_exit().await, Some(1));
        fs::rename(dir.with_extension("old"), &dir).unwrap();
        cluster.node(1).start().await;
        assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
    }
    assert!(cluster.nodes[&1].log().contains("deleted, moved or replaced"));
}

#[test]
fn server_binary_contains_no_mutants() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(binary());
    command.args(["serve", "--id", "1", "--http-addr", &free_addr(), "--data-dir"]).arg(file.path());
    // An active mutant would be announced before the node finds that the path is not a directory.
    let output = command.env("KVORUM_MUTANT", "forget-vote").output().unwrap();
    assert_rejected(&output, 1, file.path().to_str().unwrap());
    assert!(!String::from_utf8_lossy(&output.stderr).contains("PLANTED BUG"));
}

/// As when the log's separate disk is not mounted: the node must not start with an empty log instead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_dir_without_log_is_rejected_until_log_returns() {
    let mut cluster = Builder::new().bootstrap(1).await;
    cluster.put(1, "k", "v").await.ok();
    let data_dir = cluster.nodes[&1].data_dir();
    cluster.node(1).terminate().await;
    fs::rename(data_dir.join("log"), data_dir.join("elsewhere")).unwrap();
    assert_rejected(&serve(1, &data_dir), 1, "the Raft log is missing");
    fs::remove_dir(data_dir.join("log")).unwrap();
    fs::rename(data_dir.join("elsewhere"), data_dir.join("log")).unwrap();
    cluster.node(1).start().await;
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_dir_with_unrecoverable_state_is_rejected_until_state_returns() {
    let mut cluster =
        Builder::new().options(|options| options.raft_log_entries_to_keep = Some(0)).bootstrap(1).await;
    cluster.put(1, "k", "v").await.ok();
    cluster.http.call("POST", cluster.addr(1), "/v1/snapshot", &[], "").await.ok();
    let data_dir = cluster.nodes[&1].data_dir();
    cluster.node(1).terminate().await;
    for dir in ["state", "snapshots"] {
        fs::rename(data_dir.join(dir), data_dir.join(format!("{dir}-elsewhere"))).unwrap();
    }
    assert_rejected(&serve(1, &data_dir), 1, "the state is missing");
    for dir in ["state", "snapshots"] {
        fs::remove_dir_all(data_dir.join(dir)).unwrap();
        fs::rename(data_dir.join(format!("{dir}-elsewhere")), data_dir.join(dir)).unwrap();
    }
    cluster.node(1).start().await;
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
}

#[test]
fn unrelated_directory_is_rejected_and_untouched() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("thesis.tex"), "precious").unwrap();
    assert_rejected(&serve(1, dir.path()), 2, "neither empty nor a Kvorum data directory");
    let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["thesis.tex"]);
}

#[test]
fn unwritable_data_dir_is_rejected_with_the_user_to_give_it_to() {
    // Not even root may write there.
    let remedy = format!("chown -R {} /proc/sys/kvorum", rustix::process::geteuid().as_raw());
    assert_rejected(&serve(1, "/proc/sys/kvorum".as_ref()), 1, &remedy);
}

#[test]
fn data_dir_is_quoted_in_the_suggested_command() {
    let remedy = format!("`chown -R {} '/proc/sys/my data'`", rustix::process::geteuid().as_raw());
    assert_rejected(&serve(1, "/proc/sys/my data".as_ref()), 1, &remedy);
}

#[test]
fn data_dir_of_newer_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("IDENTITY"), r#"{"format":99,"node_id":1}"#).unwrap();
    assert_rejected(&serve(1, dir.path()), 1, "format 99");
}
