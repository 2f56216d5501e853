//! Keys set back by ordinary writes, in as few transactions as can be.
//!
//! A transaction holds one of its own for each key, which changes the key only if its modification revision
//! is still the one that was compared. So a key that somebody has written meanwhile stays as it is, and all
//! others of a transaction come back at one revision. The inner ones are grouped, since each list of a
//! transaction has a bound.

use std::mem;

use bytes::Bytes;
use kvorum_client::{
    Compare, Error, Operation, OperationResult, Put, Range, Relation, Target, Txn, TxnAnswer,
};
use serde_json::Value;

use super::choice::{Named, Wish};
use super::compare::Difference;
use crate::failure::Failure;

/// Keys of one transaction: the cluster remembers the answer to so many for a call whose answer was lost.
const KEYS_AT_ONCE: usize = 2_000;
/// Bytes of one transaction, about: with room for what JSON adds, half of what nodes take at once.
const BYTES_AT_ONCE: usize = 3 << 20;
/// Bytes that a key takes besides itself and its value.
const BYTES_OF_ONE: usize = 200;

/// Refusals of a transaction for its size, which halves of it may not meet.
const TOO_MUCH: [&str; 4] = ["too_large", "too_many_operations", "deletion_too_large", "scan_too_large"];

/// A key that is to be set back.
#[derive(Debug, Clone)]
struct Change {
    key: Bytes,
    /// The modification revision that it must still have; zero if it must not exist.
    expected: i64,
    /// The value and the lease that come back; `None` deletes the key.
    past: Option<(Bytes, Option<i64>)>,
}

impl Change {
    fn bytes(&self) -> usize {
        let value = self.past.as_ref().map_or(0, |(value, _)| value.len());
        2 * self.key.len() + value + BYTES_OF_ONE
    }

    fn guarded(&self) -> Operation {
        let unchanged = Compare::new(&self.key, Relation::Equal, Target::ModRevision(self.expected));
        let write = match &self.past {
            Some((value, lease)) => {
                let (key, value) = (self.key.clone(), Some(value.clone()));
                Operation::Put(Put { key, value, lease: *lease, ..Put::default() })
            }
            None => Operation::delete(Range::Key(self.key.clone())),
        };
        Operation::Txn(Txn::new().when(unchanged).then(write))
    }
}

/// Keys that have come back at one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) revision: i64,
    pub(super) keys: u64,
}

/// Sets keys back, and knows how far it has come.
pub(super) struct Writer<'a> {
    wish: &'a Wish,
    waiting: Vec<Change>,
    bytes: usize,
    pub(super) parts: Vec<Part>,
    /// Keys that somebody has written meanwhile, or whose lease has ended meanwhile.
    pub(super) left_alone: Named,
    /// Keys that have come back without the lease that they had.
    pub(super) without_lease: u64,
}

impl<'a> Writer<'a> {
    pub(super) fn new(wish: &'a Wish) -> Self {
        Self {
            wish,
            waiting: Vec::new(),
            bytes: 0,
            parts: Vec::new(),
            left_alone: Named::default(),
            without_lease: 0,
        }
    }

    /// How many keys have come back.
    pub(super) fn written(&self) -> u64 {
        self.parts.iter().map(|part| part.keys).sum()
    }

    /// Whether no more keys go with those that wait to be written.
    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= KEYS_AT_ONCE || self.bytes >= BYTES_AT_ONCE
    }

    /// Adds a key that is to be as in the state `to` of the difference, and was compared with `from`.
    pub(super) async fn add(&mut self, difference: Difference) -> Result<(), Failure> {
        let has_lost_lease = self.wish.has_lost_lease(&difference).await?;
        self.without_lease += u64::from(has_lost_lease);
        let Difference { key, from, to } = difference;
        let past = to.map(|item| (item.value.unwrap_or_default(), item.lease.filter(|_| !has_lost_lease)));
        let change = Change { key, expected: from.map_or(0, |from| from.mod_revision), past };
        self.bytes += change.bytes();
        self.waiting.push(change);
        Ok(())
    }

    /// Writes what waits: all at one revision, unless the cluster takes only less at once.
    pub(super) async fn write(&mut self) -> Result<(), Failure> {
        self.bytes = 0;
        let mut waiting = vec![mem::take(&mut self.waiting)];
        while let Some(mut changes) = waiting.pop() {
            if changes.is_empty() {
                continue;
            }
            let outcome = self.wish.client.txn(&transaction(&changes)).await;
            match outcome {
                Ok(answer) => self.note(changes, &answer)?,
                Err(Error::Api { code, .. }) if changes.len() > 1 && TOO_MUCH.contains(&code.as_str()) => {
                    let second = changes.split_off(changes.len() / 2);
                    waiting.extend([second, changes]);
                }
                Err(Error::Api { code, details, .. })
                    if code == "lease_not_found" && self.detach(&mut changes, details.get("lease")) =>
                {
                    waiting.push(changes);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Takes the changes with a lease that has ended since out, or only their lease if that is wanted.
    /// Answers whether any had it.
    fn detach(&mut self, changes: &mut Vec<Change>, ended: Option<&Value>) -> bool {
        let Some(ended) = ended.and_then(Value::as_i64) else { return false };
        let mut had_it = false;
        changes.retain_mut(|change| {
            if change.past.as_mut().and_then(|(_, lease)| lease.take_if(|lease| *lease == ended)).is_none() {
                return true;
            }
            had_it = true;
            if self.wish.ended_leases {
                self.without_lease += 1;
            } else {
                self.left_alone.add(change.key.clone());
            }
            self.wish.ended_leases
        });
        had_it
    }

    /// Notes what came of a transaction.
    fn note(&mut self, changes: Vec<Change>, answer: &TxnAnswer) -> Result<(), Failure> {
        let done: Vec<bool> = answer.results.iter().flat_map(inner).map(succeeded).collect();
        if done.len() != changes.len() {
            let message = format!("{} keys were written, and {} are answered for", changes.len(), done.len());
            return Err(Failure::failed("protocol", message));
        }
        let keys = done.iter().filter(|done| **done).count() as u64;
        if keys > 0 {
            self.parts.push(Part { revision: answer.revision, keys });
        }
        for (change, _) in changes.into_iter().zip(done).filter(|(_, done)| !done) {
            self.left_alone.add(change.key);
        }
        Ok(())
    }
}

/// One transaction of many, as wide as it is deep.
fn transaction(changes: &[Change]) -> Txn {
    let width = changes.len().isqrt() + 1;
    changes.chunks(width).fold(Txn::new(), |all, group| {
        all.then(Operation::Txn(group.iter().fold(Txn::new(), |group, change| group.then(change.guarded()))))
    })
}

/// The results of the transactions within one.
fn inner(result: &OperationResult) -> &[OperationResult] {
    match result {
        OperationResult::Txn { results, .. } => results,
        OperationResult::Put { .. } | OperationResult::Delete { .. } | OperationResult::Get { .. } => &[],
    }
}

fn succeeded(result: &OperationResult) -> bool {
    matches!(result, OperationResult::Txn { succeeded: true, .. })
}
