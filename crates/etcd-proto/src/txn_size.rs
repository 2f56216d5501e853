//! Estimates a transaction's decoded size from its wire encoding.
//!
//! An empty operation takes two bytes on the wire and several hundred in memory, so a request's length says
//! little about the cost of decoding it.

use bytes::Buf as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// Field numbers of `TxnRequest`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
/// Field number of a nested transaction in `RequestOp`.
const REQUEST_TXN: u32 = 4;

/// What an encoded `TxnRequest` holds at all depths.
#[derive(Debug, Default)]
pub struct TxnSize {
    /// The number of compares and operations.
    pub operations: usize,
    /// The number of nested transactions.
    pub nested: usize,
}

impl TxnSize {
    /// Measures `message`. Malformed bytes are not counted, because they will not be decoded either. Returns `None` if
    /// it has more than `max_depth` levels of transactions.
    pub fn of(message: &[u8], max_depth: usize) -> Option<Self> {
        let mut size = Self::default();
        size.add(message, max_depth)?;
        Some(size)
    }

    fn add(&mut self, txn: &[u8], max_depth: usize) -> Option<()> {
        let inner_depth = max_depth.checked_sub(1)?;
        for (field, content) in messages(txn) {
            match field {
                COMPARE => self.operations += 1,
                SUCCESS | FAILURE => {
                    self.operations += 1;
                    for (_, nested) in messages(content).filter(|(field, _)| *field == REQUEST_TXN) {
                        self.nested += 1;
                        self.add(nested, inner_depth)?;
                    }
                }
                _ => {}
            }
        }
        Some(())
    }
}

/// Iterates over the length-delimited fields of a message, stopping at the first malformed one.
fn messages(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            if !message.has_remaining() {
                return None;
            }
            let (field, kind) = decode_key(&mut message).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                let (content, rest) = message.split_at_checked(length)?;
                message = rest;
                return Some((field, content));
            }
            skip_field(kind, field, &mut message, DecodeContext::default()).ok()?;
        }
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::etcdserverpb::request_op::Request;
    use crate::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

    fn operations_in_txn(message: &[u8]) -> usize {
        TxnSize::of(message, 2).unwrap().operations
    }

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    #[test]
    fn operations_are_counted_at_every_depth() {
        let put =
            || op(Request::RequestPut(PutRequest { key: b"k".as_slice().into(), ..Default::default() }));
        let delete = op(Request::RequestDeleteRange(DeleteRangeRequest::default()));
        let inner =
            TxnRequest { compare: vec![Compare::default()], success: vec![put()], failure: vec![delete] };
        let txn = TxnRequest {
            compare: vec![Compare::default(); 2],
            success: vec![put(), op(Request::RequestTxn(inner.clone()))],
            failure: vec![RequestOp::default(), op(Request::RequestTxn(inner))],
        };
        assert_eq!(operations_in_txn(&txn.encode_to_vec()), 6 + 2 * 3);
        assert_eq!(TxnSize::of(&txn.encode_to_vec(), 2).unwrap().nested, 2);
        assert!(TxnSize::of(&txn.encode_to_vec(), 1).is_none());
        assert_eq!(operations_in_txn(&[]), 0);
        // Empty operations, in their shortest encoding.
        assert_eq!(operations_in_txn(&[0x12, 0].repeat(1_000)), 1_000);
    }

    #[test]
    fn malformed_bytes_end_count() {
        let txn = TxnRequest { success: vec![RequestOp::default(); 3], ..Default::default() }.encode_to_vec();
        for tail in [&[0x12, 5, 1][..], &[0x12], &[0xff; 12], &[0x0b], &[0x11, 1, 2]] {
            assert_eq!(operations_in_txn(&[&txn, tail].concat()), 3, "{tail:?}");
        }
        // Fields of other wire types are skipped.
        let numbers = [&[0x08, 1][..], &[0x09, 1, 2, 3, 4, 5, 6, 7, 8], &[0x0d, 1, 2, 3, 4]].concat();
        let group = [0x7b, 0x08, 1, 0x7c];
        assert_eq!(operations_in_txn(&[&numbers, &group[..], &txn].concat()), 3);
    }
}
