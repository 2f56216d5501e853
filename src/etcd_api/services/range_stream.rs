//! The `RangeStream` RPC, which sends the response to `Range` as several messages.
//!
//! Only the last has the header, `more` and the count, so merging them gives exactly that response.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_core::keyspace::{KeyValue, RangeRequest};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::unary::Messages;
use tonic::{Response, Status};

use super::{Context, convert, with_reservation};
use crate::service::{Caller, Consistency};

/// Maximum bytes of keys and values per page.
const PAGE_BYTES: usize = 256 << 10;
/// Maximum number of keys per page.
const PAGE_ITEMS: usize = 4_096;

/// Starts the stream. The range is measured up front, so that an invalid request fails the RPC itself.
pub(super) async fn start(
    context: &Context,
    caller: &Caller,
    request: RangeRequest,
    consistency: Consistency,
) -> Result<Response<Messages<pb::RangeStreamResponse>>, Status> {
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

        // Only the last response has the header and the totals.
        let page = pages.try_next().await?.unwrap_or_default();
        let is_last = pages.as_mut().peek().await.is_none();
        let summary = if is_last { last.take() } else { None };

        let kvs = page.into_iter().map(convert::key_value).collect();
        let response = pb::RangeResponse { kvs, ..summary.unwrap_or_default() };
        Ok(Some((pb::RangeStreamResponse { range_response: Some(response) }, (pages, last))))
    });
    Ok(with_reservation(Messages(responses.boxed()), reservation))
}

/// Splits `items` into pages.
fn split(items: Vec<KeyValue>) -> Vec<Vec<KeyValue>> {
    let mut pages: Vec<Vec<KeyValue>> = Vec::new();
    let mut bytes = 0;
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
