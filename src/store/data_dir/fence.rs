//! The fence, which keeps a member of a replaced cluster from running.
//!
//! A member that learns of the replacement (`members/fencing/mod.rs`) writes `FENCED`, and does not start again.
//! Lifting the fence renames that file after the new cluster, which can then no longer fence the node.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use serde::{Deserialize, Serialize};

use super::{DataDir, DataDirError, sync_dir, write_atomically};

const FENCED: &str = "FENCED";

/// Why a node is fenced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display(
    "node {node_id} at {addr} belongs to the recovered cluster {cluster_id}, which has replaced this node's"
)]
pub struct Fence {
    /// The member of the new cluster.
    pub node_id: NodeId,
    /// The address at which it responded.
    pub addr: String,
    /// The new cluster's id, as 16 hexadecimal digits.
    pub cluster_id: String,
}

impl DataDir {
    /// Drops the node's fence during a [recovery](Self::begin_recovery). Durable on return, and idempotent.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn drop_fence(&self) -> Result<(), StorageError> {
        let path = self.root.join(FENCED);
        if path.exists() {
            fs::remove_file(&path).map_err(|error| StorageError::file("removing", &path, &error))?;
            sync_dir(&self.root)?;
        }
        Ok(())
    }

    /// Keeps the node from starting. Durable on return.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn fence(&self, fence: &Fence) -> Result<(), StorageError> {
        write_atomically(
            &self.root,
            FENCED,
            &serde_json::to_vec_pretty(fence).expect("a fence serializes to JSON"),
        )
    }

    /// Lifts the node's fence and returns it, or `None` if it has none. Durable on return.
    ///
    /// # Errors
    /// [`DataDirError::Storage`] on I/O errors, or if the fence cannot be parsed.
    pub fn lift_fence(&self) -> Result<Option<Fence>, DataDirError> {
        let Some(fence) = read(&self.root)? else { return Ok(None) };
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
    match read(root)? {
        Some(fence) => Err(DataDirError::Fenced { path: root.to_owned(), fence }),
        None => Ok(()),
    }
}

fn read(root: &Path) -> Result<Option<Fence>, StorageError> {
    let path = root.join(FENCED);
    match fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::file("reading", &path, &error)),
    }
}
