//! Test restores: once a day, one node restores the latest state from the archive to verify it.
//!
//! It follows the same path as disaster recovery: read the latest base backup, replay the log after it, and
//! compare state hashes along the way. Finally it reads the whole state and recomputes the hash of every
//! change. A follower does this to spare the leader, except in a single-node cluster. Nodes coordinate
//! through the archive: the first to write a claim for the day's test runs it. `restore.rs` does the work.
//!
//! Checksums show only that objects are unchanged; only a restore shows that they add up to a state.

mod restore;

use std::sync::{Arc, Weak};
use std::time::Duration;

use kvorum_archive::{ArchiveError, TestRestoreRecord};
use kvorum_core::NodeId;
use openraft::ServerState;
use tokio::sync::watch;
use tokio::time::Instant;

use self::restore::{RestoreJob, Verified};
use super::Backups;
use super::catalog_cache::CatalogCache;
use super::revision_times::unix_ms;
use crate::consensus::raft_status::RaftStatus;
use crate::deadline::millis;
use crate::tasks::Handle;

/// Number of polls per test interval for whether a test is due.
const POLLS_PER_INTERVAL: u32 = 144;
/// Poll interval while there is nothing to restore yet.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum poll interval.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum age of the archive listing behind the metrics, if no status request refreshes it.
const MAX_LISTING_AGE: Duration = Duration::from_secs(3_600);

/// Runs a test restore once per `interval`, until Raft or the node shuts down.
pub(super) async fn run(
    backups: Weak<Backups>,
    interval: Duration,
    mut raft_status: watch::Receiver<RaftStatus>,
) {
    let poll_interval = (interval / POLLS_PER_INTERVAL).max(MIN_POLL_INTERVAL);
    let mut delay = poll_interval.min(INITIAL_POLL_INTERVAL);
    loop {
        if tokio::time::timeout(delay, raft_shutdown(&mut raft_status)).await.is_ok() {
            return;
        }
        let Some(tester) = backups.upgrade().map(|backups| Tester::new(&backups)) else { return };
        let is_settled = match &tester {
            // The node belongs to no cluster yet.
            None => false,
            Some(tester) => tokio::select! {
                biased;
                () = raft_shutdown(&mut raft_status) => return,
                is_settled = tester.run_if_due() => is_settled,
            },
        };
        delay = if is_settled { poll_interval } else { poll_interval.min(INITIAL_POLL_INTERVAL) };
    }
}

/// Waits until Raft shuts down.
async fn raft_shutdown(raft_status: &mut watch::Receiver<RaftStatus>) {
    let _ = raft_status.wait_for(|_| false).await;
}

/// Returns whether a member in `state` runs test restores in a cluster of `members` nodes.
fn runs_tests(state: ServerState, members: usize) -> bool {
    match state {
        ServerState::Follower | ServerState::Learner => true,
        ServerState::Leader => members == 1,
        ServerState::Candidate | ServerState::Shutdown => false,
    }
}

/// The node components needed for one poll.
struct Tester {
    node: NodeId,
    job: RestoreJob,
    /// Whether this node is eligible to run test restores.
    runs_tests: bool,
    catalog_cache: Arc<CatalogCache>,
    runtime: Handle,
}

impl Tester {
    /// Returns `None` if the node belongs to no cluster.
    fn new(backups: &Backups) -> Option<Self> {
        let raft_status = backups.consensus.raft_status();
        let node = backups.node.id();
        let is_member = raft_status.membership.get_node(&node).is_some();
        Some(Self {
            node,
            job: RestoreJob {
                source: backups.archive_location()?,
                data_dir: backups.node.data.root().to_owned(),
                space: Arc::clone(&backups.node.space),
            },
            runs_tests: is_member && runs_tests(raft_status.state, raft_status.membership.nodes().count()),
            catalog_cache: Arc::clone(&backups.catalog_cache),
            runtime: backups.node.runtime.clone(),
        })
    }

    /// Runs a test restore if one is due. Returns false while there is nothing to restore.
    async fn run_if_due(&self) -> bool {
        let tested = if self.runs_tests { self.test().await } else { Ok(true) };
        // Refresh the listing for metrics, which never wait for one.
        self.catalog_cache.get(&self.job.source, MAX_LISTING_AGE, Instant::now(), &self.runtime).await;
        tested.unwrap_or_else(|error| {
            tracing::warn!(code = "backup_unverified", %error, "failed to run a test restore; retrying");
            true
        })
    }

    /// Runs the day's test restore unless another node has claimed it. Returns false if there is nothing to
    /// restore.
    async fn test(&self) -> Result<bool, ArchiveError> {
        let archive = self.job.source.open().await?;
        let Some(newest) = archive.bases().await?.pop() else { return Ok(false) };

        // Encryption keys are rolled out node by node, and the first encrypted base backup appears only once
        // a leader has the key.
        let is_unencrypted =
            matches!(archive.authenticate_base(&newest).await, Err(ArchiveError::Unencrypted { .. }));
        if is_unencrypted && archive.authenticated_bases().await?.is_empty() {
            return Ok(false);
        }

        // Claim the interval in the archive, so that other nodes skip it.
        let started_ms = unix_ms();
        let mut check = TestRestoreRecord {
            node_id: self.node,
            started_ms,
            finished_ms: None,
            base: None,
            end: None,
            keys: 0,
            bytes: 0,
            error: None,
        };
        let day = started_ms / millis(self.job.source.config.check_interval).max(1);
        let Some(claim) = archive.claim_test_restore(day, &check).await? else { return Ok(true) };

        tracing::info!("starting a test restore");
        match self.restore(newest.bytes).await {
            Ok(Verified { replayed, keys }) => {
                check.base = Some(replayed.base);
                check.end = Some(replayed.newest);
                check.keys = keys;
                check.bytes = replayed.bytes;
                tracing::info!(revision = replayed.revision, keys, "test restore succeeded");
            }
            Err(reason) => {
                tracing::warn!(code = "backup_unverified", %reason, "test restore failed");
                check.error = Some(reason);
            }
        }

        // Record the result in the archive, where every node can read it.
        check.finished_ms = Some(unix_ms());
        archive.report_test_restore(&claim, &check).await?;
        self.catalog_cache.record_test_restore(check);
        Ok(true)
    }

    /// Restores the latest state, whose base backup has `base_bytes` bytes.
    async fn restore(&self, base_bytes: u64) -> Result<Verified, String> {
        // Compaction during replay needs space for new files next to the old ones.
        let needed = base_bytes.saturating_mul(2);
        // Stay clear of the disk reserve, because the cluster rejects writes once it is reached.
        let free = self.job.space.surplus_bytes();
        if free < needed {
            let node = self.node;
            return Err(format!(
                "node {node} has too little disk space for a test restore: it needs {needed} bytes on the \
                 data directory's disk, and {free} are available above the reserve; free some space or \
                 enlarge the disk"
            ));
        }
        self.job.clone().execute().await
    }
}

#[cfg(test)]
mod tests;
