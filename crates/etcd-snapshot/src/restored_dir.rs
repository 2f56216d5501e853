//! Reader for the data directory that `etcdutl snapshot restore` creates: a database, and a WAL that lists
//! the new members.
//!
//! A restore writes one entry per member, a hard state, and a snapshot marker that covers them. A running
//! etcd appends more, and its database may then lack changes that exist only in its WAL or on another member.
//! A directory is therefore accepted only if its WAL ends where the restore left it.

use std::collections::HashMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use ring::digest::{Context, SHA256};

use crate::reader::{ReadError, Reader};
use crate::record::{Event, Member};

/// The only file of a new WAL.
const FIRST_FILE: &str = "0000000000000000-0000000000000000.wal";
/// Upper bound on the size of any record that a restore writes.
const MAX_RECORD_BYTES: u64 = 1 << 20;

/// WAL record types.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// Running CRC-32C over the data of all records up to and including this one.
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
}

/// A Raft entry, or the configuration change inside it. Both keep their payload in field 4.
#[derive(Message)]
struct Wrapper {
    #[prost(bytes = "bytes", tag = "4")]
    content: Bytes,
}

/// Why a data directory is not accepted as freshly restored.
#[derive(Debug, thiserror::Error)]
pub enum NotRestored {
    /// Its WAL or database holds more or less than a restore writes.
    #[error("an etcd has run on it, or its restore did not finish")]
    Used,
    /// A running etcd holds the database lock.
    #[error("an etcd is running on it")]
    Running,
    /// A file is missing or corrupt.
    #[error("failed to read {} ({source})", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: ReadError,
    },
}

/// A restored data directory on which etcd has never run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The member that the directory was restored for.
    pub own: Member,
    /// All members, including `own`.
    pub members: Vec<Member>,
    /// The id that etcd derives from the members' URLs and the cluster token.
    pub cluster_id: u64,
    /// The revision of the data.
    pub revision: i64,
    /// The path of the database.
    pub database: PathBuf,
}

impl Restored {
    /// Returns the database path inside the `member` directory of an etcd data directory.
    pub fn database(member: &Path) -> PathBuf {
        member.join("snap/db")
    }

    /// Reads the `member` directory, but not the keys in its database, without modifying it. Uses the WAL in
    /// `log` if that directory is given and not empty.
    ///
    /// # Errors
    /// See [`NotRestored`].
    pub fn read(member: &Path, log: Option<&Path>) -> Result<Self, NotRestored> {
        let unreadable = |path: &Path, source| NotRestored::Unreadable { path: path.to_owned(), source };
        let log = log.filter(|log| fs::read_dir(log).is_ok_and(|mut files| files.next().is_some()));
        let log = log.map_or_else(|| member.join("wal"), Path::to_owned);
        let database = Self::database(member);
        let file = File::open(&database).map_err(|error| unreadable(&database, error.into()))?;
        if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            return Err(NotRestored::Running);
        }
        let wal = first_file(&log).map_err(|error| unreadable(&log, error.into()))?;
        let (metadata, members) = wal.and_then(parse_restored_wal).ok_or(NotRestored::Used)?;
        let own = members.iter().find(|member| member.id == metadata.member_id).cloned();
        let reader = Reader::open(file).map_err(|error| unreadable(&database, error))?;
        // Otherwise the WAL was restored for a different database.
        let own = own.filter(|_| reader.info().applied_index == members.len() as u64);
        let own = own.ok_or(NotRestored::Used)?;
        let revision = reader.revision().map_err(|error| unreadable(&database, error))?;
        Ok(Self { own, members, cluster_id: metadata.cluster_id, revision, database })
    }

    /// Reads the whole database, and returns a digest of the keys, their history, leases, users and roles. It is independent
    /// of the tool that restored them.
    ///
    /// # Errors
    /// [`NotRestored::Unreadable`] if the database is missing or corrupt.
    pub fn digest(&self) -> Result<u64, NotRestored> {
        let read = || compute_digest(&Reader::open(File::open(&self.database)?)?);
        read().map_err(|source| NotRestored::Unreadable { path: self.database.clone(), source })
    }
}

/// Opens the first WAL file in `dir`. Returns `None` if a later file exists.
fn first_file(dir: &Path) -> io::Result<Option<BufReader<File>>> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "wal") && !path.ends_with(FIRST_FILE) {
            return Ok(None);
        }
    }
    File::open(dir.join(FIRST_FILE)).map(|file| Some(BufReader::new(file)))
}

/// Parses the ids and members from a WAL. Returns `None` unless it holds exactly the records of a restore.
fn parse_restored_wal(mut log: impl Read) -> Option<(Metadata, Vec<Member>)> {
    let mut checksum = 0;
    let mut next = || {
        let record = next_record(&mut log)?;
        checksum = crc32c::crc32c_append(checksum, &record.data);
        (record.checksum == checksum).then_some((record.kind, record.data))
    };
    let ((CHECKSUM, _), (METADATA, metadata), (SNAPSHOT, _)) = (next()?, next()?, next()?) else {
        return None;
    };
    let mut members = Vec::new();
    let mut record = next()?;
    while let (ENTRY, entry) = record {
        let change = Wrapper::decode(Wrapper::decode(entry).ok()?.content).ok()?;
        members.push(serde_json::from_slice(&change.content).ok()?);
        record = next()?;
    }
    // A newly bootstrapped etcd starts with the same entries, but does not snapshot them.
    let ((HARD_STATE, _), (SNAPSHOT, _)) = (record, next()?) else { return None };
    // The file is preallocated, so only zeros may follow.
    let mut rest = Vec::new();
    log.take(MAX_RECORD_BYTES).read_to_end(&mut rest).ok()?;
    rest.iter().all(|byte| *byte == 0).then_some((Metadata::decode(metadata).ok()?, members))
}

/// Reads one record: a 7-byte length, a byte that describes the padding, and the record padded to a multiple
/// of 8 bytes.
fn next_record(log: &mut impl Read) -> Option<Record> {
    let mut frame = [0; 8];
    log.read_exact(&mut frame).ok()?;
    let length = Some(u64::from_le_bytes(frame) << 8 >> 8).filter(|length| *length <= MAX_RECORD_BYTES)?;
    let mut bytes = vec![0; length.next_multiple_of(8) as usize];
    log.read_exact(&mut bytes).ok()?;
    Record::decode(bytes.get(..length as usize)?).ok()
}

/// Returns the digest of the database's data. Uses a few dozen bytes of memory per key.
fn compute_digest(reader: &Reader) -> Result<u64, ReadError> {
    // Items are hashed separately and summed, so that their order does not matter.
    let hash = |kind: &str, bytes: &[u8]| {
        let mut digest = Context::new(&SHA256);
        digest.update(kind.as_bytes());
        digest.update(bytes);
        digest.finish().as_ref().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
    };
    let (revision, auth) = (reader.revision()?, reader.auth()?);
    let compacted = reader.info().compact_revision.unwrap_or_default();
    let mut sum = hash("store", format!("{revision} {compacted} {}", auth.enabled).as_bytes());
    let mut add = |part: u64| sum = sum.wrapping_add(part);
    // A restore may or may not finish a scheduled compaction, so count only what survives it.
    let mut live_at_compaction = HashMap::new();
    for event in reader.keys() {
        match event? {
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
    live_at_compaction.into_values().for_each(&mut add);
    for lease in reader.leases() {
        let lease = lease?;
        add(hash("lease", format!("{} {}", lease.id, lease.ttl).as_bytes()));
    }
    auth.users.iter().for_each(|user| add(hash("user", &user.encode_to_vec())));
    auth.roles.iter().for_each(|role| add(hash("role", &role.encode_to_vec())));
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a WAL with records of the given types. Each entry adds member 7.
    fn log(kinds: &[i64]) -> Vec<u8> {
        let wrapped = |content: Vec<u8>| Wrapper { content: content.into() }.encode_to_vec();
        let (mut bytes, mut checksum) = (Vec::new(), 0);
        for kind in kinds {
            let data = match *kind {
                METADATA => Metadata { member_id: 7, cluster_id: 9 }.encode_to_vec(),
                ENTRY => wrapped(wrapped(br#"{"id":7,"name":"a"}"#.to_vec())),
                _ => Vec::new(),
            };
            checksum = crc32c::crc32c_append(checksum, &data);
            let record = Record { kind: *kind, checksum, data: data.into() }.encode_to_vec();
            bytes.extend((record.len() as u64).to_le_bytes());
            bytes.extend(record);
            bytes.resize(bytes.len().next_multiple_of(8), 0);
        }
        bytes.resize(4096, 0);
        bytes
    }

    #[test]
    fn wal_must_match_a_restore_exactly() {
        let restored = [CHECKSUM, METADATA, SNAPSHOT, ENTRY, HARD_STATE, SNAPSHOT];
        let mut bytes = log(&restored);
        let (metadata, members) = parse_restored_wal(&*bytes).unwrap();
        assert_eq!((metadata.cluster_id, members.len(), members[0].name.as_str()), (9, 1, "a"));
        for length in 0..restored.len() {
            assert!(parse_restored_wal(&*log(&restored[..length])).is_none(), "{length} records");
        }
        for extra in [ENTRY, HARD_STATE, SNAPSHOT] {
            assert!(
                parse_restored_wal(&*log(&[&restored[..], &[extra]].concat())).is_none(),
                "extra record of type {extra}"
            );
        }
        let name = bytes.windows(3).position(|bytes| bytes == br#""a""#).unwrap();
        bytes[name + 1] = b'b';
        assert!(parse_restored_wal(&*bytes).is_none());
    }
}
