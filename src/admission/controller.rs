//! The gate that every call of a client passes, whichever front it came through.
//!
//! A call is asked twice, because little is known of it at first:
//!
//! 1. [`Gate::admit`], before its body is read: is there room for one more request at its front? From then on
//!    its bytes count in [`Gate::memory_of`] its caller.
//! 2. `Gate::enter`, once user and request are known: each kind of calls has places that no other kind can take,
//!    a caller who has most of them gets no more (`places`), and the configuration may say how often somebody
//!    calls (`rates`). A write that would be answered after its caller has gone is refused (`too_late`).
//!
//! Nobody waits here, for a request that waits would hold its bytes and only time out later. No check takes a
//! lock that all share. A refusal names its [`Bound`].
//!
//! Some room is always left for calls that others live by: renewals have a queue of their own, health and
//! metrics take no place, and `LIVED_BY` lists those that have spare places. Members' calls don't pass here
//! at all (`service/peers.rs`). A stream that has begun to answer can't be refused any more (`Caller::lasting`).

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

pub(crate) use super::concurrency::CallPermit;
use super::concurrency::{NoPlace, Places};
pub(crate) use super::fair_queue::{Line, Turn};
use super::overload::Refusals;
use super::rate_limit::{Rates, TooFast};
use super::request_tracker::{VisitOptions, Visits};
use super::semaphore::{Permit, Pool};
use crate::NodeId;
use crate::auth::Author;
use crate::config::{CallKind, Limits};
use crate::error::{Error, RETRY_AFTER, StorageError};
use crate::limit::Bound;
use crate::memory_budget::{Holder, InflightBytes, SharedBytes};
use crate::metrics::Figures;

/// The longest time that a refused caller is told to wait: by then the pace may be another one.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// The requests that a front takes on beyond its bound, of those that others live by.
const SPARE_REQUESTS: usize = 64;

/// The calls that others live by: they end leases and turns, give room back, or mend the cluster. Each is
/// told by the beginning and the end of its path. So is every `DELETE`.
pub(crate) const LIVED_BY: [(&str, &str); 19] = [
    ("/add-learner", ""),
    ("/change-membership", ""),
    ("/v1/alarms", ""),
    ("/v1/compact", ""),
    ("/v1/leader/", ""),
    ("/v1/leases/", "/keep-alive"),
    ("/v1/members", ""),
    ("/etcdserverpb.Cluster/", "MemberAdd"),
    ("/etcdserverpb.Cluster/", "MemberList"),
    ("/etcdserverpb.Cluster/", "MemberPromote"),
    ("/etcdserverpb.Cluster/", "MemberRemove"),
    ("/etcdserverpb.KV/", "Compact"),
    ("/etcdserverpb.KV/", "DeleteRange"),
    ("/etcdserverpb.Lease/", "LeaseRevoke"),
    ("/etcdserverpb.Maintenance/", "Alarm"),
    ("/etcdserverpb.Maintenance/", "MoveLeader"),
    ("/etcdserverpb.Maintenance/", "Status"),
    ("/v3electionpb.Election/", "Resign"),
    ("/v3lockpb.Lock/", "Unlock"),
];

/// The largest message of a stream of requests: to watch or to keep a lease alive. There is room
/// for two of the longest keys.
pub const MAX_STREAMED_BYTES: usize = 256 << 10;

/// The part of the bytes in flight that requests of streams may hold besides.
const STREAMED_SHARE: usize = 4;

/// The API by which a call came. Each has `max_inflight_requests` places, so that slow clients of the one
/// don't keep those of the other out.
#[derive(Debug, Clone, Copy)]
pub enum Api {
    /// Kvorum's own.
    Http,
    /// etcd's, over gRPC or in JSON.
    Etcd,
}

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
            (Author::Operator | Author::Anonymous, Some(from)) => write!(f, "the client at {from}"),
            (Author::Operator | Author::Anonymous, None) => f.write_str("this caller"),
        }
    }
}

/// The gate of a node.
pub struct Gate {
    http: Arc<Pool>,
    etcd: Arc<Pool>,
    /// The places of calls that wait for what others do, and are not in flight meanwhile.
    pub waiting: Arc<Pool>,
    memory: SharedBytes,
    /// The bytes of streams' requests, which may wait for their ends for as long as they like, and so must
    /// not count with the others.
    pub streamed: Arc<InflightBytes>,
    places: Places,
    rates: Rates,
    /// Users' limits and the access log, if there are any.
    pub visits: Option<Visits>,
    /// Words and counts refusals, also those of the queues behind the gate.
    pub refusals: Refusals,
}

impl Gate {
    /// The gate of `node`, with the bytes in flight of `memory`.
    ///
    /// # Errors
    /// When the access log can't be opened.
    pub fn open(
        node: NodeId,
        limits: &Limits,
        memory: &Arc<InflightBytes>,
        access_log: Option<&Path>,
    ) -> Result<Arc<Self>, StorageError> {
        let refusals = Refusals::new(node);
        let visits = VisitOptions {
            max_user_requests: limits.max_user_inflight_requests,
            max_user_bytes: limits.max_user_inflight_bytes,
            log: access_log,
        };
        let [http, etcd, waiting] = [limits.max_inflight_requests; 3].map(Pool::new);
        Ok(Arc::new(Self {
            http,
            etcd,
            waiting,
            memory: SharedBytes::new(memory),
            // Room for one at least, and its compressed form.
            streamed: InflightBytes::new((memory.max() / STREAMED_SHARE).max(2 * MAX_STREAMED_BYTES)),
            places: Places::new(limits.max_inflight_requests),
            rates: Rates::new(&limits.rates, Instant::now()),
            visits: Visits::open(&visits, memory, &refusals)?,
            refusals,
        }))
    }

    /// The places of the requests in flight that came by `api`.
    pub fn requests(&self, api: Api) -> &Arc<Pool> {
        match api {
            Api::Http => &self.http,
            Api::Etcd => &self.etcd,
        }
    }

    /// Takes a place for a request, of which no more than its head is known.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when there is none.
    pub fn admit(&self, api: Api, method: &str, path: &str) -> Result<Permit, Error> {
        let requests = self.requests(api);
        let spare = || {
            let is_listed =
                LIVED_BY.iter().any(|(begin, end)| path.starts_with(begin) && path.ends_with(end));
            (method == "DELETE" || is_listed).then(|| requests.take_with_spare(SPARE_REQUESTS))?
        };
        requests.take().or_else(spare).ok_or_else(|| self.refusals.by(Bound::Requests))
    }

    /// The bytes in flight, of all callers together.
    pub fn memory(&self) -> &Arc<InflightBytes> {
        self.memory.whole()
    }

    /// The bytes that requests and answers of `caller` count among.
    pub fn memory_of(&self, caller: Holder) -> &Arc<InflightBytes> {
        self.memory.of(caller)
    }

    /// Takes a place for a call that is carried out, until what this gives is dropped.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when there is none, or its caller has too many or calls too often.
    pub(crate) fn enter(&self, calls: CallKind, asker: Asker<'_>) -> Result<CallPermit<'_>, Error> {
        let node = self.refusals.node;
        let place = self.places.take(calls, asker.holder).map_err(|reason| match reason {
            NoPlace::Taken => {
                self.refusals.count(Bound::Places, Some(calls));
                Error::overloaded(node, Bound::Places)
            }
            NoPlace::Held(held) => {
                let reason = format!(
                    "{asker} has {held} calls of the kind \"{}\" in progress on node {node}, and has to leave room for others",
                    calls.name()
                );
                self.refusals.because(Bound::Share, Some(calls), reason, RETRY_AFTER)
            }
        })?;
        if self.rates.are_limited() {
            self.rates.take(calls, asker, Instant::now()).map_err(|TooFast { limit, wait }| {
                let reason = format!("{asker} calls node {node} more often than its limit allows ({limit})");
                self.refusals.because(Bound::Rate, Some(calls), reason, wait)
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
        let reason = format!(
            "node {} answers a write in {:.1} s now, and its caller waits for {:.1} s",
            self.refusals.node,
            expected.as_secs_f64(),
            patience.as_secs_f64()
        );
        let retry_after = expected.saturating_sub(patience).clamp(RETRY_AFTER, LONGEST_WAIT);
        self.refusals.because(Bound::Time, Some(CallKind::Writes), reason, retry_after)
    }

    /// Adds the bytes in flight, the calls in progress, and those that were refused.
    pub(crate) fn figures(&self, out: &mut Figures) {
        let inflight = "Bytes of requests and answers that count against max_inflight_bytes";
        out.gauge("inflight_bytes", inflight, self.memory().held());
        let taken = CallKind::ALL.map(|calls| {
            let label = vec![("class", calls.name().to_owned())];
            (label, self.places.taken(calls))
        });
        out.gauges("requests_in_flight", "Calls that are carried out, by their kind", taken);
        self.refusals.figures(out);
        if let Some(visits) = &self.visits {
            visits.figures(out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(limits: &Limits) -> Arc<Gate> {
        Gate::open(7, limits, &InflightBytes::new(1), None).unwrap()
    }

    #[test]
    fn requests_beyond_the_bound_are_refused_unless_others_live_by_them() {
        let gate = open(&Limits { max_inflight_requests: 2, ..Limits::default() });
        let put = || gate.admit(Api::Http, "PUT", "/v1/kv/k");
        let (first, _second) = (put().unwrap(), put().unwrap());
        assert!(matches!(put(), Err(Error::Overloaded { bound: Bound::Requests, .. })));
        gate.admit(Api::Http, "GET", "/v1/leases/7").unwrap_err();
        gate.admit(Api::Etcd, "POST", "/etcdserverpb.KV/Put").expect("the other front has its own places");
        for (method, path) in [("DELETE", "/v1/kv/k"), ("POST", "/v1/leases/7/keep-alive")] {
            let spare: Vec<_> = std::iter::from_fn(|| gate.admit(Api::Http, method, path).ok()).collect();
            assert_eq!(spare.len(), SPARE_REQUESTS);
        }
        drop(first);
        put().unwrap();
    }

    #[test]
    fn a_refusal_says_who_is_limited_by_what_and_until_when() {
        let rates = vec!["user=ci,class=writes,per_second=2".parse().unwrap()];
        let gate = open(&Limits { max_inflight_requests: 256, rates, ..Limits::default() });
        let ci = Author::User { name: "ci".to_owned(), at: 1 };
        let user = Asker { author: &ci, from: None, holder: Holder::user("ci") };
        let from = [10, 0, 0, 1].into();
        let client = Asker { author: &Author::Anonymous, from: Some(from), holder: Holder::at(from) };
        let told = |refused: Result<CallPermit<'_>, Error>| refused.err().unwrap().to_string();

        let _two = [gate.enter(CallKind::Writes, user).unwrap(), gate.enter(CallKind::Writes, user).unwrap()];
        let refused = told(gate.enter(CallKind::Writes, user));
        assert!(refused.starts_with("the user \"ci\" calls node 7 more often"), "{refused}");
        assert!(refused.contains("(user=ci,class=writes,per_second=2)"), "{refused}");
        assert!(refused.ends_with("it was not carried out, try again in 1 s"), "{refused}");

        let mut held = Vec::new();
        let refused = loop {
            match gate.enter(CallKind::Ranges, client) {
                Ok(place) => held.push(place),
                refused @ Err(_) => break told(refused),
            }
        };
        let expected = "the client at 10.0.0.1 has 180 calls of the kind \"ranges\"";
        assert!(refused.starts_with(expected), "{refused}");
        assert!(gate.enter(CallKind::Ranges, user).is_ok());

        let late = gate.too_late(Duration::from_millis(12_300), Duration::from_secs(5));
        assert_eq!(
            late.to_string(),
            "node 7 answers a write in 12.3 s now, and its caller waits for 5.0 s (limit: deadline); it was not carried out, try again in 8 s"
        );
        assert_eq!(late.code(), "overloaded");
        let mut figures = Figures::default();
        gate.figures(&mut figures);
        let text = figures.encode(crate::metrics::Form::Classic);
        for labels in
            [r#""writes",reason="deadline""#, r#""writes",reason="rate""#, r#""ranges",reason="fair_share""#]
        {
            assert!(
                text.contains(&format!("kvorum_requests_rejected_total{{class={labels}}} 1\n")),
                "{text}"
            );
        }
    }
}
