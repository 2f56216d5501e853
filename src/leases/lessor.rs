//! The lessor: the leader's task that advances the lease clock and expires leases.
//!
//! The task runs on every node, but is active only while the node is the leader and leases exist. It never
//! expires a lease directly: it proposes ticks that are valid only in its own term, and the log order
//! decides. A keep-alive that precedes the expiry in the log wins.
//!
//! An acknowledged keep-alive always does. Each tick carries the renewals that the leader has deferred, and before its
//! first tick, a new leader extends every unmarked lease, because a predecessor may have deferred its renewal.
//!
//! An expiry is proposed only after a quorum has confirmed this node's leadership. One command deletes at
//! most 1,000 keys, or those of one larger lease. A lease with more keys than any command may delete expires
//! immediately, and later ticks delete them. Deleting keys takes disk space, so expiry slows down while a quorum is short of it.
//!
//! A new leader ticks after 10 ms, and then doubles the interval up to 450 ms. With fast commits, even a short term
//! thus counts for at least a third of its length. The extension takes one command for every 4,096 leases.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use kvorum_core::mutants::Mutant;
use openraft::ServerState;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::clock::{LeaseClock, Step};
use super::deferred::{DeferredRenewals, MAX_DEFERRED};
use super::extra_grace::TickLatencies;
use crate::consensus::raft_status::RaftStatus;
use crate::openraft_network::forward::ForwardError;
use crate::store::lease_table::{LeaseTime, PendingExpiry};
use crate::store::{KEYS_PER_REVOKE_STEP, LeaseTable, MAX_LEASES_EXPIRED};

/// Backoff after a failed leadership check or tick.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Minimum and maximum delay after an expiry command. Within these limits, client writes get as much time as
/// the command took.
const EXPIRY_DELAY_RANGE: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));
/// Minimum number of leases per expiry command, and the initial batch size in each term.
const MIN_EXPIRY_BATCH: usize = 100;
/// Target for how long an expiry command may delay client writes. The batch size halves above it and doubles
/// well below it.
const TARGET_WRITE_DELAY: Duration = Duration::from_millis(12);
/// Cost of deleting one chunk of a large lease's keys, measured in leases.
const CHUNK_WEIGHT: usize = KEYS_PER_REVOKE_STEP / 2;

/// What the voters' free disk space is enough for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum SpaceFor {
    Nothing,
    /// Expiring the leases that are due, but not deleting the remaining keys of earlier ones.
    DueLeases,
    #[default]
    Everything,
}

/// The node operations that the lessor depends on.
pub(super) trait Leader: Send + Sync {
    /// Returns this node's lease table.
    fn leases(&self) -> &LeaseTable;

    /// Returns the renewals that this node has acknowledged without logging them.
    fn deferred(&self) -> &DeferredRenewals;

    /// Returns whether the `CORRUPT` alarm keeps leases from expiring.
    fn is_frozen(&self) -> bool;

    /// Returns what there is disk space for.
    fn space(&self) -> SpaceFor;

    /// Reports that keys are due for deletion, but do not fit.
    fn report_space_wait(&self);

    /// Confirms leadership with a quorum, and waits until all previously committed entries are applied.
    fn confirm(&self) -> impl Future<Output = Result<(), ForwardError>> + Send;

    /// Proposes a tick as the leader, without forwarding, and waits until it is applied locally.
    fn tick(
        &self,
        term: u64,
        time: LeaseTime,
        expired: Vec<i64>,
        renewed: Vec<i64>,
    ) -> impl Future<Output = Result<(), ForwardError>> + Send;

    /// Likewise proposes to extend the leases `ids`.
    fn extend(&self, ids: Vec<i64>) -> impl Future<Output = Result<(), ForwardError>> + Send;

    /// Adds `count` to the expired-leases metric.
    fn count_expired(&self, count: usize);
}

/// Runs the lessor until Raft stops or `node` returns `None`. `node` is called on every use, so that an idle
/// lessor does not keep the node alive.
pub(super) async fn run<L: Leader>(
    node: impl Fn() -> Option<L> + Send,
    mut status: watch::Receiver<RaftStatus>,
    work: Arc<Notify>,
) {
    loop {
        let leader_term = status
            .wait_for(|status| status.state == ServerState::Leader)
            .await
            .map(|status| LeaderTerm::from_status(&status));
        let Ok(Some(leader_term)) = leader_term else { return };

        // Each term starts with a new lessor.
        let mut lessor = Lessor {
            node: &node,
            status: &mut status,
            work: &work,
            leader_term,
            batch_size: MIN_EXPIRY_BATCH,
            tick_latency: Duration::ZERO,
            latencies: TickLatencies::default(),
        };
        if lessor.lead().await.is_err() {
            return;
        }
    }
}

/// A term in which this node is the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LeaderTerm {
    term: u64,
}

impl LeaderTerm {
    fn from_status(status: &RaftStatus) -> Option<Self> {
        (status.state == ServerState::Leader).then_some(Self { term: status.vote.leader_id.term })
    }
}

/// The node or Raft has stopped.
struct Stopped;

struct Lessor<'a, F> {
    node: &'a F,
    status: &'a mut watch::Receiver<RaftStatus>,
    work: &'a Notify,
    leader_term: LeaderTerm,
    /// Maximum number of leases in the next expiry command.
    batch_size: usize,
    /// Latency of the last tick that expired nothing.
    tick_latency: Duration,
    latencies: TickLatencies,
}

impl<L: Leader, F: Fn() -> Option<L> + Send> Lessor<'_, F> {
    /// Advances lease time for as long as this node leads in this term.
    async fn lead(&mut self) -> Result<(), Stopped> {
        while self.is_leader() {
            let has_begun = self.begin_term(&self.node()?).await.is_ok();
            if has_begun {
                break;
            }
            self.sleep(RETRY_BACKOFF).await?;
        }

        let mut clock = Some(LeaseClock::inherited(self.node()?.leases().clock(), Instant::now()));
        while self.is_leader() {
            // Lease time stands still while there are no leases.
            let mut upcoming = self.node()?.leases().upcoming();
            if upcoming.is_empty() {
                clock = None;
                self.wait_for_work().await?;
                continue;
            }

            // Ticks that can delete nothing would only fill the log. The clock runs on, so that a lease's remaining TTL
            // still shows whether it is renewed.
            if self.node()?.is_frozen() {
                (upcoming.first_expiry, upcoming.has_ending) = (None, false);
            }
            let space = self.node()?.space();
            let is_overdue = upcoming.first_expiry.is_some_and(|first| first <= upcoming.time.clock);
            if (upcoming.has_ending && space != SpaceFor::Everything)
                || (is_overdue && space == SpaceFor::Nothing)
            {
                self.node()?.report_space_wait();
            }
            upcoming.has_ending &= space == SpaceFor::Everything;
            if space == SpaceFor::Nothing {
                upcoming.first_expiry = None;
            }

            if let Err(error) = self.round(&mut clock, &upcoming).await? {
                tracing::debug!(%error, "lease tick failed; retrying");
                // The tick may still commit, so restart the clock from the replicated time.
                if !Mutant::DeposedLessor.is_active() {
                    clock = None;
                }
                self.sleep(RETRY_BACKOFF).await?;
            }
        }
        Ok(())
    }

    /// Honors the renewals that earlier leaders may have deferred. The clock must not advance before this has succeeded.
    async fn begin_term(&self, node: &L) -> Result<(), ForwardError> {
        // Apply their entries first, because the clock continues from their last tick.
        node.confirm().await?;

        node.deferred().clear();
        if !Mutant::SkipExtension.is_active() {
            for ids in node.leases().to_extend().chunks(MAX_DEFERRED) {
                node.extend(ids.to_vec()).await?;
            }
        }
        node.deferred().record_extension(self.leader_term.term);
        Ok(())
    }

    async fn round(
        &mut self,
        clock: &mut Option<LeaseClock>,
        upcoming: &PendingExpiry,
    ) -> Result<Result<(), ForwardError>, Stopped> {
        let now = Instant::now();
        let clock = clock.get_or_insert_with(|| LeaseClock::anchored(upcoming.time.clock, now));
        match clock.step(upcoming, now) {
            Step::Wait(until) => {
                self.sleep(until - now).await?;
                Ok(Ok(()))
            }
            Step::Tick(time) => {
                clock.record_proposal(now);
                let ticked = self.tick(&self.node()?, time, Vec::new()).await;
                self.tick_latency = now.elapsed();
                Ok(ticked)
            }
            Step::Expire(time) => {
                clock.record_proposal(now);
                let result = self.expire_due(&self.node()?, time).await;
                if let Ok(cost) = result {
                    let (min, max) = EXPIRY_DELAY_RANGE;
                    self.sleep(cost.clamp(min, max)).await?;
                }
                Ok(result.map(drop))
            }
        }
    }

    /// Expires one batch of the leases that are due at `time`. Returns how much longer that took than a plain
    /// tick, or a backoff if a short disk let none of them expire.
    async fn expire_due(&mut self, node: &L, time: u64) -> Result<Duration, ForwardError> {
        // A deposed leader must not expire leases.
        node.confirm().await?;

        let leases = node.leases();
        let due = leases.due(time, self.batch_size);

        // The rest of the batch goes to expired or revoked leases with keys left, which clients already see as gone.
        // Each mention of such a lease deletes one chunk of its keys, so they are repeated until the batch is full.
        let spare_chunks = (self.batch_size - due.len()) / CHUNK_WEIGHT;
        let ending = leases.ending(if node.space() == SpaceFor::Everything { spare_chunks } else { 0 });
        let mut batch = due.clone();
        batch.extend(ending.iter().cycle().take(spare_chunks));

        let started = Instant::now();
        if Mutant::DeposedLessor.is_active() {
            // The mutant keeps trying to expire what was due by its own clock while it was partitioned.
            while self.tick(node, time, batch.clone()).await.is_err() {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        } else {
            self.tick(node, time, batch).await?;
        }

        let cost = started.elapsed().saturating_sub(self.tick_latency);
        self.adapt_batch_size(cost);

        let expired = due.iter().filter(|id| leases.get(**id).is_none_or(|lease| lease.ending)).count();
        node.count_expired(expired);
        // A long key may not have fitted, and repeating the tick at once would only fill the log.
        Ok(if expired == 0 && node.space() != SpaceFor::Everything { EXPIRY_DELAY_RANGE.1 } else { cost })
    }

    /// Adapts the size of the next batch to the `cost` of the last, because other writes wait behind it.
    fn adapt_batch_size(&mut self, cost: Duration) {
        if cost > TARGET_WRITE_DELAY {
            self.batch_size = (self.batch_size / 2).max(MIN_EXPIRY_BATCH);
        } else if cost < TARGET_WRITE_DELAY / 3 {
            self.batch_size = (self.batch_size * 2).min(MAX_LEASES_EXPIRED);
        }
    }

    async fn tick(&mut self, node: &L, time: u64, expired: Vec<i64>) -> Result<(), ForwardError> {
        // A tick that failed may have been applied since. Renewing its leases again would prolong them.
        let deferred = node.deferred();
        deferred.forget_applied(node.leases());
        let started = Instant::now();
        let tick = LeaseTime { clock: time, extra_grace: self.latencies.extra_grace() };
        node.tick(self.leader_term.term, tick, expired, deferred.for_tick()).await?;
        self.latencies.record(started.elapsed());
        deferred.forget_applied(node.leases());

        if node.leases().clock() < time {
            // The tick was appended in another term, so it had no effect.
            return Err(ForwardError::NotLeader { leader: None });
        }
        Ok(())
    }

    fn is_leader(&mut self) -> bool {
        if Mutant::DeposedLessor.is_active() {
            return true;
        }
        LeaderTerm::from_status(&self.status.borrow_and_update()) == Some(self.leader_term)
    }

    fn node(&self) -> Result<L, Stopped> {
        (self.node)().ok_or(Stopped)
    }

    /// Sleeps for `time`, or until the Raft status changes.
    async fn sleep(&mut self, time: Duration) -> Result<(), Stopped> {
        match tokio::time::timeout(time, self.status.changed()).await {
            Ok(Err(_)) => Err(Stopped),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Waits until the first lease is granted or the Raft status changes.
    async fn wait_for_work(&mut self) -> Result<(), Stopped> {
        tokio::select! {
            () = self.work.notified() => Ok(()),
            changed = self.status.changed() => changed.map_err(|_| Stopped),
        }
    }
}

#[cfg(test)]
mod tests;
