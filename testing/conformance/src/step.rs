//! Generated requests: every field of a request, with revisions relative to the start of the sequence.
//!
//! A step means the same on every server, whatever that server's revisions are. This module knows neither how
//! a step is sent nor what the correct response is.

use std::fmt;

use bytes::Bytes;
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

use crate::users::{RoleOp, UserOp};

/// A revision that is independent of the server's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revision {
    /// A literal value. Zero and negative numbers have special meanings.
    Exactly(i64),
    /// An offset from the revision at which the sequence began.
    Since(i64),
}

impl Revision {
    /// Returns the absolute revision on a server whose sequence began at `base`.
    pub fn resolve(self, base: i64) -> i64 {
        match self {
            Self::Exactly(revision) => revision,
            Self::Since(steps) => base + steps,
        }
    }
}

/// A request's `key` and `range_end`.
#[derive(Clone, PartialEq, Eq)]
pub struct Keys {
    /// The first key, or the only one.
    pub key: Bytes,
    /// The exclusive end; empty for a single key, a zero byte for an unbounded range.
    pub end: Bytes,
}

impl Keys {
    /// Returns whether the range is empty, because its end is not after its start.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && &self.end[..] != b"\0" && self.end <= self.key
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            b"" => key == self.key,
            b"\0" => key >= &self.key[..],
            end => key >= &self.key[..] && key < end,
        }
    }
}

/// The fields of a range request.
#[derive(Clone, PartialEq, Eq)]
pub struct Range {
    /// The keys to read.
    pub keys: Keys,
    /// Maximum number of keys; no limit if not positive.
    pub limit: i64,
    /// The revision to read at.
    pub revision: Revision,
    /// Sort order: none, ascending, descending, or an invalid number.
    pub order: i32,
    /// Sort target: key, version, create revision, mod revision or value.
    pub target: i32,
    /// Whether any node may respond from its local state.
    pub serializable: bool,
    /// Whether values are omitted.
    pub keys_only: bool,
    /// Whether only the count is returned.
    pub count_only: bool,
    /// Minimum and maximum mod revision, then minimum and maximum create revision.
    pub bounds: [Revision; 4],
}

/// The fields of a put request.
#[derive(Clone, PartialEq, Eq)]
pub struct Put {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The lease, zero for none.
    pub lease: i64,
    /// Whether the response includes the previous key-value pair.
    pub previous: bool,
    /// Whether the current value is kept.
    pub ignore_value: bool,
    /// Whether the current lease is kept.
    pub ignore_lease: bool,
}

/// The fields of a delete request.
#[derive(Clone, PartialEq, Eq)]
pub struct Delete {
    /// The keys to delete.
    pub keys: Keys,
    /// Whether the response includes the deleted key-value pairs.
    pub previous: bool,
}

/// The operand of a comparison. It may not match the comparison's target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operand {
    /// A version.
    Version(i64),
    /// A create revision.
    Create(Revision),
    /// A mod revision.
    Mod(Revision),
    /// A value.
    Value(Bytes),
    /// A lease.
    Lease(i64),
    /// No operand, which etcd treats as zero or empty.
    Absent,
}

/// One comparison of a transaction.
#[derive(Clone, PartialEq, Eq)]
pub struct Compare {
    /// The keys, all of which must satisfy the comparison.
    pub keys: Keys,
    /// The comparison operator.
    pub result: CompareResult,
    /// The property of the key that is compared.
    pub target: CompareTarget,
    /// The value to compare with.
    pub operand: Operand,
}

/// One operation of a transaction.
#[derive(Clone, PartialEq, Eq)]
pub enum Op {
    /// A read.
    Range(Range),
    /// A write.
    Put(Put),
    /// A deletion.
    Delete(Delete),
    /// A nested transaction.
    Txn(Txn),
    /// An operation without a request.
    Nothing,
}

/// A transaction.
#[derive(Clone, PartialEq, Eq)]
pub struct Txn {
    /// The conditions, all of which must hold.
    pub compares: Vec<Compare>,
    /// The operations executed if they hold.
    pub success: Vec<Op>,
    /// The operations executed otherwise.
    pub failure: Vec<Op>,
}

/// One request of a sequence.
#[derive(Clone, PartialEq, Eq)]
pub enum Step {
    /// A read.
    Range(Range),
    /// A write.
    Put(Put),
    /// A deletion.
    Delete(Delete),
    /// A transaction.
    Txn(Txn),
    /// A compaction.
    Compact {
        /// The revision below which history is discarded.
        revision: Revision,
        /// Whether the response waits until the history is removed from disk.
        physical: bool,
    },
    /// A lease grant.
    Grant {
        /// The lease id. Never zero, because server-assigned ids cannot be compared.
        id: i64,
        /// TTL in seconds; long enough not to expire during the sequence.
        ttl: i64,
    },
    /// A lease revocation.
    Revoke {
        /// The lease id.
        id: i64,
    },
    /// A lease renewal.
    KeepAlive {
        /// The lease id.
        id: i64,
    },
    /// A query of a lease's TTL.
    TimeToLive {
        /// The lease id.
        id: i64,
        /// Whether the attached keys are returned.
        keys: bool,
    },
    /// A listing of all leases.
    Leases,
    /// A new watch, which is dropped after the first response.
    Watch(Keys),
    /// A request about users.
    Users(UserOp),
    /// A request about roles.
    Roles(RoleOp),
}

impl Step {
    /// Returns whether any key range in the step satisfies `test`.
    pub fn has_keys(&self, test: impl Fn(&Keys) -> bool) -> bool {
        match self {
            Self::Range(range) => test(&range.keys),
            Self::Delete(delete) => test(&delete.keys),
            Self::Watch(keys) => test(keys),
            Self::Txn(txn) => txn.has_keys(&test),
            Self::Put(_)
            | Self::Compact { .. }
            | Self::Grant { .. }
            | Self::Revoke { .. }
            | Self::KeepAlive { .. }
            | Self::TimeToLive { .. }
            | Self::Leases
            | Self::Users(_)
            | Self::Roles(_) => false,
        }
    }

    /// Returns whether the step leaves all keys, leases, users and roles unchanged, whatever the response.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Range(_)
            | Self::TimeToLive { .. }
            | Self::Leases
            | Self::KeepAlive { .. }
            | Self::Watch(_) => true,
            Self::Txn(txn) => !txn.has_op(&|op| matches!(op, Op::Put(_) | Op::Delete(_))),
            Self::Users(users) => users.is_read_only(),
            Self::Roles(roles) => roles.is_read_only(),
            Self::Put(_)
            | Self::Delete(_)
            | Self::Compact { .. }
            | Self::Grant { .. }
            | Self::Revoke { .. } => false,
        }
    }
}

impl Range {
    /// Builds the request for a server whose sequence began at `base`.
    pub fn request(&self, base: i64) -> pb::RangeRequest {
        let [min_mod, max_mod, min_create, max_create] = self.bounds.map(|bound| bound.resolve(base));
        pb::RangeRequest {
            key: self.keys.key.clone(),
            range_end: self.keys.end.clone(),
            limit: self.limit,
            revision: self.revision.resolve(base),
            sort_order: self.order,
            sort_target: self.target,
            serializable: self.serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: min_mod,
            max_mod_revision: max_mod,
            min_create_revision: min_create,
            max_create_revision: max_create,
        }
    }

    /// Returns whether the sort order is invalid.
    pub fn has_unknown_order(&self) -> bool {
        !(0..=2).contains(&self.order)
    }

    /// Returns whether it reads at an explicit revision, which may be unavailable.
    pub fn has_revision(&self) -> bool {
        self.revision != Revision::Exactly(0)
    }
}

impl Put {
    /// Returns whether it depends on a key or lease that may not exist.
    pub fn has_preconditions(&self) -> bool {
        self.ignore_value || self.ignore_lease || self.lease != 0
    }

    /// Builds the request, which is the same for every server.
    pub fn request(&self) -> pb::PutRequest {
        pb::PutRequest {
            key: self.key.clone(),
            value: self.value.clone(),
            lease: self.lease,
            prev_kv: self.previous,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        }
    }
}

impl Delete {
    /// Builds the request, which is the same for every server.
    pub fn request(&self) -> pb::DeleteRangeRequest {
        pb::DeleteRangeRequest {
            key: self.keys.key.clone(),
            range_end: self.keys.end.clone(),
            prev_kv: self.previous,
        }
    }
}

impl Compare {
    fn request(&self, base: i64) -> pb::Compare {
        let operand = match &self.operand {
            Operand::Version(version) => Some(TargetUnion::Version(*version)),
            Operand::Create(revision) => Some(TargetUnion::CreateRevision(revision.resolve(base))),
            Operand::Mod(revision) => Some(TargetUnion::ModRevision(revision.resolve(base))),
            Operand::Value(value) => Some(TargetUnion::Value(value.clone())),
            Operand::Lease(lease) => Some(TargetUnion::Lease(*lease)),
            Operand::Absent => None,
        };
        pb::Compare {
            result: self.result.into(),
            target: self.target.into(),
            key: self.keys.key.clone(),
            range_end: self.keys.end.clone(),
            target_union: operand,
        }
    }
}

impl Op {
    fn request(&self, base: i64) -> pb::RequestOp {
        pb::RequestOp {
            request: match self {
                Self::Range(range) => Some(Request::RequestRange(range.request(base))),
                Self::Put(put) => Some(Request::RequestPut(put.request())),
                Self::Delete(delete) => Some(Request::RequestDeleteRange(delete.request())),
                Self::Txn(txn) => Some(Request::RequestTxn(txn.request(base))),
                Self::Nothing => None,
            },
        }
    }
}

impl Txn {
    /// Builds the request for a server whose sequence began at `base`.
    pub fn request(&self, base: i64) -> pb::TxnRequest {
        let ops = |ops: &[Op]| ops.iter().map(|op| op.request(base)).collect();
        pb::TxnRequest {
            compare: self.compares.iter().map(|compare| compare.request(base)).collect(),
            success: ops(&self.success),
            failure: ops(&self.failure),
        }
    }

    /// Returns whether, in any branches, it puts a key that it also deletes, where the delete is open-ended
    /// or one of the two is in a nested transaction.
    pub fn has_hidden_put_delete_conflict(&self) -> bool {
        let (mut puts, mut deletes) = (Vec::new(), Vec::new());
        self.collect_changes(false, &mut puts, &mut deletes);
        puts.iter().any(|(key, key_nested)| {
            deletes.iter().any(|(keys, keys_nested)| {
                let hidden = *key_nested || *keys_nested || &keys.end[..] == b"\0";
                hidden && keys.contains(key)
            })
        })
    }

    /// Collects the keys that it puts and deletes, each with whether the operation is nested.
    fn collect_changes<'t>(
        &'t self,
        nested: bool,
        puts: &mut Vec<(&'t Bytes, bool)>,
        deletes: &mut Vec<(&'t Keys, bool)>,
    ) {
        for op in self.success.iter().chain(&self.failure) {
            match op {
                Op::Put(put) => puts.push((&put.key, nested)),
                Op::Delete(delete) => deletes.push((&delete.keys, nested)),
                Op::Txn(txn) => txn.collect_changes(true, puts, deletes),
                Op::Range(_) | Op::Nothing => {}
            }
        }
    }

    /// Returns whether any range operation, at any depth, satisfies `test`.
    pub fn has_range(&self, test: impl Fn(&Range) -> bool) -> bool {
        self.has_op(&|op| matches!(op, Op::Range(range) if test(range)))
    }

    /// Returns whether any put, at any depth, satisfies `test`.
    pub fn has_put(&self, test: impl Fn(&Put) -> bool) -> bool {
        self.has_op(&|op| matches!(op, Op::Put(put) if test(put)))
    }

    fn has_keys(&self, test: &impl Fn(&Keys) -> bool) -> bool {
        self.compares.iter().any(|compare| test(&compare.keys))
            || self.success.iter().chain(&self.failure).any(|op| match op {
                Op::Range(range) => test(&range.keys),
                Op::Delete(delete) => test(&delete.keys),
                Op::Txn(txn) => txn.has_keys(test),
                Op::Put(_) | Op::Nothing => false,
            })
    }

    /// Returns whether any operation, at any depth, satisfies `test`.
    pub fn has_op(&self, test: &impl Fn(&Op) -> bool) -> bool {
        self.success.iter().chain(&self.failure).any(|op| {
            let nested = matches!(op, Op::Txn(txn) if txn.has_op(test));
            nested || test(op)
        })
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.end.is_empty() {
            write!(out, "{:?}", self.key)
        } else {
            write!(out, "{:?}..{:?}", self.key, self.end)
        }
    }
}

/// Writes `name`, followed by the parts that differ from their defaults.
fn write_non_defaults(
    out: &mut fmt::Formatter<'_>,
    name: &str,
    parts: &[(&str, bool, &dyn fmt::Debug)],
) -> fmt::Result {
    write!(out, "{name}(")?;
    let mut first = true;
    for (name, is_set, part) in parts {
        if *is_set {
            let separator = if first { "" } else { ", " };
            let equals = if name.is_empty() { "" } else { " " };
            write!(out, "{separator}{name}{equals}{part:?}")?;
            first = false;
        }
    }
    out.write_str(")")
}

impl fmt::Debug for Range {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let none = Revision::Exactly(0);
        let [min_mod, max_mod, min_create, max_create] = self.bounds;
        write_non_defaults(
            out,
            "range",
            &[
                ("", true, &self.keys),
                ("limit", self.limit != 0, &self.limit),
                ("at", self.revision != none, &self.revision),
                ("order", self.order != 0, &self.order),
                ("by", self.target != 0, &self.target),
                ("serializable", self.serializable, &self.serializable),
                ("keys_only", self.keys_only, &self.keys_only),
                ("count_only", self.count_only, &self.count_only),
                ("min_mod", min_mod != none, &min_mod),
                ("max_mod", max_mod != none, &max_mod),
                ("min_create", min_create != none, &min_create),
                ("max_create", max_create != none, &max_create),
            ],
        )
    }
}

impl fmt::Debug for Put {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_non_defaults(
            out,
            "put",
            &[
                ("", true, &self.key),
                ("", true, &self.value),
                ("lease", self.lease != 0, &self.lease),
                ("prev_kv", self.previous, &self.previous),
                ("ignore_value", self.ignore_value, &self.ignore_value),
                ("ignore_lease", self.ignore_lease, &self.ignore_lease),
            ],
        )
    }
}

impl fmt::Debug for Delete {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_non_defaults(
            out,
            "delete",
            &[("", true, &self.keys), ("prev_kv", self.previous, &self.previous)],
        )
    }
}

impl fmt::Debug for Compare {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?} of {:?} {:?} {:?}", self.target, self.keys, self.result, self.operand)
    }
}

impl fmt::Debug for Op {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Range(range) => range.fmt(out),
            Self::Put(put) => put.fmt(out),
            Self::Delete(delete) => delete.fmt(out),
            Self::Txn(txn) => txn.fmt(out),
            Self::Nothing => out.write_str("nothing"),
        }
    }
}

impl fmt::Debug for Txn {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "txn(if {:?} then {:?} else {:?})", self.compares, self.success, self.failure)
    }
}

impl fmt::Debug for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Range(range) => range.fmt(out),
            Self::Put(put) => put.fmt(out),
            Self::Delete(delete) => delete.fmt(out),
            Self::Txn(txn) => txn.fmt(out),
            Self::Compact { revision, physical } => write!(out, "compact({revision:?}, physical {physical})"),
            Self::Grant { id, ttl } => write!(out, "grant({id}, ttl {ttl})"),
            Self::Revoke { id } => write!(out, "revoke({id})"),
            Self::KeepAlive { id } => write!(out, "keep_alive({id})"),
            Self::TimeToLive { id, keys } => write!(out, "time_to_live({id}, keys {keys})"),
            Self::Leases => out.write_str("leases"),
            Self::Watch(keys) => write!(out, "watch({keys:?})"),
            Self::Users(users) => write!(out, "users: {users:?}"),
            Self::Roles(roles) => write!(out, "roles: {roles:?}"),
        }
    }
}
