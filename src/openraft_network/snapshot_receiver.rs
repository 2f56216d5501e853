//! Receives a snapshot: checks every chunk and writes the files beside the state.
//!
//! Runs on a thread that may block. The files are synced piece by piece as they arrive, so that the
//! disk never has much to catch up with while others wait for it. Nothing the sender says is
//! believed: names, sizes, sums, the order of frames and what the files hold are checked, because
//! what this lets through is installed, and the state before it given up. So every file is held
//! against the checksum that was made when it was written, too: what is damaged on the sender's disk
//! arrives whole. The remains of a broken transfer are removed.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Component, Path};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_rocksdb_manifest::{Fault, Passing};
use tokio::sync::{mpsc, oneshot};
use twox_hash::XxHash3_64;

use super::snapshot_sender::Checksum;
use super::wire::{Encoding, FrameDecoder, SnapshotFile, SnapshotFrame, WireError};
use crate::error::StorageError;
use crate::mutants::Mutant;
use crate::store::data_dir::sync_dir;
use crate::store::disk_space::Room;
use crate::store::snapshot::SnapshotDir;
use crate::{SnapshotMeta, Vote};

/// How many bytes may be written before they are synced.
const SYNC_EVERY_BYTES: u64 = 4 << 20;

/// Why a snapshot was not received.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The bytes make no sense.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The frames make no sense.
    #[error("the snapshot's stream is not valid: {0}")]
    Invalid(String),
    /// The sender's own files are damaged.
    #[error("{0}")]
    Damaged(String),
    /// This node has no room for it.
    #[error("it takes {needed} bytes, and the disk of this node has {free} free; make room on it")]
    NoRoom {
        /// The bytes that it takes.
        needed: u64,
        /// The bytes that are free.
        free: u64,
    },
    /// This node could not write it.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// A snapshot that has arrived whole.
#[derive(Debug)]
pub struct Received {
    /// The sender's vote.
    pub vote: Vote,
    /// The log id and membership that it covers, as announced and as found in its files.
    pub meta: SnapshotMeta,
    /// Its files.
    pub dir: SnapshotDir,
    /// How long they took to be synced.
    pub syncing: Duration,
}

/// Reads the stream's pieces from `pieces` until the end frame and writes the
/// files into a new folder under `snapshots`. Blocks its thread while it writes.
///
/// The sender's vote goes to `announced` first; when its receiver drops it
/// without asking to go on (sends nothing on `go_on`), nothing is written.
///
/// # Errors
/// See [`ReceiveError`]; the folder is then removed.
pub async fn receive(
    pieces: mpsc::Receiver<Bytes>,
    encoding: Encoding,
    snapshots: &Path,
    name: &str,
    announced: oneshot::Sender<Vote>,
    go_on: oneshot::Receiver<()>,
) -> Result<Received, ReceiveError> {
    let mut frames = Frames { pieces, decoder: FrameDecoder::new(encoding) };
    let begin = frames.next().await?;
    let mut total = Checksum::of(&begin);
    let SnapshotFrame::Begin { vote, meta, files } = begin else {
        return Err(invalid("it does not start with the begin frame"));
    };
    if announced.send(vote).is_err() || go_on.await.is_err() {
        return Err(invalid("it is not wanted any more"));
    }
    check_names(&files)?;
    check_room(&files, Room::of(snapshots)?.free)?;
    let dir = SnapshotDir::incoming(snapshots, name)?;
    let (mut passing, mut syncing) = (Passing::default(), Duration::ZERO);
    for file in &files {
        passing.begin(&file.name);
        let mut target = TargetFile::create(dir.path(), file)?;
        while target.missing > 0 {
            let SnapshotFrame::Chunk { checksum, data } = frames.next().await? else {
                return Err(invalid("a file is shorter than announced"));
            };
            if XxHash3_64::oneshot(&data) != checksum {
                return Err(invalid("a chunk was damaged on the way"));
            }
            total.add(checksum);
            passing.add(&data);
            target.write(&data)?;
        }
        syncing += target.finish()?;
    }
    let SnapshotFrame::End { checksum } = frames.next().await? else {
        return Err(invalid("there is more than was announced"));
    };
    if checksum != u64::from(total) {
        return Err(invalid(
            "chunks are missing or out of order, or the announcement was damaged on the way",
        ));
    }
    sync_dir(dir.path())?;
    if !Mutant::TakeOverUnread.is_awake() {
        passing.finish().map_err(|fault| match fault {
            Fault::Damaged { .. } => ReceiveError::Damaged(fault.to_string()),
            Fault::Unknown { .. } => StorageError::faulty(dir.path(), &fault).into(),
        })?;
    }
    let found = dir.meta().map_err(|error| ReceiveError::Invalid(error.to_string()))?;
    if found != meta {
        return Err(ReceiveError::Invalid(format!("it was announced as {meta:?} but holds {found:?}")));
    }
    Ok(Received { vote, meta, dir, syncing })
}

/// The frames of a stream.
struct Frames {
    pieces: mpsc::Receiver<Bytes>,
    decoder: FrameDecoder,
}

impl Frames {
    async fn next(&mut self) -> Result<SnapshotFrame, ReceiveError> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Ok(frame);
            }
            match self.pieces.recv().await {
                Some(piece) => self.decoder.push(&piece),
                None => return Err(invalid("it ends before its end frame")),
            }
        }
    }
}

fn invalid(why: &str) -> ReceiveError {
    ReceiveError::Invalid(why.to_owned())
}

/// Names must be plain file names, because they are joined to a folder of ours,
/// and each stands for one file.
fn check_names(files: &[SnapshotFile]) -> Result<(), ReceiveError> {
    let mut seen = BTreeSet::new();
    for SnapshotFile { name, .. } in files {
        let mut parts = Path::new(name).components();
        let is_plain =
            matches!((parts.next(), parts.next()), (Some(Component::Normal(part)), None) if part == &**name);
        if !is_plain {
            return Err(ReceiveError::Invalid(format!("{name:?} is not a plain file name")));
        }
        if !seen.insert(name) {
            return Err(ReceiveError::Invalid(format!("{name:?} comes twice")));
        }
    }
    Ok(())
}

/// Refuses at the announcement what would only be found out at the end, after all of it was
/// sent. Besides the files there must be room for what is written meanwhile.
fn check_room(files: &[SnapshotFile], free: u64) -> Result<(), ReceiveError> {
    let needed = files.iter().fold(0_u64, |sum, file| sum.saturating_add(file.size));
    if free >= needed.saturating_add(needed / 16) {
        Ok(())
    } else {
        Err(ReceiveError::NoRoom { needed, free })
    }
}

struct TargetFile<'a> {
    path: std::path::PathBuf,
    file: File,
    announced: &'a SnapshotFile,
    missing: u64,
    unsynced: u64,
    syncing: Duration,
}

impl<'a> TargetFile<'a> {
    fn create(dir: &Path, announced: &'a SnapshotFile) -> Result<Self, ReceiveError> {
        let path = dir.join(&announced.name);
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(&path)
            .map_err(|error| StorageError::file("creating", &path, &error))?;
        Ok(Self { path, file, announced, missing: announced.size, unsynced: 0, syncing: Duration::ZERO })
    }

    fn write(&mut self, data: &[u8]) -> Result<(), ReceiveError> {
        let length = data.len() as u64;
        if length == 0 || length > self.missing {
            return Err(ReceiveError::Invalid(format!("{} is longer than announced", self.announced.name)));
        }
        self.file.write_all(data).map_err(|error| StorageError::file("writing", &self.path, &error))?;
        self.missing -= length;
        self.unsynced += length;
        if self.unsynced >= SYNC_EVERY_BYTES {
            self.sync(File::sync_data)?;
        }
        Ok(())
    }

    fn sync(&mut self, how: fn(&File) -> std::io::Result<()>) -> Result<(), ReceiveError> {
        let begun = Instant::now();
        how(&self.file).map_err(|error| StorageError::file("syncing", &self.path, &error))?;
        (self.unsynced, self.syncing) = (0, self.syncing + begun.elapsed());
        Ok(())
    }

    /// Syncs the rest, and tells how long all syncs of the file took.
    fn finish(mut self) -> Result<Duration, ReceiveError> {
        self.sync(File::sync_all).map(|()| self.syncing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_without_room_is_refused_at_its_announcement() {
        let file = |name: &str, size| SnapshotFile { name: name.to_owned(), size };
        let files = [file("1.sst", 1_000), file("2.sst", 600)];
        check_room(&files, 1_700).unwrap();
        let error = check_room(&files, 1_699).unwrap_err();
        assert!(matches!(error, ReceiveError::NoRoom { needed: 1_600, free: 1_699 }), "{error}");
        assert!(check_room(&[file("1", u64::MAX), file("2", 2)], u64::MAX - 1).is_err());
    }
}
