//! Lease renewal and expiry.
//!
//! Leases are replicated state, so they survive failover. A lease never expires early: `clock` keeps lease
//! time, `lessor` proposes ticks and expiries from it, and a renewal that precedes the expiry in the log
//! wins.
//!
//! Lease time advances in ticks, so all renewals between two ticks have the same effect. If enough of its lease is left,
//! a renewal is therefore *deferred*: it is served by read index (`deferral`), and logged with the next tick
//! (`deferred`). The others go through the Raft log before they are acknowledged (`renewals`).

pub(crate) mod deferral;
pub(crate) mod renewals;

mod clock;
mod deferred;
mod extra_grace;
mod lessor;
mod stalled_leader;

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvorum_core::auth::Principal;
use kvorum_core::command::{AlarmKind, Command, EXTRA_GRACE_LEVEL, Outcome, OutcomeResult, Write};
use kvorum_core::error::Error;
use kvorum_core::memory_budget::FlowKey;
use kvorum_core::metrics::Counter;
use kvorum_core::mutants::Mutant;
use kvorum_core::throttle::Throttle;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::deferral::Deferral;
use self::deferred::DeferredRenewals;
use self::lessor::{Leader, SpaceFor};
use self::renewals::{LeaseRenewed, Renew, Renewals};
use self::stalled_leader::unless_stalled;
use crate::admission::overload::OverloadReporter;
use crate::admission::stages::StageTimer;
use crate::consensus::Consensus;
use crate::context::NodeContext;
use crate::openraft_network::forward::{ForwardError, Renewed};
use crate::store::LeaseTable;
use crate::store::lease_table::LeaseTime;

/// Disk space in bytes below which the lessor waits for the next reports. It is enough for a key of 4 KiB.
const MIN_EXPIRY_BYTES: u64 = 20 << 10;

/// This node's lease service.
pub(crate) struct Leases {
    node: Arc<NodeContext>,
    consensus: Arc<Consensus>,
    /// Keep-alives waiting to be proposed.
    renewals: Renewals,
    pub(crate) deferral: Deferral,
    /// Number of renewals served by this node.
    pub(crate) renewed: Counter,
    /// Number of leases that this node expired as leader.
    pub(crate) expired: Counter,
    /// Number of minutes in which expiry has waited for disk space.
    pub(crate) space_waits: Counter,
    space_warnings: Mutex<Throttle>,
}

impl Leases {
    /// Starts the renewal and lessor tasks. They exit when Raft stops, and hold only weak references while
    /// idle.
    pub(crate) fn start(consensus: &Arc<Consensus>, overload: OverloadReporter) -> Arc<Self> {
        let node = &consensus.node;
        let (renewals, queue) = Renewals::new(overload);
        let leases = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            renewals,
            deferral: Deferral::new(consensus),
            renewed: Counter::default(),
            expired: Counter::default(),
            space_waits: Counter::default(),
            space_warnings: Mutex::new(Throttle::new(1, Duration::from_secs(60))),
        });

        let weak = Arc::downgrade(&leases);
        queue.start(weak.clone(), &node.runtime);
        node.runtime.spawn(lessor::run(
            move || weak.upgrade(),
            consensus.raft_status.clone(),
            node.state_machine.leases().work(),
        ));
        leases
    }

    /// Renews the lease `id` for `principal`.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if too many renewals are queued, [`Error::Unavailable`] if this node is a stalled leader, or
    /// the proposal's error if no leader commits it in time.
    pub(crate) async fn renew(
        &self,
        id: i64,
        principal: Principal,
        caller: FlowKey,
    ) -> Result<LeaseRenewed, Error> {
        let principal = principal.for_level(self.node.feature_level());
        let renewing = async {
            if let Some(renewed) =
                self.renew_by_read_index(&[id], &principal).await.and_then(|mut renewed| renewed.pop())
            {
                return Ok(renewed);
            }
            self.expedite_if_late(&[id]);
            self.renewals.renew(id, principal, caller).await
        };
        unless_stalled(&self.consensus, pin!(renewing)).await?
    }

    /// Renews the leases `ids` and returns the results in the same order. Unlike [`Self::renew`], waits when
    /// the queue is full.
    pub(crate) async fn renew_all(
        &self,
        ids: &[i64],
        principal: Principal,
        caller: FlowKey,
    ) -> Vec<Result<LeaseRenewed, Error>> {
        let principal = principal.for_level(self.node.feature_level());
        let renewing = async {
            if let Some(renewed) = self.renew_by_read_index(ids, &principal).await {
                return renewed.into_iter().map(Ok).collect();
            }
            self.expedite_if_late(ids);
            self.renewals.renew_all(ids, principal, caller).await
        };
        let renewed = unless_stalled(&self.consensus, pin!(renewing)).await;
        renewed.unwrap_or_else(|error| vec![Err(error); ids.len()])
    }

    /// Skips the batching interval if the first of `ids` has less than a third of its TTL left. Its client is
    /// behind schedule, perhaps because it renews sequentially while other clients keep the batches large.
    fn expedite_if_late(&self, ids: &[i64]) {
        let first =
            ids.first().and_then(|id| self.node.state_machine.leases().remaining(*id, Instant::now().into()));
        if first.is_some_and(|(lease, remaining)| remaining.saturating_mul(3) < lease.ttl) {
            self.renewals.expedite();
        }
    }

    /// Serves renewals of `ids` by read index. Returns `None` unless the leader has deferred all of them.
    async fn renew_by_read_index(&self, ids: &[i64], principal: &Principal) -> Option<Vec<LeaseRenewed>> {
        let Renewed { revision, ttls } = self.accept(self.deferral.renew(ids, principal).await?);
        Some(ttls.into_iter().map(|ttl| LeaseRenewed { revision, ttl }).collect())
    }

    /// Counts the renewals that the leader has answered, and returns that answer as this node's.
    fn accept(&self, Renewed { revision, ttls }: Renewed) -> Renewed {
        self.renewed.add(ttls.len());
        // A client must be able to read a revision that it has received from this node (I1).
        Renewed { revision: revision.min(self.node.revision()), ttls }
    }

    /// Proposes `write` as the leader, and waits until it is applied.
    async fn propose(&self, write: Write) -> Result<(), ForwardError> {
        let command = Command::new(write);
        let deadline = self.node.deadline();
        let outcome = if Mutant::DeposedLessor.is_active() {
            let committed = self
                .consensus
                .commit(FlowKey::default(), &command.encode(), deadline, &StageTimer::start())
                .await;
            committed.map_err(|error| ForwardError::Unavailable(error.to_string()))?
        } else {
            self.consensus.propose(command.encode(), deadline).await?
        };

        if let OutcomeResult::Rejected(rejection) = outcome.result {
            return Err(ForwardError::Unavailable(rejection.to_string()));
        }
        Ok(())
    }
}

impl Renew for Weak<Leases> {
    async fn renew(&self, ids: Vec<i64>, principal: Principal) -> Result<Renewed, Error> {
        let Some(leases) = self.upgrade() else {
            return Err(Error::Unknown { reason: "the node is stopping".to_owned() });
        };

        let requested = ids.len();
        let Outcome { revision, result } = leases.consensus.commit_renewals(ids, principal).await?;
        if let OutcomeResult::Rejected(rejection) = result {
            return Err(leases.node.rejection_error(rejection, &Principal::Operator, revision));
        }

        if let OutcomeResult::LeasesRenewed { ttls } = result
            && ttls.len() == requested
        {
            return Ok(leases.accept(Renewed { revision, ttls }));
        }
        Err(leases.node.unexpected("a keep-alive"))
    }
}

impl Leader for Arc<Leases> {
    fn leases(&self) -> &LeaseTable {
        self.node.state_machine.leases()
    }

    fn deferred(&self) -> &DeferredRenewals {
        self.deferral.deferred()
    }

    fn is_frozen(&self) -> bool {
        self.node.state_machine.mvcc().alarm_of(AlarmKind::Corrupt).is_some()
    }

    fn space(&self) -> SpaceFor {
        let needed = self.node.state_machine.mvcc().copied_bytes().saturating_add(MIN_EXPIRY_BYTES);
        let limits = self.consensus.space_limits.get();
        if limits.background >= needed {
            SpaceFor::Everything
        } else if limits.small >= needed {
            SpaceFor::DueLeases
        } else {
            SpaceFor::Nothing
        }
    }

    fn report_space_wait(&self) {
        if self.space_warnings.lock().try_acquire(Instant::now().into()).is_some() {
            self.space_waits.increment();
            let member = self.consensus.space_limits.get().fullest;
            tracing::warn!(code = "lease_expiry_delayed", member, "lease expiry is waiting for disk space");
        }
    }

    async fn confirm(&self) -> Result<(), ForwardError> {
        if Mutant::DeposedLessor.is_active() {
            return Ok(());
        }
        let deadline = self.node.deadline();
        let index = self.consensus.read_index.get_as_leader().await?;
        let applied = self.consensus.wait_applied(index, deadline).await;
        applied.map_err(|error| ForwardError::Unavailable(error.to_string()))
    }

    async fn tick(
        &self,
        term: u64,
        time: LeaseTime,
        expired: Vec<i64>,
        renewed: Vec<i64>,
    ) -> Result<(), ForwardError> {
        let extra_grace = if self.node.feature_level() >= EXTRA_GRACE_LEVEL { time.extra_grace } else { 0 };
        self.propose(Write::LeaseTick { term, clock: time.clock, expired, renewed, extra_grace }).await
    }

    async fn extend(&self, ids: Vec<i64>) -> Result<(), ForwardError> {
        self.propose(Write::LeaseExtend { ids }).await
    }

    fn count_expired(&self, count: usize) {
        self.expired.add(count);
    }
}
