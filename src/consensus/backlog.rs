//! The backlog: writes that wait for their outcome on this node, and how long another one would wait.

mod permits;

pub(super) mod latency_estimate;

use std::time::Duration;

use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use self::latency_estimate::Pace;
use self::permits::{NoPlace, WritePlaces};
use crate::admission::overload::Refusals;
use crate::error::Error;
use crate::limit::Bound;

/// The writes that wait.
pub(crate) struct Backlog {
    refusals: Refusals,
    /// Writes that came through this node.
    own: WritePlaces,
    /// Writes that other nodes have handed to this one, apart so that neither takes the places of the other.
    forwarded: WritePlaces,
    pace: Pace,
}

impl Backlog {
    /// An empty one, for `most` writes of this node and as many of other nodes.
    pub(super) fn new(refusals: Refusals, most: usize) -> Self {
        let [own, forwarded] = [most; 2].map(WritePlaces::new);
        Self { refusals, own, forwarded, pace: Pace::new(Instant::now()) }
    }

    /// Counts a write of this node's among them, until what this gives is dropped.
    ///
    /// # Errors
    /// When there are too many, or the node is stopping.
    pub(crate) fn add_own(&self) -> Result<SemaphorePermit<'_>, Error> {
        self.own.take(1).map_err(|reason| match reason {
            NoPlace::Taken => self.refusals.by(Bound::Backlog),
            NoPlace::Stopping => self.stopping(),
        })
    }

    /// The same for writes that another node has handed to this one. That node tries again, so that no call
    /// counts as refused here.
    pub(super) fn add_forwarded(&self, writes: usize) -> Result<SemaphorePermit<'_>, Error> {
        self.forwarded.take(u32::try_from(writes).unwrap_or(u32::MAX)).map_err(|reason| match reason {
            NoPlace::Taken => Error::overloaded(self.refusals.node, Bound::Backlog),
            NoPlace::Stopping => self.stopping(),
        })
    }

    fn stopping(&self) -> Error {
        Error::unavailable(format!("node {} is stopping", self.refusals.node))
    }

    pub(crate) fn len(&self) -> usize {
        self.own.taken() + self.forwarded.taken()
    }

    /// Counts writes that were answered.
    pub(crate) fn count_answered(&self, writes: usize) {
        self.pace.count(writes);
    }

    /// How long a write waits that comes now; `None` if nobody can tell. `leaders` is how many leaders there
    /// have been.
    pub(super) fn expected_wait(&self, leaders: u64) -> Option<Duration> {
        self.pace.expected(self.len(), leaders, Instant::now())
    }

    /// Waits until all are answered, but no longer than `patience`. New ones are refused from now on.
    pub(super) async fn finish(&self, patience: Duration) {
        tokio::join!(self.own.finish(patience), self.forwarded.finish(patience));
    }
}
