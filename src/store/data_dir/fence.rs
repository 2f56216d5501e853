//! The files of both sides of a fence, which keeps the members of a replaced cluster from running.
//!
//! A recovered node lists the clusters that it has replaced in `replaced.json`. A member that learns of this
//! (`members/fencing/mod.rs`) writes `FENCED`, and does not start again. Lifting the fence renames that file after the
//! new cluster, which can then no longer fence the node.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{DataDir, DataDirError, sync_dir, write_atomically};
use crate::NodeId;
use crate::error::StorageError;

const REPLACED: &str = "replaced.json";
const FENCED: &str = "FENCED";

/// A cluster whose members a recovered node fences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedCluster {
    /// Its id, as 16 hexadecimal digits.
    pub cluster_id: String,
    /// The last members that the node knew, among which it was a voter unless `is_explicit`.
    pub members: BTreeSet<NodeId>,
    /// Log index of that membership.
    pub membership_index: u64,
    /// Whether the operator asked for fencing whatever the node's role, and even of members that it did not know.
    pub is_explicit: bool,
}

/// Why a node is fenced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display(
    "node {node_id} at {addr} was recovered, and has replaced this node's cluster with cluster {cluster_id}"
)]
pub struct Fence {
    /// The recovered node.
    pub node_id: NodeId,
    /// The address at which it responded.
    pub addr: String,
    /// The new cluster's id, as 16 hexadecimal digits.
    pub cluster_id: String,
}

impl DataDir {
    /// Returns the clusters whose members this node fences, as of when the directory was opened.
    pub fn replaced_clusters(&self) -> &[ReplacedCluster] {
        &self.replaced_clusters
    }

    /// Records during a [recovery](Self::begin_recovery) that the node fences the members of `cluster`, if there is
    /// one, and drops the node's own fence. Durable on return, and idempotent.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn record_replacement(&self, cluster: Option<ReplacedCluster>) -> Result<(), StorageError> {
        let path = self.root.join(FENCED);
        if path.exists() {
            fs::remove_file(&path).map_err(|error| StorageError::file("removing", &path, &error))?;
            sync_dir(&self.root)?;
        }
        let Some(cluster) = cluster else { return Ok(()) };
        let earlier = self.replaced_clusters.iter().filter(|it| it.cluster_id != cluster.cluster_id);
        write(&self.root, REPLACED, &earlier.chain([&cluster]).collect::<Vec<_>>())
    }

    /// Keeps the node from starting. Durable on return.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn fence(&self, fence: &Fence) -> Result<(), StorageError> {
        write(&self.root, FENCED, fence)
    }

    /// Lifts the node's fence and returns it, or `None` if it has none. Durable on return.
    ///
    /// # Errors
    /// [`DataDirError::Storage`] on I/O errors, or if the fence cannot be parsed.
    pub fn lift_fence(&self) -> Result<Option<Fence>, DataDirError> {
        let Some(fence) = read(&self.root, FENCED)? else { return Ok(None) };
        let path = self.root.join(FENCED);
        fs::rename(&path, self.lifted_path(&fence))
            .map_err(|error| StorageError::file("renaming", &path, &error))?;
        sync_dir(&self.root)?;
        Ok(Some(fence))
    }

    /// Returns whether an operator has lifted a fence by the same cluster.
    pub fn has_lifted(&self, fence: &Fence) -> bool {
        self.lifted_path(fence).exists()
    }

    fn lifted_path(&self, fence: &Fence) -> PathBuf {
        // The id came from the network.
        let id: String = fence.cluster_id.chars().filter(char::is_ascii_hexdigit).take(16).collect();
        self.root.join(format!("{FENCED}.lifted-{id}"))
    }
}

/// Fails with [`DataDirError::Fenced`] if the node in `root` is fenced.
pub(super) fn ensure_not_fenced(root: &Path) -> Result<(), DataDirError> {
    read(root, FENCED)?.map_or(Ok(()), |fence| Err(DataDirError::Fenced { path: root.to_owned(), fence }))
}

/// Reads the clusters that the node in `root` has replaced. A node can serve without knowing them.
pub(super) fn read_replaced(root: &Path) -> Vec<ReplacedCluster> {
    let warn = |error: &StorageError| {
        tracing::warn!(code = "metadata_unreadable", %error, "this node cannot fence its former members");
    };
    read(root, REPLACED).inspect_err(warn).ok().flatten().unwrap_or_default()
}

fn read<T: DeserializeOwned>(root: &Path, name: &str) -> Result<Option<T>, StorageError> {
    let path = root.join(name);
    match fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::file("reading", &path, &error)),
    }
}

fn write(root: &Path, name: &str, value: &impl Serialize) -> Result<(), StorageError> {
    write_atomically(root, name, &serde_json::to_vec_pretty(value).expect("the value serializes to JSON"))
}
