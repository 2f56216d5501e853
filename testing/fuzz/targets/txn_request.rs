//! Fuzzes a client's transaction through conversion, validation, and a round trip through the log encoding.
//!
//! The duplicate-key check is compared with a slow, simple reference implementation, and the operation count
//! taken before decoding with the decoded request.

#![no_main]

use bytes::Bytes;
use kvorum_core::command::{Command, MAX_TXN_DEPTH, Op, Txn, Write};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_etcd_proto::{TxnSize, etcdserverpb as pb};
use kvorum_fuzz::config::Limits;
use kvorum_fuzz::etcd_api::services;
use kvorum_fuzz::service::check_txn;
use libfuzzer_sys::fuzz_target;
use prost::Message;

/// Small, so that inputs reach the limits.
const LIMITS: Limits = Limits { max_key_bytes: 16, max_value_bytes: 64, max_txn_ops: 32 };

fuzz_target!(|data: &[u8]| {
    let Some(TxnSize { operations: counted, .. }) = TxnSize::of(data, MAX_TXN_DEPTH) else { return };
    let Ok(request) = pb::TxnRequest::decode(data) else { return };
    // If a field is sent twice, decoding may keep only the last, so the count is an upper bound.
    assert!(count_operations(&request) <= counted, "{counted} of {request:?}");
    let _ = services::is_serializable(&request);
    let Ok(txn) = services::txn(request, LIMITS.max_txn_ops) else { return };
    match check_txn(&txn, &LIMITS) {
        Ok(()) => assert!(!changes_twice(&txn.success) && !changes_twice(&txn.failure), "{txn:?}"),
        Err(Error::DuplicateKey) => {
            assert!(changes_twice(&txn.success) || changes_twice(&txn.failure), "{txn:?}");
        }
        Err(_) => return,
    }
    let command = Command::new(Write::Txn(txn));
    assert_eq!(command.encode().decode().as_ref(), Ok(&command));
});

/// Counts the comparisons and operations of a transaction, including nested ones.
fn count_operations(txn: &pb::TxnRequest) -> usize {
    let nested = txn.success.iter().chain(&txn.failure).map(|op| match &op.request {
        Some(pb::request_op::Request::RequestTxn(txn)) => 1 + count_operations(txn),
        _ => 1,
    });
    txn.compare.len() + nested.sum::<usize>()
}

/// One change that an operation may make.
enum Change<'a> {
    Put(&'a Bytes),
    Delete(&'a KeyRange),
}

/// Returns whether two operations in `ops`, or in a nested list, may change the same key.
fn changes_twice(ops: &[Op]) -> bool {
    let changes: Vec<Vec<Change<'_>>> = ops.iter().map(changes_of).collect();
    let inside = |txn: &Txn| changes_twice(&txn.success) || changes_twice(&txn.failure);
    ops.iter().any(|op| matches!(op, Op::Txn(txn) if inside(txn)))
        || changes.iter().enumerate().any(|(at, one)| {
            changes.iter().skip(at + 1).any(|other| one.iter().any(|a| other.iter().any(|b| conflicts(a, b))))
        })
}

fn changes_of(op: &Op) -> Vec<Change<'_>> {
    match op {
        Op::Range(_) => Vec::new(),
        Op::Put(put) => vec![Change::Put(&put.key)],
        Op::Delete(delete) => vec![Change::Delete(&delete.keys)],
        Op::Txn(txn) => txn.success.iter().chain(&txn.failure).flat_map(changes_of).collect(),
    }
}

/// Returns whether two changes conflict. Deleting a key twice counts as one change.
fn conflicts(one: &Change<'_>, other: &Change<'_>) -> bool {
    match (one, other) {
        (Change::Put(one), Change::Put(other)) => one == other,
        (Change::Put(key), Change::Delete(keys)) | (Change::Delete(keys), Change::Put(key)) => match keys {
            KeyRange::One(only) => only == *key,
            KeyRange::From(start) => *key >= start,
            KeyRange::Between { start, end } => *key >= start && *key < end,
        },
        (Change::Delete(_), Change::Delete(_)) => false,
    }
}
