//! Read consistency and readiness: waits until the local state is fresh enough for a read, and reports
//! whether a read could be served.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use kvorum_core::error::Error;
use kvorum_core::mutants::Mutant;
use kvorum_units::human_size;

use super::consistency::Consistency;
use super::readiness::Connectivity;
use super::rounds::Reader;
use super::{Consensus, stopping_error};
use crate::LogId;
use crate::admission::stages::{Stage, StageTimer};
use crate::deadline::Deadline;
use crate::openraft_network::coalescing::MAX_COMMIT_DELAY;
use crate::openraft_network::forward::ForwardError;

impl Consensus {
    /// Waits until the local state is fresh enough for `consistency`.
    pub(crate) async fn wait_for(&self, consistency: Consistency, deadline: Deadline) -> Result<(), Error> {
        self.wait_on(Reader::Other, consistency, deadline, None).await
    }

    /// Like [`Self::wait_for`], but lets an API worker thread identify itself through `reader`, and tells `timer`
    /// when the read index is known but not yet applied.
    pub(crate) async fn wait_on(
        &self,
        reader: Reader,
        consistency: Consistency,
        deadline: Deadline,
        timer: Option<&StageTimer>,
    ) -> Result<(), Error> {
        self.node.ensure_not_diverged()?;
        match consistency {
            Consistency::Linearizable if Mutant::ReadWithoutIndex.is_active() => Ok(()),
            Consistency::Local => {
                self.counters.reads_local.increment();
                self.wait_caught_up(deadline).await?;
                self.readiness.ensure_not_removed()?;
                self.wait_tail_resolved(deadline).await
            }
            Consistency::Linearizable => {
                self.counters.reads_linearizable.increment();
                let index = self.read_on_leader(deadline, || self.read_index.get(reader)).await?;

                if let Some(timer) = timer
                    && self.node.state_machine.applied_index().load(Ordering::Acquire) < index.index
                {
                    timer.enter(Stage::Apply);
                }
                self.wait_applied(index, deadline).await
            }
        }
    }

    /// Repeats a read-only `attempt` until the leader has answered it. It has no side effects, so unlike a write it is
    /// also retried when its outcome is unknown.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::ReadTimeout`] at the `deadline`, or once this node cannot reach a leader.
    pub(crate) async fn read_on_leader<T, F>(
        &self,
        deadline: Deadline,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, ForwardError>>,
    {
        let not_executed = |error| match error {
            ForwardError::Unknown(reason) => ForwardError::Unavailable(reason),
            other @ (ForwardError::NotLeader { .. }
            | ForwardError::NotMember
            | ForwardError::Unavailable(_)) => other,
        };
        let answered = self.unless_cut_off(self.on_leader(deadline, || attempt().map_err(not_executed)));
        let answered = tokio::time::timeout_at(deadline.at, answered).await;
        answered.map_err(|_| self.read_timeout_error(deadline))?.ok_or_else(stopping_error)?
    }

    /// Applies the commits that the leader may have deferred because this node has no watchers. Gives up once they
    /// would have arrived anyway, so it needs no quorum.
    pub(crate) async fn apply_deferred_commits(&self) {
        if !self.is_leader() && !self.node.state_machine.recent().is_enabled() {
            self.catch_up(2 * MAX_COMMIT_DELAY).await;
        }
    }

    /// Makes one attempt to apply everything that was committed before this call. Returns whether a quorum has confirmed
    /// that within `timeout`. Unlike a read, it is not counted or retried.
    pub(crate) async fn catch_up(&self, timeout: Duration) -> bool {
        let deadline = Deadline::after(timeout);
        let catch_up =
            async { self.wait_applied(self.read_index.get(Reader::Other).await.ok()?, deadline).await.ok() };
        tokio::time::timeout_at(deadline.at, Box::pin(catch_up)).await.is_ok_and(|applied| applied.is_some())
    }

    /// Waits until this node has applied the log up to the read index `read`, which includes the id of the
    /// leader that issued it.
    ///
    /// The index alone is not enough: a state that reached it under an earlier leader may include entries
    /// that conflict with this leader's log. A state whose last entry is from this leader or a later one
    /// cannot (`openraft_network/inbound.rs`).
    pub(crate) async fn wait_applied(&self, read: LogId, deadline: Deadline) -> Result<(), Error> {
        let is_applied = || {
            let applied = self.node.state_machine.applied_log_id();
            applied.is_some_and(|applied| applied.index >= read.index && applied.leader_id >= read.leader_id)
        };
        if is_applied() {
            return Ok(());
        }
        let reached = tokio::time::timeout_at(deadline.at, self.wait_for_state(is_applied)).await;
        reached.map_err(|_| self.read_timeout_error(deadline))?
    }

    /// Returns the error for a read that missed its deadline, with the cause if this node is known not to be
    /// ready.
    fn read_timeout_error(&self, deadline: Deadline) -> Error {
        self.probe_failure().map_or(Error::ReadTimeout(deadline.timeout), Error::unavailable)
    }

    /// Returns why the latest readiness probe failed, and blames the disk if it has stalled or cannot take a snapshot. The
    /// probe fails once peers commit an entry that this node cannot apply; until then, the node still serves reads.
    pub(crate) fn probe_failure(&self) -> Option<String> {
        let reason = self.readiness.not_ready_reason()?;
        let node = self.node.id();
        if let Some(seconds) = self.node.stalled_fsync_seconds() {
            return Some(format!(
                "the disk of node {node} has stalled: an fsync of the Raft log has been running for {seconds} s; check the disk"
            ));
        }
        let applied = self.node.state_machine.applied_index().load(Ordering::Acquire);
        if let Some(bytes) = self.node.state_machine.snapshots().unfit_bytes(applied)
            && self.has_leader()
        {
            return Some(format!(
                "node {node} needs a snapshot of {}, which does not fit on its disk; free that much space there, or, if the \
                 other members are a healthy quorum, restart it with an empty data directory",
                human_size(bytes)
            ));
        }
        Some(reason)
    }

    /// Returns whether this node knows that it was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.readiness.ensure_not_removed().is_err()
    }

    /// Returns whether this node knows a confirmed leader.
    pub fn has_leader(&self) -> bool {
        self.readiness.leader().is_some()
    }

    /// Waits until this node's connectivity has been at least as bad as `limit` for a sustained period.
    pub fn connectivity_lost(&self, limit: Connectivity) -> impl Future<Output = ()> + Send + use<> {
        let mut connectivity = self.readiness.connectivity.subscribe();
        async move {
            // The channel closes only on shutdown, which closes the streams anyway.
            if connectivity.wait_for(|connectivity| *connectivity >= limit).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
