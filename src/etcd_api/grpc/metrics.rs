//! The count of calls by method and outcome, of their messages, and of the bytes of the port.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::HeaderName;
use kvorum_etcd_proto::framing::{PREFIX_BYTES, Prefix};
use kvorum_etcd_proto::{METHODS, Method};
use tonic::body::Body;
use tonic::{Code, Status};

use super::metered_body::{Meter, Metered};
use crate::admission::controller::{Api, Gate};
use crate::admission::request_metrics::{Passage, Tally, TallyNames};
use crate::admission::semaphore::Pool;
use crate::metrics::{Counter, Figures, Form, Labels};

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
pub(in crate::etcd_api) const OTHER: &str = "other";

const OUR_NAMES: TallyNames = TallyNames {
    counts: ("etcd_requests", "Calls of etcd's API that have ended, streams included"),
    outcome: "code",
    times: (
        "etcd_request_duration_seconds",
        "Calls of etcd's API until the answer was made, streams until their end",
    ),
};

/// The simple calls that may wait for what others do.
pub(in crate::etcd_api) const MAY_WAIT: [&str; 2] =
    ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// The header in which etcd's own client names its version.
const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");
/// The versions that are counted apart. Any other counts as the first, so that clients can't make up labels.
const VERSIONS: [&str; 9] = ["unknown", "3.2", "3.3", "3.4", "3.5", "3.6", "3.7", "3.8", "3.9"];

/// Calls so far, and those in flight.
#[derive(Debug)]
pub struct Traffic {
    methods: HashMap<&'static str, Calls>,
    /// Simple calls and streams, by the version of their client.
    clients: [[Counter; VERSIONS.len()]; 2],
    /// Bytes that the port's connections carried, heads and all.
    pub(in crate::etcd_api) received: Counter,
    pub(in crate::etcd_api) sent: Counter,
    /// The answers of `/health`.
    pub(in crate::etcd_api) healthy: Counter,
    pub(in crate::etcd_api) unhealthy: Counter,
    requests: Arc<Pool>,
    waiting: Arc<Pool>,
    /// Whether etcd's figures have the times of calls.
    is_extensive: bool,
}

/// The calls of one method.
#[derive(Debug)]
struct Calls {
    tally: Arc<Tally>,
    /// The messages of its streams. Single messages are as many as the calls, and need no count.
    received: Arc<Counter>,
    sent: Arc<Counter>,
}

/// Counts the messages of a stream as their bytes pass.
struct Messages {
    count: Arc<Counter>,
    /// The part that has passed of the bytes before the next message.
    prefix: Vec<u8>,
    /// Bytes that are still to come of the current one.
    left: usize,
}

impl Messages {
    fn of(body: Body, count: &Arc<Counter>) -> Body {
        Body::new(Metered { body, meter: Self { count: Arc::clone(count), prefix: Vec::new(), left: 0 } })
    }
}

impl Meter for Messages {
    type Error = Status;

    fn count(&mut self, mut data: &[u8]) -> Result<(), Status> {
        while !data.is_empty() {
            let (skipped, rest) = data.split_at(self.left.min(data.len()));
            let (part, rest) = rest.split_at((PREFIX_BYTES - self.prefix.len()).min(rest.len()));
            (self.left, data) = (self.left - skipped.len(), rest);
            self.prefix.extend_from_slice(part);
            if let Some(Prefix { length, .. }) = Prefix::of(&self.prefix) {
                self.prefix.clear();
                self.left = length;
                self.count.increment();
            }
        }
        Ok(())
    }
}

impl Traffic {
    /// No calls yet; those in flight have places of `gate`.
    pub(in crate::etcd_api) fn new(gate: &Gate, is_extensive: bool) -> Self {
        let names = METHODS.iter().map(|method| method.path).chain([OTHER]);
        let calls = || Calls { tally: Tally::new(&CODES), received: Arc::default(), sent: Arc::default() };
        Self {
            methods: names.map(|name| (name, calls())).collect(),
            clients: Default::default(),
            received: Counter::default(),
            sent: Counter::default(),
            healthy: Counter::default(),
            unhealthy: Counter::default(),
            requests: Arc::clone(gate.requests(Api::Etcd)),
            waiting: Arc::clone(&gate.waiting),
            is_extensive,
        }
    }

    /// The calls of the method called `name`, which is one of the table or [`OTHER`].
    fn of(&self, name: &str) -> &Calls {
        self.methods.get(name).expect("every method of the table has its tally")
    }

    /// A call of the method called `name` begins.
    pub(in crate::etcd_api) fn begin(&self, name: &str) -> Passage {
        self.of(name).tally.begin(name_of(Code::Cancelled))
    }

    /// Counts a call by the version that its client names in `headers`.
    pub(in crate::etcd_api) fn note_client(&self, streams: bool, headers: &HeaderMap) {
        let named = headers.get(CLIENT_VERSION);
        let at = named.and_then(|named| VERSIONS.iter().position(|version| named == version)).unwrap_or(0);
        if let Some(count) = self.clients.get(usize::from(streams)).and_then(|counts| counts.get(at)) {
            count.increment();
        }
    }

    /// A stream of requests to the method `name`, whose messages are counted.
    pub(in crate::etcd_api) fn receiving(&self, name: &str, body: Body) -> Body {
        Messages::of(body, &self.of(name).received)
    }

    /// The same for a stream of answers.
    pub(in crate::etcd_api) fn sending(&self, name: &str, body: Body) -> Body {
        Messages::of(body, &self.of(name).sent)
    }

    /// Simple calls in flight that do not wait.
    pub fn inflight(&self) -> usize {
        self.requests.taken()
    }

    /// Adds the counts to the node's figures.
    pub fn figures(&self, out: &mut Figures) {
        out.gauge(
            "etcd_requests_in_flight",
            "Simple calls of etcd's API that are being answered",
            self.inflight(),
        );
        let waiting = "Calls for locks and leadership that wait for others";
        out.gauge("etcd_requests_waiting", waiting, self.waiting.taken());
        let sorted: BTreeMap<_, _> = self.methods.iter().collect();
        let labeled =
            sorted.into_iter().map(|(path, calls)| (vec![("method", (*path).to_owned())], &*calls.tally));
        OUR_NAMES.figures(&labeled.collect::<Vec<_>>(), out);
        let received = "Bytes received on the port for etcd's clients";
        out.counter("etcd_received_bytes", received, self.received.get());
        out.counter("etcd_sent_bytes", "Bytes sent on the port for etcd's clients", self.sent.get());
    }

    /// The text of `/metrics` on etcd's port: the node's figures in `out`, and the counts under etcd's names.
    pub(in crate::etcd_api) fn etcd_text(&self, mut out: Figures) -> String {
        let methods: Vec<_> =
            METHODS.iter().map(|method| (method, labels_of(method), self.of(method.path))).collect();
        let counts = |count: fn(&Method, &Calls) -> u64| {
            methods.iter().map(move |(method, labels, calls)| (labels.clone(), count(method, calls)))
        };
        out.counters("grpc_server_started", "Calls that began", counts(|_, calls| calls.tally.begun.get()));
        // Each method is there before its first call, for its streams are told by a difference.
        let outcomes = methods.iter().flat_map(|(_, labels, calls)| {
            let labeled = |code: &str| [&labels[..], &[("grpc_code", code.to_owned())]].concat();
            let shown = calls.tally.ended().filter(|(code, count)| *count > 0 || *code == name_of(Code::Ok));
            shown.map(move |(code, count)| (labeled(code), count))
        });
        out.counters("grpc_server_handled", "Calls that ended, by their outcome", outcomes);
        let received =
            counts(
                |method, calls| {
                    if method.client_streaming { calls.received.get() } else { calls.tally.begun.get() }
                },
            );
        out.counters("grpc_server_msg_received", "Messages from clients", received);
        let sent = counts(|method, calls| {
            let answered = calls.tally.ended().next().map_or(0, |(_, count)| count);
            if method.server_streaming { calls.sent.get() } else { answered }
        });
        out.counters("grpc_server_msg_sent", "Messages to clients", sent);
        // The wait for a lock says nothing of the node, and would set off etcd's alert on slow calls.
        let shown =
            methods.iter().filter(|(method, ..)| self.is_extensive && !MAY_WAIT.contains(&method.path));
        let times = shown.map(|(_, labels, calls)| (labels.clone(), calls.tally.times()));
        out.times_by("grpc_server_handling_seconds", "Calls until the answer was made", times);
        let snapshots = "Snapshots for clients, until they were sent";
        out.times("etcd_disk_backend_snapshot_duration_seconds", snapshots, self.of(SNAPSHOT).tally.times());

        let clients = ["unary", "stream"].into_iter().zip(&self.clients).flat_map(|(kind, counts)| {
            let counts = VERSIONS.into_iter().zip(counts.iter().map(Counter::get));
            counts.filter(|(version, count)| *count > 0 || *version == VERSIONS[0]).map(
                move |(version, count)| {
                    (vec![("client_api_version", version.to_owned()), ("type", kind.to_owned())], count)
                },
            )
        });
        out.counters("etcd_server_client_requests", "Calls by the version of their client", clients);
        out.counter("etcd_server_health_success", "Answers of /health that were good", self.healthy.get());
        out.counter("etcd_server_health_failures", "Answers of /health that were bad", self.unhealthy.get());
        out.process();
        out.sort_labels();
        // These two counters lack the usual ending in etcd.
        let text = out.encode(Form::Classic).replace("_health_success_total", "_health_success");
        text.replace("_health_failures_total", "_health_failures")
    }
}

/// The labels by which etcd's figures tell a method.
fn labels_of(method: &Method) -> Labels {
    let kind = match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (true, false) => "client_stream",
        (false, true) => "server_stream",
        (true, true) => "bidi_stream",
    };
    let (service, name) = method.path.trim_start_matches('/').split_once('/').unwrap_or_default();
    let labels = [("grpc_type", kind), ("grpc_service", service), ("grpc_method", name)];
    labels.map(|(label, value)| (label, value.to_owned())).to_vec()
}

/// The name of a code in figures and in the access log.
pub(in crate::etcd_api) fn name_of(code: Code) -> &'static str {
    CODES.get(code as usize).unwrap_or(&"Unknown")
}

#[cfg(test)]
pub(in crate::etcd_api) mod tests {
    use super::*;
    use crate::memory_budget::InflightBytes;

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
            let counts = sorted.into_iter().flat_map(|(method, calls)| {
                (0..).zip(calls.tally.ended()).map(|(code, (_, count))| CallCount {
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
    fn messages_are_counted_however_their_bytes_are_cut() {
        let sent = [&b"abc"[..], b"", &[0; 20]].map(crate::etcd_api::tests::framed).concat();
        for size in 1..=sent.len() {
            let mut messages = Messages { count: Arc::default(), prefix: Vec::new(), left: 0 };
            sent.chunks(size).try_for_each(|part| messages.count(part)).unwrap();
            assert_eq!((messages.count.get(), messages.left), (3, 0), "{size}");
        }
    }

    #[test]
    fn calls_are_told_by_method_and_outcome_and_to_etcds_dashboards_before_the_first() {
        let traffic = Traffic::new(&crate::etcd_api::tests::gate(1, &InflightBytes::new(1)), true);
        let put = "/etcdserverpb.KV/Put";
        for (name, code) in
            [(put, Code::Ok), (put, Code::Cancelled), (put, Code::ResourceExhausted), (OTHER, Code::Ok)]
        {
            traffic.begin(name).end(name_of(code));
        }
        let text = traffic.etcd_text(Figures::plain());
        assert!(!text.contains("_seconds_count{grpc_method=\"Lock\""), "it waits on purpose");
        let labels = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
        let watch = r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;
        for line in [
            format!("grpc_server_started_total{{{labels}}} 3"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{labels}}} 1"),
            format!("grpc_server_handling_seconds_count{{{labels}}} 3"),
            format!("grpc_server_msg_received_total{{{labels}}} 3"),
            format!("grpc_server_msg_sent_total{{{labels}}} 1"),
            format!("grpc_server_started_total{{{watch}}} 0"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{watch}}} 0"),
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
