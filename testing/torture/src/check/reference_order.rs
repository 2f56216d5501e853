//! The global event order, as seen by watchers. All other responses are checked against it.
//!
//! It is the union of what the watchers of all keys received. They must agree on every revision that they
//! share, no revision may be missing, each record must follow from its predecessor, and the result must match
//! every node's final state.
//!
//! Client requests and responses play no part here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};

use super::Verdict;
use crate::history::{Event, History, NodeState, Record};

const CHECK: &str = "truth";

/// The revision of an empty store.
pub(super) const EMPTY_REVISION: i64 = 1;

/// A change to one key.
#[derive(Debug)]
pub(super) struct KeyChange<'h> {
    /// The event as received.
    pub(super) event: &'h Event,
    /// The record before the change, if there was one.
    pub(super) before: Option<&'h Record>,
}

/// All changes, ordered by revision.
#[derive(Debug, Default)]
pub(super) struct EventOrder<'h> {
    key_changes: Vec<KeyChange<'h>>,
    /// Each revision, with the position of its first key change.
    revisions: Vec<(i64, usize)>,
    /// Positions of each key's changes.
    chains: BTreeMap<&'h str, Vec<u32>>,
}

impl<'h> EventOrder<'h> {
    /// Merges the events of the watchers of all keys, and reports where they disagree.
    pub(super) fn from_history(history: &'h History, verdict: &mut Verdict) -> Self {
        let mut received: Vec<(&'h Event, u32)> = Vec::new();
        for watch in history.watches.iter().filter(|watch| watch.prefix.is_empty()) {
            received.extend(watch.events().map(|event| (event, watch.watcher)));
        }
        received.sort_by(|(one, _), (other, _)| {
            one.mod_revision.cmp(&other.mod_revision).then_with(|| one.key.cmp(&other.key))
        });
        let mut order = Self::default();
        for group in received.chunk_by(|(one, _), (other, _)| one.mod_revision == other.mod_revision) {
            order.add(group, verdict);
        }
        order
    }

    /// Adds one revision from the watchers' events, which are sorted by key.
    fn add(&mut self, received: &[(&'h Event, u32)], verdict: &mut Verdict) {
        let Some((Event { mod_revision: revision, .. }, _)) = received.first() else { return };
        self.revisions.push((*revision, self.key_changes.len()));
        let mut counts_by_watcher: BTreeMap<u32, u64> = BTreeMap::new();
        let mut keys = 0;
        for same in received.chunk_by(|(one, _), (other, _)| one.key == other.key) {
            let Some((first, by)) = same.first() else { continue };
            keys += 1;
            // An event that a watcher received again after resuming counts once.
            for watcher in same.iter().map(|(_, watcher)| *watcher).collect::<BTreeSet<_>>() {
                *counts_by_watcher.entry(watcher).or_default() += 1;
            }
            if let Some((other, watcher)) = same.iter().find(|(other, _)| other.record != first.record) {
                verdict.problem((CHECK, "disagreement"), Some(&first.key), &[], || {
                    format!(
                        "at revision {revision} watcher {by} saw {:?} and watcher {watcher} saw {:?}",
                        first.record, other.record
                    )
                });
            }
            let chain = self.chains.entry(first.key.as_str()).or_default();
            let before = chain.last().and_then(|position| self.key_changes.get(*position as usize));
            let before = before.and_then(|key_change| key_change.event.record.as_ref());
            chain.push(u32::try_from(self.key_changes.len()).expect("a run has fewer than 2^32 changes"));
            self.key_changes.push(KeyChange { event: first, before });
        }
        if let Some((watcher, saw)) = counts_by_watcher.iter().find(|(_, saw)| **saw != keys) {
            verdict.problem((CHECK, "disagreement"), None, &[], || {
                format!("watcher {watcher} saw {saw} of the {keys} changes at revision {revision}")
            });
        }
    }

    /// Returns the highest revision.
    pub(super) fn last_revision(&self) -> i64 {
        self.revisions.last().map_or(EMPTY_REVISION, |(revision, _)| *revision)
    }

    /// Returns the number of revisions.
    pub(super) fn len(&self) -> usize {
        self.revisions.len()
    }

    /// Returns all key changes in revision order.
    pub(super) fn key_changes(&self) -> &[KeyChange<'h>] {
        &self.key_changes
    }

    /// Returns each revision with its key changes.
    pub(super) fn revisions(&self) -> impl Iterator<Item = (i64, &[KeyChange<'h>])> {
        (0..self.revisions.len()).filter_map(|position| self.nth_revision(position))
    }

    /// Returns the revision at `position` in the order, with its key changes.
    pub(super) fn nth_revision(&self, position: usize) -> Option<(i64, &[KeyChange<'h>])> {
        let (revision, from) = *self.revisions.get(position)?;
        let to = self.revisions.get(position + 1).map_or(self.key_changes.len(), |(_, to)| *to);
        Some((revision, self.key_changes.get(from..to).unwrap_or_default()))
    }

    /// Returns the position of a revision, if it exists.
    pub(super) fn position(&self, revision: i64) -> Option<usize> {
        self.revisions.binary_search_by_key(&revision, |(revision, _)| *revision).ok()
    }

    /// Returns the key changes of a revision, if it exists.
    pub(super) fn at(&self, revision: i64) -> Option<&[KeyChange<'h>]> {
        self.nth_revision(self.position(revision)?).map(|(_, key_changes)| key_changes)
    }

    fn chain(&self, key: &str) -> &[u32] {
        self.chains.get(key).map_or_default(Vec::as_slice)
    }

    /// Returns the changes to `key` after `revision`.
    pub(super) fn after(&self, key: &str, revision: i64) -> impl Iterator<Item = &KeyChange<'h>> {
        let chain = self.chain(key);
        let from = self.count_until(chain, revision);
        chain.iter().skip(from).filter_map(|position| self.key_changes.get(*position as usize))
    }

    /// Returns how many of a key's changes are at or before `revision`.
    fn count_until(&self, chain: &[u32], revision: i64) -> usize {
        chain.partition_point(|position| {
            self.key_changes
                .get(*position as usize)
                .is_some_and(|key_change| key_change.event.mod_revision <= revision)
        })
    }

    /// Returns a key's record as of `revision`.
    pub(super) fn record(&self, key: &str, revision: i64) -> Option<&'h Record> {
        let chain = self.chain(key);
        let position = chain.get(self.count_until(chain, revision).checked_sub(1)?)?;
        self.key_changes.get(*position as usize)?.event.record.as_ref()
    }

    /// Returns all keys and records as of `revision`.
    pub(super) fn state(&self, revision: i64) -> BTreeMap<&'h str, &'h Record> {
        let keys = self.chains.keys();
        keys.filter_map(|key| Some((*key, self.record(key, revision)?))).collect()
    }

    /// Returns the keys from `start` up to `end`, or else `start` alone, with their records as of `revision`.
    pub(super) fn range(&self, start: &str, end: Option<&str>, revision: i64) -> Vec<(&'h str, &'h Record)> {
        let keys = self.chains.range::<str, _>((Included(start), end.map_or(Included(start), Excluded)));
        keys.filter_map(|(key, _)| Some((*key, self.record(key, revision)?))).collect()
    }

    /// Checks the order for internal consistency, and against the nodes' final states.
    pub(super) fn check(&self, history: &History, verdict: &mut Verdict) {
        verdict.count("truth.revisions", self.revisions.len() as u64);
        verdict.count("truth.changes", self.key_changes.len() as u64);
        let last = history.final_states.iter().map(|state| state.revision).max();
        let mut expected = EMPTY_REVISION + 1;
        for (revision, _) in &self.revisions {
            if *revision > expected {
                verdict.problem((CHECK, "hole"), None, &[], || {
                    format!("no watcher saw revisions {expected} to {}", revision - 1)
                });
            } else if *revision < expected {
                verdict.problem((CHECK, "hole"), None, &[], || {
                    format!("a change has revision {revision}, but revisions start at {}", EMPTY_REVISION + 1)
                });
            }
            expected = expected.max(revision.saturating_add(1));
        }
        if let Some(last) = last
            && last != expected - 1
        {
            verdict.problem((CHECK, "hole"), None, &[], || {
                format!("the nodes are at revision {last}, but the watchers reached {}", expected - 1)
            });
        }
        for key_change in &self.key_changes {
            check_succession(key_change, verdict);
        }
        for state in &history.final_states {
            self.check_state(state, verdict);
        }
    }

    fn check_state(&self, state: &NodeState, verdict: &mut Verdict) {
        let last = self.last_revision();
        for (key, record) in &state.records {
            let expected = self.record(key, last);
            if expected != Some(record) {
                verdict.problem((CHECK, "final-state"), Some(key), &[], || {
                    format!(
                        "node {} has {key} = {record:?}, expected {expected:?} from the events",
                        state.node
                    )
                });
            }
        }
        for key in self.chains.keys().filter(|key| !state.records.contains_key(**key)) {
            if let Some(record) = self.record(key, last) {
                verdict.problem((CHECK, "final-state"), Some(key), &[], || {
                    format!("node {} has lost {key}, expected {record:?} from the events", state.node)
                });
            }
        }
    }
}

/// Checks that a change follows from the key's previous record.
fn check_succession(key_change: &KeyChange<'_>, verdict: &mut Verdict) {
    let Event { key, mod_revision, record, .. } = key_change.event;
    let Some(record) = record else {
        if key_change.before.is_none() {
            verdict.problem((CHECK, "record"), Some(key), &[], || {
                format!("{key} was deleted at revision {mod_revision}, but did not exist")
            });
        }
        return;
    };
    let version = key_change.before.map_or(1, |before| before.version.saturating_add(1));
    let created = key_change.before.map_or(*mod_revision, |before| before.create_revision);
    if record.mod_revision != *mod_revision || record.version != version || record.create_revision != created
    {
        verdict.problem((CHECK, "record"), Some(key), &[], || {
            format!(
                "{key} was put at revision {mod_revision} as {record:?}, expected version {version} and \
                 create revision {created}"
            )
        });
    }
}
