//! Each disaster of the manual, and the way out of it as the manual has it: afterwards the cluster serves,
//! and holds every write that was acknowledged.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum::config::{Options, Seconds};
use serde_json::json;

use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;
use crate::support::http::Http;
use crate::support::load::{Acknowledged, Load};
use crate::tls::Certificates;

/// The secret that the manual has in `/etc/kvorum/secret`.
const SECRET: &str = "correct-horse-battery-staple";

/// Writes for a while, and gives what was acknowledged, which all nodes have then.
async fn write_some(cluster: &TestCluster) -> BTreeMap<String, Acknowledged> {
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 0..2);
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
    acknowledged
}

/// Writes a key and answers the revision.
async fn put(cluster: &TestCluster, key: &str, value: &str) -> i64 {
    cluster.put(1, key, value).await.ok().json()["revision"].as_i64().unwrap()
}

/// Kills all nodes, and takes all that they had.
fn burn_down(cluster: &mut TestCluster) {
    for node in cluster.nodes.values_mut() {
        node.kill();
        fs::remove_dir_all(node.data_dir()).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_disk_gets_everything_back_and_helps_to_replace_a_dead_one() {
    let mut cluster = Builder::new().secret(SECRET).form(3).await;
    let operator = Operator::with_secret(SECRET);
    let mut acknowledged = write_some(&cluster).await;
    cluster.http.post(cluster.addr(1), "/v1/leader/transfer", &json!({ "to": 3 })).await.ok();
    let term = cluster.settle().await.term;
    cluster.node(2).kill();
    fs::remove_dir_all(cluster.nodes[&2].data_dir()).unwrap();
    operator.follow("lost-disk", &mut cluster, 1).await;
    // The leader takes what a follower has confirmed for something that it keeps, and has to forget that.
    assert_eq!(cluster.settle().await.term, term, "it took another leader");
    cluster.assert_has_all(&acknowledged).await;

    // The node's word counts again, for writes and in elections: without the leader it is one of two.
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 2..4);
    load.progress(20).await;
    cluster.node(3).kill();
    cluster.place_node(4);
    operator.follow("dead-node", &mut cluster, 1).await;
    load.progress(20).await;
    acknowledged.append(&mut load.stop().await);
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.voters(4).await, [1, 2, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_node_of_a_lost_majority_goes_on_and_the_others_are_strangers_to_it() {
    let mut cluster = Builder::new().secret(SECRET).form(3).await;
    let operator = Operator::with_secret(SECRET);
    let acknowledged = write_some(&cluster).await;
    let revision = cluster.settle().await.revision;
    for id in [1, 2] {
        cluster.node(id).kill();
    }
    for id in [4, 5] {
        cluster.place_node(id);
    }
    operator.follow("lost-majority", &mut cluster, 3).await;
    let backup = kvorum_backup_format::read_header(Path::new(&operator.path("before.backup"))).unwrap();
    assert_eq!(backup.revision, revision);
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.voters(3).await, [3, 4, 5]);
    cluster.put(3, "side", "new").await.ok();

    // They were not gone for good after all, and are a majority of the former cluster.
    for id in [1, 2] {
        cluster.node(id).start().await;
    }
    cluster.leader_among(&[1, 2]).await;
    cluster.put(1, "side", "former").await.ok();
    assert_eq!(cluster.get(2, "side", "linearizable").await.as_deref(), Some("former"));
    assert_eq!(cluster.get(5, "side", "linearizable").await.as_deref(), Some("new"));
    let left = cluster.status(3).await.cluster_id.unwrap();
    for id in [1, 2] {
        eventually("a former member learns that another cluster goes on without it", async || {
            let superseded = cluster.status(id).await.superseded.unwrap_or_default();
            if superseded.contains(&left) { Ok(()) } else { Err(superseded) }
        })
        .await;
    }
    let all = cluster.addrs().join(",");
    let (is_done, told) = operator.run(&format!("kvorum put side mixed --endpoints {all}"), &cluster).await;
    assert!(!is_done && told.contains("the endpoints belong to different clusters"), "{told}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_becomes_a_new_cluster_that_knows_its_users_also_without_the_password_of_root() {
    let cheap = |options: &mut Options| options.bcrypt_cost = Some(4);
    let mut cluster = Builder::new().options(cheap).secret(SECRET).form(3).await;
    let mut operator = Operator::with_secret(SECRET);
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
    let (shelf, variables) = (operator.path("shelf"), operator.path("variables"));
    fs::create_dir(&shelf).unwrap();
    fs::write(&variables, format!("KVORUM_ENDPOINTS={}\n", cluster.addrs().join(","))).unwrap();
    operator.read_as("/etc/kvorum/backup.env", &variables);
    operator.read_as("/backup", &shelf);
    operator.follow("backup", &mut cluster, 1).await;
    let stored: Vec<_> = fs::read_dir(&shelf).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    let [backup] = stored.as_slice() else { panic!("{stored:?}") };
    operator.read_as("kvorum-1204-20300131T030007Z.backup", backup.to_str().unwrap());

    let unsaved = put(&cluster, "unsaved", "v").await;
    burn_down(&mut cluster);
    operator.follow("restore", &mut cluster, 1).await;
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.get(2, "unsaved", "linearizable").await, None);
    for id in [2, 3] {
        assert!(cluster.counter(id, "snapshots_installed").await > 0, "no log leads to the state");
    }
    // A program that has seen more than was saved is told so, and not left waiting.
    let path = format!("/v1/watch?from_revision={}", unsaved + 1);
    cluster.http.get(cluster.addr(1), &path).await.error(410, "compacted");
    assert!(put(&cluster, "unsaved", "again").await > 1_000_000_000);

    operator.read_as("sudo ", "");
    operator.read_as("user passwd root", "user passwd root --new-password found");
    operator.set("KVORUM_PASSWORD", "found");
    operator.follow("no-password", &mut cluster, 1).await;
    let bob = format!("Basic {}", STANDARD.encode("bob:of-bob"));
    let (anybody, as_bob) = (Http::new(), [("authorization", bob.as_str())]);
    let mine = acknowledged.keys().find(|key| key.starts_with("load-0-")).unwrap();
    let path = format!("/v1/kv/{mine}");
    anybody.call("GET", cluster.addr(2), &path, &as_bob, "").await.ok();
    anybody.call("GET", cluster.addr(2), "/v1/kv/unsaved", &as_bob, "").await.error(403, "permission_denied");
    anybody.get(cluster.addr(2), &path).await.error(401, "unauthenticated");
}

/// Writes until the archive has a part of the log that begins behind `revision`, so that all before can be
/// restored.
async fn until_archived(cluster: &TestCluster, archive: &Path, revision: i64) {
    let log = archive.join(cluster.status(1).await.cluster_id.unwrap()).join("log");
    // INDEX-REVISION-TIME
    let begins_at = |name: &str| name.split('-').nth(1)?.parse::<i64>().ok();
    eventually("the archive has got so far", async || {
        put(cluster, "beat", "x").await;
        // There is no folder before there is a part.
        let parts = fs::read_dir(&log).into_iter().flatten().map(|entry| entry.unwrap().file_name());
        let newest = parts.filter_map(|name| begins_at(name.to_str()?)).max();
        if newest > Some(revision) { Ok(()) } else { Err(format!("{newest:?} of {revision}")) }
    })
    .await;
}

/// The time at which the last of all nodes has noted `revision`, in milliseconds of Unix time.
async fn time_of(cluster: &TestCluster, revision: i64) -> u64 {
    let (path, mut latest) = (format!("/v1/revision?revision={revision}"), 0);
    for addr in cluster.addrs() {
        let noted = eventually("a node has noted the time", async || {
            let noted = cluster.http.get(&addr, &path).await.ok().json();
            noted["time_ms"].as_u64().ok_or_else(|| noted.to_string())
        });
        latest = noted.await.max(latest);
    }
    latest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slip_is_undone_while_the_cluster_goes_on_and_an_archive_gives_any_moment_back_without_one() {
    let archive = tempfile::tempdir().unwrap();
    let archived = |options: &mut Options| {
        options.archive_url = Some(archive.path().to_str().unwrap().to_owned());
        options.archive_interval_seconds = Some(Seconds(1));
    };
    let mut cluster = Builder::new().options(archived).secret(SECRET).form(3).await;
    let mut operator = Operator::with_secret(SECRET);
    let acknowledged = write_some(&cluster).await;
    let written = cluster.settle().await.revision;
    until_archived(&cluster, archive.path(), written).await;
    // The manual shows several parts of the log, and a fast machine would leave one or none.
    for mode in ["blue", "green"] {
        until_archived(&cluster, archive.path(), put(&cluster, "config/mode", mode).await).await;
    }
    let good = put(&cluster, "config/port", "8080").await;
    let time = format!("@{}", time_of(&cluster, good).await);

    operator.ok("kvorum del config/mode && kvorum put config/port 80", &cluster).await;
    operator.read_as("--since '10m ago'", &format!("--yes --since {time}"));
    operator.read_as("'10m ago'", &time);
    // Nobody is asked without a terminal.
    operator.read_as("Put these keys back in prod as of revision 1204? [y/N] y", "…");
    operator.follow("undo", &mut cluster, 1).await;
    assert_eq!(cluster.get(2, "config/mode", "linearizable").await.as_deref(), Some("green"));
    assert_eq!(cluster.get(3, "config/port", "linearizable").await.as_deref(), Some("8080"));

    operator.ok("kvorum del --prefix load-", &cluster).await;
    let late = put(&cluster, "late", "v").await;
    until_archived(&cluster, archive.path(), late).await;
    burn_down(&mut cluster);
    operator.read_as("s3://backups/kvorum", archive.path().to_str().unwrap());
    operator.read_as("'2026-12-12 14:02'", &time);
    operator.follow("any-moment", &mut cluster, 1).await;
    cluster.assert_has_all(&acknowledged).await;
    assert_eq!(cluster.get(1, "config/port", "linearizable").await.as_deref(), Some("8080"));
    assert_eq!(cluster.get(1, "late", "linearizable").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_whose_certificates_have_ended_go_on_with_new_ones_without_a_restart() {
    let certificates = Certificates::new("a cluster");
    let mut cluster = Builder::new().http(certificates.http()).start(0).await;
    let mut operator = Operator::new();
    let folder = operator.path("certs");
    certificates.hand_over(Path::new(&folder), "client");
    for (name, file) in
        [("KVORUM_CACERT", "ca.crt"), ("KVORUM_CERT", "client.crt"), ("KVORUM_KEY", "client.key")]
    {
        operator.set(name, &format!("{folder}/{file}"));
    }
    operator.follow("certificates", &mut cluster, 1).await;
    let mut members = Vec::new();
    for id in 1..=3 {
        // The node's /etc/kvorum.
        let place = operator.path(&format!("kv{id}"));
        fs::create_dir(&place).unwrap();
        for file in ["ca.crt".to_owned(), format!("kv{id}.crt"), format!("kv{id}.key")] {
            fs::copy(format!("{folder}/{file}"), format!("{place}/{file}")).unwrap();
        }
        operator.read_as(&format!("10.0.0.{id}:/etc/kvorum/"), &format!("{place}/"));
        cluster.place_node(id);
        let options = cluster.node(id).options_mut();
        options.cert_file = Some(format!("{place}/kv{id}.crt").into());
        options.key_file = Some(format!("{place}/kv{id}.key").into());
        options.trusted_ca_file = Some(format!("{place}/ca.crt").into());
        cluster.node(id).start().await;
        members.push((id, cluster.addr(id).to_owned()));
    }
    cluster.http.post(cluster.addr(1), "/init", &json!(members)).await.ok();
    let acknowledged = write_some(&cluster).await;

    for id in 1..=3 {
        cluster.node(id).terminate().await;
        let (place, ended) = (operator.path(&format!("kv{id}")), certificates.ended());
        fs::write(format!("{place}/kv{id}.crt"), ended.certificate).unwrap();
        fs::write(format!("{place}/kv{id}.key"), ended.key).unwrap();
    }
    for id in 1..=3 {
        cluster.node(id).start_at_once().await;
    }
    operator.read_as("scp ", "cp ");
    operator.follow("ended-certificates", &mut cluster, 1).await;
    cluster.assert_has_all(&acknowledged).await;
}
