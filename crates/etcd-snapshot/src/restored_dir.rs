//! The folder that `etcdutl snapshot restore` makes: a database, and a log that names the new members.
//!
//! A restore writes one entry for each member, a vote, and the mark of a snapshot that covers them. An etcd
//! that runs writes more. Its database may then lack changes that only its log or another member has, so a
//! folder is taken only if its log ends where the restore ended it.

use std::collections::HashMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use sha2::{Digest as _, Sha256};

use crate::reader::{ReadError, Reader};
use crate::record::{Event, Member};

/// The only file of a new log.
const FIRST_FILE: &str = "0000000000000000-0000000000000000.wal";
/// More bytes than any record of a restore has.
const MOST_RECORD_BYTES: u64 = 1 << 20;

/// The kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const VOTE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// CRC-32C of the data of all records up to this one.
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

/// An entry of the log, and also the change of members in it: both have their content in the same field.
#[derive(Message)]
struct Wrapper {
    #[prost(bytes = "bytes", tag = "4")]
    content: Bytes,
}

/// Why a folder is not taken for a restored one.
#[derive(Debug, thiserror::Error)]
pub enum NotRestored {
    /// Its log or its database has more than a restore writes, or less.
    #[error("an etcd has run on it, or its restore did not finish")]
    Used,
    /// An etcd holds the lock of its database.
    #[error("an etcd is running on it")]
    Running,
    /// A file is missing or damaged.
    #[error("{} can't be read ({source})", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The fault.
        source: ReadError,
    },
}

/// A folder that was restored, and on which no etcd has run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The member for which it was restored.
    pub own: Member,
    /// All members, that one too.
    pub members: Vec<Member>,
    /// The id that etcd makes of the members' URLs and the cluster's token.
    pub cluster_id: u64,
    /// The revision of the data.
    pub revision: i64,
    /// A digest of keys, their history, leases, users and roles. It does not depend on the tool that has
    /// restored them.
    pub digest: u64,
}

impl Restored {
    /// The database in the folder `member` of an etcd's data folder.
    pub fn database(member: &Path) -> PathBuf {
        member.join("snap/db")
    }

    /// Reads the folder `member` of a data folder, the whole database too, and changes nothing. The log is
    /// looked for in `log` first, if that is given.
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
        let founding = first_file(&log).map_err(|error| unreadable(&log, error.into()))?;
        let (metadata, members) = founding.and_then(founding_of).ok_or(NotRestored::Used)?;
        let own = members.iter().find(|member| member.id == metadata.member_id).cloned();
        let reader = Reader::open(file).map_err(|error| unreadable(&database, error))?;
        // Else the log was restored for another database.
        let own = own.filter(|_| reader.info().applied_index == members.len() as u64);
        let own = own.ok_or(NotRestored::Used)?;
        let (revision, digest) = digest_of(&reader).map_err(|error| unreadable(&database, error))?;
        Ok(Self { own, members, cluster_id: metadata.cluster_id, revision, digest })
    }
}

/// The first file of the log in `folder`; `None` if there is a later one.
fn first_file(folder: &Path) -> io::Result<Option<BufReader<File>>> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|ending| ending == "wal") && !path.ends_with(FIRST_FILE) {
            return Ok(None);
        }
    }
    File::open(folder.join(FIRST_FILE)).map(|file| Some(BufReader::new(file)))
}

/// The ids and the members in a log; `None` unless it has the records of a restore, and no others.
fn founding_of(mut log: impl Read) -> Option<(Metadata, Vec<Member>)> {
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
    // A new etcd begins with the same entries, but makes no snapshot of them.
    let ((VOTE, _), (SNAPSHOT, _)) = (record, next()?) else { return None };
    // The file is made longer than it is filled.
    let mut rest = Vec::new();
    log.take(MOST_RECORD_BYTES).read_to_end(&mut rest).ok()?;
    rest.iter().all(|byte| *byte == 0).then_some((Metadata::decode(metadata).ok()?, members))
}

/// Reads a record: seven bytes of its length, one of how it is padded, and itself, filled up to eights.
fn next_record(log: &mut impl Read) -> Option<Record> {
    let mut frame = [0; 8];
    log.read_exact(&mut frame).ok()?;
    let length = Some(u64::from_le_bytes(frame) << 8 >> 8).filter(|length| *length <= MOST_RECORD_BYTES)?;
    let mut bytes = vec![0; length.next_multiple_of(8) as usize];
    log.read_exact(&mut bytes).ok()?;
    Record::decode(bytes.get(..length as usize)?).ok()
}

/// The revision of a database, and the digest of its data. Takes some tens of bytes of memory for each key.
fn digest_of(reader: &Reader) -> Result<(i64, u64), ReadError> {
    // Of each part by itself, so that their order makes no difference.
    let hash = |kind: &str, bytes: &[u8]| {
        let digest: [u8; 32] = Sha256::new_with_prefix(kind).chain_update(bytes).finalize().into();
        digest.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
    };
    let (revision, auth) = (reader.revision()?, reader.auth()?);
    let compacted = reader.info().compact_revision.unwrap_or_default();
    let mut sum = hash("store", format!("{revision} {compacted} {}", auth.enabled).as_bytes());
    let mut add = |part: u64| sum = sum.wrapping_add(part);
    // A restore may or may not finish a compaction that had begun, so only what that leaves counts.
    let mut ground = HashMap::new();
    for event in reader.keys() {
        match event? {
            (at, Event::Put(put)) if at.main <= compacted => {
                ground.insert(hash("key", &put.key), hash("put", &put.encode_to_vec()));
            }
            (at, Event::Delete { key }) if at.main <= compacted => drop(ground.remove(&hash("key", &key))),
            (_, Event::Put(put)) => add(hash("put", &put.encode_to_vec())),
            (at, Event::Delete { key }) => add(hash(&format!("delete {} ", at.main), &key)),
        }
    }
    ground.into_values().for_each(&mut add);
    for lease in reader.leases() {
        let lease = lease?;
        add(hash("lease", format!("{} {}", lease.id, lease.ttl).as_bytes()));
    }
    auth.users.iter().for_each(|user| add(hash("user", &user.encode_to_vec())));
    auth.roles.iter().for_each(|role| add(hash("role", &role.encode_to_vec())));
    Ok((revision, sum))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log with records of these kinds, in which each entry adds the member 7.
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
    fn only_the_whole_log_of_a_restore_is_taken() {
        let restored = [CHECKSUM, METADATA, SNAPSHOT, ENTRY, VOTE, SNAPSHOT];
        let mut bytes = log(&restored);
        let (metadata, members) = founding_of(&*bytes).unwrap();
        assert_eq!((metadata.cluster_id, members.len(), members[0].name.as_str()), (9, 1, "a"));
        for length in 0..restored.len() {
            assert!(founding_of(&*log(&restored[..length])).is_none(), "{length} records");
        }
        for more in [ENTRY, VOTE, SNAPSHOT] {
            assert!(founding_of(&*log(&[&restored[..], &[more]].concat())).is_none(), "{more} behind it");
        }
        let name = bytes.windows(3).position(|bytes| bytes == br#""a""#).unwrap();
        bytes[name + 1] = b'b';
        assert!(founding_of(&*bytes).is_none());
    }
}
