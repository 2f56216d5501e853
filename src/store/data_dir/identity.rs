//! The file `IDENTITY` of a data folder: which node owns the folder, and to which cluster that node belongs.
//!
//! It is replaced before the node acts on a change of it, so that no restart forgets one. A file of a newer
//! format is refused by the number alone, whatever else it holds.

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::atomic_write::write_atomically;
use super::{DataDirError, FORMAT};
use crate::error::StorageError;
use crate::{LogId, NodeId};

/// The identity that a folder had before it was recovered.
pub(super) const FORMER_IDENTITY: &str = "IDENTITY.old";

/// Identifies a cluster: a random number that its first node draws at `init`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, derive_more::Display)]
#[display("{_0:016x}")]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// An id that no other cluster has.
    ///
    /// # Errors
    /// When the system has no random number.
    pub fn random() -> io::Result<Self> {
        let id = getrandom::u64()
            .map_err(|error| io::Error::other(format!("no random number for the cluster id: {error}")))?;
        // Zero stands for "unreadable" where ids are parsed.
        Ok(Self(id.max(1)))
    }
}

impl std::str::FromStr for ClusterId {
    type Err = std::num::ParseIntError;

    fn from_str(s: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(s, 16).map(Self)
    }
}

/// The content of the file.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Identity {
    pub(super) format: u32,
    pub(super) node_id: NodeId,
    #[serde(default)]
    pub(super) cluster_id: Option<String>,
    /// True if the cluster id came from a peer rather than from this node's `init`.
    #[serde(default)]
    pub(super) joined: bool,
    /// See [`Belonging::vote_after`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) vote_after: Option<LogPosition>,
    /// See [`DataDir::refounds`](super::DataDir::refounds).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) force_new_cluster: bool,
    /// See [`DataDir::begin_recovery`](super::DataDir::begin_recovery).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) recovery_in_progress: bool,
}

impl Identity {
    pub(super) fn of(node_id: NodeId, belonging: Option<Belonging>) -> Self {
        Self {
            format: FORMAT,
            node_id,
            cluster_id: belonging.map(|it| it.cluster_id.to_string()),
            joined: belonging.is_some_and(|it| it.adopted),
            vote_after: belonging.and_then(|it| it.vote_after),
            force_new_cluster: false,
            recovery_in_progress: false,
        }
    }

    /// The node's place in a cluster. `root` is the folder in which the file lies.
    pub(super) fn belonging(&self, root: &Path) -> Result<Option<Belonging>, DataDirError> {
        let Some(text) = &self.cluster_id else { return Ok(None) };
        let cluster_id = text.parse::<ClusterId>().map_err(|error| DataDirError::Damaged {
            path: root.join("IDENTITY"),
            reason: format!("cluster id {text:?}: {error}"),
        })?;
        Ok(Some(Belonging { cluster_id, adopted: self.joined, vote_after: self.vote_after }))
    }
}

/// A place in the log of a cluster.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display("entry {index} of term {term}")]
pub struct LogPosition {
    /// The term of the leader that wrote there.
    pub term: u64,
    /// The index.
    pub index: u64,
}

impl From<LogId> for LogPosition {
    fn from(log_id: LogId) -> Self {
        Self { term: log_id.committed_leader_id().term, index: log_id.index }
    }
}

/// The node's place in a cluster, as the folder says it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Belonging {
    /// The cluster.
    pub cluster_id: ClusterId,
    /// True if a peer gave the id, rather than this node's own `init`.
    pub adopted: bool,
    /// The position that the leader named when the node joined with an empty directory or was found to have
    /// lost entries, until its own log has got there. Until then the node may lack what it once acknowledged.
    pub vote_after: Option<LogPosition>,
}

/// Makes `root`, which holds a whole state, the data folder of node `node_id`: at its next start the
/// node makes a new cluster of it, whose only member it is. Durable when this returns.
///
/// # Errors
/// When the file system refuses.
pub fn refound_at_start(root: &Path, node_id: NodeId) -> Result<(), StorageError> {
    write_identity(root, &Identity { force_new_cluster: true, ..Identity::of(node_id, None) })
}

/// The cluster that the folder `root` had belonged to before it was recovered, if it was.
pub(super) fn former_cluster(root: &Path) -> Option<ClusterId> {
    let former = read_identity(&root.join(FORMER_IDENTITY)).ok()?;
    former.belonging(root).ok()?.map(|it| it.cluster_id)
}

pub(super) fn read_identity(path: &Path) -> Result<Identity, DataDirError> {
    #[derive(Deserialize)]
    struct FormatOnly {
        format: u32,
    }
    let damaged = |reason: String| DataDirError::Damaged { path: path.into(), reason };
    let text = fs::read_to_string(path).map_err(|error| damaged(error.to_string()))?;
    // A newer release may have added fields: look at the version before them.
    let FormatOnly { format } = serde_json::from_str(&text).map_err(|error| damaged(error.to_string()))?;
    if format > FORMAT {
        let root = path.parent().unwrap_or(path);
        return Err(DataDirError::Newer { path: root.into(), found: format });
    }
    serde_json::from_str(&text).map_err(|error| damaged(error.to_string()))
}

pub(super) fn write_identity(root: &Path, identity: &Identity) -> Result<(), StorageError> {
    let text = serde_json::to_string_pretty(identity).expect("an identity has a JSON form");
    write_atomically(root, "IDENTITY", text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::data_dir::DataDir;

    #[test]
    fn a_newer_folder_is_refused_even_with_unknown_fields() {
        let tmp = tempfile::tempdir().unwrap();
        fs::write(tmp.path().join("IDENTITY"), r#"{"format":9,"node_id":1,"shards":3}"#).unwrap();
        assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::Newer { found: 9, .. })));
    }

    #[test]
    fn a_damaged_identity_is_refused() {
        let tmp = tempfile::tempdir().unwrap();
        drop(DataDir::open(tmp.path(), 1).unwrap());
        fs::write(tmp.path().join("IDENTITY"), "{").unwrap();
        assert!(matches!(DataDir::open(tmp.path(), 1), Err(DataDirError::Damaged { .. })));
    }

    #[test]
    fn a_recovered_folder_knows_which_cluster_it_has_left() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(tmp.path(), 1).unwrap();
        dir.found(ClusterId(7)).unwrap();
        // As a node that was to be alone and was.
        dir.note_alone().unwrap();
        drop(dir);
        let dir = DataDir::open(tmp.path(), 1).unwrap();
        assert!(!dir.has_left(ClusterId(7)) && !dir.has_left(ClusterId(8)));
        dir.begin_recovery().unwrap();
        drop(dir);
        refound_at_start(tmp.path(), 1).unwrap();
        let dir = DataDir::open(tmp.path(), 1).unwrap();
        dir.found(ClusterId(8)).unwrap();
        assert!(dir.has_left(ClusterId(7)) && !dir.has_left(ClusterId(8)));
    }
}
