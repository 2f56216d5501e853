//! Logs leader changes, leader loss and membership changes.
//!
//! Only confirmed facts are logged, and each only once, so the latest line on a subject stays true until
//! another replaces it.

use std::fmt::Write as _;
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_units::shell_quote;

use super::state::ReadinessState;
use crate::consensus::raft_status::RaftStatus;
use crate::{LogId, StoredMembership};

/// How long a node may be leaderless before a warning is logged. Most elections take less than this.
const LEADERLESS_WARNING_DELAY: Duration = Duration::from_millis(1_500);

/// Remembers what was last logged, so that only changes are.
#[derive(Debug)]
pub(super) struct LeaderChangeLogger {
    node: NodeId,
    /// The address that this node was started to advertise.
    advertised: String,
    /// This node's address in the membership, as of the last comparison.
    known: Option<String>,
    /// The current leader and its term. Cleared when leader loss is logged.
    leader: Option<(NodeId, u64)>,
    /// The most recent leader, kept after leader loss.
    previous: Option<NodeId>,
    logged_not_ready: Option<ReadinessState>,
    members: Option<LogId>,
}

impl LeaderChangeLogger {
    pub(super) fn new(node: NodeId, advertised: String) -> Self {
        Self {
            node,
            advertised,
            known: None,
            leader: None,
            previous: None,
            logged_not_ready: None,
            members: None,
        }
    }

    /// Logs a newly confirmed leader, or that there has been none for `leaderless_for`.
    pub(super) fn log_readiness(
        &mut self,
        state: &ReadinessState,
        status: &RaftStatus,
        leaderless_for: Duration,
    ) {
        if state.has_leader() {
            let leader = status.leader.map(|leader| (leader, status.vote.leader_id.term));
            if self.leader != leader
                && let Some((id, term)) = leader
            {
                let previous = self.previous.filter(|previous| *previous != id);
                if id == self.node {
                    tracing::info!(leader = id, term, previous, "became leader");
                } else {
                    tracing::info!(leader = id, term, previous, "following leader");
                }
                self.leader = leader;
                self.previous = Some(id);
            }
            self.log_stall(state);
            return;
        }

        // Warn only if the kind of cause differs from the last one logged, and the leader has been missing for a while.
        let is_logged = self.logged_not_ready.as_ref().is_some_and(|logged| logged.is_same_kind(state));
        // A node that is not in a cluster yet is not expected to have a leader.
        if is_logged
            || leaderless_for < LEADERLESS_WARNING_DELAY
            || status.membership.nodes().next().is_none()
        {
            return;
        }

        let reason = state.not_ready_reason(self.node).unwrap_or_default();
        let seconds = leaderless_for.as_secs();
        tracing::warn!(code = "no_leader", previous = self.previous, seconds, reason, "no confirmed leader");
        self.leader = None;
        self.logged_not_ready = Some(state.clone());
    }

    /// Warns once if a node that has a leader receives or applies no entries.
    fn log_stall(&mut self, state: &ReadinessState) {
        let is_stalled = matches!(state, ReadinessState::LogStalled(_) | ReadinessState::ApplyStalled(_));
        let is_logged = self.logged_not_ready.as_ref().is_some_and(|logged| logged.is_same_kind(state));
        if is_stalled && !is_logged {
            let reason = state.not_ready_reason(self.node).unwrap_or_default();
            if matches!(state, ReadinessState::LogStalled(_)) {
                tracing::warn!(
                    code = "log_stalled",
                    reason,
                    "receiving no log entries; ending the watches that require a leader"
                );
            } else {
                tracing::warn!(
                    code = "apply_stalled",
                    reason,
                    "applying no log entries; ending the watches that require a leader"
                );
            }
        }
        self.logged_not_ready = is_stalled.then(|| state.clone());
    }

    /// Logs the membership if it has changed.
    pub(super) fn log_membership(&mut self, membership: &StoredMembership) {
        // Skip the short-lived joint configuration.
        let is_changing = membership.membership().get_joint_config().len() > 1;
        if is_changing || self.members == *membership.log_id() {
            return;
        }

        self.members = *membership.log_id();
        let (voters, learners) = format_members(membership);
        tracing::info!(voters, learners, "cluster membership");

        // Check this node's address only when its entry in the membership changes.
        let known = membership.get_node(&self.node).map(|member| member.addr.clone());
        if self.known != known {
            self.known = known;
            if let Some(advice) = address_mismatch_advice(membership, self.node, &self.advertised) {
                tracing::warn!(
                    code = "member_address_mismatch",
                    %advice,
                    "advertised address differs from the membership"
                );
            }
        }
    }
}

/// Returns advice for a node whose address in the membership differs from its advertised address. Both may
/// reach it (a host name and an IP address, say), which cannot be determined here.
fn address_mismatch_advice(membership: &StoredMembership, node: NodeId, advertised: &str) -> Option<String> {
    let known = &membership.get_node(&node)?.addr;
    if known == advertised {
        return None;
    }
    let addr = shell_quote(advertised);
    let url = shell_quote(&format!("http://{advertised}"));
    Some(format!(
        "the membership lists this node at {known}, but it advertises {advertised}; unless both addresses \
         lead here, no peer can reach it: start it at {known}, or update the address with `kvorum member \
         update {node} {addr}` or `etcdctl member update {node:x} --peer-urls={url}` \
         if you have not already"
    ))
}

/// Formats the voters and the learners, each with its address.
fn format_members(membership: &StoredMembership) -> (String, String) {
    let mut voters = String::new();
    let mut learners = String::new();
    for (id, member) in membership.nodes() {
        let list = if membership.voter_ids().any(|voter| voter == *id) { &mut voters } else { &mut learners };
        let comma = if list.is_empty() { "" } else { ", " };
        write!(list, "{comma}{id} at {}", member.addr).expect("writing to a String cannot fail");
    }
    (voters, learners)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{Member, Membership};

    fn members(ids: impl IntoIterator<Item = NodeId>) -> StoredMembership {
        let nodes: BTreeMap<_, _> =
            ids.into_iter().map(|id| (id, Member { addr: format!("10.0.0.{id}:21001") })).collect();
        let voters = nodes.keys().copied().filter(|id| *id != 2).collect();
        StoredMembership::new(None, Membership::new(vec![voters], nodes).unwrap())
    }

    #[test]
    fn members_are_formatted_by_role_with_addresses() {
        let (voters, learners) = format_members(&members(1..=3));
        assert_eq!(voters, "1 at 10.0.0.1:21001, 3 at 10.0.0.3:21001");
        assert_eq!(learners, "2 at 10.0.0.2:21001");
    }

    #[test]
    fn address_mismatch_advice_names_both_remedies() {
        let members = members(1..=3);
        assert_eq!(address_mismatch_advice(&members, 1, "10.0.0.1:21001"), None);
        let advice = address_mismatch_advice(&members, 1, "10.0.0.9:21001").unwrap();
        assert!(advice.contains("start it at 10.0.0.1:21001"), "{advice}");
        assert!(advice.contains("`kvorum member update 1 10.0.0.9:21001`"), "{advice}");
        assert_eq!(address_mismatch_advice(&members, 4, "10.0.0.4:21001"), None, "node 4 is not a member");
    }
}
