//! Takes backups of a running node and reads them back.

use crate::service::{Caller, Consistency};

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_backup_format::Verified;
use kvorum_core::command::Command;
use kvorum_mvcc::{EngineOptions, Store};
use tempfile::TempDir;

use super::*;
use crate::node::replica::testing::{NOWHERE, Node, eventually};
use crate::service::Credentials;

fn single_node() -> Node {
    let node = Node::start_single_voter(NOWHERE, |config| config.security.bcrypt_cost = 4);
    node.replica.service.set_operator_token("operator".to_owned());
    node
}

/// Returns a caller with the node's operator token.
fn operator(node: &Node) -> Caller {
    let token = Some("operator".to_owned());
    node.replica.service.caller(Credentials { token, ..Credentials::default() })
}

/// Writes a backup to a temporary file.
fn backup_to_file(node: &Node, caller: &Caller, consistency: Consistency) -> (TempDir, PathBuf) {
    let bytes = node.run(async {
        let reservation = caller.backup(consistency).await.unwrap();
        let mut backup = reservation.make().await.unwrap();
        let mut bytes = Vec::new();
        while let Some(chunk) = backup.next_chunk().await.unwrap() {
            bytes.extend_from_slice(&chunk);
        }
        bytes
    });
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b.backup");
    std::fs::write(&path, bytes).unwrap();
    (dir, path)
}

/// Returns the number of backup checkpoints on disk.
fn checkpoint_count(node: &Node) -> usize {
    let entries = std::fs::read_dir(node.replica.state_machine.snapshots().dir()).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("unfinished-")).count()
}

#[test]
fn backup_during_writes_is_consistent_at_header_revision() {
    let node = single_node();
    let stop = Arc::new(AtomicBool::new(false));
    let (caller, until) = (node.anonymous(), Arc::clone(&stop));
    let writing = node.runtime.spawn(async move {
        while !until.load(Ordering::Relaxed) {
            caller.write(Command::put("k", "v")).await.unwrap();
        }
    });
    eventually(|| node.replica.service.revision() > 20);
    for _ in 0..3 {
        let before = node.replica.service.revision();
        let (dir, path) = backup_to_file(&node, &node.anonymous(), Consistency::Linearizable);
        let into = dir.path().join("state");
        std::fs::create_dir(&into).unwrap();
        let Verified { header, .. } = kvorum_backup_format::extract(&path, &into).unwrap();
        assert!(header.revision >= before, "the backup includes all acknowledged writes");

        let options = EngineOptions::new(1 << 20, 1 << 20);
        let store = Store::open(&into, &options).unwrap();
        assert_eq!(store.state_hash(), (header.revision, header.state_hash));
        assert_eq!(node.replica.state_machine.mvcc().hash_at(header.revision).unwrap(), header.state_hash);
        let record = store.get(b"k", None).unwrap().record.unwrap();
        assert_eq!(record.mod_revision, header.revision, "every revision wrote the key");
    }
    stop.store(true, Ordering::Relaxed);
    node.run(writing).unwrap();
}

#[test]
fn corrupt_file_aborts_backup_and_marks_node_corrupt() {
    let node = single_node();
    let noise: Vec<u8> = (0..300_000_u32).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
    node.run(node.anonymous().write(Command::put("large", noise))).unwrap();
    node.replica.state_machine.flush().unwrap();
    let files =
        std::fs::read_dir(node.replica.state_machine.dir()).unwrap().map(|entry| entry.unwrap().path());
    let values = files.filter(|path| path.extension().is_some_and(|end| end == "blob"));
    let path = values.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let error = node.run(async {
        let mut backup = node.anonymous().backup(Consistency::Local).await.unwrap().make().await.unwrap();
        loop {
            match backup.next_chunk().await {
                Ok(chunk) => assert!(chunk.is_some(), "the backup completed despite the corruption"),
                Err(error) => return error.to_string(),
            }
        }
    });
    assert!(error.contains(&format!("{} is corrupt", path.display())), "{error}");
    assert!(node.replica.state_machine.corruption().unwrap().to_string().contains("is corrupt"));
}

#[test]
fn backup_header_matches_node_status() {
    let node = single_node();
    let caller = node.anonymous();
    node.run(caller.write(Command::put("k", "v"))).unwrap();
    node.run(caller.add_user("bob".to_owned(), Some("bob".to_owned()))).unwrap();
    let (_dir, path) = backup_to_file(&node, &operator(&node), Consistency::Linearizable);
    let (header, status) = (kvorum_backup_format::read_header(&path).unwrap(), node.replica.service.status());
    let reported = (header.revision, header.compacted, format!("{:016x}", header.state_hash));
    assert_eq!(reported, (status.revision, status.compacted_revision, status.state_hash.unwrap()));
    let reported = (header.node_id, Some(header.cluster_id), header.release);
    assert_eq!(reported, (status.node_id, status.cluster_id, status.version));
    assert!(header.created_ms > 1_700_000_000_000);
}

#[test]
fn local_backup_works_without_quorum() {
    let node = Node::start_single_voter(NOWHERE, |_| {});
    node.lose_quorum();
    let result =
        node.run(node.anonymous().with_timeout(Duration::from_millis(50)).backup(Consistency::Linearizable));
    assert!(result.is_err(), "a linearizable backup needs a quorum");
    let (_dir, path) = backup_to_file(&node, &node.anonymous(), Consistency::Local);
    let Verified { header, bytes } = kvorum_backup_format::verify(&path).unwrap();
    assert_eq!((Some(header.cluster_id), header.revision), (node.replica.service.status().cluster_id, 1));
    assert!(bytes > 0);
}

#[test]
fn backup_with_peer_key_requires_operator_even_without_auth() {
    let node = single_node();
    let request_backup = |caller: &Caller| node.run(caller.backup(Consistency::Local));
    let early = request_backup(&node.anonymous()).expect("no peer key exists yet");
    node.run(node.anonymous().add_user("bob".to_owned(), Some("bob".to_owned()))).unwrap();
    assert!(node.replica.state_machine.auth_store().peer_key().is_some());
    assert!(matches!(request_backup(&node.anonymous()), Err(Error::Unauthorized(_))));
    assert!(
        matches!(node.run(early.make()), Err(Error::Unauthorized(_))),
        "the checkpoint would contain the peer key"
    );
    backup_to_file(&node, &operator(&node), Consistency::Local);
}

#[test]
fn dropped_backup_releases_checkpoint_and_permit() {
    let node = single_node();
    let begin = || {
        let impatient = node.anonymous().with_client_deadline(Some(Duration::from_millis(50)));
        let reservation = node.run(impatient.backup(Consistency::Local))?;
        node.run(reservation.make())
    };
    // Both stay in progress, because they have more chunks than the queue holds.
    let pending = [begin().unwrap(), begin().unwrap()];
    assert_eq!(checkpoint_count(&node), 2);
    assert!(matches!(
        begin(),
        Err(Error::Overloaded { limit: kvorum_core::overload_limit::LimitKind::Exports, .. })
    ));
    drop(pending);
    eventually(|| checkpoint_count(&node) == 0);
    eventually(|| begin().is_ok());
    // Drop the future before the backup has even started.
    let reservation = node.run(node.anonymous().backup(Consistency::Local)).unwrap();
    drop(reservation.make());
    eventually(|| checkpoint_count(&node) == 0);
    assert_eq!(node.replica.state_machine.counters().snapshots_built.load(Ordering::Relaxed), 0);
}

#[test]
fn exports_wait_their_turn_in_a_bounded_queue() {
    use futures_util::FutureExt as _;

    let node = single_node();
    let _timers = node.runtime.enter();
    let reserve = || Box::pin(node.replica.service.backups.reserve(None));
    let [first, _second] = [reserve(), reserve()].map(|turn| turn.now_or_never().unwrap().unwrap());
    let mut queue: Vec<_> = (0..crate::backups::MAX_QUEUED_EXPORTS).map(|_| reserve()).collect();
    assert!(queue.iter_mut().all(|turn| turn.now_or_never().is_none()));
    assert!(matches!(reserve().now_or_never(), Some(Err(Error::Overloaded { .. }))));

    drop(queue.remove(0));
    assert!(reserve().now_or_never().is_none(), "a client that has gone leaves the queue");
    drop(first);
    assert!(queue[1].as_mut().now_or_never().is_none());
    assert!(matches!(queue[0].as_mut().now_or_never(), Some(Ok(_))));
}
