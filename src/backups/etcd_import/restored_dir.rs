//! Startup on a directory created by `etcdutl snapshot restore`.
//!
//! Only the member with the lowest id imports the database. The others start empty and receive its state, so
//! that all have identical state, including one peer key. Their own databases only show that they were
//! restored from the same snapshot: the digest is part of the initial cluster configuration that discovery
//! compares.
//!
//! Revisions and history are preserved, as in etcd. The restored files are only read, so an interrupted start
//! simply begins again. `force_new_cluster` in `IDENTITY` marks the state as complete.

use std::error::Error;

use kvorum_etcd_snapshot::Restored;

use super::{ChecksumPolicy, ENGINE_OPTIONS, build};
use crate::config::{Config, ETCD_RESTORED_DIR};
use crate::mvcc::Store;
use crate::store::data_dir::{DataDir, create_dir, force_new_cluster_at_start, move_restored_into, sync_dir};
use crate::store::recovery::force_new_cluster::{
    clear, complete_state, initial_store_dir, set_former_archive,
};

/// Converts the output of `etcdutl snapshot restore` or `kvorum restore` into the data directory of a node with
/// etcd's flags, or resumes an interrupted conversion. Any other directory is left alone.
///
/// # Errors
/// A message with the cause and what to do. The restored files are left unchanged.
pub fn take_over_restored(config: &Config) -> Result<(), String> {
    take_over(config).map_err(|error| error.to_string())
}

fn take_over(config: &Config) -> Result<(), Box<dyn Error>> {
    if config.etcd.is_some() {
        move_restored_into(&config.data_dir)?;
    }
    let Some(initial_cluster) = config.restored_cluster() else {
        if !config.data_dir.join(ETCD_RESTORED_DIR).exists() {
            return Ok(());
        }
        let message = format!("{} was restored by etcd's tools", config.data_dir.display());
        return Err(format!("{message}; start it with `kvorum etcd` until it has joined its cluster").into());
    };
    let data = DataDir::open_restored(&config.data_dir, config.id)?;
    let is_importer =
        initial_cluster.members.len() == 1 || initial_cluster.members.keys().next() == Some(&config.id);
    let needs_import = is_importer && data.cluster_state().is_none() && !data.needs_force_new_cluster();
    let Some(files) = data.restored_files().filter(|_| needs_import) else { return Ok(()) };
    let (database, store_dir) = (Restored::database(&files), initial_store_dir(&data.state()));
    tracing::info!(database = %database.display(), "importing the restored data");
    clear(&data.state())?;
    create_dir(&store_dir)?;
    let summary = build(&database, &store_dir, None, ChecksumPolicy::Optional, true, &ENGINE_OPTIONS)?;
    let store = Store::open(&store_dir, &ENGINE_OPTIONS)?;
    set_former_archive(&store, "", None)?;
    store.close()?;
    complete_state(&data.state())?;
    sync_dir(data.root())?;
    force_new_cluster_at_start(data.root(), config.id)?;
    tracing::info!(summary = %summary, "imported the restored data");
    if summary.keys_expired > 0 {
        tracing::warn!(
            code = "import_incomplete",
            keys = summary.keys_expired,
            "keys whose lease is not in the etcd snapshot will be deleted"
        );
    }
    for warning in summary.warnings() {
        tracing::warn!(
            code = "import_incomplete",
            detail = %warning,
            "imported data differs from the etcd snapshot"
        );
    }
    Ok(())
}
