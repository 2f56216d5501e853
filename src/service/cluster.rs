//! Changes of the membership, made safe.
//!
//! Each change is checked before it is proposed: the nodes it names exist and
//! answer under the ids that are meant, a majority of the new voters is
//! reachable, a node id is never given to another node, and a leader that is to
//! go hands leadership over first. Waiting has limits of its own; what goes on
//! after one says so. Changes run on the leader; another node carries the call
//! there.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use tokio::time::Instant;

use super::consensus::wait_to_retry;
use super::handle::Service;
use super::introduction::{Introduction, unreachable};
use super::view::leader_of;
use crate::error::{Error, RETRY_AFTER};
use crate::openraft_network::forward::{ManageError, ManageRequest, ManageResponse};
use crate::openraft_network::transport::{CallError, Purpose};
use crate::openraft_network::wire::JSON;
use crate::store::data_dir::{ClusterId, DataDirError};
use crate::{Member, NodeId, StoredMembership, TypeConfig};

type Change = ChangeMembers<NodeId, Member>;

/// How long a change of the membership may take to commit.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause between looks at a node's progress.
pub(super) const POLL: Duration = Duration::from_millis(20);
/// Pause before a node that is to be added is asked again who it is.
const NEWCOMER_PAUSE: Duration = Duration::from_millis(200);
/// A learner this many entries behind counts as caught up: it receives new
/// entries as they come, and a busy leader's last index never stands still.
const CAUGHT_UP_LAG: u64 = 1_000;
/// A leader that is deposed after this long had begun with what it was asked for.
const ON_THE_WAY: Duration = Duration::from_secs(1);
/// The time that a forwarded management call may take beyond the work itself.
const FORWARD_MARGIN: Duration = Duration::from_secs(10);

impl Service {
    /// Makes this node, or the given ones together, a new cluster.
    ///
    /// # Errors
    /// [`Error::Conflict`] when this node already belongs to a cluster,
    /// [`Error::Invalid`] when the members make no sense.
    pub(super) async fn init(&self, members: Vec<(NodeId, String)>) -> Result<(), Error> {
        let mine = self.node_id();
        let already = || Error::Conflict {
            code: "already_initialized",
            message: format!("node {mine} already belongs to a cluster; to add nodes use /add-learner"),
        };
        let _one_at_a_time = self.management.lock().await;
        if self.is_initialized().await? || self.node.data.belonging().is_some_and(|it| it.adopted) {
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
        let cluster_id = if let Some(cluster_id) = begun {
            cluster_id
        } else {
            let drawn = ClusterId::random();
            drawn.map_err(|error| Error::Internal { node: mine, reason: error.to_string() })?
        };
        let cluster_id = *founding.get_or_init(|| cluster_id);
        // In the order of their ids: of two attempts at once, one comes first to the first
        // node, and the other ends there.
        for (id, member) in &members {
            if *id == mine {
                self.node.data.found(cluster_id).map_err(|error| {
                    let is_founded = matches!(error, DataDirError::OtherCluster { .. });
                    let internal = || Error::Internal { node: mine, reason: error.to_string() };
                    if is_founded { already() } else { internal() }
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
            Err(RaftError::Fatal(fatal)) => {
                return Err(Error::Internal { node: mine, reason: fatal.to_string() });
            }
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
        let mine = self.node_id();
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

    /// Adds a learner and waits until it has caught up.
    ///
    /// # Errors
    /// [`Error::CatchUp`] when it takes too long: the learner stays and goes on.
    pub(super) async fn add_learner(
        &self,
        id: NodeId,
        addr: String,
        patience: Duration,
    ) -> Result<(), Error> {
        check_member(id, &addr)?;
        self.manage(ManageRequest::AddLearner { id, addr, votes: false }, patience).await.map(|_| ())
    }

    /// Adds the node at `addr` as a learner, waits until it has caught up, and has it vote then if it
    /// is to. Answers its id, which it is asked for unless it must be `id`.
    ///
    /// # Errors
    /// [`Error::CatchUp`] when it takes too long: the learner stays, goes on, and asks for its vote
    /// itself.
    pub(super) async fn add_member(
        &self,
        id: Option<NodeId>,
        addr: String,
        votes: bool,
        patience: Duration,
    ) -> Result<NodeId, Error> {
        let id = if let Some(id) = id {
            id
        } else {
            let introduction = self.await_newcomer(&addr, patience).await?;
            // Before its id is compared with those of members: another cluster has the same ones.
            self.check_newcomer(introduction.node_id, &addr, &introduction)?;
            introduction.node_id
        };
        check_member(id, &addr)?;
        self.manage(ManageRequest::AddLearner { id, addr, votes }, patience).await.map(|_| id)
    }

    /// Asks the node at `addr` who it is, which may have been started a moment ago.
    async fn await_newcomer(&self, addr: &str, patience: Duration) -> Result<Introduction, Error> {
        let deadline = Instant::now() + patience;
        loop {
            match self.identify(addr).await {
                Err(Error::Unavailable { .. }) if Instant::now() < deadline => {
                    tokio::time::sleep(NEWCOMER_PAUSE).await;
                }
                // It is not the cluster that is unavailable, and no other node would know better.
                Err(Error::Unavailable { reason, .. }) => return Err(Error::Invalid(reason)),
                answer => return answer,
            }
        }
    }

    /// Makes exactly `voters` the voters.
    ///
    /// # Errors
    /// When the set is empty, names unknown nodes, or no majority of it is
    /// reachable and `force` is off.
    pub(super) async fn change_membership(
        &self,
        voters: BTreeSet<NodeId>,
        force: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        if voters.is_empty() {
            return Err(Error::Invalid(
                "the set of voters is empty; a cluster needs at least one".to_owned(),
            ));
        }
        self.manage(ManageRequest::ChangeMembership { voters, force }, patience).await.map(|_| ())
    }

    /// Makes a learner that has caught up a voter.
    ///
    /// # Errors
    /// When it is no learner or is too far behind.
    pub(super) async fn promote(&self, id: NodeId, patience: Duration) -> Result<(), Error> {
        self.manage(ManageRequest::Promote { id }, patience).await.map(|_| ())
    }

    /// Removes a voter or learner. A `successor`, which is a learner that has caught up, gets its
    /// vote in the same change.
    ///
    /// # Errors
    /// When it is no member, is the last voter, or no majority of the rest is
    /// reachable and `force` is off; when the successor can't vote yet.
    pub(super) async fn remove_member(
        &self,
        id: NodeId,
        successor: Option<NodeId>,
        force: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        self.manage(ManageRequest::RemoveMember { id, successor, force }, patience).await.map(|_| ())
    }

    /// Carries a management call out here or on the leader.
    pub(super) async fn manage(
        &self,
        request: ManageRequest,
        patience: Duration,
    ) -> Result<ManageResponse, Error> {
        let mut deadline = Instant::now() + patience;
        let end = Instant::now() + 2 * self.longest_change();
        let mut may_be_done = false;
        let mut view = self.consensus.view.clone();
        loop {
            let begun = Instant::now();
            let leader = view.borrow_and_update().leader_addr();
            let error = match leader {
                Some((id, _)) if id == self.node_id() => {
                    match self.manage_here(request.clone(), patience).await {
                        Ok(response) => return Ok(response),
                        Err(error) => error,
                    }
                }
                Some((id, addr)) => match self.manage_there(&request, id, &addr).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                },
                None => Error::unavailable(format!("node {} knows no leader", self.node_id())),
            };
            if may_be_done && says_done(&request, &error) {
                return Ok(ManageResponse::Done);
            }
            // A leader that was deposed on the way has done all or a part of it. The next one goes on
            // with that, and needs time of its own.
            if matches!(error, Error::NotLeader { .. }) && begun.elapsed() >= ON_THE_WAY {
                may_be_done = true;
                deadline = deadline.max(end.min(Instant::now() + patience));
            }
            let may_retry = matches!(error, Error::NotLeader { .. } | Error::Unavailable { .. });
            // One that leads without a majority refuses too, and Raft logs that as an error each time.
            let has_no_leader = matches!(error, Error::NotLeader { leader: None, .. });
            let is_over = !may_retry || Instant::now() >= deadline;
            if is_over && has_no_leader {
                let reason = "no leader has a majority, which has to agree to this; a majority of the voters must \
                              be running and reachable";
                return Err(Error::unavailable(reason));
            }
            let pause = if has_no_leader { RETRY_AFTER } else { POLL };
            if is_over || wait_to_retry(&mut view, pause, deadline).await.is_none() {
                return Err(error);
            }
        }
    }

    /// How long the leader may take for a change of the members.
    fn longest_change(&self) -> Duration {
        self.node.config.learner_catch_up_timeout.max(CHANGE_TIMEOUT)
    }

    /// Has another node carry a management call out: the leader, but for what any node does.
    pub(super) async fn manage_there(
        &self,
        request: &ManageRequest,
        target: NodeId,
        addr: &str,
    ) -> Result<ManageResponse, Error> {
        let body = serde_json::to_vec(request).map_err(|error| self.node.internal(error))?;
        let patience = self.longest_change() + FORWARD_MARGIN;
        let answer = self
            .node
            .transport
            .call_as(Purpose::Forward, target, addr, "/manage", JSON, body.into(), patience)
            .await
            .map_err(|error| match error {
                CallError::Unreachable { .. } | CallError::Refused { .. } => {
                    Error::unavailable(error.to_string())
                }
                CallError::Broken { .. } | CallError::Timeout { .. } => {
                    Error::Unknown { reason: error.to_string() }
                }
            })?;
        match serde_json::from_slice(&answer) {
            Ok(ManageResponse::Failed(error)) => Err(error.into_error()),
            Ok(response) => Ok(response),
            Err(error) => Err(Error::Unknown { reason: format!("node {target} answered nonsense: {error}") }),
        }
    }

    /// Carries out a management call that a peer forwarded. Never forwards again.
    pub async fn handle_management(&self, request: ManageRequest) -> ManageResponse {
        match self.manage_here(request, self.node.patience()).await {
            Ok(response) => response,
            Err(error) => ManageResponse::Failed(ManageError::from_error(self.node_id(), error)),
        }
    }

    /// Carries a management call out, as the leader unless it is about this node alone.
    async fn manage_here(&self, request: ManageRequest, patience: Duration) -> Result<ManageResponse, Error> {
        if let ManageRequest::SeekVote { seeks } = request {
            return self.seek_vote(seeks).map(|()| ManageResponse::Done);
        }
        if let ManageRequest::Fingerprint { at } = request {
            return Ok(ManageResponse::Fingerprint(self.fingerprint(at).await));
        }
        if let ManageRequest::SendState { to, past } = request {
            return self.send_state(to, past).await.map(|()| ManageResponse::Done);
        }
        self.consensus.require_leadership()?;
        if let ManageRequest::Replication = request {
            return Ok(self.replication());
        }
        // A node asks for this every second until it is taken in, and must not keep operators' changes
        // from their turn meanwhile.
        if let ManageRequest::TakeIn { id, addr, votes } = &request
            && self.examine(*id, addr, *votes).await?.is_none()
        {
            return Ok(ManageResponse::Done);
        }
        let Ok(_one_at_a_time) = self.management.try_lock() else {
            return Err(in_progress());
        };
        // A new cluster raises its feature level just when the next nodes are to join: that is no
        // change that anybody made, and over soon.
        let _members = self.members.lock().await;
        match request {
            ManageRequest::AddLearner { id, addr, votes } => {
                self.add_learner_here(id, &addr, votes, patience).await?
            }
            ManageRequest::TakeIn { id, addr, votes } => {
                self.take_in_here(id, &addr, votes, patience).await?
            }
            ManageRequest::ChangeMembership { voters, force } => {
                self.change_voters_here(voters, force, patience).await?;
            }
            ManageRequest::Promote { id } => self.promote_here(id, patience).await?,
            ManageRequest::RemoveMember { id, successor, force } => {
                self.remove_here(id, successor, force, patience).await?;
            }
            ManageRequest::TransferLeader { to } => {
                return Ok(ManageResponse::Leader(self.transfer_here(to).await?));
            }
            ManageRequest::Replication => return Ok(self.replication()),
            ManageRequest::SeekVote { seeks } => self.seek_vote(seeks)?,
            ManageRequest::Fingerprint { at } => {
                return Ok(ManageResponse::Fingerprint(self.fingerprint(at).await));
            }
            ManageRequest::SendState { to, past } => self.send_state(to, past).await?,
        }
        Ok(ManageResponse::Done)
    }

    /// The leader's last log index and how far node `id` matches it.
    pub(super) fn progress_of(&self, id: NodeId) -> (Option<u64>, Option<u64>) {
        let metrics = self.node.metrics();
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&id).copied().flatten());
        (metrics.last_log_index, matched.map(|log_id| log_id.index))
    }

    fn replication(&self) -> ManageResponse {
        let metrics = self.node.metrics();
        let matched = metrics.replication.unwrap_or_default();
        ManageResponse::Replication {
            last_log_index: metrics.last_log_index,
            matched: matched.into_iter().map(|(id, log_id)| (id, log_id.map(|it| it.index))).collect(),
        }
    }

    async fn change_voters_here(
        &self,
        voters: BTreeSet<NodeId>,
        force: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        self.prepare_for(&voters, force).await?;
        self.change(ChangeMembers::ReplaceAllVoters(voters), "changing the membership", patience).await
    }

    /// Sees to it that the cluster can go on with these voters, and that this node can leave if it is none
    /// of them.
    async fn prepare_for(&self, voters: &BTreeSet<NodeId>, force: bool) -> Result<(), Error> {
        let membership = self.consensus.view().membership;
        let unknown: Vec<_> = voters.iter().filter(|id| membership.get_node(id).is_none()).collect();
        if !unknown.is_empty() {
            return Err(Error::Invalid(format!(
                "unknown nodes {unknown:?}: add them as learners first (POST /add-learner)"
            )));
        }
        if !force {
            self.require_reachable_majority(voters).await?;
        }
        if !voters.contains(&self.node_id()) {
            self.hand_over_before_leaving(voters).await?;
        }
        Ok(())
    }

    /// Passes leadership to a voter that stays. The change itself is then the
    /// new leader's: the caller carries it there.
    async fn hand_over_before_leaving(&self, voters: &BTreeSet<NodeId>) -> Result<(), Error> {
        let staying: BTreeSet<_> =
            self.consensus.view().membership.voter_ids().filter(|id| voters.contains(id)).collect();
        if staying.is_empty() {
            // None of today's voters stays. Raft's joint change lets this leader
            // finish and then step down.
            return Ok(());
        }
        let successor = self.successor_among(&staying).await?;
        self.transfer_here(Some(successor)).await?;
        Err(Error::NotLeader { node: self.node_id(), leader: self.consensus.view().leader_addr() })
    }

    async fn require_reachable_majority(&self, voters: &BTreeSet<NodeId>) -> Result<(), Error> {
        let reachable = self.reachable_among(voters).await;
        if reachable.len() > voters.len() / 2 {
            return Ok(());
        }
        let missing: Vec<_> = voters.difference(&reachable).collect();
        Err(Error::Conflict {
            code: "unreachable_majority",
            message: format!(
                "of the voters {voters:?} nodes {missing:?} can't be reached, so that the new cluster would have no majority; start them first, or insist with --force (?force=true)"
            ),
        })
    }

    pub(super) async fn promote_here(&self, id: NodeId, patience: Duration) -> Result<(), Error> {
        let membership = self.consensus.view().membership;
        let mut voters = coming_voters(&membership);
        if voters.contains(&id) {
            return Err(Error::Invalid(format!("node {id} is a voter already")));
        }
        if membership.get_node(&id).is_none() {
            return Err(Error::NotFound(format!("node {id} is not a member; add it as a learner first")));
        }
        self.require_caught_up(id).await?;
        voters.insert(id);
        self.prepare_for(&voters, false).await?;
        // Only this one: a change that was left alone may have come to its end since the look above.
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])), "promoting the learner", patience).await
    }

    /// Refuses a learner as a voter that still lacks much of the log, or does not answer: majorities would
    /// need more of the others then.
    async fn require_caught_up(&self, id: NodeId) -> Result<(), Error> {
        let (last_log_index, matched_index) = self.progress_of(id);
        let obstacle = if !lacks_little(matched_index, last_log_index) {
            "is still catching up; promote it when it has"
        } else if self.probe_member(id).await.is_err() {
            "does not answer; start it first"
        } else {
            return Ok(());
        };
        Err(Error::CatchUp { message: format!("learner {id} {obstacle}"), matched_index, last_log_index })
    }

    /// Takes a member out, and gives its vote to `successor` if there is one.
    ///
    /// It is one change of both, which is the safe way to replace a dead member. Every majority of the
    /// old voters that does without the dead one is a majority of the new ones too, for there are as
    /// many of them. The members that can decide now can therefore do so at each step of the change:
    /// none waits for the dead one or the new one, and a further failure does no more harm meanwhile
    /// than it would now. If the new one were promoted first, the majority of four voters would be
    /// three: with one of them dead, all that are left.
    async fn remove_here(
        &self,
        id: NodeId,
        successor: Option<NodeId>,
        force: bool,
        patience: Duration,
    ) -> Result<(), Error> {
        let membership = self.consensus.view().membership;
        if membership.get_node(&id).is_none() {
            return Err(Error::NotFound(format!("node {id} is not a member")));
        }
        if let Some(successor) = successor
            && (successor == id || membership.get_node(&successor).is_none())
        {
            return Err(Error::Invalid(format!(
                "node {successor} is no member that could take the place of node {id}; add it as a learner first"
            )));
        }
        // Among the former voters too, if a change that takes it out was left half done.
        if !membership.voter_ids().any(|voter| voter == id) {
            let learner = BTreeSet::from([id]);
            return self.change(ChangeMembers::RemoveNodes(learner), "removing the learner", patience).await;
        }
        let mut voters = coming_voters(&membership);
        let successor = successor.filter(|successor| !voters.contains(successor));
        if let Some(successor) = successor {
            self.require_caught_up(successor).await?;
        }
        voters.extend(successor);
        voters.remove(&id);
        if voters.is_empty() {
            return Err(Error::Invalid(format!("node {id} is the last voter and can't be removed")));
        }
        self.prepare_for(&voters, force).await?;
        // Only these two, as above.
        let coming = ChangeMembers::AddVoterIds(successor.into_iter().collect());
        let leaving = ChangeMembers::RemoveVoters(BTreeSet::from([id]));
        self.change(ChangeMembers::Batch(vec![coming, leaving]), "removing the voter", patience).await
    }

    async fn change(&self, change: Change, what: &str, patience: Duration) -> Result<(), Error> {
        let changing = || {
            let (raft, change) = (self.node.raft.clone(), change.clone());
            async move { raft.change_membership(change, false).await }
        };
        self.committed(changing, what, patience).await
    }

    /// Proposes `change` and waits until it is committed. It goes on also when nobody waits
    /// any more: a change of the voters takes two steps, and must not end between them.
    ///
    /// A leader can't change the membership before an entry of its own term is
    /// committed, and with it what its predecessor left. Right after an election,
    /// and so after `init`, that takes a moment, which is waited for here.
    pub(super) async fn committed<T, F>(
        &self,
        change: impl Fn() -> F,
        what: &str,
        patience: Duration,
    ) -> Result<(), Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>> + Send + 'static,
    {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let settled_by = Instant::now() + patience;
        loop {
            let going_on = self.node.runtime.spawn(change());
            let Ok(ended) = tokio::time::timeout_at(deadline, going_on).await else {
                return Err(Error::StillRunning(format!(
                    "{what} did not commit within {CHANGE_TIMEOUT:?}; it goes on and may still do so, see GET /v1/members"
                )));
            };
            let internal = |reason: String| Error::Internal { node: self.node_id(), reason };
            match ended.map_err(|error| internal(error.to_string()))? {
                Ok(_) => return Ok(()),
                Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                ))) if Instant::now() < settled_by => tokio::time::sleep(POLL).await,
                Err(RaftError::APIError(error)) => return Err(self.change_error(error)),
                Err(RaftError::Fatal(fatal)) => return Err(internal(fatal.to_string())),
            }
        }
    }

    fn change_error(&self, error: ClientWriteError<TypeConfig>) -> Error {
        match error {
            ClientWriteError::ForwardToLeader(forward) => {
                Error::NotLeader { node: self.node_id(), leader: leader_of(forward) }
            }
            ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => in_progress(),
            ClientWriteError::ChangeMembershipError(error) => Error::Invalid(error.to_string()),
            ClientWriteError::LogEntryDiscarded(_) => {
                Error::Unknown { reason: "the leader changed while the membership did".to_owned() }
            }
            ClientWriteError::PreconditionFailed(error) => {
                Error::Conflict { code: "membership_change_in_progress", message: error.to_string() }
            }
        }
    }
}

/// The voters, or those that are to be while a change is under way.
pub(super) fn coming_voters(membership: &StoredMembership) -> BTreeSet<NodeId> {
    membership.membership().get_joint_config().last().cloned().unwrap_or_default()
}

/// True if a node that matches the leader's log up to `matched` has as good as all of it. One that
/// never answered the leader has nothing.
pub(super) fn lacks_little(matched: Option<u64>, last: Option<u64>) -> bool {
    matched.zip(last).is_some_and(|(matched, last)| matched.saturating_add(CAUGHT_UP_LAG) >= last)
}

/// Tells whether a request that was perhaps carried out before fails because it was.
fn says_done(request: &ManageRequest, error: &Error) -> bool {
    match request {
        ManageRequest::Promote { .. } => matches!(error, Error::Invalid(_)),
        ManageRequest::RemoveMember { .. } => matches!(error, Error::NotFound(_)),
        ManageRequest::AddLearner { .. }
        | ManageRequest::TakeIn { .. }
        | ManageRequest::ChangeMembership { .. }
        | ManageRequest::TransferLeader { .. }
        | ManageRequest::Replication
        | ManageRequest::SeekVote { .. }
        | ManageRequest::Fingerprint { .. }
        | ManageRequest::SendState { .. } => false,
    }
}

fn in_progress() -> Error {
    Error::Conflict {
        code: "membership_change_in_progress",
        message: "another change of the membership is going on; try again when it is done".to_owned(),
    }
}

pub(super) fn check_member(id: NodeId, addr: &str) -> Result<(), Error> {
    if id == 0 {
        return Err(Error::Invalid("node ids start at 1".to_owned()));
    }
    let port =
        addr.rsplit_once(':').filter(|(host, _)| !host.is_empty()).and_then(|(_, port)| port.parse().ok());
    match port {
        Some(1_u16..) if addr.parse::<hyper::http::uri::Authority>().is_ok() => Ok(()),
        Some(_) | None => Err(Error::Invalid(format!("{addr:?} is no address; give host:port"))),
    }
}
