//! Receives a snapshot: verifies every chunk and writes the files next to the current state.
//!
//! Runs on a blocking thread. Files are fsynced incrementally, so that no large flush stalls other users of
//! the disk. Nothing from the sender is trusted: names, sizes, checksums, frame order and file contents are
//! all verified, because an accepted snapshot is installed and the previous state discarded. Each file is
//! also verified against the checksum recorded when it was written, since a transport checksum cannot detect
//! corruption on the sender's disk. Of a failed transfer, only the [`PartialSnapshot`] remains.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Component, Path};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;
use kvorum_rocksdb_manifest::{ManifestError, StreamVerifier};
use tokio::sync::{mpsc, oneshot};
use twox_hash::XxHash3_64;

use super::snapshot_sender::Checksum;
use super::wire::{Encoding, FrameDecoder, OfferResponse, SnapshotFile, SnapshotFrame, WireError};
use crate::store::data_dir::sync_dir;
use crate::store::disk_space::DiskUsage;
use crate::store::partial_snapshot::{PartialSnapshot, ReusableFile, ReusableFiles};
use crate::store::snapshot::SnapshotDir;
use crate::{SnapshotMeta, Vote};

/// Bytes written between fsyncs.
const SYNC_EVERY_BYTES: u64 = 4 << 20;
/// How long the files of one offer are read. The sender waits longer, so a slow disk makes it send more, but not fail.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(20);

/// Why receiving a snapshot failed.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// A frame cannot be decoded.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The frames do not form a valid snapshot.
    #[error("invalid snapshot stream: {0}")]
    Invalid(String),
    /// The connection was closed or has stalled.
    #[error("the snapshot stream ends before its end frame")]
    Truncated,
    /// The sender's own files are corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// This node does not have enough disk space.
    #[error(
        "the snapshot needs {needed} bytes, but this node's disk has only {free} free; free up disk space"
    )]
    NoSpace {
        /// Size of the snapshot in bytes, with some headroom.
        needed: u64,
        /// Free disk space in bytes.
        free: u64,
    },
    /// This node failed to write the snapshot.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// A completely received snapshot.
#[derive(Debug)]
pub struct Received {
    /// The sender's vote.
    pub vote: Vote,
    /// The log id and membership that it covers, as announced and as found in its files.
    pub meta: SnapshotMeta,
    /// Its files.
    pub dir: SnapshotDir,
    /// Total time spent in fsync.
    pub fsync_time: Duration,
}

/// Returns which of the `offered` files this node does not need to be sent. Blocks.
///
/// # Errors
/// [`ReceiveError::Invalid`] if a name is repeated or is not a plain file name.
pub fn verify_offer(
    partial: &PartialSnapshot,
    offered: &ReusableFiles,
) -> Result<OfferResponse, ReceiveError> {
    check_names(offered.files.iter().map(|file| &file.name))?;
    let verified = partial.verify(offered, tokio::time::Instant::now() + VERIFY_TIMEOUT);
    Ok(OfferResponse { verified, has_files: !partial.is_empty() })
}

/// Reads the stream from `chunks` up to the end frame, and writes the files into a new directory under
/// `snapshots`. Blocks its thread while writing. An empty chunk marks the end of a complete request.
///
/// The sender's vote is first sent to `announced`. Nothing is written unless the caller then signals
/// `proceed`.
///
/// # Errors
/// See [`ReceiveError`]. The directory is removed on error. If the transfer is resumable, its complete files
/// stay in `partial`.
pub async fn receive(
    chunks: mpsc::Receiver<Bytes>,
    encoding: Encoding,
    snapshots: &Path,
    name: &str,
    partial: &PartialSnapshot,
    announced: oneshot::Sender<Vote>,
    proceed: oneshot::Receiver<()>,
) -> Result<Received, ReceiveError> {
    let mut frames = Frames { chunks, decoder: FrameDecoder::new(encoding) };
    let Preamble { resumed, vote, meta, files, mut stream_checksum } = frames.preamble().await?;
    if announced.send(vote).is_err() || proceed.await.is_err() {
        return Err(invalid("the snapshot is no longer needed"));
    }

    let reused = resumed.as_ref().map_or(&[][..], |resumed| &resumed.files);
    check_names(files.iter().map(|file| &file.name).chain(reused.iter().map(|file| &file.name)))?;
    let dir = SnapshotDir::incoming(snapshots, name)?;
    // This comes before the space check, because it deletes the files that are of no use.
    match &resumed {
        Some(resumed) => partial.reuse(resumed, dir.path())?,
        None => partial.discard(),
    }
    check_disk_space(&files, DiskUsage::query(snapshots)?.free).inspect_err(|_| partial.discard())?;

    // The reused files were read when they were offered, and need not be read again.
    let mut verifier = StreamVerifier::default();
    for file in reused {
        verifier.add_verified(&file.name, file.checksum);
    }

    let mut fsync_time = Duration::ZERO;
    for file in &files {
        verifier.begin(&file.name);
        let mut target = TargetFile::create(dir.path(), file)?;
        while target.remaining > 0 {
            let data = frames.chunk(&mut stream_checksum).await?;
            verifier.add(&data);
            target.write(&data)?;
        }
        fsync_time += target.finish()?;
        // The file is durable now, so the next transfer can reuse it if this one fails.
        if let Some(ReusableFiles { origin, .. }) = &resumed {
            let complete =
                ReusableFile { name: file.name.clone(), size: file.size, checksum: verifier.checksum() };
            partial.keep(origin, &complete, dir.path());
        }
    }
    frames.end(stream_checksum).await?;

    // If the files are rejected below, the next transfer must not depend on any of them.
    partial.discard();
    sync_dir(dir.path())?;
    verify_contents(&dir, verifier, &meta)?;
    Ok(Received { vote, meta, dir, fsync_time })
}

/// Checks that the files in `dir` are those that their MANIFEST lists, and hold the `announced` state.
fn verify_contents(
    dir: &SnapshotDir,
    mut verifier: StreamVerifier,
    announced: &SnapshotMeta,
) -> Result<(), ReceiveError> {
    if !Mutant::UnverifiedTransfer.is_active() {
        verifier.finish().map_err(|fault| match fault {
            // The transport checksums have matched, so the files were already corrupt on the sender's disk.
            ManifestError::Corrupt { .. } => ReceiveError::Corrupt(fault.to_string()),
            ManifestError::Unknown { .. } => StorageError::from_manifest_error(dir.path(), &fault).into(),
        })?;
    }
    let found = dir.meta().map_err(|error| ReceiveError::Invalid(error.to_string()))?;
    if found != *announced {
        return Err(ReceiveError::Invalid(format!("it was announced as {announced:?} but holds {found:?}")));
    }
    Ok(())
}

/// What a sender announces before the first chunk.
struct Preamble {
    /// The files of an earlier transfer that are not sent again; `None` if this transfer is not resumable.
    resumed: Option<ReusableFiles>,
    vote: Vote,
    meta: SnapshotMeta,
    /// The files that follow, in order.
    files: Vec<SnapshotFile>,
    /// Covers the begin frame, and each chunk once that has been read.
    stream_checksum: Checksum,
}

/// Decodes frames from a stream of chunks.
struct Frames {
    chunks: mpsc::Receiver<Bytes>,
    decoder: FrameDecoder,
}

impl Frames {
    /// Reads the optional resume frame and the begin frame.
    async fn preamble(&mut self) -> Result<Preamble, ReceiveError> {
        let mut resumed = None;
        let mut frame = self.next().await?;
        if let SnapshotFrame::Resume(files) = frame {
            resumed = Some(files);
            frame = self.next().await?;
        }
        let stream_checksum = Checksum::new(&frame);
        let SnapshotFrame::Begin { vote, meta, files } = frame else {
            return Err(invalid("it does not start with the begin frame"));
        };
        Ok(Preamble { resumed, vote, meta, files, stream_checksum })
    }

    /// Reads and verifies a chunk, and adds it to `stream_checksum`.
    async fn chunk(&mut self, stream_checksum: &mut Checksum) -> Result<Bytes, ReceiveError> {
        let SnapshotFrame::Chunk { checksum, data } = self.next().await? else {
            return Err(invalid("a file is shorter than announced"));
        };
        if XxHash3_64::oneshot(&data) != checksum {
            return Err(invalid("a chunk was corrupted in transit"));
        }
        stream_checksum.add(checksum);
        Ok(data)
    }

    /// Reads the end frame, and compares the sender's checksum with `stream_checksum`.
    async fn end(&mut self, stream_checksum: Checksum) -> Result<(), ReceiveError> {
        let SnapshotFrame::End { checksum } = self.next().await? else {
            return Err(invalid("there is more data than announced"));
        };
        if checksum != u64::from(stream_checksum) {
            return Err(invalid(
                "chunks are missing or out of order, or the begin frame was corrupted in transit",
            ));
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<SnapshotFrame, ReceiveError> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Ok(frame);
            }
            match self.chunks.recv().await {
                // The request is complete, so sending it again would not help.
                Some(chunk) if chunk.is_empty() => return Err(invalid("it ends before its end frame")),
                Some(chunk) => self.decoder.push(&chunk),
                None => return Err(ReceiveError::Truncated),
            }
        }
    }
}

fn invalid(reason: &str) -> ReceiveError {
    ReceiveError::Invalid(reason.to_owned())
}

/// Checks that the names are unique, plain file names, because they are joined to a local directory.
fn check_names<'a>(names: impl Iterator<Item = &'a String>) -> Result<(), ReceiveError> {
    let mut seen = BTreeSet::new();
    for name in names {
        let mut parts = Path::new(name).components();
        let is_plain =
            matches!((parts.next(), parts.next()), (Some(Component::Normal(part)), None) if part == &**name);
        if !is_plain {
            return Err(ReceiveError::Invalid(format!("{name:?} is not a plain file name")));
        }
        if !seen.insert(name) {
            return Err(ReceiveError::Invalid(format!("duplicate file name {name:?}")));
        }
    }
    Ok(())
}

/// Checks the disk space up front, rather than failing after the whole transfer. Leaves headroom for
/// concurrent writes.
fn check_disk_space(files: &[SnapshotFile], free: u64) -> Result<(), ReceiveError> {
    let size = files.iter().fold(0_u64, |sum, file| sum.saturating_add(file.size));
    let needed = size.saturating_add(size / 16);
    if free >= needed { Ok(()) } else { Err(ReceiveError::NoSpace { needed, free }) }
}

struct TargetFile<'a> {
    path: std::path::PathBuf,
    file: File,
    announced: &'a SnapshotFile,
    remaining: u64,
    unsynced: u64,
    fsync_time: Duration,
}

impl<'a> TargetFile<'a> {
    fn create(dir: &Path, announced: &'a SnapshotFile) -> Result<Self, ReceiveError> {
        let path = dir.join(&announced.name);
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(&path)
            .map_err(|error| StorageError::file("creating", &path, &error))?;
        Ok(Self { path, file, announced, remaining: announced.size, unsynced: 0, fsync_time: Duration::ZERO })
    }

    fn write(&mut self, data: &[u8]) -> Result<(), ReceiveError> {
        let length = data.len() as u64;
        if length == 0 || length > self.remaining {
            return Err(ReceiveError::Invalid(format!("{} is longer than announced", self.announced.name)));
        }
        self.file.write_all(data).map_err(|error| StorageError::file("writing", &self.path, &error))?;
        self.remaining -= length;
        self.unsynced += length;
        if self.unsynced >= SYNC_EVERY_BYTES {
            self.sync(File::sync_data)?;
        }
        Ok(())
    }

    fn sync(&mut self, fsync: fn(&File) -> std::io::Result<()>) -> Result<(), ReceiveError> {
        let started = Instant::now();
        fsync(&self.file).map_err(|error| StorageError::file("syncing", &self.path, &error))?;
        (self.unsynced, self.fsync_time) = (0, self.fsync_time + started.elapsed());
        Ok(())
    }

    /// Fsyncs the rest of the file, and returns the total time spent in fsync for it.
    fn finish(mut self) -> Result<Duration, ReceiveError> {
        self.sync(File::sync_all).map(|()| self.fsync_time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_without_disk_space_is_rejected_up_front() {
        let file = |name: &str, size| SnapshotFile { name: name.to_owned(), size };
        let files = [file("1.sst", 1_000), file("2.sst", 600)];
        check_disk_space(&files, 1_700).unwrap();
        let error = check_disk_space(&files, 1_699).unwrap_err();
        assert!(matches!(error, ReceiveError::NoSpace { needed: 1_700, free: 1_699 }), "{error}");
        assert!(check_disk_space(&[file("1", u64::MAX), file("2", 2)], u64::MAX - 1).is_err());
    }
}
