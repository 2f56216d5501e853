//! Tests quota enforcement, and checks the tracked usage against a full scan.

use kvorum_core::command::{DeleteOp, PutOp, QuotaChange, Txn};
use kvorum_core::keyspace::{KeyRange, RangeRequest};
use kvorum_mvcc::{Quota, Quotas, ScanBudget};
use proptest::collection::vec;

use super::*;

/// The lease that some keys are attached to.
const LEASE: i64 = 7;
const KEYS: [&str; 7] = ["a", "a/", "a/1", "a/2", "a/b/1", "a/b/2", "b"];
const PREFIXES: [&str; 5] = ["a", "a/", "a/b/", "b", "c"];

fn set_quota(prefix: &'static str, limit: u64) -> Command {
    Command::new(Write::Quota(QuotaChange::Set { prefix: prefix.into(), limit }))
}

fn put_op(key: &'static str, value: Vec<u8>) -> Op {
    let (value, lease) = (Some(value.into()), Some(0));
    Op::Put(PutOp { key: key.into(), value, lease, want_previous: false })
}

fn delete_op(keys: KeyRange) -> Op {
    Op::Delete(DeleteOp { keys, want_previous: false })
}

fn txn(success: Vec<Op>) -> Command {
    Command::new(Write::Txn(Txn { success, ..Txn::default() }))
}

/// Computes by scanning the size of the keys that a quota has counted so far.
fn scanned_usage(store: &Store, prefix: &Bytes, quota: &Quota) -> u64 {
    let request = RangeRequest::new(KeyRange::prefix(prefix.clone()));
    let (_, found) =
        store.read(&request, &mut ResponseBudget::new(1 << 20), &ScanBudget::unlimited()).unwrap();
    let counted = found.items.iter().filter(|item| quota.next.as_ref().is_none_or(|next| item.key < next));
    counted.map(|item| (item.key.len() + item.record.value.len()) as u64).sum()
}

fn check_counts(machine: &Machine) {
    for (prefix, quota) in &*machine.mvcc().quotas() {
        assert_eq!(quota.used, scanned_usage(machine.mvcc(), prefix, quota), "{prefix:?}: {quota:?}");
    }
}

/// Asserts that an executed command pushed no usage further over its quota than it was `before`, and that a
/// rejected one changed nothing.
fn check_limits(machine: &Machine, before: &Quotas, outcome: &Outcome) {
    let now = machine.mvcc().quotas();
    if let OutcomeResult::Rejected(Rejection::QuotaExceeded { prefix, limit, bytes }) = &outcome.result {
        assert_eq!((before[prefix].limit, &*now), (*limit, before));
        assert!(bytes > limit);
    }
    for (prefix, quota) in &*now {
        let earlier = before.get(prefix).filter(|it| it.next.is_none() && it.limit == quota.limit);
        assert!(earlier.is_none_or(|earlier| quota.used <= quota.limit.max(earlier.used)), "{prefix:?}");
    }
}

fn key() -> impl Strategy<Value = &'static str> {
    proptest::sample::select(KEYS.to_vec())
}

fn prefix() -> impl Strategy<Value = &'static str> {
    proptest::sample::select(PREFIXES.to_vec())
}

/// Generates values, some large enough to be stored separately from their keys.
fn value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![9 => 0..40_usize, 1 => 1_000..1_050_usize].prop_map(|length| vec![7; length])
}

fn commands() -> impl Strategy<Value = Command> {
    let put = (key(), value(), any::<bool>()).prop_map(|(key, value, is_leased)| {
        let lease = if is_leased { LEASE } else { 0 };
        Command::new(Write::Put { key: key.into(), value: value.into(), lease })
    });
    let several = (proptest::sample::subsequence(KEYS.to_vec(), 3), value(), value());
    let several = several.prop_map(|(keys, one, other)| {
        txn(vec![put_op(keys[0], one), delete_op(KeyRange::One(keys[1].into())), put_op(keys[2], other)])
    });
    let quota = prop_oneof![
        3 => (prefix(), 0..100_u64).prop_map(|(prefix, limit)| set_quota(prefix, limit)),
        1 => (prefix(), 0..3_000_u64).prop_map(|(prefix, limit)| set_quota(prefix, limit)),
        1 => prefix().prop_map(|prefix| QuotaChange::Remove { prefix: prefix.into() })
            .prop_map(|change| Command::new(Write::Quota(change))),
        // As proposed after a rewind of the store.
        2 => prefix().prop_map(|prefix| QuotaChange::Count { prefix: prefix.into(), from: prefix.into() })
            .prop_map(|change| Command::new(Write::Quota(change))),
    ];
    prop_oneof![
        8 => put,
        3 => key().prop_map(Command::delete),
        4 => several,
        1 => prefix().prop_map(|prefix| txn(vec![delete_op(KeyRange::prefix(prefix))])),
        2 => Just(Command::new(Write::LeaseGrant { id: LEASE, ttl: 60 })),
        1 => Just(Command::new(Write::LeaseRevoke { id: LEASE })),
        6 => quota,
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn usage_matches_scan_on_all_replicas_and_after_rewind(
        rounds in vec((vec(commands(), 1..30), 0_i64..=100), 1..4),
        sizes in vec(1..8_usize, 1..5),
    ) {
        let (mut one, mut other) = (Machine::new(), Machine::new());
        let mut sizes = sizes.iter().cycle();
        for (commands, percent) in &rounds {
            let mut unbatched = Vec::new();
            for command in commands {
                let before = one.mvcc().quotas();
                let outcome = one.run(command);
                check_counts(&one);
                check_limits(&one, &before, &outcome);
                unbatched.push(outcome);
            }
            let mut batched = Vec::new();
            let mut rest: Vec<_> = commands.iter().map(Command::encode).collect();
            while !rest.is_empty() {
                let later = rest.split_off(rest.len().min(*sizes.next().unwrap()));
                batched.extend(other.batch(&rest));
                rest = later;
            }
            prop_assert_eq!(unbatched, batched);
            prop_assert_eq!(one.mvcc().quotas(), other.mvcc().quotas());

            let revision = 1 + (one.mvcc().revision() - 1) * percent / 100;
            for machine in [&mut one, &mut other] {
                machine.mvcc().rewind(revision).unwrap();
                machine.restart();
                check_counts(machine);
            }
        }
    }
}

#[test]
fn quota_rejects_growth_but_allows_shrinking() {
    let machine = Machine::new();
    machine.run(&Command::new(Write::LeaseGrant { id: LEASE, ttl: 60 }));
    machine.run(&Command::new(Write::Put { key: "a/1".into(), value: "12345".into(), lease: LEASE }));
    machine.run(&set_quota("a/", 8));
    let revision = machine.mvcc().revision();
    let exceeded = |bytes| {
        let rejection = Rejection::QuotaExceeded { prefix: "a/".into(), limit: 8, bytes };
        outcome(revision, OutcomeResult::Rejected(rejection))
    };
    assert_eq!(machine.put("a/1", "123456"), exceeded(9));
    assert_eq!(machine.put("a/2", ""), exceeded(11));
    // A transaction is rejected as a whole.
    let both = txn(vec![put_op("b", vec![0; 100]), put_op("a/2", vec![0; 2])]);
    assert_eq!(machine.run(&both), exceeded(13));
    assert_eq!(machine.value("b"), None);

    assert_eq!(machine.put("a/1", "54321").result, set(false, 2));
    assert_eq!(machine.put("b", "12345").result, set(true, 1));
    // One key replaces another, and two deletes cover the same range.
    let all = || delete_op(KeyRange::prefix("a/1"));
    let moved = machine.run(&txn(vec![put_op("a/2", vec![0; 5]), all(), all()]));
    assert!(matches!(moved.result, OutcomeResult::Txn(_)), "{moved:?}");
    let larger = machine.run(&txn(vec![put_op("a/3", vec![0; 6]), delete_op(KeyRange::One("a/2".into()))]));
    assert!(matches!(larger.result, OutcomeResult::Rejected(_)), "{larger:?}");

    // A quota below the current usage.
    machine.run(&set_quota("a/", 1));
    assert_eq!(machine.put("a/2", "1234").result, set(false, 2));
    machine.run(&Command::delete("a/2"));
    assert_eq!(machine.mvcc().quotas()[b"a/".as_slice()].used, 0);
}

#[test]
fn lease_expiry_frees_quota() {
    let machine = Machine::new();
    machine.run(&set_quota("a/", 4));
    machine.run(&Command::new(Write::LeaseGrant { id: LEASE, ttl: 60 }));
    machine.run(&Command::new(Write::Put { key: "a/1".into(), value: "1".into(), lease: LEASE }));
    assert!(matches!(machine.put("a/2", "2").result, OutcomeResult::Rejected(_)));
    machine.run(&Command::new(Write::LeaseTick {
        term: TERM,
        clock: 100_000,
        expired: vec![LEASE],
        renewed: Vec::new(),
        extra_grace: 0,
    }));
    assert_eq!(machine.put("a/2", "2").result, set(true, 1));
}

#[test]
fn quota_rejection_is_not_cached() {
    let machine = Machine::new();
    machine.run(&set_quota("k", 1));
    let command = idempotent("t", 0, 1_000, Command::put("k", "v"));
    assert!(matches!(machine.run(&command).result, OutcomeResult::Rejected(_)));
    assert_eq!((machine.entries(), machine.idempotency_state()), ((0, 0), (0, 0)));
    machine.run(&set_quota("k", 2));
    assert_eq!(machine.run(&command).result, set(true, 1));
}

#[test]
fn quotas_survive_restart_and_dropped_session_changes_none() {
    let mut machine = Machine::new();
    machine.put("a/1", "1");
    machine.run(&set_quota("a/", 9));
    let mut session = machine.mvcc().begin();
    session.set_quota(b"b/", 1);
    session.remove_quota(b"a/");
    drop(session);
    let quotas = machine.mvcc().quotas();
    assert_eq!(*quotas, Quotas::from([("a/".into(), Quota { limit: 9, used: 4, next: None })]));
    machine.restart();
    assert_eq!(machine.mvcc().quotas(), quotas);
}
