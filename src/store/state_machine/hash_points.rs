//! Milestones: places in the log at which this node knows the state.
//!
//! A part of the log can be proven by the state that it leads to, if that is known where the part ends.
//! The state is known at present, and at the milestones that are set some megabytes apart while the log is
//! applied. They are lost with the process.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::StateMachineStore;
use crate::LogId;
use crate::error::StorageError;
use crate::mvcc::{Moment, Store};
use crate::store::applied_state::{self, Applied};
use crate::store::apply::{rules_at, stored_rules, with_rules};

/// Milestones are at most so many bytes of log apart, or what is applied at once if that is more.
const STEP: u64 = 8 << 20;
/// Bytes that count for each entry besides its proposal.
const ENTRY_BYTES: u64 = 32;
/// The most that are kept: those of half a terabyte. The log that waits for an archive may take as much as
/// the state.
const MOST: usize = 65_536;

/// The state at a place in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Milestone {
    /// Index of the log entry that comes next.
    pub next_index: u64,
    /// The revision there.
    pub revision: i64,
    /// The hash of the state there, as `/v1/status` shows it.
    pub state_hash: u64,
}

impl Milestone {
    /// The place of a store that nobody writes to, such as a copy.
    ///
    /// # Errors
    /// When the store can't be read.
    pub fn of(store: &Store) -> Result<Self, StorageError> {
        let keys_and_rules = with_rules(store.state_hash(), stored_rules(store)?.hash());
        Ok(Self::behind(Applied::of(store)?.log_id, keys_and_rules))
    }

    fn of_moment(moment: &Moment<'_>) -> Result<Self, StorageError> {
        let keys = (moment.revision(), moment.state_hash());
        Ok(Self::behind(applied_state::log_id_at(moment)?, with_rules(keys, rules_at(moment)?.hash())))
    }

    fn behind(applied: Option<LogId>, (revision, state_hash): (i64, u64)) -> Self {
        Self { next_index: applied.map_or(0, |log_id| log_id.index + 1), revision, state_hash }
    }
}

/// The milestones that were passed, in their order.
#[derive(Debug, Default)]
pub(super) struct Milestones {
    /// Bytes of the log since the last one. Only who applies the log counts them.
    bytes: AtomicU64,
    passed: Mutex<VecDeque<Milestone>>,
}

impl Milestones {
    /// Takes note of entries that are about to be applied, and the bytes of their proposals; `here` is where
    /// the log has led before them.
    fn pass(&self, entries: usize, bytes: usize, here: impl FnOnce() -> Milestone) {
        let coming = bytes as u64 + entries as u64 * ENTRY_BYTES;
        let since = self.bytes.load(Ordering::Relaxed);
        let is_due = since > 0 && since + coming > STEP;
        self.bytes.store(if is_due { coming } else { since + coming }, Ordering::Relaxed);
        if !is_due {
            return;
        }
        let here = here();
        let mut passed = self.passed.lock();
        if passed.len() >= MOST {
            passed.pop_front();
        }
        passed.push_back(here);
    }

    /// The milestones behind the place before entry `index`.
    fn behind(&self, index: u64) -> Vec<Milestone> {
        let passed = self.passed.lock();
        let first = passed.partition_point(|milestone| milestone.next_index <= index);
        passed.range(first..).copied().collect()
    }
}

impl StateMachineStore {
    /// The milestones behind the place before entry `index`, in their order, and then the present: index,
    /// revision and hash of one moment.
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn milestones(&self, index: u64) -> Result<Vec<Milestone>, StorageError> {
        let mut milestones = self.shared.milestones.behind(index);
        let store = self.store();
        let present = Milestone::of_moment(&store.moment()?)?;
        milestones.retain(|milestone| milestone.next_index < present.next_index);
        milestones.push(present);
        Ok(milestones)
    }

    /// Takes note that so many entries, with so many bytes of proposals, are about to be applied.
    pub(super) fn pass_milestone(&self, entries: usize, bytes: usize) {
        let here = || {
            let keys_and_rules = with_rules(self.store().state_hash(), self.rules().hash());
            Milestone::behind(self.applied_log_id(), keys_and_rules)
        };
        self.shared.milestones.pass(entries, bytes, here);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn milestones_are_some_megabytes_apart_and_bounded() {
        let milestones = Milestones::default();
        let pass = |index: u64, bytes: usize| {
            milestones.pass(1, bytes, || Milestone { next_index: index, revision: 1, state_hash: 0 });
        };
        (1..=100).for_each(|index| pass(index, (1 << 20) - 32));
        let passed = milestones.behind(0);
        assert_eq!(passed.len(), 12, "{passed:?}");
        assert!(passed.windows(2).all(|pair| pair[1].next_index - pair[0].next_index == 8), "{passed:?}");
        let [.., before, last] = passed[..] else { panic!("{passed:?}") };
        assert_eq!(milestones.behind(before.next_index), [last]);
        let (most, last) = (MOST as u64, 2 * MOST as u64);
        (101..=last).for_each(|index| pass(index, 9 << 20));
        let passed = milestones.behind(0);
        assert_eq!((passed.len(), passed[0].next_index), (MOST, last - most + 1));
    }
}
