//! The replicated clock by which idempotency keys expire. It never runs faster than real time.
//!
//! The clock's value is the highest timestamp of any applied command. Only the leader timestamps commands,
//! and only after applying an entry of its own term: it then knows where earlier leaders left the clock, and
//! advances it from there using monotonic time. Between any two commands, the clock therefore advances by at
//! most the time that really elapsed.
//!
//! Wall-clock time must not be used: a forward jump would expire all keys at once, and retried writes would
//! be applied twice. Nor may another node's estimate be used: a node whose clock has kept running for a long
//! time would do the same to keys timestamped by a more recently started leader.

use std::time::Instant;

use openraft::ServerState;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::raft_status::RaftStatus;
use crate::store::StateMachineStore;

/// A node's idempotency clock, which runs only while the node is the leader.
#[derive(Debug)]
pub(super) struct IdempotencyClock {
    state_machine: StateMachineStore,
    status: watch::Receiver<RaftStatus>,
    leader_term: Mutex<Option<LeaderTerm>>,
}

/// The clock's starting point for a term in which this node is the leader.
#[derive(Debug, Clone, Copy)]
struct LeaderTerm {
    term: u64,
    /// The inherited clock value, in milliseconds.
    time: u64,
    since: Instant,
}

impl IdempotencyClock {
    /// Creates the clock for the node with this state machine and Raft status.
    pub(super) fn new(state_machine: StateMachineStore, status: watch::Receiver<RaftStatus>) -> Self {
        Self { state_machine, status, leader_term: Mutex::default() }
    }

    /// Returns the timestamp for a new proposal, in milliseconds. Returns zero, which does not advance the
    /// clock, until this node is the leader and knows the inherited value.
    pub(super) fn read(&self) -> u64 {
        let term = {
            let status = self.status.borrow();
            (status.state == ServerState::Leader).then_some(status.vote.leader_id.term)
        };
        let Some(term) = term else { return 0 };

        // The inherited value is final once an entry of this term is applied, and with it all earlier ones.
        let inherited = || {
            let applied = self.state_machine.applied_log_id()?;
            // A failure to read the state is handled elsewhere.
            let clock = self.state_machine.idempotency_clock().ok()?;
            (applied.leader_id.term == term).then_some(clock)
        };
        read(&mut self.leader_term.lock(), term, inherited, Instant::now()).unwrap_or(0)
    }
}

/// Returns the clock value at `now` in `term`. Caches the `inherited` value for the rest of the term.
fn read(
    leader_term: &mut Option<LeaderTerm>,
    term: u64,
    inherited: impl FnOnce() -> Option<u64>,
    now: Instant,
) -> Option<u64> {
    let known = leader_term.filter(|leader_term| leader_term.term == term);
    let current = match known {
        Some(current) => current,
        None => *leader_term.insert(LeaderTerm { term, time: inherited()?, since: now }),
    };
    let elapsed = now.saturating_duration_since(current.since).as_millis();
    Some(current.time.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn leader_resumes_from_inherited_clock() {
        let (start, mut leader_term) = (Instant::now(), None);
        assert_eq!(read(&mut leader_term, 3, || None, start), None, "no entry of this term is applied yet");
        assert_eq!(read(&mut leader_term, 3, || Some(5_000), start + ms(10)), Some(5_000));
        assert_eq!(
            read(&mut leader_term, 3, || panic!("the inherited value is cached"), start + ms(610)),
            Some(5_600)
        );
        // A new term discards the old estimate, however far that has advanced.
        assert_eq!(read(&mut leader_term, 5, || Some(5_300), start + ms(9_000)), Some(5_300));
        assert_eq!(read(&mut leader_term, 5, || None, start + ms(9_050)), Some(5_350));
    }

    proptest! {
        /// Between two commands the clock advances by at most the elapsed time, regardless of which node
        /// leads, restarts, or spends a long time as a follower.
        #[test]
        fn clock_never_outruns_real_time(
            steps in proptest::collection::vec((0..3_usize, 0..100_000_u64, 0..10_u8), 1..200),
        ) {
            let start = Instant::now();
            let mut nodes = [None; 3];
            let (mut leader, mut term, mut replicated, mut elapsed) = (0, 1, 0, 0);
            let mut before: Option<(u64, u64)> = None;
            for (node, delay, event) in steps {
                elapsed += delay;
                match event {
                    0 => nodes[node] = None,
                    1 | 2 => (leader, term) = (node, term + 1),
                    _ => {
                        let now = start + ms(elapsed);
                        let time = read(&mut nodes[leader], term, || Some(replicated), now);
                        replicated = time.unwrap_or(0).max(replicated);
                        if let Some((clock, at)) = before {
                            prop_assert!(replicated - clock <= elapsed - at);
                        }
                        before = Some((replicated, elapsed));
                    }
                }
            }
        }
    }
}
