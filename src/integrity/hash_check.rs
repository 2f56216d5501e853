//! Comparisons: asks the members what their data is at one revision.
//!
//! Only the hash over the keys' changes is compared. The hash over users and roles in a node's status is one
//! of the present alone, and two answers are never of the same moment.
//!
//! Members that agree prove something only if each of them came to its data by itself, and in the same way as
//! this node. Such members are the witnesses.
//!
//! The revision is the newest that a majority of the voters has. A member that has compacted it or not
//! reached it gives no answer, and one that lost its folder counts only once it has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;

use super::Integrity;
use super::hash_verdict::{Verdict, common_revision, is_majority, judge};
use crate::NodeId;
use crate::deadline::Deadline;
use crate::memory_budget::Holder;
use crate::openraft_network::forward::{Fingerprint, ManageRequest, ManageResponse};
use crate::openraft_network::transport::Purpose;
use crate::store::data_dir::membership_cache::Roster;

/// How long a member may take to say what its data is.
const PATIENCE: Duration = Duration::from_secs(2);
/// The release of this node. Another one may have a fault that makes it apply something else.
const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The answers of one round.
#[derive(Debug)]
pub(super) struct Comparison {
    /// The revision that they are for.
    pub(super) revision: i64,
    /// The hashes of those that answered, and whose data counts.
    pub(super) hashes: BTreeMap<NodeId, u64>,
    /// Members of this release whose data is no copy of another's.
    witnesses: BTreeSet<NodeId>,
    voters: Vec<BTreeSet<NodeId>>,
}

impl Comparison {
    /// The verdict of node `me`.
    pub(super) fn verdict(&self, me: NodeId) -> Verdict {
        let verdict = judge(me, &self.voters, &self.hashes);
        if let Verdict::Damaged { right } = verdict
            && !self.is_witnessed(right)
        {
            return Verdict::Split;
        }
        verdict
    }

    /// True if a majority of the voters has come to this hash by itself.
    fn is_witnessed(&self, hash: u64) -> bool {
        let has_it = |id: &&NodeId| self.hashes.get(*id) == Some(&hash);
        is_majority(&self.voters, &self.witnesses.iter().filter(has_it).copied().collect())
    }

    /// True if the data of node `me` is right although it is a copy, where all that answered have the same.
    pub(super) fn confirms(&self, me: NodeId) -> bool {
        let mut voters = self.voters.iter().flatten();
        self.hashes.get(&me).is_some_and(|mine| self.is_witnessed(*mine))
            || voters.all(|id| self.hashes.contains_key(id))
    }

    /// The members that agree with each other, for people. It names no hash, since every user may read it.
    pub(super) fn camps(&self) -> String {
        let mut camps = BTreeMap::<u64, Vec<NodeId>>::new();
        for (id, hash) in &self.hashes {
            camps.entry(*hash).or_default().push(*id);
        }
        let camps: BTreeSet<_> = camps.values().map(|nodes| format!("nodes {nodes:?}")).collect();
        Vec::from_iter(camps).join(" against ")
    }
}

impl Integrity {
    /// The fingerprint of this node's data, at the revision `at` if that is asked for.
    pub(crate) async fn fingerprint(&self, at: Option<i64>) -> Fingerprint {
        let hash = match at {
            Some(at) => self
                .node
                .scan(Holder::default(), Deadline::after(PATIENCE), move |store, _| store.hash_at(at))
                .await
                .ok(),
            None => None,
        };
        Fingerprint {
            revision: self.node.revision(),
            hash,
            is_healthy: self.node.is_sound(),
            is_unverified: self.node.store.is_copy(),
            log_end: self.node.log.end().map_or(0, |end| end.index),
            release: RELEASE.to_owned(),
        }
    }

    /// The fingerprint of member `id`; `None` if it does not answer.
    async fn fingerprint_of(&self, id: NodeId, addr: &str, at: Option<i64>) -> Option<Fingerprint> {
        if id == self.node.id() {
            return Some(self.fingerprint(at).await);
        }
        let request = ManageRequest::Fingerprint { at };
        let asking = self.node.transport.ask(Purpose::Forward, id, addr, "/manage", &request, PATIENCE);
        match serde_json::from_slice(&asking.await.ok()?) {
            Ok(ManageResponse::Fingerprint(fingerprint)) => Some(fingerprint),
            Ok(_) | Err(_) => None,
        }
    }

    /// Asks these members, and answers for those that say it.
    async fn fingerprints(
        &self,
        members: &[(NodeId, String)],
        at: Option<i64>,
    ) -> BTreeMap<NodeId, Fingerprint> {
        let asked = members
            .iter()
            .map(|(id, addr)| async move { Some((*id, self.fingerprint_of(*id, addr, at).await?)) });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Asks all members what their data is at the newest revision that a majority of the voters has, or at
    /// this node's own if that is earlier. `None` if nobody knows one.
    pub(super) async fn compare(&self) -> Option<Comparison> {
        let membership = self.consensus.view().membership;
        let voters = membership.membership().get_joint_config().clone();
        let members: Vec<_> = membership.nodes().map(|(id, member)| (*id, member.addr.clone())).collect();
        let told = self.fingerprints(&members, None).await;
        let revisions = told.iter().map(|(id, it)| (*id, it.revision)).collect();
        let own = told.get(&self.node.id())?.revision;
        let revision = common_revision(&voters, &revisions)?.min(own);
        // A settled revision stays as it is, so that it does not matter who answers first.
        let told = self.fingerprints(&members, Some(revision)).await;
        let is_witness = |it: &Fingerprint| !it.is_unverified && it.release == RELEASE;
        let witnesses = told.iter().filter(|(_, it)| is_witness(it)).map(|(id, _)| *id).collect();
        let sound = told.into_iter().filter(|(_, it)| it.is_healthy);
        let hashes = sound.filter_map(|(id, it)| Some((id, it.hash?))).collect();
        self.node.soundness.comparisons.fetch_add(1, Ordering::Relaxed);
        Some(Comparison { revision, hashes, witnesses, voters })
    }

    /// True if no other voter of `roster` could serve in this node's place, as far as a majority tells that
    /// answers, this node among them. One whose data is sound can if the log of this one leads on from there.
    pub(super) async fn is_needed(&self, roster: &Roster) -> bool {
        let told = self.fingerprints(&roster.members_besides(self.node.id()), None).await;
        let present = told.keys().copied().chain([self.node.id()]).collect();
        let purged = self.node.log.purged().map_or(0, |purged| purged.index);
        let can_serve = |it: &Fingerprint| it.is_healthy && it.log_end >= purged;
        is_majority(&roster.voters, &present) && !told.values().any(can_serve)
    }

    /// True if all voters of `roster` besides this node have the same data, at the newest revision that they
    /// have in common.
    pub(super) async fn do_others_agree(&self, roster: &Roster) -> bool {
        let others = roster.voters_besides(self.node.id());
        let members = roster.members_besides(self.node.id());
        let told = self.fingerprints(&members, None).await;
        let Some(revision) = told.values().map(|it| it.revision).min() else { return false };
        let told = self.fingerprints(&members, Some(revision)).await;
        let hashes: BTreeSet<_> = told.values().map(|it| it.hash.filter(|_| it.is_healthy)).collect();
        told.len() == others.len() && hashes.len() == 1 && !hashes.contains(&None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_damaged_data_outvote_nobody_until_they_are_confirmed() {
        let comparison = |hashes: [u64; 3], witnesses: &[NodeId]| Comparison {
            revision: 9,
            hashes: (1..).zip(hashes).filter(|(_, hash)| *hash != 0).collect(),
            witnesses: witnesses.iter().copied().collect(),
            voters: vec![(1..=3).collect()],
        };
        assert_eq!(comparison([8, 7, 7], &[1, 2, 3]).verdict(1), Verdict::Damaged { right: 7 });
        // The third was sent everything by the second.
        assert_eq!(comparison([8, 7, 7], &[1, 2]).verdict(1), Verdict::Split);
        assert!(comparison([7, 7, 7], &[1, 2]).confirms(3));
        assert!(comparison([7, 7, 7], &[1]).confirms(3), "nobody has anything else");
        assert!(!comparison([0, 7, 7], &[1, 2]).confirms(3));
    }
}
