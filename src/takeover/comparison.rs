//! Compares the members' copies of etcd's keys, because bbolt has no checksums and a takeover copies one to all.
//!
//! The members stop at different revisions. Each reports its hash at every one of them that it has, and they are compared
//! from the lowest on, which most members have. The higher ones cover the writes that a lagging member lacks.
//!
//! - A member that differs from the majority of those compared is *outvoted*, and has no say at later revisions.
//! - Members that differ without a majority are *disputed*, until they agree with a majority of the whole cluster.
//! - A member without a hash is neither trusted less, nor counted against another.
//!
//! There is no result until all hashes are known. They follow from etcd's files, so every member reaches the same result
//! in every round, and after every restart.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_core::NodeId;

use crate::members::peers::takeover_status::{REMOVAL_ADVICE, TakeoverStatus};

/// A member's copy of etcd's data.
pub(super) struct Replica<'a> {
    pub(super) id: NodeId,
    pub(super) name: &'a str,
    pub(super) status: &'a TakeoverStatus,
}

impl Replica<'_> {
    fn hash_at(&self, revision: i64) -> Option<u64> {
        *self.status.hashes.as_ref()?.get(&revision)?
    }

    fn is_hashing(&self, all: &[Replica<'_>]) -> bool {
        let Some(hashes) = &self.status.hashes else { return false };
        revisions_to_hash(self.status, all).iter().any(|revision| !hashes.contains_key(revision))
    }
}

/// Returns the revisions at which the member with `status` must report its hash.
pub(super) fn revisions_to_hash(status: &TakeoverStatus, all: &[Replica<'_>]) -> BTreeSet<i64> {
    // Restored members have the same digest, or the takeover does not get this far.
    if all.len() == 1 || status.position.restored_digest.is_some() {
        return BTreeSet::new();
    }
    let revisions = all.iter().map(|it| it.status.position.revision);
    revisions.filter(|revision| *revision <= status.position.revision).collect()
}

/// Which copies differ.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    outvoted: BTreeSet<NodeId>,
    disputed: BTreeSet<NodeId>,
    differences: Vec<String>,
}

impl Comparison {
    /// Compares `all` members.
    ///
    /// # Errors
    /// A message that names the members whose hashes are not known yet.
    pub(super) fn of(all: &[Replica<'_>]) -> Result<Self, String> {
        let hashing: Vec<_> = all.iter().filter(|it| it.is_hashing(all)).collect();
        if !hashing.is_empty() {
            return Err(format!("waiting for {} to hash etcd's keys; see the log there", names(&hashing)));
        }

        let mut comparison = Self::default();
        let revisions: BTreeSet<_> = all.iter().map(|it| it.status.position.revision).collect();
        for revision in revisions {
            comparison.compare_at(revision, all);
        }
        Ok(comparison)
    }

    fn compare_at(&mut self, revision: i64, all: &[Replica<'_>]) {
        let mut compared = Vec::new();
        let mut by_hash = BTreeMap::<u64, Vec<_>>::new();
        for replica in all {
            if let Some(hash) = replica.hash_at(revision)
                && !self.outvoted.contains(&replica.id)
            {
                compared.push(replica);
                by_hash.entry(hash).or_default().push(replica);
            }
        }
        if compared.is_empty() {
            return;
        }

        let Some(majority) = by_hash.values().find(|group| 2 * group.len() > compared.len()) else {
            self.disputed.extend(compared.iter().map(|it| it.id));
            self.differences.push(format!(
                "the data of {} differs at revision {revision}, and no majority agrees",
                names(&compared)
            ));
            return;
        };
        let agrees = |id: NodeId| majority.iter().any(|it| it.id == id);
        if 2 * majority.len() > all.len() {
            self.disputed.retain(|id| !agrees(*id));
        }

        let minority: Vec<_> = compared.into_iter().filter(|it| !agrees(it.id)).collect();
        if !minority.is_empty() {
            self.outvoted.extend(minority.iter().map(|it| it.id));
            self.differences.push(format!(
                "the data of {} differs from that of {} at revision {revision}",
                names(&minority),
                names(majority)
            ));
        }
    }

    /// Returns whether the copy of member `id` may be the source.
    pub(super) fn trusts(&self, id: NodeId) -> bool {
        !self.outvoted.contains(&id) && !self.disputed.contains(&id)
    }

    /// Describes the differences. The text is empty if there are none.
    pub(super) fn describe(&self) -> String {
        self.differences.join("; ")
    }

    /// Returns why the members wait if no trusted copy is complete, and what to do.
    pub(super) fn blocker(&self) -> String {
        let advice = if self.disputed.is_subset(&self.outvoted) {
            "To go on without the member that differs"
        } else {
            "To find the wrong member, start etcd on all members, and run `etcd check-takeover` or compare their keys with `etcdctl get --consistency s`. To go on without it"
        };
        format!(
            "{}, and no other member is known to have every acknowledged write. {advice}, {REMOVAL_ADVICE}",
            self.describe()
        )
    }
}

fn names(replicas: &[&Replica<'_>]) -> String {
    let mut names: Vec<_> = replicas.iter().map(|it| it.name).collect();
    names.sort_unstable();
    names.join(", ")
}
