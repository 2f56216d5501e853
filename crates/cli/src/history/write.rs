//! Keys set back by ordinary writes, in as few transactions as can be.
//!
//! A transaction holds one of its own for each key, which changes the key only if its modification revision
//! is still the one that was compared. So a key that somebody has written meanwhile stays as it is, and all
//! others of a transaction come back at one revision. The inner ones are grouped, since each list of a
//! transaction has a bound.
//!
//! That guard cannot see a put followed by a delete, so the history is checked before each transaction, and
//! again after it for the revisions in between. A leased key is created by a transaction of its own:
//! contenders for a lock that shared a create revision would each be first in the queue.

use std::mem;

use bytes::Bytes;
use kvorum_client::{
    Compare, Error, Operation, OperationResult, Put, Range, Relation, Target, Txn, TxnAnswer,
};
use serde_json::Value;

use super::compare::Difference;
use super::deletions::Deletions;
use super::state::current_revision;
use super::undo_plan::{Named, Wish};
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
    /// The key comes back without the lease that it had.
    has_lost_lease: bool,
}

/// The size of some changes, as one transaction.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Load {
    keys: usize,
    bytes: usize,
    /// One of the changes needs a revision of its own.
    is_exclusive: bool,
}

impl Load {
    pub(super) fn add(&mut self, difference: &Difference) {
        let value = difference.to.as_ref().map_or(0, |item| item.value().len());
        self.keys += 1;
        self.bytes += 2 * difference.key.len() + value + BYTES_OF_ONE;
        self.is_exclusive |= difference.queue_position().is_some();
    }

    pub(super) fn exceeds_transaction(self) -> bool {
        self.keys > 1 && (self.keys > KEYS_AT_ONCE || self.bytes > BYTES_AT_ONCE || self.is_exclusive)
    }
}

impl Change {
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
    load: Load,
    /// The deletions since the preview.
    deletions: Deletions<'a>,
    /// Fails before the first write if a compaction may hide deletions since the preview.
    pub(super) stops_if_uncertain: bool,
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
            load: Load::default(),
            deletions: Deletions::new(&wish.client, &wish.prefix, wish.now.revision()),
            stops_if_uncertain: false,
            parts: Vec::new(),
            left_alone: Named::default(),
            without_lease: 0,
        }
    }

    /// How many keys have come back.
    pub(super) fn written(&self) -> u64 {
        self.parts.iter().map(|part| part.keys).sum()
    }

    /// Returns whether a compaction may have hidden the deletion of a key that was then restored.
    pub(super) fn is_uncertain(&self) -> bool {
        self.deletions.is_uncertain
    }

    /// Returns the revision up to which no client has deleted a key since the preview, if that is certain.
    pub(super) fn no_deletions_until(&self) -> Option<i64> {
        self.deletions.none_until()
    }

    /// Returns whether `difference` fits into one transaction with the changes that wait to be written.
    pub(super) fn takes(&self, difference: &Difference) -> bool {
        let mut load = self.load;
        load.add(difference);
        !load.exceeds_transaction()
    }

    /// Adds a key that is to be as in the state `to` of the difference, and was compared with `from`.
    pub(super) async fn add(&mut self, difference: Difference) -> Result<(), Failure> {
        let has_lost_lease = self.wish.has_lost_lease(&difference).await?;
        self.load.add(&difference);
        let Difference { key, from, to } = difference;
        let past = to.map(|item| (item.value.unwrap_or_default(), item.lease.filter(|_| !has_lost_lease)));
        self.waiting.push(Change {
            key,
            expected: from.map_or(0, |from| from.mod_revision),
            past,
            has_lost_lease,
        });
        Ok(())
    }

    /// Writes what waits: all at one revision, unless the cluster takes only less at once.
    pub(super) async fn write(&mut self) -> Result<(), Failure> {
        self.load = Load::default();
        let mut waiting = vec![mem::take(&mut self.waiting)];
        while let Some(mut changes) = waiting.pop() {
            self.drop_deleted(&mut changes).await?;
            if changes.is_empty() {
                continue;
            }
            let outcome = self.wish.client.txn(&transaction(&changes)).await;
            match outcome {
                Ok(answer) => {
                    let written = self.note(changes, &answer)?;
                    self.revert_deleted(&written, answer.revision).await?;
                }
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

    /// Leaves alone the keys that a client has put and deleted since the preview.
    async fn drop_deleted(&mut self, changes: &mut Vec<Change>) -> Result<(), Failure> {
        let absent = absent_keys(changes);
        if absent.is_empty() {
            return Ok(());
        }
        self.deletions.advance(current_revision(&self.wish.client, &self.wish.prefix).await?).await?;
        let deleted = self.deletions.among(&absent).await?;
        if self.deletions.is_uncertain && self.stops_if_uncertain && self.parts.is_empty() {
            return Err(uncertain());
        }
        for change in changes.extract_if(.., |change| deleted.contains(&change.key)) {
            self.left_alone.add(change.key);
        }
        Ok(())
    }

    /// Deletes again the keys that a client put and deleted between the last check and the transaction at
    /// `revision`, which made the changes `written`.
    async fn revert_deleted(&mut self, written: &[Change], revision: i64) -> Result<(), Failure> {
        if written.is_empty() {
            return Ok(());
        }
        if self.deletions.advance(revision - 1).await? {
            let deleted = self.deletions.among(&absent_keys(written)).await?;
            let deletion = |key| Change { key, expected: revision, past: None, has_lost_lease: false };
            let deletions: Vec<_> = deleted.into_iter().map(deletion).collect();
            if !deletions.is_empty() {
                self.wish.client.txn(&transaction(&deletions)).await?;
            }
            if let Some(part) = self.parts.last_mut() {
                part.keys -= deletions.len() as u64;
            }
            self.parts.pop_if(|part| part.keys == 0);
            for change in deletions {
                self.left_alone.add(change.key);
            }
        }
        self.deletions.skip_own(revision);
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
            change.has_lost_lease = true;
            if !self.wish.include_expired {
                self.left_alone.add(change.key.clone());
            }
            self.wish.include_expired
        });
        had_it
    }

    /// Records the outcome of a transaction, and returns the changes that it made.
    fn note(&mut self, changes: Vec<Change>, answer: &TxnAnswer) -> Result<Vec<Change>, Failure> {
        let done: Vec<bool> = answer.results.iter().flat_map(inner).map(succeeded).collect();
        if done.len() != changes.len() {
            let message = format!("{} keys were written, and {} are answered for", changes.len(), done.len());
            return Err(Failure::failed("protocol", message));
        }
        let keys = done.iter().filter(|done| **done).count() as u64;
        if keys > 0 {
            self.parts.push(Part { revision: answer.revision, keys });
        }
        let mut written = Vec::new();
        for (change, done) in changes.into_iter().zip(done) {
            if done {
                self.without_lease += u64::from(change.has_lost_lease);
                written.push(change);
            } else {
                self.left_alone.add(change.key);
            }
        }
        Ok(written)
    }
}

/// The reason why an undo may restore a key that was deleted on purpose.
pub(super) const UNCERTAIN: &str = "a compaction removed the history that shows whether a client has put and deleted some of these keys since";

/// Returns the failure of an undo that stops so that the user can decide whether to go on.
pub(super) fn uncertain() -> Failure {
    Failure::failed("compacted", UNCERTAIN)
}

/// Returns the keys that the changes expect to be absent.
fn absent_keys(changes: &[Change]) -> Vec<Bytes> {
    changes.iter().filter(|change| change.expected == 0).map(|change| change.key.clone()).collect()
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
