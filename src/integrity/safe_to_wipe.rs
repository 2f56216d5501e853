//! The question whether the other members suffice without this node, so that its data may go.
//!
//! A majority that runs is not enough. The node may have confirmed entries that a voter which was behind then
//! still lacks: without the node, only one copy may be left of what was acknowledged. So all other voters
//! that have a log have to answer, be sound and a majority, and to have applied all that any of them had in
//! its log a moment ago. An entry that was committed with this node's help was in one of these logs. They
//! also have to know the members as the node does, for others may count by now, and to follow a leader, for
//! only a leader lets the node in again.
//!
//! The answers hold for what the node had confirmed by then. So the last word is that of the next start, at
//! which nothing of the node runs. A node that waits for that refuses everybody, and one that knows itself to
//! be damaged says so. Of two that ask at the same time, neither counts on the other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::hash_verdict::is_majority;
use crate::NodeId;
use crate::members::handshake::{Holding, Introduction, greet};
use crate::openraft_network::Transport;
use crate::openraft_network::inbound::Refusal;
use crate::openraft_network::transport::CallError;
use crate::openraft_network::wire::{HEADER_ADDR, HEADER_CLUSTER, HEADER_FROM};
use crate::store::data_dir::DataDir;
use crate::store::data_dir::membership_cache::Roster;
use crate::store::recovery::inspect::lets_anybody_in;

/// The pause between two rounds of questions.
const RETRY: Duration = Duration::from_secs(1);

/// The way out where no leader can be elected any more.
const RECOVER: &str = "stop all nodes and make a new cluster of their folders (`kvorum recover`)";

/// A node whose log is damaged, at a start that waits until the other members suffice without it.
#[derive(Debug)]
pub struct Waiting {
    data: Arc<DataDir>,
    transport: Transport,
    /// True if a caller has to prove nothing to count as a member.
    believes_anybody: bool,
    /// The reason to wait, and what to do.
    obstacle: Mutex<String>,
    /// The leader that called last, and its address.
    caller: Mutex<Option<(NodeId, String)>>,
}

/// A peer's call, by its headers.
#[derive(Debug, Clone, Copy)]
pub struct Call<'a> {
    from: NodeId,
    cluster: Option<&'a str>,
    addr: Option<&'a str>,
    knows_secret: bool,
}

impl<'a> Call<'a> {
    /// The call whose headers `header` looks up, and whose caller `knows_secret` or does not; `None` if no
    /// node makes it.
    pub fn of(header: impl Fn(&str) -> Option<&'a str>, knows_secret: bool) -> Option<Self> {
        let from = header(HEADER_FROM)?.parse().ok()?;
        Some(Self { from, cluster: header(HEADER_CLUSTER), addr: header(HEADER_ADDR), knows_secret })
    }
}

/// The answer of another voter, as far as it counts here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Sound(Holding),
    /// Its state is damaged, or differs.
    Unsound,
    /// Its log is damaged or was lost, so it does not vote either.
    Abstains,
    /// It belongs to another cluster, as after a recovery.
    Gone,
    Silent,
}

impl Waiting {
    /// The node that owns `data`, calls the others by `transport`, and `demands_secret` of them or does not.
    pub fn new(data: Arc<DataDir>, transport: Transport, demands_secret: bool) -> Self {
        Self {
            // Members of a cluster with users prove themselves by a key, which is not at hand here.
            believes_anybody: !demands_secret && lets_anybody_in(&data),
            data,
            transport,
            obstacle: Mutex::new("it asks the others whether they can do without it".to_owned()),
            caller: Mutex::default(),
        }
    }

    /// The code and the words by which a call is refused, that of a peer if it is given. They name no file
    /// and no address, for anybody may ask.
    pub fn refuse(&self, call: Option<Call<'_>>) -> (&'static str, String) {
        if let Some(Call { from, addr: Some(addr), .. }) = call.filter(|call| self.is_of_member(call)) {
            *self.caller.lock() = Some((from, addr.to_owned()));
        }
        let (node, obstacle) = (self.data.node_id(), self.obstacle.lock());
        let code = if call.is_some() { Refusal::DAMAGED_LOG } else { "unavailable" };
        (
            code,
            format!("node {node} serves no clients and does not vote because its log is damaged; {obstacle}"),
        )
    }

    fn is_of_member(&self, call: &Call<'_>) -> bool {
        call.cluster == self.cluster().as_deref() && (self.believes_anybody || call.knows_secret)
    }

    fn cluster(&self) -> Option<String> {
        self.data.belonging().map(|it| it.cluster_id.to_string())
    }

    /// Waits until the other members suffice without this node. Within `pause` a leader notices that it has
    /// lost its majority.
    ///
    /// # Errors
    /// When there is nobody to wait for, with what to do.
    pub async fn until_others_suffice(&self, pause: Duration) -> Result<(), String> {
        let node = self.data.node_id();
        let mut roster = Roster::stored(&self.data).ok_or("it has no note of who the members are")?;
        if roster.voters_besides(node).is_empty() {
            return Err("nobody else has the data, so restore a backup (`kvorum restore`)".to_owned());
        }
        loop {
            while let Some(newer) = self.newer_roster(&roster).await {
                roster = newer;
            }
            let Err(obstacle) = self.suffice(&roster, pause).await else { return Ok(()) };
            if std::mem::replace(&mut *self.obstacle.lock(), obstacle.clone()) != obstacle {
                tracing::error!("this node's log is damaged, and stays as it is: {obstacle}");
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Whether the members of `roster` suffice, by two looks that are a `pause` apart.
    async fn suffice(&self, roster: &Roster, pause: Duration) -> Result<(), String> {
        let node = self.data.node_id();
        let end = holdings(node, roster, &self.ask(roster).await)?.iter().map(|it| it.log_end).max();
        tokio::time::sleep(pause).await;
        let holdings = holdings(node, roster, &self.ask(roster).await)?;
        if holdings.iter().any(|it| Some(it.applied) < end) {
            return Err("another voter still lacks some of the log; retrying".to_owned());
        }
        let leaders: BTreeSet<_> = holdings.iter().map(|it| it.leader).collect();
        if leaders.len() != 1 || leaders.contains(&None) || leaders.contains(&Some(node)) {
            return Err("the others follow no leader among them yet; retrying".to_owned());
        }
        Ok(())
    }

    async fn greet(&self, id: NodeId, addr: &str) -> Result<Introduction, CallError> {
        greet(&self.transport, id, addr, None).await
    }

    /// The members as one of `roster` knows them, or a leader that has called, if they have changed since and
    /// this node still is one.
    async fn newer_roster(&self, roster: &Roster) -> Option<Roster> {
        let node = self.data.node_id();
        let ask = async |(id, addr): (NodeId, String)| {
            self.greet(id, &addr).await.ok().filter(|known| known.cluster_id == self.cluster())
        };
        let mut told: Vec<_> =
            join_all(roster.members_besides(node).into_iter().map(ask)).await.into_iter().flatten().collect();
        // A member keeps them to itself if users have to say who they are by now, and a caller may be anybody
        // then.
        let caller =
            self.caller.lock().take().filter(|_| told.iter().all(|known| known.membership.is_some()));
        if let Some(caller) = caller {
            told.extend(ask(caller).await);
        }
        let told = told.into_iter().filter_map(|known| known.membership);
        let newest = told.max_by_key(|roster| roster.index)?;
        (newest.index > roster.index && newest.addrs.contains_key(&node)).then_some(newest)
    }

    /// The answers of all other voters.
    async fn ask(&self, roster: &Roster) -> Vec<(NodeId, Standing)> {
        let asked = roster.voters_besides(self.data.node_id()).into_iter().map(|id| async move {
            let Some(addr) = roster.addrs.get(&id) else { return (id, Standing::Silent) };
            let standing = match self.greet(id, addr).await {
                Ok(known) if known.cluster_id.is_some() && known.cluster_id != self.cluster() => {
                    Standing::Gone
                }
                Ok(Introduction { log_progress: Some(holding), .. }) => Standing::Sound(holding),
                Ok(Introduction { cannot_vote: true, .. }) => Standing::Abstains,
                Ok(_) => Standing::Unsound,
                Err(error) if error.code() == Some(Refusal::DAMAGED_LOG) => Standing::Abstains,
                Err(_) => Standing::Silent,
            };
            (id, standing)
        });
        join_all(asked).await
    }
}

/// The holdings of the voters of `roster` besides `node`, if all of them have `told` any, or all of a
/// majority while the rest has no log either.
///
/// # Errors
/// The obstacle, and what to do.
fn holdings(node: NodeId, roster: &Roster, told: &[(NodeId, Standing)]) -> Result<Vec<Holding>, String> {
    let those =
        |standing| told.iter().filter(|(_, it)| *it == standing).map(|(id, _)| *id).collect::<Vec<_>>();
    let (unsound, abstaining, silent) =
        (those(Standing::Unsound), those(Standing::Abstains), those(Standing::Silent));
    let gone = those(Standing::Gone);
    let silent = [silent, gone.clone()].concat();
    let holdings =
        told.iter().filter_map(|(_, it)| if let Standing::Sound(it) = it { Some(*it) } else { None });
    let holdings: Vec<_> = holdings.collect();
    let has_leader = holdings.iter().any(|it| it.leader.is_some_and(|leader| leader != node));
    let mut voting = roster.voters_besides(node);
    voting.retain(|id| !abstaining.contains(id));
    if !gone.is_empty() && !has_leader {
        Err(format!(
            "voters {gone:?} belong to another cluster. If that was recovered from this one, let this node join it with an empty data folder"
        ))
    } else if has_leader && holdings.iter().any(|it| it.members > roster.index) {
        Err("the members have changed since it heard of them last; if it stays so, move its data folder away and start it with an empty one".to_owned())
    } else if !has_leader && !is_majority(&roster.voters, &voting) {
        Err(format!(
            "the voters that have their logs, {:?}, are not a majority: {RECOVER}",
            Vec::from_iter(voting)
        ))
    } else if !silent.is_empty() {
        // Members change only under a leader.
        let instead = if has_leader { "replace them (`kvorum member replace`)" } else { RECOVER };
        Err(format!(
            "voters {silent:?} do not answer; start them, and it gets a full copy automatically. If they are gone for good, {instead}"
        ))
    } else if !unsound.is_empty() || !abstaining.is_empty() && !is_majority(&roster.voters, &voting) {
        Err(format!("voters {:?} lack data themselves; retrying", [unsound, abstaining].concat()))
    } else if holdings.iter().any(|it| it.members != roster.index) {
        Err("another voter knows other members; retrying".to_owned())
    } else if !is_majority(&roster.voters, &voting) {
        Err("there is no majority without it yet; retrying".to_owned())
    } else {
        Ok(holdings)
    }
}

#[cfg(test)]
mod tests {
    use super::Standing::{Abstains, Silent, Sound, Unsound};
    use super::*;
    use crate::openraft_network::wire::Encoding;
    use crate::store::data_dir::ClusterId;

    fn sound(leader: Option<NodeId>) -> Standing {
        Sound(Holding { log_end: 9, applied: 9, members: 0, leader })
    }

    /// The obstacle for node 1 if the other `voters` answer so, in the order of their ids.
    fn obstacle(voters: &[&[NodeId]], told: &[Standing]) -> Option<String> {
        let voters = voters.iter().map(|set| set.iter().copied().collect()).collect();
        let roster = Roster { voters, ..Roster::default() };
        let told: Vec<_> = roster.voters_besides(1).into_iter().zip(told.iter().copied()).collect();
        holdings(1, &roster, &told).err()
    }

    #[test]
    fn no_node_goes_whose_vote_the_others_need() {
        for (voters, is_needed) in [
            (&[&[1, 2][..]][..], true),
            (&[&[1, 2, 3]], false),
            // As a learner it has no part in it.
            (&[&[2]], false),
            (&[&[1, 2, 3], &[1, 4]], true),
            (&[&[1, 2, 3], &[2, 3, 4]], false),
        ] {
            assert_eq!(obstacle(voters, &[sound(Some(2)); 3]).is_some(), is_needed, "{voters:?}");
        }
    }

    #[test]
    fn the_advice_is_one_that_can_be_followed() {
        for (voters, told, advice) in [
            (&[1, 2, 3][..], &[sound(None), Abstains][..], "logs, [2], are not a majority: stop all nodes"),
            (&[1, 2, 3], &[Silent, Abstains], "logs, [2], are not a majority: stop all nodes"),
            (&[1, 2, 3], &[sound(Some(2)), Abstains], "voters [3] lack data themselves; retrying"),
            (&[1, 2, 3], &[sound(None), Unsound], "voters [3] lack data themselves; retrying"),
            (&[1, 2, 3], &[sound(None), Silent], "gone for good, stop all nodes"),
            (
                &[1, 2, 3, 4, 5],
                &[sound(Some(2)), sound(Some(2)), sound(Some(2)), Silent],
                "for good, replace them",
            ),
        ] {
            let obstacle = obstacle(&[voters], told).unwrap();
            assert!(obstacle.contains(advice), "{told:?}: {obstacle}");
        }
    }

    #[test]
    fn two_of_five_do_not_wait_for_each_other() {
        let (led, five) = (sound(Some(3)), &[1, 2, 3, 4, 5][..]);
        assert_eq!(obstacle(&[five], &[Abstains, led, led, led]), None);
        assert!(obstacle(&[five], &[Abstains, Abstains, led, led]).is_some());
    }

    #[tokio::test]
    async fn only_a_caller_of_the_cluster_that_knows_the_secret_is_asked_for_the_members() {
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        data.found(ClusterId(7)).unwrap();
        let (mine, other) = (ClusterId(7).to_string(), ClusterId(8).to_string());
        for (demands_secret, cluster, knows_secret, is_asked) in [
            (true, &mine, true, true),
            (true, &other, true, false),
            (true, &mine, false, false),
            // No state says that anybody may speak.
            (false, &mine, false, false),
        ] {
            let carrier = crate::openraft_network::Carrier::default();
            let transport = Transport::over(carrier, Arc::clone(&data), Encoding::Binary);
            let waiting = Waiting::new(Arc::clone(&data), transport, demands_secret);
            let call = Call { from: 4, cluster: Some(cluster), addr: Some("10.0.0.4:21001"), knows_secret };
            assert_eq!(waiting.refuse(Some(call)).0, Refusal::DAMAGED_LOG);
            assert_eq!(waiting.caller.lock().is_some(), is_asked, "{demands_secret} {call:?}");
        }
    }
}
