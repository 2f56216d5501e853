//! Concurrency limiter for executing and queued requests, by request class and by caller.
//!
//! Each class has some reserved permits, and all classes share the rest. Within a class, a caller that holds
//! many permits gets no more while few are free (`memory_budget/fair_share.rs`). Thus no class or caller can
//! starve the others. Accounting needs no lock and no per-caller memory: callers are hashed onto a few
//! thousand counters, and two that collide count as one.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use crate::config::RequestClass;
use crate::memory_budget::{FlowKey, may_hold_more};

/// Minimum number of permits. With fewer, the fair shares would reject requests that the API servers have
/// admitted.
const MIN_PERMITS: usize = 256;
/// Each class reserves one permit in this many.
const RESERVED_DIVISOR: usize = 32;
/// Number of per-caller counters in each class.
const COUNTERS: usize = 4_096;

/// Why a request was denied a permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AcquireError {
    /// All permits are in use.
    Exhausted,
    /// The caller already holds this many, which exhausts its fair share.
    OverFairShare(usize),
}

/// Tracks the permits in use, per class and per caller.
pub(crate) struct ConcurrencyLimiter {
    reads: ClassUsage,
    ranges: ClassUsage,
    writes: ClassUsage,
    watches: ClassUsage,
    administration: ClassUsage,
    /// Number of permits reserved for each class.
    reserved: usize,
    /// Number of permits shared by all classes, and how many of those are in use.
    shared: usize,
    shared_in_use: AtomicUsize,
}

struct ClassUsage {
    in_use: AtomicUsize,
    callers: Box<[AtomicU32]>,
}

impl ClassUsage {
    fn new() -> Self {
        let callers = (0..COUNTERS).map(|_| AtomicU32::new(0)).collect();
        Self { in_use: AtomicUsize::new(0), callers }
    }
}

/// A request's concurrency permit, released on drop.
pub(crate) struct ConcurrencyPermit<'a> {
    limiter: &'a ConcurrencyLimiter,
    usage: &'a ClassUsage,
    caller: Option<&'a AtomicU32>,
}

impl Drop for ConcurrencyPermit<'_> {
    fn drop(&mut self) {
        if let Some(caller) = self.caller {
            caller.fetch_sub(1, Ordering::Relaxed);
        }
        // Every permit above the class's reservation also counts as a shared one, on acquire and on release.
        if self.usage.in_use.fetch_sub(1, Ordering::Relaxed) > self.limiter.reserved {
            self.limiter.shared_in_use.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl ConcurrencyLimiter {
    /// Creates a limiter with `max` permits across all classes.
    pub(crate) fn new(max: usize) -> Self {
        let all = max.max(MIN_PERMITS);
        let reserved = all / RESERVED_DIVISOR;
        Self {
            reads: ClassUsage::new(),
            ranges: ClassUsage::new(),
            writes: ClassUsage::new(),
            watches: ClassUsage::new(),
            administration: ClassUsage::new(),
            reserved,
            shared: all - reserved * RequestClass::ALL.len(),
            shared_in_use: AtomicUsize::new(0),
        }
    }

    fn usage(&self, class: RequestClass) -> &ClassUsage {
        match class {
            RequestClass::Reads => &self.reads,
            RequestClass::Ranges => &self.ranges,
            RequestClass::Writes => &self.writes,
            RequestClass::Watches => &self.watches,
            RequestClass::Administration => &self.administration,
        }
    }

    /// Returns the number of permits that `class` holds.
    pub(crate) fn in_use(&self, class: RequestClass) -> usize {
        self.usage(class).in_use.load(Ordering::Relaxed)
    }

    /// Acquires a permit even if none is free. Also returns how many were free beforehand.
    pub(crate) fn force_acquire(&self, class: RequestClass) -> (ConcurrencyPermit<'_>, usize) {
        let usage = self.usage(class);
        let in_use = usage.in_use.fetch_add(1, Ordering::Relaxed);
        let shared_in_use = if in_use < self.reserved {
            self.shared_in_use.load(Ordering::Relaxed)
        } else {
            self.shared_in_use.fetch_add(1, Ordering::Relaxed)
        };
        // A release may be counted before a concurrent acquire, making the count briefly negative.
        let shared_in_use = usize::try_from(shared_in_use.cast_signed()).unwrap_or(0);
        let free = self.reserved.saturating_sub(in_use) + self.shared.saturating_sub(shared_in_use);
        (ConcurrencyPermit { limiter: self, usage, caller: None }, free)
    }

    /// Acquires a permit for a request from `caller`.
    ///
    /// # Errors
    /// [`AcquireError::Exhausted`] if no permit is free, [`AcquireError::OverFairShare`] if the caller must
    /// leave the free ones to others.
    pub(crate) fn try_acquire(
        &self,
        class: RequestClass,
        caller: FlowKey,
    ) -> Result<ConcurrencyPermit<'_>, AcquireError> {
        // On rejection the permit is dropped, which undoes the accounting.
        let (mut permit, free) = self.force_acquire(class);
        if free == 0 {
            return Err(AcquireError::Exhausted);
        }
        permit.caller = caller.bucket(&permit.usage.callers);
        if let Some(caller) = permit.caller {
            let held = caller.fetch_add(1, Ordering::Relaxed) as usize;
            if !may_hold_more(held, free) {
                return Err(AcquireError::OverFairShare(held));
            }
        }
        Ok(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GREEDY: [u8; 4] = [10, 0, 0, 1];

    fn caller(addr: impl Into<std::net::IpAddr>) -> FlowKey {
        FlowKey::from_addr(addr.into())
    }

    /// Acquires permits until a request is rejected.
    fn acquire_all(
        limiter: &ConcurrencyLimiter,
        class: RequestClass,
        caller_for: impl Fn(u8) -> FlowKey,
    ) -> (Vec<ConcurrencyPermit<'_>>, AcquireError) {
        let mut permits = Vec::new();
        loop {
            match limiter.try_acquire(class, caller_for((permits.len() % 256) as u8)) {
                Ok(permit) => permits.push(permit),
                Err(error) => return (permits, error),
            }
        }
    }

    #[test]
    fn greedy_caller_leaves_permits_for_others() {
        let limiter = ConcurrencyLimiter::new(1_000);
        let (held, error) = acquire_all(&limiter, RequestClass::Reads, |_| caller(GREEDY));
        assert_eq!((held.len(), error), (701, AcquireError::OverFairShare(701)));
        let others: Vec<_> = (2..=100_u8)
            .map(|last| limiter.try_acquire(RequestClass::Reads, caller([10, 0, 0, last])).unwrap())
            .collect();
        assert!(limiter.try_acquire(RequestClass::Reads, caller(GREEDY)).is_err());
        // Exceeding the fair share in one class does not block the caller in another.
        let writing = limiter.try_acquire(RequestClass::Writes, caller(GREEDY));
        assert!(writing.is_ok());
        drop((held, others, writing));
        let (held, _) = acquire_all(&limiter, RequestClass::Reads, |_| caller(GREEDY));
        assert_eq!(held.len(), 701, "all permits were released");
    }

    #[test]
    fn busy_class_leaves_reserved_permits_to_other_classes() {
        let limiter = ConcurrencyLimiter::new(1_000);
        let (reads, error) = acquire_all(&limiter, RequestClass::Reads, |last| caller([10, 0, 0, last]));
        assert_eq!((reads.len(), error), (1_000 - 4 * 31, AcquireError::Exhausted));
        for class in RequestClass::ALL.into_iter().filter(|class| *class != RequestClass::Reads) {
            let (reserved, error) = acquire_all(&limiter, class, |last| caller([10, 0, 0, last]));
            assert_eq!((reserved.len(), error), (31, AcquireError::Exhausted));
        }
        drop(reads);
        assert!(RequestClass::ALL.into_iter().all(|class| limiter.in_use(class) == 0));
        assert_eq!(limiter.shared_in_use.load(Ordering::Relaxed), 0);
    }
}
