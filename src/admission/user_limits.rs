//! Per-user limits on requests and bytes in flight.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::admission::overload::OverloadReporter;
use crate::admission::semaphore::{Permit, TrySemaphore};
use crate::error::{Error, RETRY_AFTER};
use crate::memory_budget::MemoryBudget;
use crate::overload_limit::LimitKind;

/// Number of tracked users at which idle ones are removed.
const PRUNE_THRESHOLD: usize = 1_024;

/// The per-user limits, and each user's current usage.
#[derive(Debug)]
pub(crate) struct UserLimits {
    max_requests: usize,
    pub(crate) max_bytes: usize,
    global_budget: Arc<MemoryBudget>,
    users: Mutex<HashMap<String, Arc<UserUsage>>>,
    overload: OverloadReporter,
}

#[derive(Debug)]
struct UserUsage {
    user: String,
    requests: Arc<TrySemaphore>,
    /// `None` if bytes are not limited.
    bytes: Option<Arc<MemoryBudget>>,
}

impl UserLimits {
    /// Returns `None` if both limits are zero, which means unlimited.
    pub(crate) fn new(
        max_requests: usize,
        max_bytes: usize,
        global_budget: &Arc<MemoryBudget>,
        overload: OverloadReporter,
    ) -> Option<Self> {
        let limits = || Self {
            max_requests,
            max_bytes,
            global_budget: Arc::clone(global_budget),
            users: Mutex::default(),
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
        let permit =
            usage.requests.try_acquire().map(|permit| UserPermit { _permit: permit, usage, bytes: 0 });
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
        let mut users = self.users.lock();
        if let Some(usage) = users.get(name) {
            return Arc::clone(usage);
        }
        if users.len() >= PRUNE_THRESHOLD {
            users.retain(|_, usage| Arc::strong_count(usage) > 1);
        }
        let bytes = (self.max_bytes > 0).then(|| self.global_budget.child(self.max_bytes));
        let requests = TrySemaphore::new(if self.max_requests == 0 { usize::MAX } else { self.max_requests });
        let usage = Arc::new(UserUsage { user: name.to_owned(), requests, bytes });
        users.insert(name.to_owned(), Arc::clone(&usage));
        usage
    }
}

/// A request's permit under its user's limits, released on drop.
#[derive(Debug)]
pub(crate) struct UserPermit {
    // Declared first so that it is released before `usage`, which may be removed once unreferenced.
    _permit: Permit,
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
