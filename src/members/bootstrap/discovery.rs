//! Bootstrap discovery: a node without a cluster asks its listed peers whether they can form a new one.
//!
//! The peer list is `--join` or etcd's `--initial-cluster`. A node gets the same list at every start, even
//! years later or after losing its data directory. Nodes therefore bootstrap automatically only if all listed
//! nodes are reachable, were started with the same list, and belong to no cluster. A majority is not enough:
//! the unreachable nodes may hold all the data, and the others may have lost theirs.
//!
//! A majority is enough once an operator declares the cluster new with `init`. Any two majorities overlap,
//! and a node accepts only one cluster, so concurrent `init` requests cannot cause a split brain.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use kvorum_core::NodeId;

use super::Bootstrap;
use crate::members::peers::handshake::HandshakeResponse;
use crate::members::peers::takeover_status::empty_member_advice;
use crate::openraft_network::transport::{ANY_NODE, PeerError};
use crate::store::data_dir::ClusterId;

/// The result of one round of discovery.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DiscoveryResult {
    /// The nodes available as initial voters, with their addresses. Includes this node if it is available.
    pub(in crate::members) voters: BTreeMap<NodeId, String>,
    /// The incarnations of all available nodes, so that a restart changes the result.
    incarnations: BTreeSet<String>,
    /// The clusters that some nodes were granted entry to and that have not formed yet.
    pending_clusters: BTreeSet<String>,
    /// The node that has already started a bootstrap.
    started_by: Option<NodeId>,
    /// The addresses of nodes that belong to an existing cluster.
    pub(crate) clustered: Vec<String>,
    /// The unreachable nodes, each with the reason.
    pub(in crate::members) unreachable: Vec<String>,
    /// The available nodes that were started with a different peer list, or none.
    mismatched: Vec<String>,
    /// The problems that prevent any bootstrap, each with its remedy.
    pub(in crate::members) blockers: Vec<String>,
}

impl DiscoveryResult {
    /// Returns the node that bootstraps the cluster: the one that has already started, or else the lowest id.
    pub(crate) fn bootstrap_node(&self) -> Option<NodeId> {
        self.started_by.or(self.voters.keys().next().copied())
    }

    /// Returns the cluster of an interrupted bootstrap, if resuming it is safe. It is not safe while a node
    /// is unreachable, because that node may still be bootstrapping it.
    pub(in crate::members) fn resumable_cluster(&self) -> Option<ClusterId> {
        if !self.unreachable.is_empty() {
            return None;
        }
        self.pending_clusters.first()?.parse().ok()
    }

    /// Returns the number of nodes that `init` requires, and the total number of nodes.
    pub(in crate::members) fn quorum(&self) -> (usize, usize) {
        let all = self.voters.len() + self.unreachable.len();
        (all / 2 + 1, all)
    }

    /// Records that the node `name` has not responded.
    fn record_failure(&mut self, name: &str, error: &PeerError) {
        match error.wrong_port() {
            // The list is wrong and the node is not down, so this must block `init` too.
            Some(wrong) => self.blockers.push(format!("{wrong}; correct this node's list of peers")),
            None => self.unreachable.push(format!("{name} is unreachable: {}", error.reason())),
        }
    }

    /// Records an available node.
    fn record(&mut self, peer: HandshakeResponse, name: &str) {
        // The list may name one node twice.
        if !self.incarnations.insert(peer.incarnation) {
            return;
        }
        let id = peer.node_id;
        self.pending_clusters.extend(peer.cluster_id);
        self.started_by = self.started_by.or(peer.bootstrap_started.then_some(id));
        if peer.bootstrap_addr.is_some_and(|addr| self.voters.insert(id, addr).is_some()) {
            self.blockers.push(format!(
                "{name} has the same id {id} as another node; start one of them with a unique id and an empty data directory"
            ));
        }
    }
}

/// An entry of the peer list.
struct ListedPeer<'a> {
    /// The node's id, if the list determines it.
    id: Option<NodeId>,
    name: String,
    addr: &'a str,
}

impl Bootstrap {
    /// Probes all nodes in this node's peer list.
    pub(crate) async fn discover(&self) -> DiscoveryResult {
        let mut discovery = DiscoveryResult::default();
        match self.own_handshake_if_available().await {
            Ok(own) => discovery.record(own, "this node"),
            Err(blocker) => discovery.blockers.push(blocker),
        }

        let probes = self.listed_peers().into_iter().map(|listed| async move {
            // Accept any id, so that a node with an unexpected id still reports its state.
            let response = self.peers.probe(ANY_NODE, listed.addr).await;
            (listed, response)
        });
        for (listed, response) in join_all(probes).await {
            match response {
                Ok(peer) => self.record_response(&mut discovery, &listed, peer),
                Err(error) => discovery.record_failure(&listed.name, &error),
            }
        }

        // A node accepts only one cluster, so none of these can be completed with all nodes.
        if discovery.pending_clusters.len() > 1 {
            let clusters =
                discovery.pending_clusters.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            discovery.blockers.push(format!(
                "the members were admitted to different clusters, none of which was formed ({clusters}); start all of them with empty data directories"
            ));
        }
        discovery
    }

    /// Adds what the `listed` peer has responded to `discovery`.
    fn record_response(
        &self,
        discovery: &mut DiscoveryResult,
        listed: &ListedPeer<'_>,
        mut peer: HandshakeResponse,
    ) {
        // `--join` may name this node by another address. With an id, the entry is another member, whose URL leads here
        // by mistake.
        let is_this_node = peer.incarnation == self.node.vote_guard.incarnation();
        if is_this_node && listed.id.is_none() {
            return;
        }
        if is_formed(&peer) {
            discovery.clustered.push(listed.addr.to_owned());
        }

        // Another `--initial-cluster` is an error. Another `--join` only prevents an automatic bootstrap.
        let is_etcd_mode = self.node.config.etcd.is_some();
        let own_key = self.node.config.initial_cluster_key();
        let required_key = if is_etcd_mode { own_key.as_deref() } else { None };
        if let Some(blocker) = availability_blocker(&peer, listed.id, required_key) {
            discovery.blockers.push(format!("{} {blocker}", listed.name));
            return;
        }
        if peer.initial_cluster_key != own_key {
            discovery.mismatched.push(listed.name.clone());
        }

        // As in etcd, `--initial-cluster` decides the members' addresses.
        if is_etcd_mode {
            peer.bootstrap_addr = Some(listed.addr.to_owned());
        }
        discovery.record(peer, &listed.name);
    }

    /// Returns why the discovered nodes cannot bootstrap automatically and what to do, or `None` if they can.
    pub(crate) fn auto_bootstrap_blocker(&self, discovery: &DiscoveryResult) -> Option<String> {
        let DiscoveryResult { unreachable, mismatched, blockers, voters, .. } = discovery;
        if !blockers.is_empty() {
            return Some([&blockers[..], &unreachable[..]].concat().join("; "));
        }

        // Most of the messages below end with how to bootstrap the cluster anyway.
        let (needed, all) = discovery.quorum();
        let init = if self.node.config.etcd.is_some() {
            "start the others with an --initial-cluster that lists only them, and add the missing member later with `etcdctl member add`"
                .to_owned()
        } else if voters.len() < needed {
            format!("run `kvorum init` once {needed} of the {all} nodes are up")
        } else {
            "run `kvorum init`".to_owned()
        };

        if !unreachable.is_empty() {
            let unreachable = unreachable.join("; ");
            Some(format!("{unreachable}. Start the missing nodes; or, only if the cluster is new, {init}"))
        } else if self.node.config.initial_cluster_key().is_none() {
            Some(format!(
                "no node in --join belongs to a cluster, and this node is not in that list; to bootstrap one, {init}"
            ))
        } else if !mismatched.is_empty() {
            let mismatched = mismatched.join(" and ");
            Some(format!(
                "--join differs between this node and {mismatched}; give all nodes the same list, or {init}"
            ))
        } else if voters.is_empty() {
            Some("all nodes have --join-as learner, and a cluster needs a voter".to_owned())
        } else {
            None
        }
    }

    /// Returns the addresses in the peer list, without this node's where it can be identified.
    pub(in crate::members) fn listed_addrs(&self) -> Vec<String> {
        self.listed_peers().into_iter().map(|it| it.addr.to_owned()).collect()
    }

    /// Returns the peer list, without this node where it can be identified.
    fn listed_peers(&self) -> Vec<ListedPeer<'_>> {
        let config = &self.node.config;
        let initial = config
            .etcd
            .iter()
            .flat_map(|etcd| &etcd.initial_cluster)
            .flat_map(|initial_cluster| &initial_cluster.members);
        let initial = initial.filter(|(id, _)| **id != self.node.id()).map(|(id, it)| ListedPeer {
            id: Some(*id),
            name: format!("{} at {}", it.name, it.addr),
            addr: &it.addr,
        });
        let addrs: BTreeSet<_> = config.network.join.iter().collect();
        let joined = addrs.into_iter().filter(|addr| **addr != config.network.advertise_addr);
        initial
            .chain(joined.map(|addr| ListedPeer { id: None, name: format!("the node at {addr}"), addr }))
            .collect()
    }

    /// Returns the error message for a node that was admitted to `cluster` but has not heard from it since.
    pub(in crate::members) fn awaiting_leader_message(&self, cluster: ClusterId) -> String {
        format!(
            "node {} belongs to cluster {cluster}, but no leader has sent it the membership yet; start the other members. If that cluster never formed because its bootstrap node is permanently lost, start this node with an empty data directory",
            self.node.id()
        )
    }

    /// Returns this node's own handshake response if it is available for a new cluster, or else the reason.
    async fn own_handshake_if_available(&self) -> Result<HandshakeResponse, String> {
        if let Some(cluster) = self.node.vote_guard.claimed_by() {
            return Err(format!(
                "this node is a member of cluster {cluster} and has lost its data directory; the leader readmits it once a quorum of the other members is running"
            ));
        }
        let mut own = self.peers.handshake_response(true).await.map_err(|error| error.to_string())?;
        if let Some(it) = self.node.data.cluster_state().filter(|it| own.initialized || it.joined) {
            return Err(self.awaiting_leader_message(it.cluster_id));
        }
        if let Some(initial_cluster) =
            self.node.config.etcd.as_ref().and_then(|etcd| etcd.initial_cluster.as_ref())
        {
            // The data directory keeps the id from its first start.
            let initial = initial_cluster.members.get(&own.node_id).ok_or_else(|| format!(
                "this node's id {} was derived from different URLs in --initial-cluster when its data directory was created; start it with an empty data directory",
                own.node_id
            ))?;
            own.bootstrap_addr = Some(initial.addr.clone());
        }
        Ok(own)
    }
}

/// Returns whether `peer` belongs to a cluster that has a Raft log.
fn is_formed(peer: &HandshakeResponse) -> bool {
    peer.cluster_id.is_some() && (peer.initialized || !peer.join_granted)
}

/// Returns why `peer` cannot join a new cluster, if there is a reason. With etcd's `--initial-cluster`, the
/// peer must also match `id` and the initial cluster's `key`.
fn availability_blocker(peer: &HandshakeResponse, id: Option<NodeId>, key: Option<&str>) -> Option<String> {
    // The peer must not belong to a cluster already, or have data of etcd.
    if let Some(cluster) = &peer.cluster_id
        && is_formed(peer)
    {
        let advice = if id.is_some() {
            "if this node is one of its members, the leader readmits it; otherwise add it with `etcdctl member add`, after `etcdctl member remove` if it is listed there under another id; or start all members with empty data directories"
        } else {
            "this node joins it as soon as it has a leader"
        };
        return Some(format!("belongs to cluster {cluster}, which already exists: {advice}"));
    }
    if let Some(takeover) = &peer.takeover {
        let advice = empty_member_advice(takeover.position.restored_digest.is_some());
        return Some(format!(
            "has data of etcd, and this node has none; check this node's --data-dir. {advice}"
        ));
    }
    if peer.lost_data_dir {
        let why = "is a member of another cluster and has lost its data directory; wait for that \
                   cluster's leader to readmit it, or stop the members that contact it";
        return Some(why.to_owned());
    }

    // It must also be the node that `--initial-cluster` describes.
    if let Some(id) = id
        && id != peer.node_id
    {
        return Some(format!(
            "is node {} and not {id}: the address reaches a different node, or its data directory was created with different URLs; correct --initial-cluster, or start it with an empty data directory",
            peer.node_id
        ));
    }
    if key.is_some() && peer.initial_cluster_key.as_deref() != key {
        let why = "was started for another cluster; --initial-cluster, --initial-cluster-token and --initial-cluster-state=new must be the same for all members";
        return Some(why.to_owned());
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn handshake(id: NodeId, more: &Value) -> HandshakeResponse {
        let mut peer = json!({
            "node_id": id, "cluster_id": null, "initialized": false, "feature_level": 2,
            "incarnation": format!("run of {id}"), "initial_cluster_key": "k", "bootstrap_addr": format!("kv{id}:1"),
        });
        peer.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        serde_json::from_value(peer).unwrap()
    }

    #[test]
    fn node_is_available_only_if_no_other_cluster_claims_it() {
        let blocker = |more: Value| availability_blocker(&handshake(1, &more), Some(1), Some("k"));
        assert_eq!(blocker(json!({})), None);
        assert_eq!(blocker(json!({ "cluster_id": "7", "join_granted": true })), None);
        for (more, expected) in [
            (json!({ "cluster_id": "7" }), "belongs to cluster 7"),
            (json!({ "cluster_id": "7", "initialized": true }), "belongs to cluster 7"),
            (json!({ "lost_data_dir": true }), "has lost its data directory"),
            (json!({ "node_id": 2 }), "is node 2 and not 1"),
            (json!({ "initial_cluster_key": "l" }), "was started for another cluster"),
            (json!({ "initial_cluster_key": null }), "was started for another cluster"),
        ] {
            let found = blocker(more).unwrap();
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn the_lowest_voter_founds_unless_another_bootstrap_started_and_nobody_takes_over_from_one_that_is_missing()
     {
        let mut discovery = DiscoveryResult::default();
        discovery.record(handshake(1, &json!({ "bootstrap_addr": null })), "a learner");
        discovery.record(handshake(2, &json!({})), "b");
        discovery.record(handshake(2, &json!({})), "b by another name");
        discovery.record(handshake(4, &json!({ "cluster_id": "0000000000000007" })), "d");
        assert_eq!(
            (discovery.bootstrap_node(), discovery.quorum(), discovery.resumable_cluster()),
            (Some(2), (2, 2), Some(ClusterId(7)))
        );

        let mut partial = DiscoveryResult { unreachable: vec!["c".to_owned()], ..discovery.clone() };
        assert_eq!((partial.quorum(), partial.resumable_cluster()), ((2, 3), None));

        discovery.record(
            handshake(3, &json!({ "cluster_id": "0000000000000007", "bootstrap_started": true })),
            "c",
        );
        assert_eq!((discovery.bootstrap_node(), discovery.blockers.len()), (Some(3), 0));

        partial.record(handshake(2, &json!({ "incarnation": "another" })), "e");
        assert!(partial.blockers[0].starts_with("e has the same id 2 as another node"));
    }
}
