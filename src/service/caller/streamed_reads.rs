//! Ranges and read-only transactions of any size, whose items are read while the response is sent.
//!
//! A read is authorized once, after its view has been pinned: later pages hold nothing newer.

use std::sync::Arc;

use futures_util::{Stream, stream};

use super::Caller;
use super::reads::item_bytes;
use super::txn::{reads_one_key, reads_single_keys};
use crate::auth::Request;
use crate::command::{Txn, TxnOutcome};
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::keyspace::{KeyValue, RangeRequest, RangeResult};
use crate::mvcc::{ItemLen, Paging, PinnedView, RangeTail, ResponseBudget, ScanBudget, Store};
use crate::service::validate::{check_range, check_txn};
use crate::store::MAX_PINNED_TIME;

/// Maximum size of the items that are loaded at once. A typical page of a list fits, and is scanned only once.
const HEAD_BYTES: usize = 1 << 20;
/// Maximum size of each further page.
const PAGE_BYTES: usize = 256 << 10;
/// Neither may take more than one part in this many of the memory budget.
const BUDGET_DIVISOR: usize = 16;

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
    ) -> Result<(i64, RangeResult, Option<RangeTail>), Error> {
        if reads_one_key(&request) || request.count_only {
            return self.read(request, consistency).await.map(|(revision, found)| (revision, found, None));
        }
        check_range(&request)?;
        let keys = request.keys.clone();
        let guard = self.begin_read(Request::Read(&keys), consistency).await?;
        let (store, paging) = (self.service.node.state_machine.clone(), self.paging(item_len));
        let read = move |_: &Store, response_budget: &mut ResponseBudget, budget: &ScanBudget<'_>| {
            PinnedView::new(store.pinned_store())?.read(&request, paging, response_budget, budget)
        };
        let read = self.read_with_budget(guard.deadline, false, usize::MAX, read).await;
        let ((revision, head, tail), counted) =
            self.end_read(guard, read, |((_, head, _), _)| item_bytes(&head.items)).await?;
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
    ) -> Result<(i64, TxnOutcome, Vec<Option<RangeTail>>), Error> {
        if !txn.is_read_only() {
            let (revision, outcome) = self.txn(txn, None, consistency).await?;
            return Ok((revision, outcome, Vec::new()));
        }
        check_txn(&txn, self.limits())?;
        self.service.stats.txns.increment();
        let (inline, txn) = (reads_single_keys(&txn), Arc::new(txn));
        let requested = Arc::clone(&txn);
        let guard = self.begin_read(Request::Txn(&requested), consistency).await?;
        let (store, paging) = (self.service.node.state_machine.clone(), self.paging(item_len));
        let read = move |_: &Store, response_budget: &mut ResponseBudget, budget: &ScanBudget<'_>| {
            PinnedView::new(store.pinned_store())?.read_txn(&txn, paging, response_budget, budget)
        };
        let read = self.read_with_budget(guard.deadline, inline, usize::MAX, read).await;
        let ((revision, outcome, tails), counted) =
            self.end_read(guard, read, |((_, outcome, _), _)| outcome.item_bytes(0)).await?;
        self.count_txn_reads(&requested, &outcome);
        Ok((revision, TxnOutcome { counted, ..outcome }, tails))
    }

    /// Returns the pages of `tail`, each of which is read when it is polled.
    ///
    /// The stream ends with [`Error::ReadTimeout`] if the client has not read it within an hour, and with
    /// [`Error::Internal`] or [`Error::StorageCorrupt`] if the storage fails.
    pub fn pages(&self, tail: RangeTail) -> impl Stream<Item = Result<Vec<KeyValue>, Error>> + Send + use<> {
        let (service, flow_key, deadline) =
            (Arc::clone(&self.service), self.flow_key(), Deadline::after(MAX_PINNED_TIME));
        stream::try_unfold((service, Some(tail)), move |(service, tail)| async move {
            let Some(tail) = tail else { return Ok(None) };
            if deadline.has_passed() {
                return Err(Error::ReadTimeout(deadline.timeout));
            }
            let (page, tail) =
                service.node.scan(flow_key, deadline, move |_, budget| tail.next_page(budget)).await?;
            Ok(Some((page, (service, tail))))
        })
    }

    fn paging(&self, item_len: ItemLen) -> Paging {
        let max = self.memory_budget().capacity() / BUDGET_DIVISOR;
        Paging { head_bytes: HEAD_BYTES.min(max), page_bytes: PAGE_BYTES.min(max), item_len }
    }
}
