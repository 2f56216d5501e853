//! Tests disaster recovery on clusters that are configured by flags; `runbooks.rs` follows the manual on one from
//! `kvorum setup`. Afterwards the cluster must be available and hold every acknowledged write.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_config::{Options, TimeSpan};
use kvorum_core::NodeId;
use serde_json::json;

use crate::docs::{Operator, parse_transcript};
use crate::fencing::assert_fenced;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::http::Http;
use crate::support::load::{Acknowledged, Load};
use crate::tls::Certificates;

/// The secret that the manual keeps in `/etc/kvorum/secret`.
const SECRET: &str = "correct-horse-battery-staple";

/// Returns the command that starts node `id`, with `more` options.
fn serve(id: NodeId, more: &str) -> String {
    let common = "--data-dir /var/lib/kvorum --cluster-secret-file /etc/kvorum/secret";
    format!("kvorum serve --id {id} --http-addr 10.0.0.{id}:21001 {common} {more}")
}

/// Runs `commands` on the machine of `node`, and waits until the cluster has three healthy voters.
async fn repair(operator: &Operator, cluster: &mut TestCluster, node: NodeId, commands: &[&str]) {
    let healthy = "$ kvorum status\n3 of 3 voters ready: 1 can fail without an outage";
    operator
        .execute(parse_transcript(&format!("$ {}\n{healthy}", commands.join("\n$ "))), cluster, node)
        .await;
}

/// Runs `restore` with the options `source` on node 1, and joins nodes 2 and 3.
async fn restore(operator: &Operator, cluster: &mut TestCluster, source: &str) {
    let (restore, join) =
        (format!("kvorum restore {source} --data-dir /var/lib/kvorum"), "--join 10.0.0.1:21001");
    repair(operator, cluster, 1, &[&restore, &serve(1, ""), &serve(2, join), &serve(3, join)]).await;
}

/// Writes some keys, asserts that all nodes have them, and returns them.
async fn write_some(cluster: &TestCluster) -> BTreeMap<String, Acknowledged> {
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 0..2);
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    acknowledged
}

/// Writes a key and returns the revision.
async fn put(cluster: &TestCluster, key: &str, value: &str) -> i64 {
    cluster.put(1, key, value).await.ok().json()["revision"].as_i64().unwrap()
}

/// Kills all nodes and deletes their data directories.
fn destroy_all_nodes(cluster: &mut TestCluster) {
    for node in cluster.nodes.values_mut() {
        node.kill();
        fs::remove_dir_all(node.data_dir()).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_recovers_from_disk_loss_and_helps_replace_dead_node() {
    let mut cluster = Builder::new().secret(SECRET).bootstrap(3).await;
    let operator = Operator::with_secret(SECRET);
    let mut acknowledged = write_some(&cluster).await;
    cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 3 })).await.ok();
    let term = cluster.converge().await.term;
    cluster.node(2).kill();
    fs::remove_dir_all(cluster.nodes[&2].data_dir()).unwrap();
    repair(&operator, &mut cluster, 1, &[&serve(2, "")]).await;
    // The leader assumes that a follower keeps what it acknowledged, and must reset that progress without an
    // election.
    assert_eq!(cluster.converge().await.term, term, "the recovery caused an election");
    cluster.assert_has_all(&acknowledged).await;

    // The node counts toward the quorum again, for writes and elections: without the leader, it is one of
    // two.
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 2..4);
    load.progress(20).await;
    cluster.node(3).kill();
    cluster.prepare_node(4);
    repair(&operator, &mut cluster, 1, &[&serve(4, ""), "kvorum member replace 3 10.0.0.4:21001"]).await;
    load.progress(20).await;
    acknowledged.append(&mut load.stop().await);
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.voters(4).await, [1, 2, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_of_quorum_loss_forms_cluster_and_fences_former_members() {
    let mut cluster = Builder::new().secret(SECRET).bootstrap(3).await;
    let mut operator = Operator::with_secret(SECRET);
    operator.substitute("sudo ", "");
    let acknowledged = write_some(&cluster).await;
    let revision = cluster.converge().await.revision;
    for id in [1, 2] {
        cluster.node(id).kill();
    }
    for id in [4, 5] {
        cluster.prepare_node(id);
    }
    let commands = [
        "kvorum backup create before.backup --consistency local --endpoints 10.0.0.3:21001",
        "systemctl stop kvorum",
        "kvorum recover --data-dir /var/lib/kvorum --yes",
        &serve(3, ""),
        &serve(4, "--join 10.0.0.3:21001"),
        &serve(5, "--join 10.0.0.3:21001"),
    ];
    repair(&operator, &mut cluster, 3, &commands).await;
    let backup = kvorum_backup_format::read_header(Path::new(&operator.path("before.backup"))).unwrap();
    assert_eq!(backup.revision, revision);
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.voters(3).await, [3, 4, 5]);
    cluster.put(3, "side", "new").await.ok();

    // The lost nodes return, and would have a quorum of the old cluster.
    for id in [1, 2] {
        assert_fenced(&mut cluster, id).await;
    }
    // They stay fenced without the recovered node, until an operator decides to keep them.
    cluster.node(3).pause();
    for id in [1, 2] {
        assert_fenced(&mut cluster, id).await;
        operator.follow("unfence", &mut cluster, id).await;
    }
    cluster.node(3).resume();
    for id in [1, 2] {
        cluster.node(id).start().await;
    }
    cluster.leader_among(&[1, 2]).await;
    cluster.put(1, "side", "former").await.ok();
    assert_eq!(cluster.scan(1, "load-", "linearizable").await, acknowledged);
    assert_eq!(cluster.get(2, "side", "linearizable").await.as_deref(), Some("former"));
    assert_eq!(cluster.get(5, "side", "linearizable").await.as_deref(), Some("new"));
    let new_cluster_id = cluster.status(3).await.cluster_id.unwrap();
    for id in [1, 2] {
        eventually("a former member learns of the new cluster", async || {
            let split_brain = cluster.status(id).await.split_brain.unwrap_or_default();
            if split_brain.contains(&new_cluster_id) { Ok(()) } else { Err(split_brain) }
        })
        .await;
    }
    let all = cluster.addrs().join(",");
    let (succeeded, output) =
        operator.run(&format!("kvorum put side mixed --endpoints {all}"), &cluster).await;
    assert!(!succeeded && output.contains("the endpoints belong to different clusters"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_restores_users_and_compacts_later_revisions() {
    let mut cluster = Builder::new().secret(SECRET).bootstrap(3).await;
    let operator = Operator::with_secret(SECRET);
    let acknowledged = write_some(&cluster).await;
    for command in [
        "user add bob --new-password of-bob",
        "role add r",
        "role grant r read load-0- --prefix",
        "user grant bob r",
        "auth enable --new-password forgotten",
    ] {
        operator.ok(&format!("kvorum {command}"), &cluster).await;
    }
    operator.ok("kvorum backup create kv.backup", &cluster).await;

    let unsaved = put(&cluster, "unsaved", "v").await;
    destroy_all_nodes(&mut cluster);
    restore(&operator, &mut cluster, "--from kv.backup").await;
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.get(2, "unsaved", "linearizable").await, None);
    for id in [2, 3] {
        assert!(
            cluster.counter(id, "snapshots_installed").await > 0,
            "restored state can only be replicated by snapshot"
        );
    }
    // A client that saw revisions after the backup gets an error instead of waiting.
    let path = format!("/v1/watch?from_revision={}", unsaved + 1);
    cluster.http.get(cluster.addr(1), &path).await.error(410, "compacted");
    assert!(put(&cluster, "unsaved", "again").await > 1_000_000_000);

    let bob = format!("Basic {}", STANDARD.encode("bob:of-bob"));
    let (http, as_bob) = (Http::new(), [("authorization", bob.as_str())]);
    let bob_key = acknowledged.keys().find(|key| key.starts_with("load-0-")).unwrap();
    let path = format!("/v1/kv/{bob_key}");
    http.call("GET", cluster.addr(2), &path, &as_bob, "").await.ok();
    http.call("GET", cluster.addr(2), "/v1/kv/unsaved", &as_bob, "").await.error(403, "permission_denied");
    http.get(cluster.addr(2), &path).await.error(401, "unauthenticated");
}

/// Writes until the archive has a segment that starts after `revision`, so that everything up to it is
/// restorable.
async fn wait_until_archived(cluster: &TestCluster, archive: &Path, revision: i64) {
    let log = archive.join(cluster.status(1).await.cluster_id.unwrap()).join("log");
    // Segments are named INDEX-REVISION-TIME.
    let start_revision = |name: &str| name.split('-').nth(1)?.parse::<i64>().ok();
    eventually("the archive has caught up", async || {
        put(cluster, "beat", "x").await;
        // The directory does not exist before the first segment.
        let segments = fs::read_dir(&log).into_iter().flatten().map(|entry| entry.unwrap().file_name());
        let newest = segments.filter_map(|name| start_revision(name.to_str()?)).max();
        if newest > Some(revision) { Ok(()) } else { Err(format!("{newest:?} of {revision}")) }
    })
    .await;
}

/// Returns the latest time at which any node recorded `revision`, in Unix milliseconds.
async fn revision_time(cluster: &TestCluster, revision: i64) -> u64 {
    let (path, mut latest) = (format!("/v1/revision?revision={revision}"), 0);
    for addr in cluster.addrs() {
        let recorded = eventually("a node has recorded the revision's time", async || {
            let recorded = cluster.http.get(&addr, &path).await.ok().json();
            recorded["time_ms"].as_u64().ok_or_else(|| recorded.to_string())
        });
        latest = recorded.await.max(latest);
    }
    latest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_and_point_in_time_recovery_revert_accidental_writes() {
    let archive = tempfile::tempdir().unwrap();
    let archived = |options: &mut Options| {
        options.archive_url = Some(archive.path().to_str().unwrap().to_owned());
        options.archive_interval = Some(TimeSpan::from_secs(1));
    };
    let mut cluster = Builder::new().options(archived).secret(SECRET).bootstrap(3).await;
    let mut operator = Operator::with_secret(SECRET);
    let acknowledged = write_some(&cluster).await;
    let written = cluster.converge().await.revision;
    wait_until_archived(&cluster, archive.path(), written).await;
    // A fast machine would otherwise produce at most one segment.
    for mode in ["blue", "green"] {
        wait_until_archived(&cluster, archive.path(), put(&cluster, "config/mode", mode).await).await;
    }
    let good = put(&cluster, "config/port", "8080").await;
    let time = format!("@{}", revision_time(&cluster, good).await);

    operator.ok("kvorum del config/mode && kvorum put config/port 80", &cluster).await;
    operator.substitute("undo config/ --since", "undo config/ --yes --since");
    operator.substitute("'10m ago'", &time);
    // There is no prompt without a terminal.
    operator.substitute("Restore 2 keys in prod to revision 1204? [y/N] y", "…");
    operator.follow("undo", &mut cluster, 1).await;
    assert_eq!(cluster.get(2, "config/mode", "linearizable").await.as_deref(), Some("green"));
    assert_eq!(cluster.get(3, "config/port", "linearizable").await.as_deref(), Some("8080"));

    operator.ok("kvorum del --prefix load-", &cluster).await;
    let late = put(&cluster, "late", "v").await;
    wait_until_archived(&cluster, archive.path(), late).await;
    destroy_all_nodes(&mut cluster);
    restore(&operator, &mut cluster, &format!("--from {} --at {time}", archive.path().display())).await;
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.get(1, "config/port", "linearizable").await.as_deref(), Some("8080"));
    assert_eq!(cluster.get(1, "late", "linearizable").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificates_are_replaced_without_restart() {
    let certificates = Certificates::new("a cluster");
    let mut cluster = Builder::new().http(certificates.http()).start(0).await;
    let mut operator = Operator::new();
    let dir = operator.path("certs");
    certificates.export_for_cli(Path::new(&dir), "client");
    for (name, file) in
        [("KVORUM_CACERT", "ca.crt"), ("KVORUM_CERT", "client.crt"), ("KVORUM_KEY", "client.key")]
    {
        operator.set(name, &format!("{dir}/{file}"));
    }
    operator.follow("certificates", &mut cluster, 1).await;
    let mut members = Vec::new();
    for id in 1..=3 {
        // The node's /etc/kvorum.
        let node_dir = operator.path(&format!("kv{id}"));
        fs::create_dir(&node_dir).unwrap();
        for file in ["ca.crt".to_owned(), format!("kv{id}.crt"), format!("kv{id}.key")] {
            fs::copy(format!("{dir}/{file}"), format!("{node_dir}/{file}")).unwrap();
        }
        cluster.prepare_node(id);
        let options = cluster.node(id).options_mut();
        options.cert_file = Some(format!("{node_dir}/kv{id}.crt").into());
        options.key_file = Some(format!("{node_dir}/kv{id}.key").into());
        options.trusted_ca_file = Some(format!("{node_dir}/ca.crt").into());
        cluster.node(id).start().await;
        members.push((id, cluster.addr(id).to_owned()));
    }
    cluster.http.post(cluster.addr(1), "/init", &json!(members)).await.ok();
    let acknowledged = write_some(&cluster).await;

    for id in 1..=3 {
        cluster.node(id).terminate().await;
        let (node_dir, expired) = (operator.path(&format!("kv{id}")), certificates.issue_expired());
        fs::write(format!("{node_dir}/kv{id}.crt"), expired.certificate).unwrap();
        fs::write(format!("{node_dir}/kv{id}.key"), expired.key).unwrap();
    }
    for id in 1..=3 {
        cluster.node(id).start_without_waiting().await;
    }
    let commands = [
        "kvorum status\nerror: no endpoint can be reached: 10.0.0.1:21001: its certificate has expired…",
        "kvorum cert --node kv1=10.0.0.1 --node kv2=10.0.0.2 --node kv3=10.0.0.3 --overwrite",
        "for node in kv1 kv2 kv3; do cp certs/$node.crt certs/$node.key $node; done",
    ];
    repair(&operator, &mut cluster, 1, &commands).await;
    cluster.assert_has_all(&acknowledged).await;
}
