//! Tests backups under write load, and when the sending node crashes.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kvorum_config::TimeSpan;
use kvorum_mvcc::{EngineOptions, Store};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::cli::Cli;
use crate::support::cluster::Builder;
use crate::support::eventually;
use crate::support::load::{Acknowledged, Load, noise};
use crate::support::node::{binary, free_addr};

/// Checks a backup against acknowledged writes, each of which created a distinct key.
fn assert_backup_matches(backup: &Path, acknowledged: &BTreeMap<String, Acknowledged>) {
    let state = tempfile::tempdir().unwrap();
    let revision = kvorum_backup_format::extract(backup, state.path()).unwrap().header.revision;
    let options = EngineOptions::new(1 << 20, 1 << 20);
    let store = Store::open(state.path(), &options).unwrap();
    for (key, write) in acknowledged {
        let found = store.get(key.as_bytes(), None).unwrap().record.map(|record| record.mod_revision);
        let expected = Some(write.revision).filter(|written| *written <= revision);
        assert_eq!(found, expected, "{key} in a backup of revision {revision}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_from_any_node_has_exactly_the_writes_up_to_its_revision() {
    let cluster = Builder::new().bootstrap(3).await;
    let cli = Cli::new(&cluster);
    let load = Load::start(&cluster.addrs(), 4);
    load.progress(100).await;
    let dir = tempfile::tempdir().unwrap();
    let mut backups = Vec::new();
    for id in cluster.ids() {
        let written = cluster.put(cluster.other_than(id), "before", &id.to_string()).await.ok();
        let before = written.json()["revision"].as_i64().unwrap();
        let path = dir.path().join(format!("{id}.backup"));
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
        assert_backup_matches(backup, &acknowledged);
    }
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_leftovers_are_removed_after_crash_during_transfer() {
    let mut cluster = Builder::new().bootstrap(1).await;
    // More data than the socket buffers can hold.
    for number in 0..40 {
        cluster.http.put(cluster.addr(1), &format!("noise-{number}"), noise(1)).await.ok();
    }
    let snapshots = cluster.nodes[&1].data_dir().join("snapshots");
    let unfinished_count = || {
        let entries = fs::read_dir(&snapshots).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("unfinished-")).count()
    };
    let mut client = TcpStream::connect(cluster.addr(1)).await.unwrap();
    let request = format!("GET /v1/backup HTTP/1.1\r\nHost: {}\r\n\r\n", cluster.addr(1));
    client.write_all(request.as_bytes()).await.unwrap();
    client.read_u8().await.unwrap();
    assert_eq!(unfinished_count(), 1);
    cluster.node(1).kill();
    assert_eq!(unfinished_count(), 1, "a killed node cannot clean up");
    cluster.node(1).start().await;
    assert_eq!(unfinished_count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_file_starts_encrypted_archive_and_unencrypted_restore_needs_opt_in() {
    let dir = tempfile::tempdir().unwrap();
    let [target, key] = ["archive", "key"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    fs::write(&key, "7".repeat(64)).unwrap();
    let builder = Builder::new().options(|options| {
        (options.archive_url, options.archive_interval) =
            (Some(target.clone()), Some(TimeSpan::from_secs(1)));
    });
    let mut cluster = builder.bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let restore = ["restore", "--dry-run", "--from", &target];
    let with_key = [&restore[..], &["--key-file", &key]].concat();
    let wait_until_restorable = async |args: &[&str], keys: &str| {
        eventually("the archive has all keys", async || {
            let output = cli.output(args, b"").await;
            let has_all = String::from_utf8_lossy(&output.stdout).contains(keys);
            if has_all { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    };
    cluster.put(1, "a", "1").await.ok();
    wait_until_restorable(&restore, ", 1 key").await;

    // An unencrypted archive is unauthenticated, so it could be forged.
    let history = ["history", "a", "--archive", &target];
    for reader in [&restore[..], &history, &["backup", "status", "--from", &target]] {
        let args = [reader, &["--key-file", &key]].concat();
        let rejected = cli.output(&args, b"").await;
        let stderr = String::from_utf8_lossy(&rejected.stderr);
        assert!(!rejected.status.success() && stderr.contains("is not encrypted"), "{args:?}: {rejected:?}");
        assert_ne!(
            cli.code(&[&args[..], &["--unencrypted-until", "2020-01-01 12:00"]].concat()).await,
            Some(0)
        );
        cli.ok(&[&args[..], &["--unencrypted-until", "2200-01-01 12:00"]].concat()).await;
    }

    cluster.node(1).terminate().await;
    cluster.node(1).options_mut().archive_key_file = Some(key.clone().into());
    cluster.node(1).start().await;
    cluster.put(1, "b", "2").await.ok();
    wait_until_restorable(&with_key, ", 2 keys").await;
}

/// Returns the files and directories under `dir` that are accessible to group or others.
fn accessible_to_others(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        // A running node may delete a file at any time.
        found.extend(
            entry.metadata().ok().filter(|it| it.permissions().mode() & 0o055 != 0).map(|_| entry.path()),
        );
        found.extend(accessible_to_others(&entry.path()));
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_files_are_accessible_only_to_owner() {
    let (dir, addr) = (tempfile::tempdir().unwrap(), free_addr());
    let command = |line: &str| {
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", &format!("umask 022 && exec \"$0\" {line}"), &binary()]).current_dir(&dir);
        shell.env_clear().env("KVORUM_ENDPOINTS", &addr).kill_on_drop(true);
        shell
    };
    let serve = format!("serve --id 1 --http-addr {addr} --data-dir data --archive-url . 2>/dev/null");
    let _node = command(&format!("{serve} --archive-interval 1s")).spawn().unwrap();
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
    assert_eq!(accessible_to_others(dir.path()), Vec::<PathBuf>::new());
}
