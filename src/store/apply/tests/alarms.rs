//! Tests which writes an active alarm rejects and which it allows.

use kvorum_core::command::{DeleteOp, PutOp, Txn};
use kvorum_core::keyspace::{KeyRange, RangeRequest};

use super::*;

const NO_SPACE: AlarmKind = AlarmKind::NoSpace;
const CORRUPT: AlarmKind = AlarmKind::Corrupt;

fn alarm(kind: AlarmKind, member: u64, raised: bool) -> Command {
    Command::new(Write::Alarm { kind, member, raised })
}

fn raise(machine: &Machine, kind: AlarmKind, member: u64) -> OutcomeResult {
    machine.run(&alarm(kind, member, true)).result
}

fn disarm(machine: &Machine, kind: AlarmKind, member: u64) -> OutcomeResult {
    machine.run(&alarm(kind, member, false)).result
}

fn set_before(was_raised: bool) -> OutcomeResult {
    OutcomeResult::Alarm { was_raised }
}

fn no_space(member: u64) -> OutcomeResult {
    OutcomeResult::Rejected(Rejection::NoSpace { member })
}

fn corrupt(member: u64) -> OutcomeResult {
    OutcomeResult::Rejected(Rejection::Corrupt { member })
}

fn put_op() -> Op {
    Op::Put(PutOp { key: "k".into(), value: Some("v".into()), lease: Some(0), want_previous: false })
}

fn delete_op() -> Op {
    Op::Delete(DeleteOp { keys: KeyRange::One("k".into()), want_previous: false })
}

fn txn(success: Vec<Op>, failure: Vec<Op>) -> Command {
    Command::new(Write::Txn(Txn { compares: Vec::new(), success, failure }))
}

/// Returns commands that add data, even if only in a branch that is not taken.
fn storing() -> Vec<Command> {
    vec![
        Command::put("k", "v"),
        Command::put("k", "v").only_if(Condition::Exists),
        Command::new(Write::LeaseGrant { id: 9, ttl: 60 }),
        txn(vec![put_op()], Vec::new()),
        txn(vec![delete_op()], vec![put_op()]),
        txn(vec![Op::Txn(Txn { failure: vec![put_op()], ..Txn::default() })], Vec::new()),
    ]
}

/// Returns commands that change state without adding data. They succeed once lease 7 and one key exist.
fn removing() -> Vec<Command> {
    vec![
        Command::new(Write::Compact { revision: 2 }),
        Command::new(Write::BumpRevision { revision: 9 }),
        txn(vec![delete_op(), Op::Range(RangeRequest::new(KeyRange::all()))], Vec::new()),
        Command::delete("k"),
        Command::new(Write::LeaseRevoke { id: 7 }),
    ]
}

fn filled() -> Machine {
    let machine = Machine::new();
    machine.put("k", "v");
    machine.run(&Command::new(Write::LeaseGrant { id: 7, ttl: 60 }));
    machine
}

#[test]
fn alarms_persist_by_kind_and_member_without_revision() {
    let mut machine = Machine::new();
    assert_eq!(machine.run(&alarm(CORRUPT, 1, true)), outcome(1, set_before(false)));
    for member in [3, 0] {
        assert_eq!(raise(&machine, NO_SPACE, member), set_before(false));
        assert_eq!(raise(&machine, NO_SPACE, member), set_before(true));
    }
    machine.restart();
    let raised = |kind, member| Alarm { kind, member };
    let all = [raised(NO_SPACE, 0), raised(NO_SPACE, 3), raised(CORRUPT, 1)];
    assert_eq!(machine.mvcc().alarms(), all);
    assert_eq!(disarm(&machine, NO_SPACE, 0), set_before(true));
    assert_eq!(disarm(&machine, NO_SPACE, 0), set_before(false));
    assert_eq!(machine.mvcc().alarm_of(NO_SPACE), Some(raised(NO_SPACE, 3)));
    assert_eq!(disarm(&machine, NO_SPACE, 3), set_before(true));
    assert_eq!(machine.mvcc().alarm_of(NO_SPACE), None);
    assert_eq!(machine.mvcc().alarm_of(CORRUPT), Some(raised(CORRUPT, 1)));
}

#[test]
fn dropped_session_raises_no_alarm() {
    let machine = Machine::new();
    let mut session = machine.mvcc().begin();
    session.set_alarm(Alarm { kind: NO_SPACE, member: 1 }, true);
    assert!(session.alarm_of(NO_SPACE).is_some());
    drop(session);
    assert_eq!(machine.mvcc().alarms(), []);
}

#[test]
fn nospace_alarm_rejects_only_writes_that_add_data() {
    let machine = filled();
    raise(&machine, NO_SPACE, 3);
    let hash = machine.mvcc().state_hash();
    for command in storing() {
        assert_eq!(machine.run(&command), outcome(2, no_space(3)), "{command:?}");
    }
    assert_eq!(machine.mvcc().state_hash(), hash);
    let renewed = machine.run(&Command::new(Write::LeaseRenew { ids: vec![7] })).result;
    assert_eq!(renewed, OutcomeResult::LeasesRenewed { ttls: vec![60] });
    for command in removing() {
        let result = machine.run(&command).result;
        assert!(!matches!(result, OutcomeResult::Rejected(_)), "{command:?}: {result:?}");
    }
    assert_eq!(machine.value("k"), None);
}

#[test]
fn writes_resume_only_after_all_alarms_are_disarmed() {
    let machine = Machine::new();
    raise(&machine, NO_SPACE, 3);
    raise(&machine, NO_SPACE, 0);
    assert_eq!(machine.put("k", "v").result, no_space(0));
    disarm(&machine, NO_SPACE, 0);
    assert_eq!(machine.put("k", "v").result, no_space(3));
    disarm(&machine, NO_SPACE, 3);
    assert_eq!(machine.put("k", "v").result, set(true, 1));
}

#[test]
fn corrupt_alarm_rejects_all_changes() {
    let machine = filled();
    raise(&machine, NO_SPACE, 1);
    raise(&machine, CORRUPT, 2);
    let hash = machine.mvcc().state_hash();
    for command in storing().into_iter().chain(removing()) {
        assert_eq!(machine.run(&command), outcome(2, corrupt(2)), "{command:?}");
    }
    // The lease clock advances, but no lease expires.
    let tick = |clock| {
        Command::new(Write::LeaseTick {
            term: TERM,
            clock,
            expired: vec![7],
            renewed: Vec::new(),
            extra_grace: 0,
        })
    };
    machine.run(&tick(200_000));
    assert_eq!(machine.mvcc().lease_clock().unwrap(), 200_000);
    assert!(machine.mvcc().lease(7).unwrap().is_some());
    assert_eq!(machine.mvcc().state_hash(), hash);
    disarm(&machine, CORRUPT, 2);
    assert_eq!(machine.put("k", "v").result, no_space(1));
    machine.run(&tick(200_001));
    assert!(machine.mvcc().lease(7).unwrap().is_none());
}

#[test]
fn alarm_takes_effect_within_batch() {
    let machine = Machine::new();
    let put = || Command::put("k", "v").encode();
    let outcomes = machine.batch(&[
        put(),
        alarm(NO_SPACE, 1, true).encode(),
        put(),
        alarm(CORRUPT, 1, true).encode(),
        Command::delete("k").encode(),
        alarm(CORRUPT, 1, false).encode(),
        Command::delete("k").encode(),
        alarm(NO_SPACE, 1, false).encode(),
        put(),
    ]);
    let results: Vec<_> = outcomes.into_iter().map(|outcome| outcome.result).collect();
    let expected = [
        set(true, 1),
        set_before(false),
        no_space(1),
        set_before(false),
        corrupt(1),
        set_before(true),
        OutcomeResult::Deleted { count: 1 },
        set_before(true),
        set(true, 1),
    ];
    assert_eq!(results, expected);
}

#[test]
fn alarm_rejection_is_not_cached_and_cached_outcome_is_replayed() {
    let machine = Machine::new();
    let done = idempotent("done", 0, 1000, Command::put("k", "1"));
    let first = machine.run(&done);
    raise(&machine, NO_SPACE, 1);
    let later = idempotent("later", 5, 1000, Command::put("k", "2"));
    assert_eq!(machine.run(&later), outcome(2, no_space(1)));
    assert_eq!((machine.entries(), machine.idempotency_state()), ((1, 1), (5, 1)));
    assert_eq!(machine.run(&done), first);
    disarm(&machine, NO_SPACE, 1);
    assert_eq!(machine.run(&later), outcome(3, set(false, 2)));
}

#[test]
fn expired_key_rejected_by_alarm_is_evicted_once() {
    let machine = Machine::new();
    let tokens = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    for token in tokens {
        machine.run(&idempotent(token, 0, 10, Command::put("k", "v")));
    }
    raise(&machine, NO_SPACE, 1);
    // The first eight are cleared, the last is retried, and one remains.
    let again = idempotent("9", 1000, 10, Command::put("k", "v"));
    assert_eq!(machine.run(&again), outcome(11, no_space(1)));
    assert_eq!((machine.entries(), machine.idempotency_state()), ((1, 1), (1000, 1)));
    for _ in 0..2 {
        assert_eq!(machine.run(&again), outcome(11, no_space(1)));
        assert_eq!((machine.entries(), machine.idempotency_state()), ((0, 0), (1000, 0)));
    }
    disarm(&machine, NO_SPACE, 1);
    assert_eq!(machine.run(&again), outcome(12, set(false, 11)));
    assert_eq!((machine.entries(), machine.idempotency_state()), ((1, 1), (1000, 1)));
}

#[test]
fn low_disk_alarm_acts_like_nospace_and_clears_separately() {
    let machine = filled();
    raise(&machine, AlarmKind::LowDisk, 2);
    for command in storing() {
        assert_eq!(machine.run(&command).result, no_space(2), "{command:?}");
    }
    raise(&machine, NO_SPACE, 2);
    disarm(&machine, AlarmKind::LowDisk, 2);
    assert_eq!(machine.run(&Command::put("k", "v")).result, no_space(2));
    disarm(&machine, NO_SPACE, 2);
    assert!(matches!(machine.run(&Command::put("k", "v")).result, OutcomeResult::Put { .. }));
}
