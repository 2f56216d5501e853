//! Figures for monitoring, and the text in which scrapers read them.
//!
//! Whoever owns a figure counts it, in plain atomics, and adds it to [`Figures`] when
//! somebody asks: the hot paths know nothing of exposition. All times are collected in
//! [`Histogram`]s, for an average hides the one slow sync that costs an election.

mod counter;
mod histogram;
mod process;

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

/// The text forms that scrapers read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// Prometheus' text format 0.0.4, which every scraper reads.
    Classic,
    /// OpenMetrics 1.0.
    OpenMetrics,
}

impl Form {
    /// The form that a client likes best by the lines of its `Accept` header; `None` if they
    /// name neither.
    pub fn asked<'a>(accept: impl Iterator<Item = &'a str>) -> Option<Self> {
        let mut best: Option<(f32, Self)> = None;
        for range in accept.flat_map(|line| line.split(',')) {
            let mut parts = range.split(';').map(str::trim);
            let media = parts.next().unwrap_or_default();
            let form = if media.eq_ignore_ascii_case("application/openmetrics-text") {
                Self::OpenMetrics
            } else if media.eq_ignore_ascii_case("text/plain") {
                Self::Classic
            } else {
                continue;
            };
            let weight = parts.find_map(|part| part.strip_prefix("q=")?.parse().ok()).unwrap_or(1.0);
            if weight > best.map_or(0.0, |(heaviest, _)| heaviest) {
                best = Some((weight, form));
            }
        }
        best.map(|(_, form)| form)
    }

    /// Its `Content-Type`.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Classic => prometheus_text::CONTENT_TYPE,
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Names and values that tell figures of one name apart.
pub type Labels = Vec<(&'static str, String)>;

/// The difference between a figure and its [copy](Figures::copy), besides the name.
#[derive(Debug, Clone, Copy)]
pub enum Recast {
    /// There is none.
    Same,
    /// A counter becomes a gauge.
    Gauge,
    /// Its label for a node gets this name, and the id in hexadecimal form. Node 0, which stands for those
    /// that have not said who they are, is left out.
    Peer(&'static str),
}

#[derive(Debug, Clone)]
enum Value {
    Counter(u64),
    Seconds(f64),
    Gauge(i64),
    Moment(f64),
    Times(Buckets),
}

impl Value {
    fn kind(&self) -> MetricType {
        match self {
            Self::Counter(_) | Self::Seconds(_) => MetricType::Counter,
            Self::Gauge(_) | Self::Moment(_) => MetricType::Gauge,
            Self::Times(_) => MetricType::Histogram,
        }
    }
}

/// Figures of one name.
#[derive(Debug)]
struct Family {
    name: String,
    help: &'static str,
    values: Vec<(Labels, Value)>,
}

/// Figures at one moment, in the order in which they are written.
#[derive(Debug)]
pub struct Figures {
    prefix: &'static str,
    families: Vec<Family>,
}

impl Default for Figures {
    /// Those of this program: their names get the prefix `kvorum_`.
    fn default() -> Self {
        Self { prefix: "kvorum_", families: Vec::new() }
    }
}

impl Figures {
    /// Figures whose names stand as they are given.
    pub fn plain() -> Self {
        Self { prefix: "", families: Vec::new() }
    }

    /// Adds a figure that only goes up; `_total` is appended to its name.
    pub fn counter(&mut self, name: &str, help: &'static str, value: u64) {
        self.counters(name, help, [(Labels::new(), value)]);
    }

    /// Adds figures that only go up and share a name; `_total` is appended to it.
    pub fn counters(
        &mut self,
        name: &str,
        help: &'static str,
        values: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        self.add(name, help, values.into_iter().map(|(labels, value)| (labels, Value::Counter(value))));
    }

    /// Adds a figure that goes up and down.
    pub fn gauge(&mut self, name: &str, help: &'static str, value: impl TryInto<i64>) {
        self.gauges(name, help, [(Labels::new(), value)]);
    }

    /// Adds figures that go up and down and share a name.
    pub fn gauges<V: TryInto<i64>>(
        &mut self,
        name: &str,
        help: &'static str,
        values: impl IntoIterator<Item = (Labels, V)>,
    ) {
        let gauge = |value: V| Value::Gauge(value.try_into().unwrap_or(i64::MAX));
        self.add(name, help, values.into_iter().map(|(labels, value)| (labels, gauge(value))));
    }

    /// Adds how long something took, in seconds.
    pub fn times(&mut self, name: &str, help: &'static str, times: Buckets) {
        self.times_by(name, help, [(Labels::new(), times)]);
    }

    /// Adds how long things took that share a name, in seconds.
    pub fn times_by(
        &mut self,
        name: &str,
        help: &'static str,
        times: impl IntoIterator<Item = (Labels, Buckets)>,
    ) {
        self.add(name, help, times.into_iter().map(|(labels, times)| (labels, Value::Times(times))));
    }

    /// Adds a figure of the process that goes up and down. Its name gets the prefix `process_`
    /// and no other, by which dashboards know it whatever the program.
    pub fn process_gauge(&mut self, name: &str, help: &'static str, value: impl TryInto<i64>) {
        let value = Value::Gauge(value.try_into().unwrap_or(i64::MAX));
        self.add_process(name, help, value);
    }

    /// Adds what the system says of the process, under the names that all programs use.
    pub fn process(&mut self) {
        let Some(usage) = process::usage() else { return };
        self.process_gauge("resident_memory_bytes", "Memory of the process that is in RAM", usage.resident);
        self.process_gauge("virtual_memory_bytes", "Address space of the process", usage.address_space);
        self.add_process("cpu_seconds", "Time on processors, in seconds", Value::Seconds(usage.cpu_seconds));
        let started = "When the process started, in seconds since 1970";
        self.add_process("start_time_seconds", started, Value::Moment(usage.started));
    }

    /// Adds the figure that `from` has under the name `old`, if it has one, under the name `new`.
    pub fn copy(&mut self, from: &Self, old: &str, new: &str, recast: Recast) {
        let is_it = |family: &&Family| family.name.strip_prefix(from.prefix).unwrap_or(&family.name) == old;
        let Some(Family { help, values, .. }) = from.families.iter().find(is_it) else { return };
        let hexadecimal = |id: &String| id.parse::<u64>().map_or_else(|_| id.clone(), |id| format!("{id:x}"));
        let is_nobody =
            |labels: &Labels| matches!(recast, Recast::Peer(_)) && labels.iter().any(|(_, id)| id == "0");
        let values =
            values.iter().filter(|(labels, _)| !is_nobody(labels)).cloned().map(|(labels, value)| {
                match (recast, value) {
                    (Recast::Gauge, Value::Counter(count)) => (labels, Value::Gauge(count.cast_signed())),
                    (Recast::Peer(name), value) => {
                        (labels.iter().map(|(_, id)| (name, hexadecimal(id))).collect(), value)
                    }
                    (Recast::Same | Recast::Gauge, value) => (labels, value),
                }
            });
        self.add(new, help, values);
    }

    /// Sorts the labels of all figures by name, as Go's programs do: scripts search their text.
    pub fn sort_labels(&mut self) {
        for (labels, _) in self.families.iter_mut().flat_map(|family| &mut family.values) {
            labels.sort_unstable();
        }
    }

    /// Takes figures out again, by the names under which they were added.
    pub fn leave_out(&mut self, names: &[&str]) {
        let prefix = self.prefix;
        let is_left =
            |family: &Family| family.name.strip_prefix(prefix).is_none_or(|name| !names.contains(&name));
        self.families.retain(is_left);
    }

    fn add_process(&mut self, name: &str, help: &'static str, value: Value) {
        let values = vec![(Labels::new(), value)];
        self.families.push(Family { name: format!("process_{name}"), help, values });
    }

    fn add(&mut self, name: &str, help: &'static str, values: impl Iterator<Item = (Labels, Value)>) {
        let name = format!("{}{name}", self.prefix);
        self.families.push(Family { name, help, values: values.collect() });
    }

    /// The figures as text.
    pub fn encode(self, form: Form) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut written = String::new();
        let result = match form {
            Form::Classic => prometheus_text::encode(&mut written, &registry),
            Form::OpenMetrics => text::encode(&mut written, &registry),
        };
        result.expect("strings take whatever is written");
        written
    }
}

impl Collector for Figures {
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
                    Value::Moment(value) => ConstGauge::new(*value).encode(encoder)?,
                    Value::Times(times) => encoder.encode_histogram::<NoLabelSet>(
                        times.sum().as_secs_f64(),
                        times.count(),
                        &times.in_seconds(),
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

    fn figures() -> Figures {
        let mut figures = Figures::default();
        figures.counter("writes", "Writes asked for", 7);
        let calls = |method: &str, value| (vec![("method", method.to_owned())], value);
        figures.counters("calls", "Calls that ended", [calls("/a/B", 4), calls("a \"b\"", 5)]);
        figures.counters("nothing", "Never happened", []);
        figures.gauge("revision", "Revision of the data", 3_i64);
        let syncs = Histogram::default();
        syncs.observe(Duration::from_millis(1));
        syncs.observe(Duration::from_millis(1_500));
        figures.times("sync_duration_seconds", "Syncs", syncs.read());
        figures.process_gauge("open_fds", "Open files", 30);
        figures
    }

    #[test]
    fn figures_become_classic_text_in_which_counters_are_counters() {
        let text = figures().encode(Form::Classic);
        for line in [
            "# HELP kvorum_writes_total Writes asked for",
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
    fn figures_become_open_metrics_text() {
        let text = figures().encode(Form::OpenMetrics);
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
    fn names_stand_as_they_are_given_if_that_is_asked_for() {
        let mut figures = Figures::plain();
        figures.gauge("other_leader", "Whether it leads", 1);
        figures.process();
        let text = figures.encode(Form::Classic);
        assert!(text.contains("\nother_leader 1\n"), "{text}");
        assert!(text.contains("# TYPE process_cpu_seconds_total counter\n"), "{text}");
    }

    #[test]
    fn copies_name_peers_in_hexadecimal_form_and_leave_out_the_unknown() {
        let (mut own, mut other) = (Figures::default(), Figures::plain());
        own.counters("sent", "Bytes", ["0", "255"].map(|id| (vec![("peer", id.to_owned())], 3)));
        other.copy(&own, "sent", "bytes", Recast::Peer("To"));
        let text = "# HELP bytes_total Bytes\n# TYPE bytes_total counter\nbytes_total{To=\"ff\"} 3\n";
        assert_eq!(other.encode(Form::Classic), text);
    }

    #[test]
    fn the_form_is_the_one_that_the_client_likes_best() {
        let form = |accept: &'static str| Form::asked(std::iter::once(accept));
        let prometheus = "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.5,\
                          text/plain;version=0.0.4;q=0.2,*/*;q=0.1";
        assert_eq!(form(prometheus), Some(Form::OpenMetrics));
        assert_eq!(form("text/plain;version=0.0.4"), Some(Form::Classic));
        let classic_first = "application/openmetrics-text; q=0.2, text/plain; q=0.3";
        assert_eq!(form(classic_first), Some(Form::Classic));
        for none in
            ["*/*", "application/json", "text/html,application/xhtml+xml,*/*;q=0.8", "", "text/plain;q=0"]
        {
            assert_eq!(form(none), None, "{none}");
        }
        assert_eq!(Form::asked(["a/b", "text/plain"].into_iter()), Some(Form::Classic));
    }
}
