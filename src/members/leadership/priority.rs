//! Leader priority: the leader transfers to a voter of higher priority that has been healthy for a while.
//!
//! Elections ignore priorities, so they cannot delay a failover. Every transfer pauses writes, so each attempt
//! doubles the time until the next one to the same node. That includes successful ones: if the node needs another,
//! it has lost leadership again, perhaps to a fault that shows only while it leads.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Leadership;
use super::transfer::check_successor;
use crate::NodeId;
use crate::command::Write;
use crate::consensus::raft_status::RaftStatus;
use crate::members::peers::progress::target_voters;
use crate::members::peers::quorum::Voters;

/// Interval between health checks. A node that is further behind than this has not caught up.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive checks that a node must pass.
const REQUIRED_CHECKS: u32 = 10;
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
    passed_checks: u32,
    /// The time of the last transfer to it, and the backoff since then.
    last_attempt: Option<(Instant, Duration)>,
}

impl Preferred {
    /// Records the result of a check, which is the incarnation of a healthy node. Returns why the node may not take
    /// over at `now`.
    fn record_check(&mut self, health: Result<String, String>, now: Instant) -> Result<(), String> {
        let passed_checks = std::mem::take(&mut self.passed_checks);
        // A node in a crash loop can restart between two checks.
        let has_restarted = std::mem::replace(&mut self.incarnation, health?) != self.incarnation;
        self.passed_checks = if has_restarted { 1 } else { passed_checks.saturating_add(1) };
        let wait = self.last_attempt.map_or(0, |(at, backoff)| (at + backoff - now).as_secs());
        if wait > 0 {
            Err(format!("failed to take over or to stay the leader; the next attempt is in {wait} s"))
        } else if self.passed_checks < REQUIRED_CHECKS {
            Err(format!("must first stay healthy for {:?}", CHECK_INTERVAL * REQUIRED_CHECKS))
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

/// Applies the priorities whenever this node leads, until Raft stops.
pub(super) async fn run(leadership: Weak<Leadership>, mut raft_status: watch::Receiver<RaftStatus>) {
    let mut preferred = BTreeMap::<NodeId, Preferred>::new();
    while let Ok(vote) = raft_status.wait_for(|it| it.state == ServerState::Leader).await.map(|it| it.vote) {
        for node in preferred.values_mut() {
            node.passed_checks = 0;
        }
        let mut applied = 0;
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(leadership) = leadership.upgrade() else { return };
            if raft_status.borrow().vote != vote || !leadership.consensus.has_quorum() {
                *leadership.priority_blocker.lock() = None;
                break;
            }
            let blocker = leadership.apply_priorities(&mut preferred, applied).await;
            *leadership.priority_blocker.lock() = blocker;
            applied = leadership.node.state_machine.applied_index().load(Ordering::Acquire);
        }
    }
}

impl Leadership {
    /// Returns why this node leads although a voter has a higher priority.
    pub(crate) fn priority_blocker(&self) -> Option<String> {
        self.priority_blocker.lock().clone().filter(|_| self.consensus.is_leader())
    }

    /// Checks the voters of higher priority, which must have reached the index `applied`, and transfers to the best
    /// that may take over. If there is none, returns the reason.
    async fn apply_priorities(
        &self,
        preferred: &mut BTreeMap<NodeId, Preferred>,
        applied: u64,
    ) -> Option<String> {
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
        let voters = self.peers.survey(others).await;
        let mut check = |id| {
            preferred
                .entry(id)
                .or_default()
                .record_check(self.check_preferred(id, &voters, applied), Instant::now())
        };
        let results: Vec<_> = higher.into_iter().map(|id| (id, check(id))).collect();
        let is_idle = applied == self.node.state_machine.applied_index().load(Ordering::Acquire);
        if is_idle && voters.get(&highest).is_some_and(|node| self.has_slower_disk(node)) {
            // Only another fsync can show that its disk has recovered.
            let _ = self.consensus.commit_internal(Write::LeaseRenew { ids: Vec::new() }).await;
        }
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
        let Some(&(to, _)) = results.iter().find(|(_, result)| result.is_ok()) else {
            return describe(results.first()?.1.as_ref().err()?);
        };
        preferred.entry(to).or_default().record_attempt(Instant::now());
        tracing::info!(to, "transferring leadership to a node of higher priority");
        if let Err(error) = self.transfer_local(Some(to)).await {
            tracing::warn!(code = "leader_transfer_failed", to, %error, "failed to transfer leadership; retrying");
        }
        None
    }

    fn suspension_left(&self) -> Option<Duration> {
        let (at, vote) = (*self.chosen_manually.lock())?;
        SUSPENSION.checked_sub(at.elapsed()).filter(|_| vote == self.consensus.raft_status().vote)
    }

    /// Like [`check_successor`], but also compares node `id` with this one. Returns its incarnation.
    fn check_preferred(&self, id: NodeId, voters: &Voters, applied: u64) -> Result<String, String> {
        let node = check_successor(id, voters, applied)?;
        if self.has_slower_disk(node) {
            return Err(format!("has a slow disk: its last fsync took {} ms", node.fsync_ms));
        }
        if node.unreachable.contains(&self.node.id()) {
            return Err("cannot connect to the leader".to_owned());
        }
        Ok(node.incarnation.clone())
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
        let mut node = Preferred::default();
        assert!(
            (0..100).all(|second| node.record_check(Ok((second / 9).to_string()), Instant::now()).is_err())
        );
    }

    #[test]
    fn node_with_an_intermittent_fault_is_never_chosen() {
        assert!(attempts(1_000, |second| second % 10 != 0).is_empty());
    }
}
