//! Copies of the state for the archive: backups of exactly one place in the log.
//!
//! The files are linked, as for every backup, and go with the copy. It is given up when the disk fills up and
//! it keeps room there, however slowly it is sent: before the reserve is touched, for then the cluster
//! refuses writes.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_archive::{Archive, BaseWriter, Position};
use kvorum_backup_format::Header;
use tokio::sync::mpsc;

use super::Parts;
use super::error::Trouble;
use crate::backups::backup::header_of;
use crate::backups::revision_times::{Moments, unix_ms};
use crate::error::StorageError;
use crate::store::snapshot::StateCopy;
use crate::store::{Level, Milestone, Space};
use crate::tasks;

/// Pieces that may wait to be sent.
const PIECES_AHEAD: usize = 2;
/// A rest after a piece that took less is not worth it: most are only gathered.
const LEAST_REST: Duration = Duration::from_millis(1);
/// The time between two looks at the disk.
const LOOK: Duration = Duration::from_secs(1);

/// A copy of the state.
pub(super) struct Copied {
    files: Arc<StateCopy>,
    header: Header,
    space: Arc<Space>,
    /// Its place in the log.
    pub(super) milestone: Milestone,
    /// When the state was there.
    pub(super) time_ms: u64,
}

/// A copy of which all bytes were sent.
pub(super) enum Sent {
    /// It is in the archive, and takes so many bytes there.
    Whole(u64),
    /// It is there once somebody finishes it.
    Held(Box<BaseWriter>),
}

impl Copied {
    /// Its position, if no part of the log ends there.
    pub(super) fn position(&self) -> Position {
        let Milestone { next_index, revision, .. } = self.milestone;
        Position { index: next_index, revision, time_ms: self.time_ms }
    }
}

/// Copies the state as it is now.
pub(super) async fn make(parts: Parts, moments: &Moments) -> Result<Copied, Trouble> {
    let (runtime, started_ms) = (parts.runtime.clone(), unix_ms());
    // By a thread of the node, which does not yield: others may wait for the flush.
    let copying = runtime.spawn_blocking(move || copy(parts)).await;
    let mut copied = copying.map_err(|_| Trouble::NotLeading)??;
    // The flush takes its time, in which the live state goes on.
    let noted_ms = moments.time_of(copied.milestone.revision).unwrap_or(copied.time_ms);
    copied.time_ms = noted_ms.max(started_ms).min(copied.time_ms);
    Ok(copied)
}

fn copy(parts: Parts) -> Result<Copied, Trouble> {
    let Parts { node_id, cluster_id, store, space, .. } = parts;
    if matches!(space.level(), Level::Critical | Level::Short) {
        return Err(Trouble::Short);
    }
    let files = store.copy()?;
    let time_ms = unix_ms();
    let state = files.files.look()?;
    let milestone = Milestone::of(&state)?;
    let header = header_of(&state, node_id, cluster_id.unwrap_or_default(), time_ms)?;
    Ok(Copied { files: Arc::new(files), header, space, milestone, time_ms })
}

/// Sends a copy into the archive, as the one that is at the position `at`; one that `is_held` is left to be
/// finished.
pub(super) async fn send(
    copied: Copied,
    archive: Archive,
    at: Position,
    is_held: bool,
) -> Result<Sent, Trouble> {
    let (space, files) = (Arc::clone(&copied.space), Arc::clone(&copied.files));
    let mut writer = archive.write_base(&at).await?;
    let written = tokio::select! {
        written = write(&mut writer, copied, is_held) => written,
        () = until_in_the_way(&space, &files) => Err(Trouble::Short),
    };
    // What is left to do may take long, and needs no file of it.
    drop(files);
    if let Err(trouble) = written {
        writer.abort().await;
        return Err(trouble);
    }
    Ok(if is_held { Sent::Held(Box::new(writer)) } else { Sent::Whole(writer.finish().await?) })
}

/// Writes all pieces of a copy.
async fn write(writer: &mut BaseWriter, copied: Copied, is_held: bool) -> Result<(), Trouble> {
    let (next, mut pieces) = mpsc::channel(PIECES_AHEAD);
    let packing = tasks::spawn_blocking(move || pack(&copied, &next));
    while let Some(piece) = pieces.recv().await {
        let begun = Instant::now();
        writer.write(piece).await?;
        // Half of the time is left to all who need the disk and the network. But in front of a new chain
        // there is haste, for nothing else is archived until it begins.
        let took = begun.elapsed();
        if !is_held && took > LEAST_REST {
            tokio::time::sleep(took).await;
        }
    }
    // All was sent, or the thread has given up.
    let packed = packing.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    packed.map_err(|error| {
        StorageError::Database { action: "copying the state", reason: error.to_string() }.into()
    })
}

/// Waits until the cluster needs the room that a copy keeps.
async fn until_in_the_way(space: &Space, files: &StateCopy) {
    while !is_in_the_way(space, files) {
        tokio::time::sleep(LOOK).await;
    }
}

fn is_in_the_way(space: &Space, files: &StateCopy) -> bool {
    space.level() != Level::Ample && files.keeps_room()
}

/// Hands on all pieces of the backup that the copy makes.
fn pack(copied: &Copied, next: &mpsc::Sender<Bytes>) -> io::Result<()> {
    copied.files.pack(&copied.header, |piece| {
        next.blocking_send(piece.into()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::store::disk_space::Room;

    #[test]
    fn a_copy_that_keeps_room_is_in_the_way_before_the_reserve_is_touched() {
        let node = Node::start_alone(NOWHERE, |_| {});
        let copy = node.replica.store.copy().unwrap();
        let with_free = |free| Space::with(Path::new("/"), 100, Room { free, total: 1_000 });
        // As if the state had merged it with others since.
        fs::write(copy.files.path().join("merged.sst"), "table").unwrap();
        assert!(is_in_the_way(&with_free(149), &copy));
        assert!(!is_in_the_way(&with_free(150), &copy));
    }
}
