//! Tests of `backup`, against mock nodes and on directories of mixed files.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;

use kvorum_mock_server::{MockServer, Step};
use tempfile::TempDir;

use super::*;
use crate::testing::{Captured, parse};

/// 2023-11-14 22:13:20.
const CREATED_MS: u64 = 1_700_000_000_000;

/// Returns a backup with this cluster ID and revision.
fn backup(cluster: &str, revision: i64) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("000010.sst"), "table").unwrap();
    fs::write(dir.path().join("CURRENT"), "MANIFEST-000004\n").unwrap();
    fs::write(dir.path().join("MANIFEST-000004"), "").unwrap();
    let header = Header {
        cluster_id: cluster.to_owned(),
        node_id: 2,
        revision,
        compacted: 3,
        state_hash: 0xab,
        created_ms: CREATED_MS,
        release: "0.1.0".to_owned(),
    };
    let mut bytes = Vec::new();
    let packed = kvorum_backup_format::pack(dir.path(), &header, |chunk| {
        bytes.extend_from_slice(&chunk);
        Ok(())
    });
    packed.unwrap();
    bytes
}

/// Starts a mock node that sends this backup on every request.
async fn node(bytes: &[u8]) -> MockServer {
    MockServer::steps([Step::Stream { body: bytes.to_vec(), keep_open: false }]).await
}

/// Lists the file names in a directory.
fn names(dir: &TempDir) -> Vec<String> {
    let entries = fs::read_dir(dir.path()).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Runs an offline `backup` subcommand, replacing `DIR` with the directory.
async fn run(dir: &TempDir, line: &str) -> (Exit, Captured) {
    let dir = dir.path().to_str().unwrap();
    let words: Vec<_> = line.split(' ').map(|word| word.replace("DIR", dir)).collect();
    let words: Vec<_> = ["backup"].into_iter().chain(words.iter().map(String::as_str)).collect();
    let mut captured = Captured::default();
    let exit = crate::run_with(parse(&words).unwrap(), clap::Command::default, &mut captured.io()).await;
    (exit, captured)
}

#[tokio::test]
async fn create_names_file_by_revision_and_time() {
    let bytes = backup("00000000000000ab", 42);
    let (node, dir) = (node(&bytes).await, tempfile::tempdir().unwrap());
    let mut captured = Captured::default();
    let line = ["backup", "create", dir.path().to_str().unwrap()];
    assert_eq!(captured.run(&node, &line).await, Exit::Done, "{}", captured.err());
    let name = "kvorum-42-20231114T221320Z.backup";
    assert_eq!(names(&dir), [name]);
    let path = dir.path().join(name);
    let size = human_size(bytes.len() as u64);
    assert_eq!(captured.out(), format!("{}: revision 42, {size}\n", path.display()));
    assert_eq!(fs::read(&path).unwrap(), bytes);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(node.requests()[0].target, "/v1/backup");
}

#[tokio::test]
async fn create_overwrites_only_with_flag() {
    let bytes = backup("", 42);
    let (node, dir) = (node(&bytes).await, tempfile::tempdir().unwrap());
    let path = dir.path().join("last");
    fs::write(&path, "precious").unwrap();
    let mut line = vec!["backup", "create", path.to_str().unwrap(), "--json", "--consistency", "local"];
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Failed);
    assert!(captured.err().contains("already exists") && captured.err().contains("--overwrite"));
    assert_eq!((fs::read(&path).unwrap().as_slice(), node.requests().len()), (&b"precious"[..], 0));

    line.push("--overwrite");
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Done, "{}", captured.err());
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((&output["revision"], &output["state_hash"]), (&json!(42), &json!("00000000000000ab")));
    assert_eq!(fs::read(&path).unwrap(), bytes);
    assert_eq!(node.requests()[0].target, "/v1/backup?consistency=local");
}

#[tokio::test]
async fn create_leaves_no_file_after_invalid_download() {
    let bytes = backup("", 42);
    let mut flipped = bytes.clone();
    flipped[bytes.len() / 2] ^= 1;
    let cut = &bytes[..bytes.len() - 1];
    let cases: [(&[u8], &str); 4] =
        [(&flipped, "is corrupt at"), (cut, "truncated"), (b"<html>", "not a Kvorum"), (b"", "not a Kvorum")];
    for (sent, message) in cases {
        let (node, dir) = (node(sent).await, tempfile::tempdir().unwrap());
        let path = dir.path().join("b");
        let mut captured = Captured::default();
        let exit = captured.run(&node, &["backup", "create", path.to_str().unwrap()]).await;
        assert_eq!(exit, Exit::Failed);
        assert!(captured.err().contains(message) && captured.err().contains("again"), "{}", captured.err());
        assert!(names(&dir).is_empty(), "{message}");
    }
}

#[tokio::test]
async fn create_reuses_partial_file_unless_locked() {
    let bytes = backup("", 42);
    let (node, dir) = (node(&bytes).await, tempfile::tempdir().unwrap());
    let (path, part) = (dir.path().join("b"), dir.path().join("b.part"));
    fs::write(&part, vec![7; 100_000]).unwrap();
    let line = ["backup", "create", path.to_str().unwrap()];
    let other = File::open(&part).unwrap();
    other.lock().unwrap();
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Failed);
    assert!(captured.err().contains("another run"), "{}", captured.err());
    assert_eq!(names(&dir), ["b.part"]);

    drop(other);
    assert_eq!(Captured::default().run(&node, &line).await, Exit::Done);
    assert_eq!((names(&dir), fs::read(&path).unwrap()), (vec!["b".to_owned()], bytes));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn create_removes_only_abandoned_partial_files() {
    let (node, dir) = (node(&backup("", 42)).await, tempfile::tempdir().unwrap());
    let [abandoned, written, other] = ["kvorum-7-a.backup.part", "kvorum-8-b.backup.part", "notes.part"];
    for name in [abandoned, written, other] {
        fs::write(dir.path().join(name), "begun").unwrap();
    }
    let another_run = File::open(dir.path().join(written)).unwrap();
    another_run.lock().unwrap();
    let line = ["backup", "create", dir.path().to_str().unwrap()];
    assert_eq!(Captured::default().run(&node, &line).await, Exit::Done);
    assert_eq!(names(&dir), ["kvorum-42-20231114T221320Z.backup", written, other]);
}

#[tokio::test]
async fn create_without_quorum_suggests_local_consistency() {
    let node = MockServer::steps([Step::error(503, "unavailable"), Step::Hang]).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b");
    let line = ["backup", "create", path.to_str().unwrap(), "--timeout", "1s"];
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Unavailable);
    let message = captured.err();
    assert!(
        message.starts_with("error: unavailable\n") && message.contains("--consistency local"),
        "{message}"
    );

    let nowhere = dir.path().join("none/b");
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["backup", "create", nowhere.to_str().unwrap()]).await, Exit::Failed);
    assert!(captured.err().contains("does not exist"), "{}", captured.err());
}

/// Returns a directory with two clusters' backups and other files. One backup is truncated at its end, and
/// one in its header.
fn mixed_dir() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| fs::write(dir.path().join(name), bytes).unwrap();
    write("a10.backup", &backup("a", 10));
    write("a20", &backup("a", 20));
    let newest = backup("a", 30);
    write("a30.backup", &newest[..newest.len() - 1]);
    write("b5.backup", &backup("b", 5));
    write("cut.backup", &newest[..20]);
    write("a40.backup.part", &backup("a", 40));
    write("notes.txt", b"precious");
    dir
}

#[tokio::test]
async fn verify_reports_corruption_and_continues() {
    let dir = mixed_dir();
    let (exit, captured) = run(&dir, "verify DIR/a10.backup DIR/a30.backup DIR/a20 DIR/none").await;
    assert_eq!(exit, Exit::Failed);
    let (out, err) = (captured.out(), captured.err());
    assert!(out.contains("/a10.backup") && out.contains("/a20") && !out.contains("/a30"), "{out}");
    assert!(err.contains("/a30.backup: it is corrupt at byte") && err.contains("/none"), "{err}");
    assert_eq!(err.matches("error: ").count(), 2, "{err}");
    assert_eq!(run(&dir, "verify DIR/a10.backup").await.0, Exit::Done);
}

#[tokio::test]
async fn list_includes_backups_with_corrupt_headers() {
    let dir = mixed_dir();
    let (exit, captured) = run(&dir, "list DIR").await;
    assert_eq!(exit, Exit::Done);
    let shown: Vec<_> = captured.out().lines().skip(1).collect();
    let files = ["a10.backup", "a20", "a30.backup", "b5.backup", "cut.backup"];
    assert_eq!(shown.len(), files.len(), "{shown:#?}");
    assert!(files.iter().all(|file| shown.iter().any(|line| line.contains(file))), "{shown:#?}");
    assert!(shown[4].contains("cut.backup") && shown[4].contains("corrupt"), "{shown:#?}");
    assert!(shown[0].contains("2023-11-14T22:13:20Z"), "{shown:#?}");
    assert!(captured.err().starts_with("warning: ") && captured.err().lines().count() == 1);

    let (_, captured) = run(&dir, "list DIR --json").await;
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    let revisions = output["backups"].as_array().unwrap().iter().map(|backup| backup["revision"].as_i64());
    assert_eq!(revisions.collect::<Vec<_>>(), [Some(5), Some(10), Some(20), Some(30), None]);
    assert_eq!(run(&dir, "list DIR/nowhere").await.0, Exit::Failed);

    let (exit, captured) = run(&dir, "list DIR/a20").await;
    assert_eq!((exit, captured.out().lines().count()), (Exit::Done, 2));
    let (exit, captured) = run(&dir, "list DIR/notes.txt").await;
    assert!(exit == Exit::Failed && captured.err().contains("notes.txt"), "{}", captured.err());
}

#[tokio::test]
async fn prune_keeps_newest_intact_backup_per_cluster_and_other_files() {
    let dir = mixed_dir();
    let before = names(&dir);
    let (exit, captured) = run(&dir, "prune DIR --keep 1 --dry-run").await;
    assert_eq!((exit, names(&dir)), (Exit::Done, before.clone()));
    assert!(captured.out().starts_with("would remove ") && captured.out().lines().count() == 1);

    let (exit, captured) = run(&dir, "prune DIR --keep 1").await;
    assert_eq!(exit, Exit::Done);
    assert_eq!(captured.out(), format!("removed {}\n", dir.path().join("a10.backup").display()));
    assert!(captured.err().contains("a30.backup: it is corrupt"), "{}", captured.err());
    let remaining: Vec<_> = before.into_iter().filter(|name| name != "a10.backup").collect();
    assert_eq!(names(&dir), remaining);
}
