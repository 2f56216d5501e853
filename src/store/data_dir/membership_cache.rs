//! The members, noted in the data folder: for a start at which damage keeps the state from saying them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use openraft::impls::leader_id_adv::LeaderId;
use serde::{Deserialize, Serialize};

use super::{DataDir, write_atomically};
use crate::error::StorageError;
use crate::{LogId, Member, Membership, NodeId, StoredMembership};

/// The file with the note (JSON).
const NOTE: &str = "membership.json";

/// The members as the node last knew them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// The voters: two sets while one takes the place of the other.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The address at which peers reach each member.
    pub addrs: BTreeMap<NodeId, String>,
    /// Index of the log entry that says so.
    pub index: u64,
}

impl Roster {
    /// The members that `membership` names.
    pub fn of(membership: &StoredMembership) -> Self {
        Self {
            voters: membership.membership().get_joint_config().clone(),
            addrs: membership.nodes().map(|(id, member)| (*id, member.addr.clone())).collect(),
            index: membership.log_id().map_or(0, |log_id| log_id.index),
        }
    }

    /// The voters besides `node`.
    pub fn voters_besides(&self, node: NodeId) -> BTreeSet<NodeId> {
        self.voters.iter().flatten().copied().filter(|voter| *voter != node).collect()
    }

    /// The same with their addresses.
    pub fn members_besides(&self, node: NodeId) -> Vec<(NodeId, String)> {
        let others = self.voters_besides(node);
        let addrs = self.addrs.iter().filter(|(id, _)| others.contains(*id));
        addrs.map(|(id, addr)| (*id, addr.clone())).collect()
    }

    /// The note in the folder; `None` if there is none that can be understood.
    pub fn stored(data: &DataDir) -> Option<Self> {
        serde_json::from_slice(&fs::read(data.root().join(NOTE)).ok()?).ok()
    }

    /// Writes the note. Durable when this returns.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn store(&self, data: &DataDir) -> Result<(), StorageError> {
        let text = serde_json::to_string(self).expect("a list of members has a JSON form");
        write_atomically(data.root(), NOTE, text.as_bytes())
    }

    /// The same as Raft has it, for `node`, which has nothing else that would tell. `None` if there is nobody.
    pub fn into_membership(self, node: NodeId) -> Option<StoredMembership> {
        let members: BTreeMap<_, _> =
            self.addrs.into_iter().map(|(id, addr)| (id, Member { addr })).collect();
        let membership = Membership::new(self.voters, members).ok()?;
        // Only its place in the log is known.
        let log_id = LogId::new(LeaderId { term: 0, node_id: node }, self.index);
        Some(StoredMembership::new(Some(log_id), membership))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_of_the_members_is_read_back_as_it_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), 1).unwrap();
        assert_eq!(Roster::stored(&data), None);
        let roster = Roster {
            voters: vec![BTreeSet::from([1, 2, 3])],
            addrs: (1..=3).map(|id| (id, format!("10.0.0.{id}:21001"))).collect(),
            index: 7,
        };
        roster.store(&data).unwrap();
        assert_eq!(Roster::stored(&data), Some(roster));
    }
}
