//! Local reads on a refilled node whose log is complete but not yet fully applied.

use super::*;
use crate::store::data_dir::{ClusterId, LogPosition};

#[test]
fn refilled_node_rejects_local_reads_until_it_has_applied_its_log() {
    let log_id = |index| crate::LogId::new(*Vote::new_committed(1, 2).leader_id(), index);
    let node = Node::start(NOWHERE, |_| {});
    let local = &node.replica.service.node;
    local
        .vote_guard
        .join(ClusterId(7), Some(LogPosition::from(log_id(3))), local.vote_guard.incarnation())
        .unwrap();
    let append = |indexes: std::ops::Range<u64>, committed| {
        let request = AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(1, 2),
            prev_log_id: indexes.start.checked_sub(1).map(log_id),
            entries: indexes.map(|index| openraft::entry::RaftEntry::new_blank(log_id(index))).collect(),
            leader_commit: Some(log_id(committed)),
        };
        node.run(node.replica.raft.append_entries(request)).unwrap().unwrap();
        eventually(|| local.state_machine.applied_log_id() == Some(log_id(committed)));
    };
    let read = || node.run(node.anonymous().get(b"k", None, Consistency::Local));

    append(0..3, 1);
    assert!(matches!(read(), Err(Error::Unavailable { .. })), "the log lacks an entry");
    append(3..4, 2);
    eventually(|| local.data.cluster_state().unwrap().vote_after.is_none());
    assert!(matches!(read(), Err(Error::Unavailable { .. })), "the state machine lacks an entry");
    append(4..4, 3);
    read().unwrap();
}

#[test]
fn empty_node_reports_no_hash_auth_status_or_revision_time() {
    let node = Node::start(NOWHERE, |_| {});
    let caller = node.anonymous();
    for result in [
        node.run(caller.hash_at(0)).map(drop),
        node.run(caller.auth_status()).map(drop),
        node.run(caller.oldest_revision_time()).map(drop),
        node.run(caller.revision_at(0)).map(drop),
        node.run(caller.time_of(1)).map(drop),
    ] {
        assert!(matches!(result, Err(Error::Unavailable { .. })), "{result:?}");
    }
}
