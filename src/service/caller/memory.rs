//! Memory for the responses to reads. A read that gets none waits for it within its deadline.
//!
//! It holds only its request while it waits, and so runs again afterwards, at a later revision.

use std::sync::Arc;

use kvorum_core::auth::Request;
use kvorum_core::error::Error;
use kvorum_core::memory_budget::{MemoryBudget, Reservation, ResponseReservation, UNCOUNTED_RESPONSE_BYTES};
use kvorum_core::overload_limit::LimitKind;
use kvorum_mvcc::{ReadError, ResponseBudget, ScanBudget, Store};
use parking_lot::Mutex;

use super::Caller;
use super::authorization::RECHECK_INTERVAL;
use crate::deadline::Deadline;

/// The least that a read of unknown size waits for. Most responses need no more, however large they are.
const MIN_RETRY_BYTES: usize = 2 << 20;

impl Caller {
    /// Returns the memory budget to which its responses are charged.
    pub fn memory_budget(&self) -> Arc<MemoryBudget> {
        let own = self.tracked.as_ref().and_then(|tracked| tracked.user_budget());
        own.unwrap_or_else(|| self.service.admission.memory_of(self.flow_key()))
    }

    /// Charges `bytes` more of a request body to the user's in-flight limit.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the user exceeds that limit.
    pub fn record_upload(&self, bytes: usize) -> Result<(), Error> {
        let recorded = self
            .tracked
            .as_ref()
            .and_then(|tracked| Some(tracked.record_upload(&self.known_principal()?, bytes)));
        recorded.unwrap_or(Ok(()))
    }

    /// Returns the maximum size of a page of a listing. With its JSON, it leaves room for a user's other requests.
    pub fn max_page_bytes(&self) -> usize {
        match self.limits().max_user_inflight_bytes {
            0 => self.limits().max_page_bytes,
            per_user => self.limits().max_page_bytes.min(per_user / 8),
        }
    }

    /// Reserves `bytes` for `request`, or the whole budget if that is less. It must hold no other memory.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if they do not become free within the read's deadline, and [`Error::Auth`] if the
    /// request is no longer authorized while it waits.
    pub async fn reserve_for_read(&self, request: Request<'_>, bytes: usize) -> Result<Reservation, Error> {
        // A request that waits is in flight.
        self.record_upload(0)?;
        let budget = self.memory_budget();
        let bytes = bytes.min(budget.capacity());
        let deadline = self.read_deadline(self.deadline());
        self.until_revoked(request, self.wait_for_memory(&budget, bytes, deadline)).await
    }

    /// Like [`Self::reserve_for_read`], for a listing of leases, users or roles that takes about `bytes` to build and
    /// to send. A small one reserves nothing, and so never waits.
    ///
    /// # Errors
    /// As for [`Self::reserve_for_read`].
    pub async fn reserve_listing(&self, bytes: usize) -> Result<ResponseReservation, Error> {
        if bytes <= UNCOUNTED_RESPONSE_BYTES {
            return Ok(ResponseReservation::default());
        }
        Ok(self.reserve_for_read(Request::ClusterInfo, bytes).await?.into())
    }

    /// Runs `read`, which returns the response to `request` and its size in bytes, and reserves that much.
    ///
    /// # Errors
    /// Those of `read`, [`Error::ResponseTooLarge`] if the response exceeds the memory budget, and
    /// [`Error::Overloaded`] if the memory does not become free within the read's deadline.
    pub async fn build_response<T, E: From<Error>, Read: Future<Output = Result<(T, usize), E>>>(
        &self,
        request: Request<'_>,
        read: impl Fn() -> Read,
    ) -> Result<(T, ResponseReservation), E> {
        let mut waited = None;
        let mut deadline = None;
        loop {
            let (response, bytes) = read().await?;
            if bytes <= UNCOUNTED_RESPONSE_BYTES {
                return Ok((response, ResponseReservation::default()));
            }

            let budget = self.memory_budget();
            let mut reservation = waited.take().unwrap_or_else(|| budget.reserve());
            if reservation.grow_in_order(bytes.saturating_sub(reservation.bytes())) {
                return Ok((response, reservation.into()));
            }

            // Hold no memory while waiting for more. The response is built again afterwards.
            drop((response, reservation));
            let deadline = *deadline.get_or_insert_with(|| self.read_deadline(self.deadline()));
            let wait = self.wait_for_memory(&budget, bytes, deadline);
            waited = Some(self.until_revoked(request, wait).await?);
        }
    }

    /// Runs `read` as a point read or as a scan. Returns its result, and the reservation for what
    /// it has charged to its response budget.
    ///
    /// # Errors
    /// Those of `read`, [`Error::ResponseTooLarge`] if it charges more than `max_bytes` or than the memory budget
    /// has, and [`Error::Overloaded`] or [`Error::ReadTimeout`] if the deadline passes.
    pub(super) async fn read_with_budget<T: Send + 'static>(
        &self,
        deadline: Deadline,
        is_point_read: bool,
        max_bytes: usize,
        read: impl Fn(&Store, &mut ResponseBudget, &ScanBudget<'_>) -> Result<T, ReadError>
        + Send
        + Sync
        + 'static,
    ) -> Result<(T, ResponseReservation), Error> {
        let memory = self.memory_budget();
        let read = Arc::new(read);
        let mut reservation = memory.reserve();
        loop {
            let budget = ResponseBudget::tracked(max_bytes, reservation);
            let (result, budget) = if is_point_read {
                self.read_points(deadline, budget, &read).await?
            } else {
                self.read_by_scan(deadline, budget, &read, &memory).await?
            };

            if budget.used_more_than(max_bytes) {
                return Err(Error::ResponseTooLarge { limit: max_bytes });
            }
            let Some(needed) = budget.denied_bytes() else { return Ok((result, budget.into_reservation())) };

            // The budget had too little memory. Release what the read holds, wait for more, and read again.
            drop((result, budget));
            // The read stopped where it was denied, so it may need much more. Asking for most of the budget would
            // wait for an idle node, and leave nothing for writes.
            let estimate = needed.saturating_mul(2).max(MIN_RETRY_BYTES).min(memory.capacity() / 2);
            reservation = Box::pin(self.wait_for_memory(&memory, estimate.max(needed), deadline)).await?;
        }
    }

    /// Runs a read as a scan, which is given up if this caller's use of `memory` starves others.
    async fn read_by_scan<T: Send + 'static>(
        &self,
        deadline: Deadline,
        budget: ResponseBudget,
        read: &Arc<
            impl Fn(&Store, &mut ResponseBudget, &ScanBudget<'_>) -> Result<T, ReadError> + Send + Sync + 'static,
        >,
        memory: &MemoryBudget,
    ) -> Result<(T, ResponseBudget), Error> {
        let read = Arc::clone(read);
        let slot = Mutex::new(budget);
        let scan = move |store: &Store, scan_budget: &ScanBudget<'_>| {
            // A scan may start over, and keeps its reservation if it does.
            let mut budget = slot.lock();
            budget.restart();
            let result = read(store, &mut budget, scan_budget)?;
            Ok((result, std::mem::replace(&mut *budget, ResponseBudget::new(0))))
        };

        tokio::select! {
            biased;
            scanned = Box::pin(self.service.node.scan(self.flow_key(), deadline, scan)) => scanned,
            () = starves_others(memory) => Err(self.memory_error()),
        }
    }

    /// Runs a read of a few keys, inline if it need not wait for the disk.
    async fn read_points<T: Send + 'static>(
        &self,
        deadline: Deadline,
        mut budget: ResponseBudget,
        read: &Arc<
            impl Fn(&Store, &mut ResponseBudget, &ScanBudget<'_>) -> Result<T, ReadError> + Send + Sync + 'static,
        >,
    ) -> Result<(T, ResponseBudget), Error> {
        let read = Arc::clone(read);
        let attempt = move |store: &Store, budget: &mut ResponseBudget| {
            // An earlier attempt may have charged some keys before it missed the cache.
            budget.restart();
            read(store, budget, &ScanBudget::unlimited())
        };

        let node = &self.service.node;
        if let Some(found) = node.try_read_inline(|store| attempt(store, &mut budget)) {
            return Ok((found?, budget));
        }
        let read = move |store: &Store| Ok((attempt(store, &mut budget)?, budget));
        Box::pin(node.read_from_disk(self.flow_key(), deadline, read)).await
    }

    async fn wait_for_memory(
        &self,
        budget: &Arc<MemoryBudget>,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<Reservation, Error> {
        if bytes > budget.capacity() {
            return Err(Error::ResponseTooLarge { limit: budget.capacity() });
        }
        tokio::time::timeout_at(deadline.at, budget.acquire(bytes)).await.map_err(|_| {
            let own = self.tracked.as_ref().and_then(|tracked| tracked.user_limit_error(bytes));
            own.unwrap_or_else(|| self.memory_error())
        })
    }

    /// Returns the error for a response that does not fit in the memory budget: for now, or never if it has an
    /// `exceeded_limit`.
    pub fn response_memory_error(&self, exceeded_limit: Option<usize>) -> Error {
        exceeded_limit.map_or_else(|| self.memory_error(), |limit| Error::ResponseTooLarge { limit })
    }

    /// Returns the error for a request that does not fit in the memory budget.
    pub fn memory_error(&self) -> Error {
        self.service.admission.overload.reject(LimitKind::InflightBytes)
    }
}

/// Waits until the slow requests that hold memory in `budget` must give way.
async fn starves_others(budget: &MemoryBudget) {
    loop {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        if budget.must_give_way() {
            return;
        }
    }
}
