//! Index from keys to watchers: a hash map for single keys, and an interval tree for ranges.
//!
//! Watchers of the same key or range form a group, so that the cost of a lookup depends on the number of
//! distinct matching ranges, not of watchers.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{ChangeKind, RevisionEvents};

use super::interval_tree::{Bounds, Intervals};
use super::watcher::{Kinds, Watcher};

/// A set of watchers.
#[derive(Default)]
pub(super) struct Index {
    keys: HashMap<Bytes, Group>,
    ranges: Intervals<Group>,
    len: usize,
    /// Lookup counter, used to mark the groups that a lookup has already matched.
    lookups: Cell<u64>,
}

/// The watchers of one range.
struct Group {
    watchers: Vec<Arc<Watcher>>,
    matched_in: Cell<u64>,
    kinds: Cell<Kinds>,
}

impl Group {
    fn new(watcher: Arc<Watcher>) -> Self {
        watcher.set_position(0);
        Self { watchers: vec![watcher], matched_in: Cell::new(0), kinds: Cell::new(Kinds::default()) }
    }

    fn add(&mut self, watcher: Arc<Watcher>) {
        watcher.set_position(self.watchers.len());
        self.watchers.push(watcher);
    }

    /// Removes `watcher`. Returns whether the group is now empty, or `None` if it was not in the group.
    fn remove(&mut self, watcher: &Arc<Watcher>) -> Option<bool> {
        let position = watcher.position();
        let is_present = self.watchers.get(position).is_some_and(|entry| Arc::ptr_eq(entry, watcher));
        if !is_present {
            return None;
        }
        self.watchers.swap_remove(position);
        if let Some(moved) = self.watchers.get(position) {
            moved.set_position(position);
        }
        if self.watchers.len() < self.watchers.capacity() / 4 {
            self.watchers.shrink_to(self.watchers.len() * 2);
        }
        Some(self.watchers.is_empty())
    }
}

fn bounds(keys: &KeyRange) -> Bounds {
    match keys {
        KeyRange::Between { start, end } => (start.clone(), Some(end.clone())),
        KeyRange::One(start) | KeyRange::From(start) => (start.clone(), None),
    }
}

impl Index {
    /// Returns the number of watchers.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a watcher, which must not be in any index.
    pub(super) fn insert(&mut self, watcher: Arc<Watcher>) {
        self.len += 1;
        if let KeyRange::One(key) = &watcher.keys {
            if let Some(group) = self.keys.get_mut(key) {
                group.add(watcher);
            } else {
                self.keys.insert(key.clone(), Group::new(watcher));
            }
            return;
        }
        let bounds = bounds(&watcher.keys);
        if let Some(group) = self.ranges.get_mut(&bounds) {
            group.add(watcher);
        } else {
            self.ranges.insert(bounds, Group::new(watcher));
        }
    }

    /// Removes a watcher if present.
    pub(super) fn remove(&mut self, watcher: &Arc<Watcher>) {
        let is_empty;
        if let KeyRange::One(key) = &watcher.keys {
            is_empty = self.keys.get_mut(key).and_then(|group| group.remove(watcher));
            if is_empty == Some(true) {
                self.keys.remove(key);
                if self.keys.len() < self.keys.capacity() / 4 {
                    self.keys.shrink_to(self.keys.len() * 2);
                }
            }
        } else {
            let bounds = bounds(&watcher.keys);
            is_empty = self.ranges.get_mut(&bounds).and_then(|group| group.remove(watcher));
            if is_empty == Some(true) {
                self.ranges.remove(&bounds);
            }
        }
        self.len -= usize::from(is_empty.is_some());
    }

    /// Calls `found` once for each watcher that has a change in `events` within its range and of a kind that
    /// it wants. For a large revision, also for some that have none.
    pub(super) fn matching<'a>(&'a self, events: &RevisionEvents, mut found: impl FnMut(&'a Arc<Watcher>)) {
        // The events of a large revision are not in memory, so ask its summary about every watcher.
        if let Some(large) = &events.large {
            let may_want = |watcher: &&Arc<Watcher>| {
                let kinds = [ChangeKind::Put, ChangeKind::Delete].into_iter();
                kinds
                    .filter(|kind| watcher.wants(Kinds::from_kind(*kind)))
                    .any(|kind| large.may_change(kind, &watcher.keys))
            };
            for watcher in self.all().into_iter().filter(may_want) {
                found(watcher);
            }
            return;
        }

        // Collect the groups that match, with their kinds of change. The number of this lookup marks a group as already
        // collected.
        let lookup = self.lookups.get().wrapping_add(1);
        self.lookups.set(lookup);
        let mut matched = Vec::new();
        for kind in [ChangeKind::Put, ChangeKind::Delete] {
            let mut keys: Vec<_> =
                events.events.iter().filter(|it| it.kind == kind).map(|it| &it.key).collect();
            keys.sort_unstable();
            let kind = Kinds::from_kind(kind);
            let mut mark = |group: &'a Group| {
                if group.matched_in.replace(lookup) == lookup {
                    group.kinds.set(group.kinds.get().with(kind));
                } else {
                    group.kinds.set(kind);
                    matched.push(group);
                }
            };
            for group in keys.iter().filter_map(|key| self.keys.get(*key)) {
                mark(group);
            }
            self.ranges.containing(&keys, mark);
        }

        for group in matched {
            let kinds = group.kinds.get();
            for watcher in group.watchers.iter().filter(|watcher| watcher.wants(kinds)) {
                found(watcher);
            }
        }
    }

    /// Returns all watchers, in no particular order.
    pub(super) fn all(&self) -> Vec<&Arc<Watcher>> {
        let mut all: Vec<_> = self.keys.values().flat_map(|group| &group.watchers).collect();
        self.ranges.all(|group| all.extend(&group.watchers));
        all
    }
}
