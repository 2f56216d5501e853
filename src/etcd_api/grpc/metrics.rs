//! gRPC metrics: requests by method and outcome, messages, and bytes transferred.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::HeaderName;
use kvorum_core::memory_budget::FairShareBudget;
use kvorum_core::metrics::{Counter, ExpositionFormat, Labels, MetricSet};
use kvorum_etcd_proto::framing::{PREFIX_BYTES, Prefix};
use kvorum_etcd_proto::{METHODS, Method};
use tonic::body::Body;
use tonic::{Code, Status};

use super::metered_body::{Meter, Metered};
use crate::admission::controller::{AdmissionController, Api, RequestPermits};
use crate::admission::request_metrics::{RequestMetricNames, RequestMetrics, RequestTimer};

/// Go's names for the gRPC codes 0 to 16, which alerts match on.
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

/// The label for all non-etcd methods: health, reflection and unknown ones.
pub(in crate::etcd_api) const OTHER: &str = "other";

const NATIVE_NAMES: RequestMetricNames = RequestMetricNames {
    counts: ("etcd_requests", "Completed etcd API requests, including streams"),
    outcome: "code",
    latency: (
        "etcd_request_duration_seconds",
        "Latency of etcd API requests until the response is ready; for streams, until they end",
    ),
};

/// The unary methods that may block on other clients.
pub(in crate::etcd_api) const BLOCKING_METHODS: [&str; 2] =
    ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// The header in which etcd's client sends its version.
const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");
/// The client versions that get their own label. Any other counts as the first, so clients cannot inflate
/// label cardinality.
const VERSIONS: [&str; 9] = ["unknown", "3.2", "3.3", "3.4", "3.5", "3.6", "3.7", "3.8", "3.9"];

/// Metrics for completed and in-flight etcd API requests.
#[derive(Debug)]
pub struct GrpcMetrics {
    methods: HashMap<&'static str, MethodMetrics>,
    /// Unary requests and streams, by client version.
    clients: [[Counter; VERSIONS.len()]; 2],
    /// Bytes transferred on the port's connections, including headers.
    pub(in crate::etcd_api) received: Counter,
    pub(in crate::etcd_api) sent: Counter,
    /// Results of `/health`.
    pub(in crate::etcd_api) healthy: Counter,
    pub(in crate::etcd_api) unhealthy: Counter,
    requests: RequestPermits,
    waiting: FairShareBudget,
    /// Whether the etcd-named metrics include latency histograms.
    is_extensive: bool,
}

/// The metrics of one method.
#[derive(Debug)]
struct MethodMetrics {
    requests: Arc<RequestMetrics>,
    /// Stream messages. Unary messages need no counter, since there is one per request.
    received: Arc<Counter>,
    sent: Arc<Counter>,
}

/// Counts the messages of a stream as its bytes pass through.
struct MessageCounter {
    count: Arc<Counter>,
    /// The bytes seen so far of the next message's length prefix.
    prefix: Vec<u8>,
    /// Remaining bytes of the current message.
    remaining: usize,
}

impl MessageCounter {
    fn wrap(body: Body, count: &Arc<Counter>) -> Body {
        Body::new(Metered {
            body,
            meter: Self { count: Arc::clone(count), prefix: Vec::new(), remaining: 0 },
        })
    }
}

impl Meter for MessageCounter {
    type Error = Status;

    fn count(&mut self, mut data: &[u8]) -> Result<(), Status> {
        while !data.is_empty() {
            let (skipped, rest) = data.split_at(self.remaining.min(data.len()));
            let (part, rest) = rest.split_at((PREFIX_BYTES - self.prefix.len()).min(rest.len()));
            (self.remaining, data) = (self.remaining - skipped.len(), rest);
            self.prefix.extend_from_slice(part);
            if let Some(Prefix { length, .. }) = Prefix::parse(&self.prefix) {
                self.prefix.clear();
                self.remaining = length;
                self.count.increment();
            }
        }
        Ok(())
    }
}

impl GrpcMetrics {
    /// Creates empty metrics. The in-flight gauges read the permits of `admission`.
    pub(in crate::etcd_api) fn new(admission: &AdmissionController, is_extensive: bool) -> Self {
        let names = METHODS.iter().map(|method| method.path).chain([OTHER]);
        let stats = || MethodMetrics {
            requests: RequestMetrics::new(&CODES),
            received: Arc::default(),
            sent: Arc::default(),
        };
        Self {
            methods: names.map(|name| (name, stats())).collect(),
            clients: Default::default(),
            received: Counter::default(),
            sent: Counter::default(),
            healthy: Counter::default(),
            unhealthy: Counter::default(),
            requests: admission.requests(Api::Etcd).clone(),
            waiting: admission.waiting.clone(),
            is_extensive,
        }
    }

    /// Returns the metrics of the method `name`, which must be in the method table or be [`OTHER`].
    fn method_metrics(&self, name: &str) -> &MethodMetrics {
        self.methods.get(name).expect("every method in the table has metrics")
    }

    /// Starts timing a request to the method `name`.
    pub(in crate::etcd_api) fn begin(&self, name: &str) -> RequestTimer {
        self.method_metrics(name).requests.begin(code_name(Code::Cancelled))
    }

    /// Counts a request under the client version in `headers`.
    pub(in crate::etcd_api) fn record_client_version(&self, is_streaming: bool, headers: &HeaderMap) {
        let version_header = headers.get(CLIENT_VERSION);
        let at = version_header
            .and_then(|version_header| VERSIONS.iter().position(|version| version_header == version))
            .unwrap_or(0);
        if let Some(count) = self.clients.get(usize::from(is_streaming)).and_then(|counts| counts.get(at)) {
            count.increment();
        }
    }

    /// Wraps a request stream of the method `name` to count its messages.
    pub(in crate::etcd_api) fn count_received(&self, name: &str, body: Body) -> Body {
        MessageCounter::wrap(body, &self.method_metrics(name).received)
    }

    /// Wraps a response stream of the method `name` to count its messages.
    pub(in crate::etcd_api) fn count_sent(&self, name: &str, body: Body) -> Body {
        MessageCounter::wrap(body, &self.method_metrics(name).sent)
    }

    /// Returns the number of unary requests in flight, excluding blocked ones.
    pub fn inflight(&self) -> usize {
        self.requests.in_use()
    }

    /// Adds these metrics to `out` under Kvorum's names.
    pub fn collect_metrics(&self, out: &mut MetricSet) {
        out.gauge("etcd_requests_in_flight", "Unary etcd API requests in flight", self.inflight());
        let waiting = "Requests waiting for a lock or an election";
        out.gauge("etcd_requests_waiting", waiting, self.waiting.total().reserved());
        let sorted: BTreeMap<_, _> = self.methods.iter().collect();
        let labeled =
            sorted.into_iter().map(|(path, stats)| (vec![("method", (*path).to_owned())], &*stats.requests));
        NATIVE_NAMES.collect_metrics(&labeled.collect::<Vec<_>>(), out);
        let received = "Bytes received on the etcd client port";
        out.counter("etcd_received_bytes", received, self.received.get());
        out.counter("etcd_sent_bytes", "Bytes sent on the etcd client port", self.sent.get());
    }

    /// Renders `/metrics` for the etcd port: the node's metrics in `out`, plus these under etcd's names.
    pub(in crate::etcd_api) fn etcd_text(&self, mut out: MetricSet) -> String {
        let methods: Vec<_> = METHODS
            .iter()
            .map(|method| (method, method_labels(method), self.method_metrics(method.path)))
            .collect();
        let counts = |count: fn(&Method, &MethodMetrics) -> u64| {
            methods.iter().map(move |(method, labels, stats)| (labels.clone(), count(method, stats)))
        };

        out.counters(
            "grpc_server_started",
            "Total number of RPCs started",
            counts(|_, stats| stats.requests.started.get()),
        );

        // Export every method before its first request, because active streams are computed as started minus
        // handled.
        let outcomes = methods.iter().flat_map(|(_, labels, stats)| {
            let labeled = |code: &str| [&labels[..], &[("grpc_code", code.to_owned())]].concat();
            let exported =
                stats.requests.completed().filter(|(code, count)| *count > 0 || *code == code_name(Code::Ok));
            exported.map(move |(code, count)| (labeled(code), count))
        });
        out.counters("grpc_server_handled", "Total number of RPCs completed, by status code", outcomes);

        // Only streams count their messages. Any other request is one message, and so is a successful response.
        let received =
            counts(
                |method, stats| {
                    if method.client_streaming { stats.received.get() } else { stats.requests.started.get() }
                },
            );
        out.counters("grpc_server_msg_received", "Total number of messages received from clients", received);
        let sent = counts(|method, stats| {
            let succeeded = stats.requests.completed().next().map_or(0, |(_, count)| count);
            if method.server_streaming { stats.sent.get() } else { succeeded }
        });
        out.counters("grpc_server_msg_sent", "Total number of messages sent to clients", sent);

        // Time spent waiting for a lock says nothing about the node, and would trigger etcd's slow-request
        // alert.
        let exported = methods
            .iter()
            .filter(|(method, ..)| self.is_extensive && !BLOCKING_METHODS.contains(&method.path));
        let times = exported.map(|(_, labels, stats)| (labels.clone(), stats.requests.latency()));
        out.histograms("grpc_server_handling_seconds", "RPC latency until the response is ready", times);
        let snapshots = "Time to build and send a snapshot to a client";
        out.histogram(
            "etcd_disk_backend_snapshot_duration_seconds",
            snapshots,
            self.method_metrics(SNAPSHOT).requests.latency(),
        );

        let clients = ["unary", "stream"].into_iter().zip(&self.clients).flat_map(|(kind, counts)| {
            let counts = VERSIONS.into_iter().zip(counts.iter().map(Counter::get));
            counts.filter(|(version, count)| *count > 0 || *version == VERSIONS[0]).map(
                move |(version, count)| {
                    (vec![("client_api_version", version.to_owned()), ("type", kind.to_owned())], count)
                },
            )
        });
        out.counters("etcd_server_client_requests", "Total number of requests, by client version", clients);

        out.counter(
            "etcd_server_health_success",
            "Total number of successful /health checks",
            self.healthy.get(),
        );
        out.counter(
            "etcd_server_health_failures",
            "Total number of failed /health checks",
            self.unhealthy.get(),
        );

        out.process();
        out.sort_labels();
        // In etcd, these two counters lack the `_total` suffix.
        let text = out.encode(ExpositionFormat::Classic).replace("_health_success_total", "_health_success");
        text.replace("_health_failures_total", "_health_failures")
    }
}

/// Returns the labels that identify a method in etcd's metrics.
fn method_labels(method: &Method) -> Labels {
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

/// Returns the name of a code, as used in metrics and the access log.
pub(in crate::etcd_api) fn code_name(code: Code) -> &'static str {
    CODES.get(code as usize).unwrap_or(&"Unknown")
}

#[cfg(test)]
pub(in crate::etcd_api) mod tests {
    use kvorum_core::memory_budget::MemoryBudget;

    use super::*;

    /// The number of times that a method ended with a code.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub(in crate::etcd_api) struct RequestCount {
        pub(in crate::etcd_api) method: &'static str,
        pub(in crate::etcd_api) code: Code,
        pub(in crate::etcd_api) count: u64,
    }

    impl GrpcMetrics {
        /// Returns every outcome seen so far, ordered by method and code.
        pub(in crate::etcd_api) fn counts(&self) -> Vec<RequestCount> {
            let sorted: BTreeMap<_, _> = self.methods.iter().collect();
            let counts = sorted.into_iter().flat_map(|(method, stats)| {
                (0..).zip(stats.requests.completed()).map(|(code, (_, count))| RequestCount {
                    method,
                    code: Code::from(code),
                    count,
                })
            });
            counts.filter(|entry| entry.count > 0).collect()
        }
    }

    #[test]
    fn code_names_match_go() {
        for code in (0..17).map(Code::from) {
            let rust_name = format!("{code:?}").replace("Ok", "OK").replace("Cancelled", "Canceled");
            assert_eq!(code_name(code), rust_name);
        }
    }

    #[test]
    fn messages_are_counted_for_any_chunking() {
        let sent = [&b"abc"[..], b"", &[0; 20]].map(crate::etcd_api::tests::framed).concat();
        for size in 1..=sent.len() {
            let mut messages = MessageCounter { count: Arc::default(), prefix: Vec::new(), remaining: 0 };
            sent.chunks(size).try_for_each(|part| messages.count(part)).unwrap();
            assert_eq!((messages.count.get(), messages.remaining), (3, 0), "{size}");
        }
    }

    #[test]
    fn requests_are_counted_by_method_and_code_and_preinitialized() {
        let metrics = GrpcMetrics::new(&crate::etcd_api::tests::admission(1, &MemoryBudget::new(1)), true);
        let put = "/etcdserverpb.KV/Put";
        for (name, code) in
            [(put, Code::Ok), (put, Code::Cancelled), (put, Code::ResourceExhausted), (OTHER, Code::Ok)]
        {
            metrics.begin(name).finish(code_name(code));
        }
        let text = metrics.etcd_text(MetricSet::unprefixed());
        assert!(!text.contains("_seconds_count{grpc_method=\"Lock\""), "lock requests block by design");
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

        let count = |method, code| RequestCount { method, code, count: 1 };
        assert_eq!(
            metrics.counts(),
            [
                count(put, Code::Ok),
                count(put, Code::Cancelled),
                count(put, Code::ResourceExhausted),
                count(OTHER, Code::Ok)
            ]
        );
    }
}
