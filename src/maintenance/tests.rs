//! Tests of the maintenance tasks on a running node.

use kvorum_core::command::Command;
use kvorum_core::error::Error;

use crate::node::replica::testing::{NOWHERE, Node, eventually};

/// A node that has the last copy is not quarantined, and keeps applying entries.
#[test]
fn corrupt_node_keeps_its_log_and_files_even_if_it_still_serves() {
    for is_last_copy in [false, true] {
        let node = Node::start_single_voter(NOWHERE, |config| config.storage.auto_repair = false);
        node.run(node.anonymous().write(Command::put("k", "v"))).unwrap();
        let maintenance = &node.replica.service.maintenance;
        maintenance.node.health.record_corruption("block checksum mismatch");
        maintenance.node.health.set_last_resort(is_last_copy);

        let snapshot = node.run(maintenance.build_snapshot());
        assert!(matches!(snapshot, Err(Error::Conflict { .. })), "{snapshot:?}");
        let defragmentation = node.run(maintenance.request_defragmentation()).unwrap_err();
        assert!(defragmentation.to_string().contains("being repaired"), "{defragmentation}");
    }
}

#[test]
fn maintenance_loop_deletes_purged_log_files() {
    let node = Node::start_single_voter(NOWHERE, |_| {});
    let maintenance = &node.replica.service.maintenance;
    let tables = || {
        let paths = std::fs::read_dir(maintenance.node.data.log()).unwrap().map(|file| file.unwrap().path());
        // The small files hold the metadata.
        let large = paths.filter(|path| path.metadata().is_ok_and(|file| file.len() > 1 << 20));
        large.filter(|path| path.extension().is_some_and(|extension| extension == "sst")).count()
    };
    let mut incompressible = vec![0; 1 << 20];
    while tables() < 2 {
        getrandom::fill(&mut incompressible).unwrap();
        node.run(node.anonymous().write(Command::put("k", incompressible.clone()))).unwrap();
    }
    // A purge becomes durable with the next write, and skips the files that RocksDB is still moving.
    eventually(|| {
        node.run(node.anonymous().write(Command::put("k", "v"))).unwrap();
        node.run(maintenance.build_snapshot()).unwrap();
        tables() < 2
    });
}

/// Returns the number of log entries before the snapshot.
fn kept_entries(node: &Node) -> u64 {
    node.replica.state_machine.snapshots().index() - node.replica.log.purged().unwrap().index
}

/// Returns a node whose state has 45 entries of 1 MiB, and checks that it keeps about a tenth of them.
fn node_with_proportional_log() -> Node {
    let node = Node::start_single_voter(NOWHERE, |config| {
        config.raft.raft_log_entries_to_keep = 0;
        config.storage.disk_reserve_bytes = Some(0);
        config.storage.auto_repair = false;
    });
    let mut incompressible = vec![0; 1 << 20];
    for number in 0..45 {
        getrandom::fill(&mut incompressible).unwrap();
        node.run(node.anonymous().write(Command::put(number.to_string(), incompressible.clone()))).unwrap();
    }
    let (log, state_machine) = (&node.replica.log, &node.replica.state_machine);
    state_machine.flush().unwrap();
    node.run(node.replica.raft.trigger().snapshot()).unwrap();
    eventually(|| log.purged().is_some());
    assert!((3..=8).contains(&kept_entries(&node)), "{}", kept_entries(&node));
    node
}

#[test]
fn tenth_of_the_state_is_kept_as_log_until_a_snapshot_is_requested() {
    let node = node_with_proportional_log();
    node.run(node.replica.service.maintenance.build_snapshot()).unwrap();
    eventually(|| kept_entries(&node) == 0);
}

#[test]
fn proportional_log_makes_room_for_a_snapshot_even_on_a_corrupt_node() {
    let node = node_with_proportional_log();
    node.replica.service.node.health.record_corruption("block checksum mismatch");
    node.replica.state_machine.snapshots().request_space(0, 1);
    eventually(|| kept_entries(&node) == 0);
}
