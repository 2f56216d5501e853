//! Tracks the lease of each key in the old cluster, because the new one gets no leases until the cutover.
//!
//! The source is what the migration reads anyway: the pages of the comparison, and the changes that it
//! replays. The freeze therefore reads no values. A `keys_only` range is no alternative: etcd 3.7 omits the
//! leases from it, and earlier releases read every value to answer it.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_etcd_proto::mvccpb::KeyValue;

/// A key that has a lease in the old cluster.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LeasedKey {
    pub(super) key: Bytes,
    pub(super) value_bytes: usize,
}

/// The keys that have a lease in the old cluster.
#[derive(Default)]
pub(super) struct LeasedKeys(BTreeMap<Bytes, Attachment>);

struct Attachment {
    lease: i64,
    value_bytes: usize,
}

impl LeasedKeys {
    /// Records a version of a key, or its tombstone, which has no lease. The last call for a key wins.
    pub(super) fn record(&mut self, kv: &KeyValue) {
        if kv.lease == 0 {
            self.0.remove(&kv.key);
            return;
        }

        // The original shares its buffer with the whole response.
        let key = Bytes::copy_from_slice(&kv.key);
        self.0.insert(key, Attachment { lease: kv.lease, value_bytes: kv.value.len() });
    }

    /// Returns the keys by lease ID.
    pub(super) fn by_lease(&self) -> BTreeMap<i64, Vec<LeasedKey>> {
        let mut leases = BTreeMap::<_, Vec<_>>::new();
        for (key, &Attachment { lease, value_bytes }) in &self.0 {
            leases.entry(lease).or_default().push(LeasedKey { key: key.clone(), value_bytes });
        }
        leases
    }
}
