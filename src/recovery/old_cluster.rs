//! The cluster that a restored or recovered node is about to replace.
//!
//! If that cluster still has a quorum, it has writes and locks that the node lacks, and a recovered node would fence its
//! members. The node therefore waits until the quorum is gone (`quorum_wait.rs`). It does so only until it has served
//! once, so that members which return later cannot stop the new cluster. Until then, this record is in its directory.

use std::collections::BTreeMap;
use std::fs;

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use serde::{Deserialize, Serialize};

use super::survivor::Survivor;
use crate::members::peers::handshake::HandshakeResponse;
use crate::store::data_dir::{DataDir, Marker, write_atomically};
use crate::store::lineage::{replaced_clusters, restored_from, root_cluster};
use crate::store::repair::inspect::stored_state;

/// Name of the record (JSON).
const FILE_NAME: &str = "old-cluster.json";

/// What a node knows about the cluster that it replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OldCluster {
    /// The node was a member of it, and has been recovered.
    Recovered {
        /// Its id, as 16 hexadecimal digits.
        cluster_id: String,
        /// The peer addresses of its members, including this node.
        members: BTreeMap<NodeId, String>,
    },
    /// The node was restored from a snapshot. The cluster may have been restored or recovered itself since that was taken.
    Restored {
        /// The id of the first cluster in that series. Absent for a snapshot of etcd, which does not say.
        root_id: Option<String>,
        /// See [`restored_from`].
        snapshot: Option<String>,
    },
}

impl OldCluster {
    /// Returns the cluster of `node`.
    pub fn of(node: &Survivor) -> Self {
        let cluster_id = node.cluster_state.cluster_id.to_string();
        Self::Recovered { cluster_id, members: node.report.membership().addrs }
    }

    /// Returns the cluster that the node in `data` must wait for, if it has not served yet. A restored node gets its record
    /// here, because its first start may fail after it has stopped looking restored.
    ///
    /// # Errors
    /// [`StorageError`] if the state is unreadable, or the record cannot be written.
    pub fn pending(data: &DataDir) -> Result<Option<Self>, StorageError> {
        if let Ok(record) = fs::read(data.root().join(FILE_NAME)) {
            return Ok(serde_json::from_slice(&record).ok());
        }
        if !data.needs_force_new_cluster() {
            return Ok(None);
        }

        // A recovery leaves no record if the operator means to replace a running cluster.
        let Some(store) = stored_state(data)? else { return Ok(None) };
        if !replaced_clusters(&store)?.is_empty() {
            return Ok(None);
        }
        let old = Self::Restored { root_id: root_cluster(&store)?, snapshot: restored_from(&store)? };
        old.record(data)?;
        Ok(Some(old))
    }

    /// Makes the node in `data` wait for this cluster. Durable on return.
    pub(super) fn record(&self, data: &DataDir) -> Result<(), StorageError> {
        write_atomically(data.root(), FILE_NAME, &serde_json::to_vec(self).expect("it serializes to JSON"))
    }

    /// Lets the node in `data` start without waiting from now on. Durable on return.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn forget(data: &DataDir) -> Result<(), StorageError> {
        let record = Marker::load(data, FILE_NAME);
        if record.is_set() { record.set(false) } else { Ok(()) }
    }

    /// Returns whether `peer` belongs to this cluster, as seen from the node at `own_addr`.
    pub fn includes(&self, peer: &HandshakeResponse, own_addr: &str) -> bool {
        let Some(their_id) = &peer.cluster_id else { return false };
        let (root_id, snapshot) = match self {
            Self::Recovered { cluster_id, .. } => return their_id == cluster_id,
            Self::Restored { root_id, snapshot } => (root_id, snapshot),
        };

        if peer.membership.as_ref().is_some_and(|it| it.addrs.values().any(|addr| addr == own_addr)) {
            return true;
        }
        // An operator may restore every member. Those are no older than this one.
        if snapshot.is_some() && peer.restored_from == *snapshot {
            return false;
        }
        let their_root = peer.origin.as_ref().map_or(their_id, |origin| &origin.root_id);
        root_id.as_ref().is_none_or(|root_id| root_id == their_root)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_test_support::assert_encoding;
    use serde_json::json;

    use super::*;

    #[test]
    fn old_cluster_is_the_recovered_one_or_any_relative_of_a_snapshot_but_its_twin() {
        let recovered = OldCluster::Recovered { cluster_id: "a".to_owned(), members: BTreeMap::new() };
        let restored = |root_id: Option<&str>| OldCluster::Restored {
            root_id: root_id.map(str::to_owned),
            snapshot: Some("same".to_owned()),
        };
        let olds = [recovered, restored(Some("a")), restored(None)];

        let origin = json!({ "cluster_id": "a", "root_id": "a", "revision": 9 });
        let lists_this_node = json!({ "voters": [[1]], "addrs": { "1": "own:1" }, "index": 1 });
        for (mut peer, expected) in [
            (json!({}), [false; 3]),
            (json!({ "cluster_id": "a" }), [true; 3]),
            (json!({ "cluster_id": "unrelated" }), [false, false, true]),
            (json!({ "cluster_id": "b", "origin": origin }), [false, true, true]),
            (json!({ "cluster_id": "b", "origin": origin, "restored_from": "other" }), [false, true, true]),
            (json!({ "cluster_id": "b", "origin": origin, "restored_from": "same" }), [false; 3]),
            (
                json!({ "cluster_id": "b", "restored_from": "same", "membership": lists_this_node }),
                [false, true, true],
            ),
        ] {
            let common = json!({ "node_id": 2, "initialized": true, "feature_level": 1, "incarnation": "" });
            peer.as_object_mut().unwrap().extend(common.as_object().unwrap().clone());
            let handshake = serde_json::from_value(peer.clone()).unwrap();
            assert_eq!(olds.each_ref().map(|old| old.includes(&handshake, "own:1")), expected, "{peer}");
        }
    }

    #[test]
    fn old_cluster_keeps_its_encoding() {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::open(root.path(), 1).unwrap();
        let id = || "00000000000000ab".to_owned();
        let olds = [
            OldCluster::Recovered {
                cluster_id: id(),
                members: BTreeMap::from([(2, "kv2:21002".to_owned())]),
            },
            OldCluster::Restored { root_id: Some(id()), snapshot: Some("5-00000000000000cd".to_owned()) },
            OldCluster::Restored { root_id: None, snapshot: None },
        ];

        let written = olds.map(|old| {
            old.record(&data).unwrap();
            assert_eq!(OldCluster::pending(&data).unwrap(), Some(old));
            fs::read(root.path().join("old-cluster.json")).unwrap()
        });
        assert_encoding("old-cluster", 1, written);
    }
}
