//! Ends the streams that require a leader while Raft's thread hangs (I17).
//!
//! The readiness probe runs on that thread, so it cannot report the hang, and its timeouts take it for a pause. The
//! watchdog runs on a thread of its own: what stops both is a pause, and what stops only the probe is a hang. The first
//! result of a probe that has resumed replaces the watchdog's.

use std::ops::ControlFlow;
use std::time::Duration;

use tokio::time::Instant;

use super::{Connectivity, Readiness, STALL_TIMEOUT};

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A check that comes this long after the last one follows a pause of the process. Load alone delays it less.
const MIN_PAUSE: Duration = Duration::from_secs(3);
/// What a pause counts for, so that endless pauses cannot hide a hang.
const PAUSE_WEIGHT: Duration = Duration::from_millis(100);
/// How long the probe may be without a result.
const HANG_TIMEOUT: Duration = if cfg!(test) { Duration::from_secs(10) } else { STALL_TIMEOUT };

/// Watches the results of the readiness probe. It holds only channels, so it keeps no database open.
pub(super) struct Watchdog {
    readiness: Readiness,
    checked_at: Instant,
    /// The running time since the last result.
    silence: Duration,
}

impl Watchdog {
    pub(super) fn new(readiness: Readiness, now: Instant) -> Self {
        Self { readiness, checked_at: now, silence: Duration::ZERO }
    }

    /// Looks for a new result, once per [`CHECK_INTERVAL`]. Breaks when the probe has exited.
    pub(super) fn check(&mut self, now: Instant) -> ControlFlow<()> {
        let elapsed = now - std::mem::replace(&mut self.checked_at, now);
        let Ok(has_result) = self.readiness.reports.has_changed() else { return ControlFlow::Break(()) };
        if has_result {
            self.readiness.reports.mark_unchanged();
            self.silence = Duration::ZERO;
            return ControlFlow::Continue(());
        }

        self.silence += if elapsed >= MIN_PAUSE { PAUSE_WEIGHT } else { elapsed.min(CHECK_INTERVAL) };
        if self.silence >= HANG_TIMEOUT {
            self.end_streams();
        }
        ControlFlow::Continue(())
    }

    fn end_streams(&self) {
        let was_connected = self.readiness.connectivity.send_if_modified(|connectivity| {
            let before = *connectivity;
            *connectivity = before.max(Connectivity::Leaderless);
            before == Connectivity::Connected
        });

        // Log last, because the log's output may be what Raft's thread waits for.
        if was_connected {
            tracing::warn!(
                code = "raft_hung",
                seconds = self.silence.as_secs(),
                "the Raft thread hangs; ending the watches that require a leader"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use openraft::ServerState;
    use tokio::sync::watch;

    use super::super::{ProbeReport, RaftStatus, ReadinessState};
    use super::*;
    use crate::{Member, Membership, StoredMembership, Vote};

    const CHECKS: u64 = HANG_TIMEOUT.as_secs();

    /// Returns the watchdog of node 1 in a cluster of `members`, and the probe's end of the results.
    fn start(members: u64) -> (Watchdog, watch::Sender<ProbeReport>) {
        let nodes: BTreeMap<_, _> = (1..=members).map(|id| (id, Member { addr: id.to_string() })).collect();
        let membership = Membership::new(vec![(1..=members).collect()], nodes).unwrap();
        let membership = Arc::new(StoredMembership::new(None, membership));
        let (vote, now) = (Vote::new_committed(1, 1), Instant::now());
        let status = RaftStatus { state: ServerState::Leader, vote, leader: Some(1), membership };
        let report = ProbeReport { state: ReadinessState::Ready, vote, started_at: now, current_at: now };
        let (probe, reports) = watch::channel(report);
        let readiness = Readiness {
            node: 1,
            reports,
            connectivity: watch::Sender::new(Connectivity::Connected),
            probe_requested: Arc::default(),
            status: watch::channel(status).1,
        };
        (Watchdog::new(readiness, now), probe)
    }

    /// Runs `count` checks that are `interval` apart, and returns the connectivity.
    fn run(watchdog: &mut Watchdog, count: u64, interval: Duration) -> Connectivity {
        for _ in 0..count {
            let now = watchdog.checked_at + interval;
            assert!(watchdog.check(now).is_continue());
        }
        *watchdog.readiness.connectivity.borrow()
    }

    #[test]
    fn hang_counts_from_the_last_result() {
        let (mut watchdog, probe) = start(3);
        assert_eq!(run(&mut watchdog, CHECKS - 1, CHECK_INTERVAL), Connectivity::Connected);
        probe.send_modify(|_| {});
        assert_eq!(run(&mut watchdog, CHECKS, CHECK_INTERVAL), Connectivity::Connected);
        assert_eq!(run(&mut watchdog, 1, CHECK_INTERVAL), Connectivity::Leaderless);
        drop(probe);
        assert!(watchdog.check(Instant::now()).is_break());
    }

    #[test]
    fn hang_is_not_mistaken_for_pauses_nor_hidden_by_them() {
        let (mut watchdog, _probe) = start(3);
        let pause = Duration::from_secs(3_600);
        assert_eq!(run(&mut watchdog, 5 * CHECKS, pause), Connectivity::Connected);
        assert_eq!(run(&mut watchdog, 5 * CHECKS, pause), Connectivity::Leaderless);
    }

    #[test]
    fn hang_leaves_an_isolated_node_isolated() {
        let (mut watchdog, _probe) = start(3);
        watchdog.readiness.connectivity.send_replace(Connectivity::Isolated);
        assert_eq!(run(&mut watchdog, 2 * CHECKS, CHECK_INTERVAL), Connectivity::Isolated);
    }

    #[test]
    fn hang_of_the_only_member_is_found_by_checks_that_run_late() {
        let (mut watchdog, _probe) = start(1);
        assert_eq!(run(&mut watchdog, CHECKS, 2 * CHECK_INTERVAL), Connectivity::Leaderless);
    }
}
