//! Fair sharing of in-flight resources between callers, without configuration.
//!
//! A caller may hold at most a small multiple of what is still free (Choudhury and Hahne, "Dynamic Queue Length
//! Thresholds for Shared-Memory Packet Switches", 1998). A single caller can thus take four fifths of the total, and
//! two greedy callers four ninths each, which always leaves capacity for the next one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use twox_hash::XxHash3_64;

use super::{MemoryBudget, Reservation};
use crate::auth::Principal;

/// A caller may hold up to this multiple of the free capacity.
pub(super) const FAIR_SHARE_FACTOR: usize = 4;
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
    /// Stands for more than one caller.
    pub const SEVERAL: Self = Self(u64::MAX);

    /// Returns the key for the user `name`.
    #[inline]
    pub fn user(name: &str) -> Self {
        Self::from_hash(XxHash3_64::oneshot(name.as_bytes()))
    }

    /// Returns the key of `principal` if that is a user, and otherwise this one.
    #[inline]
    #[must_use]
    pub fn or_user(self, principal: &Principal) -> Self {
        if let Principal::User { name, .. } = principal { Self::user(name) } else { self }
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
        if self == Self::default() {
            return None;
        }
        // Index by the high bits, which are the best mixed.
        let index = (u128::from(self.0) * buckets.len() as u128) >> 64;
        buckets.get(index as usize)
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

    /// Sets the key if there is none yet, and to [`FlowKey::SEVERAL`] if it is another one.
    #[inline]
    pub fn include(&self, flow_key: FlowKey) {
        match self.get() {
            FlowKey(0) => self.set(flow_key),
            known if known == flow_key || known == FlowKey::SEVERAL => {}
            _ => self.set(FlowKey::SEVERAL),
        }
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

/// A budget of bytes, or of permits, with per-caller fair shares. Clones share the same state.
#[derive(Debug, Clone)]
pub struct FairShareBudget(Arc<Shares>);

#[derive(Debug)]
struct Shares {
    total: Arc<MemoryBudget>,
    max_share: Option<usize>,
    per_caller: PerFlow<MemoryBudget>,
}

impl FairShareBudget {
    /// Creates empty fair shares of `total`.
    pub fn new(total: &Arc<MemoryBudget>) -> Self {
        Self(Arc::new(Shares { total: Arc::clone(total), max_share: None, per_caller: PerFlow::default() }))
    }

    /// Creates a budget in which a sole caller can hold all of `limit`. The free fifth of the total is a reserve on
    /// top of that, for resources that cannot be taken back. Below `limit`, no caller is ever denied.
    pub fn with_reserve(limit: usize) -> Self {
        let total = MemoryBudget::new(limit.saturating_add(limit.div_ceil(FAIR_SHARE_FACTOR)));
        Self(Arc::new(Shares { total, max_share: Some(limit), per_caller: PerFlow::default() }))
    }

    /// Returns the budget shared by all callers.
    #[inline]
    pub fn total(&self) -> &Arc<MemoryBudget> {
        &self.0.total
    }

    /// Returns the fair share of `flow_key`, which stops growing when little is left for other callers.
    #[inline]
    pub fn share_of(&self, flow_key: FlowKey) -> Arc<MemoryBudget> {
        let Shares { total, max_share, per_caller } = &*self.0;
        if flow_key == FlowKey::default() && max_share.is_none() {
            return Arc::clone(total);
        }
        per_caller.get(flow_key, || total.fair_share(max_share.unwrap_or(usize::MAX)))
    }

    /// Reserves `amount` in the share of `flow_key`. Returns `None` if that does not fit.
    pub fn try_reserve(&self, flow_key: FlowKey, amount: usize) -> Option<Reservation> {
        let mut reservation = self.share_of(flow_key).reserve();
        reservation.grow(amount).then_some(reservation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_caller_leaves_memory_for_others() {
        let bytes = FairShareBudget::new(&MemoryBudget::new(1_000));
        let [greedy, other] = [1, 2].map(|last| FlowKey::from_addr([10, 0, 0, last].into()));
        let request = || bytes.share_of(greedy).try_acquire_for_body(10);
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
    fn sole_caller_exceeds_its_share_instead_of_being_rejected() {
        let bytes = FairShareBudget::new(&MemoryBudget::new(1_000));
        let take = || std::iter::from_fn(|| bytes.try_reserve(FlowKey::user("a"), 10)).collect::<Vec<_>>();
        assert_eq!(take().len(), 95);
        let _other = bytes.try_reserve(FlowKey::user("b"), 100);
        assert_eq!(take().len(), 72);
    }

    #[test]
    fn reserve_is_only_for_other_callers() {
        let permits = FairShareBudget::with_reserve(100);
        let take =
            |user| std::iter::from_fn(|| permits.try_reserve(FlowKey::user(user), 1)).collect::<Vec<_>>();
        let [mut first, second, third] = ["a", "b", "c"].map(take);
        assert_eq!([first.len(), second.len(), third.len()], [100, 20, 4]);
        first.truncate(90);
        assert!(take("a").is_empty() && !take("b").is_empty(), "what the first releases goes to the others");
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
