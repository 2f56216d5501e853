//! `/v1/txn`: evaluates comparisons, then executes one of two lists of operations, atomically at one
//! revision.
//!
//! A failed comparison is a normal result, not an error. Operation counts, sizes and duplicate keys are
//! validated by the service layer, which all APIs share.

use actix_web::HttpResponse;
use kvorum_api::{
    BytesField, CompareBody, CompareOperator, CompareTarget, GetBody, MAX_TXN_JSON_DEPTH, OpBody, SortTarget,
    TxnBody,
};
use kvorum_core::command::{Compare, MAX_TXN_DEPTH, Op, OpOutcome, Relation, Target, Txn, TxnOutcome};
use kvorum_core::error::Error;
use kvorum_core::keyspace::{RangeRequest, RevisionBounds, Sort, SortBy};
use kvorum_json::Outline;
use serde::Serialize;
use utoipa::ToSchema;

use super::kv::Item;
use super::op_json::{decode_value, into_delete, into_put, into_range};
use super::stamps::RetryHeaders;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::json_path::JsonPath;
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body::{self, MeteredJson, NoMemory};
use crate::service::{Caller, Consistency};

const EXPECTED: &str = r#"{"then":[{"put":{"key":"k","value":"v"}}]}"#;

/// Validates and converts the transaction at `path`, whose nesting level is `depth`.
fn into_txn(body: TxnBody, path: &JsonPath<'_>, depth: usize) -> Result<Txn, HttpError> {
    if depth > MAX_TXN_DEPTH {
        return Err(Error::txn_too_deep().into());
    }
    Ok(Txn {
        compares: convert_each(body.compare, &path.field("compare"), into_compare)?,
        success: convert_each(body.then, &path.field("then"), |op, path| into_op(op, path, depth))?,
        failure: convert_each(body.otherwise, &path.field("else"), |op, path| into_op(op, path, depth))?,
    })
}

/// Converts each element of the array at `path`.
fn convert_each<T, U>(
    items: Vec<T>,
    path: &JsonPath<'_>,
    mut convert: impl FnMut(T, &JsonPath<'_>) -> Result<U, HttpError>,
) -> Result<Vec<U>, HttpError> {
    items.into_iter().enumerate().map(|(index, item)| convert(item, &path.item(index))).collect()
}

fn into_compare(mut body: CompareBody, path: &JsonPath<'_>) -> Result<Compare, HttpError> {
    let keys = into_range(body.take_keys(), path)?;

    let value = BytesField { text: body.value, base64: body.value_base64 };
    let target = match (body.target, decode_value(value, path)?, body.number) {
        (CompareTarget::Value, Some(value), None) => Target::Value(value),
        (CompareTarget::Value, _, _) => {
            return Err(path.invalid("compares a value, so it needs value or value_base64, and no number"));
        }
        (CompareTarget::Version, None, Some(number)) => Target::Version(number),
        (CompareTarget::CreateRevision, None, Some(number)) => Target::CreateRevision(number),
        (CompareTarget::ModRevision, None, Some(number)) => Target::ModRevision(number),
        (CompareTarget::Lease, None, Some(number)) => Target::Lease(number),
        (
            CompareTarget::Version
            | CompareTarget::CreateRevision
            | CompareTarget::ModRevision
            | CompareTarget::Lease,
            _,
            _,
        ) => return Err(path.invalid("compares a number, so it needs number, and no value")),
    };

    let relation = match body.relation {
        CompareOperator::Equal => Relation::Equal,
        CompareOperator::NotEqual => Relation::NotEqual,
        CompareOperator::Greater => Relation::Greater,
        CompareOperator::Less => Relation::Less,
        _ => return Err(path.field("relation").invalid("is not supported")),
    };
    Ok(Compare { keys, target, relation })
}

fn into_op(body: OpBody, path: &JsonPath<'_>, depth: usize) -> Result<Op, HttpError> {
    match (body.put, body.delete, body.get, body.txn) {
        (Some(put), None, None, None) => into_put(*put, &path.field("put")).map(Op::Put),
        (None, Some(delete), None, None) => into_delete(*delete, &path.field("delete")).map(Op::Delete),
        (None, None, Some(get), None) => into_request(*get, &path.field("get")).map(Op::Range),
        (None, None, None, Some(txn)) => into_txn(*txn, &path.field("txn"), depth + 1).map(Op::Txn),
        _ => Err(path.invalid("must be exactly one of put, delete, get and txn")),
    }
}

fn into_request(mut body: GetBody, path: &JsonPath<'_>) -> Result<RangeRequest, HttpError> {
    let keys = into_range(body.take_keys(), path)?;
    if body.limit == Some(0) {
        return Err(path.field("limit").invalid("must be at least 1; omit it for no limit"));
    }
    if body.revision.is_some_and(|revision| revision < 1) {
        return Err(path.field("revision").invalid("must be at least 1"));
    }

    let by = match body.sort_by {
        None | Some(SortTarget::Key) => SortBy::Key,
        Some(SortTarget::Version) => SortBy::Version,
        Some(SortTarget::CreateRevision) => SortBy::CreateRevision,
        Some(SortTarget::ModRevision) => SortBy::ModRevision,
        Some(SortTarget::Value) => SortBy::Value,
        Some(_) => return Err(path.field("sort_by").invalid("is not supported")),
    };
    // Keys are read in ascending order, which needs no sort.
    let sorted = by != SortBy::Key || body.descending;
    Ok(RangeRequest {
        keys,
        at: body.revision,
        limit: body.limit,
        sort: sorted.then_some(Sort { by, descending: body.descending, first_only: false }),
        keys_only: body.keys_only,
        count_only: body.count_only,
        revisions: RevisionBounds::default(),
    })
}

/// Result of a transaction.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct TxnResponse<'a> {
    /// Store revision after the transaction; the transaction's own revision if it changed anything.
    revision: i64,
    /// Whether all comparisons succeeded, so that `then` was executed rather than `else`.
    succeeded: bool,
    /// One result per executed operation, in order.
    results: Vec<OpResult<'a>>,
}

/// Result of an operation.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(in crate::network) enum OpResult<'a> {
    /// A key was set.
    Put(PutResult<'a>),
    /// Keys were deleted.
    Delete(DeleteResult<'a>),
    /// Keys were read.
    Get(GetResult<'a>),
    /// A nested transaction was executed.
    Txn(NestedResult<'a>),
}

/// Result of a put.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct PutResult<'a> {
    /// The transaction's revision.
    revision: i64,
    /// The previous key-value pair, if requested; null if the key did not exist.
    #[expect(
        clippy::option_option,
        reason = "distinguishes not requested, no previous value, and a previous value"
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Item>)]
    previous: Option<Option<Item<'a>>>,
}

/// Result of a delete.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct DeleteResult<'a> {
    /// Store revision after the delete.
    revision: i64,
    /// Number of keys deleted.
    deleted: u64,
    /// The deleted key-value pairs, if requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<Vec<Item<'a>>>,
}

/// Result of a get.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct GetResult<'a> {
    /// Store revision at the time of the operation.
    revision: i64,
    /// The keys, in the requested order.
    items: Vec<Item<'a>>,
    /// Number of keys in the range, regardless of the limit.
    count: u64,
    /// Whether the limit truncated the result.
    more: bool,
}

/// Result of a nested transaction.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct NestedResult<'a> {
    /// Whether all of its comparisons succeeded.
    succeeded: bool,
    /// One result per executed operation, in order.
    #[schema(no_recursion)]
    results: Vec<OpResult<'a>>,
}

/// Run a transaction.
///
/// Executes `then` if all comparisons succeed, and `else` otherwise, atomically at one revision. A failed
/// comparison is not an error.
#[utoipa::path(
    post,
    path = "/v1/txn",
    tag = "txn",
    request_body(content = TxnBody, example = json!({
        "compare": [{"key": "lock", "target": "create_revision", "relation": "=", "number": 0}],
        "then": [{"put": {"key": "lock", "value": "me"}}],
        "else": [{"get": {"key": "lock"}}],
    })),
    params(
        ("consistency" = Option<String>, Query, description = "for a read-only transaction: linearizable (the default) or local"),
        RetryHeaders,
    ),
    responses(
        (status = 200, description = "the transaction was executed", body = TxnResponse, content_type = "application/json", example = json!(
            {"revision": 9, "succeeded": true, "results": [{"put": {"revision": 9}}]}
        )),
        (status = 409, description = "the transaction was executed, now or earlier, but its response is unavailable", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn txn(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let consistency = ctx.query(&[CONSISTENCY])?.consistency(Consistency::Linearizable)?;
    let idempotency = ctx.idempotency()?;

    let mut permit = ctx.admit().await?;
    let body: TxnBody = ctx.json_of_objects(&mut permit, EXPECTED, size_of::<Op>(), check_outline).await?;
    let txn = into_txn(body, &JsonPath::Root, 1)?;
    let (revision, outcome) = ctx.caller().txn(txn.clone(), idempotency, consistency).await?;

    if !outcome_matches(&txn, &outcome) {
        let reason = "the transaction returned results that do not match its operations".to_owned();
        return Err(Error::Internal { node: ctx.caller().node_id(), reason }.into());
    }

    // After a write, `overloaded` would wrongly imply that nothing was executed.
    let is_read_only = txn.is_read_only();
    let unavailable = Error::ResponseUnavailable { revision, reason: "it does not fit in the memory budget" };
    let source = streaming_body::SourceSize::of_read(outcome.item_bytes(0), outcome.counted.clone());
    let write = move |json: &mut MeteredJson| {
        let results = op_results(&txn, &outcome);
        json.serialize(&TxnResponse { revision, succeeded: outcome.succeeded, results })
    };
    let response =
        streaming_body::try_respond_json(&ctx, permit, &mut HttpResponse::Ok(), source, write).await;
    response.map_err(|NoMemory { exceeded_limit }| {
        HttpError::from(if is_read_only {
            ctx.caller().response_memory_error(exceeded_limit)
        } else {
            unavailable
        })
    })
}

/// Rejects a transaction that is not worth parsing.
fn check_outline(caller: &Caller, outline: &Outline) -> Result<(), Error> {
    if outline.depth > MAX_TXN_JSON_DEPTH {
        return Err(Error::txn_too_deep());
    }
    caller.check_txn_size(outline.items)
}

/// Returns whether the shape of `outcome` matches the operations of `txn`.
fn outcome_matches(txn: &Txn, outcome: &TxnOutcome) -> bool {
    let ops = if outcome.succeeded { &txn.success } else { &txn.failure };
    ops.len() == outcome.responses.len()
        && ops.iter().zip(&outcome.responses).all(|pair| match pair {
            (Op::Put(_), OpOutcome::Put { .. })
            | (Op::Delete(_), OpOutcome::Deleted { .. })
            | (Op::Range(_), OpOutcome::Range { .. }) => true,
            (Op::Txn(txn), OpOutcome::Txn(outcome)) => outcome_matches(txn, outcome),
            (Op::Put(_) | Op::Delete(_) | Op::Range(_) | Op::Txn(_), _) => false,
        })
}

/// Converts the results of `txn` to their JSON form.
fn op_results<'a>(txn: &Txn, outcome: &'a TxnOutcome) -> Vec<OpResult<'a>> {
    let ops = if outcome.succeeded { &txn.success } else { &txn.failure };
    ops.iter().zip(&outcome.responses).filter_map(|(op, response)| op_result(op, response)).collect()
}

/// Converts one result to its JSON form. Returns `None` if it does not match `op`.
fn op_result<'a>(op: &Op, response: &'a OpOutcome) -> Option<OpResult<'a>> {
    Some(match (op, response) {
        (Op::Put(op), OpOutcome::Put { revision, previous }) => {
            let item = || previous.as_ref().map(|item| Item::new(item, false));
            OpResult::Put(PutResult { revision: *revision, previous: op.want_previous.then(item) })
        }
        (Op::Delete(op), OpOutcome::Deleted { revision, count, previous }) => {
            let items = || previous.iter().map(|item| Item::new(item, false)).collect();
            let previous = op.want_previous.then(items);
            OpResult::Delete(DeleteResult { revision: *revision, deleted: *count, previous })
        }
        (Op::Range(request), OpOutcome::Range { revision, found }) => {
            let items = found.items.iter().map(|item| Item::new(item, request.keys_only)).collect();
            OpResult::Get(GetResult { revision: *revision, items, count: found.count, more: found.more })
        }
        (Op::Txn(txn), OpOutcome::Txn(outcome)) => {
            let results = op_results(txn, outcome);
            OpResult::Txn(NestedResult { succeeded: outcome.succeeded, results })
        }
        (Op::Put(_) | Op::Delete(_) | Op::Range(_) | Op::Txn(_), _) => return None,
    })
}
