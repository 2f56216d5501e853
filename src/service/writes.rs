//! Writes of callers: checked, judged and counted on their way to consensus.

use tokio::time::Instant;

use super::caller::Caller;
use super::check::{check_key, check_value};
use super::consistency::Consistency;
use super::handle::Service;
use super::load::Place;
use crate::access::{AccessRefusal, Author, Request};
use crate::command::{AlarmKind, Command, Outcome, OutcomeResult, Proposal, Write};
use crate::config::CallKind;
use crate::deadline::Deadline;
use crate::error::Error;

impl Caller {
    /// Commits and applies `command` and returns what it did.
    ///
    /// # Errors
    /// When that is not allowed, a limit is exceeded, the condition does not hold, or the
    /// cluster can't carry it out. [`Error::Unknown`] alone means that it may still
    /// happen; with any other error it certainly does not.
    pub async fn write(&self, command: Command) -> Result<Outcome, Error> {
        self.service.check_limits(&command)?;
        let author = self.begin_write(&command).await?;
        let entered = self.enter_write(&command, &author);
        let _place = entered.inspect_err(|refusal| self.service.counters.refuse_write(refusal))?;
        self.service.heat.note(Request::Write(&command));
        if author != Author::Anyone || !self.has_shown_something() {
            return self.service.write(command.by(author), self.deadline()).await;
        }
        match self.service.write(command.clone().by(author), self.deadline()).await {
            // This node did not know yet that callers are asked who they are.
            Err(Error::Access(AccessRefusal::Anonymous)) => {
                self.service.consensus.wait_for(Consistency::Linearizable, self.deadline()).await?;
                let author = self.begin_write(&command).await?;
                self.service.write(command.by(author), self.deadline()).await
            }
            written => written,
        }
    }

    /// A place for a write, unless it would be answered too late. Writes that give room back while there
    /// is none never want for one.
    fn enter_write(&self, command: &Command, author: &Author) -> Result<Place<'_>, Error> {
        let changes_keys = matches!(
            command.write,
            Write::Put { .. } | Write::Delete { .. } | Write::Txn(_) | Write::LeaseGrant { .. }
        );
        if !changes_keys {
            return self.enter(CallKind::Administration, author);
        }
        if self.goes_on {
            return self.enter(CallKind::Writes, author);
        }
        // One whose caller has no patience for all those before it would only end with an unknown fate, and hold
        // up the others.
        let entered = match self.service.consensus.expected_wait() {
            Some(expected) if expected > self.stays() => {
                Err(self.service.load.too_late(expected, self.stays()))
            }
            Some(_) | None => self.enter(CallKind::Writes, author),
        };
        let store = &self.service.node.store;
        if entered.is_err()
            && !command.write.may_add()
            && store.store().alarm_of(AlarmKind::NoSpace).is_some()
        {
            return self.enter(CallKind::Administration, author);
        }
        entered
    }
}

impl Service {
    /// The same for a command whose author is known to be allowed to ask for it, or this node.
    pub(super) async fn write(&self, command: Command, deadline: Deadline) -> Result<Outcome, Error> {
        let counters = &self.counters;
        counters.writes.increment();
        let begun = Instant::now();
        let result = self.write_inner(&command, deadline).await;
        match &result {
            Ok(_) => counters.write_times.observe(begun.elapsed()),
            Err(error) => counters.write_failures.add(error),
        }
        result
    }

    async fn write_inner(&self, command: &Command, deadline: Deadline) -> Result<Outcome, Error> {
        let _permit = self.consensus.backlog.add_own()?;
        let proposal = command.encode();
        self.check_feature_level(&proposal, deadline).await?;
        if let Write::Txn(_) = command.write {
            self.check_size(&proposal)?;
        }
        self.upkeep.refuse_without_room(command, deadline).await?;
        self.upkeep.refuse_beyond_quota(command, deadline).await?;
        let outcome = self.consensus.commit(&proposal, deadline).await?;
        self.consensus.backlog.count_answered(1);
        match outcome.result {
            OutcomeResult::Rejected(rejection) => Err(self.node.refusal(rejection, outcome.revision)),
            OutcomeResult::Nothing
            | OutcomeResult::Put { .. }
            | OutcomeResult::Deleted { .. }
            | OutcomeResult::Txn(_)
            | OutcomeResult::Compacted
            | OutcomeResult::LeaseGranted { .. }
            | OutcomeResult::LeaseRevoked { .. }
            | OutcomeResult::LeasesRenewed { .. }
            | OutcomeResult::Alarm { .. } => Ok(outcome),
        }
    }

    fn check_limits(&self, command: &Command) -> Result<(), Error> {
        let limits = self.limits();
        let (key, value) = match &command.write {
            Write::Put { key, value, .. } => (key, value.len()),
            Write::Delete { key } => (key, 0),
            // Checked by whoever makes them; only a transaction's size is left.
            Write::Txn(_)
            | Write::Compact { .. }
            | Write::LeaseGrant { .. }
            | Write::LeaseRevoke { .. }
            | Write::LeaseRenew { .. }
            | Write::LeaseTick { .. }
            | Write::Alarm { .. }
            | Write::FeatureLevel { .. }
            | Write::BumpRevision { .. }
            | Write::Access(_)
            | Write::Login { .. }
            | Write::Quota(_)
            | Write::Member(_) => return Ok(()),
        };
        check_key(key, limits)?;
        check_value(value, limits)
    }

    /// Refuses what members of an older release could not apply. In a cluster that has just been
    /// founded they agree within moments, which are waited for.
    async fn check_feature_level(&self, proposal: &Proposal, deadline: Deadline) -> Result<(), Error> {
        let needed = proposal.feature_level();
        if needed <= self.node.feature_level() {
            return Ok(());
        }
        let mut applied = self.node.store.watch_applied();
        let risen = applied.wait_for(|_| needed <= self.node.feature_level());
        if let Ok(Ok(_)) = tokio::time::timeout_at(deadline.at, risen).await {
            return Ok(());
        }
        let agreed = self.node.feature_level();
        let reason = format!(
            "this needs feature level {needed}, and the cluster has {agreed}; it rises by itself once all members run a release that understands it"
        );
        Err(Error::unavailable(reason))
    }

    fn check_size(&self, proposal: &Proposal) -> Result<(), Error> {
        let (size, limit) = (proposal.as_bytes().len(), self.limits().max_request_bytes);
        if size <= limit {
            return Ok(());
        }
        Err(Error::TooLarge { what: "the transaction", size, limit, option: "max_request_bytes" })
    }
}
