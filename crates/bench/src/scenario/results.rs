//! Named scenario results, in insertion order.

use std::time::Duration;

use serde_json::{Map, Value};

use crate::process::ProcessMonitor;

/// The results of a scenario. Names include their unit and are stable.
#[derive(Debug, Default)]
pub(crate) struct Results(Vec<(String, Value)>);

impl Results {
    pub(crate) fn new(scenario: &str) -> Self {
        let mut results = Self::default();
        results.add("scenario", scenario);
        results
    }

    pub(crate) fn add(&mut self, name: &str, value: impl Into<Value>) {
        self.0.push((name.to_owned(), value.into()));
    }

    /// Adds a duration in milliseconds.
    pub(crate) fn add_ms(&mut self, name: &str, time: Duration) {
        self.add(name, (time.as_secs_f64() * 1e6).round() / 1e3);
    }

    /// Adds the median, minimum and maximum of `times` in milliseconds. Adds nothing if it is empty.
    pub(crate) fn add_times(&mut self, name: &str, mut times: Vec<Duration>) {
        times.sort_unstable();
        let middle = times.len() / 2;
        let (Some(min), Some(median), Some(max)) = (times.first(), times.get(middle), times.last()) else {
            return;
        };
        self.add_ms(&format!("{name}_ms_median"), *median);
        self.add_ms(&format!("{name}_ms_min"), *min);
        self.add_ms(&format!("{name}_ms_max"), *max);
    }

    /// Adds the processes' average CPU usage over `time`, in cores.
    pub(crate) fn add_cores(&mut self, name: &str, processes: &[ProcessMonitor], time: Duration) {
        if !processes.is_empty() && !time.is_zero() {
            let used: Duration = processes.iter().map(ProcessMonitor::cpu).sum();
            self.add(name, (used.as_secs_f64() / time.as_secs_f64() * 1e3).round() / 1e3);
        }
    }

    pub(crate) fn json(&self) -> Value {
        Value::Object(self.0.iter().cloned().collect::<Map<_, _>>())
    }

    /// Formats the results, one per line.
    pub(crate) fn text(&self) -> String {
        let width = self.0.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
        let line = |(name, value): &(String, Value)| match value.as_str() {
            Some(text) => format!("{name:width$}  {text}\n"),
            None => format!("{name:width$}  {value}\n"),
        };
        self.0.iter().map(line).collect()
    }
}
