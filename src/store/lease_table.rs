//! In-memory index of the replicated leases, kept on every node.
//!
//! The state machine reports each change after committing it, so the table is never ahead of the store and
//! reflects every applied entry. It decides nothing: the leader finds expired leases here, but they are only
//! revoked through the log. The only node-local value is the time at which the lease clock last advanced,
//! which is used to compute remaining TTLs between ticks. The replicated state never depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;
use kvorum_mvcc::{Lease, LeaseChange, LeaseMark, Store};
use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::deadline::millis;

/// Grace period added to a lease's TTL, in milliseconds, because the replicated lease clock may lag the
/// leader's by this much.
pub const GRACE_PERIOD_MS: u64 = 500;
/// The most that a failover adds to a lease, in milliseconds.
const MAX_EXTENSION_MS: u64 = 600_000;
/// The longest TTL, in seconds, whose renewals may be deferred. An extension must be able to stand in for one.
const MAX_DEFERRED_TTL: i64 = 600;
/// How far the lease clock is extrapolated after its last tick. The leader ticks about twice a second, so a
/// longer gap means that the clock has stopped.
const MAX_EXTRAPOLATION: Duration = Duration::from_secs(2);
/// Number of leases read per page while loading the table.
const LOAD_PAGE_SIZE: usize = 4_096;

/// The replicated lease time, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaseTime {
    /// The lease clock, by which leases expire.
    pub clock: u64,
    /// What the leader has added to the grace period, because its ticks are slow.
    pub extra_grace: u64,
}

impl LeaseTime {
    /// Reads the lease time of `store`.
    pub(crate) fn load(store: &Store) -> Result<Self, StorageError> {
        Ok(Self { clock: store.lease_clock()?, extra_grace: store.extra_grace()? })
    }

    /// Returns the *renewal clock*, from which a grant or a renewal counts. It never decreases, and the leader's running
    /// clock is at most the grace period ahead of it.
    pub fn renewal_clock(self) -> u64 {
        self.clock.saturating_add(self.extra_grace)
    }

    /// Returns the time after `tick`. Part of the log's semantics.
    pub(crate) fn advanced_to(self, tick: Self) -> Self {
        let clock = tick.clock.max(self.clock);
        // The leader's running clock may have used the earlier grace period already.
        Self { clock, extra_grace: tick.extra_grace.max(self.renewal_clock().saturating_sub(clock)) }
    }
}

/// Returns the lease clock time at which a lease expires if it is granted or renewed at the renewal clock `clock` for
/// `ttl` seconds. Part of the log's semantics.
pub(crate) fn expiry(clock: u64, ttl: i64) -> u64 {
    let ttl_ms = ttl.unsigned_abs().saturating_mul(1_000);
    clock.saturating_add(ttl_ms).saturating_add(GRACE_PERIOD_MS)
}

/// Returns whether a renewal of `lease` succeeds. Part of the log's semantics.
pub(super) fn is_renewable(lease: &Lease) -> bool {
    !lease.ending && lease.mark != Some(LeaseMark::Retired)
}

/// Returns whether `lease` lasts as long as if it had been renewed at `clock`.
fn is_renewed_since(lease: &Lease, clock: u64) -> bool {
    lease.expires_at >= expiry(clock, lease.ttl)
}

/// Returns whether a leader whose renewal clock is at `clock` may acknowledge a renewal of `lease` before it logs it: half
/// of the TTL is left, and the lease is not marked.
fn may_defer_renewal(lease: &Lease, clock: u64) -> bool {
    let half_ttl_ms = lease.ttl.unsigned_abs().saturating_mul(500);
    let left_ms = lease.expires_at.saturating_sub(clock.saturating_add(GRACE_PERIOD_MS));
    !lease.ending && lease.mark.is_none() && lease.ttl <= MAX_DEFERRED_TTL && left_ms >= half_ttl_ms
}

/// Returns whether a leader may have acknowledged a renewal that `lease` lacks, in a state at `time`. The tick
/// that was in flight then has advanced the lease clock to at most the grace period past that leader's renewal clock.
/// Part of the log's semantics.
pub(super) fn may_lack_renewal(lease: &Lease, time: LeaseTime) -> bool {
    may_defer_renewal(lease, time.clock.saturating_sub(GRACE_PERIOD_MS))
        && !is_renewed_since(lease, time.renewal_clock())
}

/// Returns the expiry to which a new leader extends `lease` at `time`, or `None` if it leaves the lease as it is. Part
/// of the log's semantics.
pub(super) fn extended_expiry(lease: &Lease, time: LeaseTime) -> Option<u64> {
    let is_running = !lease.ending && lease.expires_at > time.clock;
    if !is_running || lease.mark.is_some() || is_renewed_since(lease, time.renewal_clock()) {
        return None;
    }
    Some(expiry(time.renewal_clock(), lease.ttl).min(lease.expires_at.saturating_add(MAX_EXTENSION_MS)))
}

/// The lease table. Every method briefly takes a lock.
#[derive(Debug)]
pub struct LeaseTable {
    inner: RwLock<Inner>,
    /// Notified when the lessor has work.
    work: Arc<Notify>,
}

/// A lease without its id. Each lease takes about a hundred bytes, including its index entries.
#[derive(Debug, Clone, Copy)]
struct Entry {
    expires_at: u64,
    ttl: i64,
    ending: bool,
    mark: Option<LeaseMark>,
    owner: u64,
}

impl Entry {
    fn lease(self, id: i64) -> Lease {
        let Self { expires_at, ttl, ending, mark, owner } = self;
        Lease { id, ttl, expires_at, ending, mark, owner }
    }
}

#[derive(Debug)]
struct Inner {
    leases: BTreeMap<i64, Entry>,
    /// The live leases, by expiry time.
    by_expiry: BTreeSet<(u64, i64)>,
    ending: BTreeSet<i64>,
    time: LeaseTime,
    clock_seen: Instant,
}

/// What the lessor needs to schedule its next tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingExpiry {
    /// The replicated lease time.
    pub time: LeaseTime,
    /// The earliest expiry time; `None` if there is no live lease.
    pub first_expiry: Option<u64>,
    /// Whether any expired or revoked lease still has keys to delete.
    pub has_ending: bool,
}

impl PendingExpiry {
    /// Returns whether there are no leases at all.
    pub fn is_empty(&self) -> bool {
        self.first_expiry.is_none() && !self.has_ending
    }
}

impl Default for LeaseTable {
    fn default() -> Self {
        Self { inner: RwLock::new(Inner::new(LeaseTime::default())), work: Arc::new(Notify::new()) }
    }
}

impl LeaseTable {
    /// Reloads the table from `store`.
    ///
    /// # Errors
    /// [`StorageError`] if the store cannot be read.
    pub fn load(&self, store: &Store) -> Result<(), StorageError> {
        let mut fresh = Inner::new(LeaseTime::load(store)?);
        let mut after = i64::MIN;
        loop {
            let page = store.leases(after, LOAD_PAGE_SIZE)?;
            let Some(last) = page.last() else { break };
            after = last.id;
            for lease in page {
                fresh.set(lease);
            }
        }
        let has_work = !fresh.leases.is_empty();
        *self.inner.write() = fresh;
        if has_work {
            self.work.notify_one();
        }
        Ok(())
    }

    /// Applies committed changes in order.
    pub fn apply(&self, changes: &[LeaseChange]) {
        if changes.is_empty() {
            return;
        }

        let mut inner = self.inner.write();
        let was_empty = inner.leases.is_empty();
        let had_ending = !inner.ending.is_empty();
        for change in changes {
            match change {
                LeaseChange::Set(lease) => inner.set(*lease),
                LeaseChange::Removed(id) => inner.remove(*id),
                LeaseChange::Clock(clock) => {
                    inner.time.clock = *clock;
                    inner.clock_seen = Instant::now();
                }
                LeaseChange::ExtraGrace(millis) => inner.time.extra_grace = *millis,
            }
        }

        let is_empty = inner.leases.is_empty();
        if was_empty && !is_empty {
            // The clock does not advance while there are no leases.
            inner.clock_seen = Instant::now();
        }

        let has_work = (was_empty && !is_empty) || (!had_ending && !inner.ending.is_empty());
        drop(inner);
        if has_work {
            self.work.notify_one();
        }
    }

    /// Returns the signal that fires when the first lease is granted, and when an incremental revocation
    /// starts. It stores one permit for a late waiter, and supports only one listener.
    pub fn work(&self) -> Arc<Notify> {
        Arc::clone(&self.work)
    }

    /// Returns the lease `id`, even if it is being revoked.
    pub fn get(&self, id: i64) -> Option<Lease> {
        self.inner.read().get(id)
    }

    /// Returns the live lease `id` and a lower bound on its remaining TTL in whole seconds, or `None` if it
    /// does not exist or is being revoked.
    pub fn remaining(&self, id: i64, now: Instant) -> Option<(Lease, i64)> {
        self.remaining_after_renewal(id, None, now)
    }

    /// Like [`Self::remaining`], but also counts a renewal at the renewal clock `renewed_at` that is not logged yet.
    pub fn remaining_after_renewal(
        &self,
        id: i64,
        renewed_at: Option<u64>,
        now: Instant,
    ) -> Option<(Lease, i64)> {
        let inner = self.inner.read();
        let lease = inner.live(id)?;
        let expires_at = renewed_at.map_or(0, |clock| expiry(clock, lease.ttl)).max(lease.expires_at);

        let since_seen = now.saturating_duration_since(inner.clock_seen).min(MAX_EXTRAPOLATION);
        let running = inner.time.renewal_clock().saturating_add(millis(since_seen));
        let remaining = expires_at.saturating_sub(GRACE_PERIOD_MS).saturating_sub(running);
        Some((lease, i64::try_from(remaining / 1_000).unwrap_or(i64::MAX)))
    }

    /// Returns the lease `id` and the renewal clock, if a leader with this state need not log a renewal before it
    /// acknowledges it: the renewal may be deferred, or would change nothing.
    pub fn deferrable(&self, id: i64) -> Option<(Lease, u64)> {
        let inner = self.inner.read();
        let lease = inner.get(id).filter(is_renewable)?;
        let clock = inner.time.renewal_clock();
        let is_deferrable = may_defer_renewal(&lease, clock) || Mutant::DeferLateRenewal.is_active();
        (is_deferrable || is_renewed_since(&lease, clock)).then_some((lease, clock))
    }

    /// Returns whether the lease `id` is live, and would last longer if it had been renewed at `clock`.
    pub fn lacks_renewal(&self, id: i64, clock: u64) -> bool {
        self.inner.read().live(id).is_some_and(|lease| !is_renewed_since(&lease, clock))
    }

    /// Returns whether a leader may have acknowledged a renewal of the lease `id` that this state lacks.
    pub fn may_lack_renewal(&self, id: i64) -> bool {
        let inner = self.inner.read();
        inner.get(id).is_some_and(|lease| may_lack_renewal(&lease, inner.time))
    }

    /// Returns the ids of the leases that a new leader extends, in order. They include all such leases.
    pub fn to_extend(&self) -> Vec<i64> {
        let inner = self.inner.read();
        let leases = inner.leases.iter().map(|(id, entry)| entry.lease(*id));
        leases.filter(|lease| extended_expiry(lease, inner.time).is_some()).map(|lease| lease.id).collect()
    }

    /// Returns the ids of up to `limit` live leases that have expired at `clock`, oldest expiry first.
    pub fn due(&self, clock: u64, limit: usize) -> Vec<i64> {
        let inner = self.inner.read();
        let due = inner.by_expiry.iter().take_while(|(expires_at, _)| *expires_at <= clock);
        due.take(limit).map(|(_, id)| *id).collect()
    }

    /// Returns the ids of up to `limit` expired or revoked leases that still have keys.
    pub fn ending(&self, limit: usize) -> Vec<i64> {
        self.inner.read().ending.iter().take(limit).copied().collect()
    }

    /// Returns the ids of the live leases, ordered by expiry.
    pub fn ids(&self) -> Vec<i64> {
        self.inner.read().by_expiry.iter().map(|(_, id)| *id).collect()
    }

    /// Returns the number of live leases.
    pub fn len(&self) -> usize {
        self.inner.read().by_expiry.len()
    }

    /// Returns whether there is no live lease.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the replicated lease clock, in milliseconds.
    pub fn clock(&self) -> u64 {
        self.inner.read().time.clock
    }

    /// Returns the [renewal clock](LeaseTime::renewal_clock), in milliseconds.
    pub fn renewal_clock(&self) -> u64 {
        self.inner.read().time.renewal_clock()
    }

    /// Returns a consistent summary of the pending work.
    pub fn upcoming(&self) -> PendingExpiry {
        let inner = self.inner.read();
        PendingExpiry {
            time: inner.time,
            first_expiry: inner.by_expiry.first().map(|(expires_at, _)| *expires_at),
            has_ending: !inner.ending.is_empty(),
        }
    }
}

impl Inner {
    fn new(time: LeaseTime) -> Self {
        Self {
            leases: BTreeMap::new(),
            by_expiry: BTreeSet::new(),
            ending: BTreeSet::new(),
            time,
            clock_seen: Instant::now(),
        }
    }

    fn get(&self, id: i64) -> Option<Lease> {
        Some(self.leases.get(&id)?.lease(id))
    }

    fn live(&self, id: i64) -> Option<Lease> {
        self.get(id).filter(|lease| !lease.ending)
    }

    fn set(&mut self, lease: Lease) {
        let Lease { id, ttl, expires_at, ending, mark, owner } = lease;
        let replaced = self.leases.insert(id, Entry { expires_at, ttl, ending, mark, owner });
        if let Some(before) = replaced {
            self.unindex(id, before);
        }
        if ending {
            self.ending.insert(id);
        } else {
            self.by_expiry.insert((expires_at, id));
        }
    }

    fn remove(&mut self, id: i64) {
        if let Some(before) = self.leases.remove(&id) {
            self.unindex(id, before);
        }
    }

    fn unindex(&mut self, id: i64, before: Entry) {
        if before.ending {
            self.ending.remove(&id);
        } else {
            self.by_expiry.remove(&(before.expires_at, id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn lease(id: i64, ttl: i64, expires_at: u64) -> Lease {
        Lease { id, ttl, expires_at, ending: false, mark: None, owner: 0 }
    }

    fn with(changes: &[LeaseChange]) -> LeaseTable {
        let table = LeaseTable::default();
        table.apply(changes);
        table
    }

    #[test]
    fn due_leases_are_ordered_by_expiry_and_exclude_revoked() {
        let table = with(&[
            LeaseChange::Set(lease(1, 5, 6_000)),
            LeaseChange::Set(lease(2, 3, 4_000)),
            LeaseChange::Set(lease(3, 9, 10_000)),
            LeaseChange::Set(Lease { ending: true, ..lease(4, 2, 1_000) }),
        ]);
        assert!(table.due(3_999, 10).is_empty());
        assert_eq!(table.due(6_000, 10), [2, 1]);
        assert_eq!(table.due(60_000, 2), [2, 1]);
        assert_eq!(table.ending(10), [4]);
        assert_eq!(table.ids(), [2, 1, 3]);
        assert_eq!((table.len(), table.get(4).map(|lease| lease.ending)), (3, Some(true)));
        assert_eq!(
            table.upcoming(),
            PendingExpiry { time: LeaseTime::default(), first_expiry: Some(4_000), has_ending: true }
        );
    }

    #[test]
    fn renewed_lease_is_due_only_at_new_expiry() {
        let table = with(&[LeaseChange::Set(lease(1, 5, 6_000)), LeaseChange::Set(lease(1, 5, 9_000))]);
        assert!(table.due(8_999, 10).is_empty());
        assert_eq!(table.due(9_000, 10), [1]);
        table.apply(&[LeaseChange::Removed(1), LeaseChange::Removed(1)]);
        assert!(table.is_empty() && table.upcoming().is_empty());
    }

    #[test]
    fn remaining_ttl_is_extrapolated_between_ticks() {
        let expires_at = 110_000 + GRACE_PERIOD_MS;
        let table = with(&[LeaseChange::Set(lease(1, 10, expires_at)), LeaseChange::Clock(100_000)]);
        let seen = table.inner.read().clock_seen;
        let after =
            |millis| table.remaining(1, seen + Duration::from_millis(millis)).map(|(_, remaining)| remaining);
        assert_eq!(after(0), Some(10));
        assert_eq!(after(1), Some(9));
        assert_eq!(after(1_001), Some(8));
        // Once the clock has stopped, the TTL no longer decreases.
        assert_eq!(after(600_000), Some(8));
        table.apply(&[LeaseChange::Clock(110_500)]);
        assert_eq!(after(0), Some(0));
        assert_eq!(table.remaining(2, seen), None);
    }

    #[test]
    fn renewal_is_deferrable_only_with_half_of_the_ttl_left() {
        let granted = |ttl| lease(1, ttl, expiry(0, ttl));
        let extended = Lease { mark: Some(LeaseMark::Extended), ..granted(10) };
        for (lease, clock, is_deferrable, may_lack_renewal) in [
            (granted(10), 0, true, false),
            (granted(10), 1, true, true),
            (granted(10), 5_000, true, true),
            // The tick in flight may have got this far.
            (granted(10), 5_001, false, true),
            (granted(10), 5_000 + GRACE_PERIOD_MS, false, true),
            (granted(10), 5_001 + GRACE_PERIOD_MS, false, false),
            (granted(600), 1, true, true),
            (granted(601), 0, true, false),
            (granted(601), 1, false, false),
            (extended, 0, true, false),
            (extended, 1, false, false),
            (Lease { mark: Some(LeaseMark::Retired), ..granted(10) }, 0, false, false),
            (Lease { ending: true, ..granted(10) }, 0, false, false),
        ] {
            let table = with(&[LeaseChange::Set(lease), LeaseChange::Clock(clock)]);
            assert_eq!(table.deferrable(1), is_deferrable.then_some((lease, clock)), "{lease:?} at {clock}");
            assert_eq!(table.may_lack_renewal(1), may_lack_renewal, "{lease:?} at {clock}");
            assert!(!may_lack_renewal || table.to_extend() == [1], "{lease:?} at {clock}");
        }
    }

    #[test]
    fn idle_time_without_leases_is_not_counted() {
        let table = with(&[LeaseChange::Clock(100_000)]);
        let long_ago = Instant::now().checked_sub(Duration::from_secs(1)).unwrap();
        table.inner.write().clock_seen = long_ago;
        table.apply(&[LeaseChange::Set(lease(1, 10, 111_000))]);
        assert!(table.inner.read().clock_seen > long_ago);
    }

    #[test]
    fn first_grant_and_first_revocation_notify_lessor() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let notified = async |table: &LeaseTable| {
                tokio::time::timeout(Duration::from_millis(1), table.work().notified()).await.is_ok()
            };
            let table = with(&[LeaseChange::Clock(1)]);
            assert!(!notified(&table).await);
            table.apply(&[LeaseChange::Set(lease(1, 5, 6_000))]);
            assert!(notified(&table).await);
            table.apply(&[LeaseChange::Set(lease(2, 5, 6_000))]);
            assert!(!notified(&table).await);
            table.apply(&[LeaseChange::Set(Lease { ending: true, ..lease(2, 5, 6_000) })]);
            assert!(notified(&table).await);
        });
    }

    fn changes() -> impl Strategy<Value = Vec<LeaseChange>> {
        let change = prop_oneof![
            4 => (0_i64..8, 0_u64..6, any::<bool>()).prop_map(|(id, expires_at, ending)| {
                LeaseChange::Set(Lease { id, ttl: 2, expires_at, ending, mark: None, owner: 0 })
            }),
            2 => (0_i64..8).prop_map(LeaseChange::Removed),
            1 => (0_u64..9).prop_map(LeaseChange::Clock),
        ];
        proptest::collection::vec(change, 0..60)
    }

    proptest! {
        #[test]
        fn indexes_match_model(changes in changes()) {
            let table = with(&changes);
            let mut model = BTreeMap::new();
            for change in changes {
                match change {
                    LeaseChange::Set(lease) => drop(model.insert(lease.id, lease)),
                    LeaseChange::Removed(id) => drop(model.remove(&id)),
                    LeaseChange::Clock(_) | LeaseChange::ExtraGrace(_) => {}
                }
            }
            let mut live: Vec<_> =
                model.values().filter(|lease| !lease.ending).map(|lease| (lease.expires_at, lease.id)).collect();
            live.sort_unstable();
            prop_assert_eq!(table.ids(), live.into_iter().map(|(_, id)| id).collect::<Vec<_>>());
            let ending: Vec<_> = model.values().filter(|lease| lease.ending).map(|lease| lease.id).collect();
            prop_assert_eq!(table.ending(usize::MAX), ending);
            for id in 0..8 {
                prop_assert_eq!(table.get(id), model.get(&id).copied());
            }
        }
    }
}
