//! Replay planning: selects the base backup and the log segments that lead to a recovery target.
//!
//! Object names encode positions, so a listing suffices to find the last base backup before the target. The
//! log after it may end too early, if the archive was unreachable for so long that the cluster purged its
//! log. The next base backup is then used, provided that its history reaches back to the target. Only
//! segments map revisions to times.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kvorum_archive::{Archive, Mark, Position, SegmentHeader, StoredObject};
use kvorum_backup_format::{Decoder, FormatError, Header, Part};
use kvorum_mvcc::OLDEST_REVISION;

use super::{Object, ReplayError, Until};

/// A plan for reaching a recovery target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReplayPlan {
    /// The base backup to start from.
    pub(super) base: StoredObject,
    /// The segments to apply, in order. The last is applied only up to `revision`.
    pub(super) segments: Vec<StoredObject>,
    /// The final revision; later ones are rewound. `None` means the end of the segments.
    pub(super) revision: Option<i64>,
    /// When that revision had been reached, if known.
    pub(super) time_ms: Option<u64>,
}

impl ReplayPlan {
    /// Finds a plan that does not use the `avoided` objects.
    pub(super) async fn find(
        archive: &Archive,
        until: Until,
        avoided: &BTreeSet<Object>,
    ) -> Result<Self, ReplayError> {
        let mut bases = archive.bases().await?;
        bases.retain(|base| !avoided.contains(&Object::Base(base.begin)));
        if bases.is_empty() {
            return Err(ReplayError::Empty(archive.cluster_id().to_owned()));
        }

        // Prefer to apply the log after the last base backup before the target.
        let is_before = |base: &&StoredObject| match until {
            Until::Newest => true,
            Until::Revision(revision) => base.begin.revision <= revision,
            Until::Time(time_ms) => base.begin.time_ms <= time_ms,
        };
        if let Some(base) = bases.iter().rfind(is_before)
            && let Some(plan) =
                Self::forward(archive, *base, bases.last() == Some(base), until, avoided).await?
        {
            return Ok(plan);
        }

        // That log is missing or ends too early, but the history in the next base backup may reach the target.
        if let Some(base) = bases.iter().find(|base| !is_before(base))
            && let Some(plan) = Self::rewind(archive, *base, until).await?
        {
            return Ok(plan);
        }

        // When working around a corrupt object, the caller reports that error instead.
        let windows = if avoided.is_empty() { archive.catalog().await?.windows } else { Vec::new() };
        Err(ReplayError::OutOfRange { cluster_id: archive.cluster_id().to_owned(), windows })
    }

    /// Plans forward from a base backup, if the log after it reaches the target. A time past the end of the
    /// archive, with no later base backup, is clamped to that end.
    async fn forward(
        archive: &Archive,
        base: StoredObject,
        is_newest: bool,
        until: Until,
        avoided: &BTreeSet<Object>,
    ) -> Result<Option<Self>, ReplayError> {
        // Keep the segments that begin before the target. None of them can be skipped.
        let mut segments = archive.segments(&base.begin).await?;
        let is_needed = |segment: &StoredObject| match until {
            Until::Newest => true,
            Until::Revision(revision) => segment.begin.revision < revision,
            Until::Time(time_ms) => segment.begin.time_ms <= time_ms,
        };
        let needed = segments.iter().rposition(is_needed).map_or(0, |last| last + 1);
        let is_all = is_newest && needed == segments.len();
        segments.truncate(needed);
        if segments.iter().any(|segment| avoided.contains(&Object::Segment(segment.begin))) {
            return Ok(None);
        }

        // Find the target's revision and time in the last segment, or else in the base backup itself.
        let Position { revision: first, time_ms: started_ms, .. } = base.begin;
        let found = match (until, segments.last()) {
            (Until::Newest, _) => {
                return Ok(Some(Self { base, segments, revision: None, time_ms: None }));
            }
            (Until::Revision(revision), None) => (first == revision).then_some((first, started_ms)),
            (Until::Time(time_ms), None) => (is_all || started_ms == time_ms).then_some((first, started_ms)),
            (Until::Revision(revision), Some(last)) => {
                let header = segment_header(archive, last).await?;
                time_of(&header, revision).map(|time_ms| (revision, time_ms))
            }
            (Until::Time(time_ms), Some(last)) => {
                let header = segment_header(archive, last).await?;
                if time_ms > header.end.time_ms {
                    let time_ms = Some(header.end.time_ms);
                    return Ok(is_all.then_some(Self { base, segments, revision: None, time_ms }));
                }

                let reached = reached_by(&header, time_ms);
                if reached.revision == header.begin.revision {
                    // All earlier segments are needed, but nothing of this one.
                    segments.pop();
                    let time_ms = Some(reached.time_ms);
                    return Ok(Some(Self { base, segments, revision: None, time_ms }));
                }
                Some((reached.revision, reached.time_ms))
            }
        };

        Ok(found.map(|(revision, time_ms)| Self {
            base,
            segments,
            revision: Some(revision),
            time_ms: Some(time_ms),
        }))
    }

    /// Plans a rewind from a later base backup, if its history reaches the target.
    async fn rewind(
        archive: &Archive,
        base: StoredObject,
        until: Until,
    ) -> Result<Option<Self>, ReplayError> {
        let (revision, time_ms) = match until {
            Until::Newest => return Ok(None),
            Until::Revision(revision) => (revision, None),
            Until::Time(time_ms) => {
                // The segment after the base backup may record earlier times.
                let segments = archive.segments(&base.begin).await?;
                let Some(next) = segments.first().filter(|next| next.begin == base.begin) else {
                    return Ok(None);
                };
                let header = segment_header(archive, next).await?;
                let Some(mark) = last_by(&header.marks, time_ms) else { return Ok(None) };
                (mark.revision, Some(mark.time_ms))
            }
        };

        let header = base_header(archive, &base.begin).await?;
        let readable = header.compacted.max(OLDEST_REVISION)..=header.revision;
        let plan = Self { base, segments: Vec::new(), revision: Some(revision), time_ms };
        Ok(readable.contains(&revision).then_some(plan))
    }
}

/// Reads only the header of the base backup at `begin`.
pub(super) async fn base_header(archive: &Archive, begin: &Position) -> Result<Header, ReplayError> {
    let object = Object::Base(*begin);
    let failed = |error| ReplayError::at(archive, object, error);
    let bad_object = |fault: FormatError| ReplayError::bad_object(archive.cluster_id(), object, fault);
    let mut reader = archive.read_base(begin).await.map_err(failed)?;
    let mut decoder = Decoder::default();
    while let Some(chunk) = reader.next().await.map_err(failed)? {
        if let Some(Part::Header(header)) = decoder.next(&mut &chunk[..]).map_err(bad_object)? {
            return Ok(header);
        }
    }
    Err(bad_object(FormatError::NotBackup))
}

async fn segment_header(archive: &Archive, segment: &StoredObject) -> Result<SegmentHeader, ReplayError> {
    let read = archive.read_segment(segment).await;
    Ok(read.map_err(|error| ReplayError::at(archive, Object::Segment(segment.begin), error))?.header)
}

/// Returns a time by which `revision` had been reached, if that happened in this segment.
fn time_of(header: &SegmentHeader, revision: i64) -> Option<u64> {
    let end = mark_of(&header.end);
    let marks = header.marks.iter().chain([&end]);
    marks.filter(|mark| mark.revision >= revision).map(|mark| mark.time_ms).min()
}

/// Returns the last revision reached by `time_ms`, which lies within this segment, and its time.
fn reached_by(header: &SegmentHeader, time_ms: u64) -> Mark {
    let begin = mark_of(&header.begin);
    let within = header.marks.iter().copied().filter(|mark| mark.revision > begin.revision);
    let marks: Vec<_> = within.chain([mark_of(&header.end)]).collect();
    last_by(&marks, time_ms).unwrap_or(begin)
}

pub(super) fn mark_of(at: &Position) -> Mark {
    Mark { time_ms: at.time_ms, revision: at.revision }
}

/// Returns the mark with the highest revision up to `time_ms`, preferring the earliest among equals.
fn last_by(marks: &[Mark], time_ms: u64) -> Option<Mark> {
    let by_then = marks.iter().copied().filter(|mark| mark.time_ms <= time_ms);
    by_then.max_by_key(|mark| (mark.revision, Reverse(mark.time_ms)))
}
