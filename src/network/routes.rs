//! The routes, as a table that is both what is served and what can be listed.
//!
//! Building the app from the table is the only way to serve a path, so the
//! test that compares the table with the `OpenAPI` document can't be fooled. For
//! each path, methods that are not in the table are answered with 405 and the
//! list of those that are.

use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;

use actix_web::dev::Payload;
use actix_web::guard::{self, Guard};
use actix_web::http::Method;
use actix_web::web::{self, ServiceConfig};
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, Route};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use super::error::Failure;
use super::http::metrics::{GONE, HttpTraffic, outcome_of};
use super::http::request::{Call, OpenCall};
use super::v1::{
    alarms, auth, backup, batch, changes, compaction, history, kv, leases, quotas, stamps, stats, txn, watch,
};
use super::{api, console, management, openapi, status};
use crate::admission::request_tracker::{Front, Visit, Visits};

/// The name in figures of the methods and paths that are not in the table.
const OTHER: &str = "other";

/// Requests over HTTP in the access log.
const FRONT: Front = Front { name: "http", streams: false };

/// A handler at work.
trait Handled: Future<Output = Result<HttpResponse, Failure>> + 'static {}
impl<F: Future<Output = Result<HttpResponse, Failure>> + 'static> Handled for F {}

/// Answers the requests of a route.
type Answerer = dyn Fn(
    HttpRequest,
    Payload,
    Option<Arc<Visit>>,
) -> LocalBoxFuture<'static, Result<HttpResponse, Failure>>;

/// How a path is matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Matching {
    /// The path as it stands, with its named segments.
    Whole,
    /// The path's last segment takes all the rest, slashes included.
    Tail,
}

struct Entry {
    path: &'static str,
    matching: Matching,
    routes: Vec<(Method, Route)>,
}

/// All routes. The first path that matches wins, so the busiest come first.
pub(super) struct Table {
    entries: Vec<Entry>,
    traffic: Arc<HttpTraffic>,
    /// Takes note of each request, if anybody does.
    visits: Option<Visits>,
}

impl Table {
    /// Every route but the peers', whose requests count as `traffic`.
    pub(super) fn new(traffic: &Arc<HttpTraffic>, visits: Option<Visits>) -> Self {
        let mut table = Self { entries: Vec::new(), traffic: Arc::clone(traffic), visits };
        table.on(Method::POST, "/write", api::write);
        table.on(Method::POST, "/read", api::read);
        table.on(Method::GET, "/v1/kv", kv::list);
        table.on_tail(Method::GET, "/v1/kv/{key}", kv::get);
        table.on_tail(Method::PUT, "/v1/kv/{key}", kv::put);
        table.on_tail(Method::DELETE, "/v1/kv/{key}", kv::delete);
        table.on(Method::POST, "/v1/txn", txn::txn);
        table.on(Method::POST, "/v1/batch", batch::batch);
        table.on(Method::GET, "/v1/watch", watch::watch);
        table.on(Method::POST, "/v1/leases/{id}/keep-alive", leases::keep_alive);
        table.on(Method::GET, "/v1/leases/{id}", leases::get);
        table.on(Method::DELETE, "/v1/leases/{id}", leases::revoke);
        table.on(Method::POST, "/v1/leases", leases::grant);
        table.on(Method::GET, "/v1/leases", leases::list);
        table.on_tail(Method::GET, "/v1/history/{key}", history::history);
        table.on(Method::GET, "/v1/changes", changes::changes);
        table.on(Method::GET, "/v1/revision", history::moment);
        table.on(Method::POST, "/v1/compact", compaction::compact);
        table.on(Method::POST, "/v1/bump-revision", compaction::bump_revision);
        table.on(Method::GET, "/read-all", api::read_all);
        table.on(Method::POST, "/read-all", api::read_all);

        table.open();
        table.on(Method::GET, "/openapi.json", openapi::document);
        table.on(Method::GET, "/docs", openapi::to_page);
        table.on_tail(Method::GET, "/docs/{file}", openapi::page);
        table.on(Method::GET, "/v1/status", status::status);
        table.on(Method::GET, "/v1/load", stats::load);
        table.on(Method::GET, "/v1/metrics/history", stats::timeline);
        table.on(Method::POST, "/init", management::init);
        table.on(Method::POST, "/add-learner", management::add_learner);
        table.on(Method::POST, "/change-membership", management::change_membership);
        table.on(Method::GET, "/v1/members", management::members);
        table.on(Method::POST, "/v1/members", management::add_member);
        table.on(Method::POST, "/v1/leader/transfer", management::transfer_leader);
        table.on(Method::POST, "/v1/snapshot", management::build_snapshot);
        table.on(Method::GET, "/v1/backup", backup::backup);
        table.on(Method::GET, "/v1/backup/status", backup::archive_status);
        table.on(Method::GET, "/v1/auth/can", auth::can);
        table.on(Method::GET, "/v1/auth/policy", auth::rules);
        table.on(Method::GET, "/v1/alarms", alarms::list);
        table.on(Method::DELETE, "/v1/alarms", alarms::disarm);
        table.on(Method::GET, "/v1/quotas", quotas::list);
        table.on_tail(Method::GET, "/v1/quotas/{prefix}", quotas::get);
        table.on_tail(Method::PUT, "/v1/quotas/{prefix}", quotas::set);
        table.on_tail(Method::DELETE, "/v1/quotas/{prefix}", quotas::remove);
        table.on(Method::DELETE, "/v1/members/{id}", management::remove_member);
        table.on(Method::POST, "/v1/members/{id}/promote", management::promote);
        table.on(Method::PATCH, "/v1/members/{id}", management::update_member);
        table
    }

    /// The calls that need no right, whatever users there are: these and no others. They tell strangers of no
    /// key and no member. The handlers of all others take a [`Call`], which gives nothing but what its caller
    /// may have.
    fn open(&mut self) {
        self.on_open("/health", Matching::Whole, status::health);
        self.on_open("/ready", Matching::Whole, status::ready);
        self.on_open("/version", Matching::Whole, status::version);
        self.on_open("/v1/stamp", Matching::Whole, stamps::issue);
        self.on_open("/metrics", Matching::Whole, status::metrics);
        self.on_open("/metrics/prometheus", Matching::Whole, status::metrics_text);
        self.on_open("/", Matching::Whole, console::from_top);
        self.on_open("/console", Matching::Whole, console::to_page);
        self.on_open("/console/{file}", Matching::Tail, console::file);
    }

    /// The routes of a listener for peers alone, beside the peers' own.
    pub(super) fn for_peers(traffic: &Arc<HttpTraffic>) -> Self {
        let mut table = Self { entries: Vec::new(), traffic: Arc::clone(traffic), visits: None };
        let health =
            table.counted("GET", "/health", Rc::new(|_, _, _| ready(Ok(status::alive())).boxed_local()));
        table.insert(Method::GET, "/health", Matching::Whole, health);
        table
    }

    fn on<F: Handled>(&mut self, method: Method, path: &'static str, handler: fn(Call) -> F) {
        self.add(method, path, Matching::Whole, handler);
    }

    fn on_tail<F: Handled>(&mut self, method: Method, path: &'static str, handler: fn(Call) -> F) {
        self.add(method, path, Matching::Tail, handler);
    }

    fn on_open<F: Handled>(&mut self, path: &'static str, matching: Matching, handler: fn(OpenCall) -> F) {
        self.add(Method::GET, path, matching, move |call| handler(call.into()));
    }

    fn add<F: Handled>(
        &mut self,
        method: Method,
        path: &'static str,
        matching: Matching,
        handler: impl Fn(Call) -> F + 'static,
    ) {
        // On the heap at once, for Actix moves what it is given several times.
        let answer = move |request, payload, visit| match Call::open(request, payload, visit) {
            Ok(call) => handler(call).boxed_local(),
            Err(failure) => ready(Err(failure)).boxed_local(),
        };
        let route = self.counted(method.as_str(), path, Rc::new(answer));
        self.insert(method, path, matching, route);
    }

    /// A route whose requests count as those of `method` and `path`, and have a visit where those are kept.
    fn counted(&self, method: &str, path: &'static str, answer: Rc<Answerer>) -> Route {
        let (tally, visits) = (self.traffic.of(method, path), self.visits.clone());
        web::to(move |request: HttpRequest, payload: web::Payload| {
            let passage = tally.begin(GONE);
            // The path names a key at most; a query may name much else.
            let name = || [request.method().as_str(), " ", request.path()].concat().into();
            let visit = visits.as_ref().map(|visits| visits.begin(FRONT, name, request.peer_addr()));
            let renewal = stamps::Renewal::of(&request);
            answer(request, payload.into_inner(), visit.clone()).map(move |answer| {
                let mut response = answer.unwrap_or_else(|failure| failure.error_response());
                if let Some(renewal) = renewal {
                    renewal.add_to(&mut response);
                }
                passage.end(outcome_of(response.status()));
                if let Some(visit) = visit {
                    visit.end(response.status().as_str());
                }
                response
            })
        })
    }

    /// A route that answers each request with the `failure`.
    fn refusing(&self, path: &'static str, failure: impl Fn() -> Failure + 'static) -> Route {
        self.counted(OTHER, path, Rc::new(move |_, _, _| ready(Err(failure())).boxed_local()))
    }

    fn insert(&mut self, method: Method, path: &'static str, matching: Matching, route: Route) {
        let route = route.guard(method_guard(method.clone()));
        match self.entries.iter_mut().find(|entry| entry.path == path) {
            Some(entry) => entry.routes.push((method, route)),
            None => self.entries.push(Entry { path, matching, routes: vec![(method, route)] }),
        }
    }

    /// Every method and path of the table; a GET stands for its HEAD too.
    #[cfg(test)]
    pub(super) fn listing(&self) -> Vec<(Method, &'static str)> {
        self.entries
            .iter()
            .flat_map(|entry| entry.routes.iter().map(|(method, _)| (method.clone(), entry.path)))
            .collect()
    }

    /// Serves the table.
    pub(super) fn configure(mut self, config: &mut ServiceConfig) {
        config.default_service(self.refusing(OTHER, || Failure::UnknownPath));
        for Entry { path, matching, routes } in std::mem::take(&mut self.entries) {
            let mut methods: Vec<&str> = Vec::new();
            for (method, _) in &routes {
                methods.push(method.as_str());
                if method == Method::GET {
                    methods.push("HEAD");
                }
            }
            let allow = methods.join(", ");
            let refuse = self.refusing(path, move || Failure::MethodNotAllowed { allow: allow.clone() });
            match matching {
                Matching::Whole => {
                    let resource = web::resource(path).default_service(refuse);
                    config.service(
                        routes.into_iter().fold(resource, |resource, (_, route)| resource.route(route)),
                    );
                }
                // A scope compares its prefix; a pattern for the rest of the path
                // would run a regular expression over every key.
                Matching::Tail => {
                    let (prefix, _) = path.rsplit_once('/').expect("a path begins with a slash");
                    for (method, route) in routes {
                        config.service(web::scope(prefix).guard(method_guard(method)).default_service(route));
                    }
                    config.service(web::scope(prefix).default_service(refuse));
                }
            }
        }
    }
}

// RFC 9110 §9.1: whoever serves GET serves HEAD. Actix leaves the body out.
fn method_guard(method: Method) -> impl Guard {
    let head = method == Method::GET;
    guard::fn_guard(move |context| {
        let asked = &context.head().method;
        *asked == method || (head && *asked == Method::HEAD)
    })
}
