//! A node's parts without its servers, as its only voter.

mod authentication;
mod catch_up;
mod overload;
mod settings;
mod watches;

use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};

use super::testing::{NOWHERE, Node, eventually};
use super::*;
use crate::command::{Alarm, AlarmKind, Command, Write};
use crate::error::Error;
use crate::keyspace::{KeyRange, RangeRequest};
use crate::openraft_network::inbound::Headers;
use crate::openraft_network::wire::Message as _;
use crate::service::Consistency;
use crate::{TypeConfig, Vote};

fn alone() -> Node {
    Node::start_alone(NOWHERE, |_| {})
}

#[test]
fn a_question_to_raft_that_is_given_up_logs_no_error() {
    // For all threads, since Raft has its own.
    let log = tempfile::NamedTempFile::new().unwrap();
    let errors = tracing_subscriber::fmt().with_max_level(tracing::Level::ERROR);
    tracing::subscriber::set_global_default(errors.with_writer(log.reopen().unwrap()).finish()).unwrap();
    let node = alone();
    let local = &node.replica.members.node;
    let go_on = node.hold_raft();
    node.run(async {
        assert!(tokio::time::timeout(Duration::ZERO, local.is_initialized()).await.is_err());
        drop(go_on);
        assert!(local.is_initialized().await.unwrap());
    });
    let logged = std::fs::read_to_string(log.path()).unwrap();
    assert!(!logged.contains("tx send error"), "{logged}");
}

#[test]
fn a_cluster_is_founded_once_a_majority_knows_its_members() {
    let Replica { store, service, .. } = &alone().replica;
    assert!(store.has_member(1) && service.is_leader());
}

#[test]
fn a_caller_that_waits_for_a_leader_is_told_that_raft_has_stopped() {
    let node = alone();
    let caller = node.anyone();
    node.run(caller.write(Command::put("k", "v"))).unwrap();
    node.run(node.replica.raft.shutdown()).unwrap();
    let all = RangeRequest::of(KeyRange::all());
    match node.run(caller.read(all, Consistency::Linearizable)) {
        Err(Error::Unavailable { reason, .. }) => assert_eq!(reason, "the node is stopping"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_leader_is_confirmed_by_the_vote_on_disk_and_an_earlier_one_is_not() {
    let node = alone();
    let Replica { inbound, log, raft, .. } = &node.replica;
    let sender = inbound.admit(Headers::default()).unwrap();
    let confirm = |vote| {
        let asking = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let answer = node.run(inbound.confirm(sender, Encoding::Binary, asking.encode(Encoding::Binary)));
        answer
            .ok()
            .map(|answer| AppendEntriesResponse::<TypeConfig>::decode(Encoding::Binary, answer).unwrap())
    };
    let (earlier, later) = (Vote::new_committed(7, 2), Vote::new_committed(8, 3));
    raft.runtime_config().elect(false);
    assert_eq!(confirm(earlier), Some(AppendEntriesResponse::Success));
    assert_eq!((confirm(later), log.vote()), (Some(AppendEntriesResponse::Success), Some(later)));
    assert_eq!(confirm(earlier), Some(AppendEntriesResponse::HigherVote(later)));
    node.run(raft.shutdown()).unwrap();
    assert_eq!(confirm(later), Some(AppendEntriesResponse::Success), "Raft is not asked");
    assert_eq!(confirm(earlier), None);
}

#[test]
fn read_waits_for_an_entry_of_the_leader_that_confirmed_it() {
    let node = alone();
    node.run(node.anyone().write(Command::put("k", "v"))).unwrap();
    let applied = node.replica.store.applied_log_id().unwrap();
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
fn only_a_current_leader_that_contradicts_committed_entries_stops_the_node() {
    let node = alone();
    node.run(node.anyone().write(Command::put("k", "v"))).unwrap();
    let Replica { inbound, raft, store, .. } = &node.replica;
    raft.runtime_config().elect(false);
    let sender = inbound.admit(Headers::default()).unwrap();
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
    let committed = store.applied_log_id().unwrap().index;
    assert!(append(7, Some(committed)).is_ok(), "Raft tells a deposed leader of the higher vote");
    assert!(append(8, Some(committed + 1_000)).is_ok(), "this node is merely behind");
    assert_eq!(append(8, Some(committed)).unwrap_err().conflict(), Some("diverged_log"));
    assert_eq!(append(9, None).unwrap_err().conflict(), Some("diverged_log"));
    let left_out = node.replica.consensus.lost(crate::service::Contact::LeftOut);
    node.run(async { tokio::time::timeout(Duration::from_secs(60), left_out).await })
        .expect("watch streams end");
}

#[test]
fn a_renewal_goes_through_the_log_only_if_it_changes_something() {
    let node = alone();
    let (caller, Replica { log, store, .. }) = (node.anyone(), &node.replica);
    let id = node.run(caller.lease_grant(0, 600)).unwrap().id;
    let renew = || node.run(caller.lease_keep_alive(id)).unwrap().ttl;
    // A tick may come between any two steps.
    eventually(|| {
        let end = log.end();
        renew() == 600 && log.end() == end
    });
    let (expiry, clock) = (store.leases().get(id).unwrap().expires_at, store.leases().clock());
    eventually(|| store.leases().clock() > clock);
    assert_eq!(renew(), 600);
    assert!(store.leases().get(id).unwrap().expires_at > expiry);
    node.run(caller.lease_revoke(id)).unwrap();
    assert_eq!(renew(), 0);
}

#[test]
fn reads_go_on_after_the_runtime_of_a_reader_has_ended_in_its_round() {
    let node = alone();
    let caller = node.anyone();
    node.run(caller.write(Command::put("k", "v"))).unwrap();
    let read = || caller.read(RangeRequest::of(KeyRange::One("k".into())), Consistency::Linearizable);
    let brief = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let begun = brief.block_on(async { futures_util::FutureExt::now_or_never(read()) });
    drop((begun, brief));
    assert_eq!(node.run(read()).unwrap().1.items.len(), 1);
}

#[test]
fn a_leader_that_restarts_leads_in_a_new_term() {
    let folder = tempfile::tempdir().unwrap();
    let kept = |config: &mut Config| config.data_dir = folder.path().join("data");
    let first = Node::start_alone(NOWHERE, kept);
    let term = first.replica.service.status().term;
    first.run(first.replica.raft.shutdown()).unwrap();
    drop(first);
    let again = Node::start(NOWHERE, kept);
    again.run(again.anyone().write(Command::put("k", "v"))).unwrap();
    assert!(again.replica.service.status().term > term);
}

#[test]
fn a_node_without_a_majority_serves_local_reads_alone() {
    let node = alone();
    node.lose_quorum();
    let caller = node.anyone().within(Duration::from_millis(300));
    let all = || RangeRequest::of(KeyRange::all());
    for consistency in [Consistency::Linearizable, Consistency::Lease] {
        let read = node.run(caller.read(all(), consistency));
        assert!(matches!(read, Err(Error::Unavailable { .. } | Error::ReadTimeout(_))), "{read:?}");
    }
    node.run(node.anyone().read(all(), Consistency::Local)).unwrap();
}

#[test]
fn idempotency_keys_grow_old_by_no_wall_clock() {
    let node = alone();
    let caller = node.anyone();
    let a_day = 86_400_000;
    let mut before = 0;
    for token in ["a", "b"] {
        let idempotency = caller.idempotency(token.into()).unwrap();
        assert_eq!(idempotency.proposed_at_ms, 0, "its time is the leader's to tell");
        let command = Command { idempotency: Some(idempotency), ..Command::put("k", token) };
        node.run(caller.write(command)).unwrap();
        // The clock begins with this cluster.
        let clock = node.replica.store.token_clock().unwrap();
        assert!((before..a_day).contains(&clock), "{clock} after {before}");
        before = clock;
    }
}

#[test]
fn a_write_that_has_no_room_is_refused_before_it_takes_room_in_the_log() {
    let node = alone();
    let caller = node.anyone();
    let idempotency = caller.idempotency("token".into()).unwrap();
    let once = Command { idempotency: Some(idempotency), ..Command::put("k", "once") };
    let outcome = node.run(caller.write(once.clone())).unwrap();

    let alarm = Alarm { kind: AlarmKind::NoSpace, member: 7 };
    node.run(caller.set_alarm(alarm, true)).unwrap();
    let end = node.replica.service.status().last_log_index;
    for _ in 0..3 {
        let refused = node.run(caller.write(Command::put("k", "v")));
        assert!(matches!(refused, Err(Error::NoSpace { member: 7 })), "{refused:?}");
    }
    assert_eq!(node.replica.service.status().last_log_index, end);
    // A write that was carried out before is answered as it was then, and deletions go on.
    assert_eq!(node.run(caller.write(once)).unwrap(), outcome);
    node.run(caller.write(Command::delete("k"))).unwrap();
    node.run(caller.set_alarm(alarm, false)).unwrap();
    node.run(caller.write(Command::put("k", "v"))).unwrap();
}

#[test]
fn an_alarm_of_a_node_that_left_is_disarmed_unless_somebody_raised_it() {
    let node = alone();
    for (kind, member) in [(AlarmKind::NoSpace, 8), (AlarmKind::LowDisk, 8), (AlarmKind::LowDisk, 9)] {
        let raising = Command::of(Write::Alarm { kind, member, raised: true });
        node.run(node.anyone().write(raising)).unwrap();
    }
    let by_hand = [Alarm { kind: AlarmKind::NoSpace, member: 8 }];
    eventually(|| node.replica.service.known_alarms() == by_hand);
}

#[test]
fn the_feature_level_rises_to_what_all_members_understand() {
    let mut highest = 0;
    let node = Node::start_alone(NOWHERE, |config| {
        config.feature_level += 1;
        highest = config.feature_level;
    });
    eventually(|| node.replica.store.store().feature_level() == highest);
}

#[test]
fn a_write_whose_time_is_up_is_not_begun() {
    let node = alone();
    let late = node.run(node.anyone().within(Duration::ZERO).write(Command::put("k", "v")));
    assert!(matches!(late, Err(Error::Unavailable { .. })), "{late:?}");
}

#[test]
fn a_node_whose_reserve_is_switched_off_disarms_its_alarm() {
    let node = Node::start_alone(NOWHERE, |config| config.storage.disk_reserve_bytes = 0);
    // As it was left by an earlier run, with a reserve.
    let alarm = Write::Alarm { kind: AlarmKind::LowDisk, member: 1, raised: true };
    node.run(node.anyone().write(Command::of(alarm))).unwrap();
    eventually(|| node.replica.service.known_alarms().is_empty());
}
