//! Pipelined log replication: one HTTP exchange whose request body is a stream
//! of appends and whose response body is the stream of their answers.
//!
//! The leader sends without waiting; the follower answers in order. The exchange
//! lasts as long as the leader keeps replicating, so an append costs a frame
//! each way and no HTTP head. A peer that stops answering while appends are
//! outstanding ends the exchange with an error after [`STALL`], after which
//! Openraft backs off and starts a new one.
//!
//! Each commit is told by an append without entries, which would double the writes to sockets and the
//! wake-ups on both sides. So it leaves after the leader's ready tasks have run, together with the next
//! entries if these come of it, and its answer travels with the next answer.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, mem};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Frame;
use openraft::errors::{NetworkError, RPCError, Timeout, Unreachable};
use openraft::network::RPCTypes;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::log_loss_detector::Tracker;
use super::metrics::Exchange;
use super::transport::{AnswerBody, CallError, PeerBody, Purpose, Transport};
use super::wire::{Encoding, FrameDecoder, encode_frame};
use crate::{NodeId, TypeConfig};

/// How long a peer may leave appends unanswered. Well above a slow disk's
/// hiccup, since giving up means sending again.
pub const STALL: Duration = Duration::from_secs(2);

/// How long an answer that says nothing new waits for the next one. Far below [`STALL`].
const HELD_ANSWER: Duration = Duration::from_millis(50);
/// Most bytes of such answers that wait (I10).
const MAX_HELD_BYTES: usize = 4 << 10;

type Requests = stream::BoxStream<'static, AppendEntriesRequest<TypeConfig>>;
type AppendResult = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Opens the exchange; the answers come as a stream that ends with the exchange.
///
/// Takes the first request before it connects: Openraft waits inside the stream
/// of requests when it backs off from a peer, so that connecting first would try
/// a dead peer without any pause.
///
/// # Errors
/// When the peer can't be reached or refuses.
pub async fn open<S>(
    transport: Transport,
    target: NodeId,
    addr: String,
    mut requests: S,
) -> Result<stream::BoxStream<'static, AppendResult>, RPCError<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let Some(first) = requests.next().await else {
        return Ok(stream::empty().boxed());
    };
    let tracker = transport.contacts().followers.track(target, first.vote);
    let sending = tracker.clone();
    let encoding = transport.encoding();
    let sent = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&sent);
    let exchange = transport.exchange(target);
    let account = Arc::clone(&exchange);
    let source = Arc::new(Source { requests: Mutex::new(Some(requests.boxed())), waker: AtomicWaker::new() });
    let end = End(Arc::clone(&source));
    let requests = stream::poll_fn(move |context| source.poll_next(context));
    let requests = requests.then(|request: AppendEntriesRequest<TypeConfig>| async move {
        if request.entries.is_empty() {
            tokio::task::yield_now().await;
        }
        request
    });
    let frames = stream::iter([first]).chain(requests).map(move |request| {
        counter.fetch_add(1, Ordering::Relaxed);
        sending.note_sent(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id));
        let frame = encode_frame(&request, encoding);
        account.sent(frame.len());
        Ok::<_, io::Error>(Frame::data(frame))
    });
    let body: PeerBody = StreamBody::new(frames).boxed_unsync();
    let opening = transport.open(Purpose::Append, target, &addr, "/append", encoding.stream_type(), body);
    let response = match tokio::time::timeout(STALL, opening).await {
        Ok(response) => response.map_err(|error| to_rpc_error(&error))?,
        Err(_) => return Err(timed_out(&transport, target)),
    };
    let answers = Answers {
        body: BodyStream::new(response.into_body()),
        decoder: FrameDecoder::new(encoding),
        sent,
        received: 0,
        exchange,
        transport,
        target,
        tracker,
        ended: false,
        _end: end,
    };
    Ok(stream::unfold(answers, Answers::next).boxed())
}

/// The follower's end: hands `results` to `answers` as frames, until either ends.
pub(super) async fn send_answers(
    results: impl Stream<Item = StreamAppendResult<TypeConfig>>,
    encoding: Encoding,
    answers: &mpsc::Sender<Bytes>,
) {
    let mut results = pin!(results);
    let (mut told, mut held, mut due) = (None, Vec::new(), Instant::now());
    let mut has_ended = false;
    while !has_ended {
        let next =
            if held.is_empty() { Ok(results.next().await) } else { timeout_at(due, results.next()).await };
        match next {
            Ok(Some(result)) => {
                if held.is_empty() {
                    due = Instant::now() + HELD_ANSWER;
                }
                held.extend_from_slice(&encode_frame(&result, encoding));
                let is_news = !result.is_ok_and(|matched| told.replace(matched) == Some(matched));
                if !is_news && held.len() < MAX_HELD_BYTES {
                    continue;
                }
            }
            Ok(None) => has_ended = true,
            Err(_) => {}
        }
        if !held.is_empty() && answers.send(mem::take(&mut held).into()).await.is_err() {
            return;
        }
    }
}

/// Openraft's requests on their way into the body of one exchange.
///
/// Openraft makes the requests of the next exchange from the same state, and a connection may
/// keep a body for longer than the exchange lasts. If that body went on asking, it would take
/// entries that the next exchange is to send, and the follower would wait for them for ever.
struct Source {
    requests: Mutex<Option<Requests>>,
    waker: AtomicWaker,
}

impl Source {
    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<AppendEntriesRequest<TypeConfig>>> {
        self.waker.register(context.waker());
        match &mut *self.requests.lock() {
            Some(requests) => requests.poll_next_unpin(context),
            None => Poll::Ready(None),
        }
    }
}

/// Ends the requests of an exchange when dropped, which Openraft does before it begins another.
struct End(Arc<Source>);

impl Drop for End {
    fn drop(&mut self) {
        drop(self.0.requests.lock().take());
        self.0.waker.wake();
    }
}

struct Answers {
    body: BodyStream<AnswerBody>,
    decoder: FrameDecoder,
    sent: Arc<AtomicU64>,
    received: u64,
    exchange: Arc<Exchange>,
    transport: Transport,
    target: NodeId,
    tracker: Tracker,
    ended: bool,
    _end: End,
}

impl Answers {
    async fn next(mut self) -> Option<(AppendResult, Self)> {
        if self.ended {
            return None;
        }
        loop {
            match self.decoder.next_frame::<StreamAppendResult<TypeConfig>>() {
                Ok(Some(Ok(Some(matched)))) if self.transport.has_given_up(matched.index) => {
                    tracing::warn!(
                        node = self.target,
                        "a follower is so far behind that it is sent a snapshot instead of the log"
                    );
                    let reason = "the follower holds too much of the log up";
                    return Some(self.fail(RPCError::Network(NetworkError::from_string(reason))));
                }
                Ok(Some(answer)) => {
                    self.received += 1;
                    match answer {
                        Ok(matched) => self.tracker.note_acknowledged(matched),
                        Err(StreamAppendError::Conflict(at)) => {
                            if let Err(stale) = self.tracker.note_conflict(at) {
                                return Some(self.fail(RPCError::Network(NetworkError::new(&stale))));
                            }
                        }
                        Err(StreamAppendError::HigherVote(vote)) => {
                            if let Err(own) = self.tracker.check_vote(&vote) {
                                return Some(self.fail(RPCError::Network(NetworkError::new(&own))));
                            }
                        }
                    }
                    return Some((Ok(answer), self));
                }
                Ok(None) => {}
                Err(error) => return Some(self.fail(RPCError::Network(NetworkError::new(&error)))),
            }
            match self.next_piece().await {
                Ok(Some(piece)) => self.decoder.push(&piece),
                Ok(None) => return None,
                Err(error) => return Some(self.fail(error)),
            }
        }
    }

    /// Waits for bytes as long as nothing is outstanding, and for [`STALL`] if
    /// something is.
    async fn next_piece(&mut self) -> Result<Option<Bytes>, RPCError<TypeConfig>> {
        loop {
            let outstanding_before = self.sent.load(Ordering::Relaxed) > self.received;
            match tokio::time::timeout(STALL, self.body.next()).await {
                Ok(Some(Ok(frame))) => {
                    if let Ok(data) = frame.into_data() {
                        self.exchange.received(data.len());
                        return Ok(Some(data));
                    }
                }
                Ok(Some(Err(error))) => return Err(RPCError::Network(NetworkError::new(&error))),
                Ok(None) => return Ok(None),
                // An append that was sent only during the wait has not had its time yet.
                Err(_) if outstanding_before => return Err(timed_out(&self.transport, self.target)),
                Err(_) => {}
            }
        }
    }

    fn fail(mut self, error: RPCError<TypeConfig>) -> (AppendResult, Self) {
        self.ended = true;
        (Err(error), self)
    }
}

fn timed_out(transport: &Transport, target: NodeId) -> RPCError<TypeConfig> {
    transport.exchange(target).failed();
    RPCError::Timeout(Timeout {
        action: RPCTypes::AppendEntries,
        id: transport.node_id(),
        target,
        timeout: STALL,
    })
}

/// Tells Openraft whether to back off before it tries again.
pub fn to_rpc_error(error: &CallError) -> RPCError<TypeConfig> {
    match error {
        // Nobody there, or somebody who will refuse again: back off.
        CallError::Unreachable { .. } | CallError::Refused { .. } => {
            RPCError::Unreachable(Unreachable::new(error))
        }
        CallError::Broken { .. } | CallError::Timeout { .. } => RPCError::Network(NetworkError::new(error)),
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::store::data_dir::DataDir;
    use crate::store::log::codec::LeaderId;
    use crate::{LogId, Vote};

    fn transport() -> Transport {
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        Transport::over(crate::openraft_network::Carrier::default(), data, Encoding::Binary)
    }

    fn request() -> AppendEntriesRequest<TypeConfig> {
        let vote = Vote::new_committed(1, 1);
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
    }

    /// A follower that stops ends its answer first, and its connection somewhat later.
    #[tokio::test]
    async fn an_exchange_that_is_over_asks_for_no_more_requests() {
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
        let (asked, more) = tokio::sync::mpsc::channel(1);
        let more = stream::unfold(more, async |mut more| Some((more.recv().await?, more)));
        let requests = stream::iter([request()]).chain(more).boxed();
        let mut answers = open(transport(), 2, addr, requests).await.unwrap();
        assert!(answers.next().await.is_none());
        drop(answers);
        assert!(asked.is_closed(), "the next exchange could lose what this one takes");
        drop(follower.await.unwrap());
    }

    /// The end of the exchange between a leader that has given up behind index 100 and a follower
    /// that has got as far as `matched`.
    async fn answer_of(matched: u64) -> AppendResult {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            let _ = socket.read(&mut [0; 4_096]).await.unwrap();
            let matched = Some(LogId::new(LeaderId::new(1, 1), matched));
            let answer: StreamAppendResult<TypeConfig> = Ok(matched);
            let frame = encode_frame(&answer, Encoding::Binary);
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", frame.len() + 1);
            socket.write_all(head.as_bytes()).await.unwrap();
            socket.write_all(&frame).await.unwrap();
            // The stream goes on.
            std::future::pending::<()>().await;
        });
        let transport = transport();
        transport.give_up_behind(100);
        let requests = stream::iter([request()]).chain(stream::pending()).boxed();
        let mut answers = open(transport, 2, addr, requests).await.unwrap();
        answers.next().await.unwrap()
    }

    #[tokio::test]
    async fn a_follower_that_holds_too_much_of_the_log_up_is_sent_no_more_of_it() {
        assert!(answer_of(100).await.is_ok());
        let error = answer_of(99).await.unwrap_err();
        assert!(matches!(error, RPCError::Network(_)), "{error}");
    }

    #[tokio::test]
    async fn an_answer_that_says_nothing_new_goes_with_the_next_one_or_after_a_while() {
        let at = |index| LogId::new(LeaderId::new(1, 1), index);
        let (matched, conflict) = (|index| Ok(Some(at(index))), Err(StreamAppendError::Conflict(at(2))));
        let results = [matched(1), matched(1), matched(2), matched(2), conflict, matched(2)];
        let frames = |results: &[StreamAppendResult<TypeConfig>]| {
            results.iter().flat_map(|result| encode_frame(result, Encoding::Binary)).collect::<Bytes>()
        };
        let expected = [&results[..1], &results[1..3], &results[3..5], &results[5..]].map(frames);
        for goes_on in [true, false] {
            let (answers, mut pieces) = mpsc::channel(8);
            let results = stream::iter(results.clone()).chain(stream::pending().take(goes_on.into()));
            tokio::spawn(async move { send_answers(results, Encoding::Binary, &answers).await });
            for expected in &expected {
                assert_eq!(pieces.recv().await.as_ref(), Some(expected));
            }
        }
    }
}
