//! Membership cache in the data directory, for starting when the state is too corrupt to provide the
//! membership.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use openraft::impls::leader_id_adv::LeaderId;
use serde::{Deserialize, Serialize};

use super::{DataDir, write_atomically};
use crate::raft_types::checked_membership;
use crate::{LogId, Member, StoredMembership};

/// Name of the cache file (JSON).
const FILE_NAME: &str = "membership.json";

/// The last membership known to this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedMembership {
    /// The voter sets: two during joint consensus.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The peer address of each member.
    pub addrs: BTreeMap<NodeId, String>,
    /// Log index of the membership entry.
    pub index: u64,
}

impl CachedMembership {
    /// Converts from Raft's membership.
    pub fn from_membership(membership: &StoredMembership) -> Self {
        Self {
            voters: membership.membership().get_joint_config().clone(),
            addrs: membership.nodes().map(|(id, member)| (*id, member.addr.clone())).collect(),
            index: membership.log_id().map_or(0, |log_id| log_id.index),
        }
    }

    /// Returns whether `node` is in any voter set.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&node))
    }

    /// Returns whether `nodes` include a majority of each voter set, and there is one.
    pub fn is_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let is_majority = |voters: &BTreeSet<NodeId>| 2 * voters.intersection(nodes).count() > voters.len();
        !self.voters.is_empty() && self.voters.iter().all(is_majority)
    }

    /// Returns the voters other than `node`.
    pub fn other_voters(&self, node: NodeId) -> BTreeSet<NodeId> {
        self.voters.iter().flatten().copied().filter(|voter| *voter != node).collect()
    }

    /// Returns the voters other than `node`, with their addresses.
    pub fn other_voter_addrs(&self, node: NodeId) -> Vec<(NodeId, String)> {
        let others = self.other_voters(node);
        let addrs = self.addrs.iter().filter(|(id, _)| others.contains(*id));
        addrs.map(|(id, addr)| (*id, addr.clone())).collect()
    }

    /// Loads the cache, or returns `None` if it is missing or cannot be parsed.
    pub fn load(data: &DataDir) -> Option<Self> {
        serde_json::from_slice(&fs::read(data.root().join(FILE_NAME)).ok()?).ok()
    }

    /// Saves the cache. Durable on return.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn save(&self, data: &DataDir) -> Result<(), StorageError> {
        let text = serde_json::to_string(self).expect("a membership serializes to JSON");
        write_atomically(data.root(), FILE_NAME, text.as_bytes())
    }

    /// Converts to Raft's membership, for a `node` that has no other source. Returns `None` if Raft rejects
    /// it as invalid.
    pub fn into_membership(self, node: NodeId) -> Option<StoredMembership> {
        let members: BTreeMap<_, _> =
            self.addrs.into_iter().map(|(id, addr)| (id, Member { addr })).collect();
        let membership = checked_membership(self.voters, members).ok()?;
        // Only the index of the log id is known.
        let log_id = LogId::new(LeaderId { term: 0, node_id: node }, self.index);
        Some(StoredMembership::new(Some(log_id), membership))
    }
}

/// The file in which the members' peer URLs are cached.
const PEER_URLS_FILE: &str = "peer-urls.json";

/// Returns the cached peer URLs by member; none if the file is missing or unreadable.
pub fn load_peer_urls(data: &DataDir) -> BTreeMap<NodeId, Vec<String>> {
    let text = fs::read(data.root().join(PEER_URLS_FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Caches the members' peer URLs, for a start at which the state is too corrupt to provide them.
///
/// # Errors
/// [`StorageError`] if the file cannot be written.
pub fn save_peer_urls(data: &DataDir, urls: &BTreeMap<NodeId, Vec<String>>) -> Result<(), StorageError> {
    let text = serde_json::to_vec(urls).expect("ids and strings serialize to JSON");
    write_atomically(data.root(), PEER_URLS_FILE, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_membership_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), 1).unwrap();
        assert_eq!(CachedMembership::load(&data), None);
        let cached = CachedMembership {
            voters: vec![BTreeSet::from([1, 2, 3])],
            addrs: (1..=3).map(|id| (id, format!("10.0.0.{id}:21001"))).collect(),
            index: 7,
        };
        cached.save(&data).unwrap();
        assert_eq!(CachedMembership::load(&data), Some(cached));
    }
}
