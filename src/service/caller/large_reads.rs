//! Ranges and read-only transactions of any size, whose items are read while the response is sent.
//!
//! All pages come from one pinned view, which keeps RocksDB from reclaiming what any client deletes meanwhile.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use kvorum_core::auth::{Principal, Request};
use kvorum_core::command::{Op, Txn, TxnOutcome};
use kvorum_core::error::Error;
use kvorum_core::keyspace::{KeyValue, RangeRequest, RangeResult};
use kvorum_mvcc::{ItemLen, Paging, PinnedView, RangeTail, ResponseBudget, ScanBudget, Store};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Caller;
use super::authorization::RECHECK_INTERVAL;
use super::reads::item_bytes;
use super::txn::{reads_one_key, reads_single_keys};
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::service::load::StreamSource;
use crate::service::validate::{check_range, check_txn};
use crate::store::MAX_PINNED_TIME;

/// Maximum size of the items that are loaded at once. A typical page of a list fits, and is scanned only once.
const HEAD_BYTES: usize = 1 << 20;
/// Maximum size of each further page.
const PAGE_BYTES: usize = 256 << 10;
/// Neither may take more than one part in this many of the memory budget.
const BUDGET_DIVISOR: usize = 16;

/// The items of a range that are read while the response is sent.
pub struct TailPages {
    /// Their encoded size.
    pub bytes: usize,
    /// Their pages, each of which is read when it is polled.
    ///
    /// The stream ends with [`Error::ReadTimeout`] at the client's deadline or after an hour, with [`Error::Auth`] if
    /// the permission is revoked, with [`Error::Compacted`] if the revision is compacted on a full disk, and with
    /// [`Error::Internal`] or [`Error::StorageCorrupt`] if the storage fails.
    pub pages: BoxStream<'static, Result<Vec<KeyValue>, Error>>,
}

/// The state that the tails of one response share.
struct StreamedResponse {
    caller: Caller,
    source: StreamSource,
    deadline: Deadline,
    /// What remains of each range, or why the response has been ended.
    unread: Mutex<Result<Vec<Option<RangeTail>>, Error>>,
    _finished: DropGuard,
}

impl StreamedResponse {
    async fn next_page(&self, index: usize) -> Result<Option<Vec<KeyValue>>, Error> {
        let Some(tail) = self.replace(index, None)? else { return Ok(None) };
        let node = &self.caller.service.node;
        let caller = self.caller.flow_key();
        let (page, rest) = node.scan(caller, self.deadline, move |_, budget| tail.next_page(budget)).await?;
        self.caller.service.stats.load.count_streamed(&self.source, item_bytes(&page));
        self.replace(index, rest).map(|_| Some(page))
    }

    fn replace(&self, index: usize, tail: Option<RangeTail>) -> Result<Option<RangeTail>, Error> {
        match &mut *self.unread.lock() {
            Ok(tails) => Ok(tails.get_mut(index).and_then(|unread| std::mem::replace(unread, tail))),
            Err(error) => Err(error.clone()),
        }
    }
}

impl Caller {
    /// Reads a range like [`Self::read`], but of a large one only the first items. `item_len` measures the others.
    /// The result's reservation covers their pages too, so it must be held until the last has been sent.
    ///
    /// # Errors
    /// As for [`Self::read`]. Only a sorted range can be too large, if its keys exceed the memory budget.
    pub async fn stream_range(
        &self,
        request: RangeRequest,
        item_len: ItemLen,
        consistency: Consistency,
    ) -> Result<(i64, RangeResult, Option<TailPages>), Error> {
        if reads_one_key(&request) || request.count_only {
            return self.read(request, consistency).await.map(|(revision, found)| (revision, found, None));
        }

        check_range(&request)?;
        let keys = request.keys.clone();
        let guard = self.begin_read(Request::Read(&keys), request.at, consistency).await?;

        // Read the first items from a pinned view, from which the tail is read later.
        let store = self.service.node.state_machine.clone();
        let paging = self.paging(item_len);
        let read = move |_: &Store, response_budget: &mut ResponseBudget, budget: &ScanBudget<'_>| {
            PinnedView::new(store.pinned_store())?.read(&request, paging, response_budget, budget)
        };
        let read = self.read_with_budget(guard.deadline, false, usize::MAX, read);
        let principal = guard.timer.principal.clone();
        let ((revision, head, tail), counted) =
            self.end_read(guard, read, |((_, head, _), _)| item_bytes(&head.items)).await?;

        let tail = tail.and_then(|tail| {
            let txn = Arc::new(Txn::from_op(Op::Range(RangeRequest::new(keys))));
            self.stream_tails(principal, txn, revision, vec![Some(tail)]).pop()?
        });
        Ok((revision, RangeResult { counted, ..head }, tail))
    }

    /// Executes a transaction like [`Self::txn`]. If it is read-only, its ranges are read as by
    /// [`Self::stream_range`], and their tails are returned in the order of execution.
    ///
    /// # Errors
    /// As for [`Self::txn`].
    pub async fn stream_txn(
        &self,
        txn: Txn,
        item_len: ItemLen,
        consistency: Consistency,
    ) -> Result<(i64, TxnOutcome, Vec<Option<TailPages>>), Error> {
        if !txn.is_read_only() {
            let (revision, outcome) = self.txn(txn, None, consistency).await?;
            return Ok((revision, outcome, Vec::new()));
        }

        check_txn(&txn, self.limits())?;
        self.service.stats.txns.increment();
        let is_point_read = reads_single_keys(&txn);
        let txn = Arc::new(txn);
        let requested = Arc::clone(&txn);
        let guard =
            self.begin_read(Request::Txn(&requested), requested.max_read_revision(), consistency).await?;

        // Read the first items from a pinned view, from which the tails are read later.
        let store = self.service.node.state_machine.clone();
        let paging = self.paging(item_len);
        let read = move |_: &Store, response_budget: &mut ResponseBudget, budget: &ScanBudget<'_>| {
            PinnedView::new(store.pinned_store())?.read_txn(&txn, paging, response_budget, budget)
        };
        let read = self.read_with_budget(guard.deadline, is_point_read, usize::MAX, read);
        let principal = guard.timer.principal.clone();
        let ((revision, outcome, tails), counted) =
            self.end_read(guard, read, |((_, outcome, _), _)| outcome.item_bytes(0)).await?;

        self.count_txn_reads(&requested, &outcome);
        Ok((
            revision,
            TxnOutcome { counted, ..outcome },
            self.stream_tails(principal, requested, revision, tails),
        ))
    }

    /// Turns the `tails` of `txn`, which has read `revision`, into streams.
    ///
    /// A task of their own releases the view when they must end, because the client may not be reading.
    fn stream_tails(
        &self,
        principal: Option<Principal>,
        txn: Arc<Txn>,
        revision: i64,
        tails: Vec<Option<RangeTail>>,
    ) -> Vec<Option<TailPages>> {
        let sizes: Vec<_> = tails.iter().map(|tail| tail.as_ref().map(RangeTail::encoded_bytes)).collect();
        if sizes.iter().all(Option::is_none) {
            return sizes.iter().map(|_| None).collect();
        }

        // The streams share the unread tails. Dropping the last of them ends the task below.
        let deadline = Deadline::after(self.client_timeout.unwrap_or(Duration::MAX).min(MAX_PINNED_TIME));
        let source = self.load_source(principal.as_ref()).stream(Request::Txn(&txn));
        let caller = self.for_stream_of(principal);
        let finished = CancellationToken::new();
        let unread = Mutex::new(Ok(tails));
        let guard = finished.clone().drop_guard();
        let response =
            Arc::new(StreamedResponse { caller: caller.clone(), source, deadline, unread, _finished: guard });

        // If the view expires or the permission is revoked, the error replaces the tails.
        let weak = Arc::downgrade(&response);
        self.service.node.runtime.spawn(finished.run_until_cancelled_owned(async move {
            let expired = async { Err(caller.view_expired(revision, deadline).await) };
            let ended = caller.until_revoked(Request::Txn(&txn), expired).await;
            if let Some(response) = weak.upgrade() {
                *response.unread.lock() = ended;
            }
        }));

        let pages = |index| {
            let next = move |response: Arc<StreamedResponse>| async move {
                Ok(response.next_page(index).await?.map(|page| (page, response)))
            };
            stream::try_unfold(Arc::clone(&response), next).boxed()
        };
        (0..)
            .zip(sizes)
            .map(|(index, bytes)| Some(TailPages { bytes: bytes?, pages: pages(index) }))
            .collect()
    }

    /// Waits until a view of `revision` has reached its `deadline`, or keeps a full disk from being freed.
    async fn view_expired(&self, revision: i64, deadline: Deadline) -> Error {
        let node = &self.service.node;
        let pinned_at = tokio::time::Instant::now();
        while !deadline.has_passed() {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if node.state_machine.must_unpin(revision, pinned_at.elapsed()) {
                let oldest = node.state_machine.mvcc().compacted_revision();
                return Error::Compacted { requested: revision, oldest };
            }
        }
        Error::ReadTimeout(deadline.timeout)
    }

    fn paging(&self, item_len: ItemLen) -> Paging {
        let max = self.memory_budget().capacity() / BUDGET_DIVISOR;
        Paging { head_bytes: HEAD_BYTES.min(max), page_bytes: PAGE_BYTES.min(max), item_len }
    }
}
