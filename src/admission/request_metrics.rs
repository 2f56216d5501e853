//! Request metrics: counts by outcome, and latency.
//!
//! An API server keeps one [`RequestMetrics`] per route or method, so a request costs only a few atomic
//! additions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_core::metrics::{Buckets, Counter, Histogram, Labels, MetricSet};

/// The metrics of one route or method.
#[derive(Debug)]
pub struct RequestMetrics {
    /// Requests started.
    pub started: Counter,
    /// Requests completed, by outcome.
    completed: Box<[(&'static str, Counter)]>,
    latency: Histogram,
}

/// Times a request and records it on drop, exactly once, even if the client has disconnected.
#[derive(Debug)]
pub struct RequestTimer {
    metrics: Arc<RequestMetrics>,
    started_at: Instant,
    elapsed: Option<Duration>,
    /// The outcome to record.
    pub outcome: &'static str,
}

/// The name and help text of a metric.
pub type MetricName = (&'static str, &'static str);

impl RequestMetrics {
    /// Creates metrics for the given `outcomes`. List the most frequent first.
    pub fn new(outcomes: &[&'static str]) -> Arc<Self> {
        let completed = outcomes.iter().map(|outcome| (*outcome, Counter::default())).collect();
        Arc::new(Self { started: Counter::default(), completed, latency: Histogram::default() })
    }

    /// Starts timing a request. `cancelled` is the outcome recorded if the client disconnects before another
    /// is set.
    pub fn begin(self: &Arc<Self>, cancelled: &'static str) -> RequestTimer {
        self.started.increment();
        RequestTimer {
            metrics: Arc::clone(self),
            started_at: Instant::now(),
            elapsed: None,
            outcome: cancelled,
        }
    }

    /// Returns the latency histogram of completed requests.
    pub fn latency(&self) -> Buckets {
        self.latency.read()
    }

    /// Returns the number of completed requests for each outcome.
    pub fn completed(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.completed.iter().map(|(outcome, count)| (*outcome, count.get()))
    }
}

impl RequestTimer {
    /// Stops the timer once the response is ready, since sending it depends on the client's speed.
    pub fn stop(&mut self) {
        self.elapsed = Some(self.started_at.elapsed());
    }

    /// Completes the request with `outcome`.
    pub fn finish(mut self, outcome: &'static str) {
        self.outcome = outcome;
    }
}

impl Drop for RequestTimer {
    fn drop(&mut self) {
        if let Some((_, count)) = self.metrics.completed.iter().find(|(outcome, _)| *outcome == self.outcome)
        {
            count.increment();
        }
        self.metrics.latency.observe(self.elapsed.unwrap_or_else(|| self.started_at.elapsed()));
    }
}

/// The names under which request metrics are exported.
#[derive(Debug)]
pub struct RequestMetricNames {
    /// The counter of completed requests.
    pub counts: MetricName,
    /// That counter's label for the outcome.
    pub outcome: &'static str,
    /// The latency histogram.
    pub latency: MetricName,
}

impl RequestMetricNames {
    /// Adds `series` to `out`, each with its identifying labels.
    pub fn collect_metrics(&self, series: &[(Labels, &RequestMetrics)], out: &mut MetricSet) {
        let counts = series.iter().flat_map(|(labels, metrics)| {
            let nonzero = metrics.completed().filter(|(_, count)| *count > 0);
            nonzero.map(|(outcome, count)| {
                ([&labels[..], &[(self.outcome, outcome.to_owned())]].concat(), count)
            })
        });
        out.counters(self.counts.0, self.counts.1, counts);
        let latency = series.iter().map(|(labels, metrics)| (labels.clone(), metrics.latency.read()));
        out.histograms(self.latency.0, self.latency.1, latency.filter(|(_, latency)| latency.count() > 0));
    }
}
