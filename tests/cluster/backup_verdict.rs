//! A backup that fails is reported by both commands and the metric, on every node, and is repaired where it can be.

use std::fs;
use std::path::{Path, PathBuf};

use kvorum_config::TimeSpan;
use serde_json::Value;

use crate::cli::Cli;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

async fn archived_cluster(target: &Path, nodes: u64) -> TestCluster {
    let builder = Builder::new().options(|options| {
        options.archive_url = Some(target.display().to_string());
        options.archive_interval = Some(TimeSpan::from_secs(1));
    });
    builder.bootstrap(nodes).await
}

/// Returns the files in the subdirectory `name` of the only archive in `target`, in order.
fn objects(target: &Path, name: &str) -> Vec<PathBuf> {
    let clusters = fs::read_dir(target).into_iter().flatten().flatten();
    let entries = clusters.flat_map(|cluster| fs::read_dir(cluster.path().join(name))).flatten().flatten();
    let mut files: Vec<_> = entries.map(|entry| entry.path()).collect();
    // An unfinished write has a suffix.
    files.retain(|file| !file.to_string_lossy().contains('#'));
    files.sort();
    files
}

fn remove(files: Vec<PathBuf>) {
    for file in files {
        fs::remove_file(file).unwrap();
    }
}

/// Writes `key`, and waits until the archive has it.
async fn put_and_archive(cluster: &TestCluster, target: &Path, key: &str) {
    let revision = cluster.put(1, key, "v").await.ok().json()["revision"].clone();
    let cli = Cli::new(cluster);
    eventually("the archive has the write", async || {
        let output =
            cli.output(&["backup", "status", "--json", "--from", target.to_str().unwrap()], b"").await;
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let windows = status["clusters"][0]["windows"].as_array().cloned().unwrap_or_default();
        windows
            .last()
            .filter(|window| window["to"]["revision"] == revision)
            .map(drop)
            .ok_or(format!("{output:?}"))
    })
    .await;
}

/// Waits until every node shows the problem `code`, or none, in all three ways. Returns the last status of the archive.
async fn until_verdict(cluster: &TestCluster, code: Option<&str>) -> Value {
    let cli = Cli::new(cluster);
    let mut status = Value::Null;
    for id in cluster.ids() {
        status = eventually(&format!("node {id} reports {code:?}"), async || {
            let mut printed = Value::Null;
            for command in [&["status"][..], &["backup", "status"]] {
                let output =
                    cli.output(&[command, &["--json", "--endpoints", cluster.addr(id)]].concat(), b"").await;
                let has_code = code.is_none_or(|code| String::from_utf8_lossy(&output.stderr).contains(code));
                if output.status.code() != Some(code.is_some().into()) || !has_code {
                    return Err(format!("{output:?}"));
                }
                printed = serde_json::from_slice(&output.stdout).unwrap();
            }

            let metrics =
                cluster.http.call("GET", cluster.addr(id), "/metrics/prometheus", &[], "").await.text();
            let sample = format!("\nkvorum_backup_needs_attention {}\n", u8::from(code.is_some()));
            if metrics.contains(&sample) { Ok(printed) } else { Err(format!("the metrics lack {sample:?}")) }
        })
        .await;
    }
    status
}

async fn assert_restores(cluster: &TestCluster, target: &Path, keys: &str) {
    let restored = Cli::new(cluster).ok(&["restore", "--dry-run", "--from", target.to_str().unwrap()]).await;
    assert!(restored.contains(keys), "{restored}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_segment_is_reported_everywhere_and_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = archived_cluster(dir.path(), 3).await;
    until_verdict(&cluster, None).await;
    put_and_archive(&cluster, dir.path(), "a").await;
    let intact = cluster.converge().await.revision;
    let before = objects(dir.path(), "log");
    put_and_archive(&cluster, dir.path(), "b").await;
    let lost = objects(dir.path(), "log").split_off(before.len());
    put_and_archive(&cluster, dir.path(), "c").await;
    remove(lost);

    let status = until_verdict(&cluster, Some("backup_damaged")).await;
    let end = &status["windows"][0]["to"];
    assert_eq!(
        (&end["revision"], &end["time_ms"]),
        (&intact.into(), &status["latest_restorable_ms"]),
        "{status}"
    );

    until_verdict(&cluster, None).await;
    assert_eq!(objects(dir.path(), "base").len(), 2);
    assert_restores(&cluster, dir.path(), ", 3 keys").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_base_backup_is_reported_and_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = archived_cluster(dir.path(), 1).await;
    put_and_archive(&cluster, dir.path(), "a").await;

    // Without the records of earlier tests, one is due after the restart.
    cluster.node(1).terminate().await;
    remove(objects(dir.path(), "check"));
    let base = objects(dir.path(), "base").remove(0);
    let mut bytes = fs::read(&base).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&base, bytes).unwrap();
    cluster.node(1).start().await;

    let status = until_verdict(&cluster, Some("backup_damaged")).await;
    assert_eq!(
        (&status["windows"], &status["latest_restorable_ms"]),
        (&Value::Array(Vec::new()), &Value::Null)
    );

    eventually("the leader takes a base backup", async || match objects(dir.path(), "base").len() {
        2 => Ok(()),
        count => Err(format!("there are {count}")),
    })
    .await;
    let status = until_verdict(&cluster, None).await;
    assert_eq!(status["last_test_restore"]["keys"], 1, "{status}");
    assert_restores(&cluster, dir.path(), ", 1 key").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_without_the_share_starts_no_archive_until_it_is_confirmed() {
    let dir = tempfile::tempdir().unwrap();
    let [target, share] = ["archive", "share"].map(|name| dir.path().join(name));
    let mut cluster = archived_cluster(&target, 3).await;
    put_and_archive(&cluster, &target, "a").await;
    for id in cluster.ids() {
        eventually("the node has seen the archive", async || {
            cluster.status(id).await.archiver.and_then(|it| it.found_ms_ago).ok_or("it has not".to_owned())
        })
        .await;
    }

    let restart_unmounted = async |cluster: &mut TestCluster| {
        cluster.ids().into_iter().for_each(|id| cluster.node(id).kill());
        fs::rename(&target, &share).unwrap();
        for id in cluster.ids() {
            cluster.node(id).start_without_waiting().await;
        }
        cluster.leader().await;
        let status = until_verdict(cluster, Some("backup_stopped")).await;
        assert_eq!((&status["windows"], objects(&target, "base")), (&Value::Array(Vec::new()), Vec::new()));
        status["stopped"].as_str().unwrap().to_owned()
    };

    // The archive continues once its share is back.
    restart_unmounted(&mut cluster).await;
    cluster.put(1, "b", "v").await.ok();
    fs::rename(&share, &target).unwrap();
    put_and_archive(&cluster, &target, "c").await;
    until_verdict(&cluster, None).await;
    assert_eq!(objects(&target, "base").len(), 1);

    let reason = restart_unmounted(&mut cluster).await;
    let (_, command) = reason.rsplit_once(": kvorum ").unwrap();
    Cli::new(&cluster).ok(&command.split(' ').collect::<Vec<_>>()).await;
    until_verdict(&cluster, None).await;
    assert_restores(&cluster, &target, ", 3 keys").await;
}
