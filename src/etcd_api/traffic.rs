//! The count of calls by method and outcome, and of the bytes of the port.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use kvorum_etcd_proto::{METHODS, method};
use tonic::Code;

use crate::edge::gate::{Api, Gate};
use crate::edge::pool::Pool;
use crate::edge::tally::{Passage, Tally, TallyNames};
use crate::metrics::{Counter, Figures, Labels};

/// The names of gRPC's codes 0 to 16 as Go's programs write them, by which alerts select.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The name of all methods that are not etcd's: health, reflection, unknown ones.
pub(super) const OTHER: &str = "other";

const OUR_NAMES: TallyNames = TallyNames {
    counts: ("etcd_calls", "Calls of etcd's API that have ended, streams included"),
    outcome: "code",
    always: None,
    times: (
        "etcd_call_duration_seconds",
        "Calls of etcd's API until the answer was made, streams until their end",
    ),
};

/// Each method is there before its first call, for its streams are told by a difference.
const ETCDS_NAMES: TallyNames = TallyNames {
    counts: ("grpc_server_handled", "Calls that ended, by their outcome"),
    outcome: "grpc_code",
    always: Some("OK"),
    times: ("grpc_server_handling_seconds", "Calls until the answer was made"),
};

/// Calls so far, and those in flight.
#[derive(Debug)]
pub struct Traffic {
    methods: HashMap<&'static str, Arc<Tally>>,
    /// Bytes that the port's connections carried, heads and all.
    pub(super) received: Counter,
    pub(super) sent: Counter,
    requests: Arc<Pool>,
    waiting: Arc<Pool>,
}

impl Traffic {
    /// No calls yet; those in flight have places of `gate`.
    pub(super) fn new(gate: &Gate) -> Self {
        let names = METHODS.iter().map(|method| method.path).chain([OTHER]);
        Self {
            methods: names.map(|name| (name, Tally::new(&CODES))).collect(),
            received: Counter::default(),
            sent: Counter::default(),
            requests: Arc::clone(gate.requests(Api::Etcd)),
            waiting: Arc::clone(&gate.waiting),
        }
    }

    /// A call of the method called `name` begins, which is one of the table or [`OTHER`].
    pub(super) fn begin(&self, name: &str) -> Passage {
        self.methods
            .get(name)
            .expect("every method of the table has its tally")
            .begin(name_of(Code::Cancelled))
    }

    /// Simple calls in flight that do not wait.
    pub fn inflight(&self) -> usize {
        self.requests.taken()
    }

    /// Adds the counts to the node's figures.
    pub fn figures(&self, out: &mut Figures) {
        out.gauge(
            "etcd_calls_in_flight",
            "Simple calls of etcd's API that are being answered",
            self.inflight(),
        );
        let waiting = "Calls for locks and leadership that wait for others";
        out.gauge("etcd_calls_waiting", waiting, self.waiting.taken());
        OUR_NAMES.figures(&self.labeled(|method| Some(vec![("method", method.to_owned())])), out);
        let received = "Bytes received on the port for etcd's clients";
        out.counter("etcd_received_bytes", received, self.received.get());
        out.counter("etcd_sent_bytes", "Bytes sent on the port for etcd's clients", self.sent.get());
    }

    /// Adds the counts under the names that etcd has for them, for dashboards and alerts made for etcd.
    pub(super) fn etcd_figures(&self, out: &mut Figures) {
        let methods = self.labeled(labels_of);
        let begun = methods.iter().map(|(labels, tally)| (labels.clone(), tally.begun.get()));
        out.counters("grpc_server_started", "Calls that began", begun);
        ETCDS_NAMES.figures(&methods, out);
        let received = "Bytes received from clients";
        out.counter("etcd_network_client_grpc_received_bytes", received, self.received.get());
        out.counter("etcd_network_client_grpc_sent_bytes", "Bytes sent to clients", self.sent.get());
    }

    /// The methods that have `labels`, in the order of their paths.
    fn labeled(&self, labels: impl Fn(&str) -> Option<Labels>) -> Vec<(Labels, &Tally)> {
        let sorted: BTreeMap<_, _> = self.methods.iter().collect();
        sorted.into_iter().filter_map(|(path, tally)| Some((labels(path)?, &**tally))).collect()
    }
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

/// The name of a code in figures and in the access log.
pub(super) fn name_of(code: Code) -> &'static str {
    CODES.get(code as usize).unwrap_or(&"Unknown")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::edge::inflight::InflightBytes;
    use crate::metrics::Form;

    /// A method, an outcome, and how often the one had the other.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub(in crate::etcd_api) struct CallCount {
        pub(in crate::etcd_api) method: &'static str,
        pub(in crate::etcd_api) code: Code,
        pub(in crate::etcd_api) count: u64,
    }

    impl Traffic {
        /// Every outcome that there has been, in the order of methods and codes.
        pub(in crate::etcd_api) fn counts(&self) -> Vec<CallCount> {
            let sorted: BTreeMap<_, _> = self.methods.iter().collect();
            let counts = sorted.into_iter().flat_map(|(method, tally)| {
                (0..).zip(tally.ended()).map(|(code, (_, count))| CallCount {
                    method,
                    code: Code::from(code),
                    count,
                })
            });
            counts.filter(|of| of.count > 0).collect()
        }
    }

    #[test]
    fn codes_have_the_names_that_go_gives_them() {
        for code in (0..17).map(Code::from) {
            let rusts = format!("{code:?}").replace("Ok", "OK").replace("Cancelled", "Canceled");
            assert_eq!(name_of(code), rusts);
        }
    }

    #[test]
    fn calls_are_told_by_method_and_outcome_and_to_etcds_dashboards_before_the_first() {
        let traffic = Traffic::new(&crate::etcd_api::tests::gate(1, &InflightBytes::new(1)));
        let put = "/etcdserverpb.KV/Put";
        for (name, code) in
            [(put, Code::Ok), (put, Code::Cancelled), (put, Code::ResourceExhausted), (OTHER, Code::Ok)]
        {
            traffic.begin(name).end(name_of(code));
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
