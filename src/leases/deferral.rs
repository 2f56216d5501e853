//! Serves lease renewals by read index, so that they need no fsync.
//!
//! The leader confirms its leadership, applies the read index, authorizes the renewal and defers it (`deferred.rs`). A
//! follower sends its renewals to the leader in rounds. Whatever cannot be served this way, for whatever reason, is left
//! to the Raft log, which alone reports errors and missing leases.
//!
//! Only the leader knows the deferred renewals, so a follower also asks it for a lease's remaining TTL.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum_core::NodeId;
use kvorum_core::auth::{Principal, Request};
use kvorum_core::command::{Command, Proposal, Write};
use kvorum_core::error::Error;
use kvorum_core::metrics::Counter;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::deferred::DeferredRenewals;
use crate::consensus::Consensus;
use crate::consensus::read_index::unexpected_response;
use crate::consensus::rounds::{self, Reader, Round, RoundQueue};
use crate::deadline::Deadline;
use crate::openraft_network::forward::{ForwardError, ForwardRequest, ForwardResponse, Renewed};
use crate::openraft_network::inbound::Sender;
use crate::store::LeaseTable;
use crate::{LogId, Vote};

/// Maximum number of lease keys that one check looks up, on a thread that serves other clients too.
pub(crate) const MAX_LEASE_KEY_LOOKUPS: usize = 256;
/// The same for all renewals in a peer's request.
const MAX_LOOKUPS_PER_ROUND: usize = 4 * MAX_LEASE_KEY_LOOKUPS;
/// How long a renewal waits for the leader before it is logged instead. It exceeds two round trips around the globe.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// A renewal waits at most its TTL divided by this, so that enough of a short lease is left to log it.
const TTL_TIMEOUT_DIVISOR: u32 = 8;
/// Maximum encoded size of the renewals that a follower has in its rounds. It is enough for some thousands.
const MAX_ROUND_BYTES: usize = 128 << 10;
/// The leader rejects a request with more bytes of renewals or lease IDs, which would hold up its thread (I10).
const MAX_REQUEST_BYTES: usize = 2 * MAX_ROUND_BYTES;

/// Renews leases without waiting for the Raft log. Clones share their state.
#[derive(Clone)]
pub(crate) struct Deferral {
    inner: Arc<Inner>,
}

struct Inner {
    consensus: Arc<Consensus>,
    deferred: DeferredRenewals,
    renewed: Counter,
    renewal_queue: RoundQueue<Proposal, Option<Renewed>>,
    /// Has a permit for each byte of [`MAX_ROUND_BYTES`].
    round_bytes: Semaphore,
    ttl_queue: RoundQueue<i64, i64>,
}

impl Deferral {
    pub(super) fn new(consensus: &Arc<Consensus>) -> Self {
        let runtime = &consensus.node.runtime;
        let inner = Inner {
            consensus: Arc::clone(consensus),
            deferred: DeferredRenewals::default(),
            renewed: Counter::default(),
            renewal_queue: RoundQueue::new(runtime),
            round_bytes: Semaphore::new(MAX_ROUND_BYTES),
            ttl_queue: RoundQueue::new(runtime),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the renewals that this node has deferred as the leader.
    pub(super) fn deferred(&self) -> &DeferredRenewals {
        &self.inner.deferred
    }

    /// Returns the number of renewals that this node has acknowledged as the leader without logging them.
    pub(crate) fn renewed(&self) -> u64 {
        self.inner.renewed.get()
    }

    /// Renews all of `ids` for `principal`. Returns `None` if they must be logged, although some may be renewed already.
    pub(super) async fn renew(&self, ids: &[i64], principal: &Principal) -> Option<Renewed> {
        if ids.is_empty() || self.inner.consensus.node.ensure_not_diverged().is_err() {
            return None;
        }

        // This state may be stale, and only saves requests that the leader would decline.
        let mut shortest_ttl = Duration::MAX;
        for id in ids {
            let (lease, _) = self.leases().deferrable(*id)?;
            shortest_ttl = shortest_ttl.min(Duration::from_secs(lease.ttl.unsigned_abs()));
        }

        let renewing = async {
            if self.inner.consensus.is_leader() {
                self.renew_as_leader(ids, principal).await
            } else {
                self.renew_as_follower(ids, principal).await
            }
        };
        timeout(LEADER_TIMEOUT.min(shortest_ttl / TTL_TIMEOUT_DIVISOR), renewing).await.ok()?
    }

    async fn renew_as_leader(&self, ids: &[i64], principal: &Principal) -> Option<Renewed> {
        let read = self.inner.consensus.read_index.get_as_leader_on(Reader::ApiWorker).await.ok()?;
        self.catch_up(read).await.ok()?;
        let mut lookups = MAX_LEASE_KEY_LOOKUPS;
        self.defer(ids, principal, &mut lookups)
    }

    async fn renew_as_follower(&self, ids: &[i64], principal: &Principal) -> Option<Renewed> {
        let renewal =
            Command::new(Write::LeaseRenew { ids: ids.to_vec() }).with_principal(principal.clone()).encode();
        let _bytes =
            self.inner.round_bytes.try_acquire_many(u32::try_from(renewal.as_bytes().len()).ok()?).ok()?;
        let renewed = rounds::join(&RenewalRound(self.clone()), renewal, Reader::ApiWorker).await.ok()??;
        (renewed.ttls.len() == ids.len()).then_some(renewed)
    }

    /// Serves the `renewals` of a peer that has sent `vote`. Returns `None` for each that must be logged.
    ///
    /// # Errors
    /// [`ForwardError`] unless this node is the confirmed leader, the sender is a member, and the request is small enough.
    pub(crate) async fn renew_for(
        &self,
        sender: Sender,
        vote: Option<Vote>,
        renewals: &[Proposal],
    ) -> Result<Vec<Option<Renewed>>, ForwardError> {
        check_size(renewals.iter().map(|renewal| renewal.as_bytes().len()).sum())?;
        self.catch_up(self.inner.consensus.confirm_for(sender, vote).await?).await?;

        let mut lookups = MAX_LOOKUPS_PER_ROUND;
        let renew = |renewal: &Proposal| {
            let Command { write, principal, .. } = renewal.decode().ok()?;
            let Write::LeaseRenew { ids } = write else { return None };
            self.defer(&ids, &principal, &mut lookups)
        };
        Ok(renewals.iter().map(renew).collect())
    }

    /// Waits until this leader has applied the index `read`, in a state that it can trust.
    async fn catch_up(&self, read: LogId) -> Result<(), ForwardError> {
        // A peer's request holds a connection that its reads need too.
        let consensus = &self.inner.consensus;
        let applied = consensus.wait_applied(read, Deadline::after(LEADER_TIMEOUT)).await;
        applied.map_err(|error| ForwardError::Unavailable(error.to_string()))?;
        match consensus.node.health.quarantine_reason() {
            Some(reason) => Err(ForwardError::Unavailable(reason)),
            None => Ok(()),
        }
    }

    /// Authorizes and defers the renewals of `ids`, on a leader that has caught up. Spends `lookups` on their keys.
    fn defer(&self, ids: &[i64], principal: &Principal, lookups: &mut usize) -> Option<Renewed> {
        // Apply does not authorize these renewals, so leave it those whose keys cannot all be checked here. A check that
        // needs no lookup passes even if none is left.
        let node = &self.inner.consensus.node;
        let auth_store = node.state_machine.auth_store_arc();
        let allowed = (*lookups).clamp(1, MAX_LEASE_KEY_LOOKUPS);
        let mut left = allowed;
        let denial = node.try_read_inline(|store| {
            let mut attached = |lease, from: &Bytes| store.nearby_lease_key(lease, from, &mut left);
            Ok(auth_store.authorize(principal, Request::Renew(ids), &mut attached)?)
        });
        *lookups = lookups.saturating_sub(allowed - left);
        if denial?.ok()?.is_some() || left == 0 {
            return None;
        }

        // Read the revision first, so that the leases are known to have been alive at it.
        let revision = node.revision();
        let ttls = ids.iter().map(|id| self.inner.deferred.defer(self.leases(), *id));
        let ttls = ttls.collect::<Option<_>>()?;
        self.inner.renewed.add(ids.len());
        Some(Renewed { revision, ttls })
    }

    /// Returns the remaining TTL in seconds that the leader knows for the lease `id`, if it may exceed the one in this
    /// node's state. That state must have applied a read index.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::ReadTimeout`] if no leader responds by `deadline`.
    pub(crate) async fn remaining(&self, id: i64, deadline: Deadline) -> Result<Option<i64>, Error> {
        if !self.leases().may_lack_renewal(id) {
            return Ok(None);
        }

        let consensus = &self.inner.consensus;
        let attempt = || async {
            let status = consensus.raft_status();
            if status.leader == Some(consensus.node.id()) {
                return Ok(self.remaining_as_leader(id, status.vote.leader_id.term));
            }
            rounds::join(&TtlRound(self.clone()), id, Reader::ApiWorker).await
        };
        consensus.read_on_leader(deadline, attempt).await.map(Some)
    }

    /// Returns the remaining TTLs of the leases `ids` for a peer that has sent `vote`.
    ///
    /// # Errors
    /// As for [`Self::renew_for`].
    pub(crate) async fn remaining_for(
        &self,
        sender: Sender,
        vote: Option<Vote>,
        ids: &[i64],
    ) -> Result<Vec<i64>, ForwardError> {
        check_size(size_of_val(ids))?;
        let read = self.inner.consensus.confirm_for(sender, vote).await?;
        self.catch_up(read).await?;
        Ok(ids.iter().map(|id| self.remaining_as_leader(*id, read.leader_id.term)).collect())
    }

    fn remaining_as_leader(&self, id: i64, term: u64) -> i64 {
        self.inner.deferred.remaining(self.leases(), id, term, Instant::now().into())
    }

    /// Sends the leader the `request` for this node's vote. Returns the leader with its response.
    async fn ask_leader(
        &self,
        request: impl FnOnce(Option<Vote>) -> ForwardRequest,
    ) -> Result<(NodeId, ForwardResponse), ForwardError> {
        let Consensus { read_index, raft_status, .. } = &*self.inner.consensus;
        let leader = raft_status.borrow().leader_addr();
        let (leader, addr) = leader.ok_or(ForwardError::NotLeader { leader: None })?;
        let response = read_index.send_request(&request(read_index.confirming_vote()), leader, &addr).await?;
        Ok((leader, response))
    }

    fn leases(&self) -> &LeaseTable {
        self.inner.consensus.node.state_machine.leases()
    }
}

fn check_size(request_bytes: usize) -> Result<(), ForwardError> {
    if request_bytes > MAX_REQUEST_BYTES {
        return Err(ForwardError::Unavailable(format!(
            "the request names leases in {request_bytes} bytes, but the limit is {MAX_REQUEST_BYTES}"
        )));
    }
    Ok(())
}

/// A round in which a follower sends `LeaseRenew` commands to the leader.
#[derive(Clone)]
struct RenewalRound(Deferral);

impl Round for RenewalRound {
    type Request = Proposal;
    type Response = Option<Renewed>;

    fn queue(&self) -> &RoundQueue<Proposal, Option<Renewed>> {
        &self.0.inner.renewal_queue
    }

    async fn run(&self, renewals: Vec<Proposal>) -> Result<Vec<Option<Renewed>>, ForwardError> {
        let (leader, response) = self.0.ask_leader(|vote| ForwardRequest::Renew(vote, renewals)).await?;
        let ForwardResponse::Renewed(renewed) = response else { return Err(unexpected_response(leader)) };
        renewed
    }
}

/// A round in which a follower asks the leader for the remaining TTLs of leases.
#[derive(Clone)]
struct TtlRound(Deferral);

impl Round for TtlRound {
    type Request = i64;
    type Response = i64;

    fn queue(&self) -> &RoundQueue<i64, i64> {
        &self.0.inner.ttl_queue
    }

    async fn run(&self, ids: Vec<i64>) -> Result<Vec<i64>, ForwardError> {
        let (leader, response) = self.0.ask_leader(|vote| ForwardRequest::TimeToLive(vote, ids)).await?;
        let ForwardResponse::TimeToLive(ttls) = response else { return Err(unexpected_response(leader)) };
        ttls
    }
}
