//! The archive's catalog of restorable time ranges, chain verification, and pruning.

use kvorum_api::ArchiveWindow;
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::chain::resolve_forks;
use crate::encryption::ContentError;
use crate::error::ArchiveError;
use crate::finding::Finding;
use crate::position::{Position, StoredObject};
use crate::segment::SegmentHeader;

/// Number of segments deleted per listing, and maximum number of listings per prune.
const BATCH_SIZE: usize = 10_000;
const MAX_BATCHES: usize = 100;
/// Milliseconds per day.
const DAY_MS: u64 = 86_400_000;

/// A range of history in which every point in time can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The earliest restorable position: that of its first base, or an earlier one within that base's MVCC
    /// history.
    pub from: Position,
    /// The latest restorable position.
    pub to: Position,
}

impl From<Window> for ArchiveWindow {
    fn from(Window { from, to }: Window) -> Self {
        Self { from: from.into(), to: to.into() }
    }
}

/// The contents of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// The restorable ranges, oldest first. In the gaps between them, the log was lost before it was
    /// archived, and the next base's history does not cover it.
    pub windows: Vec<Window>,
    /// Number of base backups.
    pub bases: u64,
    /// Number of segments.
    pub segments: u64,
    /// Total stored size of both, in bytes.
    pub bytes: u64,
}

/// Totals of the objects that were deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Number of objects.
    pub objects: u64,
    /// Their total stored size, in bytes.
    pub bytes: u64,
}

impl Pruned {
    /// Counts one object of this size.
    pub(crate) fn add(&mut self, bytes: u64) {
        self.objects += 1;
        self.bytes += bytes;
    }

    fn merge(&mut self, other: Self) {
        self.objects += other.objects;
        self.bytes += other.bytes;
    }
}

impl Archive {
    /// Determines what can be restored. Lists all objects, and reads the preamble of the last segment before
    /// each next base to see whether the log reaches it. Objects that were found unusable do not count. Takes tens of
    /// seconds with hundreds of thousands of segments.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read, [`ArchiveError::WrongKey`] if it needs another
    /// key, [`ArchiveError::Unencrypted`] if there is a key and no base is encrypted.
    pub async fn catalog(&self) -> Result<Catalog, ArchiveError> {
        let mut bases = self.bases().await?;
        let bytes = bases.iter().map(|base| base.bytes).sum();
        let mut catalog = Catalog { windows: Vec::new(), bases: bases.len() as u64, segments: 0, bytes };
        let findings = self.findings().await?;
        bases.retain(|base| !findings.contains(&Finding::BadBase(base.begin)));

        let mut segments = Vec::new();
        let mut listing = self.objects.list(&self.subdir("log"), None);
        while let Some(segment) = listing.next_stored().await? {
            catalog.segments += 1;
            catalog.bytes += segment.bytes;
            segments.push(segment);
        }

        // For each base, the first and last segment before the next base, or before a lost or unusable segment.
        let mut ends: Vec<Option<(StoredObject, StoredObject)>> = vec![None; bases.len()];
        let mut next_index = 0;
        let mut interrupted = None;
        for segment in resolve_forks(segments) {
            // Segments before the first base are leftovers of pruning.
            let nth = bases.partition_point(|base| base.begin <= segment.begin).wrapping_sub(1);
            let (Some(base), Some(ends)) = (bases.get(nth), ends.get_mut(nth)) else { continue };
            if findings.contains(&Finding::BadSegment(segment.begin)) {
                interrupted = Some(nth);
            }
            if interrupted != Some(nth) && segment.begin.index <= next_index.max(base.begin.index) {
                next_index = next_index.max(segment.link.map_or(0, |link| link.end));
                *ends = Some((ends.map_or(segment, |(first, _)| first), segment));
            }
        }

        // Only authenticated bases count. If there is none, report why the newest one is not.
        let authenticated = self.authenticated_bases().await?;
        if authenticated.is_empty()
            && let Some(newest) = bases.last()
        {
            self.authenticate_base(newest).await?;
        }

        // Each base gives a window of restorable revisions. Windows that touch are merged.
        for (base, ends) in bases.iter().zip(&ends).filter(|(base, _)| authenticated.contains(base)) {
            let to = match ends {
                Some((_, last)) => self.reachable_end(last).await?,
                None => base.begin,
            };
            let reached = catalog.windows.last().map(|window| window.to);
            let from = match ends {
                // The log reaches this base, so its history is not needed.
                _ if reached.is_some_and(|reached| reached.index >= base.begin.index) => reached,
                Some((first, _)) => self.history_before(first).await?,
                None => None,
            };
            let from = from.unwrap_or(base.begin);

            if let Some(window) = catalog.windows.last_mut()
                && window.to.revision >= from.revision
            {
                window.to = window.to.max(to);
            } else {
                catalog.windows.push(Window { from, to });
            }
        }
        Ok(catalog)
    }

    /// Returns the earliest restorable position, or `None` if there is no base. Reads one segment at most.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read, [`ArchiveError::WrongKey`] if it needs another
    /// key.
    pub async fn earliest_position(&self) -> Result<Option<Position>, ArchiveError> {
        let Some(base) = self.bases().await?.first().copied() else { return Ok(None) };
        let mut listing = self.list_segments_from(&base.begin);
        while let Some(segment) = listing.next_stored().await? {
            if segment.begin == base.begin {
                return Ok(Some(self.history_before(&segment).await?.unwrap_or(base.begin)));
            }
        }
        Ok(Some(base.begin))
    }

    /// The first moment in the history of the base behind which a segment begins, as that tells; `None` if it
    /// tells of none.
    async fn history_before(&self, segment: &StoredObject) -> Result<Option<Position>, ArchiveError> {
        let samples = match self.preamble(segment).await {
            Ok(preamble) => preamble.header.samples,
            Err(error) if error.is_object_error() => return Ok(None),
            Err(error) => return Err(error),
        };
        let first = samples.first().filter(|first| first.revision < segment.begin.revision);
        Ok(first.map(|first| Position { revision: first.revision, time_ms: first.time_ms, ..segment.begin }))
    }

    /// Returns the position up to which the log is usable with `segment`.
    async fn reachable_end(&self, segment: &StoredObject) -> Result<Position, ArchiveError> {
        match self.preamble(segment).await {
            Ok(preamble) => Ok(preamble.header.end),
            // The log is usable up to the start of the unreadable segment.
            Err(error) if error.is_object_error() => Ok(segment.begin),
            Err(error) => Err(error),
        }
    }

    /// Verifies that the log is contiguous from the base at `from` to its end, by reading the preambles of
    /// all segments. It may restart at a base, where the first segment marks the gap by recording no
    /// predecessor.
    ///
    /// # Errors
    /// [`ArchiveError::Missing`] with the first missing segment, [`ArchiveError::Corrupt`] with one that is
    /// corrupt or from another chain, and the errors of [`Archive::read_segment`].
    pub async fn verify_chain(&self, from: &Position) -> Result<(), ArchiveError> {
        let bases = self.bases().await?;
        let verified = self.verify_chain_from(from, &bases).await;
        if verified.is_err() && !self.bases().await?.iter().any(|base| base.begin == *from) {
            // The base and its log were pruned concurrently.
            return Ok(());
        }
        verified
    }

    async fn verify_chain_from(&self, from: &Position, bases: &[StoredObject]) -> Result<(), ArchiveError> {
        let mut reached = *from;
        // Two leaders that start new chains at the same time leave overlapping segments.
        let mut ends: Vec<(Position, String)> = Vec::new();
        for segment in self.segments(from).await? {
            let preamble = self.preamble(&segment).await?;
            let SegmentHeader { begin, end, previous, .. } = preamble.header;

            // Only a base can bridge a gap in the log.
            let starts_new_chain = previous.is_empty() && bases.iter().any(|base| base.begin == begin);
            if begin.index > reached.index && !starts_new_chain {
                // Listing a growing directory may miss a segment but show its successor.
                let listed = self.segments(&reached).await?;
                if listed.first().is_some_and(|next| next.begin == reached) {
                    return Ok(());
                }
                let object = self.segment_name(&StoredObject::base(reached, 0));
                return Err(ArchiveError::Missing { target: self.objects.location().to_owned(), object });
            }

            // A segment that names a predecessor must match one of those that end where it begins, if there are any.
            ends.retain(|(end, _)| *end >= begin);
            let mut before = ends.iter().filter(|(end, _)| *end == begin).peekable();
            if !previous.is_empty()
                && before.peek().is_some()
                && before.all(|(_, checksum)| *checksum != previous)
            {
                let error = ContentError::corrupt("it does not follow the preceding segment");
                return Err(self.objects.content_error(&self.segment_name(&segment), error));
            }
            ends.push((end, preamble.checksum));
            reached = reached.max(end);
        }
        Ok(())
    }

    /// Deletes everything that is not needed to restore any time from `keep_from_ms` (Unix milliseconds) on:
    /// keeps the latest base at or before that time, and everything after it. Since clocks may be or have
    /// been wrong, the latest `min_bases` bases are always kept.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if listing or deleting fails. Some objects may have been deleted, but every
    /// remaining base still has its log.
    pub async fn prune(&self, keep_from_ms: u64, min_bases: usize) -> Result<Pruned, ArchiveError> {
        let bases = self.bases().await?;
        let old = bases.iter().rposition(|base| base.begin.time_ms <= keep_from_ms).unwrap_or(0);
        let (obsolete, kept) = bases.split_at(old.min(bases.len().saturating_sub(min_bases.max(1))));
        let Some(oldest) = kept.first() else { return Ok(Pruned::default()) };
        let obsolete: Vec<_> = obsolete.iter().map(|it| (self.base_name(&it.begin), it.bytes)).collect();
        // Delete bases first: a base without its log must never be offered for restore.
        let mut pruned = self.objects.remove(&obsolete).await?;
        for _ in 0..MAX_BATCHES {
            let obsolete = self.segments_before(&oldest.begin).await?;
            pruned.merge(self.objects.remove(&obsolete).await?);
            if obsolete.len() < BATCH_SIZE {
                break;
            }
        }
        pruned.merge(self.prune_test_restores(keep_from_ms / DAY_MS).await?);
        self.remove_findings(|finding| finding.position() < oldest.begin).await?;
        for dir in ["base", "log", "check"] {
            self.objects.remove_unfinished(&self.subdir(dir)).await?;
        }
        Ok(pruned)
    }

    /// Lists up to one batch of segments that start before `end`, with their sizes.
    async fn segments_before(&self, end: &Position) -> Result<Vec<(String, u64)>, ArchiveError> {
        let mut found = Vec::new();
        let mut listing = self.objects.list(&self.subdir("log"), None);
        while found.len() < BATCH_SIZE
            && let Some(segment) = listing.next_stored().await?
        {
            if segment.begin < *end {
                found.push((self.segment_name(&segment), segment.bytes));
            }
        }
        Ok(found)
    }

    /// Deletes the test restore records of days before `day`, except those of the latest day that has any.
    async fn prune_test_restores(&self, day: u64) -> Result<Pruned, ArchiveError> {
        let records = self.list_test_restores().await?;
        let Some((newest, _)) = records.last() else { return Ok(Pruned::default()) };
        let day = day.min(newest.day());
        let obsolete = records.iter().filter(|(id, _)| id.day() < day);
        let obsolete: Vec<_> = obsolete.map(|(id, bytes)| (self.test_restore_name(*id), *bytes)).collect();
        self.objects.remove(&obsolete).await
    }
}
