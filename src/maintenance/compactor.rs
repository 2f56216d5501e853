//! Auto-compaction: the leader compacts history that is past its retention.
//!
//! Every node samples its revision over time, by its monotonic clock, so that any new leader can continue
//! from its own samples. The log only receives a revision, never a time (I3). A lagging node samples low
//! revisions, so it compacts late and never early.
//!
//! A node that starts derives its first samples from its revision times. Otherwise a cluster that is restarted
//! more often than the retention period would never compact.
//!
//! The default retention gives up its minimum number of revisions if space runs short ([`shortage`]).
//!
//! Watchers do not hold back compaction. With the default retention, one that still needs the compacted
//! history has a client that has read nothing for a day, or started that far back. With a shorter retention
//! it is canceled with `compacted`, as in etcd. Clients can still compact on their own.

mod shortage;

use std::collections::VecDeque;
use std::sync::Weak;
use std::time::Duration;

use kvorum_config::HistoryRetention;
use kvorum_core::auth::Principal;
use kvorum_core::command::{AlarmKind, Command, OutcomeResult, Proposal, Rejection, Write};
use kvorum_core::memory_budget::FlowKey;
use kvorum_mvcc::OLDEST_REVISION;
use tokio::sync::watch;
use tokio::time::Instant;

use self::shortage::Shortage;
use super::Maintenance;
use crate::admission::stages::StageTimer;
use crate::backups::revision_times::Mark;
use crate::consensus::raft_status::RaftStatus;
use crate::openraft_network::forward::ForwardError;
use crate::tasks::housekeeping;

/// Minimum number of samples per retention period. History is retained up to one sampling interval too long.
const MIN_SAMPLES: u32 = 10;
/// Maximum number of samples, however long the retention period is.
const MAX_SAMPLES: u32 = 500;
/// Minimum and maximum sampling interval. The maximum is exceeded if it would give too many samples.
const INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(300));
/// Fraction of the retention period (1/N) that the gap between two revision times counts for at most. They
/// are by the wall clock, so a longer gap may be a clock jump.
const GAP_DIVISOR: u32 = 100;

/// Runs the compactor until Raft stops, as signaled by `raft_status`, or the node is dropped. `marks` are the
/// revision times from before the node started, oldest first.
pub(super) async fn run(
    maintenance: Weak<Maintenance>,
    retention: HistoryRetention,
    marks: Vec<Mark>,
    mut raft_status: watch::Receiver<RaftStatus>,
) {
    let mut shortage = (retention == HistoryRetention::DEFAULT).then(|| Shortage::new(marks.clone()));
    let mut sampler = RevisionSampler::resume(retention, marks, Instant::now());
    let mut next_regular = Instant::now();
    loop {
        let Some(maintenance) = maintenance.upgrade() else { return };

        // Every node samples, so that a new leader can compact at once.
        let due = maintenance.sample_revision(&mut sampler);
        if Instant::now() >= next_regular {
            if let Some(revision) = due
                && maintenance.consensus.is_leader()
                && let Err(error) = maintenance.compact_as_leader(revision).await
            {
                tracing::debug!(revision, %error, "auto-compaction failed; will retry");
            }
            next_regular = Instant::now() + sample_interval(retention);
        }

        if let Some(shortage) = &mut shortage
            && let Some((member, revision)) = shortage.due(&maintenance, sampler.due(0, 0))
        {
            let compacted = maintenance.compact_through_leader(revision).await;
            match &compacted {
                Ok(()) => tracing::info!(
                    member,
                    revision,
                    "a voter is short of space; retaining only 24 hours of history"
                ),
                Err(error) => tracing::debug!(revision, %error, "auto-compaction failed; will retry"),
            }
            shortage.pause(compacted.is_ok());
        }

        drop(maintenance);
        let next =
            if shortage.is_some() { housekeeping::next_run(shortage::CHECK_INTERVAL) } else { next_regular };
        let has_stopped = tokio::time::timeout_at(next, raft_status.wait_for(|_| false)).await.is_ok();
        if has_stopped {
            return;
        }
    }
}

/// Returns the sampling interval.
fn sample_interval(retention: HistoryRetention) -> Duration {
    let (shortest, longest) = INTERVAL_BOUNDS;
    if retention.time.is_zero() {
        return longest;
    }
    (retention.time / MIN_SAMPLES).clamp(shortest, longest).max(retention.time / MAX_SAMPLES)
}

/// A revision, and a time by which it had been reached.
#[derive(Debug, Clone, Copy)]
struct Sample {
    revision: i64,
    by: Instant,
}

/// A node's samples of its revision over time.
#[derive(Debug)]
struct RevisionSampler {
    retention: HistoryRetention,
    /// Oldest first. Of those older than the retention period, `record` keeps only the latest.
    samples: VecDeque<Sample>,
}

impl RevisionSampler {
    /// Starts with the samples in `marks`, as if the last one had been taken `now`.
    fn resume(retention: HistoryRetention, marks: Vec<Mark>, now: Instant) -> Self {
        let mut samples = VecDeque::new();
        let mut by = now;
        let mut later_ms = 0_u64;
        let max_gap = retention.time / GAP_DIVISOR;
        for Mark { time_ms, revision } in marks.into_iter().rev() {
            let gap = Duration::from_millis(later_ms.saturating_sub(time_ms)).min(max_gap);
            let Some(earlier) = by.checked_sub(gap) else { break };
            by = earlier;
            later_ms = time_ms;
            samples.push_front(Sample { revision, by });
        }
        Self { retention, samples }
    }

    /// Records that `revision` was reached by `now`. Returns the revision to compact to, if it is above
    /// `compacted`.
    fn record(&mut self, revision: i64, compacted: i64, now: Instant) -> Option<i64> {
        // The last sample is not needed if the new one follows its predecessor within the sampling interval.
        let interval = sample_interval(self.retention);
        if self.samples.iter().nth_back(1).is_some_and(|sample| now.duration_since(sample.by) < interval) {
            self.samples.pop_back();
        }

        let time = self.retention.time;
        let is_old = |sample: &Sample| now.duration_since(sample.by) >= time;
        self.samples.push_back(Sample { revision, by: now });
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
        self.due(self.retention.revisions, compacted)
    }

    /// Returns the revision to compact to as of the last sample, if it is above `compacted`. That retains the period,
    /// and at least `revisions`.
    fn due(&self, revisions: i64, compacted: i64) -> Option<i64> {
        let last = self.samples.back()?;
        let old = self.samples.front().filter(|it| last.by.duration_since(it.by) >= self.retention.time)?;
        let due = old.revision.min(last.revision.saturating_sub(revisions));
        (due > compacted.max(OLDEST_REVISION)).then_some(due)
    }
}

impl Maintenance {
    /// Samples this node's revision, and returns the revision to compact to, if any.
    fn sample_revision(&self, sampler: &mut RevisionSampler) -> Option<i64> {
        let store = self.node.state_machine.mvcc();
        let revision = store.revision();
        let compacted = store.compacted_revision();
        // Read the clock after the revision, so that no revision appears older than it is.
        let due = sampler.record(revision, compacted, Instant::now());
        // The revisions that a recovery has skipped do not count as retained ones.
        due.filter(|due| store.gap_end(*due).is_none())
    }

    /// Compacts to `revision` if a quorum confirms that this node is the leader.
    async fn compact_as_leader(&self, revision: i64) -> Result<(), ForwardError> {
        let proposal = self.compaction_proposal(revision)?;
        self.consensus.read_index.get_as_leader().await?;
        let outcome = self.consensus.propose(proposal, self.node.deadline()).await?;
        self.record_compaction(revision, &outcome.result)
    }

    /// Compacts to `revision`, whichever node is the leader.
    async fn compact_through_leader(&self, revision: i64) -> Result<(), ForwardError> {
        let proposal = self.compaction_proposal(revision)?;
        let timer = StageTimer::start();
        let committed =
            self.consensus.commit(FlowKey::default(), &proposal, self.node.deadline(), &timer).await;
        let outcome = committed.map_err(|error| ForwardError::Unavailable(error.to_string()))?;
        self.record_compaction(revision, &outcome.result)
    }

    fn compaction_proposal(&self, revision: i64) -> Result<Proposal, ForwardError> {
        // Every attempt would be rejected, and only add an entry to the log.
        if let Some(alarm) = self.node.state_machine.mvcc().alarm_of(AlarmKind::Corrupt) {
            let reason = format!("compaction skipped: the alarm {alarm} is raised");
            return Err(ForwardError::Unavailable(reason));
        }
        // Compaction needs a principal once authentication is enabled.
        Ok(Command::new(Write::Compact { revision }).with_principal(Principal::Operator).encode())
    }

    fn record_compaction(&self, revision: i64, result: &OutcomeResult) -> Result<(), ForwardError> {
        if let OutcomeResult::Rejected(rejection) = result {
            // A client or another member may have compacted first.
            let is_done = matches!(rejection, Rejection::Compacted { .. });
            return if is_done { Ok(()) } else { Err(ForwardError::Unavailable(rejection.to_string())) };
        }
        self.compactions.increment();
        tracing::info!(revision, "auto-compacted history before revision");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::auth::{AuthChange, ROOT};
    use kvorum_core::error::Error;
    use proptest::prelude::*;

    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::{Consistency, Credentials};

    const MINUTE: Duration = Duration::from_secs(60);

    fn sampler(minutes: u32, revisions: i64) -> RevisionSampler {
        RevisionSampler {
            retention: HistoryRetention { time: MINUTE * minutes, revisions },
            samples: VecDeque::new(),
        }
    }

    #[test]
    fn history_is_compacted_when_both_retention_limits_allow() {
        let (start, mut sampler) = (Instant::now(), sampler(10, 100));
        for (minute, revision, compacted, due) in [
            (0, 500, 0, None),
            (5, 550, 0, None),
            // The revision was 500 ten minutes ago, but 100 revisions must be retained.
            (10, 590, 0, Some(490)),
            (15, 900, 490, Some(550)),
            // A client has compacted further.
            (20, 900, 700, None),
            (25, 900, 700, Some(800)),
            // Without new writes there is nothing more to compact.
            (60, 900, 800, None),
        ] {
            let now = start + MINUTE * minute;
            assert_eq!(sampler.record(revision, compacted, now), due, "after {minute} minutes");
        }
    }

    #[test]
    fn retention_continues_after_a_restart_but_ignores_clock_jumps() {
        let (start, retention) = (Instant::now(), HistoryRetention { time: MINUTE * 100, revisions: 0 });
        let year = 365 * 24 * 60;
        // Revision N is reached after N minutes, and the clock jumps at revision 120.
        for (jump, due) in [(0, 50), (year, 50), (-year, 49)] {
            let mark = |revision: i64| {
                let minutes = 2 * year + revision + if revision >= 120 { jump } else { 0 };
                Mark { time_ms: minutes.cast_unsigned() * 60_000, revision }
            };
            let mut sampler = RevisionSampler::resume(retention, (1..=150).map(mark).collect(), start);
            assert_eq!(sampler.record(150, 0, start), Some(due), "after a jump of {jump} minutes");
            assert_eq!(sampler.record(150, due, start + MINUTE * 10), Some(due + 10));
        }
    }

    #[test]
    fn shortage_gives_up_the_revision_count_but_not_the_period() {
        let (start, mut sampler) = (Instant::now(), sampler(24 * 60, 1_000_000));
        let day: i64 = 24 * 3_600;
        // Revision N is reached after N seconds, and each is sampled.
        for second in 0..2 * day {
            assert_eq!(sampler.record(second, 0, start + Duration::from_secs(second.cast_unsigned())), None);
            let due = sampler.due(0, 0);
            assert!(due.is_none_or(|due| due <= second - day), "{due:?} after {second} s");
            assert!(due.unwrap_or(0) >= second - day - 300, "{due:?} after {second} s");
            assert!(sampler.samples.len() <= MAX_SAMPLES as usize);
        }
        assert_eq!(sampler.due(0, day), None);
    }

    #[test]
    fn revision_bump_does_not_count_as_writes() {
        let (start, mut sampler) = (Instant::now(), sampler(0, 1_000));
        let bumped = 1_000_000_000;
        for (revision, compacted, due) in [
            (900, 0, None),
            (5_000, 0, Some(4_000)),
            (bumped, bumped, None),
            (bumped + 1_000, bumped, None),
            (bumped + 1_001, bumped, Some(bumped + 1)),
        ] {
            assert_eq!(sampler.record(revision, compacted, start), due, "at {revision}");
        }
    }

    #[test]
    fn sample_count_is_bounded_for_any_retention() {
        for seconds in [1, 59, 600, 8 * 3_600, 24 * 3_600, 10 * 365 * 24 * 3_600] {
            let time = Duration::from_secs(seconds);
            let count =
                time.as_millis() / sample_interval(HistoryRetention { time, revisions: 0 }).as_millis();
            assert!((10..=500).contains(&count), "{count} in {time:?}");
        }
    }

    proptest! {
        /// Writes, bumps, client compactions and restarts occur in any order.
        #[test]
        fn compaction_respects_time_and_revision_retention(
            minutes in 0..60_u32,
            revisions in 0..200_i64,
            steps in proptest::collection::vec((0..20_u32, 0..60_i64, 0..12_u8), 1..200),
        ) {
            let (start, mut passed) = (Instant::now(), 0_u32);
            let (mut revision, mut compacted) = (OLDEST_REVISION, 0);
            let mut node = sampler(minutes, revisions);
            // The revision at the end of each step, and all writes.
            let (mut reached, mut written) = (vec![(0, revision)], Vec::new());
            for (waited, writes, event) in steps {
                passed += waited;
                written.extend(revision + 1..=revision + writes);
                revision += writes;
                match event {
                    0 => {
                        revision += 1_000_000;
                        compacted = revision;
                    }
                    1 => compacted = revision,
                    2 => node = sampler(minutes, revisions),
                    _ => {}
                }
                reached.push((passed, revision));
                let Some(due) = node.record(revision, compacted, start + MINUTE * passed) else { continue };
                prop_assert!(due > compacted);
                let past = reached.iter().rev().find(|(at, _)| at + minutes <= passed);
                prop_assert!(past.is_some_and(|(_, past)| due <= *past), "revision {} is within the retention period", due);
                let retention = written.iter().filter(|write| **write > due).count();
                prop_assert!(retention as i64 >= revisions, "only {} revisions are retained", retention);
                compacted = due;
            }
        }
    }

    #[test]
    fn leader_auto_compacts_with_auth_enabled() {
        let node = Node::start_single_voter(NOWHERE, |config| {
            config.storage.history_retention =
                Some(HistoryRetention { time: Duration::from_millis(100), revisions: 3 });
        });
        let service = &node.replica.service;
        service.set_operator_token("operator".to_owned());
        let token = Some("operator".to_owned());
        let operator = service.caller(Credentials { token, ..Credentials::default() });
        let (user, role) = (ROOT.to_owned(), ROOT.to_owned());
        node.run(operator.add_user_with_hash(user.clone(), String::new())).unwrap();
        for change in [AuthChange::GrantRole { user, role }, AuthChange::Enable] {
            node.run(operator.change_auth(change)).unwrap();
        }
        let mut last = 0;
        for value in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            last = node.run(operator.write(Command::put("k", value))).unwrap().revision;
        }

        let until = std::time::Instant::now() + Duration::from_secs(60);
        while service.status().compacted_revision < last - 3 {
            assert!(std::time::Instant::now() < until, "no compaction happened");
            std::thread::sleep(Duration::from_millis(10));
        }
        let read = |at| node.run(operator.get(b"k", Some(at), Consistency::Linearizable));
        assert_eq!(read(last - 3).unwrap().record.unwrap().value, "e");
        assert!(matches!(read(last - 4), Err(Error::Compacted { .. })));
        // Simulates a client that compacted just before.
        node.run(service.maintenance.compact_as_leader(last - 3)).unwrap();
    }

    #[test]
    fn non_leader_does_not_compact() {
        let node = Node::start(NOWHERE, |_| {});
        let result = node.run(node.replica.service.maintenance.compact_as_leader(2));
        assert!(matches!(result, Err(ForwardError::NotLeader { .. })), "{result:?}");
    }
}
