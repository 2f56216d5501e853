//! Reads: confirm first if the caller wants the latest, then read the local state.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::caller::Caller;
use super::consistency::Consistency;
use super::counters::RequestCounters;
use super::handle::Service;
use super::view::RETRY_AFTER;
use crate::access::Request;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::inflight::Holder;
use crate::mutants::Mutant;
use crate::mvcc::{Lookup, Meter, Page, RangeQuery, ReadError, Readable, Store};
use crate::openraft_network::forward::ForwardError;

/// The key by which it is found out whether anything can be read; it need not be there.
const PROBED_KEY: &[u8] = b"health";

impl Caller {
    /// Reads one key, now or at the revision `at`.
    ///
    /// # Errors
    /// When that is not allowed, the revision can't be read, or no leader confirms in time.
    pub async fn get(&self, key: &[u8], at: Option<i64>, consistency: Consistency) -> Result<Lookup, Error> {
        let request = Request::ReadKey(key);
        let reading = self.begin_read(request, consistency).await?;
        let found = self.service.store.store().get(key, at);
        self.end_read(request, &reading).await?;
        found.map_err(|error| self.service.why_not_read(error))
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
        let readable = self.service.scan(self.holder(), reading.deadline, read).await?;
        self.end_read(Request::Read(&keys), &reading).await?;
        if let Readable::Page { damage: Some(damage), .. } | Readable::Gap { damage, .. } = &readable {
            self.service.store.note_damage(damage);
        }
        Ok(readable)
    }
}

impl Service {
    /// Whether this node can read its data at all.
    ///
    /// # Errors
    /// Its trouble with its storage.
    pub fn can_read(&self) -> Result<(), Error> {
        let found = self.store.store().get(PROBED_KEY, None);
        found.map(drop).map_err(|error| self.why_not_read(error))
    }

    /// The answer to a read that failed; damage that it has met is taken note of.
    pub(super) fn why_not_read(&self, error: ReadError) -> Error {
        if let ReadError::Storage(error) = &error {
            self.store.note_damage(error);
        }
        error.into_answer(self.node_id())
    }

    /// Runs a read that may take thousands of keys from disk: not on a thread that serves
    /// others, few at a time, and not past the deadline or for a caller that is gone. It may
    /// be begun anew; see [`super::scans`].
    pub(super) async fn scan<T: Send + 'static>(
        &self,
        asker: Holder,
        deadline: Deadline,
        read: impl Fn(&Store, &Meter<'_>) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let store = self.store.clone();
        let read = move |meter: &Meter<'_>| read(&store.store(), meter);
        let scanned = self.scans.run(&self.runtime, asker, Arc::new(read));
        match tokio::time::timeout_at(deadline.at, scanned).await {
            Ok(Ok(found)) => found.map_err(|error| self.why_not_read(error)),
            Ok(Err(error)) => Err(Error::Internal { node: self.node_id(), reason: error.to_string() }),
            Err(_) => Err(Error::ReadTimeout(deadline.patience)),
        }
    }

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
        let applied = self.store.applied_index();
        if applied.load(Ordering::Acquire) >= index {
            return Ok(());
        }
        let mut progress = self.store.watch_applied();
        let reached = progress.wait_for(|applied| *applied >= index);
        match tokio::time::timeout_at(deadline.at, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.state_machine_stopped()),
            Err(_) => Err(self.too_late(deadline)),
        }
    }

    /// The answer to a read whose time is up: with the reason, if this node is known to serve none.
    fn too_late(&self, deadline: Deadline) -> Error {
        match self.readiness.trouble() {
            Some(reason) => Error::Unavailable { reason, retry_after: RETRY_AFTER },
            None => Error::ReadTimeout(deadline.patience),
        }
    }

    pub(super) fn state_machine_stopped(&self) -> Error {
        Error::Internal { node: self.node_id(), reason: "the state machine stopped".to_owned() }
    }
}
