//! Restore: creates a new cluster's data directory from a backup, an etcd snapshot or an archive.
//!
//! A backup is a copy of a node's state with its full history. An archive offers point-in-time recovery
//! (`from_archive.rs`) for each cluster in it (`select_cluster.rs`). Given an earlier revision, the restore rolls back
//! later changes.

mod from_archive;
mod input_file;
mod select_cluster;
mod source;
mod spec;
mod staging_dir;

use std::path::{Path, PathBuf};

use kvorum_core::NodeId;
use kvorum_core::command::Alarm;
use kvorum_mvcc::{ScanBudget, Store};

pub use self::from_archive::{Progress, Replay};
pub use self::source::Origin;
use self::source::{RestoredState, Source};
pub use self::spec::SourceSpec;
use self::staging_dir::StagingDir;
use super::RecoveryError;
use super::leases::{LeasedKeys, leased_keys};
use super::revision_bump::revision_warnings;
use super::seal::{Revisions, Succession, seal};
use crate::backups::etcd_import::{ChecksumPolicy, ENGINE_OPTIONS};
use crate::store::apply::load_auth_store;
use crate::store::generation::{complete_state, initial_store_dir};
use crate::store::repair::verify_state::count_keys;
use crate::store::replay::Times;

/// Where a restore puts its result.
#[derive(Debug, Clone)]
pub struct Destination {
    /// The data directory, which must be empty or not exist. Without one, a dry run works in a temporary directory.
    pub data_dir: Option<PathBuf>,
    /// The id of the restored node.
    pub node_id: NodeId,
    /// Whether to verify everything, and then remove the result.
    pub is_dry_run: bool,
    /// Whether the result may lack keys, leases or changes that the source has.
    pub allows_incomplete: bool,
}

/// Summary of a restored state.
pub struct Restored {
    /// The name of the source.
    pub source: String,
    /// What the source says about itself.
    pub origin: Origin,
    /// Its revision in the source.
    pub revision: i64,
    /// Number of keys.
    pub keys: u64,
    /// What becomes of those that have a lease.
    pub leased: LeasedKeys,
    /// Number of keys that differ from the source's latest state, if known.
    pub keys_omitted: Option<u64>,
    /// Whether the state lacks something that was requested, as the warnings say.
    pub is_incomplete: bool,
    /// Number of changes verified, in a dry run.
    pub verified: Option<u64>,
    /// The revision from which the new cluster continues.
    pub bumped: i64,
    /// Whether authentication is enabled.
    pub auth_enabled: bool,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// Creates a data directory from the source in `spec`. Blocks, so it must not be called from an async task.
///
/// # Errors
/// [`RecoveryError`] if the source or the directory is unusable, or the result would be incomplete. Like a dry run, a failure leaves nothing behind.
pub fn restore(
    spec: &SourceSpec,
    destination: &Destination,
    progress: Progress<'_>,
) -> Result<Restored, RecoveryError> {
    // Validate the source before creating anything or reading much.
    let source = source::inspect(spec, ChecksumPolicy::Required)?;
    let staging = destination.data_dir.as_deref().map_or_else(StagingDir::temporary, StagingDir::open)?;
    let mut restored = build(spec, &source, destination, &staging, progress)?;

    if destination.is_dry_run {
        count_omitted_keys(&mut restored, &source, &initial_store_dir(&staging.state()));
    } else {
        staging.finish()?;
    }
    Ok(restored)
}

/// Builds a complete data directory in `staging`.
fn build(
    spec: &SourceSpec,
    source: &Source,
    destination: &Destination,
    staging: &StagingDir,
    progress: Progress<'_>,
) -> Result<Restored, RecoveryError> {
    let store_dir = initial_store_dir(&staging.state());
    let RestoredState { store, origin, verified, keys_omitted } =
        source.stage(&store_dir, destination.is_dry_run, progress)?;
    let shortfall = origin.shortfall(&store)?;
    if let Some(shortfall) = &shortfall
        && !destination.allows_incomplete
    {
        let error =
            RecoveryError::new("restore_incomplete", format!("the restore would be incomplete: {shortfall}"));
        return Err(error.hint("nothing was created; to restore the rest anyway, add --allow-incomplete"));
    }
    store.close()?;
    complete_state(&staging.state())?;

    let store = Store::open(&store_dir, &ENGINE_OPTIONS)?;
    let revision = store.revision();
    let keys = count_keys(&store, &ScanBudget::unlimited())?;

    // Clients may have seen later revisions in the old cluster, which the new one must not reuse, and may hold locks
    // that it lacks.
    let bump = Revisions::Bumped { committed: 0, newest: origin.newest() };
    let succession = Succession {
        former_archive: origin.cluster_id().unwrap_or_default(),
        replaced: None,
        may_lack_writes: !spec.keep_revisions,
        revisions: if spec.keep_revisions { Revisions::Kept } else { bump },
    };
    let bumped = seal(&staging.dir(), destination.node_id, &store, succession)?;

    let leased = leased_keys(&store)?;
    let auth_enabled = load_auth_store(&store)?.is_enabled();
    let alarms = store.alarms();
    store.close()?;

    let mut warnings = origin.warnings();
    warnings.extend(revision_warnings(bumped));
    Ok(Restored {
        source: source.to_string(),
        origin,
        revision,
        keys,
        leased,
        keys_omitted,
        is_incomplete: shortfall.is_some(),
        verified,
        bumped,
        auth_enabled,
        alarms,
        warnings,
    })
}

/// Counts the keys that a state from an archive omits. That takes a second restore, which replaces the contents of `dir`.
fn count_omitted_keys(restored: &mut Restored, source: &Source, dir: &Path) {
    let (Source::Archive(archived), None) = (source, restored.keys_omitted) else { return };
    match archived.keys_changed_between(restored.revision, restored.origin.newest(), dir) {
        Ok(keys) => restored.keys_omitted = keys,
        Err(error) => restored.warnings.push(format!("cannot restore the latest state: {error}")),
    }
}

/// A historical state in a temporary directory, which is removed on drop.
pub struct PastState {
    /// The store at the requested point. Declared first, so that it closes before its directory is removed.
    pub store: Store,
    /// A time by which its revision had been reached, in Unix milliseconds, if known.
    pub time_ms: Option<u64>,
    /// The known times of this and earlier revisions.
    pub times: Times,
    /// Human-readable description of the source.
    pub origin: String,
    _staging: StagingDir,
}

impl PastState {
    /// Restores the state that `spec` names for reading. Blocks, so it must not be called from an async task.
    ///
    /// # Errors
    /// [`RecoveryError`] if the state does not exist or cannot be read or written.
    pub fn open(spec: &SourceSpec, progress: Progress<'_>) -> Result<Self, RecoveryError> {
        let source = source::inspect(spec, ChecksumPolicy::Optional)?;
        let staging = StagingDir::temporary()?;
        let RestoredState { store, origin, .. } =
            source.stage(&initial_store_dir(&staging.state()), false, progress)?;
        let revision = store.revision();
        let staleness = if let Origin::Archive(replay) = &origin { replay.staleness_warning() } else { None };
        let from =
            staleness.map_or_else(|| source.to_string(), |staleness| format!("{source} ({staleness})"));
        let time_ms = origin.time_ms(revision);
        let times = origin.into_times(revision);
        Ok(Self { store, time_ms, times, origin: from, _staging: staging })
    }
}
