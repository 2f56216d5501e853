//! Simple calls that may wait for hours for what others do: for a lock, or for leadership.
//!
//! Such a call is told how to say so ([`Waiting`]). From then on it takes no place from those that are only
//! being carried out; as many may wait besides.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

use super::connection::Connection;
use crate::admission::controller::Gate;
use crate::admission::request_tracker::Visit;
use crate::admission::semaphore::Permit;
use crate::grpc_status::{stopped, too_many};
use crate::limit::Bound;

/// The place of a call that may wait.
#[derive(Debug)]
pub(in crate::etcd_api) enum Standing {
    /// A stranger's has none.
    InFlight { _place: Option<Permit> },
    /// The call also has a place among those of its connection, if that has a bound.
    Waiting { _place: Permit, _lasting: Option<Permit> },
}

/// The means by which a call that may wait says that it does.
#[derive(Clone)]
pub(in crate::etcd_api) struct Waiting {
    /// Gone once the call has ended.
    pub(in crate::etcd_api) standing: Weak<Mutex<Standing>>,
    pub(in crate::etcd_api) gate: Arc<Gate>,
    pub(in crate::etcd_api) connection: Option<Connection>,
    /// Turns true when the node stops.
    pub(in crate::etcd_api) closed: watch::Receiver<bool>,
    /// The user's place, if users have bounds.
    pub(in crate::etcd_api) visit: Option<Arc<Visit>>,
}

impl Waiting {
    /// Gives the call's place to others, for one among those that wait.
    ///
    /// # Errors
    /// When too many wait, or the node stops.
    pub(in crate::etcd_api) fn begin(&self) -> Result<(), Status> {
        if *self.closed.borrow() {
            return Err(stopped());
        }
        if let Some(standing) = self.standing.upgrade()
            && let standing @ Standing::InFlight { .. } = &mut *standing.lock()
        {
            let Gate { waiting, refusals, .. } = &*self.gate;
            let lasting = self.connection.as_ref().map(|connection| connection.last(refusals)).transpose()?;
            let Some(place) = waiting.take() else {
                refusals.count(Bound::Waiting, None);
                return Err(too_many(Bound::Waiting));
            };
            *standing = Standing::Waiting { _place: place, _lasting: lasting };
        }
        if let Some(visit) = &self.visit {
            visit.wait();
        }
        Ok(())
    }

    /// Waits until the node stops, which calls that wait must not hold up.
    pub(in crate::etcd_api) async fn closed(mut self) {
        // The sender lives as long as the interceptor; one that is gone has closed too.
        let _ = self.closed.wait_for(|closed| *closed).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::controller::Api;
    use crate::memory_budget::InflightBytes;

    #[test]
    fn who_waits_takes_no_place_in_flight_and_there_is_a_bound_for_both() {
        let (gate, closed) =
            (crate::etcd_api::tests::gate(2, &InflightBytes::new(1)), watch::Sender::new(false));
        let call = || {
            let place = gate.admit(Api::Etcd, "POST", "/v3lockpb.Lock/Lock").ok()?;
            let standing = Arc::new(Mutex::new(Standing::InFlight { _place: Some(place) }));
            let waiting = Waiting {
                standing: Arc::downgrade(&standing),
                gate: Arc::clone(&gate),
                connection: Some(Connection::default()),
                closed: closed.subscribe(),
                visit: None,
            };
            Some((standing, waiting))
        };
        let taken = || (gate.requests(Api::Etcd).taken(), gate.waiting.taken());
        let waiters = [call().unwrap(), call().unwrap()];
        assert!(call().is_none());
        for (_, waiter) in &waiters {
            waiter.begin().unwrap();
            waiter.begin().unwrap();
        }
        assert_eq!(taken(), (0, 2));
        let (standing, third) = call().unwrap();
        assert_eq!(third.begin().unwrap_err().metadata().get("kvorum-limit").unwrap(), "lock_waiters");
        assert_eq!(taken(), (1, 2));
        drop((waiters, standing));
        assert_eq!(taken(), (0, 0));
        // The call may end before it says that it waits.
        third.begin().unwrap();
        assert_eq!(taken(), (0, 0));
        closed.send_replace(true);
        assert_eq!(third.begin().unwrap_err().message(), "etcdserver: server stopped");
    }
}
