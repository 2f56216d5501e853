//! The cluster as a whole, as callers may look at it and change it.
//!
//! Who may do so is found out here; the work itself is described where it is done.

use std::collections::BTreeSet;

use super::Caller;
use crate::NodeId;
use crate::admission::controller::CallPermit;
use crate::auth::{Author, Request};
use crate::backups::revision_times::unix_ms;
use crate::command::{Command, MemberCard, MemberChange, MemberMove, OutcomeResult, Write, member_id};
use crate::config::CallKind;
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::keyspace::KeyRange;
use crate::maintenance::snapshots::SnapshotInfo;
use crate::members::handshake::Introduction;
use crate::members::list::ClusterMember;
use crate::members::status::Status;
use crate::service::hot_prefixes::LoadByPrefix;
use crate::service::metrics::Sight;
use crate::service::metrics_history::TimelineStep;
use crate::service::status::{ClusterStatus, StateHash};

/// The most members that may be awaited: the leader calls each of them.
const MAX_AWAITED: usize = 100;
/// The longest URL.
const MAX_URL_BYTES: usize = 1_024;

impl Caller {
    /// Whether the members, or who leads them, may be changed by the rules of now; gives the place of the
    /// call that does it.
    pub(super) async fn may_change_members(&self) -> Result<CallPermit<'_>, Error> {
        self.may_manage().await?;
        self.service.hear_of_rules(self.patience()).await?;
        self.ask_for_work(Request::Manage).await
    }

    /// Makes a new cluster of the given nodes, or else of the node that is asked and those of its list.
    ///
    /// # Errors
    /// [`Error::Conflict`] when this node already belongs to a cluster,
    /// [`Error::Invalid`] when the members make no sense.
    pub async fn init(&self, members: Vec<(NodeId, String)>) -> Result<(), Error> {
        let _place = self.ask_for_work(Request::Manage).await?;
        self.service.members.init(members).await
    }

    /// Adds a learner and waits until it has caught up.
    ///
    /// # Errors
    /// [`Error::CatchUp`] when it takes too long: the learner stays and goes on.
    pub async fn add_learner(&self, id: NodeId, addr: String) -> Result<(), Error> {
        let _place = self.may_change_members().await?;
        self.service.members.add_learner(id, addr, self.patience()).await
    }

    /// Adds the node at `addr` as a learner and waits until it has caught up, and votes if it is to.
    /// Answers its id, which it is asked for unless it must be `id`.
    ///
    /// # Errors
    /// [`Error::CatchUp`] when it takes too long: the learner stays, goes on, and asks for its vote
    /// itself.
    pub async fn add_member(&self, id: Option<NodeId>, addr: String, votes: bool) -> Result<NodeId, Error> {
        let _place = self.may_change_members().await?;
        self.service.members.add_member(id, addr, votes, self.patience()).await
    }

    /// Makes exactly `voters` the voters.
    ///
    /// # Errors
    /// When the set is empty, names unknown nodes, or no majority of it is
    /// reachable and `force` is off. Also, whatever `force` says, when a quorum needs a voter that may not vote.
    pub async fn change_membership(&self, voters: BTreeSet<NodeId>, force: bool) -> Result<(), Error> {
        let _place = self.may_change_members().await?;
        self.service.members.change_membership(voters, force, self.patience()).await
    }

    /// Makes a learner that has caught up a voter.
    ///
    /// # Errors
    /// When it is no learner or is too far behind.
    pub async fn promote(&self, id: NodeId) -> Result<(), Error> {
        let _place = self.may_change_members().await?;
        self.service.members.promote(id, self.patience()).await
    }

    /// Removes a voter or learner.
    ///
    /// # Errors
    /// When it is no member, is the last voter, or no majority of the rest is
    /// reachable and `force` is off. Also, whatever `force` says, when a quorum needs a voter that may not vote.
    pub async fn remove_member(&self, id: NodeId, force: bool) -> Result<(), Error> {
        let _place = self.may_change_members().await?;
        self.service.members.remove_member(id, None, force, self.patience()).await
    }

    /// Removes a member, whose vote `successor` gets in the same change: a learner that has caught up.
    ///
    /// # Errors
    /// As [`Self::remove_member`], and when the successor can't vote yet.
    pub async fn replace_member(&self, id: NodeId, successor: NodeId, force: bool) -> Result<(), Error> {
        let _place = self.may_change_members().await?;
        self.service.members.remove_member(id, Some(successor), force, self.patience()).await
    }

    /// Moves member `id` to `addr`, or calls its move off if that is the address which it has. Answers why it
    /// has not moved yet, or `None` if it has; the move goes on until the member runs there.
    ///
    /// # Errors
    /// When it is no member, the address is another member's or not a peer port, or another member is moving.
    pub async fn update_member(&self, id: NodeId, addr: String) -> Result<Option<String>, Error> {
        let _place = self.may_change_members().await?;
        self.service.members.require_present_quorum().await?;
        self.service.consensus.wait_for(Consistency::Linearizable, self.deadline()).await?;
        let (members, wanted) = (&self.service.members, MemberMove { id, addr });
        if let Some(change) = members.plan_move(&wanted)? {
            if matches!(change, MemberChange::UpdateAddress { next: Some(_), .. }) {
                members.reject_wrong_port(&wanted.addr).await?;
            }
            self.write_card(change).await?;
            tracing::info!(node = id, addr = wanted.addr, "a member is to be called at this address");
        }
        members.await_move(&wanted, self.patience()).await
    }

    /// Hands leadership over, to a voter that suits if none is named; answers the new leader.
    ///
    /// # Errors
    /// When there is nobody to take it, or nobody does in time.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<NodeId, Error> {
        let _place = self.may_change_members().await?;
        self.service.members.transfer_leader(to, self.patience()).await
    }

    /// Asks the node at `addr` who it is.
    ///
    /// # Errors
    /// When it does not answer, or can't become a member.
    pub async fn identify(&self, addr: &str) -> Result<Introduction, Error> {
        let _place = self.ask_for_work(Request::Manage).await?;
        self.service.members.identify(addr).await
    }

    /// Builds a snapshot on the node that is asked and purges the log behind it.
    ///
    /// # Errors
    /// [`Error::Conflict`] when there is nothing to put into one.
    pub async fn build_snapshot(&self) -> Result<SnapshotInfo, Error> {
        let _place = self.ask_for_work(Request::Manage).await?;
        self.service.upkeep.build_snapshot().await
    }

    /// All members, each asked for its status.
    ///
    /// # Errors
    /// When that is not allowed; unreachable members are part of the answer.
    pub async fn members(&self) -> Result<ClusterStatus, Error> {
        let author = self.ask(Request::Look).await?;
        let _place = self.enter(CallKind::Administration, &author)?;
        let mut cluster = self.service.cluster_status(self.patience()).await?;
        for status in cluster.members.iter_mut().filter_map(|member| member.status.as_mut()) {
            self.withhold_hash(&author, status);
        }
        Ok(cluster)
    }

    /// The account that the node which is asked gives of itself.
    ///
    /// # Errors
    /// When that is not allowed.
    pub async fn status(&self) -> Result<Status, Error> {
        let author = self.ask(Request::Look).await?;
        let mut status = self.service.status();
        self.withhold_hash(&author, &mut status);
        Ok(status)
    }

    /// Takes the state hash out unless `author` may read all keys: guesses of a value can be tried against
    /// it.
    fn withhold_hash(&self, author: &Author, status: &mut Status) {
        if self.service.node.store.rules().judge_reading(author, &KeyRange::all()).is_some() {
            status.state_hash.clear();
        }
    }

    /// The part of the node's figures that the caller gets to see.
    pub async fn sight(&self) -> Sight {
        /// How long it may take to find out who asks: strangers get some figures too.
        const PATIENCE: std::time::Duration = std::time::Duration::from_secs(2);
        let asked = tokio::time::timeout(PATIENCE, self.ask(Request::Look)).await;
        asked.ok().and_then(Result::ok).map_or(Sight::Outside, Sight::Of)
    }

    /// The keys that clients of that node have read and written lately, by prefixes which the caller may
    /// read.
    ///
    /// # Errors
    /// When it is not allowed to look at the cluster.
    pub async fn load_by_prefix(&self) -> Result<LoadByPrefix, Error> {
        let author = self.ask(Request::Look).await?;
        let rules = self.service.node.store.rules_now();
        let LoadByPrefix { seconds, mut prefixes } = self.service.stats.heat.read();
        prefixes.retain(|load| {
            let keys = KeyRange::prefix(load.prefix.clone());
            rules.judge_reading(&author, &keys).is_none()
        });
        Ok(LoadByPrefix { seconds, prefixes })
    }

    /// The cluster's last hour, as far as that node has it, and the time on its clock in milliseconds of Unix
    /// time.
    ///
    /// # Errors
    /// When it is not allowed to look at the cluster.
    pub async fn timeline(&self) -> Result<(Vec<TimelineStep>, u64), Error> {
        self.ask(Request::Look).await?;
        let now_ms = unix_ms();
        Ok((self.service.stats.timeline.read(now_ms), now_ms))
    }

    /// The hash of that node's state at `revision`, or now if that is zero.
    ///
    /// # Errors
    /// When the revision can't be read, and [`Error::Unavailable`] while the node is empty or being refilled.
    pub async fn hash_at(&self, revision: i64) -> Result<StateHash, Error> {
        let _place = self.ask_for_work(Request::Measure).await?;
        self.service.consensus.wait_caught_up(self.deadline()).await?;
        self.service
            .node
            .scan(self.holder(), self.deadline(), move |store, _| {
                let (revision, hash) = match revision {
                    0 => store.state_hash(),
                    past => (past, store.hash_at(past)?),
                };
                Ok(StateHash { hash, revision, compacted: store.compacted_revision() })
            })
            .await
    }

    /// Whether what concerns a node as a whole may be done; for calls that do nothing here.
    ///
    /// # Errors
    /// When not.
    pub async fn may_operate(&self) -> Result<(), Error> {
        self.ask(Request::Operate).await.map(drop)
    }

    /// All members in the order of their ids, with those that are to come, as recent as `consistency`
    /// demands.
    ///
    /// # Errors
    /// When no leader confirms in time.
    pub async fn member_list(&self, consistency: Consistency) -> Result<Vec<ClusterMember>, Error> {
        self.look(Request::Look, consistency, self.deadline()).await?;
        let membership = self.service.consensus.view().membership;
        self.service.members.hear_of(&membership).await;
        let mut members = self.service.members.known_members();
        members.extend(self.service.members.awaited_members());
        members.sort_by_key(|member| member.id);
        Ok(members)
    }

    /// Notes that a member is to come, which others will reach at `url` and which is to vote if it `votes`.
    /// Answers its id and its card.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the URL is too long or very many members are awaited, and as a write.
    pub async fn await_member(&self, url: &str, votes: bool) -> Result<(NodeId, MemberCard), Error> {
        let _place = self.may_change_members().await?;
        let awaited =
            self.service.members.member_cards().values().filter(|card| card.will_vote.is_some()).count();
        if awaited >= MAX_AWAITED || url.len() > MAX_URL_BYTES {
            return Err(Error::Invalid(format!(
                "{awaited} members are awaited, and the URL has {} bytes; at most {MAX_AWAITED} and {MAX_URL_BYTES} are possible",
                url.len()
            )));
        }
        let peer_urls = vec![url.to_owned()];
        let id = member_id(&peer_urls);
        if self.service.consensus.view().membership.get_node(&id).is_some() {
            let message = format!(
                "a member's id comes of its first peer URL, and member {id:x} began at {url}; give the new one another port or a name"
            );
            return Err(Error::Conflict { code: "node_id_in_use", message });
        }
        self.service.members.require_own_addr().await?;
        self.service.members.require_present_quorum().await?;
        let card = MemberCard { peer_urls, will_vote: Some(votes), ..MemberCard::default() };
        self.write_card(MemberChange::Write { id, attributes: card.clone() }).await?;
        tracing::info!(node = id, url, "a member is awaited; it is taken in once it runs");
        Ok((id, card))
    }

    /// Notes that the awaited member `id` will be reached at another URL.
    ///
    /// # Errors
    /// [`Error::NotFound`] when none of this id is awaited, and as [`Self::await_member`].
    pub async fn await_elsewhere(&self, id: NodeId, url: &str) -> Result<(), Error> {
        let _place = self.may_change_members().await?;
        let card = self.awaited(id)?;
        let peer_urls = vec![url.to_owned()];
        self.write_card(MemberChange::Write { id, attributes: MemberCard { peer_urls, ..card } }).await
    }

    /// Awaits the member `id` no longer.
    ///
    /// # Errors
    /// [`Error::NotFound`] when it was not awaited, and as a write.
    pub async fn give_up_awaiting(&self, id: NodeId) -> Result<(), Error> {
        let _place = self.may_change_members().await?;
        self.awaited(id)?;
        self.write_card(MemberChange::Remove { id }).await
    }

    /// The card of an awaited member.
    fn awaited(&self, id: NodeId) -> Result<MemberCard, Error> {
        // One that has come may not have written its own yet.
        let has_come = self.service.consensus.view().membership.get_node(&id).is_some();
        let card = self.service.members.member_cards().remove(&id);
        let card = card.filter(|card| card.will_vote.is_some() && !has_come);
        card.ok_or_else(|| Error::NotFound(format!("node {id} is not awaited")))
    }

    async fn write_card(&self, change: MemberChange) -> Result<(), Error> {
        let outcome = self.service.write(&Command::of(Write::Member(change)), self.deadline()).await?;
        if outcome.result != OutcomeResult::Nothing {
            return Err(self.service.node.unexpected("a change of a member's card"));
        }
        Ok(())
    }
}
