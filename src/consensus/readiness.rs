//! The readiness of this node: whether a linearizable read would be answered here now.
//!
//! One task finds out, for all who want to know. It asks the leader what is committed, which
//! answers if a majority has followed it lately, waits until that is applied here, and looks
//! whether the leader's heartbeats arrive, for the way to the leader may be open while the way
//! back is not. Metrics, the status and streams go by what it found last. Probes have it look
//! again, and then do what a read does.
//!
//! Openraft names as the leader who led last, also when nobody follows that one any more. Here
//! a node has a leader as long as one is confirmed.
//!
//! The task looks about once a second, and sends the voters no message for it.

mod logging;
mod state;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use openraft::async_runtime::Instant as _;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::logging::Chronicle;
use self::state::Standing;
use super::raft_status::{View, why_no_leader};
use super::read_index::ReadIndex;
use crate::error::Error;
use crate::openraft_network::Suffrage;
use crate::openraft_network::forward::ForwardError;
use crate::raft_types::look_at;
use crate::tasks::Handle;
use crate::{NodeId, Raft, Vote};

/// How long a look may take. A read that takes longer is no service.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);
/// Pause between looks while the node is ready.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause between looks while it is not.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
/// How many heartbeats in a row may be missed.
const MISSED_HEARTBEATS: u32 = 10;
/// Pause between questions for the last heartbeat.
const POLL: Duration = Duration::from_millis(20);
/// How long a node may be without a leader before streams end; elections are shorter.
const LOST_AFTER: Duration = Duration::from_secs(3);

/// How a node has stood to its cluster for some time, from good to bad.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contact {
    /// It has a leader.
    Kept,
    /// No leader is confirmed.
    Leaderless,
    /// The others go on without it.
    LeftOut,
}

#[derive(Debug, Clone)]
struct Look {
    standing: Standing,
    /// The vote that this node followed meanwhile.
    vote: Vote,
    began: Instant,
}

/// The finding of the latest look; clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Readiness {
    node: NodeId,
    looks: watch::Receiver<Look>,
    /// Apart from the looks, for it changes rarely and very many streams wait for it.
    pub(super) contact: watch::Receiver<Contact>,
    wanted: Arc<Notify>,
    view: watch::Receiver<View>,
}

/// The parts that looks are made with.
pub(super) struct Lookout {
    pub(super) node: NodeId,
    /// The address at which others are to call this node.
    pub(super) advertised: String,
    pub(super) raft: Raft,
    pub(super) read_index: ReadIndex,
    pub(super) suffrage: Suffrage,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) view: watch::Receiver<View>,
    pub(super) heartbeat_interval: Duration,
    pub(super) started: Instant,
}

impl Readiness {
    /// Begins to look; it ends with Raft.
    pub(super) fn start(lookout: Lookout, runtime: &Handle) -> Self {
        let (node, view) = (lookout.node, lookout.view.clone());
        let standing = Standing::NoLeader("the node has just started".to_owned());
        let first = Look { standing, vote: view.borrow().vote, began: lookout.started };
        let (sender, looks) = watch::channel(first);
        let (contact_sender, contact) = watch::channel(Contact::Kept);
        let wanted = Arc::new(Notify::new());
        runtime.spawn(lookout.run(sender, contact_sender, Arc::clone(&wanted)));
        Self { node, looks, contact, wanted, view }
    }

    /// The leader, unless it is known to lead no longer or to have lost this node. One that was
    /// elected or heard of for the first time since the latest look has just been confirmed.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        // One after the other: whoever held both could wait for himself by way of a writer.
        let (vote, has_leader) = {
            let look = self.looks.borrow();
            (look.vote, look.standing.has_leader())
        };
        let view = self.view.borrow();
        view.leader.filter(|_| has_leader || view.vote != vote)
    }

    /// Why the node was not ready at the latest look.
    pub(super) fn trouble(&self) -> Option<String> {
        self.looks.borrow().standing.trouble(self.node)
    }

    /// Refuses what others can serve and this node can't.
    pub(super) fn refuse_if_left_out(&self) -> Result<(), Error> {
        self.refuse_if(|standing| matches!(standing, Standing::Unreached(_) | Standing::Removed))
    }

    /// Refuses what a node answers by itself: one that was removed would do so for ever, from
    /// what it knew then.
    pub(super) fn refuse_if_removed(&self) -> Result<(), Error> {
        self.refuse_if(|standing| *standing == Standing::Removed)
    }

    fn refuse_if(&self, is_bad: impl FnOnce(&Standing) -> bool) -> Result<(), Error> {
        let vote = self.view.borrow().vote;
        let look = self.looks.borrow();
        // Another leader may do better.
        if !is_bad(&look.standing) || look.vote != vote {
            return Ok(());
        }
        let reason = look.standing.trouble(self.node).unwrap_or_default();
        Err(Error::unavailable(reason))
    }

    /// The finding of the next look, which is that of all who ask meanwhile. One that is under way
    /// may have begun before what the caller wants to know of.
    pub(super) async fn now(&self) -> Standing {
        let asked = Instant::now();
        let mut looks = self.looks.clone();
        self.wanted.notify_one();
        let next = looks.wait_for(|look| look.began >= asked);
        match tokio::time::timeout(3 * PATIENCE, next).await {
            Ok(Ok(look)) => look.standing.clone(),
            Ok(Err(_)) => Standing::NoLeader("the node is stopping".to_owned()),
            Err(_) => Standing::NoLeader("the leader is changing".to_owned()),
        }
    }
}

impl Lookout {
    async fn run(self, looks: watch::Sender<Look>, contact: watch::Sender<Contact>, wanted: Arc<Notify>) {
        let mut view = self.view.clone();
        let mut served = self.started;
        let mut chronicle = Chronicle::new(self.node, self.advertised.clone());
        loop {
            let now = view.borrow_and_update().clone();
            chronicle.tell_members(&now.membership);
            let began = Instant::now();
            let was_removed = looks.borrow().standing == Standing::Removed;
            let standing = tokio::select! {
                biased;
                changed = view.changed() => match changed {
                    // The answer of a leader says nothing once there is another.
                    Ok(()) => continue,
                    Err(_) => return,
                },
                standing = self.look(&now, was_removed) => standing,
            };
            let ended = Instant::now();
            chronicle.tell_standing(&standing, &now, ended.duration_since(served));
            if standing.has_leader() {
                served = ended;
            }
            let kept = match standing {
                // Its watchers would stay silent for ever, at revisions that are not the cluster's.
                _ if self.suffrage.refuse_if_diverged().is_err() => Contact::LeftOut,
                _ if ended.duration_since(served) < LOST_AFTER => Contact::Kept,
                Standing::Unreached(_) | Standing::Removed => Contact::LeftOut,
                Standing::Ready | Standing::Behind { .. } | Standing::NoLeader(_) => Contact::Leaderless,
            };
            contact.send_if_modified(|contact| std::mem::replace(contact, kept) != kept);
            let pause = if standing == Standing::Ready { PAUSE } else { SHORT_PAUSE };
            looks.send_replace(Look { standing, vote: now.vote, began });
            tokio::select! {
                biased;
                changed = view.changed() => if changed.is_err() { return },
                () = wanted.notified() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Finds out how this node stands to the leader of `view`.
    async fn look(&self, view: &View, was_removed: bool) -> Standing {
        let deadline = Instant::now() + PATIENCE;
        let Some(leader) = view.leader else {
            // A node that was removed is one until a leader speaks to it again.
            let is_removed = was_removed || self.is_no_member_elsewhere(view).await;
            let reason = || why_no_leader(view, self.node);
            return if is_removed { Standing::Removed } else { Standing::NoLeader(reason()) };
        };
        let behind = |committed| Standing::Behind { applied: *self.applied.borrow(), committed };
        let asked = tokio::time::timeout_at(deadline, self.committed(view)).await;
        if let Ok(Ok(index)) = asked {
            let (is_applied, is_heard) =
                join(self.applies(index, deadline), self.comes_to_hear(leader)).await;
            return match (is_applied, is_heard) {
                (_, false) => Standing::Unreached(leader),
                (true, true) => Standing::Ready,
                (false, true) => behind(Some(index)),
            };
        }
        let is_heard = self.hears(leader).await;
        match asked {
            Ok(Err(ForwardError::NotMember)) if !is_heard => Standing::Removed,
            // The nodes that know better may be gone by now.
            _ if was_removed && !is_heard => Standing::Removed,
            _ if !is_heard && self.is_no_member_elsewhere(view).await => Standing::Removed,
            // A newcomer hears of the members one after the other.
            Ok(Err(ForwardError::NotMember)) => behind(None),
            _ if is_heard && view.leader_addr().is_none() => behind(None),
            Ok(Err(ForwardError::Unavailable(reason) | ForwardError::Unknown(reason))) => {
                Standing::NoLeader(reason)
            }
            Ok(Ok(_) | Err(ForwardError::NotLeader { .. })) => {
                Standing::NoLeader("the leader is changing".to_owned())
            }
            Err(_) => Standing::NoLeader(format!("node {leader} did not do so within {PATIENCE:?}")),
        }
    }

    /// The index of what is committed, also according to a leader that could not make itself known here.
    async fn committed(&self, view: &View) -> Result<u64, ForwardError> {
        let Some((known, addr)) = view.leader_addr() else {
            return Err(ForwardError::NotLeader { leader: None });
        };
        if known == self.node {
            return self.read_index.committed_lately_or_soon().await;
        }
        match self.read_index.ask_committed(known, &addr).await {
            Err(ForwardError::NotLeader { leader: Some((id, addr)) }) if id != known && id != self.node => {
                self.read_index.ask_committed(id, &addr).await
            }
            answer => answer,
        }
    }

    /// True if another node knows a leader that does not count this one among the members. Whoever
    /// leads since this node was removed says nothing to it.
    async fn is_no_member_elsewhere(&self, view: &View) -> bool {
        let others = view.membership.nodes().filter(|(id, _)| **id != self.node);
        let asked = others.map(|(id, member)| async move {
            let asked = async {
                match self.read_index.ask_committed(*id, &member.addr).await {
                    Err(ForwardError::NotLeader { leader: Some((leader, addr)) }) if leader != self.node => {
                        self.read_index.ask_committed(leader, &addr).await
                    }
                    answer => answer,
                }
            };
            let answer = tokio::time::timeout(PATIENCE / 2, asked).await;
            matches!(answer, Ok(Err(ForwardError::NotMember)))
        });
        join_all(asked).await.contains(&true)
    }

    async fn applies(&self, index: u64, deadline: Instant) -> bool {
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| *applied >= index);
        matches!(tokio::time::timeout_at(deadline, reached).await, Ok(Ok(_)))
    }

    /// True if the leader has spoken to this node lately, or does so before long.
    async fn comes_to_hear(&self, leader: NodeId) -> bool {
        let deadline = Instant::now() + PATIENCE;
        // One that stood still finds in its sockets what came meanwhile.
        while !self.hears(leader).await {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(POLL).await;
        }
        true
    }

    /// True if the leader has spoken to this node lately.
    async fn hears(&self, leader: NodeId) -> bool {
        if leader == self.node {
            return true;
        }
        // Openraft notes with the vote when its leader last spoke.
        let asking = look_at(&self.raft, openraft::RaftState::vote_last_modified);
        match tokio::time::timeout(PATIENCE, asking).await {
            Ok(Ok(heard)) => {
                // Before this node started it heard nothing.
                let silence =
                    heard.map_or(Duration::MAX, |heard| heard.elapsed()).min(self.started.elapsed());
                silence <= MISSED_HEARTBEATS * self.heartbeat_interval
            }
            // Raft is busy or stops, which says nothing of the leader.
            Ok(Err(_)) | Err(_) => true,
        }
    }
}
