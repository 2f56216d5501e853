//! Tests the effect of lease commands on leases, their keys and the lease clock.

use kvorum_core::command::{PutOp, Txn};
use kvorum_mvcc::{Lease, LeaseChange};

use super::*;
use crate::store::apply::leases::{MAX_KEYS_REVOKED, MIN_LEASE_TTL};
use crate::store::lease_table::GRACE_PERIOD_MS;
use crate::store::lease_table::expiry;

fn grant(machine: &Machine, id: i64, ttl: i64) -> OutcomeResult {
    machine.run(&Command::new(Write::LeaseGrant { id, ttl })).result
}

fn attach(machine: &Machine, key: &'static str, lease: i64) -> OutcomeResult {
    machine.run(&Command::new(Write::Put { key: key.into(), value: "v".into(), lease })).result
}

fn revoke(machine: &Machine, id: i64) -> Outcome {
    machine.run(&Command::new(Write::LeaseRevoke { id }))
}

fn renew(machine: &Machine, ids: &[i64]) -> OutcomeResult {
    machine.run(&Command::new(Write::LeaseRenew { ids: ids.to_vec() })).result
}

fn tick(machine: &Machine, term: u64, clock: u64, expired: &[i64]) {
    let write =
        Write::LeaseTick { term, clock, expired: expired.to_vec(), renewed: Vec::new(), extra_grace: 0 };
    assert_eq!(machine.run(&Command::new(write)).result, OutcomeResult::Nothing);
}

fn lease(machine: &Machine, id: i64) -> Option<Lease> {
    machine.mvcc().lease(id).unwrap()
}

fn keys(machine: &Machine, id: i64) -> Vec<Bytes> {
    machine.mvcc().lease_keys(id, None, usize::MAX).unwrap()
}

fn no_lease(id: i64) -> OutcomeResult {
    OutcomeResult::Rejected(Rejection::LeaseNotFound { id })
}

/// Attaches `count` keys to a lease, in batches.
fn attach_many(machine: &Machine, id: i64, count: usize) {
    let keys: Vec<_> = (0..count).map(|number| Bytes::from(format!("key {number:05}"))).collect();
    for keys in keys.chunks(500) {
        let put = |key: &Bytes| {
            Command::new(Write::Put { key: key.clone(), value: Bytes::new(), lease: id }).encode()
        };
        machine.batch(&keys.iter().map(put).collect::<Vec<_>>());
    }
}

#[test]
fn grant_enforces_min_ttl_and_rejects_duplicate_id() {
    let machine = Machine::new();
    assert_eq!(grant(&machine, 7, -3), OutcomeResult::LeaseGranted { id: 7, ttl: MIN_LEASE_TTL });
    assert_eq!(grant(&machine, 7, 60), OutcomeResult::Rejected(Rejection::LeaseExists { id: 7 }));
    let granted =
        Lease { id: 7, ttl: 2, expires_at: 2_000 + GRACE_PERIOD_MS, ending: false, mark: None, owner: 0 };
    assert_eq!(lease(&machine, 7), Some(granted));
    assert_eq!(machine.mvcc().revision(), 1, "a grant consumes no revision");
}

#[test]
fn key_belongs_to_lease_of_last_put() {
    let mut machine = Machine::new();
    assert_eq!(attach(&machine, "k", 7), no_lease(7));
    grant(&machine, 7, 60);
    grant(&machine, 8, 60);
    attach(&machine, "k", 7);
    attach(&machine, "l", 7);
    assert_eq!(keys(&machine, 7), ["k", "l"]);
    attach(&machine, "k", 8);
    machine.put("l", "without");
    assert_eq!((keys(&machine, 7), keys(&machine, 8)), (Vec::<Bytes>::new(), vec!["k".into()]));
    machine.run(&Command::delete("k"));
    assert!(keys(&machine, 8).is_empty());
    machine.restart();
    assert_eq!(machine.mvcc().leases(i64::MIN, 9).unwrap().len(), 2);
}

#[test]
fn txn_with_unknown_lease_changes_nothing() {
    let machine = Machine::new();
    let put = |key: &'static str, lease| {
        let value = Some(Bytes::new());
        Op::Put(PutOp { key: key.into(), value, lease: Some(lease), want_previous: false })
    };
    let txn = Txn { success: vec![put("a", 0), put("b", 7)], ..Txn::default() };
    assert_eq!(machine.run(&Command::new(Write::Txn(txn))), outcome(1, no_lease(7)));
    assert_eq!(machine.value("a"), None);
}

#[test]
fn revoke_deletes_keys_in_order_at_one_revision() {
    let machine = Machine::new();
    grant(&machine, 7, 60);
    for key in ["b", "a", "c"] {
        attach(&machine, key, 7);
    }
    machine.put("d", "stays");
    assert_eq!(revoke(&machine, 7), outcome(6, OutcomeResult::LeaseRevoked { more: false }));
    let changes = machine.mvcc().changes(6, 9).unwrap();
    let found: Vec<_> = changes.iter().map(|change| (change.main, change.sub, change.key.as_ref())).collect();
    assert_eq!(found, [(6, 0, b"a".as_slice()), (6, 1, b"b"), (6, 2, b"c")]);
    assert_eq!(revoke(&machine, 7).result, no_lease(7));
    assert_eq!(lease(&machine, 7), None);
    assert!(machine.value("d").is_some());
}

#[test]
fn large_lease_loses_its_keys_at_one_revision_in_a_command_of_its_own() {
    let machine = Machine::new();
    grant(&machine, 6, 2);
    attach(&machine, "small", 6);
    grant(&machine, 7, 2);
    attach_many(&machine, 7, 3 * MAX_KEYS_REVOKED);
    let before = machine.mvcc().revision();
    tick(&machine, TERM, 9_000, &[6, 7]);
    assert_eq!((lease(&machine, 6), keys(&machine, 7).len()), (None, 3 * MAX_KEYS_REVOKED));
    tick(&machine, TERM, 9_000, &[7]);
    assert_eq!((lease(&machine, 7), keys(&machine, 7).len(), machine.value("key 01500")), (None, 0, None));
    assert_eq!(machine.mvcc().revision(), before + 2);
}

#[test]
fn lease_over_the_limit_is_revoked_at_once_and_deleted_incrementally() {
    let mut machine = Machine::new();
    grant(&machine, 7, 60);
    attach_many(&machine, 7, 2 * MAX_KEYS_REVOKED + 1);
    let mut session = machine.mvcc().begin();
    let lowered = DeleteLimit { keys: 2 * MAX_KEYS_REVOKED as u64, ..MAX_REMOVAL };
    let revoked = crate::store::apply::leases::revoke(&mut session, 7, lowered).unwrap();
    assert_eq!(revoked, OutcomeResult::LeaseRevoked { more: true });
    session.commit().unwrap();
    let remaining = 2 * MAX_KEYS_REVOKED + 1 - KEYS_PER_REVOKE_STEP;
    assert_eq!(keys(&machine, 7).len(), remaining);
    // The lease now behaves as revoked, although its remaining keys are still being deleted.
    assert_eq!(renew(&machine, &[7]), OutcomeResult::LeasesRenewed { ttls: vec![0] });
    assert_eq!(attach(&machine, "late", 7), no_lease(7));
    assert_eq!(grant(&machine, 7, 60), OutcomeResult::Rejected(Rejection::LeaseExists { id: 7 }));
    tick(&machine, TERM, 1, &[7]);
    assert_eq!(keys(&machine, 7).len(), remaining - KEYS_PER_REVOKE_STEP);
    machine.restart();
    // One step for each time the lease is listed, up to the per-command limit.
    tick(&machine, TERM, 2, &[7, 7]);
    let remaining = remaining - 3 * KEYS_PER_REVOKE_STEP;
    assert_eq!(keys(&machine, 7).len(), remaining);
    tick(&machine, TERM, 3, &[7; 50]);
    assert_eq!(keys(&machine, 7).len(), remaining - MAX_KEYS_REVOKED);
    tick(&machine, TERM, 4, &[7; 50]);
    assert_eq!((keys(&machine, 7).len(), lease(&machine, 7)), (0, None));

    // The id can be reused, even with keys that sort before the deleted ones.
    grant(&machine, 7, 60);
    attach(&machine, "a", 7);
    assert_eq!(revoke(&machine, 7).result, OutcomeResult::LeaseRevoked { more: false });
    assert_eq!(machine.value("a"), None);
}

#[test]
fn lease_expiry_deletes_keys_at_one_revision() {
    let machine = Machine::new();
    for (id, prefix) in [(1, "a"), (2, "b")] {
        grant(&machine, id, 2);
        for part in 0..6 {
            let put = |number| {
                let key = Bytes::from(format!("{prefix}{part}{number:03}"));
                Command::new(Write::Put { key, value: Bytes::new(), lease: id }).encode()
            };
            machine.batch(&(0..100).map(put).collect::<Vec<_>>());
        }
    }
    let before = machine.mvcc().revision();
    tick(&machine, TERM, 9_000, &[1, 2]);
    assert_eq!((machine.mvcc().revision(), lease(&machine, 1)), (before + 1, None));
    // The second lease's keys exceeded the remaining budget, so it is deferred.
    assert_eq!((lease(&machine, 2).map(|lease| lease.ending), keys(&machine, 2).len()), (Some(false), 600));
    tick(&machine, TERM, 9_000, &[2]);
    assert_eq!((machine.mvcc().revision(), lease(&machine, 2)), (before + 2, None));
}

#[test]
fn tick_respects_lease_and_key_limits() {
    let machine = Machine::new();
    let ids: Vec<i64> = (1..=MAX_LEASES_EXPIRED as i64 + 1).collect();
    for id in &ids {
        grant(&machine, *id, 2);
    }
    tick(&machine, TERM, 3_000, &ids);
    assert_eq!(machine.mvcc().leases(i64::MIN, 9).unwrap().len(), 1);

    grant(&machine, 2_001, 2);
    attach_many(&machine, 2_001, MAX_KEYS_REVOKED);
    grant(&machine, 2_002, 2);
    attach(&machine, "one more", 2_002);
    tick(&machine, TERM, 9_000, &[2_001, 2_002]);
    assert_eq!(lease(&machine, 2_001), None);
    assert_eq!(lease(&machine, 2_002).map(|lease| lease.ending), Some(false));
    assert_eq!(keys(&machine, 2_002), ["one more"]);
}

#[test]
fn renewal_earlier_in_log_prevents_expiry() {
    let machine = Machine::new();
    grant(&machine, 7, 2);
    let due = 2_000 + GRACE_PERIOD_MS;
    tick(&machine, TERM, due - 1, &[7]);
    assert!(lease(&machine, 7).is_some(), "the lease is not due, even though the leader listed it");
    assert_eq!(renew(&machine, &[8, 7, 7]), OutcomeResult::LeasesRenewed { ttls: vec![0, 2, 2] });
    tick(&machine, TERM, due, &[7]);
    assert_eq!(lease(&machine, 7).map(|lease| lease.expires_at), Some(2 * due - 1));
    tick(&machine, TERM, 2 * due - 1, &[7]);
    assert_eq!(lease(&machine, 7), None);
    assert_eq!(renew(&machine, &[7]), OutcomeResult::LeasesRenewed { ttls: vec![0] });
}

#[test]
fn tick_renews_leases_at_the_previous_time_and_only_in_its_term() {
    let machine = Machine::new();
    grant(&machine, 7, 2);
    tick(&machine, TERM, 1_000, &[]);
    let renewing_tick = |term| {
        let write =
            Write::LeaseTick { term, clock: 2_500, expired: vec![7], renewed: vec![7, 8], extra_grace: 0 };
        machine.run(&Command::new(write));
        lease(&machine, 7).map(|lease| lease.expires_at)
    };
    assert_eq!(renewing_tick(TERM + 1), Some(expiry(0, 2)));
    assert_eq!(renewing_tick(TERM), Some(expiry(1_000, 2)));
    assert_eq!(lease(&machine, 8), None);
}

#[test]
fn lease_is_extended_only_once_between_renewals() {
    let machine = Machine::new();
    for (id, ttl) in [(1, 10), (2, 9), (3, 601)] {
        grant(&machine, id, ttl);
    }
    let extend_at = |clock| {
        tick(&machine, TERM, clock, &[]);
        machine.run(&Command::new(Write::LeaseExtend { ids: vec![1, 2, 3, 4] }));
        [1, 2, 3].map(|id| lease(&machine, id).unwrap().expires_at)
    };
    let first = 5_000 + GRACE_PERIOD_MS;
    assert_eq!(extend_at(first), [expiry(first, 10), expiry(0, 9), expiry(0, 601)]);
    assert_eq!(extend_at(6_000)[0], expiry(first, 10));

    renew(&machine, &[1]);
    assert_eq!(extend_at(7_000)[0], expiry(7_000, 10));
    // Even a renewal that leaves the expiry as it is removes the mark.
    renew(&machine, &[1]);
    assert_eq!(extend_at(8_000)[0], expiry(8_000, 10));
}

#[test]
fn extension_covers_late_and_long_leases_from_the_second_level() {
    let machine = Machine::new();
    machine.run(&Command::new(Write::FeatureLevel { term: TERM, level: 2 }));
    for (id, ttl) in [(1, 701), (2, 3_600), (3, 699)] {
        grant(&machine, id, ttl);
    }
    tick(&machine, TERM, 690_000, &[]);
    grant(&machine, 4, 10);
    let extend_at = |clock| {
        tick(&machine, TERM, clock, &[]);
        machine.run(&Command::new(Write::LeaseExtend { ids: vec![1, 2, 3, 4] }));
        [1, 2, 3, 4].map(|id| lease(&machine, id).unwrap().expires_at)
    };

    // The third lease has expired already, and only awaits its revocation.
    let extended = [expiry(600_000, 701), expiry(600_000, 3_600), expiry(0, 699), expiry(700_000, 10)];
    assert_eq!(extend_at(700_000), extended);
    assert_eq!(extend_at(705_000), extended);
}

#[test]
fn extra_grace_applies_to_later_grants_and_renewals_and_only_runs_out() {
    let machine = Machine::new();
    machine.run(&Command::new(Write::FeatureLevel { term: TERM, level: 2 }));
    let slow_tick = |clock, extra_grace, renewed: &[i64]| {
        let renewed = renewed.to_vec();
        machine.run(&Command::new(Write::LeaseTick {
            term: TERM,
            clock,
            expired: vec![],
            renewed,
            extra_grace,
        }));
    };
    let expires_at = |id| lease(&machine, id).unwrap().expires_at;

    grant(&machine, 1, 10);
    slow_tick(400, 1_500, &[1]);
    grant(&machine, 2, 10);
    assert_eq!([1, 2].map(expires_at), [expiry(0, 10), expiry(1_900, 10)]);

    slow_tick(1_000, 0, &[]);
    renew(&machine, &[1]);
    assert_eq!((expires_at(1), machine.mvcc().extra_grace().unwrap()), (expiry(1_900, 10), 900));

    slow_tick(2_200, 0, &[]);
    renew(&machine, &[1]);
    assert_eq!((expires_at(1), machine.mvcc().extra_grace().unwrap()), (expiry(2_200, 10), 0));
}

#[test]
fn lease_clock_is_monotonic_and_ignores_other_terms() {
    let machine = Machine::new();
    grant(&machine, 7, 2);
    for other in [TERM - 1, TERM + 1] {
        tick(&machine, other, 60_000, &[7]);
    }
    assert_eq!((machine.mvcc().lease_clock().unwrap(), lease(&machine, 7).is_some()), (0, true));
    tick(&machine, TERM, 1_500, &[]);
    tick(&machine, TERM, 900, &[7]);
    assert_eq!(machine.mvcc().lease_clock().unwrap(), 1_500);
}

#[test]
fn lease_commands_see_earlier_commands_in_batch() {
    let machine = Machine::new();
    let put = |key: &'static str, lease| Write::Put { key: key.into(), value: Bytes::new(), lease };
    let proposals: Vec<_> = [
        Write::LeaseTick {
            term: TERM,
            clock: 10_000,
            expired: Vec::new(),
            renewed: Vec::new(),
            extra_grace: 0,
        },
        Write::LeaseGrant { id: 7, ttl: 5 },
        put("a", 7),
        put("b", 7),
        put("a", 0),
        Write::LeaseRevoke { id: 7 },
        put("c", 7),
        Write::LeaseGrant { id: 7, ttl: 9 },
    ]
    .into_iter()
    .map(|write| Command::new(write).encode())
    .collect();
    let mut session = machine.mvcc().begin();
    let results: Vec<_> =
        proposals.iter().map(|proposal| apply_proposal(&mut session, proposal).unwrap().result).collect();
    assert_eq!(
        results[4..],
        [
            set(false, 2),
            OutcomeResult::LeaseRevoked { more: false },
            no_lease(7),
            OutcomeResult::LeaseGranted { id: 7, ttl: 9 }
        ]
    );
    let granted =
        |ttl: i64| Lease { id: 7, ttl, expires_at: expiry(10_000, ttl), ending: false, mark: None, owner: 0 };
    assert_eq!(
        session.commit().unwrap().leases,
        [
            LeaseChange::Clock(10_000),
            LeaseChange::Set(granted(5)),
            LeaseChange::Removed(7),
            LeaseChange::Set(granted(9))
        ]
    );
    assert_eq!((machine.value("a"), machine.value("b")), (Some(Bytes::new()), None));
}
