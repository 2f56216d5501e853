//! What all replicas must decide alike, each limit from both sides, fixed to the byte.
//!
//! During an upgrade two releases apply the same log. Whatever changes a number here, even
//! in a message of its own, makes them differ for good: it needs the next feature level, and
//! the old way has to stay for logs of the old one.

use std::path::Path;

use twox_hash::XxHash3_64;

use super::*;
use crate::command::{DeleteOp, PutOp, QuotaChange, Txn};
use crate::keyspace::{KeyRange, RangeRequest};
use crate::mvcc::Quota;

/// A machine, and a digest of all that it answered.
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
        let answer = |outcome: Outcome| {
            self.digest = XxHash3_64::oneshot_with_seed(self.digest, &outcome.encode());
            outcome.result
        };
        self.machine.batch(&proposals).into_iter().map(answer).collect()
    }

    fn txn(&mut self, success: Vec<Op>) -> OutcomeResult {
        self.run(&Command::of(Write::Txn(Txn { success, ..Txn::default() })))
    }

    /// Compares revision, state hash, and the digest of the answers and of what is remembered
    /// of them with those in `agreement.txt`.
    fn ends_as(&self, name: &str) {
        let session = self.machine.store().begin();
        let (mut from, mut digest) = (Vec::new(), self.digest);
        while let Some((key, value)) = session.dedup_from(&[], &from).unwrap() {
            digest = XxHash3_64::oneshot_with_seed(digest, &[key.as_ref(), &value].concat());
            from = [key.as_ref(), &[0]].concat();
        }
        let (revision, hash) = self.machine.store().state_hash();
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store/apply/tests/agreement.txt");
        let agreed = std::fs::read_to_string(file).unwrap();
        let ended = format!("{name}: revision {revision}, state {hash:016x}, answers {digest:016x}");
        assert!(agreed.lines().any(|line| line == ended), "not what was agreed: {ended}");
    }
}

fn key(number: usize) -> Bytes {
    format!("key {number:06}").into()
}

fn put_with_lease(number: usize, lease: i64) -> Command {
    Command::of(Write::Put { key: key(number), value: "v".into(), lease })
}

fn tick(clock: u64, expired: Vec<i64>) -> Command {
    Command::of(Write::LeaseTick { term: TERM, clock, expired })
}

#[test]
fn leases_end_alike() {
    let mut script = Script::new();
    let grant = |id, ttl| Command::of(Write::LeaseGrant { id, ttl });
    assert_eq!(script.run(&grant(1, 1)), OutcomeResult::LeaseGranted { id: 1, ttl: 2 });
    script.run(&put_with_lease(0, 1));
    script.run(&tick(2_499, vec![1]));
    assert!(script.machine.store().lease(1).unwrap().is_some());
    script.run(&tick(2_500, vec![1]));
    assert!(script.machine.store().lease(1).unwrap().is_none());

    for (id, keys) in [(2, 1_000), (3, 1_001)] {
        script.run(&grant(id, 60));
        script.run_all(&(0..keys).map(|number| put_with_lease(number, id)).collect::<Vec<_>>());
        let revoked = script.run(&Command::of(Write::LeaseRevoke { id }));
        assert_eq!(revoked, OutcomeResult::LeaseRevoked { more: keys > 1_000 });
    }
    assert_eq!(script.machine.store().lease_keys(3, None, usize::MAX).unwrap().len(), 901);

    script.run_all(&(10..511).map(|id| grant(id, 5)).collect::<Vec<_>>());
    script.run(&tick(60_000, (10..511).collect()));
    assert!(script.machine.store().lease(509).unwrap().is_none());
    assert!(script.machine.store().lease(510).unwrap().is_some());
    script.ends_as("leases");
}

#[test]
fn idempotency_keys_are_forgotten_alike() {
    let mut script = Script::new();
    let token = |token: &'static str, now, lifetime| once(token, now, lifetime, Command::put(token, "v"));
    script.run_all(&["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"].map(|name| token(name, 0, 5)));
    script.run(&token("k", 9, 100));
    assert_eq!(script.machine.entries(), (3, 3), "eight are cleared at once");

    let mut session = script.machine.store().begin();
    TokenBook { clock: 9, count: 1 << 20 }.save(&mut session);
    session.commit().unwrap();
    script.run(&token("l", 9, 100));
    script.run(&token("m", 9, 100));
    assert_eq!(script.machine.book(), (9, 1 << 20));

    // An answer of 64 KiB is remembered, and one that is a byte longer is not.
    let read = Command::of(Write::Txn(Txn::of(Op::Range(RangeRequest::of(KeyRange::One("large".into()))))));
    script.run(&Command::put("large", ""));
    let around = script.machine.run(&read).encode().len();
    for (name, answer, is_kept) in [("n", 64 << 10, true), ("o", (64 << 10) + 1, false)] {
        script.run(&Command::put("large", vec![7; answer - around]));
        let command = once(name, 9, 100, read.clone());
        script.run(&command);
        let again = script.run(&command);
        assert_eq!(matches!(again, OutcomeResult::Txn(_)), is_kept, "{name}");
    }
    script.ends_as("idempotency keys");
}

#[test]
fn long_answers_and_large_deletions_are_refused_alike() {
    let mut script = Script::new();
    // 64 of them are 64 MiB to the byte, with key and header.
    script.run(&Command::put("mebi", vec![7; (1 << 20) - 96 - 4]));
    let read = || Op::Range(RangeRequest::of(KeyRange::One("mebi".into())));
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

    let refused =
        OutcomeResult::Rejected(Rejection::DeletionTooLarge { max_keys: 100_000, max_bytes: 64 << 20 });
    let delete = |from: Bytes| Op::Delete(DeleteOp { keys: KeyRange::From(from), want_previous: false });
    let mebis = |count: usize| (0..count).map(|number| Command::put(key(number), vec![7; (1 << 20) - 10]));
    script.run_all(&mebis(64).collect::<Vec<_>>());
    script.run(&Command::put("z", ""));
    assert_eq!(script.txn(vec![delete(key(0))]), refused);
    script.run(&Command::delete("z"));
    script.run(&Command::delete("t"));
    script.run(&Command::delete("mebi"));
    assert!(matches!(script.txn(vec![delete(key(0))]), OutcomeResult::Txn(_)));

    script.run_all(&(0..=100_000).map(|number| Command::put(key(number), "")).collect::<Vec<_>>());
    assert_eq!(script.txn(vec![delete(key(0))]), refused);
    assert!(matches!(script.txn(vec![delete(key(1))]), OutcomeResult::Txn(_)));
    script.ends_as("limits of transactions");
}

#[test]
fn long_scans_are_refused_alike() {
    let mut script = Script::new();
    let refused = Rejection::ScanTooLarge { max_keys: 1_000_000, max_bytes: 1 << 30 };
    let refused = OutcomeResult::Rejected(refused);
    let count_from = |from: Bytes, times: usize| {
        let request = RangeRequest { count_only: true, ..RangeRequest::of(KeyRange::From(from)) };
        vec![Op::Range(request); times]
    };
    script.run_all(&(0..1_000).map(|number| Command::put(key(number), "")).collect::<Vec<_>>());
    let all = count_from(key(0), 1_000);
    assert!(matches!(script.txn(all.clone()), OutcomeResult::Txn(_)));
    assert_eq!(script.txn([all, count_from(key(999), 1)].concat()), refused);

    // With its key and header it is a little more than 1 MiB.
    script.run(&Command::put("mebi", vec![7; 1 << 20]));
    assert!(matches!(script.txn(count_from("m".into(), 1_023)), OutcomeResult::Txn(_)));
    assert_eq!(script.txn(count_from("m".into(), 1_024)), refused);
    script.ends_as("limits of scans");
}

#[test]
fn everything_else_is_answered_alike() {
    let mut script = Script::new();
    let alarm = |kind, raised| Command::of(Write::Alarm { kind, member: 7, raised });
    script.run_all(&[
        Command::put("k", "1"),
        Command::put("k", "2").only_if(Condition::Absent),
        Command::put("k", "2").only_if(Condition::ModRevision(2)),
        Command::delete("absent"),
        Command::delete("k").only_if(Condition::Exists),
        Command::of(Write::Put { key: "k".into(), value: "v".into(), lease: 9 }),
        Command::of(Write::Compact { revision: 3 }),
        Command::of(Write::Compact { revision: 2 }),
        Command::of(Write::Compact { revision: 99 }),
        Command::of(Write::LeaseRenew { ids: vec![9] }),
        Command::of(Write::LeaseRevoke { id: 9 }),
        alarm(AlarmKind::NoSpace, true),
        Command::put("k", "3"),
        alarm(AlarmKind::Corrupt, true),
        Command::delete("k"),
        alarm(AlarmKind::Corrupt, false),
        alarm(AlarmKind::NoSpace, false),
        once("t", 5, 10, Command::put("k", "4")),
        once("t", 5, 10, Command::put("k", "5")),
        Command::of(Write::FeatureLevel { term: TERM, level: 1 }),
    ]);
    let garbage = Proposal::from_bytes(Bytes::from_static(&[1, 0, 0, 0, 99]));
    let refused = Err(Rejection::Undecodable("unknown write 99".to_owned()));
    assert_eq!(decode(&garbage).unwrap(), [(garbage, refused)]);
    script.ends_as("the rest");
}

#[test]
fn revisions_are_moved_on_alike() {
    let mut script = Script::new();
    let bump = |revision| Command::of(Write::BumpRevision { revision });
    let answers = script.run_all(&[
        Command::put("k", "1"),
        bump(2),
        bump(100),
        bump(100),
        Command::put("k", "2"),
        Command::of(Write::Compact { revision: 99 }),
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
    assert_eq!(answers, expected);
    assert_eq!(script.machine.store().revision(), (1 << 52) + 1);
    script.ends_as("revisions");
}

#[test]
fn quotas_are_counted_and_refused_alike() {
    let mut script = Script::new();
    let change = |change| Command::of(Write::Quota(change));
    let (keys, large) = (Bytes::from_static(b"key "), Bytes::from_static(b"large/"));
    let state = |script: &Script, prefix: &Bytes| script.machine.store().quotas()[prefix].clone();

    // A command counts 5,000 keys: of 10 bytes each, with a value of one.
    script.run_all(&(0..10_002).map(|number| Command::put(key(number), "v")).collect::<Vec<_>>());
    script.run(&change(QuotaChange::Set { prefix: keys.clone(), limit: 50 }));
    let part = |used, next: usize| Quota { limit: 50, used, next: Some(key(next)) };
    assert_eq!(state(&script, &keys), part(55_000, 5_000));
    // Writes go on beside it: those of counted keys count at once, and nothing is refused.
    script.run_all(&[4_999, 5_000].map(|number| Command::put(key(number), "longer")));
    assert_eq!(state(&script, &keys), part(55_005, 5_000));
    script.run(&Command::delete(key(5_000)));
    let count = |from: usize| change(QuotaChange::Count { prefix: keys.clone(), from: key(from) });
    script.run(&count(4_999));
    assert_eq!(state(&script, &keys), part(55_005, 5_000), "it has come further");
    script.run(&count(5_000));
    assert_eq!(state(&script, &keys), part(110_005, 10_001), "one is left");
    script.run(&count(10_001));
    assert_eq!(state(&script, &keys), Quota { limit: 50, used: 110_016, next: None });
    let refused = Rejection::QuotaExceeded { prefix: keys.clone(), limit: 50, bytes: 110_017 };
    assert_eq!(script.run(&Command::put(key(0), "vv")), OutcomeResult::Rejected(refused));

    // Or 64 MiB: these two are as large to the byte, with their keys.
    for name in ["large/1", "large/2"] {
        script.run(&Command::put(name, vec![7; (32 << 20) - name.len()]));
    }
    script.run(&Command::put("large/3", ""));
    script.run(&change(QuotaChange::Set { prefix: large.clone(), limit: 1 }));
    let next = Some(Bytes::from_static(b"large/3"));
    assert_eq!(state(&script, &large), Quota { limit: 1, used: 64 << 20, next });
}
