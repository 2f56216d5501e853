//! Metrics, and their Prometheus and OpenMetrics text exposition.
//!
//! Each component keeps its metrics in plain atomics and adds them to a [`MetricSet`] at scrape time, so hot
//! paths know nothing about exposition. All durations go into [`Histogram`]s, because an average hides the
//! one slow fsync that triggers an election.

mod counter;
mod histogram;
mod process;
mod ttl_buckets;

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, NoLabelSet, prometheus_text, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

pub use counter::Counter;
pub use histogram::{Buckets, Histogram};
pub use process::resident_bytes;
pub use ttl_buckets::TtlBuckets;

/// A metrics exposition format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpositionFormat {
    /// The Prometheus text format 0.0.4, which every scraper supports.
    Classic,
    /// OpenMetrics 1.0.
    OpenMetrics,
}

impl ExpositionFormat {
    /// Returns the client's preferred format from its `Accept` headers, or `None` if they name neither.
    pub fn from_accept<'a>(accept: impl Iterator<Item = &'a str>) -> Option<Self> {
        let mut best: Option<(f32, Self)> = None;
        for range in accept.flat_map(|line| line.split(',')) {
            let mut parts = range.split(';').map(str::trim);
            let media = parts.next().unwrap_or_default();
            let format = if media.eq_ignore_ascii_case("application/openmetrics-text") {
                Self::OpenMetrics
            } else if media.eq_ignore_ascii_case("text/plain") {
                Self::Classic
            } else {
                continue;
            };
            let weight = parts.find_map(|part| part.strip_prefix("q=")?.parse().ok()).unwrap_or(1.0);
            if weight > best.map_or(0.0, |(best_weight, _)| best_weight) {
                best = Some((weight, format));
            }
        }
        best.map(|(_, format)| format)
    }

    /// Returns the format's `Content-Type`.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Classic => prometheus_text::CONTENT_TYPE,
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Label names and values of one series.
pub type Labels = Vec<(&'static str, String)>;

/// How a metric is converted when it is [copied](MetricSet::copy) under a new name.
#[derive(Debug, Clone, Copy)]
pub enum Conversion {
    /// No conversion.
    Same,
    /// A counter becomes a gauge.
    Gauge,
    /// The node id label gets this name and a hexadecimal value. Series for node 0, which stands for
    /// unidentified peers, are dropped.
    Peer(&'static str),
}

#[derive(Debug, Clone)]
enum Value {
    Counter(u64),
    Seconds(f64),
    Gauge(i64),
    Timestamp(f64),
    Durations(Buckets),
    Ttls(TtlBuckets),
}

impl Value {
    fn kind(&self) -> MetricType {
        match self {
            Self::Counter(_) | Self::Seconds(_) => MetricType::Counter,
            Self::Gauge(_) | Self::Timestamp(_) => MetricType::Gauge,
            Self::Durations(_) | Self::Ttls(_) => MetricType::Histogram,
        }
    }
}

/// A metric family: all series with one name.
#[derive(Debug)]
struct Family {
    name: String,
    help: &'static str,
    values: Vec<(Labels, Value)>,
}

/// A snapshot of metrics, in exposition order.
#[derive(Debug)]
pub struct MetricSet {
    prefix: &'static str,
    families: Vec<Family>,
}

impl Default for MetricSet {
    /// Creates a set whose metric names get the prefix `kvorum_`.
    fn default() -> Self {
        Self { prefix: "kvorum_", families: Vec::new() }
    }
}

impl MetricSet {
    /// Creates a set whose metric names get no prefix.
    pub fn unprefixed() -> Self {
        Self { prefix: "", families: Vec::new() }
    }

    /// Adds a counter. `_total` is appended to its name.
    pub fn counter(&mut self, name: &str, help: &'static str, value: u64) {
        self.counters(name, help, [(Labels::new(), value)]);
    }

    /// Adds a labeled counter family. `_total` is appended to its name.
    pub fn counters(
        &mut self,
        name: &str,
        help: &'static str,
        values: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        self.add(name, help, values.into_iter().map(|(labels, value)| (labels, Value::Counter(value))));
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &'static str, value: impl TryInto<i64>) {
        self.gauges(name, help, [(Labels::new(), value)]);
    }

    /// Adds a labeled gauge family.
    pub fn gauges<V: TryInto<i64>>(
        &mut self,
        name: &str,
        help: &'static str,
        values: impl IntoIterator<Item = (Labels, V)>,
    ) {
        let gauge = |value: V| Value::Gauge(value.try_into().unwrap_or(i64::MAX));
        self.add(name, help, values.into_iter().map(|(labels, value)| (labels, gauge(value))));
    }

    /// Adds a histogram of durations, in seconds.
    pub fn histogram(&mut self, name: &str, help: &'static str, buckets: Buckets) {
        self.histograms(name, help, [(Labels::new(), buckets)]);
    }

    /// Adds a labeled family of duration histograms, in seconds.
    pub fn histograms(
        &mut self,
        name: &str,
        help: &'static str,
        buckets: impl IntoIterator<Item = (Labels, Buckets)>,
    ) {
        self.add(
            name,
            help,
            buckets.into_iter().map(|(labels, buckets)| (labels, Value::Durations(buckets))),
        );
    }

    /// Adds a histogram of lease TTLs, in seconds.
    pub fn ttl_histogram(&mut self, name: &str, help: &'static str, buckets: TtlBuckets) {
        self.add(name, help, std::iter::once((Labels::new(), Value::Ttls(buckets))));
    }

    /// Adds a process gauge. Its name gets only the standard prefix `process_`, which generic dashboards
    /// expect.
    pub fn process_gauge(&mut self, name: &str, help: &'static str, value: impl TryInto<i64>) {
        let value = Value::Gauge(value.try_into().unwrap_or(i64::MAX));
        self.add_process(name, help, value);
    }

    /// Adds the standard process metrics from the OS.
    pub fn process(&mut self) {
        let Some(usage) = process::usage() else { return };
        self.process_gauge("resident_memory_bytes", "Resident memory size in bytes", usage.resident);
        self.process_gauge("virtual_memory_bytes", "Virtual memory size in bytes", usage.address_space);
        self.add_process(
            "cpu_seconds",
            "Total user and system CPU time in seconds",
            Value::Seconds(usage.cpu_seconds),
        );
        let started = "Start time of the process in seconds since the Unix epoch";
        self.add_process("start_time_seconds", started, Value::Timestamp(usage.started));
    }

    /// Copies the metric `old` from `from`, if it exists, under the name `new`.
    pub fn copy(&mut self, from: &Self, old: &str, new: &str, conversion: Conversion) {
        let has_name =
            |family: &&Family| family.name.strip_prefix(from.prefix).unwrap_or(&family.name) == old;
        let Some(Family { help, values, .. }) = from.families.iter().find(has_name) else { return };
        let hexadecimal = |id: &String| id.parse::<u64>().map_or_else(|_| id.clone(), |id| format!("{id:x}"));
        let is_unknown_peer = |labels: &Labels| {
            matches!(conversion, Conversion::Peer(_)) && labels.iter().any(|(_, id)| id == "0")
        };
        let values = values.iter().filter(|(labels, _)| !is_unknown_peer(labels)).cloned().map(
            |(labels, value)| match (conversion, value) {
                (Conversion::Gauge, Value::Counter(count)) => (labels, Value::Gauge(count.cast_signed())),
                (Conversion::Peer(name), value) => {
                    (labels.iter().map(|(_, id)| (name, hexadecimal(id))).collect(), value)
                }
                (Conversion::Same | Conversion::Gauge, value) => (labels, value),
            },
        );
        self.add(new, help, values);
    }

    /// Sorts every series' labels by name, as Go's client does, because scripts match on the text.
    pub fn sort_labels(&mut self) {
        for (labels, _) in self.families.iter_mut().flat_map(|family| &mut family.values) {
            labels.sort_unstable();
        }
    }

    /// Removes the metrics that were added under `names`.
    pub fn remove(&mut self, names: &[&str]) {
        let prefix = self.prefix;
        let keep =
            |family: &Family| family.name.strip_prefix(prefix).is_none_or(|name| !names.contains(&name));
        self.families.retain(keep);
    }

    fn add_process(&mut self, name: &str, help: &'static str, value: Value) {
        let values = vec![(Labels::new(), value)];
        self.families.push(Family { name: format!("process_{name}"), help, values });
    }

    fn add(&mut self, name: &str, help: &'static str, values: impl Iterator<Item = (Labels, Value)>) {
        let name = format!("{}{name}", self.prefix);
        self.families.push(Family { name, help, values: values.collect() });
    }

    /// Encodes the metrics as text.
    pub fn encode(self, format: ExpositionFormat) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut written = String::new();
        let result = match format {
            ExpositionFormat::Classic => prometheus_text::encode(&mut written, &registry),
            ExpositionFormat::OpenMetrics => text::encode(&mut written, &registry),
        };
        result.expect("writing to a string cannot fail");
        written
    }
}

impl Collector for MetricSet {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for Family { name, help, values } in &self.families {
            let Some((_, first)) = values.first() else { continue };
            let mut family = encoder.encode_descriptor(name, help, None, first.kind())?;
            for (labels, value) in values {
                let mut encoder = family.encode_family(labels)?;
                match value {
                    Value::Counter(value) => ConstCounter::new(*value).encode(encoder)?,
                    Value::Seconds(value) => ConstCounter::new(*value).encode(encoder)?,
                    Value::Gauge(value) => ConstGauge::new(*value).encode(encoder)?,
                    Value::Timestamp(value) => ConstGauge::new(*value).encode(encoder)?,
                    Value::Durations(buckets) => encoder.encode_histogram::<NoLabelSet>(
                        buckets.sum().as_secs_f64(),
                        buckets.count(),
                        &buckets.in_seconds(),
                        None,
                    )?,
                    Value::Ttls(buckets) => encoder.encode_histogram::<NoLabelSet>(
                        buckets.sum(),
                        buckets.count(),
                        &buckets.in_seconds(),
                        None,
                    )?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn metrics() -> MetricSet {
        let mut metrics = MetricSet::default();
        metrics.counter("writes", "Write requests", 7);
        let calls = |method: &str, value| (vec![("method", method.to_owned())], value);
        metrics.counters("calls", "Completed requests", [calls("/a/B", 4), calls("a \"b\"", 5)]);
        metrics.counters("nothing", "Never happened", []);
        metrics.gauge("revision", "Revision of the data", 3_i64);
        let syncs = Histogram::default();
        syncs.observe(Duration::from_millis(1));
        syncs.observe(Duration::from_millis(1_500));
        metrics.histogram("sync_duration_seconds", "Syncs", syncs.read());
        metrics.process_gauge("open_fds", "Open files", 30);
        metrics
    }

    #[test]
    fn prometheus_text_format_is_encoded() {
        let text = metrics().encode(ExpositionFormat::Classic);
        for line in [
            "# HELP kvorum_writes_total Write requests",
            "# TYPE kvorum_writes_total counter",
            "kvorum_writes_total 7",
            "kvorum_calls_total{method=\"/a/B\"} 4",
            "kvorum_calls_total{method=\"a \\\"b\\\"\"} 5",
            "# TYPE kvorum_revision gauge",
            "kvorum_revision 3",
            "# TYPE kvorum_sync_duration_seconds histogram",
            "kvorum_sync_duration_seconds_bucket{le=\"0.0005\"} 0",
            "kvorum_sync_duration_seconds_bucket{le=\"0.001\"} 1",
            "kvorum_sync_duration_seconds_bucket{le=\"1\"} 1",
            "kvorum_sync_duration_seconds_bucket{le=\"2.5\"} 2",
            "kvorum_sync_duration_seconds_bucket{le=\"+Inf\"} 2",
            "kvorum_sync_duration_seconds_sum 1.501",
            "kvorum_sync_duration_seconds_count 2",
            "process_open_fds 30",
        ] {
            assert!(text.lines().any(|written| written == line), "{line}\n{text}");
        }
        assert!(!text.contains("nothing") && !text.contains("# EOF"), "{text}");
    }

    #[test]
    fn openmetrics_text_format_is_encoded() {
        let text = metrics().encode(ExpositionFormat::OpenMetrics);
        for line in [
            "# TYPE kvorum_writes counter",
            "kvorum_writes_total 7",
            "kvorum_calls_total{method=\"/a/B\"} 4",
            "kvorum_sync_duration_seconds_bucket{le=\"1.0\"} 1",
            "kvorum_sync_duration_seconds_bucket{le=\"+Inf\"} 2",
            "process_open_fds 30",
        ] {
            assert!(text.lines().any(|written| written == line), "{line}\n{text}");
        }
        assert!(text.ends_with("\n# EOF\n"), "{text}");
    }

    #[test]
    fn unprefixed_set_keeps_names() {
        let mut metrics = MetricSet::unprefixed();
        metrics.gauge("other_leader", "Whether it leads", 1);
        metrics.process();
        let text = metrics.encode(ExpositionFormat::Classic);
        assert!(text.contains("\nother_leader 1\n"), "{text}");
        assert!(text.contains("# TYPE process_cpu_seconds_total counter\n"), "{text}");
    }

    #[test]
    fn copy_uses_hex_peer_ids_and_drops_unknown_peer() {
        let (mut own, mut other) = (MetricSet::default(), MetricSet::unprefixed());
        own.counters("sent", "Bytes", ["0", "255"].map(|id| (vec![("peer", id.to_owned())], 3)));
        other.copy(&own, "sent", "bytes", Conversion::Peer("To"));
        let text = "# HELP bytes_total Bytes\n# TYPE bytes_total counter\nbytes_total{To=\"ff\"} 3\n";
        assert_eq!(other.encode(ExpositionFormat::Classic), text);
    }

    #[test]
    fn format_follows_accept_header() {
        let format = |accept: &'static str| ExpositionFormat::from_accept(std::iter::once(accept));
        let prometheus = "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.5,\
                          text/plain;version=0.0.4;q=0.2,*/*;q=0.1";
        assert_eq!(format(prometheus), Some(ExpositionFormat::OpenMetrics));
        assert_eq!(format("text/plain;version=0.0.4"), Some(ExpositionFormat::Classic));
        let classic_first = "application/openmetrics-text; q=0.2, text/plain; q=0.3";
        assert_eq!(format(classic_first), Some(ExpositionFormat::Classic));
        for none in
            ["*/*", "application/json", "text/html,application/xhtml+xml,*/*;q=0.8", "", "text/plain;q=0"]
        {
            assert_eq!(format(none), None, "{none}");
        }
        assert_eq!(
            ExpositionFormat::from_accept(["a/b", "text/plain"].into_iter()),
            Some(ExpositionFormat::Classic)
        );
    }
}
