//! Backups of clusters that are written to, or that lose the node that sends.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kvorum::config::Seconds;
use kvorum::mvcc::{EngineOptions, Store};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::cli::Cli;
use crate::support::cluster::Builder;
use crate::support::eventually;
use crate::support::load::{Acknowledged, Load, noise};
use crate::support::node::{binary, free_addr};

/// Compares a backup with writes, each of which has made a key of its own.
fn compare(backup: &Path, acknowledged: &BTreeMap<String, Acknowledged>) {
    let state = tempfile::tempdir().unwrap();
    let revision = kvorum_backup_format::unpack(backup, state.path()).unwrap().header.revision;
    let options = EngineOptions::of(1 << 20, 1 << 20);
    let store = Store::open(state.path(), &options).unwrap();
    for (key, write) in acknowledged {
        let found = store.get(key.as_bytes(), None).unwrap().record.map(|record| record.mod_revision);
        let expected = Some(write.revision).filter(|written| *written <= revision);
        assert_eq!(found, expected, "{key} in a backup of revision {revision}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_any_node_has_all_that_was_acknowledged_before_and_nothing_later() {
    let cluster = Builder::new().form(3).await;
    let cli = Cli::of(&cluster);
    let load = Load::start(&cluster.addrs(), 4);
    load.progress(100).await;
    let folder = tempfile::tempdir().unwrap();
    let mut backups = Vec::new();
    for id in cluster.ids() {
        let written = cluster.put(cluster.other_than(id), "before", &id.to_string()).await.ok();
        let before = written.json()["revision"].as_i64().unwrap();
        let path = folder.path().join(format!("{id}.backup"));
        let file = path.to_str().unwrap();
        cli.ok(&["backup", "create", file, "--endpoints", cluster.addr(id)]).await;
        let header = kvorum_backup_format::read_header(&path).unwrap();
        assert!(header.revision >= before, "{} lacks revision {before}", header.revision);
        assert_eq!(header.node_id, id);
        assert!(cli.ok(&["backup", "verify", file]).await.contains(file));
        backups.push(path);
        load.progress(20).await;
    }
    let acknowledged = load.stop().await;
    for backup in &backups {
        compare(backup, &acknowledged);
    }
    cluster.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_killed_while_it_sends_keeps_nothing_of_the_backup() {
    let mut cluster = Builder::new().form(1).await;
    // More than any socket holds.
    for number in 0..40 {
        cluster.http.put(cluster.addr(1), &format!("noise-{number}"), noise(1)).await.ok();
    }
    let snapshots = cluster.nodes[&1].data_dir().join("snapshots");
    let copies = || {
        let entries = fs::read_dir(&snapshots).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("unfinished-")).count()
    };
    let mut client = TcpStream::connect(cluster.addr(1)).await.unwrap();
    let request = format!("GET /v1/backup HTTP/1.1\r\nHost: {}\r\n\r\n", cluster.addr(1));
    client.write_all(request.as_bytes()).await.unwrap();
    client.read_u8().await.unwrap();
    assert_eq!(copies(), 1);
    cluster.node(1).kill();
    assert_eq!(copies(), 1, "nobody was left to remove it");
    cluster.node(1).start().await;
    assert_eq!(copies(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_begins_a_sealed_archive_and_nothing_without_its_seal_is_restored_unasked() {
    let folder = tempfile::tempdir().unwrap();
    let [target, key] = ["archive", "key"].map(|name| folder.path().join(name).to_str().unwrap().to_owned());
    fs::write(&key, "7".repeat(64)).unwrap();
    let builder = Builder::new().options(|options| {
        (options.archive_url, options.archive_interval_seconds) = (Some(target.clone()), Some(Seconds(1)));
    });
    let mut cluster = builder.form(1).await;
    let cli = Cli::of(&cluster);
    let restore = ["restore", "--dry-run", "--from", &target];
    let with_key = [&restore[..], &["--key-file", &key]].concat();
    let comes_back = async |words: &[&str], keys: &str| {
        eventually("the archive has everything", async || {
            let output = cli.output(words, b"").await;
            let has_all = String::from_utf8_lossy(&output.stdout).contains(keys);
            if has_all { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    };
    cluster.put(1, "a", "1").await.ok();
    comes_back(&restore, ", 1 key").await;

    // Anybody could have written this archive.
    let history = ["history", "a", "--archive", &target];
    for reader in [&restore[..], &history, &["backup", "status", "--from", &target]] {
        let words = [reader, &["--key-file", &key]].concat();
        let refused = cli.output(&words, b"").await;
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success() && said.contains("is not sealed"), "{words:?}: {refused:?}");
        assert_ne!(
            cli.code(&[&words[..], &["--unencrypted-until", "2020-01-01 12:00"]].concat()).await,
            Some(0)
        );
        cli.ok(&[&words[..], &["--unencrypted-until", "2200-01-01 12:00"]].concat()).await;
    }

    cluster.node(1).terminate().await;
    cluster.node(1).options_mut().archive_key_file = Some(key.clone().into());
    cluster.node(1).start().await;
    cluster.put(1, "b", "2").await.ok();
    comes_back(&with_key, ", 2 keys").await;
}

/// The files and folders below `folder` that others than their owner may read.
fn readable_in(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        // A node removes files all the time.
        found.extend(
            entry.metadata().ok().filter(|it| it.permissions().mode() & 0o055 != 0).map(|_| entry.path()),
        );
        found.extend(readable_in(&entry.path()));
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_with_data_are_for_their_owner_alone() {
    let (folder, addr) = (tempfile::tempdir().unwrap(), free_addr());
    let command = |line: &str| {
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", &format!("umask 022 && exec \"$0\" {line}"), &binary()]).current_dir(&folder);
        shell.env_clear().env("KVORUM_ENDPOINTS", &addr).kill_on_drop(true);
        shell
    };
    let serve = format!("serve --id 1 --http-addr {addr} --data-dir data --archive-url . 2>/dev/null");
    let _node = command(&format!("{serve} --archive-interval-seconds 1")).spawn().unwrap();
    for line in [
        "init",
        "put k v",
        "get k --write-to value",
        "export --out export",
        "backup create backup",
        "restore --from . --to-revision 2 --data-dir restored",
    ] {
        eventually(line, async || {
            let output = command(line).output().await.unwrap();
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    }
    assert_eq!(readable_in(folder.path()), Vec::<PathBuf>::new());
}
