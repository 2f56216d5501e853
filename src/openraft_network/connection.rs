//! One peer as Openraft sees it: the calls of its network trait.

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
use super::snapshot_sender::{self, Pace};
use super::transport::{CallError, Purpose, Transport};
use super::wire::Message;
use crate::store::snapshot::SnapshotDir;
use crate::tasks;
use crate::{LogId, NodeId, TypeConfig, Vote};

/// First and longest pause before an unreachable peer is tried again.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// First and longest pause after a snapshot could not be sent to a peer that is there.
const TRANSFER_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// The pause after so many failed transfers of one snapshot, the last of which `took` so
/// long: a peer that never gets to the end must not keep the snapshot in use all the time.
fn pause_after(failures: u32, took: Duration) -> Duration {
    let (first, longest) = TRANSFER_PAUSE;
    first.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).max(took).min(longest)
}

/// The connection to one peer for one of Openraft's purposes.
#[derive(Debug, Clone)]
pub struct Peer {
    transport: Transport,
    target: NodeId,
    /// Its address when Openraft asked for this connection.
    addr: String,
    append_purpose: Purpose,
    pace: Pace,
    /// The snapshot whose transfer failed last, and how often it did.
    failed: (String, u32),
    /// The entry at which a heartbeat conflicted, until Openraft has been told.
    unreported_conflict: Arc<Mutex<Option<LogId>>>,
    /// Counts the heartbeats that the peer has taken.
    taken: watch::Sender<u64>,
    /// The time after which the next heartbeat is late.
    late_at: Option<tokio::time::Instant>,
}

impl Peer {
    pub(super) fn new(
        transport: Transport,
        target: NodeId,
        addr: String,
        append_purpose: Purpose,
        pace: Pace,
    ) -> Self {
        Self {
            transport,
            target,
            addr,
            append_purpose,
            pace,
            failed: Default::default(),
            unreported_conflict: Arc::default(),
            taken: watch::Sender::new(0),
            late_at: None,
        }
    }

    /// Its address now: it may have moved.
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
        let answer = match transport.call(purpose, target, &self.addr(), path, body, deadline).await {
            Ok(answer) => answer,
            Err(CallError::Timeout { after: timeout, .. }) => {
                return Err(RPCError::Timeout(Timeout { action, id: transport.node_id(), target, timeout }));
            }
            Err(error) => return Err(to_rpc_error(&error)),
        };
        A::decode(encoding, answer).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }

    /// Sends one append and records its response, also if Openraft no longer waits for it.
    async fn append(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut tracker = self.transport.contacts().followers.track(self.target, rpc.vote);
        let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        tracker.note_sent(last);
        let response =
            self.call(self.append_purpose, RPCTypes::AppendEntries, "/append", &rpc, STALL).await?;
        let matched = match (&response, rpc.prev_log_id) {
            (AppendEntriesResponse::Success, _) => last,
            (AppendEntriesResponse::PartialSuccess(matched), _) => *matched,
            (AppendEntriesResponse::Conflict, Some(at)) => {
                tracker.note_conflict(at).map_err(|stale| RPCError::Network(NetworkError::new(&stale)))?;
                *self.unreported_conflict.lock() = Some(at);
                return Ok(response);
            }
            (AppendEntriesResponse::Conflict, None) => return Ok(response),
            (AppendEntriesResponse::HigherVote(vote), _) => {
                tracker.check_vote(vote).map_err(|own| RPCError::Network(NetworkError::new(&own)))?;
                return Ok(response);
            }
        };
        tracker.note_acknowledged(matched);
        self.taken.send_modify(|taken| *taken += 1);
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
            // Its time to live is the interval between heartbeats.
            let now = tokio::time::Instant::now();
            if self.late_at.replace(now + 2 * option.hard_ttl()).is_some_and(|late_at| now > late_at) {
                self.transport.exchange(self.target).late_heartbeats.increment();
            }
        }
        // On a slow link every conflict comes too late, and an idle leader would never start the refill.
        if self.unreported_conflict.lock().take().is_some_and(|at| Some(at) == rpc.prev_log_id) {
            return Ok(AppendEntriesResponse::Conflict);
        }
        // Openraft gives a heartbeat up when the next one is due. A call that is given up
        // takes its connection with it, and on a long way the next one would come no
        // further than to make another. So it goes on by itself, and a late answer counts
        // for the heartbeat that waits when it comes. Otherwise a busy follower would stay
        // loyal to a leader that believes itself alone and refuses all writes. No read
        // rests on the time that Openraft takes from it: see `consensus/leadership.rs`.
        let (peer, mut earlier) = (self.clone(), self.taken.subscribe());
        let is_heartbeat = rpc.entries.is_empty();
        let call = tasks::spawn(async move { peer.append(rpc).await });
        tokio::select! {
            biased;
            answer = call => {
                if matches!(answer, Ok(Ok(AppendEntriesResponse::Conflict))) {
                    *self.unreported_conflict.lock() = None;
                }
                answer.unwrap_or_else(|error| Err(RPCError::Network(NetworkError::new(&error))))
            }
            // The sender lives as long as this peer.
            Ok(()) = earlier.changed(), if is_heartbeat => Ok(AppendEntriesResponse::Success),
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
        // Openraft makes a stream of each heartbeat. As one would be over with its first
        // message, it would cost a connection each; as a call it finds one that is there.
        if self.append_purpose == Purpose::Heartbeat {
            return stream_append_sequential(self, input, option);
        }
        let opening = append_stream::open(self.transport.clone(), self.target, self.addr(), input);
        Box::pin(async move { opening.await.map(|answers| answers as BoxStream<'s, _>) })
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
        let (id, begun) = (snapshot.snapshot.id(), Instant::now());
        let mut cancel = pin!(cancel);
        let (transport, target, addr, pace) = (&self.transport, self.target, self.addr(), self.pace);
        let (mut tracker, last) =
            (transport.contacts().followers.track(target, vote), snapshot.meta.last_log_id);
        tracker.note_sent(last);
        let sending = snapshot_sender::send(transport, target, &addr, vote, snapshot, pace, cancel.as_mut());
        let error = match sending.await {
            Err(error)
                if !matches!(error, StreamingError::Closed(_)) && transport.contacts().reaches(target) =>
            {
                error
            }
            Ok(response) => {
                tracker
                    .check_vote(&response.vote)
                    .map_err(|own| StreamingError::Network(NetworkError::new(&own)))?;
                if response.vote == vote {
                    tracker.note_acknowledged(last);
                }
                return Ok(response);
            }
            // A peer that is not there is looked for all the time.
            Err(error) => return Err(error),
        };
        let failures = if self.failed.0 == id { self.failed.1 + 1 } else { 1 };
        self.failed = (id, failures);
        let pause = pause_after(failures, begun.elapsed());
        tracing::warn!(node = target, %error, failures, backoff = ?pause, "a snapshot could not be sent; retrying after a pause");
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            () = tokio::time::sleep(pause) => Err(error),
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
        let (first, longest) = BACKOFF;
        Some(Backoff::new(std::iter::successors(Some(first), move |pause| Some((*pause * 2).min(longest)))))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::openraft_network::wire::Encoding;
    use crate::store::data_dir::DataDir;

    /// The follower takes the first heartbeat after Openraft has given it up, and does not get
    /// to the second one in time either.
    #[tokio::test]
    async fn an_answer_to_a_heartbeat_that_comes_late_counts_for_the_next_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        let transport = Transport::over(crate::openraft_network::Carrier::default(), data, Encoding::Binary);
        let mut peer = Peer::new(transport, 2, addr, Purpose::Heartbeat, Pace { bytes_per_second: 0 });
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
        let answering = async {
            // It has to wait for a connection of its own, which nobody answers.
            let second = listener.accept().await.unwrap();
            let body = AppendEntriesResponse::<TypeConfig>::Success.encode(Encoding::Binary);
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
            busy.write_all(&[head.as_bytes(), body.as_ref()].concat()).await.unwrap();
            second
        };
        let (answer, _second) = tokio::join!(second, answering);
        assert!(matches!(answer, Ok(AppendEntriesResponse::Success)), "{answer:?}");
    }

    #[test]
    fn a_snapshot_that_is_never_taken_is_in_use_less_and_less() {
        let seconds = Duration::from_secs;
        assert_eq!(pause_after(1, Duration::ZERO), seconds(1));
        assert_eq!(pause_after(4, seconds(3)), seconds(8));
        assert_eq!(pause_after(1, seconds(40)), seconds(40));
        assert_eq!(pause_after(u32::MAX, seconds(5_000)), seconds(300));
    }
}
