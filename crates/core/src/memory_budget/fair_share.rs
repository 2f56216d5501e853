//! Fair sharing of in-flight resources between callers, without configuration.
//!
//! A caller may hold at most a small multiple of what is still free. A single caller can thus take four
//! fifths of the total, and two greedy callers four ninths each, which always leaves capacity for the next
//! one. Callers are hashed onto a fixed set of counters, so accounting needs no lock and only constant
//! memory. Two callers occasionally collide and count as one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use twox_hash::XxHash3_64;

use super::MemoryBudget;
use crate::auth::Principal;

/// A caller may hold up to this multiple of the free capacity.
const FAIR_SHARE_FACTOR: usize = 4;
/// Number of per-caller counters for the memory budget.
const SHARE_BUCKETS: usize = 256;
/// Number of callers below which idle ones are not removed.
const MIN_PRUNED_FLOWS: usize = 256;
/// 2^64 divided by the golden ratio (Fibonacci hashing), which maps adjacent inputs to counters that are far
/// apart.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns whether a caller that holds `held` may acquire more while `free` remains.
#[inline]
pub fn may_hold_more(held: usize, free: usize) -> bool {
    held < free.saturating_mul(FAIR_SHARE_FACTOR)
}

/// The fair-share key of a caller: a user, or otherwise a source address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlowKey(u64);

impl FlowKey {
    /// Returns the key for the user `name`.
    #[inline]
    pub fn user(name: &str) -> Self {
        Self::from_hash(XxHash3_64::oneshot(name.as_bytes()))
    }

    /// Returns the key of `principal` if that is a user, and otherwise this one.
    #[inline]
    #[must_use]
    pub fn or_user(self, principal: &Principal) -> Self {
        if let Principal::User { name, at: _ } = principal { Self::user(name) } else { self }
    }

    /// Returns the key for all clients at `addr`. IPv6 addresses are keyed by their /64 prefix, within which
    /// a host can use as many addresses as it likes.
    #[inline]
    pub fn from_addr(addr: IpAddr) -> Self {
        Self::from_hash(match addr.to_canonical() {
            IpAddr::V4(addr) => u64::from(u32::from(addr)),
            IpAddr::V6(addr) => (u128::from(addr) >> 64) as u64,
        })
    }

    /// Returns the key for the writes that the node `id` forwards.
    pub fn peer(id: u64) -> Self {
        Self::from_hash(!id)
    }

    /// Hashes `number` to a nonzero key. Zero is reserved for an unidentified caller.
    fn from_hash(number: u64) -> Self {
        Self((number ^ GOLDEN_RATIO).wrapping_mul(GOLDEN_RATIO).max(1))
    }

    /// Returns this caller's element of `buckets`, or `None` for an unidentified caller.
    pub fn bucket<T>(self, buckets: &[T]) -> Option<&T> {
        // Index by the high bits, which are the best mixed.
        let index = (u128::from(self.0) * buckets.len() as u128) >> 64;
        buckets.get(index as usize).filter(|_| self != Self::default())
    }
}

/// A flow key that can be refined later: first the source address, then the user.
#[derive(Debug, Default)]
pub struct AtomicFlowKey(AtomicU64);

impl AtomicFlowKey {
    /// Returns the current key.
    #[inline]
    pub fn get(&self) -> FlowKey {
        FlowKey(self.0.load(Ordering::Relaxed))
    }

    /// Replaces the key.
    #[inline]
    pub fn set(&self, flow_key: FlowKey) {
        self.0.store(flow_key.0, Ordering::Relaxed);
    }
}

impl From<FlowKey> for AtomicFlowKey {
    fn from(flow_key: FlowKey) -> Self {
        Self(AtomicU64::new(flow_key.0))
    }
}

impl Clone for AtomicFlowKey {
    fn clone(&self) -> Self {
        self.get().into()
    }
}

/// One value for each caller. A value that nothing else refers to is eventually removed.
#[derive(Debug)]
pub struct PerFlow<T>(RwLock<Flows<T>>);

#[derive(Debug)]
struct Flows<T> {
    values: BTreeMap<FlowKey, Arc<T>>,
    /// The number of values at which the idle ones are removed next.
    prune_at: usize,
}

impl<T> Default for PerFlow<T> {
    fn default() -> Self {
        Self(RwLock::new(Flows { values: BTreeMap::new(), prune_at: MIN_PRUNED_FLOWS }))
    }
}

impl<T> PerFlow<T> {
    /// Returns the value of `flow_key`, calling `create` if it has none.
    pub fn get(&self, flow_key: FlowKey, create: impl FnOnce() -> Arc<T>) -> Arc<T> {
        if let Some(value) = self.0.read().values.get(&flow_key) {
            return Arc::clone(value);
        }
        let Flows { values, prune_at } = &mut *self.0.write();
        if values.len() >= *prune_at {
            values.retain(|_, value| Arc::strong_count(value) > 1);
            *prune_at = MIN_PRUNED_FLOWS.max(2 * values.len());
        }
        Arc::clone(values.entry(flow_key).or_insert_with(create))
    }
}

/// A memory budget with per-caller fair shares. Clones share the same state.
#[derive(Debug, Clone)]
pub struct FairShareBudget(Arc<Shares>);

#[derive(Debug)]
struct Shares {
    total: Arc<MemoryBudget>,
    per_caller: Box<[Arc<MemoryBudget>]>,
}

impl FairShareBudget {
    /// Creates empty fair shares of `total`.
    #[inline]
    pub fn new(total: &Arc<MemoryBudget>) -> Self {
        let per_caller = (0..SHARE_BUCKETS).map(|_| total.fair_share()).collect();
        Self(Arc::new(Shares { total: Arc::clone(total), per_caller }))
    }

    /// Returns the budget shared by all callers.
    #[inline]
    pub fn total(&self) -> &Arc<MemoryBudget> {
        &self.0.total
    }

    /// Returns the fair share of `flow_key`, which stops growing when little is left for other callers.
    #[inline]
    pub fn share_of(&self, flow_key: FlowKey) -> &Arc<MemoryBudget> {
        flow_key.bucket(&self.0.per_caller).unwrap_or(&self.0.total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_caller_leaves_memory_for_others() {
        let bytes = FairShareBudget::new(&MemoryBudget::new(1_000));
        let [greedy, other] = [1, 2].map(|last| FlowKey::from_addr([10, 0, 0, last].into()));
        let request = || {
            let mut held = bytes.share_of(greedy).reserve();
            held.grow(10).then_some(held)
        };
        let held: Vec<_> = std::iter::from_fn(request).collect();
        assert_eq!(held.len(), 80);
        assert!(bytes.share_of(other).reserve().grow(200));
        // A reservation of zero bytes always succeeds.
        let mut rest = bytes.total().reserve();
        assert!(
            rest.grow(200)
                && bytes.share_of(greedy).reserve().grow(0)
                && !bytes.share_of(other).reserve().grow(1)
        );
        drop(held);
        let mut alone = bytes.share_of(greedy).reserve();
        assert!((0..80).all(|_| alone.grow(10)), "a single request may use all that is free");
    }

    #[test]
    fn only_idle_callers_are_forgotten() {
        let flows = PerFlow::default();
        let _held = flows.get(FlowKey::user("busy"), || Arc::new(1));
        for number in 0..10_000 {
            assert_eq!(*flows.get(FlowKey::user(&number.to_string()), Arc::default), 0);
        }
        assert_eq!(*flows.get(FlowKey::user("busy"), Arc::default), 1);
        assert!(flows.0.read().values.len() <= MIN_PRUNED_FLOWS);
    }

    #[test]
    fn flow_keys_distinguish_users_and_addresses() {
        let at = |addr: &str| FlowKey::from_addr(addr.parse().unwrap());
        assert_eq!(at("10.0.0.7"), at("::ffff:10.0.0.7"));
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:1"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:1::1"));
        let buckets: Vec<_> = (0..4_096).collect();
        let neighbours =
            (0..=255_u8).map(|last| FlowKey::from_addr([10, 0, 0, last].into()).bucket(&buckets));
        assert_eq!(neighbours.collect::<std::collections::BTreeSet<_>>().len(), 256);
        assert_ne!(FlowKey::user("a"), FlowKey::user("b"));
        assert_eq!(FlowKey::default().bucket(&buckets), None);
    }
}
