//! The tokens of those who have logged in, in memory on every node.
//!
//! A login is a command like others, so that its token is valid on all members at once. It is no
//! part of the replicated state all the same: each member forgets a token that it has not seen for
//! some time by its own clock, and all of them when it restarts. Clients then log in again.
//!
//! The number behind a token's dot is the log index that a node must have applied before it may call the
//! token unknown.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::RwLock;

use super::apply::Login;
use crate::deadline::millis;

/// How long a token is remembered that nobody uses, unless that is set.
const TTL: Duration = Duration::from_secs(300);
/// Most tokens.
const MAX_TOKENS: usize = 100_000;
/// How many make room at once, so that it is seldom looked for: those not used for longest.
const LEAVING: usize = MAX_TOKENS / 8;

/// The tokens by their SHA-256.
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
    /// When it was last used, in milliseconds since the table was made.
    used: AtomicU64,
}

impl Default for TokenTable {
    fn default() -> Self {
        Self { tokens: RwLock::default(), ttl_ms: AtomicU64::new(millis(TTL)), started: Instant::now() }
    }
}

impl TokenTable {
    /// Says how long a token is remembered that nobody uses.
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
                make_room(&mut tokens);
            }
            tokens.insert(token, Entry { name, at, used: AtomicU64::new(now) });
        }
    }

    /// The user behind a token, and the revision of the rules at the login; the token then lives on.
    pub fn find(&self, token: &[u8], now: Instant) -> Option<(String, u64)> {
        let now = self.since_start(now);
        let tokens = self.tokens.read();
        let entry = tokens.get(token).filter(|entry| self.is_alive(entry, now))?;
        entry.used.fetch_max(now, Ordering::Relaxed);
        Some((entry.name.clone(), entry.at))
    }

    /// How many tokens there are.
    pub fn len(&self) -> usize {
        self.tokens.read().len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn is_alive(&self, entry: &Entry, now: u64) -> bool {
        now.saturating_sub(entry.used.load(Ordering::Relaxed)) < self.ttl_ms.load(Ordering::Relaxed)
    }

    fn since_start(&self, now: Instant) -> u64 {
        millis(now.saturating_duration_since(self.started))
    }
}

fn make_room(tokens: &mut HashMap<Bytes, Entry>) {
    let used = |(token, entry): (&Bytes, &Entry)| (entry.used.load(Ordering::Relaxed), token.clone());
    let mut by_use: Vec<_> = tokens.iter().map(used).collect();
    if by_use.len() > LEAVING {
        by_use.select_nth_unstable(LEAVING);
    }
    for (_, token) in by_use.into_iter().take(LEAVING) {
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
    fn a_token_lives_as_long_as_it_is_used() {
        let table = TokenTable::default();
        table.set_ttl(Duration::from_secs(10));
        let at = |seconds| table.started + Duration::from_secs(seconds);
        table.add(vec![login("one"), login("two")], at(0));
        assert_eq!(table.find(b"one", at(9)), Some(("bob".to_owned(), 3)));
        assert_eq!((table.find(b"two", at(10)), table.find(b"other", at(0))), (None, None));
        assert!(table.find(b"one", at(18)).is_some());
        assert!(table.find(b"one", at(28)).is_none());
        table.add(vec![login("three")], at(28));
        assert_eq!(table.len(), 1, "what has ended takes no memory");
    }

    #[test]
    fn the_least_used_tokens_make_room() {
        let table = TokenTable::default();
        let many = (0..MAX_TOKENS).map(|number| Login { token: number.to_string().into(), ..login("") });
        table.add(many.collect(), table.started);
        let later = table.started + Duration::from_secs(1);
        for number in LEAVING..MAX_TOKENS {
            table.find(number.to_string().as_bytes(), later).unwrap();
        }
        table.add(vec![login("new")], later);
        assert!(table.find(b"new", later).is_some() && table.len() == MAX_TOKENS - LEAVING + 1);
        for number in 0..MAX_TOKENS {
            let is_there = table.find(number.to_string().as_bytes(), later).is_some();
            assert_eq!(is_there, number >= LEAVING, "{number}");
        }
    }
}
