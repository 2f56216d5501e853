//! Write attribution: finds the operation behind each change.
//!
//! A write whose response has a revision claims that revision. Every other change is a lease expiry, or comes
//! from an operation that got no revision: one with an unknown outcome, or a base API request. Such
//! operations are matched by the changes they would have made, and each accounts for at most one revision. A
//! change that no operation can have made is itself a violation.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};

use super::Verdict;
use super::realtime_bounds::{Ceilings, Floor};
use super::reference_order::{EventOrder, KeyChange};
use super::txn_response::{CHECK, TxnResponse, explains, matches, possible_effects};
use crate::history::{History, Nanos, Operation, Outcome, keys};

/// What caused a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    /// Not attributed.
    Unattributed,
    /// An operation.
    Operation(usize),
    /// Expiry or revocation of a lease.
    Lease,
    /// The lock service.
    LockService,
}

/// The cause of every change, and the revision at which each operation took effect.
#[derive(Debug)]
pub(super) struct Owners<'a, 'h> {
    order: &'a EventOrder<'h>,
    history: &'h History,
    /// Indexed by position in the event order.
    by_position: Vec<Owner>,
    /// Inferred revisions of the operations whose response had none.
    inferred_revision: HashMap<usize, i64>,
}

/// Operations indexed by intended effect: the key, and the value or `None` for a delete.
type Index<'h> = HashMap<(&'h str, Option<&'h str>), Vec<usize>>;

impl<'a, 'h> Owners<'a, 'h> {
    /// Attributes the changes that response revisions, leases and the lock service explain.
    pub(super) fn claimed(history: &'h History, order: &'a EventOrder<'h>, verdict: &mut Verdict) -> Self {
        let mut owners = Self {
            order,
            history,
            by_position: vec![Owner::Unattributed; order.len()],
            inferred_revision: HashMap::new(),
        };
        for (index, response) in TxnResponse::all(history).filter(|(_, response)| response.writes()) {
            owners.claim(index, &response, verdict);
        }
        for position in owners.unowned() {
            let Some((_, key_changes)) = order.nth_revision(position) else { continue };
            if is_lease_expiry(key_changes) {
                owners.set(position, Owner::Lease);
                verdict.count("revision.lease_ends", 1);
            } else if key_changes.iter().all(|key_change| key_change.event.key.starts_with(keys::MUTEX)) {
                owners.set(position, Owner::LockService);
                verdict.count("revision.changes_by_the_lock_service", 1);
            }
        }
        owners
    }

    /// Returns the inferred revision of an operation whose response had none, if it took effect.
    pub(super) fn inferred_revision(&self, index: usize) -> Option<i64> {
        self.inferred_revision.get(&index).copied()
    }

    fn owner(&self, position: usize) -> Owner {
        self.by_position.get(position).copied().unwrap_or(Owner::Unattributed)
    }

    fn set(&mut self, position: usize, owner: Owner) {
        if let Some(slot) = self.by_position.get_mut(position) {
            *slot = owner;
        }
    }

    fn unowned(&self) -> Vec<usize> {
        (0..self.by_position.len()).filter(|position| self.owner(*position) == Owner::Unattributed).collect()
    }

    fn operation(&self, index: usize) -> &'h Operation {
        self.history.operations.get(index).expect("only valid operation indexes are stored")
    }

    fn claim(&mut self, index: usize, response: &TxnResponse<'h>, verdict: &mut Verdict) {
        let key = response.effects().next().map(|(key, _)| key);
        let Some(position) = self.order.position(response.revision) else {
            verdict.problem((CHECK, "lost-write"), key, &[index], || {
                format!(
                    "a write was acknowledged at revision {}, but no such change exists",
                    response.revision
                )
            });
            return;
        };
        if let Owner::Operation(other) = self.owner(position) {
            verdict.problem((CHECK, "duplicate-revision"), key, &[other, index], || {
                format!("two writes were acknowledged at revision {}", response.revision)
            });
            return;
        }
        self.set(position, Owner::Operation(index));
        let key_changes = self.order.nth_revision(position).map_or_default(|(_, key_changes)| key_changes);
        let all = response
            .effects()
            .all(|(key, effect)| key_changes.iter().any(|key_change| matches(key_change, key, effect)));
        if !all || response.effects().count() != key_changes.len() {
            verdict.problem((CHECK, "lost-write"), key, &[index], || {
                let requested: Vec<_> = response.effects().collect();
                format!(
                    "the write acknowledged at revision {} did {requested:?}, but that revision contains {}",
                    response.revision,
                    describe_changes(key_changes)
                )
            });
        }
    }

    /// Attributes the changes that put a key. `floors` holds the revision observed before each operation
    /// started.
    pub(super) fn attribute_puts(&mut self, floors: &[Floor]) {
        let unattributed_ops = self.unattributed_ops();
        for position in self.unowned() {
            let Some((revision, key_changes)) = self.order.nth_revision(position) else { continue };
            let Some((key, value)) = key_changes.iter().find_map(as_put) else { continue };
            // All candidates are equally valid, because an unknown outcome has no upper time bound. The one
            // that started first constrains other operations least.
            let candidates =
                unattributed_ops.get(&(key, Some(value))).into_iter().flatten().copied().filter(|index| {
                    !self.inferred_revision.contains_key(index)
                        && floor_revision(floors, *index) < revision
                        && explains(self.operation(*index), self.order, revision)
                });
            if let Some(index) = candidates.min_by_key(|index| self.operation(*index).start) {
                self.set(position, Owner::Operation(index));
                self.inferred_revision.insert(index, revision);
            }
        }
    }

    /// Attributes the changes that only deleted keys. `ceilings` bounds the revision at each operation's
    /// completion.
    pub(super) fn attribute_deletes(&mut self, floors: &[Floor], ceilings: &Ceilings) {
        let unattributed_ops = self.unattributed_ops();
        for (key, positions) in self.unowned_deletes() {
            let mut candidates: Vec<(i64, i64, usize)> = unattributed_ops
                .get(&(key, None))
                .into_iter()
                .flatten()
                .map(|index| (floor_revision(floors, *index), self.deadline(*index, ceilings), *index))
                .collect();
            candidates.sort_unstable();
            self.attribute_in_order(&positions, &candidates);
        }
    }

    /// Returns the operations that may have written, got no revision, and are not yet attributed a change.
    fn unattributed_ops(&self) -> Index<'h> {
        self.index(|index, operation| {
            matches!(operation.outcome, Outcome::Unknown { .. } | Outcome::BaseWritten)
                && !self.inferred_revision.contains_key(&index)
        })
    }

    /// Returns the unattributed delete-only changes per key, as positions and revisions.
    fn unowned_deletes(&self) -> BTreeMap<&'h str, Vec<(usize, i64)>> {
        let mut by_key: BTreeMap<&str, Vec<(usize, i64)>> = BTreeMap::new();
        for position in self.unowned() {
            let Some((revision, key_changes)) = self.order.nth_revision(position) else { continue };
            if key_changes.iter().all(|key_change| key_change.event.record.is_none())
                && let Some(key_change) = key_changes.first()
            {
                by_key.entry(key_change.event.key.as_str()).or_default().push((position, revision));
            }
        }
        by_key
    }

    /// Assigns each change to the candidate with the earliest deadline. If this greedy choice leaves a change
    /// unattributed, so does every other.
    fn attribute_in_order(&mut self, positions: &[(usize, i64)], candidates: &[(i64, i64, usize)]) {
        let mut candidates = candidates.iter().peekable();
        let mut ready: BinaryHeap<Reverse<(i64, usize)>> = BinaryHeap::new();
        for (position, revision) in positions {
            while let Some((_, deadline, index)) = candidates.next_if(|(floor, ..)| floor < revision) {
                ready.push(Reverse((*deadline, *index)));
            }
            let mut unfit = Vec::new();
            while let Some(Reverse((deadline, index))) = ready.pop() {
                if deadline < *revision || self.inferred_revision.contains_key(&index) {
                    continue;
                }
                if explains(self.operation(index), self.order, *revision) {
                    self.set(*position, Owner::Operation(index));
                    self.inferred_revision.insert(index, *revision);
                    break;
                }
                unfit.push(Reverse((deadline, index)));
            }
            ready.extend(unfit);
        }
    }

    /// Returns the last revision at which an operation can have taken effect.
    fn deadline(&self, index: usize, ceilings: &Ceilings) -> i64 {
        let operation = self.operation(index);
        if operation.outcome == Outcome::BaseWritten { ceilings.at(operation.end) } else { i64::MAX }
    }

    /// Indexes the operations that satisfy `predicate`.
    fn index(&self, predicate: impl Fn(usize, &Operation) -> bool) -> Index<'h> {
        let mut found = Index::new();
        for (index, operation) in self.history.operations.iter().enumerate() {
            if predicate(index, operation) {
                for (key, effect) in possible_effects(&operation.request) {
                    let indexes = found.entry((key, effect.value())).or_default();
                    if indexes.last() != Some(&index) {
                        indexes.push(index);
                    }
                }
            }
        }
        found
    }

    /// Reports every unattributed change.
    pub(super) fn check_all_attributed(&self, floors: &[Floor], verdict: &mut Verdict) {
        let orphans = self.unowned();
        if orphans.is_empty() {
            return;
        }
        let suspects = self.index(|_, operation| !matches!(operation.outcome, Outcome::BaseFound { .. }));
        for position in orphans {
            let Some((revision, key_changes)) = self.order.nth_revision(position) else { continue };
            let Some(first) = key_changes.first() else { continue };
            let signature =
                (first.event.key.as_str(), first.event.record.as_ref().map(|record| record.value.as_str()));
            let suspects = suspects.get(&signature).map_or_default(Vec::as_slice);
            self.report_unattributed(revision, key_changes, suspects, floors, verdict);
        }
    }

    /// Reports an unattributed change, with the operations that come closest to explaining it.
    fn report_unattributed(
        &self,
        revision: i64,
        key_changes: &[KeyChange<'h>],
        suspects: &[usize],
        floors: &[Floor],
        verdict: &mut Verdict,
    ) {
        let fits = |index: &&usize| explains(self.operation(**index), self.order, revision);
        let failed = |index: &&usize| matches!(self.operation(**index).outcome, Outcome::Failed { .. });
        let key = key_changes.first().map(|key_change| key_change.event.key.as_str());
        let description = describe_changes(key_changes);
        if let Some(index) = suspects.iter().filter(failed).find(fits) {
            verdict.problem((CHECK, "failed-write"), key, &[*index], || {
                format!(
                    "revision {revision} is {description}, written by a request that was reported as failed"
                )
            });
        } else if let Some(index) = suspects.iter().find(fits) {
            let floor = floor_revision(floors, *index);
            let elsewhere = self
                .inferred_revision(*index)
                .or_else(|| TxnResponse::from_operation(self.operation(*index)).map(|txn| txn.revision));
            verdict.problem((CHECK, "unexplained-change"), key, &[*index], || match elsewhere {
                Some(elsewhere) => format!(
                    "revision {revision} is {description}, but the only matching request took effect at \
                     revision {elsewhere}"
                ),
                None => format!(
                    "revision {revision} is {description}, but the matching request cannot have made it: revision \
                     {floor} was observed before it started, or it completed before an earlier write started"
                ),
            });
        } else {
            let nearest: Vec<usize> = suspects.iter().copied().take(3).collect();
            verdict.problem((CHECK, "unexplained-change"), key, &nearest, || {
                format!("revision {revision} is {description}, but no request can have produced that from the previous state")
            });
        }
    }

    /// Computes the highest possible revision at each point in time.
    pub(super) fn ceilings(&self) -> Ceilings {
        let mut earliest: Vec<Nanos> = self
            .by_position
            .iter()
            .map(|owner| match owner {
                Owner::Operation(index) => self.operation(*index).start,
                Owner::Unattributed | Owner::Lease | Owner::LockService => 0,
            })
            .collect();
        // N deletions of a key need N distinct operations, whichever they are.
        let unattributed_ops = self.unattributed_ops();
        for (key, positions) in self.unowned_deletes() {
            let operations = unattributed_ops.get(&(key, None)).into_iter().flatten();
            let mut start: Vec<Nanos> = operations.map(|index| self.operation(*index).start).collect();
            start.sort_unstable();
            for ((position, _), start) in positions.iter().zip(start) {
                if let Some(slot) = earliest.get_mut(*position) {
                    *slot = start;
                }
            }
        }
        Ceilings::new(earliest.into_iter().zip(self.order.revisions().map(|(revision, _)| revision)))
    }
}

fn floor_revision(floors: &[Floor], index: usize) -> i64 {
    floors.get(index).map_or(0, |floor| floor.revision)
}

fn as_put<'h>(key_change: &KeyChange<'h>) -> Option<(&'h str, &'h str)> {
    key_change.event.record.as_ref().map(|record| (key_change.event.key.as_str(), record.value.as_str()))
}

/// Returns whether all changes are deletions of keys attached to the same lease.
pub(super) fn is_lease_expiry(key_changes: &[KeyChange<'_>]) -> bool {
    let lease_of = |key_change: &KeyChange<'_>| key_change.before.map_or(0, |before| before.lease);
    let lease = key_changes.first().map_or(0, lease_of);
    lease != 0
        && key_changes
            .iter()
            .all(|key_change| key_change.event.record.is_none() && lease_of(key_change) == lease)
}

/// Describes a revision's changes, for problem reports.
pub(super) fn describe_changes(key_changes: &[KeyChange<'_>]) -> String {
    let each: Vec<String> = key_changes
        .iter()
        .take(5)
        .map(|key_change| match &key_change.event.record {
            Some(record) if record.lease != 0 => {
                format!("{} = {:?} with lease {}", key_change.event.key, record.value, record.lease)
            }
            Some(record) => format!("{} = {:?}", key_change.event.key, record.value),
            None => format!("delete of {}", key_change.event.key),
        })
        .collect();
    each.join(", ")
}
