//! Limits of rate: who may call how often, as the configuration says.
//!
//! Each limit is a bucket of tokens that fills evenly and holds as many as come in a second. It is kept as
//! one number, the time up to which its tokens are spent, so that it needs no lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::controller::Asker;
use crate::auth::Author;
use crate::config::{CallKind, EACH, RateLimit};

const SECOND_NS: u64 = 1_000_000_000;
/// Buckets of a limit that each caller has for itself. Two callers in so many share one.
const BUCKETS: usize = 16_384;

/// All limits of rate.
pub(crate) struct Rates {
    since: Instant,
    limits: Vec<Limit>,
}

struct Limit {
    of: RateLimit,
    buckets: Box<[AtomicU64]>,
}

/// A call that comes too early.
#[derive(Debug)]
pub(crate) struct TooFast<'a> {
    /// The limit that it would exceed.
    pub(crate) limit: &'a RateLimit,
    /// When the next call may come.
    pub(crate) wait: Duration,
}

impl Rates {
    /// The limits, of which nobody has used anything.
    pub(crate) fn new(limits: &[RateLimit], now: Instant) -> Self {
        let limit = |of: &RateLimit| {
            let count = if of.user == EACH { BUCKETS } else { 1 };
            Limit { of: of.clone(), buckets: (0..count).map(|_| AtomicU64::new(0)).collect() }
        };
        Self { since: now, limits: limits.iter().map(limit).collect() }
    }

    /// Whether there is any limit.
    pub(crate) fn are_limited(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Counts a call.
    ///
    /// # Errors
    /// When a limit does not let it through now.
    pub(crate) fn take(&self, calls: CallKind, asker: Asker<'_>, now: Instant) -> Result<(), TooFast<'_>> {
        let now_ns = now.duration_since(self.since).as_nanos() as u64;
        for limit in &self.limits {
            let Some(bucket) = limit.bucket(calls, asker) else { continue };
            let each_ns = SECOND_NS / u64::from(limit.of.per_second.max(1));
            let mut wait_ns = 0;
            let taken = bucket.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |spent| {
                let spent = spent.max(now_ns) + each_ns;
                wait_ns = spent.saturating_sub(now_ns + SECOND_NS);
                (wait_ns == 0).then_some(spent)
            });
            if taken.is_err() {
                return Err(TooFast { limit: &limit.of, wait: Duration::from_nanos(wait_ns) });
            }
        }
        Ok(())
    }
}

impl Limit {
    /// The bucket that a call takes its token from, if it counts.
    fn bucket(&self, calls: CallKind, asker: Asker<'_>) -> Option<&AtomicU64> {
        if self.of.class.is_some_and(|counted| counted != calls) {
            return None;
        }
        match asker.author {
            Author::User { name, at: _ } if self.of.user == *name => self.buckets.first(),
            Author::User { .. } | Author::Anonymous if self.of.user == EACH => {
                asker.holder.cell(&self.buckets)
            }
            Author::User { .. } | Author::Anonymous | Author::Operator => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory_budget::Holder;

    fn limit(text: &str) -> RateLimit {
        text.parse().unwrap()
    }

    fn user(name: &str) -> Author {
        Author::User { name: name.to_owned(), at: 1 }
    }

    fn asker(author: &Author, last: u8) -> Asker<'_> {
        let from = [10, 0, 0, last].into();
        Asker { author, from: Some(from), holder: Holder::at(from) }
    }

    #[test]
    fn a_user_has_as_many_calls_as_its_limit_says_and_others_have_theirs() {
        let begun = Instant::now();
        let limits = ["user=ci,class=writes,per_second=100", "user=ci,per_second=150"].map(limit);
        let rates = Rates::new(&limits, begun);
        let (ci, other) = (user("ci"), user("other"));
        let take = |calls, millis| rates.take(calls, asker(&ci, 1), begun + Duration::from_millis(millis));
        for _ in 0..100 {
            take(CallKind::Writes, 0).unwrap();
        }
        let refused = take(CallKind::Writes, 0).unwrap_err();
        assert_eq!((refused.limit, refused.wait), (&limits[0], Duration::from_millis(10)));
        take(CallKind::Writes, 10).unwrap();
        assert!(take(CallKind::Writes, 10).is_err());
        // All calls together have another limit.
        let reads = (0..100).take_while(|_| take(CallKind::Reads, 10).is_ok()).count();
        assert_eq!(reads, 50);
        for _ in 0..1_000 {
            rates.take(CallKind::Writes, asker(&other, 1), begun).unwrap();
        }
        // A long pause makes up for a second, and no more.
        let writes = (0..1_000).take_while(|_| take(CallKind::Writes, 3_600_000).is_ok()).count();
        assert_eq!(writes, 100);
    }

    #[test]
    fn each_caller_has_a_limit_for_itself_and_operators_have_none() {
        let begun = Instant::now();
        let rates = Rates::new(&[limit("user=*,per_second=1")], begun);
        for last in [1, 2] {
            rates.take(CallKind::Reads, asker(&Author::Anonymous, last), begun).unwrap();
            assert!(rates.take(CallKind::Ranges, asker(&Author::Anonymous, last), begun).is_err());
            rates.take(CallKind::Ranges, asker(&Author::Operator, last), begun).unwrap();
        }
    }
}
