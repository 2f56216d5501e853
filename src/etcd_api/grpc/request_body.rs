//! The requests of simple calls on their way in, counted against the bound on bytes in flight.
//!
//! Small ones are not counted, for counting them would cost more than it tells. A stream counts its
//! longest request, which arrives in parts and whose room is kept for the next ones.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http_body_util::{BodyExt as _, Either, StreamBody};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use kvorum_etcd_proto::framing::{PREFIX_BYTES, Prefix, is_whole};
use kvorum_etcd_proto::gateway::Refusal;
use kvorum_etcd_proto::operations_in_txn;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::Status;
use tonic::codegen::StdError;

use super::metered_body::{Meter, Metered};
use super::request_context::Envelope;
use crate::admission::connections::{Examination, Open, Pass, Standing};
use crate::admission::overload::Refusals;
use crate::admission::request_tracker::Visit;
use crate::admission::semaphore::Permit;
use crate::etcd_api::MAX_STREAMED_BYTES;
use crate::grpc_status::too_many;
use crate::limit::Bound;
use crate::memory_budget::{Held, InflightBytes};

/// Of the bytes of a call, so many are not counted.
const UNCOUNTED_BYTES: usize = 4 << 10;
/// Of a stranger's call, so many are read before its credentials are looked at.
const UNEXAMINED_BYTES: usize = 16 << 10;
/// The memory that an operation of a transaction takes once it is read, roughly, besides its bytes.
const OPERATION_BYTES: usize = 256;
/// From so many on, it is their number that is too large, and not what else is in flight.
const MANY_OPERATIONS: usize = 16_384;

/// How long a client may send on before it learns that a call has ended.
const UNDER_WAY: Duration = Duration::from_secs(1);

/// The bytes of one call; clones are the same call's.
#[derive(Debug, Clone)]
pub(in crate::etcd_api) struct CallBytes(Arc<Mutex<Counted>>);

#[derive(Debug)]
struct Counted {
    all: usize,
    held: Held,
    refusals: Refusals,
}

impl CallBytes {
    /// The bytes of a call that holds nothing yet, among all of `inflight`.
    pub(in crate::etcd_api) fn of(inflight: &Arc<InflightBytes>, refusals: &Refusals) -> Self {
        Self(Arc::new(Mutex::new(Counted { all: 0, held: inflight.hold(), refusals: refusals.clone() })))
    }

    /// Counts `bytes` more until the call has ended; false if that is too much.
    pub(in crate::etcd_api) fn grow(&self, bytes: usize) -> bool {
        let mut counted = self.0.lock();
        let before = counted.all.max(UNCOUNTED_BYTES);
        counted.all = counted.all.saturating_add(bytes);
        let more = counted.all.max(UNCOUNTED_BYTES) - before;
        more == 0 || counted.held.grow(more)
    }

    /// Counts `bytes` in all until the call has ended, if it counted less.
    ///
    /// # Errors
    /// When that is too much.
    pub(in crate::etcd_api) fn reach(&self, bytes: usize) -> Result<(), Status> {
        let all = self.0.lock().all;
        if bytes <= all || self.grow(bytes - all) { Ok(()) } else { Err(self.refuse(0)) }
    }

    /// Refuses the call, which has `operations` and does not fit, as etcd words it.
    pub(in crate::etcd_api) fn refuse(&self, operations: usize) -> Status {
        if operations >= MANY_OPERATIONS {
            return Status::invalid_argument("etcdserver: too many operations in txn request");
        }
        self.0.lock().refusals.count(Bound::Memory, None);
        too_many(Bound::Memory)
    }
}

/// A request over HTTP/2, which is read on for a moment when nobody wants the rest.
///
/// The frames that come for a request that was dropped would count among the small frames of the
/// connection that were not read yet, for as long as that lasts, and end it when there are too many:
/// after some calls that were refused, or streams that ended while their clients went on sending. A
/// stranger's keeps its place meanwhile, and ends when it has to make room.
pub(in crate::etcd_api) struct ReadOn<B: HttpBody<Data = Bytes> + Send + Unpin + 'static>(
    Option<B>,
    Option<Strangers>,
);

/// The places of a stranger's request: as a call, and on its connection if that is a stranger's too.
type Strangers = (Arc<Pass>, Option<Open>);

impl<B: HttpBody<Data = Bytes> + Send + Unpin + 'static> ReadOn<B> {
    pub(in crate::etcd_api) fn new(body: B, strangers: Option<Strangers>) -> Self {
        Self(Some(body), strangers)
    }
}

impl<B: HttpBody<Data = Bytes> + Send + Unpin + 'static> HttpBody for ReadOn<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Some(body) = &mut self.0 else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.0 = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl<B: HttpBody<Data = Bytes> + Send + Unpin + 'static> Drop for ReadOn<B> {
    fn drop(&mut self) {
        if let Some(mut body) = self.0.take().filter(|body| !body.is_end_stream())
            && let Ok(runtime) = Handle::try_current()
        {
            let rest = async move { while let Some(Ok(_)) = body.frame().await {} };
            let rest = tokio::time::timeout(UNDER_WAY, rest);
            match self.1.take() {
                None => drop(runtime.spawn(rest)),
                Some((pass, open)) => drop(runtime.spawn(async move {
                    let _open = open;
                    tokio::select! {
                        biased;
                        () = pass.displaced() => {}
                        _ = rest => {}
                    }
                })),
            }
        }
    }
}

/// The body of a simple call, which is read beyond its first bytes only once the credentials of a stranger's
/// head have passed their `examination`.
///
/// So the large requests of users who are not known yet don't crowd each other out of the strangers' pool.
/// With wrong credentials the rest is thrown away before the refusal, or clients that are still sending would
/// not hear it. A short request goes on unasked, for etcd tells of some mistakes in it first.
pub(in crate::etcd_api) fn examined<B>(
    body: B,
    examination: Option<Examination>,
) -> Either<B, impl HttpBody<Data = Bytes, Error = StdError> + Send + Unpin>
where
    B: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    if examination.is_none() {
        return Either::Left(body);
    }
    let begun = (Box::pin(body.map_err(Into::into)), examination, 0);
    let frames = stream::try_unfold(begun, |(mut body, mut examination, before)| async move {
        let Some(frame): Option<Frame<Bytes>> = body.frame().await.transpose()? else { return Ok(None) };
        let arrived = before + frame.data_ref().map_or(0, Bytes::len);
        if let Some(examination) = examination.take_if(|_| arrived > UNEXAMINED_BYTES)
            && let Err(refusal) = examination.await
        {
            while let Some(Ok(_)) = body.frame().await {}
            return Err(StdError::from(Refusal(refusal.into())));
        }
        Ok(Some((frame, (body, examination, arrived))))
    });
    Either::Right(Box::pin(StreamBody::new(frames)))
}

/// The count of a body for its caller: among strangers, or against the limits of its user.
#[derive(Debug, Default)]
pub(in crate::etcd_api) struct Upload {
    standing: Option<Standing>,
    visit: Option<Arc<Visit>>,
    /// The place of a call in JSON, which the interceptor sees only once it has arrived.
    pub(in crate::etcd_api) place: Option<Permit>,
}

impl Upload {
    /// The count for the call of `envelope`, if its caller has one.
    ///
    /// # Errors
    /// When its user has too much in flight.
    pub(in crate::etcd_api) fn of(envelope: &Envelope) -> Result<Option<Self>, Status> {
        if envelope.pass().is_none() && envelope.visit.is_none() {
            return Ok(None);
        }
        let upload = Self { standing: envelope.standing.clone(), visit: envelope.visit.clone(), place: None };
        upload.note(0).map(|()| Some(upload))
    }

    /// The place of the call among those of strangers, if it is one.
    pub(in crate::etcd_api) fn pass(&self) -> Option<&Arc<Pass>> {
        self.standing.as_ref()?.pass()
    }

    fn note(&self, bytes: usize) -> Result<(), Status> {
        match (&self.standing, &self.visit) {
            (Some(Standing::Stranger(pass)), _) if bytes > 0 => pass.grow(bytes),
            (Some(Standing::Known { author, .. }), Some(visit)) => visit.note_upload(author, bytes)?,
            (Some(_) | None, _) => {}
        }
        Ok(())
    }
}

impl Meter for Upload {
    type Error = StdError;

    fn count(&mut self, data: &[u8]) -> Result<(), StdError> {
        self.note(data.len()).map_err(|status| Refusal(status).into())
    }
}

/// The count of a request on its way in.
#[derive(Debug)]
pub(in crate::etcd_api) struct Arriving {
    bytes: Option<CallBytes>,
    count_operations: fn(&[u8]) -> usize,
    operations: usize,
}

impl Arriving {
    /// One in protobuf.
    pub(in crate::etcd_api) fn protobuf<B>(body: B, bytes: CallBytes) -> Metered<B, Self> {
        Metered { body, meter: Self { bytes: Some(bytes), count_operations: |_| 0, operations: 0 } }
    }

    /// One in JSON, which is not counted without `bytes`. Each object and list may become an
    /// operation.
    pub(in crate::etcd_api) fn json<B>(body: B, bytes: Option<CallBytes>) -> Metered<Pin<Box<B>>, Self> {
        let count_operations = |part: &[u8]| part.iter().filter(|byte| matches!(byte, b'{' | b'[')).count();
        Metered { body: Box::pin(body), meter: Self { bytes, count_operations, operations: 0 } }
    }
}

impl Meter for Arriving {
    type Error = StdError;

    fn count(&mut self, data: &[u8]) -> Result<(), StdError> {
        let Some(bytes) = &self.bytes else { return Ok(()) };
        let operations = (self.count_operations)(data);
        self.operations += operations;
        let size = data.len().saturating_add(operations.saturating_mul(OPERATION_BYTES));
        if bytes.grow(size) { Ok(()) } else { Err(Refusal(bytes.refuse(self.operations)).into()) }
    }
}

/// The count of a stream's requests on their way in.
#[derive(Debug)]
pub(in crate::etcd_api) struct Streamed {
    bytes: CallBytes,
    /// The part that is there of the bytes before the next message.
    prefix: Vec<u8>,
    /// Bytes that are still to come of the current one, and those that are there.
    left: usize,
    arrived: usize,
}

impl Streamed {
    pub(in crate::etcd_api) fn new<B>(body: B, bytes: CallBytes) -> Metered<B, Self> {
        Metered { body, meter: Self { bytes, prefix: Vec::with_capacity(PREFIX_BYTES), left: 0, arrived: 0 } }
    }
}

impl Meter for Streamed {
    type Error = Status;

    /// Counts the most that is there of one message.
    fn count(&mut self, mut data: &[u8]) -> Result<(), Status> {
        let mut longest = 0;
        while !data.is_empty() {
            let is_prefix = self.left == 0;
            let wanted = if is_prefix { PREFIX_BYTES - self.prefix.len() } else { self.left };
            let (part, rest) = data.split_at(wanted.min(data.len()));
            data = rest;
            if !is_prefix {
                self.left -= part.len();
                self.arrived += part.len();
                longest = longest.max(self.arrived);
                continue;
            }
            self.prefix.extend_from_slice(part);
            if let Some(Prefix { length, .. }) = Prefix::of(&self.prefix) {
                self.prefix.clear();
                self.left = length;
                self.arrived = 0;
            }
        }
        // One that is too long is refused by its reader, which says so.
        self.bytes.reach(longest.min(MAX_STREAMED_BYTES))
    }
}

/// A transaction on its way in, which goes on once its operations are counted as well.
#[derive(Debug)]
pub(in crate::etcd_api) struct Weighed<B> {
    body: B,
    bytes: CallBytes,
    most: usize,
    whole: BytesMut,
    has_ended: bool,
}

impl<B> Weighed<B> {
    /// Holds back no more than `most` bytes: a longer request is refused by its reader.
    pub(in crate::etcd_api) fn new(body: B, bytes: CallBytes, most: usize) -> Self {
        Self { body, bytes, most, whole: BytesMut::new(), has_ended: false }
    }

    fn release(&mut self) -> Result<Frame<Bytes>, Status> {
        let whole = self.whole.split().freeze();
        let operations = operations_in_txn(whole.get(PREFIX_BYTES..).unwrap_or_default());
        let fits = self.bytes.grow(operations.saturating_mul(OPERATION_BYTES));
        if fits { Ok(Frame::data(whole)) } else { Err(self.bytes.refuse(operations)) }
    }
}

impl<B> HttpBody for Weighed<B>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        while !self.has_ended {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if self.whole.is_empty() && is_whole(&data) => self.whole = data.into(),
                    Ok(data) => {
                        self.whole.extend_from_slice(&data);
                        if self.whole.len() > self.most {
                            return Poll::Ready(Some(self.release()));
                        }
                    }
                    // Trailers of a request say nothing.
                    Err(_) => {}
                },
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => self.has_ended = true,
            }
        }
        if self.whole.is_empty() {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(self.release()))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended && self.whole.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use kvorum_etcd_proto::gateway::PromptBody;
    use tonic::Code;
    use tonic::body::Body;

    use super::*;
    use crate::etcd_api::tests::{framed, parts};

    async fn weighed(sent: Body, inflight: &Arc<InflightBytes>, most: usize) -> Result<Bytes, Status> {
        let bytes = CallBytes::of(inflight, &Refusals::new(1));
        let arriving = Arriving::protobuf(sent, bytes.clone());
        let prompt = PromptBody::new(arriving, Duration::from_secs(10));
        Ok(Weighed::new(prompt, bytes, most).collect().await?.to_bytes())
    }

    #[tokio::test]
    async fn a_transaction_arrives_as_it_was_sent_however_it_is_divided() {
        let inflight = InflightBytes::new(1 << 20);
        let message = framed(&[0x12, 0].repeat(300));
        for length in [1, 5, 64, message.len(), message.len() + 1] {
            let sent = parts(message.chunks(length).map(<[u8]>::to_vec).collect());
            assert_eq!(weighed(sent, &inflight, 1 << 10).await.unwrap(), message, "{length}");
        }
        // Longer than it may be, which its reader says.
        let sent = parts(message.chunks(64).map(<[u8]>::to_vec).collect());
        assert_eq!(weighed(sent, &inflight, 100).await.unwrap(), message);
        assert!(weighed(parts(vec![]), &inflight, 100).await.unwrap().is_empty());
        assert_eq!(inflight.held(), 0);
    }

    #[tokio::test]
    async fn a_transaction_that_would_become_too_large_is_refused_before_it_is_read() {
        let inflight = InflightBytes::new(1 << 20);
        for (operations, message) in [
            (10_000, "etcdserver: too many requests"),
            (100_000, "etcdserver: too many operations in txn request"),
        ] {
            let sent = parts(vec![framed(&[0x12, 0].repeat(operations))]);
            assert_eq!(weighed(sent, &inflight, 1 << 20).await.unwrap_err().message(), message);
        }
        assert_eq!(inflight.held(), 0);
    }

    #[tokio::test]
    async fn what_arrives_counts_until_the_call_has_ended_and_no_more_than_fits() {
        let inflight = InflightBytes::new(100_000);
        let bytes = CallBytes::of(&inflight, &Refusals::new(1));
        let small = Arriving::protobuf(parts(vec![vec![0; UNCOUNTED_BYTES]]), bytes.clone());
        small.collect().await.unwrap();
        assert_eq!(inflight.held(), 0);
        let more = Arriving::protobuf(parts(vec![vec![0; 50_000]; 2]), bytes.clone());
        more.collect().await.unwrap();
        assert_eq!(inflight.held(), 100_000);
        let other =
            Arriving::protobuf(parts(vec![vec![0; 5_000]]), CallBytes::of(&inflight, &Refusals::new(1)));
        let refusal = other.collect().await.unwrap_err();
        assert_eq!(refusal.downcast::<Refusal>().unwrap().0.code(), Code::ResourceExhausted);
        drop(bytes);
        assert_eq!(inflight.held(), 0);
    }

    #[tokio::test]
    async fn a_stream_counts_its_longest_message_however_it_is_divided() {
        let inflight = InflightBytes::new(100_000);
        let messages = [10, 60_000, 0, 50_000].map(|length| framed(&vec![7; length])).concat();
        for length in [1, 4, 5, 7, 4_096, messages.len()] {
            let sent = parts(messages.chunks(length).map(<[u8]>::to_vec).collect());
            let mut streamed = Streamed::new(sent, CallBytes::of(&inflight, &Refusals::new(1)));
            let mut arrived = Vec::new();
            while let Some(frame) = streamed.frame().await {
                arrived.extend_from_slice(frame.unwrap().data_ref().unwrap());
            }
            assert!(arrived == messages, "{length}");
            assert_eq!(inflight.held(), 60_000 - UNCOUNTED_BYTES, "{length}");
        }
        // Only what has come of a message that is not whole.
        let begun = |bytes| parts(vec![framed(&vec![7; 90_000])[..bytes].to_vec()]);
        let mut announced = Streamed::new(begun(PREFIX_BYTES), CallBytes::of(&inflight, &Refusals::new(1)));
        announced.frame().await.unwrap().unwrap();
        assert_eq!(inflight.held(), 0);
        let mut held = Streamed::new(begun(60_000), CallBytes::of(&inflight, &Refusals::new(1)));
        held.frame().await.unwrap().unwrap();
        let refusal =
            Streamed::new(begun(60_000), CallBytes::of(&inflight, &Refusals::new(1))).frame().await.unwrap();
        assert_eq!(refusal.unwrap_err().code(), Code::ResourceExhausted);
        drop(held);
        assert_eq!(inflight.held(), 0);
    }

    #[tokio::test]
    async fn objects_and_lists_in_json_count_for_what_they_may_become() {
        let inflight = InflightBytes::new(1 << 20);
        let json = |count: usize| parts(vec![b"{},".repeat(count)]);
        Arriving::json(json(1_000), Some(CallBytes::of(&inflight, &Refusals::new(1))))
            .collect()
            .await
            .unwrap();
        Arriving::json(json(10_000), Some(CallBytes::of(&inflight, &Refusals::new(1))))
            .collect()
            .await
            .unwrap_err();
        Arriving::json(json(10_000), None).collect().await.unwrap();
        assert_eq!(inflight.held(), 0);
    }
}
