//! Implements Openraft's network trait for one peer.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use openraft::OptionalSend;
use openraft::alias::SnapshotOf;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::append_stream::{self, STALL, to_rpc_error};
use super::snapshot_sender::{self, SnapshotRate};
use super::transport::{PeerError, Purpose, Transport};
use super::wire::Message;
use crate::store::snapshot::SnapshotDir;
use crate::tasks;
use crate::{LogId, NodeId, TypeConfig, Vote};

/// Initial and maximum backoff before retrying an unreachable peer.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Initial and maximum backoff after a failed snapshot transfer to a reachable peer.
const SNAPSHOT_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// Returns the backoff after `failures` failed transfers of one snapshot, the last of which lasted `took`. A
/// peer that never completes the transfer must not keep the snapshot pinned all the time.
fn snapshot_backoff(failures: u32, took: Duration) -> Duration {
    let (first, max) = SNAPSHOT_BACKOFF;
    first.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).max(took).min(max)
}

/// One of Openraft's network clients for a peer.
#[derive(Debug, Clone)]
pub struct Peer {
    transport: Transport,
    target: NodeId,
    /// The peer's address at the time Openraft requested this connection.
    addr: String,
    append_purpose: Purpose,
    rate: SnapshotRate,
    /// ID of the last snapshot whose transfer failed, and its failure count.
    failed_snapshot: (String, u32),
    /// The entry at which a heartbeat conflicted, until it is reported to Openraft.
    unreported_conflict: Arc<Mutex<Option<LogId>>>,
    /// Counts the heartbeats that the peer has acknowledged.
    heartbeat_acks: watch::Sender<u64>,
    /// The time after which the next heartbeat is late.
    late_at: Option<tokio::time::Instant>,
}

impl Peer {
    pub(super) fn new(
        transport: Transport,
        target: NodeId,
        addr: String,
        append_purpose: Purpose,
        rate: SnapshotRate,
    ) -> Self {
        Self {
            transport,
            target,
            addr,
            append_purpose,
            rate,
            failed_snapshot: Default::default(),
            unreported_conflict: Arc::default(),
            heartbeat_acks: watch::Sender::new(0),
            late_at: None,
        }
    }

    /// Returns the peer's current address, which may have been updated.
    fn addr(&self) -> String {
        self.transport.route_to(self.target).unwrap_or_else(|| self.addr.clone())
    }

    async fn call<Q: Message, A: Message>(
        &self,
        purpose: Purpose,
        action: RPCTypes,
        path: &str,
        request: &Q,
        deadline: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let (transport, target, encoding) = (&self.transport, self.target, self.transport.encoding());
        let body = request.encode(encoding);
        let response = match transport.call(purpose, target, &self.addr(), path, body, deadline).await {
            Ok(response) => response,
            Err(PeerError::Timeout { after: timeout, .. }) => {
                return Err(RPCError::Timeout(Timeout { action, id: transport.node_id(), target, timeout }));
            }
            Err(error) => return Err(to_rpc_error(&error)),
        };
        A::decode(encoding, response).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    /// Sends one append and records its response, also if Openraft no longer waits for it.
    async fn append(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut tracker = self.transport.peer_status().followers.track(self.target, rpc.vote);
        let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        tracker.record_sent(last);
        let response =
            self.call(self.append_purpose, RPCTypes::AppendEntries, "/append", &rpc, STALL).await?;
        let matched = match (&response, rpc.prev_log_id) {
            (AppendEntriesResponse::Success, _) => last,
            (AppendEntriesResponse::PartialSuccess(matched), _) => *matched,
            (AppendEntriesResponse::Conflict, Some(at)) => {
                tracker.record_conflict(at).map_err(|stale| RPCError::Network(NetworkError::new(&stale)))?;
                *self.unreported_conflict.lock() = Some(at);
                return Ok(response);
            }
            (AppendEntriesResponse::Conflict, None) => return Ok(response),
            (AppendEntriesResponse::HigherVote(vote), _) => {
                tracker.check_vote(vote).map_err(|own| RPCError::Network(NetworkError::new(&own)))?;
                return Ok(response);
            }
        };
        tracker.record_acknowledged(matched);
        self.heartbeat_acks.send_modify(|heartbeat_acks| *heartbeat_acks += 1);
        Ok(response)
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotDir;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.append_purpose == Purpose::Heartbeat {
            // A heartbeat's TTL is the heartbeat interval.
            let now = tokio::time::Instant::now();
            if self.late_at.replace(now + 2 * option.hard_ttl()).is_some_and(|late_at| now > late_at) {
                self.transport.counters(self.target).late_heartbeats.increment();
            }
        }
        // On a slow link every conflict arrives after its heartbeat timed out, so it is reported with the
        // next one. Otherwise an idle leader would never resend the missing entries.
        if self.unreported_conflict.lock().take().is_some_and(|at| Some(at) == rpc.prev_log_id) {
            return Ok(AppendEntriesResponse::Conflict);
        }
        // Openraft cancels a heartbeat when the next one is due. Cancelling a request closes its connection,
        // so on a high-latency link every heartbeat would time out while reconnecting. The request therefore
        // runs in its own task, and a late response counts for whichever heartbeat is waiting when it
        // arrives. Otherwise a busy follower would stay loyal to a leader that believes it has lost quorum
        // and rejects all writes. No read depends on the acknowledgement time that Openraft derives from
        // this: see `consensus/quorum_check.rs`.
        let (peer, mut earlier_acks) = (self.clone(), self.heartbeat_acks.subscribe());
        let is_heartbeat = rpc.entries.is_empty();
        let task = tasks::spawn(async move { peer.append(rpc).await });
        tokio::select! {
            biased;
            response = task => {
                if matches!(response, Ok(Ok(AppendEntriesResponse::Conflict))) {
                    *self.unreported_conflict.lock() = None;
                }
                response.unwrap_or_else(|error| Err(RPCError::Network(NetworkError::new(&error))))
            }
            // The sender lives as long as this peer.
            Ok(()) = earlier_acks.changed(), if is_heartbeat => Ok(AppendEntriesResponse::Success),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // Openraft opens a stream for each heartbeat. A stream that ends after one message would cost a
        // connection each time, whereas a plain request reuses a pooled one.
        if self.append_purpose == Purpose::Heartbeat {
            return stream_append_sequential(self, input, option);
        }
        let opening = append_stream::open(self.transport.clone(), self.target, self.addr(), input);
        Box::pin(async move { opening.await.map(|responses| responses as BoxStream<'s, _>) })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Purpose::Heartbeat, RPCTypes::Vote, "/vote", &rpc, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Purpose::Heartbeat, RPCTypes::Vote, "/pre-vote", &rpc, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotDir>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (id, started) = (snapshot.snapshot.id(), Instant::now());
        let mut cancel = pin!(cancel);
        let (transport, target, addr, rate) = (&self.transport, self.target, self.addr(), self.rate);
        let (mut tracker, last) =
            (transport.peer_status().followers.track(target, vote), snapshot.meta.last_log_id);
        tracker.record_sent(last);
        let sending = snapshot_sender::send(transport, target, &addr, vote, snapshot, rate, cancel.as_mut());
        let error = match sending.await {
            Err(error)
                if !matches!(error, StreamingError::Closed(_))
                    && transport.peer_status().is_reachable(target) =>
            {
                error
            }
            Ok(response) => {
                tracker
                    .check_vote(&response.vote)
                    .map_err(|own| StreamingError::Network(NetworkError::new(&own)))?;
                if response.vote == vote {
                    tracker.record_acknowledged(last);
                }
                return Ok(response);
            }
            // An unreachable peer is retried with Openraft's normal backoff.
            Err(error) => return Err(error),
        };
        let failures = if self.failed_snapshot.0 == id { self.failed_snapshot.1 + 1 } else { 1 };
        self.failed_snapshot = (id, failures);
        let backoff = snapshot_backoff(failures, started.elapsed());
        tracing::warn!(node = target, %error, failures, backoff = ?backoff, "failed to send a snapshot; retrying after backoff");
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            () = tokio::time::sleep(backoff) => Err(error),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Purpose::Heartbeat, RPCTypes::TransferLeader, "/transfer-leader", &req, option.hard_ttl())
            .await
    }

    fn backoff(&self) -> Option<Backoff> {
        let (first, max) = BACKOFF;
        Some(Backoff::new(std::iter::successors(Some(first), move |backoff| Some((*backoff * 2).min(max)))))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::openraft_network::wire::Encoding;
    use crate::store::data_dir::DataDir;

    /// The follower acknowledges the first heartbeat after Openraft has cancelled it, and does not respond to
    /// the second in time either.
    #[tokio::test]
    async fn late_heartbeat_response_counts_for_next_heartbeat() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        let transport =
            Transport::new(crate::openraft_network::PeerHttpClient::default(), data, Encoding::Binary);
        let mut peer =
            Peer::new(transport, 2, addr, Purpose::Heartbeat, SnapshotRate { bytes_per_second: 0 });
        let heartbeat = || AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let option = || RPCOption::new(Duration::from_millis(10));

        let first = peer.append_entries(heartbeat(), option());
        assert!(tokio::time::timeout(Duration::from_millis(10), first).await.is_err());
        let (mut busy, _) = listener.accept().await.unwrap();
        let _ = busy.read(&mut [0; 4_096]).await.unwrap();
        let second = peer.append_entries(heartbeat(), option());
        let responder = async {
            // The second heartbeat opens a new connection, which never gets a response.
            let second = listener.accept().await.unwrap();
            let body = AppendEntriesResponse::<TypeConfig>::Success.encode(Encoding::Binary);
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
            busy.write_all(&[head.as_bytes(), body.as_ref()].concat()).await.unwrap();
            second
        };
        let (response, _second) = tokio::join!(second, responder);
        assert!(matches!(response, Ok(AppendEntriesResponse::Success)), "{response:?}");
    }

    #[test]
    fn snapshot_backoff_grows_with_failures_and_duration() {
        let seconds = Duration::from_secs;
        assert_eq!(snapshot_backoff(1, Duration::ZERO), seconds(1));
        assert_eq!(snapshot_backoff(4, seconds(3)), seconds(8));
        assert_eq!(snapshot_backoff(1, seconds(40)), seconds(40));
        assert_eq!(snapshot_backoff(u32::MAX, seconds(5_000)), seconds(300));
    }
}
