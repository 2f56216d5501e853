//! Handles incoming peer messages, independently of the transport.
//!
//! The headers are checked first: a message from a non-member, or for another node or cluster, is rejected
//! unread. A node without a cluster accepts no Raft messages until it is admitted to one (`vote_guard.rs`).
//! The HTTP layer only extracts headers and bodies.
//!
//! A node neither requests nor grants a pre-vote until it has run (`pause_detector.rs`) for the length of the leader's
//! lease without hearing from the leader, or, as the leader, from a quorum. A leader that refuses connections is
//! exempt. After saving a vote, a node also rejects pre-votes for twice as long as the fsync took, up to 3 s, so that
//! an election on slow disks can finish.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use futures_util::stream::poll_fn;
use kvorum_api::ErrorCode;
use kvorum_core::NodeId;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::Snapshot;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::StreamExt as _;

use super::append_stream::{keep_alive_sender, send_responses};
use super::connection::ELECTION_RPC_TIMEOUT;
use super::flow_control::{FlowControl, hold_responses};
use super::forward::LeaderCommit;
use super::metrics::PeerCounters;
use super::peer_key;
use super::snapshot_receiver::{ReceiveError, Received, receive, verify_offer};
use super::transport::{ANY_NODE, Transport};
use super::validate::{
    InvalidMessage, check_append, check_snapshot, check_transfer, check_vote, limit_commit,
};
use super::vote_guard::VoteGuard;
use super::wire::{
    AppendResponse, Encoding, FrameDecoder, Message, OfferResponse, StreamResponse, WireError,
};
use crate::raft_types::{can_share_log, with_raft_state};
use crate::store::data_dir::{ClusterId, DataDir, DataDirError, LogPosition};
use crate::store::partial_snapshot::ReusableFiles;
use crate::store::{RocksLogStore, StateMachineStore};
use crate::tasks::{self, Handle};
use crate::{LogId, Raft, TypeConfig, Vote};

/// Number of responses that may be queued on one stream.
const STREAM_WINDOW: usize = 64;
/// How long a heartbeat waits for Raft before it is answered from what is on disk.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(20);

/// Why a peer message was rejected. The message had no effect, unless the variant says so.
#[derive(Debug, thiserror::Error)]
pub enum PeerRejection {
    /// The sender authenticated with neither the cluster secret nor the peer key.
    #[error(
        "only members may call this route, and the caller did not authenticate as one; start all nodes \
         with the same --cluster-secret-file, or all without"
    )]
    Unauthorized,
    /// The message is addressed to another node.
    #[error(
        "this is node {mine}, and the message is for node {intended}; check the address of node {intended}"
    )]
    WrongNode {
        /// This node.
        mine: NodeId,
        /// The intended recipient.
        intended: NodeId,
    },
    /// The node has an empty data directory and has not been admitted to a cluster yet.
    #[error(
        "this node has an empty data directory and belongs to no cluster yet; a leader with a quorum must admit it"
    )]
    NoCluster,
    /// The node may have lost entries that it acknowledged, so it does not vote.
    #[error("this node is being refilled, and votes once its log has reached {end}")]
    CatchingUp {
        /// The log position that it must reach.
        end: LogPosition,
    },
    /// A leader's log contradicts what the node has committed.
    #[error(
        "this node has committed {committed}, which the leader's {theirs} contradicts: other nodes were rolled back, \
         and acknowledged writes may exist only here. Stop this node, move its data directory aside, and start it \
         with an empty one"
    )]
    Diverged {
        /// The last entry that the node has committed.
        committed: LogPosition,
        /// The leader's entry that conflicts with it.
        theirs: LogPosition,
    },
    /// The node's data is corrupt, so it must not become leader.
    #[error("this node's data is corrupt, so it cannot take over leadership")]
    Corrupt,
    /// The node is the target of a leadership transfer, but no voter.
    #[error("this node is not a voter, so it cannot take over leadership")]
    NotVoter,
    /// The node still follows the sender of a heartbeat, but cannot help it to commit.
    #[error("an fsync of this node's Raft log has stalled; check its disk")]
    DiskStalled,
    /// The leader's term is too old: the node may have voted for a newer leader and lost that vote.
    #[error("this node joined in term {term} and does not follow leaders of earlier terms")]
    OutdatedLeader {
        /// The term in which it joined.
        term: u64,
    },
    /// The sender belongs to no cluster, and may have lost its votes.
    #[error("this node belongs to a cluster, but the sender, node {0}, does not yet")]
    SenderUninitialized(NodeId),
    /// The message is from another cluster.
    #[error("{0}")]
    WrongCluster(DataDirError),
    /// The message cannot be decoded.
    #[error(transparent)]
    Malformed(#[from] WireError),
    /// The message violates an invariant of the Raft protocol.
    #[error(transparent)]
    Implausible(#[from] InvalidMessage),
    /// A snapshot could not be received.
    #[error(transparent)]
    Snapshot(#[from] ReceiveError),
    /// A snapshot was received and stored, but is not installed yet.
    #[error("this node's state is corrupt; it has stored the snapshot to install at its next start")]
    SnapshotStored,
    /// The snapshot is corrupt on the sender's disk. This node keeps its own state.
    #[error(
        "the snapshot from node {node} is corrupt on that node: {reason}; this node keeps its own state \
         until it receives another snapshot"
    )]
    CorruptSnapshot {
        /// The sender; zero if it did not identify itself.
        node: NodeId,
        /// Description of the corruption.
        reason: String,
    },
    /// The Raft instance has stopped.
    #[error("the node is stopping: {0}")]
    Stopped(String),
}

impl PeerRejection {
    /// Returns the stable error code if the rejection is due to the node's state rather than the message's
    /// content.
    pub fn conflict_code(&self) -> Option<ErrorCode> {
        match self {
            Self::WrongNode { .. } => Some(ErrorCode::WrongNode),
            Self::WrongCluster(_) | Self::SenderUninitialized(_) => Some(ErrorCode::WrongCluster),
            Self::NoCluster => Some(ErrorCode::Uninitialized),
            Self::CatchingUp { .. } | Self::Corrupt => Some(ErrorCode::MayNotVote),
            Self::NotVoter => Some(ErrorCode::NotAVoter),
            Self::Diverged { .. } => Some(ErrorCode::LogDiverged),
            Self::OutdatedLeader { .. } => Some(ErrorCode::OutdatedLeader),
            Self::SnapshotStored => Some(ErrorCode::KeptForRecovery),
            Self::CorruptSnapshot { .. } => Some(ErrorCode::CorruptSnapshot),
            Self::Unauthorized
            | Self::DiskStalled
            | Self::Malformed(_)
            | Self::Implausible(_)
            | Self::Snapshot(_)
            | Self::Stopped(_) => None,
        }
    }
}

/// The headers of a peer message, all optional.
#[derive(Debug, Clone, Copy, Default)]
pub struct Headers<'a> {
    /// `x-kvorum-cluster`.
    pub cluster: Option<&'a str>,
    /// `x-kvorum-from`.
    pub from: Option<&'a str>,
    /// `x-kvorum-to`.
    pub to: Option<&'a str>,
    /// `x-kvorum-refill`.
    pub refill: Option<&'a str>,
    /// The text after `Authorization: Bearer`.
    pub bearer: Option<&'a str>,
    /// Whether the connection's handshake authenticated the peer with the cluster secret.
    pub has_cluster_secret: bool,
}

/// The sender of a message, as stated in its headers.
#[derive(Debug, Clone, Copy)]
pub struct Sender {
    cluster: Option<ClusterId>,
    /// The sender's node ID; absent for an operator or a tool.
    pub node: Option<NodeId>,
    /// The log position that, according to the sender, this node must reach before it votes again.
    refill_to: Option<LogPosition>,
}

/// Handler of all incoming peer messages. Clones share its state.
#[derive(Clone)]
pub struct Inbound {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    data: Arc<DataDir>,
    vote_guard: VoteGuard,
    log: RocksLogStore,
    state_machine: StateMachineStore,
    flow_control: FlowControl,
    /// Used for metrics and peer state, never for sending.
    transport: Transport,
    /// Whether peers must authenticate with the cluster secret.
    requires_secret: bool,
    /// The Raft runtime.
    runtime: Handle,
    /// Set when the node is stopping.
    closed: watch::Sender<bool>,
}

impl Inbound {
    /// Creates the handler for the node that owns `data`, whose Raft runs on `runtime`.
    pub fn new(
        raft: Raft,
        data: Arc<DataDir>,
        vote_guard: VoteGuard,
        (log, state_machine): (RocksLogStore, StateMachineStore),
        transport: Transport,
        requires_secret: bool,
        runtime: Handle,
    ) -> Self {
        let closed = watch::Sender::new(false);
        let flow_control = FlowControl::new(data.node_id(), log.timeline(), state_machine.clone());
        let inner = Inner {
            raft,
            data,
            vote_guard,
            log,
            state_machine,
            flow_control,
            transport,
            requires_secret,
            runtime,
            closed,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Closes all append streams and rejects new messages. Called at shutdown.
    pub fn close(&self) {
        self.inner.closed.send_replace(true);
    }

    /// Returns a channel whose value is `true` after [`Self::close`].
    pub(crate) fn closed(&self) -> watch::Receiver<bool> {
        self.inner.closed.subscribe()
    }

    /// Authenticates the sender, checks the addressed node and cluster, and returns the sender.
    ///
    /// Kvorum nodes always send both the node and the cluster header. JSON messages from an operator or a
    /// tool may omit them, so a missing header is not a mismatch.
    ///
    /// # Errors
    /// [`PeerRejection::Unauthorized`], [`PeerRejection::WrongNode`] or [`PeerRejection::WrongCluster`] if a
    /// check fails, and [`PeerRejection::Stopped`] during shutdown.
    pub fn check_sender(&self, headers: Headers<'_>) -> Result<Sender, PeerRejection> {
        let checked = self.identify_sender(headers);
        if headers.from.is_some() && checked.is_err() {
            self.inner.transport.peer_status().record_other_cluster();
        }
        checked
    }

    fn identify_sender(&self, headers: Headers<'_>) -> Result<Sender, PeerRejection> {
        self.check_key(headers)?;
        self.check_handshake(headers)?;

        let cluster = headers.cluster.map(|cluster| cluster.parse().unwrap_or(ClusterId(0)));
        if let (Some(other), Some(cluster_state)) = (cluster, self.inner.data.cluster_state())
            && cluster_state.cluster_id != other
        {
            return Err(PeerRejection::WrongCluster(DataDirError::OtherCluster {
                mine: cluster_state.cluster_id,
                other,
            }));
        }

        let refill_to = headers.refill.and_then(|refill| {
            let (term, index) = refill.split_once('/')?;
            Some(LogPosition { term: term.parse().ok()?, index: index.parse().ok()? })
        });
        // An unparsable ID maps to 0, which no node has.
        Ok(Sender { cluster, node: headers.from.map(|from| from.parse().unwrap_or(0)), refill_to })
    }

    /// Checks only the cluster secret and the recipient of a handshake. The handshake itself settles the
    /// rest.
    ///
    /// # Errors
    /// [`PeerRejection::Unauthorized`], [`PeerRejection::WrongNode`] or [`PeerRejection::Stopped`].
    pub fn check_handshake(
        &self,
        Headers { to, has_cluster_secret, .. }: Headers<'_>,
    ) -> Result<(), PeerRejection> {
        if self.inner.requires_secret && !has_cluster_secret {
            return Err(PeerRejection::Unauthorized);
        }
        if *self.inner.closed.borrow() {
            return Err(PeerRejection::Stopped("shutdown was requested".to_owned()));
        }
        let mine = self.inner.data.node_id();
        let intended = to.map(|to| to.parse().unwrap_or(0));
        match intended {
            Some(intended) if intended != mine => Err(PeerRejection::WrongNode { mine, intended }),
            Some(_) | None => Ok(()),
        }
    }

    /// Rejects Raft messages unless both sender and receiver belong to a cluster, or neither does.
    fn check_initialized(&self, sender: Sender) -> Result<(), PeerRejection> {
        match (sender.cluster, self.inner.data.cluster_state()) {
            (Some(cluster), None) => {
                self.inner.vote_guard.record_claim(cluster);
                Err(PeerRejection::NoCluster)
            }
            (None, Some(_)) => match sender.node {
                Some(node) => Err(PeerRejection::SenderUninitialized(node)),
                // An operator or a tool sends neither header.
                None => Ok(()),
            },
            (Some(_), Some(_)) | (None, None) => Ok(()),
        }
    }

    /// Returns the traffic counters for the peer that identifies itself as `from`. Non-members are counted as
    /// node 0.
    pub fn exchange(&self, from: Option<&str>) -> Arc<PeerCounters> {
        let from = from.and_then(|from| from.parse().ok());
        self.inner
            .transport
            .counters(from.filter(|from| self.inner.state_machine.has_member(*from)).unwrap_or(0))
    }

    /// Verifies the peer key in constant time. Once authentication is enabled, the key substitutes for the
    /// cluster secret, so that clients cannot impersonate a member.
    fn check_key(&self, headers: Headers<'_>) -> Result<(), PeerRejection> {
        let auth_store = self.inner.state_machine.auth_store();
        let key = if self.inner.state_machine.has_no_state() {
            // Without a state, it is unknown whether authentication is enabled.
            self.inner.transport.fallback_key()
        } else if auth_store.is_enabled() {
            auth_store.peer_key()
        } else {
            None
        };
        let Some(key) = key else { return Ok(()) };
        if headers.has_cluster_secret {
            return Ok(());
        }

        let from = headers.from.and_then(|from| from.parse().ok()).unwrap_or_default();
        let bearer = headers.bearer.unwrap_or_default();
        let recipient = (self.inner.data.node_id(), self.inner.vote_guard.incarnation());
        if peer_key::verify(key, bearer, from, recipient) { Ok(()) } else { Err(PeerRejection::Unauthorized) }
    }

    /// Checks the `entries` of the leader that has `vote` against what this node has committed.
    ///
    /// Openraft assumes that they match up to its commit index, and would append the leader's later entries to
    /// a different history. No append can get past that index without naming an entry that fails this check.
    fn check_committed(
        &self,
        vote: &Vote,
        entries: impl IntoIterator<Item = LogId>,
    ) -> Result<(), PeerRejection> {
        let Inner { log, state_machine, vote_guard, .. } = &*self.inner;
        let Some(committed) = log.committed().max(state_machine.applied_log_id()) else { return Ok(()) };
        let Some(theirs) = entries.into_iter().find(|entry| !can_share_log(entry, &committed)) else {
            return Ok(());
        };
        // A deposed leader may legitimately have other entries. The vote is read last, as it is saved before
        // the commit.
        let is_deposed = vote.leader_id < committed.leader_id
            || log.vote().is_some_and(|mine| vote.leader_id < mine.leader_id);
        if !is_deposed {
            vote_guard.record_divergence(committed, theirs);
        }
        vote_guard.ensure_not_diverged()
    }

    /// Checks an append before Raft sees it. Stops voting if the sender is refilling this node.
    fn check_append(
        &self,
        sender: Sender,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), PeerRejection> {
        check_append(request)?;
        self.inner.vote_guard.may_follow(&request.vote)?;
        let entries = request.entries.iter().map(|entry| entry.log_id);
        self.check_committed(&request.vote, entries.chain(request.prev_log_id).chain(request.leader_commit))?;

        // A leader only sends positions of its own term.
        if let Some(end) = sender.refill_to
            && end.term == request.vote.leader_id.term
        {
            self.inner.vote_guard.abstain_until(end);
        }
        Ok(())
    }

    /// Records that the leader with `vote` is alive, which blocks pre-votes. Only an append that goes to Raft shows that:
    /// the leader's API threads send confirmations even while its Raft thread hangs.
    fn record_leader_contact(&self, vote: Vote) {
        let lease = Duration::from_millis(self.inner.raft.config().election_timeout_max);
        self.inner.transport.peer_status().record_leader_contact(vote.leader_id.term, lease);
    }

    /// Handles `/append` with a single message.
    ///
    /// # Errors
    /// A [`PeerRejection`] if the message is malformed or fails a check, or the node is stopping.
    /// [`PeerRejection::DiskStalled`] for an empty append while an fsync hangs.
    pub async fn append(
        &self,
        sender: Sender,
        encoding: Encoding,
        body: Bytes,
    ) -> Result<Bytes, PeerRejection> {
        self.check_initialized(sender)?;
        let request = limit_commit(AppendEntriesRequest::decode(encoding, body)?);
        self.check_append(sender, &request)?;
        self.record_leader_contact(request.vote);

        let is_empty = request.entries.is_empty();
        match self.append_one(request).await? {
            // Otherwise the leader would count this node towards its quorum, and stay ready while nothing commits.
            Ok(_) if is_empty && self.inner.log.is_stalled() => Err(PeerRejection::DiskStalled),
            Ok(_) => Ok(AppendResponse::Success.encode(encoding)),
            Err(error) => Ok(AppendResponse::Rejected(error.into()).encode(encoding)),
        }
    }

    /// Passes `request` to Raft and returns its result. If Raft is busy, a heartbeat is answered from what is on disk.
    async fn append_one(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, PeerRejection> {
        let is_empty = request.entries.is_empty();
        let vote = request.vote;
        let prev = request.prev_log_id;
        let raft = self.inner.raft.clone();
        let mut response = Box::pin(async move { raft.append_entries(request).await });

        // Raft waits while the log's queue is full. On slow disks the leader would lose its quorum meanwhile,
        // reject writes and fall silent. But it must not count on a node whose Raft will never append anything.
        let pauses = &self.inner.transport.peer_status().pauses;
        match tokio::time::timeout(HEARTBEAT_WAIT, &mut response).await {
            Ok(result) => result.map_err(stopped),
            Err(_) if is_empty && self.is_durable(vote, prev) && !pauses.is_raft_hung() => {
                self.inner.runtime.spawn(response);
                Ok(Ok(prev))
            }
            Err(_) => response.await.map_err(stopped),
        }
    }

    /// Tells Raft of the `commit` in a response from the node `leader`, as an empty append would.
    ///
    /// It is ignored unless this node already follows that leader under that vote, and it passes the checks of an
    /// append. The leader's stream brings it too, only later. If the log lacks more than the committed entry, this
    /// first waits for it, without a timeout.
    pub async fn learn_commit(&self, leader: NodeId, LeaderCommit { vote, committed }: LeaderCommit) {
        let Inner { raft, log, .. } = &*self.inner;

        // Raft takes this for a heartbeat, which would hide that the leader cannot reach this node.
        if committed.index > log.end().map_or(0, |end| end.index + 1) {
            let _ = log.durable().wait_for(|it| it.is_some_and(|it| it.index >= committed.index)).await;
        }

        // The entry may still be on its way. Without a previous log id, Raft commits only as far as the appends of this
        // leader have matched the log, and truncates nothing.
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: Some(committed),
        };
        let sender = Sender { cluster: None, node: Some(leader), refill_to: None };
        if vote.leader_id.node_id == leader
            && log.vote() == Some(vote)
            && self.check_append(sender, &request).is_ok()
            && log.committed() < Some(committed)
        {
            self.record_leader_contact(vote);
            let _ = raft.append_entries(request).await;
        }
    }

    /// Returns whether this node has `vote` and the leader's entry `prev` on a disk that has not stalled.
    fn is_durable(&self, vote: Vote, prev: Option<LogId>) -> bool {
        let log = &self.inner.log;
        let durable = *log.durable().borrow();
        // A log that ends with an entry of this leader is a prefix of that leader's log.
        let has_prev =
            durable == prev || (durable >= prev && durable.is_some_and(|it| it.leader_id == vote.leader_id));
        has_prev && log.vote() == Some(vote) && !log.is_stalled()
    }

    /// Handles an `/append` that only asks whether this node still follows the sender.
    ///
    /// The persisted vote is enough to confirm that without waking Raft, because a node never reveals a vote
    /// before it is on disk (I2). If it differs from the sender's vote, the message goes to Raft, which may
    /// have to adopt the sender's.
    ///
    /// # Errors
    /// As for [`Self::append`], and [`PeerRejection::CatchingUp`] while this node may not vote, since it may have
    /// lost a later vote.
    pub async fn confirm(
        &self,
        sender: Sender,
        encoding: Encoding,
        body: Bytes,
    ) -> Result<Bytes, PeerRejection> {
        self.check_initialized(sender)?;
        let request = AppendEntriesRequest::<TypeConfig>::decode(encoding, body.clone())?;
        self.check_append(sender, &request)?;
        self.inner.vote_guard.may_vote()?;
        let is_probe = request.prev_log_id.is_none() && request.entries.is_empty();
        if is_probe && request.vote.is_committed() && self.inner.log.vote() == Some(request.vote) {
            return Ok(AppendResponse::Success.encode(encoding));
        }
        self.append(sender, encoding, body).await
    }

    /// Handles `/append` with a stream of messages, and returns the stream of responses.
    ///
    /// A malformed frame ends the stream, and the leader opens a new one. The stream is processed on the Raft
    /// runtime, whichever thread calls this.
    ///
    /// # Errors
    /// [`PeerRejection::NoCluster`] or [`PeerRejection::SenderUninitialized`] if only one side belongs to a cluster, and
    /// [`PeerRejection::Diverged`] if a leader has contradicted this node's committed log.
    pub fn append_stream(
        &self,
        sender: Sender,
        encoding: Encoding,
        chunks: mpsc::Receiver<Bytes>,
    ) -> Result<mpsc::Receiver<Bytes>, PeerRejection> {
        self.check_initialized(sender)?;
        self.inner.vote_guard.ensure_not_diverged()?;

        let (responses, receiver) = mpsc::channel(STREAM_WINDOW);
        let this = self.clone();
        let mut closed = self.inner.closed.subscribe();
        let watched = self.inner.state_machine.recent().watch_enabled();
        self.inner.runtime.spawn(async move {
            // Each append is decoded and checked, passed to Raft, and answered once flow control releases its response.
            let requests = this.decode_requests(sender, encoding, chunks, &responses);
            let results = pin!(this.append_all(requests));
            let results = hold_responses(results, || this.inner.flow_control.hold());
            tokio::select! {
                () = send_responses(results, watched, encoding, &responses) => {}
                _ = closed.wait_for(|closed| *closed) => return,
            }

            // The end of the stream may mean that the leader's process has died.
            this.inner.transport.peer_status().record_hangup();
        });
        Ok(receiver)
    }

    /// Returns the appends in `chunks`, up to the first invalid one. While an append is incomplete, keep-alive frames
    /// are sent to `responses`.
    fn decode_requests(
        &self,
        sender: Sender,
        encoding: Encoding,
        mut chunks: mpsc::Receiver<Bytes>,
        responses: &mpsc::Sender<Bytes>,
    ) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + use<> {
        let this = self.clone();
        let mut decoder = FrameDecoder::new(encoding);
        let mut keep_alive = keep_alive_sender(encoding, responses);
        poll_fn(move |context| this.next_request(sender, &mut decoder, &mut chunks, &mut keep_alive, context))
    }

    /// Passes `requests` to Raft, and returns each one's time of arrival with its response.
    fn append_all(
        &self,
        requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> impl Stream<Item = (Instant, StreamResponse)> {
        // Raft responds in order, and reads only a few dozen requests ahead.
        let arrivals = Arc::new(Mutex::new(VecDeque::new()));
        let new_arrivals = Arc::clone(&arrivals);
        let requests = requests.map(move |request| {
            new_arrivals.lock().push_back(Instant::now());
            request
        });

        // On a fatal error, end the stream; the leader then opens a new one.
        self.inner.raft.stream_append(requests).map_while(move |result| {
            let response = result.ok()?.map_err(Into::into);
            Some((arrivals.lock().pop_front()?, response))
        })
    }

    /// Handles `/vote`.
    ///
    /// # Errors
    /// A [`PeerRejection`] if the message is invalid, or the node may not vote or is stopping.
    pub async fn vote(
        &self,
        sender: Sender,
        encoding: Encoding,
        body: Bytes,
    ) -> Result<Bytes, PeerRejection> {
        self.check_initialized(sender)?;
        let request = VoteRequest::decode(encoding, body)?;
        check_vote(&request)?;
        self.inner.vote_guard.may_vote()?;

        if !self.release_vote(&request).await {
            let log = &self.inner.log;
            let vote = log.vote().unwrap_or_else(|| Vote::new(0, ANY_NODE));
            return Ok(VoteResponse::<TypeConfig>::new(vote, log.end(), false).encode(encoding));
        }
        Ok(self.inner.raft.vote(request).await.map_err(stopped)?.encode(encoding))
    }

    /// Handles `/pre-vote`.
    ///
    /// # Errors
    /// A [`PeerRejection`] if the message is invalid, or the node may not vote or is stopping.
    pub async fn pre_vote(
        &self,
        sender: Sender,
        encoding: Encoding,
        body: Bytes,
    ) -> Result<Bytes, PeerRejection> {
        self.check_initialized(sender)?;
        let request = VoteRequest::decode(encoding, body)?;
        check_vote(&request)?;
        self.inner.vote_guard.may_vote()?;

        let candidate_log = request.last_log_id;
        let mut response = self.inner.raft.pre_vote(request.clone()).await.map_err(stopped)?;

        // A candidate with a shorter log may never win, so this node campaigns without waiting for its own timeout.
        // Raft ignores that until the leader's lease has expired.
        let should_campaign = candidate_log < response.last_log_id && response.vote.is_committed();
        if should_campaign && self.inner.vote_guard.may_campaign() {
            self.inner.raft.trigger().elect(true).await.map_err(stopped)?;
        }

        // A probe of another node's poll is not held, or two nodes that have just started would wait for each other.
        if response.vote_granted && request.vote.leader_id.node_id != ANY_NODE {
            response.vote_granted = self.release_vote(&request).await;
        }

        // Checked last, because Raft handles the request only after it has saved a pending vote.
        response.vote_granted &= !self.awaits_election_result();
        response.vote_granted &=
            !self.inner.transport.peer_status().is_leader_alive(response.vote.leader_id.term);
        Ok(response.encode(encoding))
    }

    /// Waits until the vote hold lets this node grant `request`, and returns whether it still may.
    async fn release_vote(&self, request: &VoteRequest<TypeConfig>) -> bool {
        let hold = &self.inner.transport.peer_status().vote_hold;
        hold.release(request, request.vote.leader_id.node_id).await
    }

    /// Returns whether the election in which this node last voted may still be waiting for fsyncs on other nodes.
    /// On slow disks these outlast the election timeout, and each new election would abort the previous one.
    fn awaits_election_result(&self) -> bool {
        self.inner.log.vote_saved().is_some_and(|saved| {
            saved.end.elapsed() < (2 * (saved.end - saved.start)).min(ELECTION_RPC_TIMEOUT)
        })
    }

    /// Handles `/transfer-leader`.
    ///
    /// # Errors
    /// A [`PeerRejection`] if the message is invalid, or the node may not lead or is stopping.
    pub async fn transfer_leader(
        &self,
        sender: Sender,
        encoding: Encoding,
        body: Bytes,
    ) -> Result<Bytes, PeerRejection> {
        self.check_initialized(sender)?;
        let request = TransferLeaderRequest::decode(encoding, body)?;
        check_transfer(&request)?;

        let me = self.inner.data.node_id();
        // The target's vote request overrides the leader's lease. Raft would expire it now, and so this node would
        // campaign before a target with a slow disk does.
        if *request.to_node_id() != me {
            return Ok(TransferLeaderResponse::<TypeConfig>::Ok(()).encode(encoding));
        }

        // Raft waits for the leader's last entries too, but only for the minimum election timeout.
        let mut durable = self.inner.log.durable();
        let flushed = durable.wait_for(|durable| durable.as_ref() >= request.last_log_id());
        let _ = tokio::time::timeout(ELECTION_RPC_TIMEOUT, flushed).await;

        self.inner.vote_guard.may_lead()?;
        // Raft would have even a learner campaign, and let it lead.
        let is_voter = with_raft_state(&self.inner.raft, move |state| {
            state.membership_state.effective().voter_ids().any(|id| id == me)
        });
        if !is_voter.await.map_err(stopped)? {
            return Err(PeerRejection::NotVoter);
        }

        Ok(self.inner.raft.handle_transfer_leader(request).await.map_err(stopped)?.encode(encoding))
    }

    /// Handles `/snapshot-offer`: verifies this node's copies of the `offered` files. It changes nothing, so the sender
    /// need not be the leader.
    ///
    /// # Errors
    /// [`PeerRejection::Snapshot`] if a name is invalid, and [`PeerRejection::NoCluster`] or
    /// [`PeerRejection::SenderUninitialized`] if only one side belongs to a cluster.
    pub async fn snapshot_offer(
        &self,
        sender: Sender,
        offered: ReusableFiles,
    ) -> Result<OfferResponse, PeerRejection> {
        self.check_initialized(sender)?;
        let partial = self.inner.state_machine.snapshots().partial();
        let verifying = self.inner.runtime.spawn_blocking(move || verify_offer(&partial, &offered));
        Ok(verifying.await.map_err(stopped)??)
    }

    /// Handles `/snapshot`: receives the stream, then installs the snapshot.
    ///
    /// A stale leader gets the newer vote in response before it sends the files.
    ///
    /// # Errors
    /// [`PeerRejection::Snapshot`] if the stream is invalid or cannot be written, [`PeerRejection::CorruptSnapshot`] if
    /// the sender's files are corrupt, [`PeerRejection::SnapshotStored`] if the snapshot is stored for a repair, or another
    /// [`PeerRejection`] as for [`Self::append`].
    pub async fn snapshot(
        &self,
        sender: Sender,
        encoding: Encoding,
        chunks: mpsc::Receiver<Bytes>,
    ) -> Result<Bytes, PeerRejection> {
        self.check_initialized(sender)?;

        // The receiving task announces the sender's vote, and writes nothing until it is told to proceed.
        let (announced, announcement) = oneshot::channel();
        let (proceed_tx, proceed_rx) = oneshot::channel();
        let snapshots = self.inner.state_machine.snapshots().dir().to_owned();
        let name = self.inner.state_machine.snapshots().next_name();
        let partial = self.inner.state_machine.snapshots().partial();
        let receiving = tasks::spawn_waiting(&self.inner.runtime, async move {
            receive(chunks, encoding, &snapshots, &name, &partial, announced, proceed_rx).await
        });

        // A snapshot that this node requested for repair need not come from the leader.
        let is_awaited = self.inner.state_machine.awaits_repair_snapshot();
        if let Ok(theirs) = announcement.await {
            let mine: Vote = self.inner.raft.metrics().borrow_watched().vote;
            if mine > theirs && !is_awaited {
                return Ok(SnapshotResponse::<TypeConfig>::new(mine).encode(encoding));
            }
            self.inner.vote_guard.may_follow(&theirs)?;
            self.inner.state_machine.snapshots().clear_unfit();
            let _ = proceed_tx.send(());
        }

        let received = receiving.await.map_err(stopped)?;
        if let Err(ReceiveError::NoSpace { needed, .. }) = received {
            let applied = self.inner.state_machine.applied_log_id().map_or(0, |applied| applied.index);
            self.inner.state_machine.snapshots().request_space(applied, needed);
        }
        let Received { vote, meta, dir, fsync_time } = received.map_err(|error| {
            let ReceiveError::Corrupt(reason) = error else { return PeerRejection::Snapshot(error) };
            let rejection = PeerRejection::CorruptSnapshot { node: sender.node.unwrap_or_default(), reason };
            tracing::error!(code = "corrupt_snapshot", error = %rejection, "rejected a corrupt snapshot");
            rejection
        })?;
        self.inner.state_machine.counters().snapshot_syncs.observe(fsync_time);

        // A corrupt node only stores the snapshot, and installs it at its next start.
        if is_awaited {
            let state_machine = self.inner.state_machine.clone();
            let storing = tasks::spawn_blocking(move || state_machine.save_repair_snapshot(&meta, &dir));
            storing.await.map_err(stopped)?.map_err(ReceiveError::from)?;
            return Err(PeerRejection::SnapshotStored);
        }

        // Raft would stop the node if the snapshot could not be installed.
        let committed = self.inner.raft.metrics().borrow_watched().local_committed;
        check_snapshot(&vote, &meta, committed)?;
        self.check_committed(&vote, meta.last_log_id)?;

        let snapshot = Snapshot { meta, snapshot: dir };
        let response = self.inner.raft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        Ok(response.encode(encoding))
    }

    /// Polls for the next complete append in a stream.
    fn next_request(
        &self,
        sender: Sender,
        decoder: &mut FrameDecoder,
        chunks: &mut mpsc::Receiver<Bytes>,
        keep_alive: &mut impl FnMut(),
        context: &mut Context<'_>,
    ) -> Poll<Option<AppendEntriesRequest<TypeConfig>>> {
        loop {
            match self.decode_append(sender, decoder) {
                Ok(Some(request)) => return Poll::Ready(Some(request)),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(
                        code = "invalid_peer_message",
                        %error,
                        "closing a peer's append stream after an invalid message"
                    );
                    return Poll::Ready(None);
                }
            }

            // The next append is incomplete. If a part of it is already here, tell the leader that it is making
            // progress.
            let Some(chunk) = ready!(chunks.poll_recv(context)) else { return Poll::Ready(None) };
            if !decoder.is_empty() {
                keep_alive();
            }
            decoder.push(&chunk);
        }
    }

    fn decode_append(
        &self,
        sender: Sender,
        decoder: &mut FrameDecoder,
    ) -> Result<Option<AppendEntriesRequest<TypeConfig>>, PeerRejection> {
        let Some(request) = decoder.next_frame::<AppendEntriesRequest<TypeConfig>>()? else {
            return Ok(None);
        };
        let request = limit_commit(request);
        self.check_append(sender, &request)?;

        self.record_leader_contact(request.vote);
        self.inner.flow_control.record_append(&request.entries, request.leader_commit);
        Ok(Some(request))
    }
}

fn stopped(error: impl std::fmt::Display) -> PeerRejection {
    PeerRejection::Stopped(error.to_string())
}
