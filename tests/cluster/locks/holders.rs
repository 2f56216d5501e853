//! Tests that `kvorum lock` and `kvorum elect` notice the loss of their key, and say why.
//!
//! The TTL is far longer than the tests' timeout, so no renewal can be what reveals the loss.

use std::process::Stdio;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Child;
use tokio::time::timeout;

use crate::cli::Cli;
use crate::support::WAIT_TIMEOUT;
use crate::support::cluster::Builder;

/// A command that prints its lock's key, and has a child.
const JOB: [&str; 4] = ["--", "sh", "-c", r#"echo "$KVORUM_LOCK_KEY"; sleep 600; true"#];

/// A running `lock` or `elect`.
struct Holder {
    child: Child,
    key: String,
}

impl Holder {
    /// Starts a command, and waits until it prints its key.
    async fn start(cli: &Cli, args: &[&str], job: &[&str]) -> Self {
        let mut child = cli.command(&[args, job].concat()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let key = timeout(WAIT_TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
        Self { child, key }
    }

    /// Waits for exit code 6, and returns the error. Standard error ends only once the job has exited too.
    async fn lost(self) -> String {
        let output = timeout(WAIT_TIMEOUT, self.child.wait_with_output()).await.expect("it exits").unwrap();
        assert_eq!(output.status.code(), Some(6), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_stops_when_its_key_is_deleted_or_its_lease_revoked() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    for (command, job) in [("lock", &JOB[..]), ("lock", &[][..]), ("elect", &[][..])] {
        let args = [command, "team/l", "--ttl", "1h"];
        let holder = Holder::start(&cli, &args, job).await;
        cli.ok(&["del", "--prefix", "team/"]).await;
        let error = holder.lost().await;
        assert!(error.contains("was deleted") && !error.contains("--ttl"), "{error}");

        let holder = Holder::start(&cli, &args, job).await;
        let lease = holder.key.replace("team/l/", "0x");
        cli.ok(&["lease", "revoke", &lease]).await;
        let error = holder.lost().await;
        assert!(error.contains("was revoked") && !error.contains("--ttl"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_survives_restart_and_compaction_but_not_a_new_copy_of_its_key() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let mut holder = Holder::start(&cli, &["lock", "l", "--ttl", "1h"], &JOB).await;

    cli.ok(&["put", "other", "1"]).await;
    let written: Value = serde_json::from_str(&cli.ok(&["put", "other", "2", "--json"]).await).unwrap();
    cli.ok(&["compact", &written["revision"].to_string()]).await;
    cluster.node(1).kill();
    cluster.node(1).start().await;
    cluster.leader().await;
    assert_eq!(cli.code(&["lock", "l", "--wait", "2s", "--", "true"]).await, Some(4));
    assert!(holder.child.try_wait().unwrap().is_none(), "a failed watch is no loss");

    cli.ok(&["del", &holder.key]).await;
    cli.ok(&["put", &holder.key, "again"]).await;
    holder.lost().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_notices_deletion_while_its_node_is_frozen() {
    let mut cluster = Builder::new().bootstrap(3).await;
    let cli = Cli::new(&cluster);
    let holder = Holder::start(&cli, &["lock", "l", "--ttl", "1h"], &JOB).await;

    // The CLI uses its first endpoint.
    cluster.node(1).pause();
    cluster.leader_among(&[2, 3]).await;
    cli.ok(&["del", &holder.key, "--endpoints", cluster.addr(2), "--timeout", "1m"]).await;
    holder.lost().await;
}
