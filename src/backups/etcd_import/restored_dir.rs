//! The start on a folder that `etcdutl snapshot restore` has made.
//!
//! One member, the one with the lowest id, makes a state of the database. The others begin empty and are sent
//! that state, so that all have the very same, with one key of the members. Their own databases only prove
//! that they were restored alike: the digest is a part of the plan that the census compares.
//!
//! Revisions and history stay as they are, as they would under an etcd. The restored files are only read, so
//! a start that was interrupted begins again; `force_new_cluster` in `IDENTITY` says that the state is whole.

use std::error::Error;

use kvorum_etcd_snapshot::Restored;

use super::{Checksum, OPTIONS, build};
use crate::config::{Config, ETCD_FILES_TAKEN};
use crate::mvcc::Store;
use crate::store::data_dir::{DataDir, create_dir, refound_at_start, sync_dir};
use crate::store::recovery::force_new_cluster::{clear, complete_state, note_former, place_of_store};

/// Makes a node's data folder of one that `etcdutl snapshot restore` has made, or goes on with that. Nothing
/// happens to any other folder.
///
/// # Errors
/// Why not, and what to do. The restored files are unchanged then.
pub fn take_over_restored(config: &Config) -> Result<(), String> {
    take_over(config).map_err(|error| error.to_string())
}

fn take_over(config: &Config) -> Result<(), Box<dyn Error>> {
    let Some(plan) = config.restored_plan() else {
        if !config.data_dir.join(ETCD_FILES_TAKEN).exists() {
            return Ok(());
        }
        let message = format!("{} was restored by etcd's tools", config.data_dir.display());
        return Err(
            format!("{message}; start it by `kvorum etcd` until it is a member of its cluster").into()
        );
    };
    let data = DataDir::open_restored(&config.data_dir, config.id)?;
    let is_founder = plan.members.len() == 1 || plan.members.keys().next() == Some(&config.id);
    let is_due = is_founder && data.belonging().is_none() && !data.refounds();
    let Some(files) = data.restored_files().filter(|_| is_due) else { return Ok(()) };
    let (database, place) = (Restored::database(&files), place_of_store(&data.state()));
    tracing::info!(database = %database.display(), "importing the restored data");
    clear(&data.state())?;
    create_dir(&place)?;
    let built = build(&database, &place, None, Checksum::Optional, true, &OPTIONS)?;
    let store = Store::open(&place, &OPTIONS)?;
    note_former(&store, "")?;
    store.close()?;
    complete_state(&data.state())?;
    sync_dir(data.root())?;
    refound_at_start(data.root(), config.id)?;
    tracing::info!("imported {built}");
    for remark in built.remarks() {
        tracing::warn!("{remark}");
    }
    Ok(())
}
