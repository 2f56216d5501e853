//! Quorum check: confirms that this node is still the leader before it serves a linearizable read.
//!
//! Openraft can do this itself, from the responses to its heartbeats. But our transport counts a late response
//! for a later heartbeat (`openraft_network/connection.rs`), so a leader that stalled, was replaced, and then found
//! old responses in its sockets would serve stale reads. Reads therefore rely on our own round of messages: each
//! is sent after the read arrived, and its response cannot be confused with any other.
//!
//! Each message is an empty append, that is, a heartbeat. A voter that accepts it has not voted for a newer
//! leader, so no newer leader had its vote when the read arrived (section 6.4 of Ongaro's Raft dissertation).
//!
//! Only as many voters as a quorum needs are contacted at first, preferring those that have recently been
//! fastest. The rest are contacted if one of them does not respond promptly. Each message costs both sides
//! more than the read that it serves.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvorum_core::NodeId;
use kvorum_core::mutants::Mutant;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::openraft_network::Transport;
use crate::openraft_network::log_loss_detector::is_own_later_term;
use crate::openraft_network::transport::Purpose;
use crate::openraft_network::wire::AppendRejection::{Conflict, HigherVote};
use crate::openraft_network::wire::AppendResponse::{self, Rejected, Success};
use crate::openraft_network::wire::Message;
use crate::raft_types::is_quorum;
use crate::tasks::{self, Handle};
use crate::{Membership, TypeConfig, Vote};

/// Maximum number of completed rounds that may still have responses outstanding.
const MAX_STRAGGLERS: usize = 64;
/// Number of unanswered requests from which on a voter is contacted only by rounds that need it. A link around the
/// globe has about ten in flight. `rounds.rs` bounds the rounds themselves.
const MAX_UNANSWERED: usize = 16;
/// How long a round tries to do without such a voter, whose requests may have been lost in a partition that has healed.
const BACKLOGGED_VOTER_DELAY: Duration = Duration::from_millis(200);

/// How long to wait for the first voters before also contacting the rest. It is long compared with a nearby
/// voter's round trip; if all are far away, all are contacted.
const HEDGE_DELAY: Duration = Duration::from_millis(10);
/// How often all voters are contacted, to measure which are fastest.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// Why leadership could not be confirmed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum QuorumCheckError {
    /// A voter has seen a newer leader or candidate.
    Deposed,
    /// Fewer than a quorum responded.
    NoQuorum {
        /// The voters that confirmed, including this node.
        confirmed: BTreeSet<NodeId>,
    },
}

/// The durable vote that a follower had after the reads in its request had arrived.
#[derive(Debug, Clone, Copy)]
pub(super) struct FollowerVote {
    pub(super) follower: NodeId,
    pub(super) vote: Vote,
}

impl FollowerVote {
    /// Returns whether the follower and the leader with `vote` are a quorum of `membership` that had not voted for a
    /// newer leader when those reads arrived.
    pub(super) fn confirms(self, vote: Vote, membership: &Membership) -> bool {
        let both = BTreeSet::from([vote.leader_id.node_id, self.follower]);
        let follows_leader = self.vote == vote && vote.is_committed();
        follows_leader && (is_quorum(membership, &both) || Mutant::MinorityConfirms.is_active())
    }
}

/// One attempt to confirm leadership.
struct Round<'a> {
    vote: Vote,
    membership: &'a Membership,
    /// The encoded heartbeat.
    body: Bytes,
    timeout: Duration,
    /// Cancelled once the round needs no more replies.
    decided: CancellationToken,
}

/// What a voter's response to a heartbeat proves.
enum Reply {
    /// This voter has not voted for a newer leader.
    Confirmed(NodeId),
    /// The voter has seen a newer leader or candidate.
    Deposed,
    /// Nothing: the request failed, the response is malformed, or it has a term that this node has forgotten in a
    /// rollback.
    Inconclusive,
}

/// Confirms this node's leadership with the other voters.
pub(super) struct QuorumCheck {
    transport: Transport,
    runtime: Handle,
    stragglers: Arc<Semaphore>,
    latencies: Arc<Mutex<VoterLatencies>>,
    /// For each voter, has a clone for each unanswered request.
    unanswered: Mutex<BTreeMap<NodeId, Arc<()>>>,
}

impl QuorumCheck {
    pub(super) fn new(transport: Transport, runtime: Handle) -> Self {
        Self {
            transport,
            runtime,
            stragglers: Arc::new(Semaphore::new(MAX_STRAGGLERS)),
            latencies: Arc::default(),
            unanswered: Mutex::default(),
        }
    }

    /// Sends heartbeats under `vote` to the voters of `membership` until a quorum has accepted one.
    ///
    /// # Errors
    /// [`QuorumCheckError::Deposed`] as soon as a voter has a higher vote, unless that vote is a later term of
    /// this node; or [`QuorumCheckError::NoQuorum`] once all have responded, failed or exceeded `timeout`.
    pub(super) async fn confirm(
        &self,
        vote: Vote,
        membership: &Membership,
        timeout: Duration,
    ) -> Result<(), QuorumCheckError> {
        let me = self.transport.node_id();
        let heartbeat = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let body = heartbeat.encode(self.transport.encoding());
        let round = Round { vote, membership, body, timeout, decided: CancellationToken::new() };
        let _decided_on_return = round.decided.drop_guard_ref();
        let send = |voter| self.send_heartbeat(voter, &round);

        // Start with the fastest voters. The others are contacted only if one of those is slow or fails.
        let (fastest, mut uncontacted) = self.latencies.lock().partition(membership, me);
        let mut replies: FuturesUnordered<_> = fastest.iter().copied().map(send).collect();
        let mut hedge_timer = pin!(tokio::time::sleep(HEDGE_DELAY));
        let mut confirmed = BTreeSet::from([me]);

        while !is_quorum(membership, &confirmed) {
            // `None` if the contacted voters have all responded, or the hedge delay has passed.
            let reply = tokio::select! {
                biased;
                reply = replies.next() => reply,
                () = &mut hedge_timer, if !uncontacted.is_empty() => {
                    // Deprioritize them for the next round; their latency is recorded if they respond.
                    for voter in fastest.iter().filter(|voter| !confirmed.contains(voter)) {
                        self.latencies.lock().record(*voter, None);
                    }
                    None
                }
            };
            match reply {
                Some(Reply::Confirmed(voter)) => {
                    confirmed.insert(voter);
                }
                Some(Reply::Deposed) => return Err(QuorumCheckError::Deposed),
                None if uncontacted.is_empty() => return Err(QuorumCheckError::NoQuorum { confirmed }),
                Some(Reply::Inconclusive) | None => replies.extend(uncontacted.drain(..).map(send)),
            }
        }

        self.finish_in_background(replies);
        Ok(())
    }

    /// Sends the heartbeat of `round` to `voter`, and records its latency. The future may outlive the round.
    fn send_heartbeat(&self, voter: NodeId, round: &Round<'_>) -> impl Future<Output = Reply> + use<> {
        let Round { vote, timeout, .. } = *round;
        let addr = round.membership.get_node(&voter).map_or_default(|node| node.addr.clone());
        let body = round.body.clone();
        let transport = self.transport.clone();
        let latencies = Arc::clone(&self.latencies);
        let turn = self.wait_for_turn(voter, &round.decided);

        async move {
            let Some(_unanswered) = turn.await else { return Reply::Inconclusive };

            let started = Instant::now();
            let received =
                transport.call(Purpose::Confirmation, voter, &addr, "/append", body, timeout).await;
            let response =
                received.ok().and_then(|bytes| AppendResponse::decode(transport.encoding(), bytes).ok());
            latencies.lock().record(voter, response.is_some().then(|| started.elapsed()));

            match response {
                // A conflict is about the log. The voter has accepted the vote before it got that far.
                Some(Success | Rejected(Conflict { .. })) => Reply::Confirmed(voter),
                Some(Rejected(HigherVote(theirs))) if !is_own_later_term(&vote, &theirs) => Reply::Deposed,
                Some(Rejected(HigherVote(_))) | None => Reply::Inconclusive,
            }
        }
    }

    /// Lets the outstanding requests of a decided round finish. Dropping one closes its connection, which the next
    /// round would have to reopen. Their number is limited, in case a voter never responds.
    fn finish_in_background(
        &self,
        mut replies: FuturesUnordered<impl Future<Output = Reply> + Send + 'static>,
    ) {
        if replies.is_empty() {
            return;
        }
        let Ok(permit) = Arc::clone(&self.stragglers).try_acquire_owned() else { return };
        // Their timers belong to the runtime that has polled them. On another one, they would panic once that has shut down.
        tasks::nearest(&self.runtime).spawn(async move {
            while replies.next().await.is_some() {}
            drop(permit);
        });
    }

    /// Returns the guard of a request to `voter` once that may be sent, or `None` if its round is `decided` first.
    fn wait_for_turn(
        &self,
        voter: NodeId,
        decided: &CancellationToken,
    ) -> impl Future<Output = Option<Arc<()>>> + use<> {
        let guard = Arc::clone(self.unanswered.lock().entry(voter).or_default());
        // The map has one reference.
        let is_backlogged = Arc::strong_count(&guard) - 1 > MAX_UNANSWERED;
        let decided = is_backlogged.then(|| decided.clone());
        async move {
            if let Some(decided) = decided {
                decided.run_until_cancelled(tokio::time::sleep(BACKLOGGED_VOTER_DELAY)).await?;
            }
            Some(guard)
        }
    }
}

/// Recent response latencies of the voters.
#[derive(Debug, Default)]
struct VoterLatencies {
    /// `None` for a voter that did not respond.
    last: BTreeMap<NodeId, Option<Duration>>,
    measured_at: Option<Instant>,
}

impl VoterLatencies {
    fn record(&mut self, voter: NodeId, took: Option<Duration>) {
        self.last.insert(voter, took);
    }

    /// Splits the voters other than `me` into those to contact first and the rest. All come first when it is
    /// time to measure them, and during joint consensus.
    fn partition(&mut self, membership: &Membership, me: NodeId) -> (Vec<NodeId>, Vec<NodeId>) {
        let mut voters: Vec<_> = membership.voter_ids().filter(|voter| *voter != me).collect();
        let now = Instant::now();
        let is_time = self.measured_at.is_none_or(|then| now.duration_since(then) >= MEASURE_INTERVAL);
        let [set] = membership.get_joint_config().as_slice() else { return (voters, Vec::new()) };
        if is_time {
            self.measured_at = Some(now);
            // Forget former voters, and rank voters that never respond last.
            self.last = voters.iter().map(|voter| (*voter, None)).collect();
            return (voters, Vec::new());
        }
        voters.sort_by_key(|voter| self.last.get(voter).copied().flatten().unwrap_or(Duration::MAX));
        let needed = set.len() / 2 + usize::from(!set.contains(&me));
        let others = voters.split_off(needed.min(voters.len()));
        (voters, others)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::Member;
    use crate::openraft_network::PeerHttpClient;
    use crate::openraft_network::wire::Encoding;
    use crate::store::data_dir::DataDir;

    /// Starts a voter that sends `response` to its first request.
    async fn voter(response: AppendResponse) -> Member {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut connection, _) = listener.accept().await.unwrap();
            let _ = connection.read(&mut [0; 4_096]).await.unwrap();
            let body = response.encode(Encoding::Binary);
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
            connection.write_all(&[head.as_bytes(), body.as_ref()].concat()).await.unwrap();
            let _ = connection.read_to_end(&mut Vec::new()).await;
        });
        Member { addr }
    }

    /// Runs a quorum check on node 1, the leader of term 2. It contacts node 2 first, and node 3 if necessary.
    async fn confirm(responses: [AppendResponse; 2]) -> Result<(), QuorumCheckError> {
        let mut nodes = BTreeMap::from([(1, Member { addr: "127.0.0.1:1".to_owned() })]);
        for (id, response) in (2..).zip(responses) {
            nodes.insert(id, voter(response).await);
        }
        let membership = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        let transport = Transport::new(PeerHttpClient::default(), data, Encoding::Binary);
        let check = QuorumCheck::new(transport, Handle::current());
        *check.latencies.lock() = latencies(&[(2, Some(1)), (3, Some(2))]);
        check.confirm(Vote::new_committed(2, 1), &membership, Duration::from_secs(60)).await
    }

    #[tokio::test]
    async fn own_forgotten_term_neither_deposes_nor_confirms_the_leader() {
        let forgotten = || Rejected(HigherVote(Vote::new_committed(16, 1)));
        assert_eq!(confirm([forgotten(), Success]).await, Ok(()));
        let alone = QuorumCheckError::NoQuorum { confirmed: BTreeSet::from([1]) };
        assert_eq!(confirm([forgotten(), forgotten()]).await, Err(alone));
    }

    #[tokio::test]
    async fn later_leader_or_candidate_deposes_the_leader() {
        let forgotten = || Rejected(HigherVote(Vote::new_committed(16, 1)));
        for later in [Vote::new_committed(3, 3), Vote::new(3, 3), Vote::new(3, 1)] {
            let responses = [forgotten(), Rejected(HigherVote(later))];
            assert_eq!(confirm(responses).await, Err(QuorumCheckError::Deposed), "{later}");
        }
    }

    #[test]
    fn outstanding_requests_stay_on_the_runtime_of_their_round() {
        let [raft, api] = [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().build().unwrap());
        let _entered = api.enter();
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        let transport = Transport::new(PeerHttpClient::default(), data, Encoding::Binary);
        let check = QuorumCheck::new(transport, raft.handle().clone());

        let tasks_before = api.metrics().num_alive_tasks();
        check.finish_in_background(FuturesUnordered::from_iter([std::future::pending()]));
        assert_eq!(raft.metrics().num_alive_tasks(), 0);
        assert_eq!(api.metrics().num_alive_tasks(), tasks_before + 1);
    }

    fn membership(configs: &[&[NodeId]]) -> Membership {
        let configs: Vec<BTreeSet<_>> =
            configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        let nodes: BTreeMap<_, _> =
            configs.iter().flatten().map(|id| (*id, Member { addr: format!("127.0.0.1:{id}") })).collect();
        Membership::new(configs, nodes).unwrap()
    }

    fn latencies(responses: &[(NodeId, Option<u64>)]) -> VoterLatencies {
        let mut latencies = VoterLatencies { measured_at: Some(Instant::now()), ..VoterLatencies::default() };
        for &(voter, millis) in responses {
            latencies.record(voter, millis.map(Duration::from_millis));
        }
        latencies
    }

    #[test]
    fn fastest_voters_needed_for_quorum_are_contacted_first() {
        let five = membership(&[&[1, 2, 3, 4, 5]]);
        let mut known = latencies(&[(2, Some(9)), (3, None), (4, Some(1)), (5, Some(5))]);
        assert_eq!(known.partition(&five, 1), (vec![4, 5], vec![2, 3]));
        known.record(4, None);
        known.record(3, Some(Duration::from_millis(2)));
        assert_eq!(known.partition(&five, 1), (vec![3, 5], vec![2, 4]));
        // A leader that is not a voter needs one more.
        assert_eq!(known.partition(&membership(&[&[2, 3, 4]]), 1), (vec![3, 2], vec![4]));
        assert_eq!(latencies(&[]).partition(&membership(&[&[1, 2]]), 1), (vec![2], vec![]));
        assert_eq!(latencies(&[]).partition(&membership(&[&[1]]), 1), (vec![], vec![]));
    }

    #[test]
    fn all_voters_are_contacted_periodically_and_in_joint_consensus() {
        let three = membership(&[&[1, 2, 3]]);
        let mut latencies = VoterLatencies::default();
        assert_eq!(latencies.partition(&three, 1), (vec![2, 3], vec![]));
        latencies.record(3, Some(Duration::from_millis(1)));
        assert_eq!(latencies.partition(&three, 1), (vec![3], vec![2]));
        assert_eq!(latencies.partition(&membership(&[&[1, 2, 3], &[3, 4]]), 1), (vec![2, 3, 4], vec![]));
        latencies.measured_at = latencies.measured_at.map(|then| then.checked_sub(MEASURE_INTERVAL).unwrap());
        assert_eq!(latencies.partition(&three, 1), (vec![2, 3], vec![]));
        assert_eq!(latencies.partition(&three, 1), (vec![2], vec![3]));
    }

    #[test]
    fn quorum_requires_majority_of_each_voter_set() {
        for (configs, nodes, expected) in [
            (&[&[1][..]][..], &[1][..], true),
            (&[&[1, 2]], &[1], false),
            (&[&[1, 2]], &[1, 2], true),
            (&[&[1, 2, 3]], &[1], false),
            (&[&[1, 2, 3]], &[1, 3], true),
            (&[&[1, 2, 3, 4]], &[1, 2], false),
            // A leader that is not a voter does not count itself.
            (&[&[2, 3, 4]], &[1, 2], false),
            (&[&[2, 3, 4]], &[1, 2, 3], true),
            (&[&[1, 2, 3], &[3, 4, 5]], &[1, 2, 3], false),
            (&[&[1, 2, 3], &[3, 4, 5]], &[2, 3, 4], true),
        ] {
            let nodes = nodes.iter().copied().collect();
            assert_eq!(is_quorum(&membership(configs), &nodes), expected, "{configs:?} {nodes:?}");
        }
    }

    #[test]
    fn follower_confirms_only_its_own_leader_and_only_as_a_quorum() {
        let vote = Vote::new_committed(7, 1);
        for (configs, follower, expected) in [
            (&[&[1, 2, 3][..]][..], 2, true),
            (&[&[1, 2]], 2, true),
            (&[&[1, 2, 3]], 1, false),
            (&[&[1, 2, 3, 4]], 2, false),
            (&[&[1, 2, 3, 4, 5]], 2, false),
            // The follower is a learner, and then the leader is.
            (&[&[1, 2, 3]], 4, false),
            (&[&[2, 3, 4]], 2, false),
            (&[&[1, 2, 3], &[1, 2, 4]], 2, true),
            (&[&[1, 2, 3], &[1, 2, 4]], 3, false),
            (&[&[1, 2, 3], &[1, 2, 4]], 4, false),
        ] {
            let confirms = FollowerVote { follower, vote }.confirms(vote, &membership(configs));
            assert_eq!(confirms, expected, "{configs:?} {follower}");
        }

        let three = membership(&[&[1, 2, 3]]);
        for other in [Vote::new(7, 1), Vote::new_committed(6, 1), Vote::new_committed(8, 1), Vote::new(8, 3)]
        {
            assert!(!FollowerVote { follower: 2, vote: other }.confirms(vote, &three), "{other}");
        }
    }

    #[tokio::test]
    async fn backlogged_voter_is_contacted_only_by_a_round_that_needs_it() {
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        let transport = Transport::new(PeerHttpClient::default(), data, Encoding::Binary);
        let check = QuorumCheck::new(transport, Handle::current());
        let decided = CancellationToken::new();
        decided.cancel();
        let mut unanswered = Vec::new();
        for _ in 0..100 {
            unanswered.extend(check.wait_for_turn(2, &decided).await);
        }
        assert_eq!(unanswered.len(), MAX_UNANSWERED);
        assert!(check.wait_for_turn(3, &decided).await.is_some());
        assert!(check.wait_for_turn(2, &CancellationToken::new()).await.is_some());
    }
}
