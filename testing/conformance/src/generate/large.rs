//! Sequences on large data: enough keys that Kvorum stages their deletion on disk, and enough bytes that it streams
//! the responses.

use std::ops::RangeInclusive;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::{LEASES, step};
use crate::step::{Op, Put, Step, Txn};
use crate::users::Call;

/// etcd's default `--max-txn-ops`.
const TXN_OPS: usize = 128;

/// Generates sequences that start with up to 5,000 keys and 8 large values under `b/`, which many ranges cover.
pub(super) fn sequences(lengths: RangeInclusive<usize>) -> impl Strategy<Value = Vec<Call>> {
    let keys = prop_oneof![1 => 0..4_000_usize, 3 => 4_000..5_000_usize];
    let sizes = vec(100_000..1_400_000_usize, 0..=8);
    (keys, 1..4_usize, sizes, vec(step(), lengths)).prop_map(|(keys, leased_every, sizes, steps)| {
        let small = |number: usize| {
            let lease = if number.is_multiple_of(leased_every) { LEASES[0] } else { 0 };
            Op::Put(put(format!("b/{number:04}"), number % 1_500, lease))
        };
        let puts: Vec<_> = (0..keys).map(small).collect();
        let txns = puts
            .chunks(TXN_OPS)
            .map(|ops| Step::Txn(Txn { compares: vec![], success: ops.to_vec(), failure: vec![] }));
        // These lie among the small keys.
        let large =
            sizes.iter().enumerate().map(|(at, &size)| Step::Put(put(format!("b/{at}-large"), size, 0)));
        let grant = Step::Grant { id: LEASES[0], ttl: 1_000 };
        let steps = steps.into_iter().map(sorted_by_key);
        [grant].into_iter().chain(large).chain(txns).chain(steps).map(Call::from).collect()
    })
}

/// Returns a put whose value has `size` bytes, and differs from key to key.
fn put(key: String, size: usize, lease: i64) -> Put {
    let mut value = key.repeat(size.div_ceil(key.len()));
    value.truncate(size);
    Put {
        key: key.into(),
        value: Bytes::from(value),
        lease,
        previous: false,
        ignore_value: false,
        ignore_lease: false,
    }
}

/// Makes every range sort by key. With more than 12 results, etcd's sort leaves ties in an unspecified order.
fn sorted_by_key(mut step: Step) -> Step {
    fn in_txn(txn: &mut Txn) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match op {
                Op::Range(range) => range.target = 0,
                Op::Txn(txn) => in_txn(txn),
                Op::Put(_) | Op::Delete(_) | Op::Nothing => {}
            }
        }
    }
    if let Step::Range(range) = &mut step {
        range.target = 0;
    } else if let Step::Txn(txn) = &mut step {
        in_txn(txn);
    }
    step
}
