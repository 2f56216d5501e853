//! Tests the space limit of commands. Its estimates are part of the log's semantics; see `agreement.rs`.

use kvorum_core::command::{DeleteOp, PutOp, Txn};
use kvorum_core::keyspace::KeyRange;

use super::*;

/// The estimate for deleting one key of `filled`.
const KEY_BYTES: u64 = 4 * 4 + 100 + 900;

/// Returns a machine with ten keys under each of `a`, `b` and `c`, attached to the leases 1, 2 and 3.
fn filled() -> Machine {
    let machine = Machine::new();
    for (lease, prefix) in (1..).zip(["a", "b", "c"]) {
        machine.run(&Command::new(Write::LeaseGrant { id: lease, ttl: 2 }));
        for key in (0..10).map(|number| format!("{prefix}/{number:02}").into()) {
            machine.run(&Command::new(Write::Put { key, value: vec![7; 900].into(), lease }));
        }
    }
    machine
}

fn limited(limit: u64, write: Write) -> Command {
    Command { space_limit: Some(limit), ..Command::new(write) }
}

fn delete(prefix: &'static str) -> Write {
    Write::Txn(Txn::from_op(Op::Delete(DeleteOp { keys: KeyRange::prefix(prefix), want_previous: false })))
}

fn insufficient(available_bytes: u64) -> OutcomeResult {
    OutcomeResult::Rejected(Rejection::InsufficientSpace { available_bytes, member: 0 })
}

#[test]
fn deletions_that_were_proposed_together_share_the_limit() {
    let mut machine = filled();
    let limit = 20 * KEY_BYTES - 1;
    let outcomes = machine.batch(&["a", "b"].map(|prefix| limited(limit, delete(prefix)).encode()));
    assert!(matches!(outcomes[0].result, OutcomeResult::Txn(_)));
    assert_eq!(outcomes[1], outcome(outcomes[0].revision, insufficient(10 * KEY_BYTES - 1)));
    machine.restart();
    assert_eq!(machine.mvcc().copied_bytes(), 10 * KEY_BYTES);

    // The rejection is not cached, and the retry is the same write although its limit differs.
    let retried = |limit| machine.run(&idempotent("t", 0, 1_000, limited(limit, delete("b")))).result;
    assert_eq!(retried(limit), insufficient(10 * KEY_BYTES - 1));
    let deleted = retried(limit + 1);
    assert!(matches!(deleted, OutcomeResult::Txn(_)));
    assert_eq!(retried(0), deleted);
    assert!(matches!(machine.run(&limited(0, delete("absent"))).result, OutcomeResult::Txn(_)));
}

#[test]
fn kept_values_count_against_the_limit() {
    let machine = filled();
    let keep = PutOp { key: "a/00".into(), value: None, lease: None, want_previous: false };
    let run = |limit| machine.run(&limited(limit, Write::Txn(Txn::from_op(Op::Put(keep.clone()))))).result;
    assert_eq!(run(2_711), insufficient(2_711));
    assert!(matches!(run(2_712), OutcomeResult::Txn(_)));
}

#[test]
fn lease_that_does_not_fit_is_deleted_as_far_as_there_is_space() {
    let machine = filled();
    let state = |id| {
        let keys = machine.mvcc().lease_keys(id, None, 99).unwrap().len();
        (machine.mvcc().lease(id).unwrap().map(|lease| lease.ending), keys)
    };
    let tick = |keys: u64, expired: &[i64]| {
        let tick = Write::LeaseTick {
            term: TERM,
            clock: 9_000,
            expired: expired.to_vec(),
            renewed: Vec::new(),
            extra_grace: 0,
        };
        assert_eq!(machine.run(&limited(keys * KEY_BYTES, tick)).result, OutcomeResult::Nothing);
    };
    let revoke = |limit, id| machine.run(&limited(limit, Write::LeaseRevoke { id })).result;
    assert_eq!(revoke(KEY_BYTES - 1, 1), insufficient(KEY_BYTES - 1));
    tick(0, &[1, 2]);
    assert_eq!([state(1), state(2)], [(Some(false), 10); 2]);
    // The second lease waits for a command of its own, in which it may still fit.
    tick(14, &[1, 2]);
    assert_eq!([state(1), state(2)], [(None, 0), (Some(false), 10)]);
    tick(14, &[2, 3]);
    assert_eq!([state(2), state(3)], [(Some(true), 6), (Some(false), 10)]);
    assert_eq!(revoke(0, 2), OutcomeResult::LeaseRevoked { more: true });
    tick(30, &[2, 3]);
    assert_eq!([state(2), state(3)], [(None, 0); 2]);
}
