//! Reader for a data directory of etcd 3.4 to 3.7, whether etcd has run on it or `etcdutl snapshot restore` has just
//! created it. Nothing is modified.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;
use std::fs::{self, File, TryLockError};
use std::io::{BufReader, ErrorKind};
use std::path::{Path, PathBuf};

use prost::Message;
use ring::digest::{Context, SHA256};

use crate::membership::{Membership, StoredNames};
use crate::reader::{ReadError, Reader};
use crate::record::{Event, Member};
use crate::wal::Wal;

const WAL_BUFFER_BYTES: usize = 256 << 10;

/// Why a data directory cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    /// This directory has no WAL files.
    #[error("there is no WAL in {}", .0.display())]
    NoWal(PathBuf),
    /// A file is missing or corrupt, or does not match the others.
    #[error("cannot read {}: {reason}", path.display())]
    Unreadable {
        /// The file, or the directory of the WAL.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
}

fn unreadable(path: &Path, reason: impl Display) -> DirError {
    DirError::Unreadable { path: path.to_owned(), reason: reason.to_string() }
}

/// A data directory. Unless etcd is running already, it cannot open the database while this value exists.
#[derive(Debug)]
pub struct EtcdDir {
    /// The ID of the member that owns the directory.
    pub member_id: u64,
    /// The ID of its cluster.
    pub cluster_id: u64,
    /// The last membership that it knows to be committed, ordered by ID and without client URLs.
    pub members: Vec<Member>,
    /// Index of the last Raft entry in the database: etcd's `consistent_index`.
    pub applied_index: u64,
    /// See [`Wal::last_change`].
    pub last_change: u64,
    /// The revision of the database.
    pub revision: i64,
    /// Whether it has data of the v2 API, or had since etcd's last snapshot.
    pub has_v2_keys: bool,
    /// Whether a restore has created it, and no entry was appended since.
    pub is_restored: bool,
    /// Whether etcd holds the lock on the database. The other fields may then be out of date.
    pub is_running: bool,
    database: Reader,
}

impl EtcdDir {
    /// Returns the path of the database in the data directory `dir`.
    pub fn database_path(dir: &Path) -> PathBuf {
        dir.join("member/snap/db")
    }

    /// Reads the data directory `dir` with its whole WAL, but not the keys in its database. `wal_dir` is etcd's
    /// `--wal-dir`.
    ///
    /// # Errors
    /// See [`DirError`].
    pub fn read(dir: &Path, wal_dir: Option<&Path>) -> Result<Self, DirError> {
        let path = Self::database_path(dir);
        let file = File::open(&path).map_err(|error| unreadable(&path, error))?;

        // A running etcd holds an exclusive lock on its database.
        let is_running = match file.try_lock_shared() {
            Ok(()) => false,
            Err(TryLockError::WouldBlock) => true,
            Err(TryLockError::Error(error)) => return Err(unreadable(&path, error)),
        };

        let database = Reader::open(file).map_err(|error| unreadable(&path, error))?;
        let revision = database.revision().map_err(|error| unreadable(&path, error))?;
        let stored: Result<_, _> =
            database.members().map(|member| member.map(|it| (it.id, it.name))).collect();
        let stored = stored.map_err(|error| unreadable(&path, error))?;
        let applied_index = database.info().applied_index;

        // A restore may have lacked the flag. Any other WAL in the default place can be out of date.
        let (wal_dir, wal) = match read_wal(wal_dir.unwrap_or(&dir.join("member/wal"))) {
            Err(missing @ DirError::NoWal(_)) => read_wal(&dir.join("member/wal"))
                .ok()
                .filter(|(_, wal)| is_restored(wal, applied_index))
                .ok_or(missing)?,
            found => found?,
        };

        // An applied entry is committed, even if the WAL does not record that yet.
        let committed = wal.commit_index.max(applied_index);
        let membership = read_membership(dir, &wal_dir, &wal, committed, &stored)?;
        Ok(Self {
            member_id: wal.owner.member_id,
            cluster_id: wal.owner.cluster_id,
            members: membership.members(&stored),
            applied_index,
            last_change: wal.last_change(),
            revision,
            has_v2_keys: membership.has_v2_keys,
            is_restored: is_restored(&wal, applied_index),
            is_running,
            database,
        })
    }

    /// Reads the whole database, and returns a digest of the keys, their history, leases, users and roles. It is independent
    /// of the tool that restored them. `inspect` sees each event, in order.
    ///
    /// # Errors
    /// `Corrupt`, `Undecodable` or `Io`.
    pub fn digest(&self, inspect: impl FnMut(&Event)) -> Result<u64, ReadError> {
        compute_digest(&self.database, inspect)
    }

    /// Returns the database.
    pub fn database(&self) -> &Reader {
        &self.database
    }
}

/// Reads all WAL files in `dir`, which is returned for error messages.
fn read_wal(dir: &Path) -> Result<(PathBuf, Wal), DirError> {
    let listed = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: BTreeSet<PathBuf> = match listed {
        Err(error) if error.kind() == ErrorKind::NotFound => BTreeSet::new(),
        listed => listed.map_err(|error| unreadable(dir, error))?,
    };
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    if paths.is_empty() {
        return Err(DirError::NoWal(dir.to_owned()));
    }
    let mut wal = Wal::default();
    // Each name begins with a sequence number of fixed width.
    for path in paths {
        let file = File::open(&path).map_err(|error| unreadable(&path, error))?;
        wal.read_file(BufReader::with_capacity(WAL_BUFFER_BYTES, file))
            .map_err(|error| unreadable(&path, error))?;
    }
    Ok((dir.to_owned(), wal))
}

/// Returns whether `wal` ends where a restore left it: with a snapshot in term 1, which never has a leader.
fn is_restored(wal: &Wal, applied_index: u64) -> bool {
    let snapshot = wal.snapshots.last().filter(|snapshot| snapshot.term == 1);
    snapshot.is_some_and(|snapshot| [snapshot.index, wal.last_entry, wal.last_change()] == [applied_index; 3])
}

/// Returns the membership as of the index `committed`.
fn read_membership(
    dir: &Path,
    wal_dir: &Path,
    wal: &Wal,
    committed: u64,
    stored: &StoredNames,
) -> Result<Membership, DirError> {
    // Start from the newest committed snapshot. The WAL must have every committed entry after it.
    let snapshots = wal.snapshots.iter().filter(|snapshot| snapshot.index <= committed);
    let snapshot = snapshots.max_by_key(|snapshot| snapshot.index).copied().unwrap_or_default();
    if wal.last_absent > snapshot.index || committed > wal.last_entry.max(snapshot.index) {
        let reason =
            format!("the WAL is corrupt: it lacks entries between {} and {committed}", snapshot.index);
        return Err(unreadable(wal_dir, reason));
    }

    let mut membership = Membership::default();
    if snapshot.index > 0 {
        let path = dir.join(format!("member/snap/{:016x}-{:016x}.snap", snapshot.term, snapshot.index));
        let contents = fs::read(&path).map_err(|error| unreadable(&path, error))?;
        membership = Membership::from_snap_file(contents.into())
            .ok_or_else(|| unreadable(&path, "the file is corrupt"))?;
    }

    // Replay the committed changes that follow the snapshot.
    for (index, effect) in
        wal.effects.iter().filter(|(index, _)| snapshot.index < *index && *index <= committed)
    {
        let malformed = || unreadable(wal_dir, format!("entry {index} is an unknown membership change"));
        membership.apply(effect, stored).ok_or_else(malformed)?;
    }
    Ok(membership)
}

/// Returns the digest of the database's data. Uses a few dozen bytes of memory per key.
fn compute_digest(reader: &Reader, mut inspect: impl FnMut(&Event)) -> Result<u64, ReadError> {
    // Items are hashed separately and summed, so that their order does not matter.
    let hash = |kind: &str, bytes: &[u8]| {
        let mut digest = Context::new(&SHA256);
        digest.update(kind.as_bytes());
        digest.update(bytes);
        digest.finish().as_ref().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
    };

    let revision = reader.revision()?;
    let auth = reader.auth()?;
    let compacted = reader.info().compact_revision.unwrap_or_default();
    let mut sum = hash("store", format!("{revision} {compacted} {}", auth.enabled).as_bytes());
    let mut add = |part: u64| sum = sum.wrapping_add(part);

    // A restore may or may not finish a scheduled compaction, so count only what survives it.
    let mut live_at_compaction = HashMap::new();
    for event in reader.keys() {
        let event = event?;
        inspect(&event.1);
        match event {
            (at, Event::Put(put)) if at.main <= compacted => {
                live_at_compaction.insert(hash("key", &put.key), hash("put", &put.encode_to_vec()));
            }
            (at, Event::Delete { key }) if at.main <= compacted => {
                live_at_compaction.remove(&hash("key", &key));
            }
            (_, Event::Put(put)) => add(hash("put", &put.encode_to_vec())),
            (at, Event::Delete { key }) => add(hash(&format!("delete {} ", at.main), &key)),
        }
    }
    for part in live_at_compaction.into_values() {
        add(part);
    }

    for lease in reader.leases() {
        let lease = lease?;
        add(hash("lease", format!("{} {}", lease.id, lease.ttl).as_bytes()));
    }
    for user in &auth.users {
        add(hash("user", &user.encode_to_vec()));
    }
    for role in &auth.roles {
        add(hash("role", &role.encode_to_vec()));
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Calls `check` with each release of etcd, and the directories that `fixtures/make.sh` has recorded from it.
    fn for_each_release(check: impl Fn(&str, &Path)) {
        for release in ["3.4.23", "3.5.30", "3.7.1"] {
            let dir = tempfile::tempdir().unwrap();
            let archive = format!("{}/fixtures/etcd-{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
            assert!(
                Command::new("tar")
                    .args(["-xzf", &archive, "-C"])
                    .arg(dir.path())
                    .status()
                    .unwrap()
                    .success()
            );
            check(release, dir.path());
        }
    }

    fn read(dirs: &Path, name: &str) -> EtcdDir {
        EtcdDir::read(&dirs.join(name), None).unwrap()
    }

    #[test]
    fn database_covers_the_wal_after_a_clean_stop_but_not_after_a_kill() {
        for_each_release(|release, dirs| {
            let (stopped, killed) = (read(dirs, "stopped"), read(dirs, "killed"));
            assert_eq!((stopped.revision, killed.revision), (5, 5), "{release}");
            assert!(stopped.last_change <= stopped.applied_index, "{release}: {stopped:?}");
            assert!(
                (killed.applied_index + 1..u64::MAX).contains(&killed.last_change),
                "{release}: {killed:?}"
            );
            assert!(!stopped.is_restored && !stopped.is_running && !stopped.has_v2_keys, "{release}");
        });
    }

    #[test]
    fn membership_from_the_wal_omits_rejected_changes_as_the_snapshot_does() {
        for_each_release(|release, dirs| {
            for name in ["learner", "snapshotted"] {
                let members = read(dirs, name).members;
                let members = members.iter().map(|it| (&*it.name, &*it.peer_urls[0], it.is_learner));
                let expected = [("", "http://127.0.0.1:3", true), ("n0", "http://127.0.0.1:27010", false)];
                assert_eq!(members.collect::<BTreeSet<_>>(), expected.into(), "{release}: {name}");
            }
        });
    }

    #[test]
    fn v2_keys_are_found_in_the_wal_and_in_the_snapshot() {
        for_each_release(|release, dirs| {
            if release < "3.6" {
                let found = ["snapshotted", "v2", "v2-snapshotted", "v2-deleted"]
                    .map(|name| read(dirs, name).has_v2_keys);
                assert_eq!(found, [false, true, true, false], "{release}");
            }
        });
    }

    #[test]
    fn missing_or_older_wal_is_rejected() {
        for_each_release(|release, dirs| {
            let with_wal =
                |name: &str| EtcdDir::read(&dirs.join("learner"), Some(&dirs.join(name))).unwrap_err();
            assert!(matches!(with_wal("unmounted"), DirError::NoWal(_)), "{release}");
            assert!(with_wal("stopped/member/wal").to_string().contains("lacks entries"), "{release}");
        });
    }
}
