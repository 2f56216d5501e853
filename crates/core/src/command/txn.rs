//! Transactions (etcd's `Txn`): compares followed by one of two lists of operations, all at one revision.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::json_bytes;
use crate::codec::{DecodeError, Encode, Reader, Writer as _};
use crate::keyspace::{KeyRange, RangeRequest, RevisionBounds, Sort, SortBy};

pub use kvorum_api::MAX_TXN_DEPTH;

/// Executes `success` if all compares hold, else `failure`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// Conditions on the state before the transaction.
    pub compares: Vec<Compare>,
    /// Operations to execute if all compares hold. Each sees the effects of earlier ones.
    pub success: Vec<Op>,
    /// Operations to execute otherwise.
    pub failure: Vec<Op>,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// Sets a key.
    Put(PutOp),
    /// Deletes a range of keys.
    Delete(DeleteOp),
    /// Reads a range of keys.
    Range(RangeRequest),
    /// Runs a nested transaction at the same revision. Its compares also see the state before the outermost
    /// transaction.
    Txn(Txn),
}

/// Sets a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutOp {
    /// The key.
    #[serde(with = "json_bytes")]
    pub key: Bytes,
    /// The value; `None` keeps the current value, and the key must exist.
    #[serde(with = "json_bytes::option")]
    pub value: Option<Bytes>,
    /// The lease to attach, or zero for none; `None` keeps the current lease, and the key must exist.
    pub lease: Option<i64>,
    /// Whether to return the previous key-value.
    pub want_previous: bool,
}

/// Deletes a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteOp {
    /// The keys to delete.
    pub keys: KeyRange,
    /// Whether to return the deleted key-values.
    pub want_previous: bool,
}

/// A comparison operator, with the key's field on the left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Relation {
    /// The field equals the operand.
    Equal,
    /// The field is greater than the operand.
    Greater,
    /// The field is less than the operand.
    Less,
    /// The field differs from the operand.
    NotEqual,
}

/// The field of a key to compare, and the operand. For an absent key all numbers are zero, and a value
/// compare always fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// Number of times the key has been set since it was created.
    Version(i64),
    /// The revision that created the key.
    CreateRevision(i64),
    /// The revision that last set the key.
    ModRevision(i64),
    /// The key's value.
    Value(#[serde(with = "json_bytes")] Bytes),
    /// The key's lease.
    Lease(i64),
}

/// A condition that must hold for every key in a range. An empty range is compared as one absent key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The keys to compare.
    pub keys: KeyRange,
    /// The field and the operand.
    pub target: Target,
    /// The comparison operator.
    pub relation: Relation,
}

impl Txn {
    /// Creates an unconditional transaction with one operation.
    pub fn from_op(op: Op) -> Self {
        Self { compares: Vec::new(), success: vec![op], failure: Vec::new() }
    }

    /// Returns whether neither branch writes.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Put(_) | Op::Delete(_) => false,
            Op::Range(_) => true,
            Op::Txn(txn) => txn.is_read_only(),
        })
    }

    /// Returns whether either branch puts a key.
    pub fn may_put(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|op| match op {
            Op::Put(_) => true,
            Op::Delete(_) | Op::Range(_) => false,
            Op::Txn(txn) => txn.may_put(),
        })
    }

    /// Returns the number of compares and operations in both branches, including nested ones.
    pub fn total_ops(&self) -> usize {
        let ops = self.success.iter().chain(&self.failure).map(|op| match op {
            Op::Put(_) | Op::Delete(_) | Op::Range(_) => 1,
            Op::Txn(txn) => 1 + txn.total_ops(),
        });
        self.compares.len() + ops.sum::<usize>()
    }

    /// Returns whether either branch has a put that keeps the key's value.
    pub fn may_keep_value(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|op| match op {
            Op::Put(put) => put.value.is_none(),
            Op::Delete(_) | Op::Range(_) => false,
            Op::Txn(txn) => txn.may_keep_value(),
        })
    }

    /// Returns the highest revision at which either branch reads, or `None` if all reads are at the current one.
    pub fn max_read_revision(&self) -> Option<i64> {
        let revision = |op: &Op| match op {
            Op::Put(_) | Op::Delete(_) => None,
            Op::Range(request) => request.at,
            Op::Txn(txn) => txn.max_read_revision(),
        };
        self.success.iter().chain(&self.failure).filter_map(revision).max()
    }

    /// Returns whether it touches only single keys at the current revision.
    pub fn has_only_point_ops(&self) -> bool {
        let is_one = |keys: &KeyRange| matches!(keys, KeyRange::One(_));
        self.compares.iter().all(|compare| is_one(&compare.keys))
            && self.success.iter().chain(&self.failure).all(|op| match op {
                Op::Put(_) => true,
                Op::Delete(delete) => is_one(&delete.keys),
                Op::Range(request) => is_one(&request.keys) && request.at.is_none(),
                Op::Txn(txn) => txn.has_only_point_ops(),
            })
    }

    pub(super) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        read_txn(r, MAX_TXN_DEPTH)
    }
}

impl Encode for Txn {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.list(&self.compares).list(&self.success).list(&self.failure);
    }
}

impl Encode for Op {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Put(put) => {
                out.tag(1).field(&put.key).field(&put.value).field(&put.lease).field(&put.want_previous)
            }
            Self::Delete(delete) => out.tag(2).field(&delete.keys).field(&delete.want_previous),
            Self::Range(request) => out.tag(3).field(request),
            Self::Txn(txn) => out.tag(4).field(txn),
        };
    }
}

impl Encode for Compare {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.keys).tag(match self.relation {
            Relation::Equal => 1,
            Relation::Greater => 2,
            Relation::Less => 3,
            Relation::NotEqual => 4,
        });
        match &self.target {
            Target::Version(number) => out.tag(1).field(number),
            Target::CreateRevision(number) => out.tag(2).field(number),
            Target::ModRevision(number) => out.tag(3).field(number),
            Target::Lease(number) => out.tag(4).field(number),
            Target::Value(value) => out.tag(5).field(value),
        };
    }
}

fn read_txn(r: &mut Reader, depth: usize) -> Result<Txn, DecodeError> {
    let Some(depth) = depth.checked_sub(1) else {
        return Err(DecodeError::TooDeep { field: "nested transaction", limit: MAX_TXN_DEPTH });
    };
    Ok(Txn {
        compares: r.list("compares", read_compare)?,
        success: r.list("operations", |r| read_op(r, depth))?,
        failure: r.list("operations", |r| read_op(r, depth))?,
    })
}

fn read_op(r: &mut Reader, depth: usize) -> Result<Op, DecodeError> {
    match r.u8("operation")? {
        1 => Ok(Op::Put(PutOp {
            key: r.bytes("key")?,
            value: r.option("value", |r| r.bytes("value"))?,
            lease: r.option("lease", |r| r.i64("lease"))?,
            want_previous: r.bool("want previous")?,
        })),
        2 => Ok(Op::Delete(DeleteOp {
            keys: KeyRange::decode_from(r)?,
            want_previous: r.bool("want previous")?,
        })),
        3 => Ok(Op::Range(read_range_request(r)?)),
        4 => Ok(Op::Txn(read_txn(r, depth)?)),
        tag => Err(DecodeError::UnknownTag { field: "operation", tag }),
    }
}

fn read_compare(r: &mut Reader) -> Result<Compare, DecodeError> {
    let keys = KeyRange::decode_from(r)?;
    let relation = match r.u8("relation")? {
        1 => Relation::Equal,
        2 => Relation::Greater,
        3 => Relation::Less,
        4 => Relation::NotEqual,
        tag => return Err(DecodeError::UnknownTag { field: "relation", tag }),
    };
    let target = match r.u8("compare target")? {
        1 => Target::Version(r.i64("version")?),
        2 => Target::CreateRevision(r.i64("create revision")?),
        3 => Target::ModRevision(r.i64("mod revision")?),
        4 => Target::Lease(r.i64("lease")?),
        5 => Target::Value(r.bytes("value")?),
        tag => return Err(DecodeError::UnknownTag { field: "compare target", tag }),
    };
    Ok(Compare { keys, target, relation })
}

const KEYS_ONLY: u8 = 1;
const COUNT_ONLY: u8 = 2;
const DESCENDING: u8 = 1;
const FIRST_ONLY: u8 = 2;

impl Encode for RangeRequest {
    fn encode_to(&self, out: &mut Vec<u8>) {
        let flags = u8::from(self.keys_only) * KEYS_ONLY + u8::from(self.count_only) * COUNT_ONLY;
        let bounds = self.revisions.any().then_some(self.revisions);
        out.field(&self.keys)
            .field(&self.at)
            .field(&self.limit)
            .field(&self.sort)
            .field(&flags)
            .field(&bounds);
    }
}

impl Encode for Sort {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.tag(match self.by {
            SortBy::Key => 1,
            SortBy::Version => 2,
            SortBy::CreateRevision => 3,
            SortBy::ModRevision => 4,
            SortBy::Value => 5,
        });
        out.push(u8::from(self.descending) * DESCENDING + u8::from(self.first_only) * FIRST_ONLY);
    }
}

impl Encode for RevisionBounds {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.min_mod).field(&self.max_mod).field(&self.min_create).field(&self.max_create);
    }
}

fn read_range_request(r: &mut Reader) -> Result<RangeRequest, DecodeError> {
    let keys = KeyRange::decode_from(r)?;
    let at = r.option("revision", |r| r.i64("revision"))?;
    let limit = r.option("limit", |r| r.u64("limit"))?;
    let sort = r.option("sort", read_sort)?;

    let flags = r.u8("range flags")?;
    if flags & !(KEYS_ONLY | COUNT_ONLY) != 0 {
        return Err(DecodeError::UnknownTag { field: "range flags", tag: flags });
    }

    let revisions = r.option("revision bounds", |r| {
        Ok(RevisionBounds {
            min_mod: r.i64("min mod revision")?,
            max_mod: r.i64("max mod revision")?,
            min_create: r.i64("min create revision")?,
            max_create: r.i64("max create revision")?,
        })
    })?;

    Ok(RangeRequest {
        keys,
        at,
        limit,
        sort,
        keys_only: flags & KEYS_ONLY != 0,
        count_only: flags & COUNT_ONLY != 0,
        revisions: revisions.unwrap_or_default(),
    })
}

fn read_sort(r: &mut Reader) -> Result<Sort, DecodeError> {
    let by = match r.u8("sort target")? {
        1 => SortBy::Key,
        2 => SortBy::Version,
        3 => SortBy::CreateRevision,
        4 => SortBy::ModRevision,
        5 => SortBy::Value,
        tag => return Err(DecodeError::UnknownTag { field: "sort target", tag }),
    };

    let flags = r.u8("sort flags")?;
    if flags & !(DESCENDING | FIRST_ONLY) != 0 {
        return Err(DecodeError::UnknownTag { field: "sort flags", tag: flags });
    }
    Ok(Sort { by, descending: flags & DESCENDING != 0, first_only: flags & FIRST_ONLY != 0 })
}
