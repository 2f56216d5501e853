//! Tests the idle timers of tokens, and what a node reports of them.

use futures_util::FutureExt as _;

use super::*;

/// A table whose tokens expire after ten seconds, on a node that has caught up when it started.
fn table() -> TokenTable {
    let table = TokenTable::default();
    table.set_ttl(Duration::from_secs(10));
    table.mark_current(table.started);
    table
}

impl TokenTable {
    fn at(&self, second: u64) -> Instant {
        self.started + Duration::from_secs(second)
    }

    /// Applies at `second` a change that the wall clock says is `age` seconds old.
    fn apply_late(&self, change: TokenChange, second: u64, age: u64) {
        self.apply(vec![change], Now { instant: self.at(second), unix_ms: age * 1_000 });
    }

    fn is_live(&self, token: &str, second: u64) -> bool {
        self.find(token.as_bytes(), self.at(second)) == Lookup::Live { name: "bob".to_owned(), at: 3 }
    }
}

fn token(token: &str, idle_seconds: u64) -> TokenUse {
    TokenUse { token: token.to_owned().into(), name: "bob".to_owned(), at: 3, idle_ms: idle_seconds * 1_000 }
}

fn stored(token: TokenUse) -> TokenChange {
    TokenChange::Used { token, time_ms: 0, is_stored: true }
}

fn in_memory(name: &str) -> TokenChange {
    TokenChange::Used { token: token(name, 0), time_ms: 0, is_stored: false }
}

#[test]
fn token_does_not_keep_its_message_in_memory() {
    let (table, message) = (table(), Bytes::from(vec![b't'; 1_000]));
    table.apply_late(stored(TokenUse { token: message.slice(..1), ..token("", 0) }), 0, 0);
    assert!(table.is_live("t", 0));
    assert!(message.is_unique());
}

#[test]
fn token_expires_only_when_idle() {
    let table = table();
    table.apply_late(in_memory("one"), 0, 0);
    table.apply_late(in_memory("two"), 0, 0);
    assert!(table.is_live("one", 9));
    assert_eq!(table.find(b"two", table.at(10)), Lookup::Unknown);
    assert_eq!(table.find(b"other", table.at(0)), Lookup::Unknown);
    assert!(table.is_live("one", 18) && !table.is_live("one", 28));
    table.apply_late(in_memory("three"), 28, 0);
    assert_eq!(table.len(), 1, "expired tokens are removed");
}

#[test]
fn idle_timer_of_late_login_starts_at_login() {
    let table = TokenTable::default();
    table.set_ttl(Duration::from_secs(10));
    table.apply_late(stored(token("before the start", 0)), 0, 10);
    table.mark_current(table.at(1));
    assert!(!table.is_live("before the start", 0));
    for (name, age) in [("expired", 10), ("late", 6), ("late and unused", 6)] {
        table.apply_late(stored(token(name, 0)), 30, age);
    }
    assert!(!table.is_live("expired", 30) && table.is_live("late", 33));
    assert!(!table.is_live("late and unused", 34));
}

#[test]
fn clock_skew_does_not_expire_new_token() {
    let table = table();
    table.mark_current(table.at(20));
    table.apply_late(stored(token("new", 0)), 21, 3_600);
    assert!(table.is_live("new", 29));
}

#[test]
fn stored_token_is_undecided_until_the_node_has_caught_up() {
    let table = TokenTable::default();
    table.set_ttl(Duration::from_secs(10));
    table.apply_late(stored(token("t", 0)), 0, 0);
    assert_eq!(table.find(b"t", table.at(1)), Lookup::Undecided, "it may have been ended");
    table.mark_current(table.at(1));
    assert!(table.is_live("t", 1));

    assert_eq!(table.find(b"t", table.at(20)), Lookup::Undecided, "it may have been used elsewhere");
    table.apply_late(stored(token("t", 3)), 20, 0);
    assert_eq!((table.expired(table.at(26)), table.expired(table.at(27))), (vec![], vec![token("t", 10)]));
    table.apply_late(TokenChange::Removed("t".into()), 27, 0);
    assert_eq!(table.find(b"t", table.at(27)), Lookup::Unknown);
}

#[test]
fn use_is_reported_once_and_at_once_if_others_would_expire_the_token() {
    let table = table();
    table.apply_late(stored(token("t", 0)), 0, 0);
    assert_eq!(table.unreported(table.at(1)), []);
    assert!(table.is_live("t", 2) && table.report_due().now_or_never().is_none());
    assert_eq!(table.unreported(table.at(3)), [token("t", 1)]);
    table.mark_reported(&[token("t", 1)], table.at(3));
    assert_eq!(table.unreported(table.at(4)), []);

    assert!(table.is_live("t", 7) && table.report_due().now_or_never().is_some());
    assert_eq!(table.unreported(table.at(17)), [], "a report never revives an expired token");
}

#[test]
fn held_token_stays_in_use() {
    let table = table();
    table.apply_late(stored(token("t", 0)), 0, 0);
    let hold = table.hold(b"t");
    table.use_held(table.at(30));
    assert_eq!((table.unreported(table.at(30)), table.expired(table.at(50))), (vec![token("t", 0)], vec![]));
    drop(hold);
    table.use_held(table.at(35));
    assert_eq!(table.expired(table.at(40)), [token("t", 10)]);
}

#[test]
fn least_recently_used_tokens_are_evicted() {
    for is_stored in [false, true] {
        let table = table();
        let login = |name: &str| if is_stored { stored(token(name, 0)) } else { in_memory(name) };
        let many = (0..MAX_TOKENS).map(|number| login(&number.to_string()));
        table.apply(many.collect(), Now { instant: table.started, unix_ms: 0 });
        assert!((EVICTION_BATCH..MAX_TOKENS).all(|number| table.is_live(&number.to_string(), 1)));

        table.apply_late(login("new"), 1, 0);
        let removals = table.expired(table.at(1)).into_iter().map(|it| TokenChange::Removed(it.token));
        table.apply(removals.collect(), Now { instant: table.at(1), unix_ms: 0 });
        assert!(table.is_live("new", 1) && table.len() == MAX_TOKENS - EVICTION_BATCH + 1);
        for number in 0..MAX_TOKENS {
            assert_eq!(table.is_live(&number.to_string(), 1), number >= EVICTION_BATCH, "{number}");
        }
    }
}
