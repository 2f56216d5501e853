//! Follows each runbook of the manual, as printed, on a cluster from `kvorum setup`. Afterwards the cluster must
//! have its data, and TLS, authentication and archiving must still be on.
//!
//! Each machine is a directory and a loopback address. Only `systemctl`, `scp`, `apt-get` and `sudo` are simulated.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::{Child, Command};

use crate::docs::{Operator, Step, parse_transcript, steps};
use crate::support::cluster::{Builder, TestCluster};
use crate::support::node::{binary, free_addr};
use crate::support::{eventually, node_environment};

/// The installation, as the getting-started guide describes it. The certificates are valid for less than the default.
const INSTALL: &str = "\
$ scp -r kvorum-setup/kv1 10.0.0.1:
$ scp -r kvorum-setup/kv2 10.0.0.2:
$ scp -r kvorum-setup/kv3 10.0.0.3:
$ # on kv1, kv2 and kv3
$ sudo install -m 600 -o kvorum kv?/* /etc/kvorum/
$ sudo systemctl enable --now kvorum";
const LOGIN: &str = "kvorum login kvorum --endpoints 10.0.0.1:21001,10.0.0.2:21001,10.0.0.3:21001 \
    --cacert kvorum-setup/admin/ca.crt --user root";
/// Selects the archive for `kvorum history`.
const ARCHIVE: &str = "--archive s3://backups/kvorum --key-file kvorum-setup/admin/backup.key";

/// An operator's workstation, and the machines kv1 to kv5.
struct Site {
    /// The running nodes, by name.
    nodes: BTreeMap<String, Child>,
    operator: Operator,
    /// An empty cluster, held for its concurrency permit.
    permit: TestCluster,
    password: String,
}

impl Site {
    /// Sets up three nodes with an encrypted archive, and a key that the user `bob` has written.
    async fn new() -> Self {
        let (permit, mut operator) = (Builder::new().start(0).await, Operator::new());
        let [http, peer, grpc] = [(); 3].map(|()| free_addr().rsplit_once(':').unwrap().1.to_owned());
        for id in 1..=5 {
            let home = operator.path(&format!("machine-kv{id}"));
            fs::create_dir_all(format!("{home}/etc")).unwrap();
            operator.substitute(&format!(" 10.0.0.{id}:kv"), &format!(" {home}/kv"));
            operator.substitute(&format!(" 10.0.0.{id}:\n"), &format!(" {home}"));
        }
        let substitutions = [
            ("scp ", "cp "),
            ("sudo -u kvorum ", ""),
            ("sudo ", ""),
            (" -o kvorum", ""),
            ("apt-get install ./kvorum_0.2.0-1_amd64.deb", "systemctl restart kvorum"),
            ("10.0.0.", "127.0.0."),
            (":21001", &format!(":{http}")),
            (":21002", &format!(":{peer}")),
            ("s3://backups/kvorum", &operator.path("archive")),
        ];
        for (from, to) in substitutions {
            operator.substitute(from, to);
        }
        fs::write(operator.path("backup.key"), "ab".repeat(32)).unwrap();
        let mut site = Self { nodes: BTreeMap::new(), operator, permit, password: String::new() };
        let setup = format!(
            "kvorum setup --nodes kv1=10.0.0.1,kv2=10.0.0.2,kv3=10.0.0.3 --http-port {http} --peer-port {peer} \
             --grpc-port {grpc} --days 30 --archive-url s3://backups/kvorum --archive-key-file backup.key \
             --archive-interval 1s"
        );
        site.password = site.ok(&setup).await.lines().last().unwrap().trim().to_owned();
        site.operator.set("KVORUM_PASSWORD", &site.password);
        site.execute(parse_transcript(INSTALL)).await;
        site.ok(LOGIN).await;
        site.ok("kvorum user add bob --new-password of-bob").await;
        site.ok("kvorum user grant bob root").await;
        site.ok("kvorum put config/mode green --user bob --password of-bob").await;
        site.ok("kvorum put config/port 8080").await;
        site.wait_until_healthy().await;
        site
    }

    /// Follows the manual's block `name`.
    async fn follow(&mut self, name: &str) {
        self.execute(steps(name)).await;
    }

    async fn execute(&mut self, steps: Vec<Step>) {
        for step in steps {
            // The line break marks the end of the command, where `scp` has its target.
            let step = Step { command: format!("{}\n", step.command), ..step };
            let step = self.operator.resolve(&step, &self.permit, 0);
            if step.machines.is_empty() {
                self.operator.expect(&step, &self.permit).await;
            }
            for machine in &step.machines {
                self.execute_on(machine, &step).await;
            }
        }
    }

    async fn execute_on(&mut self, machine: &str, step: &Step) {
        let home = self.home(machine);
        if let Some(action) = step.command.strip_prefix("systemctl ") {
            if action.starts_with("stop") || action.starts_with("restart") {
                let mut node = self.nodes.remove(machine).unwrap();
                kill_process(Pid::from_raw(node.id().unwrap().cast_signed()).unwrap(), Signal::TERM).unwrap();
                assert!(node.wait().await.unwrap().success());
            }
            if !action.starts_with("stop") {
                self.start(machine);
            }
            return;
        }
        let step = step.map(|text| {
            text.replace("/etc/kvorum", &format!("{home}/etc"))
                .replace("/var/lib/kvorum", &format!("{home}/data"))
        });
        // No login is saved there, and the default endpoint is its own node.
        let own = self.resolve(&machine.replace("kv", "10.0.0.")) + &self.resolve(":21001");
        let command =
            format!("cd {home}; export XDG_CONFIG_HOME={home} KVORUM_ENDPOINTS={own}; {}", step.command);
        self.operator.expect(&Step { command, ..step }, &self.permit).await;
    }

    fn home(&self, machine: &str) -> String {
        self.operator.path(&format!("machine-{machine}"))
    }

    fn start(&mut self, machine: &str) {
        let home = self.home(machine);
        let log = File::options().create(true).append(true).open(format!("{home}/log")).unwrap();
        let mut node = Command::new(binary());
        node.args([
            "serve",
            "--config",
            &format!("{home}/etc/kvorum.toml"),
            "--data-dir",
            &format!("{home}/data"),
        ]);
        // A busy test machine must not cause elections, or a shortage of disk space.
        node.args(["--election-timeout-min=2s", "--election-timeout-max=3s", "--disk-reserve-bytes=1MiB"]);
        let node = node
            .env_clear()
            .envs(node_environment())
            .stdin(Stdio::null())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        assert!(self.nodes.insert(machine.to_owned(), node).is_none(), "{machine} is already running");
    }

    /// Kills a node, and deletes its data.
    async fn destroy(&mut self, machine: &str) {
        self.nodes.remove(machine).unwrap().kill().await.unwrap();
        fs::remove_dir_all(format!("{}/data", self.home(machine))).unwrap();
    }

    fn resolve(&self, text: &str) -> String {
        let step = Step { command: text.to_owned(), expected: Vec::new(), machines: Vec::new() };
        self.operator.resolve(&step, &self.permit, 0).command
    }

    async fn run(&self, command: &str) -> (bool, String) {
        self.operator.run(&self.resolve(command), &self.permit).await
    }

    /// Repeats a command on the workstation until it succeeds with an output that contains `text`, and returns that.
    async fn wait_for(&self, command: &str, text: &str) -> String {
        eventually(command, async || match self.run(command).await {
            (true, output) if output.contains(text) => Ok(output),
            (_, output) => Err(output),
        })
        .await
    }

    async fn ok(&self, command: &str) -> String {
        self.wait_for(command, "").await
    }

    async fn wait_until_healthy(&self) -> Value {
        self.wait_for("kvorum status", "3 of 3 voters ready").await;
        self.wait_for("kvorum status -o json", "").await.parse().unwrap()
    }

    /// Writes `key`, waits until the archive has it, and returns its time there.
    async fn write_and_archive(&self, key: &str) -> u64 {
        let cluster = self.wait_until_healthy().await["cluster_id"].as_str().unwrap().to_owned();
        self.ok(&format!("kvorum put {key} v")).await;
        let history = format!("kvorum history {key} {ARCHIVE} --cluster {cluster} -o json");
        let history: Value = self.ok(&history).await.lines().last().unwrap().parse().unwrap();
        history["versions"][0]["time_ms"].as_u64().unwrap()
    }

    /// Asserts that the data and its author have survived, and that each node is as secure as before. `leader` leads
    /// while `key` must reach the archive.
    async fn check(&self, leader: u64, key: &str) {
        let status = self.wait_until_healthy().await;
        for node in status["nodes"].as_array().unwrap() {
            let addr = node["client_addr"].as_str().unwrap();
            let history = self.ok(&format!("kvorum history config/mode --endpoints {addr}")).await;
            assert!(history.contains(" bob ") && history.contains(" green"), "{history}");
            let anonymous = "XDG_CONFIG_HOME=/nonexistent kvorum get config/mode --endpoints";
            let (_, denied) =
                self.run(&format!("{anonymous} {addr} --cacert kvorum-setup/admin/ca.crt")).await;
            assert!(denied.contains("authentication required"), "{denied}");
            let (_, plaintext) = self.run(&format!("{anonymous} http://{addr}")).await;
            assert!(plaintext.starts_with("error: ") && plaintext.contains("TLS"), "{plaintext}");
        }
        self.ok(&format!("kvorum leader transfer {leader}")).await;
        self.write_and_archive(key).await;
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for machine in self.nodes.keys().filter(|_| std::thread::panicking()) {
            println!(
                "log of {machine}:\n{}",
                fs::read_to_string(format!("{}/log", self.home(machine))).unwrap()
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runbooks_replace_a_disk_and_a_node_and_recover_from_quorum_loss() {
    let mut site = Site::new().await;
    site.destroy("kv2").await;
    site.follow("lost-disk").await;
    site.check(2, "after-lost-disk").await;
    site.destroy("kv3").await;
    site.follow("dead-node").await;
    site.check(4, "after-dead-node").await;
    let refused = "$ # on kv1\n$ sudo systemctl stop kvorum\n\
        $ kvorum recover --data-dir /var/lib/kvorum --yes\nerror: the cluster may still have a quorum: …\n\
        $ kvorum recover --data-dir /var/lib/kvorum --yes --config /etc/kvorum/kvorum.toml\n\
        error: the cluster still has a quorum: …";
    site.execute(parse_transcript(refused)).await;
    let join = site.ok("grep -h '^join' kvorum-setup/kv[124]/kvorum.toml").await;
    assert!(!join.contains("127.0.0.3") && join.matches("127.0.0.4").count() == 3, "{join}");
    drop(site);

    let mut site = Site::new().await;
    site.destroy("kv1").await;
    site.destroy("kv2").await;
    site.follow("lost-majority").await;
    site.check(5, "after-lost-majority").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runbooks_restore_a_point_in_time_and_a_backup() {
    let mut site = Site::new().await;
    let good = site.write_and_archive("good").await;
    site.ok("kvorum del --prefix config/").await;
    site.write_and_archive("bad").await;
    site.operator.substitute("'2026-12-12 14:02'", &format!("@{good}"));
    site.follow("any-moment").await;
    assert_eq!(site.ok("kvorum ls").await, "config/\ngood\n");
    site.check(3, "after-any-moment").await;

    let (shelf, variables) = (site.operator.path("shelf"), site.operator.path("variables"));
    fs::create_dir(&shelf).unwrap();
    let text = "KVORUM_ENDPOINTS=10.0.0.2:21001\nKVORUM_CACERT=kvorum-setup/admin/ca.crt\nKVORUM_USER=root\n";
    fs::write(&variables, format!("{}KVORUM_PASSWORD={}\n", site.resolve(text), site.password)).unwrap();
    site.operator.substitute("/etc/kvorum/backup.env", &variables);
    site.operator.substitute(" /backup", &format!(" {shelf}"));
    site.follow("backup").await;
    let backup = fs::read_dir(&shelf).unwrap().next().unwrap().unwrap().file_name();
    site.operator.substitute("/backup/", &format!("{shelf}/"));
    site.operator.substitute("kvorum-1204-20300131T030007Z.backup", backup.to_str().unwrap());
    site.ok("kvorum del --prefix config/ && rm -r machine-*/data.old").await;
    site.follow("restore").await;
    site.check(2, "after-restore").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runbooks_rotate_certificates_upgrade_and_reset_the_root_password() {
    let mut site = Site::new().await;
    site.follow("rotate-certificates").await;
    eventually("all nodes have the new certificates", async || {
        let status = site.wait_until_healthy().await;
        let mut nodes = status["nodes"].as_array().unwrap().iter();
        if nodes.all(|node| node["cert_expires_in_days"].as_i64() > Some(300)) {
            Ok(())
        } else {
            Err(status.to_string())
        }
    })
    .await;

    site.ok("kvorum leader transfer 3").await;
    for machine in ["kv1", "kv2", "kv3"] {
        let mut steps = steps("upgrade");
        steps.iter_mut().flat_map(|step| &mut step.machines).for_each(|name| machine.clone_into(name));
        site.execute(steps).await;
    }

    site.operator.substitute("user passwd root", "user passwd root --new-password found");
    site.operator.set("KVORUM_PASSWORD", "found");
    site.follow("no-password").await;
    site.check(1, "after-upgrade").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runbooks_replace_a_node_after_the_secret_was_rotated_only_on_the_machines() {
    let mut site = Site::new().await;
    let old = fs::read_to_string(site.operator.path("kvorum-setup/admin/secret")).unwrap();
    let new = "0123456789abcdef".repeat(4);
    for secrets in [format!("{old}{new}"), new] {
        for machine in ["kv1", "kv2", "kv3"] {
            fs::write(format!("{}/etc/secret", site.home(machine)), &secrets).unwrap();
            site.execute(parse_transcript(&format!("$ # on {machine}\n$ sudo systemctl restart kvorum")))
                .await;
            site.wait_for("kvorum status --user root", "3 of 3 voters ready").await;
        }
    }
    site.ok(LOGIN).await;
    site.destroy("kv3").await;

    // A busy node may miss the timeout, and `setup` then only warns. So each attempt gets its own copy.
    let attempt = "rm -rf trial && cp -r kvorum-setup trial && \
        kvorum setup --out trial --nodes kv4=10.0.0.4 --remove kv3";
    eventually("setup refuses the retired secret", async || match site.run(attempt).await {
        (false, output) if output.contains("rejects the cluster secret") => Ok(()),
        (_, output) => Err(output),
    })
    .await;
    site.ok("test ! -e trial/kv4").await;

    site.ok("for dir in kvorum-setup/*/; do cp machine-kv1/etc/secret $dir; done").await;
    site.follow("dead-node").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runbooks_keep_the_old_member_if_its_replacement_has_another_secret() {
    let mut site = Site::new().await;
    site.destroy("kv3").await;
    site.ok("kvorum setup --nodes kv4=10.0.0.4 --remove kv3").await;
    site.ok("cp kvorum-setup/kv4/* machine-kv4/etc/").await;
    fs::write(format!("{}/etc/secret", site.home("kv4")), "0123456789abcdef".repeat(4)).unwrap();
    site.start("kv4");

    let replace = "kvorum member replace 3 10.0.0.4:21002 --force";
    eventually("the replacement is rejected", async || match site.run(replace).await {
        (false, output) if output.contains("different cluster secret") => Ok(()),
        (_, output) => Err(output),
    })
    .await;
    let members = site.ok("kvorum member list").await;
    assert!(members.matches("voter").count() == 3 && !members.contains("127.0.0.4"), "{members}");
}
