//! Range reads: pages, cursors and counts.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use crate::Count;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream};
use kvorum_api::ErrorCode;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::error::protocol_error;
use crate::item::{Base64, text_or_base64};
use crate::request::{ApiRequest, Reply};
use crate::{Client, Consistency, Error, Item, Range};

/// Page size of a scan with a limit, well below the server's maximum.
const SCAN_PAGE_KEYS: u64 = 1_000;

/// Options of a range read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// The keys to read.
    pub range: Range,
    /// Maximum number of keys: per page in [`Client::list`], and in total in [`Client::scan`].
    pub limit: Option<u64>,
    /// Omits values.
    pub keys_only: bool,
    /// The past revision to read; the current one if `None`.
    pub revision: Option<i64>,
    /// The read consistency level.
    pub consistency: Consistency,
}

/// One page of a range read.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Page {
    /// The revision of this page and all following ones.
    pub revision: i64,
    /// The keys, in byte order.
    pub items: Vec<Item>,
    /// From [`Client::list_level`], the common prefixes of the other keys, in byte order.
    #[serde(default, deserialize_with = "read_prefixes")]
    pub prefixes: Vec<Bytes>,
    /// Whether more keys follow this page.
    #[serde(default)]
    pub more: bool,
    /// The cursor of the next page, if there is one.
    pub cursor: Option<String>,
}

fn read_prefixes<'de, D: Deserializer<'de>>(source: D) -> Result<Vec<Bytes>, D::Error> {
    #[derive(Deserialize)]
    struct PrefixBody {
        prefix: Option<String>,
        prefix_base64: Option<Base64>,
    }
    let bodies = Vec::<PrefixBody>::deserialize(source)?.into_iter();
    let prefixes: Option<_> = bodies.map(|body| text_or_base64(body.prefix, body.prefix_base64)).collect();
    prefixes.ok_or_else(|| D::Error::custom("a common prefix in the response has no text"))
}

impl Client {
    /// Reads one page, starting at `cursor` or at the start of the range.
    ///
    /// # Errors
    /// `Api` with code `compacted` if the listing's revision has been compacted.
    pub async fn list(&self, options: &ListOptions, cursor: Option<&str>) -> Result<Page, Error> {
        read_page(&self.execute(&page_request(options, cursor)).await?)
    }

    /// Reads one page of one level of a hierarchy. Keys that contain `separator` after the range's prefix are
    /// replaced by their common [prefixes](Page::prefixes), each of which counts as one key towards the limit.
    ///
    /// # Errors
    /// As for [`Self::list`], and `Api` with code `invalid_request` if the separator is empty.
    pub async fn list_level(
        &self,
        options: &ListOptions,
        separator: impl AsRef<[u8]>,
        cursor: Option<&str>,
    ) -> Result<Page, Error> {
        let request = page_request(options, cursor).bytes_parameter("separator", Some(separator));
        read_page(&self.execute(&request).await?)
    }

    /// Counts the keys in the range.
    pub async fn count(&self, options: &ListOptions) -> Result<Count, Error> {
        self.execute(&list_request(options).flag("count_only", true)).await?.json()
    }

    /// Returns a stream of all keys in the range at one revision, fetched page by page.
    pub fn scan(&self, options: ListOptions) -> Scan {
        Scan {
            client: self.clone(),
            remaining: options.limit,
            options,
            cursor: None,
            revision: None,
            more: true,
            buffered: VecDeque::new(),
            pending: None,
            has_failed: false,
        }
    }
}

/// Parses a page. As it is neither generic nor `async`, the parser is compiled here, and not in a caller that may be
/// optimized for size.
fn read_page(reply: &Reply) -> Result<Page, Error> {
    reply.json()
}

fn page_request(options: &ListOptions, cursor: Option<&str>) -> ApiRequest {
    let request =
        list_request(options).parameter("limit", options.limit).flag("keys_only", options.keys_only);
    request.parameter("cursor", cursor)
}

fn list_request(options: &ListOptions) -> ApiRequest {
    let request = options.range.add_to_listing(ApiRequest::read("/v1/kv"));
    options.consistency.add_to(request.parameter("revision", options.revision))
}

/// A [`Stream`] of the keys in a range, which ends after its first error. Holds one page at a time.
pub struct Scan {
    client: Client,
    options: ListOptions,
    cursor: Option<String>,
    revision: Option<i64>,
    remaining: Option<u64>,
    more: bool,
    buffered: VecDeque<Item>,
    pending: Option<BoxFuture<'static, Result<Page, Error>>>,
    /// Set once the stream has yielded an error, which ends it.
    has_failed: bool,
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Stream for Scan {
    type Item = Result<Item, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let filled = ready!(self.poll_fill(context));
        self.has_failed = filled.is_err();
        Poll::Ready(filled.map(|()| self.buffered.pop_front()).transpose())
    }
}

impl Scan {
    /// Returns the next non-empty page, or `None` at the end.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Item>>, Error> {
        poll_fn(|context| self.poll_fill(context)).await?;
        if self.buffered.is_empty() {
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.buffered).into()))
    }

    /// Fetches pages until keys are buffered or none are left.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        while self.buffered.is_empty() && self.more && self.remaining != Some(0) {
            let pending = self.pending.get_or_insert_with(|| {
                let limit = self.remaining.map(|remaining| remaining.min(SCAN_PAGE_KEYS));
                let options = ListOptions { limit, ..self.options.clone() };
                let client = self.client.clone();
                let cursor = self.cursor.clone();
                async move { client.list(&options, cursor.as_deref()).await }.boxed()
            });
            let response = ready!(pending.poll_unpin(context));
            self.pending = None;
            let page = response?;

            // Without a cursor that advances, the scan would never end.
            let stuck =
                page.more && (page.cursor.is_none() || (page.cursor == self.cursor && page.items.is_empty()));
            if stuck {
                let message = "the page reports more keys, but has no cursor that advances";
                return Poll::Ready(Err(protocol_error(self.client.preferred_endpoint(), message)));
            }

            self.revision.get_or_insert(page.revision);
            self.more = page.more;
            self.cursor = page.cursor;
            self.remaining =
                self.remaining.map(|remaining| remaining.saturating_sub(page.items.len() as u64));
            self.buffered = page.items.into();
        }
        Poll::Ready(Ok(()))
    }

    /// Resumes the scan after keys that are corrupt on every node, if they caused `error`, and returns
    /// whether they did. The scan then omits the keys between the last one returned and the next.
    pub fn skip_corrupt(&mut self, error: &Error) -> bool {
        let Error::Api { code: ErrorCode::StorageCorrupt, details, .. } = error else { return false };
        let Some(cursor) = details.get("cursor") else { return false };
        self.cursor = cursor.as_str().map(ToOwned::to_owned);
        self.more = self.cursor.is_some();
        self.has_failed = false;
        true
    }

    /// Returns the revision of the scan, once a page has been read.
    pub fn revision(&self) -> Option<i64> {
        self.revision
    }

    /// Returns whether more keys may remain after those returned.
    pub fn more(&self) -> bool {
        self.more || !self.buffered.is_empty()
    }
}

#[cfg(test)]
mod tests;
