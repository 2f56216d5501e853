//! Tests that `import` never lets a client without credentials read the keys of a protected etcd snapshot.

use std::fs::File;

use kvorum_etcd_snapshot as etcd;

use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};

const IMPORT: &str = "kvorum import --etcd-snapshot etcd.db";
const AS_ROOT: &str = "--user root:of-etcd";

/// Writes `etcd.db` with authentication enabled, the key `db/password`, and then a value of `last_bytes`.
fn write_snapshot(operator: &Operator, last_bytes: usize) {
    let file =
        File::options().read(true).write(true).create(true).truncate(true).open(operator.path("etcd.db"));
    let info = etcd::SnapshotInfo {
        term: 1,
        applied_index: 9,
        compact_revision: None,
        cluster_version: None,
        members: Vec::new(),
    };
    let mut writer = etcd::Writer::new(file.unwrap(), info).unwrap();
    for (revision, key, value) in
        [(2, "db/password", "hunter2".to_owned()), (3, "last", "v".repeat(last_bytes))]
    {
        let put = etcd::Event::Put(etcd::KeyValue {
            key: key.into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            value: value.into(),
            lease: 0,
        });
        writer.push(etcd::Revision { main: revision, sub: 0 }, &put).unwrap();
    }
    let root = etcd::User {
        name: "root".into(),
        password: bcrypt::hash("of-etcd", 4).unwrap().into(),
        roles: vec!["root".to_owned()],
        options: None,
    };
    writer
        .auth(etcd::Auth { enabled: true, revision: 3, users: vec![root], ..etcd::Auth::default() })
        .unwrap();
    writer.finish().unwrap();
}

async fn assert_protected(operator: &Operator, cluster: &TestCluster) {
    let (succeeded, output) = operator.run("kvorum get db/password", cluster).await;
    assert!(!succeeded && output.contains("unauthenticated"), "{output}");
    let value = operator.ok(&format!("kvorum get db/password {AS_ROOT}"), cluster).await;
    assert_eq!(value.trim(), "hunter2");
    let users = operator.ok(&format!("kvorum user list {AS_ROOT}"), cluster).await;
    assert!(!users.contains("kvorum-import-"), "{users}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_that_cannot_protect_its_keys_is_refused_before_any_write() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    write_snapshot(&operator, 1);
    for (add, delete) in [
        ("user add prometheus --new-password p", "user delete prometheus"),
        ("role add readers", "role delete readers"),
        ("user add root --new-password p", "user delete root"),
    ] {
        operator.ok(&format!("kvorum {add}"), &cluster).await;
        let (succeeded, output) = operator.run(IMPORT, &cluster).await;
        assert!(!succeeded && output.contains("--keys-only"), "{add}: {output}");
        assert_eq!(cluster.converge().await.revision, 1, "{add}");
        operator.ok(&format!("kvorum {delete}"), &cluster).await;
    }

    operator.ok("kvorum user add prometheus --new-password p", &cluster).await;
    let output = operator.ok(&format!("{IMPORT} --keys-only"), &cluster).await;
    assert!(output.contains("any client can read") && output.contains("skipped 1 user,"), "{output}");
    assert_eq!(operator.ok("kvorum get db/password", &cluster).await.trim(), "hunter2");

    // A cluster that has authentication enabled leaves nothing open, whatever users it has.
    operator.ok("kvorum auth enable --new-password of-etcd --allow-unauthenticated-peers", &cluster).await;
    operator.ok(&format!("{IMPORT} {AS_ROOT}"), &cluster).await;
    assert_protected(&operator, &cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_that_stops_midway_leaves_its_keys_protected_and_can_be_rerun() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();

    // The node rejects the last value as too large.
    write_snapshot(&operator, 2 << 20);
    let (succeeded, output) = operator.run(IMPORT, &cluster).await;
    assert!(!succeeded && output.contains("stopped at key 2"), "{output}");
    assert_protected(&operator, &cluster).await;

    // An import that is killed leaves its temporary user behind.
    let leftover = format!("kvorum user add kvorum-import-0123456789abcdef --new-password p {AS_ROOT}");
    operator.ok(&leftover, &cluster).await;
    write_snapshot(&operator, 1);
    operator.ok(&format!("{IMPORT} {AS_ROOT}"), &cluster).await;
    assert_protected(&operator, &cluster).await;
    assert_eq!(operator.ok(&format!("kvorum get last {AS_ROOT}"), &cluster).await.trim(), "v");
}
