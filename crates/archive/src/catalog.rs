//! The moments that an archive can give back, and the end of those that nobody needs any more.

use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::chain::followed;
use crate::encryption::Fault;
use crate::error::ArchiveError;
use crate::position::{Position, Stored};
use crate::segment::SegmentHeader;

/// Segments that are removed between two looks at the list of them, and how often that is done at a time.
const BATCH: usize = 10_000;
const MOST_BATCHES: usize = 100;
/// The milliseconds of a day.
const DAY_MS: u64 = 86_400_000;

/// A stretch of the history of which every moment can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// Its first moment: that of its first base, or an earlier one that is in the history of this.
    pub from: Position,
    /// Its last moment.
    pub to: Position,
}

/// The contents of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The stretches that can be restored, the oldest first. Between them are gaps: there the log was lost
    /// before it could be archived, and the next base has no history of it.
    pub windows: Vec<Window>,
    /// Bases.
    pub bases: u64,
    /// Segments.
    pub segments: u64,
    /// The bytes of both in the target.
    pub bytes: u64,
}

/// Objects that were removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pruned {
    /// How many.
    pub objects: u64,
    /// Their bytes in the target.
    pub bytes: u64,
}

impl Pruned {
    /// Counts an object that has so many bytes.
    pub(crate) fn add(&mut self, bytes: u64) {
        self.objects += 1;
        self.bytes += bytes;
    }

    fn join(&mut self, other: Self) {
        self.objects += other.objects;
        self.bytes += other.bytes;
    }
}

impl Archive {
    /// Looks at what can be restored. All objects are listed for it, and of one segment for each base the
    /// front is read: the last one before the next base tells whether the log leads there. With hundreds of
    /// thousands of segments this takes tens of seconds.
    ///
    /// # Errors
    /// When the target can't be read or needs another key, and when none of its bases bears the seal.
    pub async fn survey(&self) -> Result<Survey, ArchiveError> {
        let bases = self.bases().await?;
        let bytes = bases.iter().map(|base| base.bytes).sum();
        let mut survey = Survey { windows: Vec::new(), bases: bases.len() as u64, segments: 0, bytes };
        let mut segments = Vec::new();
        let mut listing = self.objects.list(&self.folder("log"), None);
        while let Some(segment) = listing.next_stored().await? {
            survey.segments += 1;
            survey.bytes += segment.bytes;
            segments.push(segment);
        }
        // For each base the first and the last segment before the next one.
        let mut ends: Vec<Option<(Stored, Stored)>> = vec![None; bases.len()];
        for segment in followed(segments) {
            // Segments before the first base are remains, and follow none.
            let next = bases.partition_point(|base| base.begin <= segment.begin);
            if let Some(ends) = ends.get_mut(next.wrapping_sub(1)) {
                *ends = Some((ends.map_or(segment, |(first, _)| first), segment));
            }
        }
        let own = self.own_bases().await?;
        if let Some(newest) = bases.last().filter(|_| own.is_empty()) {
            self.check_seal(newest).await?;
        }
        for (base, ends) in bases.iter().zip(&ends).filter(|(base, _)| own.contains(base)) {
            let to = match ends {
                Some((_, last)) => self.reach(last).await?,
                None => base.begin,
            };
            let reached = survey.windows.last().map(|window| window.to);
            let from = match ends {
                // The log leads to it, and nobody needs its history.
                _ if reached.is_some_and(|reached| reached.index >= base.begin.index) => reached,
                Some((first, _)) => self.history_before(first).await?,
                None => None,
            };
            let from = from.unwrap_or(base.begin);
            if let Some(window) = survey.windows.last_mut()
                && window.to.revision >= from.revision
            {
                window.to = window.to.max(to);
            } else {
                survey.windows.push(Window { from, to });
            }
        }
        Ok(survey)
    }

    /// The first moment that can be restored; `None` if there is no base. One segment is looked for.
    ///
    /// # Errors
    /// When the target can't be read, or needs another key.
    pub async fn begin(&self) -> Result<Option<Position>, ArchiveError> {
        let Some(base) = self.bases().await?.first().copied() else { return Ok(None) };
        let mut listing = self.segments_about(&base.begin);
        while let Some(segment) = listing.next_stored().await? {
            if segment.begin == base.begin {
                return Ok(Some(self.history_before(&segment).await?.unwrap_or(base.begin)));
            }
        }
        Ok(Some(base.begin))
    }

    /// The first moment in the history of the base behind which a segment begins, as that tells; `None` if it
    /// tells of none.
    async fn history_before(&self, segment: &Stored) -> Result<Option<Position>, ArchiveError> {
        let marks = match self.front(segment).await {
            Ok(front) => front.header.marks,
            Err(error) if error.is_of_one_object() => return Ok(None),
            Err(error) => return Err(error),
        };
        let first = marks.first().filter(|first| first.revision < segment.begin.revision);
        Ok(first.map(|first| Position { revision: first.revision, time_ms: first.time_ms, ..segment.begin }))
    }

    /// The position to which a segment leads.
    async fn reach(&self, segment: &Stored) -> Result<Position, ArchiveError> {
        match self.front(segment).await {
            Ok(front) => Ok(front.header.end),
            // The log leads as far as to it.
            Err(error) if error.is_of_one_object() => Ok(segment.begin),
            Err(error) => Err(error),
        }
    }

    /// Looks whether the log leads from the base at `from` to its end, by the fronts of all segments there.
    /// It may begin anew at a base, where the first segment tells of the gap by naming none before it.
    ///
    /// # Errors
    /// `Missing` with the segment that would have to follow, `Damaged` with one that is not as it was or does
    /// not belong there, and what [`Archive::read_segment`] fails with.
    pub async fn trace(&self, from: &Position) -> Result<(), ArchiveError> {
        let bases = self.bases().await?;
        let traced = self.trace_between(from, &bases).await;
        if traced.is_err() && !self.bases().await?.iter().any(|base| base.begin == *from) {
            // It was pruned meanwhile, with its log.
            return Ok(());
        }
        traced
    }

    async fn trace_between(&self, from: &Position, bases: &[Stored]) -> Result<(), ArchiveError> {
        let mut reached = *from;
        // Two leaders that have begun anew at once leave segments that overlap.
        let mut ends: Vec<(Position, String)> = Vec::new();
        for segment in self.segments(from).await? {
            let front = self.front(&segment).await?;
            let SegmentHeader { begin, end, previous, .. } = front.header;
            let begins_anew = previous.is_empty() && bases.iter().any(|base| base.begin == begin);
            if begin.index > reached.index && !begins_anew {
                // A folder that grows while it is listed may show the next one alone.
                let listed = self.segments(&reached).await?;
                if listed.first().is_some_and(|next| next.begin == reached) {
                    return Ok(());
                }
                let object = self.segment_name(&Stored::base(reached, 0));
                return Err(ArchiveError::Missing { target: self.objects.location().to_owned(), object });
            }
            ends.retain(|(end, _)| *end >= begin);
            let mut before = ends.iter().filter(|(end, _)| *end == begin).peekable();
            if !previous.is_empty() && before.peek().is_some() && before.all(|(_, sum)| *sum != previous) {
                let fault = Fault::damaged("it follows another segment than the one that is there");
                return Err(self.objects.fault(&self.segment_name(&segment), fault));
            }
            ends.push((end, front.sum));
            reached = reached.max(end);
        }
        Ok(())
    }

    /// Removes what no moment from `keep_from_ms` on needs, in milliseconds of Unix time: the newest base
    /// that is not younger stays, and everything behind it. Clocks may have been wrong when bases were named,
    /// or be so now: the `least` newest ones stay in any case.
    ///
    /// # Errors
    /// When the target can't be read, or does not remove. Something may be removed then; a base that is left
    /// has its log at any time.
    pub async fn prune(&self, keep_from_ms: u64, least: usize) -> Result<Pruned, ArchiveError> {
        let bases = self.bases().await?;
        let old = bases.iter().rposition(|base| base.begin.time_ms <= keep_from_ms).unwrap_or(0);
        let (needless, kept) = bases.split_at(old.min(bases.len().saturating_sub(least.max(1))));
        let Some(oldest) = kept.first() else { return Ok(Pruned::default()) };
        let needless: Vec<_> = needless.iter().map(|it| (self.base_name(&it.begin), it.bytes)).collect();
        // Bases go before their log: one without it must never be offered.
        let mut pruned = self.objects.remove(&needless).await?;
        for _ in 0..MOST_BATCHES {
            let needless = self.segments_before(&oldest.begin).await?;
            pruned.join(self.objects.remove(&needless).await?);
            if needless.len() < BATCH {
                break;
            }
        }
        pruned.join(self.prune_checks(keep_from_ms / DAY_MS).await?);
        for folder in ["base", "log", "check"] {
            self.objects.remove_unfinished(&self.folder(folder)).await?;
        }
        Ok(pruned)
    }

    /// Segments that begin before a position, with their sizes; a batch at most.
    async fn segments_before(&self, end: &Position) -> Result<Vec<(String, u64)>, ArchiveError> {
        let mut found = Vec::new();
        let mut listing = self.objects.list(&self.folder("log"), None);
        while found.len() < BATCH
            && let Some(segment) = listing.next_stored().await?
        {
            if segment.begin < *end {
                found.push((self.segment_name(&segment), segment.bytes));
            }
        }
        Ok(found)
    }

    /// Removes the checks of days before this one, but for those of the last day that has any.
    async fn prune_checks(&self, day: u64) -> Result<Pruned, ArchiveError> {
        let checks = self.checks().await?;
        let Some((newest, _)) = checks.last() else { return Ok(Pruned::default()) };
        let day = day.min(newest.day());
        let needless = checks.iter().filter(|(id, _)| id.day() < day);
        let needless: Vec<_> = needless.map(|(id, bytes)| (self.check_name(*id), *bytes)).collect();
        self.objects.remove(&needless).await
    }
}
