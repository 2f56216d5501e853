//! Simple auth tokens of logged-in clients, held in memory on every node.
//!
//! A login goes through the Raft log, so its token is valid on all members at once. Tokens are nevertheless
//! not part of the replicated state: each member expires those that have been idle by its own clock, and
//! drops all of them on restart. Clients then log in again.
//!
//! A node that was down, paused or partitioned applies a login late, perhaps after its token has expired
//! everywhere else. The idle timer therefore starts at the login. The wall clock dates it, but never earlier
//! than the last time at which this node had every committed login, so that clock skew expires no new token.
//!
//! The number after a token's dot is the log index that a node must have applied before it may reject the
//! token as unknown.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::RwLock;

use super::apply::Login;
use crate::deadline::millis;

/// Default idle timeout of a token.
const DEFAULT_TTL: Duration = Duration::from_secs(300);
/// Maximum number of tokens.
const MAX_TOKENS: usize = 100_000;
/// Number of least recently used tokens evicted at once, which amortizes the search for them.
const EVICTION_BATCH: usize = MAX_TOKENS / 8;

/// Auth tokens, keyed by their SHA-256.
#[derive(Debug)]
pub struct TokenTable {
    tokens: RwLock<HashMap<Bytes, Entry>>,
    ttl_ms: AtomicU64,
    started: Instant,
    /// The last time at which every committed login was applied, on the scale of `Entry::last_used`.
    current_at: AtomicI64,
}

#[derive(Debug)]
struct Entry {
    name: String,
    at: u64,
    /// Time of last use, in milliseconds since the table was created; negative for an earlier login.
    last_used: AtomicI64,
}

impl Default for TokenTable {
    fn default() -> Self {
        Self {
            tokens: RwLock::default(),
            ttl_ms: AtomicU64::new(millis(DEFAULT_TTL)),
            started: Instant::now(),
            current_at: AtomicI64::new(i64::MIN),
        }
    }
}

impl TokenTable {
    /// Sets the idle timeout of tokens.
    pub fn set_ttl(&self, ttl: Duration) {
        self.ttl_ms.store(millis(ttl), Ordering::Relaxed);
    }

    /// Returns the idle timeout of tokens.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms.load(Ordering::Relaxed))
    }

    /// Records that every login committed before `time` has been added.
    pub fn mark_current(&self, time: Instant) {
        self.current_at.fetch_max(self.since_start(time), Ordering::Relaxed);
    }

    /// Adds the tokens of logins that are applied at `now`, which is `wall_time` by the wall clock.
    pub fn add(&self, logins: Vec<Login>, now: Instant, wall_time: SystemTime) {
        if logins.is_empty() {
            return;
        }
        let now = self.since_start(now);
        let unix_ms = millis(wall_time.duration_since(UNIX_EPOCH).unwrap_or_default());
        let current_at = self.current_at.load(Ordering::Relaxed);
        let mut tokens = self.tokens.write();
        tokens.retain(|_, entry| self.is_alive(entry, now));
        for Login { token, name, at, time_ms } in logins {
            if tokens.len() >= MAX_TOKENS {
                evict_lru(&mut tokens);
            }
            let logged_in = now.saturating_sub_unsigned(unix_ms.saturating_sub(time_ms)).max(current_at);
            // The token is a slice of a whole replication message, which must not stay in memory with it.
            tokens.insert(
                Bytes::copy_from_slice(&token),
                Entry { name, at, last_used: AtomicI64::new(logged_in) },
            );
        }
    }

    /// Returns a token's user and the auth revision at login, and resets its idle timer.
    pub fn find(&self, token: &[u8], now: Instant) -> Option<(String, u64)> {
        let now = self.since_start(now);
        let tokens = self.tokens.read();
        let entry = tokens.get(token).filter(|entry| self.is_alive(entry, now))?;
        entry.last_used.fetch_max(now, Ordering::Relaxed);
        Some((entry.name.clone(), entry.at))
    }

    /// Returns the number of tokens.
    pub fn len(&self) -> usize {
        self.tokens.read().len()
    }

    /// Returns whether there are no tokens.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn is_alive(&self, entry: &Entry, now: i64) -> bool {
        now < entry
            .last_used
            .load(Ordering::Relaxed)
            .saturating_add_unsigned(self.ttl_ms.load(Ordering::Relaxed))
    }

    fn since_start(&self, now: Instant) -> i64 {
        millis(now.saturating_duration_since(self.started)).try_into().unwrap_or(i64::MAX)
    }
}

fn evict_lru(tokens: &mut HashMap<Bytes, Entry>) {
    let used = |(token, entry): (&Bytes, &Entry)| (entry.last_used.load(Ordering::Relaxed), token.clone());
    let mut by_use: Vec<_> = tokens.iter().map(used).collect();
    if by_use.len() > EVICTION_BATCH {
        by_use.select_nth_unstable(EVICTION_BATCH);
    }
    for (_, token) in by_use.into_iter().take(EVICTION_BATCH) {
        tokens.remove(&token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(token: &'static str) -> Login {
        Login { token: token.into(), name: "bob".to_owned(), at: 3, time_ms: 0 }
    }

    #[test]
    fn token_does_not_keep_its_message_in_memory() {
        let (table, message) = (TokenTable::default(), Bytes::from(vec![7; 1_000]));
        table.add(vec![Login { token: message.slice(..32), ..login("") }], table.started, UNIX_EPOCH);
        assert!(table.find(&[7; 32], table.started).is_some());
        assert!(message.is_unique());
    }

    #[test]
    fn token_expires_only_when_idle() {
        let table = TokenTable::default();
        table.set_ttl(Duration::from_secs(10));
        let at = |seconds| table.started + Duration::from_secs(seconds);
        table.add(vec![login("one"), login("two")], at(0), UNIX_EPOCH);
        assert_eq!(table.find(b"one", at(9)), Some(("bob".to_owned(), 3)));
        assert_eq!((table.find(b"two", at(10)), table.find(b"other", at(0))), (None, None));
        assert!(table.find(b"one", at(18)).is_some());
        assert!(table.find(b"one", at(28)).is_none());
        table.add(vec![login("three")], at(28), UNIX_EPOCH);
        assert_eq!(table.len(), 1, "expired tokens are removed");
    }

    #[test]
    fn idle_timer_of_late_login_starts_at_login() {
        let table = TokenTable::default();
        table.set_ttl(Duration::from_secs(10));
        let at = |seconds| table.started + Duration::from_secs(seconds);
        let add =
            |token, now, age| table.add(vec![login(token)], at(now), UNIX_EPOCH + Duration::from_secs(age));
        add("before the start", 0, 10);
        assert_eq!(table.find(b"before the start", at(0)), None);
        table.mark_current(at(1));
        add("expired", 30, 10);
        add("late", 30, 6);
        add("late and unused", 30, 6);
        assert!(table.find(b"expired", at(30)).is_none() && table.find(b"late", at(33)).is_some());
        assert_eq!(table.find(b"late and unused", at(34)), None);
    }

    #[test]
    fn clock_skew_does_not_expire_new_token() {
        let table = TokenTable::default();
        table.set_ttl(Duration::from_secs(10));
        let at = |seconds| table.started + Duration::from_secs(seconds);
        table.mark_current(at(20));
        table.add(vec![login("new")], at(21), UNIX_EPOCH + Duration::from_secs(3_600));
        assert!(table.find(b"new", at(29)).is_some());
    }

    #[test]
    fn least_recently_used_tokens_are_evicted() {
        let table = TokenTable::default();
        let many = (0..MAX_TOKENS).map(|number| Login { token: number.to_string().into(), ..login("") });
        table.add(many.collect(), table.started, UNIX_EPOCH);
        let later = table.started + Duration::from_secs(1);
        for number in EVICTION_BATCH..MAX_TOKENS {
            table.find(number.to_string().as_bytes(), later).unwrap();
        }
        table.add(vec![login("new")], later, UNIX_EPOCH);
        assert!(table.find(b"new", later).is_some() && table.len() == MAX_TOKENS - EVICTION_BATCH + 1);
        for number in 0..MAX_TOKENS {
            let is_present = table.find(number.to_string().as_bytes(), later).is_some();
            assert_eq!(is_present, number >= EVICTION_BATCH, "{number}");
        }
    }
}
