//! Long-running unary requests, which may wait for hours for a lock or an election.
//!
//! Such a request gets a [`WaitHandle`] with which it declares that it is blocked. It then releases its
//! in-flight permit and takes one from a separate pool of the same size.

use std::sync::{Arc, Weak};

use kvorum_core::grpc_status::{stopped, too_many_requests};
use kvorum_core::memory_budget::{FlowKey, Reservation};
use kvorum_core::overload_limit::LimitKind;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tonic::Status;

use super::connection::Connection;
use super::request_body::RequestBytes;
use crate::admission::controller::AdmissionController;
use crate::admission::request_tracker::TrackedRequest;

/// The permits held by a request that may block.
#[derive(Debug)]
pub(in crate::etcd_api) enum WaitState {
    /// Executing. An unauthenticated request has no permit.
    InFlight { _permit: Option<Reservation>, body: Option<RequestBytes> },
    /// Blocked. It also holds a per-connection permit, if its connection has a limit.
    Blocked { _permit: Reservation, _connection_permit: Option<OwnedSemaphorePermit> },
}

/// The handle with which a request declares that it is blocked.
#[derive(Clone)]
pub(in crate::etcd_api) struct WaitHandle {
    /// Dropped when the request ends.
    pub(in crate::etcd_api) state: Weak<Mutex<WaitState>>,
    pub(in crate::etcd_api) admission: Arc<AdmissionController>,
    pub(in crate::etcd_api) connection: Option<Connection>,
    /// Becomes `true` when the node stops.
    pub(in crate::etcd_api) closed: watch::Receiver<bool>,
    /// Holds the per-user permit, if per-user limits are set.
    pub(in crate::etcd_api) tracked: Option<Arc<TrackedRequest>>,
}

impl WaitHandle {
    /// Exchanges the request's in-flight permit and memory for a waiting permit of `caller`.
    ///
    /// # Errors
    /// `ResourceExhausted` if too many requests are waiting, `Unavailable` if the node is stopping.
    pub(in crate::etcd_api) fn begin(&self, caller: FlowKey) -> Result<(), Status> {
        if *self.closed.borrow() {
            return Err(stopped());
        }

        if let Some(state) = self.state.upgrade()
            && let state @ WaitState::InFlight { .. } = &mut *state.lock()
        {
            let AdmissionController { waiting, overload, .. } = &*self.admission;
            let connection_permit = match &self.connection {
                Some(connection) => Some(connection.acquire_long_running(overload)?),
                None => None,
            };
            let Some(permit) = waiting.try_reserve(caller, 1) else {
                overload.record(LimitKind::LockWaiters, None);
                return Err(too_many_requests(LimitKind::LockWaiters));
            };

            // Release the old resources only now that both new permits are held.
            if let WaitState::InFlight { body: Some(body), .. } = state {
                body.release();
            }
            *state = WaitState::Blocked { _permit: permit, _connection_permit: connection_permit };
        }

        if let Some(tracked) = &self.tracked {
            tracked.mark_blocked();
        }
        Ok(())
    }

    /// Waits until the node stops. Blocked requests must not delay shutdown.
    pub(in crate::etcd_api) async fn closed(mut self) {
        // The sender lives as long as the interceptor, so a dropped sender also means closed.
        let _ = self.closed.wait_for(|closed| *closed).await;
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::memory_budget::MemoryBudget;

    use super::*;
    use crate::admission::controller::Api;

    #[test]
    fn blocked_request_swaps_inflight_permit_for_waiting_permit() {
        let (admission, closed) =
            (crate::etcd_api::tests::admission(2, &MemoryBudget::new(1)), watch::Sender::new(false));
        let start_request = || {
            let permit =
                admission.admit_headers(Api::Etcd, FlowKey::default(), "POST", "/v3lockpb.Lock/Lock").ok()?;
            let state = Arc::new(Mutex::new(WaitState::InFlight { _permit: Some(permit), body: None }));
            let waiting = WaitHandle {
                state: Arc::downgrade(&state),
                admission: Arc::clone(&admission),
                connection: Some(Connection::default()),
                closed: closed.subscribe(),
                tracked: None,
            };
            Some((state, waiting))
        };
        let in_use = || (admission.requests(Api::Etcd).in_use(), admission.waiting.total().reserved());
        let waiters = [start_request().unwrap(), start_request().unwrap()];
        assert!(start_request().is_none());
        for (_, waiter) in &waiters {
            waiter.begin(FlowKey::default()).unwrap();
            waiter.begin(FlowKey::default()).unwrap();
        }
        assert_eq!(in_use(), (0, 2));
        let (state, third) = start_request().unwrap();
        assert_eq!(
            third.begin(FlowKey::default()).unwrap_err().metadata().get("kvorum-limit").unwrap(),
            "lock_waiters"
        );
        assert_eq!(in_use(), (1, 2));
        drop((waiters, state));
        assert_eq!(in_use(), (0, 0));
        // The request may end before it declares that it is blocked.
        third.begin(FlowKey::default()).unwrap();
        assert_eq!(in_use(), (0, 0));
        closed.send_replace(true);
        assert_eq!(third.begin(FlowKey::default()).unwrap_err().message(), "etcdserver: server stopped");
    }
}
