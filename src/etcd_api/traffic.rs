//! Counts the calls that pass the interceptor, by method and outcome, and the bytes of the port.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvorum_etcd_proto::{METHODS, method};
use tonic::Code;

use crate::edge::gate::{Api, Gate};
use crate::edge::pool::Pool;
use crate::metrics::{Figures, Histogram, Labels};

/// gRPC's codes are 0 to 16.
const CODES: usize = 17;

/// The name of all methods that are not etcd's: health, reflection, unknown ones.
pub(super) const OTHER: &str = "other";

/// Calls of one method so far.
#[derive(Debug, Default)]
pub(super) struct Calls {
    begun: AtomicU64,
    ended: [AtomicU64; CODES],
    /// Until the answer was made, of a stream until its end.
    times: Histogram,
}

impl Calls {
    /// Counts one that begins.
    pub(super) fn begin(&self) {
        self.begun.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts one that has ended with `code`, and took so long.
    pub(super) fn end(&self, code: Code, took: Duration) {
        if let Some(count) = self.ended.get(code as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.times.observe(took);
    }
}

/// Calls so far, and those in flight.
#[derive(Debug)]
pub struct Traffic {
    methods: HashMap<&'static str, Arc<Calls>>,
    /// Bytes that the port's connections carried, heads and all.
    pub(super) received: AtomicU64,
    pub(super) sent: AtomicU64,
    requests: Arc<Pool>,
    waiting: Arc<Pool>,
}

/// A method, an outcome, and how often the one had the other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallCount {
    /// The path of the method, or `other`.
    pub method: &'static str,
    /// The outcome.
    pub code: Code,
    /// Calls since the start.
    pub count: u64,
}

impl Traffic {
    /// No calls yet; those in flight have places of `gate`.
    pub(super) fn new(gate: &Gate) -> Self {
        let names = METHODS.iter().map(|method| method.path).chain([OTHER]);
        Self {
            methods: names.map(|name| (name, Arc::default())).collect(),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            requests: Arc::clone(gate.requests(Api::Etcd)),
            waiting: Arc::clone(&gate.waiting),
        }
    }

    /// Simple calls in flight that do not wait.
    pub fn inflight(&self) -> usize {
        self.requests.taken()
    }

    /// Every outcome that there has been, in the order of methods and codes.
    pub fn counts(&self) -> Vec<CallCount> {
        let mut counts = Vec::new();
        for (method, calls) in self.sorted() {
            for (code, count) in (0..).zip(&calls.ended) {
                let count = get(count);
                if count > 0 {
                    counts.push(CallCount { method, code: Code::from(code), count });
                }
            }
        }
        counts
    }

    /// Adds the counts to the node's figures.
    pub fn figures(&self, out: &mut Figures) {
        let inflight = "Simple calls of etcd's API that are being answered";
        out.gauge("etcd_calls_in_flight", inflight, self.inflight());
        let waiting = "Calls for locks and leadership that wait for others";
        out.gauge("etcd_calls_waiting", waiting, self.waiting.taken());
        let counts = self.counts().into_iter().map(|of| {
            let labels = vec![("method", of.method.to_owned()), ("code", name_of(of.code).to_owned())];
            (labels, of.count)
        });
        out.counters("etcd_calls", "Calls of etcd's API that have ended, streams included", counts);
        let times = self.sorted().into_iter().map(|(method, calls)| (method, calls.times.read()));
        let times = times.filter(|(_, times)| times.count() > 0);
        out.times_by(
            "etcd_call_duration_seconds",
            "Calls of etcd's API until the answer was made, streams until their end",
            times.map(|(method, times)| (vec![("method", method.to_owned())], times)),
        );
        out.counter(
            "etcd_received_bytes",
            "Bytes received on the port for etcd's clients",
            get(&self.received),
        );
        out.counter("etcd_sent_bytes", "Bytes sent on the port for etcd's clients", get(&self.sent));
    }

    /// Adds the counts under the names that etcd has for them, for dashboards and alerts made for
    /// etcd.
    ///
    /// Each method is there before its first call, for its streams are told by a difference.
    pub(super) fn etcd_figures(&self, out: &mut Figures) {
        let sorted = self.sorted();
        let methods = || sorted.iter().filter_map(|(path, calls)| Some((labels_of(path)?, *calls)));
        let begun = methods().map(|(labels, calls)| (labels, get(&calls.begun)));
        out.counters("grpc_server_started", "Calls that began", begun);
        let ended = methods().flat_map(|(labels, calls)| {
            (0..).zip(&calls.ended).filter_map(move |(code, count)| {
                let (code, count) = (Code::from(code), get(count));
                let labels = || [labels.clone(), vec![("grpc_code", name_of(code).to_owned())]].concat();
                (count > 0 || code == Code::Ok).then(|| (labels(), count))
            })
        });
        out.counters("grpc_server_handled", "Calls that ended, by their outcome", ended);
        let times = methods().map(|(labels, calls)| (labels, calls.times.read()));
        let times = times.filter(|(_, times)| times.count() > 0);
        out.times_by("grpc_server_handling_seconds", "Calls until the answer was made", times);
        let received = "Bytes received from clients";
        out.counter("etcd_network_client_grpc_received_bytes", received, get(&self.received));
        out.counter("etcd_network_client_grpc_sent_bytes", "Bytes sent to clients", get(&self.sent));
    }

    /// The calls of the method called `name`, which is one of the table or [`OTHER`].
    pub(super) fn calls(&self, name: &str) -> Arc<Calls> {
        Arc::clone(self.methods.get(name).expect("every method of the table has its counts"))
    }

    fn sorted(&self) -> BTreeMap<&'static str, &Calls> {
        self.methods.iter().map(|(name, calls)| (*name, &**calls)).collect()
    }
}

fn get(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

/// The labels by which etcd's figures tell the method at `path`; `None` if it is not etcd's.
fn labels_of(path: &str) -> Option<Labels> {
    let streams = method(path).map(|method| (method.client_streaming, method.server_streaming))?;
    let kind = match streams {
        (false, false) => "unary",
        (true, false) => "client_stream",
        (false, true) => "server_stream",
        (true, true) => "bidi_stream",
    };
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let labels = [("grpc_type", kind), ("grpc_service", service), ("grpc_method", name)];
    Some(labels.map(|(label, value)| (label, value.to_owned())).to_vec())
}

/// The name of a code as Go's programs write it, by which alerts select.
pub(super) fn name_of(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::inflight::InflightBytes;
    use crate::metrics::Form;

    #[test]
    fn calls_are_told_by_method_and_outcome_and_to_etcds_dashboards_before_the_first() {
        let traffic = Traffic::new(&crate::etcd_api::tests::gate(1, &InflightBytes::new(1)));
        let put = "/etcdserverpb.KV/Put";
        for (name, code) in
            [(put, Code::Ok), (put, Code::Cancelled), (put, Code::ResourceExhausted), (OTHER, Code::Ok)]
        {
            traffic.calls(name).begin();
            traffic.calls(name).end(code, Duration::ZERO);
        }
        let mut figures = Figures::plain();
        traffic.etcd_figures(&mut figures);
        let text = figures.encode(Form::Classic);
        let labels = r#"grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Put""#;
        let watch = r#"grpc_type="bidi_stream",grpc_service="etcdserverpb.Watch",grpc_method="Watch""#;
        for line in [
            format!("grpc_server_started_total{{{labels}}} 3"),
            format!("grpc_server_handled_total{{{labels},grpc_code=\"OK\"}} 1"),
            format!("grpc_server_handled_total{{{labels},grpc_code=\"Canceled\"}} 1"),
            format!("grpc_server_handling_seconds_count{{{labels}}} 3"),
            format!("grpc_server_started_total{{{watch}}} 0"),
            format!("grpc_server_handled_total{{{watch},grpc_code=\"OK\"}} 0"),
        ] {
            assert!(text.lines().any(|written| written == line), "{line}\n{text}");
        }

        let count = |method, code| CallCount { method, code, count: 1 };
        assert_eq!(
            traffic.counts(),
            [
                count(put, Code::Ok),
                count(put, Code::Cancelled),
                count(put, Code::ResourceExhausted),
                count(OTHER, Code::Ok)
            ]
        );
    }
}
