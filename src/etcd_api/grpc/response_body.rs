//! Answers on their way out, counted against the bound on bytes in flight until they have left.
//!
//! Small ones are not counted, for counting them would cost more than it tells. Neither are the
//! messages of streams in protobuf: a long one is encoded as its client takes it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use kvorum_etcd_proto::framing::{PREFIX_BYTES, Prefix};
use tonic::Status;

use super::connection::Connection;
use super::metered_body::{Meter, Metered};
use super::request_body::CallBytes;
use crate::admission::overload::Refusals;
use crate::admission::slow_client::{SLICE, StallGuard};
use crate::grpc_status::too_many;
use crate::limit::Bound;
use crate::memory_budget::{AnswerBytes, Held, UNCOUNTED_ANSWER_BYTES};

/// The calls that change nothing and may have long answers.
const READS: [&str; 3] =
    ["/etcdserverpb.KV/Range", "/etcdserverpb.Lease/LeaseTimeToLive", "/etcdserverpb.Lease/LeaseLeases"];

/// The end of a call of `method` whose answer does not fit. Nobody may take a write that was
/// carried out for refused.
pub(in crate::etcd_api) fn unanswered(method: &str, bytes: &CallBytes) -> Status {
    if READS.contains(&method) {
        bytes.refuse(0)
    } else {
        Status::data_loss(
            "the call was carried out, but its answer is not available: too much is in flight to hold it",
        )
    }
}

/// The end of an answer that failed.
pub(in crate::etcd_api) fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
}

/// Tells whether an answer of `size` is counted.
pub(in crate::etcd_api) fn is_counted(size: u64) -> bool {
    size > UNCOUNTED_ANSWER_BYTES as u64
}

/// An answer on its way out, in slices.
pub(in crate::etcd_api) struct Leaving<B> {
    body: B,
    method: &'static str,
    /// `None` for streams, whose messages are not counted here.
    bytes: Option<CallBytes>,
    /// The bytes that it counts since it was made.
    counted: AnswerBytes,
    connection: Option<Connection>,
    rest: Bytes,
    slice: usize,
    is_counted: bool,
    guard: Option<StallGuard>,
}

impl<B> Leaving<B> {
    /// An answer to a call of `method` that has `bytes`, and whose `connection` is cut off if its
    /// client takes nothing. The parts that it was made of are `counted`.
    pub(in crate::etcd_api) fn new(
        body: B,
        method: &'static str,
        bytes: Option<CallBytes>,
        counted: AnswerBytes,
        connection: Option<Connection>,
    ) -> Self {
        // From the start: a client may leave no room for the first byte.
        let guard = connection.as_ref().filter(|_| counted.count() > 0).map(Connection::guard);
        Self {
            body,
            method,
            bytes,
            counted,
            connection,
            rest: Bytes::new(),
            slice: SLICE,
            is_counted: false,
            guard,
        }
    }

    /// The same, where `bytes` count all of it already.
    pub(in crate::etcd_api) fn counted(
        body: B,
        method: &'static str,
        bytes: CallBytes,
        connection: Option<Connection>,
    ) -> Self {
        let guard = connection.as_ref().map(Connection::guard);
        Self {
            guard,
            is_counted: true,
            ..Self::new(body, method, Some(bytes), AnswerBytes::default(), connection)
        }
    }

    /// The same as one piece, for a caller that makes another answer of it.
    pub(in crate::etcd_api) fn in_one_piece(self) -> Self {
        Self { slice: usize::MAX, ..self }
    }

    fn slice(&mut self) -> Frame<Bytes> {
        Frame::data(self.rest.split_to(self.rest.len().min(self.slice)))
    }
}

impl<B> HttpBody for Leaving<B>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // The client has taken what came before.
        if let Some(guard) = &self.guard {
            guard.step();
        }
        if !self.rest.is_empty() {
            return Poll::Ready(Some(Ok(self.slice())));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let is_long =
            |frame: &Frame<Bytes>| frame.data_ref().is_some_and(|data| is_counted(data.len() as u64));
        let data = match frame {
            Some(Ok(frame)) if is_long(&frame) && self.bytes.is_some() => {
                frame.into_data().unwrap_or_default()
            }
            frame => return Poll::Ready(frame),
        };
        if !self.is_counted
            && let Some(bytes) = &self.bytes
        {
            if !bytes.grow(data.len().saturating_sub(self.counted.count())) {
                return Poll::Ready(Some(trailers(&unanswered(self.method, bytes))));
            }
            self.is_counted = true;
            if self.guard.is_none() {
                self.guard = self.connection.as_ref().map(Connection::guard);
            }
        }
        self.rest = data;
        Poll::Ready(Some(Ok(self.slice())))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let mut size = self.body.size_hint();
        let rest = self.rest.len() as u64;
        if let Some(upper) = size.upper() {
            size.set_upper(upper.saturating_add(rest));
        }
        size.set_lower(size.lower().saturating_add(rest));
        size
    }
}

/// A stream whose messages are made into JSON. Each long one is in memory as a whole for that, and
/// its client takes as long as it likes, so it counts until the next one is asked for.
pub(in crate::etcd_api) struct Remade {
    held: Held,
    refusals: Refusals,
    /// Bytes of the message under way that are still to come.
    left: usize,
    is_long: bool,
}

impl Remade {
    /// The stream `body`, which counts as `held`.
    pub(in crate::etcd_api) fn new<B>(body: B, held: Held, refusals: Refusals) -> Metered<B, Self> {
        Metered { body, meter: Self { held, refusals, left: 0, is_long: false } }
    }
}

impl Meter for Remade {
    type Error = Status;

    fn asked(&mut self) {
        if self.left == 0 && self.held.bytes() > 0 {
            self.held.shrink_to(0);
        }
    }

    /// Follows the messages through `data`, and counts the bytes of long ones.
    fn count(&mut self, mut data: &[u8]) -> Result<(), Status> {
        let mut long = 0;
        while !data.is_empty() {
            if self.left == 0 {
                // Our own services give each prefix in one piece.
                let Some(Prefix { length, .. }) = Prefix::of(data) else { break };
                self.left = PREFIX_BYTES + length;
                self.is_long = is_counted(length as u64);
            }
            let (now, rest) = data.split_at(self.left.min(data.len()));
            if self.is_long {
                long += now.len();
            }
            self.left -= now.len();
            data = rest;
        }
        if long == 0 || self.held.grow(long) {
            return Ok(());
        }
        self.refusals.count(Bound::Memory, None);
        Err(too_many(Bound::Memory))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};
    use tonic::Code;
    use tonic::body::Body;

    use super::*;
    use crate::etcd_api::tests::{framed, parts};
    use crate::memory_budget::InflightBytes;

    #[tokio::test]
    async fn a_long_answer_leaves_in_slices_and_counts_until_the_last_is_taken() {
        let inflight = InflightBytes::new(1 << 20);
        let answer =
            || Body::new(Full::new(Bytes::from(vec![7; 3 * SLICE + 1])).map_err(|never| match never {}));
        let mut leaving = Leaving::new(
            answer(),
            READS[0],
            Some(CallBytes::of(&inflight, &Refusals::new(1))),
            AnswerBytes::default(),
            None,
        );
        let mut sizes = Vec::new();
        while let Some(frame) = leaving.frame().await {
            sizes.push(frame.unwrap().into_data().unwrap().len());
            // But for the first few kilobytes.
            assert!(inflight.held() > 2 * SLICE);
        }
        assert_eq!(sizes, [SLICE, SLICE, SLICE, 1]);
        drop(leaving);
        assert_eq!(inflight.held(), 0);

        let mut short = Leaving::new(
            parts(vec![vec![0; UNCOUNTED_ANSWER_BYTES]]),
            READS[0],
            Some(CallBytes::of(&inflight, &Refusals::new(1))),
            AnswerBytes::default(),
            None,
        );
        short.frame().await.unwrap().unwrap();
        assert_eq!(inflight.held(), 0);
        let mut stream = Leaving::new(answer(), "", None, AnswerBytes::default(), None);
        assert_eq!(stream.frame().await.unwrap().unwrap().into_data().unwrap().len(), 3 * SLICE + 1);
    }

    #[tokio::test]
    async fn what_an_answer_was_made_of_goes_on_counting_for_it_and_not_twice() {
        let inflight = InflightBytes::new(4 * SLICE);
        let counted = inflight.hold_answer(3 * SLICE).unwrap();
        let bytes = Some(CallBytes::of(&inflight, &Refusals::new(1)));
        let body = parts(vec![vec![0; 3 * SLICE + 100]]);
        let mut leaving = Leaving::new(body, READS[0], bytes, counted, None);
        assert_eq!(inflight.held(), 3 * SLICE);
        let mut left = 0;
        while let Some(frame) = leaving.frame().await {
            left += frame.unwrap().into_data().unwrap().len();
            assert!((3 * SLICE..4 * SLICE).contains(&inflight.held()));
        }
        assert_eq!(left, 3 * SLICE + 100);
        drop(leaving);
        assert_eq!(inflight.held(), 0);
    }

    #[tokio::test]
    async fn a_long_message_that_becomes_json_counts_until_the_next_is_asked_for() {
        let inflight = InflightBytes::new(4 * SLICE);
        let (long, short) = (framed(&vec![7; 2 * SLICE]), framed(b"short"));
        let sent = vec![long[..SLICE].to_vec(), [&long[SLICE..], &short].concat(), short, long];
        let sizes: Vec<_> = sent.iter().map(Vec::len).collect();
        let mut remade = Remade::new(parts(sent), inflight.hold(), Refusals::new(1));
        let mut held = Vec::new();
        while let Some(frame) = remade.frame().await {
            held.push((frame.unwrap().into_data().unwrap().len(), inflight.held()));
        }
        let whole = 2 * SLICE + PREFIX_BYTES;
        assert_eq!(held, [(sizes[0], SLICE), (sizes[1], whole), (sizes[2], 0), (sizes[3], whole)]);
        assert_eq!(inflight.held(), 0);

        let mut remade =
            Remade::new(parts(vec![framed(&vec![7; 4 * SLICE])]), inflight.hold(), Refusals::new(1));
        assert_eq!(remade.frame().await.unwrap().unwrap_err().code(), Code::ResourceExhausted);
        assert_eq!(inflight.held(), 0);
    }

    #[tokio::test]
    async fn a_client_is_watched_from_the_start_if_what_it_asked_for_counts() {
        let inflight = InflightBytes::new(4 * SLICE);
        for (size, is_watched) in [(2 * SLICE, true), (1, false)] {
            let counted = inflight.hold_answer(size).unwrap();
            // Also if it is a stream, of messages that are not counted.
            let leaving =
                Leaving::new(parts(vec![vec![0; 9]]), "", None, counted, Some(Connection::default()));
            assert_eq!(leaving.guard.is_some(), is_watched, "{size}");
        }
    }

    #[tokio::test]
    async fn an_answer_that_does_not_fit_is_a_refusal_of_a_read_and_a_loss_after_a_write() {
        let inflight = InflightBytes::new(SLICE);
        for (method, code) in [(READS[0], Code::ResourceExhausted), ("/etcdserverpb.KV/Put", Code::DataLoss)]
        {
            let bytes = Some(CallBytes::of(&inflight, &Refusals::new(1)));
            let mut leaving =
                Leaving::new(parts(vec![vec![0; 2 * SLICE]]), method, bytes, AnswerBytes::default(), None);
            let frame = leaving.frame().await.unwrap().unwrap();
            let status = Status::from_header_map(frame.trailers_ref().unwrap()).unwrap();
            assert_eq!(status.code(), code, "{method}");
            assert_eq!(inflight.held(), 0);
        }
    }
}
