//! Tests a password rotation with the real CLI, under running commands that read a password file.

use std::path::Path;
use std::process::Stdio;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::time::timeout;

use super::upgraded_auth_cluster;
use crate::cli::Cli;
use crate::support::{WAIT_TIMEOUT, eventually};

/// A running command of bob.
struct Running {
    child: Child,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn start(cli: &Cli, password_file: &Path, args: &[&str]) -> Self {
        let mut command = cli.command(args);
        command.env("KVORUM_USER", "bob").env("KVORUM_PASSWORD_FILE", password_file).stdin(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, stdout }
    }

    async fn line(&mut self) -> String {
        let line = timeout(WAIT_TIMEOUT, self.stdout.next_line()).await.expect("a line is printed");
        line.unwrap().expect("the command is still running")
    }

    /// Closes the standard input, and returns the exit code.
    async fn finish(&mut self) -> Option<i32> {
        drop(self.child.stdin.take());
        timeout(WAIT_TIMEOUT, self.child.wait()).await.expect("the command exits").unwrap().code()
    }
}

async fn as_root(cli: &Cli, args: &[&str]) -> String {
    cli.ok(&[args, &["--user", "root:root"][..]].concat()).await
}

async fn has_old_password(cli: &Cli) -> bool {
    let user: Value = serde_json::from_str(&as_root(cli, &["user", "get", "bob", "--json"]).await).unwrap();
    user["has_old_password"].as_bool().unwrap()
}

async fn accepts(cli: &Cli, password: &str) -> bool {
    cli.code(&["scan", "b/", "--user", "bob", "--password", password]).await == Some(0)
}

/// Writes a key, and asserts that it is the next event of `watch`.
async fn assert_next_event(cli: &Cli, watch: &mut Running, value: &str) {
    as_root(cli, &["put", "b/key", value]).await;
    let line = watch.line().await;
    assert!(line.ends_with(&format!("\tput\tb/key\t{value}")), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_keeps_running_lock_and_watch() {
    let cluster = upgraded_auth_cluster().await;
    let cli = Cli::new(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    std::fs::write(&file, "bob\n").unwrap();

    // The holder's command runs until its standard input is closed.
    let mut watch = Running::start(&cli, &file, &["watch", "b/key", "--from-revision", "1"]);
    let lock = |script| ["lock", "b/lock", "--ttl", "10s", "--", "sh", "-c", script];
    let mut holder = Running::start(&cli, &file, &lock("echo held; cat"));
    assert_eq!(holder.line().await, "held");
    let mut waiter = Running::start(&cli, &file, &lock("echo next"));
    eventually("the waiter is in the queue", async || {
        let count = as_root(&cli, &["scan", "b/lock/", "--count"]).await;
        if count.trim() == "2" { Ok(()) } else { Err(count) }
    })
    .await;
    assert_next_event(&cli, &mut watch, "before").await;

    as_root(&cli, &["user", "passwd", "bob", "--keep-old", "--new-password", "new"]).await;
    assert!(has_old_password(&cli).await);
    assert!(accepts(&cli, "bob").await && accepts(&cli, "new").await);
    assert_next_event(&cli, &mut watch, "between").await;

    std::fs::write(&file, "new\n").unwrap();
    as_root(&cli, &["user", "passwd", "bob", "--drop-old"]).await;
    assert_next_event(&cli, &mut watch, "after").await;
    assert!(!has_old_password(&cli).await);
    assert!(!accepts(&cli, "bob").await && accepts(&cli, "new").await);

    // Once a later lease with the same TTL has expired, the locks' leases must have been renewed.
    let lease = as_root(&cli, &["lease", "grant", "10s"]).await;
    eventually("the lease expires", async || {
        let leases = as_root(&cli, &["lease", "list"]).await;
        if leases.contains(lease.trim()) { Err(leases) } else { Ok(()) }
    })
    .await;
    assert_next_event(&cli, &mut watch, "last").await;

    assert_eq!(holder.finish().await, Some(0));
    assert_eq!(waiter.line().await, "next");
    assert_eq!(waiter.finish().await, Some(0));
}
