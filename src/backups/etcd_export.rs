//! Online export of the whole store as an etcd snapshot file.
//!
//! The file is written from one consistent dump: the records at the compacted revision, the changes since,
//! and the leases. Memory use is independent of the store's size. The temporary files are limited in number,
//! and unlinked so that nothing is left behind if the node exits or the client disconnects.
//!
//! They are not compressed, and must never take the disk reserve, which would stop writes (I14). The scan for the sort
//! learns all sizes without reading large values, so an export that cannot fit fails before it writes the snapshot.

use std::fs::File;
use std::io;
use std::sync::Arc;

use kvorum_etcd_snapshot as etcd;
use tokio::sync::{Mutex, OwnedRwLockReadGuard, OwnedSemaphorePermit, RwLock, oneshot};

use super::Backups;
use crate::command::{Alarm, AlarmKind, MemberAttributes};
use crate::error::{Error, StorageError};
use crate::keyspace::KeyValue;
use crate::mvcc::{Dump, DumpedChange, Lease, Sorter};
use crate::store::DiskSpace;
use crate::store::apply::auth_store_in_dump;
use crate::store::data_dir::unlinked_file;
use crate::store::disk_space::DiskUsage;
use crate::{LogId, NodeId};

/// Maximum bytes of keys and values sorted in memory.
const SORT_BUFFER_BYTES: usize = 16 << 20;

/// Disk space that an export leaves free above the reserve, for the node's writes until the next check: this
/// fraction (1/N) of the reserve, and at least the size of a flush.
const MARGIN_DIVISOR: u64 = 8;
const MIN_MARGIN_BYTES: u64 = 64 << 20;
/// Bytes of the snapshot that are processed between two checks of the free space.
const BYTES_PER_DISK_CHECK: u64 = 1 << 20;

/// Keeps concurrent exports from counting on the same disk space.
#[derive(Default)]
pub(super) struct ExportDisk {
    /// Held by the one export that is writing its files.
    writing: Mutex<()>,
    /// Read-locked by each export that has a finished file.
    files: Arc<RwLock<()>>,
}

impl ExportDisk {
    /// Runs `write` in turn. If it lacks space while other exports have files, runs it again once those are gone. Returns its
    /// result, and a guard to hold for as long as its file exists.
    async fn write_in_turn<T, F: Future<Output = Result<T, ExportError>>>(
        &self,
        write: impl Fn() -> F,
    ) -> Result<(T, OwnedRwLockReadGuard<()>), ExportError> {
        let _writing = self.writing.lock().await;
        let has_other_files = self.files.try_write().is_err();
        let mut written = write().await;
        if has_other_files && matches!(written, Err(ExportError::Full { .. } | ExportError::Filled { .. })) {
            drop(self.files.write().await);
            written = write().await;
        }
        Ok((written?, Arc::clone(&self.files).read_owned().await))
    }
}

/// A reserved slot for an export that has not started yet.
pub struct EtcdExport {
    backups: Arc<Backups>,
    permit: OwnedSemaphorePermit,
}

/// A finished snapshot, as an iterator over its chunks. Reading and dropping it both block on its unlinked file.
pub struct EtcdSnapshot {
    node: NodeId,
    chunks: etcd::Chunks,
    guard: SpaceGuard,
    /// Both are released after the file is closed.
    _file_lock: OwnedRwLockReadGuard<()>,
    _permit: OwnedSemaphorePermit,
}

impl Iterator for EtcdSnapshot {
    type Item = Result<etcd::Chunk, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let chunk = self.chunks.next()?.map_err(ExportError::from).and_then(|chunk| {
            // The node's own writes can use up the margin while a client reads slowly.
            self.guard.check()?;
            Ok(chunk)
        });
        Some(chunk.map_err(|error| error.on_node(self.node)))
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
    #[error(
        "it needs about {} MiB of disk space for temporary files, and only {} MiB are free above the reserve",
        needed.div_ceil(1 << 20), available >> 20
    )]
    Full { needed: u64, available: u64 },
    #[error(
        "it needs about {} MiB of disk space for temporary files, and was stopped because the disk is nearly full",
        needed.div_ceil(1 << 20)
    )]
    Filled { needed: u64 },
    #[error("the export was cancelled")]
    Cancelled,
}

impl ExportError {
    fn on_node(&self, node: NodeId) -> Error {
        if let Self::Full { .. } | Self::Filled { .. } = self {
            let message = format!(
                "cannot create a snapshot on node {node}: {self}; try another node, or use `kvorum backup create`, which needs no such files (with etcd's flags, it needs KVORUM_HTTP_ADDR)"
            );
            return Error::Conflict { code: "disk_full", message };
        }
        Error::Internal { node, reason: format!("creating a snapshot: {self}") }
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
    /// Creates the snapshot.
    ///
    /// # Errors
    /// [`Error::Conflict`] if there is not enough disk space, and [`Error::Internal`] on any other failure.
    ///
    /// # Cancel safety
    /// Dropping the future stops the export promptly and leaves nothing behind.
    pub async fn create(self) -> Result<EtcdSnapshot, Error> {
        let Self { backups, permit } = self;
        let node = backups.node.id();
        let written = backups.export_disk.write_in_turn(|| write_on_blocking_thread(&backups)).await;
        let ((chunks, guard), file_lock) = written.map_err(|error| error.on_node(node))?;
        Ok(EtcdSnapshot { node, chunks, guard, _file_lock: file_lock, _permit: permit })
    }
}

/// Writes a snapshot of the node's current state.
async fn write_on_blocking_thread(backups: &Backups) -> Result<(etcd::Chunks, SpaceGuard), ExportError> {
    // Dropping this future drops the receiver, which cancels the writer.
    let (waiter, _waiting) = oneshot::channel::<()>();
    let members = backups.etcd_members();
    let state_machine = backups.node.state_machine.clone();
    let space = Arc::clone(&backups.node.space);
    let task = backups.node.runtime.spawn_blocking(move || {
        let dir = state_machine.snapshots().dir();
        let file = |purpose: &str| {
            unlinked_file(dir, &format!("{purpose}-{}", state_machine.snapshots().next_name()))
        };
        let (snapshot, scratch) = (file("etcd")?, file("etcd-sort")?);
        let current = state_machine.mvcc();
        let dump = current.dump()?;
        let info = snapshot_info(&dump, state_machine.applied_log_id(), members);
        let mut guard = SpaceGuard::new(move || available_bytes(&space));
        let chunks = write(&dump, info, snapshot, scratch, &mut guard, || waiter.is_closed())?;
        Ok((chunks, guard))
    });
    task.await.map_err(io::Error::other)?
}

/// Returns the bytes that an export may still write. A file system that reports no size is assumed to have space.
fn available_bytes(space: &DiskSpace) -> Result<u64, StorageError> {
    let DiskUsage { free, total } = space.refresh()?;
    if total == 0 {
        return Ok(u64::MAX);
    }
    let margin = (space.reserve() / MARGIN_DIVISOR).max(MIN_MARGIN_BYTES);
    Ok(free.saturating_sub(space.reserve() + margin))
}

/// Stops an export when no disk space is left for it.
struct SpaceGuard {
    available: Box<dyn Fn() -> Result<u64, StorageError> + Send>,
    /// The estimated size of the temporary files, as far as it is known.
    needed: u64,
    /// Bytes processed since the last check.
    unchecked: u64,
}

impl SpaceGuard {
    fn new(available: impl Fn() -> Result<u64, StorageError> + Send + 'static) -> Self {
        Self { available: Box::new(available), needed: 0, unchecked: 0 }
    }

    /// Counts `bytes` of the snapshot, and checks the disk if that is due.
    fn check_after(&mut self, bytes: u64) -> Result<(), ExportError> {
        self.unchecked += bytes;
        if self.unchecked < BYTES_PER_DISK_CHECK {
            return Ok(());
        }
        self.unchecked = 0;
        self.check()
    }

    fn check(&self) -> Result<(), ExportError> {
        if (self.available)()? == 0 { Err(ExportError::Filled { needed: self.needed }) } else { Ok(()) }
    }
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

/// Sorts the versions of `dump` by revision, as a snapshot has them. Fails unless the snapshot will fit on the disk too.
fn sort_versions(
    dump: &Dump<'_>,
    scratch: File,
    guard: &mut SpaceGuard,
    is_cancelled: impl Fn() -> bool,
) -> Result<Sorter, ExportError> {
    let available = (guard.available)()?;
    let mut sorter = Sorter::new(scratch, SORT_BUFFER_BYTES);
    dump.versions(|version| {
        if is_cancelled() {
            return Err(ExportError::Cancelled);
        }
        let snapshot_bytes = etcd::estimated_put_bytes(version.payload_bytes()?);
        guard.needed += snapshot_bytes + Sorter::file_bytes(&version);
        // Beyond the limit, the scan goes on only to report how much is needed.
        if guard.needed <= available {
            guard.check_after(snapshot_bytes)?;
            sorter.push(version)?;
        }
        Ok(())
    })?;
    if guard.needed > available {
        return Err(ExportError::Full { needed: guard.needed, available });
    }
    Ok(sorter)
}

/// Writes `dump` to `snapshot`, using `scratch` for sorting.
fn write(
    dump: &Dump<'_>,
    info: etcd::SnapshotInfo,
    snapshot: File,
    scratch: File,
    guard: &mut SpaceGuard,
    is_cancelled: impl Fn() -> bool,
) -> Result<etcd::Chunks, ExportError> {
    let mut sorter = sort_versions(dump, scratch, guard, &is_cancelled)?;
    let mut check = |payload_bytes| {
        if is_cancelled() {
            return Err(ExportError::Cancelled);
        }
        guard.check_after(etcd::estimated_put_bytes(payload_bytes))
    };
    let mut writer = etcd::Writer::new(snapshot, info)?;
    writer.auth(auth_store_in_dump(dump)?.to_etcd())?;
    writer.alarms(dump.alarms()?.into_iter().map(alarm).collect());
    // The dump has negative IDs first, and a snapshot has them last.
    for is_negative in [false, true] {
        dump.leases(|lease, remaining_ms| {
            if lease.id.is_negative() == is_negative {
                check(0)?;
                writer.lease(&etcd_lease(lease, remaining_ms))?;
            }
            Ok::<_, ExportError>(())
        })?;
    }
    let mut next = sorter.finish()?;
    dump.changes(
        || Ok(next()?),
        |change| {
            let DumpedChange { main, sub, key, record } = change;
            check(key.len() + record.as_ref().map_or(0, |record| record.value.len()))?;
            let event = match record {
                Some(record) => put(KeyValue { key, record }),
                None => etcd::Event::Delete { key },
            };
            Ok::<_, ExportError>(writer.push(etcd::Revision { main, sub: i64::from(sub) }, &event)?)
        },
    )?;
    Ok(writer.into_chunks()?)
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

/// Converts a lease to etcd's format. An expired lease whose keys are still being deleted gets the minimum TTL,
/// so that it expires promptly in etcd.
fn etcd_lease(lease: Lease, remaining_ms: u64) -> etcd::Lease {
    let ttl = lease.ttl.max(1);
    let remaining = if lease.ending { 0 } else { i64::try_from(remaining_ms / 1_000).unwrap_or(i64::MAX) };
    etcd::Lease { id: lease.id, ttl, remaining_ttl: remaining.clamp(1, ttl) }
}

#[cfg(test)]
mod tests;
