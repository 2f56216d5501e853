//! The places of simple calls: as many are carried out at a time, and as many wait besides.
//!
//! A few simple calls may wait for hours for what others do. Such a call is told how to say so
//! ([`Waiting`]); from then on it takes no place from those that are only being carried out.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

use super::connection::Connection;
use super::refusals::{stopped, too_many};
use crate::edge::inflight::{SPARE_REQUESTS, take};
use crate::edge::pool::Permit;
use crate::edge::visits::Visit;

/// The places, and how many are taken.
#[derive(Debug)]
pub(super) struct Places {
    inflight: AtomicUsize,
    waiting: AtomicUsize,
    /// The most of either kind.
    max: usize,
}

impl Places {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { inflight: AtomicUsize::new(0), waiting: AtomicUsize::new(0), max })
    }

    /// Simple calls in flight that do not wait.
    pub(super) fn inflight(&self) -> usize {
        self.inflight.load(Ordering::Relaxed)
    }

    /// Calls that wait for what others do.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }
}

/// The kind of place that a simple call has.
#[derive(Debug)]
enum Standing {
    InFlight,
    /// The call also has a place among those of its connection, if that has a bound.
    Waiting {
        _lasting: Option<Permit>,
    },
    /// The call has ended.
    Nowhere,
}

/// A simple call's place, until [`Self::leave`].
#[derive(Debug)]
pub(super) struct RequestPermit {
    of: Arc<Places>,
    standing: Mutex<Standing>,
}

impl RequestPermit {
    /// Takes a place in flight, if there is one.
    pub(super) fn take(places: &Arc<Places>) -> Option<Arc<Self>> {
        Self::take_of(places, places.max)
    }

    /// The same for a call that others live by, for which some places are left over.
    pub(super) fn take_spare(places: &Arc<Places>) -> Option<Arc<Self>> {
        Self::take_of(places, places.max.saturating_add(SPARE_REQUESTS))
    }

    fn take_of(places: &Arc<Places>, max: usize) -> Option<Arc<Self>> {
        let place = || Self { of: Arc::clone(places), standing: Mutex::new(Standing::InFlight) };
        take(&places.inflight, 1, max).then(|| Arc::new(place()))
    }

    /// Waits instead of being in flight.
    ///
    /// # Errors
    /// When there is no room for that.
    fn wait(&self, connection: Option<&Connection>) -> Result<(), Status> {
        let mut standing = self.standing.lock();
        if matches!(*standing, Standing::InFlight) {
            let lasting = connection.map(Connection::last).transpose()?;
            if !take(&self.of.waiting, 1, self.of.max) {
                return Err(too_many());
            }
            self.of.inflight.fetch_sub(1, Ordering::Relaxed);
            *standing = Standing::Waiting { _lasting: lasting };
        }
        Ok(())
    }

    /// Gives the place back, for the call has ended.
    pub(super) fn leave(&self) {
        let taken = match std::mem::replace(&mut *self.standing.lock(), Standing::Nowhere) {
            Standing::InFlight => &self.of.inflight,
            Standing::Waiting { .. } => &self.of.waiting,
            Standing::Nowhere => return,
        };
        taken.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The means by which a call that may wait says that it does; an extension of its request.
#[derive(Debug, Clone)]
pub(super) struct Waiting {
    pub(super) place: Arc<RequestPermit>,
    pub(super) connection: Option<Connection>,
    /// Turns true when the node stops.
    pub(super) closed: watch::Receiver<bool>,
    /// The user's place, if users have bounds.
    pub(super) visit: Option<Arc<Visit>>,
}

impl Waiting {
    /// Gives the call's place to others, for one among those that wait.
    ///
    /// # Errors
    /// When too many wait, or the node stops.
    pub(super) fn begin(&self) -> Result<(), Status> {
        if *self.closed.borrow() {
            return Err(stopped());
        }
        self.place.wait(self.connection.as_ref())?;
        if let Some(visit) = &self.visit {
            visit.wait();
        }
        Ok(())
    }

    /// Waits until the node stops, which calls that wait must not hold up.
    pub(super) async fn closed(mut self) {
        // The sender lives as long as the gate; a gate that is gone has closed too.
        let _ = self.closed.wait_for(|closed| *closed).await;
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn who_waits_takes_no_place_in_flight_and_there_is_a_bound_for_both() {
        let (places, closed) = (Places::new(2), watch::Sender::new(false));
        let connection = Connection::default();
        let call = || {
            let place = RequestPermit::take(&places)?;
            Some(Waiting {
                place,
                connection: Some(connection.clone()),
                closed: closed.subscribe(),
                visit: None,
            })
        };
        let standing = || (places.inflight(), places.waiting());
        let waiters = [call().unwrap(), call().unwrap()];
        assert!(call().is_none());
        for waiter in &waiters {
            waiter.begin().unwrap();
            waiter.begin().unwrap();
        }
        assert_eq!(standing(), (0, 2));
        let third = call().unwrap();
        assert_eq!(third.begin().unwrap_err().code(), Code::ResourceExhausted);
        assert_eq!(standing(), (1, 2));
        for ended in waiters.iter().chain([&third]) {
            ended.place.leave();
        }
        assert_eq!(standing(), (0, 0));
        // The call may end before it says that it waits.
        third.begin().unwrap();
        assert_eq!(standing(), (0, 0));
        closed.send_replace(true);
        assert_eq!(third.begin().unwrap_err().message(), "etcdserver: server stopped");
    }
}
