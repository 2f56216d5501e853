//! The leader's lease clock. Guarantees that no lease expires early, despite crashes, stalls and elections.
//!
//! The replicated lease clock advances only by the leader's ticks. Between ticks, the leader extrapolates a
//! running clock from an instant at which it knew the replicated time. The running clock never leads the
//! replicated one by more than the grace period that is added to every TTL. A lease therefore lives for at least its
//! TTL in real time: at the grant the running clock was at most the grace period ahead, and since then it has run no
//! faster than real time. Every other failure only extends leases.
//!
//! While leases exist, the leader proposes a `LeaseTick` about twice a second. A tick takes effect only in a
//! log entry of the term that it names. The clock counts milliseconds. The grace period is half a second, and longer while
//! commits are slow (`extra_grace.rs`). An election stops the clock for the leaderless period plus at most one tick, and
//! while the new leader extends leases (`lessor.rs`).

use std::time::Duration;

use kvorum_core::mutants::Mutant;
use tokio::time::Instant;

use crate::store::lease_table::{GRACE_PERIOD_MS, LeaseTime, PendingExpiry};

/// Interval between ticks. It is less than the grace period, so that a slightly late tick does not hold back the
/// clock.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(450);
/// Interval before a new leader's first tick. It then doubles, so that leases age even if every term is short.
const FIRST_TICK_INTERVAL: Duration = Duration::from_millis(10);
/// A longer gap between two clock reads means that the process stalled. Clients could not renew during the
/// stall, so it does not count as lease time.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);
/// Minimum wait before the next expiry check, so that leases expiring close together are batched.
const EXPIRY_BATCH_WINDOW: Duration = Duration::from_millis(50);

/// The leader's next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing is due before this instant.
    Wait(Instant),
    /// Advance the replicated clock to this time.
    Tick(u64),
    /// Expire the leases that are due at this time.
    Expire(u64),
}

/// The leader's running lease clock, extrapolated from an anchor.
#[derive(Debug)]
pub(super) struct LeaseClock {
    /// The lease time at `since`.
    clock: u64,
    since: Instant,
    /// When the clock was last read, and the renewal clock at that read.
    last_read: Instant,
    last_renewal_clock: u64,
    /// When a tick was last proposed.
    last_proposed: Instant,
    /// Interval from then until the next tick.
    interval: Duration,
}

impl LeaseClock {
    /// Creates a clock that continues from the replicated time. Call it when leadership is confirmed or the
    /// first lease is granted, so that earlier time does not count.
    pub(super) fn anchored(replicated: u64, now: Instant) -> Self {
        Self {
            clock: replicated,
            since: now,
            last_read: now,
            last_renewal_clock: replicated,
            last_proposed: now,
            interval: TICK_INTERVAL,
        }
    }

    /// Like [`Self::anchored`], for a leader that has inherited leases. The time since its last tick is lost with its
    /// term, so it ticks more often at first.
    pub(super) fn inherited(replicated: u64, now: Instant) -> Self {
        Self { interval: FIRST_TICK_INTERVAL, ..Self::anchored(replicated, now) }
    }

    /// Returns the running time, given the current replicated time.
    pub(super) fn read(&mut self, replicated: LeaseTime, now: Instant) -> u64 {
        // A long gap between reads means that this node was stalled, which must not count against the leases.
        let gap = now.saturating_duration_since(self.last_read);
        self.last_read = now;
        let ignores_limits = Mutant::DeposedLessor.is_active();
        if gap > STALL_THRESHOLD && !ignores_limits {
            self.since += gap;
        }
        let elapsed = now.saturating_duration_since(self.since).as_millis();
        let running = self.clock.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX));

        // Limit the lead against the replicated time of the previous read. A tick applied since then may have
        // been queued for long, and grants ahead of it in the log were counted from that earlier time.
        let renewal_clock = std::mem::replace(&mut self.last_renewal_clock, replicated.renewal_clock());
        let limit = renewal_clock.saturating_add(GRACE_PERIOD_MS);
        if running <= limit || ignores_limits {
            return running.max(replicated.clock);
        }

        // Discard the time that ticks did not keep up with. Otherwise the clock would jump forward once they
        // resume.
        self.clock = limit;
        self.since = now;
        limit.max(replicated.clock)
    }

    /// Returns the step that is due now.
    pub(super) fn step(&mut self, upcoming: &PendingExpiry, now: Instant) -> Step {
        let running = self.read(upcoming.time, now);
        let until_due = upcoming.first_expiry.map(|first| first.saturating_sub(running));
        if upcoming.has_ending || until_due == Some(0) {
            return Step::Expire(running);
        }
        let next_tick = self.last_proposed + self.interval;
        if now >= next_tick {
            return Step::Tick(running);
        }
        let until_due =
            until_due.map_or(TICK_INTERVAL, Duration::from_millis).clamp(EXPIRY_BATCH_WINDOW, TICK_INTERVAL);
        Step::Wait(next_tick.min(now + until_due))
    }

    /// Records that a tick is being proposed.
    pub(super) fn record_proposal(&mut self, now: Instant) {
        self.last_proposed = now;
        self.interval = TICK_INTERVAL.min(2 * self.interval);
    }
}

#[cfg(test)]
mod tests;
