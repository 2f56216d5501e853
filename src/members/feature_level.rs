//! Raises the cluster's feature level once all members support the next one.
//!
//! During a rolling upgrade, members of two releases apply the same log. A command that only the newer
//! release supports would halt the others, so it is not proposed until the cluster has reached its feature
//! level. The level is replicated state and never decreases. A node that does not support it is not admitted
//! and does not start.

use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::ServerState;
use tokio::sync::watch;

use super::Members;
use crate::command::Write;
use crate::consensus::raft_status::RaftStatus;

/// Interval between checks of the members' feature levels.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until Raft stops, the node is dropped, or the cluster reaches the highest level that this node
/// supports.
pub(super) async fn run(members: Weak<Members>, mut status: watch::Receiver<RaftStatus>) {
    while status.wait_for(|status| status.state == ServerState::Leader).await.is_ok() {
        let Some(members) = members.upgrade() else { return };
        if members.node.feature_level() >= members.node.config.feature_level {
            return;
        }
        members.raise_feature_level().await;
        drop(members);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Members {
    /// Queries all members and raises the level to the highest that all of them support.
    async fn raise_feature_level(&self) {
        // No node may join between the query and the commit. The lock prevents that on this leader, and the
        // term in the command covers other leaders.
        let Ok(_join_guard) = self.join_lock.try_lock() else { return };
        let status = self.consensus.raft_status();
        if status.state != ServerState::Leader {
            return;
        }
        let term = status.vote.leader_id().term;
        let members: Vec<_> = status.membership.nodes().map(|(id, _)| *id).collect();
        let others = members.into_iter().filter(|id| *id != self.node.id());
        let probes = others.map(|id| async move { self.probe_member(id).await.map(|it| it.feature_level) });
        let Ok(levels) = join_all(probes).await.into_iter().collect::<Result<Vec<_>, _>>() else { return };
        let level = levels.into_iter().fold(self.node.config.feature_level, u8::min);
        if level <= self.node.feature_level() {
            return;
        }
        match self.consensus.commit_internal(Write::FeatureLevel { term, level }).await {
            Ok(_) => {
                tracing::info!(feature_level = level, "raised the cluster's feature level");
            }
            Err(error) => tracing::debug!(%error, "failed to raise the feature level; retrying"),
        }
    }
}
