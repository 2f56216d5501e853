//! Decides when to look each lease up in the old cluster, and when to renew it in the new one. Does no I/O.
//!
//! A holder relies on its lease for a TTL after its last renewal in the old cluster. The copy lasts that long if
//! it is renewed after that renewal. Each lease is therefore renewed periodically until its *cutoff*, from which the
//! old cluster is taken to renew it no more, and once after that. A lookup only ever ends renewals, so a slow
//! one cannot let a lease expire.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Renewals per TTL. With the shortest TTL of 2 s, that leaves time to fail over from a node that hangs.
const RENEWALS_PER_TTL: u32 = 4;
/// Remaining TTLs are rounded down to this, so a lease that reports zero can still be renewed for that long.
const TTL_RESOLUTION: Duration = Duration::from_secs(1);
/// How long the old cluster may be silent before the last renewal. It outlasts an election.
const SILENCE_GRACE: Duration = Duration::from_secs(3);
/// How long a silent old cluster is awaited at most. By then, a Patroni primary has stepped down.
const MAX_SILENCE: Duration = Duration::from_secs(20);

/// What the old cluster has last reported about a lease.
#[derive(Clone, Copy)]
enum InOld {
    Live,
    /// It has had no whole second left since that time.
    Expiring(Instant),
    /// It was found expired at that time. A frozen cluster keeps such a lease, and an election in etcd revives it.
    Expired(Instant),
}

struct Entry {
    ttl: Duration,
    /// When its last acknowledged renewal was sent to the new cluster.
    renewed_at: Instant,
    in_old: InOld,
    next_lookup: Instant,
}

impl Entry {
    /// Returns its cutoff, or `common` if that is earlier, unless it is still ahead.
    fn passed_cutoff(&self, common: Option<Instant>, now: Instant) -> Option<Instant> {
        let own = if let InOld::Expired(at) = self.in_old { Some(at) } else { None };
        own.into_iter().chain(common).min().filter(|cutoff| *cutoff <= now)
    }
}

/// Why the renewals end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Each lease has ended in one of the clusters.
    NoLeaseLeft,
    /// The old cluster no longer responds.
    Silence,
}

/// The leases that the old cluster may still renew.
pub(super) struct Schedule {
    leases: BTreeMap<i64, Entry>,
    /// Until the cutover has granted all leases, one that the new cluster lacks may still come.
    are_granted: bool,
    /// When the current series of failed lookups began.
    silent_since: Option<Instant>,
    stopped_at: Option<Instant>,
}

impl Schedule {
    /// Starts with the ID and the TTL in seconds of each lease. None may have been granted before `now`.
    pub(super) fn new(ttls: &[(i64, i64)], now: Instant) -> Self {
        let mut leases = BTreeMap::new();
        for &(id, ttl) in ttls {
            let ttl = Duration::from_secs(ttl.unsigned_abs());
            leases.insert(id, Entry { ttl, renewed_at: now, in_old: InOld::Live, next_lookup: now });
        }
        Self { leases, are_granted: false, silent_since: None, stopped_at: None }
    }

    pub(super) fn are_granted(&self) -> bool {
        self.are_granted
    }

    pub(super) fn record_grants(&mut self) {
        self.are_granted = true;
    }

    /// Makes the last renewal of every lease due.
    pub(super) fn stop(&mut self, now: Instant) {
        self.stopped_at = Some(now);
    }

    /// Returns up to `limit` leases to look up, those that have waited longest first.
    pub(super) fn due_lookups(&self, now: Instant, limit: usize) -> Vec<i64> {
        let due = self.leases.iter().filter(|(_, lease)| lease.next_lookup <= now);
        earliest(due.map(|(id, lease)| (lease.next_lookup, *id)).collect(), limit)
    }

    /// Records that the old cluster has responded, with the remaining TTL in seconds of each of these leases.
    pub(super) fn record_lookups(&mut self, remaining: &[(i64, i64)], now: Instant) {
        self.silent_since = None;
        for &(id, seconds) in remaining {
            let Some(lease) = self.leases.get_mut(&id) else { continue };

            // Only etcd has TTLs that never leave a whole second, and it counts on below zero.
            let is_live = seconds > 0 || (seconds == 0 && lease.ttl <= TTL_RESOLUTION);
            lease.in_old = match lease.in_old {
                _ if is_live => InOld::Live,
                InOld::Live => InOld::Expiring(now),
                InOld::Expiring(since) if now >= since + TTL_RESOLUTION => InOld::Expired(now),
                InOld::Expiring(_) | InOld::Expired(_) => lease.in_old,
            };

            let period = lease.ttl / RENEWALS_PER_TTL;
            let wait = match lease.in_old {
                // It cannot expire sooner. A new leader of etcd briefly reports centuries.
                InOld::Live => Duration::from_secs(seconds.unsigned_abs().max(1)).min(lease.ttl),
                InOld::Expiring(_) => period.min(TTL_RESOLUTION),
                InOld::Expired(_) => period,
            };
            lease.next_lookup = now + wait;
        }
    }

    /// Records that a lookup has failed.
    pub(super) fn record_silence(&mut self, now: Instant) {
        self.silent_since.get_or_insert(now);
    }

    /// Returns whether the old cluster has been silent for so long that only the last renewals remain.
    pub(super) fn is_silent(&self, now: Instant) -> bool {
        self.silent_since.is_some_and(|since| now >= since + SILENCE_GRACE)
    }

    /// Returns up to `limit` leases to renew, those that would expire first at the front.
    pub(super) fn due_renewals(&self, now: Instant, limit: usize) -> Vec<i64> {
        let common = self.common_cutoff();
        let due = self.leases.iter().filter(|(_, lease)| match lease.passed_cutoff(common, now) {
            Some(cutoff) => lease.renewed_at < cutoff,
            None => now >= lease.renewed_at + lease.ttl / RENEWALS_PER_TTL,
        });
        earliest(due.map(|(id, lease)| (lease.renewed_at + lease.ttl, *id)).collect(), limit)
    }

    /// Records the new cluster's TTLs in response to the renewals that were sent at `sent_at`. `were_granted` is what
    /// [`Self::are_granted`] was then.
    pub(super) fn record_renewals(&mut self, ttls: &[(i64, i64)], sent_at: Instant, were_granted: bool) {
        for &(id, ttl) in ttls {
            // Its client has switched and revoked it, or it has expired. Either way, its keys are gone.
            if ttl <= 0 && were_granted {
                self.leases.remove(&id);
            } else if let Some(lease) = self.leases.get_mut(&id) {
                // A grant that is still to come is as good as a renewal.
                lease.renewed_at = sent_at;
            }
        }
    }

    /// Forgets the leases whose last renewal has run out, and returns why the renewals end, if they do.
    pub(super) fn sweep(&mut self, now: Instant) -> Option<End> {
        if !self.are_granted {
            return None;
        }

        // Until then, a sign of life from the old cluster can still save a lease.
        let common = self.common_cutoff();
        self.leases.retain(|_, lease| {
            let had_last = lease.passed_cutoff(common, now).is_some_and(|cutoff| lease.renewed_at >= cutoff);
            !had_last || now < lease.renewed_at + lease.ttl + TTL_RESOLUTION
        });

        if self.leases.is_empty() {
            return Some(if self.is_silent(now) { End::Silence } else { End::NoLeaseLeft });
        }
        let is_gone = self.silent_since.is_some_and(|since| now >= since + MAX_SILENCE);
        is_gone.then_some(End::Silence)
    }

    /// Returns the cutoff of all leases, if there is one.
    fn common_cutoff(&self) -> Option<Instant> {
        self.stopped_at.or(self.silent_since.map(|since| since + SILENCE_GRACE))
    }
}

/// Returns the IDs of the `limit` earliest of `leases`.
fn earliest(mut leases: Vec<(Instant, i64)>, limit: usize) -> Vec<i64> {
    leases.sort_unstable();
    leases.into_iter().take(limit).map(|(_, id)| id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP_MS: u64 = 50;

    /// Runs the schedule of one lease for up to five minutes. `in_old` gives its remaining TTL at each millisecond, or
    /// `None` for silence. Returns when its copy expires, and why the renewals have ended.
    fn simulate(ttl: u64, in_old: impl Fn(u64) -> Option<i64>) -> (u64, Option<End>) {
        let start = Instant::now();
        let mut schedule = Schedule::new(&[(1, ttl as i64)], start);
        schedule.record_grants();

        let mut expiry = ttl * 1_000;
        for ms in (0..300_000).step_by(STEP_MS as usize) {
            let now = start + Duration::from_millis(ms);
            if let Some(seconds) = in_old(ms) {
                let due: Vec<_> = schedule.due_lookups(now, 1).into_iter().map(|id| (id, seconds)).collect();
                schedule.record_lookups(&due, now);
            } else {
                schedule.record_silence(now);
            }

            if !schedule.due_renewals(now, 1).is_empty() {
                let is_live = ms < expiry;
                if is_live {
                    expiry = ms + ttl * 1_000;
                }
                schedule.record_renewals(&[(1, i64::from(is_live))], now, true);
            }
            if let Some(end) = schedule.sweep(now) {
                return (expiry, Some(end));
            }
        }
        (expiry, None)
    }

    /// Returns the whole seconds that are left `age_ms` after a renewal. Like Kvorum, it stops at zero.
    fn remaining(ttl: u64, age_ms: u64) -> i64 {
        ((ttl * 1_000).saturating_sub(age_ms + 1) / 1_000) as i64
    }

    #[test]
    fn lease_outlasts_its_holder_however_late_that_renews_and_whenever_the_old_cluster_stops() {
        for ttl in [1, 2, 3, 5, 30] {
            for percent in [30, 55, 80, 95] {
                let period = ttl * 10 * percent;
                for stop in (60_000..64_000).step_by(250) {
                    let (expiry, end) = simulate(ttl, |ms| (ms < stop).then(|| remaining(ttl, ms % period)));
                    let relied_on = stop / period * period + ttl * 1_000;
                    assert!(expiry >= relied_on, "{ttl} {period} {stop}: {expiry}");
                    assert!(expiry <= stop + ttl * 1_000 + 3_000, "{ttl} {period} {stop}: {expiry}");
                    assert_eq!(end, Some(End::Silence));
                }
            }
        }
    }

    #[test]
    fn lease_of_a_dead_client_ends_after_two_ttls() {
        for ttl in [2, 5, 60] {
            let (expiry, end) = simulate(ttl, |ms| Some(remaining(ttl, ms)));
            assert!(expiry <= 2 * ttl * 1_000 + 1_000, "{ttl}: {expiry}");
            assert_eq!(end, Some(End::NoLeaseLeft));
        }
        assert_eq!(simulate(1, |ms| Some(if ms < 2_000 { 0 } else { -1 })).1, Some(End::NoLeaseLeft));
    }

    #[test]
    fn lease_survives_an_outage_of_the_old_cluster() {
        for (ttl, outage_ms) in [(2, 4_000), (10, 12_000), (30, 19_000)] {
            let outage = 10_000..10_000 + outage_ms;
            let (expiry, end) = simulate(ttl, |ms| (!outage.contains(&ms)).then_some(1));
            assert!(expiry > 300_000 && end.is_none(), "{ttl}: {expiry} {end:?}");
        }
    }

    #[test]
    fn lease_that_the_new_cluster_lacks_is_dropped_only_after_the_grants() {
        let now = Instant::now();
        let mut schedule = Schedule::new(&[(1, 2)], now);
        schedule.record_grants();
        schedule.record_renewals(&[(1, 0)], now, false);
        assert_eq!(schedule.sweep(now), None);
        schedule.record_renewals(&[(1, 0)], now, true);
        assert_eq!(schedule.sweep(now), Some(End::NoLeaseLeft));
    }

    #[test]
    fn stop_renews_each_lease_once_and_the_shortest_first() {
        let start = Instant::now();
        let now = start + Duration::from_millis(1);
        let mut schedule = Schedule::new(&[(1, 600), (2, 2), (3, 30)], start);
        assert!(schedule.due_renewals(now, 2).is_empty());

        schedule.stop(now);
        assert_eq!(schedule.due_renewals(now, 2), [2, 3]);
        schedule.record_renewals(&[(2, 2), (3, 30)], now, true);
        assert_eq!(schedule.due_renewals(now + Duration::from_secs(60), 2), [1]);
    }
}
