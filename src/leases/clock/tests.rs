//! Tests the running clock against ticks that are late, lost, or from another leader.

use super::*;
use proptest::prelude::*;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn time_at(clock: u64) -> LeaseTime {
    LeaseTime { clock, extra_grace: 0 }
}

fn upcoming(clock: u64, first_expiry: Option<u64>) -> PendingExpiry {
    PendingExpiry { time: time_at(clock), first_expiry, has_ending: false }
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
    assert_eq!(clock.read(time_at(5_450), start + ms(834)), 5_834);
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
    assert_eq!(clock.read(time_at(5_000), start + ms(200)), 5_200);
    let resumed = start + ms(200) + Duration::from_secs(60);
    assert_eq!(clock.step(&upcoming(5_000, Some(5_201)), resumed), Step::Tick(5_200));
    assert_eq!(clock.read(time_at(5_200), resumed + ms(100)), 5_300);
}

#[test]
fn clock_stops_without_applied_ticks_and_never_catches_up() {
    let start = Instant::now();
    let mut clock = LeaseClock::anchored(5_000, start);
    for at in (0..=20_000).step_by(1_000) {
        assert_eq!(clock.read(time_at(5_000), start + ms(at)), (5_000 + at).min(5_500));
    }
    // The first tick is applied after 20 s.
    assert_eq!(clock.read(time_at(5_500), start + ms(20_000)), 5_500);
    assert_eq!(clock.read(time_at(5_500), start + ms(20_400)), 5_900);
}

#[test]
fn lease_granted_before_delayed_tick_gets_full_ttl() {
    let start = Instant::now();
    let mut clock = LeaseClock::anchored(5_000, start);
    assert_eq!(clock.step(&upcoming(5_000, Some(90_000)), start + TICK_INTERVAL), Step::Tick(5_450));
    clock.record_proposal(start + TICK_INTERVAL);
    // A 2 s lease is granted at 1.99 s, and the tick is applied after it.
    let expires_at = 5_000 + 2_000 + GRACE_PERIOD_MS;
    assert_eq!(clock.read(time_at(5_450), start + ms(2_000)), 5_500);
    let mut replicated = 5_450;
    for at in (2_400..3_990).step_by(400) {
        replicated = clock.read(time_at(replicated), start + ms(at));
    }
    assert!(clock.read(time_at(replicated), start + ms(3_989)) < expires_at);
}

#[test]
fn new_leader_continues_from_replicated_clock() {
    let start = Instant::now();
    let mut old = LeaseClock::anchored(0, start);
    assert_eq!(old.step(&upcoming(0, Some(3_000)), start + TICK_INTERVAL), Step::Tick(450));
    assert_eq!(old.read(time_at(450), start + TICK_INTERVAL), 450);
    // The old leader's clock runs on without being replicated. The election takes 10 s.
    assert_eq!(old.read(time_at(450), start + ms(850)), 850);
    let elected = start + ms(10_850);
    let mut new = LeaseClock::anchored(450, elected);
    assert_eq!(new.read(time_at(450), elected), 450);
    // By the replicated clock, the 3 s lease is 0.45 s old.
    let mut replicated = 450;
    for round in 1..=5 {
        let now = elected + round * TICK_INTERVAL;
        assert_eq!(new.step(&upcoming(replicated, Some(3_000)), now), Step::Tick(replicated + 450));
        new.record_proposal(now);
        replicated += 450;
        // The lessor reads the clock again as soon as its tick is applied.
        assert_eq!(new.read(time_at(replicated), now), replicated);
    }
    let rest = |at: u64| elected + ms(at);
    let soon = upcoming(2_700, Some(3_000));
    assert_eq!(new.step(&soon, rest(2_549)), Step::Wait(rest(2_549) + EXPIRY_BATCH_WINDOW));
    assert_eq!(new.step(&soon, rest(2_550)), Step::Expire(3_000));
    // The deposed leader is limited by the replicated time that it sees, and ticks from its term are
    // ignored.
    assert_eq!(old.read(time_at(2_700), start + ms(60_000)), 2_700);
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
    /// The leader proposes a tick with this extra grace period, unless one is in flight.
    Propose(u64),
    /// That tick is applied.
    Apply,
    /// A new leader is elected after this many milliseconds.
    Elect(u64),
    /// The lease is renewed.
    Renew,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => (0_u64..1_500).prop_map(Event::Pass),
        1 => (3_000_u64..30_000).prop_map(Event::Pass),
        4 => prop_oneof![Just(0), 0_u64..2_500].prop_map(Event::Propose),
        4 => Just(Event::Apply),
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
        let (mut replicated, mut in_flight) = (LeaseTime::default(), None);
        let mut clock = LeaseClock::anchored(0, now);
        let (mut renewed, mut expires_at) = (now, ttl * 1_000 + GRACE_PERIOD_MS);
        for event in happenings {
            match event {
                Event::Pass(millis) => now += ms(millis),
                Event::Propose(extra_grace) => {
                    let running = clock.read(replicated, now);
                    prop_assert!(running >= replicated.clock);
                    in_flight.get_or_insert(LeaseTime { clock: running, extra_grace });
                }
                Event::Apply => replicated = in_flight.take().map_or(replicated, |tick| replicated.advanced_to(tick)),
                Event::Elect(millis) => {
                    now += ms(millis);
                    (clock, in_flight) = (LeaseClock::inherited(replicated.clock, now), None);
                }
                Event::Renew => {
                    (renewed, expires_at) = (now, replicated.renewal_clock() + ttl * 1_000 + GRACE_PERIOD_MS);
                }
            }
            if clock.read(replicated, now) >= expires_at {
                prop_assert!(now - renewed >= Duration::from_secs(ttl));
            }
        }
    }
}
