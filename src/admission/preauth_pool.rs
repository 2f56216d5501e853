//! Pre-auth pool: limits unauthenticated connections or requests. It never rejects; when full, it evicts the
//! oldest entry of the busiest source address.
//!
//! A legitimate client authenticates quickly and leaves the pool. A flood therefore evicts its own entries
//! first, and those of clients sharing its address only once the whole pool has turned over. Within an
//! address, the connection with the most entries loses one first. Addresses that each hold only a small
//! fraction of the pool are treated as equal; otherwise a distributed flood would make a legitimate host the
//! busiest.
//!
//! Entries whose login is being verified take longer, and are exempt from eviction. The exemption ends when
//! they hold three quarters of the pool, or wrong passwords could lock out all other clients. The newest of
//! them, which has waited least, is then evicted.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_core::memory_budget::FlowKey;
use parking_lot::Mutex;

/// An address's share counts as small up to one part in this many.
const SMALL_SHARE_DIVISOR: usize = 16;

/// A set of weighted entries whose total weight is at most `capacity`.
pub(super) struct PreAuthPool {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_seq: u64,
    waiting: Group,
    verifying: Group,
}

#[derive(Default)]
struct Group {
    weight: usize,
    by_address: HashMap<FlowKey, Address>,
}

#[derive(Default)]
struct Address {
    weight: usize,
    by_connection: HashMap<u64, BTreeMap<u64, Entry>>,
}

struct Entry {
    weight: usize,
    /// Number of the entry's logins that are being verified.
    checks: usize,
    created: Instant,
    evict: Box<dyn FnOnce() + Send>,
}

#[derive(Debug, Clone, Copy)]
struct Key {
    address: FlowKey,
    connection: u64,
    /// Sequence number; lower is older.
    seq: u64,
}

/// An entry's slot in the pool, held until it is dropped or evicted.
#[derive(Debug)]
pub(super) struct PreAuthSlot {
    pool: Arc<PreAuthPool>,
    key: Key,
}

impl PreAuthPool {
    /// Creates an empty pool.
    pub(super) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, state: Mutex::default() })
    }

    /// Adds an entry of `weight` for `connection` from `address`. `evict` is called if the entry is evicted,
    /// and must cancel the corresponding connection or request.
    pub(super) fn enter(
        self: &Arc<Self>,
        (address, connection): (FlowKey, u64),
        weight: usize,
        evict: impl FnOnce() + Send + 'static,
    ) -> PreAuthSlot {
        let mut state = self.state.lock();
        let key = Key { address, connection, seq: state.next_seq };
        state.next_seq += 1;
        state.insert(key, Entry { weight, checks: 0, created: Instant::now(), evict: Box::new(evict) });
        drop(state);
        while self.evict_if_above(self.capacity) {}
        PreAuthSlot { pool: Arc::clone(self), key }
    }

    /// Returns the total weight of all entries.
    pub(super) fn weight(&self) -> usize {
        let state = self.state.lock();
        state.waiting.weight + state.verifying.weight
    }

    /// Evicts one entry to free a resource that is scarcer than pool capacity. Returns `false` if the pool is
    /// empty.
    pub(super) fn evict_one(&self) -> bool {
        self.evict_if_above(0)
    }

    /// Evicts the next candidate only if it is at least `age` old and has no login being verified. Returns
    /// whether it did.
    pub(super) fn evict_one_older_than(&self, age: Duration) -> bool {
        let mut state = self.state.lock();
        let group = &mut state.waiting;
        let is_older = |key: &Key| group.get(*key).is_some_and(|entry| entry.created.elapsed() >= age);
        let evicted = group.choose(false).filter(is_older).and_then(|key| group.remove(key));
        drop(state);
        evicted.map(|entry| (entry.evict)()).is_some()
    }

    fn evict_if_above(&self, max: usize) -> bool {
        let mut state = self.state.lock();
        let State { waiting, verifying, .. } = &mut *state;
        if waiting.weight + verifying.weight <= max {
            return false;
        }
        let is_clogged = verifying.weight > 3 * waiting.weight;
        let group = if is_clogged { verifying } else { waiting };
        let evicted = group.choose(is_clogged).and_then(|key| group.remove(key));
        drop(state);
        evicted.map(|entry| (entry.evict)()).is_some()
    }
}

impl fmt::Debug for PreAuthPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreAuthPool").field("capacity", &self.capacity).finish_non_exhaustive()
    }
}

impl State {
    fn insert(&mut self, key: Key, entry: Entry) {
        let group = if entry.checks > 0 { &mut self.verifying } else { &mut self.waiting };
        let address = group.by_address.entry(key.address).or_default();
        group.weight += entry.weight;
        address.weight += entry.weight;
        address.by_connection.entry(key.connection).or_default().insert(key.seq, entry);
    }

    fn remove(&mut self, key: Key) -> Option<Entry> {
        self.waiting.remove(key).or_else(|| self.verifying.remove(key))
    }
}

impl Group {
    fn get(&self, key: Key) -> Option<&Entry> {
        self.by_address.get(&key.address)?.by_connection.get(&key.connection)?.get(&key.seq)
    }

    fn remove(&mut self, key: Key) -> Option<Entry> {
        let address = self.by_address.get_mut(&key.address)?;
        let entries = address.by_connection.get_mut(&key.connection)?;
        let entry = entries.remove(&key.seq)?;
        self.weight -= entry.weight;
        address.weight -= entry.weight;
        if entries.is_empty() {
            address.by_connection.remove(&key.connection);
        }
        if address.by_connection.is_empty() {
            self.by_address.remove(&key.address);
        }
        Some(entry)
    }

    /// Selects the oldest (or `newest`) entry on the busiest connection of the busiest address.
    fn choose(&self, newest: bool) -> Option<Key> {
        let max = self.by_address.values().map(|usage| usage.weight).max()?;
        let are_equal = max <= self.weight / SMALL_SHARE_DIVISOR;
        let heaviest = self.by_address.iter().filter(|(_, usage)| are_equal || usage.weight == max);
        let candidates = heaviest.flat_map(|(&address, usage)| {
            usage.by_connection.iter().filter_map(move |(&connection, entries)| {
                let (&seq, _) = if newest { entries.last_key_value() } else { entries.first_key_value() }?;
                Some((if are_equal { 0 } else { entries.len() }, Key { address, connection, seq }))
            })
        });
        let order = |key: &Key| (newest.then_some(key.seq), Reverse(key.seq));
        candidates.max_by_key(|(entries, key)| (*entries, order(key))).map(|(_, key)| key)
    }
}

impl PreAuthSlot {
    /// Releases the slot early.
    pub(super) fn leave(&self) {
        let removed = self.pool.state.lock().remove(self.key);
        // Drop the entry outside the lock, because it may own other slots.
        drop(removed);
    }

    /// Increases the entry's weight by `more`, up to a total of `max`.
    pub(super) fn grow(&self, more: usize, max: usize) {
        self.change(|entry| entry.weight = entry.weight.saturating_add(more).min(max));
        while self.pool.evict_if_above(self.pool.capacity) {}
    }

    /// Records that a login check has started (`true`) or finished (`false`).
    pub(super) fn set_verifying(&self, is_verifying: bool) {
        self.change(|entry| entry.checks = if is_verifying { entry.checks + 1 } else { entry.checks - 1 });
    }

    fn change(&self, change: impl FnOnce(&mut Entry)) {
        let mut state = self.pool.state.lock();
        if let Some(mut entry) = state.remove(self.key) {
            change(&mut entry);
            state.insert(self.key, entry);
        }
    }
}

impl Drop for PreAuthSlot {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pool, and the names of the entries that it has evicted.
    struct TestPool(Arc<PreAuthPool>, Arc<Mutex<String>>);

    impl TestPool {
        fn new(capacity: usize) -> Self {
            Self(PreAuthPool::new(capacity), Arc::default())
        }

        /// Adds one entry per character of `names`, from 10.0.0.`host`.
        fn enter(&self, host: u8, connection: u64, names: &str) -> Vec<PreAuthSlot> {
            let from = (FlowKey::from_addr([10, 0, 0, host].into()), connection);
            let each = names.chars().map(|name| (name, Arc::clone(&self.1)));
            each.map(|(name, evicted)| self.0.enter(from, 1, move || evicted.lock().push(name))).collect()
        }

        fn evicted(&self) -> String {
            self.1.lock().clone()
        }
    }

    #[test]
    fn evicts_oldest_entry_of_busiest_address() {
        let pool = TestPool::new(4);
        let _few = pool.enter(1, 0, "a");
        drop(pool.enter(2, 0, "xyz"));
        let _many = pool.enter(2, 0, "bcdef");
        assert_eq!(pool.evicted(), "bc");
        let _others = [pool.enter(3, 0, "g"), pool.enter(4, 0, "h"), pool.enter(5, 0, "i")];
        assert_eq!(pool.evicted(), "bcdea", "ties between addresses go to the oldest entry");
        assert!(!pool.0.evict_one_older_than(Duration::MAX) && pool.0.evict_one_older_than(Duration::ZERO));
        while pool.0.evict_one() {}
        assert_eq!(pool.evicted(), "bcdeafghi");
        assert!(pool.0.state.lock().waiting.by_address.is_empty());
    }

    #[test]
    fn evicts_from_busiest_connection_of_an_address() {
        let pool = TestPool::new(4);
        let _all = [pool.enter(1, 1, "a"), pool.enter(1, 2, "bcdefg")];
        assert_eq!(pool.evicted(), "bcd");
    }

    #[test]
    fn logins_in_progress_are_evicted_only_when_dominating_pool() {
        let pool = TestPool::new(8);
        let check = |slots: &[PreAuthSlot], is_verifying| {
            for slot in slots {
                slot.set_verifying(is_verifying);
            }
        };
        let logins = [pool.enter(1, 0, "a"), pool.enter(2, 0, "bcdef")];
        check(&logins[0], true);
        check(&logins[1], true);
        let flood = pool.enter(2, 0, "ghijk");
        assert_eq!(pool.evicted(), "ghi");
        check(&flood, true);
        let _member = pool.enter(3, 0, "l");
        assert_eq!(pool.evicted(), "ghik");
        // After a failed login, the entries are evicted by their original age.
        check(&logins[1], false);
        let _next = pool.enter(3, 0, "m");
        assert_eq!(pool.evicted(), "ghikb");
    }

    #[test]
    fn growing_entry_evicts_others_but_is_capped() {
        let pool = TestPool::new(8);
        let entries = pool.enter(1, 0, "abcdefgh");
        entries[7].grow(usize::MAX, 2);
        assert_eq!(pool.evicted(), "a");
    }

    #[test]
    fn distributed_flood_does_not_single_out_small_host() {
        let pool = TestPool::new(64);
        let flood =
            |hosts: std::ops::Range<u8>| hosts.map(|host| pool.enter(host, 0, "x")).collect::<Vec<_>>();
        let _all = (flood(10..74), pool.enter(1, 0, "abc"), flood(80..90));
        assert_eq!(pool.evicted(), "x".repeat(13));
    }
}
