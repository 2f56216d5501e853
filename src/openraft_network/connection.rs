//! Implements Openraft's network trait for one peer.

use std::future::Future;
use std::mem;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use kvorum_core::NodeId;
use openraft::OptionalSend;
use openraft::alias::SnapshotOf;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinError;
use tokio::time::Instant;

use super::append_stream::{self, RpcResult, STALL, to_rpc_error};
use super::log_loss_detector::Tracker;
use super::snapshot_sender::{self, SnapshotRate, TransferError};
use super::transport::{PeerError, Purpose, Transport};
use super::validate::{check_append_response, check_term, check_vote_response};
use super::wire::{AppendRejection, AppendResponse, Message};
use crate::store::log::timeline::Timeline;
use crate::store::snapshot::SnapshotDir;
use crate::tasks;
use crate::{LogId, TypeConfig, Vote};

/// Initial and maximum backoff before retrying an unreachable peer. A live one whose streams broke twice in a row waits
/// for the first two steps, and so do the writes of its clients.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(2));

/// Minimum timeout of a vote, pre-vote or leadership transfer request. It covers a new connection on a link
/// around the globe, and the voter's fsync. Raft tolerates a response however late it is.
pub(crate) const ELECTION_RPC_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum size of a probe that is sent as a plain request, which must complete within [`STALL`] on any link.
const MAX_PROBE_BYTES: usize = 16 << 10;

/// Number of unanswered heartbeats from which on they are sent less often. A link around the globe has four in flight.
const MAX_PROMPT_HEARTBEATS: usize = 5;
/// Their minimum interval then, which adds at most ten within [`STALL`]. They never stop, because the unanswered ones
/// may have been lost in a partition that has healed.
const SLOW_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// Initial and maximum backoff after a snapshot transfer that must start over.
const SNAPSHOT_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// Backoff after an interrupted transfer. It need not grow, because the next one skips the files that have arrived.
const RESUME_BACKOFF: Duration = Duration::from_secs(2);

/// Returns the backoff after `failures` failed transfers of one snapshot, the last of which lasted `took`. A
/// peer that never installs it must not keep the snapshot pinned all the time.
fn snapshot_backoff(failures: u32, took: Duration) -> Duration {
    let (first, max) = SNAPSHOT_BACKOFF;
    first.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).max(took).min(max)
}

/// Limits the unanswered heartbeats to one peer.
#[derive(Debug, Clone, Default)]
struct HeartbeatWindow {
    /// When each was sent, the latest last. A heartbeat owns its entry until it is answered or fails.
    unanswered: Vec<Weak<Instant>>,
}

impl HeartbeatWindow {
    /// Returns the guard of a heartbeat that may be sent `now`, or `None` if it is to be skipped.
    fn try_send(&mut self, now: Instant) -> Option<Arc<Instant>> {
        self.unanswered.retain(|sent_at| sent_at.strong_count() > 0);
        let latest = self.unanswered.last().and_then(Weak::upgrade);
        let is_due = latest.is_none_or(|sent_at| now - *sent_at >= SLOW_HEARTBEAT_INTERVAL);
        if self.unanswered.len() >= MAX_PROMPT_HEARTBEATS && !is_due {
            return None;
        }
        let sent_at = Arc::new(now);
        self.unanswered.push(Arc::downgrade(&sent_at));
        Some(sent_at)
    }
}

/// The failures since a peer began to need a snapshot. Openraft creates a new [`Peer`] each time.
#[derive(Debug, Clone, Default)]
struct SnapshotFailures {
    /// The last snapshot whose transfer had to start over, and how often.
    snapshot_id: String,
    count: u32,
    /// Whether the peer has already been sent a whole snapshot without confirming it.
    was_unconfirmed: bool,
}

impl SnapshotFailures {
    /// Records that a transfer of `snapshot_id` has failed after it `took` that long, and returns the backoff.
    fn record(&mut self, snapshot_id: String, error: &TransferError, took: Duration) -> Duration {
        let is_likely_to_recur = match error {
            TransferError::Cancelled(_) | TransferError::Interrupted(_) => false,
            // The first time may be a restart that happened to fall into the installation.
            TransferError::Unconfirmed(_) => mem::replace(&mut self.was_unconfirmed, true),
            TransferError::Rejected(_) => true,
        };
        if !is_likely_to_recur {
            return RESUME_BACKOFF;
        }

        if self.snapshot_id != snapshot_id {
            self.snapshot_id = snapshot_id;
            self.count = 0;
        }
        self.count += 1;
        snapshot_backoff(self.count, took)
    }
}

/// One of Openraft's network clients for a peer.
#[derive(Debug, Clone)]
pub struct Peer {
    transport: Transport,
    timeline: Arc<Timeline>,
    target: NodeId,
    /// The peer's address at the time Openraft requested this connection.
    addr: String,
    append_purpose: Purpose,
    rate: SnapshotRate,
    snapshot_failures: SnapshotFailures,
    /// The entry at which a heartbeat conflicted, until it is reported to Openraft.
    unreported_conflict: Arc<Mutex<Option<LogId>>>,
    /// The higher vote with which the peer has rejected a heartbeat.
    higher_vote: Arc<Mutex<Option<Vote>>>,
    /// Holds a permit while an acknowledged heartbeat has not been reported to Openraft.
    unreported_ack: Arc<Notify>,
    /// The time after which the next heartbeat is late.
    late_at: Option<tokio::time::Instant>,
    heartbeats: HeartbeatWindow,
}

impl Peer {
    pub(super) fn new(
        transport: Transport,
        timeline: Arc<Timeline>,
        target: NodeId,
        addr: String,
        append_purpose: Purpose,
        rate: SnapshotRate,
    ) -> Self {
        Self {
            transport,
            timeline,
            target,
            addr,
            append_purpose,
            rate,
            snapshot_failures: SnapshotFailures::default(),
            unreported_conflict: Arc::default(),
            higher_vote: Arc::default(),
            unreported_ack: Arc::default(),
            late_at: None,
            heartbeats: HeartbeatWindow::default(),
        }
    }

    /// Returns the peer's current address, which may have been updated.
    fn addr(&self) -> String {
        self.transport.route_to(self.target).unwrap_or_else(|| self.addr.clone())
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RPCError<TypeConfig> {
        RPCError::Timeout(Timeout { action, id: self.transport.node_id(), target: self.target, timeout })
    }

    async fn call<Q: Message, A: Message>(
        &self,
        purpose: Purpose,
        action: RPCTypes,
        path: &str,
        request: &Q,
        deadline: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let transport = &self.transport;
        let target = self.target;
        let encoding = self.transport.encoding();
        let body = request.encode(encoding);
        let response = match transport.call(purpose, target, &self.addr(), path, body, deadline).await {
            Ok(response) => response,
            Err(PeerError::Timeout { after, .. }) => return Err(self.timed_out(action, after)),
            Err(error) => return Err(to_rpc_error(&error)),
        };
        A::decode(encoding, response).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    /// Returns whether `probe` is small enough for a plain request. Removes the entries of a large one if its
    /// previous log ID alone narrows the search.
    fn shrink_probe(&self, probe: &mut AppendEntriesRequest<TypeConfig>) -> bool {
        let acknowledged =
            self.transport.peer_status().followers.track(self.target, probe.vote).acknowledged();
        if probe.size_hint() > MAX_PROBE_BYTES && probe.prev_log_id.map(|prev| prev.index) > acknowledged {
            probe.entries.clear();
        }
        probe.size_hint() <= MAX_PROBE_BYTES
    }

    /// Sends a request of an election. Openraft accepts its response even after the TTL in `option`.
    async fn call_for_election<Q: Message, A: Message>(
        &self,
        action: RPCTypes,
        path: &str,
        request: &Q,
        option: &RPCOption,
    ) -> Result<A, RPCError<TypeConfig>> {
        let timeout = option.hard_ttl().max(ELECTION_RPC_TIMEOUT);
        self.call(Purpose::Heartbeat, action, path, request, timeout).await
    }

    async fn request_vote(
        &self,
        path: &str,
        request: &VoteRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut response: VoteResponse<TypeConfig> =
            self.call_for_election(RPCTypes::Vote, path, request, option).await?;
        check_vote_response(&response).map_err(|invalid| NetworkError::new(&invalid))?;

        // Raft has already counted this node's vote for itself, so the hold applies to those of the others.
        if response.vote_granted {
            response.vote_granted =
                self.transport.peer_status().vote_hold.release(request, self.target).await;
        }
        Ok(response)
    }

    /// Sends one append and records its response, also if Openraft no longer waits for it.
    async fn append(&self, rpc: AppendEntriesRequest<TypeConfig>) -> RpcResult {
        let mut tracker = self.transport.peer_status().followers.track(self.target, rpc.vote);
        let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        tracker.record_sent(last);

        let response =
            self.call(self.append_purpose, RPCTypes::AppendEntries, "/append", &rpc, STALL).await?;
        if let AppendResponse::Rejected(rejection) = response {
            check_append_response(&Err(rejection.clone()), (rpc.prev_log_id, last))
                .map_err(|invalid| NetworkError::new(&invalid))?;
            self.record_rejection(&tracker, &rejection)?;
            return Ok(Err(rejection.into()));
        }

        tracker.record_acknowledged(last);
        self.unreported_ack.notify_one();
        self.transport.peer_status().heartbeat_acks(self.target).notify_waiters();
        Ok(Ok(last))
    }

    /// Keeps `rejection` for [`Self::unreported_rejection`]. Fails if Openraft must not see it.
    fn record_rejection(
        &self,
        tracker: &Tracker,
        rejection: &AppendRejection,
    ) -> Result<(), NetworkError<TypeConfig>> {
        match *rejection {
            AppendRejection::Conflict { log_id, .. } => {
                tracker.record_conflict(log_id).map_err(|stale| NetworkError::new(&stale))?;
                *self.unreported_conflict.lock() = Some(log_id);
            }
            AppendRejection::HigherVote(vote) => {
                tracker.check_vote(&vote).map_err(|own| NetworkError::new(&own))?;
                *self.higher_vote.lock() = Some(vote);
            }
        }
        Ok(())
    }

    /// Returns the rejection of an earlier append, if it applies to `rpc` too.
    fn unreported_rejection(
        &self,
        rpc: &AppendEntriesRequest<TypeConfig>,
    ) -> Option<AppendError<TypeConfig>> {
        // On a slow link every conflict arrives after its heartbeat timed out, so it is reported with the
        // next one. Otherwise an idle leader would never resend the missing entries.
        if let Some(log_id) = self.unreported_conflict.lock().take()
            && Some(log_id) == rpc.prev_log_id
        {
            return Some(AppendError::Conflict { log_id, hint: None });
        }

        // Likewise, an idle leader would never learn that it was deposed.
        if let Some(vote) = *self.higher_vote.lock()
            && vote > rpc.vote
        {
            return Some(AppendError::HigherVote(vote));
        }
        None
    }

    /// Counts a heartbeat as late if more than twice the `interval` has passed since the previous one.
    fn record_heartbeat(&mut self, interval: Duration) {
        let now = Instant::now();
        if self.late_at.replace(now + 2 * interval).is_some_and(|late_at| now > late_at) {
            self.transport.counters(self.target).late_heartbeats.increment();
        }
    }

    /// Sends a heartbeat, and returns no later than when the next one is due, after `interval`.
    ///
    /// Openraft sends a heartbeat only when the last one has returned, and counts the leader's lease from the sending.
    /// One lost heartbeat, or a round trip of half the lease, would thus cost an election. A late response counts once,
    /// for a later heartbeat that gets none in time. No read depends on the acknowledgement time that Openraft derives
    /// from this: see `consensus/quorum_check.rs`.
    async fn send_heartbeat(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        interval: Duration,
    ) -> RpcResult {
        let prev = rpc.prev_log_id;

        // While too many are unanswered, this one may be skipped. Only a late response can then count for it.
        let Some(unanswered) = self.heartbeats.try_send(Instant::now()) else {
            return match tokio::time::timeout(interval, self.late_ack(interval)).await {
                Ok(()) => Ok(Ok(prev)),
                Err(_) => Err(self.timed_out(RPCTypes::AppendEntries, interval)),
            };
        };

        // The request continues in its own task, because cancelling it would close its connection.
        let peer = self.clone();
        let task = tasks::spawn(async move {
            let response = peer.append(rpc).await;
            drop(unanswered);
            response
        });

        tokio::select! {
            biased;
            response = task => self.report_response(response),
            () = self.late_ack(interval) => Ok(Ok(prev)),
            () = tokio::time::sleep(interval) => Err(self.timed_out(RPCTypes::AppendEntries, interval)),
        }
    }

    /// Waits for an unreported acknowledgement, after leaving half the `interval` for a heartbeat's own response.
    async fn late_ack(&self, interval: Duration) {
        tokio::time::sleep(interval / 2).await;
        self.unreported_ack.notified().await;
    }

    /// Returns the `response` of an append's task for Openraft, and makes sure that it is not reported a second time.
    fn report_response(&self, response: Result<RpcResult, JoinError>) -> RpcResult {
        if matches!(response, Ok(Ok(Err(AppendError::Conflict { .. })))) {
            *self.unreported_conflict.lock() = None;
        }
        let _ = self.unreported_ack.notified().now_or_never();
        response.unwrap_or_else(|error| Err(RPCError::Network(NetworkError::new(&error))))
    }

    /// Takes the `first` append of a stream if no other follows in `rest`, and it fits in a plain request.
    fn take_probe<S: Stream + Unpin>(
        &self,
        first: &mut Option<AppendEntriesRequest<TypeConfig>>,
        rest: &mut stream::Peekable<S>,
    ) -> Option<AppendEntriesRequest<TypeConfig>> {
        // Peeking can cost a step of the backoff, so it is skipped for a peer that is down.
        let is_probe = self.transport.peer_status().is_reachable(self.target)
            && matches!(Pin::new(rest).peek().now_or_never(), Some(None));
        first.take_if(|first| is_probe && self.shrink_probe(first))
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotDir;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult {
        // A heartbeat's TTL is the heartbeat interval.
        let interval = option.hard_ttl();
        let is_for_heartbeats = self.append_purpose == Purpose::Heartbeat;
        if is_for_heartbeats {
            self.record_heartbeat(interval);
        }

        if let Some(rejection) = self.unreported_rejection(&rpc) {
            return Ok(Err(rejection));
        }
        if is_for_heartbeats && rpc.entries.is_empty() {
            return self.send_heartbeat(rpc, interval).await;
        }

        // In a task of its own, the request survives if Openraft stops waiting for it.
        let peer = self.clone();
        let response = tasks::spawn(async move { peer.append(rpc).await }).await;
        self.report_response(response)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, RpcResult>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // Openraft opens a stream for each heartbeat. A stream that ends after one message would cost a
        // connection each time, whereas a plain request reuses a pooled one.
        if self.append_purpose == Purpose::Heartbeat {
            return stream_append_sequential(self, input, option);
        }

        Box::pin(async move {
            // An idle follower needs the stream too, because its end reveals that the leader has exited
            // (`consensus/failure_detector.rs`). It gets one once it responds to a heartbeat.
            let heartbeat_acks = self.transport.peer_status().heartbeat_acks(self.target);
            let mut input = input.peekable();
            let mut first = tokio::select! {
                biased;
                first = input.next() => match first {
                    Some(first) => Some(first),
                    None => return Ok(stream::empty().boxed()),
                },
                () = heartbeat_acks.notified() => None,
            };

            // Retransmissions would renew the follower's lease as heartbeats do.
            let _ = self.transport.peer_status().is_suppressed.subscribe().wait_for(|it| !it).await;

            // A new leader commits nothing until it has found where the follower's log matches, with a stream of
            // one append for each probe. These reuse a pooled connection too.
            if let Some(probe) = self.take_probe(&mut first, &mut input) {
                return stream_append_sequential(self, stream::iter([probe]), option).await;
            }

            // All other appends are pipelined in one exchange.
            let requests = stream::iter(first).chain(input);
            let timeline = Arc::clone(&self.timeline);
            let opening =
                append_stream::open(self.transport.clone(), timeline, self.target, self.addr(), requests);
            opening.await.map(|responses| responses as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote("/vote", &rpc, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // A pre-vote is for the next term. Openraft repeats it after an election timeout.
        if self.transport.peer_status().is_leader_alive(rpc.vote.leader_id.term.saturating_sub(1)) {
            return Err(RPCError::Network(NetworkError::from_string(
                "this node has not given up on its leader",
            )));
        }
        self.request_vote("/pre-vote", &rpc, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotDir>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let snapshot_id = snapshot.snapshot.id();
        let last_log_id = snapshot.meta.last_log_id;
        let started = Instant::now();
        let mut cancel = pin!(cancel);
        let target = self.target;
        let addr = self.addr();
        let mut tracker = self.transport.peer_status().followers.track(target, vote);

        tracker.record_sent(last_log_id);
        let sent =
            snapshot_sender::send(&self.transport, target, &addr, vote, snapshot, self.rate, cancel.as_mut())
                .await;
        let error = match sent {
            Ok(response) => {
                check_term(&response.vote).map_err(|invalid| NetworkError::new(&invalid))?;
                tracker.check_vote(&response.vote).map_err(|own| NetworkError::new(&own))?;
                // With any other vote, the follower has rejected the snapshot.
                if response.vote == vote {
                    tracker.record_acknowledged(last_log_id);
                }
                return Ok(response);
            }
            Err(TransferError::Cancelled(closed)) => return Err(StreamingError::Closed(closed)),
            Err(error) => error,
        };

        // A peer that is down is retried with Openraft's normal backoff, unless the installation may have killed it.
        let unreachable = StreamingError::Unreachable(Unreachable::new(&error));
        let is_unconfirmed = matches!(error, TransferError::Unconfirmed(_));
        if !is_unconfirmed && !self.transport.peer_status().is_reachable(target) {
            return Err(unreachable);
        }

        let backoff = self.snapshot_failures.record(snapshot_id, &error, started.elapsed());
        tracing::warn!(
            code = "snapshot_send_failed",
            node = target,
            %error,
            backoff = ?backoff,
            "failed to send a snapshot; retrying after backoff"
        );
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            () = tokio::time::sleep(backoff) => Err(unreachable),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call_for_election(RPCTypes::TransferLeader, "/transfer-leader", &req, &option).await
    }

    fn backoff(&self) -> Option<Backoff> {
        let (first, max) = BACKOFF;
        Some(Backoff::new(std::iter::successors(Some(first), move |backoff| Some((*backoff * 2).min(max)))))
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;
    use openraft::raft::AppendResult;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::Entry;
    use crate::openraft_network::wire::Encoding;
    use crate::store::data_dir::DataDir;

    const TTL: Duration = Duration::from_millis(10);

    fn append(entries: Vec<Entry>) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries,
            leader_commit: None,
        }
    }

    /// Sends a heartbeat, and returns the response unless it times out.
    async fn heartbeat(peer: &mut Peer) -> Option<AppendResult<TypeConfig>> {
        match peer.append_entries(append(Vec::new()), RPCOption::new(TTL)).await {
            Err(RPCError::Timeout(Timeout { timeout: TTL, .. })) => None,
            result => Some(result.unwrap()),
        }
    }

    /// Returns a peer that has received `response` after its first heartbeat timed out, and the listener of
    /// the follower, which never responds again.
    async fn peer_with_late(response: AppendResponse) -> (Peer, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        let transport =
            Transport::new(crate::openraft_network::PeerHttpClient::default(), data, Encoding::Binary);
        let mut peer = Peer::new(
            transport,
            Arc::default(),
            2,
            addr,
            Purpose::Heartbeat,
            SnapshotRate { bytes_per_second: 0 },
        );
        assert_eq!(heartbeat(&mut peer).await, None);
        let (mut connection, _) = listener.accept().await.unwrap();
        let _ = connection.read(&mut [0; 4_096]).await.unwrap();
        let body = response.encode(Encoding::Binary);
        let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
        connection.write_all(&[head.as_bytes(), body.as_ref()].concat()).await.unwrap();
        // The request's task has a clone of the peer until it has recorded the response.
        while Arc::strong_count(&peer.higher_vote) > 1 {
            tokio::task::yield_now().await;
        }
        (peer, listener)
    }

    #[tokio::test]
    async fn late_acknowledgement_counts_for_one_heartbeat_and_no_entries() {
        let (mut peer, _listener) = peer_with_late(AppendResponse::Success).await;
        let blank = Entry::new_blank(LogId::new(Vote::new_committed(1, 1).leader_id, 0));
        let sending = peer.append_entries(append(vec![blank]), RPCOption::new(TTL));
        assert!(tokio::time::timeout(2 * TTL, sending).await.is_err());
        assert_eq!(heartbeat(&mut peer).await, Some(Ok(None)));
        assert_eq!(heartbeat(&mut peer).await, None);
    }

    #[tokio::test]
    async fn late_higher_vote_deposes_the_leader() {
        let higher = AppendRejection::HigherVote(Vote::new_committed(2, 3));
        let (mut peer, _listener) = peer_with_late(AppendResponse::Rejected(higher.clone())).await;
        assert_eq!(heartbeat(&mut peer).await, Some(Err(higher.into())));
    }

    #[test]
    fn snapshot_backoff_grows_with_failures_and_duration() {
        let seconds = Duration::from_secs;
        assert_eq!(snapshot_backoff(1, Duration::ZERO), seconds(1));
        assert_eq!(snapshot_backoff(4, seconds(3)), seconds(8));
        assert_eq!(snapshot_backoff(1, seconds(40)), seconds(40));
        assert_eq!(snapshot_backoff(u32::MAX, seconds(5_000)), seconds(300));
    }

    #[test]
    fn only_a_transfer_that_keeps_starting_over_waits_as_long_as_it_took() {
        let took = Duration::from_secs(40);
        let mut failures = SnapshotFailures::default();
        let mut backoff = |id: &str, error: fn(String) -> TransferError| {
            failures.record(id.to_owned(), &error(String::new()), took)
        };
        for _ in 0..20 {
            assert_eq!(backoff("a", TransferError::Interrupted), RESUME_BACKOFF);
        }
        assert_eq!(backoff("a", TransferError::Rejected), took);
        assert_eq!(backoff("a", TransferError::Unconfirmed), RESUME_BACKOFF);
        assert_eq!(backoff("b", TransferError::Unconfirmed), took, "a new snapshot is no excuse");
    }

    #[test]
    fn unanswered_heartbeats_slow_down_the_next_but_never_stop_them() {
        let start = Instant::now();
        let mut window = HeartbeatWindow::default();
        let mut send = |ms| window.try_send(start + Duration::from_millis(ms));
        let unanswered: Vec<_> = (0..500).step_by(10).filter_map(&mut send).collect();
        let sent_ms: Vec<_> = unanswered.iter().map(|sent_at| (**sent_at - start).as_millis()).collect();
        assert_eq!(sent_ms, [0, 10, 20, 30, 40, 240, 440]);
        drop(unanswered);
        assert!(send(500).is_some());
    }
}
