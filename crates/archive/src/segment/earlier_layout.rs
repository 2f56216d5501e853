//! The earlier layout of a segment's header in format 1, which has `marks` instead of `samples`. It is only read.

use serde::Deserialize;

use super::{MAX_SAMPLES, SegmentHeader};
use crate::position::{Mark, Position, Sample};

/// A [`SegmentHeader`] in the earlier layout.
#[derive(Deserialize)]
pub(super) struct HeaderWithMarks {
    node_id: u64,
    release: String,
    begin: Position,
    end: Position,
    state_hash: u64,
    /// The revisions that were reached within the segment, in order.
    marks: Vec<Mark>,
    previous: String,
}

impl From<HeaderWithMarks> for SegmentHeader {
    fn from(header: HeaderWithMarks) -> Self {
        let HeaderWithMarks { node_id, release, begin, end, state_hash, mut marks, previous } = header;

        // Only changes to keys were marked. Without a mark at the end of a quiet segment, its interval without times
        // would last until the next such change, which may be days later.
        let last = marks.last().copied().unwrap_or(begin.mark());
        let ends_quietly = last.revision == end.revision && last.time_ms < end.time_ms;
        if ends_quietly && marks.len() < MAX_SAMPLES {
            marks.push(end.mark());
        }

        let samples = marks.into_iter().map(Sample::from).collect();
        Self { node_id, release, begin, end, state_hash, samples, previous }
    }
}
