//! Writer for snapshots, to a file or to a stream.
//!
//! Events and leases may be interleaved, as long as each kind is in order: every bucket's tree grows
//! independently, and their pages interleave in the file. The two meta pages come first in the file but are
//! known last. For a file, the SHA-256 is therefore computed by reading the finished database back. A stream
//! needs the same content twice: the first pass only counts pages, and yields the [`Layout`].

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::mem;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use prost::Message;
use ring::digest::{Context, SHA256};

use crate::chunks::{Chunk, Chunker};
use crate::page::{BUCKET_FLAG, FREELIST, Header, Meta, PAGE_SIZE};
use crate::record::{
    ALARM_BUCKET, AUTH_BUCKET, AUTH_ENABLED, AUTH_REVISION, AUTH_WAS_DISABLED, Alarm, Auth, BUCKETS,
    CLUSTER_BUCKET, CLUSTER_VERSION, CONF_STATE, CONSISTENT_INDEX, ConfState, DETACHED_BUCKET, Event,
    FINISHED_COMPACTION, KEY_BUCKET, LEASE_BUCKET, Lease, MEMBERS_BUCKET, META_BUCKET, Member, ROLES_BUCKET,
    Revision, SCHEDULED_COMPACTION, TERM, USERS_BUCKET,
};
use crate::tree::{Pages, Tree};

/// The freelist page, which follows the two meta pages.
const FREELIST_PAGE: u64 = 2;
const FIRST_TREE_PAGE: u64 = FREELIST_PAGE + 1;
/// Maximum combined size of a key and its value. etcd's own request limit is far lower.
const MAX_RECORD_BYTES: usize = 1 << 30;

/// Error writing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The output could not be written, or the file could not be read back for its checksum.
    #[error("snapshot file: {0}")]
    Io(#[from] io::Error),
    /// A stream's content does not fit the layout that it began with.
    #[error("the content has changed since its pages were counted")]
    LayoutChanged,
    /// An event or lease was pushed out of order.
    #[error("{what} {this} does not come after {last}")]
    OutOfOrder {
        /// The kind of item.
        what: &'static str,
        /// The item that was pushed.
        this: String,
        /// The previous item.
        last: String,
    },
    /// etcd would crash on this record, or drop it.
    #[error("{what} is invalid: {reason}")]
    Invalid {
        /// The kind of record.
        what: &'static str,
        /// What is wrong with it.
        reason: String,
    },
}

/// A snapshot's metadata: everything except keys and leases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// Raft term of the last applied entry. Must be greater than 0, or etcd 3.6 treats the file as older than
    /// 3.5.
    pub term: u64,
    /// The Raft index of that entry.
    pub applied_index: u64,
    /// Revisions below this one can no longer be read; `None` if never compacted.
    pub compact_revision: Option<i64>,
    /// The etcd version that the cluster agreed on, such as `3.5.0`. A restore keeps it, and an older etcd
    /// may then fail to start, so omit it unless that is intended: the restored cluster then negotiates its
    /// own.
    pub cluster_version: Option<String>,
    /// The members. A restore discards them.
    pub members: Vec<Member>,
}

/// A finished snapshot.
#[derive(Debug)]
pub struct FinishedSnapshot {
    /// The file, positioned at its start and not yet fsynced.
    pub file: File,
    /// Its size in bytes, including the checksum.
    pub size: u64,
    /// The trailing checksum: the SHA-256 of everything before it.
    pub sha256: [u8; 32],
}

/// What the meta pages say about a database: where its root bucket is, and where it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    high_water: u64,
}

impl Layout {
    pub(crate) fn database_bytes(self) -> u64 {
        self.high_water * PAGE_SIZE as u64
    }

    /// Returns the pages before [`FIRST_TREE_PAGE`].
    fn first_pages(self) -> Vec<u8> {
        // Two transactions, with the newer one on page 0, as bbolt has them when it copies a database.
        let Self { root, high_water } = self;
        let meta = |transaction| Meta {
            page_size: PAGE_SIZE as u32,
            root,
            freelist: FREELIST_PAGE,
            high_water,
            transaction,
        };
        let freelist = Header { id: FREELIST_PAGE, flags: FREELIST, count: 0, overflow: 0 };

        let mut pages = Vec::new();
        for content in [&meta(2).encode(0)[..], &meta(1).encode(1), &freelist.encode()] {
            pages.extend_from_slice(content);
            pages.resize(pages.len().next_multiple_of(PAGE_SIZE), 0);
        }
        pages
    }
}

/// Writes a snapshot incrementally as content is pushed. `W` is its output.
#[derive(Debug)]
pub struct Writer<W = BufWriter<File>> {
    pages: Pages<W>,
    info: SnapshotInfo,
    keys: Tree,
    leases: Tree,
    /// `None` until a put is detached, so that other snapshots have only etcd's buckets.
    detached: Option<Tree>,
    last_revision: Option<Revision>,
    last_lease: Option<i64>,
    auth: Auth,
    alarms: Vec<Alarm>,
    /// Reusable buffer for encoding values.
    value: Vec<u8>,
}

impl Writer {
    /// Starts a snapshot in `file`, which must be open for reading and writing. Truncates the file.
    ///
    /// # Errors
    /// `Invalid` if etcd could not have produced `info`; `Io`.
    pub fn new(mut file: File, info: SnapshotInfo) -> Result<Self, WriteError> {
        check_info(&info)?;
        file.set_len(0)?;
        file.seek(SeekFrom::Start(FIRST_TREE_PAGE * PAGE_SIZE as u64))?;
        Ok(Self::with_output(BufWriter::with_capacity(64 * PAGE_SIZE, file), info))
    }

    /// Completes the database, then reads it back to compute and append its SHA-256.
    ///
    /// # Errors
    /// `Io`, after which the file is unusable.
    pub fn finish(self) -> Result<FinishedSnapshot, WriteError> {
        let (out, layout) = self.finish_trees()?;
        let mut file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.write_all_at(&layout.first_pages(), 0)?;

        let database_bytes = layout.database_bytes();
        let sha256 = sha256_of(&file, database_bytes)?;
        file.write_all_at(&sha256, database_bytes)?;
        file.rewind()?;
        Ok(FinishedSnapshot { file, size: database_bytes + sha256.len() as u64, sha256 })
    }
}

impl Writer<io::Sink> {
    /// Starts the first pass for a stream, which writes nothing. Only the lengths of the values matter to it.
    ///
    /// # Errors
    /// `Invalid` if etcd could not have produced `info`.
    pub fn counting(info: SnapshotInfo) -> Result<Self, WriteError> {
        check_info(&info)?;
        Ok(Self::with_output(io::sink(), info))
    }

    /// Returns the layout of the content that was pushed.
    pub fn into_layout(self) -> Layout {
        self.finish_trees().expect("a sink accepts every write").1
    }
}

impl<F: FnMut(Chunk) -> io::Result<()>> Writer<Chunker<F>> {
    /// Starts a snapshot that is passed to `send` in chunks. Its content must be that from which a
    /// [counting](Writer::counting) writer has computed `layout`.
    ///
    /// # Errors
    /// `Invalid` if etcd could not have produced `info`; `Io` if `send` fails.
    pub fn streaming(info: SnapshotInfo, layout: Layout, send: F) -> Result<Self, WriteError> {
        check_info(&info)?;
        let mut out = Chunker::new(layout, send);
        out.write_all(&layout.first_pages())?;
        Ok(Self::with_output(out, info))
    }

    /// Sends the rest of the database, and then its SHA-256.
    ///
    /// # Errors
    /// `LayoutChanged`, or `Io` if `send` fails. The checksum is not sent then.
    pub fn finish_stream(self) -> Result<(), WriteError> {
        let (out, layout) = self.finish_trees()?;
        out.finish(layout)
    }
}

impl<W: Write> Writer<W> {
    /// Creates a writer whose output `out` is positioned at [`FIRST_TREE_PAGE`].
    fn with_output(out: W, info: SnapshotInfo) -> Self {
        Self {
            pages: Pages::new(out, FIRST_TREE_PAGE),
            info,
            keys: Tree::default(),
            leases: Tree::default(),
            detached: None,
            last_revision: None,
            last_lease: None,
            auth: Auth::default(),
            alarms: Vec::new(),
            value: Vec::new(),
        }
    }

    /// Appends an event. Revisions must be strictly increasing.
    ///
    /// For each key, push exactly what etcd retains: every event above the compact revision and, at or below
    /// it, at most the newest event, if that is a put. The restored store's revision is that of the last
    /// event or the compact revision, whichever is later.
    ///
    /// # Errors
    /// `OutOfOrder`; `Invalid` if etcd could not have produced the event; `Io`, after which the file is
    /// unusable.
    pub fn push(&mut self, revision: Revision, event: &Event) -> Result<(), WriteError> {
        check_event(revision, event)?;
        if let Some(last) = self.last_revision.filter(|last| *last >= revision) {
            let format_revision = |revision: Revision| format!("{}.{}", revision.main, revision.sub);
            return Err(WriteError::OutOfOrder {
                what: "revision",
                this: format_revision(revision),
                last: format_revision(last),
            });
        }
        self.value.clear();
        let is_tombstone = match event {
            Event::Put(put) => {
                put.encode_raw(&mut self.value);
                false
            }
            Event::Delete { key } => {
                let tombstone = crate::KeyValue { key: key.clone(), ..Default::default() };
                tombstone.encode_raw(&mut self.value);
                true
            }
        };
        self.keys.push(&mut self.pages, &revision.key(is_tombstone), &self.value, 0)?;
        self.last_revision = Some(revision);
        Ok(())
    }

    /// Like [`Self::push`], but removes the lease of a put, and records that it had one where only
    /// [`Reader::keys_with_placeholder`](crate::Reader::keys_with_placeholder) looks.
    ///
    /// # Errors
    /// The same as [`Self::push`].
    pub fn push_detached(&mut self, revision: Revision, mut event: Event) -> Result<(), WriteError> {
        let lease = match &mut event {
            Event::Put(put) => mem::take(&mut put.lease),
            Event::Delete { .. } => 0,
        };
        self.push(revision, &event)?;
        if lease != 0 {
            self.detached.get_or_insert_default().push(&mut self.pages, &revision.key(false), &[], 0)?;
        }
        Ok(())
    }

    /// Appends a lease. Ids must be strictly increasing as unsigned numbers, so negative ones come last. Every
    /// lease that a key refers to must be appended, or etcd detaches the key from it.
    ///
    /// # Errors
    /// `OutOfOrder`; `Invalid` if etcd could not have granted the lease; `Io`, after which the file is
    /// unusable.
    pub fn lease(&mut self, lease: &Lease) -> Result<(), WriteError> {
        if lease.id == 0 || lease.ttl <= 0 || lease.remaining_ttl < 0 {
            return Err(invalid("lease", format!("{lease:?}")));
        }
        if let Some(last) = self.last_lease.filter(|last| last.cast_unsigned() >= lease.id.cast_unsigned()) {
            let format_id = |id: i64| format!("{id:016x}");
            return Err(WriteError::OutOfOrder {
                what: "lease",
                this: format_id(lease.id),
                last: format_id(last),
            });
        }
        self.value.clear();
        lease.encode_raw(&mut self.value);
        self.leases.push(&mut self.pages, &lease.id.to_be_bytes(), &self.value, 0)?;
        self.last_lease = Some(lease.id);
        Ok(())
    }

    /// Sets the users and roles, replacing any set earlier.
    ///
    /// # Errors
    /// `Invalid` if a name is empty or duplicated.
    pub fn auth(&mut self, auth: Auth) -> Result<(), WriteError> {
        ensure_unique_names("user", auth.users.iter().map(|user| &user.name))?;
        ensure_unique_names("role", auth.roles.iter().map(|role| &role.name))?;
        self.auth = auth;
        Ok(())
    }

    /// Sets the active alarms, replacing any set earlier.
    pub fn alarms(&mut self, mut alarms: Vec<Alarm>) {
        // etcd keeps at most one alarm per kind and member.
        alarms.sort_unstable_by_key(|alarm| (alarm.member_id, alarm.kind));
        alarms.dedup();
        self.alarms = alarms;
    }

    /// Writes the remaining pages of all buckets.
    fn finish_trees(self) -> io::Result<(W, Layout)> {
        let Self { mut pages, info, mut keys, mut leases, detached, auth, alarms, .. } = self;
        let mut root = Tree::default();
        for name in BUCKETS {
            let tree = match name {
                KEY_BUCKET => mem::take(&mut keys),
                LEASE_BUCKET => mem::take(&mut leases),
                _ => small_bucket(&mut pages, bucket_records(name, &info, &auth, &alarms))?,
            };
            let record = tree.finish_bucket(&mut pages)?;
            root.push(&mut pages, name.as_bytes(), &record, BUCKET_FLAG)?;
        }
        if let Some(tree) = detached {
            let record = tree.finish_bucket(&mut pages)?;
            root.push(&mut pages, DETACHED_BUCKET.as_bytes(), &record, BUCKET_FLAG)?;
        }

        let root = root.finish(&mut pages)?;
        let (out, high_water) = pages.finish();
        Ok((out, Layout { root, high_water }))
    }
}

/// Computes the SHA-256 of the first `bytes` bytes of `file`.
pub(crate) fn sha256_of(file: &File, bytes: u64) -> io::Result<[u8; 32]> {
    let mut hash = Context::new(&SHA256);
    let mut block = vec![0; 1 << 20];
    let mut at = 0;
    while at < bytes {
        let length = block.len().min(usize::try_from(bytes - at).unwrap_or(usize::MAX));
        let part = block.get_mut(..length).expect("length is at most the block size");
        file.read_exact_at(part, at)?;
        hash.update(part);
        at += length as u64;
    }
    Ok(hash.finish().as_ref().try_into().expect("a SHA-256 digest has 32 bytes"))
}

fn invalid(what: &'static str, reason: impl Into<String>) -> WriteError {
    WriteError::Invalid { what, reason: reason.into() }
}

fn check_info(info: &SnapshotInfo) -> Result<(), WriteError> {
    if info.term == 0 || info.applied_index == 0 {
        return Err(invalid("applied log id", "term and index start at 1"));
    }
    if info.compact_revision.is_some_and(|revision| revision <= 0) {
        return Err(invalid("compact revision", "must be greater than 0"));
    }
    let ids: BTreeSet<u64> = info.members.iter().map(|member| member.id).collect();
    if ids.len() < info.members.len() || ids.contains(&0) {
        return Err(invalid("members", "ids must be unique and greater than 0"));
    }
    Ok(())
}

fn check_event(revision: Revision, event: &Event) -> Result<(), WriteError> {
    if revision.main <= 0 || revision.sub < 0 {
        return Err(invalid(
            "revision",
            format!("{}.{} must be greater than 0", revision.main, revision.sub),
        ));
    }
    if event.key().is_empty() {
        return Err(invalid("event", "its key is empty"));
    }

    if let Event::Put(put) = event {
        let is_valid = put.mod_revision == revision.main
            && (1..=revision.main).contains(&put.create_revision)
            && put.version > 0;
        if !is_valid {
            let history = format!(
                "created {}, modified {}, version {}, at revision {}",
                put.create_revision, put.mod_revision, put.version, revision.main
            );
            return Err(invalid("event", history));
        }
        if put.key.len().saturating_add(put.value.len()) > MAX_RECORD_BYTES {
            return Err(invalid("event", format!("key and value are longer than {MAX_RECORD_BYTES} bytes")));
        }
    } else if event.key().len() > MAX_RECORD_BYTES {
        return Err(invalid("event", format!("its key is longer than {MAX_RECORD_BYTES} bytes")));
    }
    Ok(())
}

fn json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("numbers, strings and lists always serialize to JSON")
}

/// Key-value pairs.
type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// Returns all records of a bucket that is small enough to build in memory.
fn bucket_records(bucket: &str, info: &SnapshotInfo, auth: &Auth, alarms: &[Alarm]) -> Records {
    match bucket {
        MEMBERS_BUCKET => info.members.iter().map(|it| (format!("{:x}", it.id).into(), json(it))).collect(),
        META_BUCKET => meta(info),
        CLUSTER_BUCKET => {
            info.cluster_version.iter().map(|it| (CLUSTER_VERSION.into(), it.clone().into())).collect()
        }
        // An alarm is stored entirely in its key.
        ALARM_BUCKET => alarms.iter().map(|alarm| (alarm.encode_to_vec(), Vec::new())).collect(),
        AUTH_BUCKET if auth.revision > 0 => {
            let mut records = vec![
                (AUTH_ENABLED.into(), vec![u8::from(auth.enabled)]),
                (AUTH_REVISION.into(), auth.revision.to_be_bytes().into()),
            ];
            if auth.was_disabled {
                records.push((AUTH_WAS_DISABLED.into(), vec![1]));
            }
            records
        }
        USERS_BUCKET => auth.users.iter().map(|user| (user.name.to_vec(), user.encode_to_vec())).collect(),
        ROLES_BUCKET => auth.roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec())).collect(),
        _ => Vec::new(),
    }
}

fn small_bucket(pages: &mut Pages<impl Write>, mut records: Records) -> io::Result<Tree> {
    records.sort();
    let mut tree = Tree::default();
    for (key, value) in records {
        tree.push(pages, &key, &value, 0)?;
    }
    Ok(tree)
}

fn ensure_unique_names<'a>(
    what: &'static str,
    names: impl Iterator<Item = &'a Bytes>,
) -> Result<(), WriteError> {
    let mut seen = BTreeSet::new();
    for name in names {
        if name.is_empty() || !seen.insert(name) {
            return Err(invalid(what, format!("the name {name:?} is empty or duplicated")));
        }
    }
    Ok(())
}

fn meta(info: &SnapshotInfo) -> Records {
    let ids = |learners: bool| {
        let members = info.members.iter().filter(|member| member.is_learner == learners);
        Vec::from_iter(members.map(|member| member.id).collect::<BTreeSet<_>>())
    };
    let conf_state = ConfState { voters: ids(false), learners: ids(true), auto_leave: false };
    let mut records = vec![
        (CONF_STATE.into(), json(&conf_state)),
        (CONSISTENT_INDEX.into(), info.applied_index.to_be_bytes().into()),
        (TERM.into(), info.term.to_be_bytes().into()),
    ];
    if let Some(main) = info.compact_revision {
        let key = Revision { main, sub: 0 }.key(false);
        records.push((SCHEDULED_COMPACTION.into(), key.clone()));
        records.push((FINISHED_COMPACTION.into(), key));
    }
    records
}
