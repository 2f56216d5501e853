//! The routing table, used both to serve routes and to list them.
//!
//! The app is built only from this table, so the test that compares it with the `OpenAPI` document covers
//! every route. A known path with an unlisted method gets a 405 with an `Allow` header.

use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;

use actix_web::dev::Payload;
use actix_web::guard::{self, Guard};
use actix_web::http::Method;
use actix_web::http::header::HeaderValue;
use actix_web::web::{self, ServiceConfig};
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, Route};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use super::error::HttpError;
use super::http::metrics::{CLIENT_CLOSED, HttpMetrics, status_label};
use super::http::request::{HttpRequestContext, PublicRequest};
use super::v1::{
    alarms, auth, backup, batch, changes, compaction, credentials, history, kv, lease_details, leases,
    quotas, stamps, stats, txn, undo_plan, usage, watch,
};
use super::{api, console, management, openapi, status};
use crate::admission::request_metrics::RequestTimer;
use crate::admission::request_tracker::{RequestSource, RequestTracker, TRACEPARENT, TrackedRequest};

/// Metric label for methods and paths that are not in the table.
const OTHER: &str = "other";

/// Identifies the HTTP API in the access log.
const API: RequestSource = RequestSource { name: "http", is_streaming: false };

/// The future returned by a handler.
trait HandlerFuture: Future<Output = Result<HttpResponse, HttpError>> + 'static {}
impl<F: Future<Output = Result<HttpResponse, HttpError>> + 'static> HandlerFuture for F {}

/// A type-erased route handler.
type BoxedHandler = dyn Fn(
    HttpRequest,
    Payload,
    Option<Arc<TrackedRequest>>,
) -> LocalBoxFuture<'static, Result<HttpResponse, HttpError>>;

/// How a path is matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Matching {
    /// Match the whole path, with its named segments.
    Exact,
    /// The last segment captures the rest of the path, including slashes.
    Tail,
}

struct Entry {
    path: &'static str,
    matching: Matching,
    routes: Vec<(Method, Route)>,
}

/// All routes. The first path that matches wins, so the busiest come first.
pub(super) struct RouteTable {
    entries: Vec<Entry>,
    metrics: Arc<HttpMetrics>,
    /// Tracks each request, if request tracking is enabled.
    tracker: Option<RequestTracker>,
}

impl RouteTable {
    /// Builds the table of all client routes. Their request metrics are recorded in `metrics`.
    pub(super) fn new(metrics: &Arc<HttpMetrics>, tracker: Option<RequestTracker>) -> Self {
        let mut table = Self { entries: Vec::new(), metrics: Arc::clone(metrics), tracker };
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
        table.on(Method::GET, "/v1/lease-details", lease_details::list);
        table.on_tail(Method::GET, "/v1/history/{key}", history::history);
        table.on(Method::GET, "/v1/changes", changes::changes);
        table.on(Method::GET, "/v1/undo-plan", undo_plan::plan);
        table.on(Method::GET, "/v1/usage", usage::usage);
        table.on(Method::GET, "/v1/revision", history::revision_time);
        table.on(Method::POST, "/v1/compact", compaction::compact);
        table.on(Method::POST, "/v1/bump-revision", compaction::bump_revision);
        table.on(Method::GET, "/read-all", api::read_all);
        table.on(Method::POST, "/read-all", api::read_all);

        table.add_public_routes();
        table.on(Method::GET, "/openapi.json", openapi::document);
        table.on(Method::GET, "/docs", openapi::redirect_to_swagger_ui);
        table.on_tail(Method::GET, "/docs/{file}", openapi::swagger_ui);
        table.on(Method::GET, "/v1/status", status::status);
        table.on(Method::GET, "/v1/load", stats::load);
        table.on(Method::GET, "/v1/metrics/history", stats::metrics_history);
        table.on(Method::GET, "/v1/slow-requests", stats::slow_requests);
        table.on(Method::GET, "/v1/top", stats::top);
        table.on(Method::POST, "/init", management::init);
        table.on(Method::POST, "/add-learner", management::add_learner);
        table.on(Method::POST, "/change-membership", management::change_membership);
        table.on(Method::GET, "/v1/members", management::members);
        table.on(Method::POST, "/v1/members", management::add_member);
        table.on(Method::POST, "/v1/members/switchover", management::switchover);
        table.on(Method::POST, "/v1/leader/transfer", management::transfer_leader);
        table.on(Method::POST, "/v1/upgrade/finalize", management::finalize_upgrade);
        table.on(Method::POST, "/v1/snapshot", management::build_snapshot);
        table.on(Method::GET, "/v1/backup", backup::backup);
        table.on(Method::GET, "/v1/backup/status", backup::archive_status);
        table.on(Method::GET, "/v1/auth/can", auth::can);
        table.on(Method::GET, "/v1/auth/policy", auth::rules);
        table.on(Method::POST, "/v1/auth/logout", credentials::log_out);
        table.on(Method::POST, "/v1/auth/rotation", credentials::rotate_password);
        table.on(Method::DELETE, "/v1/auth/rotation", credentials::drop_old_password);
        table.on(Method::GET, "/v1/alarms", alarms::list);
        table.on(Method::DELETE, "/v1/alarms", alarms::disarm);
        table.on(Method::GET, "/v1/quotas", quotas::list);
        table.on_tail(Method::GET, "/v1/quotas/{prefix}", quotas::get);
        table.on_tail(Method::PUT, "/v1/quotas/{prefix}", quotas::set);
        table.on_tail(Method::DELETE, "/v1/quotas/{prefix}", quotas::remove);
        table.on(Method::PUT, "/v1/lease-limit", quotas::set_lease_limit);
        table.on(Method::DELETE, "/v1/members/{id}", management::remove_member);
        table.on(Method::POST, "/v1/members/{id}/promote", management::promote);
        table.on(Method::PATCH, "/v1/members/{id}", management::update_member);
        table
    }

    /// Adds the public routes, the only ones that need no permission even with authentication enabled. They
    /// reveal no keys or members to unauthenticated clients. All other handlers take a [`HttpRequestContext`], which
    /// exposes only what the caller is authorized to access.
    fn add_public_routes(&mut self) {
        self.on_public("/health", Matching::Exact, status::health);
        self.on_public("/ready", Matching::Exact, status::ready);
        self.on_public("/version", Matching::Exact, status::version);
        self.on_public("/v1/stamp", Matching::Exact, stamps::issue);
        self.on_public("/metrics", Matching::Exact, status::metrics);
        self.on_public("/metrics/prometheus", Matching::Exact, status::metrics_text);
        self.on_public("/", Matching::Exact, console::redirect_root);
        self.on_public("/console", Matching::Exact, console::redirect_to_index);
        self.on_public("/console/{file}", Matching::Tail, console::file);
    }

    /// Builds the table of a peer-only listener, which is served alongside the peer routes.
    pub(super) fn for_peers(metrics: &Arc<HttpMetrics>) -> Self {
        let mut table = Self { entries: Vec::new(), metrics: Arc::clone(metrics), tracker: None };
        let health =
            table.instrumented("GET", "/health", Rc::new(|_, _, _| ready(Ok(status::alive())).boxed_local()));
        table.insert(Method::GET, "/health", Matching::Exact, health);
        table
    }

    fn on<F: HandlerFuture>(
        &mut self,
        method: Method,
        path: &'static str,
        handler: fn(HttpRequestContext) -> F,
    ) {
        self.add(method, path, Matching::Exact, handler);
    }

    fn on_tail<F: HandlerFuture>(
        &mut self,
        method: Method,
        path: &'static str,
        handler: fn(HttpRequestContext) -> F,
    ) {
        self.add(method, path, Matching::Tail, handler);
    }

    fn on_public<F: HandlerFuture>(
        &mut self,
        path: &'static str,
        matching: Matching,
        handler: fn(PublicRequest) -> F,
    ) {
        self.add(Method::GET, path, matching, move |ctx| handler(ctx.into()));
    }

    fn add<F: HandlerFuture>(
        &mut self,
        method: Method,
        path: &'static str,
        matching: Matching,
        handler: impl Fn(HttpRequestContext) -> F + 'static,
    ) {
        // Box the future immediately, because Actix moves it several times.
        let boxed = move |request, payload, tracked| match HttpRequestContext::new(request, payload, tracked)
        {
            Ok(ctx) => handler(ctx).boxed_local(),
            Err(error) => ready(Err(error)).boxed_local(),
        };
        let route = self.instrumented(method.as_str(), path, Rc::new(boxed));
        self.insert(method, path, matching, route);
    }

    /// Wraps `handler` in a route that records metrics under `method` and `path`, and tracks the request if
    /// tracking is enabled.
    fn instrumented(&self, method: &str, path: &'static str, handler: Rc<BoxedHandler>) -> Route {
        let route_metrics = self.metrics.for_route(method, path);
        let tracker = self.tracker.clone();
        web::to(move |request: HttpRequest, payload: web::Payload| {
            let timer = route_metrics.begin(CLIENT_CLOSED);
            let record = tracker.as_ref().map(|tracker| begin_tracking(tracker, &request));
            let renewal = stamps::Renewal::for_request(&request);

            handler(request, payload.into_inner(), record.clone())
                .map(move |result| finish_request(result, record, renewal, timer))
        })
    }

    /// Returns a route that rejects every request with `make_error()`.
    fn rejecting(&self, path: &'static str, make_error: impl Fn() -> HttpError + 'static) -> Route {
        let reject = move |request, payload, tracked: Option<_>| {
            if tracked.is_some() {
                // The context names the user in the access log.
                drop(HttpRequestContext::new(request, payload, tracked));
            }
            ready(Err(make_error())).boxed_local()
        };
        self.instrumented(OTHER, path, Rc::new(reject))
    }

    fn insert(&mut self, method: Method, path: &'static str, matching: Matching, route: Route) {
        let route = route.guard(method_guard(method.clone()));
        match self.entries.iter_mut().find(|entry| entry.path == path) {
            Some(entry) => entry.routes.push((method, route)),
            None => self.entries.push(Entry { path, matching, routes: vec![(method, route)] }),
        }
    }

    /// Lists every method and path in the table. GET implies HEAD.
    #[cfg(test)]
    pub(super) fn list(&self) -> Vec<(Method, &'static str)> {
        self.entries
            .iter()
            .flat_map(|entry| entry.routes.iter().map(|(method, _)| (method.clone(), entry.path)))
            .collect()
    }

    /// Registers the routes with Actix.
    pub(super) fn configure(mut self, config: &mut ServiceConfig) {
        config.default_service(self.rejecting(OTHER, || HttpError::UnknownPath));

        for Entry { path, matching, routes } in std::mem::take(&mut self.entries) {
            let allow = allow_header(&routes);
            let reject = self.rejecting(path, move || HttpError::MethodNotAllowed { allow: allow.clone() });

            match matching {
                Matching::Exact => {
                    let mut resource = web::resource(path).default_service(reject);
                    for (_, route) in routes {
                        resource = resource.route(route);
                    }
                    config.service(resource);
                }
                // A scope only compares its prefix, whereas a tail pattern would run a regular expression
                // over every key.
                Matching::Tail => {
                    let (prefix, _) = path.rsplit_once('/').expect("a path begins with a slash");
                    for (method, route) in routes {
                        config.service(web::scope(prefix).guard(method_guard(method)).default_service(route));
                    }
                    config.service(web::scope(prefix).default_service(reject));
                }
            }
        }
    }
}

/// Starts tracking `request` under its method and path.
fn begin_tracking(tracker: &RequestTracker, request: &HttpRequest) -> Arc<TrackedRequest> {
    // Omit the query: the path holds at most a key, but the query may hold much more.
    let name = || [request.method().as_str(), " ", request.path()].concat().into();
    let traceparent = request.headers().get(TRACEPARENT).map(HeaderValue::as_bytes);
    tracker.begin(API, name, request.peer_addr(), traceparent)
}

/// Turns the `result` of a handler into the response, and records its outcome.
fn finish_request(
    result: Result<HttpResponse, HttpError>,
    tracked: Option<Arc<TrackedRequest>>,
    renewal: Option<stamps::Renewal>,
    timer: RequestTimer,
) -> HttpResponse {
    if let Some(tracked) = &tracked
        && let Err(error) = &result
    {
        tracked.record_error(error.code().label());
    }

    let mut response = result.unwrap_or_else(|error| error.error_response());
    if let Some(renewal) = renewal {
        renewal.add_to(&mut response);
    }

    timer.finish(status_label(response.status()));
    if let Some(tracked) = tracked {
        tracked.finish(response.status().as_str());
    }
    response
}

/// Returns the `Allow` header of a path with these `routes`.
fn allow_header(routes: &[(Method, Route)]) -> String {
    let mut methods: Vec<&str> = Vec::new();
    for (method, _) in routes {
        methods.push(method.as_str());
        if method == Method::GET {
            methods.push("HEAD");
        }
    }
    methods.join(", ")
}

// RFC 9110 §9.1: a server that supports GET must support HEAD. Actix omits the body.
fn method_guard(method: Method) -> impl Guard {
    let head = method == Method::GET;
    guard::fn_guard(move |context| {
        let requested = &context.head().method;
        *requested == method || (head && *requested == Method::HEAD)
    })
}
