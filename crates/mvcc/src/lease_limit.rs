//! The replicated limit on the number of leases, all of which every node keeps in memory.
//!
//! The leases are counted at the first grant after the store is opened, so restores need not maintain a count.

use std::collections::BTreeMap;

use kvorum_core::error::StorageError;

use crate::Lease;
use crate::engine::Scan;
use crate::schema::{self, LEASES, META, corrupt_lease};
use crate::shared::Shared;

/// Metadata key of the limit; initially absent.
pub(super) const LIMIT_KEY: &[u8] = b"lease_limit";
/// The limit until an operator sets one. Part of the log's semantics.
const DEFAULT_LIMIT: u64 = 1_000_000;

/// The number of leases of each owner, or the change in it. Owner zero has the total.
#[derive(Debug, Default)]
pub(super) struct LeaseCounts(BTreeMap<u64, i64>);

impl LeaseCounts {
    pub(super) fn load(shared: &Shared) -> Result<Self, StorageError> {
        let mut counts = Self::default();
        let mut cursor =
            shared.db.cursor(shared.family(LEASES), Scan { bypass_cache: true, ..Scan::default() });
        cursor.first()?;
        while let Some((key, value)) = cursor.entry() {
            counts.add(Lease::decode(key, value).map_err(corrupt_lease)?.owner, 1);
            cursor.step()?;
        }
        Ok(counts)
    }

    pub(super) fn add(&mut self, owner: u64, leases: i64) {
        *self.0.entry(0).or_default() += leases;
        if owner != 0 {
            *self.0.entry(owner).or_default() += leases;
        }
    }

    pub(super) fn merge(&mut self, changes: &Self) {
        for (owner, leases) in &changes.0 {
            *self.0.entry(*owner).or_default() += leases;
        }
    }

    pub(super) fn get(&self, owner: u64) -> i64 {
        self.0.get(&owner).copied().unwrap_or(0)
    }
}

pub(super) fn stored_limit(shared: &Shared) -> Result<u64, StorageError> {
    let stored = shared.db.get(shared.family(META), LIMIT_KEY)?;
    let limit = stored.map_or(Ok(DEFAULT_LIMIT), |value| schema::decode_u64(&value));
    limit.map_err(|source| StorageError::Corrupt { what: "the lease limit", source })
}
