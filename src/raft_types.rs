//! Openraft type configuration, and aliases for the types derived from it.
//!
//! Openraft sees a node as an ID and an address, and commands and outcomes as opaque log input and output.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_core::{NodeId, command};
use openraft::errors::Fatal;
use openraft::storage::RaftStateMachine;
use openraft::{RaftState, alias};
use serde::{Deserialize, Serialize};

use crate::tasks;

/// A member's peer address.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, derive_more::Display)]
#[display("{addr}")]
pub struct Member {
    /// `host:port` of the peer endpoint.
    pub addr: String,
}

openraft::declare_raft_types!(
    /// Openraft type configuration: encoded commands in, outcomes out.
    pub TypeConfig:
        D = command::Proposal,
        R = command::Outcomes,
        NodeId = NodeId,
        Node = Member,
        AsyncRuntime = tasks::Runtime,
);

/// Term, leader and index of a log entry.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// A vote: term, candidate and whether a quorum granted it.
pub type Vote = alias::VoteOf<TypeConfig>;
/// A log entry.
pub type Entry = alias::EntryOf<TypeConfig>;
/// Voters (two sets during joint consensus) and learners, with their addresses.
pub type Membership = openraft::Membership<NodeId, Member>;
/// A membership and the log entry that set it.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// The last log id and the membership that a snapshot covers.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;

/// Builds a membership from stored or received data.
///
/// # Errors
/// The reason, if a voter has no address, or a voter set is empty and so can form no quorum.
pub(crate) fn checked_membership(
    voter_sets: Vec<BTreeSet<NodeId>>,
    nodes: BTreeMap<NodeId, Member>,
) -> Result<Membership, String> {
    if voter_sets.iter().any(BTreeSet::is_empty) {
        return Err("a voter set is empty".to_owned());
    }
    Membership::new(voter_sets, nodes).map_err(|error| error.to_string())
}

/// Returns the size of the proposal in `entry`, or zero if it has none.
pub(crate) fn proposal_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        openraft::EntryPayload::Normal(proposal) => proposal.as_bytes().len(),
        openraft::EntryPayload::Blank | openraft::EntryPayload::Membership(_) => 0,
    }
}

/// Returns whether both entries can be in the same log, along which the leader ID never decreases.
pub(crate) fn can_share_log(one: &LogId, other: &LogId) -> bool {
    one.cmp(other) == one.index.cmp(&other.index)
}

/// Returns whether node `id` is in every voter set, so that its promotion is complete.
pub(crate) fn has_vote(membership: &Membership, id: NodeId) -> bool {
    let configs = membership.get_joint_config();
    !configs.is_empty() && configs.iter().all(|voters| voters.contains(&id))
}

/// Returns whether `nodes` form a quorum, of both voter sets during joint consensus.
pub(crate) fn is_quorum(membership: &Membership, nodes: &BTreeSet<NodeId>) -> bool {
    membership.get_joint_config().iter().all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
}

/// Runs `inspect` on Raft's state between two steps of the Raft task, and returns its result.
///
/// # Errors
/// [`Fatal`] if Raft has stopped.
///
/// # Cancel safety
/// Cancel safe. Openraft's own method of this name logs an error when cancelled, which would needlessly alarm
/// operators.
pub(crate) async fn with_raft_state<T: Send + 'static>(
    raft: &openraft::Raft<TypeConfig, impl RaftStateMachine<TypeConfig>>,
    inspect: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
) -> Result<T, Fatal<TypeConfig>> {
    let (tx, rx) = tokio::sync::oneshot::channel();
    raft.external_request(move |state| drop(tx.send(inspect(state)))).await?;
    rx.await.map_err(|_| Fatal::Stopped)
}
