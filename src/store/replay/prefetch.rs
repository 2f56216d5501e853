//! Segments of the log, read before they are needed.
//!
//! There may be tens of thousands of small ones, and a bucket takes its time for each. So many are read at a
//! time, as long as they are small, while others are applied. They wait as they are stored: unpacked, one may
//! have a hundred times as many bytes. So only the next one is unpacked, beside the one that is applied.

use std::collections::VecDeque;
use std::vec;

use kvorum_archive::{Archive, ArchiveError, PackedSegment, Segment, Stored};
use tokio::task::{JoinError, JoinHandle};

use super::{Object, ReplayError};
use crate::tasks;

/// Segments that are being read or wait.
const SEGMENTS: usize = 16;
/// Their bytes as they are stored, from which on no further one is read.
const BYTES: u64 = 4 << 20;

type Reading = JoinHandle<Result<PackedSegment, ArchiveError>>;
/// A segment, and its sum.
type Unpacked = Result<(Segment, String), ArchiveError>;

/// Segments of an archive, in their order.
pub(super) struct Ahead {
    archive: Archive,
    waiting: vec::IntoIter<Stored>,
    reading: VecDeque<(Stored, Reading)>,
    /// The bytes of those that are being read.
    bytes: u64,
    /// The next one to be handed out.
    next: Option<(Stored, JoinHandle<Result<Unpacked, JoinError>>)>,
}

impl Ahead {
    pub(super) fn new(archive: Archive, segments: Vec<Stored>) -> Self {
        Self { archive, waiting: segments.into_iter(), reading: VecDeque::new(), bytes: 0, next: None }
    }

    /// Whether all were handed out.
    pub(super) fn is_over(&self) -> bool {
        self.next.is_none() && self.reading.is_empty() && self.waiting.as_slice().is_empty()
    }

    /// The next segment, with the sum by which the one behind it names it; `None` after the last one.
    pub(super) async fn next(&mut self) -> Result<Option<(Stored, Segment, String)>, ReplayError> {
        self.go_on();
        let Some((stored, unpacking)) = &mut self.next else { return Ok(None) };
        let unpacked = unpacking.await.flatten()?;
        let stored = *stored;
        self.next = None;
        // Others come while this one is applied.
        self.go_on();
        let failed = |error| ReplayError::at(&self.archive, Object::Segment(stored.begin), error);
        let (segment, sum) = unpacked.map_err(failed)?;
        Ok(Some((stored, segment, sum)))
    }

    /// Has the next one unpacked, and others read.
    fn go_on(&mut self) {
        self.read_on();
        if self.next.is_none()
            && let Some((stored, reading)) = self.reading.pop_front()
        {
            self.bytes -= stored.bytes;
            self.next = Some((stored, tasks::spawn(unpack(reading))));
            self.read_on();
        }
    }

    fn read_on(&mut self) {
        while self.reading.is_empty() || (self.reading.len() < SEGMENTS && self.bytes < BYTES) {
            let Some(stored) = self.waiting.next() else { return };
            let archive = self.archive.clone();
            let reading = tasks::spawn(async move { archive.fetch_segment(&stored).await });
            self.bytes += stored.bytes;
            self.reading.push_back((stored, reading));
        }
    }
}

impl Drop for Ahead {
    fn drop(&mut self) {
        for (_, reading) in &self.reading {
            reading.abort();
        }
        if let Some((_, unpacking)) = &self.next {
            unpacking.abort();
        }
    }
}

/// Unpacks a segment once it has come.
async fn unpack(reading: Reading) -> Result<Unpacked, JoinError> {
    Ok(match reading.await? {
        Ok(packed) => packed.unpack().await,
        Err(error) => Err(error),
    })
}
