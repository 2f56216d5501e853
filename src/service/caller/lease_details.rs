//! Lists leases with their remaining TTL and their first key, one page at a time.
//!
//! The cost of a lease does not grow with its number of keys. A lease is listed only if the caller may read all of
//! them (I13).

use bytes::Bytes;
use futures_util::future::try_join_all;
use kvorum_api::MIGRATION_LEASE;
use kvorum_config::RequestClass;
use kvorum_core::auth::{AuthStore, Principal, Request};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_core::memory_budget::ResponseReservation;
use kvorum_mvcc::{ReadError, ResponseBudget, ScanBudget, Store};

use super::Caller;
use crate::consensus::consistency::Consistency;

/// Maximum number of leases that one page examines.
const LEASES_PER_PAGE: usize = 1_000;
/// Maximum number of leases whose TTL is requested from the leader at once. Its rounds have a size limit, and other
/// clients share them.
const TTLS_PER_ROUND: usize = 100;

/// A lease in a [`LeasePage`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseDetail {
    /// The lease's id.
    pub id: i64,
    /// Remaining TTL in seconds, as a lower bound.
    pub ttl: i64,
    /// Granted TTL in seconds.
    pub granted_ttl: i64,
    /// The first of its keys in key order, if it has any.
    pub first_key: Option<Bytes>,
}

/// One page of the live leases.
#[derive(Debug)]
pub struct LeasePage {
    /// The store's revision.
    pub revision: i64,
    /// The leases, ordered by id. There may be none although another page follows.
    pub leases: Vec<LeaseDetail>,
    /// The id after which the next page starts, or `None` if this is the last.
    pub next: Option<i64>,
    /// Whether a lease was omitted because the caller may not read one of its keys.
    pub is_incomplete: bool,
    /// The keys' reservation in the memory budget.
    pub reservation: ResponseReservation,
}

/// The part of a page that is read from the store.
#[derive(Default)]
struct StoredPage {
    /// The id and first key of each lease.
    leases: Vec<(i64, Option<Bytes>)>,
    next: Option<i64>,
    is_incomplete: bool,
}

impl Caller {
    /// Returns the first page of the leases whose id is greater than `after`.
    ///
    /// # Errors
    /// [`Error::Auth`] unless the caller is authenticated, [`Error::Unavailable`] or [`Error::ReadTimeout`] if no
    /// leader confirms the read in time, and [`Error::Overloaded`] if the caller has too many scans or no memory
    /// becomes free.
    pub async fn lease_details(&self, after: i64, consistency: Consistency) -> Result<LeasePage, Error> {
        let request = Request::ClusterInfo;
        let deadline = self.verify_pending_password(self.deadline()).await?;
        self.catch_up_and_authorize(request, consistency, deadline).await?;
        let principal = self.authorize_until(deadline, request).await?;
        let _permit = self.admit(RequestClass::Ranges, &principal)?;

        let state_machine = self.service.node.state_machine.clone();
        let max_bytes = self.max_page_bytes();
        let read = move |store: &Store, response_budget: &mut ResponseBudget, budget: &ScanBudget<'_>| {
            let auth_store = state_machine.auth_store_arc();
            let reader = PageReader { store, budget, auth_store: &auth_store, principal: &principal };
            reader.read(after, max_bytes, response_budget)
        };
        let reading = self.read_with_budget(self.read_deadline(deadline), false, usize::MAX, read);
        let (stored, reservation) = self.until_revoked(request, reading).await?;

        // A lease that has ended since it was read has no TTL, and is left out.
        let deadline = self.deadline();
        let mut leases = Vec::new();
        for round in stored.leases.chunks(TTLS_PER_ROUND) {
            let lookups = round.iter().map(|(id, _)| self.remaining_ttl(*id, consistency, deadline));
            for ((id, first_key), remaining) in round.iter().zip(try_join_all(lookups).await?) {
                let Some((lease, ttl)) = remaining else { continue };
                leases.push(LeaseDetail {
                    id: *id,
                    ttl,
                    granted_ttl: lease.ttl,
                    first_key: first_key.clone(),
                });
            }
        }

        let StoredPage { next, is_incomplete, .. } = stored;
        Ok(LeasePage { revision: self.service.node.revision(), leases, next, is_incomplete, reservation })
    }
}

/// Reads a page on behalf of `principal`.
struct PageReader<'a, 'b> {
    store: &'a Store,
    budget: &'a ScanBudget<'b>,
    auth_store: &'a AuthStore,
    principal: &'a Principal,
}

impl PageReader<'_, '_> {
    /// Reads the leases that follow `after`, until the page is full or takes `max_bytes`.
    fn read(
        &self,
        after: i64,
        max_bytes: usize,
        response_budget: &mut ResponseBudget,
    ) -> Result<StoredPage, ReadError> {
        let stored = self.store.leases(after, LEASES_PER_PAGE)?;
        let next = stored.get(LEASES_PER_PAGE - 1).map(|last| last.id);
        let mut page = StoredPage { next, ..StoredPage::default() };

        let mut page_bytes = 0;
        for lease in stored.iter().filter(|lease| !lease.ending && lease.id != MIGRATION_LEASE) {
            let first_key = self.store.first_lease_key(lease.id, &[])?;
            let bytes = size_of::<LeaseDetail>() + first_key.as_ref().map_or(0, Bytes::len);
            self.budget.count(bytes)?;
            if let Some(key) = &first_key
                && !self.may_read(lease.id, key)?
            {
                page.is_incomplete = true;
                continue;
            }

            page.leases.push((lease.id, first_key));
            page_bytes += bytes;
            if !response_budget.take_bytes(bytes) || page_bytes >= max_bytes {
                page.next = Some(lease.id);
                break;
            }
        }
        Ok(page)
    }

    /// Returns whether the caller may read all keys of the lease `id`, and `first_key` even if that has just left it.
    fn may_read(&self, id: i64, first_key: &Bytes) -> Result<bool, ReadError> {
        if self.auth_store.authorize_read(self.principal, &KeyRange::One(first_key.clone())).is_some() {
            return Ok(false);
        }

        let mut attached = |lease, from: &Bytes| -> Result<_, ReadError> {
            self.budget.count(from.len())?;
            Ok(self.store.first_lease_key(lease, from)?)
        };
        Ok(self.auth_store.authorize(self.principal, Request::LeaseKeys(id), &mut attached)?.is_none())
    }
}
