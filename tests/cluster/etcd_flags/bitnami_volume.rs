//! Tests that a node's files survive what Bitnami's entry script does to its data directory, and stay unused afterwards.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;
use tokio::process::Command;

use super::{Member, assert_all_serve, member_of_etcd};
use crate::support::eventually;
use crate::support::node::binary;

/// The script's two ways to reset a member, after it has fixed the permissions.
const DELETIONS: [&str; 2] = ["chmod -R 700 data && rm -rf data", "chmod -R 700 data && rm -rf data/*"];
/// A key that etcd has written, and one that `assert_all_serve` writes.
const KEYS: [&str; 2] = ["a2V5", "YQ=="];

/// Returns a sole member of etcd whose directory is the volume of Bitnami's chart.
fn member_on_volume(top: &Path) -> Member {
    let mut member = member_of_etcd(top, "3.5.30", "stopped");
    let volume = top.canonicalize().unwrap().join("bitnami/etcd");
    fs::create_dir(top.join("bitnami")).unwrap();
    fs::rename(&member.dir, &volume).unwrap();
    member.dir = volume;
    member
}

/// Starts `member`, writes a key through it, and kills it.
async fn write_key(member: &mut Member) {
    member.start(&member.entries(), "new");
    assert_all_serve(std::slice::from_ref(member)).await;
    member.kill().await;
}

/// Starts `member`, returns which of `KEYS` it serves, and kills it.
async fn served_keys(member: &mut Member) -> Vec<bool> {
    member.start(&member.entries(), "new");
    let mut served = Vec::new();
    for key in KEYS {
        let read = async || member.post("/v3/kv/range", &json!({ "key": key })).await;
        served.push(eventually("the member serves", read).await["count"] == "1");
    }
    member.kill().await;
    served
}

/// Runs `script` at the top of the volume of `member`, with the binary in `$KVORUM`.
async fn run(member: &Member, script: &str) {
    let mut shell = Command::new("bash");
    shell.args(["-ec", script]).current_dir(&member.dir).env("KVORUM", binary());
    let output = shell.output().await.unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Returns the only data directory at the top of the volume of `member`.
fn kept_dir(member: &Member) -> PathBuf {
    let paths = fs::read_dir(&member.dir).unwrap().map(|entry| entry.unwrap().path());
    let mut kept: Vec<_> = paths.filter(|path| path.join("IDENTITY").exists()).collect();
    assert_eq!(kept.len(), 1, "{kept:?}");
    kept.remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn bitnami_script_leaves_files_that_serve_only_once_put_back() {
    for deletion in DELETIONS {
        let top = tempfile::tempdir().unwrap();
        let mut member = member_on_volume(top.path());
        write_key(&mut member).await;
        run(&member, deletion).await;
        let kept = kept_dir(&member);

        assert_eq!(served_keys(&mut member).await, [false; 2]);
        let warning = format!("{} holds the files of an earlier node", kept.display());
        assert!(fs::read_to_string(member.log()).unwrap().contains(&warning));

        let put_back =
            format!("mv data data.old; mkdir -p data/member; mv '{}' data/member/kvorum", kept.display());
        run(&member, &put_back).await;
        assert_eq!(served_keys(&mut member).await, [true; 2]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bitnami_rollback_and_second_takeover_serve_only_etcds_data() {
    let top = tempfile::tempdir().unwrap();
    let mut member = member_on_volume(top.path());
    run(&member, "cp -a data etcd").await;
    write_key(&mut member).await;
    run(&member, "rm -rf data; mv etcd data").await;
    let kept = kept_dir(&member);
    assert_eq!(served_keys(&mut member).await, [true, false]);
    assert!(kept.join("IDENTITY").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn bitnami_layout_opens_unmoved_half_moved_and_recovered_directories() {
    let top = tempfile::tempdir().unwrap();
    let mut member = member_on_volume(top.path());
    write_key(&mut member).await;
    for script in [
        // The layout of 0.1.0.
        "rm data/member/kvorum; mv kvorum.* data/member/kvorum",
        // A crash during the move.
        "mv data/member/kvorum data/member/kvorum.new",
        r#""$KVORUM" unfence --data-dir data; "$KVORUM" recover --yes --data-dir data"#,
    ] {
        run(&member, script).await;
        assert_eq!(served_keys(&mut member).await, [true; 2], "{script}");
        assert_eq!(member.data().join("member/kvorum").canonicalize().unwrap(), kept_dir(&member));
    }

    // A copy of `data` alone must not pass for an empty member.
    run(&member, "mv kvorum.* elsewhere").await;
    member.start(&member.entries(), "new");
    assert_eq!(member.wait_for_exit().await.code(), Some(1));
    assert!(fs::read_to_string(member.log()).unwrap().contains("delete the link"));
}
