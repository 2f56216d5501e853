//! Restores keys with ordinary writes, in as few transactions as possible.
//!
//! Each key gets a nested transaction that changes it only if its `mod_revision` is still the one that was
//! compared. A key that another client has written since stays unchanged, and all other keys in the
//! transaction are restored at one revision.
//!
//! That guard cannot detect a put followed by a delete, so the history is checked before each transaction,
//! and again afterwards for the revisions in between. Each leased key is created in its own transaction: lock
//! waiters that shared a create revision would all be first in the queue.

use std::mem;
use std::ops::RangeInclusive;

use bytes::Bytes;
use kvorum_client::{Error, ErrorCode, OperationResult, TxnResponse};
use kvorum_undo::Difference;
use serde_json::Value;

use super::change::{Change, SIZE_LIMIT_CODES, each_if_unchanged};
use super::deletions::Deletions;
use super::state::current_revision;
use super::undo_selection::{KeySample, UndoSpec};
use crate::failure::Failure;
use crate::one_per_revision::SplitKeys;

/// Maximum keys per transaction. The cluster retains a response of this size, so a retry can recover it if it
/// is lost.
const MAX_TXN_KEYS: usize = 2_000;
/// Approximate size limit of a transaction. With JSON overhead, this is half of what nodes accept.
const MAX_TXN_BYTES: usize = 3 << 20;
/// Per-key overhead in bytes, excluding the key and value.
const KEY_OVERHEAD_BYTES: usize = 200;

/// Size of a set of changes as one transaction.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct TxnSize {
    keys: usize,
    bytes: usize,
    /// Set if one of the changes needs its own revision.
    is_exclusive: bool,
}

impl TxnSize {
    pub(super) fn add(&mut self, difference: &Difference) {
        let value = difference.to.as_ref().map_or(0, |item| item.value().len());
        self.keys += 1;
        self.bytes += 2 * difference.key.len() + value + KEY_OVERHEAD_BYTES;
        self.is_exclusive |= difference.queue_position().is_some();
    }

    pub(super) fn exceeds_transaction(self) -> bool {
        self.keys > 1 && (self.keys > MAX_TXN_KEYS || self.bytes > MAX_TXN_BYTES || self.is_exclusive)
    }
}

/// The keys restored at one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WrittenBatch {
    pub(super) revision: i64,
    pub(super) keys: u64,
}

/// Restores keys and tracks progress.
pub(super) struct Writer<'a> {
    spec: &'a UndoSpec,
    pending: Vec<Change>,
    size: TxnSize,
    /// The deletions since the preview.
    deletions: Deletions<'a>,
    /// Fails before the first write if a compaction may hide deletions since the preview.
    pub(super) stops_if_uncertain: bool,
    /// The keys that each get their own revision.
    pub(super) split: SplitKeys,
    /// Whether the undo changes any of those.
    pub(super) one_per_revision: bool,
    pub(super) batches: Vec<WrittenBatch>,
    /// Keys that were concurrently written, or whose lease expired during the undo.
    pub(super) conflicts: KeySample,
    /// Number of keys restored without their original lease.
    pub(super) without_lease: u64,
}

impl<'a> Writer<'a> {
    pub(super) fn new(spec: &'a UndoSpec) -> Self {
        Self {
            spec,
            pending: Vec::new(),
            size: TxnSize::default(),
            deletions: Deletions::new(&spec.client, &spec.keys.key, spec.now.revision()),
            stops_if_uncertain: false,
            split: SplitKeys::NONE,
            one_per_revision: false,
            batches: Vec::new(),
            conflicts: KeySample::default(),
            without_lease: 0,
        }
    }

    /// Returns the number of keys restored.
    pub(super) fn written(&self) -> u64 {
        self.batches.iter().map(|batch| batch.keys).sum()
    }

    /// Returns the revisions that were written, as one range if each has one key.
    pub(super) fn revisions(&self) -> impl Iterator<Item = RangeInclusive<i64>> {
        // With a revision for each key, other clients' writes would leave too many ranges to list.
        let runs = self.batches.chunk_by(|_, _| self.one_per_revision);
        runs.filter_map(|run| Some(run.first()?.revision..=run.last()?.revision))
    }

    /// Returns whether a compaction may have hidden the deletion of a key that was then restored.
    pub(super) fn is_uncertain(&self) -> bool {
        self.deletions.is_uncertain
    }

    /// Returns the revision up to which no client has deleted a key since the preview, if that is certain.
    pub(super) fn no_deletions_until(&self) -> Option<i64> {
        self.deletions.none_until()
    }

    /// Returns whether `difference` fits in one transaction with the pending changes.
    pub(super) fn fits(&self, difference: &Difference) -> bool {
        let mut size = self.size;
        size.add(difference);
        size.is_exclusive |= self.split.contains(&difference.key);
        !size.exceeds_transaction()
    }

    /// Queues a change from the difference's `from` state, which guards it, to its `to` state.
    pub(super) async fn add(&mut self, difference: Difference) -> Result<(), Failure> {
        let lease_expired = match difference.past_lease() {
            Some(lease) => self.spec.has_expired(lease).await?,
            None => false,
        };
        self.size.add(&difference);
        self.size.is_exclusive |= self.split.contains(&difference.key);
        self.pending.push(Change::new(difference, lease_expired));
        Ok(())
    }

    /// Writes the pending changes at one revision, or splits them if the cluster rejects the size.
    pub(super) async fn write(&mut self) -> Result<(), Failure> {
        self.size = TxnSize::default();
        let mut pending = vec![mem::take(&mut self.pending)];
        while let Some(mut changes) = pending.pop() {
            self.drop_deleted(&mut changes).await?;
            if changes.is_empty() {
                continue;
            }

            // If the transaction is too large or names an expired lease, adjust its changes and queue them again.
            let outcome = self.spec.client.txn(&each_if_unchanged(&changes)).await;
            match outcome {
                Ok(response) => {
                    let written = self.record_outcome(changes, &response)?;
                    self.revert_deleted(&written, response.revision).await?;
                }
                Err(Error::Api { code, .. }) if changes.len() > 1 && SIZE_LIMIT_CODES.contains(&code) => {
                    let second = changes.split_off(changes.len() / 2);
                    pending.extend([second, changes]);
                }
                Err(Error::Api { code, details, .. })
                    if code == ErrorCode::LeaseNotFound
                        && self.detach(&mut changes, details.get("lease")) =>
                {
                    pending.push(changes);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Skips the keys that a client has put and deleted since the preview.
    async fn drop_deleted(&mut self, changes: &mut Vec<Change>) -> Result<(), Failure> {
        let absent = absent_keys(changes);
        if absent.is_empty() {
            return Ok(());
        }
        self.deletions.advance(current_revision(&self.spec.client, &self.spec.keys).await?).await?;
        let deleted = self.deletions.find_deleted(&absent).await?;
        if self.deletions.is_uncertain && self.stops_if_uncertain && self.batches.is_empty() {
            return Err(uncertain());
        }
        for change in changes.extract_if(.., |change| deleted.contains(&change.key)) {
            self.conflicts.add(change.key);
        }
        Ok(())
    }

    /// Deletes the keys again that a client put and deleted between the last check and the transaction at
    /// `revision`, which applied `written`.
    async fn revert_deleted(&mut self, written: &[Change], revision: i64) -> Result<(), Failure> {
        if written.is_empty() {
            return Ok(());
        }
        if self.deletions.advance(revision - 1).await? {
            let deleted = self.deletions.find_deleted(&absent_keys(written)).await?;
            let deletion = |key| Change { key, expected: revision, to: None, lease_expired: false };
            let deletions: Vec<_> = deleted.into_iter().map(deletion).collect();
            if !deletions.is_empty() {
                self.spec.client.txn(&each_if_unchanged(&deletions)).await?;
            }
            if let Some(batch) = self.batches.last_mut() {
                batch.keys -= deletions.len() as u64;
            }
            self.batches.pop_if(|batch| batch.keys == 0);
            for change in deletions {
                self.conflicts.add(change.key);
            }
        }
        self.deletions.skip_own(revision);
        Ok(())
    }

    /// Drops the changes whose lease has just expired, or only their lease with `--include-expired`. Returns
    /// whether any change had that lease.
    fn detach(&mut self, changes: &mut Vec<Change>, expired: Option<&Value>) -> bool {
        let Some(expired) = expired.and_then(Value::as_i64) else { return false };
        let mut found = false;
        changes.retain_mut(|change| {
            if change.to.as_mut().and_then(|(_, lease)| lease.take_if(|lease| *lease == expired)).is_none() {
                return true;
            }
            found = true;
            change.lease_expired = true;
            if !self.spec.rules.include_expired {
                self.conflicts.add(change.key.clone());
            }
            self.spec.rules.include_expired
        });
        found
    }

    /// Records the outcome of a transaction and returns the changes that it applied.
    fn record_outcome(
        &mut self,
        changes: Vec<Change>,
        response: &TxnResponse,
    ) -> Result<Vec<Change>, Failure> {
        let applied: Vec<bool> = response.results.iter().flat_map(nested_results).map(succeeded).collect();
        if applied.len() != changes.len() {
            let message =
                format!("sent {} keys, but the response has {} results", changes.len(), applied.len());
            return Err(Failure::failed(ErrorCode::Protocol, message));
        }
        let keys = applied.iter().filter(|applied| **applied).count() as u64;
        if keys > 0 {
            self.batches.push(WrittenBatch { revision: response.revision, keys });
        }
        let mut written = Vec::new();
        for (change, applied) in changes.into_iter().zip(applied) {
            if applied {
                self.without_lease += u64::from(change.lease_expired);
                written.push(change);
            } else {
                self.conflicts.add(change.key);
            }
        }
        Ok(written)
    }
}

/// Explains why an undo may restore a key that was deleted on purpose.
pub(super) const UNCERTAIN: &str = "the history has been compacted, so a later put and delete of these keys by another client cannot be detected";

/// Returns the failure that stops an undo so that the user can decide whether to continue.
pub(super) fn uncertain() -> Failure {
    Failure::failed(ErrorCode::Compacted, UNCERTAIN)
}

/// Returns the keys that the changes expect to be absent.
fn absent_keys(changes: &[Change]) -> Vec<Bytes> {
    changes.iter().filter(|change| change.expected == 0).map(|change| change.key.clone()).collect()
}

/// Returns the results of a nested transaction.
fn nested_results(result: &OperationResult) -> &[OperationResult] {
    if let OperationResult::Txn { results, .. } = result { results } else { &[] }
}

fn succeeded(result: &OperationResult) -> bool {
    matches!(result, OperationResult::Txn { succeeded: true, .. })
}
