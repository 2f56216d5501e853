//! Simple auth tokens of logged-in clients, with their idle timers on this node.
//!
//! Tokens are replicated state (`apply/logins.rs`), but a request only restarts the timer in this table. The node
//! reports such uses in batches (`service/auth/token_activity.rs`), so a token expires on all nodes at about the same
//! time, whichever of them its client uses. An expired token stays here until the leader has removed it from the state.
//!
//! A node that was down, paused or partitioned applies a login or a report late, perhaps after its token has expired
//! everywhere else. The idle timer therefore starts at the time in the command. The wall clock dates it, but never earlier
//! than the last time at which this node had every committed entry, so that clock skew expires no token in use.
//!
//! The number after a token's dot is the log index that a node must have applied before it may reject the
//! token as unknown.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kvorum_core::command::TokenUse;
use kvorum_core::error::StorageError;
use kvorum_mvcc::Store;
use parking_lot::RwLock;
use tokio::sync::Notify;

use super::apply::{TokenChange, load_tokens};
use crate::deadline::millis;

/// Default idle timeout of a token.
const DEFAULT_TTL: Duration = Duration::from_secs(300);
/// Number of tokens beyond which the least recently used are evicted.
const MAX_TOKENS: usize = 100_000;
/// Number of them evicted at once, which amortizes the search for them.
const EVICTION_BATCH: usize = MAX_TOKENS / 8;
/// The value of `current_at` until this node has caught up for the first time.
const NEVER: i64 = i64::MIN;

/// One moment, by both of this node's clocks.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// By the monotonic clock.
    pub instant: Instant,
    /// By the wall clock, as a Unix time in milliseconds.
    pub unix_ms: u64,
}

impl Now {
    /// Reads the clocks.
    #[expect(clippy::disallowed_methods, reason = "the idle timers are not part of the replicated state")]
    pub fn read() -> Self {
        let unix_ms = millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
        Self { instant: Instant::now(), unix_ms }
    }
}

/// What this node knows of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lookup {
    /// It has not expired.
    Live {
        /// Its user.
        name: String,
        /// The auth revision at login.
        at: u64,
    },
    /// Only the leader's log can tell whether it was used or ended on another node.
    Undecided,
    /// It has expired or was ended, unless its login has not been applied yet.
    Unknown,
}

/// Keeps a token in use for as long as it exists.
#[derive(Debug)]
pub struct TokenHold {
    _holders: Arc<()>,
}

/// Auth tokens, keyed by their SHA-256. Times are in milliseconds since the table was created, and negative if earlier.
#[derive(Debug)]
pub struct TokenTable {
    tokens: RwLock<Tokens>,
    ttl_ms: AtomicU64,
    started: Instant,
    /// The last time at which every committed entry was applied.
    current_at: AtomicI64,
    /// Notified when a report should not wait for its turn.
    report_due: Arc<Notify>,
}

type Tokens = HashMap<Bytes, Entry>;

#[derive(Debug)]
struct Entry {
    name: String,
    at: u64,
    /// See [`TokenChange::Used`].
    is_stored: bool,
    /// The last use on any node, as far as this one knows.
    last_used: AtomicI64,
    /// The last use that all nodes know of.
    reported: AtomicI64,
    /// Has one more reference for each [`TokenHold`].
    holders: Arc<()>,
}

impl Entry {
    fn is_held(&self) -> bool {
        Arc::strong_count(&self.holders) > 1
    }

    fn to_use(&self, token: &Bytes, now: i64) -> TokenUse {
        let idle_ms = now.saturating_sub(self.last_used.load(Relaxed)).try_into().unwrap_or(0);
        TokenUse { token: token.clone(), name: self.name.clone(), at: self.at, idle_ms }
    }
}

impl Default for TokenTable {
    fn default() -> Self {
        Self {
            tokens: RwLock::default(),
            ttl_ms: AtomicU64::new(millis(DEFAULT_TTL)),
            started: Instant::now(),
            current_at: AtomicI64::new(NEVER),
            report_due: Arc::default(),
        }
    }
}

impl TokenTable {
    /// Sets the idle timeout of tokens.
    pub fn set_ttl(&self, ttl: Duration) {
        self.ttl_ms.store(millis(ttl), Relaxed);
    }

    /// Returns the idle timeout of tokens.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms.load(Relaxed))
    }

    /// Records that every entry committed before `time` has been applied.
    pub fn mark_current(&self, time: Instant) {
        self.current_at.fetch_max(self.since_start(time), Relaxed);
    }

    /// Replaces the stored tokens with those in `store`.
    ///
    /// # Errors
    /// [`StorageError`] if they cannot be read.
    pub(super) fn load(&self, store: &Store, now: Now) -> Result<(), StorageError> {
        let stored = load_tokens(store, now.unix_ms)?;
        let mut tokens = self.tokens.write();

        let remaining: HashSet<_> = stored.iter().map(|it| &it.token).collect();
        tokens.retain(|token, entry| !entry.is_stored || remaining.contains(token));
        for token in stored {
            record_use(&mut tokens, token, self.since_start(now.instant), true);
        }
        Ok(())
    }

    /// Makes the `changes` of commands that are applied `now`.
    pub(super) fn apply(&self, changes: Vec<TokenChange>, now: Now) {
        let applied_at = self.since_start(now.instant);
        let mut tokens = self.tokens.write();
        for change in changes {
            match change {
                TokenChange::Removed(token) => drop(tokens.remove(&token)),
                TokenChange::Used { token, time_ms, is_stored } => {
                    let by_wall_clock =
                        applied_at.saturating_sub_unsigned(now.unix_ms.saturating_sub(time_ms));
                    record_use(
                        &mut tokens,
                        token,
                        by_wall_clock.max(self.current_at.load(Relaxed)),
                        is_stored,
                    );
                }
            }
        }

        // The leader removes only stored tokens.
        tokens.retain(|_, entry| entry.is_stored || self.is_alive(entry, applied_at));
        if tokens.len() > MAX_TOKENS {
            let excess = last_evicted_use(&tokens);
            tokens.retain(|_, entry| entry.is_stored || Some(entry.last_used.load(Relaxed)) > excess);
            self.report_due.notify_one();
        }
    }

    /// Looks up a token, and restarts its idle timer if it has not expired.
    pub fn find(&self, token: &[u8], now: Instant) -> Lookup {
        let now = self.since_start(now);
        let tokens = self.tokens.read();
        let Some(entry) = tokens.get(token) else { return Lookup::Unknown };
        if !self.is_alive(entry, now) {
            return if entry.is_stored { Lookup::Undecided } else { Lookup::Unknown };
        }

        entry.last_used.fetch_max(now, Relaxed);
        // The other nodes must hear of this use before the token expires there.
        if now >= entry.reported.load(Relaxed).saturating_add_unsigned(self.ttl_ms.load(Relaxed) / 2) {
            self.report_due.notify_one();
        }

        // The token may have been ended while this node was down.
        if self.current_at.load(Relaxed) == NEVER {
            return Lookup::Undecided;
        }
        Lookup::Live { name: entry.name.clone(), at: entry.at }
    }

    /// Keeps `token` in use until the result is dropped.
    pub fn hold(&self, token: &[u8]) -> Option<TokenHold> {
        self.tokens.read().get(token).map(|entry| TokenHold { _holders: Arc::clone(&entry.holders) })
    }

    /// Restarts the idle timers of the tokens that are [held](Self::hold).
    pub fn use_held(&self, now: Instant) {
        for entry in self.tokens.read().values().filter(|entry| entry.is_held()) {
            entry.last_used.fetch_max(self.since_start(now), Relaxed);
        }
    }

    /// Waits until a token is used that is about to expire on other nodes, or there are too many tokens.
    pub fn report_due(&self) -> impl Future<Output = ()> + Send + use<> {
        Arc::clone(&self.report_due).notified_owned()
    }

    /// Returns the live tokens whose last use the replicated state lacks, with their idle times at `now`.
    pub fn unreported(&self, now: Instant) -> Vec<TokenUse> {
        let now = self.since_start(now);
        let is_new =
            |entry: &Entry| !entry.is_stored || entry.last_used.load(Relaxed) > entry.reported.load(Relaxed);
        let tokens = self.tokens.read();
        let unreported = tokens.iter().filter(|(_, entry)| is_new(entry) && self.is_alive(entry, now));
        unreported.map(|(token, entry)| entry.to_use(token, now)).collect()
    }

    /// Returns whether `token` exists only in memory, because it predates the feature level that stores tokens.
    pub fn is_unstored(&self, token: &[u8]) -> bool {
        self.tokens.read().get(token).is_some_and(|entry| !entry.is_stored)
    }

    /// Records that the tokens that were [unreported](Self::unreported) at `then` have been committed.
    pub fn mark_reported(&self, used: &[TokenUse], then: Instant) {
        let tokens = self.tokens.read();
        for TokenUse { token, idle_ms, .. } in used {
            if let Some(entry) = tokens.get(token) {
                entry.reported.fetch_max(self.since_start(then).saturating_sub_unsigned(*idle_ms), Relaxed);
            }
        }
    }

    /// Returns the stored tokens that had expired at `then`, and the least recently used if there are too many.
    pub fn expired(&self, then: Instant) -> Vec<TokenUse> {
        let then = self.since_start(then);
        let tokens = self.tokens.read();
        let excess = last_evicted_use(&tokens);
        let is_due =
            |entry: &Entry| !self.is_alive(entry, then) || Some(entry.last_used.load(Relaxed)) <= excess;
        let expired = tokens.iter().filter(|(_, entry)| entry.is_stored && is_due(entry));
        expired.map(|(token, entry)| entry.to_use(token, then)).collect()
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
        entry.is_held()
            || now < entry.last_used.load(Relaxed).saturating_add_unsigned(self.ttl_ms.load(Relaxed))
    }

    fn since_start(&self, now: Instant) -> i64 {
        millis(now.saturating_duration_since(self.started)).try_into().unwrap_or(i64::MAX)
    }
}

/// Adds or renews a token, whose idle time was measured at `reported_at`.
fn record_use(tokens: &mut Tokens, token: TokenUse, reported_at: i64, is_stored: bool) {
    let TokenUse { token, name, at, idle_ms } = token;
    let used_at = reported_at.saturating_sub_unsigned(idle_ms);

    // The token is a slice of a whole replication message, which must not stay in memory with it.
    let entry = tokens.entry(Bytes::copy_from_slice(&token)).or_insert_with(|| Entry {
        name,
        at,
        is_stored,
        last_used: used_at.into(),
        reported: used_at.into(),
        holders: Arc::default(),
    });
    entry.is_stored = is_stored;
    entry.last_used.fetch_max(used_at, Relaxed);
    entry.reported.fetch_max(used_at, Relaxed);
}

/// Returns the time up to which the last use of a token gets it evicted, or `None` if there are not too many.
fn last_evicted_use(tokens: &Tokens) -> Option<i64> {
    let excess = tokens.len().checked_sub(MAX_TOKENS + 1)?;
    let mut uses: Vec<_> = tokens.values().map(|entry| entry.last_used.load(Relaxed)).collect();
    Some(*uses.select_nth_unstable(excess + EVICTION_BATCH - 1).1)
}

#[cfg(test)]
mod tests;
