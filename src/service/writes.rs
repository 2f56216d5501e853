//! Write path from authorization to consensus. Rejects writes early if apply would reject them, and records
//! metrics.

use tokio::time::Instant;

use super::Service;
use crate::admission::stages::StageTimer;
use crate::command::{Command, Outcome, OutcomeResult, Proposal, Write};
use crate::deadline::Deadline;
use crate::error::Error;

impl Service {
    /// Commits and applies a command that is already authorized or originates from this node.
    pub(super) async fn write(&self, command: &Command, deadline: Deadline) -> Result<Outcome, Error> {
        self.timed_write(command, deadline, &StageTimer::start()).await
    }

    /// Like [`Self::write`], and records the stages in `timer`.
    pub(super) async fn timed_write(
        &self,
        command: &Command,
        deadline: Deadline,
        timer: &StageTimer,
    ) -> Result<Outcome, Error> {
        let counters = &self.stats;
        counters.writes.increment();
        let started = Instant::now();
        let result = self.write_inner(command, deadline, timer).await;
        match &result {
            Ok(_) => counters.write_latency.observe(started.elapsed()),
            Err(error) => counters.write_failures.add(error),
        }
        result
    }

    async fn write_inner(
        &self,
        command: &Command,
        deadline: Deadline,
        timer: &StageTimer,
    ) -> Result<Outcome, Error> {
        let _permit = self.consensus.backlog.acquire_local()?;
        let proposal = command.encode();
        self.check_feature_level(&proposal, deadline).await?;
        if let Write::Txn(_) = command.write {
            self.check_size(&proposal)?;
        }
        self.maintenance.check_space_for_write(command, deadline).await?;
        self.maintenance.check_prefix_quota(command, deadline).await?;
        let outcome = self.consensus.commit(&proposal, deadline, timer).await?;
        self.consensus.backlog.record_completed(1);
        if let OutcomeResult::Rejected(rejection) = outcome.result {
            return Err(self.node.rejection_error(rejection, &command.principal, outcome.revision));
        }
        Ok(outcome)
    }

    /// Rejects a command that needs a higher feature level than the cluster has. It waits until the deadline
    /// first, because the level rises within seconds of an upgrade.
    async fn check_feature_level(&self, proposal: &Proposal, deadline: Deadline) -> Result<(), Error> {
        let needed = proposal.feature_level();
        if needed <= self.node.feature_level() {
            return Ok(());
        }
        let mut applied = self.node.state_machine.watch_applied();
        let raised = applied.wait_for(|_| needed <= self.node.feature_level());
        if let Ok(Ok(_)) = tokio::time::timeout_at(deadline.at, raised).await {
            return Ok(());
        }
        let agreed = self.node.feature_level();
        let reason = format!(
            "this request requires feature level {needed}, but the cluster is at {agreed}; upgrade all members, and run `kvorum upgrade finalize` if `auto_finalize` is off"
        );
        Err(Error::unavailable(reason))
    }

    fn check_size(&self, proposal: &Proposal) -> Result<(), Error> {
        let (size, limit) = (proposal.as_bytes().len(), self.node.limits().max_request_bytes);
        if size <= limit {
            return Ok(());
        }
        Err(Error::TooLarge { what: "the transaction", size, limit, option: "max_request_bytes" })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::command::FEATURE_LEVEL;
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn command_is_rejected_until_the_cluster_has_its_feature_level() {
        let next = FEATURE_LEVEL + 1;
        let check = |supported, timeout| {
            let node = Node::start_single_voter(NOWHERE, |config| config.feature_level = supported);
            let proposal = Proposal::from_bytes(vec![next].into());
            let service = &node.replica.service;
            node.run(async { service.check_feature_level(&proposal, Deadline::after(timeout)).await })
        };
        let rejected = check(FEATURE_LEVEL, Duration::from_millis(100));
        assert!(matches!(rejected, Err(Error::Unavailable { .. })), "{rejected:?}");
        check(next, Duration::from_secs(60)).unwrap();
    }
}
