//! The census: a node without a cluster asks all nodes of its list whether a new one can be made of them.
//!
//! The list is `--join`, or etcd's `--initial-cluster`. The same list comes with each start, also after
//! years, and to a node that has lost its folder. So nodes form a cluster by themselves only when all of the
//! list are there, were started with the same list, and say that they belong to none. A majority would not
//! do: the missing nodes may hold all that was ever written, and the others may have forgotten it.
//!
//! A majority is enough once a person says, by `init`, that the cluster is new. Any two majorities share a
//! node, and a node accepts one cluster only, so two people can't make two.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use crate::NodeId;
use crate::members::Members;
use crate::members::handshake::Introduction;
use crate::openraft_network::transport::ANY_NODE;
use crate::store::data_dir::ClusterId;

/// The answers of a node's list, at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Census {
    /// The nodes that are free to be the first voters, with their addresses; this one too, if it is.
    pub(in crate::members) voters: BTreeMap<NodeId, String>,
    /// The runs of all that are free: a restart makes it another census.
    runs: BTreeSet<String>,
    /// The clusters that some were invited to, and that are not formed yet.
    begun: BTreeSet<String>,
    /// The node that has begun to form one.
    beginner: Option<NodeId>,
    /// The addresses at which a cluster answers that was formed before.
    pub(crate) clustered: Vec<String>,
    /// The nodes that do not answer, each with why.
    pub(in crate::members) missing: Vec<String>,
    /// The nodes that are free, and were started with another list or none.
    strays: Vec<String>,
    /// The reasons why no cluster may be formed at all, each with what to do.
    pub(in crate::members) obstacles: Vec<String>,
}

impl Census {
    /// The node that forms the cluster: the one that has begun to, or else the one with the lowest id.
    pub(crate) fn founder(&self) -> Option<NodeId> {
        self.beginner.or(self.voters.keys().next().copied())
    }

    /// The cluster that an earlier run of the founder has begun, if it is safe to go on with. A node that
    /// does not answer may be at work on it.
    pub(in crate::members) fn resumed(&self) -> Option<ClusterId> {
        self.begun.first().filter(|_| self.missing.is_empty())?.parse().ok()
    }

    /// The number of nodes that a cluster needs to be formed by a person's word, and of how many.
    pub(in crate::members) fn majority(&self) -> (usize, usize) {
        let all = self.voters.len() + self.missing.len();
        (all / 2 + 1, all)
    }

    /// Notes a node that is free.
    fn count(&mut self, known: Introduction, name: &str) {
        // A list may have two names for one node.
        if !self.runs.insert(known.incarnation) {
            return;
        }
        let id = known.node_id;
        self.begun.extend(known.cluster_id);
        self.beginner = self.beginner.or(known.bootstrap_started.then_some(id));
        if known.bootstrap_addr.is_some_and(|addr| self.voters.insert(id, addr).is_some()) {
            self.obstacles.push(format!(
                "{name} has the id {id}, and so has another node; start one of them with an id of its own and an empty data folder"
            ));
        }
    }
}

/// A node of the list.
struct Listed<'a> {
    /// Its id, where the list tells it.
    id: Option<NodeId>,
    name: String,
    addr: &'a str,
}

impl Members {
    /// Asks all nodes of this node's list.
    pub(crate) async fn census(&self) -> Census {
        let mut census = Census::default();
        match self.introduce_if_free().await {
            Ok(own) => census.count(own, "this node"),
            Err(obstacle) => census.obstacles.push(obstacle),
        }
        // Of any node: one with another id can say more than that it has another one.
        let asked =
            self.others().into_iter().map(|it| async move { (self.probe(ANY_NODE, it.addr).await, it) });
        let (key, is_etcds) = (self.node.config.plan_key(), self.node.config.etcd.is_some());
        let restored = self.node.config.restored_data();
        for (answer, Listed { id, name, addr }) in join_all(asked).await {
            let mut known = match answer {
                Ok(known) if known.incarnation == self.node.suffrage.run() => continue,
                Ok(known) => known,
                Err(error) => {
                    match error.wrong_port() {
                        Some(wrong) => {
                            census.obstacles.push(format!("{wrong}; correct this node's list of peers"));
                        }
                        None => census.missing.push(format!("{name} is not there: {}", error.reason())),
                    }
                    continue;
                }
            };
            if is_formed(&known) {
                census.clustered.push(addr.to_owned());
            }
            let obstacle = why_not_restored_alike(&known, restored, key.as_deref());
            let obstacle = obstacle.or_else(|| why_not_free(&known, id, key.as_deref().filter(|_| is_etcds)));
            if let Some(obstacle) = obstacle {
                census.obstacles.push(format!("{name} {obstacle}"));
                continue;
            }
            if known.initial_cluster_key != key {
                census.strays.push(name.clone());
            }
            if is_etcds {
                known.bootstrap_addr = Some(addr.to_owned());
            }
            census.count(known, &name);
        }
        if census.begun.len() > 1 {
            let clusters = census.begun.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            census.obstacles.push(format!(
                "the members were let into different clusters, of which none was formed ({clusters}); start all of them with empty data folders"
            ));
        }
        census
    }

    /// Why the nodes of `census` do not form a cluster by themselves, and what to do; `None` if they do.
    pub fn why_not_formed(&self, census: &Census) -> Option<String> {
        let Census { missing, strays, obstacles, voters, .. } = census;
        if !obstacles.is_empty() {
            return Some([&obstacles[..], &missing[..]].concat().join("; "));
        }
        let (needed, all) = census.majority();
        let init = if self.node.config.restored_plan().is_some() {
            "restore the others again with an --initial-cluster of their own, and add it later by `etcdctl member add`"
                .to_owned()
        } else if self.node.config.etcd.is_some() {
            "start the others with an --initial-cluster of their own, and add it later by `etcdctl member add`"
                .to_owned()
        } else if voters.len() < needed {
            format!("run `kvorum init` once {needed} of the {all} nodes are up")
        } else {
            "run `kvorum init`".to_owned()
        };
        if !missing.is_empty() {
            let missing = missing.join("; ");
            Some(format!("{missing}. Start what is missing; or, only if the cluster is new, {init}"))
        } else if self.node.config.plan_key().is_none() {
            Some(format!(
                "no node of --join has a cluster, and this one is not on that list; to form one, {init}"
            ))
        } else if !strays.is_empty() {
            let strays = strays.join(" and ");
            Some(format!("{strays} got another --join than this node; give all the same list, or {init}"))
        } else {
            voters
                .is_empty()
                .then(|| "all nodes have --join-as learner, and a cluster needs a voter".to_owned())
        }
    }

    /// The addresses of this node's list at which another cluster than its own answers, each with that one.
    pub async fn other_clusters(&self) -> Vec<(String, String)> {
        let asked = self.others().into_iter().map(|it| async move {
            let known = self.probe(ANY_NODE, it.addr).await.ok().filter(is_formed)?;
            let other = known.cluster_id.filter(|other| Some(other) != self.node.cluster_id().as_ref())?;
            Some((it.addr.to_owned(), other))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// The nodes of the list, but for this one where the list shows which it is.
    fn others(&self) -> Vec<Listed<'_>> {
        let config = &self.node.config;
        let planned = config.etcd.iter().flat_map(|etcd| &etcd.plan).flat_map(|plan| &plan.members);
        let planned = planned.filter(|(id, _)| **id != self.node.id()).map(|(id, it)| Listed {
            id: Some(*id),
            name: format!("{} at {}", it.name, it.addr),
            addr: &it.addr,
        });
        let addrs: BTreeSet<_> = config.network.join.iter().collect();
        let joined = addrs.into_iter().filter(|addr| **addr != config.network.advertise_addr);
        planned
            .chain(joined.map(|addr| Listed { id: None, name: format!("the node at {addr}"), addr }))
            .collect()
    }

    /// The words for this node when it was let into `cluster` and has heard nothing of it since.
    pub(in crate::members) fn only_invited(&self, cluster: ClusterId) -> String {
        let anew = if self.node.data.restored_files().is_some() {
            "move its data folder away and restore the snapshot again, for the members that are left"
        } else {
            "start this node with an empty data folder"
        };
        format!(
            "node {} belongs to cluster {cluster}, and no leader has told it of the members yet; start the others. If that cluster was never formed because its founder is gone for good, {anew}",
            self.node.id()
        )
    }

    /// This node's introduction if it is free itself, and why not otherwise.
    async fn introduce_if_free(&self) -> Result<Introduction, String> {
        if let Some(cluster) = self.node.suffrage.claimed_by() {
            return Err(format!(
                "this node is a member of cluster {cluster} and has lost its data folder; a leader lets it in again once a majority of the other members runs"
            ));
        }
        let mut own = self.introduction(true).await.map_err(|error| error.to_string())?;
        if let Some(it) = self.node.data.belonging().filter(|it| own.initialized || it.adopted) {
            return Err(self.only_invited(it.cluster_id));
        }
        if let Some(plan) = self.node.config.etcd.as_ref().and_then(|etcd| etcd.plan.as_ref()) {
            // The folder keeps the id of its first start.
            let planned = plan.members.get(&own.node_id).ok_or_else(|| format!(
                "this node's data folder was made when --initial-cluster had other URLs for it, of which its id {} comes; start it with an empty one",
                own.node_id
            ))?;
            own.bootstrap_addr = Some(planned.addr.clone());
        }
        Ok(own)
    }
}

/// Whether the node that is `known` belongs to a cluster that has a log.
fn is_formed(known: &Introduction) -> bool {
    known.cluster_id.is_some() && (known.initialized || !known.join_granted)
}

/// Why the node that is `known` does not fit this one, which has the `restored` data and the plan's `key`, if
/// either of them was restored.
fn why_not_restored_alike(known: &Introduction, restored: Option<&str>, key: Option<&str>) -> Option<String> {
    let difference = match (restored, known.restored.as_deref()) {
        (None, Some(_)) if is_formed(known) => return None,
        (Some(_), _) if is_formed(known) => {
            let cluster = known.cluster_id.as_deref().unwrap_or_default();
            return Some(format!(
                "belongs to cluster {cluster}, which this restored node does not join: stop that member and restore it from the same snapshot; or, to give the restored data up, start this node with an empty data folder"
            ));
        }
        (Some(_), None) => "has no restored data, and this node has".to_owned(),
        (None, Some(_)) => "has restored data, and this node has none".to_owned(),
        (Some(own), Some(other)) if own != other => {
            format!("was restored to {other}, and this node to {own}")
        }
        (Some(_), Some(_)) if known.initial_cluster_key.as_deref() != key => {
            "was restored for another cluster".to_owned()
        }
        (None, None) | (Some(_), Some(_)) => return None,
    };
    Some(format!(
        "{difference}: restore the same snapshot into a new data folder on every member, with the same --initial-cluster and --initial-cluster-token"
    ))
}

/// Why the node that is `known` can't be a member of a new cluster, if so. etcd's list also says which `id`
/// and which plan's `key` it must have.
fn why_not_free(known: &Introduction, id: Option<NodeId>, key: Option<&str>) -> Option<String> {
    if let Some(cluster) = known.cluster_id.as_ref().filter(|_| is_formed(known)) {
        let advice = if id.is_some() {
            "if this node is one of its members, a leader lets it in again; if not, or if it is listed there under another id, which `etcdctl member remove` takes, add it with `etcdctl member add`; or start all members with empty data folders"
        } else {
            "this node joins that one as soon as it has a leader"
        };
        return Some(format!("belongs to cluster {cluster}, which was formed before: {advice}"));
    }
    if known.lost_data_dir {
        let why = "is a member of another cluster and has lost its data folder; a leader lets it in again, or stop \
                   the members that call it";
        return Some(why.to_owned());
    }
    if let Some(id) = id.filter(|id| *id != known.node_id) {
        return Some(format!(
            "is node {} and not {id}: another node is reached there, or its data folder was made when it had other URLs; correct --initial-cluster, or start it with an empty data folder",
            known.node_id
        ));
    }
    (key.is_some() && known.initial_cluster_key.as_deref() != key).then(|| {
        "was started for another cluster; --initial-cluster, --initial-cluster-token and --initial-cluster-state=new must be the same for all members"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn introduced(id: NodeId, more: &Value) -> Introduction {
        let mut known = json!({
            "node_id": id, "cluster_id": null, "initialized": false, "feature_level": 2,
            "incarnation": format!("run of {id}"), "initial_cluster_key": "k", "bootstrap_addr": format!("kv{id}:1"),
        });
        known.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        serde_json::from_value(known).unwrap()
    }

    #[test]
    fn only_a_member_that_nobody_else_counts_on_is_free() {
        let obstacle = |more: Value| why_not_free(&introduced(1, &more), Some(1), Some("k"));
        assert_eq!(obstacle(json!({})), None);
        assert_eq!(obstacle(json!({ "cluster_id": "7", "join_granted": true })), None);
        for (more, expected) in [
            (json!({ "cluster_id": "7" }), "belongs to cluster 7"),
            (json!({ "cluster_id": "7", "initialized": true }), "belongs to cluster 7"),
            (json!({ "lost_data_dir": true }), "has lost its data folder"),
            (json!({ "node_id": 2 }), "is node 2 and not 1"),
            (json!({ "initial_cluster_key": "l" }), "was started for another cluster"),
            (json!({ "initial_cluster_key": null }), "was started for another cluster"),
        ] {
            let found = obstacle(more).unwrap();
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn a_restored_member_fits_only_those_that_were_restored_alike() {
        for (own, more, expected) in [
            (None, json!({}), None),
            (Some("a"), json!({ "restored": "a" }), None),
            (Some("a"), json!({ "restored": "a", "cluster_id": "7", "join_granted": true }), None),
            (None, json!({ "restored": "a", "cluster_id": "7" }), None),
            (Some("a"), json!({ "restored": "a", "cluster_id": "7" }), Some("belongs to cluster 7")),
            (Some("a"), json!({ "restored": "b" }), Some("was restored to b, and this node to a")),
            (
                Some("a"),
                json!({ "restored": "a", "initial_cluster_key": "l" }),
                Some("was restored for another cluster"),
            ),
            (Some("a"), json!({}), Some("has no restored data, and this node has")),
            (None, json!({ "restored": "a" }), Some("has restored data, and this node has none")),
        ] {
            let found = why_not_restored_alike(&introduced(1, &more), own, Some("k"));
            assert_eq!(found.is_some(), expected.is_some(), "{more}: {found:?}");
            assert!(found.unwrap_or_default().starts_with(expected.unwrap_or_default()), "{more}");
        }
    }

    #[test]
    fn the_lowest_voter_founds_unless_another_bootstrap_started_and_nobody_takes_over_from_one_that_is_missing()
     {
        let mut census = Census::default();
        census.count(introduced(1, &json!({ "bootstrap_addr": null })), "a learner");
        census.count(introduced(2, &json!({})), "b");
        census.count(introduced(2, &json!({})), "b by another name");
        census.count(introduced(4, &json!({ "cluster_id": "0000000000000007" })), "d");
        assert_eq!(
            (census.founder(), census.majority(), census.resumed()),
            (Some(2), (2, 2), Some(ClusterId(7)))
        );

        let mut partial = Census { missing: vec!["c".to_owned()], ..census.clone() };
        assert_eq!((partial.majority(), partial.resumed()), ((2, 3), None));

        census.count(
            introduced(3, &json!({ "cluster_id": "0000000000000007", "bootstrap_started": true })),
            "c",
        );
        assert_eq!((census.founder(), census.obstacles.len()), (Some(3), 0));

        partial.count(introduced(2, &json!({ "incarnation": "another" })), "e");
        assert!(partial.obstacles[0].starts_with("e has the id 2, and so has another node"));
    }
}
