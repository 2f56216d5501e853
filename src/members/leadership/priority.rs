//! Leader priority: the leader transfers to a voter of higher priority that has been healthy for a while.
//!
//! Elections ignore priorities, so they cannot delay a failover. Every transfer pauses writes, so each attempt
//! doubles the time until the next one to the same node. That includes successful ones: if the node needs another,
//! it has lost leadership again, perhaps to a fault that shows only while it leads.
//!
//! A voter is healthy if all of this holds (`policy.rs`):
//!
//! - It is connected to all running voters, in both directions.
//! - It can vote, its data is intact, and its certificate is valid.
//! - It has not restarted, and is not short of disk space.
//! - It has applied what the leader had applied a second earlier.
//! - Its last log fsync took at most 50 ms, or at most 1.5 times as long as the leader's.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::command::Write;
use tokio::time::Instant;

use super::policy::Reason;
use super::{CHECK_INTERVAL, Leadership};
use crate::Vote;
use crate::members::peers::progress::target_voters;

/// How long a node must pass every check. Checks are not counted, because each takes seconds while another voter hangs.
const MIN_HEALTHY_TIME: Duration = Duration::from_secs(10);
const MIN_BACKOFF: Duration = Duration::from_secs(20);
const MAX_BACKOFF: Duration = MIN_BACKOFF.saturating_mul(64);
/// Time without an attempt after which the backoff starts over.
const BACKOFF_RESET: Duration = Duration::from_secs(3_600);
/// How long a leader that an operator has chosen disregards priorities.
const SUSPENSION: Duration = Duration::from_secs(600);

/// What this node knows about a voter of higher priority.
#[derive(Debug, Default)]
struct Preferred {
    /// The incarnation that has passed the checks.
    incarnation: String,
    /// The time of the first of those checks.
    healthy_since: Option<Instant>,
    /// The time of the last transfer to it, and the backoff since then.
    last_attempt: Option<(Instant, Duration)>,
}

impl Preferred {
    /// Records the result of a check, which is the incarnation of a healthy node. Returns why the node may not take
    /// over at `now`.
    fn record_check(&mut self, health: Result<String, String>, now: Instant) -> Result<(), String> {
        let since = self.healthy_since.take();
        // A node in a crash loop can restart between two checks.
        let has_restarted = std::mem::replace(&mut self.incarnation, health?) != self.incarnation;
        let since = if has_restarted { now } else { since.unwrap_or(now) };
        self.healthy_since = Some(since);

        let wait = self.last_attempt.map_or(0, |(at, backoff)| (at + backoff - now).as_secs());
        if wait > 0 {
            Err(format!("failed to take over or to stay the leader; the next attempt is in {wait} s"))
        } else if now - since + CHECK_INTERVAL < MIN_HEALTHY_TIME {
            Err(format!("must first stay healthy for {MIN_HEALTHY_TIME:?}"))
        } else {
            Ok(())
        }
    }

    fn record_attempt(&mut self, now: Instant) {
        let recent = self.last_attempt.filter(|(at, _)| now - *at < BACKOFF_RESET);
        self.last_attempt =
            Some((now, recent.map_or(MIN_BACKOFF, |(_, backoff)| MAX_BACKOFF.min(2 * backoff))));
    }
}

/// What this node remembers between checks.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The vote under which it has led at the last check.
    vote: Option<Vote>,
    /// Its applied index then. A node that has not reached it has not caught up.
    applied: u64,
    preferred: BTreeMap<NodeId, Preferred>,
}

impl Leadership {
    /// Returns why this node leads although a voter has a higher priority.
    pub(crate) fn priority_blocker(&self) -> Option<String> {
        let blocker = self.priority_blocker.lock();
        if blocker.is_some() && self.consensus.is_leader() { blocker.clone() } else { None }
    }

    /// Checks the voters of higher priority if this node leads, and transfers to the best that may take over.
    pub(super) async fn check_priorities(&self, history: &mut History) {
        let vote = self.consensus.has_quorum().then(|| self.consensus.raft_status().vote);
        if std::mem::replace(&mut history.vote, vote) != vote {
            for node in history.preferred.values_mut() {
                node.healthy_since = None;
            }
        }

        let blocker = if vote.is_some() { self.apply_priorities(history).await } else { None };
        *self.priority_blocker.lock() = blocker;
        history.applied = self.node.state_machine.applied_index().load(Ordering::Acquire);
    }

    /// Returns the reason if there is a voter of higher priority, and none may take over.
    async fn apply_priorities(&self, History { applied, preferred, .. }: &mut History) -> Option<String> {
        let me = self.node.id();
        let mut others = Vec::from_iter(target_voters(&self.consensus.raft_status().membership));
        others.retain(|id| *id != me);
        others.sort_by_key(|id| Reverse(self.peers.priority_of(*id)));
        let higher: Vec<_> = others
            .iter()
            .copied()
            .filter(|id| self.peers.priority_of(*id) > self.peers.priority_of(me))
            .collect();
        let highest = *higher.first()?;

        // Check every voter of higher priority, so that each one's healthy time is tracked.
        let view = self.view(others).await;
        let mut check = |id| {
            let health = view.check(id, Reason::Priority(*applied)).map(|node| node.incarnation.clone());
            preferred.entry(id).or_default().record_check(health, Instant::now())
        };
        let results: Vec<_> = higher.into_iter().map(|id| (id, check(id))).collect();
        let is_idle = *applied == self.node.state_machine.applied_index().load(Ordering::Acquire);
        if is_idle && view.peers.get(&highest).is_some_and(|node| view.has_slower_disk(node)) {
            // Only another fsync can show that its disk has recovered.
            let _ = self.consensus.commit_internal(Write::LeaseRenew { ids: Vec::new() }).await;
        }

        // Membership changes and an operator's choice of leader take precedence.
        let describe =
            |reason: &str| Some(format!("node {highest} has the highest leader priority, but {reason}"));
        let Ok(_guard) = self.membership_lock.try_lock() else {
            return describe("a membership change is in progress");
        };
        if let Some(left) = self.suspension_left() {
            return describe(&format!(
                "a manual transfer has suspended priorities for another {} s",
                left.as_secs()
            ));
        }

        // The results are in order of priority, so the first that has passed is the best.
        let Some(&(to, _)) = results.iter().find(|(_, result)| result.is_ok()) else {
            return describe(results.first()?.1.as_ref().err()?);
        };
        preferred.entry(to).or_default().record_attempt(Instant::now());
        tracing::info!(to, "transferring leadership to a node of higher priority");
        self.give_way(to).await;
        None
    }

    fn suspension_left(&self) -> Option<Duration> {
        let (at, vote) = (*self.chosen_manually.lock())?;
        let left = SUSPENSION.checked_sub(at.elapsed())?;
        (vote == self.consensus.raft_status().vote).then_some(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which transfers are attempted to a node that never stays the leader.
    fn attempts(seconds: u64, is_healthy: impl Fn(u64) -> bool) -> Vec<u64> {
        let (mut node, start) = (Preferred::default(), Instant::now());
        let is_attempted = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            let health = if is_healthy(*second) { Ok(String::new()) } else { Err(String::new()) };
            node.record_check(health, now).map(|()| node.record_attempt(now)).is_ok()
        };
        (1..=seconds).filter(is_attempted).collect()
    }

    #[test]
    fn backoff_doubles_up_to_its_limit_and_resets_after_a_quiet_hour() {
        assert_eq!(attempts(4_000, |_| true), [10, 30, 70, 150, 310, 630, 1_270, 2_550, 3_830]);
        assert_eq!(attempts(4_050, |second| !(100..=4_000).contains(&second)), [10, 30, 70, 4_010, 4_030]);
    }

    #[test]
    fn node_that_restarts_between_checks_is_never_chosen() {
        let (mut node, start) = (Preferred::default(), Instant::now());
        assert!((0..100).all(|second| {
            node.record_check(Ok((second / 9).to_string()), start + second * CHECK_INTERVAL).is_err()
        }));
    }

    #[test]
    fn slow_checks_do_not_prolong_the_wait() {
        let (mut node, start) = (Preferred::default(), Instant::now());
        let is_chosen =
            |second: &u32| node.record_check(Ok(String::new()), start + *second * CHECK_INTERVAL).is_ok();
        assert_eq!((0..100).step_by(3).find(is_chosen), Some(9));
    }

    #[test]
    fn node_with_an_intermittent_fault_is_never_chosen() {
        assert!(attempts(1_000, |second| second % 10 != 0).is_empty());
    }
}
