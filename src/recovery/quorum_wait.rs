//! Waits while the [old cluster](OldCluster) has a leader that a quorum confirms.
//!
//! Only a response counts, so a real disaster costs one handshake timeout at most.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_config::Config;
use kvorum_core::command::url_addr;
use kvorum_core::throttle::Throttle;
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep, timeout};

use super::old_cluster::OldCluster;
use crate::members::bootstrap::{ROUND_INTERVAL, WARNING_INTERVAL};
use crate::members::peers::handshake::{HandshakeResponse, send_handshake};
use crate::openraft_network::transport::{ANY_NODE, HANDSHAKE_TIMEOUT};
use crate::openraft_network::wire::Encoding;
use crate::openraft_network::{PeerHttpClient, Transport};
use crate::store::data_dir::DataDir;

/// How long a quorum may be without a leader, besides its election timeouts.
const ELECTION_MARGIN: Duration = Duration::from_secs(3);

/// What the listed peers say about the old cluster.
#[derive(Debug, PartialEq, Eq)]
enum Sighting {
    /// The member at this address follows a leader, or is one.
    Led { addr: String, cluster_id: String },
    /// Members that may be a quorum respond, and have no leader yet.
    Electing,
    /// No quorum responds.
    Nothing,
}

/// The wait of one node.
pub struct QuorumWait<'a> {
    config: &'a Config,
    old: &'a OldCluster,
    transport: Transport,
    addrs: BTreeSet<String>,
}

impl<'a> QuorumWait<'a> {
    /// Looks for `old` on behalf of the node in `data`. Returns `None` if there is nothing to wait for.
    pub async fn begin(
        config: &'a Config,
        client: PeerHttpClient,
        data: &Arc<DataDir>,
        old: &'a OldCluster,
    ) -> Option<Self> {
        let transport = Transport::new(client, Arc::clone(data), Encoding::Json).with_urls_from(config);
        let wait = Self { config, old, transport, addrs: listed_addrs(config, old).await };
        (wait.look().await != Sighting::Nothing).then_some(wait)
    }

    /// Returns once the old cluster has had no leader for longer than an election takes.
    pub async fn finish(self) {
        // Rounds are counted too, because a paused node sees nothing while the clock advances.
        const MIN_ROUNDS: u32 = 3;
        let period = 3 * self.config.raft.election_timeout_max + ELECTION_MARGIN;
        let mut throttle = Throttle::new(1, WARNING_INTERVAL);
        let mut since = Instant::now();
        let mut rounds = 0;

        while rounds < MIN_ROUNDS || since.elapsed() < period {
            rounds += 1;
            if let Sighting::Led { addr, cluster_id } = self.look().await {
                since = Instant::now();
                rounds = 0;
                if throttle.try_acquire(since.into()).is_some() {
                    warn_of_quorum(&addr, &cluster_id);
                }
            }
            sleep(ROUND_INTERVAL).await;
        }
        tracing::info!("the old cluster has no leader; starting the new one");
    }

    async fn look(&self) -> Sighting {
        let probes = self.addrs.iter().map(async |addr| {
            let peer = send_handshake(&self.transport, ANY_NODE, addr, None).await.ok()?;
            self.old.includes(&peer, &self.config.network.advertise_addr).then_some((addr.as_str(), peer))
        });
        judge(&join_all(probes).await.into_iter().flatten().collect::<Vec<_>>())
    }
}

fn warn_of_quorum(addr: &str, cluster_id: &str) {
    let advice = "to keep that cluster, stop this node and start it without --force-new-cluster, or with an empty data directory if it was restored or recovered. To replace it, stop its members, and this node goes on. To start regardless, set KVORUM_ALLOW_SPLIT_BRAIN=true (--allow-split-brain)";
    tracing::warn!(
        code = "old_cluster_running",
        peer = addr,
        cluster = cluster_id,
        advice,
        "the cluster that this node would replace still has a quorum; waiting"
    );
}

/// Judges the handshakes of the old cluster's `members`, each with its address.
fn judge(members: &[(&str, HandshakeResponse)]) -> Sighting {
    let has_leader = |peer: &HandshakeResponse| peer.log_progress.is_some_and(|it| it.leader.is_some());
    if let Some((addr, peer)) = members.iter().find(|(_, peer)| has_leader(peer)) {
        return Sighting::Led {
            addr: (*addr).to_owned(),
            cluster_id: peer.cluster_id.clone().unwrap_or_default(),
        };
    }

    // A member hides its membership from a caller that has not proved the secret.
    let voters = members.iter().filter(|(_, peer)| !peer.cannot_vote).map(|(_, peer)| peer.node_id).collect();
    let may_elect =
        members.iter().any(|(_, peer)| peer.membership.as_ref().is_none_or(|it| it.is_quorum(&voters)));
    if may_elect { Sighting::Electing } else { Sighting::Nothing }
}

/// Returns the addresses at which to look for `old`.
async fn listed_addrs(config: &Config, old: &OldCluster) -> BTreeSet<String> {
    let urls = config.etcd.iter().flat_map(|etcd| etcd.peer.listed_urls.values().flatten());
    let mut addrs: BTreeSet<_> = urls.map(|url| url_addr(url).to_owned()).collect();
    addrs.extend(config.network.join.iter().cloned());

    // A copy at another address, as for staging, neither fences the members nor gets their clients.
    if let OldCluster::Recovered { members, .. } = old
        && let Some(stored) = members.get(&config.id)
        && is_own_addr(config, stored).await
    {
        addrs.extend(members.values().cloned());
    }

    // A takeover waits by itself for those of its members that belong to a cluster.
    for member in config.takeover().into_iter().flat_map(|(cluster, _)| cluster.members.values()) {
        addrs.remove(&member.addr);
    }
    addrs.remove(&config.network.advertise_addr);
    addrs
}

/// Returns whether `addr` reaches the node of `config`, however it is spelled.
async fn is_own_addr(config: &Config, addr: &str) -> bool {
    let network = &config.network;
    if addr == network.advertise_addr {
        return true;
    }

    let etcd_listeners = config.etcd.iter().flat_map(|etcd| &etcd.peers).map(|listener| &listener.addr);
    let listen_addr = network.peer_addr.as_ref().unwrap_or(&network.http_addr);
    let own = etcd_listeners.chain([listen_addr, &network.advertise_addr]).map(|addr| resolve(addr));
    let (targets, own) = tokio::join!(resolve(addr), join_all(own));
    own.iter().flatten().any(|own| targets.iter().any(|target| reaches(*target, *own)))
}

/// Returns whether a connection to `target` arrives at a listener on `own`.
fn reaches(target: SocketAddr, own: SocketAddr) -> bool {
    let is_local = || UdpSocket::bind((target.ip(), 0)).is_ok();
    target == own || (own.ip().is_unspecified() && own.port() == target.port() && is_local())
}

async fn resolve(addr: &str) -> BTreeSet<SocketAddr> {
    let found = timeout(HANDSHAKE_TIMEOUT, lookup_host(addr)).await;
    found.into_iter().flatten().flatten().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the handshake of member `id` of three voters.
    fn member(id: u64, leader: Option<u64>, cannot_vote: bool) -> (&'static str, HandshakeResponse) {
        let handshake = json!({
            "node_id": id, "cluster_id": "a", "initialized": true, "feature_level": 1, "incarnation": "",
            "cannot_vote": cannot_vote, "membership": { "voters": [[1, 2, 3]], "addrs": {}, "index": 1 },
            "log_progress": { "log_end": 5, "applied": 5, "members": 1, "leader": leader },
        });
        ("kv:1", serde_json::from_value(handshake).unwrap())
    }

    #[test]
    fn sighting_needs_a_leader_or_a_quorum_that_can_elect_one() {
        let led = Sighting::Led { addr: "kv:1".to_owned(), cluster_id: "a".to_owned() };
        assert_eq!(judge(&[member(1, Some(2), false)]), led);
        assert_eq!(judge(&[member(1, None, false), member(2, None, false)]), Sighting::Electing);
        assert_eq!(judge(&[member(1, None, false), member(2, None, true)]), Sighting::Nothing);
        assert_eq!(judge(&[]), Sighting::Nothing);
    }

    #[tokio::test]
    async fn stored_members_are_listed_unless_the_node_is_a_copy_at_another_address() {
        let members = [(1, "127.0.0.1:1"), (2, "127.0.0.1:2")].map(|(id, addr)| (id, addr.to_owned()));
        let old = OldCluster::Recovered { cluster_id: "a".to_owned(), members: members.into() };
        for (advertised, listen_addr, is_listed) in [
            ("127.0.0.1:1", "127.0.0.1:3", true),
            ("localhost:1", "127.0.0.1:3", true),
            ("127.0.0.1:3", "127.0.0.1:3", false),
            ("127.0.0.2:1", "0.0.0.0:1", true),
            ("127.0.0.2:3", "0.0.0.0:3", false),
        ] {
            let mut config = Config::with_defaults(1, "data");
            config.network.advertise_addr = advertised.to_owned();
            config.network.peer_addr = Some(listen_addr.to_owned());
            assert_eq!(listed_addrs(&config, &old).await.contains("127.0.0.1:2"), is_listed, "{advertised}");
        }
    }
}
