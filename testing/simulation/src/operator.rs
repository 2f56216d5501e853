//! An impatient operator, who replaces members as soon as the last response or the member list allows.
//!
//! The operator does nothing that would lose quorum in etcd: a member is destroyed only while at least three voters are
//! listed, and all of them as started.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use kvorum::service::{Caller, ClusterMember, Consistency};
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use kvorum_torture::rng::SeededRng;
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::{Cluster, call};
use crate::{net, trace};

/// How long the operator keeps trying. Other faults may keep the cluster from serving.
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What the operators of a run have requested.
#[derive(Default)]
pub(crate) struct Requests {
    /// The nodes that anyone has tried to add as voters.
    pub(crate) attempted: RefCell<BTreeSet<NodeId>>,
    /// The nodes whose addition as a voter was acknowledged, and that nobody has tried to remove or demote since.
    added: RefCell<BTreeSet<NodeId>>,
    /// The nodes of other changes with an unknown outcome, which may take effect at any time.
    in_doubt: RefCell<BTreeSet<NodeId>>,
}

impl Requests {
    /// Records a request that may have changed the roles of `nodes`. It has no `result` if no response came.
    pub(crate) fn record(&self, nodes: &[NodeId], result: Option<&Result<(), Error>>) {
        self.added.borrow_mut().retain(|node| !nodes.contains(node));
        if !matches!(
            result,
            Some(Ok(()) | Err(Error::Conflict { .. } | Error::NotFound(_) | Error::Invalid(_)))
        ) {
            self.in_doubt.borrow_mut().extend(nodes);
        }
    }

    /// Returns the nodes that must become voters.
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        &*self.added.borrow() - &*self.in_doubt.borrow()
    }
}

/// Makes a series of changes. Returns false if a member that was wiped has not been refilled.
pub(crate) async fn run(cluster: &Cluster, rng: &mut SeededRng) -> bool {
    let changes = 2 + rng.below(3);
    let mut operator = Operator { cluster, rng, deadline: Instant::now() + TIMEOUT, wiped: None };
    for _ in 0..changes {
        if operator.change().await.is_none() {
            break;
        }
    }
    operator.wiped.is_none()
}

/// Its methods return `None` once it has given up.
struct Operator<'a> {
    cluster: &'a Cluster,
    rng: &'a mut SeededRng,
    deadline: Instant,
    /// The member that has lost its data, until it is removed or refilled.
    wiped: Option<NodeId>,
}

impl Operator<'_> {
    async fn change(&mut self) -> Option<()> {
        let members = self.wait_for(|members| members.iter().all(|it| it.is_started)).await?;
        let voters: Vec<_> = members.iter().filter(|it| !it.is_learner).map(|it| it.id).collect();
        let spare = self.cluster.all().into_iter().find(|node| find(&members, *node).is_none());
        if voters.len() < 3 || !self.cluster.requests.in_doubt.borrow().is_empty() {
            return self.add(spare?).await;
        }
        let old = *self.rng.pick(&voters);
        let new = spare.filter(|_| self.rng.chance(50));
        if let Some(new) = new.filter(|_| self.rng.chance(30)) {
            self.add(new).await?;
            return self.remove(old).await;
        }

        self.destroy(old).await?;
        let removed = async {
            if let Some(new) = new {
                self.add(new).await?;
                sleep(self.rng.millis(0, 2_000)).await;
            }
            self.remove(old).await
        };
        let removed = removed.await;
        self.wiped.take_if(|_| removed.is_some());
        self.restart(old).await;
        if removed.is_none() || new.is_some() {
            return removed;
        }
        self.add(old).await?;
        sleep(self.rng.millis(0, 300)).await;
        match self.rng.below(4) {
            0 if self.cluster.requests.in_doubt.borrow().is_empty() => self.wipe(old).await,
            1 => {
                self.remove(old).await?;
                self.add(old).await
            }
            _ => Some(()),
        }
    }

    /// Restarts a new member with an empty data directory, around the time of its promotion.
    async fn wipe(&mut self, node: NodeId) -> Option<()> {
        self.destroy(node).await?;
        self.restart(node).await;
        // If it had been promoted, the member list does not show its refill.
        let cluster = self.cluster;
        self.wait_for(|_| cluster.has_caught_up(node)).await?;
        self.wiped.take().map(drop)
    }

    async fn destroy(&mut self, node: NodeId) -> Option<()> {
        self.wiped = Some(self.cluster.try_claim(node).then_some(node)?);
        trace::record(|| format!("operator: wiping {node}"));
        self.cluster.wipe(node).await;
        Some(())
    }

    async fn restart(&self, node: NodeId) {
        self.cluster.start(node).await;
        self.cluster.release(node);
    }

    /// Adds `node` as a voter, through etcd's API or Kvorum's.
    async fn add(&mut self, node: NodeId) -> Option<()> {
        self.cluster.requests.attempted.borrow_mut().insert(node);
        loop {
            let (addr, is_pending) = (net::addr(node), self.rng.chance(50));
            let add = async move |it: Caller| {
                if is_pending {
                    it.add_unstarted_member(vec![format!("http://{addr}")], true).await.map(drop)
                } else {
                    it.add_member(Some(node), addr, true).await.map(drop)
                }
            };
            let result = self.send(add).await;
            trace::record(|| format!("operator: adding {node} -> {result:?}"));
            if matches!(result, Some(Ok(()))) || find(&self.wait_for(|_| true).await?, node).is_some() {
                self.cluster.requests.added.borrow_mut().insert(node);
                return Some(());
            }
        }
    }

    async fn remove(&mut self, node: NodeId) -> Option<()> {
        // A pending member has another ID.
        while let Some(id) = find(&self.wait_for(|_| true).await?, node).map(|it| it.id) {
            let result = self.send(async move |it| it.remove_member(id, false).await).await;
            trace::record(|| format!("operator: removing {node} -> {result:?}"));
            self.cluster.requests.record(&[node], result.as_ref());
            if matches!(result, Some(Ok(()))) {
                break;
            }
        }
        Some(())
    }

    /// Returns the member list once it satisfies `condition`.
    async fn wait_for(&mut self, condition: impl Fn(&[ClusterMember]) -> bool) -> Option<Vec<ClusterMember>> {
        while Instant::now() < self.deadline {
            sleep(POLL_INTERVAL).await;
            match self.send(async |it| it.member_list(Consistency::Linearizable).await).await {
                Some(Ok(members)) if condition(&members) => return Some(members),
                _ => {}
            }
        }
        None
    }

    /// Sends `request` to any member, and returns its response if one comes.
    async fn send<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &mut self,
        request: impl FnOnce(Caller) -> F + Send + 'static,
    ) -> Option<Result<T, Error>> {
        let nodes = Some(self.cluster.serving()).filter(|nodes| !nodes.is_empty())?;
        let sent = call(self.cluster, *self.rng.pick(&nodes), async |it| Ok(request(it).await));
        timeout_at(self.deadline, sent).await.ok()?.ok()
    }
}

pub(crate) fn find(members: &[ClusterMember], node: NodeId) -> Option<&ClusterMember> {
    members.iter().find(|member| member.is_at(&net::addr(node)))
}
