//! The count of requests by route and status. Calls of peers and of etcd's API are counted by those who answer
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use actix_web::http::StatusCode;
use parking_lot::Mutex;

use crate::admission::request_metrics::{Tally, TallyNames};
use crate::metrics::Figures;

/// The status of a request whose client went away before there was an answer, as proxies write it.
pub(in crate::network) const GONE: &str = "499";

/// The statuses that are answered, and then the classes by which any other is told.
const STATUSES: [&str; 29] = [
    "200", "201", "204", "304", "400", "401", "403", "404", "405", "408", "409", "410", "412", "413", "415",
    "417", "421", "429", GONE, "500", "501", "503", "504", "507", "1xx", "2xx", "3xx", "4xx", "5xx",
];

const NAMES: TallyNames = TallyNames {
    counts: ("http_requests", "Answered requests of the HTTP API, by route and status"),
    outcome: "status",
    times: ("http_request_duration_seconds", "Requests until the answer's head was made"),
};

/// The name under which answers with `status` are counted.
pub(in crate::network) fn outcome_of(status: StatusCode) -> &'static str {
    let is_its_class =
        |name: &str| name.strip_suffix("xx").is_some_and(|digit| status.as_str().starts_with(digit));
    STATUSES.iter().find(|name| **name == status.as_str() || is_its_class(name)).unwrap_or(&"5xx")
}

/// Requests of all listeners over HTTP.
#[derive(Debug, Default)]
pub struct HttpTraffic(Mutex<BTreeMap<(&'static str, String), Arc<Tally>>>);

impl HttpTraffic {
    /// The requests of `method` and `path`. Asked for when a route is made, and never by a request.
    pub(in crate::network) fn of(&self, method: &str, path: &'static str) -> Arc<Tally> {
        Arc::clone(self.0.lock().entry((path, method.to_owned())).or_insert_with(|| Tally::new(&STATUSES)))
    }

    /// Adds what is counted here to the node's figures.
    pub fn figures(&self, out: &mut Figures) {
        let routes = self.0.lock();
        let labeled = routes.iter().map(|((path, method), tally)| {
            (vec![("method", method.clone()), ("route", (*path).to_owned())], &**tally)
        });
        NAMES.figures(&labeled.collect::<Vec<_>>(), out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Form;

    #[test]
    fn requests_are_counted_by_route_and_status_whether_answered_or_not() {
        let traffic = HttpTraffic::default();
        let begin = || traffic.of("GET", "/v1/kv/{key}").begin(GONE);
        for status in [200, 200, 404, 302] {
            begin().end(outcome_of(StatusCode::from_u16(status).unwrap()));
        }
        drop(begin());
        drop(traffic.of("PUT", "/v1/kv/{key}"));
        let mut figures = Figures::default();
        traffic.figures(&mut figures);
        let text = figures.encode(Form::Classic);
        let labels = r#"method="GET",route="/v1/kv/{key}""#;
        for (status, count) in [("200", 2), ("404", 1), ("499", 1), ("3xx", 1)] {
            let line = format!("kvorum_http_requests_total{{{labels},status=\"{status}\"}} {count}\n");
            assert!(text.contains(&line), "{line}{text}");
        }
        assert!(text.contains(&format!("_duration_seconds_count{{{labels}}} 5\n")), "{text}");
        assert!(!text.contains("PUT"), "{text}");
    }
}
