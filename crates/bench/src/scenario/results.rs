//! Named scenario results, in insertion order.

use std::time::Duration;

use serde_json::{Map, Value};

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
