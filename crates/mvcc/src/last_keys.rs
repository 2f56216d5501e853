//! Narrows a descending read with a limit to the end of its range.
//!
//! The narrowed range is then read like any other. It only has to contain more keys than the limit, so finding it needs no
//! history: a current key that was created by a past revision existed at that revision too.

use bytes::Bytes;
use kvorum_core::keyspace::{KeyRange, RangeRequest, Sort, SortBy};

use crate::large_values::Entries as _;
use crate::schema::{CURRENT, RecordCodec as _, corrupt_record};
use crate::view::{Bounds, View};
use crate::{ReadError, Record, ScanBudget};

/// A range is narrowed only if it has more than this many keys for each that is needed. Those are visited twice, and a step
/// back costs several steps forward.
const MIN_RATIO: u64 = 4;

/// The end of a range, which has all that a read returns.
pub(super) struct LastKeys {
    pub(super) keys: KeyRange,
    /// The number of keys in the whole range.
    pub(super) whole_count: u64,
}

/// Returns the part of its range that `request` needs, or `None` if all of it must be read.
pub(super) fn narrow(
    view: &View<'_>,
    request: &RangeRequest,
    scan_budget: &ScanBudget<'_>,
    count_range: impl FnOnce() -> Result<u64, ReadError>,
) -> Result<Option<LastKeys>, ReadError> {
    let Some(limit) = request.limit else { return Ok(None) };
    if request.sort != Some(Sort::descending(SortBy::Key)) || request.revisions.any() {
        return Ok(None);
    }

    // The key beyond the limit shows that there are more.
    let mut needed = limit.saturating_add(1);
    let at = request.at.unwrap_or(view.head.revision);
    let whole_count = count_range()?;
    if whole_count <= needed.saturating_mul(MIN_RATIO) {
        return Ok(None);
    }

    let mut current = view.cursor(CURRENT, Bounds::from_range(&request.keys, false).scan());
    current.last()?;
    // Keys that were created after `at` do not help, so stop before this costs as much as reading all.
    for _ in 0..whole_count / MIN_RATIO {
        let Some((key, stored)) = current.entry() else { break };
        scan_budget.count(key.len() + stored.len())?;
        let (header, _) = Record::decode(stored).map_err(corrupt_record)?;
        needed -= u64::from(header.create_revision <= at);
        if needed == 0 {
            let keys = KeyRange::from_bounds(Bytes::copy_from_slice(key), request.keys.end());
            return Ok(Some(LastKeys { keys, whole_count }));
        }
        current.step_back()?;
    }
    Ok(None)
}
