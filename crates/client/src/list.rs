//! Many keys: pages, cursors, counts.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream};
use serde::Deserialize;

use crate::error::{DAMAGED, strange};
use crate::request::Call;
use crate::{Client, Consistency, Error, Item, Range};

/// Keys that a scan with a limit asks for at once, well below what a node allows.
const SCAN_PAGE_KEYS: u64 = 1_000;

/// How to list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// Which keys.
    pub range: Range,
    /// The most keys to return: of one page in [`Client::list`], of all pages
    /// together in [`Client::scan`].
    pub limit: Option<u64>,
    /// Leaves the values out.
    pub keys_only: bool,
    /// The past revision to read; the current one if `None`.
    pub revision: Option<i64>,
    /// How fresh the answer must be.
    pub consistency: Consistency,
}

/// A part of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Page {
    /// The revision that this and every later page of the listing reflects.
    pub revision: i64,
    /// The keys, in byte order.
    pub items: Vec<Item>,
    /// True if keys are left after this page.
    #[serde(default)]
    pub more: bool,
    /// The place where the next page begins, if there is one.
    pub cursor: Option<String>,
}

/// How many keys there are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, serde::Serialize)]
pub struct Count {
    /// The revision that was counted at.
    pub revision: i64,
    /// The number of keys.
    pub count: u64,
}

impl Client {
    /// One page, beginning at `cursor` or at the start of the range.
    ///
    /// # Errors
    /// `Api` with code `compacted` if the listing's revision has been compacted.
    pub async fn list(&self, options: &ListOptions, cursor: Option<&str>) -> Result<Page, Error> {
        let call = listing(options).parameter("limit", options.limit).flag("keys_only", options.keys_only);
        self.execute(&call.parameter("cursor", cursor)).await?.json()
    }

    /// The number of keys in the range.
    pub async fn count(&self, options: &ListOptions) -> Result<Count, Error> {
        self.execute(&listing(options).flag("count_only", true)).await?.json()
    }

    /// All keys of the range at one revision, as a stream that reads them page by page.
    pub fn scan(&self, options: ListOptions) -> Scan {
        Scan {
            client: self.clone(),
            left: options.limit,
            options,
            cursor: None,
            revision: None,
            more: true,
            waiting: VecDeque::new(),
            asking: None,
            has_failed: false,
        }
    }
}

fn listing(options: &ListOptions) -> Call {
    let call = options.range.add_to_listing(Call::read("/v1/kv"));
    options.consistency.add_to(call.parameter("revision", options.revision))
}

/// The keys of a listing, as a [`Stream`] that ends after its first error. Holds one page at a time.
pub struct Scan {
    client: Client,
    options: ListOptions,
    cursor: Option<String>,
    revision: Option<i64>,
    left: Option<u64>,
    more: bool,
    waiting: VecDeque<Item>,
    asking: Option<BoxFuture<'static, Result<Page, Error>>>,
    /// The stream has told an error, and has ended.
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
        Poll::Ready(filled.map(|()| self.waiting.pop_front()).transpose())
    }
}

impl Scan {
    /// The next page that has anything in it; `None` at the end.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Item>>, Error> {
        poll_fn(|context| self.poll_fill(context)).await?;
        Ok((!self.waiting.is_empty()).then(|| std::mem::take(&mut self.waiting).into()))
    }

    /// Reads pages until keys are waiting, or none are left.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        while self.waiting.is_empty() && self.more && self.left != Some(0) {
            let asking = self.asking.get_or_insert_with(|| {
                let limit = self.left.map(|left| left.min(SCAN_PAGE_KEYS));
                let options = ListOptions { limit, ..self.options.clone() };
                let (client, cursor) = (self.client.clone(), self.cursor.clone());
                async move { client.list(&options, cursor.as_deref()).await }.boxed()
            });
            let answer = ready!(asking.poll_unpin(context));
            self.asking = None;
            let page = answer?;
            let stuck =
                page.more && (page.cursor.is_none() || (page.cursor == self.cursor && page.items.is_empty()));
            if stuck {
                let fault = "more keys are announced without a cursor that leads to them";
                return Poll::Ready(Err(strange(self.client.preferred_endpoint(), fault)));
            }
            self.revision.get_or_insert(page.revision);
            self.more = page.more;
            self.cursor = page.cursor;
            self.left = self.left.map(|left| left.saturating_sub(page.items.len() as u64));
            self.waiting = page.items.into();
        }
        Poll::Ready(Ok(()))
    }

    /// Lets the scan go on behind keys that no node can read, if these are why the last page failed with
    /// `error`; answers whether they are. Keys between the last one and the next one are missing then.
    pub fn skip_damage(&mut self, error: &Error) -> bool {
        let Error::Api { code, details, .. } = error else { return false };
        let Some(cursor) = details.get("cursor").filter(|_| code == DAMAGED) else { return false };
        self.cursor = cursor.as_str().map(ToOwned::to_owned);
        self.more = self.cursor.is_some();
        self.has_failed = false;
        true
    }

    /// The revision that all pages reflect; known once a page has been read.
    pub fn revision(&self) -> Option<i64> {
        self.revision
    }

    /// True if keys are left beyond what was returned, as far as is known.
    pub fn more(&self) -> bool {
        self.more || !self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests;
