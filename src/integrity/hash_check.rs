//! Hash check: compares the members' state hashes at one revision.
//!
//! Only the hash of key changes is compared. The auth store hash in a node's status covers only its current
//! state, and no two responses are from the same instant.
//!
//! Agreement between members is evidence only if each computed its state independently, and with the same
//! code as this node. Such members are called witnesses.
//!
//! The revision is the latest that a quorum of voters has reached. A member that has compacted it or not yet
//! reached it returns no hash, and one that lost its data directory counts only once it has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_core::NodeId;
use kvorum_core::memory_budget::FlowKey;

use super::Integrity;
use super::hash_verdict::{Verdict, common_revision, evaluate, is_quorum};
use crate::deadline::Deadline;
use crate::openraft_network::forward::{Fingerprint, ManageRequest, ManageResponse};
use crate::openraft_network::transport::Purpose;
use crate::store::data_dir::membership_cache::CachedMembership;

/// Timeout for a member's fingerprint.
const FINGERPRINT_TIMEOUT: Duration = Duration::from_secs(2);
/// This node's version. Another version may have a bug that makes it diverge.
const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The result of one round of hash checks.
#[derive(Debug)]
pub(super) struct Comparison {
    /// The revision at which the hashes were computed.
    pub(super) revision: i64,
    /// The hashes of the healthy members that responded.
    pub(super) hashes: BTreeMap<NodeId, u64>,
    /// Members that run this version and whose state is not an unverified copy of a peer's.
    witnesses: BTreeSet<NodeId>,
    voters: Vec<BTreeSet<NodeId>>,
}

impl Comparison {
    /// Returns the verdict for node `me`.
    pub(super) fn verdict(&self, me: NodeId) -> Verdict {
        let verdict = evaluate(me, &self.voters, &self.hashes);
        if let Verdict::Corrupt { expected: right } = verdict
            && !self.is_witnessed(right)
        {
            return Verdict::Split;
        }
        verdict
    }

    /// Returns whether a quorum of voters computed `hash` independently.
    fn is_witnessed(&self, hash: u64) -> bool {
        let has_hash = |id: &&NodeId| self.hashes.get(*id) == Some(&hash);
        is_quorum(&self.voters, &self.witnesses.iter().filter(has_hash).copied().collect())
    }

    /// Returns whether the copied state of node `me` counts as verified, given that all hashes received are
    /// equal.
    pub(super) fn confirms(&self, me: NodeId) -> bool {
        let mut voters = self.voters.iter().flatten();
        self.hashes.get(&me).is_some_and(|mine| self.is_witnessed(*mine))
            || voters.all(|id| self.hashes.contains_key(id))
    }

    /// Formats the groups of members that agree with each other. Omits the hashes, since any user may read
    /// the text.
    pub(super) fn groups(&self) -> String {
        let mut groups = BTreeMap::<u64, Vec<NodeId>>::new();
        for (id, hash) in &self.hashes {
            groups.entry(*hash).or_default().push(*id);
        }
        let groups: BTreeSet<_> = groups.values().map(|nodes| format!("nodes {nodes:?}")).collect();
        Vec::from_iter(groups).join(" vs. ")
    }
}

impl Integrity {
    /// Returns the fingerprint of this node's data, with the hash at revision `at` if given.
    pub(crate) async fn fingerprint(&self, at: Option<i64>) -> Fingerprint {
        let hash = match at {
            Some(at) => self
                .node
                .scan(FlowKey::default(), Deadline::after(FINGERPRINT_TIMEOUT), move |store, _| {
                    store.hash_at(at)
                })
                .await
                .ok(),
            None => None,
        };
        Fingerprint {
            revision: self.node.revision(),
            hash,
            is_healthy: self.node.is_healthy(),
            is_unverified: self.node.state_machine.is_unverified(),
            log_end: self.node.log.end().map_or(0, |end| end.index),
            release: RELEASE.to_owned(),
        }
    }

    /// Returns the fingerprint of member `id`, or `None` if it does not respond.
    async fn fetch_fingerprint(&self, id: NodeId, addr: &str, at: Option<i64>) -> Option<Fingerprint> {
        if id == self.node.id() {
            return Some(self.fingerprint(at).await);
        }
        let request = ManageRequest::Fingerprint { at };
        let response = self.node.transport.call_json(
            Purpose::Forward,
            id,
            addr,
            "/manage",
            &request,
            FINGERPRINT_TIMEOUT,
        );
        match serde_json::from_slice(&response.await.ok()?) {
            Ok(ManageResponse::Fingerprint(fingerprint)) => Some(fingerprint),
            Ok(_) | Err(_) => None,
        }
    }

    /// Returns the fingerprints of those `members` that respond.
    async fn fetch_fingerprints(
        &self,
        members: &[(NodeId, String)],
        at: Option<i64>,
    ) -> BTreeMap<NodeId, Fingerprint> {
        let requests = members
            .iter()
            .map(|(id, addr)| async move { Some((*id, self.fetch_fingerprint(*id, addr, at).await?)) });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Collects all members' hashes at the latest revision that a quorum of voters has reached, or at this
    /// node's revision if that is lower. Returns `None` if there is no such revision.
    pub(super) async fn compare_hashes(&self) -> Option<Comparison> {
        let membership = self.consensus.raft_status().membership;
        let voters = membership.membership().get_joint_config().clone();
        let members: Vec<_> = membership.nodes().map(|(id, member)| (*id, member.addr.clone())).collect();
        let fingerprints = self.fetch_fingerprints(&members, None).await;
        let revisions = fingerprints.iter().map(|(id, it)| (*id, it.revision)).collect();
        let own = fingerprints.get(&self.node.id())?.revision;
        let revision = common_revision(&voters, &revisions)?.min(own);
        // The hash at an applied revision never changes, so the order of the responses does not matter.
        let fingerprints = self.fetch_fingerprints(&members, Some(revision)).await;
        let is_witness = |it: &Fingerprint| !it.is_unverified && it.release == RELEASE;
        let witnesses = fingerprints.iter().filter(|(_, it)| is_witness(it)).map(|(id, _)| *id).collect();
        let healthy = fingerprints.into_iter().filter(|(_, it)| it.is_healthy);
        let hashes = healthy.filter_map(|(id, it)| Some((id, it.hash?))).collect();
        self.node.health.hash_checks.fetch_add(1, Ordering::Relaxed);
        Some(Comparison { revision, hashes, witnesses, voters })
    }

    /// Returns whether no other voter can serve instead of this node, provided that a quorum including this
    /// node responds. A healthy voter can if this node's log continues from the end of that voter's log.
    pub(super) async fn is_irreplaceable(&self, cached_membership: &CachedMembership) -> bool {
        let fingerprints =
            self.fetch_fingerprints(&cached_membership.other_voter_addrs(self.node.id()), None).await;
        let reachable = fingerprints.keys().copied().chain([self.node.id()]).collect();
        let purged = self.node.log.purged().map_or(0, |purged| purged.index);
        let can_serve = |it: &Fingerprint| it.is_healthy && it.log_end >= purged;
        is_quorum(&cached_membership.voters, &reachable) && !fingerprints.values().any(can_serve)
    }

    /// Returns whether all other voters have the same hash at their latest common revision.
    pub(super) async fn peers_agree(&self, cached_membership: &CachedMembership) -> bool {
        let others = cached_membership.other_voters(self.node.id());
        let members = cached_membership.other_voter_addrs(self.node.id());
        let fingerprints = self.fetch_fingerprints(&members, None).await;
        let Some(revision) = fingerprints.values().map(|it| it.revision).min() else { return false };
        let fingerprints = self.fetch_fingerprints(&members, Some(revision)).await;
        let hashes: BTreeSet<_> =
            fingerprints.values().map(|it| if it.is_healthy { it.hash } else { None }).collect();
        fingerprints.len() == others.len() && hashes.len() == 1 && !hashes.contains(&None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unverified_copies_do_not_count_towards_quorum() {
        let comparison = |hashes: [u64; 3], witnesses: &[NodeId]| Comparison {
            revision: 9,
            hashes: (1..).zip(hashes).filter(|(_, hash)| *hash != 0).collect(),
            witnesses: witnesses.iter().copied().collect(),
            voters: vec![(1..=3).collect()],
        };
        assert_eq!(comparison([8, 7, 7], &[1, 2, 3]).verdict(1), Verdict::Corrupt { expected: 7 });
        // Node 3 copied its state from node 2.
        assert_eq!(comparison([8, 7, 7], &[1, 2]).verdict(1), Verdict::Split);
        assert!(comparison([7, 7, 7], &[1, 2]).confirms(3));
        assert!(comparison([7, 7, 7], &[1]).confirms(3), "no member has a different hash");
        assert!(!comparison([0, 7, 7], &[1, 2]).confirms(3));
    }
}
