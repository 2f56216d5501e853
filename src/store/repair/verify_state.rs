//! Verifies a restored or salvaged state, within the disk space that can be spared for sorting.

use std::path::Path;

use kvorum_mvcc::{RangeQuery, ReadError, ScanBudget, SortSpace, Store};

use crate::store::DiskSpace;
use crate::store::data_dir::unlinked_file;

/// Verifies the hash chain of `store`, and returns the number of changes. It sorts in `dir`, which is on `disk`.
///
/// # Errors
/// As for [`Store::verify_hash_chain_within`].
pub fn verify_state(
    store: &Store,
    dir: &Path,
    disk: &DiskSpace,
    budget: &ScanBudget<'_>,
) -> Result<u64, ReadError> {
    // The file has already reduced the surplus, so it stops at about half. The rest is for a running node's writes.
    let has_room_for = |bytes| disk.refresh().is_ok() && bytes <= disk.surplus_bytes();
    let space = SortSpace { file: unlinked_file(dir, "sort")?, has_room_for: &has_room_for };
    store.verify_hash_chain_within(space, budget)
}

/// Like [`verify_state`], for a command that runs without a node's configuration. A node may share the disk, so the default
/// reserve for a state of this size is left free.
///
/// # Errors
/// As for [`verify_state`].
pub fn verify_state_offline(store: &Store, dir: &Path) -> Result<u64, ReadError> {
    let disk = DiskSpace::open(dir, None)?;
    disk.fit_reserve(store.disk_bytes());
    verify_state(store, dir, &disk, &ScanBudget::unlimited())
}

/// Counts the keys of a restored state, within the limits of `budget`.
///
/// # Errors
/// [`ReadError`] if the scan fails or is stopped.
pub fn count_keys(store: &Store, budget: &ScanBudget<'_>) -> Result<u64, ReadError> {
    let all = RangeQuery { limit: 0, max_bytes: 0, keys_only: true, count_only: true, ..RangeQuery::ALL };
    Ok(store.range(&all, budget)?.count.unwrap_or_default())
}
