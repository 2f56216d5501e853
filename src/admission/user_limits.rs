//! The shares of users in what may be in flight.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::admission::overload::Refusals;
use crate::admission::semaphore::{Permit, Pool};
use crate::error::{Error, RETRY_AFTER};
use crate::limit::Bound;
use crate::memory_budget::InflightBytes;

/// Users from whose number on those who ask for nothing are forgotten.
const MANY_USERS: usize = 1_024;

/// The limits of each user, and who uses how much of them.
#[derive(Debug)]
pub(crate) struct Shares {
    max_requests: usize,
    pub(crate) max_bytes: usize,
    all: Arc<InflightBytes>,
    users: Mutex<HashMap<String, Arc<Share>>>,
    refusals: Refusals,
}

#[derive(Debug)]
struct Share {
    user: String,
    requests: Arc<Pool>,
    /// `None` without a bound.
    bytes: Option<Arc<InflightBytes>>,
}

impl Shares {
    /// `None` if both bounds are zero, which is none.
    pub(crate) fn new(
        max_requests: usize,
        max_bytes: usize,
        all: &Arc<InflightBytes>,
        refusals: Refusals,
    ) -> Option<Self> {
        let shares =
            || Self { max_requests, max_bytes, all: Arc::clone(all), users: Mutex::default(), refusals };
        (max_requests > 0 || max_bytes > 0).then(shares)
    }

    /// A place for a request of the user `name` that holds `bytes`.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when there is none.
    pub(crate) fn enter(&self, name: &str, bytes: usize) -> Result<UserPermit, Error> {
        let share = self.share(name);
        let place = share.requests.take().map(|place| UserPermit { _place: place, share, bytes: 0 });
        let place = place.and_then(|mut place| place.holds(bytes).then_some(place));
        place.ok_or_else(|| self.refuse(name))
    }

    /// That the user has too much in flight.
    pub(crate) fn refuse(&self, name: &str) -> Error {
        let reason = format!(
            "the user {name:?} has too many requests in flight, or they hold too much \
             (max_user_inflight_requests, max_user_inflight_bytes)"
        );
        self.refusals.because(Bound::User, None, reason, RETRY_AFTER)
    }

    fn share(&self, name: &str) -> Arc<Share> {
        let mut users = self.users.lock();
        if let Some(share) = users.get(name) {
            return Arc::clone(share);
        }
        if users.len() >= MANY_USERS {
            users.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let bytes = (self.max_bytes > 0).then(|| self.all.part(self.max_bytes));
        let requests = Pool::new(if self.max_requests == 0 { usize::MAX } else { self.max_requests });
        let share = Arc::new(Share { user: name.to_owned(), requests, bytes });
        users.insert(name.to_owned(), Arc::clone(&share));
        share
    }
}

/// The place of one request among those of its user, given back when dropped.
#[derive(Debug)]
pub(crate) struct UserPermit {
    // Before the share, which may be forgotten once nobody has it.
    _place: Permit,
    share: Arc<Share>,
    bytes: usize,
}

impl UserPermit {
    /// Whether the request may hold `bytes` in all.
    pub(crate) fn holds(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        // The front has counted them among those of all.
        let fits = more == 0 || self.share.bytes.as_ref().is_none_or(|own| own.take_alone(more));
        if fits {
            self.bytes += more;
        }
        fits
    }

    /// Gives its bytes back.
    pub(crate) fn release(&mut self) {
        if let Some(own) = &self.share.bytes {
            own.leave_alone(std::mem::take(&mut self.bytes));
        }
    }

    /// The name of the user.
    pub(crate) fn user(&self) -> &str {
        &self.share.user
    }

    /// The user's bytes, if they have a bound.
    pub(crate) fn inflight(&self) -> Option<Arc<InflightBytes>> {
        self.share.bytes.clone()
    }
}

impl Drop for UserPermit {
    fn drop(&mut self) {
        self.release();
    }
}
