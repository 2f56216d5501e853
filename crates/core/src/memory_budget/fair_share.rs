//! The shares of callers in what is in flight, which need no configuration.
//!
//! Somebody who holds much of it gets no more while little is left: at most a few times what is free. So
//! one caller alone may take four fifths of everything and two greedy ones four ninths each, and whoever
//! comes next finds room. Callers are told apart by a number, so that counting them costs no lock and a
//! fixed piece of memory; now and then two have the same counter, and count as one.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use twox_hash::XxHash3_64;

use super::InflightBytes;

/// How many times what is free a caller may hold.
const GREED: usize = 4;
/// Counters of callers for the bytes in flight.
const SHARES: usize = 256;
/// All numbers there are, divided by the golden ratio: its multiples lie as far apart as can be, and so do
/// the counters of neighbours.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// Whether somebody who holds `held` may have more while `free` is left.
#[inline]
pub fn may_hold_more(held: usize, free: usize) -> bool {
    held < free.saturating_mul(GREED)
}

/// Somebody who holds a part of what is in flight: a user, or else all who call from an address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Holder(u64);

impl Holder {
    /// The user called `name`.
    #[inline]
    pub fn user(name: &str) -> Self {
        Self::of(XxHash3_64::oneshot(name.as_bytes()))
    }

    /// All who call from `addr`. A host has as many addresses of IPv6 as it likes, whose first halves are
    /// alike.
    #[inline]
    pub fn at(addr: IpAddr) -> Self {
        Self::of(match addr.to_canonical() {
            IpAddr::V4(addr) => u64::from(u32::from(addr)),
            IpAddr::V6(addr) => (u128::from(addr) >> 64) as u64,
        })
    }

    /// Zero is nobody in particular.
    fn of(number: u64) -> Self {
        Self((number ^ SPREAD).wrapping_mul(SPREAD).max(1))
    }

    /// The one of `cells` that is this caller's; `None` for nobody in particular.
    pub fn cell<T>(self, cells: &[T]) -> Option<&T> {
        // By the highest bits, which are the best mixed ones.
        let index = (u128::from(self.0) * cells.len() as u128) >> 64;
        cells.get(index as usize).filter(|_| self != Self::default())
    }
}

/// A holder who may become known better later: an address first, and then a user.
#[derive(Debug, Default)]
pub struct KnownHolder(AtomicU64);

impl KnownHolder {
    /// The holder, as far as it is known.
    #[inline]
    pub fn get(&self) -> Holder {
        Holder(self.0.load(Ordering::Relaxed))
    }

    /// It is known now.
    #[inline]
    pub fn set(&self, holder: Holder) {
        self.0.store(holder.0, Ordering::Relaxed);
    }
}

impl From<Holder> for KnownHolder {
    fn from(holder: Holder) -> Self {
        Self(AtomicU64::new(holder.0))
    }
}

impl Clone for KnownHolder {
    fn clone(&self) -> Self {
        self.get().into()
    }
}

/// The bytes in flight, with the shares of callers in them. Clones share them.
#[derive(Debug, Clone)]
pub struct SharedBytes(Arc<Shares>);

#[derive(Debug)]
struct Shares {
    whole: Arc<InflightBytes>,
    of_callers: Box<[Arc<InflightBytes>]>,
}

impl SharedBytes {
    /// Nobody holds any of `whole` by a share yet.
    #[inline]
    pub fn new(whole: &Arc<InflightBytes>) -> Self {
        let of_callers = (0..SHARES).map(|_| whole.share()).collect();
        Self(Arc::new(Shares { whole: Arc::clone(whole), of_callers }))
    }

    /// All of them.
    #[inline]
    pub fn whole(&self) -> &Arc<InflightBytes> {
        &self.0.whole
    }

    /// The bytes of `holder`, who gets no more while little is left for others.
    #[inline]
    pub fn of(&self, holder: Holder) -> &Arc<InflightBytes> {
        holder.cell(&self.0.of_callers).unwrap_or(&self.0.whole)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greedy_caller_leaves_room_for_whoever_comes_next() {
        let bytes = SharedBytes::new(&InflightBytes::new(1_000));
        let [greedy, other] = [1, 2].map(|last| Holder::at([10, 0, 0, last].into()));
        let request = || {
            let mut held = bytes.of(greedy).hold();
            held.grow(10).then_some(held)
        };
        let held: Vec<_> = std::iter::from_fn(request).collect();
        assert_eq!(held.len(), 80);
        assert!(bytes.of(other).hold().grow(200));
        // Nothing is refused that needs no room.
        let mut rest = bytes.whole().hold();
        assert!(rest.grow(200) && bytes.of(greedy).hold().grow(0) && !bytes.of(other).hold().grow(1));
        drop(held);
        let mut alone = bytes.of(greedy).hold();
        assert!((0..80).all(|_| alone.grow(10)), "one request may take as much as there is");
    }

    #[test]
    fn callers_are_told_apart_by_user_or_address() {
        let at = |addr: &str| Holder::at(addr.parse().unwrap());
        assert_eq!(at("10.0.0.7"), at("::ffff:10.0.0.7"));
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:1"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:1::1"));
        let cells: Vec<_> = (0..4_096).collect();
        let neighbours = (0..=255_u8).map(|last| Holder::at([10, 0, 0, last].into()).cell(&cells));
        assert_eq!(neighbours.collect::<std::collections::BTreeSet<_>>().len(), 256);
        assert_ne!(Holder::user("a"), Holder::user("b"));
        assert_eq!(Holder::default().cell(&cells), None);
    }
}
