//! Tests that every node reports configuration mismatches and a stopped continuous backup.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Stdio;

use kvorum_config::{ByteSize, TimeSpan};
use tokio::process::{Child, Command};

use crate::cli::Cli;
use crate::docs::Operator;
use crate::replace::wait_for_log;
use crate::support::cluster::{Builder, TestCluster};
use crate::support::node::{binary, free_addr};
use crate::support::{eventually, node_environment};

/// A cluster created by `kvorum setup`, in which node N is `kvN` at 127.0.0.N.
struct SetupCluster {
    nodes: BTreeMap<u64, Child>,
    operator: Operator,
    /// An empty cluster, held only for its concurrency permit.
    permit_holder: TestCluster,
    http_port: String,
}

impl SetupCluster {
    fn file(&self, id: u64, name: &str) -> String {
        self.operator.path(&format!("kvorum-setup/kv{id}/{name}"))
    }

    fn edit_config(&self, id: u64, edit: impl FnOnce(String) -> String) {
        let path = self.file(id, "kvorum.toml");
        fs::write(&path, edit(fs::read_to_string(&path).unwrap())).unwrap();
    }

    fn start(&mut self, id: u64) {
        let log = File::options().create(true).append(true).open(self.file(id, "log")).unwrap();
        let mut node = Command::new(binary());
        node.args(["serve", "--config", &self.file(id, "kvorum.toml"), "--data-dir", &self.file(id, "data")]);
        node.env_clear().envs(node_environment()).stdin(Stdio::null()).stderr(log).kill_on_drop(true);
        self.nodes.insert(id, node.spawn().unwrap());
    }

    async fn kill(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().kill().await.unwrap();
    }

    async fn run(&self, command: &str) -> (bool, String) {
        self.operator.run(&format!("unset KVORUM_ENDPOINTS; {command}"), &self.permit_holder).await
    }

    /// Repeats a command until it succeeds or fails as expected and prints `text`; returns its output.
    async fn until(&self, command: &str, succeeds: bool, text: &str) -> String {
        eventually(&format!("`{command}` prints {text:?}"), async || {
            let (has_succeeded, output) = self.run(command).await;
            if has_succeeded == succeeds && output.contains(text) { Ok(output) } else { Err(output) }
        })
        .await
    }

    /// Waits until `backup status` has this outcome at every running node.
    async fn until_backup_status(&self, succeeds: bool, text: &str) {
        for id in self.nodes.keys() {
            let endpoint = format!("--endpoints 127.0.0.{id}:{}", self.http_port);
            let login = "--cacert kvorum-setup/admin/ca.crt --user root";
            self.until(&format!("kvorum backup status {endpoint} {login}"), succeeds, text).await;
        }
    }

    /// Waits until every running node has logged `message`.
    async fn until_logged(&self, message: &str) {
        for id in self.nodes.keys() {
            self.until(&format!("cat {}", self.file(*id, "log")), true, message).await;
        }
    }
}

/// Starts three nodes after adding `archive_url` and `access_log` to each config file, as an operator would.
/// Returns the cluster and its peer port.
async fn cluster_with_backup() -> (SetupCluster, String) {
    let [http_port, peer, grpc] = [(); 3].map(|()| free_addr().rsplit_once(':').unwrap().1.to_owned());
    let ports = format!("--http-port {http_port} --peer-port {peer} --grpc-port {grpc}");
    let (operator, permit_holder) = (Operator::new(), Builder::new().start(0).await);
    let mut cluster = SetupCluster { nodes: BTreeMap::new(), operator, permit_holder, http_port };
    let setup = format!("kvorum setup --nodes kv1=127.0.0.1,kv2=127.0.0.2,kv3=127.0.0.3 {ports}");
    let (_, printed) = cluster.run(&setup).await;
    cluster.operator.set("KVORUM_PASSWORD", printed.lines().last().unwrap().trim());
    let [archive, access] = ["archive", "access.log"].map(|name| cluster.operator.path(name));
    for id in 1..=3 {
        let added = format!("archive_url = '{archive}'\narchive_interval = '1s'\naccess_log = '{access}'\n");
        cluster.edit_config(id, |config| config + &added);
        cluster.start(id);
    }
    let login = printed.lines().map(str::trim).find(|line| line.starts_with("kvorum login ")).unwrap();
    cluster.until(login, true, "").await;
    cluster.until_backup_status(true, "restorable from").await;
    (cluster, peer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_node_inherits_backup_and_one_without_it_is_reported_everywhere() {
    let (mut cluster, peer) = cluster_with_backup().await;
    let archive = cluster.operator.path("archive");
    let restore = format!("kvorum restore --dry-run --from {archive}");
    cluster.kill(3).await;
    let status = cluster.until("kvorum status", true, "2 of 3 voters ready").await;
    assert!(!status.contains("differs"), "a node that is down must not count as a mismatch: {status}");

    // Replace the node as the manual describes.
    cluster
        .until("kvorum setup --nodes kv4=127.0.0.4", true, "access_log, archive_interval, archive_url")
        .await;
    cluster.start(4);
    cluster.until(&format!("kvorum member replace 3 127.0.0.4:{peer}"), true, "").await;
    cluster.until("kvorum leader transfer 4", true, "").await;
    cluster.until("kvorum put first 1", true, "").await;
    cluster.until(&restore, true, ", 1 key").await;
    cluster.until_backup_status(true, "restorable from").await;

    // The same node without the option is reported while it is a follower.
    cluster.kill(4).await;
    cluster.until("kvorum leader transfer 1", true, "").await;
    cluster.edit_config(4, |config| config.replace("archive_url", "#archive_url"));
    cluster.start(4);
    let mismatch = format!("archive_url differs between nodes: {archive} on nodes 1, 2; unset on node 4");
    cluster.until("kvorum status", false, &mismatch).await;
    cluster.until_backup_status(false, &mismatch).await;
    cluster.until_logged("configuration mismatch between nodes").await;

    cluster.until("kvorum leader transfer 4", true, "").await;
    cluster.until("kvorum put second 2", true, "").await;
    let stopped = "continuous backup has stopped: node 4 is the leader and has no archive_url";
    cluster.until("kvorum status", false, stopped).await;
    cluster.until_backup_status(false, stopped).await;
    cluster.until_logged("continuous backup has stopped").await;
    // An unauthenticated scraper learns the setting and the nodes, but not the target.
    let url = format!("https://127.0.0.4:{}/metrics/prometheus", cluster.http_port);
    let scrape = format!("curl -s --noproxy '*' --cacert kvorum-setup/admin/ca.crt {url}");
    let metrics = cluster.until(&scrape, true, "kvorum_backup_stopped 1").await;
    let series =
        r#"kvorum_config_mismatch{setting="archive_url",values="(hidden) on nodes 1, 2; unset on node 4"} 1"#;
    assert!(metrics.contains(series) && !metrics.contains(&archive), "{metrics}");

    // A different spelling of the same directory resolves the mismatch.
    cluster.kill(4).await;
    cluster.edit_config(4, |config| format!("{config}archive_url = 'file://{archive}/'\n"));
    cluster.start(4);
    cluster.until_backup_status(true, "restorable from").await;
    cluster.until(&restore, true, ", 2 keys").await;
    let log = cluster
        .until(&format!("cat {}", cluster.file(1, "log")), true, "configuration mismatch resolved")
        .await;
    assert_eq!(log.matches("configuration mismatch between nodes").count(), 1, "{log}");
}

/// Waits until `backup status` at each of `nodes` exits with `code` and prints `text`.
async fn until_backup_status(cluster: &TestCluster, nodes: &[u64], code: i32, text: &str) {
    let cli = Cli::new(cluster);
    for id in nodes {
        eventually(&format!("node {id} reports {text:?}"), async || {
            let output = cli.output(&["backup", "status", "--endpoints", cluster.addr(*id)], b"").await;
            let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            if output.status.code() == Some(code) && printed.contains(text) { Ok(()) } else { Err(printed) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_status_fails_at_every_node_while_target_or_leader_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let [target, moved] = ["archive", "away"].map(|name| dir.path().join(name));
    let builder = Builder::new().options(|options| {
        (options.archive_url, options.archive_interval) =
            (Some(target.display().to_string()), Some(TimeSpan::from_secs(1)));
    });
    let mut cluster = builder.bootstrap(3).await;
    until_backup_status(&cluster, &[1, 2, 3], 0, "restorable from").await;
    // The daily test restore starts about 10 s after startup. If it overlapped with the outage, it would
    // fail, and `backup status` would report that until the next one.
    until_backup_status(&cluster, &[1, 2, 3], 0, ", succeeded: ").await;

    fs::rename(&target, &moved).unwrap();
    until_backup_status(&cluster, &[1, 2, 3], 1, "is the leader and cannot archive").await;
    // A node that lists the archive may have created the directory again.
    let _ = fs::remove_dir_all(&target);
    fs::rename(&moved, &target).unwrap();
    until_backup_status(&cluster, &[1, 2, 3], 0, "restorable from").await;

    cluster.node(1).kill();
    cluster.node(2).kill();
    until_backup_status(&cluster, &[3], 1, "node 3 cannot reach one").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_learner_is_compared_without_revealing_its_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    fs::write(&key, "5e".repeat(32)).unwrap();
    let target = dir.path().join("archive").display().to_string();
    let mut cluster = Builder::new().options(|options| options.archive_url = Some(target)).bootstrap(1).await;
    let options = cluster.options_mut();
    options.archive_url = Some("s3://id:hunter2@bucket/kv".to_owned());
    options.archive_key_file = Some(key);
    options.quota_bytes = Some(ByteSize(1 << 30));
    options.auto_compaction_retention = Some("90m".to_owned().into());
    cluster.add_node(2).await;
    cluster.add_learner(1, 2).await.ok();

    until_backup_status(&cluster, &[1, 2], 1, "s3://***@bucket/kv on node 2").await;
    let cli = Cli::new(&cluster);
    let mut printed = eventually("both nodes are compared", async || {
        let output = cli.output(&["status"], b"").await;
        let status = String::from_utf8(output.stdout).unwrap();
        if output.status.code() == Some(1) && status.contains("backup error on node 2") {
            Ok(status)
        } else {
            Err(status)
        }
    })
    .await;
    for line in [
        "quota_bytes differs between nodes: 0 on node 1; 1GiB on node 2",
        "auto_compaction_retention differs between nodes: unset on node 1; 90m on node 2",
        "archive_key_file differs between nodes: unset on node 1; key with fingerprint ",
    ] {
        assert!(printed.contains(line), "{printed}");
    }
    let output = cli.output(&["backup", "status", "--json", "--endpoints", cluster.addr(2)], b"").await;
    let members = cluster.members(1).await;
    printed.extend([format!("{output:?}"), format!("{members:?}")]);
    printed += &[cluster.node(1).log(), cluster.node(2).log()].concat();
    assert!(!printed.contains("hunter2") && !printed.contains("5e5e5e"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_status_fails_when_peers_are_unreachable() {
    let mut cluster = Builder::new().bootstrap(2).await;
    cluster.node(2).kill();
    eventually("backup status fails", async || match Cli::new(&cluster).code(&["backup", "status"]).await {
        Some(1) => Ok(()),
        code => Err(format!("{code:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn election_timeout_mismatch_is_logged_everywhere_and_shown_in_status() {
    let mut cluster = Builder::new().bootstrap(3).await;
    cluster.node(3).kill();
    cluster.node(3).options_mut().election_timeout_max = Some(TimeSpan::from_secs(5));
    cluster.node(3).start().await;
    let values = "3s on nodes 1, 2; 5s on node 3";
    for id in 1..=3 {
        wait_for_log(&cluster, id, values).await;
    }
    let expected = format!("election_timeout_max differs between nodes: {values}");
    eventually("the status shows the mismatch", async || {
        let status = String::from_utf8(Cli::new(&cluster).output(&["status"], b"").await.stdout).unwrap();
        if status.contains(&expected) { Ok(()) } else { Err(status) }
    })
    .await;
}
