//! Golden tests for decisions that must be identical on all replicas. Each limit is pinned from both sides,
//! to the byte.
//!
//! During a rolling upgrade, two releases apply the same log. Changing any number here, even one that only
//! appears in a message, makes them diverge permanently. Such a change needs a new feature level, and the old
//! behavior must remain for logs of the old level.

use std::path::Path;

use kvorum_core::command::{Compare, DeleteOp, PutOp, QuotaChange, Relation, Target, Txn};
use kvorum_core::keyspace::{KeyRange, RangeRequest};
use kvorum_mvcc::Quota;
use twox_hash::XxHash3_64;

use super::*;

/// A state machine, with a digest of all its outcomes.
struct Script {
    machine: Machine,
    digest: u64,
}

impl Script {
    fn new() -> Self {
        Self { machine: Machine::new(), digest: 0 }
    }

    fn run(&mut self, command: &Command) -> OutcomeResult {
        self.run_all(std::slice::from_ref(command)).remove(0)
    }

    fn run_all(&mut self, commands: &[Command]) -> Vec<OutcomeResult> {
        let proposals: Vec<_> = commands.iter().map(Command::encode).collect();
        let response = |outcome: Outcome| {
            self.digest = XxHash3_64::oneshot_with_seed(self.digest, &outcome.encode());
            outcome.result
        };
        self.machine.batch(&proposals).into_iter().map(response).collect()
    }

    fn txn(&mut self, success: Vec<Op>) -> OutcomeResult {
        self.run(&Command::new(Write::Txn(Txn { success, ..Txn::default() })))
    }

    /// Compares the revision, the state hash, and the digest of the outcomes and the idempotency table with
    /// `agreement.txt`.
    fn assert_golden(&self, name: &str) {
        let session = self.machine.mvcc().begin();
        let (mut from, mut digest) = (Vec::new(), self.digest);
        while let Some((key, value)) = session.idempotency_from(&[], &from).unwrap() {
            digest = XxHash3_64::oneshot_with_seed(digest, &[key.as_ref(), &value].concat());
            from = [key.as_ref(), &[0]].concat();
        }
        let (revision, hash) = self.machine.mvcc().state_hash();
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store/apply/tests/agreement.txt");
        let golden = std::fs::read_to_string(file).unwrap();
        let actual = format!("{name}: revision {revision}, state {hash:016x}, answers {digest:016x}");
        assert!(golden.lines().any(|line| line == actual), "does not match agreement.txt: {actual}");
    }
}

fn key(number: usize) -> Bytes {
    format!("key {number:06}").into()
}

fn put_with_lease(number: usize, lease: i64) -> Command {
    Command::new(Write::Put { key: key(number), value: "v".into(), lease })
}

fn tick(clock: u64, expired: Vec<i64>) -> Command {
    Command::new(Write::LeaseTick { term: TERM, clock, expired, renewed: Vec::new(), extra_grace: 0 })
}

#[test]
fn lease_expiry_is_pinned() {
    let mut script = Script::new();
    let grant = |id, ttl| Command::new(Write::LeaseGrant { id, ttl });
    assert_eq!(script.run(&grant(1, 1)), OutcomeResult::LeaseGranted { id: 1, ttl: 2 });
    script.run(&put_with_lease(0, 1));
    script.run(&tick(2_499, vec![1]));
    assert!(script.machine.mvcc().lease(1).unwrap().is_some());
    script.run(&tick(2_500, vec![1]));
    assert!(script.machine.mvcc().lease(1).unwrap().is_none());

    for (id, keys) in [(2, 1_000), (3, 1_001)] {
        script.run(&grant(id, 60));
        script.run_all(&(0..keys).map(|number| put_with_lease(number, id)).collect::<Vec<_>>());
        let revoked = script.run(&Command::new(Write::LeaseRevoke { id }));
        assert_eq!(revoked, OutcomeResult::LeaseRevoked { more: false });
    }
    // The data to reach this limit is too large for a test. The store's tests pin both sides of lower ones.
    assert_eq!(
        MAX_REMOVAL,
        DeleteLimit {
            keys: 1_048_576,
            key_bytes: 268_435_456,
            value_bytes: 2_147_483_648,
            memory_bytes: 67_108_864,
            disk_bytes: u64::MAX
        }
    );
    assert_eq!(KEYS_PER_REVOKE_STEP, 100);

    script.run_all(&(10..511).map(|id| grant(id, 5)).collect::<Vec<_>>());
    script.run(&tick(60_000, (10..511).collect()));
    assert!(script.machine.mvcc().lease(509).unwrap().is_none());
    assert!(script.machine.mvcc().lease(510).unwrap().is_some());
    script.assert_golden("leases");
}

#[test]
fn idempotency_key_eviction_is_pinned() {
    let mut script = Script::new();
    let token =
        |token: &'static str, now, lifetime| idempotent(token, now, lifetime, Command::put(token, "v"));
    script.run_all(&["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"].map(|name| token(name, 0, 5)));
    script.run(&token("k", 9, 100));
    assert_eq!(script.machine.entries(), (3, 3), "one command clears eight keys");

    let mut session = script.machine.mvcc().begin();
    IdempotencyTable { clock: 9, count: 1 << 20 }.save(&mut session);
    session.commit().unwrap();
    script.run(&token("l", 9, 100));
    script.run(&token("m", 9, 100));
    assert_eq!(script.machine.idempotency_state(), (9, 1 << 20));

    // An outcome of 64 KiB is cached; one byte more is not.
    let read =
        Command::new(Write::Txn(Txn::from_op(Op::Range(RangeRequest::new(KeyRange::One("large".into()))))));
    script.run(&Command::put("large", ""));
    let overhead = script.machine.run(&read).encode().len();
    for (name, response, is_cached) in [("n", 64 << 10, true), ("o", (64 << 10) + 1, false)] {
        script.run(&Command::put("large", vec![7; response - overhead]));
        let command = idempotent(name, 9, 100, read.clone());
        script.run(&command);
        let again = script.run(&command);
        assert_eq!(matches!(again, OutcomeResult::Txn(_)), is_cached, "{name}");
    }
    script.assert_golden("idempotency keys");
}

#[test]
fn response_and_deletion_limits_are_pinned() {
    let mut script = Script::new();
    // With key and header, 64 of these are exactly 64 MiB.
    script.run(&Command::put("mebi", vec![7; (1 << 20) - 96 - 4]));
    let read = || Op::Range(RangeRequest::new(KeyRange::One("mebi".into())));
    let tiny = || {
        let put = PutOp { key: "t".into(), value: Some(Bytes::new()), lease: Some(0), want_previous: true };
        Op::Put(put)
    };
    script.run(&Command::put("t", ""));
    assert!(matches!(script.txn((0..64).map(|_| read()).collect()), OutcomeResult::Txn(_)));
    let with_more = script.txn((0..64).map(|_| read()).chain([tiny()]).collect());
    assert!(
        matches!(with_more, OutcomeResult::Rejected(Rejection::ResponseUnavailable { .. })),
        "{with_more:?}"
    );

    let rejected =
        OutcomeResult::Rejected(Rejection::DeletionTooLarge { max_keys: 100_000, max_bytes: 64 << 20 });
    let delete = |from: Bytes| Op::Delete(DeleteOp { keys: KeyRange::From(from), want_previous: true });
    let mebis = |count: usize| (0..count).map(|number| Command::put(key(number), vec![7; (1 << 20) - 10]));
    script.run_all(&mebis(64).collect::<Vec<_>>());
    script.run(&Command::put("z", ""));
    assert_eq!(script.txn(vec![delete(key(0))]), rejected);
    script.run(&Command::delete("z"));
    script.run(&Command::delete("t"));
    script.run(&Command::delete("mebi"));
    // With their headers, these items are slightly too large for the response.
    let deleted = script.txn(vec![delete(key(0))]);
    assert!(matches!(deleted, OutcomeResult::Rejected(Rejection::ResponseUnavailable { .. })));

    script.run_all(&(0..=100_000).map(|number| Command::put(key(number), "")).collect::<Vec<_>>());
    assert_eq!(script.txn(vec![delete(key(0))]), rejected);
    assert!(matches!(script.txn(vec![delete(key(1))]), OutcomeResult::Txn(_)));
    script.assert_golden("limits of transactions");
}

#[test]
fn scan_limits_are_pinned() {
    let mut script = Script::new();
    let rejected = Rejection::ScanTooLarge { max_keys: 1_000_000, max_bytes: 1 << 30 };
    let rejected = OutcomeResult::Rejected(rejected);
    let count_from = |from: Bytes, times: usize| {
        let request = RangeRequest { count_only: true, ..RangeRequest::new(KeyRange::From(from)) };
        vec![Op::Range(request); times]
    };
    script.run_all(&(0..1_000).map(|number| Command::put(key(number), "")).collect::<Vec<_>>());
    let all = count_from(key(0), 1_000);
    assert!(matches!(script.txn(all.clone()), OutcomeResult::Txn(_)));
    assert_eq!(script.txn([all, count_from(key(999), 1)].concat()), rejected);

    // With key and header, this is slightly more than 1 MiB.
    script.run(&Command::put("mebi", vec![7; 1 << 20]));
    assert!(matches!(script.txn(count_from("m".into(), 1_023)), OutcomeResult::Txn(_)));
    assert_eq!(script.txn(count_from("m".into(), 1_024)), rejected);
    let value = Target::Value(Bytes::new());
    let compare = Compare { keys: KeyRange::One("mebi".into()), target: value, relation: Relation::NotEqual };
    let compares =
        |times| Command::new(Write::Txn(Txn { compares: vec![compare.clone(); times], ..Txn::default() }));
    assert!(matches!(script.run(&compares(1_023)), OutcomeResult::Txn(_)));
    assert_eq!(script.run(&compares(1_024)), rejected);
    script.assert_golden("limits of scans");
}

#[test]
fn rewrite_limit_is_pinned() {
    let mut script = Script::new();
    // Each key counts three times, and so does a small value that is kept.
    let size = |number| if number < 33 { (1 << 20) - 31 } else { number - 32 };
    script.run_all(
        &(0..=34).map(|number| Command::put(key(number), vec![7; size(number)])).collect::<Vec<_>>(),
    );
    let keep = |number| Op::Put(PutOp { key: key(number), value: None, lease: None, want_previous: false });
    let rejected = OutcomeResult::Rejected(Rejection::RewriteTooLarge { max_bytes: 33 << 20 });
    assert_eq!(script.txn((0..33).chain([34]).map(keep).collect()), rejected);
    assert!(matches!(script.txn((0..=33).map(keep).collect()), OutcomeResult::Txn(_)));
    script.assert_golden("limit of kept values");
}

#[test]
fn memory_limit_of_deletions_is_pinned() {
    let mut script = Script::new();
    // Of 64 MiB, a key of this length takes 256 KiB on its own, and 87,348 bytes in a range.
    let long_key = |number: usize| Bytes::from([&key(number)[..], &vec![b'k'; 43_614]].concat());
    let put = |key, lease| Command::new(Write::Put { key, value: Bytes::new(), lease });
    let grant = |id| Command::new(Write::LeaseGrant { id, ttl: 60 });
    // Only the first 16 keys of a run count.
    for (id, keys, run_keys, more) in
        [(1, 256, 1, false), (2, 257, 1, true), (3, 320, 20, false), (4, 321, 20, true)]
    {
        script.run(&grant(id));
        let numbers = 1_000 * id as usize..1_000 * id as usize + keys;
        script.run_all(&numbers.clone().map(|number| put(long_key(number), id)).collect::<Vec<_>>());
        script.run_all(&numbers.step_by(run_keys).map(|number| put(key(number), 0)).collect::<Vec<_>>());
        assert_eq!(
            script.run(&Command::new(Write::LeaseRevoke { id })),
            OutcomeResult::LeaseRevoked { more },
            "{id}"
        );
    }
    for id in 9_000..9_769 {
        script.run_all(&[grant(id), put(long_key(id as usize), id)]);
    }
    let delete = |from| vec![Op::Delete(DeleteOp { keys: KeyRange::From(key(from)), want_previous: false })];
    let rejected = Rejection::DeletionTooLarge { max_keys: 768, max_bytes: 2 << 30 };
    assert_eq!(script.txn(delete(9_000)), OutcomeResult::Rejected(rejected));
    assert!(matches!(script.txn(delete(9_001)), OutcomeResult::Txn(_)));
    script.assert_golden("memory of deletions");
}

#[test]
fn other_outcomes_are_pinned() {
    let mut script = Script::new();
    let alarm = |kind, raised| Command::new(Write::Alarm { kind, member: 7, raised });
    script.run_all(&[
        Command::put("k", "1"),
        Command::put("k", "2").only_if(Condition::Absent),
        Command::put("k", "2").only_if(Condition::ModRevision(2)),
        Command::delete("absent"),
        Command::delete("k").only_if(Condition::Exists),
        Command::new(Write::Put { key: "k".into(), value: "v".into(), lease: 9 }),
        Command::new(Write::Compact { revision: 3 }),
        Command::new(Write::Compact { revision: 2 }),
        Command::new(Write::Compact { revision: 99 }),
        Command::new(Write::LeaseRenew { ids: vec![9] }),
        Command::new(Write::LeaseRevoke { id: 9 }),
        alarm(AlarmKind::NoSpace, true),
        Command::put("k", "3"),
        alarm(AlarmKind::Corrupt, true),
        Command::delete("k"),
        alarm(AlarmKind::Corrupt, false),
        alarm(AlarmKind::NoSpace, false),
        idempotent("t", 5, 10, Command::put("k", "4")),
        idempotent("t", 5, 10, Command::put("k", "5")),
        Command::new(Write::FeatureLevel { term: TERM, level: 1 }),
    ]);
    let garbage = Proposal::from_bytes(Bytes::from_static(&[1, 0, 0, 0, 99]));
    let rejected = Err(Rejection::Undecodable("unknown write 99".to_owned()));
    assert_eq!(decode(&garbage).unwrap(), [(garbage, rejected)]);
    script.assert_golden("the rest");
}

#[test]
fn revision_bump_is_pinned() {
    let mut script = Script::new();
    let bump = |revision| Command::new(Write::BumpRevision { revision });
    let responses = script.run_all(&[
        Command::put("k", "1"),
        bump(2),
        bump(100),
        bump(100),
        Command::put("k", "2"),
        Command::new(Write::Compact { revision: 99 }),
        bump(i64::MAX),
        bump((1 << 52) + 1),
        bump(1 << 52),
        bump(i64::MIN),
        Command::put("k", "3"),
    ]);
    let too_high = |requested| OutcomeResult::Rejected(Rejection::FutureRevision { requested, current: 101 });
    let expected = [
        set(true, 1),
        OutcomeResult::Nothing,
        OutcomeResult::Compacted,
        OutcomeResult::Nothing,
        set(false, 2),
        OutcomeResult::Rejected(Rejection::Compacted { requested: 99, oldest: 100 }),
        too_high(i64::MAX),
        too_high((1 << 52) + 1),
        OutcomeResult::Compacted,
        OutcomeResult::Nothing,
        set(false, 3),
    ];
    assert_eq!(responses, expected);
    assert_eq!(script.machine.mvcc().revision(), (1 << 52) + 1);
    script.assert_golden("revisions");
}

#[test]
fn quota_accounting_is_pinned() {
    let mut script = Script::new();
    let change = |change| Command::new(Write::Quota(change));
    let (keys, large) = (Bytes::from_static(b"key "), Bytes::from_static(b"large/"));
    let state = |script: &Script, prefix: &Bytes| script.machine.mvcc().quotas()[prefix].clone();

    // One command counts 5,000 keys, here of 10 bytes each with a one-byte value.
    script.run_all(&(0..10_002).map(|number| Command::put(key(number), "v")).collect::<Vec<_>>());
    script.run(&change(QuotaChange::Set { prefix: keys.clone(), limit: 50 }));
    let part = |used, next: usize| Quota { limit: 50, used, next: Some(key(next)) };
    assert_eq!(state(&script, &keys), part(55_000, 5_000));
    // Writes continue during the count: those to keys already counted update the usage, and none is rejected.
    script.run_all(&[4_999, 5_000].map(|number| Command::put(key(number), "longer")));
    assert_eq!(state(&script, &keys), part(55_005, 5_000));
    script.run(&Command::delete(key(5_000)));
    let count = |from: usize| change(QuotaChange::Count { prefix: keys.clone(), from: key(from) });
    script.run(&count(4_999));
    assert_eq!(state(&script, &keys), part(55_005, 5_000), "a stale count step is ignored");
    script.run(&count(5_000));
    assert_eq!(state(&script, &keys), part(110_005, 10_001), "one key remains");
    script.run(&count(10_001));
    assert_eq!(state(&script, &keys), Quota { limit: 50, used: 110_016, next: None });
    let rejected = Rejection::QuotaExceeded { prefix: keys.clone(), limit: 50, bytes: 110_017 };
    assert_eq!(script.run(&Command::put(key(0), "vv")), OutcomeResult::Rejected(rejected));

    // A count step also stops at 64 MiB, which is exactly the size of these two with their keys.
    for name in ["large/1", "large/2"] {
        script.run(&Command::put(name, vec![7; (32 << 20) - name.len()]));
    }
    script.run(&Command::put("large/3", ""));
    script.run(&change(QuotaChange::Set { prefix: large.clone(), limit: 1 }));
    let next = Some(Bytes::from_static(b"large/3"));
    assert_eq!(state(&script, &large), Quota { limit: 1, used: 64 << 20, next });
}
