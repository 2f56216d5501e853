//! The steps of a takeover that precede the start of a node: the checks, and the import. The running node takes the others
//! (`rounds.rs`).

use std::path::PathBuf;

use kvorum_config::{Config, EtcdPosition, etcd_data_dir};
use kvorum_core::error::StorageError;
use kvorum_etcd_snapshot::EtcdDir;

use super::import::{DatabaseReport, import, scan};
use super::proof::is_known_source;
use super::{Host, TakeoverError, key_hashes};
use crate::store::data_dir::{DataDir, EtcdFiles, clear_dir, move_restored_into};
use crate::store::{DiskSpace, file_system};

/// How often the database of a running etcd is scanned before a failure counts.
const LIVE_SCAN_ATTEMPTS: usize = 5;

/// Returns the path of etcd's database.
pub fn database_path(config: &Config) -> PathBuf {
    EtcdDir::database_path(etcd_data_dir(&config.data_dir))
}

/// Prepares the data directory of a node that starts on the data of etcd, or with etcd's flags on the output of `kvorum
/// restore`. Any other directory is left alone. Idempotent.
///
/// The caller must have locked etcd's database since it read the position in `config`.
///
/// # Errors
/// [`TakeoverError::Refused`] if the data cannot be taken over, and another [`TakeoverError`] if the directory is unusable.
pub fn prepare(config: &Config, host: &impl Host) -> Result<(), TakeoverError> {
    if config.etcd.is_some() {
        move_restored_into(&config.data_dir)?;
    }

    // Without etcd's data there is nothing to prepare, and a takeover that has begun cannot continue.
    let files = EtcdFiles::new(&config.data_dir);
    let Some((cluster, position)) = config.takeover() else {
        if !files.is_taking_over() {
            return Ok(());
        }
        let dir = etcd_data_dir(&config.data_dir).display();
        return Err(TakeoverError::Refused(vec![format!(
            "the takeover of {dir} is not complete; start it with `kvorum etcd`, and with etcd's files in place"
        )]));
    };
    let EtcdPosition { applied_index, last_change, revision, .. } = position;
    tracing::info!(
        members = cluster.members.len(),
        applied_index,
        last_change,
        revision,
        "taking over etcd's data"
    );

    // Resume an earlier attempt on the same data, or else check the data and begin a new one.
    let is_restored = position.restored_digest.is_some();
    let fingerprint =
        serde_json::json!({ "cluster": cluster.key, "node": config.id, "position": position }).to_string();
    if !files.resume(&fingerprint)? {
        let report = if is_restored {
            DatabaseReport::default()
        } else {
            host.with_liveness(config, "checking etcd's data", || inspect(config, host, false))
        };
        if !report.refusals.is_empty() {
            return Err(TakeoverError::Refused(report.refusals));
        }
        files.begin(config.id, &fingerprint)?;
        key_hashes::save(&config.data_dir, report.hashes);
    }

    // Nothing is left to do if the node has a cluster, or has completed its import.
    let wal_dir = config.etcd.as_ref().and_then(|etcd| etcd.wal_dir.as_deref());
    let data = DataDir::open_with_wal_dir(&config.data_dir, config.id, wal_dir)?;
    let is_source = files.take_import_request() || is_known_source(cluster, config.id, position);
    if data.cluster_state().is_some() || data.needs_force_new_cluster() {
        return Ok(());
    }

    // An interrupted import leaves part of a state.
    clear_dir(&data.state())?;
    if !is_source {
        return Ok(());
    }

    // Only the source imports etcd's database. The other members receive its state through Raft.
    file_system::check(&data)?;
    let work = || import(&data, &database_path(config), is_restored, config.storage.host.memory);
    host.with_liveness(config, "importing etcd's data", work)
        .map_err(|reason| TakeoverError::Refused(vec![reason]))
}

/// Scans etcd's database, and adds what prevents a takeover in the certificates and the disk to the report. It changes
/// nothing, and also works while etcd `is_running`.
pub(super) fn inspect(config: &Config, host: &impl Host, is_running: bool) -> DatabaseReport {
    let mut refusals = host.certificate_refusals(config);
    let database = database_path(config);
    let retries = if is_running { LIVE_SCAN_ATTEMPTS - 1 } else { 0 };
    let early = (0..retries).find_map(|_| scan(&database, is_running).ok());
    match early.map_or_else(|| scan(&database, is_running), Ok) {
        Ok(DatabaseReport { refusals: found, state_bytes, hashes }) => {
            refusals.extend(found);
            refusals
                .extend(space_refusal(config, state_bytes).unwrap_or_else(|error| Some(error.to_string())));
            DatabaseReport { refusals, state_bytes, hashes }
        }
        Err(error) => {
            let advice = if is_running {
                "etcd may be compacting it, so try again"
            } else {
                "replace this member in etcd; only if no other member is intact, restore a snapshot"
            };
            refusals.push(format!("cannot read {}: {error}; {advice}", database.display()));
            DatabaseReport { refusals, ..DatabaseReport::default() }
        }
    }
}

fn space_refusal(config: &Config, state_bytes: u64) -> Result<Option<String>, StorageError> {
    let dir = etcd_data_dir(&config.data_dir);
    let disk = DiskSpace::open(dir, config.storage.disk_reserve_bytes)?;
    disk.fit_reserve(state_bytes);
    if state_bytes < disk.surplus_bytes() {
        return Ok(None);
    }

    Ok(Some(format!(
        "the disk of {} has {} MiB free, too little for a copy of the data ({} MiB) and one and a half times the disk reserve ({} MiB); enlarge it, or compact and defragment etcd",
        dir.display(),
        disk.usage().free >> 20,
        state_bytes.div_ceil(1 << 20),
        disk.reserve() >> 20,
    )))
}
