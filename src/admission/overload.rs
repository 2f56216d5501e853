//! Load-shedding errors: builds each one and counts it under the name of its [`LimitKind`].

use std::sync::Arc;
use std::time::Duration;

use kvorum_config::RequestClass;
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use kvorum_core::metrics::{Counter, MetricSet};
use kvorum_core::overload_limit::LimitKind;

/// The limits that are checked once the request class is known, and so are counted per class.
const PER_CLASS_LIMITS: [LimitKind; 4] =
    [LimitKind::Concurrency, LimitKind::FairShare, LimitKind::Deadline, LimitKind::Rate];

/// Builds and counts overload errors. Clones share the counters.
#[derive(Debug, Clone)]
pub struct OverloadReporter {
    /// The node that rejects the requests.
    pub node: NodeId,
    counts: Arc<[(LimitKind, Option<RequestClass>, Counter)]>,
}

impl OverloadReporter {
    /// Creates a reporter for `node`, with all counters at zero.
    pub fn new(node: NodeId) -> Self {
        let classes = |limit| {
            if PER_CLASS_LIMITS.contains(&limit) { RequestClass::ALL.map(Some).to_vec() } else { vec![None] }
        };
        let counts = |limit| classes(limit).into_iter().map(move |class| (limit, class, Counter::default()));
        Self { node, counts: LimitKind::ALL.into_iter().flat_map(counts).collect() }
    }

    /// Counts a rejection and returns an error with the default message of `limit`.
    pub fn reject(&self, limit: LimitKind) -> Error {
        self.record(limit, None);
        Error::overloaded(self.node, limit)
    }

    /// Counts a rejection and returns an error with a custom `reason`. Pass `class` if the limit is counted
    /// per class.
    pub fn reject_with(
        &self,
        limit: LimitKind,
        class: Option<RequestClass>,
        reason: String,
        retry_after: Duration,
    ) -> Error {
        self.record(limit, class);
        Error::Overloaded { limit, reason, retry_after }
    }

    /// Counts a rejection whose error the API server builds itself.
    pub fn record(&self, limit: LimitKind, class: Option<RequestClass>) {
        if let Some((.., count)) = self.counts.iter().find(|entry| (entry.0, entry.1) == (limit, class)) {
            count.increment();
        }
    }

    /// Adds the rejection counters to `out`.
    pub fn collect_metrics(&self, out: &mut MetricSet) {
        let counts = self.counts.iter().map(|(limit, class, count)| {
            let class = class.map_or("requests", RequestClass::name);
            let labels = vec![("class", class.to_owned()), ("reason", limit.name().to_owned())];
            (labels, count.get())
        });
        out.counters(
            "requests_rejected",
            "Requests rejected because of overload, by class and limit",
            counts,
        );
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::metrics::ExpositionFormat;

    use super::*;

    #[test]
    fn limit_names_match_in_error_metric_and_manual() {
        let overload = OverloadReporter::new(7);
        let manual = include_str!("../../docs/how-to/operations.md");
        let (_, table) = manual.split_once("| Limit | Meaning | Action |\n| --- | --- | --- |\n").unwrap();
        let rows = table.lines().map_while(|row| row.split('`').nth(1));
        assert_eq!(rows.collect::<Vec<_>>(), LimitKind::ALL.map(LimitKind::name));
        for limit in LimitKind::ALL {
            let name = limit.name();
            let error = if PER_CLASS_LIMITS.contains(&limit) {
                overload.reject_with(limit, Some(RequestClass::Writes), "no".to_owned(), Duration::ZERO)
            } else {
                overload.reject(limit)
            };
            assert!(error.to_string().contains(&format!("(limit: {name})")), "{error}");
            let mut metrics = MetricSet::default();
            overload.collect_metrics(&mut metrics);
            let text = metrics.encode(ExpositionFormat::Classic);
            assert_eq!(text.matches(&format!(",reason=\"{name}\"}} 1\n")).count(), 1, "{name}\n{text}");
        }
    }
}
