//! Reads: confirm first if the caller wants the latest, then read the local state.

use std::sync::atomic::Ordering;

use super::caller::Caller;
use super::consistency::Consistency;
use super::counters::RequestCounters;
use super::handle::Service;
use crate::access::Request;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::mutants::Mutant;
use crate::mvcc::{Lookup, Meter, Page, RangeQuery, Readable, Store};
use crate::openraft_network::forward::ForwardError;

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
        Ok(self.service.revision())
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

impl Service {
    /// Waits until the local state is as recent as `consistency` demands.
    pub(super) async fn wait_for(&self, consistency: Consistency, deadline: Deadline) -> Result<(), Error> {
        match consistency {
            Consistency::Linearizable | Consistency::Lease if Mutant::ReadWithoutIndex.is_awake() => Ok(()),
            Consistency::Local => {
                RequestCounters::add(&self.counters.reads_local);
                self.readiness.refuse_if_removed()
            }
            Consistency::Linearizable | Consistency::Lease => {
                RequestCounters::add(&self.counters.reads_linearizable);
                // Confirming has no effect, so an attempt whose fate is unknown
                // may be repeated, unlike a write's.
                let confirm = || async {
                    self.read_index.get().await.map_err(|error| match error {
                        ForwardError::Unknown(reason) => ForwardError::Unavailable(reason),
                        other @ (ForwardError::NotLeader { .. }
                        | ForwardError::NotMember
                        | ForwardError::Unavailable(_)) => other,
                    })
                };
                let confirmed = tokio::time::timeout_at(deadline.at, self.on_leader(deadline, confirm)).await;
                let index = confirmed.unwrap_or_else(|_| Err(self.too_late(deadline)))?;
                self.wait_applied(index, deadline).await
            }
        }
    }

    /// Waits until this node has applied the log entry at `index`.
    pub(super) async fn wait_applied(&self, index: u64, deadline: Deadline) -> Result<(), Error> {
        let applied = self.node.store.applied_index();
        if applied.load(Ordering::Acquire) >= index {
            return Ok(());
        }
        let mut progress = self.node.store.watch_applied();
        let reached = progress.wait_for(|applied| *applied >= index);
        match tokio::time::timeout_at(deadline.at, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.node.state_machine_stopped()),
            Err(_) => Err(self.too_late(deadline)),
        }
    }

    /// The answer to a read whose time is up: with the reason, if this node is known to serve none.
    fn too_late(&self, deadline: Deadline) -> Error {
        match self.readiness.trouble() {
            Some(reason) => Error::unavailable(reason),
            None => Error::ReadTimeout(deadline.patience),
        }
    }
}
