//! Online export of the whole store as an etcd snapshot file.
//!
//! The file is written from one consistent dump: the records at the compacted revision, the changes since,
//! and the leases. Memory use is independent of the store's size. The temporary files are limited in number,
//! and unlinked so that nothing is left behind if the node exits or the client disconnects.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use kvorum_etcd_snapshot as etcd;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::Backups;
use crate::command::{Alarm, AlarmKind, MemberAttributes};
use crate::error::{Error, StorageError};
use crate::keyspace::KeyValue;
use crate::mvcc::{Dump, DumpedChange, Lease, Sorter};
use crate::store::apply::auth_store_in_dump;
use crate::store::data_dir::unlinked_file;
use crate::{LogId, NodeId};

/// Maximum bytes of keys and values sorted in memory.
const SORT_BUFFER_BYTES: usize = 16 << 20;

/// Disk space that an export leaves free, because the node stops if a write fails.
pub(super) const MIN_FREE_DISK_BYTES: u64 = 64 << 20;
/// Items written between free-space checks: few enough that large items cannot use up the margin.
const ITEMS_PER_DISK_CHECK: u32 = 16;

/// A reserved slot for an export that has not started yet.
pub struct EtcdExport {
    backups: Arc<Backups>,
    permit: OwnedSemaphorePermit,
}

/// A finished snapshot, as an iterator over its chunks. Reading and dropping it both block on its unlinked file.
pub struct EtcdSnapshot {
    node: NodeId,
    chunks: etcd::Chunks,
    /// Released after the file is closed.
    _permit: OwnedSemaphorePermit,
}

impl Iterator for EtcdSnapshot {
    type Item = Result<etcd::Chunk, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let chunk = self.chunks.next()?.map_err(ExportError::from);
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
    #[error("its disk has {free} bytes free, and {needed} are needed")]
    Full { free: u64, needed: u64 },
    #[error("the export was cancelled")]
    Cancelled,
}

impl ExportError {
    fn on_node(&self, node: NodeId) -> Error {
        if let Self::Full { .. } = self {
            let message = format!("cannot create a snapshot on node {node}: {self}; try another node");
            return Error::Conflict { code: "disk_full", message };
        }
        Error::Internal { node, reason: format!("creating a snapshot: {self}") }
    }
}

impl Backups {
    /// Reserves a slot for exporting this node's state.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if no slot is free.
    pub(crate) fn etcd_export(self: &Arc<Self>) -> Result<EtcdExport, Error> {
        Ok(EtcdExport { backups: Arc::clone(self), permit: self.reserve()? })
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
        // Dropping this future drops the receiver, which cancels the writer.
        let (waiter, _waiting) = oneshot::channel::<()>();
        let members = backups.etcd_members();
        let state_machine = backups.node.state_machine.clone();
        let task = backups.node.runtime.spawn_blocking(move || {
            let dir = state_machine.snapshots().dir();
            let file = |purpose: &str| {
                unlinked_file(dir, &format!("{purpose}-{}", state_machine.snapshots().next_name()))
            };
            let (snapshot, scratch) = (file("etcd")?, file("etcd-sort")?);
            let current = state_machine.mvcc();
            // The snapshot's size is unknown, but hardly smaller than the compressed store.
            ensure_free_space(dir, current.disk_bytes().saturating_add(MIN_FREE_DISK_BYTES))?;
            let dump = current.dump()?;
            let info = snapshot_info(&dump, state_machine.applied_log_id(), members);
            let abort_check = abort_check(dir, MIN_FREE_DISK_BYTES, || waiter.is_closed());
            let chunks = write(&dump, info, snapshot, scratch, abort_check)?;
            // The permit is held until here even if the caller has gone.
            Ok::<_, ExportError>(EtcdSnapshot { node, chunks, _permit: permit })
        });
        task.await.map_err(|error| backups.node.internal(error))?.map_err(|error| error.on_node(node))
    }
}

/// Returns a check to run before each item. It fails once the export is cancelled, or if the disk of `dir`
/// has less than `min_free` bytes free.
fn abort_check(
    dir: &Path,
    min_free: u64,
    is_cancelled: impl Fn() -> bool,
) -> impl FnMut() -> Result<(), ExportError> {
    let mut items = 0_u32;
    move || {
        if is_cancelled() {
            return Err(ExportError::Cancelled);
        }
        if items.is_multiple_of(ITEMS_PER_DISK_CHECK) {
            ensure_free_space(dir, min_free)?;
        }
        items = items.wrapping_add(1);
        Ok(())
    }
}

/// Fails if the disk of `dir` has less than `needed` bytes free. A file system that reports no size is
/// assumed to have space.
fn ensure_free_space(dir: &Path, needed: u64) -> Result<(), ExportError> {
    let disk = rustix::fs::statvfs(dir).map_err(io::Error::from)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    if disk.f_blocks > 0 && free < needed { Err(ExportError::Full { free, needed }) } else { Ok(()) }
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

/// Writes `dump` to `snapshot`, using `scratch` for sorting. Stops at the first error from `check`.
fn write(
    dump: &Dump<'_>,
    info: etcd::SnapshotInfo,
    snapshot: File,
    scratch: File,
    mut check: impl FnMut() -> Result<(), ExportError>,
) -> Result<etcd::Chunks, ExportError> {
    let mut writer = etcd::Writer::new(snapshot, info)?;
    writer.auth(auth_store_in_dump(dump)?.to_etcd())?;
    writer.alarms(dump.alarms()?.into_iter().map(alarm).collect());
    dump.leases(|lease, remaining_ms| {
        check()?;
        if let Some(lease) = etcd_lease(lease, remaining_ms) {
            writer.lease(&lease)?;
        }
        Ok::<_, ExportError>(())
    })?;
    // A snapshot is ordered by revision, but the store is ordered by key.
    let mut sorter = Sorter::new(scratch, SORT_BUFFER_BYTES);
    dump.versions(|item| {
        check()?;
        Ok::<_, ExportError>(sorter.push(item)?)
    })?;
    let mut next = sorter.finish()?;
    dump.changes(
        || Ok(next()?),
        |change| {
            check()?;
            let DumpedChange { main, sub, key, record } = change;
            let event = match record {
                Some(record) => put(KeyValue { key, record }),
                None => etcd::Event::Delete { key },
            };
            Ok::<_, ExportError>(writer.push(etcd::Revision { main, sub: i64::from(sub) }, &event)?)
        },
    )?;
    check()?;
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
        // etcd has no negative ids. The key keeps a positive one, so that a restore does not make it permanent.
        lease: record.lease & i64::MAX,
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

/// Converts a lease to etcd's format; `None` if its id is not positive, as etcd requires. An expired lease
/// whose keys are still being deleted gets the minimum TTL, so that it expires promptly in etcd.
fn etcd_lease(lease: Lease, remaining_ms: u64) -> Option<etcd::Lease> {
    if lease.id <= 0 {
        return None;
    }
    let ttl = lease.ttl.max(1);
    let remaining = if lease.ending { 0 } else { i64::try_from(remaining_ms / 1_000).unwrap_or(i64::MAX) };
    Some(etcd::Lease { id: lease.id, ttl, remaining_ttl: remaining.clamp(1, ttl) })
}

#[cfg(test)]
mod tests;
