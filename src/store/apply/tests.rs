//! Tests the outcome and the stored effect of each command, with and without retries.

use std::sync::Arc;

use kvorum_core::command::{FEATURE_LEVEL, Idempotency};
use kvorum_mvcc::Store;
use kvorum_mvcc::engine::EngineOptions;
use kvorum_test_support::check_decoder;
use proptest::prelude::*;
use tempfile::TempDir;

use super::idempotency::{
    CLEARED_PER_COMMAND, EXPIRY, IdempotencyRecord, IdempotencyTable, MAX_RECORDS, RECORD, expiry_key,
    read_expiry_key,
};
use super::*;

mod agreement;
mod alarms;
mod auth;
mod large_responses;
mod leases;
mod members;
mod quotas;
mod space_limit;
mod stamps;

const TERM: u64 = 3;

/// Applies a log entry as the state machine does, with authentication disabled.
fn apply_proposal(session: &mut WriteSession<'_>, proposal: &Proposal) -> Result<Outcome, StorageError> {
    apply_with(session, &mut AuthBatch::default(), proposal)
}

fn apply_with(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    proposal: &Proposal,
) -> Result<Outcome, StorageError> {
    let context = Context {
        proposal,
        term: TERM,
        index: 1,
        membership: &Membership::default(),
        max_response_bytes: Some(MAX_RESPONSE_BYTES),
    };
    let (_, command) = decode(proposal)?.remove(0);
    match command {
        Ok(command) => apply(session, auth, &command, context),
        Err(rejection) => {
            let result = OutcomeResult::Rejected(rejection);
            Ok(Outcome { revision: session.revision(), result })
        }
    }
}

struct Machine {
    store: Option<Store>,
    dir: TempDir,
}

impl Machine {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { store: Some(open(&dir)), dir }
    }

    fn mvcc(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    fn restart(&mut self) {
        self.store = None;
        self.store = Some(open(&self.dir));
    }

    /// Applies the proposals as one batch.
    fn batch(&self, proposals: &[Proposal]) -> Vec<Outcome> {
        let auth_store = Arc::new(load_auth_store(self.mvcc()).unwrap());
        let mut auth = AuthBatch { auth_store, tokens: Vec::new() };
        let mut session = self.mvcc().begin();
        let apply = |proposal| apply_with(&mut session, &mut auth, proposal).unwrap();
        let outcomes = proposals.iter().map(apply).collect();
        session.commit().unwrap();
        outcomes
    }

    fn run(&self, command: &Command) -> Outcome {
        self.batch(&[command.encode()]).remove(0)
    }

    fn put(&self, key: &'static str, value: &'static str) -> Outcome {
        self.run(&Command::put(key, value))
    }

    fn value(&self, key: &str) -> Option<Bytes> {
        self.mvcc().get(key.as_bytes(), None).unwrap().record.map(|record| record.value)
    }

    fn idempotency_state(&self) -> (u64, u64) {
        let idempotency_state = IdempotencyTable::load(&mut self.mvcc().begin()).unwrap();
        (idempotency_state.clock, idempotency_state.count)
    }

    /// Returns the number of idempotency records and of expiry index entries.
    fn entries(&self) -> (usize, usize) {
        let session = self.mvcc().begin();
        let count = |kind: u8| {
            let (mut from, mut count) = (vec![kind], 0);
            while let Some((key, _)) = session.idempotency_from(&[kind], &from).unwrap() {
                from = [key.as_ref(), &[0]].concat();
                count += 1;
            }
            count
        };
        (count(RECORD), count(EXPIRY))
    }
}

fn open(dir: &TempDir) -> Store {
    let options = EngineOptions::new(1 << 20, 1 << 19);
    Store::open(&dir.path().join("state"), &options).unwrap()
}

fn outcome(revision: i64, result: OutcomeResult) -> Outcome {
    Outcome { revision, result }
}

fn set(created: bool, version: i64) -> OutcomeResult {
    OutcomeResult::Put { created, version }
}

fn failed(mod_revision: i64) -> OutcomeResult {
    OutcomeResult::Rejected(Rejection::ConditionFailed { mod_revision })
}

const MISMATCH: OutcomeResult = OutcomeResult::Rejected(Rejection::IdempotencyMismatch);

/// Gives `command` an idempotency key that was proposed at `now` and expires after `lifetime`.
fn idempotent(token: &'static str, now: u64, lifetime: u64, command: Command) -> Command {
    let idempotency = Idempotency {
        key: token.into(),
        proposed_at_ms: now,
        expires_at_ms: now.saturating_add(lifetime),
        stamp: None,
    };
    Command { idempotency: Some(idempotency), ..command }
}

#[test]
fn disk_space_of_a_large_range_delete_is_reclaimed_without_further_writes() {
    let machine = Machine::new();
    let noise = |key: u64| {
        (0..100_u64).flat_map(move |word| {
            twox_hash::XxHash3_64::oneshot_with_seed(key, &word.to_le_bytes()).to_le_bytes()
        })
    };
    let mut session = machine.mvcc().begin();
    for key in 0..20_480 {
        session.put(format!("{key:05}").into(), noise(key).collect(), 0).unwrap();
    }
    session.commit().unwrap();
    machine.mvcc().flush().unwrap();
    let before = machine.mvcc().disk_bytes();
    let all =
        kvorum_core::command::DeleteOp { keys: kvorum_core::keyspace::KeyRange::all(), want_previous: false };
    machine.run(&Command::new(Write::Txn(kvorum_core::command::Txn::from_op(Op::Delete(all)))));
    let revision = machine.put("later", "v").revision;
    machine.run(&Command::new(Write::Compact { revision }));
    for _ in 0..6_000 {
        if machine.mvcc().kept_bytes(None) < before / 4 && machine.mvcc().disk_bytes() < before / 4 {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    panic!("{} of {before} bytes are still on disk", machine.mvcc().disk_bytes());
}

#[test]
fn put_and_delete_advance_revision_and_version() {
    let machine = Machine::new();
    assert_eq!(machine.put("k", "1"), outcome(2, set(true, 1)));
    assert_eq!(machine.put("k", "2"), outcome(3, set(false, 2)));
    assert_eq!(
        machine.run(&Command::delete("absent")),
        outcome(3, OutcomeResult::Deleted { count: 0 }),
        "a no-op consumes no revision"
    );
    assert_eq!(machine.run(&Command::delete("k")), outcome(4, OutcomeResult::Deleted { count: 1 }));
    assert_eq!(machine.value("k"), None);
    assert_eq!(machine.put("k", ""), outcome(5, set(true, 1)));
    assert_eq!(machine.value("k"), Some(Bytes::new()));
}

#[test]
fn put_attaches_lease() {
    let machine = Machine::new();
    machine.run(&Command::new(Write::LeaseGrant { id: 77, ttl: 10 }));
    machine.run(&Command::new(Write::Put { key: "k".into(), value: "v".into(), lease: 77 }));
    assert_eq!(machine.mvcc().get(b"k", None).unwrap().record.unwrap().lease, 77);
}

#[test]
fn feature_level_rises_only_in_proposing_term() {
    let machine = Machine::new();
    let raise = |term, level| machine.run(&Command::new(Write::FeatureLevel { term, level }));
    raise(TERM - 1, 7);
    assert_eq!(machine.mvcc().feature_level(), 1);
    assert_eq!(raise(TERM, 3), outcome(1, OutcomeResult::Nothing));
    assert_eq!(machine.mvcc().feature_level(), 3);
    raise(TERM, 2);
    assert_eq!(machine.mvcc().feature_level(), 3, "the feature level never decreases");
}

#[test]
fn conditions_are_evaluated_and_failure_changes_nothing() {
    let machine = Machine::new();
    machine.put("there", "v");
    machine.put("gone", "v");
    machine.run(&Command::delete("gone"));
    let revision = machine.mvcc().revision();
    let cases = [
        ("there", Condition::Exists, None),
        ("there", Condition::Absent, Some(2)),
        ("there", Condition::ModRevision(2), None),
        ("there", Condition::ModRevision(3), Some(2)),
        ("there", Condition::ModRevision(0), Some(2)),
        ("gone", Condition::Exists, Some(0)),
        ("gone", Condition::Absent, None),
        ("gone", Condition::ModRevision(0), None),
        ("gone", Condition::ModRevision(3), Some(0)),
        ("never", Condition::ModRevision(0), None),
        ("never", Condition::Exists, Some(0)),
    ];
    for (key, condition, rejected_at) in cases {
        for command in [Command::put(key, "new"), Command::delete(key)] {
            let mut session = machine.mvcc().begin();
            let found = apply_proposal(&mut session, &command.only_if(condition).encode()).unwrap();
            match rejected_at {
                Some(at) => assert_eq!(found, outcome(revision, failed(at)), "{key} {condition:?}"),
                None => assert!(
                    !matches!(found.result, OutcomeResult::Rejected(_)),
                    "{key} {condition:?}: {found:?}"
                ),
            }
            // The session is dropped, so the next case sees the same state.
        }
    }
    assert_eq!(machine.mvcc().revision(), revision);
}

#[test]
fn condition_sees_earlier_commands_in_batch() {
    let machine = Machine::new();
    let outcomes = machine.batch(&[
        Command::put("k", "1").only_if(Condition::Absent).encode(),
        Command::put("k", "2").only_if(Condition::Absent).encode(),
        Command::put("k", "3").only_if(Condition::ModRevision(2)).encode(),
        Command::delete("k").only_if(Condition::ModRevision(2)).encode(),
        Command::delete("k").only_if(Condition::Exists).encode(),
        Command::put("k", "4").only_if(Condition::Exists).encode(),
    ]);
    let results: Vec<_> =
        outcomes.into_iter().map(|Outcome { revision, result }| (revision, result)).collect();
    assert_eq!(
        results,
        [
            (2, set(true, 1)),
            (2, failed(2)),
            (3, set(false, 2)),
            (3, failed(3)),
            (4, OutcomeResult::Deleted { count: 1 }),
            (4, failed(0)),
        ]
    );
}

#[test]
fn undecodable_command_is_rejected_without_effect() {
    let machine = Machine::new();
    machine.put("k", "v");
    let hash = machine.mvcc().state_hash();
    let whole = Command::put("k", "w").encode().as_bytes().clone();
    let mut unversioned = whole.to_vec();
    unversioned[0] = 0;
    let mut longer = whole.to_vec();
    longer.push(0);
    for bytes in [Bytes::new(), whole.slice(..whole.len() - 1), unversioned.into(), longer.into()] {
        let outcome = machine.batch(&[Proposal::from_bytes(bytes)]).remove(0);
        assert!(matches!(outcome.result, OutcomeResult::Rejected(Rejection::Undecodable(_))), "{outcome:?}");
        assert_eq!(outcome.revision, 2);
    }
    assert_eq!(machine.mvcc().state_hash(), hash);
    assert_eq!(machine.put("k", "w"), outcome(3, set(false, 2)));
}

#[test]
fn command_from_newer_release_stops_node() {
    let machine = Machine::new();
    let mut newer = Command::put("k", "w").encode().as_bytes().to_vec();
    newer[0] = FEATURE_LEVEL + 1;
    let store = machine.mvcc();
    let error = apply_proposal(&mut store.begin(), &Proposal::from_bytes(newer.into())).unwrap_err();
    assert!(matches!(error, StorageError::NewerRelease(_)) && !error.is_corruption(), "{error}");
}

#[test]
fn idempotent_retry_returns_cached_outcome() {
    let mut machine = Machine::new();
    let command = idempotent("t", 1000, 500, Command::put("k", "1"));
    let first = machine.run(&command);
    machine.put("k", "2");
    // A retry is proposed later, and differs only in its timestamps.
    let retry = idempotent("t", 1400, 500, Command::put("k", "1"));
    assert_eq!(machine.run(&retry), first);
    assert_eq!(machine.batch(&[retry.encode(), retry.encode()]), [first.clone(), first.clone()]);
    assert_eq!(machine.value("k"), Some("2".into()));
    machine.restart();
    assert_eq!(machine.run(&retry), first);
    assert_eq!(machine.mvcc().revision(), 3);
    assert_eq!(machine.entries(), (1, 1));
}

#[test]
fn idempotency_key_deduplicates_within_batch() {
    let machine = Machine::new();
    let command = idempotent("t", 0, 10, Command::put("k", "v")).encode();
    let other = idempotent("t", 0, 10, Command::put("k", "w")).encode();
    let outcomes = machine.batch(&[command.clone(), command, other]);
    assert_eq!(outcomes, [outcome(2, set(true, 1)), outcome(2, set(true, 1)), outcome(2, MISMATCH)]);
}

#[test]
fn idempotency_key_reuse_for_other_write_is_rejected() {
    let machine = Machine::new();
    machine.run(&idempotent("t", 0, 1000, Command::put("k", "1")));
    for other in [
        Command::put("k", "2"),
        Command::put("l", "1"),
        Command::delete("k"),
        Command::put("k", "1").only_if(Condition::Exists),
    ] {
        assert_eq!(machine.run(&idempotent("t", 1, 1000, other)), outcome(2, MISMATCH));
    }
    assert_eq!(machine.value("k"), Some("1".into()));
    // With its own key it is a separate write.
    assert_eq!(machine.run(&idempotent("u", 1, 1000, Command::put("k", "2"))), outcome(3, set(false, 2)));
}

#[test]
fn idempotent_rejection_is_cached() {
    let machine = Machine::new();
    let command = idempotent("t", 0, 1000, Command::put("k", "v").only_if(Condition::Exists));
    assert_eq!(machine.run(&command), outcome(1, failed(0)));
    machine.put("k", "there now");
    assert_eq!(machine.run(&command), outcome(1, failed(0)));
}

#[test]
fn idempotency_key_expires_by_replicated_clock() {
    let machine = Machine::new();
    let put = || Command::put("k", "v");
    assert_eq!(machine.run(&idempotent("t", 1000, 100, put())), outcome(2, set(true, 1)));
    // Commands without an idempotency key carry no time.
    machine.put("other", "v");
    assert_eq!(machine.run(&idempotent("t", 1099, 100, put())), outcome(2, set(true, 1)));
    // Another node's clock is past the expiry time.
    machine.run(&idempotent("u", 1100, 100, Command::delete("other")));
    assert_eq!(machine.run(&idempotent("t", 1100, 100, put())), outcome(5, set(false, 2)));
    assert_eq!(machine.entries(), (2, 2));
    assert_eq!(machine.idempotency_state(), (1100, 2));
}

#[test]
fn idempotency_clock_is_monotonic_and_late_key_gets_full_ttl() {
    let mut machine = Machine::new();
    machine.run(&idempotent("ahead", 1_000_000, 10, Command::delete("a")));
    // Proposed by a node whose clock is behind, so the TTL counts from the replicated clock.
    let behind = idempotent("behind", 1000, 10, Command::put("k", "v"));
    machine.run(&behind);
    machine.restart();
    assert_eq!(machine.idempotency_state(), (1_000_000, 2));
    machine.run(&idempotent("x", 1_000_009, 10, Command::delete("a")));
    assert_eq!(machine.run(&behind), outcome(2, set(true, 1)));
    machine.run(&idempotent("y", 1_000_010, 10, Command::delete("a")));
    assert_eq!(machine.run(&behind), outcome(3, set(false, 2)));
    assert_eq!(machine.idempotency_state().0, 1_000_010);
}

#[test]
fn idempotency_timestamps_do_not_overflow() {
    let machine = Machine::new();
    let forever = idempotent("t", u64::MAX, u64::MAX, Command::put("k", "v"));
    machine.run(&forever);
    machine.run(&idempotent("u", u64::MAX, 1, Command::put("k", "w")));
    // An expiry before the proposal time means a lifetime of zero.
    let mut command = idempotent("v", 50, 0, Command::put("l", "v"));
    command.idempotency.as_mut().unwrap().expires_at_ms = 10;
    machine.run(&command);
    assert_eq!(machine.run(&command).revision, 5, "nothing was cached");
}

#[test]
fn expired_keys_are_cleared_incrementally_in_expiry_order() {
    let machine = Machine::new();
    let name = |number: u64| format!("token {number}").into_bytes();
    let command = |number: u64, now: u64| Command {
        idempotency: Some(Idempotency {
            key: name(number).into(),
            proposed_at_ms: now,
            expires_at_ms: now + 1 + number % 7,
            stamp: None,
        }),
        ..Command::put("k", "v")
    };
    machine.batch(&(0..100).map(|number| command(number, 0).encode()).collect::<Vec<_>>());
    assert_eq!((machine.entries(), machine.idempotency_state().1), ((100, 100), 100));
    for round in 1..=20 {
        machine.run(&command(1000 + round, 1000));
        let remaining = 100_u64.saturating_sub(round * CLEARED_PER_COMMAND as u64) + round;
        assert_eq!(machine.entries(), (remaining as usize, remaining as usize));
        assert_eq!(machine.idempotency_state(), (1000, remaining));
    }
}

#[test]
fn full_idempotency_table_evicts_earliest_expiry() {
    let machine = Machine::new();
    let (early, late) = (
        idempotent("early", 0, 100, Command::put("e", "v")),
        idempotent("late", 0, 900, Command::put("l", "v")),
    );
    let (first, second) = (machine.run(&late), machine.run(&early));
    let mut session = machine.mvcc().begin();
    IdempotencyTable { clock: 0, count: MAX_RECORDS }.save(&mut session);
    session.commit().unwrap();

    // A retry of a cached write evicts nothing.
    assert_eq!(machine.run(&early), second);
    assert_eq!((machine.entries(), machine.idempotency_state()), ((2, 2), (0, MAX_RECORDS)));
    machine.run(&idempotent("new", 1, 500, Command::put("n", "v")));
    assert_eq!((machine.entries(), machine.idempotency_state()), ((2, 2), (1, MAX_RECORDS)));
    assert_eq!(machine.run(&late), first);
    assert_eq!(machine.run(&early), outcome(5, set(false, 2)), "the key was evicted");
}

#[test]
fn eviction_finds_key_expiring_before_earlier_evictions() {
    let machine = Machine::new();
    machine.run(&idempotent("late", 0, 900, Command::put("k", "v")));
    let mut session = machine.mvcc().begin();
    IdempotencyTable { clock: 0, count: MAX_RECORDS }.save(&mut session);
    session.commit().unwrap();
    // Each key is evicted by the next, whichever of them expires first.
    let mut revision = 2;
    for (token, lifetime) in [("a", 500), ("b", 300), ("c", 400), ("d", 100)] {
        revision += 1;
        let done = machine.run(&idempotent(token, 0, lifetime, Command::put("k", "v")));
        assert_eq!(done.revision, revision);
        assert_eq!((machine.entries(), machine.idempotency_state()), ((1, 1), (0, MAX_RECORDS)), "{token}");
    }
    // The same holds within one batch.
    let more = [("e", 90), ("f", 700), ("g", 80), ("h", 60)]
        .map(|(token, lifetime)| idempotent(token, 0, lifetime, Command::put("k", "v")).encode());
    assert_eq!(machine.batch(&more)[3].revision, revision + 4);
    assert_eq!((machine.entries(), machine.idempotency_state()), ((1, 1), (0, MAX_RECORDS)));
    // The last one expires by the replicated clock.
    machine.run(&idempotent("i", 60, 900, Command::put("k", "v")));
    assert_eq!((machine.entries(), machine.idempotency_state()), ((1, 1), (60, MAX_RECORDS)));
}

proptest! {
    #[test]
    fn idempotency_record_round_trips_and_expiry_keys_sort_by_time(
        fingerprint in any::<u64>(),
        a in any::<u64>(),
        b in any::<u64>(),
        token in any::<Vec<u8>>(),
    ) {
        let stored = IdempotencyRecord { fingerprint, expires_at: a, outcome: outcome(7, set(true, 3)) };
        prop_assert_eq!(IdempotencyRecord::decode(stored.encode().into()), Ok(stored));
        prop_assert_eq!(read_expiry_key(expiry_key(a, &token)), Ok((a, token.clone().into())));
        if a != b {
            prop_assert_eq!(expiry_key(a, &token) < expiry_key(b, &[]), a < b);
        }
    }
}

#[test]
fn idempotency_decoding_never_panics() {
    let record = IdempotencyRecord { fingerprint: 1, expires_at: 2, outcome: outcome(7, set(true, 3)) };
    check_decoder(Just(record.encode()), |input| IdempotencyRecord::decode(input.into()).is_ok());
    check_decoder(Just(expiry_key(2, b"token")), |input| read_expiry_key(input.into()).is_ok());
}
