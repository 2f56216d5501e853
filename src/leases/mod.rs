//! Lease renewal and expiry. Renewals go through the Raft log, and the leader expires leases.
//!
//! Leases are replicated state, so they survive failover. A lease never expires early: `clock` keeps lease
//! time, `lessor` proposes ticks and expiries from it, and a renewal that precedes the expiry in the log
//! wins.
//!
//! Lease time advances in ticks, so a second renewal within one tick is a no-op. It is served by read index
//! instead and costs no fsync. This matters because etcd clients send a renewal right after each grant.

pub(crate) mod renewals;

mod clock;
mod lessor;

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use kvorum_core::auth::{Principal, Request};
use kvorum_core::command::{AlarmKind, Command, Outcome, OutcomeResult, Write};
use kvorum_core::error::Error;
use kvorum_core::memory_budget::FlowKey;
use kvorum_core::metrics::Counter;
use kvorum_core::mutants::Mutant;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use self::lessor::{Leader, SpaceFor};
use self::renewals::{LeaseRenewed, Renew, Renewals, Renewed};
use crate::admission::overload::OverloadReporter;
use crate::admission::stages::StageTimer;
use crate::consensus::Consensus;
use crate::consensus::rounds::Reader;
use crate::context::NodeContext;
use crate::deadline::Deadline;
use crate::openraft_network::forward::ForwardError;
use crate::store::LeaseTable;

/// How long a no-op renewal waits for a read index before it falls back to the Raft log.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of lease keys that one check looks up, on a thread that serves other clients too.
pub(crate) const MAX_LEASE_KEY_LOOKUPS: usize = 256;
/// How long renewals go straight to the Raft log after that timeout. On a long link or a node that is
/// behind, each would wait in vain. It is short, because a busy node on a LAN can time out too, and the log serves far fewer renewals.
const READ_INDEX_BACKOFF: Duration = Duration::from_secs(1);
/// Disk space in bytes below which the lessor waits for the next reports. It is enough for a key of 4 KiB.
const MIN_EXPIRY_BYTES: u64 = 20 << 10;

/// This node's lease service.
pub(crate) struct Leases {
    node: Arc<NodeContext>,
    consensus: Arc<Consensus>,
    /// Keep-alives waiting to be proposed.
    renewals: Renewals,
    /// When a renewal last timed out waiting for a read index.
    read_index_timed_out: Mutex<Option<Instant>>,
    /// Number of renewals served by this node.
    pub(crate) renewed: Counter,
    /// Number of leases that this node expired as leader.
    pub(crate) expired: Counter,
    /// Number of minutes in which expiry has waited for disk space.
    pub(crate) space_waits: Counter,
    space_wait_reported: Mutex<Option<Instant>>,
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
            read_index_timed_out: Mutex::default(),
            renewed: Counter::default(),
            expired: Counter::default(),
            space_waits: Counter::default(),
            space_wait_reported: Mutex::default(),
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
    /// [`Error::Overloaded`] if too many renewals are queued, or the proposal's error if no leader commits it
    /// in time.
    pub(crate) async fn renew(
        &self,
        id: i64,
        principal: Principal,
        caller: FlowKey,
    ) -> Result<LeaseRenewed, Error> {
        if let Some(renewed) =
            self.renew_by_read_index(&[id], &principal).await.and_then(|mut renewed| renewed.pop())
        {
            return Ok(renewed);
        }
        self.expedite_if_late(&[id]);
        self.renewals.renew(id, principal, caller).await
    }

    /// Renews the leases `ids` and returns the results in the same order. Unlike [`Self::renew`], waits when
    /// the queue is full.
    pub(crate) async fn renew_all(
        &self,
        ids: &[i64],
        principal: Principal,
        caller: FlowKey,
    ) -> Vec<Result<LeaseRenewed, Error>> {
        if let Some(renewed) = self.renew_by_read_index(ids, &principal).await {
            return renewed.into_iter().map(Ok).collect();
        }
        self.expedite_if_late(ids);
        self.renewals.renew_all(ids, principal, caller).await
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

    /// Serves renewals of `ids` by read index. Returns `None` unless all of them are no-ops in the latest
    /// state.
    async fn renew_by_read_index(&self, ids: &[i64], principal: &Principal) -> Option<Vec<LeaseRenewed>> {
        let fresh = |id: &i64| self.node.state_machine.leases().fresh(*id);
        if ids.is_empty()
            || !ids.iter().all(|id| fresh(id).is_some())
            || self.read_index_timed_out.lock().is_some_and(|at| at.elapsed() < READ_INDEX_BACKOFF)
        {
            return None;
        }

        // Catch up with the leader. After a timeout, renewals go through the log for a while.
        let deadline = Deadline::after(READ_INDEX_TIMEOUT);
        let catch_up = async {
            let index = self.consensus.read_index.get(Reader::ApiWorker).await.ok()?;
            self.consensus.wait_applied(index, deadline).await.ok()
        };
        if timeout_at(deadline.at, catch_up).await.ok().flatten().is_none() {
            if deadline.has_passed() {
                *self.read_index_timed_out.lock() = Some(Instant::now());
            }
            return None;
        }

        // Apply does not see these renewals, so leave it those whose keys cannot all be checked here.
        let state_machine = &self.node.state_machine;
        let mut lookups = MAX_LEASE_KEY_LOOKUPS;
        let mut attached =
            |lease, from: &Bytes| state_machine.mvcc().nearby_lease_key(lease, from, &mut lookups);
        if state_machine.auth_store().authorize(principal, Request::Renew(ids), &mut attached).ok()?.is_some()
            || lookups == 0
        {
            return None;
        }

        // Read the revision first, so that the leases are known to have been alive at it.
        let revision = self.node.revision();
        let renewed = ids.iter().map(|id| Some(LeaseRenewed { revision, ttl: fresh(id)? }));
        renewed.collect::<Option<Vec<_>>>().inspect(|renewed| self.renewed.add(renewed.len()))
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
            leases.renewed.add(requested);
            // A client must be able to read a revision that it has received from this node (I1).
            return Ok(Renewed { revision: revision.min(leases.node.revision()), ttls });
        }
        Err(leases.node.unexpected("a keep-alive"))
    }
}

impl Leader for Arc<Leases> {
    fn leases(&self) -> &LeaseTable {
        self.node.state_machine.leases()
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
        let mut reported = self.space_wait_reported.lock();
        if reported.is_none_or(|at| at.elapsed() >= Duration::from_secs(60)) {
            *reported = Some(Instant::now());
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

    async fn tick(&self, term: u64, clock: u64, expired: Vec<i64>) -> Result<(), ForwardError> {
        // While the alarm is active the tick would expire nothing, and would be proposed again immediately.
        if !expired.is_empty()
            && let Some(alarm) = self.node.state_machine.mvcc().alarm_of(AlarmKind::Corrupt)
        {
            return Err(ForwardError::Unavailable(format!(
                "cannot expire leases while the alarm {alarm} is active"
            )));
        }

        let command = Command::new(Write::LeaseTick { term, clock, expired });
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

    fn count_expired(&self, count: usize) {
        self.expired.add(count);
    }
}
