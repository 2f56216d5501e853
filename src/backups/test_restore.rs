//! Test restores: each day one node makes the newest state out of the archive, to prove that it can be done.
//!
//! It goes the way that an operator goes after a disaster: the last copy of the state is read, the log that
//! follows is applied, and hashes of the state are compared along that way. At its end all of it is read, and
//! the hash of each change computed anew. A node that does not lead does it, as the leader has enough to do;
//! a cluster of one has no other. The nodes agree by the archive itself: the first one to write there that
//! the test of the day has begun makes it. `restore.rs` has the work itself.
//!
//! Checksums prove that objects are as they were written; only a restore proves that they make a state.

mod restore;

use std::sync::{Arc, Weak};
use std::time::Duration;

use kvorum_archive::{ArchiveError, Check};
use openraft::ServerState;
use tokio::sync::watch;
use tokio::time::Instant;

use self::restore::{Proven, Trial};
use super::Backups;
use super::catalog_cache::Surveys;
use super::revision_times::unix_ms;
use crate::NodeId;
use crate::consensus::raft_status::View;
use crate::deadline::millis;
use crate::tasks::Handle;

/// How often it is looked whether a test is due, in the time from one to the next.
const LOOKS: u32 = 144;
/// The pause before a look as long as there is nothing to restore yet.
const SOON: Duration = Duration::from_secs(10);
/// The shortest pause.
const LEAST_PAUSE: Duration = Duration::from_millis(100);
/// How old the figures of the archive may be while nobody asks for the status.
const OLDEST_FIGURES: Duration = Duration::from_secs(3_600);

/// Tests the archive, once in each `interval`, until Raft ends or the node has gone.
pub(super) async fn run(backups: Weak<Backups>, interval: Duration, mut view: watch::Receiver<View>) {
    let usual = (interval / LOOKS).max(LEAST_PAUSE);
    let mut pause = usual.min(SOON);
    loop {
        if tokio::time::timeout(pause, ended(&mut view)).await.is_ok() {
            return;
        }
        let Some(tester) = backups.upgrade().map(|backups| Tester::of(&backups)) else { return };
        let is_settled = match &tester {
            // It belongs to no cluster yet.
            None => false,
            Some(tester) => tokio::select! {
                biased;
                () = ended(&mut view) => return,
                is_settled = tester.take() => is_settled,
            },
        };
        pause = if is_settled { usual } else { usual.min(SOON) };
    }
}

/// Waits until Raft ends.
async fn ended(view: &mut watch::Receiver<View>) {
    let _ = view.wait_for(|_| false).await;
}

/// Whether a member in this state makes the tests, in a cluster of so many.
fn makes_tests(state: ServerState, members: usize) -> bool {
    match state {
        ServerState::Follower | ServerState::Learner => true,
        ServerState::Leader => members == 1,
        ServerState::Candidate | ServerState::Shutdown => false,
    }
}

/// The parts of a node that one look needs.
struct Tester {
    node: NodeId,
    trial: Trial,
    /// Whether this node is one that makes tests.
    makes_tests: bool,
    surveys: Arc<Surveys>,
    runtime: Handle,
}

impl Tester {
    /// `None` if the node belongs to no cluster.
    fn of(backups: &Backups) -> Option<Self> {
        let (view, node) = (backups.consensus.view(), backups.node.id());
        let is_member = view.membership.get_node(&node).is_some();
        Some(Self {
            node,
            trial: Trial {
                site: backups.archive_site()?,
                folder: backups.node.data.root().to_owned(),
                space: Arc::clone(&backups.node.space),
            },
            makes_tests: is_member && makes_tests(view.state, view.membership.nodes().count()),
            surveys: Arc::clone(&backups.surveys),
            runtime: backups.node.runtime.clone(),
        })
    }

    /// Tests the archive if that is due; false as long as there is nothing to restore.
    async fn take(&self) -> bool {
        let tested = if self.makes_tests { self.test().await } else { Ok(true) };
        // For metrics, which wait for nobody.
        self.surveys.look(&self.trial.site, OLDEST_FIGURES, Instant::now(), &self.runtime).await;
        tested.unwrap_or_else(|error| {
            tracing::warn!(%error, "the archive can't be tested now; retrying");
            true
        })
    }

    /// Makes the test of the day, unless somebody has begun it; false if there is nothing to restore.
    async fn test(&self) -> Result<bool, ArchiveError> {
        let archive = self.trial.site.open().await?;
        let Some(newest) = archive.bases().await?.pop() else { return Ok(false) };
        // Nodes get a key one after the other, and the first sealed copy comes with a leader that has it.
        let is_unsealed = matches!(archive.check_seal(&newest).await, Err(ArchiveError::Unsealed { .. }));
        if is_unsealed && archive.own_bases().await?.is_empty() {
            return Ok(false);
        }
        let started_ms = unix_ms();
        let mut check = Check {
            node_id: self.node,
            started_ms,
            finished_ms: None,
            base: None,
            end: None,
            keys: 0,
            bytes: 0,
            error: None,
        };
        let day = started_ms / millis(self.trial.site.config.check_interval).max(1);
        let Some(place) = archive.claim_check(day, &check).await? else { return Ok(true) };
        tracing::info!("the archive is being restored on this node, to prove it");
        match self.restore(newest.bytes).await {
            Ok(Proven { replayed, keys }) => {
                (check.base, check.end) = (Some(replayed.base), Some(replayed.newest));
                (check.keys, check.bytes) = (keys, replayed.bytes);
                tracing::info!(revision = replayed.revision, keys, "the archive is proven");
            }
            Err(reason) => {
                tracing::warn!(%reason, "the archive is not proven: it could not be restored");
                check.error = Some(reason);
            }
        }
        check.finished_ms = Some(unix_ms());
        archive.report_check(&place, &check).await?;
        self.surveys.note_check(check);
        Ok(true)
    }

    /// Restores the newest state, whose copy in the archive has so many bytes.
    async fn restore(&self, base_bytes: u64) -> Result<Proven, String> {
        // Files are merged while the log is applied, which takes room for the new ones beside the old.
        let space = &self.trial.space;
        let (needed, room, reserve) = (base_bytes.saturating_mul(2), space.room(), space.reserve());
        // The test ends before the reserve is touched, for then the cluster refuses writes.
        let free = room.free.saturating_sub(reserve.saturating_add(reserve / 2));
        if free < needed {
            let node = self.node;
            return Err(format!(
                "node {node} has no room for it: it needs {needed} bytes on the disk of the data folder, and \
                 {free} can be spared besides the reserve; make room there, or enlarge the disk"
            ));
        }
        self.trial.clone().carry_out().await
    }
}

#[cfg(test)]
mod tests;
