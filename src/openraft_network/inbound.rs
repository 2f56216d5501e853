//! The receiving end of messages from peers, whatever carried them here.
//!
//! First the envelope: no member, wrong node or wrong cluster, and the message
//! is refused unread. A node without a cluster listens to nobody before it is let
//! into one (`suffrage.rs`). The HTTP front only unpacks headers and bodies.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::poll_fn;
use openraft::async_runtime::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use openraft::storage::Snapshot;
use tokio::sync::{mpsc, oneshot, watch};

use super::append_stream::send_answers;
use super::metrics::Exchange;
use super::peer_key;
use super::snapshot_receiver::{ReceiveError, Received, receive};
use super::transport::Transport;
use super::validate::{Implausible, check_append, check_snapshot, check_transfer, check_vote};
use super::vote_guard::Suffrage;
use super::wire::{Encoding, FrameDecoder, Message, WireError};
use crate::raft_types::{fit_one_log, look_at};
use crate::store::data_dir::{ClusterId, DataDir, DataDirError, LogPosition};
use crate::store::{RocksLogStore, StateMachineStore};
use crate::tasks::{self, Handle};
use crate::{LogId, NodeId, Raft, TypeConfig, Vote};

/// Answers that may wait to be sent on one stream.
const STREAM_WINDOW: usize = 64;

/// Why a peer's message was refused. Nothing was done.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// The caller has proven neither the secret nor the key of the members.
    #[error(
        "only members may call this, and the caller did not prove that it is one; start all nodes with the same \
         --cluster-secret-file, or all without"
    )]
    Unauthorized,
    /// The message is for another node.
    #[error("this is node {mine}, and the message is for node {meant}; check the address of node {meant}")]
    WrongNode {
        /// This node.
        mine: NodeId,
        /// The node that was meant.
        meant: NodeId,
    },
    /// The node has an empty folder and was not let into a cluster yet.
    #[error(
        "this node has an empty data folder and belongs to no cluster yet; a leader whom a majority follows lets it in"
    )]
    NoCluster,
    /// The node may have forgotten what it confirmed, and so does not vote.
    #[error("this node is being refilled, and votes once its log has reached {end}")]
    CatchingUp {
        /// The position that it has to reach.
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
        /// The leader's entry that no log can hold together with it.
        theirs: LogPosition,
    },
    /// The node's data is damaged, and so it leads no more.
    #[error("this node's data is damaged, and it takes over from no leader")]
    Damaged,
    /// The node may have helped to elect a newer leader and forgotten it.
    #[error("this node joined in term {term} and follows no leader of an earlier one")]
    Outdated {
        /// The term in which it joined.
        term: u64,
    },
    /// The sender belongs to no cluster: it has forgotten whom it voted for.
    #[error("this node belongs to a cluster, and node {0}, which calls it, to none yet")]
    Stranger(NodeId),
    /// The message is from another cluster.
    #[error("{0}")]
    WrongCluster(DataDirError),
    /// The message is from the cluster that this node was recovered from.
    #[error(
        "cluster {former} was given up: node {node} was recovered by itself, and went on as cluster {mine}; whatever \
         is written to both differs for good. Stop the members of the one that is not wanted, and let them join the \
         other with empty data folders"
    )]
    Left {
        /// The sender's cluster.
        former: ClusterId,
        /// This node.
        node: NodeId,
        /// This node's cluster.
        mine: ClusterId,
    },
    /// The message can't be understood.
    #[error(transparent)]
    Malformed(#[from] WireError),
    /// No correct peer sends this.
    #[error(transparent)]
    Implausible(#[from] Implausible),
    /// A snapshot could not be taken over.
    #[error(transparent)]
    Snapshot(#[from] ReceiveError),
    /// A snapshot was taken and is not installed yet.
    #[error("this node's state is damaged, and it keeps the snapshot for its next start")]
    Kept,
    /// A snapshot is damaged where it was sent, and the state of this node stays.
    #[error(
        "the snapshot that node {node} sends is damaged there: {why}; this node keeps its own state until another \
         one comes"
    )]
    DamagedSnapshot {
        /// The sender; zero if it did not say who it is.
        node: NodeId,
        /// How it shows.
        why: String,
    },
    /// The Raft instance has stopped.
    #[error("the node is stopping: {0}")]
    Stopped(String),
}

impl Refusal {
    /// Of [`Self::NoCluster`]: what tells a leader to let the node in.
    pub const NO_CLUSTER: &str = "no_cluster";
    /// Of [`Self::Left`]: what tells former members that another cluster has taken the place of theirs.
    pub const LEFT: &str = "cluster_left";
    /// Of [`Self::DamagedSnapshot`]: what tells a sender to look at its own files.
    pub const DAMAGED_SNAPSHOT: &str = "corrupt_snapshot";
    /// Of a node that waits with a damaged log, and has no Raft that could refuse anything.
    pub const DAMAGED_LOG: &str = "corrupt_log";

    /// The stable code of a refusal for what the node is, and not for what was sent.
    pub fn conflict(&self) -> Option<&'static str> {
        match self {
            Self::WrongNode { .. } => Some("wrong_node"),
            Self::WrongCluster(_) | Self::Stranger(_) => Some("wrong_cluster"),
            Self::NoCluster => Some(Self::NO_CLUSTER),
            Self::Left { .. } => Some(Self::LEFT),
            Self::CatchingUp { .. } | Self::Damaged => Some("may_not_vote"),
            Self::Diverged { .. } => Some("diverged_log"),
            Self::Outdated { .. } => Some("outdated_leader"),
            Self::Kept => Some("kept_for_recovery"),
            Self::DamagedSnapshot { .. } => Some(Self::DAMAGED_SNAPSHOT),
            Self::Unauthorized
            | Self::Malformed(_)
            | Self::Implausible(_)
            | Self::Snapshot(_)
            | Self::Stopped(_) => None,
        }
    }
}

/// Headers of a peer's message, as far as they are there.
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
    /// Whether the handshake of its connection has proven the cluster's secret.
    pub knows_secret: bool,
}

/// The sender of a message, as far as it said so.
#[derive(Debug, Clone, Copy)]
pub struct Sender {
    cluster: Option<ClusterId>,
    /// The node; absent for a person or a tool.
    pub node: Option<NodeId>,
    /// The position that it says this node must reach before it votes again.
    refill_to: Option<LogPosition>,
}

/// The receiving end of all messages from peers; clones share it.
#[derive(Clone)]
pub struct Inbound {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    data: Arc<DataDir>,
    suffrage: Suffrage,
    log: RocksLogStore,
    store: StateMachineStore,
    /// Only counts here what passes.
    transport: Transport,
    /// Whether the cluster's secret alone makes a member.
    demands_secret: bool,
    /// Raft's own runtime.
    runtime: Handle,
    /// True if the node is stopping.
    closed: watch::Sender<bool>,
}

impl Inbound {
    /// The receiving end of the node that owns `data`, whose Raft runs on `runtime`.
    pub fn new(
        raft: Raft,
        data: Arc<DataDir>,
        suffrage: Suffrage,
        (log, store): (RocksLogStore, StateMachineStore),
        transport: Transport,
        demands_secret: bool,
        runtime: Handle,
    ) -> Self {
        let closed = watch::Sender::new(false);
        let inner = Inner { raft, data, suffrage, log, store, transport, demands_secret, runtime, closed };
        Self { inner: Arc::new(inner) }
    }

    /// Ends all append streams and refuses new messages: the node is stopping.
    pub fn close(&self) {
        self.inner.closed.send_replace(true);
    }

    /// Checks who speaks and whom they mean, and tells the cluster they name.
    ///
    /// Kvorum's nodes always name both. The readable JSON form may come without,
    /// from a person or a tool: absent is then not a mismatch.
    ///
    /// # Errors
    /// When the secret, the node or the cluster is wrong.
    pub fn admit(&self, headers: Headers<'_>) -> Result<Sender, Refusal> {
        self.check_key(headers)?;
        self.admit_greeting(headers)?;
        let cluster = headers.cluster.map(|cluster| cluster.parse().unwrap_or(ClusterId(0)));
        if let (Some(other), Some(belonging)) = (cluster, self.inner.data.belonging())
            && belonging.cluster_id != other
        {
            if self.inner.data.has_left(other) {
                let (node, mine) = (self.inner.data.node_id(), belonging.cluster_id);
                return Err(Refusal::Left { former: other, node, mine });
            }
            return Err(Refusal::WrongCluster(DataDirError::OtherCluster {
                mine: belonging.cluster_id,
                other,
            }));
        }
        let refill_to = headers.refill.and_then(|refill| {
            let (term, index) = refill.split_once('/')?;
            Some(LogPosition { term: term.parse().ok()?, index: index.parse().ok()? })
        });
        // An id that can't be read belongs to no node.
        Ok(Sender { cluster, node: headers.from.map(|from| from.parse().unwrap_or(0)), refill_to })
    }

    /// Checks only the secret, and whom a greeting means: the rest is between those who get to know each
    /// other.
    ///
    /// # Errors
    /// When the secret is not proven, or the node is wrong or stopping.
    pub fn admit_greeting(&self, Headers { to, knows_secret, .. }: Headers<'_>) -> Result<(), Refusal> {
        if self.inner.demands_secret && !knows_secret {
            return Err(Refusal::Unauthorized);
        }
        if *self.inner.closed.borrow() {
            return Err(Refusal::Stopped("it was told to".to_owned()));
        }
        let (mine, meant) = (self.inner.data.node_id(), to.map(|to| to.parse().unwrap_or(0)));
        match meant {
            Some(meant) if meant != mine => Err(Refusal::WrongNode { mine, meant }),
            Some(_) | None => Ok(()),
        }
    }

    /// Refuses Raft's messages unless sender and receiver belong to a cluster, or neither does.
    fn take_part(&self, sender: Sender) -> Result<(), Refusal> {
        match (sender.cluster, self.inner.data.belonging()) {
            (Some(cluster), None) => {
                self.inner.suffrage.claim(cluster);
                Err(Refusal::NoCluster)
            }
            // A person or a tool names neither.
            (None, Some(_)) => sender.node.map_or(Ok(()), |node| Err(Refusal::Stranger(node))),
            (Some(_), Some(_)) | (None, None) => Ok(()),
        }
    }

    /// Counts what passes between this node and the one that calls itself `from`. A node that is no
    /// member counts as 0.
    pub fn exchange(&self, from: Option<&str>) -> Arc<Exchange> {
        let from = from.and_then(|from| from.parse().ok());
        self.inner.transport.exchange(from.filter(|from| self.inner.store.has_member(*from)).unwrap_or(0))
    }

    /// Checks the key that the members share, in constant time. It stands in for the secret as soon as
    /// callers are asked who they are: nobody else may pass for a member then.
    fn check_key(&self, headers: Headers<'_>) -> Result<(), Refusal> {
        let rules = self.inner.store.rules();
        let key = if self.inner.store.is_void() {
            // Nothing tells any more whether callers are asked.
            self.inner.transport.spare_key()
        } else {
            rules.members_key().filter(|_| rules.is_enabled())
        };
        let Some(key) = key.filter(|_| !headers.knows_secret) else { return Ok(()) };
        let from = headers.from.and_then(|from| from.parse().ok()).unwrap_or_default();
        let given = headers.bearer.unwrap_or_default();
        peer_key::admits(key, given, from, (self.inner.data.node_id(), self.inner.suffrage.run()))
            .then_some(())
            .ok_or(Refusal::Unauthorized)
    }

    /// Checks the `entries` of the leader that has `vote` against what this node has committed.
    ///
    /// Openraft assumes that they match up to its commit index, and would append the leader's later entries to
    /// a different history. No append can get past that index without naming an entry that fails this check.
    fn check_committed(&self, vote: &Vote, entries: impl IntoIterator<Item = LogId>) -> Result<(), Refusal> {
        let Inner { log, store, suffrage, .. } = &*self.inner;
        let Some(committed) = log.committed().max(store.applied_log_id()) else { return Ok(()) };
        let Some(theirs) = entries.into_iter().find(|entry| !fit_one_log(entry, &committed)) else {
            return Ok(());
        };
        // A deposed leader may well have other entries. The vote is read last, as it is saved before the commit.
        let is_deposed = vote.leader_id < committed.leader_id
            || log.vote().is_some_and(|mine| vote.leader_id < mine.leader_id);
        if !is_deposed {
            suffrage.note_divergence(committed, theirs);
        }
        suffrage.refuse_if_diverged()
    }

    /// Checks an append before Raft sees it, and stops voting if its sender is refilling this node.
    fn admit_append(
        &self,
        sender: Sender,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Refusal> {
        check_append(request)?;
        self.inner.suffrage.may_follow(&request.vote)?;
        let entries = request.entries.iter().map(|entry| entry.log_id);
        self.check_committed(&request.vote, entries.chain(request.prev_log_id).chain(request.leader_commit))?;
        // A leader names only positions of its own term.
        if let Some(end) = sender.refill_to.filter(|end| end.term == request.vote.leader_id.term) {
            self.inner.suffrage.abstain_until(end);
        }
        Ok(())
    }

    /// `/append` with one message.
    ///
    /// # Errors
    /// When it can't be understood or the node is stopping.
    pub async fn append(&self, sender: Sender, encoding: Encoding, body: Bytes) -> Result<Bytes, Refusal> {
        self.take_part(sender)?;
        let request = AppendEntriesRequest::decode(encoding, body)?;
        self.admit_append(sender, &request)?;
        Ok(self.inner.raft.append_entries(request).await.map_err(stopped)?.encode(encoding))
    }

    /// `/append` with a message that only asks whether this node still follows its sender.
    ///
    /// The vote on disk answers that, without waking Raft: a node tells of no vote before it is there (I2).
    /// Any other vote than the sender's is left to Raft, which may have to take that one.
    ///
    /// # Errors
    /// As [`Self::append`], and while this node may not vote: it may have forgotten a later vote.
    pub async fn confirm(&self, sender: Sender, encoding: Encoding, body: Bytes) -> Result<Bytes, Refusal> {
        self.take_part(sender)?;
        let request = AppendEntriesRequest::<TypeConfig>::decode(encoding, body.clone())?;
        self.admit_append(sender, &request)?;
        self.inner.suffrage.may_vote()?;
        let only_asks = request.prev_log_id.is_none() && request.entries.is_empty();
        if only_asks && request.vote.is_committed() && self.inner.log.vote() == Some(request.vote) {
            return Ok(AppendEntriesResponse::<TypeConfig>::Success.encode(encoding));
        }
        self.append(sender, encoding, body).await
    }

    /// `/append` with a stream of messages: the stream of answers.
    ///
    /// A frame that can't be understood ends the stream; the leader starts anew.
    /// All of it runs on Raft's own runtime, whichever thread calls.
    ///
    /// # Errors
    /// When the node belongs to no cluster yet, or a leader has contradicted what it has committed.
    pub fn append_stream(
        &self,
        sender: Sender,
        encoding: Encoding,
        mut pieces: mpsc::Receiver<Bytes>,
    ) -> Result<mpsc::Receiver<Bytes>, Refusal> {
        self.take_part(sender)?;
        self.inner.suffrage.refuse_if_diverged()?;
        let (answers, receiver) = mpsc::channel(STREAM_WINDOW);
        let (this, raft, transport) = (self.clone(), self.inner.raft.clone(), self.inner.transport.clone());
        let mut closed = self.inner.closed.subscribe();
        self.inner.runtime.spawn(async move {
            let mut decoder = FrameDecoder::new(encoding);
            let requests =
                poll_fn(move |context| this.next_request(sender, &mut decoder, &mut pieces, context));
            let results = raft.stream_append(requests);
            // Without an answer the leader sees the exchange end and starts anew.
            let results = tokio_stream::StreamExt::map_while(results, Result::ok);
            tokio::select! {
                () = send_answers(results, encoding, &answers) => {}
                _ = closed.wait_for(|closed| *closed) => return,
            }
            transport.contacts().note_hangup();
        });
        Ok(receiver)
    }

    /// `/vote`.
    ///
    /// # Errors
    /// When it can't be understood or the node is stopping.
    pub async fn vote(&self, sender: Sender, encoding: Encoding, body: Bytes) -> Result<Bytes, Refusal> {
        self.take_part(sender)?;
        let request = VoteRequest::decode(encoding, body)?;
        check_vote(&request)?;
        self.inner.suffrage.may_vote()?;
        Ok(self.inner.raft.vote(request).await.map_err(stopped)?.encode(encoding))
    }

    /// `/pre-vote`.
    ///
    /// # Errors
    /// When it can't be understood or the node is stopping.
    pub async fn pre_vote(&self, sender: Sender, encoding: Encoding, body: Bytes) -> Result<Bytes, Refusal> {
        self.take_part(sender)?;
        let request = VoteRequest::decode(encoding, body)?;
        check_vote(&request)?;
        self.inner.suffrage.may_vote()?;
        if let Some(vote) = self.follows_again().await? {
            return Ok(VoteResponse::<TypeConfig>::new(vote, None, false).encode(encoding));
        }
        Ok(self.inner.raft.pre_vote(request).await.map_err(stopped)?.encode(encoding))
    }

    /// The vote of a leader that has spoken lately, and after this node took it for gone. Openraft never renews
    /// a lease that was ended, so one false alarm would weaken the leader for the rest of its term.
    async fn follows_again(&self) -> Result<Option<Vote>, Refusal> {
        let contacts = self.inner.transport.contacts();
        if contacts.since_doubt().is_none() {
            return Ok(None);
        }
        let asking = look_at(&self.inner.raft, |state| (*state.vote_ref(), state.vote_last_modified()));
        let (vote, heard) = asking.await.map_err(stopped)?;
        let lease = Duration::from_millis(self.inner.raft.config().election_timeout_max);
        let silence = heard.map_or(Duration::MAX, |heard| heard.elapsed());
        let is_back = silence < lease && Some(silence) < contacts.since_doubt();
        Ok((vote.is_committed() && is_back).then_some(vote))
    }

    /// `/transfer-leader`.
    ///
    /// # Errors
    /// When it can't be understood or the node is stopping.
    pub async fn transfer_leader(
        &self,
        sender: Sender,
        encoding: Encoding,
        body: Bytes,
    ) -> Result<Bytes, Refusal> {
        self.take_part(sender)?;
        let request = TransferLeaderRequest::decode(encoding, body)?;
        check_transfer(&request)?;
        self.inner.suffrage.may_lead()?;
        Ok(self.inner.raft.handle_transfer_leader(request).await.map_err(stopped)?.encode(encoding))
    }

    /// `/snapshot`: collects the stream's pieces, then installs the snapshot.
    ///
    /// A stale leader is answered with the newer vote before it sends the files.
    ///
    /// # Errors
    /// When the stream is not valid, can't be written, or the node is stopping.
    pub async fn snapshot(
        &self,
        sender: Sender,
        encoding: Encoding,
        pieces: mpsc::Receiver<Bytes>,
    ) -> Result<Bytes, Refusal> {
        self.take_part(sender)?;
        let (announced, announcement) = oneshot::channel();
        let (go_on, gone_on) = oneshot::channel();
        let snapshots = self.inner.store.snapshots().folder().to_owned();
        let name = self.inner.store.snapshots().next_name();
        let receiving = tasks::spawn_waiting(&self.inner.runtime, async move {
            receive(pieces, encoding, &snapshots, &name, announced, gone_on).await
        });
        // The sender of a state that this node has asked for need not lead.
        let is_awaited = self.inner.store.awaits_state();
        if let Ok(theirs) = announcement.await {
            let mine: Vote = self.inner.raft.metrics().borrow_watched().vote;
            if mine > theirs && !is_awaited {
                return Ok(SnapshotResponse::<TypeConfig>::new(mine).encode(encoding));
            }
            self.inner.suffrage.may_follow(&theirs)?;
            let _ = go_on.send(());
        }
        let received = receiving.await.map_err(stopped)?;
        let Received { vote, meta, dir, syncing } = received.map_err(|error| {
            let ReceiveError::Damaged(why) = error else { return Refusal::Snapshot(error) };
            let refusal = Refusal::DamagedSnapshot { node: sender.node.unwrap_or_default(), why };
            tracing::error!("{refusal}");
            refusal
        })?;
        self.inner.store.counters().snapshot_syncs.observe(syncing);
        if is_awaited {
            let store = self.inner.store.clone();
            let keeping = tasks::spawn_blocking(move || store.keep_state(&meta, &dir));
            keeping.await.map_err(stopped)?.map_err(ReceiveError::from)?;
            return Err(Refusal::Kept);
        }
        // Raft would stop the node over a snapshot that can't be installed.
        let committed = self.inner.raft.metrics().borrow_watched().local_committed;
        check_snapshot(&vote, &meta, committed)?;
        self.check_committed(&vote, meta.last_log_id)?;
        let snapshot = Snapshot { meta, snapshot: dir };
        let answer = self.inner.raft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        Ok(answer.encode(encoding))
    }

    /// The next append of a stream, once all of its pieces are here.
    fn next_request(
        &self,
        sender: Sender,
        decoder: &mut FrameDecoder,
        pieces: &mut mpsc::Receiver<Bytes>,
        context: &mut Context<'_>,
    ) -> Poll<Option<AppendEntriesRequest<TypeConfig>>> {
        loop {
            match self.decode_append(sender, decoder) {
                Ok(Some(request)) => return Poll::Ready(Some(request)),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%error, "a peer's append stream is not valid; closing it");
                    return Poll::Ready(None);
                }
            }
            match ready!(pieces.poll_recv(context)) {
                Some(piece) => decoder.push(&piece),
                None => return Poll::Ready(None),
            }
        }
    }

    fn decode_append(
        &self,
        sender: Sender,
        decoder: &mut FrameDecoder,
    ) -> Result<Option<AppendEntriesRequest<TypeConfig>>, Refusal> {
        let request: Option<AppendEntriesRequest<TypeConfig>> = decoder.next_frame()?;
        if let Some(request) = &request {
            self.admit_append(sender, request)?;
        }
        Ok(request)
    }
}

fn stopped(error: impl std::fmt::Display) -> Refusal {
    Refusal::Stopped(error.to_string())
}
