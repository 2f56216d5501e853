//! A planned write of one key, and the transactions that make such writes only if the keys are unchanged.
//!
//! The operations are nested in groups, because each list of a transaction has a length limit.

use bytes::Bytes;
use kvorum_client::{Compare, ErrorCode, Get, Operation, Put, Range, Relation, Target, Txn};
use kvorum_undo::Difference;

/// Error codes of transactions rejected for their size.
pub(super) const SIZE_LIMIT_CODES: [ErrorCode; 5] = [
    ErrorCode::TooLarge,
    ErrorCode::TooManyOperations,
    ErrorCode::DeletionTooLarge,
    ErrorCode::RewriteTooLarge,
    ErrorCode::ScanTooLarge,
];

/// The error with which the cluster rejects an [`all_or_nothing`] transaction if one of its keys has changed.
pub(super) const CONFLICT: ErrorCode = ErrorCode::FutureRevision;

/// A key to write or delete.
#[derive(Debug, Clone)]
pub(super) struct Change {
    pub(super) key: Bytes,
    /// The `mod_revision` that the key must still have; zero if it must not exist.
    pub(super) expected: i64,
    /// The value and lease to write; `None` deletes the key.
    pub(super) to: Option<(Bytes, Option<i64>)>,
    /// Set if the key is restored without its original lease.
    pub(super) lease_expired: bool,
}

impl Change {
    /// Returns the change from the difference's `from` state, which guards it, to its `to` state.
    pub(super) fn new(Difference { key, from, to }: Difference, lease_expired: bool) -> Self {
        let to = to.map(|item| (item.value.unwrap_or_default(), item.lease.filter(|_| !lease_expired)));
        Self { key, expected: from.map_or(0, |from| from.mod_revision), to, lease_expired }
    }

    /// Returns the value to write, which is empty for a deletion.
    pub(super) fn value(&self) -> &[u8] {
        self.to.as_ref().map_or(&[], |(value, _)| value)
    }

    /// Adds the guard and the write to `txn`.
    fn add_to(&self, txn: Txn) -> Txn {
        let unchanged = Compare::new(&self.key, Relation::Equal, Target::ModRevision(self.expected));
        let key = self.key.clone();
        let write = match &self.to {
            Some((value, lease)) => {
                Operation::Put(Put { key, value: Some(value.clone()), lease: *lease, ..Put::default() })
            }
            None => Operation::delete(Range::Key(key)),
        };
        txn.when(unchanged).then(write)
    }
}

/// Builds a transaction that makes each change whose key is unchanged. It has about √n groups of √n nested
/// transactions, one for each change.
pub(super) fn each_if_unchanged(changes: &[Change]) -> Txn {
    let guarded = changes.iter().map(|change| change.add_to(Txn::new()));
    nest(group(guarded, changes.len().isqrt() + 1))
}

/// Builds a transaction that makes all changes, or fails with [`CONFLICT`] if any of their keys has changed.
///
/// Compares can guard only the operations of their own group. But the cluster validates all chosen branches before it
/// executes any, so a group whose compares fail rejects the whole transaction by reading a revision that never exists.
pub(super) fn all_or_nothing(changes: &[Change]) -> Txn {
    // With three levels, the largest transaction that a cluster accepts stays within the default `max_txn_ops`.
    let width = (1..usize::MAX).find(|width| width.pow(3) >= changes.len()).unwrap_or(1);
    let guarded = changes.chunks(width).filter_map(|changes| {
        // The user may read this key, unlike a fixed one.
        let range = Range::Key(changes.first()?.key.clone());
        let abort = Operation::Get(Get { range, revision: Some(i64::MAX), ..Get::default() });
        Some(changes.iter().fold(Txn::new(), |txn, change| change.add_to(txn)).otherwise(abort))
    });
    nest(group(guarded, width))
}

/// Nests `txns` in groups of `width`.
fn group(txns: impl Iterator<Item = Txn>, width: usize) -> impl Iterator<Item = Txn> {
    let mut txns = txns.peekable();
    std::iter::from_fn(move || txns.peek().is_some().then(|| nest(txns.by_ref().take(width))))
}

/// Returns a transaction that executes all of `txns`.
fn nest(txns: impl Iterator<Item = Txn>) -> Txn {
    txns.map(Operation::Txn).fold(Txn::new(), Txn::then)
}
