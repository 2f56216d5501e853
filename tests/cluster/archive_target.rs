//! Tests how the commands treat the location of an archive, and the settings for reaching it.

use std::fs;
use std::path::Path;

use tokio::process::Command;

use crate::support::node::{binary, free_addr};
use crate::support::{WAIT_TIMEOUT, eventually, node_environment};

/// Returns a command that runs in `dir`, and inherits no variables.
fn kvorum(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(binary());
    command.args(line.split(' ')).current_dir(dir).env_clear().kill_on_drop(true);
    command
}

/// Runs a command that must fail, and returns its error message.
async fn failure(command: &mut Command) -> String {
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await;
    let output = output.expect("the command ends").unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistyped_archive_url_is_rejected_before_anything_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let serve = format!("serve --id 1 --http-addr {} --data-dir data", free_addr());
    for url in ["s3:/bucket/kvorum", "nas:/export/kvorum", "~/backups", "$HOME/backups"] {
        let errors = [
            failure(kvorum(dir.path(), &serve).args(["--archive-url", url])).await,
            failure(kvorum(dir.path(), &serve).env("KVORUM_ARCHIVE_URL", url)).await,
            failure(kvorum(dir.path(), "setup --nodes a=127.0.0.1 --archive-url").arg(url)).await,
            failure(kvorum(dir.path(), "local --archive-url").arg(url)).await,
        ];
        for error in errors {
            assert!(error.contains(url) && error.contains("start it with ./"), "{error}");
        }
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archive_in_directory_with_mistyped_name_is_opened_by_explicit_path() {
    let dir = tempfile::tempdir().unwrap();
    let addr = free_addr();
    let serve = format!("serve --id 1 --http-addr {addr} --data-dir data --archive-url ./nas:/export");
    let mut node = kvorum(dir.path(), &serve);
    node.envs(node_environment()).env("KVORUM_ARCHIVE_INTERVAL", "1s").stderr(std::process::Stdio::null());
    let _node = node.spawn().unwrap();

    for line in ["init", "put k v", "restore --from ./nas:/export --dry-run"] {
        eventually(line, async || {
            let output = kvorum(dir.path(), line).env("KVORUM_ENDPOINTS", &addr).output().await.unwrap();
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    }
    for line in ["restore --from nas:/export --dry-run", "backup status --from nas:/export"] {
        let error = failure(&mut kvorum(dir.path(), line)).await;
        assert!(error.contains("start it with ./"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aws_credential_with_line_break_is_trimmed_or_named() {
    let dir = tempfile::tempdir().unwrap();
    let endpoint = format!("http://{}", free_addr());
    let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
    for name in names {
        // With a usable credential, the request reaches the closed port.
        for (value, expected) in [("hunter2\r\n", "refused"), ("hunter2\nx", name)] {
            let mut command = kvorum(dir.path(), "restore --from s3://backups/kvorum --dry-run");
            command.env("AWS_ENDPOINT_URL", &endpoint).env("AWS_ALLOW_HTTP", "true");
            let error = failure(command.envs(names.map(|name| (name, "valid"))).env(name, value)).await;
            assert!(error.contains(expected) && !error.contains("hunter2"), "{name}={value:?}: {error}");
        }
    }
}
