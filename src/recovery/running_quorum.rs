//! Finds out, on behalf of a stopped node, whether its cluster still has a quorum. `kvorum recover` asks first.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use hyper::StatusCode;
use kvorum_config::Config;
use kvorum_core::NodeId;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::members::peers::handshake::send_handshake;
use crate::openraft_network::transport::{ANY_NODE, HANDSHAKE_TIMEOUT, PeerError};
use crate::openraft_network::wire::Encoding;
use crate::openraft_network::{PeerHttpClient, Transport};
use crate::store::data_dir::DataDir;
use crate::store::data_dir::membership_cache::CachedMembership;

/// Running voters that form a quorum.
#[derive(Debug)]
pub struct RunningQuorum {
    /// The voters.
    pub voters: BTreeSet<NodeId>,
    /// False if the quorum needs nodes that demand another secret or certificate. They may also be empty, or in another cluster.
    pub is_certain: bool,
}

/// Contacts the voters of `membership`, or of a newer one that they or the listed peers report, through `client`. Returns
/// those that can vote in the cluster of `data`, if they are a quorum.
pub async fn running_quorum(
    config: &Config,
    client: PeerHttpClient,
    data: &Arc<DataDir>,
    mut membership: CachedMembership,
) -> Option<RunningQuorum> {
    let transport = &Transport::new(client, Arc::clone(data), Encoding::Json).with_urls_from(config);
    let cluster = data.cluster_state().map(|it| it.cluster_id.to_string());

    // An old directory may know none of today's voters.
    for peer in
        join_all(config.network.join.iter().map(|addr| send_handshake(transport, ANY_NODE, addr, None))).await
    {
        let theirs = peer.ok().filter(|peer| peer.cluster_id == cluster).and_then(|peer| peer.membership);
        membership = theirs.filter(|it| it.index > membership.index).unwrap_or(membership);
    }

    // Probe the members, and start over whenever one of them reports a newer membership.
    loop {
        // Include this node's own address: the directory may be a copy.
        let members = membership.addrs.clone().into_iter();
        let probes =
            members.map(|(id, addr)| async move { (id, send_handshake(transport, id, &addr, None).await) });

        // A node that rejects this one's credentials may be a voter, but that is not certain.
        let mut certain = BTreeSet::new();
        let mut voters = BTreeSet::new();
        let known = membership.index;
        for (id, response) in join_all(probes).await {
            match response {
                Ok(peer) if peer.cluster_id == cluster && !peer.cannot_vote => {
                    certain.insert(id);
                    voters.insert(id);
                    membership =
                        peer.membership.filter(|it| it.index > membership.index).unwrap_or(membership);
                }
                // A TLS port responds to plaintext with 400.
                Err(
                    PeerError::Rejected { status: StatusCode::UNAUTHORIZED, .. }
                    | PeerError::Rejected { status: StatusCode::BAD_REQUEST, code: None, .. },
                ) => {
                    voters.insert(id);
                }
                // If something listens there, it was the TLS handshake that failed.
                Err(PeerError::Unreachable { addr, .. }) => {
                    let connected = timeout(HANDSHAKE_TIMEOUT, TcpStream::connect(addr)).await;
                    if matches!(connected, Ok(Ok(_))) {
                        voters.insert(id);
                    }
                }
                Ok(_) | Err(_) => {}
            }
        }

        if membership.index == known {
            voters.retain(|id| membership.is_voter(*id));
            let is_certain = membership.is_quorum(&certain);
            return membership.is_quorum(&voters).then_some(RunningQuorum { voters, is_certain });
        }
    }
}
