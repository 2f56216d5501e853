//! Tests of a single-voter replica, without servers.

mod authentication;
mod catch_up;
mod file_formats;
mod overload;
mod settings;
mod watches;

use std::time::Duration;

use kvorum_core::command::{Alarm, AlarmKind, Command, Write};
use kvorum_core::error::Error;
use kvorum_core::keyspace::{KeyRange, RangeRequest};
use openraft::raft::{AppendEntriesRequest, VoteResponse};

use super::testing::{NOWHERE, Node, eventually};
use super::*;
use crate::openraft_network::forward::{ForwardError, LeaderCommit};
use crate::openraft_network::inbound::Headers;
use crate::openraft_network::wire::{AppendRejection, AppendResponse, Message as _};
use crate::service::Consistency;
use crate::{TypeConfig, Vote};

fn single_voter() -> Node {
    Node::start_single_voter(NOWHERE, |_| {})
}

#[test]
fn cancelled_raft_query_logs_no_error() {
    // A global subscriber, because Raft runs on its own threads.
    let log = tempfile::NamedTempFile::new().unwrap();
    let errors = tracing_subscriber::fmt().with_max_level(tracing::Level::ERROR);
    tracing::subscriber::set_global_default(errors.with_writer(log.reopen().unwrap()).finish()).unwrap();
    let node = single_voter();
    let local = &node.replica.members.node;
    let resume = node.pause_raft();
    node.run(async {
        assert!(tokio::time::timeout(Duration::ZERO, local.is_initialized()).await.is_err());
        drop(resume);
        assert!(local.is_initialized().await.unwrap());
    });
    let logged = std::fs::read_to_string(log.path()).unwrap();
    assert!(!logged.contains("tx send error"), "{logged}");
}

#[test]
fn init_returns_once_membership_is_committed() {
    let Replica { state_machine, service, .. } = &single_voter().replica;
    assert!(state_machine.has_member(1) && service.is_leader());
}

#[test]
fn read_fails_as_unavailable_after_raft_stops() {
    let node = single_voter();
    let caller = node.anonymous();
    node.run(caller.write(Command::put("k", "v"))).unwrap();
    node.run(node.replica.raft.shutdown()).unwrap();
    let all = RangeRequest::new(KeyRange::all());
    match node.run(caller.read(all, Consistency::Linearizable)) {
        Err(Error::Unavailable { reason, .. }) => assert_eq!(reason, "the node is stopping"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn persisted_vote_confirms_only_the_current_leader() {
    let node = single_voter();
    let Replica { inbound, log, raft, .. } = &node.replica;
    let sender = inbound.check_sender(Headers::default()).unwrap();
    let confirm = |vote| {
        let request = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let response = node.run(inbound.confirm(sender, Encoding::Binary, request.encode(Encoding::Binary)));
        response.ok().map(|response| AppendResponse::decode(Encoding::Binary, response).unwrap())
    };
    let (earlier, later) = (Vote::new_committed(7, 2), Vote::new_committed(8, 3));
    raft.runtime_config().elect(false);
    assert_eq!(confirm(earlier), Some(AppendResponse::Success));
    assert_eq!((confirm(later), log.vote()), (Some(AppendResponse::Success), Some(later)));
    assert_eq!(confirm(earlier), Some(AppendResponse::Rejected(AppendRejection::HigherVote(later))));
    node.run(raft.shutdown()).unwrap();
    assert_eq!(confirm(later), Some(AppendResponse::Success), "the confirmation must not need Raft");
    assert_eq!(confirm(earlier), None);
}

/// Returns a heartbeat of the leader with `vote`.
fn heartbeat(vote: Vote) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
}

#[test]
fn follower_sends_no_vote_with_its_reads_while_it_may_not_vote() {
    let node = single_voter();
    let Replica { inbound, raft, consensus, .. } = &node.replica;
    raft.runtime_config().elect(false);
    let vote = Vote::new_committed(7, 2);
    for (refill, expected) in [(None, Some(vote)), (Some("7/1000"), None)] {
        let sender = inbound.check_sender(Headers { refill, ..Headers::default() }).unwrap();
        node.run(inbound.append(sender, Encoding::Binary, heartbeat(vote).encode(Encoding::Binary))).unwrap();
        assert_eq!(consensus.read_index.confirming_vote(), expected);
    }
}

#[test]
fn follower_does_not_confirm_a_leader_that_is_deposed_during_the_round() {
    let node = single_voter();
    node.lose_quorum();
    let Replica { inbound, raft, log, consensus, .. } = &node.replica;
    let sender = inbound.check_sender(Headers { from: Some("2"), ..Headers::default() }).unwrap();

    // Both wait for Raft, which learns of the new leader first.
    let resume = node.pause_raft();
    let deposing = raft.append_entries(heartbeat(Vote::new_committed(9, 2)));
    let reading = consensus.read_index_for(sender, log.vote());
    let (_, read, ()) = node.run(async { tokio::join!(biased; deposing, reading, async { drop(resume) }) });
    assert!(matches!(read, Err(ForwardError::NotLeader { .. })), "{read:?}");
}

#[test]
fn read_waits_for_an_entry_of_the_leader_that_confirmed_it() {
    let node = single_voter();
    node.run(node.anonymous().write(Command::put("k", "v"))).unwrap();
    let applied = node.replica.state_machine.applied_log_id().unwrap();
    let wait = |leader_id| {
        let deadline = || crate::deadline::Deadline::after(std::time::Duration::from_millis(50));
        let read = crate::LogId::new(leader_id, applied.index);
        node.run(async { node.replica.consensus.wait_applied(read, deadline()).await })
    };
    assert!(wait(applied.leader_id).is_ok());
    let later = Vote::new(applied.leader_id.term + 1, 2).leader_id;
    assert!(wait(later).is_err(), "that leader's log may have other entries up to this index");
}

#[test]
fn only_current_leader_can_trigger_divergence() {
    let node = single_voter();
    node.run(node.anonymous().write(Command::put("k", "v"))).unwrap();
    let Replica { inbound, raft, state_machine, .. } = &node.replica;
    raft.runtime_config().elect(false);
    let sender = inbound.check_sender(Headers::default()).unwrap();
    let append = |term, after_index: Option<u64>| {
        let vote = Vote::new_committed(term, 2);
        let prev_log_id = after_index.map(|index| crate::LogId::new(vote.leader_id, index));
        let request = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id,
            entries: Vec::new(),
            leader_commit: None,
        };
        node.run(inbound.append(sender, Encoding::Binary, request.encode(Encoding::Binary)))
    };
    append(8, None).unwrap();
    let committed = state_machine.applied_log_id().unwrap().index;
    assert!(append(7, Some(committed)).is_ok(), "Raft responds to a deposed leader with the higher vote");
    assert!(append(8, Some(committed + 1_000)).is_ok(), "this node is merely behind");
    assert_eq!(append(8, Some(committed)).unwrap_err().conflict_code(), Some("log_diverged".into()));
    assert_eq!(append(9, None).unwrap_err().conflict_code(), Some("log_diverged".into()));
    let left_out = node.replica.consensus.connectivity_lost(crate::service::Connectivity::Isolated);
    node.run(async { tokio::time::timeout(Duration::from_secs(60), left_out).await })
        .expect("watch streams end");
}

#[test]
fn commit_in_a_response_covers_only_entries_that_match_its_leader() {
    let node = Node::start(NOWHERE, |_| {});
    let Replica { inbound, raft, log, .. } = &node.replica;
    let sender = inbound.check_sender(Headers::default()).unwrap();
    let at = |vote: Vote, index| crate::LogId::new(vote.leader_id, index);
    let append = |vote, prev_log_id, indexes: std::ops::Range<u64>| {
        let blank = |index| crate::Entry { log_id: at(vote, index), payload: openraft::EntryPayload::Blank };
        let entries = indexes.map(blank).collect();
        let request = AppendEntriesRequest::<TypeConfig> { vote, prev_log_id, entries, leader_commit: None };
        node.run(inbound.append(sender, Encoding::Binary, request.encode(Encoding::Binary)))
    };
    let committed =
        || node.run(crate::raft_types::with_raft_state(raft, |it| it.local_committed().copied())).unwrap();
    let learn = |from, vote, log_id| {
        node.run(inbound.learn_commit(from, LeaderCommit { vote, committed: log_id }));
        committed()
    };
    let (old, new) = (Vote::new_committed(7, 2), Vote::new_committed(8, 3));
    append(old, None, 0..5).unwrap();
    assert_eq!(learn(3, old, at(old, 1)), None, "the vote is another node's");
    assert_eq!(learn(2, old, at(new, 1)), None, "the entry is newer than the vote");
    assert_eq!((learn(3, new, at(new, 3)), log.vote()), (None, Some(old)));
    assert_eq!(learn(2, old, at(old, 1)), Some(at(old, 1)));

    // The new leader has other entries from index 2, which arrive after its response.
    append(new, None, 0..0).unwrap();
    assert_eq!(learn(2, old, at(old, 2)), Some(at(old, 1)));
    assert_eq!(learn(3, new, at(new, 3)), Some(at(old, 1)));
    append(new, Some(at(old, 1)), 2..5).unwrap();
    assert_eq!(committed(), Some(at(new, 3)));

    eventually(|| log.committed() == Some(at(new, 3)));
    let last_heard = || {
        node.run(crate::raft_types::with_raft_state(raft, openraft::RaftState::vote_last_modified)).unwrap()
    };
    let (before, ahead) = (last_heard(), LeaderCommit { vote: new, committed: at(new, 6) });
    node.run(async { futures_util::FutureExt::now_or_never(inbound.learn_commit(3, ahead)) });
    assert_eq!(last_heard(), before, "responses without appends must not pass for heartbeats");

    learn(3, new, at(old, 4));
    assert_eq!(append(new, None, 0..0).unwrap_err().conflict_code(), Some("log_diverged".into()));
}

#[test]
fn pre_vote_with_a_shorter_log_starts_a_campaign() {
    let node = single_voter();
    let Replica { inbound, raft, log, .. } = &node.replica;
    raft.runtime_config().elect(false);
    let (sender, vote) = (inbound.check_sender(Headers::default()).unwrap(), Vote::new_committed(7, 2));
    node.run(raft.append_entries(heartbeat(vote))).unwrap().unwrap();
    let is_granted = |last_log_id| {
        let request = VoteRequest::<TypeConfig>::new(Vote::new(8, 3), last_log_id).encode(Encoding::Binary);
        let response = node.run(inbound.pre_vote(sender, Encoding::Binary, request)).unwrap();
        VoteResponse::<TypeConfig>::decode(Encoding::Binary, response).unwrap().vote_granted
    };
    eventually(|| is_granted(log.end()));
    assert_eq!(log.vote(), Some(vote));
    assert!(!is_granted(None));
    eventually(|| log.vote() == Some(Vote::new_committed(8, 1)));
}

#[test]
fn lease_renewal_is_logged_with_the_next_tick_unless_the_ttl_is_long() {
    let node = single_voter();
    let (caller, Replica { log, state_machine, .. }) = (node.anonymous(), &node.replica);
    let leases = state_machine.leases();
    let [short, long] = [600, 601].map(|ttl| node.run(caller.lease_grant(0, ttl)).unwrap().id);
    let renew = |id| node.run(caller.lease_keep_alive(id)).unwrap().ttl;

    // A tick may occur between any two steps, so retry.
    let mut renewed_at = 0;
    eventually(|| {
        let end = log.end();
        renewed_at = leases.clock();
        leases.lacks_renewal(short, renewed_at) && renew(short) == 600 && log.end() == end
    });
    eventually(|| !leases.lacks_renewal(short, renewed_at));

    assert!(leases.lacks_renewal(long, renewed_at));
    assert_eq!(renew(long), 601);
    assert!(!leases.lacks_renewal(long, renewed_at));

    node.run(caller.lease_revoke(short)).unwrap();
    assert_eq!(renew(short), 0);
}

#[test]
fn read_round_survives_shutdown_of_readers_runtime() {
    let node = single_voter();
    let caller = node.anonymous();
    node.run(caller.write(Command::put("k", "v"))).unwrap();
    let read = || caller.read(RangeRequest::new(KeyRange::One("k".into())), Consistency::Linearizable);
    let short_lived = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let started = short_lived.block_on(async { futures_util::FutureExt::now_or_never(read()) });
    drop((started, short_lived));
    assert_eq!(node.run(read()).unwrap().1.items.len(), 1);
}

#[test]
fn restarted_leader_starts_new_term() {
    let dir = tempfile::tempdir().unwrap();
    let reuse_dir = |config: &mut Config| config.data_dir = dir.path().join("data");
    let first = Node::start_single_voter(NOWHERE, reuse_dir);
    let term = first.replica.service.status().term;
    first.run(first.replica.raft.shutdown()).unwrap();
    drop(first);
    let restarted = Node::start(NOWHERE, reuse_dir);
    restarted.run(restarted.anonymous().write(Command::put("k", "v"))).unwrap();
    assert!(restarted.replica.service.status().term > term);
}

#[test]
fn node_without_quorum_serves_only_local_reads() {
    let node = single_voter();
    node.lose_quorum();
    let caller = node.anonymous().with_timeout(Duration::from_millis(300));
    let all = || RangeRequest::new(KeyRange::all());
    let read = node.run(caller.read(all(), Consistency::Linearizable));
    assert!(matches!(read, Err(Error::Unavailable { .. } | Error::ReadTimeout(_))), "{read:?}");
    node.run(node.anonymous().read(all(), Consistency::Local)).unwrap();
}

#[test]
fn idempotency_keys_do_not_age_by_wall_clock() {
    let node = single_voter();
    let caller = node.anonymous();
    let day_ms = 86_400_000;
    let mut before = 0;
    for key in ["a", "b"] {
        let idempotency = caller.idempotency(key.into()).unwrap();
        assert_eq!(idempotency.proposed_at_ms, 0, "the leader sets the time");
        let command = Command { idempotency: Some(idempotency), ..Command::put("k", key) };
        node.run(caller.write(command)).unwrap();
        // The idempotency clock starts at zero with the cluster.
        let clock = node.replica.state_machine.idempotency_clock().unwrap();
        assert!((before..day_ms).contains(&clock), "{clock} after {before}");
        before = clock;
    }
}

#[test]
fn no_space_alarm_rejects_write_before_logging_it() {
    let node = single_voter();
    let caller = node.anonymous();
    let idempotency = caller.idempotency("token".into()).unwrap();
    let once = Command { idempotency: Some(idempotency), ..Command::put("k", "once") };
    let outcome = node.run(caller.write(once.clone())).unwrap();

    let alarm = Alarm { kind: AlarmKind::NoSpace, member: 7 };
    node.run(caller.set_alarm(alarm, true)).unwrap();
    let end = node.replica.service.status().last_log_index;
    for _ in 0..3 {
        let rejected = node.run(caller.write(Command::put("k", "v")));
        assert!(matches!(rejected, Err(Error::NoSpace { member: 7 })), "{rejected:?}");
    }
    assert_eq!(node.replica.service.status().last_log_index, end);
    // A retry of an executed write gets its original outcome, and deletes are still allowed.
    assert_eq!(node.run(caller.write(once)).unwrap(), outcome);
    node.run(caller.write(Command::delete("k"))).unwrap();
    node.run(caller.set_alarm(alarm, false)).unwrap();
    node.run(caller.write(Command::put("k", "v"))).unwrap();
}

#[test]
fn automatic_alarms_of_removed_nodes_are_disarmed() {
    let node = single_voter();
    for (kind, member) in [(AlarmKind::NoSpace, 8), (AlarmKind::LowDisk, 8), (AlarmKind::LowDisk, 9)] {
        let raising = Command::new(Write::Alarm { kind, member, raised: true });
        node.run(node.anonymous().write(raising)).unwrap();
    }
    let manual = [Alarm { kind: AlarmKind::NoSpace, member: 8 }];
    eventually(|| node.replica.service.known_alarms() == manual);
}

#[test]
fn feature_level_rises_to_highest_common_level() {
    let mut highest = 0;
    let node = Node::start_single_voter(NOWHERE, |config| {
        config.feature_level += 1;
        highest = config.feature_level;
    });
    eventually(|| node.replica.state_machine.mvcc().feature_level() == highest);
}

#[test]
fn write_past_its_deadline_is_not_proposed() {
    let node = single_voter();
    let late = node.run(node.anonymous().with_timeout(Duration::ZERO).write(Command::put("k", "v")));
    assert!(matches!(late, Err(Error::Unavailable { .. })), "{late:?}");
}

#[test]
fn low_disk_alarm_is_disarmed_when_reserve_is_disabled() {
    let node = Node::start_single_voter(NOWHERE, |config| config.storage.disk_reserve_bytes = Some(0));
    // As left behind by an earlier run that had a reserve.
    let alarm = Write::Alarm { kind: AlarmKind::LowDisk, member: 1, raised: true };
    node.run(node.anonymous().write(Command::new(alarm))).unwrap();
    eventually(|| node.replica.service.known_alarms().is_empty());
}

#[tokio::test]
async fn log_whose_vote_is_older_than_its_last_entry_is_corrupt() {
    use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};

    let dir = tempfile::tempdir().unwrap();
    let data = super::DataDir::open(dir.path(), 1).unwrap();
    let fatal = std::sync::Arc::new(|error: &_| panic!("{error}"));
    let mut log = super::RocksLogStore::open(&data.log(), super::LogOptions::default(), fatal).unwrap();
    let log_id = crate::LogId::new(crate::Vote::new(2, 3).leader_id, 0);
    log.blocking_append([crate::Entry { log_id, payload: openraft::EntryPayload::Blank }]).await.unwrap();
    for (term, is_corrupt) in [(1, true), (2, false)] {
        log.save_vote(&crate::Vote::new(term, 3)).await.unwrap();
        let checked = super::check_vote(&log, &data);
        assert_eq!(matches!(checked, Err(super::StorageError::CorruptLog { .. })), is_corrupt, "{checked:?}");
    }
}

#[test]
fn prefetch_for_a_batch_includes_the_small_entries_that_follow_it() {
    let node = Node::start_single_voter(NOWHERE, |_| {});
    let blank = crate::Entry {
        log_id: node.replica.log.end().unwrap(),
        payload: crate::store::log::codec::Payload::Blank,
    };
    for (key, bytes) in [("a", 1), ("b", 1), ("large", 100_000)] {
        node.run(node.anonymous().write(Command::put(key, vec![0; bytes]))).unwrap();
    }
    assert_eq!(node.replica.state_machine.expected_keys(&[blank]), ["a", "b"]);
}

#[test]
fn leadership_confirmation_does_not_block_pre_votes() {
    let node = Node::start(NOWHERE, |config| config.raft.election_timeout_max = Duration::from_secs(600));
    let inbound = &node.replica.inbound;
    let peers = node.replica.service.node.transport.peer_status();
    let sender = inbound.check_sender(Headers::default()).unwrap();
    let vote = Vote::new_committed(1, 2);
    let empty = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let body = empty.encode(Encoding::Binary);

    node.run(inbound.append(sender, Encoding::Binary, body.clone())).unwrap();
    assert!(peers.is_leader_alive(1));
    eventually(|| node.replica.log.vote() == Some(vote));
    peers.record_leader_suspected();
    node.run(inbound.confirm(sender, Encoding::Binary, body)).unwrap();
    assert!(!peers.is_leader_alive(1));
}

#[test]
fn start_on_a_full_disk_says_what_to_do() {
    for (errno, has_advice) in [(rustix::io::Errno::NOSPC, true), (rustix::io::Errno::IO, false)] {
        let error = StartError::from(StorageError::file("writing", "No space left on device", &errno.into()));
        assert_eq!(error.with_advice().to_string().contains("empty data directory"), has_advice);
    }
}
