//! Tests a relative `--data-dir` that etcd has resolved in another working directory.

use std::fs;
use std::path::Path;

use serde_json::json;
use tokio::process::Command;

use super::member_of_etcd;
use crate::support::node::{binary, free_addr};
use crate::support::{WAIT_TIMEOUT, eventually, node_environment};

/// Runs `kvorum etcd` with `arguments` in `working_dir`, asserts that it fails, and returns its message.
async fn refusal(working_dir: &Path, arguments: &[&str]) -> String {
    let client_url = format!("http://{}", free_addr());
    let mut command = Command::new(binary());
    command.arg("etcd").args(arguments).arg(format!("--listen-peer-urls=http://{}", free_addr()));
    command.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
    command.current_dir(working_dir).env_clear().envs(node_environment()).kill_on_drop(true);
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await.expect("it refuses").unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn relative_data_dir_is_refused_while_etcds_data_is_under_the_root() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_of_etcd(dir.path(), "3.5.30", "stopped");
    let working_dir = dir.path().canonicalize().unwrap().join("work");
    fs::create_dir(&working_dir).unwrap();
    let data = member.data();
    let relative = data.strip_prefix("/").unwrap().to_str().unwrap();
    let found = format!("{} has etcd's data", data.display());

    for arguments in [
        &["--data-dir", relative][..],
        &["--data-dir", relative, "--initial-cluster-state=existing"],
        &["check-takeover", "--data-dir", relative],
    ] {
        let message = refusal(&working_dir, arguments).await;
        assert!(message.contains(&found), "{message}");
    }
    assert_eq!(fs::read_dir(&working_dir).unwrap().count(), 0);

    // What a start has left that never got a cluster is no data.
    let empty = working_dir.join(relative);
    fs::create_dir_all(empty.join("member/kvorum")).unwrap();
    fs::write(empty.join("member/kvorum/IDENTITY"), r#"{"format":1,"node_id":7}"#).unwrap();
    let message = refusal(&working_dir, &["--data-dir", relative]).await;
    assert!(message.contains(&found), "{message}");
    assert!(message.contains(&format!("set it to {}", empty.display())), "{message}");
    fs::remove_dir_all(&empty).unwrap();

    // Both printed paths work.
    for (path, count) in [(&empty, "0"), (&data, "1")] {
        member.start_with(&member.entries(), "new", &["--data-dir", path.to_str().unwrap()]);
        let read = async || member.post("/v3/kv/range", &json!({ "key": "a2V5" })).await;
        let response = eventually("the member serves", read).await;
        assert_eq!(response["count"].as_str().unwrap_or("0"), count);
        member.kill().await;
    }
}
