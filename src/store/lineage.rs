//! The lineage of a cluster: the clusters whose state it continues, through restores and recoveries.
//!
//! It is recorded in the state before the cluster starts, so every member receives it. The handshake and the archiver
//! read it.

use std::collections::BTreeSet;

use kvorum_core::NodeId;
use kvorum_core::codec::{read_versioned, versioned};
use kvorum_core::error::StorageError;
use kvorum_mvcc::{OLDEST_REVISION, Store};
use serde::{Deserialize, Serialize};

/// Metadata key that names the archive of the cluster whose state this one was bootstrapped from.
const FORMER_ARCHIVE_KEY: &str = "former";
/// Metadata key that names the first cluster in a series of restores and recoveries.
const ROOT_CLUSTER_KEY: &str = "root";
/// Metadata key of the [`ReplacedCluster`]s, as JSON.
const REPLACED_KEY: &str = "replaced";
/// Metadata key that identifies the state that a restore has started this cluster from.
const RESTORED_FROM_KEY: &str = "restored_from";
const FORMER_VERSION: u8 = 1;

/// A cluster that a recovery has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedCluster {
    /// Its id, as 16 hexadecimal digits.
    pub cluster_id: String,
    /// The member that was recovered.
    pub survivor: NodeId,
    /// The last members that the survivor knew, if it was a voter among them; otherwise empty.
    pub members: BTreeSet<NodeId>,
    /// Log index of that membership.
    pub membership_index: u64,
    /// Whether the operator asked for fencing whatever the survivor's role, and even of members that it did not know.
    pub is_explicit: bool,
}

/// Records in the initial state of a new cluster that its earlier history is in the archive `former`, which
/// is usually the former cluster's id. All members receive it with the state. That cluster also becomes the
/// [root](root_cluster), unless it had one.
///
/// A recovery adds the cluster that it has `replaced` to the [earlier ones](replaced_clusters). A restore replaces
/// none, and drops those.
///
/// # Errors
/// [`StorageError`] if storage fails.
pub fn set_former_archive(
    store: &Store,
    former: &str,
    replaced: Option<ReplacedCluster>,
) -> Result<(), StorageError> {
    let mut clusters = replaced_clusters(store)?;
    clusters.retain(|earlier| replaced.as_ref().is_some_and(|it| it.cluster_id != earlier.cluster_id));
    clusters.extend(replaced);
    let root = root_cluster(store)?.unwrap_or_else(|| cluster_of(former).to_owned());
    let mut session = store.begin();
    session.set_meta(FORMER_ARCHIVE_KEY, versioned(FORMER_VERSION, &former.to_owned()));
    session.set_meta(ROOT_CLUSTER_KEY, versioned(FORMER_VERSION, &root));
    session.set_meta(REPLACED_KEY, serde_json::to_vec(&clusters).expect("the list serializes to JSON"));
    session.commit().map(drop)
}

/// Returns the clusters that this one has replaced through recoveries, since its last restore.
///
/// # Errors
/// [`StorageError`] if storage fails or the value cannot be decoded.
pub fn replaced_clusters(store: &Store) -> Result<Vec<ReplacedCluster>, StorageError> {
    let Some(stored) = store.meta(REPLACED_KEY)? else { return Ok(Vec::new()) };
    serde_json::from_slice(&stored).map_err(|error| StorageError::Database {
        action: "reading the replaced clusters",
        reason: error.to_string(),
    })
}

/// Returns the name of the former archive, or `None` if the cluster was not bootstrapped from another one's
/// state.
///
/// # Errors
/// [`StorageError`] if storage fails or the value cannot be decoded.
pub fn former_archive(store: &Store) -> Result<Option<String>, StorageError> {
    read_name(store, FORMER_ARCHIVE_KEY)
}

/// Returns the id of the first cluster from which this one descends through restores and recoveries, if any.
///
/// # Errors
/// [`StorageError`] if storage fails or the value cannot be decoded.
pub fn root_cluster(store: &Store) -> Result<Option<String>, StorageError> {
    read_name(store, ROOT_CLUSTER_KEY)
}

/// Records that a new cluster is restored from the current state of `store`, unless it `is_recovered`.
///
/// # Errors
/// [`StorageError`] if storage fails.
pub fn set_restored_from(store: &Store, is_recovered: bool) -> Result<(), StorageError> {
    let (revision, hash) = store.state_hash();
    let source = if is_recovered { String::new() } else { format!("{revision}-{hash:016x}") };
    let mut session = store.begin();
    session.set_meta(RESTORED_FROM_KEY, versioned(FORMER_VERSION, &source));
    session.commit().map(drop)
}

/// Returns a name that is the same in all clusters that were restored from one snapshot, if this cluster was restored.
///
/// # Errors
/// [`StorageError`] if storage fails or the value cannot be decoded.
pub fn restored_from(store: &Store) -> Result<Option<String>, StorageError> {
    read_name(store, RESTORED_FROM_KEY)
}

/// Returns the cluster id in the name of an `archive`, which has a suffix if it is a later timeline.
pub fn cluster_of(archive: &str) -> &str {
    archive.split_once('-').map_or(archive, |(id, _)| id)
}

fn read_name(store: &Store, key: &str) -> Result<Option<String>, StorageError> {
    let Some(stored) = store.meta(key)? else { return Ok(None) };
    let name = read_versioned(stored, "name of the former archive", FORMER_VERSION, |r| r.string("name"));
    let name = name.map_err(|source| StorageError::Corrupt { what: "the former archive", source })?;
    Ok(Some(name).filter(|name| !name.is_empty()))
}

/// Returns whether the store's history is complete and starts from an empty cluster, rather than from the
/// state of another Kvorum or etcd cluster.
///
/// # Errors
/// [`StorageError`] if storage fails.
pub fn began_empty(store: &Store) -> Result<bool, StorageError> {
    Ok(store.compacted_revision() <= OLDEST_REVISION && store.meta(FORMER_ARCHIVE_KEY)?.is_none())
}
