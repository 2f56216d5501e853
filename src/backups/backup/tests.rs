//! Backups of a node that goes on meanwhile, read back.

use crate::service::{Caller, Consistency};

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_backup_format::Verified;
use tempfile::TempDir;

use super::*;
use crate::command::Command;
use crate::mvcc::{EngineOptions, Store};
use crate::node::replica::testing::{NOWHERE, Node, eventually};
use crate::service::Credentials;

fn alone() -> Node {
    let node = Node::start_alone(NOWHERE, |config| config.security.bcrypt_cost = 4);
    node.replica.service.trust_operator("operator".to_owned());
    node
}

/// Somebody who shows the token of the node's operator.
fn operator(node: &Node) -> Caller {
    let token = Some("operator".to_owned());
    node.replica.service.caller(Credentials { token, ..Credentials::default() })
}

/// A backup as a file.
fn stored(node: &Node, caller: &Caller, consistency: Consistency) -> (TempDir, PathBuf) {
    let bytes = node.run(async {
        let place = caller.backup(consistency).await.unwrap();
        let mut backup = place.make().await.unwrap();
        let mut bytes = Vec::new();
        while let Some(piece) = backup.piece().await.unwrap() {
            bytes.extend_from_slice(&piece);
        }
        bytes
    });
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b.backup");
    std::fs::write(&path, bytes).unwrap();
    (folder, path)
}

/// How many copies of the state there are for backups.
fn copies(node: &Node) -> usize {
    let entries = std::fs::read_dir(node.replica.store.snapshots().folder()).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("unfinished-")).count()
}

#[test]
fn a_backup_during_writes_holds_one_revision_which_its_header_names() {
    let node = alone();
    let ended = Arc::new(AtomicBool::new(false));
    let (caller, until) = (node.anyone(), Arc::clone(&ended));
    let writing = node.runtime.spawn(async move {
        while !until.load(Ordering::Relaxed) {
            caller.write(Command::put("k", "v")).await.unwrap();
        }
    });
    eventually(|| node.replica.service.revision() > 20);
    for _ in 0..3 {
        let before = node.replica.service.revision();
        let (folder, path) = stored(&node, &node.anyone(), Consistency::Linearizable);
        let into = folder.path().join("state");
        std::fs::create_dir(&into).unwrap();
        let Verified { header, .. } = kvorum_backup_format::unpack(&path, &into).unwrap();
        assert!(header.revision >= before, "what was acknowledged before is in it");

        let options = EngineOptions::of(1 << 20, 1 << 20);
        let store = Store::open(&into, &options).unwrap();
        assert_eq!(store.state_hash(), (header.revision, header.state_hash));
        assert_eq!(node.replica.store.store().hash_at(header.revision).unwrap(), header.state_hash);
        let record = store.get(b"k", None).unwrap().record.unwrap();
        assert_eq!(record.mod_revision, header.revision, "each revision has set the key");
    }
    ended.store(true, Ordering::Relaxed);
    node.run(writing).unwrap();
}

#[test]
fn a_damaged_file_breaks_a_backup_off_and_is_damage_of_the_node() {
    let node = alone();
    let noise: Vec<u8> = (0..300_000_u32).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
    node.run(node.anyone().write(Command::put("large", noise))).unwrap();
    node.replica.store.flush().unwrap();
    let files = std::fs::read_dir(node.replica.store.dir()).unwrap().map(|entry| entry.unwrap().path());
    let values = files.filter(|path| path.extension().is_some_and(|end| end == "blob"));
    let path = values.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let error = node.run(async {
        let mut backup = node.anyone().backup(Consistency::Local).await.unwrap().make().await.unwrap();
        loop {
            match backup.piece().await {
                Ok(piece) => assert!(piece.is_some(), "it has an end"),
                Err(error) => return error.to_string(),
            }
        }
    });
    assert!(error.contains(&format!("{} is damaged", path.display())), "{error}");
    assert!(node.replica.store.damage().unwrap().to_string().contains("is damaged"));
}

#[test]
fn a_header_tells_what_the_status_of_the_node_tells() {
    let node = alone();
    let caller = node.anyone();
    node.run(caller.write(Command::put("k", "v"))).unwrap();
    node.run(caller.add_user("bob".to_owned(), Some("bob".to_owned()))).unwrap();
    let (_folder, path) = stored(&node, &operator(&node), Consistency::Linearizable);
    let (header, status) = (kvorum_backup_format::read_header(&path).unwrap(), node.replica.service.status());
    let told = (header.revision, header.compacted, format!("{:016x}", header.state_hash));
    assert_eq!(told, (status.revision, status.compacted_revision, status.state_hash));
    let told = (header.node_id, Some(header.cluster_id), header.release);
    assert_eq!(told, (status.node_id, status.cluster_id, status.version));
    assert!(header.created_ms > 1_700_000_000_000);
}

#[test]
fn a_node_without_a_leader_gives_what_it_has_to_those_who_ask_for_that() {
    let node = Node::start_alone(NOWHERE, |_| {});
    node.lose_quorum();
    let refused = node.run(node.anyone().within(Duration::from_millis(50)).backup(Consistency::Linearizable));
    assert!(refused.is_err(), "nobody knows whether it has all");
    let (_folder, path) = stored(&node, &node.anyone(), Consistency::Local);
    let Verified { header, bytes } = kvorum_backup_format::verify(&path).unwrap();
    assert_eq!((Some(header.cluster_id), header.revision), (node.replica.service.status().cluster_id, 1));
    assert!(bytes > 0);
}

#[test]
fn the_key_of_the_members_is_for_operators_also_while_nobody_is_asked_who_calls() {
    let node = alone();
    let ask = |caller: &Caller| node.run(caller.backup(Consistency::Local));
    let early = ask(&node.anyone()).expect("there is no key yet");
    node.run(node.anyone().add_user("bob".to_owned(), Some("bob".to_owned()))).unwrap();
    assert!(node.replica.store.rules().members_key().is_some());
    assert!(matches!(ask(&node.anyone()), Err(Error::Unauthorized(_))));
    assert!(matches!(node.run(early.make()), Err(Error::Unauthorized(_))), "its copy has the key");
    stored(&node, &operator(&node), Consistency::Local);
}

#[test]
fn who_goes_away_leaves_neither_a_copy_nor_a_place_behind() {
    let node = alone();
    let begin = || {
        let place = node.run(node.anyone().backup(Consistency::Local))?;
        node.run(place.make())
    };
    // Few pieces wait, and there are more of them.
    let pending = [begin().unwrap(), begin().unwrap()];
    assert_eq!(copies(&node), 2);
    assert!(matches!(begin(), Err(Error::Overloaded { bound: crate::limit::Bound::Exports, .. })));
    drop(pending);
    eventually(|| copies(&node) == 0);
    eventually(|| begin().is_ok());
    // One that is not even awaited to begin.
    let place = node.run(node.anyone().backup(Consistency::Local)).unwrap();
    drop(place.make());
    eventually(|| copies(&node) == 0);
    assert_eq!(node.replica.store.counters().snapshots_built.load(Ordering::Relaxed), 0);
}
