//! Decides whether this node's data can be wiped without losing acknowledged writes.
//!
//! A running quorum is not enough. This node may have acknowledged entries that a lagging voter still lacks,
//! so that only one copy of them would remain. Therefore all other voters that have a log must respond, be
//! healthy, form a quorum, and have applied everything that any of them had in its log shortly before. An
//! entry committed with this node's help was in one of those logs. They must also have the same membership as
//! this node, since the voters may have changed, and follow a leader, since only a leader can readmit the
//! node.
//!
//! The responses only cover what this node had acknowledged by then, so the final decision is made at the
//! next startup, before Raft runs. While it waits, the node rejects all requests, and a node that knows it is
//! corrupt reports that. Two nodes that check at the same time therefore never rely on each other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use parking_lot::Mutex;

use super::hash_verdict::is_quorum;
use crate::members::peers::handshake::{HandshakeResponse, LogProgress, send_handshake};
use crate::openraft_network::Transport;
use crate::openraft_network::transport::PeerError;
use crate::openraft_network::wire::{HEADER_ADDR, HEADER_CLUSTER, HEADER_FROM};
use crate::store::data_dir::DataDir;
use crate::store::data_dir::membership_cache::CachedMembership;
use crate::store::repair::inspect::is_auth_disabled;

/// Interval between rounds of checks.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Advice for when no leader can be elected any more.
const RECOVERY_ADVICE: &str =
    "stop all nodes and build a new cluster from their data directories (`kvorum recover`)";

/// A node with a corrupt Raft log, waiting at startup until its data can be wiped safely.
#[derive(Debug)]
pub struct QuarantinedNode {
    data: Arc<DataDir>,
    transport: Transport,
    /// Whether peers are accepted without authentication.
    accepts_unauthenticated_peers: bool,
    /// Why the node is waiting, with advice for the operator.
    blocker: Mutex<String>,
    /// The ID and address of the last leader that contacted this node.
    last_leader: Mutex<Option<(NodeId, String)>>,
}

/// The headers of a peer's request.
#[derive(Debug, Clone, Copy)]
pub struct PeerRequest<'a> {
    from: NodeId,
    cluster: Option<&'a str>,
    addr: Option<&'a str>,
    knows_secret: bool,
}

impl<'a> PeerRequest<'a> {
    /// Reads the headers through `header`. `knows_secret` is whether the sender presented the cluster secret.
    /// Returns `None` if the sender is not a node.
    pub fn from_headers(header: impl Fn(&str) -> Option<&'a str>, knows_secret: bool) -> Option<Self> {
        let from = header(HEADER_FROM)?.parse().ok()?;
        Some(Self { from, cluster: header(HEADER_CLUSTER), addr: header(HEADER_ADDR), knows_secret })
    }
}

/// The health of another voter, derived from its handshake response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VoterHealth {
    Healthy(LogProgress),
    /// Its state is corrupt or has diverged.
    Unhealthy,
    /// Its log is corrupt or lost, so it does not vote either.
    CannotVote,
    /// It belongs to another cluster, for example after disaster recovery.
    OtherCluster,
    Unreachable,
}

impl QuarantinedNode {
    /// Creates the waiting state of the node that owns `data`. `requires_secret` is whether peers must
    /// present the cluster secret.
    pub fn new(data: Arc<DataDir>, transport: Transport, requires_secret: bool) -> Self {
        Self {
            // With authentication enabled, members authenticate with the peer key, which is not available
            // here.
            accepts_unauthenticated_peers: !requires_secret && is_auth_disabled(&data),
            data,
            transport,
            blocker: Mutex::new("checking whether the other members can do without it".to_owned()),
            last_leader: Mutex::default(),
        }
    }

    /// Returns the error code and message for rejecting a request; `request` is set if it came from a peer.
    /// The message names no file or address, because the client is unauthenticated.
    pub fn reject(&self, request: Option<PeerRequest<'_>>) -> (ErrorCode, String) {
        if let Some(PeerRequest { from, addr: Some(addr), .. }) =
            request.filter(|request| self.is_from_member(request))
        {
            *self.last_leader.lock() = Some((from, addr.to_owned()));
        }

        let node = self.data.node_id();
        let blocker = self.blocker.lock();
        let code = if request.is_some() { ErrorCode::CorruptLog } else { ErrorCode::Unavailable };
        (
            code,
            format!("node {node} serves no clients and does not vote because its log is corrupt; {blocker}"),
        )
    }

    fn is_from_member(&self, request: &PeerRequest<'_>) -> bool {
        request.cluster == self.cluster().as_deref()
            && (self.accepts_unauthenticated_peers || request.knows_secret)
    }

    fn cluster(&self) -> Option<String> {
        self.data.cluster_state().map(|it| it.cluster_id.to_string())
    }

    /// Waits until this node's data can be wiped safely. `detection_time` is how long a leader needs to
    /// notice that it has lost quorum.
    ///
    /// # Errors
    /// Advice for the operator if the membership is unknown or there is no other voter.
    pub async fn wait_until_safe_to_wipe(&self, detection_time: Duration) -> Result<(), String> {
        let node = self.data.node_id();
        let mut cached_membership =
            CachedMembership::load(&self.data).ok_or("it has no cached membership")?;
        if cached_membership.other_voters(node).is_empty() {
            return Err("no other node has the data, so restore a backup (`kvorum restore`)".to_owned());
        }

        loop {
            while let Some(newer) = self.newer_membership(&cached_membership).await {
                cached_membership = newer;
            }
            let Err(blocker) = self.check_safe_to_wipe(&cached_membership, detection_time).await else {
                return Ok(());
            };

            // Log each new reason once.
            if std::mem::replace(&mut *self.blocker.lock(), blocker.clone()) != blocker {
                tracing::error!(
                    code = "corrupt_log",
                    reason = %blocker,
                    "cannot repair the corrupt Raft log; leaving it untouched"
                );
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Checks whether the other voters make wiping safe, by polling them twice, `detection_time` apart.
    async fn check_safe_to_wipe(
        &self,
        cached_membership: &CachedMembership,
        detection_time: Duration,
    ) -> Result<(), String> {
        let node = self.data.node_id();
        let end = progress(node, cached_membership, &self.poll_voters(cached_membership).await)?
            .iter()
            .map(|it| it.log_end)
            .max();
        tokio::time::sleep(detection_time).await;
        let progress = progress(node, cached_membership, &self.poll_voters(cached_membership).await)?;
        if progress.iter().any(|it| Some(it.applied) < end) {
            return Err("another voter has not caught up with the log yet; retrying".to_owned());
        }
        let leaders: BTreeSet<_> = progress.iter().map(|it| it.leader).collect();
        if leaders.len() != 1 || leaders.contains(&None) || leaders.contains(&Some(node)) {
            return Err("the other voters have not agreed on a leader yet; retrying".to_owned());
        }
        Ok(())
    }

    async fn handshake(&self, id: NodeId, addr: &str) -> Result<HandshakeResponse, PeerError> {
        send_handshake(&self.transport, id, addr, None).await
    }

    /// Returns a newer membership that still includes this node, as reported by a known member or by a leader
    /// that has contacted this node.
    async fn newer_membership(&self, cached_membership: &CachedMembership) -> Option<CachedMembership> {
        let node = self.data.node_id();
        let query = async |(id, addr): (NodeId, String)| {
            self.handshake(id, &addr).await.ok().filter(|response| response.cluster_id == self.cluster())
        };
        let voters = cached_membership.other_voter_addrs(node);
        let mut responses: Vec<_> =
            join_all(voters.into_iter().map(query)).await.into_iter().flatten().collect();

        // A member withholds the membership if authentication has been enabled since, and then the sender
        // cannot be trusted.
        let leader = self.last_leader.lock().take();
        if let Some(leader) = leader
            && responses.iter().all(|response| response.membership.is_some())
        {
            responses.extend(query(leader).await);
        }

        let responses = responses.into_iter().filter_map(|response| response.membership);
        let newest = responses.max_by_key(|cached_membership| cached_membership.index)?;
        (newest.index > cached_membership.index && newest.addrs.contains_key(&node)).then_some(newest)
    }

    /// Returns the health of all other voters.
    async fn poll_voters(&self, cached_membership: &CachedMembership) -> Vec<(NodeId, VoterHealth)> {
        let requests = cached_membership.other_voters(self.data.node_id()).into_iter().map(|id| async move {
            let Some(addr) = cached_membership.addrs.get(&id) else { return (id, VoterHealth::Unreachable) };
            let health = match self.handshake(id, addr).await {
                Ok(response) if response.cluster_id.is_some() && response.cluster_id != self.cluster() => {
                    VoterHealth::OtherCluster
                }
                Ok(HandshakeResponse { log_progress: Some(progress), .. }) => VoterHealth::Healthy(progress),
                Ok(HandshakeResponse { cannot_vote: true, .. }) => VoterHealth::CannotVote,
                Ok(_) => VoterHealth::Unhealthy,
                Err(error) if error.code() == Some(ErrorCode::CorruptLog) => VoterHealth::CannotVote,
                Err(_) => VoterHealth::Unreachable,
            };
            (id, health)
        });
        join_all(requests).await
    }
}

/// Returns the log progress of the voters other than `node`, if all of them reported it, or a quorum did and
/// the rest have no log.
///
/// # Errors
/// The reason why wiping is unsafe, with advice for the operator.
fn progress(
    node: NodeId,
    cached_membership: &CachedMembership,
    responses: &[(NodeId, VoterHealth)],
) -> Result<Vec<LogProgress>, String> {
    let voters_with =
        |health| responses.iter().filter(|(_, it)| *it == health).map(|(id, _)| *id).collect::<Vec<_>>();
    let unhealthy = voters_with(VoterHealth::Unhealthy);
    let non_voting = voters_with(VoterHealth::CannotVote);
    let other_cluster = voters_with(VoterHealth::OtherCluster);
    let unreachable = [voters_with(VoterHealth::Unreachable), other_cluster.clone()].concat();

    let progress = responses
        .iter()
        .filter_map(|(_, it)| if let VoterHealth::Healthy(it) = it { Some(*it) } else { None });
    let progress: Vec<_> = progress.collect();
    let has_leader = progress.iter().any(|it| it.leader.is_some_and(|leader| leader != node));
    let mut voting = cached_membership.other_voters(node);
    voting.retain(|id| !non_voting.contains(id));
    let has_quorum = is_quorum(&cached_membership.voters, &voting);

    // These obstacles may need an operator.
    if !other_cluster.is_empty() && !has_leader {
        return Err(format!(
            "voters {other_cluster:?} belong to another cluster. If it was recovered from this one, join this node to it with an empty data directory"
        ));
    }
    if has_leader && progress.iter().any(|it| it.members > cached_membership.index) {
        return Err("the membership has changed since this node last saw it; if this persists, move its data directory aside and start it with an empty one".to_owned());
    }
    if !has_leader && !has_quorum {
        return Err(format!(
            "the voters with intact logs, {:?}, are not a quorum: {RECOVERY_ADVICE}",
            Vec::from_iter(voting)
        ));
    }
    if !unreachable.is_empty() {
        // A membership change needs a leader.
        let advice = if has_leader {
            "replace them (`kvorum member replace`, or `etcdctl member remove` and then `member add`)"
        } else {
            RECOVERY_ADVICE
        };
        return Err(format!(
            "voters {unreachable:?} are unreachable; start them, and this node gets a full copy automatically. If they are permanently lost, {advice}"
        ));
    }

    // These may pass by themselves.
    if !unhealthy.is_empty() || (!non_voting.is_empty() && !has_quorum) {
        return Err(format!("voters {:?} are missing data too; retrying", [unhealthy, non_voting].concat()));
    }
    if progress.iter().any(|it| it.members != cached_membership.index) {
        return Err("another voter has a different membership; retrying".to_owned());
    }
    if !has_quorum {
        return Err("there is no quorum without this node yet; retrying".to_owned());
    }
    Ok(progress)
}

#[cfg(test)]
mod tests {
    use super::VoterHealth::{CannotVote, Healthy, Unhealthy, Unreachable};
    use super::*;
    use crate::openraft_network::wire::Encoding;
    use crate::store::data_dir::ClusterId;

    fn healthy(leader: Option<NodeId>) -> VoterHealth {
        Healthy(LogProgress { log_end: 9, applied: 9, members: 0, leader })
    }

    /// Returns the blocker for node 1, given the health of the other `voters` in order of ID.
    fn blocker(voters: &[&[NodeId]], responses: &[VoterHealth]) -> Option<String> {
        let voters = voters.iter().map(|set| set.iter().copied().collect()).collect();
        let cached_membership = CachedMembership { voters, ..CachedMembership::default() };
        let responses: Vec<_> =
            cached_membership.other_voters(1).into_iter().zip(responses.iter().copied()).collect();
        progress(1, &cached_membership, &responses).err()
    }

    #[test]
    fn node_needed_for_quorum_is_not_wiped() {
        for (voters, is_needed) in [
            (&[&[1, 2][..]][..], true),
            (&[&[1, 2, 3]], false),
            // A learner does not count towards the quorum.
            (&[&[2]], false),
            (&[&[1, 2, 3], &[1, 4]], true),
            (&[&[1, 2, 3], &[2, 3, 4]], false),
        ] {
            assert_eq!(blocker(voters, &[healthy(Some(2)); 3]).is_some(), is_needed, "{voters:?}");
        }
    }

    #[test]
    fn advice_matches_cluster_state() {
        for (voters, responses, advice) in [
            (&[1, 2, 3][..], &[healthy(None), CannotVote][..], "logs, [2], are not a quorum: stop all nodes"),
            (&[1, 2, 3], &[Unreachable, CannotVote], "logs, [2], are not a quorum: stop all nodes"),
            (&[1, 2, 3], &[healthy(Some(2)), CannotVote], "voters [3] are missing data too; retrying"),
            (&[1, 2, 3], &[healthy(None), Unhealthy], "voters [3] are missing data too; retrying"),
            (&[1, 2, 3], &[healthy(None), Unreachable], "permanently lost, stop all nodes"),
            (
                &[1, 2, 3, 4, 5],
                &[healthy(Some(2)), healthy(Some(2)), healthy(Some(2)), Unreachable],
                "permanently lost, replace them",
            ),
        ] {
            let blocker = blocker(&[voters], responses).unwrap();
            assert!(blocker.contains(advice), "{responses:?}: {blocker}");
        }
    }

    #[test]
    fn two_corrupt_nodes_of_five_do_not_block_each_other() {
        let (led, five) = (healthy(Some(3)), &[1, 2, 3, 4, 5][..]);
        assert_eq!(blocker(&[five], &[CannotVote, led, led, led]), None);
        assert!(blocker(&[five], &[CannotVote, CannotVote, led, led]).is_some());
    }

    #[tokio::test]
    async fn membership_is_fetched_only_from_authenticated_peer_of_same_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        data.bootstrap(ClusterId(7)).unwrap();
        let (mine, other) = (ClusterId(7).to_string(), ClusterId(8).to_string());
        for (requires_secret, cluster, knows_secret, is_queried) in [
            (true, &mine, true, true),
            (true, &other, true, false),
            (true, &mine, false, false),
            // There is no state to show that authentication is disabled.
            (false, &mine, false, false),
        ] {
            let http_client = crate::openraft_network::PeerHttpClient::default();
            let transport = Transport::new(http_client, Arc::clone(&data), Encoding::Binary);
            let quarantined = QuarantinedNode::new(Arc::clone(&data), transport, requires_secret);
            let request =
                PeerRequest { from: 4, cluster: Some(cluster), addr: Some("10.0.0.4:21001"), knows_secret };
            assert_eq!(quarantined.reject(Some(request)).0, ErrorCode::CorruptLog);
            assert_eq!(quarantined.last_leader.lock().is_some(), is_queried, "{requires_secret} {request:?}");
        }
    }
}
