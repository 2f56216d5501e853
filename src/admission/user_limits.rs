//! Per-user limits on requests and bytes in flight.

use std::sync::Arc;

use kvorum_core::error::{Error, RETRY_AFTER};
use kvorum_core::memory_budget::{FairShareBudget, FlowKey, MemoryBudget, PerFlow};
use kvorum_core::overload_limit::LimitKind;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::admission::overload::OverloadReporter;

/// The per-user limits, and each user's current usage.
#[derive(Debug)]
pub(crate) struct UserLimits {
    max_requests: usize,
    pub(crate) max_bytes: usize,
    memory: FairShareBudget,
    users: PerFlow<UserUsage>,
    /// Kept apart from `users`, because responses hold memory after their permits are released.
    budgets: PerFlow<MemoryBudget>,
    overload: OverloadReporter,
}

#[derive(Debug)]
struct UserUsage {
    user: String,
    requests: Arc<Semaphore>,
    /// `None` if bytes are not limited.
    bytes: Option<Arc<MemoryBudget>>,
}

impl UserLimits {
    /// Returns `None` if both limits are zero, which means unlimited.
    pub(crate) fn new(
        max_requests: usize,
        max_bytes: usize,
        memory: &FairShareBudget,
        overload: OverloadReporter,
    ) -> Option<Self> {
        let limits = || Self {
            max_requests,
            max_bytes,
            memory: memory.clone(),
            users: PerFlow::default(),
            budgets: PerFlow::default(),
            overload,
        };
        (max_requests > 0 || max_bytes > 0).then(limits)
    }

    /// Acquires a permit for a request of `bytes` from the user `name`.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the user is at either limit.
    pub(crate) fn acquire(&self, name: &str, bytes: usize) -> Result<UserPermit, Error> {
        let usage = self.usage(name);
        let permit = Arc::clone(&usage.requests).try_acquire_owned().ok();
        let permit = permit.map(|permit| UserPermit { _permit: permit, usage, bytes: 0 });
        let permit = permit.and_then(|mut permit| permit.grow_to(bytes).then_some(permit));
        permit.ok_or_else(|| self.reject(name))
    }

    /// Counts a rejection and returns the error for a user that is at its limit.
    pub(crate) fn reject(&self, name: &str) -> Error {
        let reason = format!(
            "user {name:?} has too many requests or bytes in flight (max_user_inflight_requests, \
             max_user_inflight_bytes)"
        );
        self.overload.reject_with(LimitKind::UserInflight, None, reason, RETRY_AFTER)
    }

    fn usage(&self, name: &str) -> Arc<UserUsage> {
        let flow_key = FlowKey::user(name);
        self.users.get(flow_key, || {
            let create = || self.memory.share_of(flow_key).child(self.max_bytes);
            let bytes = (self.max_bytes > 0).then(|| self.budgets.get(flow_key, create));
            let max_requests = if self.max_requests == 0 { usize::MAX } else { self.max_requests };
            let requests = Arc::new(Semaphore::new(max_requests.min(Semaphore::MAX_PERMITS)));
            Arc::new(UserUsage { user: name.to_owned(), requests, bytes })
        })
    }
}

/// A request's permit under its user's limits, released on drop.
#[derive(Debug)]
pub(crate) struct UserPermit {
    // Declared first so that it is released before `usage`, which may be removed once unreferenced.
    _permit: OwnedSemaphorePermit,
    usage: Arc<UserUsage>,
    bytes: usize,
}

impl UserPermit {
    /// Grows the reservation to `bytes` in total. Returns whether they fit.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        // The API server has already counted these bytes against the global budget.
        let fits = more == 0 || self.usage.bytes.as_ref().is_none_or(|budget| budget.reserve_local(more));
        if fits {
            self.bytes += more;
        }
        fits
    }

    /// Releases the reserved bytes.
    pub(crate) fn release(&mut self) {
        if let Some(budget) = &self.usage.bytes {
            budget.release_local(std::mem::take(&mut self.bytes));
        }
    }

    /// Returns the user name.
    pub(crate) fn user(&self) -> &str {
        &self.usage.user
    }

    /// Returns the user's memory budget, if bytes are limited.
    pub(crate) fn budget(&self) -> Option<Arc<MemoryBudget>> {
        self.usage.bytes.clone()
    }
}

impl Drop for UserPermit {
    fn drop(&mut self) {
        self.release();
    }
}
