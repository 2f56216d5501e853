//! Tests that the binary rejects likely typos before it does anything.

use std::process::Output;

use tokio::process::Command;

use crate::support::node::{binary, free_addr};

/// A command that validates a node's configuration, and exits.
const SERVE: [&str; 4] = ["serve", "--print-config", "--id=1", "--data-dir=data"];

/// Runs the binary with only these `variables`, in a directory in which `kvorum.toml` holds `file`.
async fn run(args: &[&str], variables: &[(&str, &str)], file: &str) -> Output {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("kvorum.toml"), file).unwrap();
    let mut command = Command::new(binary());
    command.args(args).current_dir(dir.path()).env_clear().env("HOME", dir.path());
    command.envs(variables.iter().copied()).kill_on_drop(true).output().await.unwrap()
}

#[track_caller]
fn assert_rejected(output: &Output, hint: &str) {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(hint), "{}: {error}", output.status);
}

#[tokio::test]
async fn duration_with_capital_m_is_rejected_in_every_source() {
    let hint = "write 10m for minutes, or 300d for months";
    let endpoint = free_addr();
    for args in [&["lease", "grant", "10M"][..], &["diff", "--since", "10M ago"]] {
        assert_rejected(&run(args, &[("KVORUM_ENDPOINTS", endpoint.as_str())], "").await, hint);
    }

    for flag in [
        "--scrub-interval=10M",
        "--auto-compaction-retention=10M",
        "--auth-token=jwt,sign-method=HS256,priv-key=kvorum.toml,ttl=10M",
    ] {
        assert_rejected(&run(&[&SERVE[..], &[flag]].concat(), &[], "").await, hint);
    }
    assert_rejected(&run(&SERVE, &[("KVORUM_SCRUB_INTERVAL", "10M")], "").await, hint);
    let file = r#"scrub_interval = "10M""#;
    assert_rejected(&run(&SERVE, &[("KVORUM_CONFIG", "kvorum.toml")], file).await, hint);
}

#[tokio::test]
async fn variable_that_nearly_names_an_option_is_rejected() {
    for args in [&SERVE[..], &["etcd", "check-takeover"]] {
        let output = run(args, &[("KVORUM_ARCHIVE_URI", "archive")], "").await;
        assert_rejected(&output, "KVORUM_ARCHIVE_URI is not an option; rename it to KVORUM_ARCHIVE_URL");
        assert_eq!(output.status.code(), Some(2));
    }

    let others = ["KVORUM_PORT", "KVORUM_PEER_SERVICE_HOST", "KVORUM_0_PORT_2379_TCP_ADDR", "KVORUM_CACERT"];
    let output = run(&SERVE, &others.map(|name| (name, "value")), "").await;
    assert!(output.status.success(), "{output:?}");
}
