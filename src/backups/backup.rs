//! Online backups: this node's entire state, streamed as one file while it keeps serving.
//!
//! A backup is a checkpoint of the state's files at one revision. They are hard links, so they take no extra
//! space until the live state deletes files. A blocking thread reads them with backpressure from the client.
//! The checkpoint is removed when that ends, or at the next start. The Raft log and snapshots are not
//! involved.
//!
//! The file header (`crates/backup`) is read from the checkpoint. When disk space is low, a backup is aborted
//! as soon as it pins files that the live state has deleted.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_backup_format::{Header, MAX_CHUNK_BYTES};
use kvorum_core::NodeId;
use kvorum_core::error::{Error, StorageError};
use kvorum_mvcc::Store;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::Backups;
use super::revision_times::unix_ms;
use crate::store::apply::{load_auth_store, with_auth_hash};
use crate::store::disk_space::DiskUsage;
use crate::store::snapshot::StateCopy;
use crate::store::{DiskSpace, Level, StateMachineStore};

/// Maximum number of chunks queued for the client.
const CHUNK_QUEUE_LEN: usize = 2;

/// Maximum bytes of a backup in memory at once: the queued chunks, one being read and one being sent.
pub const BACKUP_BUFFER_BYTES: usize = (CHUNK_QUEUE_LEN + 2) * MAX_CHUNK_BYTES;
/// Disk space that a checkpoint needs.
const MIN_FREE_DISK_BYTES: u64 = 64 << 20;

/// A chunk, the end of the stream (`None`), or an error message.
type ChunkResult = Result<Option<Bytes>, String>;

/// A backup being streamed.
pub struct Backup {
    node: NodeId,
    revision: i64,
    chunks: mpsc::Receiver<ChunkResult>,
}

impl Backups {
    /// Checkpoints the state and starts streaming it. `permit` is held until the checkpoint is removed.
    pub(crate) async fn create(&self, permit: OwnedSemaphorePermit) -> Result<Backup, Error> {
        let node = self.node.id();
        let cluster = self.node.cluster_id().unwrap_or_default();
        let state_machine = self.node.state_machine.clone();
        let space = Arc::clone(&self.node.space);

        // One blocking task takes the checkpoint, reports its revision, and then streams it.
        let (started, started_rx) = oneshot::channel();
        let (sender, chunks) = mpsc::channel(CHUNK_QUEUE_LEN);
        self.node.runtime.spawn_blocking(move || {
            // Released once the checkpoint is removed.
            let _permit = permit;
            let copied = copy(&state_machine, node, cluster);
            // Let the store close even while a slow client is reading.
            drop(state_machine);
            match copied {
                Ok((header, copy)) => {
                    if started.send(Ok(header.revision)).is_ok() {
                        send(&header, &copy, &space, &sender);
                    }
                }
                // The send fails only if the client has disconnected.
                Err(error) => drop(started.send(Err(error))),
            }
        });

        let started =
            started_rx.await.unwrap_or_else(|_| Err(backup_error(node, "the backup thread exited")));
        let revision = started?;
        Ok(Backup { node, revision, chunks })
    }
}

impl Backup {
    /// Returns the revision of the backup.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the next chunk, or `None` at the end. Must not be called again after that.
    ///
    /// # Errors
    /// [`Error::Internal`] if the backup fails midway.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        let next = self.chunks.recv().await.unwrap_or_else(|| Err("the backup thread exited".to_owned()));
        next.map_err(|reason| backup_error(self.node, &reason))
    }
}

fn backup_error(node: NodeId, reason: &str) -> Error {
    Error::Internal { node, reason: format!("creating a backup: {reason}") }
}

/// Checkpoints the state and reads the backup header from the checkpoint.
fn copy(
    state_machine: &StateMachineStore,
    node: NodeId,
    cluster_id: String,
) -> Result<(Header, StateCopy), Error> {
    let internal = |error: StorageError| backup_error(node, &error.to_string());
    // A checkpoint flushes the memtables, and a failed write would stop the node.
    let DiskUsage { free, total } = DiskUsage::query(state_machine.snapshots().dir()).map_err(internal)?;
    if total > 0 && free < MIN_FREE_DISK_BYTES {
        let reason = format!(
            "cannot create a backup on node {node}: its disk has {free} bytes free, and {MIN_FREE_DISK_BYTES} are needed; try another node"
        );
        return Err(Error::unavailable(reason));
    }
    let copy = state_machine.copy().map_err(internal)?;
    let created_ms = unix_ms();
    let header =
        copy.files.open_read_only().and_then(|state| backup_header(&state, node, cluster_id, created_ms));
    Ok((header.map_err(internal)?, copy))
}

/// Builds the backup header for `store`, which must be a checkpoint that is not being written to.
pub(super) fn backup_header(
    store: &Store,
    node_id: NodeId,
    cluster_id: String,
    created_ms: u64,
) -> Result<Header, StorageError> {
    let (revision, state_hash) = with_auth_hash(store.state_hash(), load_auth_store(store)?.hash());
    // Revisions from before a recovery are restored from the former cluster's backups, which have no gap.
    let compacted = store.contiguous_since();
    let release = env!("CARGO_PKG_VERSION").to_owned();
    Ok(Header { cluster_id, node_id, revision, compacted, state_hash, created_ms, release })
}

/// Streams the checkpoint. Stops early if the client disconnects or the cluster needs the disk space that it
/// pins.
fn send(header: &Header, copy: &StateCopy, space: &DiskSpace, sender: &mpsc::Sender<ChunkResult>) {
    let result = copy.pack(header, |chunk| {
        let is_disk_low = matches!(space.level(), Level::Critical | Level::Low);
        if is_disk_low && copy.pins_disk_space() {
            return Err(io::Error::other("disk space is low, and the backup pins deleted files"));
        }
        sender.blocking_send(Ok(Some(chunk.into()))).map_err(|_| io::ErrorKind::BrokenPipe.into())
    });
    // The send fails only if the client has disconnected.
    let _ = sender.blocking_send(result.map(|()| None).map_err(|error| error.to_string()));
}

#[cfg(test)]
mod tests;
