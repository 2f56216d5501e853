//! Leases over time: renewals go through the log, and the leader ends those whose time is up.
//!
//! A lease is part of the replicated state, so a change of the leader forgets nothing. No lease ends early:
//! `clock` has the arithmetic, `lessor` proposes what it says, and a renewal that the log holds before
//! the end of its lease wins.
//!
//! Lease time moves in ticks, so a second renewal within one tick changes nothing. It is confirmed like a
//! read instead, and costs no sync: clients of etcd send one right after each grant.

pub(crate) mod renewals;

mod clock;
mod lessor;

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::timeout_at;

use self::lessor::Leader;
use self::renewals::{LeaseRenewed, Renew, Renewals, Renewed};
use crate::admission::overload::Refusals;
use crate::command::{AlarmKind, Command, Outcome, OutcomeResult, Write};
use crate::consensus::Consensus;
use crate::consensus::read_index::Reader;
use crate::context::LocalNode;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::metrics::Counter;
use crate::mutants::Mutant;
use crate::openraft_network::forward::ForwardError;
use crate::store::LeaseTable;

/// How long a renewal waits to be confirmed, before it goes through the log after all.
const CONFIRMATION: Duration = Duration::from_millis(100);

/// This node's part in keeping leases.
pub(crate) struct Leases {
    node: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    /// Keep-alives on their way into the log.
    renewals: Renewals,
    /// Leases that were renewed through this node.
    pub(crate) renewed: Counter,
    /// Leases that this node ended as the leader.
    pub(crate) expired: Counter,
}

impl Leases {
    /// Begins to let lease time pass, in tasks that end with Raft and keep nothing open while they wait.
    pub(crate) fn start(consensus: &Arc<Consensus>, refusals: Refusals) -> Arc<Self> {
        let node = &consensus.node;
        let (renewals, queue) = Renewals::new(refusals);
        let leases = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            renewals,
            renewed: Counter::default(),
            expired: Counter::default(),
        });
        let weak = Arc::downgrade(&leases);
        queue.start(weak.clone(), &node.runtime);
        node.runtime.spawn(lessor::run(
            move || weak.upgrade(),
            consensus.view.clone(),
            node.store.leases().work(),
        ));
        leases
    }

    /// Renews the lease `id`.
    ///
    /// # Errors
    /// When too many renewals wait, or no leader carries it out in time.
    pub(crate) async fn renew(&self, id: i64) -> Result<LeaseRenewed, Error> {
        match self.confirm_fresh(&[id]).await.and_then(|mut renewed| renewed.pop()) {
            Some(renewed) => Ok(renewed),
            None => self.renewals.renew(id).await,
        }
    }

    /// Renews the leases `ids`, and answers for each in its order. Waits where [`Self::renew`] finds too many.
    pub(crate) async fn renew_all(&self, ids: &[i64]) -> Vec<Result<LeaseRenewed, Error>> {
        match self.confirm_fresh(ids).await {
            Some(renewed) => renewed.into_iter().map(Ok).collect(),
            None => self.renewals.renew_all(ids).await,
        }
    }

    /// The answers to renewals of `ids`, if none of them would change anything in the newest state.
    async fn confirm_fresh(&self, ids: &[i64]) -> Option<Vec<LeaseRenewed>> {
        let fresh = |id: &i64| self.node.store.leases().fresh(*id);
        if ids.is_empty() || !ids.iter().all(|id| fresh(id).is_some()) {
            return None;
        }
        let deadline = Deadline::after(CONFIRMATION);
        let index = timeout_at(deadline.at, self.consensus.read_index.get(Reader::Front)).await.ok()?.ok()?;
        self.consensus.wait_applied(index, deadline).await.ok()?;
        // Before the leases: they lived at this revision.
        let revision = self.node.revision();
        let renewed = ids.iter().map(|id| Some(LeaseRenewed { revision, ttl: fresh(id)? }));
        renewed.collect::<Option<Vec<_>>>().inspect(|renewed| self.renewed.add(renewed.len()))
    }
}

impl Renew for Weak<Leases> {
    async fn renew(&self, ids: Vec<i64>) -> Result<Renewed, Error> {
        let Some(leases) = self.upgrade() else {
            return Err(Error::Unknown { reason: "the node is stopping".to_owned() });
        };
        let asked = ids.len();
        let Outcome { revision, result } = leases.consensus.commit_own(Write::LeaseRenew { ids }).await?;
        if let OutcomeResult::Rejected(rejection) = result {
            return Err(leases.node.refusal(rejection, revision));
        }
        if let OutcomeResult::LeasesRenewed { ttls } = result
            && ttls.len() == asked
        {
            leases.renewed.add(asked);
            return Ok(Renewed { revision, ttls });
        }
        Err(leases.node.unexpected("a keep-alive"))
    }
}

impl Leader for Arc<Leases> {
    fn leases(&self) -> &LeaseTable {
        self.node.store.leases()
    }

    async fn confirm(&self) -> Result<(), ForwardError> {
        if Mutant::DeposedLessor.is_awake() {
            return Ok(());
        }
        let deadline = self.node.deadline();
        let index = self.consensus.read_index.get_as_leader().await?;
        let applied = self.consensus.wait_applied(index, deadline).await;
        applied.map_err(|error| ForwardError::Unavailable(error.to_string()))
    }

    async fn tick(&self, term: u64, clock: u64, expired: Vec<i64>) -> Result<(), ForwardError> {
        // Applying it would end nothing, and it would be proposed again at once.
        if !expired.is_empty()
            && let Some(alarm) = self.node.store.store().alarm_of(AlarmKind::Corrupt)
        {
            return Err(ForwardError::Unavailable(format!("no lease ends: the alarm {alarm} is raised")));
        }
        let command = Command::of(Write::LeaseTick { term, clock, expired });
        let deadline = self.node.deadline();
        let outcome = if Mutant::DeposedLessor.is_awake() {
            let committed = self.consensus.commit(&command.encode(), deadline).await;
            committed.map_err(|error| ForwardError::Unavailable(error.to_string()))?
        } else {
            self.consensus.propose(command.encode(), deadline).await?
        };
        if let OutcomeResult::Rejected(rejection) = outcome.result {
            return Err(ForwardError::Unavailable(rejection.to_string()));
        }
        Ok(())
    }

    fn count_expired(&self, count: usize) {
        self.expired.add(count);
    }
}
