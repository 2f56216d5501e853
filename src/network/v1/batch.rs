//! `/v1/batch`: many writes in one request, executed in order in as few transactions as the limits allow.
//!
//! A batch is not atomic; it only saves round trips. The whole batch is validated and authorized before any
//! of it is executed, so an invalid batch changes nothing. A later failure, such as a lost leader or a
//! missing lease, reports how many operations completed.

use std::collections::BTreeSet;
use std::iter::Peekable;

use actix_web::HttpResponse;
use bytes::Bytes;
use kvorum_api::{BatchBody, BatchOp, BatchResponse};
use kvorum_config::{KEY_BYTES_CEILING, Limits};
use kvorum_core::command::{Op, Txn};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;

use super::op_json::{into_delete, into_put};
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::json_path::JsonPath;
use crate::network::http::offload::offload;
use crate::network::http::request::HttpRequestContext;
use crate::service::Consistency;

const EXPECTED: &str = r#"{"operations":[{"put":{"key":"k","value":"v"}}]}"#;

/// Maximum bytes of keys and values per transaction. A log entry of many megabytes would delay other writes.
const MAX_TXN_BYTES: usize = 1 << 20;

/// Maximum number of range deletions per transaction, because every later put is checked against each.
const MAX_RANGES: usize = 64;

fn into_op(body: BatchOp, path: &JsonPath<'_>, limits: &Limits) -> Result<Op, HttpError> {
    match (body.put, body.delete) {
        (Some(put), None) => {
            let path = path.field("put");
            let op = into_put(*put, &path)?;
            let value = op.value.as_ref().map_or(0, Bytes::len);
            check_size(&path, "the key", op.key.len(), limits.max_key_bytes, "max_key_bytes")?;
            check_size(&path, "the value", value, limits.max_value_bytes, "max_value_bytes")?;
            ensure_no_previous(op.want_previous, &path)?;
            Ok(Op::Put(op))
        }
        (None, Some(delete)) => {
            let path = path.field("delete");
            let op = into_delete(*delete, &path)?;
            let key = longest_key(&op.keys);
            check_size(&path, "the key", key, KEY_BYTES_CEILING, "max_key_bytes")?;
            ensure_no_previous(op.want_previous, &path)?;
            Ok(Op::Delete(op))
        }
        (None, None) | (Some(_), Some(_)) => Err(path.invalid("must be exactly one of put and delete")),
    }
}

fn check_size(
    path: &JsonPath<'_>,
    what: &'static str,
    size: usize,
    limit: usize,
    option: &'static str,
) -> Result<(), HttpError> {
    if size <= limit {
        return Ok(());
    }
    Err(HttpError::Operation { path: path.to_string(), error: Error::TooLarge { what, size, limit, option } })
}

fn ensure_no_previous(wanted: bool, path: &JsonPath<'_>) -> Result<(), HttpError> {
    if wanted {
        Err(path.field("previous").invalid("is not supported in a batch; use /v1/txn"))
    } else {
        Ok(())
    }
}

fn longest_key(keys: &KeyRange) -> usize {
    match keys {
        KeyRange::One(key) | KeyRange::From(key) => key.len(),
        KeyRange::Between { start, end } => start.len().max(end.len()),
    }
}

/// Write in bulk.
///
/// The operations are executed in order, in transactions of at most `max_txn_ops` operations. The batch is
/// **not** atomic: after a failure midway, `completed` in the error's details is the number of operations
/// that were executed.
#[utoipa::path(
    post,
    path = "/v1/batch",
    tag = "txn",
    request_body(content = BatchBody, example = json!(
        {"operations": [{"put": {"key": "a", "value": "1"}}, {"delete": {"prefix": "old/"}}]}
    )),
    responses(
        (status = 200, description = "all operations were executed", body = BatchResponse),
        (status = "default", description = "the request was rejected or failed; `completed` in the details is the number of operations that were executed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn batch(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    if ctx.request.headers().contains_key("idempotency-key") {
        return Err(HttpError::invalid(
            "a batch takes no Idempotency-Key, because it is not a single write; use /v1/txn",
        ));
    }

    let mut permit = ctx.admit().await?;
    let body: BatchBody = ctx.json_of_objects(&mut permit, EXPECTED, size_of::<Op>(), |_, _| Ok(())).await?;

    // Validate all operations before any is executed, and split them into transactions.
    let limits = ctx.caller().limits().clone();
    let max_txn_ops = limits.max_txn_ops;
    let total = body.operations.len();
    let bytes = size_of_val(body.operations.as_slice());
    let convert = move || {
        let list = JsonPath::Root.field("operations");
        let convert = |(index, op): (usize, BatchOp)| {
            into_op(op, &list.item(index), &limits).map_err(|failure| failure.with_detail("operation", index))
        };
        let operations = body.operations.into_iter().enumerate().map(convert).collect::<Result<_, _>>()?;
        Ok::<_, HttpError>(split_into_txns(operations, max_txn_ops))
    };
    let txns = offload(bytes, convert).await?;

    let failed = |completed, error| HttpError::Batch { completed, total, error };
    // Authorize all transactions before the first is executed. A single one is authorized when it is executed.
    if txns.len() > 1 {
        for txn in &txns {
            ctx.caller().may_write(txn).await.map_err(|error| failed(0, error))?;
            tokio::task::yield_now().await;
        }
    }

    // The transactions commit one after another, so a failure reports how many operations have completed.
    let mut revision = 0;
    let mut completed = 0;
    let mut transactions = 0;
    for txn in txns {
        let count = txn.success.len();
        let done = ctx.caller().txn(txn, None, Consistency::Linearizable).await;
        (revision, _) = done.map_err(|error| failed(completed, error))?;
        completed += count;
        // The transaction of an empty batch only reads the revision.
        transactions += u64::from(count > 0);
    }
    Ok(HttpResponse::Ok().json(BatchResponse { revision, operations: total as u64, transactions }))
}

/// Splits the operations into transactions. Returns at least one, which may be empty.
fn split_into_txns(operations: Vec<Op>, max_ops: usize) -> Vec<Txn> {
    let mut rest = operations.into_iter().peekable();
    let mut txns = Vec::new();
    loop {
        txns.push(Txn { success: next_txn_ops(&mut rest, max_ops), ..Txn::default() });
        if rest.peek().is_none() {
            return txns;
        }
    }
}

/// Takes the operations of the next transaction: at least one, unless none remain.
fn next_txn_ops(rest: &mut Peekable<impl Iterator<Item = Op>>, max_ops: usize) -> Vec<Op> {
    let mut builder = TxnBuilder::default();
    while let Some(op) =
        rest.next_if(|op| builder.ops.is_empty() || (builder.ops.len() < max_ops && builder.accepts(op)))
    {
        builder.push(op);
    }
    builder.ops
}

/// Builds one transaction. It never changes a key twice, so the last write to a key wins, as if each were
/// sent separately.
#[derive(Debug, Default)]
struct TxnBuilder {
    ops: Vec<Op>,
    puts: BTreeSet<Bytes>,
    deletes: BTreeSet<Bytes>,
    ranges: Vec<KeyRange>,
    bytes: usize,
}

impl TxnBuilder {
    fn accepts(&self, op: &Op) -> bool {
        let changes_no_key_twice = match op {
            Op::Put(put) => {
                !self.puts.contains(&put.key)
                    && !self.deletes.contains(&put.key)
                    && !self.ranges.iter().any(|range| range.contains(&put.key))
            }
            // Deleting a key twice changes it only once.
            Op::Delete(delete) => match &delete.keys {
                KeyRange::One(key) => !self.puts.contains(key),
                range @ (KeyRange::From(start) | KeyRange::Between { start, .. }) => {
                    let next = self.puts.range::<Bytes, _>(start..).next();
                    self.ranges.len() < MAX_RANGES && !next.is_some_and(|key| range.contains(key))
                }
            },
            Op::Range(_) | Op::Txn(_) => true,
        };
        changes_no_key_twice && self.bytes + bytes_of(op) <= MAX_TXN_BYTES
    }

    fn push(&mut self, op: Op) {
        self.bytes += bytes_of(&op);
        match &op {
            Op::Put(put) => {
                self.puts.insert(put.key.clone());
            }
            Op::Delete(delete) => match &delete.keys {
                KeyRange::One(key) => {
                    self.deletes.insert(key.clone());
                }
                range @ (KeyRange::From(_) | KeyRange::Between { .. }) => self.ranges.push(range.clone()),
            },
            Op::Range(_) | Op::Txn(_) => {}
        }
        self.ops.push(op);
    }
}

/// Returns the bytes of keys and values that an operation adds to the Raft log.
fn bytes_of(op: &Op) -> usize {
    match op {
        Op::Put(put) => put.key.len() + put.value.as_ref().map_or(0, Bytes::len),
        Op::Delete(delete) => 2 * longest_key(&delete.keys),
        Op::Range(_) | Op::Txn(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::command::{DeleteOp, PutOp};
    use proptest::prelude::*;

    use super::*;

    fn put(key: &str, size: usize) -> Op {
        let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), Some(vec![0; size].into()));
        Op::Put(PutOp { key, value, lease: Some(0), want_previous: false })
    }

    fn delete(keys: KeyRange) -> Op {
        Op::Delete(DeleteOp { keys, want_previous: false })
    }

    fn one(key: &'static str) -> KeyRange {
        KeyRange::One(key.into())
    }

    fn txn_sizes(ops: &[Op], max_ops: usize) -> Vec<usize> {
        let mut rest = ops.iter().cloned().peekable();
        let mut sizes = Vec::new();
        let mut done = Vec::new();
        while rest.peek().is_some() {
            let txn_ops = next_txn_ops(&mut rest, max_ops);
            sizes.push(txn_ops.len());
            done.extend(txn_ops);
        }
        assert_eq!(done, ops, "every operation is kept, in order");
        sizes
    }

    #[test]
    fn batch_splits_before_second_change_to_key() {
        let (a, b) = (|| put("a", 1), || put("b", 1));
        let prefix = || delete(KeyRange::prefix("a"));
        for (ops, expected) in [
            (vec![a(), b()], &[2][..]),
            (vec![a(), b(), a(), b()], &[2, 2]),
            (vec![a(), a(), a()], &[1, 1, 1]),
            (vec![a(), delete(one("a"))], &[1, 1]),
            (vec![delete(one("a")), a()], &[1, 1]),
            (vec![delete(one("a")), delete(one("a")), prefix(), b()], &[4]),
            (vec![a(), b(), prefix()], &[2, 1]),
            (vec![prefix(), b(), a()], &[2, 1]),
            (vec![b(), prefix()], &[2]),
            (vec![b(), delete(KeyRange::From("aa".into()))], &[1, 1]),
            (vec![delete(KeyRange::all()), b()], &[1, 1]),
            (vec![a(), delete(KeyRange::From("aa".into()))], &[2]),
        ] {
            assert_eq!(txn_sizes(&ops, 128), expected, "{ops:?}");
        }
    }

    #[test]
    fn batch_splits_when_txn_is_full() {
        let many: Vec<_> = (0..300).map(|n| put(&n.to_string(), 1)).collect();
        assert_eq!(txn_sizes(&many, 128), [128, 128, 44]);
        assert_eq!(txn_sizes(&many, 1).len(), 300);
        let large: Vec<_> = (0..5).map(|n| put(&n.to_string(), 400_000)).collect();
        assert_eq!(txn_sizes(&large, 128), [2, 2, 1]);
        let larger: Vec<_> = (0..2).map(|n| put(&n.to_string(), 3 << 20)).collect();
        assert_eq!(txn_sizes(&larger, 128), [1, 1], "an oversized operation gets its own transaction");
        let ranges = vec![delete(KeyRange::prefix("x")); MAX_RANGES + 1];
        assert_eq!(txn_sizes(&ranges, 128), [MAX_RANGES, 1]);
    }

    fn any_op() -> impl Strategy<Value = Op> {
        let key = || "[a-c]{1,2}".prop_map(Bytes::from);
        prop_oneof![
            4 => "[a-c]{1,2}".prop_map(|key| put(&key, 1)),
            2 => key().prop_map(|key| delete(KeyRange::One(key))),
            1 => key().prop_map(|key| delete(KeyRange::prefix(key))),
            1 => key().prop_map(|key| delete(KeyRange::From(key))),
            1 => (key(), key()).prop_map(|(start, end)| delete(KeyRange::Between { start, end })),
        ]
    }

    proptest! {
        #[test]
        fn no_transaction_changes_a_key_twice(ops in proptest::collection::vec(any_op(), 0..24)) {
            let mut rest = ops.into_iter().peekable();
            while rest.peek().is_some() {
                let txn_ops = next_txn_ops(&mut rest, 8);
                prop_assert!((1..=8).contains(&txn_ops.len()));
                for (index, op) in txn_ops.iter().enumerate() {
                    let Op::Put(put) = op else { continue };
                    let others = txn_ops.iter().enumerate().filter(|(other, _)| *other != index);
                    for (_, other) in others {
                        let again = match other {
                            Op::Put(other) => other.key == put.key,
                            Op::Delete(delete) => delete.keys.contains(&put.key),
                            Op::Range(_) | Op::Txn(_) => false,
                        };
                        prop_assert!(!again, "{txn_ops:?}");
                    }
                }
            }
        }
    }
}
