//! Sizes the grace period of leases by the latency of the leader's ticks.
//!
//! The running clock may lead the replicated one only by the grace period, so it stands still whenever a tick takes longer
//! than that allows. A tick can therefore announce a longer one. Its size decides only how closely leases keep time:
//! none expires early, whatever it is.
//!
//! The extra grace period is twice the shorter latency of the last two ticks, and at most 2.5 s. It is zero while they
//! take 50 ms or less, and the lease clock then catches up with the renewal clock.

use std::time::Duration;

use super::clock::TICK_INTERVAL;
use crate::deadline::millis;
use crate::store::lease_table::GRACE_PERIOD_MS;

/// The longest extra grace period, in milliseconds. It lets the clock keep up with ticks that take 1.5 s.
const MAX_EXTRA_GRACE_MS: u64 = 2_500;

/// The latencies of the last two ticks.
#[derive(Debug, Default)]
pub(super) struct TickLatencies([Duration; 2]);

impl TickLatencies {
    /// Records how long a tick took until it was applied.
    pub(super) fn record(&mut self, latency: Duration) {
        let [_, last] = self.0;
        self.0 = [last, latency];
    }

    /// Returns the extra grace period for the next tick, in milliseconds.
    pub(super) fn extra_grace(&self) -> u64 {
        // One slow tick says little about the next, and would delay the expiry of the leases that are renewed after it.
        let [before, last] = self.0;
        let latency = millis(before.min(last));
        if millis(TICK_INTERVAL) + latency <= GRACE_PERIOD_MS {
            return 0;
        }

        // A tick's grace period must last until that tick and the next one have been applied.
        (2 * latency).min(MAX_EXTRA_GRACE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_grace_follows_lasting_latency_and_is_bounded() {
        let mut latencies = TickLatencies::default();
        let extra_graces = [50, 50, 5_000, 2, 600, 700, 9_000, 9_000, 3].map(|latency| {
            latencies.record(Duration::from_millis(latency));
            latencies.extra_grace()
        });
        assert_eq!(extra_graces, [0, 0, 0, 0, 0, 1_200, 1_400, MAX_EXTRA_GRACE_MS, 0]);
    }
}
