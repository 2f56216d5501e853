//! Moves leadership away from a node whose peer certificate has expired, if the others can lead without it.
//!
//! The node's existing connections stay open, but no new ones can be made, so a follower that restarts cannot
//! reconnect to such a leader. However, a new leader needs new connections to a quorum. If too few
//! certificates are valid for that, the existing connections are all that the cluster has, and the leader
//! stays.
//!
//! Leadership only moves from an expired certificate to a valid one, so it cannot flap.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;

use super::Leadership;
use super::transfer::has_expired;
use crate::NodeId;
use crate::openraft_network::transport::PeerError;
use crate::raft_types::is_quorum;

/// Interval between certificate checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum remaining validity of a successor's certificate, in seconds. Certificates issued together expire
/// together.
const MIN_VALIDITY_SECONDS: i64 = 60;

/// Checks the certificate periodically until the node is dropped.
async fn run(leadership: Weak<Leadership>) {
    // The last state that was logged.
    let mut logged = None;
    while let Some(leadership) = leadership.upgrade() {
        let state = leadership.check_certificate().await;
        if let Some(state) = state.filter(|_| state != logged) {
            tracing::error!(
                code = "certificate_expired",
                action = state,
                "this node's certificate has expired; replace it"
            );
        }
        logged = state;
        drop(leadership);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Leadership {
    /// Starts monitoring this node's peer certificate. `seconds` returns the time until it expires. Only the
    /// first call has an effect.
    pub fn monitor_certificate(self: &Arc<Self>, seconds: impl Fn() -> i64 + Send + Sync + 'static) {
        if self.peers.cert_expires_in_seconds.set(Box::new(seconds)).is_ok() {
            self.node.runtime.spawn(run(Arc::downgrade(self)));
        }
    }

    /// Yields leadership if the certificate has expired and other nodes can lead. Returns the action taken,
    /// or `None` if the certificate is valid.
    async fn check_certificate(&self) -> Option<&'static str> {
        let is_expired = has_expired(self.peers.cert_expires_in_seconds());
        let successors = if is_expired { self.successors_with_certificates().await } else { None };
        self.node.vote_guard.defer_campaign(successors.is_some());
        let Some(successors) = successors else {
            return is_expired.then_some(
                "not yielding leadership: no quorum of voters is known to have valid certificates",
            );
        };
        if self.consensus.is_leader() && !successors.is_empty() {
            let transfer =
                async { self.transfer_local(Some(self.successor_among(&successors).await?)).await };
            match transfer.await {
                Ok(leader) => tracing::info!(leader, "transferred leadership"),
                Err(error) => tracing::warn!(
                    code = "leader_transfer_failed",
                    %error,
                    "failed to transfer leadership; retrying"
                ),
            }
        }
        Some("yielding leadership to other voters")
    }

    /// Returns the other voters that have intact data and a valid certificate, or `None` unless a quorum has
    /// valid certificates.
    async fn successors_with_certificates(&self) -> Option<BTreeSet<NodeId>> {
        let membership = self.consensus.raft_status().membership;
        let others = membership.voter_ids().filter(|id| *id != self.node.id());
        let probes = others.map(|id| async move { (id, self.peers.probe_member(id).await) });
        let (mut valid, mut successors) = (BTreeSet::new(), BTreeSet::new());
        for (id, result) in join_all(probes).await {
            match result {
                Ok(it)
                    if !it.cannot_vote
                        && it
                            .cert_expires_in_seconds
                            .is_none_or(|remaining| remaining >= MIN_VALIDITY_SECONDS) =>
                {
                    valid.insert(id);
                    successors.extend(it.log_progress.map(|_| id));
                }
                // The peer rejected this node's expired certificate. The TLS handshake had already verified
                // the peer's.
                Err(PeerError::Unreachable { own_cert_expired: true, .. }) => {
                    valid.insert(id);
                }
                Ok(_) | Err(_) => {}
            }
        }
        is_quorum(membership.membership(), &valid).then_some(successors)
    }
}
