//! Tests `--force-new-cluster` beside a running quorum.

use super::etcd_data::{EtcdData, cluster_of_etcd};
use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_waits_beside_a_quorum_without_changing_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Vec::from(["a", "b", "c"].map(|name| Member::new(dir.path(), name)));
    let all = members.iter().map(Member::entries).collect::<Vec<_>>().join(",");
    for member in &mut members {
        member.start(&all, "new");
    }
    wait_for_agreement(&members).await;
    assert_all_serve(&members).await;

    // Only the data directory names the other members.
    let alone = members[2].entries();
    let identity = members[2].data().join("member/kvorum/IDENTITY");
    members[2].kill().await;
    let before = fs::read(&identity).unwrap();
    members[2].start_with(&alone, "new", &["--force-new-cluster"]);
    members[2].wait_for_log("the cluster that this node would replace still has a quorum; waiting").await;
    assert_all_serve(&members[..2]).await;
    members[2].signal(Signal::TERM);
    members[2].wait_for_exit().await;
    assert_eq!(fs::read(&identity).unwrap(), before);

    members[2].start(&all, "new");
    assert_all_serve(&members).await;

    members[2].kill().await;
    members[2].variables.push(("KVORUM_ALLOW_SPLIT_BRAIN", "true".to_owned()));
    members[2].start_with(&alone, "new", &["--force-new-cluster"]);
    for member in &mut members[..2] {
        assert_eq!(member.wait_for_exit().await.code(), Some(1));
    }
    assert_all_serve(&members[2..]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_etcdutl_has_restored_waits_until_the_quorum_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let restored = EtcdData { is_restored: true, ..EtcdData::with_values(&["old"]) };
    let mut members = cluster_of_etcd(dir.path(), &[restored.clone(), restored.clone(), restored]);
    let all = members.iter().map(Member::entries).collect::<Vec<_>>().join(",");
    let aside = dir.path().join("restored");
    fs::rename(members[2].data(), &aside).unwrap();
    for member in &mut members {
        let _ = fs::remove_dir_all(member.data());
        member.start(&all, "new");
    }
    wait_for_agreement(&members).await;
    assert_all_serve(&members).await;

    members[2].kill().await;
    fs::remove_dir_all(members[2].data()).unwrap();
    fs::rename(&aside, members[2].data()).unwrap();
    members[2].start_with(&all, "new", &["--force-new-cluster"]);
    members[2].wait_for_log("the cluster that this node would replace still has a quorum; waiting").await;
    assert_all_serve(&members[..2]).await;

    members[0].kill().await;
    assert_all_serve(&members[2..]).await;
}
