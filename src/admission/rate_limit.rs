//! Configured per-caller rate limits.
//!
//! Each limit is a token bucket that refills continuously and holds one second's worth of tokens. It is
//! stored as a single timestamp, up to which its tokens are spent, so it needs no lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::controller::Requester;
use crate::auth::Principal;
use crate::config::{EACH_USER, RateLimit, RequestClass};

const SECOND_NS: u64 = 1_000_000_000;
/// Number of buckets for a per-caller limit. Callers that hash to the same bucket share it.
const BUCKETS: usize = 16_384;

/// Enforces all configured rate limits.
pub(crate) struct RateLimiter {
    since: Instant,
    limits: Vec<Limit>,
}

struct Limit {
    config: RateLimit,
    buckets: Box<[AtomicU64]>,
}

/// A request exceeded a rate limit.
#[derive(Debug)]
pub(crate) struct RateLimited<'a> {
    /// The limit that was exceeded.
    pub(crate) limit: &'a RateLimit,
    /// Time until the next request is allowed.
    pub(crate) wait: Duration,
}

impl RateLimiter {
    /// Creates a limiter with all buckets full.
    pub(crate) fn new(limits: &[RateLimit], now: Instant) -> Self {
        let limit = |config: &RateLimit| {
            let count = if config.user == EACH_USER { BUCKETS } else { 1 };
            Limit { config: config.clone(), buckets: (0..count).map(|_| AtomicU64::new(0)).collect() }
        };
        Self { since: now, limits: limits.iter().map(limit).collect() }
    }

    /// Returns whether any limit is configured.
    pub(crate) fn is_enabled(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Takes a token from every bucket that applies to the request.
    ///
    /// # Errors
    /// [`RateLimited`] if one of the buckets is empty.
    pub(crate) fn try_acquire(
        &self,
        class: RequestClass,
        requester: Requester<'_>,
        now: Instant,
    ) -> Result<(), RateLimited<'_>> {
        let now_ns = now.duration_since(self.since).as_nanos() as u64;
        for limit in &self.limits {
            let Some(bucket) = limit.bucket(class, requester) else { continue };
            let interval_ns = SECOND_NS / u64::from(limit.config.per_second.max(1));
            let mut wait_ns = 0;
            let taken = bucket.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |spent| {
                let spent = spent.max(now_ns) + interval_ns;
                wait_ns = spent.saturating_sub(now_ns + SECOND_NS);
                (wait_ns == 0).then_some(spent)
            });
            if taken.is_err() {
                return Err(RateLimited { limit: &limit.config, wait: Duration::from_nanos(wait_ns) });
            }
        }
        Ok(())
    }
}

impl Limit {
    /// Returns the bucket that applies to the request, if any.
    fn bucket(&self, class: RequestClass, requester: Requester<'_>) -> Option<&AtomicU64> {
        if self.config.class.is_some_and(|counted| counted != class) {
            return None;
        }
        match requester.principal {
            Principal::User { name, at: _ } if self.config.user == *name => self.buckets.first(),
            Principal::User { .. } | Principal::Anonymous if self.config.user == EACH_USER => {
                requester.flow_key.bucket(&self.buckets)
            }
            Principal::User { .. } | Principal::Anonymous | Principal::Operator => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory_budget::FlowKey;

    fn limit(text: &str) -> RateLimit {
        text.parse().unwrap()
    }

    fn user(name: &str) -> Principal {
        Principal::User { name: name.to_owned(), at: 1 }
    }

    fn requester(principal: &Principal, last: u8) -> Requester<'_> {
        let from = [10, 0, 0, last].into();
        Requester { principal, from: Some(from), flow_key: FlowKey::from_addr(from), is_exempt: false }
    }

    #[test]
    fn user_limit_applies_only_to_that_user() {
        let start = Instant::now();
        let limits = ["user=ci,class=writes,per_second=100", "user=ci,per_second=150"].map(limit);
        let limiter = RateLimiter::new(&limits, start);
        let (ci, other) = (user("ci"), user("other"));
        let acquire = |class, millis| {
            limiter.try_acquire(class, requester(&ci, 1), start + Duration::from_millis(millis))
        };
        for _ in 0..100 {
            acquire(RequestClass::Writes, 0).unwrap();
        }
        let rejected = acquire(RequestClass::Writes, 0).unwrap_err();
        assert_eq!((rejected.limit, rejected.wait), (&limits[0], Duration::from_millis(10)));
        acquire(RequestClass::Writes, 10).unwrap();
        assert!(acquire(RequestClass::Writes, 10).is_err());
        // A second limit covers all classes together.
        let reads = (0..100).take_while(|_| acquire(RequestClass::Reads, 10).is_ok()).count();
        assert_eq!(reads, 50);
        for _ in 0..1_000 {
            limiter.try_acquire(RequestClass::Writes, requester(&other, 1), start).unwrap();
        }
        // A long idle period accumulates only one second's worth of tokens.
        let writes = (0..1_000).take_while(|_| acquire(RequestClass::Writes, 3_600_000).is_ok()).count();
        assert_eq!(writes, 100);
    }

    #[test]
    fn wildcard_limit_is_per_caller_and_exempts_operators() {
        let start = Instant::now();
        let limiter = RateLimiter::new(&[limit("user=*,per_second=1")], start);
        for last in [1, 2] {
            limiter.try_acquire(RequestClass::Reads, requester(&Principal::Anonymous, last), start).unwrap();
            assert!(
                limiter
                    .try_acquire(RequestClass::Ranges, requester(&Principal::Anonymous, last), start)
                    .is_err()
            );
            limiter.try_acquire(RequestClass::Ranges, requester(&Principal::Operator, last), start).unwrap();
        }
    }
}
