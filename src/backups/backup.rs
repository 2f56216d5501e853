//! Backups: all of this node's state in one file, sent while requests go on.
//!
//! A backup is a copy of the state's files at one revision. They are linked, so that it takes no room
//! until the state gives files up. A thread that may block reads them, no faster than they are taken,
//! and the copy goes with the end of that, or at the next start. Raft's log and snapshots have no
//! part in it.
//!
//! The file's header (`crates/backup`) is read out of the copy. On a disk that runs short, a backup ends as
//! soon as it keeps what the state has given up.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_backup_format::{Header, LARGEST_PIECE};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::Backups;
use super::etcd_export::SPARED_BYTES;
use super::revision_times::unix_ms;
use crate::NodeId;
use crate::error::{Error, StorageError};
use crate::mvcc::Store;
use crate::store::apply::{stored_rules, with_rules};
use crate::store::disk_space::Room;
use crate::store::snapshot::StateCopy;
use crate::store::{Level, Space, StateMachineStore};

/// Pieces that may wait to be taken.
const PIECES_AHEAD: usize = 2;

/// The most bytes of a backup that are in memory at a time: besides the pieces that wait, one is being
/// read and one has been taken.
pub const BACKUP_HELD_BYTES: usize = (PIECES_AHEAD + 2) * LARGEST_PIECE;

/// A piece, the end, or why there is none.
type Next = Result<Option<Bytes>, String>;

/// A backup on its way.
pub struct Backup {
    node: NodeId,
    revision: i64,
    pieces: mpsc::Receiver<Next>,
}

impl Backups {
    /// Copies the state, whose pieces then come as they are taken. The `place` is kept until the copy is
    /// gone.
    pub(crate) async fn make(&self, place: OwnedSemaphorePermit) -> Result<Backup, Error> {
        let (node, cluster) = (self.node.id(), self.node.cluster_id().unwrap_or_default());
        let (store, space) = (self.node.store.clone(), Arc::clone(&self.node.space));
        let (begun, beginning) = oneshot::channel();
        let (next, pieces) = mpsc::channel(PIECES_AHEAD);
        self.node.runtime.spawn_blocking(move || {
            // Given back once the copy is gone.
            let _place = place;
            let copied = copy(&store, node, cluster);
            // It can be closed while somebody reads slowly.
            drop(store);
            match copied {
                Ok((header, copy)) => {
                    if begun.send(Ok(header.revision)).is_ok() {
                        send(&header, &copy, &space, &next);
                    }
                }
                // Nobody hears it if the client is gone.
                Err(error) => drop(begun.send(Err(error))),
            }
        });
        let begun = beginning.await.unwrap_or_else(|_| Err(failed(node, "its thread has ended")));
        let revision = begun?;
        Ok(Backup { node, revision, pieces })
    }
}

impl Backup {
    /// The revision of the data in it.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The next piece; `None` at the end, after which nothing may be asked for.
    ///
    /// # Errors
    /// [`Error::Internal`] when the backup breaks off.
    pub async fn piece(&mut self) -> Result<Option<Bytes>, Error> {
        let next = self.pieces.recv().await.unwrap_or_else(|| Err("its thread has ended".to_owned()));
        next.map_err(|reason| failed(self.node, &reason))
    }
}

fn failed(node: NodeId, reason: &str) -> Error {
    Error::Internal { node, reason: format!("making a backup: {reason}") }
}

/// Copies the state, and reads out of the copy what a backup tells of itself.
fn copy(store: &StateMachineStore, node: NodeId, cluster_id: String) -> Result<(Header, StateCopy), Error> {
    let broken = |error: StorageError| failed(node, &error.to_string());
    // The copy flushes what is in memory, and a node that can't write any more stops.
    let Room { free, total } = Room::of(store.snapshots().folder()).map_err(broken)?;
    if total > 0 && free < SPARED_BYTES {
        let reason = format!(
            "no backup is made on node {node}: its disk has {free} bytes free, and {SPARED_BYTES} are needed; ask another node"
        );
        return Err(Error::unavailable(reason));
    }
    let copy = store.copy().map_err(broken)?;
    let created_ms = unix_ms();
    let header = copy.files.look().and_then(|state| header_of(&state, node, cluster_id, created_ms));
    Ok((header.map_err(broken)?, copy))
}

/// The header of a backup of `store`, which is a copy that nobody writes to.
pub(super) fn header_of(
    store: &Store,
    node_id: NodeId,
    cluster_id: String,
    created_ms: u64,
) -> Result<Header, StorageError> {
    let (revision, state_hash) = with_rules(store.state_hash(), stored_rules(store)?.hash());
    let (compacted, release) = (store.compacted_revision(), env!("CARGO_PKG_VERSION").to_owned());
    Ok(Header { cluster_id, node_id, revision, compacted, state_hash, created_ms, release })
}

/// Sends all of the copy, unless nobody takes it any more, or the cluster needs the room that it keeps.
fn send(header: &Header, copy: &StateCopy, space: &Space, next: &mpsc::Sender<Next>) {
    let packed = copy.pack(header, |piece| {
        let is_short = matches!(space.level(), Level::Critical | Level::Short);
        if is_short && copy.keeps_room() {
            return Err(io::Error::other("the disk runs short, and the backup keeps room there"));
        }
        next.blocking_send(Ok(Some(piece.into()))).map_err(|_| io::ErrorKind::BrokenPipe.into())
    });
    // Nobody hears it if the client is gone.
    let _ = next.blocking_send(packed.map(|()| None).map_err(|error| error.to_string()));
}

#[cfg(test)]
mod tests;
