//! One watcher's events of a revision that is too large for memory, read from disk as its client receives them.

use std::fmt;
use std::sync::Arc;

use kvorum_core::auth::AuthError;
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{LargeRevision, ReadError, RevisionEvents};

use super::WatchEvent;
use super::hub::Hub;
use super::metrics::count;
use super::watcher::Watcher;
use crate::tasks::Handle;

/// Returns why the client may no longer read these keys, if so.
type Authorize = dyn Fn(&KeyRange) -> Option<AuthError> + Send + Sync;

/// A cursor over those events. A clone continues independently from the same position.
#[derive(Clone)]
pub struct EventPages {
    hub: Arc<Hub>,
    watcher: Arc<Watcher>,
    revision: Arc<LargeRevision>,
    /// The first page that has not been read.
    next: usize,
    /// The events that have been read to find out whether any follow those returned last.
    lookahead: Vec<WatchEvent>,
    /// Whether the events count as delivered in the metrics.
    is_counted: bool,
    authorize: Option<Arc<Authorize>>,
}

impl EventPages {
    pub(super) fn new(hub: Arc<Hub>, watcher: Arc<Watcher>, revision: Arc<LargeRevision>) -> Self {
        Self { hub, watcher, revision, next: 0, lookahead: Vec::new(), is_counted: true, authorize: None }
    }

    /// Makes each page fail if `authorize` returns a denial for the watcher's keys.
    pub fn authorize_with(
        &mut self,
        authorize: impl Fn(&KeyRange) -> Option<AuthError> + Send + Sync + 'static,
    ) {
        self.authorize = Some(Arc::new(authorize));
    }

    /// Returns whether the watcher accepts a revision in several messages.
    pub fn allows_fragments(&self) -> bool {
        self.watcher.fragment
    }

    /// Returns the sum of `size` over the remaining events, for which it reads them all.
    ///
    /// # Errors
    /// As for [`Self::next`].
    pub async fn measure(&self, size: impl Fn(&WatchEvent) -> usize) -> Result<usize, Error> {
        let mut pages = Self { is_counted: false, ..self.clone() };
        let mut total = 0;
        while let Some((events, _)) = pages.next().await? {
            total += events.iter().map(&size).sum::<usize>();
        }
        Ok(total)
    }

    /// Returns the next events, at least one, and whether more follow. Returns `None` if there are none.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the storage fails, the client has taken too long, or its permission is revoked. The
    /// stream must then end, and the client resumes before this revision.
    ///
    /// # Cancel safety
    /// Not cancel safe.
    pub async fn next(&mut self) -> Result<Option<(Vec<WatchEvent>, bool)>, Error> {
        let events =
            if self.lookahead.is_empty() { self.read().await? } else { std::mem::take(&mut self.lookahead) };
        self.lookahead = self.read().await?;
        if self.is_counted {
            count(&self.hub.counters.events, events.len());
        }
        Ok((!events.is_empty()).then_some((events, !self.lookahead.is_empty())))
    }

    /// Returns the events of the next page that has any for the watcher.
    async fn read(&mut self) -> Result<Vec<WatchEvent>, Error> {
        let with_previous = self.watcher.with_previous(self.revision.revision());
        while let Some(number) = self.revision.next_page(self.next, &self.watcher.keys) {
            let page = self.read_page(number, with_previous).await.map_err(|reason| {
                let revision = self.revision.revision();
                Error::unavailable(format!(
                    "the events of revision {revision} cannot be read: {reason}; watch again"
                ))
            })?;
            self.next = number + 1;
            let wanted = page.events.iter().enumerate().filter(|(_, event)| self.watcher.wants_event(event));
            let events: Vec<_> = wanted
                .map(|(index, _)| WatchEvent { source: Arc::clone(&page), index, with_previous })
                .collect();
            if !events.is_empty() {
                return Ok(events);
            }
        }
        self.next = usize::MAX;
        Ok(Vec::new())
    }

    async fn read_page(&self, number: usize, with_previous: bool) -> Result<Arc<RevisionEvents>, String> {
        if let Some(denial) = self.authorize.as_ref().and_then(|authorize| authorize(&self.watcher.keys)) {
            return Err(denial.to_string());
        }

        let revision = Arc::clone(&self.revision);
        let runtime = Handle::current();
        let caller = self.watcher.queue.caller();
        let read = self
            .hub
            .page_reads
            .run(&runtime, caller, move |_| revision.read_page(number, with_previous))
            .await;

        let page = read.map_err(|error| format!("reading the events was interrupted: {error}"))?;
        page.map_err(|error| match error {
            ReadError::Storage(error) => {
                self.hub.history.record_failure(&error);
                error.to_string()
            }
            ReadError::Compacted { .. } | ReadError::FutureRevision { .. } | ReadError::Stopped => {
                "the client has taken too long".to_owned()
            }
        })
    }
}

impl fmt::Debug for EventPages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EventPages").field("revision", &self.revision.revision()).finish_non_exhaustive()
    }
}
