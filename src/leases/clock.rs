//! The leader's lease clock. Guarantees that no lease expires early, despite crashes, stalls and elections.
//!
//! The replicated lease clock advances only by the leader's ticks. Between ticks, the leader extrapolates a
//! running clock from an instant at which it knew the replicated time. The running clock never leads the
//! replicated one by more than the grace period that is added to every TTL. A lease therefore lives for at least its
//! TTL in real time: at the grant the running clock was at most the grace period ahead, and since then it has run no
//! faster than real time. Every other failure only extends leases.
//!
//! While leases exist, the leader proposes a `LeaseTick` about twice a second. A tick takes effect only in a
//! log entry of the term that it names. The clock counts milliseconds, and the grace period is half a second. An
//! election stops it for the leaderless period plus at most one tick, and while the new leader extends leases
//! (`lessor.rs`).

use std::time::Duration;

use kvorum_core::mutants::Mutant;
use tokio::time::Instant;

use crate::store::lease_table::{GRACE_PERIOD_MS, PendingExpiry};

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
    /// When the clock was last read, and the replicated time at that read.
    last_read: Instant,
    last_replicated: u64,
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
            last_replicated: replicated,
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
    pub(super) fn read(&mut self, replicated: u64, now: Instant) -> u64 {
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
        let limit = std::mem::replace(&mut self.last_replicated, replicated).saturating_add(GRACE_PERIOD_MS);
        if running <= limit || ignores_limits {
            return running.max(replicated);
        }

        // Discard the time that ticks did not keep up with. Otherwise the clock would jump forward once they
        // resume.
        self.clock = limit;
        self.since = now;
        limit.max(replicated)
    }

    /// Returns the step that is due now.
    pub(super) fn step(&mut self, upcoming: &PendingExpiry, now: Instant) -> Step {
        let running = self.read(upcoming.clock, now);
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
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn upcoming(clock: u64, first_expiry: Option<u64>) -> PendingExpiry {
        PendingExpiry { clock, first_expiry, has_ending: false }
    }

    #[test]
    fn clock_follows_real_time_and_ticks_once_per_interval() {
        let start = Instant::now();
        let mut clock = LeaseClock::anchored(5_000, start);
        let far = upcoming(5_000, Some(90_000));
        assert_eq!(clock.step(&far, start), Step::Wait(start + TICK_INTERVAL));
        assert_eq!(clock.step(&far, start + ms(400)), Step::Wait(start + TICK_INTERVAL));
        assert_eq!(clock.step(&far, start + TICK_INTERVAL), Step::Tick(5_450));
        clock.record_proposal(start + TICK_INTERVAL);
        let ticked = upcoming(5_450, Some(90_000));
        assert_eq!(clock.step(&ticked, start + TICK_INTERVAL), Step::Wait(start + 2 * TICK_INTERVAL));
        assert_eq!(clock.read(5_450, start + ms(834)), 5_834);
    }

    #[test]
    fn new_leader_ticks_at_growing_intervals() {
        let start = Instant::now();
        let mut clock = LeaseClock::inherited(0, start);
        let (mut now, mut ticks) = (start, vec![0]);
        while ticks.len() < 9 {
            match clock.step(&upcoming(ticks[ticks.len() - 1], Some(90_000)), now) {
                Step::Wait(until) => now = until,
                Step::Tick(time) | Step::Expire(time) => {
                    clock.record_proposal(now);
                    ticks.push(time);
                }
            }
        }
        assert_eq!(ticks, [0, 10, 30, 70, 150, 310, 630, 1_080, 1_530]);
    }

    #[test]
    fn lease_expires_when_due() {
        let start = Instant::now();
        let mut clock = LeaseClock::anchored(5_000, start);
        let soon = upcoming(5_000, Some(5_300));
        assert_eq!(clock.step(&soon, start), Step::Wait(start + ms(300)));
        // Leases that expire close together share one round.
        assert_eq!(clock.step(&soon, start + ms(299)), Step::Wait(start + ms(299) + EXPIRY_BATCH_WINDOW));
        assert_eq!(clock.step(&soon, start + ms(300)), Step::Expire(5_300));
        let ending = PendingExpiry { has_ending: true, ..upcoming(5_000, None) };
        assert_eq!(clock.step(&ending, start + ms(310)), Step::Expire(5_310));
    }

    #[test]
    fn stall_does_not_count_as_lease_time() {
        let start = Instant::now();
        let mut clock = LeaseClock::anchored(5_000, start);
        assert_eq!(clock.read(5_000, start + ms(200)), 5_200);
        let resumed = start + ms(200) + Duration::from_secs(60);
        assert_eq!(clock.step(&upcoming(5_000, Some(5_201)), resumed), Step::Tick(5_200));
        assert_eq!(clock.read(5_200, resumed + ms(100)), 5_300);
    }

    #[test]
    fn clock_stops_without_applied_ticks_and_never_catches_up() {
        let start = Instant::now();
        let mut clock = LeaseClock::anchored(5_000, start);
        for at in (0..=20_000).step_by(1_000) {
            assert_eq!(clock.read(5_000, start + ms(at)), (5_000 + at).min(5_500));
        }
        // The first tick is applied after 20 s.
        assert_eq!(clock.read(5_500, start + ms(20_000)), 5_500);
        assert_eq!(clock.read(5_500, start + ms(20_400)), 5_900);
    }

    #[test]
    fn lease_granted_before_delayed_tick_gets_full_ttl() {
        let start = Instant::now();
        let mut clock = LeaseClock::anchored(5_000, start);
        assert_eq!(clock.step(&upcoming(5_000, Some(90_000)), start + TICK_INTERVAL), Step::Tick(5_450));
        clock.record_proposal(start + TICK_INTERVAL);
        // A 2 s lease is granted at 1.99 s, and the tick is applied after it.
        let expires_at = 5_000 + 2_000 + GRACE_PERIOD_MS;
        assert_eq!(clock.read(5_450, start + ms(2_000)), 5_500);
        let mut replicated = 5_450;
        for at in (2_400..3_990).step_by(400) {
            replicated = clock.read(replicated, start + ms(at));
        }
        assert!(clock.read(replicated, start + ms(3_989)) < expires_at);
    }

    #[test]
    fn new_leader_continues_from_replicated_clock() {
        let start = Instant::now();
        let mut old = LeaseClock::anchored(0, start);
        assert_eq!(old.step(&upcoming(0, Some(3_000)), start + TICK_INTERVAL), Step::Tick(450));
        assert_eq!(old.read(450, start + TICK_INTERVAL), 450);
        // The old leader's clock runs on without being replicated. The election takes 10 s.
        assert_eq!(old.read(450, start + ms(850)), 850);
        let elected = start + ms(10_850);
        let mut new = LeaseClock::anchored(450, elected);
        assert_eq!(new.read(450, elected), 450);
        // By the replicated clock, the 3 s lease is 0.45 s old.
        let mut replicated = 450;
        for round in 1..=5 {
            let now = elected + round * TICK_INTERVAL;
            assert_eq!(new.step(&upcoming(replicated, Some(3_000)), now), Step::Tick(replicated + 450));
            new.record_proposal(now);
            replicated += 450;
            // The lessor reads the clock again as soon as its tick is applied.
            assert_eq!(new.read(replicated, now), replicated);
        }
        let rest = |at: u64| elected + ms(at);
        let soon = upcoming(2_700, Some(3_000));
        assert_eq!(new.step(&soon, rest(2_549)), Step::Wait(rest(2_549) + EXPIRY_BATCH_WINDOW));
        assert_eq!(new.step(&soon, rest(2_550)), Step::Expire(3_000));
        // The deposed leader is limited by the replicated time that it sees, and ticks from its term are
        // ignored.
        assert_eq!(old.read(2_700, start + ms(60_000)), 2_700);
    }

    #[test]
    fn first_lease_after_idle_period_gets_full_ttl() {
        let start = Instant::now();
        let mut clock = LeaseClock::anchored(7_000, start);
        // Granted between the anchor and the first read, so it counts from the replicated clock plus the
        // grace period.
        let expires_at = 7_000 + 2_000 + GRACE_PERIOD_MS;
        let mut replicated = 7_000;
        let mut at = 0;
        let expired = loop {
            let now = start + ms(at);
            match clock.step(&upcoming(replicated, Some(expires_at)), now) {
                Step::Wait(until) => at = u64::try_from((until - start).as_millis()).unwrap(),
                Step::Tick(time) => {
                    clock.record_proposal(now);
                    replicated = time;
                }
                Step::Expire(time) => break (time, at),
            }
        };
        assert_eq!(expired, (expires_at, 2_500));
    }

    #[derive(Debug, Clone)]
    enum Event {
        /// Time passes, and the leader reads the clock.
        Pass(u64),
        /// The leader's tick is applied.
        Tick,
        /// A new leader is elected after this many milliseconds.
        Elect(u64),
        /// The lease is renewed.
        Renew,
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            6 => (0_u64..1_500).prop_map(Event::Pass),
            1 => (3_000_u64..30_000).prop_map(Event::Pass),
            4 => Just(Event::Tick),
            1 => (0_u64..20_000).prop_map(Event::Elect),
            1 => Just(Event::Renew),
        ]
    }

    proptest! {
        #[test]
        fn lease_never_expires_early_and_clock_is_monotonic(
            happenings in proptest::collection::vec(event(), 0..80),
            ttl in 2_u64..8,
        ) {
            let mut now = Instant::now();
            let mut replicated = 0;
            let mut clock = LeaseClock::anchored(replicated, now);
            let (mut renewed, mut expires_at) = (now, ttl * 1_000 + GRACE_PERIOD_MS);
            for event in happenings {
                match event {
                    Event::Pass(millis) => now += ms(millis),
                    Event::Tick => {
                        let running = clock.read(replicated, now);
                        prop_assert!(running >= replicated);
                        replicated = running;
                    }
                    Event::Elect(millis) => {
                        now += ms(millis);
                        clock = LeaseClock::anchored(replicated, now);
                    }
                    Event::Renew => {
                        (renewed, expires_at) = (now, replicated + ttl * 1_000 + GRACE_PERIOD_MS);
                    }
                }
                if clock.read(replicated, now) >= expires_at {
                    prop_assert!(now - renewed >= Duration::from_secs(ttl));
                }
            }
        }
    }
}
