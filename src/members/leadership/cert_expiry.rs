//! Moves leadership away from a node whose peer certificate has expired, if the others can lead without it.
//!
//! The node's existing connections stay open, but no new ones can be made, so a follower that restarts cannot
//! reconnect to such a leader. However, a new leader needs new connections to a quorum. If too few
//! certificates are valid for that, the existing connections are all that the cluster has, and the leader
//! stays.
//!
//! Leadership only moves from an expired certificate to a valid one, so it cannot flap.

use futures_util::future::join_all;

use super::Leadership;
use super::policy::{MIN_VALIDITY_SECONDS, Reason, is_valid_for};
use crate::openraft_network::transport::PeerError;
use crate::raft_types::is_quorum;

impl Leadership {
    /// Yields leadership, and does not campaign, if the certificate has expired and other nodes can lead. `logged` is
    /// the action that was last logged.
    pub(super) async fn check_certificate(&self, logged: &mut Option<&'static str>) {
        let is_expired = !is_valid_for(self.peers.cert_expires_in_seconds(), 0);
        let yields = is_expired && self.has_quorum_of_valid_certificates().await;
        self.node.vote_guard.defer_campaign(yields);
        let action = if yields {
            self.resign(Reason::ExpiredCertificate).await;
            "yielding leadership to other voters"
        } else {
            "not yielding leadership: no quorum of voters is known to have valid certificates"
        };
        if std::mem::replace(logged, is_expired.then_some(action)) != Some(action) && is_expired {
            tracing::error!(
                code = "certificate_expired",
                action,
                "this node's certificate has expired; replace it"
            );
        }
    }

    async fn has_quorum_of_valid_certificates(&self) -> bool {
        let probes = self.other_voters().into_iter().map(async |id| {
            let is_valid = match self.peers.probe_member(id).await {
                Ok(it) => !it.cannot_vote && is_valid_for(it.cert_expires_in_seconds, MIN_VALIDITY_SECONDS),
                // The TLS handshake had verified the peer's certificate before the peer rejected this node's.
                Err(error) => matches!(error, PeerError::Unreachable { own_cert_expired: true, .. }),
            };
            is_valid.then_some(id)
        });
        let valid = join_all(probes).await.into_iter().flatten().collect();
        is_quorum(self.consensus.raft_status().membership.membership(), &valid)
    }
}
