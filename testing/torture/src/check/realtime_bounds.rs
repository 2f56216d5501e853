//! Real-time bounds on revisions: the floor that clients had observed before an operation started, and the
//! ceiling that can have existed when it completed.
//!
//! A single chronological pass over all starts and completions tracks the highest revision observed so far.
//! An operation that starts later must not return an older one, so operations are never compared pairwise. A
//! completion and a start in the same nanosecond count as concurrent.

use super::reference_order::EMPTY_REVISION;
use crate::history::{History, Nanos, WatchLogEntry};

/// Where a revision was observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FloorSource {
    /// Nothing has been observed yet.
    Initial,
    /// The response to an operation.
    Operation(usize),
    /// A message to a watcher.
    Watcher(u32),
}

/// The highest revision observed before an operation started.
#[derive(Debug, Clone, Copy)]
pub(super) struct Floor {
    /// The revision.
    pub(super) revision: i64,
    /// Where it was first observed.
    pub(super) source: FloorSource,
}

impl Floor {
    /// Returns the conflicting operations: the one that observed this floor, if any, and `index`.
    pub(super) fn conflict_with(&self, index: usize) -> Vec<usize> {
        match self.source {
            FloorSource::Operation(other) => vec![other, index],
            FloorSource::Initial | FloorSource::Watcher(_) => vec![index],
        }
    }

    /// Describes the source, for problem reports.
    pub(super) fn describe_source(&self) -> String {
        match self.source {
            FloorSource::Initial => "the initial state".to_owned(),
            FloorSource::Operation(index) => format!("operation {index}"),
            FloorSource::Watcher(watcher) => format!("a message to watcher {watcher}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TimePoint {
    // Starts sort before completions with the same timestamp.
    Begin(u32),
    End(u32),
    Seen(i64, u32),
}

/// Returns the floor of each operation. `observed` is called in completion order with an operation's index
/// and floor, and returns the revision that its response revealed, if any.
pub(super) fn floors(
    history: &History,
    last: i64,
    mut observed: impl FnMut(usize, Floor) -> Option<i64>,
) -> Vec<Floor> {
    let mut time_points = time_points(history, last);
    time_points.sort_unstable();
    let mut highest = Floor { revision: 0, source: FloorSource::Initial };
    let mut floors = vec![highest; history.operations.len()];
    for (_, point) in time_points {
        match point {
            TimePoint::Begin(index) => {
                if let Some(floor) = floors.get_mut(index as usize) {
                    *floor = highest;
                }
            }
            TimePoint::End(index) => {
                let index = index as usize;
                let Some(floor) = floors.get(index) else { continue };
                if let Some(revision) = observed(index, *floor)
                    && revision > highest.revision
                    && revision <= last
                {
                    highest = Floor { revision, source: FloorSource::Operation(index) };
                }
            }
            TimePoint::Seen(revision, watcher) if revision > highest.revision => {
                highest = Floor { revision, source: FloorSource::Watcher(watcher) };
            }
            TimePoint::Seen(..) => {}
        }
    }
    floors
}

fn time_points(history: &History, last: i64) -> Vec<(Nanos, TimePoint)> {
    let mut time_points = Vec::with_capacity(history.operations.len() * 2);
    for (index, operation) in history.operations.iter().enumerate() {
        let index = u32::try_from(index).expect("a run has fewer than 2^32 operations");
        time_points.push((operation.start, TimePoint::Begin(index)));
        time_points.push((operation.end, TimePoint::End(index)));
    }
    for watch in &history.watches {
        for entry in &watch.entries {
            let seen = match entry {
                WatchLogEntry::Events { at, events, .. } => {
                    events.iter().map(|event| event.mod_revision).max().map(|revision| (*at, revision))
                }
                WatchLogEntry::Progress { at, revision } => Some((*at, *revision)),
                WatchLogEntry::Opened { .. }
                | WatchLogEntry::Created { .. }
                | WatchLogEntry::Compacted { .. }
                | WatchLogEntry::Lost { .. } => None,
            };
            // A revision beyond the last one is reported elsewhere. Ignore it here, or every later response
            // would be flagged too.
            if let Some((at, revision)) = seen.filter(|(_, revision)| *revision <= last) {
                time_points.push((at, TimePoint::Seen(revision, watch.watcher)));
            }
        }
    }
    time_points
}

/// The earliest possible time of each revision: the latest start among the operations that produced it or an
/// earlier revision.
#[derive(Debug)]
pub(super) struct Ceilings(Vec<(Nanos, i64)>);

impl Ceilings {
    /// Builds the ceilings from all revisions in order, each with a lower bound on its time.
    pub(super) fn new(revisions: impl Iterator<Item = (Nanos, i64)>) -> Self {
        let mut latest = 0;
        let known = revisions.map(|(start, revision)| {
            latest = latest.max(start);
            (latest, revision)
        });
        Self(known.collect())
    }

    /// Returns the highest revision that can have existed at `time`.
    pub(super) fn at(&self, time: Nanos) -> i64 {
        let count = self.0.partition_point(|(start, _)| *start <= time);
        count
            .checked_sub(1)
            .and_then(|position| self.0.get(position))
            .map_or(EMPTY_REVISION, |(_, revision)| *revision)
    }
}
