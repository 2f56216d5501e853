//! Writes: propose here if this node leads, else carry them to the leader.

use std::future::Future;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use tokio::sync::watch;
use tokio::time::Instant;

use super::caller::Caller;
use super::check::{check_key, check_value};
use super::consistency::Consistency;
use super::counters::RequestCounters;
use super::handle::Service;
use super::load::Place;
use super::txn::answer_bytes;
use super::view::{View, why_no_leader};
use super::write_places::NoPlace;
use super::write_queue::{Answer, WriteQueue};
use crate::access::{AccessRefusal, Author, Request};
use crate::command::{AlarmKind, Command, Outcome, OutcomeResult, Proposal, Rejection, Write};
use crate::config::CallKind;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::openraft_network::forward::{ForwardError, ForwardRequest, ForwardResponse};
use crate::openraft_network::inbound::Sender;

/// The first pause before asking again when nothing new is known of the leader.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The longest one.
const LONGEST_RETRY_PAUSE: Duration = Duration::from_millis(320);
/// Most bytes of answers to transactions that go back to another node in one
/// message; the rest of what it may hold is for all other outcomes.
const MAX_FORWARDED_ANSWERS: usize = 56 << 20;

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
                self.service.wait_for(Consistency::Linearizable, self.deadline()).await?;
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
        let entered = match self.service.refuse_late(self.stays()) {
            Ok(()) => self.enter(CallKind::Writes, author),
            Err(refusal) => Err(refusal),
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
        RequestCounters::add(&counters.writes);
        let begun = Instant::now();
        let result = self.write_inner(&command, deadline).await;
        match &result {
            Ok(_) => counters.write_times.observe(begun.elapsed()),
            Err(error) => counters.write_failures.add(error),
        }
        result
    }

    async fn write_inner(&self, command: &Command, deadline: Deadline) -> Result<Outcome, Error> {
        let _permit = self.waiting_writes.take(1).map_err(|reason| self.no_place(reason))?;
        let proposal = command.encode();
        self.check_feature_level(&proposal, deadline).await?;
        if let Write::Txn(_) = command.write {
            self.check_size(&proposal)?;
        }
        self.refuse_without_room(command, deadline).await?;
        self.refuse_beyond_quota(command, deadline).await?;
        let outcome = self.commit_by(&proposal, deadline).await?;
        self.load.count_answered(1);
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

    /// Refuses a write whose caller has no `patience` for all those before it. It would only end with an
    /// unknown fate, and hold up the others.
    fn refuse_late(&self, patience: Duration) -> Result<(), Error> {
        let ahead = self.waiting_writes.taken() + self.forwarded_writes.taken();
        let leaders = self.counters.leader_changes.load(Ordering::Relaxed);
        match self.load.expected(ahead, leaders) {
            // Without a leader they wait for the next one, who may be there soon.
            Some(expected) if expected > patience && self.view.borrow().leader.is_some() => {
                Err(self.load.too_late(expected, patience))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Waits until all writes that came through this node are answered, but no longer than
    /// `patience`. New ones are refused from now on.
    pub async fn finish_writes(&self, patience: Duration) {
        let (own, forwarded) = (&self.waiting_writes, &self.forwarded_writes);
        tokio::join!(own.finish(patience), forwarded.finish(patience));
    }

    /// Why no further write may wait here.
    fn no_place(&self, reason: NoPlace) -> Error {
        match reason {
            NoPlace::Taken => Error::Overloaded { node: self.node_id() },
            NoPlace::Stopping => {
                let reason = format!("node {} is stopping", self.node_id());
                Error::unavailable(reason)
            }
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

    /// Commits and applies `proposal`, wherever the leader is.
    pub(super) async fn commit_by(&self, proposal: &Proposal, deadline: Deadline) -> Result<Outcome, Error> {
        self.on_leader(deadline, || async {
            if self.is_leader() {
                self.propose(proposal.clone(), deadline).await
            } else {
                RequestCounters::add(&self.counters.writes_forwarded);
                self.hand_over(&self.forwarder, proposal.clone(), deadline).await
            }
        })
        .await
    }

    /// Tries `attempt` until it succeeds, its fate is unknown, or time is up.
    /// Attempts that certainly did nothing are repeated, at once when another
    /// leader is known and after a pause otherwise.
    pub(super) async fn on_leader<T, F>(
        &self,
        deadline: Deadline,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, ForwardError>>,
    {
        let mut view = self.view.clone();
        let (mut failure, mut pause) = (None, RETRY_PAUSE);
        loop {
            // Others can serve the client, who would wait here in vain.
            self.readiness.refuse_if_left_out()?;
            // An attempt that begins too late to be answered could only turn
            // "not carried out" into "unknown".
            if deadline.has_passed() {
                let reason = failure.unwrap_or_else(|| "its time was up before it began".to_owned());
                return Err(Error::unavailable(reason));
            }
            view.borrow_and_update();
            let has_leader = self.view.borrow().leader.is_some();
            failure = Some(if has_leader {
                match attempt().await {
                    Ok(value) => return Ok(value),
                    Err(ForwardError::Unknown(reason)) => return Err(Error::Unknown { reason }),
                    Err(ForwardError::NotLeader { .. }) if self.is_leader() => format!(
                        "node {} leads but has lost its majority; a majority of the voters must be running and reachable",
                        self.node_id()
                    ),
                    Err(ForwardError::NotLeader { .. }) => "the leader is changing".to_owned(),
                    Err(error @ ForwardError::NotMember) => error.to_string(),
                    Err(ForwardError::Unavailable(reason)) => reason,
                }
            } else {
                self.why_no_leader()
            });
            pause = wait_to_retry(&mut view, pause, deadline.at).await.ok_or_else(|| {
                let reason = "the node is stopping".to_owned();
                Error::unavailable(reason)
            })?;
        }
    }

    fn why_no_leader(&self) -> String {
        let Some(cluster) = self.node.suffrage.claimed_by() else {
            return why_no_leader(&self.view.borrow(), self.node_id());
        };
        format!(
            "node {} has lost its data folder; a leader of cluster {cluster} lets it in again once a majority of the other members runs",
            self.node_id()
        )
    }

    /// Proposes as the leader and waits until it is applied here.
    pub(super) async fn propose(
        &self,
        proposal: Proposal,
        deadline: Deadline,
    ) -> Result<Outcome, ForwardError> {
        if self.node.store.is_void() {
            // Nothing that rests on it may be asked for, by this node's own tasks either.
            return Err(ForwardError::Unavailable(
                "the leader has lost its state, and hands over".to_owned(),
            ));
        }
        self.hand_over(&self.proposer, proposal, deadline).await
    }

    async fn hand_over(&self, to: &WriteQueue, proposal: Proposal, deadline: Deadline) -> Answer {
        let handing_over = async { to.put(proposal)?.answer().await };
        tokio::time::timeout_at(deadline.at, handing_over).await.unwrap_or_else(|_| Err(unanswered(deadline)))
    }

    /// Carries out what a peer forwarded. Never forwards again.
    pub async fn handle_forwarded(&self, sender: Sender, request: ForwardRequest) -> ForwardResponse {
        match request {
            ForwardRequest::Write(proposals) => {
                let results = if let Some(reason) = self.node.soundness.trouble() {
                    // The outcomes would come from its own data.
                    vec![Err(ForwardError::Unavailable(reason)); proposals.len()]
                } else if self.is_stranger(sender) {
                    vec![Err(ForwardError::NotMember); proposals.len()]
                } else {
                    self.propose_forwarded(proposals).await
                };
                // Read when all of them have their outcome, which they get once applied.
                let applied_index = self.node.store.applied_index().load(Ordering::Acquire);
                ForwardResponse::Write { results, applied_index }
            }
            ForwardRequest::ReadIndex => {
                let confirmed = self.read_index.get_as_leader().await;
                // Only a leader that was confirmed knows who is a member.
                let is_stranger = confirmed.is_ok() && self.is_stranger(sender);
                ForwardResponse::ReadIndex(if is_stranger { Err(ForwardError::NotMember) } else { confirmed })
            }
            ForwardRequest::Committed => {
                let committed = self.read_index.committed_lately();
                let is_stranger = committed.is_ok() && self.is_stranger(sender);
                ForwardResponse::ReadIndex(if is_stranger { Err(ForwardError::NotMember) } else { committed })
            }
        }
    }

    /// True if a node that calls this one, the leader, is no member. It is sent nothing, and would
    /// wait in vain until it has applied what is done for it.
    fn is_stranger(&self, sender: Sender) -> bool {
        let view = self.view.borrow();
        view.state == ServerState::Leader
            && sender.node.is_some_and(|node| view.membership.get_node(&node).is_none())
    }

    async fn propose_forwarded(&self, proposals: Vec<Proposal>) -> Vec<Result<Outcome, ForwardError>> {
        let count = proposals.len();
        // A newer node may forward what this one could not apply.
        if let Some(error) = proposals.iter().find_map(|proposal| proposal.decode().err()) {
            let reason = format!("node {} can't propose it: {error}", self.node_id());
            return vec![Err(ForwardError::Unavailable(reason)); count];
        }
        let permits = u32::try_from(count).unwrap_or(u32::MAX);
        let _permit = match self.forwarded_writes.take(permits) {
            Ok(permit) => permit,
            Err(reason) => {
                return vec![Err(ForwardError::Unavailable(self.no_place(reason).to_string())); count];
            }
        };
        let deadline = self.node.deadline();
        let mut pending = Vec::with_capacity(count);
        for proposal in proposals {
            pending.push(self.proposer.put(proposal));
        }
        let mut results = Vec::with_capacity(count);
        let mut room = MAX_FORWARDED_ANSWERS;
        for pending in pending {
            let answer = match pending {
                Ok(pending) => tokio::time::timeout_at(deadline.at, pending.answer())
                    .await
                    .unwrap_or_else(|_| Err(unanswered(deadline))),
                Err(stopping) => Err(stopping),
            };
            results.push(answer.map(|outcome| fit_in(outcome, &mut room)));
        }
        self.load.count_answered(results.iter().filter(|result| result.is_ok()).count());
        results
    }
}

/// Waits for `pause` before another attempt, but not past `deadline`, and no longer than until
/// the view changes. Gives the pause after that attempt; `None` if Raft has stopped, for there
/// will be no other view.
///
/// The pauses grow as long as the view stays the same. Thousands of writes that all ask again
/// every few milliseconds would take time from a leader that has to find its majority again.
pub(super) async fn wait_to_retry(
    view: &mut watch::Receiver<View>,
    pause: Duration,
    deadline: Instant,
) -> Option<Duration> {
    let until = deadline.min(Instant::now() + pause);
    match tokio::time::timeout_at(until, view.changed()).await {
        Ok(Ok(())) => Some(RETRY_PAUSE),
        Ok(Err(_)) => None,
        Err(_) => Some(LONGEST_RETRY_PAUSE.min(pause * 2)),
    }
}

/// The outcome, or that it is too large for what is left of one message.
fn fit_in(outcome: Outcome, room: &mut usize) -> Outcome {
    let OutcomeResult::Txn(done) = &outcome.result else { return outcome };
    let size = answer_bytes(done);
    if let Some(left) = room.checked_sub(size) {
        *room = left;
        return outcome;
    }
    let revision = outcome.revision;
    Outcome { revision, result: OutcomeResult::Rejected(Rejection::AnswerForgotten { revision }) }
}

/// The fate of a write that had no answer by its deadline.
fn unanswered(deadline: Deadline) -> ForwardError {
    ForwardError::Unknown(format!("no answer within {:?}", deadline.patience))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{StoredMembership, Vote};

    #[tokio::test]
    async fn attempts_grow_rarer_until_the_view_changes() {
        let vote = Vote::new_committed(1, 1);
        let membership = Arc::new(StoredMembership::default());
        let first = View { state: ServerState::Leader, vote, leader: Some(1), membership };
        let (sender, mut view) = watch::channel(first.clone());
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut pause = RETRY_PAUSE;
        let mut pauses = Vec::new();
        for _ in 0..6 {
            pauses.push(pause.as_millis());
            pause = wait_to_retry(&mut view, pause, deadline).await.unwrap();
        }
        assert_eq!(pauses, [20, 40, 80, 160, 320, 320]);
        sender.send(View { leader: Some(2), ..first }).unwrap();
        let begun = Instant::now();
        assert_eq!(wait_to_retry(&mut view, Duration::from_secs(60), deadline).await, Some(RETRY_PAUSE));
        // Nor does it wait past its time, or for a Raft that has stopped.
        let soon = Instant::now() + Duration::from_millis(10);
        wait_to_retry(&mut view, Duration::from_secs(60), soon).await.unwrap();
        drop(sender);
        assert_eq!(wait_to_retry(&mut view, Duration::from_secs(60), deadline).await, None);
        assert!(begun.elapsed() < Duration::from_secs(30));
    }
}
