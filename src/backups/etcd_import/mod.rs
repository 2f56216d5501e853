//! A state out of a snapshot file of etcd: what a new cluster begins with.
//!
//! The file holds every change that etcd had not compacted, in the order of revisions. It is read
//! once, and each key keeps what its last change at or before the wanted revision has left, with
//! its create revision, mod revision, version and lease. Memory grows neither with keys nor with
//! values; only leases, and keys that can't be taken over as they are, are known by a number each.
//!
//! - **History** is taken over only where it is asked for ([`layers`]). Else the wanted revision is the
//!   oldest that can be read.
//! - **Leases** begin anew with all of their time, as etcd's own restore lets them: nobody has renewed
//!   them since. etcd keeps no history of them, so they are those of the file's end, and a key of an
//!   earlier revision may have had one that ended since. It stays then, without a lease.
//! - **Users, roles, and whether authentication is enabled** have no history either. They come with
//!   a new key by which members know each other, or else everybody could pass for one.
//! - **Alarms** are dropped: they speak of the disks and the data of members that are gone. A node finds
//!   out about its own disk by itself.
//!
//! # How to call it
//!
//! [`build`] makes a whole state, flushed and closed, in the folder that becomes its first
//! generation. If it fails the folder is of no use. Before anybody is served, revisions have to go on
//! beyond all that clients of the etcd can have seen, which is far more than [`Built::last_revision`]:
//! open the state and call `WriteSession::bump_revision`. A cluster that follows the etcd until it takes
//! its place has the same revisions, and needs no such leap. [`Built`] shows itself in a few words, and
//! [`Built::remarks`] are for the operator.

mod history;
pub mod restored_dir;

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use kvorum_etcd_snapshot as etcd;
use twox_hash::XxHash3_64;

use self::history::Layers;
use crate::auth::{MEMBERS_KEY, Rules};
use crate::command::MAX_BUMPED_REVISION;
use crate::config::{MOST_KEY_BYTES, MOST_VALUE_BYTES};
use crate::error::StorageError;
use crate::mvcc::{EngineOptions, OLDEST_REVISION, Record, Store};
use crate::store::apply::{granted, store_rules};

/// Enough for one pass over a state, beside a node or two that run on the same machine.
pub const OPTIONS: EngineOptions = EngineOptions::of(64 << 20, 64 << 20);

/// Bytes of leases that are written at once.
const LEASES_BATCH_BYTES: usize = 1 << 20;

/// Why no state can be made of a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// The file can't be opened.
    #[error("cannot open {}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// The file is neither a backup nor a snapshot of etcd.
    #[error(
        "{} is neither a backup of Kvorum nor a snapshot of etcd, or it is damaged at its start ({reason}); take another copy of it, or an earlier one", path.display()
    )]
    Unknown {
        /// The file.
        path: PathBuf,
        /// Why it is no snapshot.
        reason: &'static str,
    },
    /// The file is damaged.
    #[error(
        "cannot restore from {}: {source}; take another copy of it, or an earlier snapshot", path.display()
    )]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The fault.
        source: etcd::ReadError,
    },
    /// Nothing tells whether the file is whole.
    #[error(
        "{} ends without the checksum of a snapshot, so nothing tells whether it is whole; if it is a copy of member/snap/db of a stopped etcd, or `etcdutl hashkv` has written to it, add --skip-hash-check",
        .0.display()
    )]
    NoChecksum(PathBuf),
    /// The file has changed since it was saved.
    #[error(
        "the SHA-256 at the end of {} is not that of its content; take another copy of it, or an earlier snapshot. `etcdutl hashkv` writes to the file that it reads: if that is why, restore it with --skip-hash-check",
        .0.display()
    )]
    WrongChecksum(PathBuf),
    /// The file does not have the state of that revision.
    #[error(
        "cannot restore revision {requested} from {}: it has the revisions from {oldest} to {last}", path.display()
    )]
    Revision {
        /// The file.
        path: PathBuf,
        /// The revision asked for.
        requested: i64,
        /// The oldest one that it has.
        oldest: i64,
        /// The last one.
        last: i64,
    },
    /// The file holds a change that no etcd makes.
    #[error(
        "cannot restore from {}: no etcd makes the change that it has at revision {revision}; take another copy of it, or an earlier snapshot", path.display()
    )]
    Impossible {
        /// The file.
        path: PathBuf,
        /// The revision of the change.
        revision: i64,
    },
    /// Users and roles can't be taken over.
    #[error("cannot restore the users and roles of {}: {reason}", path.display())]
    Access {
        /// The file.
        path: PathBuf,
        /// Why not.
        reason: String,
    },
    /// The system gives no random number.
    #[error("no random number for the key of the members: {0}")]
    Random(String),
    /// The state can't be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The demand on a snapshot's checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checksum {
    /// It must be there, and right.
    Needed,
    /// It must be right if it is there.
    Optional,
    /// It may be missing or wrong.
    Skipped,
}

/// The state that was made of a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Built {
    /// Its revision, which is the oldest that can be read.
    pub revision: i64,
    /// The last revision in the file. Clients of the etcd have seen it, and later ones.
    pub last_revision: i64,
    /// Its keys.
    pub keys: u64,
    /// Its leases.
    pub leases: usize,
    /// Its users.
    pub users: usize,
    /// Keys that are left out, since no node takes keys or values of that size.
    pub keys_left_out: usize,
    /// Keys that have lost their lease, because that has ended since.
    pub keys_without_lease: usize,
    /// Leases that are left out, since no lease can have their ids.
    pub leases_left_out: usize,
    /// Rights of roles that are left out, since they are to no key.
    pub rights_left_out: usize,
    /// Alarms that were raised in the etcd, and are not here.
    pub alarms_left_out: usize,
    /// Whether the file was taken in spite of its checksum.
    pub has_wrong_checksum: bool,
}

impl Built {
    /// Sentences for the operator: one for each way in which the state differs from the etcd's.
    pub fn remarks(&self) -> Vec<String> {
        let all = [
            (self.keys_left_out, "key", "left out, for no node takes keys or values of that size"),
            (self.keys_without_lease, "key", "of a lease that is gone: such keys stay until deleted"),
            (self.leases_left_out, "lease", "left out, for no lease can have such an id"),
            (self.rights_left_out, "right", "of roles left out, for such a right is to no key"),
            (
                self.alarms_left_out,
                "alarm",
                "raised in the etcd and not here; if one was CORRUPT, check the data first",
            ),
        ];
        let told = all.into_iter().filter(|(count, ..)| *count > 0);
        let told = told.map(|(count, name, fate)| format!("{} {fate}", counted(count as u64, name)));
        let changed = "the file's checksum is wrong: damage within keys and values would go unnoticed";
        told.chain(self.has_wrong_checksum.then(|| changed.to_owned())).collect()
    }
}

impl fmt::Display for Built {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { revision, keys, leases, users, .. } = self;
        let keys = counted(*keys, "key");
        let [leases, users] = [(*leases, "lease"), (*users, "user")].map(|(n, name)| counted(n as u64, name));
        write!(f, "revision {revision} with {keys}, {leases} and {users}")
    }
}

/// Makes a state in the empty folder `into`: that of the snapshot `file` at `to_revision`, or at its
/// end. With `keeps_history` earlier revisions can be read as far as the file has them.
///
/// # Errors
/// See [`EtcdError`]. The folder is of no use then.
pub fn build(
    file: &Path,
    into: &Path,
    to_revision: Option<i64>,
    checksum: Checksum,
    keeps_history: bool,
    options: &EngineOptions,
) -> Result<Built, EtcdError> {
    let snapshot = Snapshot::open(file, checksum)?;
    let (revision, last_revision) = snapshot.revisions(to_revision)?;
    let has_wrong_checksum = snapshot.has_wrong_checksum;
    let mut built = Built { revision, last_revision, has_wrong_checksum, ..Built::default() };
    let leases = snapshot.leases(&mut built)?;
    let alarms = snapshot.reader.alarms().map_err(|error| snapshot.unreadable(error))?;
    built.alarms_left_out = alarms.len();
    let store = Store::open(into, options)?;
    // First of all, for it refuses a folder that holds a state already.
    let oldest = if keeps_history { snapshot.oldest() } else { revision };
    snapshot.lay_keys(&store, &leases, oldest, &mut built)?;
    lay_leases(&store, &leases)?;
    snapshot.lay_rules(&store, &mut built)?;
    store.close()?;
    Ok(built)
}

/// The time to live of each lease, in seconds, by its id.
type Leases = BTreeMap<i64, i64>;

/// An open snapshot file.
struct Snapshot<'a> {
    path: &'a Path,
    reader: etcd::Reader,
    has_wrong_checksum: bool,
}

impl<'a> Snapshot<'a> {
    fn open(path: &'a Path, checksum: Checksum) -> Result<Self, EtcdError> {
        let file = || File::open(path).map_err(|source| EtcdError::File { path: path.to_owned(), source });
        let mut opened = etcd::Reader::open(file()?);
        let has_wrong_checksum = matches!(opened, Err(etcd::ReadError::Checksum));
        if has_wrong_checksum && checksum == Checksum::Skipped {
            opened = etcd::Reader::open_unchecked(file()?);
        }
        match opened {
            Ok(reader) if reader.has_checksum() || checksum != Checksum::Needed => {
                Ok(Self { path, reader, has_wrong_checksum })
            }
            Ok(_) => Err(EtcdError::NoChecksum(path.to_owned())),
            Err(etcd::ReadError::Checksum) => Err(EtcdError::WrongChecksum(path.to_owned())),
            Err(etcd::ReadError::NotEtcd(reason)) => {
                Err(EtcdError::Unknown { path: path.to_owned(), reason })
            }
            Err(source) => Err(EtcdError::Unreadable { path: path.to_owned(), source }),
        }
    }

    fn unreadable(&self, source: etcd::ReadError) -> EtcdError {
        EtcdError::Unreadable { path: self.path.to_owned(), source }
    }

    fn impossible(&self, revision: i64) -> EtcdError {
        EtcdError::Impossible { path: self.path.to_owned(), revision }
    }

    /// The wanted revision, which is the last one if none is asked for, and the last one.
    fn revisions(&self, requested: Option<i64>) -> Result<(i64, i64), EtcdError> {
        let last = self.reader.revision().map_err(|error| self.unreadable(error))?;
        // There is no room behind it for the writes to come.
        if last > MAX_BUMPED_REVISION {
            return Err(self.impossible(last));
        }
        let (oldest, revision) = (self.oldest(), requested.unwrap_or(last));
        if (oldest..=last).contains(&revision) {
            return Ok((revision, last));
        }
        Err(EtcdError::Revision { path: self.path.to_owned(), requested: revision, oldest, last })
    }

    /// The oldest revision that the file has whole.
    fn oldest(&self) -> i64 {
        self.reader.info().compact_revision.unwrap_or_default().max(OLDEST_REVISION)
    }

    /// The leases that can be taken over.
    fn leases(&self, built: &mut Built) -> Result<Leases, EtcdError> {
        let mut leases = Leases::new();
        for lease in self.reader.leases() {
            let etcd::Lease { id, ttl, .. } = lease.map_err(|error| self.unreadable(error))?;
            // Zero is no lease, and lists of leases begin after the least id.
            if id == 0 || id == i64::MIN {
                built.leases_left_out += 1;
            } else {
                leases.insert(id, ttl);
            }
        }
        built.leases = leases.len();
        Ok(leases)
    }

    /// Lays down the keys as they were at the revision that is built, and at all from `oldest` on.
    fn lay_keys(
        &self,
        store: &Store,
        leases: &Leases,
        oldest: i64,
        built: &mut Built,
    ) -> Result<(), EtcdError> {
        let mut layers = Layers::begin(store, oldest)?;
        // Keys by their hashes: a later change may make good what an earlier one was counted for.
        let (mut too_large, mut without_lease) = (HashSet::new(), HashSet::new());
        for event in self.reader.keys() {
            let (at, event) = event.map_err(|error| self.unreadable(error))?;
            if at.main > built.revision {
                break;
            }
            let sub = u32::try_from(at.sub).ok().filter(|_| is_sound(at.main, &event));
            let sub = sub.ok_or_else(|| self.impossible(at.main))?;
            let key = event.key().clone();
            let name = XxHash3_64::oneshot(&key);
            too_large.remove(&name);
            without_lease.remove(&name);
            let record = match event {
                etcd::Event::Delete { .. } => None,
                etcd::Event::Put(put) if key.len() > MOST_KEY_BYTES || put.value.len() > MOST_VALUE_BYTES => {
                    too_large.insert(name);
                    None
                }
                etcd::Event::Put(put) => {
                    let lease = if leases.contains_key(&put.lease) { put.lease } else { 0 };
                    if lease != put.lease {
                        without_lease.insert(name);
                    }
                    Some(Record {
                        value: put.value,
                        create_revision: put.create_revision,
                        mod_revision: put.mod_revision,
                        version: put.version,
                        lease,
                    })
                }
            };
            layers.lay(at.main, sub, key, record)?;
        }
        built.keys = layers.finish(built.revision)?;
        built.keys_left_out = too_large.len();
        built.keys_without_lease = without_lease.len();
        Ok(())
    }

    /// Lays down users and roles.
    fn lay_rules(&self, store: &Store, built: &mut Built) -> Result<(), EtcdError> {
        let refused = |reason: String| EtcdError::Access { path: self.path.to_owned(), reason };
        let auth = self.reader.auth().map_err(|error| self.unreadable(error))?;
        let (rules, left_out) =
            Rules::of_etcd(auth, members_key()?).map_err(|error| refused(error.to_string()))?;
        built.users = rules.users().count();
        built.rights_left_out = left_out;
        // Rules that nobody has ever changed are not stored.
        if rules.revision() > Rules::default().revision() {
            let mut session = store.begin();
            store_rules(&mut session, &rules).map_err(|refusal| refused(refusal.to_string()))?;
            session.commit()?;
        }
        Ok(())
    }
}

/// Lays down leases that have just been granted, on a lease clock that stands at zero.
fn lay_leases(store: &Store, leases: &Leases) -> Result<(), StorageError> {
    let mut session = store.begin();
    for (id, ttl) in leases {
        session.set_lease(granted(*id, *ttl, 0));
        if session.size_in_bytes() >= LEASES_BATCH_BYTES {
            session.commit()?;
            session = store.begin();
        }
    }
    session.commit()?;
    Ok(())
}

/// Whether an etcd makes such a change at this revision. Without a checksum a file may say anything.
fn is_sound(main: i64, event: &etcd::Event) -> bool {
    let follows = match event {
        etcd::Event::Put(put) => {
            put.mod_revision == main && (1..=main).contains(&put.create_revision) && put.version > 0
        }
        etcd::Event::Delete { .. } => true,
    };
    // The first change of an etcd is at the second revision, as here.
    main > OLDEST_REVISION && follows
}

/// A key for the members that nobody can guess.
fn members_key() -> Result<String, EtcdError> {
    let number = || getrandom::u64().map_err(|error| EtcdError::Random(error.to_string()));
    Ok(format!("{MEMBERS_KEY}{:016x}{:016x}", number()?, number()?))
}

/// Formats a count and its noun: "1 key", "2 keys".
fn counted(count: u64, name: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {name}{plural}")
}

#[cfg(test)]
mod tests;
