//! Prefetching of log segments.
//!
//! There may be tens of thousands of small segments, and each request to an object store has latency. Many
//! are therefore fetched concurrently, up to a size limit, while earlier ones are applied. They are buffered
//! compressed, because a segment can expand a hundredfold. Only the next one is decompressed while the
//! current one is applied.

use std::collections::VecDeque;
use std::vec;

use kvorum_archive::{Archive, ArchiveError, RawSegment, Segment, StoredObject};
use tokio::task::{JoinError, JoinHandle};

use super::{Object, ReplayError};
use crate::tasks;

/// Maximum number of segments being fetched or buffered.
const MAX_SEGMENTS: usize = 16;
/// Total compressed size at which no further segment is fetched.
const MAX_BYTES: u64 = 4 << 20;

type Fetch = JoinHandle<Result<RawSegment, ArchiveError>>;
/// A decompressed segment and its checksum.
type Decompressed = Result<(Segment, String), ArchiveError>;

/// Yields an archive's segments in order, fetching ahead.
pub(super) struct Prefetcher {
    archive: Archive,
    pending: vec::IntoIter<StoredObject>,
    fetching: VecDeque<(StoredObject, Fetch)>,
    /// Compressed size of the segments being fetched or buffered.
    bytes: u64,
    /// The next segment to return.
    next: Option<(StoredObject, JoinHandle<Result<Decompressed, JoinError>>)>,
}

impl Prefetcher {
    pub(super) fn new(archive: Archive, segments: Vec<StoredObject>) -> Self {
        Self { archive, pending: segments.into_iter(), fetching: VecDeque::new(), bytes: 0, next: None }
    }

    /// Returns whether all segments have been returned.
    pub(super) fn is_done(&self) -> bool {
        self.next.is_none() && self.fetching.is_empty() && self.pending.as_slice().is_empty()
    }

    /// Returns the next segment and the checksum by which its successor refers to it, or `None` after the
    /// last one.
    pub(super) async fn next(&mut self) -> Result<Option<(StoredObject, Segment, String)>, ReplayError> {
        self.advance();
        let Some((stored, decompressing)) = &mut self.next else { return Ok(None) };
        let decompressed = decompressing.await.flatten()?;
        let stored = *stored;
        self.next = None;
        // Keep fetching while this one is applied.
        self.advance();
        let failed = |error| ReplayError::at(&self.archive, Object::Segment(stored.begin), error);
        let (segment, checksum) = decompressed.map_err(failed)?;
        Ok(Some((stored, segment, checksum)))
    }

    /// Starts decompressing the next segment and fetching further ones.
    fn advance(&mut self) {
        self.fetch_more();
        if self.next.is_none()
            && let Some((stored, fetch)) = self.fetching.pop_front()
        {
            self.bytes -= stored.bytes;
            self.next = Some((stored, tasks::spawn(decompress(fetch))));
            self.fetch_more();
        }
    }

    fn fetch_more(&mut self) {
        while self.fetching.is_empty() || (self.fetching.len() < MAX_SEGMENTS && self.bytes < MAX_BYTES) {
            let Some(stored) = self.pending.next() else { return };
            let archive = self.archive.clone();
            let fetch = tasks::spawn(async move { archive.fetch_segment(&stored).await });
            self.bytes += stored.bytes;
            self.fetching.push_back((stored, fetch));
        }
    }
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        for (_, fetch) in &self.fetching {
            fetch.abort();
        }
        if let Some((_, decompressing)) = &self.next {
            decompressing.abort();
        }
    }
}

/// Decompresses a segment once it has been fetched.
async fn decompress(fetch: Fetch) -> Result<Decompressed, JoinError> {
    Ok(match fetch.await? {
        Ok(packed) => packed.decode().await,
        Err(error) => Err(error),
    })
}
