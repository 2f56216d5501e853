//! Tests a start on what `etcdutl` has restored, if Kvorum cannot import all of it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;
use tokio::process::Command;

use super::Member;
use super::etcd_data::{EtcdData, cluster_of_etcd};
use crate::support::node::binary;
use crate::support::{eventually, node_environment};

/// Returns three restored members with the keys `k0` and `k1`, after `change`.
fn restored_cluster(dir: &Path, change: fn(&mut EtcdData)) -> [Member; 3] {
    let mut data = EtcdData { is_restored: true, ..EtcdData::with_values(&["kept", "other"]) };
    change(&mut data);
    cluster_of_etcd(dir, &[data.clone(), data.clone(), data])
}

/// Returns everything under `dir`, with the content of each file.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            all.extend(contents(&path));
        }
        let content = fs::read(&path).ok();
        all.insert(path, content);
    }
    all
}

/// Returns whether `etcd check-takeover` passes, and its report.
async fn check(member: &Member) -> (bool, String) {
    let mut command = Command::new(binary());
    command.args(["etcd", "check-takeover", "--data-dir"]).arg(member.data());
    command.env_clear().envs(node_environment()).envs(member.variables.clone());
    let output = command.output().await.unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Starts all `members`, and waits until each serves `k0`.
async fn assert_starts(members: &mut [Member]) {
    for member in &mut *members {
        let (passes, report) = check(member).await;
        assert!(passes, "{report}");
        member.start(&member.entries(), "new");
    }
    for member in &*members {
        let read = async || member.post("/v3/kv/range", &json!({ "key": "azA=" })).await;
        assert_eq!(eventually("a read", read).await["count"], "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_data_with_a_skipped_key_or_lease_starts_only_with_the_override() {
    let long_key: fn(&mut EtcdData) = |data| data.puts[1].key = vec![b'x'; 70_000].into();
    let invalid_lease: fn(&mut EtcdData) = |data| data.leases.push(i64::MIN);

    for (change, skipped) in [(long_key, "xxxxxxxx"), (invalid_lease, "ID -9223372036854775808")] {
        let dir = tempfile::tempdir().unwrap();
        let mut members = restored_cluster(dir.path(), change);
        let is_refusal = |text: &str| text.contains(skipped) && text.contains("KVORUM_ALLOW_INCOMPLETE=true");

        for member in &mut members {
            let before = contents(&member.data());
            let (passes, report) = check(member).await;
            assert!(!passes && is_refusal(&report), "{report}");

            // Self-signed certificates are the first files that a start creates.
            member.start_with(&member.entries(), "new", &["--auto-tls", "--peer-auto-tls"]);
            assert_eq!(member.wait_for_exit().await.code(), Some(1));
            assert!(is_refusal(&fs::read_to_string(member.log()).unwrap()));
            assert!(contents(&member.data()) == before, "the directory has changed");
            member.variables.push(("KVORUM_ALLOW_INCOMPLETE", "true".to_owned()));
        }
        assert_starts(&mut members).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_data_with_an_expired_key_needs_no_override() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = restored_cluster(dir.path(), |data| data.puts[1].lease = 9);
    assert_starts(&mut members).await;
}
