//! Tests what a restore contains, and the first start of a node from a restored data directory.

use std::fs;

use kvorum_config::{Options, TimeSpan};
use serde_json::{Value, json};

use crate::cli::Cli;
use crate::support::cluster::Builder;
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_node_killed_during_bootstrap_completes_it_on_restart() {
    let source = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&source);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kv.backup");
    let file = file.to_str().unwrap();
    source.put(1, "k", "v").await.ok();
    cli.ok(&["backup", "create", file]).await;
    // Startup creates these files in order.
    for marker in ["log", "log/CURRENT", "operator-token"] {
        let mut cluster = Builder::new().second_cluster().start(0).await;
        cluster.prepare_node(1);
        let data = cluster.nodes[&1].data_dir();
        cli.ok(&["restore", "--from", file, "--data-dir", data.to_str().unwrap()]).await;
        let marker = data.join(marker);
        cluster.node(1).start_without_waiting().await;
        eventually("startup has created the file", async || {
            if fs::exists(&marker).unwrap() { Ok(()) } else { Err(marker.display().to_string()) }
        })
        .await;
        cluster.node(1).kill();
        cluster.node(1).start().await;
        cluster.leader().await;
        assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("v"));
        assert_eq!(cluster.voters(1).await, [1]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_whose_lease_has_ended_is_deleted_after_restore_to_earlier_revision() {
    let source = Builder::new().bootstrap(1).await;
    let (cli, addr) = (Cli::new(&source), source.addr(1));
    for (id, key) in [(7, "ended"), (8, "live")] {
        source.http.post(addr, "/v1/leases", &json!({"ttl": 3_600, "id": id})).await.ok();
        source.http.call("PUT", addr, &format!("/v1/kv/{key}?lease={id}"), &[], "v").await.ok();
    }
    source.http.call("DELETE", addr, "/v1/leases/7", &[], "").await.ok();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kv.backup");
    let file = file.to_str().unwrap();
    cli.ok(&["backup", "create", file]).await;

    let mut cluster = Builder::new().second_cluster().start(0).await;
    cluster.prepare_node(1);
    let data = cluster.nodes[&1].data_dir();
    let output = cli
        .ok(&["restore", "--from", file, "--to-revision", "3", "--data-dir", data.to_str().unwrap()])
        .await;
    let leases = "expired: 1 key whose lease has ended, to be deleted when the cluster starts: ended\n\
                  leased: 1 key, to expire after a full TTL; their leases cannot be renewed\n";
    assert!(output.contains(leases), "{output}");
    cluster.node(1).start().await;
    eventually("the key is deleted", async || {
        cluster.get(1, "ended", "linearizable").await.map_or(Ok(()), Err)
    })
    .await;
    assert_eq!(cluster.get(1, "live", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bumped_revision_has_14_digits_at_most_or_comes_with_a_warning() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let (cli, data) = (Cli::new(&cluster), cluster.nodes[&1].data_dir());
    let (file, data) = (data.with_extension("backup"), data.to_str().unwrap());
    let file = file.to_str().unwrap();
    // The second revision is the highest that `bump-revision` accepts.
    for (seen, is_long) in [(1_000, false), (1_i64 << 52, true)] {
        cluster.converge().await;
        cli.ok(&["bump-revision", &seen.to_string()]).await;
        let _ = fs::remove_file(file);
        cli.ok(&["backup", "create", file]).await;
        cluster.node(1).terminate().await;
        for command in
            [&["restore", "--from", file, "--dry-run"][..], &["recover", "--data-dir", data, "--yes"]]
        {
            let report: Value = cli.ok(&[command, &["--json"]].concat()).await.parse().unwrap();
            let bumped = report["bumped_revision"].as_i64().unwrap();
            assert!(bumped > seen + 1_000_000_000, "{report}");
            assert_eq!(bumped.to_string().len() > 14, is_long, "{report}");
            assert_eq!(report["warnings"].to_string().contains("more than 14 digits"), is_long, "{report}");
            assert_eq!(report["warnings"].to_string().contains("ahead of this machine"), is_long, "{report}");
        }
        cluster.node(1).start().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_all_nodes_archives_every_acknowledged_write() {
    // The last node has a quorum, has never had one as the leader, or has lost it.
    for order in [&[1][..], &[1, 2, 3], &[2, 3, 1]] {
        let archive = tempfile::tempdir().unwrap();
        let from = archive.path().to_str().unwrap();
        let archived = |options: &mut Options| {
            options.archive_url = Some(from.to_owned());
            options.archive_interval = Some(TimeSpan::from_secs(3_600));
            options.shutdown_timeout = Some(TimeSpan::from_secs(50));
        };
        let mut cluster = Builder::new().options(archived).bootstrap(1).await;
        // The interval never ends, so only a shutdown archives anything. This one uploads the base backup.
        cluster.node(1).terminate().await;
        cluster.node(1).start().await;
        cluster.converge().await;
        for id in 2..=order.len() as u64 {
            cluster.add_node(id).await;
            cluster.add_learner(1, id).await.ok();
        }
        cluster.change_membership(1, order).await.ok();
        let mut revision = Value::Null;
        for (stopped, id) in order.iter().enumerate() {
            if 2 * stopped < order.len() {
                revision = cluster.put(*id, "k", "v").await.ok().json()["revision"].clone();
            }
            assert_eq!(cluster.node(*id).terminate().await.0, Some(0));
        }
        let output = Cli::new(&cluster).ok(&["restore", "--from", from, "--dry-run"]).await;
        assert!(output.contains(&format!("restored: revision {revision} at")), "{order:?}: {output}");
        assert!(output.contains("omitted: nothing that was archived;"), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_archives_writes_that_change_no_key() {
    let archive = tempfile::tempdir().unwrap();
    let from = archive.path().to_str().unwrap();
    let archived = |options: &mut Options| {
        (options.archive_url, options.archive_interval) =
            (Some(from.to_owned()), Some(TimeSpan::from_secs(1)));
        options.shutdown_timeout = Some(TimeSpan::from_secs(50));
    };
    let mut cluster = Builder::new().options(archived).bootstrap(1).await;
    let (cli, data) = (Cli::new(&cluster), cluster.nodes[&1].data_dir());
    // The first write may be in the base backup, and the second is in a segment.
    for _ in 0..2 {
        let revision = cluster.put(1, "k", "v").await.ok().json()["revision"].to_string();
        eventually("the write is archived", async || {
            let code = cli.code(&["restore", "--from", from, "--dry-run", "--to-revision", &revision]).await;
            if code == Some(0) { Ok(()) } else { Err(format!("{code:?}")) }
        })
        .await;
    }
    cli.ok(&["lease", "grant", "1h", "--id", "7"]).await;
    cluster.node(1).terminate().await;
    fs::remove_dir_all(&data).unwrap();
    cli.ok(&["restore", "--from", from, "--data-dir", data.to_str().unwrap()]).await;
    cluster.node(1).start().await;
    cluster.converge().await;
    cli.ok(&["lease", "show", "7"]).await;
}
