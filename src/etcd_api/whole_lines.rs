//! Sends a JSON response, or each message of a stream, as one HTTP/1.1 chunk, as etcd does.
//!
//! Some clients, such as etcd3gw and Perl's `Net::Etcd`, parse every chunk as a document. Long messages come in pieces,
//! so they are joined here. That takes memory until the client has read the chunk, and these buffers therefore have
//! a budget of their own. A message that gets none is sent in several chunks, which is valid HTTP.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::Response;
use hyper::body::Frame;
use kvorum_core::memory_budget::{MemoryBudget, Reservation};
use kvorum_etcd_proto::gateway::ProtobufLength;
use tonic::Status;
use tonic::body::Body;

/// A unary response up to this size is not counted. A connection has only one at a time. Every joined line of a stream is
/// counted, because all connections may get the same event at once.
const UNCOUNTED_UNARY_BYTES: usize = 128 << 10;
/// The memory that a line of a stream waits for: a value of etcd's default maximum, in Base64.
const INITIAL_BYTES: usize = 2 << 20;
/// How long it waits. Clients that have stopped reading may hold the budget.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Likewise for a unary response, which holds the memory of its read meanwhile, and must not be taken for stalled.
const MAX_UNARY_WAIT: Duration = Duration::from_secs(1);
/// The typical size of JSON, as a multiple of that of its protobuf.
const JSON_FACTOR: usize = 2;

/// Joins the pieces of a stream's lines, or of a unary response, in memory from `budget`.
pub(super) fn join_response(response: Response<Body>, budget: Arc<MemoryBudget>) -> Response<Body> {
    let Some(ProtobufLength(length)) = response.extensions().get() else {
        return response.map(|body| join(body, budget, 0, INITIAL_BYTES, MAX_WAIT));
    };
    let expected_bytes = length * JSON_FACTOR;
    // Joining only the start would take the budget and help no client.
    if expected_bytes > budget.capacity() / 2 {
        return response;
    }
    response.map(|body| join(body, budget, UNCOUNTED_UNARY_BYTES, expected_bytes, MAX_UNARY_WAIT))
}

/// Joins the pieces of each line of `body`. A line that exceeds `uncounted_bytes` waits up to `max_wait` for
/// `initial_bytes` of `budget`.
fn join(
    body: Body,
    budget: Arc<MemoryBudget>,
    uncounted_bytes: usize,
    initial_bytes: usize,
    max_wait: Duration,
) -> Body {
    let lines = Lines {
        body,
        budget,
        uncounted_bytes,
        initial_bytes,
        max_wait,
        has_timed_out: false,
        is_in_pieces: false,
    };
    Body::new(StreamBody::new(stream::try_unfold(lines, async |mut lines| {
        Ok::<_, Status>(lines.next().await?.map(|chunk| (Frame::data(chunk), lines)))
    })))
}

struct Lines {
    body: Body,
    budget: Arc<MemoryBudget>,
    uncounted_bytes: usize,
    initial_bytes: usize,
    max_wait: Duration,
    /// Whether the last long line got no memory. The next one does not wait, or the stream would fall behind.
    has_timed_out: bool,
    /// Whether the start of the current line has been sent.
    is_in_pieces: bool,
}

/// A chunk that holds its reservation until it has been written.
struct Chunk {
    bytes: Vec<u8>,
    reservation: Option<Reservation>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Lines {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(first) = self.piece().await? else { return Ok(None) };
        if self.is_in_pieces || first.ends_with(b"\n") {
            self.is_in_pieces = !first.ends_with(b"\n");
            return Ok(Some(first));
        }
        let mut chunk = Chunk { bytes: first.into(), reservation: None };
        while !chunk.bytes.ends_with(b"\n") && self.reserve(&mut chunk).await {
            let Some(piece) = self.piece().await? else { break };
            chunk.bytes.extend_from_slice(&piece);
            // Let the thread serve other connections.
            tokio::task::yield_now().await;
        }
        self.is_in_pieces = !chunk.bytes.ends_with(b"\n");
        chunk.bytes.shrink_to_fit();
        if let Some(reservation) = &mut chunk.reservation {
            reservation.shrink_to(chunk.bytes.len());
        }
        Ok(Some(Bytes::from_owner(chunk)))
    }

    async fn piece(&mut self) -> Result<Option<Bytes>, Status> {
        Ok(self.body.frame().await.transpose()?.and_then(|frame| frame.into_data().ok()))
    }

    /// Returns whether `chunk` may grow by another piece.
    async fn reserve(&mut self, chunk: &mut Chunk) -> bool {
        if chunk.bytes.len() > self.uncounted_bytes && chunk.reservation.is_none() {
            let wait = if self.has_timed_out { Duration::ZERO } else { self.max_wait };
            let reservation = self.budget.acquire(self.initial_bytes.min(self.budget.capacity()));
            chunk.reservation = tokio::time::timeout(wait, reservation).await.ok();
            self.has_timed_out = chunk.reservation.is_none();
        }
        match &mut chunk.reservation {
            Some(reservation) => reservation.grow(chunk.bytes.len().saturating_sub(reservation.bytes())),
            None => chunk.bytes.len() <= self.uncounted_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::etcd_api::tests::parts;

    const LINE_BYTES: usize = 1 << 20;

    /// Returns a stream of a long line in pieces, and a short one.
    fn lines(budget: &Arc<MemoryBudget>, max_wait: Duration) -> Body {
        let long = [vec![b'x'; LINE_BYTES - 1], vec![b'\n']].concat();
        let pieces = long.chunks(16 << 10).map(<[u8]>::to_vec).chain([b"short\n".to_vec()]);
        join(parts(pieces.collect()), Arc::clone(budget), 0, INITIAL_BYTES, max_wait)
    }

    async fn chunk(body: &mut Body) -> Option<Bytes> {
        Some(body.frame().await?.unwrap().into_data().unwrap())
    }

    #[tokio::test]
    async fn line_is_one_chunk_and_waits_until_another_has_been_sent() {
        let budget = MemoryBudget::new(INITIAL_BYTES);
        let [mut first, mut second] = [(); 2].map(|()| lines(&budget, Duration::from_secs(3_600)));
        let unsent = chunk(&mut first).await.unwrap();
        assert_eq!((unsent.len(), budget.reserved()), (LINE_BYTES, LINE_BYTES));
        while !budget.has_waiters() {
            assert!(chunk(&mut second).now_or_never().is_none());
        }
        drop(unsent);
        assert_eq!(chunk(&mut second).await.unwrap().len(), LINE_BYTES);
        assert_eq!(chunk(&mut second).await.unwrap(), "short\n");
        assert_eq!(budget.reserved(), 0);
    }

    #[tokio::test]
    async fn line_without_memory_is_sent_in_several_chunks() {
        let taken = MemoryBudget::new(INITIAL_BYTES);
        let _stalled = taken.acquire(INITIAL_BYTES).await;
        for budget in [&taken, &MemoryBudget::new(LINE_BYTES / 4)] {
            let (mut body, mut sizes) = (lines(budget, Duration::from_millis(1)), Vec::new());
            while let Some(chunk) = chunk(&mut body).await {
                sizes.push(chunk.len());
            }
            assert_eq!(sizes.pop(), Some("short\n".len()));
            assert_eq!(sizes.iter().sum::<usize>(), LINE_BYTES);
            assert!(sizes.iter().all(|size| *size < LINE_BYTES / 2), "{sizes:?}");
        }
    }
}
