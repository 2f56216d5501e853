//! Reads: confirm first if the caller wants the latest, then read the local state.

use super::Caller;
use crate::auth::Request;
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::mvcc::{Lookup, Meter, Page, RangeQuery, Readable, Store};

impl Caller {
    /// Reads one key, now or at the revision `at`.
    ///
    /// # Errors
    /// When that is not allowed, the revision can't be read, or no leader confirms in time.
    pub async fn get(&self, key: &[u8], at: Option<i64>, consistency: Consistency) -> Result<Lookup, Error> {
        let request = Request::ReadKey(key);
        let reading = self.begin_read(request, consistency).await?;
        let found = self.service.node.store.store().get(key, at);
        self.end_read(request, &reading).await?;
        found.map_err(|error| self.service.node.why_not_read(error))
    }

    /// The revision of the data, which then has every write that was acknowledged
    /// before the call if `consistency` demands that.
    ///
    /// # Errors
    /// When no leader confirms in time.
    pub async fn revision_as_of(&self, consistency: Consistency) -> Result<i64, Error> {
        self.look(Request::Look, consistency, self.deadline()).await?;
        Ok(self.service.node.revision())
    }

    /// Reads one page of a range.
    ///
    /// # Errors
    /// When that is not allowed, the revision can't be read, or no leader confirms in time.
    pub async fn range(&self, query: RangeQuery, consistency: Consistency) -> Result<Page, Error> {
        let keys = query.keys();
        let reading = self.begin_read(Request::Read(&keys), consistency).await?;
        let page = self
            .service
            .node
            .scan(self.holder(), reading.deadline, move |store, meter| store.range(&query, meter))
            .await?;
        self.end_read(Request::Read(&keys), &reading).await?;
        Ok(page)
    }

    /// The same as far as it can be read, if a part of the range is damaged here.
    ///
    /// # Errors
    /// As [`range`](Self::range), for all but damage.
    pub async fn readable(&self, query: RangeQuery, consistency: Consistency) -> Result<Readable, Error> {
        let keys = query.keys();
        let reading = self.begin_read(Request::Read(&keys), consistency).await?;
        let read = move |store: &Store, meter: &Meter<'_>| store.readable(&query, meter);
        let readable = self.service.node.scan(self.holder(), reading.deadline, read).await?;
        self.end_read(Request::Read(&keys), &reading).await?;
        if let Readable::Page { damage: Some(damage), .. } | Readable::Gap { damage, .. } = &readable {
            self.service.node.store.note_damage(damage);
        }
        Ok(readable)
    }
}
