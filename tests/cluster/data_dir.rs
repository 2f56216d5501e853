//! Data folders that a node must not use, and those of earlier releases, which it must.

use std::ffi::OsStr;
use std::fs;
use std::process::{Command, Output};

use crate::cli::Cli;
use crate::support::cluster::Builder;
use crate::support::node::{binary, free_addr};

/// Starts a node that is expected to refuse its folder at once.
fn serve(id: u64, data_dir: &std::path::Path) -> Output {
    let mut command = Command::new(binary());
    command.args(["serve", "--id", &id.to_string(), "--http-addr", &free_addr(), "--data-dir"]);
    command.arg(data_dir).output().unwrap()
}

#[track_caller]
fn assert_refused(output: &Output, why: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains(why), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_in_use_or_of_another_node_is_refused_and_unharmed() {
    let mut cluster = Builder::new().form(1).await;
    cluster.put(1, "k", "v").await.ok();
    let data_dir = cluster.nodes[&1].data_dir();
    assert_refused(&serve(1, &data_dir), "in use by a running process");
    cluster.node(1).terminate().await;
    assert_refused(&serve(2, &data_dir), "--id 1");
    cluster.node(1).start().await;
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
}

#[test]
fn the_server_has_no_planted_bug_to_wake() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(binary());
    command.args(["serve", "--id", "1", "--http-addr", &free_addr(), "--data-dir"]).arg(file.path());
    // It would say so before it finds that this is no folder.
    let output = command.env("KVORUM_MUTANT", "forget-vote").output().unwrap();
    assert_refused(&output, file.path().to_str().unwrap());
    assert!(!String::from_utf8_lossy(&output.stderr).contains("PLANTED BUG"));
}

/// As when the log's own disk is not mounted: the node must not take its place with an empty log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_without_its_log_is_refused_and_good_again_with_it() {
    let mut cluster = Builder::new().form(1).await;
    cluster.put(1, "k", "v").await.ok();
    let data_dir = cluster.nodes[&1].data_dir();
    cluster.node(1).terminate().await;
    fs::rename(data_dir.join("log"), data_dir.join("elsewhere")).unwrap();
    assert_refused(&serve(1, &data_dir), "the Raft log is missing");
    fs::remove_dir(data_dir.join("log")).unwrap();
    fs::rename(data_dir.join("elsewhere"), data_dir.join("log")).unwrap();
    cluster.node(1).start().await;
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_whose_state_can_t_be_made_again_is_refused_and_good_again_with_it() {
    let mut cluster =
        Builder::new().options(|options| options.raft_log_entries_to_keep = Some(0)).form(1).await;
    cluster.put(1, "k", "v").await.ok();
    cluster.http.call("POST", cluster.addr(1), "/v1/snapshot", &[], "").await.ok();
    let data_dir = cluster.nodes[&1].data_dir();
    cluster.node(1).terminate().await;
    for folder in ["state", "snapshots"] {
        fs::rename(data_dir.join(folder), data_dir.join(format!("{folder}-elsewhere"))).unwrap();
    }
    assert_refused(&serve(1, &data_dir), "the state is missing");
    for folder in ["state", "snapshots"] {
        fs::remove_dir_all(data_dir.join(folder)).unwrap();
        fs::rename(data_dir.join(format!("{folder}-elsewhere")), data_dir.join(folder)).unwrap();
    }
    cluster.node(1).start().await;
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
}

#[test]
fn a_folder_of_something_else_is_refused_and_unharmed() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("thesis.tex"), "precious").unwrap();
    assert_refused(&serve(1, folder.path()), "neither empty nor a Kvorum data folder");
    let names: Vec<_> =
        fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["thesis.tex"]);
}

#[test]
fn a_folder_of_a_newer_format_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("IDENTITY"), r#"{"format":99,"node_id":1}"#).unwrap();
    assert_refused(&serve(1, folder.path()), "format 99");
}

/// Each folder was left by a release, with the answers that it gave; `tests/format_fixtures/make.sh` made them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_folders_of_all_releases_are_read_and_written_on() {
    let folders = crate::support::repository().join("tests/format_fixtures");
    let files = fs::read_dir(folders).unwrap().map(|entry| entry.unwrap().path());
    let recorded: Vec<_> = files.filter(|path| path.extension() == Some(OsStr::new("txt"))).collect();
    assert!(!recorded.is_empty());
    for answers in recorded {
        let mut cluster = Builder::new().start(1).await;
        cluster.node(1).terminate().await;
        let data = cluster.nodes[&1].data_dir();
        fs::remove_dir_all(&data).unwrap();
        let packed = answers.with_extension("tar.gz");
        let mut unpack = Command::new("tar");
        unpack.args(["--strip-components=1", "-xzf"]).arg(packed).arg("-C").arg(&data);
        fs::create_dir(&data).unwrap();
        assert!(unpack.status().unwrap().success());
        cluster.node(1).start().await;
        cluster.leader().await;

        let cli = Cli::of(&cluster);
        let asked = fs::read_to_string(&answers).unwrap();
        for asked in asked.strip_prefix("$ ").unwrap().split("\n$ ") {
            let (command, answer) = asked.split_once('\n').unwrap();
            let words: Vec<_> = command.split(' ').collect();
            assert_eq!(
                cli.ok(&words).await.trim_end(),
                answer.trim_end(),
                "{command}, {}",
                answers.display()
            );
        }
        cluster.put(1, "versions", "next").await.ok();
        assert_eq!(cluster.get(1, "versions", "linearizable").await.as_deref(), Some("next"));
    }
}
