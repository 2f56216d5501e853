//! The renewals that the leader has acknowledged, but that its log may still lack.
//!
//! Each tick carries all of them, and one is forgotten only when the applied state shows that it is no longer needed.
//! So it does not matter what becomes of a proposal. `docs/adr/0007-deferred-renewals.md` has the argument.

use std::collections::BTreeMap;
use std::time::Instant;

use kvorum_core::mutants::Mutant;
use parking_lot::Mutex;

use crate::store::LeaseTable;

/// Maximum number of leases with a deferred renewal, and so in one tick. Renewals of further leases are logged.
pub(super) const MAX_DEFERRED: usize = 4_096;

/// The leader's deferred renewals. Its lock is taken before that of the lease table.
#[derive(Debug, Default)]
pub(super) struct DeferredRenewals(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// For each lease, the renewal clock at its latest deferred renewal.
    renewed_at: BTreeMap<i64, u64>,
    /// The latest term in which this node has extended the leases that its predecessors may have renewed.
    extended_in: Option<u64>,
}

impl DeferredRenewals {
    /// Defers a renewal of the lease `id`, and returns its TTL in seconds. Returns `None` if it must be logged.
    ///
    /// The caller has confirmed this node's leadership since the renewal arrived, and has applied that read index.
    pub(super) fn defer(&self, leases: &LeaseTable, id: i64) -> Option<i64> {
        // While this is held, no tick is proposed. Otherwise several could age the lease after the decision.
        let renewed_at = &mut self.0.lock().renewed_at;
        let (lease, clock) = leases.deferrable(id)?;

        if leases.lacks_renewal(id, clock) {
            if renewed_at.len() >= MAX_DEFERRED && !renewed_at.contains_key(&id) {
                return None;
            }
            renewed_at.insert(id, clock);
        }
        Some(lease.ttl)
    }

    /// Returns the leases that the next tick must renew. Read the time of that tick first.
    pub(super) fn for_tick(&self) -> Vec<i64> {
        let renewed_at = &mut self.0.lock().renewed_at;
        let ids = renewed_at.keys().copied().collect();
        if Mutant::ForgetRenewal.is_active() {
            renewed_at.clear();
        }
        ids
    }

    /// Forgets the renewals that `leases` reflects, and those of leases that have ended.
    pub(super) fn forget_applied(&self, leases: &LeaseTable) {
        self.0.lock().renewed_at.retain(|id, clock| leases.lacks_renewal(*id, *clock));
    }

    /// Forgets all renewals. Call it only before the leases are extended, which takes their place.
    pub(super) fn clear(&self) {
        self.0.lock().renewed_at.clear();
    }

    /// Records that the leader of `term` has extended the leases.
    pub(super) fn record_extension(&self, term: u64) {
        self.0.lock().extended_in = Some(term);
    }

    /// Returns the remaining TTL of the lease `id` in seconds, as the leader of `term` will log it; zero if it has ended.
    pub(super) fn remaining(&self, leases: &LeaseTable, id: i64, term: u64, now: Instant) -> i64 {
        let inner = self.0.lock();
        let awaits_extension = inner.extended_in != Some(term) && leases.may_lack_renewal(id);
        let renewed_at =
            if awaits_extension { Some(leases.renewal_clock()) } else { inner.renewed_at.get(&id).copied() };
        leases.remaining_after_renewal(id, renewed_at, now).map_or(0, |(_, seconds)| seconds)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mvcc::LeaseChange;

    use super::*;
    use crate::store::apply::granted;

    const TERM: u64 = 3;

    /// Returns a table at the lease clock 4,000, with `count` leases of 10 s that were granted at 0.
    fn aged_leases(count: usize) -> LeaseTable {
        let leases = LeaseTable::default();
        let grants = (1..).take(count).map(|id| LeaseChange::Set(granted(id, 10, 0)));
        leases.apply(&grants.chain([LeaseChange::Clock(4_000)]).collect::<Vec<_>>());
        leases
    }

    #[test]
    fn renewal_is_kept_until_the_state_reflects_it() {
        let (leases, deferred) = (aged_leases(4), DeferredRenewals::default());
        assert_eq!(
            [1, 2, 3, 4, 5].map(|id| deferred.defer(&leases, id)),
            [Some(10), Some(10), Some(10), Some(10), None]
        );

        // The tick renews two. One of them is renewed again before the lessor learns of that.
        let renewed = [1, 2].map(|id| LeaseChange::Set(granted(id, 10, 4_000)));
        leases.apply(&[&renewed[..], &[LeaseChange::Clock(4_450), LeaseChange::Removed(4)]].concat());
        deferred.defer(&leases, 2);
        deferred.forget_applied(&leases);
        assert_eq!(deferred.for_tick(), [2, 3]);

        // A new lease with the same ID does not inherit the renewal.
        leases.apply(&[LeaseChange::Set(granted(3, 2, 4_450))]);
        deferred.forget_applied(&leases);
        assert_eq!(deferred.for_tick(), [2]);
    }

    #[test]
    fn renewals_beyond_the_limit_must_be_logged_unless_they_change_nothing() {
        let (leases, deferred) = (aged_leases(MAX_DEFERRED + 1), DeferredRenewals::default());
        let last = MAX_DEFERRED as i64 + 1;
        assert!((1..last).all(|id| deferred.defer(&leases, id).is_some()));
        assert_eq!([1, last].map(|id| deferred.defer(&leases, id)), [Some(10), None]);

        leases.apply(&[LeaseChange::Set(granted(last, 10, 4_000))]);
        assert_eq!(deferred.defer(&leases, last), Some(10));
        assert_eq!(deferred.for_tick().len(), MAX_DEFERRED);
    }

    #[test]
    fn remaining_ttl_counts_deferred_renewals_and_the_coming_extension() {
        let now = Instant::now();
        let (leases, deferred) = (aged_leases(2), DeferredRenewals::default());
        let remaining = |term| [1, 2, 3].map(|id| deferred.remaining(&leases, id, term, now));
        deferred.record_extension(TERM);
        deferred.defer(&leases, 1);
        assert_eq!(remaining(TERM), [10, 6, 0]);
        assert_eq!(remaining(TERM + 1), [10, 10, 0]);
    }
}
