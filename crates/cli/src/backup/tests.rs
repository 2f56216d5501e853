//! Backups from scripted nodes, and folders of files of all kinds.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;

use kvorum_mock_server::{Scripted, Step};
use tempfile::TempDir;

use super::*;
use crate::testing::{Captured, parse};

/// 2023-11-14 22:13:20.
const MADE: u64 = 1_700_000_000_000;

/// A backup of this cluster and revision.
fn backup(cluster: &str, revision: i64) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("000010.sst"), "table").unwrap();
    fs::write(folder.path().join("CURRENT"), "MANIFEST-000004\n").unwrap();
    fs::write(folder.path().join("MANIFEST-000004"), "").unwrap();
    let header = Header {
        cluster_id: cluster.to_owned(),
        node_id: 2,
        revision,
        compacted: 3,
        state_hash: 0xab,
        created_ms: MADE,
        release: "0.1.0".to_owned(),
    };
    let mut bytes = Vec::new();
    let packed = kvorum_backup_format::pack(folder.path(), &header, |piece| {
        bytes.extend_from_slice(&piece);
        Ok(())
    });
    packed.unwrap();
    bytes
}

/// A node that sends this backup, whenever it is asked.
async fn node(bytes: &[u8]) -> Scripted {
    Scripted::steps([Step::Stream { body: bytes.to_vec(), stays: false }]).await
}

/// The names in a folder.
fn names(folder: &TempDir) -> Vec<String> {
    let entries = fs::read_dir(folder.path()).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Runs `backup` with a folder in place of `DIR`, for commands that speak to no node.
async fn run(folder: &TempDir, line: &str) -> (Exit, Captured) {
    let folder = folder.path().to_str().unwrap();
    let words: Vec<_> = line.split(' ').map(|word| word.replace("DIR", folder)).collect();
    let words: Vec<_> = ["backup"].into_iter().chain(words.iter().map(String::as_str)).collect();
    let mut captured = Captured::default();
    let exit = crate::run_with(parse(&words).unwrap(), clap::Command::default, &mut captured.io()).await;
    (exit, captured)
}

#[tokio::test]
async fn a_backup_in_a_folder_is_called_by_its_revision_and_time() {
    let bytes = backup("00000000000000ab", 42);
    let (node, folder) = (node(&bytes).await, tempfile::tempdir().unwrap());
    let mut captured = Captured::default();
    let line = ["backup", "create", folder.path().to_str().unwrap()];
    assert_eq!(captured.run(&node, &line).await, Exit::Done, "{}", captured.err());
    let name = "kvorum-42-20231114T221320Z.backup";
    assert_eq!(names(&folder), [name]);
    let path = folder.path().join(name);
    let size = human_size(bytes.len() as u64);
    assert_eq!(captured.out(), format!("{}: revision 42, {size}\n", path.display()));
    assert_eq!(fs::read(&path).unwrap(), bytes);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(node.requests()[0].target, "/v1/backup");
}

#[tokio::test]
async fn a_file_that_is_there_is_replaced_only_if_that_is_asked_for() {
    let bytes = backup("", 42);
    let (node, folder) = (node(&bytes).await, tempfile::tempdir().unwrap());
    let path = folder.path().join("last");
    fs::write(&path, "precious").unwrap();
    let mut line = vec!["backup", "create", path.to_str().unwrap(), "--json", "--consistency", "local"];
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Failed);
    assert!(captured.err().contains("is there already") && captured.err().contains("--overwrite"));
    assert_eq!((fs::read(&path).unwrap().as_slice(), node.requests().len()), (&b"precious"[..], 0));

    line.push("--overwrite");
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Done, "{}", captured.err());
    let told: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((&told["revision"], &told["state_hash"]), (&json!(42), &json!("00000000000000ab")));
    assert_eq!(fs::read(&path).unwrap(), bytes);
    assert_eq!(node.requests()[0].target, "/v1/backup?consistency=local");
}

#[tokio::test]
async fn what_does_not_arrive_whole_leaves_nothing() {
    let bytes = backup("", 42);
    let mut flipped = bytes.clone();
    flipped[bytes.len() / 2] ^= 1;
    let cut = &bytes[..bytes.len() - 1];
    let spoiled: [(&[u8], &str); 4] =
        [(&flipped, "damaged"), (cut, "missing"), (b"<html>", "no backup"), (b"", "no backup")];
    for (sent, said) in spoiled {
        let (node, folder) = (node(sent).await, tempfile::tempdir().unwrap());
        let path = folder.path().join("b");
        let mut captured = Captured::default();
        let exit = captured.run(&node, &["backup", "create", path.to_str().unwrap()]).await;
        assert_eq!(exit, Exit::Failed);
        assert!(captured.err().contains(said) && captured.err().contains("again"), "{}", captured.err());
        assert!(names(&folder).is_empty(), "{said}");
    }
}

#[tokio::test]
async fn what_a_killed_run_left_is_taken_up_and_what_another_one_writes_is_not() {
    let bytes = backup("", 42);
    let (node, folder) = (node(&bytes).await, tempfile::tempdir().unwrap());
    let (path, part) = (folder.path().join("b"), folder.path().join("b.part"));
    fs::write(&part, vec![7; 100_000]).unwrap();
    let line = ["backup", "create", path.to_str().unwrap()];
    let other = File::open(&part).unwrap();
    other.lock().unwrap();
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Failed);
    assert!(captured.err().contains("another run"), "{}", captured.err());
    assert_eq!(names(&folder), ["b.part"]);

    drop(other);
    assert_eq!(Captured::default().run(&node, &line).await, Exit::Done);
    assert_eq!((names(&folder), fs::read(&path).unwrap()), (vec!["b".to_owned()], bytes));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn a_folder_is_cleared_of_what_killed_runs_have_left_and_of_nothing_else() {
    let (node, folder) = (node(&backup("", 42)).await, tempfile::tempdir().unwrap());
    let [left, written, other] = ["kvorum-7-a.backup.part", "kvorum-8-b.backup.part", "notes.part"];
    for name in [left, written, other] {
        fs::write(folder.path().join(name), "begun").unwrap();
    }
    let another_run = File::open(folder.path().join(written)).unwrap();
    another_run.lock().unwrap();
    let line = ["backup", "create", folder.path().to_str().unwrap()];
    assert_eq!(Captured::default().run(&node, &line).await, Exit::Done);
    assert_eq!(names(&folder), ["kvorum-42-20231114T221320Z.backup", written, other]);
}

#[tokio::test]
async fn a_backup_that_no_node_sends_fails_with_the_way_to_one_without_a_majority() {
    let node = Scripted::steps([Step::error(503, "unavailable"), Step::Hang]).await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b");
    let line = ["backup", "create", path.to_str().unwrap(), "--timeout", "1s"];
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &line).await, Exit::Unavailable);
    let said = captured.err();
    assert!(said.starts_with("error: unavailable\n") && said.contains("--consistency local"), "{said}");

    let nowhere = folder.path().join("none/b");
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["backup", "create", nowhere.to_str().unwrap()]).await, Exit::Failed);
    assert!(captured.err().contains("there is no folder"), "{}", captured.err());
}

/// Two clusters' backups and other files, of which one is damaged at its end and one at its begin.
fn shelf() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| fs::write(folder.path().join(name), bytes).unwrap();
    write("a10.backup", &backup("a", 10));
    write("a20", &backup("a", 20));
    let newest = backup("a", 30);
    write("a30.backup", &newest[..newest.len() - 1]);
    write("b5.backup", &backup("b", 5));
    write("cut.backup", &newest[..20]);
    write("a40.backup.part", &backup("a", 40));
    write("notes.txt", b"precious");
    folder
}

#[tokio::test]
async fn verify_finds_what_is_damaged_and_goes_on() {
    let folder = shelf();
    let (exit, captured) = run(&folder, "verify DIR/a10.backup DIR/a30.backup DIR/a20 DIR/none").await;
    assert_eq!(exit, Exit::Failed);
    let (out, err) = (captured.out(), captured.err());
    assert!(out.contains("/a10.backup") && out.contains("/a20") && !out.contains("/a30"), "{out}");
    assert!(err.contains("/a30.backup: it is damaged at byte") && err.contains("/none"), "{err}");
    assert_eq!(err.lines().count(), 2, "{err}");
    assert_eq!(run(&folder, "verify DIR/a10.backup").await.0, Exit::Done);
}

#[tokio::test]
async fn list_shows_all_backups_also_those_with_damaged_headers() {
    let folder = shelf();
    let (exit, captured) = run(&folder, "list DIR").await;
    assert_eq!(exit, Exit::Done);
    let shown: Vec<_> = captured.out().lines().skip(1).collect();
    let files = ["a10.backup", "a20", "a30.backup", "b5.backup", "cut.backup"];
    assert_eq!(shown.len(), files.len(), "{shown:#?}");
    assert!(files.iter().all(|file| shown.iter().any(|line| line.contains(file))), "{shown:#?}");
    assert!(shown[4].contains("cut.backup") && shown[4].contains("corrupt"), "{shown:#?}");
    assert!(shown[0].contains("2023-11-14T22:13:20Z"), "{shown:#?}");
    assert!(captured.err().starts_with("warning: ") && captured.err().lines().count() == 1);

    let (_, captured) = run(&folder, "list DIR --json").await;
    let told: Value = serde_json::from_str(captured.out()).unwrap();
    let revisions = told["backups"].as_array().unwrap().iter().map(|backup| backup["revision"].as_i64());
    assert_eq!(revisions.collect::<Vec<_>>(), [Some(5), Some(10), Some(20), Some(30), None]);
    assert_eq!(run(&folder, "list DIR/nowhere").await.0, Exit::Failed);

    let (exit, captured) = run(&folder, "list DIR/a20").await;
    assert_eq!((exit, captured.out().lines().count()), (Exit::Done, 2));
    let (exit, captured) = run(&folder, "list DIR/notes.txt").await;
    assert!(exit == Exit::Failed && captured.err().contains("notes.txt"), "{}", captured.err());
}

#[tokio::test]
async fn prune_keeps_the_newest_whole_backup_of_each_cluster_and_all_other_files() {
    let folder = shelf();
    let before = names(&folder);
    let (exit, captured) = run(&folder, "prune DIR --keep 1 --dry-run").await;
    assert_eq!((exit, names(&folder)), (Exit::Done, before.clone()));
    assert!(captured.out().starts_with("would remove ") && captured.out().lines().count() == 1);

    let (exit, captured) = run(&folder, "prune DIR --keep 1").await;
    assert_eq!(exit, Exit::Done);
    assert_eq!(captured.out(), format!("removed {}\n", folder.path().join("a10.backup").display()));
    assert!(captured.err().contains("a30.backup: it is damaged"), "{}", captured.err());
    let left: Vec<_> = before.into_iter().filter(|name| name != "a10.backup").collect();
    assert_eq!(names(&folder), left);
}
