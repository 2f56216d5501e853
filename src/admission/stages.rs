//! The stages of a request, and a timer that divides its duration among them.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// What a request is doing or waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Authorization, limits, and the queue of writes for the Raft log.
    Admission,
    /// Waiting for a leader, and the round trip to it.
    Forwarding,
    /// Writing the Raft log.
    Fsync,
    /// Waiting for a quorum after that.
    Replication,
    /// The part of that wait for which a lagging follower held its acknowledgement.
    FlowControl,
    /// Waiting for the state machine.
    Apply,
    /// Confirming a linearizable read with a quorum.
    ReadIndex,
    /// Reading the keys, including the wait for memory and for a thread.
    Scan,
}

/// The time spent in each stage, indexed by [`Stage`].
pub(crate) type StageTimes = [Duration; STAGE_NAMES.len()];

/// The names of the stages in the API and in metrics, indexed by [`Stage`].
pub(crate) const STAGE_NAMES: [&str; 8] =
    ["admission", "forwarding", "fsync", "replication", "flow_control", "apply", "read_index", "scan"];

/// How long a log entry took from its proposal until it was applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CommitTimes {
    /// Until it was durable in the log.
    pub fsync: Duration,
    /// From then until it was committed, apart from `flow_control`; zero if a quorum was faster.
    pub replication: Duration,
    /// For how long a follower that the quorum needed held its acknowledgement.
    pub flow_control: Duration,
    /// From its commit until it was applied.
    pub apply: Duration,
}

impl std::ops::Add for CommitTimes {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            fsync: self.fsync + other.fsync,
            replication: self.replication + other.replication,
            flow_control: self.flow_control + other.flow_control,
            apply: self.apply + other.apply,
        }
    }
}

/// Times one request. It is always in exactly one stage, so the stages add up to its duration.
#[derive(Debug)]
pub(crate) struct StageTimer(Mutex<Laps>);

#[derive(Debug)]
struct Laps {
    stage: Stage,
    /// The time up to which `times` is complete.
    since: Instant,
    times: StageTimes,
}

impl Laps {
    /// Adds `time` to `stage`, or as much of it as has passed by `now`.
    fn add(&mut self, stage: Stage, time: Duration, now: Instant) {
        let time = time.min(now.saturating_duration_since(self.since));
        self.since += time;
        if let Some(total) = self.times.get_mut(stage as usize) {
            *total += time;
        }
    }
}

impl StageTimer {
    /// Starts a timer in [`Stage::Admission`].
    pub(crate) fn start() -> Self {
        Self(Mutex::new(Laps {
            stage: Stage::Admission,
            since: Instant::now(),
            times: StageTimes::default(),
        }))
    }

    /// Ends the current stage, and begins `stage`.
    pub(crate) fn enter(&self, stage: Stage) {
        let mut laps = self.0.lock();
        let ended = std::mem::replace(&mut laps.stage, stage);
        laps.add(ended, Duration::MAX, Instant::now());
    }

    /// Counts the current stage, from its beginning, as the one that `identify` returns for its duration so far.
    pub(crate) fn reassign(&self, identify: impl FnOnce(Duration) -> Stage) {
        let mut laps = self.0.lock();
        laps.stage = identify(laps.since.elapsed());
    }

    /// Moves `times` out of the current stage, which keeps the rest.
    pub(crate) fn record_commit(&self, times: CommitTimes) {
        let mut laps = self.0.lock();
        let now = Instant::now();
        laps.add(Stage::Fsync, times.fsync, now);
        laps.add(Stage::Replication, times.replication, now);
        laps.add(Stage::FlowControl, times.flow_control, now);
        laps.add(Stage::Apply, times.apply, now);
    }

    /// Returns the times so far.
    pub(crate) fn read(&self) -> StageTimes {
        let mut laps = self.0.lock();
        let stage = laps.stage;
        laps.add(stage, Duration::MAX, Instant::now());
        laps.times
    }
}

#[cfg(test)]
impl StageTimer {
    /// Pretends that the current stage began `time` earlier.
    pub(crate) fn rewind(&self, time: Duration) {
        self.0.lock().since -= time;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_times_are_taken_from_the_current_stage_and_cannot_exceed_it() {
        let (timer, minutes) = (StageTimer::start(), |count: u64| Duration::from_secs(60 * count));
        timer.rewind(minutes(1));
        timer.enter(Stage::Forwarding);
        timer.rewind(minutes(3));
        let [fsync, replication, flow_control, apply] = [1, 1, 9, 9].map(minutes);
        timer.record_commit(CommitTimes { fsync, replication, flow_control, apply });
        timer.rewind(minutes(1));
        timer.reassign(|_| Stage::Scan);
        assert_eq!(timer.read().map(|time| time.as_secs() / 60), [1, 0, 1, 1, 1, 0, 0, 1]);
    }
}
