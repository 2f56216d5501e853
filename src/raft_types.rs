//! What Openraft is told about our types, and the names of its own for them.
//!
//! It knows nodes by number and address, and commands and outcomes only as what
//! enters the log and what comes out of it.

use openraft::errors::Fatal;
use openraft::storage::RaftStateMachine;
use openraft::{RaftState, alias};
use serde::{Deserialize, Serialize};

use crate::{NodeId, command, tasks};

/// Where a node can be reached by its peers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, derive_more::Display)]
#[display("{addr}")]
pub struct Member {
    /// `host:port` of the peer endpoint.
    pub addr: String,
}

openraft::declare_raft_types!(
    /// What Openraft is told about our types: encoded commands in, outcomes out.
    pub TypeConfig:
        D = command::Proposal,
        R = command::Outcomes,
        NodeId = NodeId,
        Node = Member,
        AsyncRuntime = tasks::Runtime,
);

/// Term, leader and index of a log entry.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// A vote: term, candidate and whether a majority granted it.
pub type Vote = alias::VoteOf<TypeConfig>;
/// A log entry.
pub type Entry = alias::EntryOf<TypeConfig>;
/// Voters (possibly two sets of them) and learners, with their addresses.
pub type Membership = openraft::Membership<NodeId, Member>;
/// A membership and the log entry that set it.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// What a snapshot covers.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;

/// Returns whether one log can hold both entries: along a log, the leader never decreases.
pub(crate) fn fit_one_log(one: &LogId, other: &LogId) -> bool {
    one.cmp(other) == one.index.cmp(&other.index)
}

/// Runs `look` between two steps of Raft, and answers what it has found.
///
/// # Errors
/// When Raft has stopped.
///
/// # Cancel safety
/// May be dropped. Openraft's own `with_raft_state` logs an error then, which would alarm an operator for nothing.
pub(crate) async fn look_at<T: Send + 'static>(
    raft: &openraft::Raft<TypeConfig, impl RaftStateMachine<TypeConfig>>,
    look: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
) -> Result<T, Fatal<TypeConfig>> {
    let (answer, found) = tokio::sync::oneshot::channel();
    raft.external_request(move |state| drop(answer.send(look(state)))).await?;
    found.await.map_err(|_| Fatal::Stopped)
}
