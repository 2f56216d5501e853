//! Thrifty replication: of three voters, the leader needs only one follower at once.
//!
//! The other gets the entries of up to 5 ms in one append, and so needs one fsync for them. The term is from Moraru,
//! Andersen and Kaminsky, "There Is More Consensus in Egalitarian Parliaments" (2013). Raft counts acknowledgements as
//! always, so a wrong choice here can only delay a write by those 5 ms.
//!
//! Entries are deferred only under the load at which commits are (`coalescing.rs`), and only for a follower that has no
//! watchers, serves no linearizable reads and waits for no forwarded write. Both followers must be near and about
//! equally fast, and no membership change may be in progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvorum_core::NodeId;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::wire::Message as _;
use crate::{LogId, StoredMembership, TypeConfig};

/// The interval between appends to the deferred follower. Timers fire up to a millisecond late.
const INTERVAL: Duration = Duration::from_millis(4);
/// Size from which an append is worth its fixed cost.
const MAX_DEFERRED_BYTES: usize = 64 << 10;

/// Chooses the follower whose entries are deferred. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Thrifty(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The other voters if there are exactly two, and otherwise nothing.
    voters: BTreeMap<NodeId, Voter>,
    /// The entry that has made them voters.
    membership_id: Option<LogId>,
    deferred: Option<NodeId>,
}

#[derive(Debug, Default)]
struct Voter {
    /// Moving average of the time from sending entries to their acknowledgement, which includes the fsync.
    latency: Option<Duration>,
    /// The unacknowledged index that is being timed, and when it was sent.
    timed: Option<(u64, Instant)>,
    /// Has a clone for each batch of writes that it has forwarded and waits to apply.
    forwarding: Arc<()>,
}

impl Thrifty {
    /// Sets the effective membership of the node `me`.
    pub fn set_membership(&self, me: NodeId, membership: &StoredMembership) {
        let is_three = matches!(&membership.membership().get_joint_config()[..], [set] if set.len() == 3 && set.contains(&me));
        let voters =
            membership.voter_ids().filter(|id| is_three && *id != me).map(|id| (id, Voter::default()));
        *self.0.lock() =
            State { voters: voters.collect(), membership_id: *membership.log_id(), deferred: None };
    }

    /// Defers no entries for `follower` until the result is dropped.
    pub fn expedite(&self, follower: NodeId) -> Option<Arc<()>> {
        Some(Arc::clone(&self.0.lock().voters.get(&follower)?.forwarding))
    }

    /// Forgets the latency of `follower`, whose stream has ended.
    pub(super) fn reset(&self, follower: NodeId) {
        if let Some(voter) = self.0.lock().voters.get_mut(&follower) {
            voter.latency = None;
            voter.timed = None;
        }
    }

    pub(super) fn record_sent(&self, follower: NodeId, append: &AppendEntriesRequest<TypeConfig>) {
        if let Some((voter, last)) = self.0.lock().voters.get_mut(&follower).zip(append.entries.last()) {
            voter.timed.get_or_insert_with(|| (last.log_id.index, Instant::now()));
        }
    }

    pub(super) fn record_acknowledged(&self, follower: NodeId, matched: u64) {
        if let Some(voter) = self.0.lock().voters.get_mut(&follower)
            && let Some((_, sent_at)) = voter.timed.take_if(|(index, _)| *index <= matched)
        {
            let sample = sent_at.elapsed();
            voter.latency = Some((voter.latency.unwrap_or(sample) * 7 + sample) / 8);
        }
    }

    /// Returns until when the entries of `append` may be deferred. `last_sent_at` is when `follower` last got entries,
    /// or `None` if it cannot wait.
    pub(super) fn deadline(
        &self,
        follower: NodeId,
        append: &AppendEntriesRequest<TypeConfig>,
        last_sent_at: Option<Instant>,
    ) -> Option<Instant> {
        let State { voters, membership_id, deferred } = &mut *self.0.lock();
        if deferred.is_some_and(|id| id != follower) || append.leader_commit < *membership_id {
            return None;
        }
        let voter = voters.get(&follower)?;
        let (_, other) = voters.iter().find(|(id, _)| **id != follower)?;

        // Both must be near, and the other one about as fast and not stalled.
        let is_covered = other
            .latency
            .zip(voter.latency)
            .is_some_and(|(its, own)| its.max(own) < INTERVAL && its < own * 5 / 4)
            && other.timed.is_none_or(|(_, sent_at)| sent_at.elapsed() < INTERVAL);
        let is_forwarding = Arc::strong_count(&voter.forwarding) > 1;
        let last_sent_at = match last_sent_at {
            Some(at) if is_covered && !is_forwarding => at,
            Some(_) | None => {
                *deferred = None;
                return None;
            }
        };
        *deferred = Some(follower);

        // Even the deferred follower gets a large append, or an entry that is not a write, at once.
        let is_small_write = append.size_hint() < MAX_DEFERRED_BYTES
            && append.entries.iter().all(|entry| matches!(entry.payload, EntryPayload::Normal(_)));
        is_small_write.then(|| last_sent_at + INTERVAL)
    }
}
