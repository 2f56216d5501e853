//! Reads a snapshot file, or the database out of an etcd's data folder.
//!
//! The file is checked once for being whole, when it is opened; its content is read as it
//! is asked for, and an error ends the iterator that met it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use prost::Message;

use crate::compression::Packing;
use crate::cursor::{Database, Record, Root};
use crate::page::{LARGEST_PAGE, META_BYTES, Meta, SMALLEST_PAGE};
use crate::record::{
    ALARM_BUCKET, AUTH_BUCKET, AUTH_ENABLED, AUTH_REVISION, Alarm, Auth, CLUSTER_BUCKET, CLUSTER_VERSION,
    CONSISTENT_INDEX, Event, FINISHED_COMPACTION, KEY_BUCKET, KeyValue, LEASE_BUCKET, Lease, MEMBERS_BUCKET,
    META_BUCKET, Member, ROLES_BUCKET, Revision, SCHEDULED_COMPACTION, STORAGE_VERSION, TERM, USERS_BUCKET,
};
use crate::writer::sha256_of;

const CHECKSUM_BYTES: u64 = 32;
/// A database is a multiple of this, so what is left over tells of a checksum.
const SECTOR_BYTES: u64 = 512;

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file could not be read.
    #[error("snapshot file: {0}")]
    Io(#[from] io::Error),
    /// The file does not hold what it held when it was made.
    #[error("the SHA-256 at the end of the file is not that of its content")]
    Checksum,
    /// The file is packed.
    #[error("the file is packed by {}; unpack it first: `{} FILE`", .0.name, .0.command)]
    Packed(Packing),
    /// This is no database of etcd's.
    #[error("not a snapshot of etcd: {0}")]
    NotEtcd(&'static str),
    /// A page is not as it must be.
    #[error("page {page} is damaged: {reason}")]
    Damaged {
        /// The page's id; 0 for one within another page.
        page: u64,
        /// Its fault.
        reason: &'static str,
    },
    /// A record is not what etcd writes.
    #[error("a {what} on page {page} cannot be decoded")]
    Undecodable {
        /// The kind of record that it should be.
        what: &'static str,
        /// The page that holds it; 0 for one within another page.
        page: u64,
    },
}

/// The facts in a snapshot besides keys, leases and members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Info {
    /// The Raft index up to which entries are applied.
    pub applied_index: u64,
    /// The Raft term of that entry; 0 before etcd 3.5.
    pub term: u64,
    /// Revisions below this are no longer to be read; `None` if never compacted.
    pub compact_revision: Option<i64>,
    /// The version of etcd whose features the cluster agreed on; absent before 3.5.
    pub cluster_version: Option<String>,
    /// The version of the form in which the database is stored; absent before 3.6.
    pub storage_version: Option<String>,
    /// True if clients had to authenticate.
    pub auth_enabled: bool,
}

/// The buckets that are read.
const READ_BUCKETS: [&str; 9] = [
    KEY_BUCKET,
    LEASE_BUCKET,
    MEMBERS_BUCKET,
    META_BUCKET,
    CLUSTER_BUCKET,
    AUTH_BUCKET,
    USERS_BUCKET,
    ROLES_BUCKET,
    ALARM_BUCKET,
];

/// Those of them that the database has, by name.
type Buckets = BTreeMap<&'static str, Root>;

/// An open snapshot.
#[derive(Debug)]
pub struct Reader {
    database: Database,
    buckets: Buckets,
    has_checksum: bool,
    info: Info,
}

impl Reader {
    /// Opens a snapshot and, if it ends with a checksum, verifies it, for which the
    /// whole file is read. A database that was copied out of a data folder ends with
    /// none.
    ///
    /// # Errors
    /// `Packed`, `Checksum`, `NotEtcd`, `Damaged`, `Undecodable` and `Io`.
    pub fn open(file: File) -> Result<Self, ReadError> {
        Self::open_with(file, true)
    }

    /// Opens a snapshot whatever its checksum says. Pages and records are still checked for their form, but
    /// a changed byte in a key or a value goes unnoticed.
    ///
    /// # Errors
    /// As [`Self::open`], but for `Checksum`.
    pub fn open_unchecked(file: File) -> Result<Self, ReadError> {
        Self::open_with(file, false)
    }

    fn open_with(file: File, verifies: bool) -> Result<Self, ReadError> {
        if let Some(packing) = Packing::of(&file) {
            return Err(ReadError::Packed(packing));
        }
        let size = file.metadata()?.len();
        let has_checksum = verifies && size % SECTOR_BYTES == CHECKSUM_BYTES;
        let database_bytes = if has_checksum { size - CHECKSUM_BYTES } else { size };
        if has_checksum {
            let mut told = [0; CHECKSUM_BYTES as usize];
            file.read_exact_at(&mut told, database_bytes)?;
            if sha256_of(&file, database_bytes)? != told {
                return Err(ReadError::Checksum);
            }
        }

        let meta = meta_of(&file, database_bytes)?;
        let pages = database_bytes / u64::from(meta.page_size);
        if meta.high_water > pages {
            return Err(ReadError::Damaged { page: pages, reason: "the file ends before it" });
        }
        let database = Database { file, page_size: meta.page_size, high_water: meta.high_water };
        let buckets = buckets_of(&database, meta.root)?;
        let info = info_of(&database, &buckets)?;
        Ok(Self { database, buckets, has_checksum, info })
    }

    /// True if the file ended with a checksum that was verified.
    pub fn has_checksum(&self) -> bool {
        self.has_checksum
    }

    /// The facts that the snapshot tells of itself.
    pub fn info(&self) -> &Info {
        &self.info
    }

    /// The store's revision: that of the last event or the compact revision, whichever
    /// is later; 1 if nothing was ever written, as in etcd.
    ///
    /// # Errors
    /// `Damaged`, `Undecodable` and `Io`.
    pub fn revision(&self) -> Result<i64, ReadError> {
        let last = self.buckets.get(KEY_BUCKET).map(|root| self.database.last(root)).transpose()?.flatten();
        let last = last.map(|last| revision(&last, &last.key)).transpose()?;
        let last = last.map_or(0, |(revision, _)| revision.main);
        Ok(last.max(self.info.compact_revision.unwrap_or_default()).max(1))
    }

    /// All events that are kept, in the order of their revisions.
    ///
    /// Events below the compact revision tell what was live there, not all that
    /// happened: such a put may be superseded or deleted by any event that follows.
    /// Keys and values share the memory of the page that holds them.
    pub fn keys(&self) -> impl Iterator<Item = Result<(Revision, Event), ReadError>> {
        self.decoded(KEY_BUCKET, event).filter_map(Result::transpose)
    }

    /// All leases, by ascending id.
    pub fn leases(&self) -> impl Iterator<Item = Result<Lease, ReadError>> {
        self.decoded(LEASE_BUCKET, |record| decode("lease", record))
    }

    /// The members, in the order of the bytes of their ids in hexadecimal.
    pub fn members(&self) -> impl Iterator<Item = Result<Member, ReadError>> {
        self.decoded(MEMBERS_BUCKET, |record| {
            serde_json::from_slice(&record.value).map_err(|_| undecodable("member", record))
        })
    }

    /// All users and roles, by name; they are few.
    ///
    /// # Errors
    /// `Damaged`, `Undecodable` and `Io`.
    pub fn auth(&self) -> Result<Auth, ReadError> {
        let mut revision = 0;
        for record in self.decoded(AUTH_BUCKET, |record| Ok(record.clone())) {
            let record = record?;
            if record.key == AUTH_REVISION.as_bytes() {
                revision = number(&record)?;
            }
        }
        let users = self.decoded(USERS_BUCKET, |record| decode("user", record)).collect::<Result<_, _>>()?;
        let roles = self.decoded(ROLES_BUCKET, |record| decode("role", record)).collect::<Result<_, _>>()?;
        Ok(Auth { enabled: self.info.auth_enabled, revision, users, roles })
    }

    /// The alarms that are raised.
    ///
    /// # Errors
    /// `Damaged`, `Undecodable` and `Io`.
    pub fn alarms(&self) -> Result<Vec<Alarm>, ReadError> {
        let alarm = |record: &Record| Alarm::decode(&*record.key).map_err(|_| undecodable("alarm", record));
        self.decoded(ALARM_BUCKET, alarm).collect()
    }

    /// The records of a bucket that may be absent, up to the first error. Buckets within it are passed over.
    fn decoded<T>(
        &self,
        bucket: &'static str,
        decode: fn(&Record) -> Result<T, ReadError>,
    ) -> impl Iterator<Item = Result<T, ReadError>> {
        let mut walk = self.buckets.get(bucket).map(|root| self.database.walk(root));
        std::iter::from_fn(move || {
            let record =
                walk.as_mut()?.find(|record| !record.as_ref().is_ok_and(|record| record.is_bucket))?;
            Some(record.and_then(|record| decode(&record)).inspect_err(|_| walk = None))
        })
    }
}

/// The meta page that holds: of those with a right checksum, the later one.
fn meta_of(file: &File, size: u64) -> Result<Meta, ReadError> {
    let meta_at = |at: u64| -> io::Result<Option<Meta>> {
        if at + META_BYTES as u64 > size {
            return Ok(None);
        }
        let mut bytes = [0; META_BYTES];
        file.read_exact_at(&mut bytes, at)?;
        Ok(Meta::decode(&bytes))
    };
    let first = meta_at(0)?;
    let mut page_size = first.map_or(SMALLEST_PAGE, |meta| meta.page_size);
    let last_size = first.map_or(LARGEST_PAGE, |meta| meta.page_size);
    // Without the first page nobody says where the second one starts.
    let mut second = None;
    while second.is_none() && page_size <= last_size {
        second = meta_at(u64::from(page_size))?.filter(|meta| meta.page_size == page_size);
        page_size *= 2;
    }
    let later = first.into_iter().chain(second).max_by_key(|meta| meta.transaction);
    later.ok_or(ReadError::NotEtcd("the file starts with no sound meta page of a bbolt database"))
}

fn buckets_of(database: &Database, root: u64) -> Result<Buckets, ReadError> {
    let mut buckets = Buckets::default();
    let root = Root::Page(root);
    for record in database.walk(&root) {
        let record = record?;
        let Some(name) = READ_BUCKETS.into_iter().find(|name| record.key == name.as_bytes()) else {
            continue;
        };
        let bucket = Root::decode(&record.value).filter(|_| record.is_bucket);
        buckets.insert(name, bucket.ok_or(undecodable("bucket", &record))?);
    }
    if !buckets.contains_key(KEY_BUCKET) || !buckets.contains_key(META_BUCKET) {
        return Err(ReadError::NotEtcd("the database has no bucket of keys, or none about itself"));
    }
    Ok(buckets)
}

fn info_of(database: &Database, buckets: &Buckets) -> Result<Info, ReadError> {
    let mut info = Info::default();
    for root in [META_BUCKET, CLUSTER_BUCKET, AUTH_BUCKET].into_iter().filter_map(|name| buckets.get(name)) {
        for record in database.walk(root) {
            let record = record?;
            match str::from_utf8(&record.key) {
                Ok(CONSISTENT_INDEX) => info.applied_index = number(&record)?,
                Ok(TERM) => info.term = number(&record)?,
                // A compaction that etcd had begun, it would carry on before it serves.
                Ok(SCHEDULED_COMPACTION | FINISHED_COMPACTION) => {
                    let (revision, _) = revision(&record, &record.value)?;
                    info.compact_revision = info.compact_revision.max(Some(revision.main));
                }
                Ok(STORAGE_VERSION) => info.storage_version = Some(text(&record)?),
                Ok(CLUSTER_VERSION) => info.cluster_version = Some(text(&record)?),
                Ok(AUTH_ENABLED) => info.auth_enabled = *record.value == [1],
                _ => {}
            }
        }
    }
    Ok(info)
}

fn undecodable(what: &'static str, record: &Record) -> ReadError {
    ReadError::Undecodable { what, page: record.page }
}

fn number(record: &Record) -> Result<u64, ReadError> {
    let bytes = record.value.as_ref().try_into().map_err(|_| undecodable("number", record))?;
    Ok(u64::from_be_bytes(bytes))
}

fn revision(record: &Record, bytes: &[u8]) -> Result<(Revision, bool), ReadError> {
    Revision::parse(bytes).ok_or_else(|| undecodable("revision", record))
}

fn text(record: &Record) -> Result<String, ReadError> {
    String::from_utf8(record.value.to_vec()).map_err(|_| undecodable("version", record))
}

fn decode<T: Message + Default>(what: &'static str, record: &Record) -> Result<T, ReadError> {
    T::decode(record.value.clone()).map_err(|_| undecodable(what, record))
}

fn event(record: &Record) -> Result<Option<(Revision, Event)>, ReadError> {
    let (revision, is_tombstone) = revision(record, &record.key)?;
    let put: KeyValue = decode("key", record)?;
    match (put.key.is_empty(), is_tombstone) {
        // A restore that raises the revision leaves a record of it without a key.
        (true, false) => Ok(None),
        (true, true) => Err(undecodable("deletion", record)),
        (false, false) => Ok(Some((revision, Event::Put(put)))),
        (false, true) => Ok(Some((revision, Event::Delete { key: put.key }))),
    }
}
