//! Request validation: etcd's rules for transactions, and the configured limits.
//!
//! Validation depends only on the request, so every node gives the same result regardless of its state. The
//! main rule is that no key is modified twice: a revision holds at most one change per key, and historical
//! reads rely on that. etcd accepts some put and delete pairs on one key in nested transactions, depending on
//! their order; Kvorum rejects them in any order.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvorum_config::{KEY_BYTES_CEILING, Limits};
use kvorum_core::command::{MAX_TXN_DEPTH, Op, Txn};
use kvorum_core::error::Error;
use kvorum_core::keyspace::{KeyRange, KeySet, RangeRequest};

/// Maximum number of compares and operations at all depths of a transaction, unless `max_txn_ops` allows a
/// flat one to have more. `max_txn_ops` limits each path through the nesting, and not their number.
const MAX_TOTAL_OPS: usize = 32_768;
/// Maximum length of the start or end of a range in a write.
const MAX_BOUND_BYTES: usize = KEY_BYTES_CEILING + 1;

/// Validates the key of a put.
pub(super) fn check_key(key: &[u8], limits: &Limits) -> Result<(), Error> {
    check_key_within(key, limits.max_key_bytes)
}

/// Validates the key of a delete. `max_key_bytes` does not apply, because the key may come from a restore,
/// another node or an earlier configuration.
pub(super) fn check_deleted_key(key: &[u8]) -> Result<(), Error> {
    check_key_within(key, KEY_BYTES_CEILING)
}

fn check_key_within(key: &[u8], limit: usize) -> Result<(), Error> {
    if key.is_empty() {
        return Err(empty_key());
    }
    if key.len() > limit {
        return Err(Error::TooLarge { what: "the key", size: key.len(), limit, option: "max_key_bytes" });
    }
    Ok(())
}

/// Validates the length of a put's value.
pub(super) fn check_value(size: usize, limits: &Limits) -> Result<(), Error> {
    if size <= limits.max_value_bytes {
        return Ok(());
    }
    Err(Error::TooLarge { what: "the value", size, limit: limits.max_value_bytes, option: "max_value_bytes" })
}

/// Validates a range request.
pub(super) fn check_range(request: &RangeRequest) -> Result<(), Error> {
    check_key_range(&request.keys)
}

/// Validates a transaction, read-only or not.
///
/// # Errors
/// Returns the first violation, in etcd's order: [`Error::TooManyOperations`], then [`Error::Invalid`] or
/// [`Error::TooLarge`] for each key and value, and last [`Error::DuplicateKey`].
pub(super) fn check_txn(txn: &Txn, limits: &Limits) -> Result<(), Error> {
    check_operations(txn, limits, 0, 1)?;

    check_total_ops(txn.total_ops(), limits)?;
    if !txn.is_read_only() {
        check_bounds(txn)?;
    }

    write_set(&txn.success)?;
    write_set(&txn.failure)?;
    Ok(())
}

/// Validates the number of compares and operations at all depths of a transaction.
pub(super) fn check_total_ops(count: usize, limits: &Limits) -> Result<(), Error> {
    // A flat transaction has three lists.
    let limit = MAX_TOTAL_OPS.max(3 * limits.max_txn_ops);
    if count > limit {
        return Err(Error::TooManyOperations { count, limit });
    }
    Ok(())
}

/// Rejects a range bound that is longer than the successor of any key. Apply copies and compares the bounds
/// of a range many times.
fn check_bounds(txn: &Txn) -> Result<(), Error> {
    for compare in &txn.compares {
        check_bound_size(&compare.keys)?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(_) => {}
            Op::Delete(delete) => check_bound_size(&delete.keys)?,
            Op::Range(request) => check_bound_size(&request.keys)?,
            Op::Txn(nested) => check_bounds(nested)?,
        }
    }
    Ok(())
}

fn check_bound_size(keys: &KeyRange) -> Result<(), Error> {
    let size = match keys {
        KeyRange::One(_) => 0,
        KeyRange::From(start) => start.len(),
        KeyRange::Between { start, end } => start.len().max(end.len()),
    };
    if size <= MAX_BOUND_BYTES {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the start or end of a range has {size} bytes; a write allows {MAX_BOUND_BYTES}"
    )))
}

/// Rejects an empty single key. A range may start at the empty key, which sorts before all keys.
fn check_key_range(keys: &KeyRange) -> Result<(), Error> {
    match keys {
        KeyRange::One(key) if key.is_empty() => Err(empty_key()),
        KeyRange::One(_) | KeyRange::From(_) | KeyRange::Between { .. } => Ok(()),
    }
}

fn empty_key() -> Error {
    Error::Invalid("the key is empty; it must have at least one byte".to_owned())
}

/// Checks the operation count, nesting depth, keys and values. `outer_ops` is the part of the limit used by
/// the enclosing transactions, each of which counts as its longest list.
fn check_operations(txn: &Txn, limits: &Limits, outer_ops: usize, depth: usize) -> Result<(), Error> {
    let count = outer_ops + txn.compares.len().max(txn.success.len()).max(txn.failure.len());
    let limit = limits.max_txn_ops;
    if count > limit {
        return Err(Error::TooManyOperations { count, limit });
    }
    if depth > MAX_TXN_DEPTH {
        return Err(Error::txn_too_deep());
    }

    for compare in &txn.compares {
        check_key_range(&compare.keys)?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => {
                check_key(&put.key, limits)?;
                check_value(put.value.as_ref().map_or(0, Bytes::len), limits)?;
            }
            Op::Delete(delete) => match &delete.keys {
                KeyRange::One(key) => check_deleted_key(key)?,
                KeyRange::From(_) | KeyRange::Between { .. } => {}
            },
            Op::Range(request) => check_range(request)?,
            Op::Txn(nested) => check_operations(nested, limits, count, depth + 1)?,
        }
    }
    Ok(())
}

/// Returns every key that `ops` may modify, over all nested branches.
///
/// # Errors
/// [`Error::DuplicateKey`] if a key may be modified twice.
fn write_set(ops: &[Op]) -> Result<WriteSet, Error> {
    let mut all = WriteSet::default();
    for op in ops {
        let mut next = WriteSet::default();
        match op {
            Op::Range(_) => continue,
            Op::Put(put) => {
                next.puts.insert(put.key.clone());
            }
            Op::Delete(delete) => next.deletes.add(&delete.keys),
            // Only one branch runs, so both may modify the same keys.
            Op::Txn(txn) => next = write_set(&txn.success)?.union(write_set(&txn.failure)?),
        }
        if all.overlaps(&next) {
            return Err(Error::DuplicateKey);
        }
        all = all.union(next);
    }
    Ok(all)
}

#[derive(Debug, Default)]
struct WriteSet {
    puts: BTreeSet<Bytes>,
    deletes: KeySet,
}

impl WriteSet {
    fn len(&self) -> usize {
        self.puts.len() + self.deletes.len()
    }

    /// Returns whether applying both would modify a key twice. Two deletes do not conflict, because the
    /// second is a no-op.
    fn overlaps(&self, other: &Self) -> bool {
        let (small, large) = if self.len() < other.len() { (self, other) } else { (other, self) };
        small.puts.iter().any(|key| large.puts.contains(key) || large.deletes.contains(key))
            || small.deletes.intersects(&large.puts)
    }

    /// Merges the smaller set into the larger, so that deep nesting costs no more than a flat list of
    /// operations.
    fn union(self, other: Self) -> Self {
        let (small, mut large) = if self.len() < other.len() { (self, other) } else { (other, self) };
        large.puts.extend(small.puts);
        large.deletes.add_all(small.deletes);
        large
    }
}

#[cfg(test)]
mod tests;
