//! Checks and imports the database in a data directory of etcd, for a takeover.
//!
//! Revisions and history are preserved. Only one member imports, so that all have identical state, including one peer
//! key. `force_new_cluster` in `IDENTITY` marks the state as complete; an interrupted import begins again.
//!
//! The data of an etcd that has run must be taken over exactly. That of a restore has the fewer checks of
//! `restored.rs` instead of the scan, and its import omits what it must, with a warning.

use std::collections::{HashMap, HashSet};
use std::error::Error;
use std::fs::File;
use std::path::Path;

use kvorum_config::{KEY_BYTES_CEILING, VALUE_BYTES_CEILING};
use kvorum_etcd_snapshot as etcd;
use kvorum_mvcc::{EngineOptions, Store};
use twox_hash::XxHash3_64;

use super::key_hashes::KeyHasher;
use crate::backups::etcd_auth;
use crate::backups::etcd_import::{ChecksumPolicy, ENGINE_OPTIONS, build};
use crate::members::peers::takeover_status::KeyHashes;
use crate::recovery::seal::{Revisions, Succession, seal};
use crate::store::data_dir::{DataDir, clear_dir, create_dir};
use crate::store::generation::{complete_state, initial_store_dir};

/// The versions of etcd whose files are understood.
const VERSIONS: [&str; 4] = ["3.4.", "3.5.", "3.6.", "3.7."];
/// The cluster version that etcd records until it knows those of all members.
const UNDECIDED_VERSION: &str = "3.0.0";
/// Approximate size of a stored change, apart from its value and two copies of its key.
const CHANGE_OVERHEAD_BYTES: usize = 40;
/// The import's cache and its write buffer each take at most the node's memory divided by this.
const MEMORY_DIVISOR: u64 = 10;
/// Maximum length of a key in a message, in bytes.
const MAX_SHOWN_KEY_BYTES: usize = 100;

/// What a scan of etcd's database has found.
#[derive(Debug, Default)]
pub(crate) struct DatabaseReport {
    /// Why it cannot be imported exactly, each with what to do.
    pub(crate) refusals: Vec<String>,
    /// Estimated size of the imported state without compression, in bytes.
    pub(crate) state_bytes: u64,
    /// The hashes at its recent revisions, unless etcd is running.
    pub(crate) hashes: KeyHashes,
}

/// Scans the whole `database`, which etcd may be writing to if it `is_running`.
///
/// # Errors
/// [`etcd::ReadError`] if it is corrupt, or etcd has reused a page during the scan.
pub(crate) fn scan(database: &Path, is_running: bool) -> Result<DatabaseReport, etcd::ReadError> {
    let open = || etcd::Reader::open(File::open(database)?);
    let mut report = DatabaseReport { refusals: metadata_refusals(&open()?)?, ..DatabaseReport::default() };

    // A running etcd has moved on by now.
    let reader = open()?;
    let leases = reader.leases().map(|lease| lease.map(|it| it.id)).collect::<Result<HashSet<_>, _>>()?;
    let events: &mut dyn Iterator<Item = _> =
        if is_running { &mut reader.keys_newest_first() } else { &mut reader.keys() };
    let mut hasher = if is_running { None } else { Some(KeyHasher::for_recent(&reader)?) };

    // Estimate the size of the state, and find the keys that cannot be imported.
    let mut oversized = None;
    // By key hash: the keys whose latest version has an unknown lease, and in reverse order all that were seen.
    let mut orphans = HashMap::new();
    let mut seen = HashSet::new();
    for event in events {
        let (at, event) = event?;
        if let Some(hasher) = &mut hasher {
            hasher.add(at.main, &event);
        }

        let key = event.key();
        let key_hash = XxHash3_64::oneshot(key);
        let is_latest = !is_running || seen.insert(key_hash);
        if is_latest {
            orphans.remove(&key_hash);
        }

        report.state_bytes += (2 * key.len() + CHANGE_OVERHEAD_BYTES) as u64;
        let etcd::Event::Put(put) = &event else { continue };
        report.state_bytes += put.value.len() as u64;

        if is_oversized(put) {
            oversized = Some(show_key(key));
        }
        if is_latest && put.lease != 0 && !leases.contains(&put.lease) {
            orphans.insert(key_hash, show_key(key));
        }
    }
    report.hashes = hasher.map_or_default(KeyHasher::finish);

    // Report one example of each kind of problem.
    if leases.contains(&i64::MIN) {
        report
            .refusals
            .push(format!("the lease ID {} is not supported; revoke that lease in etcd", i64::MIN));
    }
    if let Some(key) = orphans.values().min() {
        report.refusals.push(format!(
            "the key {key} has a lease that does not exist (such keys: {}); delete it in etcd, or put it again",
            orphans.len()
        ));
    }
    if let Some(key) = oversized {
        report.refusals.push(format!(
            "the key {key} exceeds the limit of {KEY_BYTES_CEILING} bytes, or its value that of {VALUE_BYTES_CEILING}; delete all such keys in etcd, and run `etcdctl compact --physical` with the current revision"
        ));
    }
    Ok(report)
}

fn metadata_refusals(reader: &etcd::Reader) -> Result<Vec<String>, etcd::ReadError> {
    let mut refusals = Vec::new();
    let mut versions = reader.info().cluster_version.iter().chain(&reader.info().storage_version);
    let is_known = |version: &str| {
        version == UNDECIDED_VERSION || VERSIONS.iter().any(|known| version.starts_with(known))
    };
    if let Some(version) = versions.find(|version| !is_known(version)) {
        refusals.push(format!(
            "the data is from etcd {version}, and only 3.4 to 3.7 are supported; restore a snapshot instead"
        ));
    }

    if reader.alarms()?.iter().any(|alarm| alarm.kind == etcd::Alarm::CORRUPT) {
        refusals.push(
            "etcd has a CORRUPT alarm; replace the member that `etcdctl alarm list` names, and disarm it"
                .to_owned(),
        );
    }

    if let Err(error) = etcd_auth::from_etcd(reader.auth()?, String::new()) {
        refusals.push(format!("a user or role cannot be imported ({error}); replace it in etcd"));
    }
    Ok(refusals)
}

pub(super) fn is_oversized(put: &etcd::KeyValue) -> bool {
    put.key.len() > KEY_BYTES_CEILING || put.value.len() > VALUE_BYTES_CEILING
}

pub(super) fn show_key(key: &[u8]) -> String {
    let (shown, rest) = key.split_at(key.len().min(MAX_SHOWN_KEY_BYTES));
    format!("\"{}{}\"", shown.escape_ascii(), if rest.is_empty() { "" } else { "…" })
}

/// Imports `database` into the empty state of `data`, on a node with `memory` bytes. The directory must then be opened again.
/// A database that `is_restored` from a snapshot lacks the later locks, so its leases are retired.
///
/// # Errors
/// A message with the cause and what to do. The partial state is deleted.
pub(super) fn import(data: &DataDir, database: &Path, is_restored: bool, memory: u64) -> Result<(), String> {
    tracing::info!(database = %database.display(), "importing etcd's database");
    let buffer_bytes = (ENGINE_OPTIONS.write_buffer_bytes as u64).min(memory / MEMORY_DIVISOR) as usize;
    let options = EngineOptions::new(buffer_bytes, buffer_bytes);
    build_state(data, database, is_restored, &options).map_err(|error| {
        // etcd may need the space. A directory that is sealed needs its state.
        if !DataDir::peek(data.root()).forces_new_cluster {
            let _ = clear_dir(&data.state());
        }
        error.to_string()
    })
}

fn build_state(
    data: &DataDir,
    database: &Path,
    is_restored: bool,
    options: &EngineOptions,
) -> Result<(), Box<dyn Error>> {
    let store_dir = initial_store_dir(&data.state());
    create_dir(&store_dir)?;
    let summary = build(database, &store_dir, None, ChecksumPolicy::Optional, true, options)?;
    complete_state(&data.state())?;

    let store = Store::open(&store_dir, options)?;
    let succession = Succession {
        former_archive: "",
        replaced: None,
        may_lack_writes: is_restored,
        revisions: Revisions::Kept,
    };
    seal(data.root(), data.node_id(), &store, succession)?;

    tracing::info!(summary = %summary, "imported etcd's database");
    if summary.keys_expired > 0 {
        tracing::warn!(
            code = "import_incomplete",
            keys = summary.keys_expired,
            "keys whose lease is not in the etcd snapshot will be deleted"
        );
    }
    for warning in summary.warnings() {
        tracing::warn!(code = "import_incomplete", detail = %warning, "imported data differs from etcd's");
    }
    Ok(())
}
