//! Charges callers for their watchers, and for the revisions that are queued for them or being sent.
//!
//! The limits of the queues do not bound the latter, because every session may hold one revision and one message.

use std::sync::{Arc, Weak};

use kvorum_core::keyspace::KeyRange;
use kvorum_core::memory_budget::{FairShareBudget, FlowKey, MemoryBudget, PerFlow, Reservation};
use kvorum_mvcc::RevisionEvents;
use parking_lot::Mutex;

use super::{CreateWatchError, WatchOptions};

/// Bytes of keys per watcher that the limit on the number of watchers covers.
const UNCOUNTED_KEY_BYTES: usize = 128;

/// The node's budgets for watchers.
pub(super) struct Budgets {
    max_watchers: usize,
    watchers: FairShareBudget,
    keys: FairShareBudget,
    revisions: FairShareBudget,
    accounts: PerFlow<Account>,
}

impl Budgets {
    pub(super) fn new(&WatchOptions { max_watchers, key_bytes, retained_bytes, .. }: &WatchOptions) -> Self {
        let [watchers, keys, revisions] =
            [max_watchers, key_bytes, retained_bytes].map(FairShareBudget::with_reserve);
        Self { max_watchers, watchers, keys, revisions, accounts: PerFlow::default() }
    }

    /// Charges `caller` for a watcher of `keys`, until the result is dropped.
    pub(super) fn charge_watcher(
        &self,
        caller: FlowKey,
        keys: &KeyRange,
    ) -> Result<[Reservation; 2], CreateWatchError> {
        let end = if let KeyRange::Between { end, .. } = keys { end.len() } else { 0 };
        let bytes = (keys.start().len() + end).saturating_sub(UNCOUNTED_KEY_BYTES);
        Ok([
            self.watchers
                .try_reserve(caller, 1)
                .ok_or(CreateWatchError::TooMany { limit: self.max_watchers })?,
            self.keys.try_reserve(caller, bytes).ok_or(CreateWatchError::KeysTooLarge)?,
        ])
    }

    pub(super) fn account_of(&self, caller: FlowKey) -> Arc<Account> {
        self.accounts.get(caller, || Account::new(caller, self.revisions.share_of(caller)))
    }

    pub(super) fn charged_bytes(&self) -> usize {
        self.keys.total().reserved() + self.revisions.total().reserved()
    }
}

/// The account of one caller. Each of its sessions holds one reference.
pub(super) struct Account {
    pub(super) caller: FlowKey,
    memory: Arc<MemoryBudget>,
    /// The last revision and its charge. A revision goes to all of its sessions in a row, and so is charged once.
    last: Mutex<(Weak<RevisionEvents>, Weak<Reservation>)>,
}

impl Account {
    fn new(caller: FlowKey, memory: Arc<MemoryBudget>) -> Arc<Self> {
        Arc::new(Self { caller, memory, last: Mutex::default() })
    }

    /// Charges the `size` bytes of `events` until the result is dropped. Returns `None` if they do not fit.
    pub(super) fn charge(&self, events: &Arc<RevisionEvents>, size: usize) -> Option<Arc<Reservation>> {
        let mut last = self.last.lock();
        if let Some(charge) = last.1.upgrade()
            && last.0.as_ptr() == Arc::as_ptr(events)
        {
            return Some(charge);
        }
        let charge = Arc::new(self.reserve(size)?);
        *last = (Arc::downgrade(events), Arc::downgrade(&charge));
        Some(charge)
    }

    /// Returns whether a revision of `size` bytes would fit.
    pub(super) fn has_capacity(&self, size: usize) -> bool {
        self.reserve(size).is_some()
    }

    fn reserve(&self, size: usize) -> Option<Reservation> {
        let mut reservation = self.memory.reserve();
        reservation.grow(size.min(self.memory.capacity())).then_some(reservation)
    }
}
