//! Counts requests by route and status, and how long their answers took.
//!
//! A handler is wrapped once, when its route is made; a request then costs three atomic
//! additions and no look-up. Calls of peers and of etcd's API are counted by those who
//! answer them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use actix_web::http::StatusCode;
use actix_web::{Handler, HttpMessage as _, HttpRequest, HttpResponse, Responder};
use futures_util::FutureExt as _;
use futures_util::future::{Join, Map, Ready, join, ready};
use parking_lot::Mutex;

use crate::edge::visits::{Front, Visit, Visits};
use crate::metrics::{Figures, Histogram, Labels};

/// The status of a request whose client went away before there was an answer, as proxies
/// write it.
const GONE: u16 = 499;

/// The statuses that are answered; any other is told by its class.
const STATUSES: [u16; 24] = [
    200, 201, 204, 304, 400, 401, 403, 404, 405, 408, 409, 410, 412, 413, 415, 417, 421, 429, GONE, 500, 501,
    503, 504, 507,
];

/// Requests of one method and path.
#[derive(Debug, Default)]
pub(super) struct RouteTraffic {
    statuses: [AtomicU64; STATUSES.len()],
    /// Statuses that are not in [`STATUSES`], by their first digit.
    classes: [AtomicU64; 10],
    times: Histogram,
}

impl RouteTraffic {
    fn count(&self, status: u16, begun: Instant) {
        let known = STATUSES.iter().position(|known| *known == status);
        let count = match known {
            Some(index) => self.statuses.get(index),
            None => self.classes.get(usize::from(status / 100)),
        };
        if let Some(count) = count {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.times.observe(begun.elapsed());
    }

    fn counts(&self) -> impl Iterator<Item = (String, u64)> {
        let statuses = STATUSES.iter().map(u16::to_string).zip(&self.statuses);
        let classes = (0..).zip(&self.classes).map(|(class, count): (u16, _)| (format!("{class}xx"), count));
        let counts = statuses.chain(classes).map(|(status, count)| (status, count.load(Ordering::Relaxed)));
        counts.filter(|(_, count)| *count > 0)
    }
}

/// Requests of all listeners over HTTP.
#[derive(Debug, Default)]
pub struct HttpTraffic {
    routes: Mutex<BTreeMap<(&'static str, String), Arc<RouteTraffic>>>,
    /// Takes note of each request, if anybody does.
    visits: OnceLock<Visits>,
}

/// Requests over HTTP in the access log.
const FRONT: Front = Front { name: "http", streams: false };

/// A request begins.
pub(super) fn visit(visits: &Visits, request: &HttpRequest) -> Arc<Visit> {
    // The path names a key at most; a query may name much else.
    let call = || -> Cow<'static, str> { [request.method().as_str(), " ", request.path()].concat().into() };
    visits.begin(FRONT, call, request.peer_addr())
}

impl HttpTraffic {
    /// Lets `visits` take note of the requests of the routes that are made from now on.
    pub(super) fn tell(&self, visits: &Visits) {
        // Once for a node, at its start.
        let _ = self.visits.set(visits.clone());
    }

    /// A handler whose requests count as those of `method` and `path`.
    pub(super) fn counted<H>(&self, handler: H, method: &str, path: &'static str) -> Counted<H> {
        Counted { handler, traffic: self.of(method, path), visits: self.visits.get().cloned() }
    }

    /// The requests of `method` and `path`. Asked for when a route is made, and never by a request.
    fn of(&self, method: &str, path: &'static str) -> Arc<RouteTraffic> {
        Arc::clone(self.routes.lock().entry((path, method.to_owned())).or_default())
    }

    /// Adds what is counted here to the node's figures.
    pub fn figures(&self, out: &mut Figures) {
        let routes = self.routes.lock();
        let labels = |(path, method): &(&'static str, String)| -> Labels {
            vec![("method", method.clone()), ("route", (*path).to_owned())]
        };
        let counts = routes.iter().flat_map(|(route, traffic)| {
            traffic.counts().map(move |(status, count)| {
                let mut labels = labels(route);
                labels.push(("status", status));
                (labels, count)
            })
        });
        out.counters("http_requests", "Answered requests of the HTTP API, by route and status", counts);
        let times = routes.iter().map(|(route, traffic)| (labels(route), traffic.times.read()));
        let times = times.filter(|(_, times)| times.count() > 0);
        out.times_by("http_request_duration_seconds", "Requests until the answer's head was made", times);
    }
}

/// A request on its way to an answer: counted once, also if there is none.
#[derive(Debug)]
pub(super) struct Passage {
    traffic: Arc<RouteTraffic>,
    visits: Option<Visits>,
    begun: Instant,
    status: u16,
}

impl Drop for Passage {
    fn drop(&mut self) {
        self.traffic.count(self.status, self.begun);
    }
}

/// A handler whose requests are counted.
#[derive(Clone)]
pub(super) struct Counted<H> {
    handler: H,
    traffic: Arc<RouteTraffic>,
    visits: Option<Visits>,
}

/// The answer of a counted handler.
pub(super) struct CountedAnswer<R> {
    answer: R,
    passage: Passage,
}

impl<R> CountedAnswer<R> {
    fn new((passage, answer): (Passage, R)) -> Self {
        Self { answer, passage }
    }
}

impl<H, Args> Handler<Args> for Counted<H>
where
    H: Handler<Args>,
    H::Output: Responder,
{
    type Output = CountedAnswer<H::Output>;
    type Future = Map<Join<Ready<Passage>, H::Future>, fn((Passage, H::Output)) -> CountedAnswer<H::Output>>;

    fn call(&self, args: Args) -> Self::Future {
        let (traffic, visits) = (Arc::clone(&self.traffic), self.visits.clone());
        let passage = Passage { traffic, visits, begun: Instant::now(), status: GONE };
        join(ready(passage), self.handler.call(args)).map(CountedAnswer::new as fn(_) -> _)
    }
}

impl<R: Responder> Responder for CountedAnswer<R> {
    type Body = R::Body;

    fn respond_to(self, request: &HttpRequest) -> HttpResponse<R::Body> {
        let Self { answer, mut passage } = self;
        let response = answer.respond_to(request);
        let status: StatusCode = response.status();
        passage.status = status.as_u16();
        if let Some(visits) = &passage.visits {
            let begun = request.extensions().get::<Arc<Visit>>().cloned();
            // One that no handler has looked at begins and ends here.
            begun.unwrap_or_else(|| visit(visits, request)).end(status.as_str());
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Form;

    #[test]
    fn requests_are_counted_by_route_and_status_whether_answered_or_not() {
        let traffic = HttpTraffic::default();
        let begin = |status| Passage {
            traffic: traffic.of("GET", "/v1/kv/{key}"),
            visits: None,
            begun: Instant::now(),
            status,
        };
        for status in [200, 200, 404, 302, GONE] {
            drop(begin(status));
        }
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
