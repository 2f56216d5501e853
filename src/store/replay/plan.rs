//! Replay planning: selects the base backup and the log segments that lead to a recovery target.
//!
//! Object names encode positions, so a listing suffices to find the last base backup before the target. The
//! log after it may end too early, if the archive was unreachable for so long that the cluster purged its
//! log. The next base backup is then used, provided that its history reaches back to the target. Only
//! segments map revisions to times, by the samples of the node that shipped them. Where those leave the state at the
//! target time open, the plan says so (I16).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kvorum_archive::{Archive, Mark, Position, Sample, SegmentHeader, StoredObject};
use kvorum_backup_format::{Decoder, FormatError, Header, Part};
use kvorum_mvcc::OLDEST_REVISION;

use super::player::Stop;
use super::{Object, ReplayError, Until, UntimedInterval};

/// How long before the target time a change may be missing without a report. A node samples its state once a second,
/// and first waits up to a second for a quorum to confirm it.
const PRECISION_MS: u64 = 3_000;

/// A plan for reaching a recovery target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReplayPlan {
    /// The base backup to start from.
    pub(super) base: StoredObject,
    /// The segments to apply, in order. The last is applied only up to `stop`.
    pub(super) segments: Vec<StoredObject>,
    /// The final state; later revisions are rewound. `None` means the end of the segments.
    pub(super) stop: Option<Stop>,
    /// When its revision had been reached, if known.
    pub(super) time_ms: Option<u64>,
    /// The interval around the target time whose changes have no times, if there is one.
    pub(super) untimed: Option<UntimedInterval>,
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
        let header = match segments.last() {
            Some(last) if until != Until::Newest => Some(segment_header(archive, last).await?),
            Some(_) | None => None,
        };
        let to_end = Self { base, segments, stop: None, time_ms: None, untimed: None };
        let found = match (until, header) {
            (Until::Newest, _) => return Ok(Some(to_end)),
            (Until::Revision(revision), None) => (first == revision).then_some((first, started_ms)),
            (Until::Time(time_ms), None) => (is_all || started_ms == time_ms).then_some((first, started_ms)),
            (Until::Revision(revision), Some(header)) => {
                time_of(&header, revision).map(|time_ms| (revision, time_ms))
            }
            (Until::Time(time_ms), Some(header)) if time_ms > header.end.time_ms => {
                return Ok(is_all.then_some(Self { time_ms: Some(header.end.time_ms), ..to_end }));
            }
            (Until::Time(time_ms), Some(header)) => {
                let untimed = untimed_interval(archive, &header, time_ms).await?;
                return Ok(Some(Self { untimed, ..to_end.stopping_at(time_ms, &header) }));
            }
        };

        Ok(found.map(|(revision, time_ms)| Self {
            stop: Some(Stop::at_revision(revision)),
            time_ms: Some(time_ms),
            ..to_end
        }))
    }

    /// Ends the plan at `time_ms`, which lies within its last segment. That has this `header`.
    fn stopping_at(self, time_ms: u64, header: &SegmentHeader) -> Self {
        let reached = reached_by(header, time_ms);
        let auth_version = last_sample_by(header, time_ms).map_or(0, |sample| sample.auth_version);
        let stop =
            (time_ms < header.end.time_ms).then_some(Stop { revision: reached.revision, auth_version });
        Self { stop, time_ms: Some(reached.time_ms), ..self }
    }

    /// Plans a rewind from a later base backup, if its history reaches the target.
    async fn rewind(
        archive: &Archive,
        base: StoredObject,
        until: Until,
    ) -> Result<Option<Self>, ReplayError> {
        let (revision, time_ms, untimed) = match until {
            Until::Newest => return Ok(None),
            Until::Revision(revision) => (revision, None, None),
            Until::Time(time_ms) => {
                // The segment after the base backup may record earlier times.
                let segments = archive.segments(&base.begin).await?;
                let Some(next) = segments.first().filter(|next| next.begin == base.begin) else {
                    return Ok(None);
                };
                let header = segment_header(archive, next).await?;
                let Some(mark) = last_by(header.samples.iter().map(Sample::mark), time_ms) else {
                    return Ok(None);
                };
                (mark.revision, Some(mark.time_ms), untimed_interval(archive, &header, time_ms).await?)
            }
        };

        let header = base_header(archive, &base.begin).await?;
        let readable = header.compacted.max(OLDEST_REVISION)..=header.revision;
        let plan =
            Self { base, segments: Vec::new(), stop: Some(Stop::at_revision(revision)), time_ms, untimed };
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

/// Returns the revisions that a segment gives a time for, in order.
pub(super) fn marks(header: &SegmentHeader) -> impl Iterator<Item = Mark> {
    header.samples.iter().map(Sample::mark).chain([header.end.mark()])
}

/// Returns a time by which `revision` had been reached, if that happened in this segment.
fn time_of(header: &SegmentHeader, revision: i64) -> Option<u64> {
    marks(header).filter(|mark| mark.revision >= revision).map(|mark| mark.time_ms).min()
}

/// Returns the last revision reached by `time_ms`, which lies within this segment, and its time.
fn reached_by(header: &SegmentHeader, time_ms: u64) -> Mark {
    let begin = header.begin.mark();
    last_by(marks(header).filter(|mark| mark.revision > begin.revision), time_ms).unwrap_or(begin)
}

/// Returns the mark with the highest revision up to `time_ms`, preferring the earliest among equals.
fn last_by(marks: impl Iterator<Item = Mark>, time_ms: u64) -> Option<Mark> {
    marks.filter(|mark| mark.time_ms <= time_ms).max_by_key(|mark| (mark.revision, Reverse(mark.time_ms)))
}

fn last_sample_by(header: &SegmentHeader, time_ms: u64) -> Option<&Sample> {
    header.samples.iter().rfind(|sample| sample.time_ms <= time_ms)
}

/// Returns the interval around `time_ms` in which the segment's writer did not follow the cluster, if there is one.
async fn untimed_interval(
    archive: &Archive,
    header: &SegmentHeader,
    time_ms: u64,
) -> Result<Option<UntimedInterval>, ReplayError> {
    // A node that has never been current knows only that its predecessor had archived everything before the segment.
    let earlier = header.samples.iter().filter(|sample| sample.time_ms <= time_ms);
    let current_ms = earlier.map(|sample| sample.current_ms).max().filter(|current_ms| *current_ms > 0);
    let first_ms = header.samples.first().map_or(u64::MAX, |first| first.time_ms);
    let from_ms = current_ms.unwrap_or(header.begin.time_ms.min(first_ms));
    if time_ms <= from_ms + PRECISION_MS {
        return Ok(None);
    }

    // The samples of a node that is still catching up lack changes too, and its backlog can fill several segments.
    let first_complete =
        |header: &SegmentHeader| header.samples.iter().find(|sample| sample.current_ms >= time_ms).copied();
    let mut last = header.clone();
    let mut sampled = header.samples.last().copied();
    let mut following = archive.segments(&header.end).await?.into_iter();
    while first_complete(&last).is_none()
        && let Some(next) = following.next()
        && let Ok(next) = segment_header(archive, &next).await
    {
        sampled = next.samples.last().copied().or(sampled);
        last = next;
    }

    let complete = first_complete(&last);
    let end = complete.as_ref().map_or(last.end.mark(), Sample::mark);
    let last_auth_version = complete.or(sampled).map_or(0, |sample| sample.auth_version);
    Ok(Some(UntimedInterval { from_ms, to_ms: end.time_ms, last_revision: end.revision, last_auth_version }))
}
