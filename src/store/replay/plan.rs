//! The way to a moment: the copy of the state to begin with, and the log that leads on from there.
//!
//! Names of objects tell positions, so that a listing is enough to find the last copy before the moment.
//! The log behind it may end too early, where the target was away for so long that the cluster gave its log
//! up. Then the next copy is taken, if its history goes back to the moment. Only segments know which
//! revision there was when.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kvorum_archive::{Archive, Mark, Position, SegmentHeader, Stored};
use kvorum_backup_format::{Decoder, Fault, Header, Part};

use super::{Object, ReplayError, Until};
use crate::mvcc::OLDEST_REVISION;

/// A way to the state of a moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Route {
    /// The copy of the state that it begins with.
    pub(super) base: Stored,
    /// The segments that are applied to it, in their order. The last one only up to `revision`.
    pub(super) segments: Vec<Stored>,
    /// The revision at which it ends. Later ones are taken back. `None`: where the segments end.
    pub(super) revision: Option<i64>,
    /// When that revision had been reached, if it is known.
    pub(super) time_ms: Option<u64>,
}

impl Route {
    /// Finds a way that leads past the objects that are `avoided`.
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
        let is_before = |base: &&Stored| match until {
            Until::Newest => true,
            Until::Revision(revision) => base.begin.revision <= revision,
            Until::Time(time_ms) => base.begin.time_ms <= time_ms,
        };
        if let Some(base) = bases.iter().rfind(is_before)
            && let Some(route) =
                Self::onward(archive, *base, bases.last() == Some(base), until, avoided).await?
        {
            return Ok(route);
        }
        if let Some(base) = bases.iter().find(|base| !is_before(base))
            && let Some(route) = Self::back(archive, *base, until).await?
        {
            return Ok(route);
        }
        // Somebody who looks for a way around something is told of that instead.
        let windows = if avoided.is_empty() { archive.survey().await?.windows } else { Vec::new() };
        Err(ReplayError::Outside { cluster_id: archive.cluster_id().to_owned(), windows })
    }

    /// The way from a copy on, by the log behind it, if that leads to the moment. To a time after the end of
    /// the archive, which no later copy tells of, it leads as far as there is something.
    async fn onward(
        archive: &Archive,
        base: Stored,
        is_newest: bool,
        until: Until,
        avoided: &BTreeSet<Object>,
    ) -> Result<Option<Self>, ReplayError> {
        let mut segments = archive.segments(&base.begin).await?;
        let leads_on = |segment: &Stored| match until {
            Until::Newest => true,
            Until::Revision(revision) => segment.begin.revision < revision,
            Until::Time(time_ms) => segment.begin.time_ms <= time_ms,
        };
        let needed = segments.iter().rposition(leads_on).map_or(0, |last| last + 1);
        let is_all = is_newest && needed == segments.len();
        segments.truncate(needed);
        if segments.iter().any(|segment| avoided.contains(&Object::Segment(segment.begin))) {
            return Ok(None);
        }
        let Position { revision: first, time_ms: started_ms, .. } = base.begin;
        let found = match (until, segments.last()) {
            (Until::Newest, _) => {
                return Ok(Some(Self { base, segments, revision: None, time_ms: None }));
            }
            (Until::Revision(revision), None) => (first == revision).then_some((first, started_ms)),
            (Until::Time(time_ms), None) => (is_all || started_ms == time_ms).then_some((first, started_ms)),
            (Until::Revision(revision), Some(last)) => {
                let header = header_of_segment(archive, last).await?;
                time_of(&header, revision).map(|time_ms| (revision, time_ms))
            }
            (Until::Time(time_ms), Some(last)) => {
                let header = header_of_segment(archive, last).await?;
                if time_ms > header.end.time_ms {
                    let time_ms = Some(header.end.time_ms);
                    return Ok(is_all.then_some(Self { base, segments, revision: None, time_ms }));
                }
                let reached = reached_by(&header, time_ms);
                if reached.revision == header.begin.revision {
                    // All before it is needed, and nothing of it.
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

    /// The way back from a later copy, if its history leads to the moment.
    async fn back(archive: &Archive, base: Stored, until: Until) -> Result<Option<Self>, ReplayError> {
        let (revision, time_ms) = match until {
            Until::Newest => return Ok(None),
            Until::Revision(revision) => (revision, None),
            Until::Time(time_ms) => {
                // The log behind the copy may tell of times before it.
                let segments = archive.segments(&base.begin).await?;
                let Some(next) = segments.first().filter(|next| next.begin == base.begin) else {
                    return Ok(None);
                };
                let header = header_of_segment(archive, next).await?;
                let Some(mark) = last_by(&header.marks, time_ms) else { return Ok(None) };
                (mark.revision, Some(mark.time_ms))
            }
        };
        let header = header_of(archive, &base.begin).await?;
        let readable = header.compacted.max(OLDEST_REVISION)..=header.revision;
        let route = Self { base, segments: Vec::new(), revision: Some(revision), time_ms };
        Ok(readable.contains(&revision).then_some(route))
    }
}

/// The header of the copy of the state that begins at `begin`; the rest of it is not read.
pub(super) async fn header_of(archive: &Archive, begin: &Position) -> Result<Header, ReplayError> {
    let object = Object::Base(*begin);
    let failed = |error| ReplayError::at(archive, object, error);
    let spoiled = |fault: Fault| ReplayError::spoiled(archive.cluster_id(), object, fault);
    let mut reader = archive.read_base(begin).await.map_err(failed)?;
    let mut decoder = Decoder::default();
    while let Some(piece) = reader.next().await.map_err(failed)? {
        if let Some(Part::Header(header)) = decoder.next(&mut &piece[..]).map_err(spoiled)? {
            return Ok(header);
        }
    }
    Err(spoiled(Fault::NotBackup))
}

async fn header_of_segment(archive: &Archive, segment: &Stored) -> Result<SegmentHeader, ReplayError> {
    let read = archive.read_segment(segment).await;
    Ok(read.map_err(|error| ReplayError::at(archive, Object::Segment(segment.begin), error))?.header)
}

/// A time at which `revision` had been reached, if it was in this segment.
fn time_of(header: &SegmentHeader, revision: i64) -> Option<u64> {
    let end = mark_of(&header.end);
    let marks = header.marks.iter().chain([&end]);
    marks.filter(|mark| mark.revision >= revision).map(|mark| mark.time_ms).min()
}

/// The last revision that had been reached by `time_ms`, which is within this segment, and when.
fn reached_by(header: &SegmentHeader, time_ms: u64) -> Mark {
    let begin = mark_of(&header.begin);
    let within = header.marks.iter().copied().filter(|mark| mark.revision > begin.revision);
    let marks: Vec<_> = within.chain([mark_of(&header.end)]).collect();
    last_by(&marks, time_ms).unwrap_or(begin)
}

pub(super) fn mark_of(at: &Position) -> Mark {
    Mark { time_ms: at.time_ms, revision: at.revision }
}

/// Of the marks up to `time_ms`, the one with the last revision; the first of those that have it.
fn last_by(marks: &[Mark], time_ms: u64) -> Option<Mark> {
    let by_then = marks.iter().copied().filter(|mark| mark.time_ms <= time_ms);
    by_then.max_by_key(|mark| (mark.revision, Reverse(mark.time_ms)))
}
