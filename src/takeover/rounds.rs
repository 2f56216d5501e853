//! The takeover on a running node: its rounds, and its completion.

use std::time::Duration;

use kvorum_config::{EtcdNode, InitialCluster};
use kvorum_units::shell_quote_path;
use tokio::time::Instant;

use super::key_hashes;
use super::proof::{Step, Takeover};
use crate::members::Members;
use crate::members::bootstrap::{ROUND_INTERVAL, WARNING_INTERVAL, blocker_throttle};
use crate::store::data_dir::{DataDir, IMPORTED, LogPosition};

/// Interval at which a takeover checks for the first committed entry.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs rounds of the takeover of `cluster`, until one needs a restart.
pub(crate) async fn advance_takeover(members: &Members, cluster: &InitialCluster) {
    let files = members.node.data.etcd_files();
    let takeover = Takeover::new(members);
    let mut throttle = blocker_throttle(Instant::now());
    loop {
        match takeover.advance(cluster).await {
            Ok(Step::Import | Step::Discard) => return,
            Ok(Step::LockOut) => tracing::info!(file = %files.lock_out_path().display(), "locked etcd out"),
            Ok(Step::Bootstrap) => {}
            Err(blocker) => {
                let way_back = if files.is_locked_out() {
                    "etcd is locked out; for the way back, see docs/how-to/take-over-etcd.md"
                } else {
                    "etcd's files are unchanged; do not delete them"
                };
                let reason = format!("{blocker}. {way_back}");
                if throttle.try_acquire(Instant::now().into()).is_some() {
                    tracing::warn!(
                        code = "takeover_waiting",
                        reason,
                        "the takeover of etcd's data is waiting"
                    );
                }

                members.consensus.set_bootstrap_blocker(Some(reason));
                tokio::time::sleep(ROUND_INTERVAL).await;
            }
        }
    }
}

/// Waits until this node has applied an entry of the new cluster, so that a quorum has the data, and then lets it serve.
pub(crate) async fn complete_takeover(members: &Members, etcd: &EtcdNode) {
    let node = &members.node;
    // The imported state has term 0.
    let has_committed =
        || node.state_machine.applied_log_id().is_some_and(|it| LogPosition::from(it).term > 0);
    while !has_committed() {
        tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
    }
    while let Err(error) = node.data.etcd_files().complete(|| retire_etcd_files(&node.data, etcd)) {
        tracing::warn!(code = "metadata_write_failed", %error, "failed to record that the takeover is complete; retrying");
        tokio::time::sleep(WARNING_INTERVAL).await;
    }
    members.consensus.set_bootstrap_blocker(None);
    tracing::info!(revision = node.revision(), "the takeover is complete");
}

/// Locks etcd out for good, in case an upgrade brings it back, and reports the files that are left of it.
pub(crate) fn retire_etcd_files(data: &DataDir, etcd: &EtcdNode) {
    key_hashes::delete_saved(data.root());
    if let Err(error) = data.etcd_files().retire(!etcd.has_bitnami_script) {
        tracing::warn!(code = "metadata_write_failed", %error, "failed to move etcd's files aside and lock it out for good");
        return;
    }
    let kept = data.root().join(IMPORTED);
    if kept.exists() {
        let wal = etcd.wal_dir.as_ref().map_or_default(|dir| format!(" {}/*.wal", shell_quote_path(dir)));
        let command = format!("rm -r {}{wal}", shell_quote_path(&kept));
        tracing::info!(
            command,
            "etcd's files are no longer used; delete them once all members are ready and you have a new snapshot"
        );
    }
}
