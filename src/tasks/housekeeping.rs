//! Timers for periodic work, which fire together.
//!
//! An idle node spends most of its CPU time on waking up, and not on what it then does. So a periodic task waits for the
//! next multiple of its period, and all periods are powers of two milliseconds: whenever a slower timer fires, the faster
//! ones do too.
//!
//! The multiples count from the start of the runtime. Tokio's timer wheel has slots of 64 ms from then on, and takes an
//! extra wakeup for a distant deadline that is not at the start of one.

use std::cell::OnceCell;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::deadline::millis;

thread_local! {
    static EPOCH: OnceCell<Instant> = const { OnceCell::new() };
}

/// Makes this thread's timers count from `epoch`, instead of from their first use.
#[cfg(not(feature = "simulation"))]
pub(crate) fn set_epoch(epoch: Instant) {
    EPOCH.with(|it| it.set(epoch)).ok();
}

/// Waits for the [next run](next_run) of a task.
pub(crate) fn sleep(interval: Duration) -> Sleep {
    sleep_until(next_run(interval))
}

/// Returns when a task that runs about every `interval` is next due. That may be very soon, so it is no use for a backoff
/// or a timeout.
pub(crate) fn next_run(interval: Duration) -> Instant {
    let now = Instant::now();
    let epoch = EPOCH.with(|it| *it.get_or_init(|| now));
    epoch + next_multiple(now - epoch, interval)
}

/// Returns the first multiple after `elapsed` of the power of two milliseconds that is nearest to `interval`.
fn next_multiple(elapsed: Duration, interval: Duration) -> Duration {
    let interval_ms = millis(interval).max(1);
    let period_ms = 1 << interval_ms.saturating_add(interval_ms / 3).ilog2();
    Duration::from_millis((millis(elapsed) / period_ms + 1) * period_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_with_different_intervals_fire_together() {
        let next = |elapsed| {
            [0, 50, 75, 100, 200, 1_000].map(|interval| {
                next_multiple(Duration::from_millis(elapsed), Duration::from_millis(interval)).as_millis()
            })
        };
        assert_eq!(next(0), [1, 64, 64, 128, 256, 1_024]);
        assert_eq!(next(1_023), [1_024; 6]);
        assert_eq!(next(1_024), [1_025, 1_088, 1_088, 1_152, 1_280, 2_048]);
    }
}
