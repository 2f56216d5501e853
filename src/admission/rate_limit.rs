//! Configured per-caller rate limits.
//!
//! Each limit is a token bucket that refills continuously and holds one second's worth of tokens. It is
//! stored as a single timestamp, up to which its tokens are spent, so it needs no lock.

use std::cell::LazyCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvorum_config::{EACH_USER, RateLimit, RequestClass};
use kvorum_core::auth::Principal;
use tokio::time::Instant;

use super::controller::Requester;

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
    buckets: Box<[Buckets]>,
}

#[derive(Default)]
struct Buckets {
    requests: AtomicU64,
    bytes: AtomicU64,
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
            Limit { config: config.clone(), buckets: (0..count).map(|_| Buckets::default()).collect() }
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
            let Some((bucket, rate)) = limit.bucket(class, requester).zip(limit.config.per_second) else {
                continue;
            };
            let interval_ns = SECOND_NS / u64::from(rate.max(1));
            let mut wait_ns = 0;
            let taken = bucket.requests.try_update(Ordering::Relaxed, Ordering::Relaxed, |spent| {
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

    /// Returns each limit of written bytes that applies, with its bytes per second and its bucket.
    pub(super) fn byte_buckets(
        &self,
        requester: Requester<'_>,
    ) -> impl Iterator<Item = (&RateLimit, u64, &AtomicU64)> {
        self.limits.iter().filter_map(move |limit| {
            let rate = limit.config.bytes_per_second?.0.max(1);
            Some((&limit.config, rate, &limit.bucket(RequestClass::Writes, requester)?.bytes))
        })
    }

    /// Takes `bytes()` from every bucket of written bytes that applies. A bucket that is not empty goes into debt if
    /// necessary, so that no write is too large for it, or starved by smaller ones.
    ///
    /// # Errors
    /// [`RateLimited`] if one of the buckets is empty. Nothing is then taken.
    pub(crate) fn try_write(
        &self,
        requester: Requester<'_>,
        bytes: impl FnOnce() -> usize,
        now: Instant,
    ) -> Result<(), RateLimited<'_>> {
        let now_ns = now.duration_since(self.since).as_nanos() as u64;
        for (limit, _, bucket) in self.byte_buckets(requester) {
            if let Some(debt_ns) = bucket.load(Ordering::Relaxed).checked_sub(now_ns + SECOND_NS) {
                return Err(RateLimited { limit, wait: Duration::from_nanos(debt_ns + 1) });
            }
        }
        self.charge_bytes(requester, bytes, now);
        Ok(())
    }

    /// Takes `bytes()` from every bucket of written bytes that applies, even an empty one.
    pub(super) fn charge_bytes(&self, requester: Requester<'_>, bytes: impl FnOnce() -> usize, now: Instant) {
        let now_ns = now.duration_since(self.since).as_nanos() as u64;
        let bytes = LazyCell::new(bytes);
        for (_, rate, bucket) in self.byte_buckets(requester) {
            let cost_ns = (*bytes as u64).saturating_mul(SECOND_NS) / rate;
            bucket.fetch_max(now_ns, Ordering::Relaxed);
            bucket.fetch_add(cost_ns, Ordering::Relaxed);
        }
    }
}

impl Limit {
    /// Returns the bucket that applies to the request, if any.
    fn bucket(&self, class: RequestClass, requester: Requester<'_>) -> Option<&Buckets> {
        if self.config.class.is_some_and(|counted| counted != class) {
            return None;
        }
        match requester.principal {
            Principal::User { name, .. } if self.config.user == *name => self.buckets.first(),
            Principal::User { .. } | Principal::Anonymous if self.config.user == EACH_USER => {
                requester.flow_key.bucket(&self.buckets)
            }
            Principal::User { .. } | Principal::Anonymous | Principal::Operator => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::memory_budget::FlowKey;

    use super::*;

    fn limit(text: &str) -> RateLimit {
        text.parse().unwrap()
    }

    fn user(name: &str) -> Principal {
        Principal::user(name, 1)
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
    fn written_bytes_average_the_limit_whatever_their_size() {
        let (start, ci) = (Instant::now(), user("ci"));
        let limits = ["user=*,bytes_per_second=2000", "user=ci,bytes_per_second=1000"].map(limit);
        for (size, expected) in [(100, 101_000), (20_000, 120_000)] {
            let limiter = RateLimiter::new(&limits, start);
            let write =
                |millis| limiter.try_write(requester(&ci, 1), || size, start + Duration::from_millis(millis));
            assert_eq!((0..100_000).flat_map(write).count() * size, expected);
            limiter.try_acquire(RequestClass::Writes, requester(&ci, 1), start).unwrap();
            limiter.try_write(requester(&user("other"), 2), || size, start).unwrap();
        }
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
