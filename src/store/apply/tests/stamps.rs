//! Tests that a stamped write executes at most once, whenever and however its key is evicted.

use std::collections::BTreeSet;

use kvorum_core::auth::{AuthChange, Principal};
use kvorum_core::command::QuotaChange;

use super::*;

const STALE: OutcomeResult = OutcomeResult::Rejected(Rejection::StaleStamp);
const LIFETIME: u64 = 100;

/// A state machine whose commands get consecutive log indexes.
struct Log {
    machine: Machine,
    /// The last applied index, which is what a node issues as a stamp.
    applied: u64,
    /// The leader's idempotency clock.
    now: u64,
}

impl Log {
    fn new() -> Self {
        Self { machine: Machine::new(), applied: 1, now: 0 }
    }

    /// Applies the commands as one log entry.
    fn entry(&mut self, commands: &[Command]) -> Vec<OutcomeResult> {
        self.applied += 1;
        let auth_store = Arc::new(load_auth_store(self.machine.mvcc()).unwrap());
        let mut auth = AuthBatch { auth_store, tokens: Vec::new() };
        let mut session = self.machine.mvcc().begin();
        let apply = |command: &Command| {
            let proposal = &command.encode().proposed_at(self.now);
            let context = Context {
                proposal,
                term: TERM,
                index: self.applied,
                membership: &Membership::default(),
                max_response_bytes: Some(MAX_RESPONSE_BYTES),
            };
            apply(&mut session, &mut auth, &proposal.decode().unwrap(), context).unwrap().result
        };
        let results = commands.iter().map(apply).collect();
        session.commit().unwrap();
        results
    }

    fn run(&mut self, command: &Command) -> OutcomeResult {
        self.entry(std::slice::from_ref(command)).remove(0)
    }

    /// Gives `command` a key and a stamp issued now.
    fn stamped(&self, token: &'static str, command: Command) -> Command {
        with_stamp(self.applied, idempotent(token, 0, LIFETIME, command))
    }

    /// Expires all keys, and runs a command that clears them.
    fn expire_all(&mut self) {
        self.now += LIFETIME;
        self.run(&idempotent("clear", 0, 0, Command::delete("absent")));
    }

    fn fill_up(&self) {
        let mut session = self.machine.mvcc().begin();
        IdempotencyTable { clock: self.now, count: MAX_RECORDS }.save(&mut session);
        session.commit().unwrap();
    }
}

fn with_stamp(stamp: u64, mut command: Command) -> Command {
    command.idempotency.as_mut().unwrap().stamp = Some(stamp);
    command
}

#[test]
fn duplicate_is_rejected_after_its_key_expired() {
    for is_cleared_before in [false, true] {
        let mut log = Log::new();
        let first = log.stamped("t", Command::put("k", "first"));
        assert_eq!(log.run(&first), set(true, 1));
        log.run(&Command::put("k", "second"));
        assert_eq!(log.run(&first), set(true, 1), "the outcome is still cached");
        if is_cleared_before {
            log.expire_all();
            log.machine.restart();
        } else {
            log.now += LIFETIME;
        }
        assert_eq!(log.entry(&[first.clone(), first]), [STALE, STALE]);
        assert_eq!(log.machine.value("k"), Some("second".into()));
    }
}

#[test]
fn duplicate_is_rejected_before_expired_key_is_cleared() {
    let mut log = Log::new();
    let others = ["a", "b", "c", "d", "e", "f", "g", "h"];
    assert_eq!(others.len(), CLEARED_PER_COMMAND);
    log.entry(&others.map(|token| idempotent(token, 0, 1, Command::delete("absent"))));
    let first = log.stamped("t", Command::put("k", "v"));
    log.run(&first);
    log.now += LIFETIME;
    assert_eq!(log.run(&first), STALE);
}

#[test]
fn replay_just_before_expiry_keeps_other_stamps_valid() {
    for renews_stamp in [false, true] {
        let mut log = Log::new();
        let first = log.stamped("t", Command::put("k", "v"));
        log.run(&first);
        log.now += LIFETIME - 1;
        let other = log.stamped("u", Command::put("other", "v"));
        log.run(&if renews_stamp { with_stamp(log.applied, first) } else { first });
        log.now += 1;
        assert_eq!(log.run(&other), set(true, 1));
    }
}

#[test]
fn duplicate_is_rejected_after_its_key_was_evicted() {
    let mut log = Log::new();
    let first = log.stamped("t", Command::put("k", "first"));
    log.run(&first);
    log.fill_up();
    log.run(&idempotent("plain", 0, LIFETIME, Command::put("k", "second")));
    assert_eq!(log.run(&first), STALE);
    assert_eq!(log.machine.value("k"), Some("second".into()));
}

#[test]
fn new_stamps_and_plain_keys_are_accepted_after_eviction() {
    let mut log = Log::new();
    let early = log.stamped("early", Command::put("e", "v"));
    log.run(&idempotent("plain", 0, LIFETIME, Command::put("p", "v")));
    log.expire_all();
    assert_eq!(log.run(&early), set(true, 1), "evicting a plain key makes no stamp stale");

    // The oldest valid stamp is the index of the evicted key.
    let next = log.stamped("next", Command::put("n", "v"));
    log.expire_all();
    assert_eq!(log.run(&with_stamp(log.applied - 2, next.clone())), STALE);
    assert_eq!(log.run(&next), set(true, 1), "a rejection does not use up the key");
    assert_eq!(log.run(&idempotent("plain", 0, LIFETIME, Command::put("p", "v"))), set(false, 2));
}

#[test]
fn cached_outcome_is_returned_after_other_evictions() {
    let mut log = Log::new();
    let first = log.stamped("t", Command::put("k", "v"));
    log.run(&first);
    log.run(&with_stamp(log.applied, idempotent("short", 0, 1, Command::delete("absent"))));
    log.now += 1;
    assert_eq!(log.run(&first), set(true, 1));
}

#[test]
fn horizon_is_monotonic() {
    let mut log = Log::new();
    log.run(&log.stamped("long", Command::delete("absent")));
    let short = with_stamp(log.applied, idempotent("short", 0, 1, Command::put("k", "v")));
    log.run(&short);
    log.expire_all();
    assert_eq!(log.run(&short), STALE);
}

#[test]
fn duplicate_of_rejected_write_does_not_succeed_later() {
    let mut log = Log::new();
    let conditional = log.stamped("t", Command::put("k", "late").only_if(Condition::Exists));
    assert_eq!(log.run(&conditional), failed(0));
    log.run(&Command::put("k", "second"));
    log.expire_all();
    assert_eq!(log.run(&conditional), STALE);
}

#[test]
fn key_reused_with_newer_stamp_rejects_its_duplicates() {
    for (value, expected) in [("first", set(true, 1)), ("other", MISMATCH)] {
        let mut log = Log::new();
        log.run(&idempotent("t", 0, LIFETIME, Command::put("k", "first")));
        let again = log.stamped("t", Command::put("k", value));
        assert_eq!(log.run(&again), expected);
        log.expire_all();
        assert_eq!(log.run(&again), STALE);
    }
}

#[test]
fn future_stamp_is_rejected_without_affecting_other_writes() {
    let mut log = Log::new();
    for stamp in [log.applied + 1, u64::MAX] {
        assert_eq!(log.run(&with_stamp(stamp, idempotent("t", 0, LIFETIME, Command::put("k", "v")))), STALE);
    }
    log.expire_all();
    assert_eq!(log.run(&log.stamped("t", Command::put("k", "v"))), set(true, 1));
}

#[test]
fn duplicates_of_administrative_writes_are_rejected() {
    let writes = [
        Write::Quota(QuotaChange::Set { prefix: "team/".into(), limit: 1 }),
        Write::Auth(AuthChange::AddRole { name: "app".to_owned() }),
        Write::LeaseRevoke { id: 7 },
        Write::Compact { revision: 9 },
        Write::Alarm { kind: AlarmKind::NoSpace, member: 1, raised: true },
    ];
    for write in writes {
        let mut log = Log::new();
        let command = log.stamped("t", Command::new(write));
        assert_ne!(log.run(&command), STALE);
        log.expire_all();
        assert_eq!(log.run(&command), STALE, "{command:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Attempts arrive in any order, with stamps from lagging nodes, mixed lifetimes and evictions.
    #[test]
    fn no_write_executes_twice(
        steps in proptest::collection::vec((0..8_usize, 0..4_u64, 1..60_u64, 0..30_u64), 1..60),
        is_full in any::<bool>(),
    ) {
        const TOKENS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let mut log = Log::new();
        if is_full {
            log.fill_up();
        }
        let (mut stamps, mut succeeded) = ([None; TOKENS.len()], BTreeSet::new());
        for (write, lag, lifetime, delay) in steps {
            let (token, stamp) = (TOKENS[write], *stamps[write].get_or_insert(log.applied.saturating_sub(lag)));
            log.now += delay;
            let result = log.run(&with_stamp(stamp, idempotent(token, 0, lifetime, Command::put(token, "v"))));
            if result == STALE {
                prop_assert!(stamp + 1 < log.applied, "a current stamp was rejected");
            } else {
                prop_assert_eq!(result, set(true, 1));
                succeeded.insert(token);
            }
        }
        prop_assert_eq!(log.machine.mvcc().revision(), 1 + i64::try_from(succeeded.len()).unwrap());
    }
}

#[test]
fn retry_as_another_principal_is_stale_after_auth_is_enabled_or_disabled() {
    let mut log = Log::new();
    let change = |change| Command::new(Write::Auth(change)).with_principal(Principal::Operator);
    let name = || "root".to_owned();
    log.run(&change(AuthChange::AddUser { name: name(), hash: "hash".to_owned(), no_password: false }));
    log.run(&change(AuthChange::GrantRole { user: name(), role: name() }));
    let root = Principal::user(name(), 3);
    for (key, before, toggle, after) in [
        ("a", Principal::Anonymous, AuthChange::Enable, root.clone()),
        ("b", root, AuthChange::Disable, Principal::Anonymous),
    ] {
        let put = log.stamped(key, Command::put(key, "v"));
        assert_eq!(log.run(&put.clone().with_principal(before)), set(true, 1));
        log.run(&change(toggle));
        assert_eq!(log.run(&put.with_principal(after.clone())), STALE);
        let next = log.stamped("next", Command::put(key, "v")).with_principal(after);
        assert_eq!(log.run(&next), set(false, 2));
    }
}
