//! Reads ranges of any size in bounded memory, from a pinned view.
//!
//! A gRPC message starts with its length, so the size of a response must be known before its first byte is sent.
//! The first pass therefore loads only the *head* of a range, and measures the rest, which needs no separately
//! stored values. That *tail* is read page by page as the client reads the response.
//!
//! A range in another order than ascending keys is sorted in memory, but without its values unless it is sorted by
//! them.

use std::ops::ControlFlow;
use std::sync::Arc;

use kvorum_core::command::{Txn, TxnOutcome};
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::{KeyRange, RangeRequest, RangeResult};

use crate::large_values::LazyRecord;
use crate::range::{ITEM_BYTES, ScanItem, Source, Visitor, read_range, read_txn, size};
use crate::view::View;
use crate::{KeyValue, PinnedView, ReadError, Record, ResponseBudget, ScanBudget, history};

/// Returns the encoded size of an item, given its record without the value, and the lengths of its key and value.
pub type ItemLen = fn(&Record, usize, usize) -> usize;

/// How a response is split and measured.
#[derive(Debug, Clone, Copy)]
pub struct Paging {
    /// Maximum memory of all heads of a response, in bytes.
    pub head_bytes: usize,
    /// Maximum memory of a page in bytes, unless it has a single item.
    pub page_bytes: usize,
    /// Measures the tails.
    pub item_len: ItemLen,
}

/// The items of a range that have not been read yet; at least one.
#[derive(Debug, Clone)]
pub struct RangeTail {
    view: PinnedView,
    /// The request. Without `sorted`, it is narrowed to the unread keys.
    request: RangeRequest,
    /// The items of a sorted range, without their values. The last `items` are unread.
    sorted: Option<Arc<Vec<KeyValue>>>,
    items: usize,
    encoded_bytes: usize,
    paging: Paging,
}

impl PinnedView {
    /// Reads the head of a range. Returns the view's revision, the result, and the tail if there is one.
    ///
    /// `more` and `count` describe the whole range. `response_budget` is charged for the head, for the keys of a
    /// sorted range, and for one page. If it runs out, the result is incomplete.
    ///
    /// # Errors
    /// As for [`Store::read`](crate::Store::read).
    pub fn read(
        &self,
        request: &RangeRequest,
        paging: Paging,
        response_budget: &mut ResponseBudget,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<(i64, RangeResult, Option<RangeTail>), ReadError> {
        let mut reader = Reader { pinned: self, paging, response_budget, scan_budget, page_bytes: 0 };
        self.with(|view| {
            view.shared.check_readable(&view.head, request.at.unwrap_or(view.head.revision))?;
            let (head, tail) = reader.read(view, request)?;
            Ok((view.head.revision, head, tail))
        })
    }

    /// Runs a read-only transaction, and reads its ranges like [`Self::read`]. Returns the view's revision, the
    /// outcome, and the tail of each range in the order of execution.
    ///
    /// # Errors
    /// As for [`Store::read_txn`](crate::Store::read_txn).
    ///
    /// # Panics
    /// If the chosen branch is not read-only.
    pub fn read_txn(
        &self,
        txn: &Txn,
        paging: Paging,
        response_budget: &mut ResponseBudget,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<(i64, TxnOutcome, Vec<Option<RangeTail>>), ReadError> {
        let mut reader = Reader { pinned: self, paging, response_budget, scan_budget, page_bytes: 0 };
        let mut tails = Vec::new();
        self.with(|view| {
            let outcome = read_txn(view, txn, scan_budget, &mut |view, request| {
                let (head, tail) = reader.read(view, request)?;
                tails.push(tail);
                Ok(head)
            })?;
            Ok((view.head.revision, outcome, tails))
        })
    }
}

/// The first pass over the ranges of one response.
struct Reader<'a> {
    pinned: &'a PinnedView,
    /// Its `head_bytes` is what the earlier ranges have left.
    paging: Paging,
    response_budget: &'a mut ResponseBudget,
    scan_budget: &'a ScanBudget<'a>,
    /// The memory charged for a page so far. Tails are sent one after another, so they share it.
    page_bytes: usize,
}

impl Reader<'_> {
    fn read(
        &mut self,
        view: &mut View<'_>,
        request: &RangeRequest,
    ) -> Result<(RangeResult, Option<RangeTail>), ReadError> {
        // These reads have no tail, so an ordinary read serves them.
        let is_point_read = matches!(request.keys, KeyRange::One(_)) && request.at.is_none();
        if request.count_only
            || (is_point_read && self.paging.head_bytes > 0)
            || self.response_budget.is_exhausted()
        {
            let found = read_range(view, request, self.response_budget, self.scan_budget)?;
            self.paging.head_bytes =
                self.paging.head_bytes.saturating_sub(found.items.iter().map(size).sum());
            return Ok((found, None));
        }

        let mut tail = RangeTail {
            view: self.pinned.clone(),
            request: request.clone(),
            sorted: None,
            items: 0,
            encoded_bytes: 0,
            paging: self.paging,
        };
        let head = match request.sort {
            None => self.scan(view, request, &mut tail)?,
            Some(_) => self.sort(view, request, &mut tail)?,
        };
        Ok((head, Some(tail).filter(|tail| tail.items > 0)))
    }

    fn scan(
        &mut self,
        view: &View<'_>,
        request: &RangeRequest,
        tail: &mut RangeTail,
    ) -> Result<RangeResult, ReadError> {
        let mut head = RangeResult::default();
        let mut beyond_limit = None;
        Source::walk(view, &request.keys, request.at, false, self.scan_budget, &mut |found| {
            head.count += 1;
            if !is_wanted(request, found) {
                return Ok(ControlFlow::Continue(()));
            }
            if request.limit == Some((head.items.len() + tail.items) as u64) {
                beyond_limit = Some(request.keys.after(found.key));
                return Ok(ControlFlow::Break(()));
            }
            self.add(found, &mut head, tail)?;
            Ok(if self.response_budget.is_exhausted() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;

        // The count includes the keys beyond the limit.
        if let Some(rest) = beyond_limit {
            head.more = true;
            head.count += Source::count(view, &rest, request.at, self.scan_budget)?;
        }

        // The tail resumes after the head.
        if tail.items > 0
            && let Some(last) = head.items.last()
        {
            tail.request.keys = request.keys.after(&last.key);
        }
        Ok(head)
    }

    fn sort(
        &mut self,
        view: &mut View<'_>,
        request: &RangeRequest,
        tail: &mut RangeTail,
    ) -> Result<RangeResult, ReadError> {
        let keys_only = RangeRequest { keys_only: true, ..request.clone() };
        let mut head = read_range(view, &keys_only, self.response_budget, self.scan_budget)?;
        let sorted = std::mem::take(&mut head.items);
        for item in &sorted {
            if self.response_budget.is_exhausted() {
                break;
            }
            look_up(view, request, item, self.scan_budget, |found| self.add(found, &mut head, tail))?;
        }
        tail.sorted = Some(Arc::new(sorted));
        Ok(head)
    }

    /// Loads the next item into `head` if it fits, and otherwise measures it for `tail`.
    fn add(
        &mut self,
        found: &ScanItem<'_>,
        head: &mut RangeResult,
        tail: &mut RangeTail,
    ) -> Result<(), StorageError> {
        let (in_memory, encoded) = tail.measure(found);
        if tail.items == 0 && in_memory <= self.paging.head_bytes {
            self.paging.head_bytes -= in_memory;
            if self.response_budget.take_bytes(in_memory) {
                head.items.push(found.to_item(tail.request.keys_only)?);
            }
            return Ok(());
        }
        tail.items += 1;
        tail.encoded_bytes += encoded;
        let page_bytes = in_memory.max(self.paging.page_bytes);
        if page_bytes > self.page_bytes {
            self.response_budget.take_bytes(page_bytes - self.page_bytes);
            self.page_bytes = page_bytes;
        }
        Ok(())
    }
}

impl RangeTail {
    /// Returns the sum of [`Paging::item_len`] over its items.
    pub fn encoded_bytes(&self) -> usize {
        self.encoded_bytes
    }

    /// Reads the next page, and returns it with the tail that then remains, if any.
    ///
    /// # Errors
    /// [`ReadError::Stopped`] if `scan_budget` stops the read, and [`ReadError::Storage`] if the storage fails.
    pub fn next_page(
        &self,
        scan_budget: &ScanBudget<'_>,
    ) -> Result<(Vec<KeyValue>, Option<Self>), ReadError> {
        let mut page = PageBuilder { items: Vec::new(), bytes: 0, rest: self.clone() };
        self.visit_unread(scan_budget, &mut |found| page.add(found))?;
        Ok(page.finish()?)
    }

    /// Visits the unread part of the range in the order of the response, until `visit` breaks.
    fn visit_unread(&self, scan_budget: &ScanBudget<'_>, visit: Visitor<'_>) -> Result<(), ReadError> {
        let request = &self.request;
        self.view.with(|view| {
            let Some(sorted) = &self.sorted else {
                return Source::walk(view, &request.keys, request.at, false, scan_budget, &mut *visit);
            };
            for item in sorted.iter().skip(sorted.len() - self.items) {
                if look_up(view, request, item, scan_budget, &mut *visit)?.is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Returns the bytes that `found` takes in memory and encoded, without loading its value.
    fn measure(&self, found: &ScanItem<'_>) -> (usize, usize) {
        let key = found.key.len();
        let value = if self.request.keys_only { 0 } else { found.value.len() };
        (key + value + ITEM_BYTES, (self.paging.item_len)(&found.header, key, value))
    }
}

/// Moves items from the front of a tail into a page.
struct PageBuilder {
    items: Vec<KeyValue>,
    /// Memory of the wanted items that were offered, including one that did not fit.
    bytes: usize,
    rest: RangeTail,
}

impl PageBuilder {
    /// Loads `found` if it is wanted and fits. Breaks once the page is full or the tail is empty.
    fn add(&mut self, found: &ScanItem<'_>) -> Result<ControlFlow<()>, StorageError> {
        let rest = &mut self.rest;
        if !is_wanted(&rest.request, found) {
            return Ok(ControlFlow::Continue(()));
        }

        // A page takes its first item whatever its size.
        let (in_memory, encoded) = rest.measure(found);
        self.bytes += in_memory;
        if self.bytes > rest.paging.page_bytes && !self.items.is_empty() {
            return Ok(ControlFlow::Break(()));
        }

        self.items.push(found.to_item(rest.request.keys_only)?);
        rest.items -= 1;
        rest.encoded_bytes -= encoded;
        Ok(if rest.items == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    /// Returns the page, and the tail that remains after it, if any.
    fn finish(self) -> Result<(Vec<KeyValue>, Option<RangeTail>), StorageError> {
        let Self { items, mut rest, .. } = self;
        let last = items.last().ok_or_else(vanished)?;
        rest.request.keys = rest.request.keys.after(&last.key);
        Ok((items, (rest.items > 0).then_some(rest)))
    }
}

fn is_wanted(request: &RangeRequest, found: &ScanItem<'_>) -> bool {
    request.revisions.matches(found.header.create_revision, found.header.mod_revision)
}

/// Visits `item`, which a keys-only read of `request` has found, with access to its value.
fn look_up<T>(
    view: &View<'_>,
    request: &RangeRequest,
    item: &KeyValue,
    scan_budget: &ScanBudget<'_>,
    visit: impl FnOnce(&ScanItem<'_>) -> Result<T, StorageError>,
) -> Result<T, ReadError> {
    scan_budget.count(item.key.len())?;
    let record = if request.keys_only {
        LazyRecord::loaded(item.record.clone(), bytes::Bytes::new())
    } else {
        let stored = history::stored_at(view, &item.key, request.at.unwrap_or(view.head.revision))?;
        LazyRecord::decode(&stored.ok_or_else(vanished)?)?
    };
    Ok(visit(&ScanItem {
        key: &item.key,
        author: &[],
        header: item.record.clone(),
        value: record.value(),
        entries: view,
    })?)
}

fn vanished() -> StorageError {
    StorageError::Database {
        action: "reading a range",
        reason: "a key has vanished from a pinned view".to_owned(),
    }
}
