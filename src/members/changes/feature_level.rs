//! Raises the cluster's feature level once all members support the next one.
//!
//! During a rolling upgrade, members of two releases apply the same log. A command that only the newer
//! release supports would halt the others, so it is not proposed until the cluster has reached its feature
//! level. The level is replicated state and never decreases. A node that does not support it is not admitted
//! and does not start.
//!
//! Raising the level therefore finalizes an upgrade. If any member has `auto_finalize` off, only an operator does.

use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_api::ErrorCode;
use kvorum_core::command::Write;
use kvorum_core::error::Error;
use openraft::ServerState;
use tokio::sync::watch;

use super::Changes;
use crate::consensus::raft_status::RaftStatus;

/// Interval between checks of the members' feature levels.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until Raft stops, the node is dropped, or the cluster reaches the highest level that this node
/// supports.
pub(super) async fn run(changes: Weak<Changes>, mut status: watch::Receiver<RaftStatus>) {
    while status.wait_for(|status| status.state == ServerState::Leader).await.is_ok() {
        let Some(changes) = changes.upgrade() else { return };
        if changes.node.feature_level() >= changes.node.config.feature_level {
            return;
        }
        // The lock is held by a node that is joining, which may be of another release.
        if changes.node.config.auto_finalize
            && let Ok(_membership_guard) = changes.leadership.membership_lock.try_lock()
            && let Err(error) = changes.raise_feature_level(false).await
        {
            tracing::debug!(%error, "failed to raise the feature level; retrying");
        }
        drop(changes);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Changes {
    /// Queries all members, and raises the level to the highest that all of them support. Unless an operator
    /// `is_finalizing`, any member can hold it. Returns the cluster's level.
    ///
    /// No node may join between the query and the commit. The caller holds the membership lock to prevent that on this
    /// leader, and the term in the command covers other leaders.
    ///
    /// # Errors
    /// [`Error::Conflict`] if a member does not respond, or an operator finalizes before all members are upgraded.
    /// [`Error::NotLeader`], or any error of a write.
    pub(super) async fn raise_feature_level(&self, is_finalizing: bool) -> Result<u8, Error> {
        let status = self.consensus.raft_status();
        if status.state != ServerState::Leader {
            return Err(Error::NotLeader { node: self.node.id(), leader: status.leader_addr() });
        }

        // Every member must report its level, including the learners.
        let incomplete = |message| Error::Conflict { code: ErrorCode::UpgradeIncomplete, message };
        let others = status.membership.nodes().map(|(id, _)| *id).filter(|id| *id != self.node.id());
        let probes = join_all(others.map(|id| async move { (id, self.peers.probe_member(id).await) })).await;
        let mut supported = vec![(self.node.config.feature_level, self.node.id())];
        for (id, probe) in probes {
            let member = probe.map_err(|error| {
                incomplete(format!(
                    "the release of node {id} is unknown ({error}); start or remove that member"
                ))
            })?;
            if member.holds_feature_level && !is_finalizing {
                return Ok(self.node.feature_level());
            }
            supported.push((member.feature_level, id));
        }

        // The oldest release decides.
        let (level, oldest) = supported.iter().copied().min().unwrap_or_default();
        if level > self.node.feature_level() {
            let term = status.vote.leader_id().term;
            self.consensus.commit_internal(Write::FeatureLevel { term, level }).await?;
            // The command has no effect if another leader has appended it.
            if self.node.feature_level() < level {
                return Err(Error::unavailable("the leader changed, and the feature level was not raised"));
            }
            tracing::info!(feature_level = level, "raised the cluster's feature level");
        } else if is_finalizing && supported.iter().any(|(other, _)| *other > level) {
            return Err(incomplete(format!(
                "node {oldest} supports only feature level {level}; upgrade it first"
            )));
        }
        Ok(self.node.feature_level())
    }
}
