//! Converts KV service messages to Kvorum's requests, and outcomes back to messages.
//!
//! The validations are etcd's, in etcd's order, so that a request with two mistakes gets the same error.
//! Everything else is validated where the request is executed.

use bytes::Bytes;
use kvorum_core::command::{Compare, DeleteOp, Op, OpOutcome, PutOp, Relation, Target, Txn, TxnOutcome};
use kvorum_core::grpc_status;
use kvorum_core::keyspace::{
    KeyRange, KeyValue, RangeRequest, RangeResult, Record, RevisionBounds, Sort, SortBy,
};
use kvorum_etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvorum_etcd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kvorum_etcd_proto::etcdserverpb::request_op::Request;
use kvorum_etcd_proto::etcdserverpb::response_op::Response;
use kvorum_etcd_proto::{etcdserverpb as pb, mvccpb, range_encoding};
use tonic::Status;

/// Returns the key range given by `key` and `range_end`.
///
/// # Errors
/// `InvalidArgument` if the key is empty.
pub(super) fn keys(key: Bytes, range_end: Bytes) -> Result<KeyRange, Status> {
    if key.is_empty() {
        return Err(grpc_status::empty_key());
    }
    Ok(KeyRange::from_etcd(key, range_end))
}

pub(super) fn range(request: pb::RangeRequest) -> Result<RangeRequest, Status> {
    let keys = keys(request.key, request.range_end)?;

    let order = SortOrder::try_from(request.sort_order).map_err(|_| grpc_status::invalid_sort_option())?;
    let target = SortTarget::try_from(request.sort_target).map_err(|_| grpc_status::invalid_sort_option())?;
    let by = match target {
        SortTarget::Key => SortBy::Key,
        SortTarget::Version => SortBy::Version,
        SortTarget::Create => SortBy::CreateRevision,
        SortTarget::Mod => SortBy::ModRevision,
        SortTarget::Value => SortBy::Value,
    };

    let revisions = RevisionBounds {
        min_mod: request.min_mod_revision,
        max_mod: request.max_mod_revision,
        min_create: request.min_create_revision,
        max_create: request.max_create_revision,
    };

    let sort = match (order, by) {
        // Keys are already in this order.
        (SortOrder::None | SortOrder::Ascend, SortBy::Key) => None,
        // etcd applies the limit first and sorts only those keys, unless a revision filter makes it read all
        // keys, in which case it sorts them all.
        (SortOrder::None, by) => Some(Sort { by, descending: false, first_only: !revisions.any() }),
        (SortOrder::Ascend, by) => Some(Sort::ascending(by)),
        (SortOrder::Descend, by) => Some(Sort::descending(by)),
    };

    // A revision or limit that is not positive means none.
    Ok(RangeRequest {
        keys,
        at: Some(request.revision).filter(|revision| *revision > 0),
        limit: u64::try_from(request.limit).ok().filter(|limit| *limit > 0),
        sort,
        keys_only: request.keys_only,
        count_only: request.count_only,
        revisions,
    })
}

pub(super) fn put(request: pb::PutRequest) -> Result<PutOp, Status> {
    if request.key.is_empty() {
        return Err(grpc_status::empty_key());
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(grpc_status::value_provided());
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(grpc_status::lease_provided());
    }

    Ok(PutOp {
        key: request.key,
        value: if request.ignore_value { None } else { Some(request.value) },
        lease: if request.ignore_lease { None } else { Some(request.lease) },
        want_previous: request.prev_kv,
    })
}

pub(super) fn delete(request: pb::DeleteRangeRequest) -> Result<DeleteOp, Status> {
    Ok(DeleteOp { keys: keys(request.key, request.range_end)?, want_previous: request.prev_kv })
}

/// Converts a transaction whose lists each have at most `max_operations`. Nested transactions get what the
/// longest list leaves.
pub(super) fn txn(request: pb::TxnRequest, max_operations: usize) -> Result<Txn, Status> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(remaining) = max_operations.checked_sub(longest) else {
        return Err(grpc_status::too_many_operations());
    };
    let operations = |list: Vec<pb::RequestOp>| -> Result<Vec<Op>, Status> {
        list.into_iter().map(|op| operation(op, remaining)).collect()
    };
    Ok(Txn {
        compares: request.compare.into_iter().map(compare).collect::<Result<_, _>>()?,
        success: operations(request.success)?,
        failure: operations(request.failure)?,
    })
}

fn operation(op: pb::RequestOp, max_operations: usize) -> Result<Op, Status> {
    Ok(match op.request {
        Some(Request::RequestRange(request)) => {
            // Only inside a transaction is a negative revision taken literally, and reported as compacted.
            let at = Some(request.revision).filter(|revision| *revision != 0);
            Op::Range(RangeRequest { at, ..range(request)? })
        }
        Some(Request::RequestPut(request)) => Op::Put(put(request)?),
        Some(Request::RequestDeleteRange(request)) => Op::Delete(delete(request)?),
        Some(Request::RequestTxn(request)) => Op::Txn(txn(request, max_operations)?),
        // This is etcd's error for an empty operation.
        None => return Err(Status::invalid_argument("etcdserver: key not found")),
    })
}

fn compare(compare: pb::Compare) -> Result<Compare, Status> {
    let keys = keys(compare.key, compare.range_end)?;
    let unknown = |what: &str, number: i32| {
        Status::invalid_argument(format!("etcdserver: unknown compare {what} {number}"))
    };

    let relation = match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => Relation::Equal,
        Ok(CompareResult::Greater) => Relation::Greater,
        Ok(CompareResult::Less) => Relation::Less,
        Ok(CompareResult::NotEqual) => Relation::NotEqual,
        Err(_) => return Err(unknown("result", compare.result)),
    };

    let target = CompareTarget::try_from(compare.target).map_err(|_| unknown("target", compare.target))?;
    // An operand whose type does not match the target is treated as missing: zero for a number, empty for a
    // value.
    let target = match (target, compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(version))) => Target::Version(version),
        (CompareTarget::Version, _) => Target::Version(0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(revision))) => {
            Target::CreateRevision(revision)
        }
        (CompareTarget::Create, _) => Target::CreateRevision(0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(revision))) => Target::ModRevision(revision),
        (CompareTarget::Mod, _) => Target::ModRevision(0),
        (CompareTarget::Lease, Some(TargetUnion::Lease(lease))) => Target::Lease(lease),
        (CompareTarget::Lease, _) => Target::Lease(0),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => Target::Value(value),
        (CompareTarget::Value, _) => Target::Value(Bytes::new()),
    };
    Ok(Compare { keys, target, relation })
}

pub(super) fn key_value(item: KeyValue) -> mvccpb::KeyValue {
    let KeyValue { key, record } = item;
    mvccpb::KeyValue {
        key,
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        version: record.version,
        value: record.value,
        lease: record.lease,
    }
}

/// Returns the bytes that an item adds to a range response, given its record without the value.
pub(super) fn item_len(record: &Record, key_len: usize, value_len: usize) -> usize {
    let metadata = key_value(KeyValue { key: Bytes::new(), record: record.clone() });
    range_encoding::item_len(&metadata, key_len, value_len)
}

pub(super) fn range_response(header: pb::ResponseHeader, found: RangeResult) -> pb::RangeResponse {
    pb::RangeResponse {
        header: Some(header),
        kvs: found.items.into_iter().map(key_value).collect(),
        more: found.more,
        count: i64::try_from(found.count).unwrap_or(i64::MAX),
    }
}

pub(super) fn txn_response(header: pb::ResponseHeader, outcome: TxnOutcome) -> pb::TxnResponse {
    pb::TxnResponse {
        header: Some(header),
        succeeded: outcome.succeeded,
        responses: outcome.responses.into_iter().map(response_op).collect(),
    }
}

/// Converts the outcome of one operation. Inner headers carry only the revision, and those of nested
/// transactions are empty.
fn response_op(outcome: OpOutcome) -> pb::ResponseOp {
    let header = |revision| pb::ResponseHeader { revision, ..pb::ResponseHeader::default() };
    let response = match outcome {
        OpOutcome::Put { revision, previous } => Response::ResponsePut(pb::PutResponse {
            header: Some(header(revision)),
            prev_kv: previous.map(key_value),
        }),
        OpOutcome::Deleted { revision, count, previous } => {
            Response::ResponseDeleteRange(delete_response(header(revision), count, previous))
        }
        OpOutcome::Range { revision, found } => {
            Response::ResponseRange(range_response(header(revision), found))
        }
        OpOutcome::Txn(nested) => Response::ResponseTxn(txn_response(pb::ResponseHeader::default(), nested)),
    };
    pb::ResponseOp { response: Some(response) }
}

pub(super) fn delete_response(
    header: pb::ResponseHeader,
    count: u64,
    previous: Vec<KeyValue>,
) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse {
        header: Some(header),
        deleted: i64::try_from(count).unwrap_or(i64::MAX),
        prev_kvs: previous.into_iter().map(key_value).collect(),
    }
}

/// Returns whether a transaction consists only of serializable reads.
pub(super) fn is_serializable(request: &pb::TxnRequest) -> bool {
    let mut reads = request.success.iter().chain(&request.failure).peekable();
    reads.peek().is_some()
        && reads.all(|op| matches!(&op.request, Some(Request::RequestRange(read)) if read.serializable))
}

#[cfg(test)]
mod tests;
