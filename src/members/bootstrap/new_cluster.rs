//! Founding: one node makes a new cluster, by itself after a census or because a person says so by `init`.
//!
//! That node is the one with the lowest id, and `init` anywhere else is passed on to it. If it ends half way,
//! its next run goes on with the cluster that it had begun, also if its folder is gone by then: the others
//! know which one that was. A folder of `kvorum restore` makes a cluster by itself, so among etcd's members
//! only one may begin with it.
//!
//! The founder's state holds the data and names the members already if etcd's tools have restored them all
//! (`backups/offline/take_over.rs`). It invites the others, joins last, and sends them that state once they
//! have elected it. They can't stand before they have it, so no leader is without it.
//!
//! A cluster has a random 64-bit id. Each first member writes it into its `IDENTITY` before Raft is
//! initialised, and refuses every other cluster from then on.

use std::collections::BTreeMap;

use openraft::errors::{InitializeError, RaftError};

use super::discovery::Census;
use crate::error::Error;
use crate::members::Members;
use crate::members::handshake::unreachable;
use crate::members::learners::check_member;
use crate::openraft_network::forward::ManageRequest;
use crate::store::data_dir::{ClusterId, DataDirError};
use crate::{Member, NodeId};

impl Members {
    /// Makes a new cluster because a person says so: of the `given` members, or else of this node and those
    /// of its list that are there.
    ///
    /// # Errors
    /// [`Error::Conflict`] when this node or one of its list belongs to a cluster, or no majority of the list
    /// is there; [`Error::Invalid`] when the members make no sense.
    pub(crate) async fn init(&self, given: Vec<(NodeId, String)>) -> Result<(), Error> {
        self.refuse_if_taken().await?;
        if self.node.config.restored_plan().is_some() {
            let message = "this node was restored, and forms its cluster once all members run with the same data; its log says who is missing";
            return Err(Error::Conflict { code: "already_initialized", message: message.to_owned() });
        }
        let census = self.census().await;
        if !census.obstacles.is_empty() {
            return Err(Error::Conflict {
                code: "already_initialized",
                message: census.obstacles.join("; "),
            });
        }
        let (founder, members) = if given.is_empty() {
            (census.founder(), census.voters.clone())
        } else {
            let begun = self.begun();
            let checked = self.check_first_members(given.clone(), begun).await?;
            let lowest = checked.keys().next().copied().filter(|_| begun.is_none());
            (lowest, checked.into_iter().map(|(id, member)| (id, member.addr)).collect())
        };
        let (needed, all) = census.majority();
        // Other nodes don't count: the rest of the list could do without them.
        let count = census.voters.keys().filter(|id| members.contains_key(id)).count();
        if count < needed {
            let missing: String = census.missing.iter().flat_map(|node| [node, "; "]).collect();
            return Err(Error::Conflict {
                code: "no_quorum",
                message: format!(
                    "{missing}a new cluster needs {needed} of the {all} nodes on this node's list, or the others could form a second one. Start more of them; for a cluster of this node alone, start it without --join"
                ),
            });
        }
        match founder.filter(|id| *id != self.node.id()).and_then(|id| members.get_key_value(&id)) {
            Some((id, addr)) => {
                self.manage_there(&ManageRequest::Init { members: given }, *id, addr).await?;
                if members.contains_key(&self.node.id()) {
                    self.await_first_entry().await;
                }
                Ok(())
            }
            None => self.found(members, &census).await,
        }
    }

    /// Makes a cluster of all nodes of `census`, whose founder this node is.
    ///
    /// # Errors
    /// When one of them is gone or taken by now. It can be tried again.
    pub async fn found_by(&self, census: &Census) -> Result<(), Error> {
        self.found(census.voters.clone(), census).await
    }

    fn already(&self) -> Error {
        Error::Conflict {
            code: "already_initialized",
            message: format!(
                "node {} already belongs to a cluster; `kvorum status` shows it, and `kvorum member add` (POST /add-learner) adds nodes",
                self.node.id()
            ),
        }
    }

    async fn refuse_if_taken(&self) -> Result<(), Error> {
        if self.node.is_initialized().await? {
            return Err(self.already());
        }
        if let Some(it) = self.node.data.belonging().filter(|it| it.adopted) {
            return Err(Error::Conflict {
                code: "already_initialized",
                message: self.only_invited(it.cluster_id),
            });
        }
        let Some(cluster) = self.node.suffrage.claimed_by() else { return Ok(()) };
        Err(Error::Conflict {
            code: "already_initialized",
            message: format!(
                "node {} is a member of cluster {cluster} and has lost its data folder; start the other members, and a leader lets it in. For another cluster, stop the members that call it and wait 30 seconds, or give it an id of its own",
                self.node.id()
            ),
        })
    }

    /// The cluster that an earlier attempt of this node has begun.
    fn begun(&self) -> Option<ClusterId> {
        self.node.data.belonging().map(|it| it.cluster_id).or(self.founding.get().copied())
    }

    async fn found(&self, members: BTreeMap<NodeId, String>, census: &Census) -> Result<(), Error> {
        let mine = self.node.id();
        let _one_at_a_time = self.changing.lock().await;
        self.refuse_if_taken().await?;
        // An earlier attempt may have ended between the steps below: it is taken up again.
        let begun = self.begun().or(census.resumed().filter(|_| census.founder() == Some(mine)));
        let members = self.check_first_members(members.into_iter().collect(), begun).await?;
        let cluster_id =
            begun.map_or_else(ClusterId::random, Ok).map_err(|error| self.node.internal(error))?;
        let cluster_id = *self.founding.get_or_init(|| cluster_id);
        let restored = self.node.config.restored_data();
        let is_restored = restored.is_some();
        if is_restored && !self.node.data.refounds() {
            let message = "this node was restored, and another member was to found its cluster; restore all members again";
            return Err(Error::Invalid(message.to_owned()));
        }
        // In the order of their ids: of two attempts at once, one comes first to the first
        // node, and the other ends there. A restored founder is a member from its own step on.
        let mut order: Vec<_> = members.iter().collect();
        order.sort_by_key(|(id, _)| is_restored && **id == mine);
        for (id, member) in order {
            if *id == mine {
                self.node.data.found(cluster_id).map_err(|error| {
                    let is_founded = matches!(error, DataDirError::OtherCluster { .. });
                    if is_founded { self.already() } else { self.node.internal(error) }
                })?;
            } else {
                let known = self.probe(*id, &member.addr).await.map_err(|error| unreachable(*id, &error))?;
                if known.restored.as_deref() != restored {
                    let advice = "restore the same snapshot on all members, or on none";
                    return Err(Error::Invalid(format!("node {id} has other data than this one; {advice}")));
                }
                self.invite(&known, &member.addr, cluster_id, None).await?;
            }
        }
        if is_restored {
            self.node.suffrage.tell_raft();
        } else {
            self.node.raft.initialize(members).await.map_err(|error| match error {
                RaftError::APIError(InitializeError::NotAllowed(_)) => self.already(),
                RaftError::APIError(InitializeError::NotInMembers(error)) => {
                    Error::Invalid(error.to_string())
                }
                RaftError::Fatal(fatal) => self.node.internal(fatal),
            })?;
        }
        tracing::info!(%cluster_id, "initialized a new cluster");
        self.await_first_entry().await;
        Ok(())
    }

    /// Waits so that the next call finds a leader, and a majority knows who the members are: the others,
    /// which were only invited, could do nothing if the founder lost its folder now. Without a majority the
    /// cluster is initialized all the same.
    async fn await_first_entry(&self) {
        let (mut view, mut applied) = (self.consensus.view.clone(), self.node.store.watch_applied());
        let settled = async {
            let _ = view.wait_for(|view| view.leader.is_some()).await;
            // The leader's first entry, which comes after the one that names the members.
            let _ = applied.wait_for(|applied| *applied > 0).await;
        };
        let _ = tokio::time::timeout(self.node.patience(), settled).await;
    }

    /// The members of the cluster to be founded, which may have been `begun` before.
    async fn check_first_members(
        &self,
        members: Vec<(NodeId, String)>,
        begun: Option<ClusterId>,
    ) -> Result<BTreeMap<NodeId, Member>, Error> {
        let mine = self.node.id();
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
        if let Some(own) = checked.get(&mine).filter(|own| own.addr != self.node.addrs.advertise) {
            self.reject_wrong_port(&own.addr).await?;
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
