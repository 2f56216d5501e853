//! A node whose certificate has ended leaves the leadership to the others, if they can do without it.
//!
//! Its open connections go on, and no new one is made with it. So under such a leader a node that restarts
//! stays outside. But another leader needs new connections to a majority: where too few certificates are
//! valid for that, the old connections are all that the cluster has, and the leader keeps them.
//!
//! Leadership only ever moves from a certificate that has ended to one that lasts, so it does not come back.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;

use super::Members;
use super::leader_transfer::has_ended;
use crate::NodeId;

/// Pause between two looks at the certificate.
const PAUSE: Duration = Duration::from_secs(1);
/// Seconds that a successor's certificate must still last. Those that were made together end together.
const LEAST_SECONDS: i64 = 60;

/// Looks after the node until it has gone.
async fn run(members: Weak<Members>) {
    // The words that the log has had last.
    let mut told = None;
    while let Some(members) = members.upgrade() {
        let state = members.heed_certificate().await;
        if let Some(state) = state.filter(|_| state != told) {
            tracing::error!("this node's certificate has expired, and {state}; put a new one in its place");
        }
        told = state;
        drop(members);
        tokio::time::sleep(PAUSE).await;
    }
}

impl Members {
    /// Heeds the end of the certificate that this node shows to members, until which it has so many
    /// `seconds`; the first call counts.
    pub fn mind_certificate(self: &Arc<Self>, seconds: impl Fn() -> i64 + Send + Sync + 'static) {
        if self.cert_expires_in_seconds.set(Box::new(seconds)).is_ok() {
            self.node.runtime.spawn(run(Arc::downgrade(self)));
        }
    }

    /// Stands back if the certificate has ended and others can lead. Says which it is, if it has ended.
    async fn heed_certificate(&self) -> Option<&'static str> {
        let has_ended = has_ended(self.certificate_seconds());
        let successors = if has_ended { self.successors_with_certificates().await } else { None };
        self.node.suffrage.stand_back(successors.is_some());
        let Some(successors) = successors else {
            return has_ended
                .then_some("it goes on, as no majority of the voters is known to have valid ones");
        };
        if self.consensus.is_leader() && !successors.is_empty() {
            let handing = async { self.transfer_here(Some(self.successor_among(&successors).await?)).await };
            match handing.await {
                Ok(leader) => tracing::info!(leader, "handed leadership over"),
                Err(error) => tracing::warn!(%error, "no other node has taken over as leader yet"),
            }
        }
        Some("it leaves the leadership to the others")
    }

    /// The other voters that have the data and a certificate that lasts; `None` unless a majority has such
    /// certificates.
    async fn successors_with_certificates(&self) -> Option<BTreeSet<NodeId>> {
        let membership = self.consensus.view().membership;
        let others = membership.voter_ids().filter(|id| *id != self.node.id());
        let asked = others.map(|id| async move { (id, self.probe_member(id).await) });
        let (mut valid, mut successors) = (BTreeSet::new(), BTreeSet::new());
        for (id, answer) in join_all(asked).await {
            match answer {
                Ok(it)
                    if !it.cannot_vote
                        && it.cert_expires_in_seconds.is_none_or(|left| left >= LEAST_SECONDS) =>
                {
                    valid.insert(id);
                    successors.extend(it.log_progress.map(|_| id));
                }
                // No connection to it is left. Its own certificate was looked at first, and was good.
                Err(error) if error.is_for_ended_certificate() => {
                    valid.insert(id);
                }
                Ok(_) | Err(_) => {}
            }
        }
        let is_majority = |voters: &BTreeSet<_>| voters.intersection(&valid).count() > voters.len() / 2;
        membership.get_joint_config().iter().all(is_majority).then_some(successors)
    }
}
