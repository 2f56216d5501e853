//! Key and range reads. A linearizable read waits for the read index, then reads the local state.

use super::Caller;
use crate::auth::Request;
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::mvcc::{KeyValue, Lookup, Page, RangeQuery, SalvagedRange, ScanBudget, Store};

/// Returns the bytes of keys and values in `items`.
pub(super) fn item_bytes(items: &[KeyValue]) -> usize {
    items.iter().map(|item| item.key.len() + item.record.value.len()).sum()
}

impl Caller {
    /// Reads one key, at the current revision or at `at`.
    ///
    /// # Errors
    /// [`Error::Auth`] if permission is denied, [`Error::Compacted`] or [`Error::FutureRevision`] if the
    /// revision cannot be read, [`Error::Unavailable`] or [`Error::ReadTimeout`] if no leader confirms the
    /// read in time.
    pub async fn get(&self, key: &[u8], at: Option<i64>, consistency: Consistency) -> Result<Lookup, Error> {
        let guard = self.begin_read(Request::ReadKey(key), consistency).await?;
        let found = self
            .service
            .node
            .state_machine
            .mvcc()
            .get(key, at)
            .map_err(|error| self.service.node.read_error(error));
        self.end_read(guard, found, |found| {
            found.record.as_ref().map_or(0, |record| key.len() + record.value.len())
        })
        .await
    }

    /// Returns the store revision. If `consistency` is linearizable, it covers every write acknowledged
    /// before the call.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::ReadTimeout`] if no leader confirms the read in time.
    pub async fn revision_as_of(&self, consistency: Consistency) -> Result<i64, Error> {
        self.catch_up_and_authorize(Request::ClusterInfo, consistency, self.deadline()).await?;
        Ok(self.service.node.revision())
    }

    /// Reads one page of a range.
    ///
    /// # Errors
    /// See [`Self::get`].
    pub async fn range(&self, query: RangeQuery, consistency: Consistency) -> Result<Page, Error> {
        let keys = query.keys();
        let guard = self.begin_read(Request::Read(&keys), consistency).await?;
        let page = self
            .service
            .node
            .scan(self.flow_key(), guard.deadline, move |store, budget| store.range(&query, budget))
            .await;
        self.end_read(guard, page, |page| item_bytes(&page.items)).await
    }

    /// Reads one page of a range, skipping the parts that are corrupt on this node.
    ///
    /// # Errors
    /// See [`range`](Self::range), except that corruption is not an error.
    pub async fn range_skipping_corrupt(
        &self,
        query: RangeQuery,
        consistency: Consistency,
    ) -> Result<SalvagedRange, Error> {
        let keys = query.keys();
        let guard = self.begin_read(Request::Read(&keys), consistency).await?;
        let read =
            move |store: &Store, budget: &ScanBudget<'_>| store.range_skipping_corruption(&query, budget);
        let readable = self.service.node.scan(self.flow_key(), guard.deadline, read).await;
        let size = |readable: &_| {
            if let SalvagedRange::Page { page, .. } = readable { item_bytes(&page.items) } else { 0 }
        };
        let readable = self.end_read(guard, readable, size).await?;
        if let SalvagedRange::Page { corruption: Some(corruption), .. }
        | SalvagedRange::Gap { corruption, .. } = &readable
        {
            self.service.node.state_machine.record_corruption(corruption);
        }
        Ok(readable)
    }
}
