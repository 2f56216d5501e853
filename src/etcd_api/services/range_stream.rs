//! Streams a range of any size in pages, holding one page in memory at a time.
//!
//! All pages are read at the revision of the first. Only the last page has the header, `more` and the count,
//! so merging them gives exactly the `Range` response. A compaction past that revision ends the stream with
//! an error, unless the range is sorted or filtered, and therefore read from a pinned view.

use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_etcd_proto::etcdserverpb as pb;
use tonic::codegen::BoxStream;
use tonic::{Response, Status};

use super::{Context, convert, with_reservation};
use crate::auth::Request;
use crate::keyspace::{KeyValue, RangeRequest};
use crate::mvcc::RangeQuery;
use crate::service::{Caller, Consistency};

/// Maximum bytes of keys and values per page.
const PAGE_BYTES: usize = 256 << 10;
/// Maximum number of keys per page.
const PAGE_ITEMS: usize = 4_096;

/// Starts the stream. The first page is read up front, so that an invalid request fails the RPC itself.
pub(super) async fn start(
    context: Arc<Context>,
    caller: Caller,
    request: RangeRequest,
    consistency: Consistency,
) -> Result<Response<BoxStream<pb::RangeStreamResponse>>, Status> {
    // Only an unfiltered scan in key order can be paginated.
    if request.sort.is_some() || request.revisions.any() || request.count_only {
        return stream_pinned(&context, &caller, request, consistency).await;
    }
    let limit = request.limit.unwrap_or(u64::MAX);
    let mut pages = Pages { context, caller, request, limit, sent: 0, more: true, revision: 0 };
    pages.caller.ensure_authenticated().await?;
    // One page is held while the client reads the previous one.
    let mut reservation =
        pages.caller.reserve_for_read(Request::Read(&pages.request.keys), 2 * PAGE_BYTES).await?;
    let first = pages.next(consistency).await?;
    if !pages.more {
        reservation.shrink_to(0);
    }
    pages.caller = pages.caller.for_stream();
    let parts = stream::try_unfold((Some(first), pages), async |(first, mut pages)| {
        let part = match first {
            Some(first) => first,
            None if pages.more => pages.next(Consistency::Local).await?,
            None => return Ok(None),
        };
        Ok(Some((part, (None, pages))))
    });
    let parts: BoxStream<_> = Box::pin(parts);
    Ok(with_reservation(parts, reservation.into()))
}

struct Pages {
    context: Arc<Context>,
    /// Each page is authorized as this caller.
    caller: Caller,
    /// The range that remains to be read.
    request: RangeRequest,
    limit: u64,
    sent: u64,
    /// Whether there is another page to send.
    more: bool,
    /// The store's revision when the stream started.
    revision: i64,
}

impl Pages {
    async fn next(&mut self, consistency: Consistency) -> Result<pb::RangeStreamResponse, Status> {
        let remaining = usize::try_from(self.limit - self.sent).unwrap_or(usize::MAX);
        let query = RangeQuery {
            start: self.request.keys.start().clone(),
            end: self.request.keys.end(),
            at: self.request.at,
            limit: remaining.min(PAGE_ITEMS),
            max_bytes: PAGE_BYTES,
            keys_only: self.request.keys_only,
            ..RangeQuery::ALL
        };
        let page = self.caller.range(query, consistency).await?;
        if self.revision == 0 {
            self.revision = page.revision;
            self.request.at = Some(page.at);
        }
        self.sent += page.items.len() as u64;
        self.more = page.more && self.sent < self.limit;
        let mut response = pb::RangeResponse::default();
        if self.more {
            let last = page.items.last().map(|item| item.key.clone());
            let last = last.ok_or_else(|| Status::internal("etcdserver: an empty page reports more keys"))?;
            self.request.keys = self.request.keys.after(&last);
        } else {
            response.header = Some(self.context.header(self.revision));
            response.more = page.more;
            let rest = if page.more { self.count_rest(page.items.last()).await? } else { 0 };
            response.count = i64::try_from(self.sent.saturating_add(rest)).unwrap_or(i64::MAX);
        }
        response.kvs = page.items.into_iter().map(convert::key_value).collect();
        Ok(pb::RangeStreamResponse { range_response: Some(response) })
    }

    /// Counts the keys after `last`, which the limit excluded.
    async fn count_rest(&self, last: Option<&KeyValue>) -> Result<u64, Status> {
        let keys = last.map_or_else(|| self.request.keys.clone(), |item| self.request.keys.after(&item.key));
        let request = RangeRequest { at: self.request.at, count_only: true, ..RangeRequest::new(keys) };
        let counted = self.caller.read(request, Consistency::Local).await;
        Ok(counted?.1.count)
    }
}

/// Streams a range that cannot be paginated by key, from a pinned view.
async fn stream_pinned(
    context: &Context,
    caller: &Caller,
    request: RangeRequest,
    consistency: Consistency,
) -> Result<Response<BoxStream<pb::RangeStreamResponse>>, Status> {
    let (revision, mut found, tail) = caller.stream_range(request, convert::item_len, consistency).await?;
    let reservation = std::mem::take(&mut found.counted);
    let head = split(std::mem::take(&mut found.items));
    let tail = stream::iter(tail.map(|tail| tail.pages)).flatten();
    let pages = Box::pin(stream::iter(head).map(Ok).chain(tail).peekable());
    let last = convert::range_response(context.header(revision), found);
    let responses = stream::try_unfold((pages, Some(last)), async |(mut pages, mut last)| {
        if last.is_none() {
            return Ok(None);
        }
        let page = pages.try_next().await?.unwrap_or_default();
        let is_last = pages.as_mut().peek().await.is_none();
        let kvs = page.into_iter().map(convert::key_value).collect();
        let response = pb::RangeResponse { kvs, ..last.take_if(|_| is_last).unwrap_or_default() };
        Ok(Some((pb::RangeStreamResponse { range_response: Some(response) }, (pages, last))))
    });
    Ok(with_reservation(Box::pin(responses), reservation))
}

/// Splits `items` into pages.
fn split(items: Vec<KeyValue>) -> Vec<Vec<KeyValue>> {
    let (mut pages, mut bytes) = (Vec::<Vec<_>>::new(), 0);
    for item in items {
        let size = item.key.len() + item.record.value.len();
        bytes += size;
        if let Some(page) = pages.last_mut().filter(|page| page.len() < PAGE_ITEMS && bytes <= PAGE_BYTES) {
            page.push(item);
        } else {
            pages.push(vec![item]);
            bytes = size;
        }
    }
    pages
}
