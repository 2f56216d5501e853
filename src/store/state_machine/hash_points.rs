//! Hash points: log positions at which this node knows the state hash.
//!
//! A log segment can be verified against the state that it produces, provided that the hash at its end is
//! known. The hash is known at the current position, and at the hash points recorded every few megabytes
//! during apply. They are kept in memory only.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use kvorum_core::auth::AuthStore;
use kvorum_core::error::StorageError;
use kvorum_mvcc::{Dump, Store};
use parking_lot::Mutex;

use super::StateMachineStore;
use crate::LogId;
use crate::store::applied_state::{self, Applied};
use crate::store::apply::{auth_store_in_dump, load_auth_store, with_auth_hash};

/// Maximum bytes of log between hash points, unless a single batch is larger.
const STEP: u64 = 8 << 20;
/// Overhead counted for each entry in addition to its proposal.
const ENTRY_BYTES: u64 = 32;
/// Maximum number of hash points, which covers half a terabyte of log. The log waiting to be archived may be
/// as large as the state.
const MAX_POINTS: usize = 65_536;

/// The revision and state hash at a log position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashPoint {
    /// Index of the next log entry.
    pub next_index: u64,
    /// The revision at that position.
    pub revision: i64,
    /// The version of the users and roles at that position, whose changes take no revision.
    pub auth_version: u64,
    /// The state hash at that position, as shown by `/v1/status`.
    pub state_hash: u64,
}

impl HashPoint {
    /// Returns the position of a store with no writer, such as a checkpoint.
    ///
    /// # Errors
    /// [`StorageError`] if the store cannot be read.
    pub fn from_store(store: &Store) -> Result<Self, StorageError> {
        Ok(Self::after(Applied::load(store)?.log_id, store.state_hash(), &load_auth_store(store)?))
    }

    fn from_dump(dump: &Dump<'_>) -> Result<Self, StorageError> {
        let keys = (dump.revision(), dump.state_hash());
        Ok(Self::after(applied_state::log_id_at(dump)?, keys, &auth_store_in_dump(dump)?))
    }

    /// Returns the position after the entry `applied`. `keys` has the revision and the hash of the keys.
    fn after(applied: Option<LogId>, keys: (i64, u64), auth_store: &AuthStore) -> Self {
        let next_index = applied.map_or(0, |log_id| log_id.index + 1);
        let (revision, state_hash) = with_auth_hash(keys, auth_store.hash());
        Self { next_index, revision, auth_version: auth_store.version(), state_hash }
    }
}

/// The recorded hash points, in log order.
#[derive(Debug, Default)]
pub(super) struct HashPoints {
    /// Bytes of log since the last hash point. Only the apply task updates it.
    bytes: AtomicU64,
    points: Mutex<VecDeque<HashPoint>>,
}

impl HashPoints {
    /// Accounts for entries about to be applied, whose proposals total `bytes`, and records a hash point if
    /// one is due. `here` returns the position before those entries.
    fn record(&self, entries: usize, bytes: usize, here: impl FnOnce() -> HashPoint) {
        let incoming = bytes as u64 + entries as u64 * ENTRY_BYTES;
        let since = self.bytes.load(Ordering::Relaxed);
        let is_due = since > 0 && since + incoming > STEP;
        self.bytes.store(if is_due { incoming } else { since + incoming }, Ordering::Relaxed);
        if !is_due {
            return;
        }
        let here = here();
        let mut points = self.points.lock();
        if points.len() >= MAX_POINTS {
            points.pop_front();
        }
        points.push_back(here);
    }

    /// Returns the hash points whose next index is above `index`.
    fn after(&self, index: u64) -> Vec<HashPoint> {
        let points = self.points.lock();
        let first = points.partition_point(|point| point.next_index <= index);
        points.range(first..).copied().collect()
    }
}

impl StateMachineStore {
    /// Returns the hash points whose next index is above `index`, in order, followed by a consistent reading
    /// of the current position.
    ///
    /// # Errors
    /// [`StorageError`] if the state cannot be read.
    pub fn hash_points(&self, index: u64) -> Result<Vec<HashPoint>, StorageError> {
        let mut hash_points = self.shared.hash_points.after(index);
        let store = self.mvcc();
        let current = HashPoint::from_dump(&store.dump()?)?;
        hash_points.retain(|point| point.next_index < current.next_index);
        hash_points.push(current);
        Ok(hash_points)
    }

    /// Accounts for `entries` entries, with `bytes` of proposals, that are about to be applied.
    pub(super) fn record_hash_point(&self, entries: usize, bytes: usize) {
        let here = || HashPoint::after(self.applied_log_id(), self.mvcc().state_hash(), &self.auth_store());
        self.shared.hash_points.record(entries, bytes, here);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_points_are_spaced_and_bounded() {
        let hash_points = HashPoints::default();
        let record = |index: u64, bytes: usize| {
            let here = HashPoint { next_index: index, revision: 1, auth_version: 0, state_hash: 0 };
            hash_points.record(1, bytes, || here);
        };
        (1..=100).for_each(|index| record(index, (1 << 20) - 32));
        let points = hash_points.after(0);
        assert_eq!(points.len(), 12, "{points:?}");
        assert!(points.windows(2).all(|pair| pair[1].next_index - pair[0].next_index == 8), "{points:?}");
        let [.., before, last] = points[..] else { panic!("{points:?}") };
        assert_eq!(hash_points.after(before.next_index), [last]);
        let (max, last) = (MAX_POINTS as u64, 2 * MAX_POINTS as u64);
        (101..=last).for_each(|index| record(index, 9 << 20));
        let points = hash_points.after(0);
        assert_eq!((points.len(), points[0].next_index), (MAX_POINTS, last - max + 1));
    }
}
