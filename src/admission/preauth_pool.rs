//! A pool that refuses nobody: the oldest of the address that has most makes room.
//!
//! An honest caller proves who it is within moments and leaves. So a flood displaces its own entries first,
//! and those of callers who share its address only after the whole pool has turned over. Where one address
//! has calls on several connections, the connection with most of them gives first. Addresses with a small
//! part of the pool count as equal, or a flood from many addresses would make an honest host the fullest.
//!
//! Logins that are being checked take their time and make no room. That ends when they hold three quarters of
//! the pool, or wrong passwords could keep everybody else out: the newest of them goes then, which has waited
//! least.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::memory_budget::Holder;

/// An address has a small part of the pool up to one in so many.
const SMALL_PART: usize = 16;

/// Entries that weigh no more than `most` together.
pub(super) struct Crowd {
    most: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next: u64,
    waiting: Group,
    checked: Group,
}

#[derive(Default)]
struct Group {
    weight: usize,
    by_address: HashMap<Holder, Address>,
}

#[derive(Default)]
struct Address {
    weight: usize,
    by_connection: HashMap<u64, BTreeMap<u64, Entry>>,
}

struct Entry {
    weight: usize,
    /// Its logins that are being checked.
    checks: usize,
    came: Instant,
    displace: Box<dyn FnOnce() + Send>,
}

#[derive(Debug, Clone, Copy)]
struct Key {
    address: Holder,
    connection: u64,
    /// The lower, the older.
    number: u64,
}

/// An entry's place in a crowd, until it is dropped or has made room.
#[derive(Debug)]
pub(super) struct Ticket {
    of: Arc<Crowd>,
    key: Key,
}

impl Crowd {
    /// An empty one.
    pub(super) fn new(most: usize) -> Arc<Self> {
        Arc::new(Self { most, state: Mutex::default() })
    }

    /// Takes in an entry of `weight`, which came by `connection` from `address`. `displace` is called if it
    /// has to make room, and must end what it stands for.
    pub(super) fn enter(
        self: &Arc<Self>,
        (address, connection): (Holder, u64),
        weight: usize,
        displace: impl FnOnce() + Send + 'static,
    ) -> Ticket {
        let mut state = self.state.lock();
        let key = Key { address, connection, number: state.next };
        state.next += 1;
        state.insert(key, Entry { weight, checks: 0, came: Instant::now(), displace: Box::new(displace) });
        drop(state);
        while self.displace_beyond(self.most) {}
        Ticket { of: Arc::clone(self), key }
    }

    /// The weight of all entries.
    pub(super) fn weight(&self) -> usize {
        let state = self.state.lock();
        state.waiting.weight + state.checked.weight
    }

    /// Has one entry make room for something that is scarcer than the pool's own; false if there is none.
    pub(super) fn make_room(&self) -> bool {
        self.displace_beyond(0)
    }

    /// The same, but only if the entry whose turn it is came `age` ago and is not being checked.
    pub(super) fn make_room_of_older(&self, age: Duration) -> bool {
        let mut state = self.state.lock();
        let group = &mut state.waiting;
        let is_older = |key: &Key| group.get(*key).is_some_and(|entry| entry.came.elapsed() >= age);
        let displaced = group.choose(false).filter(is_older).and_then(|key| group.remove(key));
        drop(state);
        displaced.map(|entry| (entry.displace)()).is_some()
    }

    fn displace_beyond(&self, most: usize) -> bool {
        let mut state = self.state.lock();
        let State { waiting, checked, .. } = &mut *state;
        if waiting.weight + checked.weight <= most {
            return false;
        }
        let is_clogged = checked.weight > 3 * waiting.weight;
        let group = if is_clogged { checked } else { waiting };
        let displaced = group.choose(is_clogged).and_then(|key| group.remove(key));
        drop(state);
        displaced.map(|entry| (entry.displace)()).is_some()
    }
}

impl fmt::Debug for Crowd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Crowd").field("most", &self.most).finish_non_exhaustive()
    }
}

impl State {
    fn insert(&mut self, key: Key, entry: Entry) {
        let group = if entry.checks > 0 { &mut self.checked } else { &mut self.waiting };
        let address = group.by_address.entry(key.address).or_default();
        group.weight += entry.weight;
        address.weight += entry.weight;
        address.by_connection.entry(key.connection).or_default().insert(key.number, entry);
    }

    fn remove(&mut self, key: Key) -> Option<Entry> {
        self.waiting.remove(key).or_else(|| self.checked.remove(key))
    }
}

impl Group {
    fn get(&self, key: Key) -> Option<&Entry> {
        self.by_address.get(&key.address)?.by_connection.get(&key.connection)?.get(&key.number)
    }

    fn remove(&mut self, key: Key) -> Option<Entry> {
        let address = self.by_address.get_mut(&key.address)?;
        let entries = address.by_connection.get_mut(&key.connection)?;
        let entry = entries.remove(&key.number)?;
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

    /// The oldest or the `newest` entry of the fullest connection of the address that has most.
    fn choose(&self, newest: bool) -> Option<Key> {
        let most = self.by_address.values().map(|of| of.weight).max()?;
        let are_equal = most <= self.weight / SMALL_PART;
        let heaviest = self.by_address.iter().filter(|(_, of)| are_equal || of.weight == most);
        let candidates = heaviest.flat_map(|(&address, of)| {
            of.by_connection.iter().filter_map(move |(&connection, entries)| {
                let (&number, _) = if newest { entries.last_key_value() } else { entries.first_key_value() }?;
                Some((if are_equal { 0 } else { entries.len() }, Key { address, connection, number }))
            })
        });
        let order = |key: &Key| (newest.then_some(key.number), Reverse(key.number));
        candidates.max_by_key(|(entries, key)| (*entries, order(key))).map(|(_, key)| key)
    }
}

impl Ticket {
    /// Leaves the crowd before it is dropped.
    pub(super) fn leave(&self) {
        let left = self.of.state.lock().remove(self.key);
        // Not under the lock: it may own other tickets.
        drop(left);
    }

    /// Weighs `more`, up to `most` in all.
    pub(super) fn grow(&self, more: usize, most: usize) {
        self.change(|entry| entry.weight = entry.weight.saturating_add(more).min(most));
        while self.of.displace_beyond(self.of.most) {}
    }

    /// Notes that the check of a login `begins`, or has ended.
    pub(super) fn check(&self, begins: bool) {
        self.change(|entry| entry.checks = if begins { entry.checks + 1 } else { entry.checks - 1 });
    }

    fn change(&self, change: impl FnOnce(&mut Entry)) {
        let mut state = self.of.state.lock();
        if let Some(mut entry) = state.remove(self.key) {
            change(&mut entry);
            state.insert(self.key, entry);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A crowd, and the names of the entries that have made room.
    struct Watched(Arc<Crowd>, Arc<Mutex<String>>);

    impl Watched {
        fn new(most: usize) -> Self {
            Self(Crowd::new(most), Arc::default())
        }

        /// An entry for each of `names`, from 10.0.0.`host`.
        fn enter(&self, host: u8, connection: u64, names: &str) -> Vec<Ticket> {
            let from = (Holder::at([10, 0, 0, host].into()), connection);
            let each = names.chars().map(|name| (name, Arc::clone(&self.1)));
            each.map(|(name, gone)| self.0.enter(from, 1, move || gone.lock().push(name))).collect()
        }

        fn gone(&self) -> String {
            self.1.lock().clone()
        }
    }

    #[test]
    fn the_oldest_of_the_address_that_has_most_makes_room() {
        let crowd = Watched::new(4);
        let _few = crowd.enter(1, 0, "a");
        drop(crowd.enter(2, 0, "xyz"));
        let _many = crowd.enter(2, 0, "bcdef");
        assert_eq!(crowd.gone(), "bc");
        let _others = [crowd.enter(3, 0, "g"), crowd.enter(4, 0, "h"), crowd.enter(5, 0, "i")];
        assert_eq!(crowd.gone(), "bcdea", "of addresses that have as many, the oldest goes");
        assert!(!crowd.0.make_room_of_older(Duration::MAX) && crowd.0.make_room_of_older(Duration::ZERO));
        while crowd.0.make_room() {}
        assert_eq!(crowd.gone(), "bcdeafghi");
        assert!(crowd.0.state.lock().waiting.by_address.is_empty());
    }

    #[test]
    fn behind_one_address_the_fullest_connection_makes_room() {
        let crowd = Watched::new(4);
        let _all = [crowd.enter(1, 1, "a"), crowd.enter(1, 2, "bcdefg")];
        assert_eq!(crowd.gone(), "bcd");
    }

    #[test]
    fn logins_that_are_being_checked_make_room_only_when_they_hold_nearly_all() {
        let crowd = Watched::new(8);
        let check = |tickets: &[Ticket], begins| tickets.iter().for_each(|ticket| ticket.check(begins));
        let logins = [crowd.enter(1, 0, "a"), crowd.enter(2, 0, "bcdef")];
        check(&logins[0], true);
        check(&logins[1], true);
        let flood = crowd.enter(2, 0, "ghijk");
        assert_eq!(crowd.gone(), "ghi");
        check(&flood, true);
        let _member = crowd.enter(3, 0, "l");
        assert_eq!(crowd.gone(), "ghik");
        // Wrong passwords have their age again.
        check(&logins[1], false);
        let _next = crowd.enter(3, 0, "m");
        assert_eq!(crowd.gone(), "ghikb");
    }

    #[test]
    fn an_entry_that_grows_displaces_others_and_never_fills_the_pool_alone() {
        let crowd = Watched::new(8);
        let entries = crowd.enter(1, 0, "abcdefgh");
        entries[7].grow(usize::MAX, 2);
        assert_eq!(crowd.gone(), "a");
    }

    #[test]
    fn a_flood_from_many_addresses_does_not_make_a_host_with_a_few_the_fullest() {
        let crowd = Watched::new(64);
        let flood =
            |hosts: std::ops::Range<u8>| hosts.map(|host| crowd.enter(host, 0, "x")).collect::<Vec<_>>();
        let _all = (flood(10..74), crowd.enter(1, 0, "abc"), flood(80..90));
        assert_eq!(crowd.gone(), "x".repeat(13));
    }
}
