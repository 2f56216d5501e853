//! A leader's work: it lengthens the chain of log segments in the archive.
//!
//! No two segments have one name, so that nothing is ever written over another one. Of two nodes that believe
//! to lead each may go on from one end, with entries that both have, since they are committed. It does not
//! matter then which of them is read.
//!
//! A chain begins behind a copy of the state, and only once that is in the archive. If the log does not lead
//! on from its end, another chain begins ([`copies`](super::base_upload)).
//!
//! Segments are named by what is in them, so the target need not know conditional writes. Readers follow the
//! chain that leads further.

use std::time::{Duration, Instant};

use kvorum_archive::{Archive, End, Position, Segment, SegmentHeader, Stored};

use super::base_backup::Copied;
use super::error::Trouble;
use super::log_reader::{Part, gather};
use super::{Archivist, Parts};
use crate::backups::revision_times::unix_ms;
use crate::mutants::Mutant;
use crate::store::Milestone;

/// How often the archive is told that nothing has changed.
const QUIET: Duration = Duration::from_secs(60);
/// A copy of the state is made after a day, or once the log behind the last one takes so many times its size,
/// and at least so many bytes: all of that is applied again by who restores.
pub(super) const DAY_MS: u64 = 24 * 3_600 * 1_000;
const LOG_SHARE: u64 = 4;
const LEAST_LOG: u64 = 1 << 30;
/// A clock that was set back by no more than this stands still in the archive.
const SLIGHT_MS: u64 = 60_000;

/// The end of the archive, as the leader knows it.
#[derive(Debug)]
pub(super) enum Chain {
    /// Another leader may have gone on with it.
    Unknown,
    /// The log does not lead on from there, or there is none.
    Broken,
    /// The next segment begins there.
    Whole(Link),
}

/// The place where a chain goes on.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) end: End,
    /// The hash of the state there, if this node has shipped it.
    state_hash: Option<u64>,
    /// When that was.
    shipped: Instant,
    /// The newest copy of the state.
    pub(super) base: Stored,
    /// Bytes of the log behind it.
    pub(super) log_bytes: u64,
    /// The end at the last look for what others have written.
    pub(super) seen: Position,
    /// Whether the archive tells whose place the cluster has taken, if there is anything to tell.
    pub(super) tells_former: bool,
}

impl Link {
    /// The beginning of a chain behind a copy of the state, or its end behind the log that followed.
    pub(super) fn new(end: End, base: Stored, log_bytes: u64) -> Self {
        let (seen, shipped) = (end.position, Instant::now());
        Self { end, state_hash: None, shipped, base, log_bytes, seen, tells_former: false }
    }

    /// The first log entry of the next part, of those before `end`.
    fn next_entry(&self, end: u64) -> u64 {
        let next = self.end.position.index;
        let was_anothers = self.state_hash.is_none() && !self.end.sum.is_empty();
        let is_forgotten = Mutant::ArchiveGap.is_awake() && was_anothers && end > next + 1;
        next + u64::from(is_forgotten)
    }

    pub(super) fn wants_copy(&self, now_ms: u64) -> bool {
        let is_old = now_ms.abs_diff(self.base.begin.time_ms) >= DAY_MS;
        let is_far = self.log_bytes > self.base.bytes.saturating_mul(LOG_SHARE).max(LEAST_LOG);
        self.end.position.index > self.base.begin.index && (is_old || is_far)
    }
}

impl Archivist {
    /// The folder in which the archive is, if it is in one.
    pub(super) fn place(&self) -> Option<(u64, u64)> {
        self.reign.and_then(|(_, place)| place)
    }

    /// Ships the log up to a copy of the state, or up to the present. Answers the time up to which the
    /// archive then has everything, if there is a chain.
    pub(super) async fn ship(
        &mut self,
        archive: &Archive,
        copy: Option<&Copied>,
    ) -> Result<Option<u64>, Trouble> {
        let shipped = self.ship_parts(archive, copy).await;
        if let Err(Trouble::Gap(reason)) = shipped {
            tracing::warn!(
                reason,
                "the log does not continue from the archive, which starts over with a copy of the state"
            );
            self.chain = Chain::Broken;
            return Ok(None);
        }
        shipped
    }

    async fn ship_parts(&mut self, archive: &Archive, copy: Option<&Copied>) -> Result<Option<u64>, Trouble> {
        let Chain::Whole(link) = &mut self.chain else { return Ok(None) };
        let lend = || (self.desk.node)().ok_or(Trouble::NotLeading);
        let first = link.end.position.index;
        let (mut stops, mut now_ms) = look(lend()?, first).await?;
        if let Some(copy) = copy {
            stops.retain(|stop| stop.next_index < copy.milestone.next_index);
            stops.push(copy.milestone);
            now_ms = copy.time_ms;
        }
        let Some(last) = stops.last().copied().filter(|last| last.next_index >= first) else {
            // Right after an election, not all that is committed is applied here.
            return Ok(None);
        };
        let is_quiet = link.state_hash == Some(last.state_hash) && link.shipped.elapsed() < QUIET;
        if (copy.is_none() && is_quiet) || (copy.is_some() && last.next_index == first) {
            return Ok(Some(now_ms));
        }
        loop {
            let begin = link.end.position;
            let part = if last.next_index > begin.index {
                gather(&lend()?, link.next_entry(last.next_index), &stops).await?
            } else {
                Part { entries: Vec::new(), end: last }
            };
            let is_last = part.end == last;
            let noted_ms = self.desk.moments.time_of(part.end.revision).filter(|_| !is_last);
            let time_ms = not_before(begin.time_ms, noted_ms.map_or(now_ms, |time_ms| time_ms.min(now_ms)));
            let end = Position { index: part.end.next_index, revision: part.end.revision, time_ms };
            if end <= begin {
                // Nothing has happened, not even time.
                return Ok(Some(now_ms));
            }
            // The history in a copy can be restored even if the log before it is lost or damaged. The first
            // segment behind the copy tells of the history's times.
            let copying = self.copying.as_ref().map(|copying| copying.at);
            let is_behind_copy = begin == link.base.begin || Some(begin) == copying;
            let marks = if is_behind_copy {
                let oldest = lend()?.store.store().compacted_revision();
                let mut marks = self.desk.moments.marks(0, end.revision);
                marks.retain(|mark| mark.revision >= oldest);
                marks
            } else {
                self.desk.moments.marks(begin.time_ms, end.revision)
            };
            let header = SegmentHeader {
                node_id: self.desk.node_id,
                release: env!("CARGO_PKG_VERSION").to_owned(),
                begin,
                end,
                state_hash: part.end.state_hash,
                marks,
                previous: link.end.sum.clone(),
            };
            let bytes = part.entries.len() as u64;
            let segment = Segment { header, entries: part.entries.into() };
            let sum = archive.append(&segment).await?;
            link.end = End { position: end, sum };
            (link.state_hash, link.shipped) = (Some(part.end.state_hash), Instant::now());
            link.log_bytes += bytes;
            self.desk.progress.update(|figures| {
                figures.reach(end);
                figures.segments_total += 1;
                figures.bytes_total += bytes;
            });
            if is_last {
                return Ok(Some(now_ms));
            }
        }
    }
}

/// The places behind entry `index` up to which the log can be shipped, the present last, and its time.
async fn look(parts: Parts, index: u64) -> Result<(Vec<Milestone>, u64), Trouble> {
    let Parts { store, runtime, .. } = parts;
    // By a thread of the node, as the log is read.
    let looking = runtime.spawn_blocking(move || {
        let milestones = store.milestones(index);
        // The clock after the state, which had been there by then.
        (milestones, unix_ms())
    });
    let (milestones, now_ms) = looking.await.map_err(|_| Trouble::NotLeading)?;
    Ok((milestones?, now_ms))
}

/// The time of a position behind one of the time `begin`. Clocks are corrected a little all the time; one
/// that was far ahead is not followed.
fn not_before(begin: u64, time: u64) -> u64 {
    if begin.saturating_sub(time) <= SLIGHT_MS { time.max(begin) } else { time }
}
