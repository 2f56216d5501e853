//! Imports an etcd snapshot file as the initial state of a new cluster.
//!
//! The file holds every uncompacted change, in revision order. It is read once, and each key keeps the result
//! of its last change at or before the target revision, including create revision, mod revision, version and
//! lease. Memory use does not grow with keys or values; only leases, and keys that cannot be imported
//! unchanged, take a few bytes each.
//!
//! - **History** is imported only on request (`history`). Otherwise the target revision is the oldest
//!   readable one.
//! - **Leases** restart with their full TTL, as in etcd's own restore, since no client could renew them
//!   meanwhile. etcd keeps no lease history, so these are the leases at the end of the file. At an earlier
//!   revision a key may have had a lease that has since expired; it is deleted when the cluster starts.
//!   In a copy from `kvorum migrate`, each version that had a lease gets [`MIGRATION_LEASE`] instead.
//! - **Users, roles, and whether authentication is enabled** have no history either. They are imported with a
//!   new peer key, without which any client could impersonate a member.
//! - **Alarms** are dropped, because they concern the disks and data of members that no longer exist. Each
//!   node monitors its own disk.
//!
//! # Usage
//!
//! [`build`] writes a complete state, flushed and closed, into the directory that becomes its first generation. On failure the directory is unusable. Before any client is served, the revision must be bumped past all that etcd's clients can have seen, which is far more than [`ImportSummary::last_revision`]: open the state and call `WriteSession::bump_revision`. A cluster that mirrors etcd until cutover has the same revisions and needs no bump. [`ImportSummary`] displays as a short summary, and [`ImportSummary::warnings`] are for the operator.

mod history;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kvorum_api::{MIGRATION_LEASE, MIGRATION_LEASE_TTL};
use kvorum_config::{KEY_BYTES_CEILING, VALUE_BYTES_CEILING};
use kvorum_core::auth::{AuthStore, PEER_KEY_PREFIX};
use kvorum_core::command::MAX_BUMPED_REVISION;
use kvorum_core::error::StorageError;
use kvorum_etcd_snapshot as etcd;
use kvorum_mvcc::{EngineOptions, Lease, OLDEST_REVISION, Record, Store};
use kvorum_units::pluralize;
use twox_hash::XxHash3_64;

use self::history::HistoryLoader;
use super::etcd_auth;
use crate::store::apply::{granted, save_auth_store};

/// Engine memory sizes: enough for one pass over a state, with a node or two running on the same machine.
pub const ENGINE_OPTIONS: EngineOptions = EngineOptions::new(64 << 20, 64 << 20);

/// Interval between log messages about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Size of one write batch of leases, in bytes.
const LEASES_BATCH_BYTES: usize = 1 << 20;

/// Why an etcd snapshot cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum EtcdImportError {
    /// The file cannot be opened.
    #[error("cannot open {}: {source}", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The file is neither a Kvorum backup nor an etcd snapshot.
    #[error(
        "{} is neither a Kvorum backup nor an etcd snapshot, or its header is corrupt ({reason}); use another copy, or an earlier one", path.display()
    )]
    NotSnapshot {
        /// Path of the file.
        path: PathBuf,
        /// Why it is not a snapshot.
        reason: &'static str,
    },
    /// The file is corrupt.
    #[error(
        "cannot restore from {}: {source}; use another copy, or an earlier snapshot", path.display()
    )]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// The read error.
        source: etcd::ReadError,
    },
    /// The file has no checksum, so its integrity cannot be verified.
    #[error(
        "{} has no snapshot checksum, so its integrity cannot be verified; if `etcdutl hashkv` has written to it, add --skip-hash-check. That also accepts a member's snap/db, which can lack acknowledged writes; prefer docs/how-to/take-over-etcd.md",
        .0.display()
    )]
    NoChecksum(PathBuf),
    /// The file has changed since it was saved.
    #[error(
        "the SHA-256 at the end of {} does not match its content; use another copy, or an earlier snapshot. `etcdutl hashkv` modifies the file that it reads: if that is the cause, restore with --skip-hash-check",
        .0.display()
    )]
    WrongChecksum(PathBuf),
    /// The requested revision is not in the file.
    #[error(
        "cannot restore revision {requested} from {}: it has revisions from {oldest} to {last}", path.display()
    )]
    Revision {
        /// Path of the file.
        path: PathBuf,
        /// The requested revision.
        requested: i64,
        /// The oldest revision in the file.
        oldest: i64,
        /// The last revision in the file.
        last: i64,
    },
    /// The file contains a change that etcd cannot have written.
    #[error(
        "cannot restore from {}: invalid change at revision {revision}, which etcd cannot have written; use another copy, or an earlier snapshot", path.display()
    )]
    InvalidChange {
        /// Path of the file.
        path: PathBuf,
        /// The revision of the change.
        revision: i64,
    },
    /// Users and roles cannot be imported.
    #[error("cannot restore the users and roles of {}: {reason}", path.display())]
    Auth {
        /// Path of the file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The OS random number generator failed.
    #[error("cannot generate a random peer key: {0}")]
    Random(String),
    /// The state cannot be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// How strictly a snapshot's checksum is verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChecksumPolicy {
    /// The checksum must be present and correct.
    Required,
    /// The checksum must be correct if present.
    Optional,
    /// The checksum may be missing or wrong.
    Skipped,
}

/// Summary of an imported snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImportSummary {
    /// The restored revision. Without history, it is also the oldest readable one.
    pub revision: i64,
    /// The last revision in the file. etcd's clients have seen it, and possibly later ones.
    pub last_revision: i64,
    /// Number of keys imported.
    pub keys: u64,
    /// Number of leases imported.
    pub leases: usize,
    /// Number of users imported.
    pub users: usize,
    /// Keys skipped because the key or value exceeds the maximum size.
    pub keys_skipped: usize,
    /// Keys whose lease is not in the snapshot, and which the new cluster therefore deletes.
    pub keys_expired: usize,
    /// Leases skipped because their id is invalid.
    pub leases_skipped: usize,
    /// Permissions skipped because they are invalid or redundant.
    pub permissions_skipped: usize,
    /// Active etcd alarms, which are not imported.
    pub alarms_skipped: usize,
    /// Whether the file was accepted despite a checksum mismatch.
    pub has_wrong_checksum: bool,
}

impl ImportSummary {
    /// Describes the keys and leases that were skipped, if any were.
    pub fn shortfall(&self) -> Option<String> {
        let mut skipped = Vec::new();
        if self.keys_skipped > 0 {
            let keys = pluralize(self.keys_skipped as u64, "key");
            skipped.push(format!(
                "{keys} of over {KEY_BYTES_CEILING} bytes, or with a value of over {VALUE_BYTES_CEILING}"
            ));
        }
        if self.leases_skipped > 0 {
            skipped.push(format!(
                "{} with an invalid ID, with any keys",
                pluralize(self.leases_skipped as u64, "lease")
            ));
        }
        (!skipped.is_empty()).then(|| format!("Kvorum cannot store {}", skipped.join(", nor ")))
    }

    /// Returns a warning for each way in which the imported state differs from etcd's.
    pub fn warnings(&self) -> Vec<String> {
        let all = [
            (self.keys_skipped, "key", "skipped: key or value exceeds the maximum size"),
            (self.leases_skipped, "lease", "skipped, with any keys: invalid lease id"),
            (self.permissions_skipped, "permission", "skipped: invalid or redundant"),
            (
                self.alarms_skipped,
                "alarm",
                "active in etcd and not imported; if one was CORRUPT, check the data first",
            ),
        ];
        let lines = all.into_iter().filter(|(count, ..)| *count > 0);
        let lines =
            lines.map(|(count, name, outcome)| format!("{} {outcome}", pluralize(count as u64, name)));
        let changed = "the file's checksum is wrong: corruption within keys and values would go unnoticed";
        lines.chain(self.has_wrong_checksum.then(|| changed.to_owned())).collect()
    }
}

impl fmt::Display for ImportSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { revision, keys, leases, users, .. } = self;
        let keys = pluralize(*keys, "key");
        let [leases, users] =
            [(*leases, "lease"), (*users, "user")].map(|(n, name)| pluralize(n as u64, name));
        write!(f, "revision {revision} with {keys}, {leases} and {users}")
    }
}

/// Imports the snapshot `file` into the empty directory `into`, at `to_revision` or else at its last
/// revision. With `keeps_history`, earlier revisions in the file stay readable.
///
/// # Errors
/// See [`EtcdImportError`]. The directory is then unusable.
pub fn build(
    file: &Path,
    into: &Path,
    to_revision: Option<i64>,
    checksum: ChecksumPolicy,
    keeps_history: bool,
    options: &EngineOptions,
) -> Result<ImportSummary, EtcdImportError> {
    let snapshot = Snapshot::open(file, checksum)?;
    let (revision, last_revision) = snapshot.revisions(to_revision)?;
    let has_wrong_checksum = snapshot.has_wrong_checksum;
    let mut summary =
        ImportSummary { revision, last_revision, has_wrong_checksum, ..ImportSummary::default() };
    let mut leases = snapshot.leases(&mut summary)?;
    let alarms = snapshot.reader.alarms().map_err(|error| snapshot.unreadable(error))?;
    summary.alarms_skipped = alarms.len();
    let store = Store::open(into, options)?;
    // Load keys first, because that step rejects a directory that already holds a state.
    let oldest = if keeps_history { snapshot.oldest() } else { revision };
    let ended = snapshot.load_keys(&store, &mut leases, oldest, &mut summary)?;
    // The lease clock starts at zero.
    let live = leases.iter().map(|(id, ttl)| granted(*id, *ttl, 0));
    load_leases(&store, live.chain(ended.into_iter().map(Lease::ended)))?;
    snapshot.load_auth(&store, &mut summary)?;
    store.close()?;
    Ok(summary)
}

/// TTL in seconds, by lease id.
type Leases = BTreeMap<i64, i64>;

/// An open snapshot file.
struct Snapshot<'a> {
    path: &'a Path,
    reader: etcd::Reader,
    has_wrong_checksum: bool,
}

impl<'a> Snapshot<'a> {
    fn open(path: &'a Path, checksum: ChecksumPolicy) -> Result<Self, EtcdImportError> {
        let file =
            || File::open(path).map_err(|source| EtcdImportError::File { path: path.to_owned(), source });
        let mut opened = etcd::Reader::open(file()?);
        let has_wrong_checksum = matches!(opened, Err(etcd::ReadError::Checksum));
        if has_wrong_checksum && checksum == ChecksumPolicy::Skipped {
            opened = etcd::Reader::open_unchecked(file()?);
        }
        match opened {
            Ok(reader) if reader.has_checksum() || checksum != ChecksumPolicy::Required => {
                Ok(Self { path, reader, has_wrong_checksum })
            }
            Ok(_) => Err(EtcdImportError::NoChecksum(path.to_owned())),
            Err(etcd::ReadError::Checksum) => Err(EtcdImportError::WrongChecksum(path.to_owned())),
            Err(etcd::ReadError::NotEtcd(reason)) => {
                Err(EtcdImportError::NotSnapshot { path: path.to_owned(), reason })
            }
            Err(source) => Err(EtcdImportError::Unreadable { path: path.to_owned(), source }),
        }
    }

    fn unreadable(&self, source: etcd::ReadError) -> EtcdImportError {
        EtcdImportError::Unreadable { path: self.path.to_owned(), source }
    }

    fn invalid_change(&self, revision: i64) -> EtcdImportError {
        EtcdImportError::InvalidChange { path: self.path.to_owned(), revision }
    }

    /// Returns the target revision (by default the last) and the last revision.
    fn revisions(&self, requested: Option<i64>) -> Result<(i64, i64), EtcdImportError> {
        let last = self.reader.revision().map_err(|error| self.unreadable(error))?;
        // That would leave no revisions for future writes.
        if last > MAX_BUMPED_REVISION {
            return Err(self.invalid_change(last));
        }

        let oldest = self.oldest();
        let revision = requested.unwrap_or(last);
        if (oldest..=last).contains(&revision) {
            return Ok((revision, last));
        }
        Err(EtcdImportError::Revision { path: self.path.to_owned(), requested: revision, oldest, last })
    }

    /// Returns the oldest revision that is complete in the file.
    fn oldest(&self) -> i64 {
        self.reader.info().compact_revision.unwrap_or_default().max(OLDEST_REVISION)
    }

    /// Returns the leases that can be imported.
    fn leases(&self, summary: &mut ImportSummary) -> Result<Leases, EtcdImportError> {
        let mut leases = Leases::new();
        for lease in self.reader.leases() {
            let etcd::Lease { id, ttl, .. } = lease.map_err(|error| self.unreadable(error))?;
            // Zero means no lease, and lease listings start after `i64::MIN`.
            if id == 0 || id == i64::MIN {
                summary.leases_skipped += 1;
            } else {
                leases.insert(id, ttl);
            }
        }
        summary.leases = leases.len();
        Ok(leases)
    }

    /// Loads the keys at the target revision, with their history from `oldest` on. Returns the ids of those
    /// of their leases that are not among `leases`. Adds the placeholder of a migration to `leases` if keys have it.
    fn load_keys(
        &self,
        store: &Store,
        leases: &mut Leases,
        oldest: i64,
        summary: &mut ImportSummary,
    ) -> Result<BTreeSet<i64>, EtcdImportError> {
        let mut loader = HistoryLoader::begin(store, oldest)?;
        // By key hash, not counters: a later change to a key can undo the reason for counting it.
        let mut too_large = HashSet::new();
        let mut expired = HashMap::new();

        let mut last_logged = Instant::now();
        for event in self.reader.keys_with_placeholder(MIGRATION_LEASE) {
            let (at, event) = event.map_err(|error| self.unreadable(error))?;
            if at.main > summary.revision {
                break;
            }
            if last_logged.elapsed() >= PROGRESS_INTERVAL {
                tracing::info!(revision = at.main, last_revision = summary.revision, "import is in progress");
                last_logged = Instant::now();
            }

            let sub = match u32::try_from(at.sub) {
                Ok(sub) if is_valid_change(at.main, &event) => sub,
                Ok(_) | Err(_) => return Err(self.invalid_change(at.main)),
            };

            let key = event.key().clone();
            let key_hash = XxHash3_64::oneshot(&key);
            too_large.remove(&key_hash);
            expired.remove(&key_hash);

            // A put that cannot be imported becomes a deletion, so that no older value takes its place.
            let record = match event {
                etcd::Event::Delete { .. } => None,
                etcd::Event::Put(put)
                    if key.len() > KEY_BYTES_CEILING || put.value.len() > VALUE_BYTES_CEILING =>
                {
                    too_large.insert(key_hash);
                    None
                }
                etcd::Event::Put(put) => {
                    if put.lease != 0 && !leases.contains_key(&put.lease) {
                        expired.insert(key_hash, put.lease);
                    }
                    // No lease can have this id, so the key is left out.
                    (put.lease != i64::MIN).then_some(Record {
                        value: put.value,
                        create_revision: put.create_revision,
                        mod_revision: put.mod_revision,
                        version: put.version,
                        lease: put.lease,
                    })
                }
            };
            loader.add(at.main, sub, key, record)?;
        }

        keep_for_cutover(&mut expired, leases, summary);
        summary.keys = loader.finish(summary.revision)?;
        summary.keys_skipped = too_large.len();
        summary.keys_expired = expired.len();
        Ok(expired.into_values().filter(|id| *id != i64::MIN).collect())
    }

    /// Loads users and roles.
    fn load_auth(&self, store: &Store, summary: &mut ImportSummary) -> Result<(), EtcdImportError> {
        let auth_error = |reason: String| EtcdImportError::Auth { path: self.path.to_owned(), reason };
        let auth = self.reader.auth().map_err(|error| self.unreadable(error))?;
        let (auth_store, skipped) = etcd_auth::from_etcd(auth, generate_peer_key()?)
            .map_err(|error| auth_error(error.to_string()))?;
        summary.users = auth_store.users().count();
        summary.permissions_skipped = skipped;
        // A default auth store is not persisted.
        if auth_store.revision() > AuthStore::default().revision() {
            let mut session = store.begin();
            save_auth_store(&mut session, &auth_store).map_err(|error| auth_error(error.to_string()))?;
            session.commit()?;
        }
        Ok(())
    }
}

/// Keeps the keys that have the placeholder of a migration, by moving it from `expired` to the live `leases`.
fn keep_for_cutover(expired: &mut HashMap<u64, i64>, leases: &mut Leases, summary: &ImportSummary) {
    // No cutover can follow the restore of an earlier revision, so there the keys would stay for ever.
    if summary.revision == summary.last_revision && expired.values().any(|id| *id == MIGRATION_LEASE) {
        expired.retain(|_, id| *id != MIGRATION_LEASE);
        leases.insert(MIGRATION_LEASE, MIGRATION_LEASE_TTL);
    }
}

fn load_leases(store: &Store, leases: impl Iterator<Item = Lease>) -> Result<(), StorageError> {
    let mut session = store.begin();
    for lease in leases {
        session.set_lease(lease);
        if session.size_in_bytes() >= LEASES_BATCH_BYTES {
            session.commit()?;
            session = store.begin();
        }
    }
    session.commit()?;
    Ok(())
}

/// Returns whether etcd could have written this change at this revision. A file without a checksum can
/// contain anything.
fn is_valid_change(main: i64, event: &etcd::Event) -> bool {
    let is_consistent = match event {
        etcd::Event::Put(put) => {
            put.mod_revision == main && (1..=main).contains(&put.create_revision) && put.version > 0
        }
        etcd::Event::Delete { .. } => true,
    };
    // As in Kvorum, etcd's first change has revision 2.
    main > OLDEST_REVISION && is_consistent
}

/// Generates a random peer key.
fn generate_peer_key() -> Result<String, EtcdImportError> {
    let number = || getrandom::u64().map_err(|error| EtcdImportError::Random(error.to_string()));
    Ok(format!("{PEER_KEY_PREFIX}{:016x}{:016x}", number()?, number()?))
}

#[cfg(test)]
mod tests;
