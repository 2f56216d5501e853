//! Encodes a response whose ranges are read while it is sent, so that it is never in memory as a whole.
//!
//! Concatenated protobuf messages decode as one, with their repeated fields appended (see "Last One Wins" in the
//! protobuf encoding guide). A `RangeResponse` is therefore sent as its header with the first items, then pages that
//! have only items, and then `more` and `count`. In this order, the bytes equal those of the whole message.

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost::{Message, length_delimiter_len};
use tonic::Status;

use crate::etcdserverpb::response_op::Response;
use crate::etcdserverpb::{RangeResponse, TxnResponse};
use crate::mvccpb::KeyValue;
use crate::unary::{Encode, Encoded};

/// Numbers of the protobuf fields that are encoded by hand.
const TXN_RESPONSES: u32 = 3;
const OP_RANGE: u32 = 1;
const OP_TXN: u32 = 4;

/// Returns the bytes that an item adds to a range. `metadata` is the item without its key and value.
pub fn item_len(metadata: &KeyValue, key_len: usize, value_len: usize) -> usize {
    // All these field numbers fit in a tag of one byte.
    let field = |length| 1 + length_delimiter_len(length) + length;
    let unless_empty = |length| if length == 0 { 0 } else { field(length) };
    field(metadata.encoded_len() + unless_empty(key_len) + unless_empty(value_len))
}

/// The items that follow those in a `RangeResponse`.
pub struct Tail {
    /// The sum of their [`item_len`]s.
    pub bytes: usize,
    /// The items. It is polled only as fast as the client reads.
    pub pages: BoxStream<'static, Result<Vec<KeyValue>, Status>>,
}

/// A response whose ranges may have more items than it holds.
pub struct Streamed<M> {
    /// The response, with the first items of each range.
    pub message: M,
    /// The tail of each range, in depth-first order. It may be empty if none has one.
    pub tails: Vec<Option<Tail>>,
}

impl Encode for Streamed<RangeResponse> {
    fn encode(self) -> Result<Encoded, Status> {
        match self.tails.into_iter().flatten().next() {
            None => Encode::encode(self.message),
            tail => Parts::of_range(self.message, tail).finish(),
        }
    }
}

impl Encode for Streamed<TxnResponse> {
    fn encode(self) -> Result<Encoded, Status> {
        if self.tails.iter().all(Option::is_none) {
            return Encode::encode(self.message);
        }
        Parts::of_txn(self.message, &mut self.tails.into_iter()).finish()
    }
}

/// A message as encoded bytes that alternate with tails.
#[derive(Default)]
struct Parts {
    /// Each tail, with the bytes before it.
    tails: Vec<(Vec<u8>, Tail)>,
    /// The bytes after the last tail.
    end: Vec<u8>,
}

impl Parts {
    fn of_range(mut range: RangeResponse, tail: Option<Tail>) -> Self {
        let Some(tail) = tail else { return Self { tails: Vec::new(), end: range.encode_to_vec() } };
        let more = std::mem::take(&mut range.more);
        let count = std::mem::take(&mut range.count);
        let end = RangeResponse { more, count, ..RangeResponse::default() }.encode_to_vec();
        Self { tails: vec![(range.encode_to_vec(), tail)], end }
    }

    fn of_txn(mut txn: TxnResponse, tails: &mut impl Iterator<Item = Option<Tail>>) -> Self {
        let ops = std::mem::take(&mut txn.responses);
        let mut parts = Self { tails: Vec::new(), end: txn.encode_to_vec() };
        for mut op in ops {
            let mut encoded = Self::default();
            match op.response.take() {
                Some(Response::ResponseRange(range)) => {
                    encoded.push_field(OP_RANGE, Self::of_range(range, tails.next().flatten()));
                }
                Some(Response::ResponseTxn(nested)) => {
                    encoded.push_field(OP_TXN, Self::of_txn(nested, tails));
                }
                Some(write @ (Response::ResponsePut(_) | Response::ResponseDeleteRange(_))) => {
                    write.encode(&mut encoded.end);
                }
                None => {}
            }
            parts.push_field(TXN_RESPONSES, encoded);
        }
        parts
    }

    fn len(&self) -> usize {
        self.tails.iter().map(|(before, tail)| before.len() + tail.bytes).sum::<usize>() + self.end.len()
    }

    /// Appends `message` as the field `number`.
    fn push_field(&mut self, number: u32, mut message: Self) {
        encode_key(number, WireType::LengthDelimited, &mut self.end);
        encode_varint(message.len() as u64, &mut self.end);
        for (mut before, tail) in message.tails {
            self.end.append(&mut before);
            self.tails.push((std::mem::take(&mut self.end), tail));
        }
        self.end.append(&mut message.end);
    }

    fn finish(self) -> Result<Encoded, Status> {
        let length = self.len();
        let once = |bytes: Vec<u8>| stream::iter([Ok(bytes)]);
        let parts = stream::iter(self.tails).flat_map(move |(before, tail)| {
            let page = |kvs| RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec();
            once(before).chain(tail.pages.map_ok(page))
        });
        Encoded::streamed(length, parts.chain(once(self.end)).map_ok(Bytes::from).boxed())
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tonic::Code;

    use super::*;
    use crate::etcdserverpb::{PutResponse, ResponseHeader, ResponseOp};

    fn range(more: bool) -> RangeResponse {
        let item = |length| KeyValue {
            key: "k".into(),
            value: vec![7; length].into(),
            lease: -1,
            version: 300,
            ..KeyValue::default()
        };
        let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
        RangeResponse { header, kvs: [1, 0, 110, 127, 128, 16_384].map(item).to_vec(), more, count: 6 }
    }

    /// Moves the items from `at` on to a tail.
    fn split(range: &mut RangeResponse, at: usize) -> Tail {
        let items = range.kvs.split_off(at);
        let metadata = |item: &KeyValue| KeyValue { key: Bytes::new(), value: Bytes::new(), ..item.clone() };
        let bytes = items.iter().map(|item| item_len(&metadata(item), 1, item.value.len())).sum();
        let pages: Vec<_> = items.chunks(2).map(|page| Ok(page.to_vec())).collect();
        Tail { bytes, pages: stream::iter(pages).boxed() }
    }

    async fn sent(response: impl Encode) -> (Bytes, Code) {
        let body = response.encode().unwrap().collect().await.unwrap();
        let code = Status::from_header_map(body.trailers().unwrap()).unwrap().code();
        (body.to_bytes(), code)
    }

    fn txn(responses: impl IntoIterator<Item = Response>) -> TxnResponse {
        let responses = responses.into_iter().map(|response| ResponseOp { response: Some(response) });
        TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: true,
            responses: responses.collect(),
        }
    }

    #[tokio::test]
    async fn parts_concatenate_to_the_whole_message() {
        for (at, more) in [(0, false), (1, true), (5, true)] {
            let mut message = range(more);
            let tails = vec![Some(split(&mut message, at))];
            assert_eq!(sent(Streamed { message, tails }).await, sent(range(more)).await);
        }
        let nest = |[first, second, third]: [RangeResponse; 3]| {
            let nested =
                txn([Response::ResponseRange(second), Response::ResponsePut(PutResponse::default())]);
            txn([
                Response::ResponseRange(first),
                Response::ResponseTxn(nested),
                Response::ResponseRange(third),
            ])
        };
        let mut ranges = [true, false, true].map(range);
        let whole = nest(ranges.clone());
        let tails = vec![None, Some(split(&mut ranges[1], 0)), Some(split(&mut ranges[2], 3))];
        assert_eq!(sent(Streamed { message: nest(ranges), tails }).await, sent(whole).await);
    }

    #[tokio::test]
    async fn failed_page_ends_the_response_with_its_status() {
        let tail = Tail { bytes: 9, pages: stream::iter([Err(Status::internal("disk"))]).boxed() };
        assert_eq!(sent(Streamed { message: range(false), tails: vec![Some(tail)] }).await.1, Code::Internal);
    }

    #[test]
    fn message_may_be_as_large_as_in_etcd() {
        let encode = |total: usize| {
            let tail = Tail { bytes: total - range(true).encoded_len(), pages: stream::empty().boxed() };
            Streamed { message: range(true), tails: vec![Some(tail)] }.encode().err()
        };
        assert!(encode((2 << 30) - 1).is_none());
        let status = encode(2 << 30).unwrap();
        let message = "grpc: trying to send message larger than max (2147483648 vs. 2147483647)";
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, message));
    }
}
