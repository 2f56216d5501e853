//! The load that callers bring, and who is refused when it is too much.
//!
//! Every call that is work takes a [`CallPermit`] for as long as it is carried out, whichever front it came
//! through. Four things keep callers from each other's load, and none needs a lock that all share:
//!
//! 1. Each kind of calls has places that no other kind can take, and a caller who has most of them gets no
//!    more ([`places`]).
//! 2. A write that would be answered after its caller has gone is refused at once (`consensus/backlog/pace.rs`).
//! 3. Callers take turns where few are served at a time ([`Line`]).
//! 4. The configuration may say how often somebody calls ([`rates`]).
//!
//! Fronts refuse blindly, for they know no more of a caller than its address; here the user and the request
//! are known. Some room is always left for calls that others live by: renewals have a queue of their own,
//! health and metrics take no place, and ends of leases, deletions and changes of the members have some
//! places more in the fronts and a kind of their own here. A stream that has begun to answer can't be refused
//! any more (`Caller::lasting`).

mod line;
mod places;
mod rates;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

pub(crate) use self::line::{Line, Turn};
pub(crate) use self::places::CallPermit;
use self::places::{NoPlace, Places};
use self::rates::{Rates, TooFast};
use super::inflight::{Holder, InflightBytes, SharedBytes};
use crate::NodeId;
use crate::access::Author;
use crate::config::{CallKind, RateLimit};
use crate::error::Error;
use crate::metrics::Figures;

/// When a place may be free again.
const SOON: Duration = Duration::from_secs(1);
/// The longest time that a refused caller is told to wait: by then the pace may be another one.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// Somebody who asks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asker<'a> {
    pub(crate) author: &'a Author,
    /// The address that it calls from, if it came by a connection.
    pub(crate) from: Option<IpAddr>,
    pub(crate) holder: Holder,
}

impl fmt::Display for Asker<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.author, self.from) {
            (Author::User { name, at: _ }, _) => write!(f, "the user {name:?}"),
            (Author::Operator | Author::Anyone, Some(from)) => write!(f, "the client at {from}"),
            (Author::Operator | Author::Anyone, None) => f.write_str("this caller"),
        }
    }
}

/// Why a call is refused.
#[derive(Debug, Clone, Copy)]
enum Reason {
    Places,
    Share,
    Time,
    Rate,
}

impl Reason {
    const ALL: [Self; 4] = [Self::Places, Self::Share, Self::Time, Self::Rate];

    /// The name in figures.
    fn name(self) -> &'static str {
        match self {
            Self::Places => "places",
            Self::Share => "share",
            Self::Time => "time",
            Self::Rate => "rate",
        }
    }
}

/// The load of a node.
pub(crate) struct Load {
    node: NodeId,
    inflight: Arc<InflightBytes>,
    bytes: SharedBytes,
    places: Places,
    rates: Rates,
    refused: [[AtomicU64; Reason::ALL.len()]; CallKind::ALL.len()],
}

impl Load {
    /// No load yet on `node`, which carries out `max_calls` at once. Answers count among `inflight`.
    pub(crate) fn new(
        node: NodeId,
        max_calls: usize,
        limits: &[RateLimit],
        inflight: &Arc<InflightBytes>,
    ) -> Self {
        let now = Instant::now();
        Self {
            node,
            inflight: Arc::clone(inflight),
            bytes: SharedBytes::new(inflight),
            places: Places::new(max_calls),
            rates: Rates::new(limits, now),
            refused: Default::default(),
        }
    }

    /// The bytes that answers to `caller` count among.
    pub(crate) fn bytes_of(&self, caller: Holder) -> &Arc<InflightBytes> {
        self.bytes.of(caller)
    }

    /// Takes a place for a call, until what this gives is dropped.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when there is none, and [`Error::Throttled`] when its caller has too many or
    /// calls too often.
    pub(crate) fn enter(&self, calls: CallKind, asker: Asker<'_>) -> Result<CallPermit<'_>, Error> {
        let place = self.places.take(calls, asker.holder).map_err(|reason| match reason {
            NoPlace::Taken => {
                self.count(calls, Reason::Places);
                Error::Overloaded { node: self.node }
            }
            NoPlace::Held(held) => {
                self.count(calls, Reason::Share);
                let calls = calls.name();
                let reason = format!(
                    "{asker} has {held} calls of the kind \"{calls}\" in progress on node {}, and has to leave the other places to others",
                    self.node
                );
                Error::Throttled { code: "user_overloaded", reason, retry_after: SOON }
            }
        })?;
        if self.rates.are_limited() {
            self.rates.take(calls, asker, Instant::now()).map_err(|TooFast { limit, wait }| {
                self.count(calls, Reason::Rate);
                let reason =
                    format!("{asker} calls node {} more often than its limit allows ({limit})", self.node);
                Error::Throttled { code: "user_overloaded", reason, retry_after: wait }
            })?;
        }
        Ok(place)
    }

    /// The place of a call that goes on with what another one has begun, and must not break off.
    pub(crate) fn go_on(&self, calls: CallKind) -> CallPermit<'_> {
        self.places.take_anyhow(calls).0
    }

    /// The refusal of a write that would wait as long as `expected`, by a caller who has no more `patience`.
    pub(crate) fn too_late(&self, expected: Duration, patience: Duration) -> Error {
        self.count(CallKind::Writes, Reason::Time);
        let reason = format!(
            "node {} answers a write in {:.1} s now, and its caller waits for {:.1} s",
            self.node,
            expected.as_secs_f64(),
            patience.as_secs_f64()
        );
        let retry_after = expected.saturating_sub(patience).clamp(SOON, LONGEST_WAIT);
        Error::Throttled { code: "overloaded", reason, retry_after }
    }

    fn count(&self, calls: CallKind, reason: Reason) {
        if let Some(count) = self.refused.get(calls as usize).and_then(|of| of.get(reason as usize)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Adds the bytes in flight, the calls in progress, and those that were refused.
    pub(crate) fn figures(&self, out: &mut Figures) {
        let inflight = "Bytes of requests and answers that count against max_inflight_bytes";
        out.gauge("inflight_bytes", inflight, self.inflight.held());
        let taken = CallKind::ALL.map(|calls| {
            let label = vec![("calls", calls.name().to_owned())];
            (label, self.places.taken(calls))
        });
        out.gauges("calls_in_progress", "Calls that are carried out, by their kind", taken);
        let refused = CallKind::ALL.into_iter().zip(&self.refused).flat_map(|(calls, of)| {
            Reason::ALL.into_iter().zip(of).map(move |(reason, count)| {
                let labels = vec![("calls", calls.name().to_owned()), ("reason", reason.name().to_owned())];
                (labels, count.load(Ordering::Relaxed))
            })
        });
        out.counters("calls_refused", "Calls refused for the sake of others, by kind and reason", refused);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_says_who_is_limited_by_what_and_until_when() {
        let limits: [RateLimit; 1] = ["user=ci,calls=writes,per_second=2".parse().unwrap()];
        let load = Load::new(7, 256, &limits, &InflightBytes::new(1));
        let ci = Author::User { name: "ci".to_owned(), at: 1 };
        let user = Asker { author: &ci, from: None, holder: Holder::user("ci") };
        let from = [10, 0, 0, 1].into();
        let client = Asker { author: &Author::Anyone, from: Some(from), holder: Holder::at(from) };
        let told = |refused: Result<CallPermit<'_>, Error>| refused.err().unwrap().to_string();

        let _two = [load.enter(CallKind::Writes, user).unwrap(), load.enter(CallKind::Writes, user).unwrap()];
        let refused = told(load.enter(CallKind::Writes, user));
        assert!(refused.starts_with("the user \"ci\" calls node 7 more often"), "{refused}");
        assert!(refused.contains("(user=ci,calls=writes,per_second=2)"), "{refused}");
        assert!(refused.ends_with("it was not carried out, try again in 1 s"), "{refused}");

        let mut held = Vec::new();
        let refused = loop {
            match load.enter(CallKind::Ranges, client) {
                Ok(place) => held.push(place),
                refused @ Err(_) => break told(refused),
            }
        };
        let expected = "the client at 10.0.0.1 has 180 calls of the kind \"ranges\"";
        assert!(refused.starts_with(expected), "{refused}");
        assert!(load.enter(CallKind::Ranges, user).is_ok());

        let late = load.too_late(Duration::from_millis(12_300), Duration::from_secs(5));
        assert_eq!(
            late.to_string(),
            "node 7 answers a write in 12.3 s now, and its caller waits for 5.0 s; it was not carried out, try again in 8 s"
        );
        assert_eq!((late.code(), load.refused[2][2].load(Ordering::Relaxed)), ("overloaded", 1));
    }
}
