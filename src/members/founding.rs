//! How members form a cluster that were all told of each other when they were started.
//!
//! `init` is for an operator, who knows that the nodes are new. Here nobody knows it: the same list comes
//! with each start, also after years, and to a node that has lost its folder. So a cluster is made only when
//! all members of the list are there and say that they belong to none, and nobody has called any of them as
//! a member for a while. A majority would not do: the nodes that are missing may hold all that was ever
//! written, and those that are there may have forgotten it.
//!
//! One member makes the cluster, which all know by its id. If it ends half way, its next run goes on with the
//! cluster that it had begun, also if its folder is gone by then: the others know which one that was.
//!
//! That member is the one with the lowest id. All must have been started with the same list, and the while is
//! two election timeouts: as long as a cluster without a leader may take to call each member that it misses.
//! A folder with restored data makes a cluster by itself, so only this member may begin with one.
//!
//! Either way a cluster has a random 64-bit id. Each founder writes it into its `IDENTITY` before Raft is
//! initialised, and refuses every other cluster from then on.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use openraft::errors::{InitializeError, RaftError};

use super::Members;
use super::greeting::{Introduction, unreachable};
use super::learners::check_member;
use crate::config::{Founder, Plan};
use crate::error::Error;
use crate::openraft_network::transport::ANY_NODE;
use crate::store::data_dir::{ClusterId, DataDirError};
use crate::{Member, NodeId};

/// All members of a plan, none of which belongs to a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gathering {
    /// The runs of the members: a restart makes it another gathering.
    runs: BTreeSet<String>,
    /// The cluster that an earlier run of the founder has begun to make.
    begun: Option<ClusterId>,
}

impl Members {
    /// Asks all members of `plan`, of which this node is one, whether a cluster can be made of them.
    ///
    /// # Errors
    /// All obstacles, each with what to do about it.
    pub async fn gather(&self, plan: &Plan) -> Result<Gathering, Vec<String>> {
        self.check_own_freedom(plan).await.map_err(|obstacle| vec![obstacle])?;
        let others = plan.members.iter().filter(|(id, _)| **id != self.node.id());
        // Whoever is there: one with another id can say more than that it has another one.
        let asked =
            others.map(|(id, other)| async move { (*id, other, self.probe(ANY_NODE, &other.addr).await) });
        let (mut runs, mut obstacles) = (BTreeSet::from([self.node.suffrage.run().to_owned()]), Vec::new());
        let mut begun: BTreeSet<_> = self.node.cluster_id().into_iter().collect();
        for (id, Founder { name, addr }, answer) in join_all(asked).await {
            match answer {
                Ok(known) => {
                    if let Some(obstacle) = why_not_free(id, &known, plan) {
                        obstacles.push(format!("{name} at {addr} {obstacle}"));
                    } else {
                        runs.insert(known.run);
                        begun.extend(known.cluster_id);
                    }
                }
                Err(error) => obstacles.push(format!("{name} at {addr} is not there: {}", error.reason())),
            }
        }
        if begun.len() > 1 {
            let clusters = begun.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            obstacles.push(format!(
                "the members were let into different clusters, of which none was formed ({clusters}); start all of them with empty data folders"
            ));
        }
        if !obstacles.is_empty() {
            return Err(obstacles);
        }
        Ok(Gathering { runs, begun: begun.first().and_then(|cluster| cluster.parse().ok()) })
    }

    /// Makes the cluster of `plan` of members that have just [gathered](Self::gather).
    ///
    /// # Errors
    /// When one of them is gone or taken by now. It can be tried again.
    pub async fn found(&self, plan: &Plan, gathering: &Gathering) -> Result<(), Error> {
        if let Some(cluster) = gathering.begun {
            // Only the first of them counts: it is the same one if this run has begun with any.
            let _ = self.founding.set(cluster);
        }
        self.init(plan.members.iter().map(|(id, founder)| (*id, founder.addr.clone())).collect()).await
    }

    /// Refuses if this node itself belongs to a cluster, or should, or is none of the members.
    async fn check_own_freedom(&self, plan: &Plan) -> Result<(), String> {
        if let Some(cluster) = self.node.suffrage.claimed_by() {
            return Err(format!(
                "this node is a member of cluster {cluster} and has lost its data folder; a leader lets it in again once a majority of the other members runs"
            ));
        }
        let is_initialized = self.node.is_initialized().await.map_err(|error| error.to_string())?;
        match self.node.data.belonging().filter(|it| is_initialized || it.adopted) {
            Some(it) => Err(format!(
                "this node belongs to cluster {}, and no leader has told it of the members yet; start the others",
                it.cluster_id
            )),
            // The folder keeps the id of its first start.
            None if !plan.members.contains_key(&self.node.id()) => Err(format!(
                "this node's data folder was made when --initial-cluster had other URLs for it, of which its id {} comes; start it with an empty one",
                self.node.id()
            )),
            None => Ok(()),
        }
    }

    /// Makes this node, or the given ones together, a new cluster.
    ///
    /// # Errors
    /// [`Error::Conflict`] when this node already belongs to a cluster,
    /// [`Error::Invalid`] when the members make no sense.
    pub(crate) async fn init(&self, members: Vec<(NodeId, String)>) -> Result<(), Error> {
        let mine = self.node.id();
        let already = || Error::Conflict {
            code: "already_initialized",
            message: format!("node {mine} already belongs to a cluster; to add nodes use /add-learner"),
        };
        let _one_at_a_time = self.changing.lock().await;
        if self.node.is_initialized().await? || self.node.data.belonging().is_some_and(|it| it.adopted) {
            return Err(already());
        }
        if let Some(cluster) = self.node.suffrage.claimed_by() {
            return Err(Error::Conflict {
                code: "already_initialized",
                message: format!(
                    "node {mine} is a member of cluster {cluster} and has lost its data folder; start the other members, and a leader lets it in. For another cluster, stop the members that call it and wait 30 seconds, or give it an id of its own"
                ),
            });
        }
        // An earlier attempt may have ended between the steps below: it is taken up again.
        let founding = &self.founding;
        let begun = self.node.data.belonging().map(|it| it.cluster_id).or(founding.get().copied());
        let members = self.check_first_members(members, begun).await?;
        let cluster_id =
            begun.map_or_else(ClusterId::random, Ok).map_err(|error| self.node.internal(error))?;
        let cluster_id = *founding.get_or_init(|| cluster_id);
        // In the order of their ids: of two attempts at once, one comes first to the first
        // node, and the other ends there.
        for (id, member) in &members {
            if *id == mine {
                self.node.data.found(cluster_id).map_err(|error| {
                    let is_founded = matches!(error, DataDirError::OtherCluster { .. });
                    if is_founded { already() } else { self.node.internal(error) }
                })?;
            } else {
                let known = self.probe(*id, &member.addr).await.map_err(|error| unreachable(*id, &error))?;
                self.invite(&known, &member.addr, cluster_id, None).await?;
            }
        }
        match self.node.raft.initialize(members).await {
            Ok(()) => {}
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => return Err(already()),
            Err(RaftError::APIError(InitializeError::NotInMembers(error))) => {
                return Err(Error::Invalid(error.to_string()));
            }
            Err(RaftError::Fatal(fatal)) => return Err(self.node.internal(fatal)),
        }
        tracing::info!(%cluster_id, "initialized a new cluster");
        // So that the next call finds a leader, and a majority knows who the members are: the
        // others, which were only invited, could do nothing if this node lost its folder now.
        // Without a majority the cluster is initialized all the same.
        let (mut view, mut applied) = (self.consensus.view.clone(), self.node.store.watch_applied());
        let settled = async {
            let _ = view.wait_for(|view| view.leader.is_some()).await;
            // The leader's first entry, which comes after the one that names the members.
            let _ = applied.wait_for(|applied| *applied > 0).await;
        };
        let _ = tokio::time::timeout(self.node.patience(), settled).await;
        Ok(())
    }

    /// The members of the cluster to be founded, which may have been `begun` before.
    async fn check_first_members(
        &self,
        members: Vec<(NodeId, String)>,
        begun: Option<ClusterId>,
    ) -> Result<BTreeMap<NodeId, Member>, Error> {
        let mine = self.node.id();
        if members.is_empty() {
            let addr = self.node.addrs.advertise.clone();
            return Ok(BTreeMap::from([(mine, Member { addr })]));
        }
        let mut checked = BTreeMap::new();
        for (id, addr) in members {
            check_member(id, &addr)?;
            if checked.values().any(|member: &Member| member.addr == addr) {
                return Err(Error::Invalid(format!("the address {addr} is given twice")));
            }
            if checked.insert(id, Member { addr }).is_some() {
                return Err(Error::Invalid(format!("node {id} is given twice")));
            }
        }
        if !checked.contains_key(&mine) {
            return Err(Error::Invalid(format!(
                "this is node {mine}, and it is not among the given members"
            )));
        }
        for (id, member) in checked.iter().filter(|(id, _)| **id != mine) {
            let introduction =
                self.probe(*id, &member.addr).await.map_err(|error| unreachable(*id, &error))?;
            let begun = begun.map(|cluster_id| cluster_id.to_string());
            if introduction.initialized
                || (introduction.cluster_id.is_some() && introduction.cluster_id != begun)
            {
                return Err(Error::Conflict {
                    code: "already_initialized",
                    message: format!("node {id} at {} already belongs to a cluster", member.addr),
                });
            }
        }
        Ok(checked)
    }
}

/// Why the node that is `known` can't be the member `id` of a new cluster, if so.
fn why_not_free(id: NodeId, known: &Introduction, plan: &Plan) -> Option<String> {
    if let Some(cluster) = known.cluster_id.as_ref().filter(|_| known.initialized || !known.is_invited) {
        return Some(format!(
            "belongs to cluster {cluster}, which was formed before: if this node is one of its members, a leader lets it in again; if not, or if it is listed there under another id, which `etcdctl member remove` takes, add it with `etcdctl member add`; or start all members with empty data folders"
        ));
    }
    if known.is_missed {
        let why = "is a member of another cluster and has lost its data folder; a leader lets it in again, or stop \
                   the members that call it";
        return Some(why.to_owned());
    }
    if known.node_id != id {
        return Some(format!(
            "is node {} and not {id}: another node is reached there, or its data folder was made when it had other URLs; correct --initial-cluster, or start it with an empty data folder",
            known.node_id
        ));
    }
    (known.plan.as_ref() != Some(&plan.key)).then(|| {
        "was started for another cluster; --initial-cluster, --initial-cluster-token and --initial-cluster-state=new must be the same for all members"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_member_that_nobody_else_counts_on_is_free() {
        let plan = Plan { members: BTreeMap::new(), key: "k".to_owned() };
        let obstacle = |more: serde_json::Value| {
            let mut known = json!({
                "node_id": 1, "cluster_id": null, "initialized": false, "feature_level": 2, "run": "r", "plan": "k",
            });
            known.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            why_not_free(1, &serde_json::from_value(known).unwrap(), &plan)
        };
        assert_eq!(obstacle(json!({})), None);
        assert_eq!(obstacle(json!({ "cluster_id": "7", "is_invited": true })), None);
        for (more, expected) in [
            (json!({ "cluster_id": "7" }), "belongs to cluster 7"),
            (json!({ "cluster_id": "7", "initialized": true }), "belongs to cluster 7"),
            (json!({ "is_missed": true }), "has lost its data folder"),
            (json!({ "node_id": 2 }), "is node 2 and not 1"),
            (json!({ "plan": "l" }), "was started for another cluster"),
            (json!({ "plan": null }), "was started for another cluster"),
        ] {
            let found = obstacle(more).unwrap();
            assert!(found.contains(expected), "{found}");
        }
    }
}
