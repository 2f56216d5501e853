//! HTTP request metrics by route and status. Peer and etcd API requests are counted by their own handlers.

use std::collections::BTreeMap;
use std::sync::Arc;

use actix_web::http::StatusCode;
use kvorum_core::metrics::MetricSet;
use parking_lot::Mutex;

use crate::admission::request_metrics::{RequestMetricNames, RequestMetrics};

/// Status label for a request whose client disconnected before the response, following nginx's convention.
pub(in crate::network) const CLIENT_CLOSED: &str = "499";

/// Status labels: the codes that the API returns, then the classes used for any other code.
const STATUSES: [&str; 29] = [
    "200",
    "201",
    "204",
    "304",
    "400",
    "401",
    "403",
    "404",
    "405",
    "408",
    "409",
    "410",
    "412",
    "413",
    "415",
    "417",
    "421",
    "429",
    CLIENT_CLOSED,
    "500",
    "501",
    "503",
    "504",
    "507",
    "1xx",
    "2xx",
    "3xx",
    "4xx",
    "5xx",
];

const NAMES: RequestMetricNames = RequestMetricNames {
    counts: ("http_requests", "Completed HTTP API requests, by route and status"),
    outcome: "status",
    latency: ("http_request_duration_seconds", "Time until the response headers were ready"),
};

/// Returns the metric label for `status`.
pub(in crate::network) fn status_label(status: StatusCode) -> &'static str {
    let is_status_class =
        |name: &str| name.strip_suffix("xx").is_some_and(|digit| status.as_str().starts_with(digit));
    STATUSES.iter().find(|name| **name == status.as_str() || is_status_class(name)).unwrap_or(&"5xx")
}

/// Request metrics of all HTTP listeners.
#[derive(Debug, Default)]
pub struct HttpMetrics(Mutex<BTreeMap<(&'static str, String), Arc<RequestMetrics>>>);

impl HttpMetrics {
    /// Returns the metrics for `method` and `path`. Called when a route is built, never per request.
    pub(in crate::network) fn for_route(&self, method: &str, path: &'static str) -> Arc<RequestMetrics> {
        Arc::clone(
            self.0.lock().entry((path, method.to_owned())).or_insert_with(|| RequestMetrics::new(&STATUSES)),
        )
    }

    /// Adds these metrics to `out`.
    pub fn collect_metrics(&self, out: &mut MetricSet) {
        let routes = self.0.lock();
        let labeled = routes.iter().map(|((path, method), metrics)| {
            (vec![("method", method.clone()), ("route", (*path).to_owned())], &**metrics)
        });
        NAMES.collect_metrics(&labeled.collect::<Vec<_>>(), out);
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::metrics::ExpositionFormat;

    use super::*;

    #[test]
    fn requests_are_counted_by_route_and_status_including_disconnects() {
        let metrics = HttpMetrics::default();
        let begin = || metrics.for_route("GET", "/v1/kv/{key}").begin(CLIENT_CLOSED);
        for status in [200, 200, 404, 302] {
            begin().finish(status_label(StatusCode::from_u16(status).unwrap()));
        }
        drop(begin());
        drop(metrics.for_route("PUT", "/v1/kv/{key}"));
        let mut metric_set = MetricSet::default();
        metrics.collect_metrics(&mut metric_set);
        let text = metric_set.encode(ExpositionFormat::Classic);
        let labels = r#"method="GET",route="/v1/kv/{key}""#;
        for (status, count) in [("200", 2), ("404", 1), ("499", 1), ("3xx", 1)] {
            let line = format!("kvorum_http_requests_total{{{labels},status=\"{status}\"}} {count}\n");
            assert!(text.contains(&line), "{line}{text}");
        }
        assert!(text.contains(&format!("_duration_seconds_count{{{labels}}} 5\n")), "{text}");
        assert!(!text.contains("PUT"), "{text}");
    }
}
