//! Response bodies, charged to the memory budget until they have been sent.
//!
//! Small responses are not counted, since the overhead would outweigh the benefit. Neither are the messages
//! of streams, which need a permit for each chunk instead (`stream_backlog.rs`).

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use kvorum_core::error::Error;
use kvorum_core::memory_budget::{ResponseReservation, UNCOUNTED_RESPONSE_BYTES};
use tonic::Status;

use super::connection::Connection;
use super::request_body::RequestBytes;
use crate::admission::slow_client::{CHUNK_BYTES, StallGuard};

/// Read-only methods that can have large responses.
const READ_METHODS: [&str; 9] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Auth/UserGet",
    "/etcdserverpb.Auth/UserList",
    "/etcdserverpb.Auth/RoleGet",
    "/etcdserverpb.Auth/RoleList",
    "/etcdserverpb.Cluster/MemberList",
    "/v3electionpb.Election/Leader",
];

/// Returns the status for a response to `method` that does not fit in the budget. A write that was executed
/// must not appear to have been rejected.
fn over_budget_status(method: &str, bytes: &RequestBytes) -> Status {
    if READ_METHODS.contains(&method) {
        match bytes.exceeded_limit() {
            Some((_, limit)) => Error::ResponseTooLarge { limit }.into(),
            None => bytes.overloaded(),
        }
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
        let guard = connection
            .as_ref()
            .zip(reserved.budget())
            .map(|(connection, budget)| connection.stall_guard(Some(budget)));
        Self { body, method, bytes, reserved, connection, rest: Bytes::new(), is_counted: false, guard }
    }

    fn next_chunk(&mut self) -> Frame<Bytes> {
        Frame::data(self.rest.split_to(self.rest.len().min(CHUNK_BYTES)))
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

        // While the service has nothing to send, the client cannot be stalling.
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            if let Some(guard) = &self.guard {
                guard.pause();
            }
            return Poll::Pending;
        };

        // Trailers and small messages pass through as they are.
        let is_large =
            |frame: &Frame<Bytes>| frame.data_ref().is_some_and(|data| data.len() > UNCOUNTED_RESPONSE_BYTES);
        let data = match frame {
            Some(Ok(frame)) if is_large(&frame) => frame.into_data().unwrap_or_default(),
            frame => return Poll::Ready(frame),
        };

        // A large unary response is charged once, for what exceeds its reservation. From then on the client must keep
        // reading.
        if !self.is_counted
            && let Some(bytes) = &self.bytes
        {
            if !bytes.grow(data.len().saturating_sub(self.reserved.count())) {
                return Poll::Ready(Some(trailers(&over_budget_status(self.method, bytes))));
            }
            let budget = bytes.budget();
            self.is_counted = true;
            if self.guard.is_none() {
                self.guard = self.connection.as_ref().map(|connection| connection.stall_guard(Some(budget)));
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

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};
    use kvorum_core::memory_budget::MemoryBudget;
    use tonic::Code;
    use tonic::body::Body;

    use super::*;
    use crate::admission::overload::OverloadReporter;
    use crate::etcd_api::tests::parts;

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
        assert_eq!(stream.frame().await.unwrap().unwrap().into_data().unwrap().len(), CHUNK_BYTES);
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
