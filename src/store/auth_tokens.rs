//! Simple auth tokens of logged-in clients, held in memory on every node.
//!
//! A login goes through the Raft log, so its token is valid on all members at once. Tokens are nevertheless
//! not part of the replicated state: each member expires those that have been idle by its own clock, and
//! drops all of them on restart. Clients then log in again.
//!
//! The number after a token's dot is the log index that a node must have applied before it may reject the
//! token as unknown.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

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
}

#[derive(Debug)]
struct Entry {
    name: String,
    at: u64,
    /// Time of last use, in milliseconds since the table was created.
    last_used: AtomicU64,
}

impl Default for TokenTable {
    fn default() -> Self {
        Self {
            tokens: RwLock::default(),
            ttl_ms: AtomicU64::new(millis(DEFAULT_TTL)),
            started: Instant::now(),
        }
    }
}

impl TokenTable {
    /// Sets the idle timeout of tokens.
    pub fn set_ttl(&self, ttl: Duration) {
        self.ttl_ms.store(millis(ttl), Ordering::Relaxed);
    }

    /// Adds the tokens of new logins.
    pub fn add(&self, logins: Vec<Login>, now: Instant) {
        if logins.is_empty() {
            return;
        }
        let now = self.since_start(now);
        let mut tokens = self.tokens.write();
        tokens.retain(|_, entry| self.is_alive(entry, now));
        for Login { token, name, at } in logins {
            if tokens.len() >= MAX_TOKENS {
                evict_lru(&mut tokens);
            }
            tokens.insert(token, Entry { name, at, last_used: AtomicU64::new(now) });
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

    fn is_alive(&self, entry: &Entry, now: u64) -> bool {
        now.saturating_sub(entry.last_used.load(Ordering::Relaxed)) < self.ttl_ms.load(Ordering::Relaxed)
    }

    fn since_start(&self, now: Instant) -> u64 {
        millis(now.saturating_duration_since(self.started))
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
        Login { token: token.into(), name: "bob".to_owned(), at: 3 }
    }

    #[test]
    fn token_expires_only_when_idle() {
        let table = TokenTable::default();
        table.set_ttl(Duration::from_secs(10));
        let at = |seconds| table.started + Duration::from_secs(seconds);
        table.add(vec![login("one"), login("two")], at(0));
        assert_eq!(table.find(b"one", at(9)), Some(("bob".to_owned(), 3)));
        assert_eq!((table.find(b"two", at(10)), table.find(b"other", at(0))), (None, None));
        assert!(table.find(b"one", at(18)).is_some());
        assert!(table.find(b"one", at(28)).is_none());
        table.add(vec![login("three")], at(28));
        assert_eq!(table.len(), 1, "expired tokens are removed");
    }

    #[test]
    fn least_recently_used_tokens_are_evicted() {
        let table = TokenTable::default();
        let many = (0..MAX_TOKENS).map(|number| Login { token: number.to_string().into(), ..login("") });
        table.add(many.collect(), table.started);
        let later = table.started + Duration::from_secs(1);
        for number in EVICTION_BATCH..MAX_TOKENS {
            table.find(number.to_string().as_bytes(), later).unwrap();
        }
        table.add(vec![login("new")], later);
        assert!(table.find(b"new", later).is_some() && table.len() == MAX_TOKENS - EVICTION_BATCH + 1);
        for number in 0..MAX_TOKENS {
            let is_present = table.find(number.to_string().as_bytes(), later).is_some();
            assert_eq!(is_present, number >= EVICTION_BATCH, "{number}");
        }
    }
}
