//! The plan of an undo, which is a read of all keys that it covers.

use std::cell::Cell;
use std::time::Instant;

use kvorum_core::auth::{Principal, Request};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_core::memory_budget::{JSON_PERCENT, ResponseReservation};
use kvorum_mvcc::{ResponseBudget, ScanBudget, Store};

use super::Caller;
use crate::consensus::consistency::Consistency;
use crate::service::undo_plan::{UndoPage, UndoPlanner, UndoQuery};

impl Caller {
    /// Plans one page of an undo. Returns it with the reservation for it and its JSON.
    ///
    /// # Errors
    /// As for [`Self::get`], [`Error::Invalid`] if the revisions are out of order, and [`Error::Overloaded`] if no
    /// memory becomes free.
    pub async fn undo_plan(
        &self,
        query: UndoQuery,
        consistency: Consistency,
    ) -> Result<(UndoPage, ResponseReservation), Error> {
        let keys = query.keys.clone();
        let latest = query.since.max(query.until.max(query.revision).unwrap_or(0));
        let mut guard = self.begin_read(Request::Read(&keys), Some(latest), consistency).await?;
        // Pages are long by design, and would displace the slow requests that the operator is investigating.
        guard.timer.discard();

        // Pin the revisions before reading the auth store, so that nothing written after a revocation is revealed.
        let current = self.service.node.revision();
        if latest > current {
            return Err(Error::FutureRevision { requested: latest, current });
        }
        let revision = query.revision.unwrap_or(current);
        let until = query.until.unwrap_or(revision);
        if query.since > until || until > revision {
            return Err(Error::Invalid("since, until and revision must be in ascending order".to_owned()));
        }

        let state_machine = self.service.node.state_machine.clone();
        let principal = guard.timer.principal.clone().unwrap_or(Principal::Anonymous);
        let read = move |store: &Store, response_budget: &mut ResponseBudget, budget: &ScanBudget<'_>| {
            let auth_store = state_machine.auth_store_arc();
            let may_read = |keys: &KeyRange| auth_store.authorize_read(&principal, keys).is_none();
            let is_lease_alive =
                |lease: i64| state_machine.leases().remaining(lease, Instant::now()).is_some();
            let planner = UndoPlanner {
                store,
                budget,
                query: &query,
                until,
                revision,
                may_read: &may_read,
                is_lease_alive: &is_lease_alive,
                work: Cell::new(0),
            };
            let page = planner.plan(response_budget);
            response_budget.reserve_copy(JSON_PERCENT);
            page
        };
        let read = self.read_with_budget(guard.deadline, false, usize::MAX, read);
        self.end_read(guard, read, |(page, _)| page.bytes).await
    }
}
