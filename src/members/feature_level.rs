//! Raises the cluster's feature level once all its members understand the next one.
//!
//! During an upgrade members of two releases apply the same log. A command that only the
//! newer one understands would stop the others, so none is proposed before the level that it
//! needs is the cluster's. The level is part of the replicated state and never goes down; a
//! node that does not understand it is not taken in as a member and does not start.

use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::ServerState;
use tokio::sync::watch;

use super::Members;
use crate::command::Write;
use crate::consensus::raft_status::View;

/// Pause between two looks at who runs which release.
const PAUSE: Duration = Duration::from_secs(5);

/// Follows `view` and ends when Raft does, when the node has gone, or when the
/// level is the highest that this node understands.
pub(super) async fn run(members: Weak<Members>, mut view: watch::Receiver<View>) {
    while view.wait_for(|view| view.state == ServerState::Leader).await.is_ok() {
        let Some(members) = members.upgrade() else { return };
        if members.node.feature_level() >= members.node.config.feature_level {
            return;
        }
        members.raise_feature_level().await;
        drop(members);
        tokio::time::sleep(PAUSE).await;
    }
}

impl Members {
    /// Asks all members what they understand, and raises the level to what all do.
    async fn raise_feature_level(&self) {
        // Meanwhile nobody joins who would not be asked: here by the lock, through another
        // leader by the term.
        let Ok(_no_other_change) = self.joining.try_lock() else { return };
        let view = self.consensus.view();
        if view.state != ServerState::Leader {
            return;
        }
        let term = view.vote.leader_id().term;
        let members: Vec<_> = view.membership.nodes().map(|(id, _)| *id).collect();
        let others = members.into_iter().filter(|id| *id != self.node.id());
        let asked = others.map(|id| async move { self.probe_member(id).await.map(|it| it.feature_level) });
        let Ok(levels) = join_all(asked).await.into_iter().collect::<Result<Vec<_>, _>>() else { return };
        let level = levels.into_iter().fold(self.node.config.feature_level, u8::min);
        if level <= self.node.feature_level() {
            return;
        }
        match self.consensus.commit_own(Write::FeatureLevel { term, level }).await {
            Ok(_) => {
                let raised = "all members run a release that understands this feature level";
                tracing::info!(feature_level = level, "{raised}");
            }
            Err(error) => tracing::debug!(%error, "the feature level is not raised yet"),
        }
    }
}
