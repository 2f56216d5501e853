//! Pipelined log replication: one HTTP exchange whose request body is a stream of appends and whose response
//! body is the stream of their results.
//!
//! The leader sends without waiting, and the follower responds in order. The exchange lasts as long as the
//! leader keeps replicating, so an append costs one frame each way and no HTTP headers. If the peer leaves
//! appends unacknowledged for [`STALL`], the exchange fails, and Openraft backs off and opens a new one. A
//! large append takes longer than that on a slow link, so the follower sends keep-alive frames while it arrives.
//!
//! The leader merges appends where it can (`coalescing.rs`), for which the follower reports whether it has watchers.
//! The follower sends its response to an empty append together with the next one, and holds its responses while
//! it lags in applying entries (`flow_control.rs`).

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{io, mem};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Frame;
use kvorum_core::NodeId;
use openraft::errors::{NetworkError, RPCError, Timeout, Unreachable};
use openraft::network::RPCTypes;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::flow_control::Released;
use super::log_loss_detector::Tracker;
use super::metrics::PeerCounters;
use super::transport::{PeerBody, PeerError, PeerResponseBody, Purpose, Transport, post};
use super::validate::check_append_response;
use super::wire::{
    AppendRejection, Encoding, FollowerFrame, FrameDecoder, StreamResponse, WireError, encode_frame,
    keep_alive_frame,
};
use crate::store::log::timeline::Timeline;
use crate::{LogId, TypeConfig};

/// How long a peer may leave appends unacknowledged. Well above a slow disk's latency spike, since a timeout
/// means retransmitting.
pub const STALL: Duration = Duration::from_secs(2);

/// Minimum interval between keep-alive frames.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a response that reports no progress waits to be coalesced with the next one. It is far below [`STALL`], but
/// longer than the interval between lease ticks, so that the response to each tick's commit needs no message of its own.
const COALESCE_DELAY: Duration = Duration::from_millis(500);
/// Maximum bytes of such delayed responses (I10).
const MAX_COALESCED_BYTES: usize = 4 << 10;
/// The leader is told of holds from this length on. Even a response that is not held spends microseconds in the queue.
const MIN_REPORTED_HOLD: Duration = Duration::from_millis(20);

type Requests = stream::BoxStream<'static, AppendEntriesRequest<TypeConfig>>;
pub(super) type RpcResult = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Opens the exchange, and returns the stream of responses, which ends with it. The holds that the follower reports are
/// recorded in `timeline`.
///
/// # Errors
/// An [`RPCError`] if the peer is unreachable, rejects the request or times out.
pub async fn open<S>(
    transport: Transport,
    timeline: Arc<Timeline>,
    target: NodeId,
    addr: String,
    requests: S,
) -> Result<stream::BoxStream<'static, RpcResult>, RPCError<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let encoding = transport.encoding();
    let inflight = Arc::new(Mutex::new(Inflight::default()));
    let exchange = transport.counters(target);

    // The body pulls Openraft's appends as the connection can take them.
    let (requests, close_guard) = closable_requests(requests.boxed(), Arc::clone(&inflight));
    let requests = transport.peer_status().coalescer.coalesce(target, requests);
    let body =
        encode_requests(requests, transport.clone(), target, Arc::clone(&inflight), Arc::clone(&exchange));

    // The follower sends its headers without waiting for the body to end.
    let opening =
        transport.open(Purpose::Append, target, &addr, "/append", post(encoding.stream_type()), body);
    let response = match tokio::time::timeout(STALL, opening).await {
        Ok(response) => response.map_err(|error| to_rpc_error(&error))?,
        Err(_) => return Err(timed_out(&transport, target)),
    };

    let responses = ResponseStream {
        body: BodyStream::new(response.into_body()),
        decoder: FrameDecoder::new(encoding),
        inflight,
        exchange,
        transport,
        timeline,
        target,
        next_hold: None,
        ended: false,
        _close_guard: close_guard,
    };
    Ok(stream::unfold(responses, ResponseStream::next).boxed())
}

/// Returns `requests` as a stream that records its end in `inflight`, and a guard that ends it when dropped.
fn closable_requests(
    requests: Requests,
    inflight: Arc<Mutex<Inflight>>,
) -> (impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin, CloseOnDrop) {
    let source = Arc::new(RequestSource { requests: Mutex::new(Some(requests)), waker: AtomicWaker::new() });
    let close_guard = CloseOnDrop(Arc::clone(&source));
    let requests = stream::poll_fn(move |context| {
        let request = ready!(source.poll_next(context));
        if request.is_none() {
            inflight.lock().record_end();
        }
        Poll::Ready(request)
    });
    (requests, close_guard)
}

/// Returns a body with one frame for each of the `requests` to `target`, and records each in `inflight` as it is sent.
fn encode_requests(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    transport: Transport,
    target: NodeId,
    inflight: Arc<Mutex<Inflight>>,
    exchange: Arc<PeerCounters>,
) -> PeerBody {
    let encoding = transport.encoding();
    let frames = requests.map(move |request| {
        let followers = &transport.peer_status().followers;
        inflight.lock().record_request(&request, || followers.track(target, request.vote));

        let frame = encode_frame(&request, encoding);
        exchange.sent(frame.len());
        Ok::<_, io::Error>(Frame::data(frame))
    });
    StreamBody::new(frames).boxed_unsync()
}

/// Follower side: encodes `results` as frames and sends them to `responses`, until either closes. `watched` tells
/// whether the node has watchers.
pub(super) async fn send_responses(
    results: impl Stream<Item = Released>,
    mut watched: watch::Receiver<bool>,
    encoding: Encoding,
    responses: &mpsc::Sender<Bytes>,
) {
    let mut results = pin!(results);
    let mut outbox = Outbox::new(encoding);

    loop {
        // Frames collect in the outbox until one is urgent, they fill it, or the oldest has waited long enough.
        let is_due = tokio::select! {
            biased;
            // Urgent, because the leader may be deferring a commit that the new watcher waits for.
            true = watched.wait_for(|it| *it).map(|it| it.is_ok()), if !outbox.is_reported_watched => {
                outbox.report_watched(true);
                true
            }
            next = results.next() => {
                let Some(result) = next else { break };
                let is_progress = outbox.add_response(result);
                // This is not urgent, so it gets no message of its own.
                if outbox.is_reported_watched && !*watched.borrow() {
                    outbox.report_watched(false);
                }
                is_progress || outbox.frames.len() >= MAX_COALESCED_BYTES
            }
            () = sleep_until(outbox.flush_at), if !outbox.frames.is_empty() => true,
        };
        if is_due && !outbox.flush(responses).await {
            return;
        }
    }

    outbox.flush(responses).await;
}

/// The frames that a follower has not sent yet, and what it has told the leader.
struct Outbox {
    encoding: Encoding,
    frames: Vec<u8>,
    /// When the oldest of the frames must be sent.
    flush_at: Instant,
    last_success: Option<StreamResponse>,
    /// A leader assumes watchers until it is told otherwise.
    is_reported_watched: bool,
}

impl Outbox {
    fn new(encoding: Encoding) -> Self {
        Self {
            encoding,
            frames: Vec::new(),
            flush_at: Instant::now(),
            last_success: None,
            is_reported_watched: true,
        }
    }

    /// Adds the response to an append. Returns whether it is a rejection or a new match index, for which the leader
    /// may be waiting.
    fn add_response(&mut self, Released { response, held_for }: Released) -> bool {
        if self.frames.is_empty() {
            self.flush_at = Instant::now() + COALESCE_DELAY.saturating_sub(held_for);
        }
        let is_repeated = self.last_success.as_ref() == Some(&response);
        if let Ok(matched) = response {
            self.last_success = Some(Ok(matched));
        }
        if !is_repeated && held_for >= MIN_REPORTED_HOLD {
            self.add(&FollowerFrame::Held(held_for.as_micros() as u64));
        }
        self.add(&FollowerFrame::Response(response));
        !is_repeated
    }

    fn report_watched(&mut self, is_watched: bool) {
        self.is_reported_watched = is_watched;
        self.add(&FollowerFrame::Watched(is_watched));
    }

    fn add(&mut self, frame: &FollowerFrame) {
        self.frames.extend_from_slice(&encode_frame(frame, self.encoding));
    }

    /// Sends the frames as one message. Returns `false` if the exchange has ended.
    async fn flush(&mut self, responses: &mpsc::Sender<Bytes>) -> bool {
        self.frames.is_empty() || responses.send(mem::take(&mut self.frames).into()).await.is_ok()
    }
}

/// Follower side: returns a function to call whenever another part of an incomplete append has arrived.
pub(super) fn keep_alive_sender(encoding: Encoding, responses: &mpsc::Sender<Bytes>) -> impl FnMut() + use<> {
    // The requests may outlive the responses, and must not keep them open.
    let responses = responses.downgrade();
    let mut due_at = Instant::now();
    move || {
        if Instant::now() >= due_at
            && let Some(responses) = responses.upgrade()
        {
            due_at = Instant::now() + KEEP_ALIVE_INTERVAL;
            let _ = responses.try_send(Bytes::from_static(keep_alive_frame(encoding)));
        }
    }
}

/// Feeds Openraft's requests into the body of one exchange.
///
/// A connection may hold a body after its exchange has ended, without polling it. If the request stream were left
/// in the middle of a read, it would keep the log reader locked, and the next exchange would wait for it forever.
struct RequestSource {
    requests: Mutex<Option<Requests>>,
    waker: AtomicWaker,
}

impl RequestSource {
    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<AppendEntriesRequest<TypeConfig>>> {
        self.waker.register(context.waker());
        match &mut *self.requests.lock() {
            Some(requests) => requests.poll_next_unpin(context),
            None => Poll::Ready(None),
        }
    }
}

/// Closes the request stream when dropped. Openraft drops it before it opens another exchange.
struct CloseOnDrop(Arc<RequestSource>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        drop(self.0.requests.lock().take());
        self.0.waker.wake();
    }
}

/// The appends of one exchange that await their responses.
#[derive(Default)]
struct Inflight {
    /// The previous and the last log id of each, oldest first.
    sent: VecDeque<(Option<LogId>, Option<LogId>)>,
    /// Whether the requests have ended, so that the follower owes the end of its responses.
    has_ended: bool,
    /// Since when the follower has owed a response and sent nothing.
    silent_since: Option<Instant>,
    /// Created for the vote of the first append.
    tracker: Option<Tracker>,
}

impl Inflight {
    fn record_request(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
        track: impl FnOnce() -> Tracker,
    ) {
        self.silent_since.get_or_insert_with(Instant::now);
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        self.sent.push_back((request.prev_log_id, last));
        self.tracker.get_or_insert_with(track).record_sent(last);
    }

    /// Records the end of the requests. Openraft then waits for the exchange to end, however long that takes.
    fn record_end(&mut self) {
        self.has_ended = true;
        self.silent_since.get_or_insert_with(Instant::now);
    }

    /// Records the response to the oldest append, and fails if Openraft must not see it.
    fn record_response(&mut self, response: &StreamResponse) -> Result<(), NetworkError<TypeConfig>> {
        let Some((tracker, sent)) = self.tracker.as_mut().zip(self.sent.pop_front()) else {
            return Err(NetworkError::from_string("the follower sent a response without a request"));
        };
        check_append_response(response, sent).map_err(|invalid| NetworkError::new(&invalid))?;
        match response {
            Ok(matched) => {
                tracker.record_acknowledged(*matched);
                Ok(())
            }
            Err(AppendRejection::Conflict { log_id, .. }) => {
                tracker.record_conflict(*log_id).map_err(|stale| NetworkError::new(&stale))
            }
            Err(AppendRejection::HigherVote(vote)) => {
                tracker.check_vote(vote).map_err(|own| NetworkError::new(&own))
            }
        }
    }
}

struct ResponseStream {
    body: BodyStream<PeerResponseBody>,
    decoder: FrameDecoder,
    inflight: Arc<Mutex<Inflight>>,
    exchange: Arc<PeerCounters>,
    transport: Transport,
    timeline: Arc<Timeline>,
    target: NodeId,
    /// For how long the follower has held its next response, if it has said so.
    next_hold: Option<Duration>,
    ended: bool,
    _close_guard: CloseOnDrop,
}

impl ResponseStream {
    async fn next(mut self) -> Option<(RpcResult, Self)> {
        if self.ended {
            return None;
        }

        // An error is the last item.
        let result = self.next_response().await?;
        self.ended = result.is_err();
        Some((result, self))
    }

    /// Waits for the response to the oldest append. Returns `None` if the follower has ended the exchange.
    async fn next_response(&mut self) -> Option<RpcResult> {
        loop {
            match self.decode_response() {
                Ok(Some(response)) => return Some(self.accept_response(response)),
                Ok(None) => {}
                Err(error) => return Some(Err(RPCError::Network(NetworkError::new(&error)))),
            }

            // On a thin link, only keep-alive frames may arrive for minutes, so the lag is checked without a response.
            let acknowledged = self.inflight.lock().tracker.as_ref().and_then(Tracker::acknowledged);
            if acknowledged.is_some_and(|index| self.transport.is_cut_off(index)) {
                return Some(Err(self.cut_off()));
            }

            match self.next_chunk().await {
                Ok(Some(chunk)) => self.decoder.push(&chunk),
                Ok(None) => return None,
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Returns the next response if it has arrived in full, and records the follower's reports that precede it.
    fn decode_response(&mut self) -> Result<Option<StreamResponse>, WireError> {
        loop {
            self.decoder.skip_keep_alives();
            match self.decoder.next_frame::<FollowerFrame>()? {
                Some(FollowerFrame::Watched(is_watched)) => {
                    self.transport.peer_status().coalescer.set_watched(self.target, is_watched);
                }
                Some(FollowerFrame::Held(micros)) => self.next_hold = Some(Duration::from_micros(micros)),
                Some(FollowerFrame::Response(response)) => return Ok(Some(response)),
                None => return Ok(None),
            }
        }
    }

    /// Checks and records `response`, and converts it for Openraft.
    fn accept_response(&mut self, response: StreamResponse) -> RpcResult {
        if let Ok(Some(matched)) = &response
            && self.transport.is_cut_off(matched.index)
        {
            return Err(self.cut_off());
        }

        self.inflight.lock().record_response(&response).map_err(RPCError::Network)?;
        if let Ok(Some(matched)) = &response {
            self.record_acknowledged(matched.index);
        }
        Ok(response.map_err(Into::into))
    }

    /// Records the timing of the acknowledgement of the entries up to `matched`.
    fn record_acknowledged(&mut self, matched: u64) {
        self.transport.peer_status().coalescer.thrifty.record_acknowledged(self.target, matched);

        let Some(hold) = self.next_hold.take() else { return };
        let has_delayed_writes = self.timeline.record_hold(matched, hold);
        if has_delayed_writes {
            self.exchange.flow_control_waits.increment();
        }
    }

    /// Waits for the next chunk: indefinitely while the follower owes nothing, and for [`STALL`] otherwise.
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, RPCError<TypeConfig>> {
        {
            let mut inflight = self.inflight.lock();
            inflight.silent_since = (!inflight.sent.is_empty() || inflight.has_ended).then(Instant::now);
        }

        loop {
            let silent_since = self.inflight.lock().silent_since;
            match timeout_at(silent_since.unwrap_or_else(Instant::now) + STALL, self.body.next()).await {
                Ok(Some(Ok(frame))) => {
                    if let Ok(data) = frame.into_data() {
                        self.exchange.received(data.len());
                        return Ok(Some(data));
                    }
                }
                Ok(Some(Err(error))) => return Err(RPCError::Network(NetworkError::new(&error))),
                Ok(None) => return Ok(None),
                Err(_) if silent_since.is_some() => return Err(timed_out(&self.transport, self.target)),
                // An append sent during this wait has not had its full timeout yet.
                Err(_) => {}
            }
        }
    }

    /// Logs that the follower is too far behind, and returns the error that ends the exchange.
    fn cut_off(&self) -> RPCError<TypeConfig> {
        tracing::warn!(
            code = "follower_lagging",
            node = self.target,
            "follower is too far behind; sending a snapshot instead of the log"
        );
        RPCError::Network(NetworkError::from_string("the follower is holding back log compaction"))
    }
}

fn timed_out(transport: &Transport, target: NodeId) -> RPCError<TypeConfig> {
    transport.counters(target).failed();
    RPCError::Timeout(Timeout {
        action: RPCTypes::AppendEntries,
        id: transport.node_id(),
        target,
        timeout: STALL,
    })
}

/// Converts `error` to the `RPCError` variant that makes Openraft either back off or retry immediately.
pub fn to_rpc_error(error: &PeerError) -> RPCError<TypeConfig> {
    match error {
        // The peer is down, or would reject the request again: back off.
        PeerError::Unreachable { .. } | PeerError::Rejected { .. } => {
            RPCError::Unreachable(Unreachable::new(error))
        }
        PeerError::Broken { .. } | PeerError::Timeout { .. } => RPCError::Network(NetworkError::new(error)),
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::Vote;
    use crate::store::data_dir::DataDir;
    use crate::store::log::codec::LeaderId;

    fn transport() -> Transport {
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        Transport::new(crate::openraft_network::PeerHttpClient::default(), data, Encoding::Binary)
    }

    fn not_held(response: StreamResponse) -> Released {
        Released { response, held_for: Duration::ZERO }
    }

    fn request() -> AppendEntriesRequest<TypeConfig> {
        let vote = Vote::new_committed(1, 1);
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
    }

    /// A stopping follower ends its response first, and closes the connection later.
    #[tokio::test]
    async fn finished_exchange_stops_polling_requests() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let follower = tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            let _ = socket.read(&mut [0; 4_096]).await.unwrap();
            socket
                .write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n")
                .await
                .unwrap();
            socket
        });
        let (sender, more) = tokio::sync::mpsc::channel(1);
        let more = stream::unfold(more, async |mut more| Some((more.recv().await?, more)));
        let requests = stream::iter([request()]).chain(more).boxed();
        let mut responses = open(transport(), Arc::default(), 2, addr, requests).await.unwrap();
        assert!(responses.next().await.is_none());
        drop(responses);
        assert!(sender.is_closed(), "a finished exchange could keep the log reader locked");
        drop(follower.await.unwrap());
    }

    /// Returns the results of an exchange of one append, between a leader that no longer replicates from below
    /// index 100 and a follower at index `matched` that never ends its response.
    async fn results(matched: u64) -> stream::BoxStream<'static, RpcResult> {
        let matched = Some(LogId::new(LeaderId::new(1, 1), matched));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            let _ = socket.read(&mut [0; 4_096]).await.unwrap();
            let response = FollowerFrame::Response(Ok(matched));
            let frame = encode_frame(&response, Encoding::Binary);
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", frame.len() + 1);
            socket.write_all(head.as_bytes()).await.unwrap();
            socket.write_all(&frame).await.unwrap();
            // Keep the stream open.
            std::future::pending::<()>().await;
        });
        let transport = transport();
        transport.set_replication_cutoff(100);
        open(
            transport,
            Arc::default(),
            2,
            addr,
            stream::iter([AppendEntriesRequest { prev_log_id: matched, ..request() }]),
        )
        .await
        .unwrap()
    }

    #[tokio::test]
    async fn exchange_times_out_if_the_follower_never_ends_it() {
        let all = tokio::time::timeout(30 * STALL, results(100).await.collect::<Vec<_>>()).await.unwrap();
        assert!(matches!(all[..], [Ok(_), Err(RPCError::Timeout(_))]), "{all:?}");
    }

    #[tokio::test]
    async fn lagging_follower_is_cut_off_from_log_replication() {
        assert!(results(100).await.next().await.unwrap().is_ok());
        let error = results(99).await.next().await.unwrap().unwrap_err();
        assert!(matches!(error, RPCError::Network(_)), "{error}");
    }

    #[tokio::test]
    async fn response_without_progress_is_coalesced_or_delayed() {
        let at = |index| LogId::new(LeaderId::new(1, 1), index);
        let (matched, conflict) =
            (|index| Ok(Some(at(index))), Err(AppendRejection::Conflict { log_id: at(2), hint: None }));
        let results = [matched(1), matched(1), matched(2), matched(2), conflict, matched(2)];
        let frames = |results: &[StreamResponse]| {
            results
                .iter()
                .flat_map(|result| encode_frame(&FollowerFrame::Response(result.clone()), Encoding::Binary))
                .collect::<Bytes>()
        };
        let expected = [&results[..1], &results[1..3], &results[3..5], &results[5..]].map(frames);
        for stays_open in [true, false] {
            let (responses, mut chunks) = mpsc::channel(8);
            let results =
                stream::iter(results.clone().map(not_held)).chain(stream::pending().take(stays_open.into()));
            tokio::spawn(async move {
                send_responses(results, watch::channel(true).1, Encoding::Binary, &responses).await;
            });
            for expected in &expected {
                assert_eq!(chunks.recv().await.as_ref(), Some(expected));
            }
        }
    }

    #[tokio::test]
    async fn first_watcher_is_reported_at_once_and_its_end_with_a_response() {
        let ((watchers, watched), (responses, mut chunks)) = (watch::channel(false), mpsc::channel(8));
        let results = stream::iter([not_held(Ok(None))]).chain(stream::pending());
        tokio::spawn(async move { send_responses(results, watched, Encoding::Json, &responses).await });
        assert_eq!(chunks.recv().await.unwrap(), "{\"Ok\":null}\n{\"Watched\":false}\n");
        watchers.send_replace(true);
        assert_eq!(chunks.recv().await.unwrap(), "{\"Watched\":true}\n");
    }

    #[tokio::test]
    async fn hold_is_reported_before_its_response() {
        let (responses, mut chunks) = mpsc::channel(8);
        let results = stream::iter([Released { response: Ok(None), held_for: Duration::from_millis(300) }]);
        send_responses(results, watch::channel(true).1, Encoding::Json, &responses).await;
        assert_eq!(chunks.recv().await.unwrap(), "{\"Held\":300000}\n{\"Ok\":null}\n");
    }
}
