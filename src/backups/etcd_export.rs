//! Online export of the whole store as an etcd snapshot file.
//!
//! The file is streamed from one consistent dump: the records at the compacted revision, the changes since, and the
//! leases. Its first pages say how long it is, so the dump is read twice: to count pages, and to send them.
//!
//! Only the sort of the versions may use the disk. Its file is unlinked, so that nothing is left behind if the node exits or
//! the client disconnects. It must never take the disk reserve, which would stop writes (I14). Neither must the files that
//! the dump pins while the client reads.

mod leases;

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use kvorum_core::command::{Alarm, AlarmKind, MemberAttributes};
use kvorum_core::error::{Error, StorageError};
use kvorum_core::keyspace::KeyValue;
use kvorum_etcd_snapshot::{self as etcd, Chunk};
use kvorum_mvcc::{Dump, DumpedChange, LargeValues, Record, Sorter};
use tokio::sync::{Mutex, OwnedRwLockReadGuard, OwnedSemaphorePermit, RwLock, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Backups;
use crate::LogId;
use crate::context::NodeContext;
use crate::store::apply::auth_store_in_dump;
use crate::store::data_dir::unlinked_file;
use crate::store::disk_space::DiskUsage;
use crate::store::{DiskSpace, MAX_PINNED_TIME};

/// Maximum bytes of keys and values sorted in memory.
const SORT_BUFFER_BYTES: usize = 16 << 20;
/// Compression would take a quarter of an export's CPU time, so the sort file starts without it: for this fraction (1/N) of
/// the spare disk space, up to a maximum that bounds the additional disk writes.
const UNCOMPRESSED_DIVISOR: u64 = 16;
const MAX_UNCOMPRESSED_BYTES: u64 = 1 << 30;
/// Number of chunks that are written ahead of the client.
const BUFFERED_CHUNKS: usize = 4;

/// Disk space that a large export leaves free above the reserve, for the node's writes until the next check: this
/// fraction (1/N) of the reserve, and at least the size of a flush.
const MARGIN_DIVISOR: u64 = 8;
const MIN_MARGIN_BYTES: u64 = 64 << 20;
/// Interval between checks whether an export must be aborted.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Keeps concurrent exports from counting on the same disk space.
#[derive(Default)]
pub(super) struct ExportDisk {
    /// Held by the one export that is sorting.
    sorting: Mutex<()>,
    /// Read-locked by each export that has a file.
    files: Arc<RwLock<()>>,
}

impl ExportDisk {
    /// Runs `sort` in turn, with a guard to hold for as long as its file exists. If it lacks space while other exports have
    /// files, runs it again once those are gone.
    async fn sort_in_turn<T, F: Future<Output = Result<T, ExportError>>>(
        &self,
        sort: impl Fn(OwnedRwLockReadGuard<()>) -> F,
    ) -> Result<T, ExportError> {
        let _sorting = self.sorting.lock().await;
        let has_other_files = self.files.try_write().is_err();
        let attempt = || async { sort(Arc::clone(&self.files).read_owned().await).await };

        let sorted = attempt().await;
        if has_other_files && matches!(sorted, Err(ExportError::Full | ExportError::Filled)) {
            drop(self.files.write().await);
            return attempt().await;
        }
        sorted
    }
}

/// A reserved slot for an export that has not started yet.
pub struct EtcdExport {
    backups: Arc<Backups>,
    permit: OwnedSemaphorePermit,
}

/// A snapshot that is written as it is read. Dropping it stops the export, and releases its view and its file.
pub struct EtcdSnapshot {
    /// The first chunk, until it has been read.
    first: Option<Chunk>,
    chunks: mpsc::Receiver<Chunk>,
    /// The thread that writes them; `None` once it has ended.
    writer: Option<JoinHandle<Result<(), ExportError>>>,
    limits: ViewLimits,
}

impl EtcdSnapshot {
    /// Returns the next chunk, or `None` after the checksum.
    ///
    /// # Errors
    /// As from [`Self::aborted`], and [`Error::Internal`] if the storage fails.
    pub async fn next_chunk(&mut self) -> Result<Option<Chunk>, Error> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        self.receive().await.map_err(|error| error.on_node(self.limits.node.id()))
    }

    /// Completes with [`Error::Conflict`] when the export must be given up, because it has lasted too long or the disk
    /// space that it holds is needed. The caller must watch this while it waits for its client.
    pub async fn aborted(&self) -> Error {
        self.limits.exceeded().await.on_node(self.limits.node.id())
    }

    async fn receive(&mut self) -> Result<Option<Chunk>, ExportError> {
        let chunk = tokio::select! {
            biased;
            error = self.limits.exceeded() => return Err(error),
            chunk = self.chunks.recv() => chunk,
        };

        // Only the writer's result tells the end from a failure.
        if chunk.is_none()
            && let Some(writer) = self.writer.take()
        {
            writer.await.map_err(io::Error::other)??;
        }
        Ok(chunk)
    }
}

#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Write(#[from] etcd::WriteError),
    #[error("temporary file: {0}")]
    File(#[from] io::Error),
    #[error("the file in which it sorts the keys does not fit on the disk beside the reserve")]
    Full,
    #[error("the disk is nearly full, and the space that the export holds is needed")]
    Filled,
    #[error("it was not finished and read within {} minutes", MAX_PINNED_TIME.as_secs() / 60)]
    Expired,
    #[error("the export was cancelled")]
    Cancelled,
}

impl ExportError {
    fn on_node(&self, node: NodeId) -> Error {
        let (code, remedy) = match self {
            Self::Full | Self::Filled => (ErrorCode::DiskFull, "free disk space, try another node"),
            Self::Expired => (ErrorCode::Conflict, "read it over a faster link"),
            Self::Storage(_) | Self::Write(_) | Self::File(_) | Self::Cancelled => {
                return Error::Internal { node, reason: format!("creating a snapshot: {self}") };
            }
        };
        let message = format!(
            "cannot create a snapshot on node {node}: {self}; {remedy}, or use `kvorum backup create`, which sorts \
             nothing (with etcd's flags, it needs KVORUM_HTTP_ADDR)"
        );
        Error::Conflict { code, message }
    }
}

impl Backups {
    /// Prepares an export of this node's state, with a `permit` from [`Self::reserve`].
    pub(crate) fn etcd_export(self: &Arc<Self>, permit: OwnedSemaphorePermit) -> EtcdExport {
        EtcdExport { backups: Arc::clone(self), permit }
    }

    fn etcd_members(&self) -> Vec<etcd::Member> {
        let members = self.members.changes.known_members().into_iter().map(|member| {
            let attributes = member.attributes.unwrap_or_else(|| MemberAttributes {
                name: format!("node-{}", member.id),
                peer_urls: vec![self.node.peer_url(&member.addr)],
                client_urls: member.client_addr.iter().map(|addr| self.node.client_url(addr)).collect(),
                ..MemberAttributes::default()
            });
            let MemberAttributes { name, peer_urls, client_urls, .. } = attributes;
            etcd::Member { id: member.id, peer_urls, is_learner: member.is_learner, name, client_urls }
        });
        members.collect()
    }
}

impl EtcdExport {
    /// Starts the snapshot, and returns once its first chunk is ready. That takes a sort and a pass over all keys.
    ///
    /// # Errors
    /// [`Error::Conflict`] if there is not enough disk space or time, and [`Error::Internal`] on any other failure.
    ///
    /// # Cancel safety
    /// Dropping the future stops the export promptly and leaves nothing behind.
    pub async fn create(self) -> Result<EtcdSnapshot, Error> {
        let Self { backups, permit } = self;
        let permit = Arc::new(permit);
        let sort = |file_lock| {
            let mut snapshot = spawn_writer(&backups, (file_lock, Arc::clone(&permit)));
            async move {
                snapshot.first = snapshot.receive().await?;
                Ok(snapshot)
            }
        };
        backups.export_disk.sort_in_turn(sort).await.map_err(|error| error.on_node(backups.node.id()))
    }
}

/// Starts to write a snapshot of the node's current state. The `guards` are dropped once its file is closed.
fn spawn_writer(backups: &Backups, guards: impl Send + 'static) -> EtcdSnapshot {
    let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS);
    let node = Arc::clone(&backups.node);
    let limits = ViewLimits::new(Arc::clone(&node));
    let file_bytes = Arc::clone(&limits.file_bytes);
    let members = backups.etcd_members();
    let writer = backups.node.runtime.spawn_blocking(move || {
        let _guards = guards;
        let snapshots = node.state_machine.snapshots();
        let file = unlinked_file(snapshots.dir(), &format!("etcd-sort-{}", snapshots.next_name()))?;
        let store = node.state_machine.pinned_store();
        let dump = store.dump()?;
        let info = snapshot_info(&dump, node.state_machine.applied_log_id(), members);

        let uncompressed_bytes =
            (node.space.surplus_bytes() / UNCOMPRESSED_DIVISOR).min(MAX_UNCOMPRESSED_BYTES);
        let mut sorter = Sorter::new(file, SORT_BUFFER_BYTES).uncompressed_up_to(uncompressed_bytes);
        sort_versions(&dump, &mut sorter, |written, next| has_room(&node.space, written, next), &sender)?;
        file_bytes.store(sorter.file_bytes(), Ordering::Relaxed);
        stream(&dump, info, &mut sorter, &sender)
    });
    EtcdSnapshot { first: None, chunks, writer: Some(writer), limits }
}

/// Returns the free bytes that must remain on a disk with this `reserve`, beside an export that holds `held_bytes`. A small
/// export leaves a margin of only its own size, since aborting it would gain the node no more than that.
fn min_free_bytes(reserve: u64, held_bytes: u64) -> u64 {
    let margin = (reserve / MARGIN_DIVISOR).max(MIN_MARGIN_BYTES);
    reserve + margin.min(held_bytes)
}

/// Returns whether a sort file may grow from `file_bytes` to `next_bytes`. A file system that reports no size is assumed to
/// have space.
fn has_room(space: &DiskSpace, file_bytes: u64, next_bytes: u64) -> Result<bool, StorageError> {
    let DiskUsage { free, total } = space.refresh()?;
    let growth = next_bytes - file_bytes;
    Ok(total == 0 || free >= min_free_bytes(space.reserve(), file_bytes) + growth)
}

/// Decides how long an export may keep its view and its file.
struct ViewLimits {
    node: Arc<NodeContext>,
    /// The store's revision, the time and the free bytes just before the view was opened.
    revision: i64,
    opened_at: Instant,
    initial_free_bytes: u64,
    /// The size of the sort file, once the sort has ended.
    file_bytes: Arc<AtomicU64>,
}

impl ViewLimits {
    fn new(node: Arc<NodeContext>) -> Self {
        Self {
            revision: node.state_machine.mvcc().revision(),
            opened_at: Instant::now(),
            initial_free_bytes: node.space.usage().free,
            file_bytes: Arc::default(),
            node,
        }
    }

    /// Waits until a limit is exceeded. The first check is immediate.
    async fn exceeded(&self) -> ExportError {
        loop {
            let age = self.opened_at.elapsed();
            if age >= MAX_PINNED_TIME {
                return ExportError::Expired;
            }
            let file_bytes = self.file_bytes.load(Ordering::Relaxed);
            if threatens_reserve(&self.node.space, self.initial_free_bytes, file_bytes)
                || self.node.state_machine.must_unpin(self.revision, age)
            {
                return ExportError::Filled;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Returns whether the disk was nearly full at its last refresh, and an export may be holding much of it.
///
/// The export is not to blame for a disk that was already full, because a backup is most wanted then. What its view
/// pins is not known, but it can have cost no more than the space that was lost since `initial_free_bytes`.
fn threatens_reserve(space: &DiskSpace, initial_free_bytes: u64, file_bytes: u64) -> bool {
    let DiskUsage { free, total } = space.usage();
    let lost_bytes = initial_free_bytes.saturating_sub(free);
    // Ordinary writes account for small losses.
    let pinned_bytes = if lost_bytes > space.reserve() / MARGIN_DIVISOR { lost_bytes } else { 0 };

    let held_bytes = file_bytes.max(pinned_bytes);
    total > 0 && held_bytes > 0 && free < min_free_bytes(space.reserve(), held_bytes)
}

fn snapshot_info(dump: &Dump<'_>, applied: Option<LogId>, members: Vec<etcd::Member>) -> etcd::SnapshotInfo {
    etcd::SnapshotInfo {
        // etcd's terms and indexes start at 1, and are reset on restore.
        term: applied.map_or(1, |applied| applied.committed_leader_id().term.max(1)),
        applied_index: applied.map_or(1, |applied| applied.index.max(1)),
        compact_revision: Some(dump.compacted()).filter(|revision| *revision > 0),
        cluster_version: None,
        members,
    }
}

/// Sorts the versions of `dump` by revision, as a snapshot has them. `has_room` returns whether the file may grow from one
/// size to another. The sort stops if the receiver of the `chunks` is gone.
fn sort_versions(
    dump: &Dump<'_>,
    sorter: &mut Sorter,
    has_room: impl Fn(u64, u64) -> Result<bool, StorageError>,
    chunks: &mpsc::Sender<Chunk>,
) -> Result<(), ExportError> {
    dump.versions(|version| {
        if sorter.would_spill(&version) {
            if chunks.is_closed() {
                return Err(ExportError::Cancelled);
            }
            if !has_room(sorter.file_bytes(), sorter.next_file_bytes())? {
                return Err(ExportError::Full);
            }
        }
        Ok(sorter.push(version)?)
    })
}

/// Sends the snapshot of `dump`, whose versions are in `sorter`, to `chunks`. Blocks while that channel is full.
fn stream(
    dump: &Dump<'_>,
    info: etcd::SnapshotInfo,
    sorter: &mut Sorter,
    chunks: &mpsc::Sender<Chunk>,
) -> Result<(), ExportError> {
    let is_cancelled = || chunks.is_closed();
    let mut counting = etcd::Writer::counting(info.clone())?;
    write(dump, sorter, LargeValues::Zeroed, &mut counting, is_cancelled)?;

    let send = |chunk| chunks.blocking_send(chunk).map_err(|_| io::ErrorKind::BrokenPipe.into());
    let mut streaming = etcd::Writer::streaming(info, counting.into_layout(), send)?;
    write(dump, sorter, LargeValues::Read, &mut streaming, is_cancelled)?;
    Ok(streaming.finish_stream()?)
}

/// Pushes the whole content of `dump` to `writer`.
fn write(
    dump: &Dump<'_>,
    sorter: &mut Sorter,
    large_values: LargeValues,
    writer: &mut etcd::Writer<impl Write>,
    is_cancelled: impl Fn() -> bool,
) -> Result<(), ExportError> {
    writer.auth(super::etcd_auth::to_etcd(&auth_store_in_dump(dump)?))?;
    writer.alarms(dump.alarms()?.into_iter().map(alarm).collect());

    let ended_leases = leases::write(dump, writer)?;

    let mut next = sorter.merge()?;
    let push = |DumpedChange { main, sub, key, record }| {
        if is_cancelled() {
            return Err(ExportError::Cancelled);
        }
        let event = match record {
            Some(record) => {
                let lease = ended_leases.id_in_snapshot(record.lease);
                put(KeyValue { key, record: Record { lease, ..record } })
            }
            None => etcd::Event::Delete { key },
        };
        Ok(writer.push(etcd::Revision { main, sub: i64::from(sub) }, &event)?)
    };
    dump.changes(large_values, || Ok(next()?), push)
}

fn put(item: KeyValue) -> etcd::Event {
    let KeyValue { key, record } = item;
    etcd::Event::Put(etcd::KeyValue {
        key,
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        version: record.version,
        value: record.value,
        lease: record.lease,
    })
}

/// Converts an alarm to etcd's format. The automatic ones become `NOSPACE`.
fn alarm(raised: Alarm) -> etcd::Alarm {
    let kind = match raised.kind {
        AlarmKind::NoSpace | AlarmKind::LowDisk | AlarmKind::QuorumLowDisk => etcd::Alarm::NOSPACE,
        AlarmKind::Corrupt => etcd::Alarm::CORRUPT,
    };
    etcd::Alarm { member_id: raised.member, kind }
}

#[cfg(test)]
mod tests;
