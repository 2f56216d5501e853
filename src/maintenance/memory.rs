//! Fits the state's block cache to its live data, and its write buffer to the space that is left.
//!
//! This is not part of the disk checks, which must not wait while RocksDB saves its options.

use std::sync::Weak;
use std::time::Duration;

use super::Maintenance;
use crate::store::{BackendQuota, DiskSpace};
use crate::tasks::{self, housekeeping};

const INTERVAL: Duration = Duration::from_secs(1);

/// Resizes both until the node is dropped.
pub(super) async fn run(maintenance: Weak<Maintenance>) {
    loop {
        let Some(maintenance) = maintenance.upgrade() else { return };
        let headroom = headroom_bytes(&maintenance.node.space, &maintenance.node.backend_quota);
        let state_machine = maintenance.node.state_machine.clone();
        drop(maintenance);

        let fitted = tasks::spawn_blocking(move || state_machine.mvcc().fit_memory(headroom));
        if let Ok(Err(error)) = fitted.await {
            // RocksDB warns of this itself, and never reads that file.
            tracing::debug!(%error, "failed to save the new size of the write buffer");
        }
        housekeeping::sleep(INTERVAL).await;
    }
}

/// Returns by how much the state may grow until it reaches the reserve of its disk, or the quota.
fn headroom_bytes(disk: &DiskSpace, quota: &BackendQuota) -> u64 {
    let above_reserve = disk.usage().free.saturating_sub(disk.reserve());
    let below_quota = quota.read().map_or(u64::MAX, |(used, limit)| limit.saturating_sub(used));
    above_reserve.min(below_quota)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::store::disk_space::DiskUsage;

    #[test]
    fn headroom_ends_at_the_reserve_or_the_quota() {
        let headroom = |free, limit| {
            let quota = BackendQuota::new(limit);
            quota.refresh(|| 300, || 0);
            headroom_bytes(
                &DiskSpace::with(Path::new("data"), 100, DiskUsage { free, total: 10_000 }),
                &quota,
            )
        };
        assert_eq!([headroom(1_000, 0), headroom(1_000, 5_000), headroom(50, 0)], [900, 900, 0]);
        assert_eq!([headroom(1_000, 500), headroom(1_000, 200)], [200, 0]);
    }
}
