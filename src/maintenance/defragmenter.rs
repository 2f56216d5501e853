//! Runs the store's defragmentation: after compactions, when space is short, and on request.
//!
//! The Raft snapshot hard-links the state's files, so their space is free only after it has been rebuilt. On a nearly
//! full disk, that happens between the steps too.

use std::sync::{Arc, Weak};
use std::time::Duration;

use kvorum_core::error::Error;
use kvorum_mvcc::{Defragmentation, DefragmentationStatus, Effort};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::Maintenance;
use crate::store::Level;
use crate::tasks::{self, housekeeping};

/// Maximum number of requests that wait for the next defragmentation. They all share it.
pub(super) const MAX_REQUESTS: usize = 64;
/// Interval between checks whether a defragmentation is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between automatic defragmentations, each of which may flush.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum interval between them. RocksDB's own compactions also produce garbage.
const MAX_INTERVAL: Duration = Duration::from_secs(600);
/// Delay after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between checks whether readers have finished or a snapshot has been built.
const WAIT_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for a new snapshot. None is built while the current one is being sent.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// The least that is worth a new snapshot.
const MIN_STALE_BYTES: u64 = 1 << 20;

/// A request for a thorough defragmentation.
pub(super) type Request = oneshot::Sender<Result<(), Error>>;

/// The measures whose change makes another defragmentation worthwhile.
struct Baseline {
    reclaimed_revision: i64,
    effort: Effort,
    idempotency_records: u64,
}

/// Defragments whenever it is due or requested, until the node is dropped.
pub(super) async fn run(maintenance: Weak<Maintenance>, mut receiver: mpsc::Receiver<Request>) {
    // As of the last defragmentation, but with the most idempotency records since.
    let mut last = Baseline { reclaimed_revision: 0, effort: Effort::Routine, idempotency_records: 0 };
    let mut earliest = Instant::now();
    let mut latest = Instant::now() + MAX_INTERVAL;
    loop {
        let mut requests = Vec::new();
        let count = tokio::time::timeout_at(
            housekeeping::next_run(POLL_INTERVAL),
            receiver.recv_many(&mut requests, MAX_REQUESTS),
        )
        .await;
        let Some(maintenance) = maintenance.upgrade() else { return };
        let is_closed = count == Ok(0);
        if is_closed {
            return;
        }

        let is_short =
            maintenance.node.space.level().min(maintenance.node.backend_quota.level()) < Level::Ample;
        let effort = if is_short || !requests.is_empty() { Effort::Thorough } else { Effort::Routine };
        let current = Baseline {
            reclaimed_revision: maintenance.node.state_machine.mvcc().reclaimed_revision(),
            effort,
            idempotency_records: maintenance.idempotency_records(),
        };
        last.idempotency_records = last.idempotency_records.max(current.idempotency_records);

        // Start soon if there is more to free than last time. A request never waits.
        let has_expired_records = is_short && current.idempotency_records < last.idempotency_records / 2;
        let has_more_to_free = current.reclaimed_revision != last.reclaimed_revision
            || current.effort > last.effort
            || has_expired_records;
        let start = if has_more_to_free { earliest } else { latest };
        if requests.is_empty() && (Instant::now() < start || maintenance.needs_log_for_repair()) {
            continue;
        }

        let result = maintenance.defragment(effort, !requests.is_empty()).await;
        let now = Instant::now();
        if let Err(error) = &result {
            tracing::warn!(code = "defragmentation_failed", %error, "failed to defragment; retrying");
            earliest = now + RETRY_INTERVAL;
            latest = now + RETRY_INTERVAL;
        } else {
            last = current;
            earliest = now + MIN_INTERVAL;
            latest = now + MAX_INTERVAL;
        }

        for request in requests {
            // Its client may have given up.
            let _ = request.send(result.clone());
        }
    }
}

/// Returns how much of the `free` space a step may use. The log needs some, but on the fullest disk nothing else can
/// free any.
fn usable_bytes(free: u64, reserve: u64) -> u64 {
    free - (reserve / 4).min(free / 2)
}

impl Maintenance {
    /// Defragments thoroughly, and returns when the space is free.
    ///
    /// # Errors
    /// [`Error::StillRunning`] if the disk is too full or a snapshot is being sent, [`Error::StorageCorrupt`] or
    /// [`Error::Internal`] if the storage fails or is being repaired.
    ///
    /// # Cancel safety
    /// Once queued, the work continues.
    pub(crate) async fn request_defragmentation(&self) -> Result<(), Error> {
        let (request, response) = oneshot::channel();
        self.defragment_requests.send(request).await.map_err(|_| self.node.state_machine_stopped())?;
        response.await.map_err(|_| self.node.state_machine_stopped())?
    }

    async fn defragment(&self, effort: Effort, is_requested: bool) -> Result<(), Error> {
        let mut work = Defragmentation::new(effort);
        let mut store = self.node.state_machine.pinned_store();
        let mut before = store.disk_bytes();
        let mut is_snapshot_new = false;
        loop {
            // A compaction that meets a corrupt file stops all writes.
            if self.needs_log_for_repair() {
                return Err(self.node.internal("its data is being repaired; defragment it afterwards"));
            }
            if !std::ptr::eq(&raw const *store, &raw const *self.node.state_machine.mvcc()) {
                // A peer's snapshot has replaced the state.
                work = Defragmentation::new(effort);
                store = self.node.state_machine.pinned_store();
                before = store.disk_bytes();
            }

            // Each step may use only part of the space that is free when it starts.
            let space = Arc::clone(&self.node.space);
            let step = tasks::spawn_blocking(move || {
                let free = space.refresh().map(|usage| usable_bytes(usage.free, space.reserve()));
                (free.and_then(|free| work.step(&store, free)), work, store)
            });
            let status;
            (status, work, store) = step.await.map_err(|error| self.node.internal(error))?;

            match status.map_err(|error| self.node.read_error(error.into()))? {
                DefragmentationStatus::Running => is_snapshot_new = false,
                DefragmentationStatus::AwaitingReaders => tokio::time::sleep(WAIT_INTERVAL).await,
                DefragmentationStatus::NeedsSpace(bytes) => {
                    // Replacing the snapshot frees the old files that only it still links to.
                    if is_snapshot_new || self.stale_bytes().await < MIN_STALE_BYTES {
                        return Err(self.unfinished(&format!("needs {bytes} bytes of free disk space")));
                    }
                    self.replace_snapshot().await?;
                    is_snapshot_new = true;
                }
                DefragmentationStatus::Done => break,
            }
        }

        let freed = before.saturating_sub(store.disk_bytes());
        if freed >= MIN_STALE_BYTES {
            tracing::info!(freed, ?effort, "defragmented the state");
        }

        // Replace the snapshot now only if the space is wanted. Otherwise the retention policy decides, which
        // tolerates more.
        let is_urgent = is_requested || self.node.space.level() < Level::Ample;
        if is_urgent && (freed >= MIN_STALE_BYTES || self.stale_bytes().await >= MIN_STALE_BYTES) {
            self.replace_snapshot().await?;
        }
        Ok(())
    }

    /// Builds a new snapshot, if there is one, even if nothing has been applied since.
    async fn replace_snapshot(&self) -> Result<(), Error> {
        let snapshots = self.node.state_machine.snapshots();
        let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
        let name = || snapshots.current().map(|(_, name)| name);

        // The first new snapshot may have been begun too early.
        for _ in 0..2 {
            let old = name();
            while old.is_some() && name() == old {
                if Instant::now() >= deadline {
                    return Err(self.unfinished("is sending a snapshot, which holds the old files"));
                }
                snapshots.request(false, true);
                self.node.raft.trigger().snapshot().await.map_err(|fatal| self.node.internal(fatal))?;
                tokio::time::sleep(WAIT_INTERVAL).await;
            }
            if self.stale_bytes().await < MIN_STALE_BYTES {
                break;
            }
        }
        Ok(())
    }

    fn unfinished(&self, reason: &str) -> Error {
        let node = self.node.id();
        let compacted = self.node.state_machine.mvcc().compacted_revision();
        Error::StillRunning(format!(
            "revision {compacted} is compacted, but node {node} {reason}; it will free the remaining space when it can"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_space_is_usable_however_full_the_disk_is() {
        assert_eq!([1_000, 200, 60, 0].map(|free| usable_bytes(free, 400)), [900, 100, 30, 0]);
    }
}
