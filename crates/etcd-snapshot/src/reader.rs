//! Reader for a snapshot file, or for the database in an etcd data directory.
//!
//! The checksum is verified once, when the file is opened. Content is read lazily, and an iterator stops
//! after its first error.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use prost::Message;

use crate::compression::CompressionFormat;
use crate::cursor::{Database, Record, Root};
use crate::page::{MAX_PAGE_SIZE, META_BYTES, MIN_PAGE_SIZE, Meta};
use crate::record::{
    ALARM_BUCKET, AUTH_BUCKET, AUTH_ENABLED, AUTH_REVISION, AUTH_WAS_DISABLED, Alarm, Auth, CLUSTER_BUCKET,
    CLUSTER_VERSION, CONSISTENT_INDEX, DETACHED_BUCKET, Event, FINISHED_COMPACTION, KEY_BUCKET, KeyValue,
    LEASE_BUCKET, Lease, MEMBERS_BUCKET, META_BUCKET, Member, ROLES_BUCKET, Revision, SCHEDULED_COMPACTION,
    STORAGE_VERSION, TERM, USERS_BUCKET,
};
use crate::writer::sha256_of;

const CHECKSUM_BYTES: u64 = 32;
/// A database's size is a multiple of this, so the remainder shows whether a checksum is appended.
const SECTOR_BYTES: u64 = 512;

/// Error reading a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file could not be read.
    #[error("snapshot file: {0}")]
    Io(#[from] io::Error),
    /// The file's content does not match its checksum.
    #[error("checksum mismatch: the SHA-256 at the end of the file does not match its content")]
    Checksum,
    /// The file is compressed or archived.
    #[error("the file is a {} archive; extract it first: `{} FILE`", .0.name, .0.command)]
    Compressed(CompressionFormat),
    /// The file is not an etcd database.
    #[error("not an etcd snapshot: {0}")]
    NotEtcd(&'static str),
    /// A page is malformed.
    #[error("page {page} is corrupt: {reason}")]
    Corrupt {
        /// The page id; 0 for an inline page.
        page: u64,
        /// What is wrong with the page.
        reason: &'static str,
    },
    /// A record is not in etcd's format.
    #[error("cannot decode {what} record on page {page}")]
    Undecodable {
        /// The expected kind of record.
        what: &'static str,
        /// Id of the containing page; 0 for an inline page.
        page: u64,
    },
}

/// A snapshot's metadata: everything except keys, leases and members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Info {
    /// Index of the last applied Raft entry.
    pub applied_index: u64,
    /// The Raft term of that entry; 0 before etcd 3.5.
    pub term: u64,
    /// Revisions below this one can no longer be read; `None` if never compacted.
    pub compact_revision: Option<i64>,
    /// The etcd version that the cluster agreed on; absent before 3.5.
    pub cluster_version: Option<String>,
    /// The storage schema version; absent before 3.6.
    pub storage_version: Option<String>,
    /// Whether authentication was enabled.
    pub auth_enabled: bool,
}

/// The buckets that the reader uses.
const READ_BUCKETS: [&str; 10] = [
    KEY_BUCKET,
    LEASE_BUCKET,
    MEMBERS_BUCKET,
    META_BUCKET,
    CLUSTER_BUCKET,
    AUTH_BUCKET,
    USERS_BUCKET,
    ROLES_BUCKET,
    ALARM_BUCKET,
    DETACHED_BUCKET,
];

/// Roots of the `READ_BUCKETS` that exist in the database, by name.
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
    /// Opens a snapshot. If it ends with a checksum, reads the whole file to verify it. A database copied
    /// from a data directory has no checksum.
    ///
    /// # Errors
    /// `Compressed`, `Checksum`, `NotEtcd`, `Corrupt`, `Undecodable` or `Io`.
    pub fn open(file: File) -> Result<Self, ReadError> {
        Self::open_with(file, true)
    }

    /// Opens a snapshot without verifying its checksum. The structure of pages and records is still
    /// validated, but a corrupt byte in a key or value goes undetected.
    ///
    /// # Errors
    /// The same as [`Self::open`], except `Checksum`.
    pub fn open_unchecked(file: File) -> Result<Self, ReadError> {
        Self::open_with(file, false)
    }

    fn open_with(file: File, verify_checksum: bool) -> Result<Self, ReadError> {
        if let Some(format) = CompressionFormat::detect(&file) {
            return Err(ReadError::Compressed(format));
        }
        let size = file.metadata()?.len();
        let has_checksum = verify_checksum && size % SECTOR_BYTES == CHECKSUM_BYTES;
        let database_bytes = if has_checksum { size - CHECKSUM_BYTES } else { size };
        if has_checksum {
            let mut expected = [0; CHECKSUM_BYTES as usize];
            file.read_exact_at(&mut expected, database_bytes)?;
            if sha256_of(&file, database_bytes)? != expected {
                return Err(ReadError::Checksum);
            }
        }

        let meta = read_meta(&file, database_bytes)?;
        let pages = database_bytes / u64::from(meta.page_size);
        if meta.high_water > pages {
            return Err(ReadError::Corrupt { page: pages, reason: "the file is truncated" });
        }
        let database = Database { file, page_size: meta.page_size, high_water: meta.high_water };
        let buckets = read_buckets(&database, meta.root)?;
        let info = read_info(&database, &buckets)?;
        Ok(Self { database, buckets, has_checksum, info })
    }

    /// Returns whether the file ends with a checksum that was verified.
    pub fn has_checksum(&self) -> bool {
        self.has_checksum
    }

    /// Returns the snapshot's metadata.
    pub fn info(&self) -> &Info {
        &self.info
    }

    /// Returns the store's revision: that of the last event or the compact revision, whichever is later. As
    /// in etcd, an empty store is at revision 1.
    ///
    /// # Errors
    /// `Corrupt`, `Undecodable` or `Io`.
    pub fn revision(&self) -> Result<i64, ReadError> {
        let mut last = 0;
        if let Some(root) = self.buckets.get(KEY_BUCKET)
            && let Some(record) = self.database.last(root)?
        {
            last = revision(&record, &record.key)?.0.main;
        }
        Ok(last.max(self.info.compact_revision.unwrap_or_default()).max(1))
    }

    /// Iterates over all retained events in revision order.
    ///
    /// Events below the compact revision describe the keys that were live there, not the full history: any
    /// later event may overwrite or delete such a put. Keys and values share the buffer of their page.
    pub fn keys(&self) -> impl Iterator<Item = Result<(Revision, Event), ReadError>> {
        self.decoded(KEY_BUCKET, event).filter_map(Result::transpose)
    }

    /// Like [`Self::keys`], but gives the lease `placeholder` to each put whose own lease
    /// [`Writer::push_detached`](crate::Writer::push_detached) has removed.
    pub fn keys_with_placeholder(
        &self,
        placeholder: i64,
    ) -> impl Iterator<Item = Result<(Revision, Event), ReadError>> {
        let mut detached =
            self.decoded(DETACHED_BUCKET, |record| Ok(revision(record, &record.key)?.0)).peekable();
        self.keys().map(move |change| -> Result<_, ReadError> {
            let (at, mut event) = change?;

            // An etcd that has run from the file may have compacted some of those puts.
            while let Some(next) = detached.next_if(|next| !matches!(next, Ok(later) if *later > at)) {
                if next? == at
                    && let Event::Put(put) = &mut event
                {
                    put.lease = placeholder;
                }
            }
            Ok((at, event))
        })
    }

    /// Like [`Self::keys`], in reverse order. This suits the database of a running etcd, which soon reuses the pages that
    /// lead to its newest events, but leaves the others alone until it compacts.
    pub fn keys_newest_first(&self) -> impl Iterator<Item = Result<(Revision, Event), ReadError>> {
        let records =
            self.buckets.get(KEY_BUCKET).into_iter().flat_map(|root| self.database.walk(root).reversed());
        records.filter_map(|record| record.and_then(|record| event(&record)).transpose())
    }

    /// Iterates over all leases, ordered by their ids as unsigned numbers.
    pub fn leases(&self) -> impl Iterator<Item = Result<Lease, ReadError>> {
        self.decoded(LEASE_BUCKET, |record| decode("lease", record))
    }

    /// Iterates over the members, ordered bytewise by hexadecimal id.
    pub fn members(&self) -> impl Iterator<Item = Result<Member, ReadError>> {
        self.decoded(MEMBERS_BUCKET, |record| {
            serde_json::from_slice(&record.value).map_err(|_| undecodable("member", record))
        })
    }

    /// Returns all users and roles, sorted by name. They are few enough to fit in memory.
    ///
    /// # Errors
    /// `Corrupt`, `Undecodable` or `Io`.
    pub fn auth(&self) -> Result<Auth, ReadError> {
        let mut revision = 0;
        let mut was_disabled = false;
        for record in self.decoded(AUTH_BUCKET, |record| Ok(record.clone())) {
            let record = record?;
            if record.key == AUTH_REVISION.as_bytes() {
                revision = number(&record)?;
            }
            was_disabled |= record.key == AUTH_WAS_DISABLED.as_bytes();
        }
        let users = self.decoded(USERS_BUCKET, |record| decode("user", record)).collect::<Result<_, _>>()?;
        let roles = self.decoded(ROLES_BUCKET, |record| decode("role", record)).collect::<Result<_, _>>()?;
        Ok(Auth { enabled: self.info.auth_enabled, was_disabled, revision, users, roles })
    }

    /// Returns the active alarms.
    ///
    /// # Errors
    /// `Corrupt`, `Undecodable` or `Io`.
    pub fn alarms(&self) -> Result<Vec<Alarm>, ReadError> {
        let alarm = |record: &Record| Alarm::decode(&*record.key).map_err(|_| undecodable("alarm", record));
        self.decoded(ALARM_BUCKET, alarm).collect()
    }

    /// Decodes a bucket's records up to the first error, skipping nested buckets. A missing bucket yields
    /// nothing.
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

/// Returns the current meta page: the newer of those with a valid checksum.
fn read_meta(file: &File, size: u64) -> Result<Meta, ReadError> {
    let meta_at = |at: u64| -> io::Result<Option<Meta>> {
        if at + META_BYTES as u64 > size {
            return Ok(None);
        }
        let mut bytes = [0; META_BYTES];
        file.read_exact_at(&mut bytes, at)?;
        Ok(Meta::decode(&bytes))
    };
    let first = meta_at(0)?;
    let mut page_size = first.map_or(MIN_PAGE_SIZE, |meta| meta.page_size);
    let last_size = first.map_or(MAX_PAGE_SIZE, |meta| meta.page_size);
    // If the first meta page is invalid, the page size is unknown, so try each possible one.
    let mut second = None;
    while second.is_none() && page_size <= last_size {
        second = meta_at(u64::from(page_size))?.filter(|meta| meta.page_size == page_size);
        page_size *= 2;
    }
    let later = first.into_iter().chain(second).max_by_key(|meta| meta.transaction);
    later.ok_or(ReadError::NotEtcd("no valid bbolt meta page at the start of the file"))
}

fn read_buckets(database: &Database, root: u64) -> Result<Buckets, ReadError> {
    let mut buckets = Buckets::default();
    let root = Root::Page(root);
    for record in database.walk(&root) {
        let record = record?;
        let Some(name) = READ_BUCKETS.into_iter().find(|name| record.key == name.as_bytes()) else {
            continue;
        };
        if !record.is_bucket {
            return Err(undecodable("bucket", &record));
        }
        let bucket = Root::decode(&record.value);
        buckets.insert(name, bucket.ok_or(undecodable("bucket", &record))?);
    }

    if !buckets.contains_key(KEY_BUCKET) || !buckets.contains_key(META_BUCKET) {
        return Err(ReadError::NotEtcd("the database has no `key` bucket or no `meta` bucket"));
    }
    Ok(buckets)
}

fn read_info(database: &Database, buckets: &Buckets) -> Result<Info, ReadError> {
    let mut info = Info::default();
    for root in [META_BUCKET, CLUSTER_BUCKET, AUTH_BUCKET].into_iter().filter_map(|name| buckets.get(name)) {
        for record in database.walk(root) {
            let record = record?;
            match str::from_utf8(&record.key) {
                Ok(CONSISTENT_INDEX) => info.applied_index = number(&record)?,
                Ok(TERM) => info.term = number(&record)?,
                // etcd would finish a scheduled compaction before serving requests.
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
        // A restore with a revision bump leaves a marker record without a key.
        (true, false) => Ok(None),
        (true, true) => Err(undecodable("deletion", record)),
        (false, false) => Ok(Some((revision, Event::Put(put)))),
        (false, true) => Ok(Some((revision, Event::Delete { key: put.key }))),
    }
}
