//! Local reads on a node whose log is complete, and whose state machine is not.

use super::*;
use crate::store::data_dir::{ClusterId, LogPosition};

#[test]
fn refilled_node_rejects_local_reads_until_it_has_applied_its_log() {
    let log_id = |index| crate::LogId::new(*Vote::new_committed(1, 2).leader_id(), index);
    let node = Node::start(NOWHERE, |_| {});
    let local = &node.replica.service.node;
    local.suffrage.join(ClusterId(7), Some(LogPosition::from(log_id(3))), local.suffrage.run()).unwrap();
    let append = |indexes: std::ops::Range<u64>, committed| {
        let request = AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(1, 2),
            prev_log_id: indexes.start.checked_sub(1).map(log_id),
            entries: indexes.map(|index| openraft::entry::RaftEntry::new_blank(log_id(index))).collect(),
            leader_commit: Some(log_id(committed)),
        };
        node.run(node.replica.raft.append_entries(request)).unwrap();
        eventually(|| local.store.applied_log_id() == Some(log_id(committed)));
    };
    let read = || node.run(node.anyone().get(b"k", None, Consistency::Local));

    append(0..3, 1);
    assert!(matches!(read(), Err(Error::Unavailable { .. })), "the log lacks an entry");
    append(3..4, 2);
    eventually(|| local.data.belonging().unwrap().vote_after.is_none());
    assert!(matches!(read(), Err(Error::Unavailable { .. })), "the state machine lacks an entry");
    append(4..4, 3);
    read().unwrap();
}

#[test]
fn empty_node_reports_no_hash_auth_status_or_moment() {
    let node = Node::start(NOWHERE, |_| {});
    let caller = node.anyone();
    for result in [
        node.run(caller.hash_at(0)).map(drop),
        node.run(caller.access_status()).map(drop),
        node.run(caller.beginning()).map(drop),
        node.run(caller.revision_at(0)).map(drop),
        node.run(caller.time_of(1)).map(drop),
    ] {
        assert!(matches!(result, Err(Error::Unavailable { .. })), "{result:?}");
    }
}
