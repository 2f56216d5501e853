//! Detects pauses of this process, so that it does not mistake them for the silence of a peer.
//!
//! A hypervisor, a CPU limit or swapping can stop a process for longer than its timeouts. When it resumes, they all
//! expire before it has read the messages that arrived meanwhile. etcd avoids that by counting ticks. Here a timer on
//! Raft's runtime records by how much it fires late, and the timeouts after which a node gives up on a peer leave that
//! time out.
//!
//! Use it only to decide when to give up. Whatever protects safety must count all elapsed time.
//!
//! Pre-votes, heartbeat suppression and the readiness probe count only this running time. Openraft's leader lease and
//! request deadlines count all elapsed time.

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::tasks::housekeeping;

/// Maximum interval of the timer. This much of a pause can go unnoticed.
const MAX_INTERVAL: Duration = Duration::from_millis(128);
/// How late the timer may fire on a machine that is merely busy.
const TOLERANCE: Duration = Duration::from_millis(10);
/// A timer that is this late while other threads run means that Raft's thread hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of pauses that are remembered. Earlier ones count as running time.
const MAX_PAUSES: usize = 512;

/// The recent pauses of this process. There are none until its timer runs.
#[derive(Debug, Default)]
pub struct PauseDetector(Mutex<Pauses>);

#[derive(Debug, Default)]
struct Pauses {
    /// The latest first.
    ended: VecDeque<Range<Instant>>,
    /// The time from which the timer is late.
    late_at: Option<Instant>,
}

impl Pauses {
    /// Records that the timer has fired `now`, and is `due` again.
    fn record_tick(&mut self, now: Instant, due: Instant) {
        if let Some(late_at) = self.late_at.replace(due + TOLERANCE).filter(|late_at| *late_at < now) {
            self.ended.push_front(late_at..now);
            self.ended.truncate(MAX_PAUSES);
        }
    }

    fn running_time(&self, since: Instant, now: Instant) -> Duration {
        // After a pause, other tasks may run before the timer does.
        let until = self.late_at.map_or(now, |late_at| late_at.min(now));
        let pauses = self.ended.iter().take_while(|pause| pause.end > since);
        (until - since).saturating_sub(pauses.map(|pause| pause.end - pause.start.max(since)).sum())
    }
}

impl PauseDetector {
    /// Runs the timer until `stopped` completes.
    pub(crate) async fn run(&self, heartbeat_interval: Duration, stopped: impl Future) {
        let mut stopped = pin!(stopped);
        loop {
            let now = Instant::now();
            let due = housekeeping::next_run(heartbeat_interval.min(MAX_INTERVAL));
            self.0.lock().record_tick(now, due);
            if timeout_at(due, &mut stopped).await.is_ok() {
                break;
            }
        }
        self.0.lock().late_at = None;
    }

    /// Returns the time that has elapsed `since` an instant, without the pauses.
    pub(crate) fn running_time(&self, since: Instant) -> Duration {
        self.0.lock().running_time(since, Instant::now())
    }

    /// Returns whether Raft's thread hangs, so that the caller's thread must not respond in its place. That is also so for a
    /// moment after a long pause of the whole process.
    pub(crate) fn is_raft_hung(&self) -> bool {
        self.0.lock().late_at.is_some_and(|late_at| late_at.elapsed() > HANG_TIMEOUT)
    }

    /// Returns whether the last `elapsed` time includes more running time than `limit`.
    pub(crate) fn exceeds(&self, elapsed: Duration, limit: Duration) -> bool {
        elapsed > limit
            && Instant::now().checked_sub(elapsed).is_none_or(|since| self.running_time(since) > limit)
    }

    /// Awaits `future` until the running time `since` an instant has reached `limit`, and then returns `None`.
    pub(crate) async fn timeout<F: Future>(
        &self,
        since: Instant,
        limit: Duration,
        future: F,
    ) -> Option<F::Output> {
        let mut future = pin!(future);
        loop {
            let left = limit.saturating_sub(self.running_time(since));
            let output = timeout(left, &mut future).await.ok();
            if output.is_some() || left.is_zero() {
                return output;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_time_excludes_ended_and_current_pauses() {
        let (mut pauses, start) = (Pauses::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(pauses.running_time(start, at(5_000)).as_millis(), 5_000);
        for ms in [0, 105, 3_215, 3_315] {
            pauses.record_tick(at(ms), at(ms + 100));
        }
        for (since, now, running) in
            [(0, 3_400, 400), (2_000, 3_400, 185), (3_300, 9_000, 125), (8_000, 9_000, 0)]
        {
            assert_eq!(pauses.running_time(at(since), at(now)).as_millis(), running, "{since} to {now}");
        }
    }
}
