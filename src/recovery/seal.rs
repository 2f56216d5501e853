//! Seals a data directory: the last step of a restore, a recovery and the import of a takeover.

use std::path::Path;

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use kvorum_mvcc::Store;

use super::leases::{bump_revision, retire_leases};
use super::revision_bump::unseen_revision;
use crate::store::data_dir::force_new_cluster_at_start;
use crate::store::lineage::{ReplacedCluster, set_former_archive, set_restored_from};

/// How a new cluster follows the one whose state it starts from.
pub(crate) struct Succession<'a> {
    /// The name of the former cluster's archive. Empty for etcd.
    pub(crate) former_archive: &'a str,
    /// The former cluster, if its members are to be fenced.
    pub(crate) replaced: Option<ReplacedCluster>,
    /// Whether the former cluster may have acknowledged writes that the state lacks.
    pub(crate) may_lack_writes: bool,
    pub(crate) revisions: Revisions,
}

/// Where the revisions of a new cluster continue.
pub(crate) enum Revisions {
    /// After those of the state.
    Kept,
    /// Above any that a client can have seen, given the `newest` known one. The history is kept up to `committed`.
    Bumped { committed: i64, newest: i64 },
}

/// Makes `root` the data directory of node `node_id`, which bootstraps a new cluster at its next start. `store` is its
/// current state. Returns the revision from which that cluster continues.
///
/// Until the last step, the directory is as unfinished as before, and the call can be repeated.
///
/// # Errors
/// [`StorageError`] if storage fails.
pub(crate) fn seal(
    root: &Path,
    node_id: NodeId,
    store: &Store,
    succession: Succession<'_>,
) -> Result<i64, StorageError> {
    let Succession { former_archive, replaced, may_lack_writes, revisions } = succession;
    set_restored_from(store, replaced.is_some())?;
    if may_lack_writes {
        retire_leases(store)?;
    }
    if let Revisions::Bumped { committed, newest } = revisions {
        bump_revision(store, committed, unseen_revision(newest))?;
        if !may_lack_writes {
            store.mark_gap_lossless()?;
        }
    }
    // Always overwrite it: the state may record a predecessor of its own.
    set_former_archive(store, former_archive, replaced)?;

    // The state has no WAL, and the new cluster no log from which to rebuild it.
    store.flush()?;
    force_new_cluster_at_start(root, node_id)?;
    Ok(store.revision())
}
