//! Test restores: once a day, one node restores the latest state from the archive to verify it.
//!
//! It follows the same path as disaster recovery: read the latest base backup, replay the log after it, and
//! compare state hashes along the way. Finally it reads the whole state and recomputes the hash of every
//! change. A follower does this to spare the leader, except in a single-node cluster. Nodes coordinate
//! through the archive: the first to write a claim for the day's test runs it. `restore.rs` does the work.
//!
//! Checksums show only that objects are unchanged; only a restore shows that they add up to a state.

mod restore;

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use kvorum_archive::{Archive, ArchiveError, Finding, StoredObject, TestRestoreRecord};
use kvorum_core::NodeId;
use openraft::ServerState;
use tokio::sync::watch;
use tokio::time::Instant;

use self::restore::{Failed, RestoreJob, Verified};
use super::Backups;
use super::archiver::progress::Progress;
use super::catalog_cache::CatalogCache;
use super::revision_times::unix_ms;
use crate::consensus::raft_status::RaftStatus;
use crate::deadline::millis;
use crate::tasks::Handle;

/// Number of polls per test interval for whether a test is due.
const POLLS_PER_INTERVAL: u32 = 144;
/// Poll interval while there is nothing to restore yet, or after a failure.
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
    progress: Arc<Progress>,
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
            progress: Arc::clone(&backups.archiver),
            runtime: backups.node.runtime.clone(),
        })
    }

    /// Runs a test restore if one is due. Returns false if the next poll should come soon.
    async fn run_if_due(&self) -> bool {
        let tested =
            if self.runs_tests { AssertUnwindSafe(self.test()).catch_unwind().await } else { Ok(Ok(true)) };
        let (is_settled, test_error) = match tested {
            Ok(Ok(is_settled)) => (is_settled, None),
            Ok(Err(error)) => (false, Some(error.to_string())),
            Err(_) => (false, Some("it panicked; see the node's log".to_owned())),
        };
        self.progress.update(|metrics| {
            if let (Some(error), None) = (&test_error, &metrics.test_error) {
                tracing::warn!(code = "backup_unverified", error, "failed to run a test restore; retrying");
            }
            metrics.test_error = test_error;
        });

        // Refresh the listing for metrics, which never wait for one.
        self.catalog_cache.get(&self.job.source, MAX_LISTING_AGE, Instant::now(), &self.runtime).await;
        is_settled
    }

    /// Runs the day's test restore unless another node has claimed it. Returns false if there is nothing to
    /// restore, or the last test has failed.
    async fn test(&self) -> Result<bool, ArchiveError> {
        let archive = self.job.source.open().await?;
        let Some(newest) = archive.bases().await?.pop() else { return Ok(false) };
        let claim = TestRestoreRecord {
            node_id: self.node,
            started_ms: unix_ms(),
            finished_ms: None,
            base: Some(newest.begin),
            end: None,
            keys: 0,
            bytes: 0,
            error: None,
        };

        // After a failure, that one listing is enough to watch for the leader's repair.
        let previous = self.progress.metrics().last_test_restore;
        if previous.as_ref().is_some_and(|previous| previous.error.is_some() && previous.blocks(&claim)) {
            return Ok(false);
        }

        // Encryption keys are rolled out node by node, and the first encrypted base backup appears only once
        // a leader has the key.
        let is_unencrypted =
            matches!(archive.authenticate_base(&newest).await, Err(ArchiveError::Unencrypted { .. }));
        if is_unencrypted && archive.authenticated_bases().await?.is_empty() {
            return Ok(false);
        }

        // Claim the interval in the archive, so that other nodes skip it.
        let day = claim.started_ms / millis(self.job.source.config.check_interval).max(1);
        let Some(id) = archive.claim_test_restore(day, &claim).await? else { return Ok(true) };
        let (mut record, finding) = self.run_claimed(claim, &newest).await;

        // The latest result decides, whatever the clocks of the nodes say.
        let previous_ms = previous.and_then(|previous| previous.finished_ms).unwrap_or(0);
        record.finished_ms = Some(unix_ms().max(previous_ms + 1));

        // Record the result in the archive, where every node can read it. It counts even if that fails.
        let noted = self.update_findings(&archive, &record, finding).await;
        self.progress.update(|metrics| metrics.record_test_restore(record.clone()));
        archive.report_test_restore(&id, &record).await?;
        noted.map(|()| record.error.is_none())
    }

    /// Restores from the base backup `newest`. Returns `record` with the result, and any unusable object.
    async fn run_claimed(
        &self,
        mut record: TestRestoreRecord,
        newest: &StoredObject,
    ) -> (TestRestoreRecord, Option<Finding>) {
        tracing::info!("starting a test restore");
        match self.restore(newest.bytes).await {
            Ok(Verified { replayed, keys }) => {
                record.base = Some(replayed.base);
                record.end = Some(replayed.newest);
                record.keys = keys;
                record.bytes = replayed.bytes;
                tracing::info!(revision = replayed.revision, keys, "test restore succeeded");
                (record, None)
            }
            Err(Failed { reason, finding }) => {
                tracing::warn!(code = "backup_unverified", %reason, "test restore failed");
                (TestRestoreRecord { error: Some(reason), ..record }, finding)
            }
        }
    }

    /// Leaves the test's `finding` for the leader to repair, or withdraws those that the test has disproved.
    async fn update_findings(
        &self,
        archive: &Archive,
        record: &TestRestoreRecord,
        finding: Option<Finding>,
    ) -> Result<(), ArchiveError> {
        if let Some(finding) = finding {
            archive.record_finding(finding).await?;
        }
        if let Some((base, end)) = record.base.zip(record.end) {
            let was_read = |finding| match finding {
                Finding::BadBase(begin) => begin == base,
                Finding::BadSegment(begin) => (base..end).contains(&begin),
                Finding::Repair(_) => false,
            };
            archive.remove_findings(was_read).await?;
        }
        self.progress.inspect(archive).await.map(drop)
    }

    /// Restores the latest state, whose base backup has `base_bytes` bytes.
    async fn restore(&self, base_bytes: u64) -> Result<Verified, Failed> {
        // Compaction during replay needs space for new files next to the old ones.
        let needed = base_bytes.saturating_mul(2);
        // Stay clear of the disk reserve, because the cluster rejects writes once it is reached.
        let free = self.job.space.surplus_bytes();
        if free < needed {
            let node = self.node;
            return Err(Failed::because(format!(
                "node {node} has too little disk space for a test restore: it needs {needed} bytes on the \
                 data directory's disk, and {free} are available above the reserve; free some space or \
                 enlarge the disk"
            )));
        }
        self.job.clone().execute().await
    }
}

#[cfg(test)]
mod tests;
