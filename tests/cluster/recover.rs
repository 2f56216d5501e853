//! Tests what `kvorum recover` claims about acknowledged writes, given data directories from real nodes.

use std::path::{Path, PathBuf};

use kvorum_client::{Client, WatchMessage, WatchOptions};
use kvorum_core::NodeId;
use serde_json::Value;

use crate::cli::Cli;
use crate::rollback::{make_node_1_leader, roll_back, take_copy};
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::node::copy_dir;

/// Returns the output of `recover` for `directories`, and checks that its JSON output agrees.
async fn report(cluster: &TestCluster, directories: &[&PathBuf]) -> String {
    let options: Vec<_> = directories.iter().map(|path| format!("--data-dir={}", path.display())).collect();
    let mut args: Vec<_> = ["recover"].into_iter().chain(options.iter().map(String::as_str)).collect();
    let text = Cli::new(cluster).ok(&args).await;
    args.push("--json");
    let json: Value = serde_json::from_str(&Cli::new(cluster).ok(&args).await).unwrap();
    assert_eq!(json["may_lack_writes"], !claims_no_loss(&text), "{text}");
    text
}

fn claims_no_loss(report: &str) -> bool {
    report.contains("No acknowledged write is lost") || report.contains("to avoid data loss")
}

/// Kills node `id` and returns its data directory.
fn stop(cluster: &mut TestCluster, id: NodeId) -> PathBuf {
    cluster.node(id).kill();
    cluster.nodes[&id].data_dir()
}

async fn write(cluster: &TestCluster, via: NodeId) {
    for _ in 0..5 {
        cluster.put(via, "k", "v").await.ok();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_makes_no_guarantee_from_removed_voters_or_learners() {
    let mut cluster = Builder::new().bootstrap(3).await;
    cluster.add_node(4).await;
    cluster.add_learner(1, 4).await.ok();
    make_node_1_leader(&cluster).await;
    cluster.change_membership(1, &[1]).await.ok();
    let [two, three, learner] = [2, 3, 4].map(|id| stop(&mut cluster, id));
    write(&cluster, 1).await;
    let one = stop(&mut cluster, 1);
    for given in [&[&two, &three][..], &[&learner], &[&two, &three, &learner]] {
        let report = report(&cluster, given).await;
        assert!(!claims_no_loss(&report), "{report}");
    }
    let report = report(&cluster, &[&one, &two]).await;
    assert!(claims_no_loss(&report), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_ignores_old_directory_of_readded_member() {
    let mut cluster = Builder::new().bootstrap(3).await;
    make_node_1_leader(&cluster).await;
    let three = stop(&mut cluster, 3);
    let former = three.with_extension("former");
    std::fs::rename(&three, &former).unwrap();
    cluster.change_membership(1, &[1, 2]).await.ok();
    cluster.node(3).start().await;
    cluster.add_learner(1, 3).await.ok();
    cluster.change_membership(1, &[1, 2, 3]).await.ok();
    write(&cluster, 1).await;
    cluster.converge().await;
    let two = stop(&mut cluster, 2);
    write(&cluster, 1).await;
    stop(&mut cluster, 3);
    for (given, is_safe) in
        [(&[&two, &former][..], false), (&[&two, &three, &former], false), (&[&two, &three], true)]
    {
        let report = report(&cluster, given).await;
        assert_eq!(claims_no_loss(&report), is_safe, "{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_detects_directories_from_different_times_and_histories() {
    let mut cluster = Builder::new().bootstrap(3).await;
    write(&cluster, 1).await;
    cluster.converge().await;
    let (old_two, old_three) = (take_copy(&mut cluster, 2).await, take_copy(&mut cluster, 3).await);
    make_node_1_leader(&cluster).await;
    for _ in 0..4 {
        write(&cluster, 1).await;
    }
    cluster.converge().await;
    // Only one of the three directories has the committed entries. The last write persists the commit index.
    write(&cluster, 1).await;
    let one = stop(&mut cluster, 1);
    let copies = report(&cluster, &[&one, &old_two, &old_three]).await;
    assert!(copies.contains("from different times"), "{copies}");
    // Node 1 knows of an election that the copy of node 2 does not.
    cluster.node(1).start().await;
    for to in [1, 2] {
        cluster.converge().await;
        cluster
            .http
            .post(cluster.addr(to), "/v1/leader/transfer", &serde_json::json!({ "to": to }))
            .await
            .ok();
    }
    cluster.converge().await;
    cluster.node(1).terminate().await;
    let copies = report(&cluster, &[&one, &old_two]).await;
    assert!(copies.contains("from different times"), "{copies}");

    // The copies elect their own leader, whose log ends in a later term than node 1's.
    let term = cluster.converge().await.term;
    roll_back(&mut cluster, 2, old_two);
    roll_back(&mut cluster, 3, old_three);
    for id in [2, 3] {
        cluster.node(id).start().await;
    }
    while cluster.converge().await.term <= term {
        let leader = cluster.leader().await;
        cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &serde_json::json!({})).await;
    }
    for _ in 0..10 {
        write(&cluster, 2).await;
    }
    let [two, three] = [2, 3].map(|id| stop(&mut cluster, id));
    let diverged = report(&cluster, &[&one, &two, &three]).await;
    assert!(diverged.contains("Node 1 has committed entries that conflict with this log"), "{diverged}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_refuses_while_a_quorum_is_running_unless_forced() {
    let secret = "correct-horse-battery-staple";
    let mut cluster = Builder::new().secret(secret).bootstrap(3).await;
    let (three, cli) = (stop(&mut cluster, 3), Cli::new(&cluster));
    let (config, copy) = (three.with_extension("toml"), three.with_extension("copy"));
    std::fs::write(&config, format!("cluster_secret = {secret:?}")).unwrap();
    copy_dir(&three, &copy);
    let config = format!("--config={}", config.display());
    let recover = async |dir: &PathBuf, more: &[&str]| {
        let output =
            cli.output(&[&["recover", "--data-dir", dir.to_str().unwrap()], more].concat(), b"").await;
        (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let (certain, uncertain) = ("still has a quorum: the voters 1, 2 are", "may still have a quorum");
    // With this, no TLS handshake succeeds.
    let with_tls = three.with_extension("tls");
    std::fs::write(&with_tls, "peer_auto_tls = true").unwrap();
    let with_tls = format!("--config={}", with_tls.display());
    for (more, succeeds, expected) in [
        (&["--yes"][..], false, uncertain),
        (&["--yes", &with_tls], false, uncertain),
        (&["--yes", &config], false, certain),
        (&[&config], true, certain),
    ] {
        let (succeeded, output) = recover(&three, more).await;
        assert!(succeeded == succeeds && output.contains(expected), "{more:?}: {output}");
    }
    assert!(recover(&copy, &["--yes", "--force"]).await.0);
    cluster.node(3).start().await;
    cluster.converge().await;

    // A node that has lost its data is no part of a quorum.
    stop(&mut cluster, 3);
    std::fs::remove_dir_all(stop(&mut cluster, 2)).unwrap();
    cluster.node(2).start().await;
    let (succeeded, output) = recover(&three, &["--yes", &config]).await;
    assert!(succeeded, "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_keeps_the_history_up_to_the_last_committed_revision() {
    let mut cluster = Builder::new().bootstrap(2).await;
    for value in ["good", "mistake", "uncommitted"] {
        cluster.put(1, "k", value).await.ok();
    }
    let [one, _] = [1, 2].map(|id| stop(&mut cluster, id));
    // Without this file, the survivor does not know that revision 4 was committed.
    std::fs::remove_file(one.join("log/synced")).unwrap();
    let cli = Cli::new(&cluster);
    cli.ok(&["recover", "--yes", "--data-dir", one.to_str().unwrap()]).await;
    // Unless an entry without a revision has followed, and recorded that.
    let committed: i64 = std::fs::read_to_string(one.join("committed-revision")).unwrap().parse().unwrap();
    assert!((3..=4).contains(&committed), "{committed}");
    cluster.node(1).start().await;
    cluster.leader().await;
    cluster.add_node(3).await;
    cluster.add_learner(1, 3).await.ok();
    let bumped = cluster.converge().await.revision;
    cli.ok(&["undo", "k", "--since", "2", "--yes"]).await;
    assert_eq!(cluster.get(3, "k", "linearizable").await.as_deref(), Some("good"));

    let get = async |path: String| cluster.http.get(cluster.addr(3), &path).await;
    get(format!("/v1/kv/k?revision={committed}")).await.ok();
    get(format!("/v1/kv/k?revision={}", committed + 1)).await.error(410, "compacted");
    let changes = get("/v1/changes".to_owned()).await.ok().json();
    assert_eq!(changes["changes"].as_array().unwrap().len(), 4, "{changes}");
    let client = Client::builder().endpoints([cluster.addr(3)]).build().unwrap();
    let watch = |from| client.watch(WatchOptions { from_revision: Some(from), ..WatchOptions::default() });
    assert_eq!(watch(committed + 2).message().await.unwrap_err().code(), "compacted");
    for from in [2, committed + 1, bumped] {
        let (mut watch, mut seen) = (watch(from), Vec::new());
        while seen.last() != Some(&(bumped + 1)) {
            if let WatchMessage::Change { revision, .. } = watch.message().await.unwrap() {
                seen.push(revision);
            }
        }
        assert_eq!(seen, (from..=4).chain([bumped + 1]).collect::<Vec<_>>());
    }
    cli.ok(&["compact", "1000"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_at_the_first_lost_revision_is_told_to_list_again() {
    let mut cluster = Builder::new().bootstrap(3).await;
    // With the last write, the survivor logs that the earlier ones are committed.
    write(&cluster, 3).await;
    cluster.converge().await;
    let survivor = stop(&mut cluster, 3);
    cluster.put(1, "mode", "lost").await.ok();
    for id in [1, 2] {
        stop(&mut cluster, id);
    }
    Cli::new(&cluster).ok(&["recover", "--yes", "--data-dir", survivor.to_str().unwrap()]).await;
    let committed = std::fs::read_to_string(survivor.join("committed-revision")).unwrap();
    let committed: i64 = committed.parse().unwrap();
    cluster.node(3).start().await;
    cluster.put(3, "mode", "new").await.ok();

    let client = Client::builder().endpoints([cluster.addr(3)]).build().unwrap();
    let watch = |from| client.watch(WatchOptions { from_revision: Some(from), ..WatchOptions::default() });
    assert_eq!(watch(committed + 1).message().await.unwrap_err().code(), "compacted");
    watch(committed).message().await.unwrap();
    cluster.http.get(cluster.addr(3), &format!("/v1/kv?revision={committed}")).await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_reports_the_last_write_and_an_archive_that_is_ahead() {
    let archive = tempfile::tempdir().unwrap();
    let builder =
        Builder::new().options(|options| options.archive_url = Some(archive.path().display().to_string()));
    let mut cluster = builder.bootstrap(1).await;
    cluster.add_node(2).await;
    cluster.add_learner(1, 2).await.ok();
    let times = cluster.node(2).data_dir().join("revision-times");
    eventually("a time is recorded", async || times.metadata().map_err(|error| error.to_string())).await;
    let standby = stop(&mut cluster, 2);
    write(&cluster, 1).await;
    let cli = Cli::new(&cluster);
    let report = async |dir: &PathBuf, expected: &str| {
        let mut command = cli.command(&["recover", "--data-dir", dir.to_str().unwrap()]);
        let output = command.env("KVORUM_ARCHIVE_URL", archive.path()).output().await.unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        if text.contains(expected) { Ok(()) } else { Err(text) }
    };
    report(&standby, "last recorded write: revision 1 at 20").await.unwrap();
    eventually("the archive is ahead", async || report(&standby, "with revision 6 of 20").await).await;
    report(&stop(&mut cluster, 1), "has no later entries").await.unwrap();
}

/// Returns a cluster that archives to `archive` with a key, once it has a base backup and a write.
async fn archiving(archive: &Path, nodes: u64) -> TestCluster {
    let key_file = archive.with_extension("key");
    std::fs::create_dir(archive).unwrap();
    std::fs::write(&key_file, "ab".repeat(32)).unwrap();
    let builder = Builder::new().options(|options| {
        options.archive_url = Some(archive.display().to_string());
        options.archive_key_file = Some(key_file.clone());
    });
    let cluster = builder.bootstrap(nodes).await;
    cluster.put(nodes, "k", "first").await.ok();
    wait_until_archived(&cluster, archive, 2).await;
    cluster
}

async fn wait_until_archived(cluster: &TestCluster, archive: &Path, revision: i64) {
    let key_file = archive.with_extension("key");
    let from = ["restore", "--from", archive.to_str().unwrap(), "--key-file", key_file.to_str().unwrap()];
    eventually("the archive has the revision", async || {
        let output = Cli::new(cluster).output(&[&from[..], &["--dry-run", "--json"]].concat(), b"").await;
        let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if json["revision"] == revision { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
}

fn corrupt_base_backups(archive: &Path) {
    for timeline in std::fs::read_dir(archive).unwrap() {
        for base in std::fs::read_dir(timeline.unwrap().path().join("base")).into_iter().flatten() {
            std::fs::write(base.unwrap().path(), "corrupt").unwrap();
        }
    }
}

/// Runs `recover --yes` on `dir`, and returns its error if it fails.
async fn refusal(cluster: &TestCluster, dir: &Path, more: &[&str]) -> Option<String> {
    let args = ["recover", "--yes", "--data-dir", dir.to_str().unwrap()];
    let output = Cli::new(cluster).output(&[&args, more].concat(), b"").await;
    (!output.status.success()).then(|| String::from_utf8(output.stderr).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_refuses_only_while_a_later_revision_can_be_restored_from_the_archive() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    let mut cluster = archiving(&archive, 3).await;
    let survivor = stop(&mut cluster, 3);
    write(&cluster, 1).await;
    wait_until_archived(&cluster, &archive, 7).await;
    let [up_to_date, _] = [1, 2].map(|id| stop(&mut cluster, id));
    let copy = |name: &str| {
        copy_dir(&survivor, &dir.path().join(name));
        dir.path().join(name)
    };

    let message = refusal(&cluster, &survivor, &["--force"]).await.unwrap();
    assert!(message.contains("--ignore-archive"), "{message}");
    assert_eq!(refusal(&cluster, &copy("overridden"), &["--ignore-archive"]).await, None);
    assert_eq!(refusal(&cluster, &up_to_date, &[]).await, None);

    // An archive that is gone, or only lists the writes, is no objection.
    let intact = dir.path().join("intact");
    std::fs::rename(&archive, &intact).unwrap();
    assert_eq!(refusal(&cluster, &copy("unmounted"), &[]).await, None);
    assert!(!archive.exists());
    copy_dir(&intact, &archive);
    corrupt_base_backups(&archive);
    assert_eq!(refusal(&cluster, &copy("corrupt"), &[]).await, None);
    std::fs::remove_dir_all(&archive).unwrap();
    std::fs::rename(&intact, &archive).unwrap();

    // The command in the refusal works as printed.
    std::fs::remove_dir_all(&survivor).unwrap();
    let command: Vec<_> = message.split('`').nth(1).unwrap().split(' ').skip(1).collect();
    Cli::new(&cluster).ok(&command).await;
    cluster.node(3).start().await;
    assert_eq!(cluster.get(3, "k", "linearizable").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archive_that_cannot_be_restored_still_proves_that_a_copy_is_old() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    let mut cluster = archiving(&archive, 1).await;
    let copy = dir.path().join("copy");
    copy_dir(&stop(&mut cluster, 1), &copy);
    cluster.node(1).start().await;
    write(&cluster, 1).await;
    wait_until_archived(&cluster, &archive, 7).await;
    stop(&mut cluster, 1);
    corrupt_base_backups(&archive);

    let args = ["recover", "--yes", "--json", "--data-dir", copy.to_str().unwrap()];
    let report: Value = serde_json::from_slice(&Cli::new(&cluster).output(&args, b"").await.stdout).unwrap();
    assert_eq!(report["may_lack_writes"], true, "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_does_not_count_an_uncommitted_tail_against_the_archive() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    let mut cluster = archiving(&archive, 3).await;
    make_node_1_leader(&cluster).await;
    cluster.converge().await;

    // The leader logs more writes without a quorum than its successor then commits.
    for id in [2, 3] {
        stop(&mut cluster, id);
    }
    let last_index =
        async || cluster.http.get(cluster.addr(1), "/metrics").await.json()["last_log_index"].as_u64();
    let before = last_index().await;
    let logged = eventually("the leader has logged the writes", async || {
        if last_index().await > before { Ok(()) } else { Err("it has not".to_owned()) }
    });
    let puts = futures_util::future::join_all((0..20).map(|_| cluster.put_once(1, "k", "uncommitted")));
    tokio::select! {
        _ = puts => {}
        () = logged => {}
    }
    let survivor = stop(&mut cluster, 1);

    for id in [2, 3] {
        cluster.node(id).start().await;
    }
    cluster.put(2, "k", "acknowledged").await.ok();
    wait_until_archived(&cluster, &archive, 3).await;
    for id in [2, 3] {
        stop(&mut cluster, id);
    }
    let message = refusal(&cluster, &survivor, &[]).await.unwrap();
    assert!(message.contains("after revision 2, but the archive can be restored to revision 3"), "{message}");
}
