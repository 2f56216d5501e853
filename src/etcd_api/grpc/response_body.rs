//! Response bodies, charged to the memory budget until they have been sent.
//!
//! Small responses are not counted, since the overhead would outweigh the benefit. Neither are the messages
//! of protobuf streams, because a large one is encoded only as the client reads it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use kvorum_etcd_proto::framing::{PREFIX_BYTES, Prefix};
use tonic::Status;

use super::connection::Connection;
use super::metered_body::{Meter, Metered};
use super::request_body::RequestBytes;
use crate::admission::overload::OverloadReporter;
use crate::admission::slow_client::{CHUNK_BYTES, StallGuard};
use crate::grpc_status::too_many_requests;
use crate::memory_budget::{Reservation, ResponseReservation, UNCOUNTED_RESPONSE_BYTES};
use crate::overload_limit::LimitKind;

/// Read-only methods that can have large responses.
const READ_METHODS: [&str; 3] =
    ["/etcdserverpb.KV/Range", "/etcdserverpb.Lease/LeaseTimeToLive", "/etcdserverpb.Lease/LeaseLeases"];

/// Returns the status for a response to `method` that does not fit in the budget. A write that was executed
/// must not appear to have been rejected.
pub(in crate::etcd_api) fn over_budget_status(method: &str, bytes: &RequestBytes) -> Status {
    if READ_METHODS.contains(&method) {
        bytes.reject(0)
    } else {
        Status::data_loss(
            "the request was executed, but its response is unavailable: it does not fit in the memory budget",
        )
    }
}

/// Returns the trailers that end a response with `status`.
pub(in crate::etcd_api) fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
}

/// Returns whether a response of `size` counts against the budget.
pub(in crate::etcd_api) fn is_counted(size: u64) -> bool {
    size > UNCOUNTED_RESPONSE_BYTES as u64
}

/// A response body that is metered and sent in chunks.
pub(in crate::etcd_api) struct MeteredResponse<B> {
    body: B,
    method: &'static str,
    /// `None` for streams, whose messages are not counted here.
    bytes: Option<RequestBytes>,
    /// The memory reserved when the response was built.
    reserved: ResponseReservation,
    connection: Option<Connection>,
    rest: Bytes,
    chunk_bytes: usize,
    is_counted: bool,
    guard: Option<StallGuard>,
}

impl<B> MeteredResponse<B> {
    /// Wraps the response to a `method` request that is charged to `bytes`. `connection` is closed if the
    /// client stops reading. `reserved` covers the data from which the response was built.
    pub(in crate::etcd_api) fn new(
        body: B,
        method: &'static str,
        bytes: Option<RequestBytes>,
        reserved: ResponseReservation,
        connection: Option<Connection>,
    ) -> Self {
        // Watch for a stall from the start, because the client's flow-control window may not admit even the
        // first byte.
        let guard = connection.as_ref().filter(|_| reserved.count() > 0).map(Connection::stall_guard);
        Self {
            body,
            method,
            bytes,
            reserved,
            connection,
            rest: Bytes::new(),
            chunk_bytes: CHUNK_BYTES,
            is_counted: false,
            guard,
        }
    }

    /// Wraps a response that is already fully charged to `bytes`.
    pub(in crate::etcd_api) fn precharged(
        body: B,
        method: &'static str,
        bytes: RequestBytes,
        connection: Option<Connection>,
    ) -> Self {
        let guard = connection.as_ref().map(Connection::stall_guard);
        Self {
            guard,
            is_counted: true,
            ..Self::new(body, method, Some(bytes), ResponseReservation::default(), connection)
        }
    }

    /// Disables chunking, for a caller that re-encodes the response.
    pub(in crate::etcd_api) fn unchunked(self) -> Self {
        Self { chunk_bytes: usize::MAX, ..self }
    }

    fn next_chunk(&mut self) -> Frame<Bytes> {
        Frame::data(self.rest.split_to(self.rest.len().min(self.chunk_bytes)))
    }
}

impl<B> HttpBody for MeteredResponse<B>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // Being polled means that the client has read the previous chunk.
        if let Some(guard) = &self.guard {
            guard.step();
        }
        if !self.rest.is_empty() {
            return Poll::Ready(Some(Ok(self.next_chunk())));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let is_large =
            |frame: &Frame<Bytes>| frame.data_ref().is_some_and(|data| is_counted(data.len() as u64));
        let data = match frame {
            Some(Ok(frame)) if is_large(&frame) && self.bytes.is_some() => {
                frame.into_data().unwrap_or_default()
            }
            frame => return Poll::Ready(frame),
        };
        if !self.is_counted
            && let Some(bytes) = &self.bytes
        {
            if !bytes.grow(data.len().saturating_sub(self.reserved.count())) {
                return Poll::Ready(Some(trailers(&over_budget_status(self.method, bytes))));
            }
            self.is_counted = true;
            if self.guard.is_none() {
                self.guard = self.connection.as_ref().map(Connection::stall_guard);
            }
        }
        self.rest = data;
        Poll::Ready(Some(Ok(self.next_chunk())))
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

/// Meters a stream whose messages are converted to JSON. That needs each large message in memory as a whole,
/// for as long as the client takes to read it, so it is charged until the next one is polled.
pub(in crate::etcd_api) struct JsonStreamMeter {
    reservation: Reservation,
    overload: OverloadReporter,
    /// Remaining bytes of the current message.
    remaining: usize,
    is_large: bool,
}

impl JsonStreamMeter {
    /// Meters the stream `body` against `reservation`.
    pub(in crate::etcd_api) fn new<B>(
        body: B,
        reservation: Reservation,
        overload: OverloadReporter,
    ) -> Metered<B, Self> {
        Metered { body, meter: Self { reservation, overload, remaining: 0, is_large: false } }
    }
}

impl Meter for JsonStreamMeter {
    type Error = Status;

    fn on_poll(&mut self) {
        if self.remaining == 0 && self.reservation.bytes() > 0 {
            self.reservation.shrink_to(0);
        }
    }

    /// Tracks message boundaries in `data`, and charges for the bytes of large messages.
    fn count(&mut self, mut data: &[u8]) -> Result<(), Status> {
        let mut large_bytes = 0;
        while !data.is_empty() {
            if self.remaining == 0 {
                // Our services never split a length prefix across chunks.
                let Some(Prefix { length, .. }) = Prefix::parse(data) else { break };
                self.remaining = PREFIX_BYTES + length;
                self.is_large = is_counted(length as u64);
            }
            let (now, rest) = data.split_at(self.remaining.min(data.len()));
            if self.is_large {
                large_bytes += now.len();
            }
            self.remaining -= now.len();
            data = rest;
        }
        if large_bytes == 0 || self.reservation.grow(large_bytes) {
            return Ok(());
        }
        self.overload.record(LimitKind::InflightBytes, None);
        Err(too_many_requests(LimitKind::InflightBytes))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};
    use tonic::Code;
    use tonic::body::Body;

    use super::*;
    use crate::etcd_api::tests::{framed, parts};
    use crate::memory_budget::MemoryBudget;

    #[tokio::test]
    async fn large_response_is_chunked_and_charged_until_sent() {
        let budget = MemoryBudget::new(1 << 20);
        let body = || {
            Body::new(Full::new(Bytes::from(vec![7; 3 * CHUNK_BYTES + 1])).map_err(|never| match never {}))
        };
        let mut response = MeteredResponse::new(
            body(),
            READ_METHODS[0],
            Some(RequestBytes::new(&budget, &OverloadReporter::new(1))),
            ResponseReservation::default(),
            None,
        );
        let mut sizes = Vec::new();
        while let Some(frame) = response.frame().await {
            sizes.push(frame.unwrap().into_data().unwrap().len());
            // The first few kilobytes are not counted.
            assert!(budget.reserved() > 2 * CHUNK_BYTES);
        }
        assert_eq!(sizes, [CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES, 1]);
        drop(response);
        assert_eq!(budget.reserved(), 0);

        let mut short = MeteredResponse::new(
            parts(vec![vec![0; UNCOUNTED_RESPONSE_BYTES]]),
            READ_METHODS[0],
            Some(RequestBytes::new(&budget, &OverloadReporter::new(1))),
            ResponseReservation::default(),
            None,
        );
        short.frame().await.unwrap().unwrap();
        assert_eq!(budget.reserved(), 0);
        let mut stream = MeteredResponse::new(body(), "", None, ResponseReservation::default(), None);
        assert_eq!(stream.frame().await.unwrap().unwrap().into_data().unwrap().len(), 3 * CHUNK_BYTES + 1);
    }

    #[tokio::test]
    async fn reserved_response_is_not_charged_twice() {
        let budget = MemoryBudget::new(4 * CHUNK_BYTES);
        let reserved = budget.reserve_response(3 * CHUNK_BYTES).unwrap();
        let bytes = Some(RequestBytes::new(&budget, &OverloadReporter::new(1)));
        let body = parts(vec![vec![0; 3 * CHUNK_BYTES + 100]]);
        let mut response = MeteredResponse::new(body, READ_METHODS[0], bytes, reserved, None);
        assert_eq!(budget.reserved(), 3 * CHUNK_BYTES);
        let mut left = 0;
        while let Some(frame) = response.frame().await {
            left += frame.unwrap().into_data().unwrap().len();
            assert!((3 * CHUNK_BYTES..4 * CHUNK_BYTES).contains(&budget.reserved()));
        }
        assert_eq!(left, 3 * CHUNK_BYTES + 100);
        drop(response);
        assert_eq!(budget.reserved(), 0);
    }

    #[tokio::test]
    async fn json_stream_message_is_charged_until_next_poll() {
        let budget = MemoryBudget::new(4 * CHUNK_BYTES);
        let (long, short) = (framed(&vec![7; 2 * CHUNK_BYTES]), framed(b"short"));
        let sent = vec![long[..CHUNK_BYTES].to_vec(), [&long[CHUNK_BYTES..], &short].concat(), short, long];
        let sizes: Vec<_> = sent.iter().map(Vec::len).collect();
        let mut stream = JsonStreamMeter::new(parts(sent), budget.reserve(), OverloadReporter::new(1));
        let mut held = Vec::new();
        while let Some(frame) = stream.frame().await {
            held.push((frame.unwrap().into_data().unwrap().len(), budget.reserved()));
        }
        let whole = 2 * CHUNK_BYTES + PREFIX_BYTES;
        assert_eq!(held, [(sizes[0], CHUNK_BYTES), (sizes[1], whole), (sizes[2], 0), (sizes[3], whole)]);
        assert_eq!(budget.reserved(), 0);

        let mut stream = JsonStreamMeter::new(
            parts(vec![framed(&vec![7; 4 * CHUNK_BYTES])]),
            budget.reserve(),
            OverloadReporter::new(1),
        );
        assert_eq!(stream.frame().await.unwrap().unwrap_err().code(), Code::ResourceExhausted);
        assert_eq!(budget.reserved(), 0);
    }

    #[tokio::test]
    async fn stall_guard_starts_immediately_for_charged_response() {
        let budget = MemoryBudget::new(4 * CHUNK_BYTES);
        for (size, is_guarded) in [(2 * CHUNK_BYTES, true), (1, false)] {
            let reserved = budget.reserve_response(size).unwrap();
            // This also applies to a stream, whose messages are not charged.
            let response = MeteredResponse::new(
                parts(vec![vec![0; 9]]),
                "",
                None,
                reserved,
                Some(Connection::default()),
            );
            assert_eq!(response.guard.is_some(), is_guarded, "{size}");
        }
    }

    #[tokio::test]
    async fn oversized_response_rejects_read_but_is_data_loss_for_write() {
        let budget = MemoryBudget::new(CHUNK_BYTES);
        for (method, code) in
            [(READ_METHODS[0], Code::ResourceExhausted), ("/etcdserverpb.KV/Put", Code::DataLoss)]
        {
            let bytes = Some(RequestBytes::new(&budget, &OverloadReporter::new(1)));
            let mut response = MeteredResponse::new(
                parts(vec![vec![0; 2 * CHUNK_BYTES]]),
                method,
                bytes,
                ResponseReservation::default(),
                None,
            );
            let frame = response.frame().await.unwrap().unwrap();
            let status = Status::from_header_map(frame.trailers_ref().unwrap()).unwrap();
            assert_eq!(status.code(), code, "{method}");
            assert_eq!(budget.reserved(), 0);
        }
    }
}
