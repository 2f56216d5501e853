//! The cluster in the node's log: who leads since when, when nobody does, and each change of the
//! members.
//!
//! Only what was confirmed is told, and each thing once, so that the last line about something
//! stays true for as long as no other follows.

use std::fmt::Write as _;
use std::time::Duration;

use super::state::Standing;
use crate::consensus::raft_status::View;
use crate::{LogId, NodeId, StoredMembership};

/// How long a node may be without a leader before that is told; most elections are shorter.
const WORTH_TELLING: Duration = Duration::from_millis(1_500);

/// The last that was told.
#[derive(Debug)]
pub(super) struct Chronicle {
    node: NodeId,
    /// The address at which this node was started to be called.
    advertised: String,
    /// The address at which the members call it, since that was compared last.
    known: Option<String>,
    /// The leader and its term, until it is told that there is none.
    leader: Option<(NodeId, u64)>,
    /// The last leader, also when there is none any more.
    previous: Option<NodeId>,
    trouble: Option<Standing>,
    members: Option<LogId>,
}

impl Chronicle {
    pub(super) fn new(node: NodeId, advertised: String) -> Self {
        Self { node, advertised, known: None, leader: None, previous: None, trouble: None, members: None }
    }

    /// Tells of a leader that is confirmed, or that there has been none for `without`.
    pub(super) fn tell_standing(&mut self, standing: &Standing, view: &View, without: Duration) {
        if standing.has_leader() {
            let leader = view.leader.map(|leader| (leader, view.vote.leader_id.term));
            if self.leader != leader
                && let Some((id, term)) = leader
            {
                let previous = self.previous.filter(|previous| *previous != id);
                let who = if id == self.node { "this node leads" } else { "there is a leader" };
                tracing::info!(leader = id, term, previous, "{who}");
                (self.leader, self.previous) = (leader, Some(id));
            }
            self.trouble = None;
            return;
        }
        let is_told = self.trouble.as_ref().is_some_and(|told| told.is_like(standing));
        // A node that belongs to no cluster misses nothing.
        if is_told || without < WORTH_TELLING || view.membership.nodes().next().is_none() {
            return;
        }
        let reason = standing.trouble(self.node).unwrap_or_default();
        let seconds = without.as_secs();
        tracing::warn!(
            previous = self.previous,
            seconds,
            reason,
            "this node has had no leader for some time"
        );
        (self.leader, self.trouble) = (None, Some(standing.clone()));
    }

    /// Tells who the members are, if that has changed.
    pub(super) fn tell_members(&mut self, membership: &StoredMembership) {
        // Both sets of voters decide for a moment while one follows the other.
        let is_changing = membership.membership().get_joint_config().len() > 1;
        if is_changing || self.members == *membership.log_id() {
            return;
        }
        self.members = *membership.log_id();
        let (voters, learners) = listed(membership);
        tracing::info!(voters, learners, "the members of the cluster");
        let known = membership.get_node(&self.node).map(|member| member.addr.clone());
        if self.known != known {
            self.known = known;
            if let Some(advice) = misplaced(membership, self.node, &self.advertised) {
                tracing::warn!("{advice}");
            }
        }
    }
}

/// The words to a node that the members call at another address than the one it was started with. Both may
/// lead to it, as a name and a number do; nothing here can tell.
fn misplaced(membership: &StoredMembership, node: NodeId, advertised: &str) -> Option<String> {
    let known = &membership.get_node(&node)?.addr;
    if known == advertised {
        return None;
    }
    Some(format!(
        "the cluster calls this node at {known}, and it was started at {advertised}; unless the first leads \
         here too, no other node reaches this one: start it at {known}, or move it with `kvorum member update \
         {node} {advertised}` or `etcdctl member update {node:x} --peer-urls=http://{advertised}`, unless \
         that is done already"
    ))
}

/// Voters and learners, each with its address.
fn listed(membership: &StoredMembership) -> (String, String) {
    let (mut voters, mut learners) = (String::new(), String::new());
    for (id, member) in membership.nodes() {
        let list = if membership.voter_ids().any(|voter| voter == *id) { &mut voters } else { &mut learners };
        let comma = if list.is_empty() { "" } else { ", " };
        write!(list, "{comma}{id} at {}", member.addr).expect("strings take whatever is written");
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
    fn members_are_listed_by_role_with_their_addresses() {
        let (voters, learners) = listed(&members(1..=3));
        assert_eq!(voters, "1 at 10.0.0.1:21001, 3 at 10.0.0.3:21001");
        assert_eq!(learners, "2 at 10.0.0.2:21001");
    }

    #[test]
    fn a_node_that_its_cluster_looks_for_elsewhere_is_told_so_with_the_way_out() {
        let members = members(1..=3);
        assert_eq!(misplaced(&members, 1, "10.0.0.1:21001"), None);
        let advice = misplaced(&members, 1, "10.0.0.9:21001").unwrap();
        assert!(advice.contains("start it at 10.0.0.1:21001"), "{advice}");
        assert!(advice.contains("`kvorum member update 1 10.0.0.9:21001`"), "{advice}");
        assert_eq!(misplaced(&members, 4, "10.0.0.4:21001"), None, "it is no member");
    }
}
