//! Middleware that runs before routing: enforces the connection limit and the origin policy (CORS). It also
//! distinguishes web pages from other clients, because pages served by a node are read-only unless the
//! operator allows writes.
//!
//! The read-only flag travels with the request's credentials, also through the etcd JSON gateway, and
//! `Caller` rejects every mutating request that carries it, so the rule is enforced in one place for all
//! APIs. On a TLS port, the middleware also restricts peers and clients to their own routes.

use std::borrow::Cow;
use std::sync::Arc;

use actix_http::body::BoxBody;
use actix_http::{ConnectionType, Request, Response};
use actix_web::ResponseError as _;
use actix_web::dev::Url;
use actix_web::http::StatusCode;
use actix_web::http::header::{self, HeaderName, HeaderValue};
use kvorum_api::ErrorCode;
use kvorum_config::ConsoleMode;
use kvorum_core::auth::Principal;
use kvorum_core::error::Error;
use kvorum_core::memory_budget::FlowKey;
use kvorum_tls::{PortInfo, PortKind};

use super::connection::Connection;
use crate::admission::connections::AuthState;
use crate::admission::connections::CONNECTION_LIMIT;
use crate::admission::cors::{CONSOLE_HEADER, CorsRequest, Header, Origin, OriginPolicy, reject_browsers};
use crate::admission::request_tracker::{RequestTracker, TRACEPARENT};
use crate::network::error::HttpError;
use crate::service::peers::PATHS;

/// Header with which the console marks its requests.
const REQUESTED_WITH: HeaderName = HeaderName::from_static(CONSOLE_HEADER.0);

/// Paths that are served once on a connection that finds no client slot.
const MONITORING_PATHS: [&str; 4] = ["/health", "/ready", "/metrics", "/metrics/prometheus"];

/// Which kind of traffic a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::network) enum ListenerRole {
    /// Clients, and also peers unless they have a separate listener.
    Client,
    /// Peers only.
    Peer,
}

/// Pre-routing checks for one listener.
#[derive(Debug, Clone)]
pub(in crate::network) struct Middleware {
    /// The kind of traffic served.
    pub(in crate::network) role: ListenerRole,
    /// Describes the listener, if clients and peers have separate ones.
    pub(in crate::network) port_info: Option<PortInfo>,
    /// The origins allowed to send requests.
    pub(in crate::network) origins: Arc<OriginPolicy>,
    /// What pages served by a node may do.
    pub(in crate::network) console: ConsoleMode,
    /// Logs the requests that reach no route.
    pub(in crate::network) tracker: Option<RequestTracker>,
}

/// Headers that the middleware adds to a response.
#[derive(Debug, Default)]
pub(in crate::network) struct ExtraHeaders {
    headers: Vec<Header>,
    /// Whether to close the connection after the response.
    close_connection: bool,
    /// Whether the request comes from the console, which has its own login form.
    from_console: bool,
}

impl ExtraHeaders {
    /// Adds the headers to `response`.
    pub(in crate::network) fn apply<B>(self, response: &mut Response<B>) {
        if self.close_connection {
            response.head_mut().set_connection_type(ConnectionType::Close);
        }
        if self.from_console && response.status() == StatusCode::UNAUTHORIZED {
            // A `Basic` challenge would make the browser show its own login dialog.
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        for (name, value) in self.headers {
            // Values echoed from the request were parsed as header values, so they are valid.
            if let Ok(value) = HeaderValue::from_str(&value) {
                response.headers_mut().append(HeaderName::from_static(name), value);
            }
        }
    }
}

impl Middleware {
    /// Checks a request before it is routed.
    ///
    /// # Errors
    /// The final response, if the request is rejected or is a CORS preflight.
    pub(in crate::network) fn check(
        &self,
        request: &Request,
        connection: &Connection,
    ) -> Result<ExtraHeaders, Response<BoxBody>> {
        self.admit(request, connection).inspect_err(|response| {
            if let Some(tracker) = &self.tracker {
                let head = request.head();
                let status = response.status();
                let traceparent = head.headers().get(TRACEPARENT).map(HeaderValue::as_bytes);
                let line = [head.method.as_str(), request.path(), status.as_str()];
                let error = response.extensions().get().map(|RejectedWith(code)| code.label());
                tracker.log_unrouted("http", line, head.peer_addr, traceparent, None, error);
            }
        })
    }

    /// Applies the rules of the port, the connection limit and the origin policy, in that order.
    fn admit(&self, request: &Request, connection: &Connection) -> Result<ExtraHeaders, Response<BoxBody>> {
        let path = routed_path(request);
        self.check_port(&path)?;
        let is_for_peers = self.role == ListenerRole::Peer || PATHS.contains(&&*path);
        check_handshake(connection, is_for_peers)?;

        let auth_state = self.identify(request, connection, &path, is_for_peers);
        let is_over_limit = auth_state.is_none();
        connection.auth_state.replace(auth_state);

        // A node at its connection limit serves its clients. Probes must neither restart it nor take it out of service,
        // and only its metrics report the limit.
        if is_over_limit && !MONITORING_PATHS.contains(&&*path) {
            return Err(reject_connection(connection));
        }

        let origin = self.check_origin(request, connection, &path, is_for_peers)?;

        // Pages served by a node are read-only, unless the operator allows writes.
        let from_console = is_from_console(request);
        let from_node_page = from_console || is_from_api_explorer(request) || origin.is_cluster_page();
        connection.read_only.set(from_node_page && self.console != ConsoleMode::Full);

        let headers = match origin {
            Origin::Direct | Origin::SameOrigin => Vec::new(),
            Origin::CrossOrigin(allowed) => allowed.headers(),
        };
        Ok(ExtraHeaders { headers, close_connection: is_over_limit, from_console })
    }

    /// Classifies a request by its headers. Returns `None` if its connection needs a client slot and none is available.
    fn identify(
        &self,
        request: &Request,
        connection: &Connection,
        path: &str,
        is_for_peers: bool,
    ) -> Option<AuthState> {
        let headers = request.head().headers();
        let header = |name: &'static str| headers.get(name).map(HeaderValue::as_bytes);
        connection.foreign_page.set(self.origins.is_foreign_page(header));

        // Only etcd gateway requests have their body read before their credentials are checked.
        let state = &connection.state;
        if is_for_peers || (state.is_authenticated() && !path.starts_with("/v3")) {
            // The handler finds out whose request this is.
            state.charge_to(FlowKey::default(), true);
            return Some(AuthState::Authenticated { principal: Principal::Anonymous, _busy: state.busy() });
        }

        let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        state.receive(&connection.client(), header, sizes, true)
    }

    /// Returns the origin of a request. No browser may call a peer route.
    ///
    /// # Errors
    /// The final response, if the origin is not allowed or the request is a CORS preflight.
    fn check_origin(
        &self,
        request: &Request,
        connection: &Connection,
        path: &str,
        is_for_peers: bool,
    ) -> Result<Origin, Response<BoxBody>> {
        let headers = request.head().headers();
        let header = |name: &'static str| headers.get(name).map(HeaderValue::as_bytes);
        let origin = if is_for_peers {
            reject_browsers(header).map(|()| Origin::Direct)
        } else {
            self.origins.check(request.method().as_str(), path, connection.client().uses_tls, header)
        };

        match origin {
            Ok(Origin::CrossOrigin(allowed)) if allowed.is_preflight => Err(preflight_response(allowed)),
            Ok(origin) => Ok(origin),
            Err(rejection) => Err(reject(&rejection.into())),
        }
    }

    /// Rejects a path that belongs on the node's other port. Both serve `/health`.
    fn check_port(&self, path: &str) -> Result<(), Response<BoxBody>> {
        let Some(info) = self.port_info else { return Ok(()) };
        if path == "/health" {
            return Ok(());
        }

        let wanted = if PATHS.contains(&path) { PortKind::Peer } else { PortKind::Client };
        match info.mismatch(wanted) {
            Some(wrong) => Err(reject(&HttpError::WrongPort { wrong, info })),
            None => Ok(()),
        }
    }
}

/// Returns whether the console has marked the request as its own.
fn is_from_console(request: &Request) -> bool {
    let requested_with = request.head().headers().get(REQUESTED_WITH);
    requested_with.is_some_and(|value| value.as_bytes() == CONSOLE_HEADER.1.as_bytes())
}

/// Returns whether the request comes from the page at `/docs/`. Its origin does not tell, because a listed origin may
/// serve both that page and an application that must write.
fn is_from_api_explorer(request: &Request) -> bool {
    let referer = request.head().headers().get(header::REFERER).and_then(|value| value.to_str().ok());
    referer.and_then(|url| url.split_once("://")).is_some_and(|(_, rest)| {
        let page = rest.split_once('?').map_or(rest, |(page, _)| page);
        page.ends_with("/docs/") || page.ends_with("/docs/index.html")
    })
}

/// Returns the path as the router decodes it, so that `/%76ote` is `/vote`.
fn routed_path(request: &Request) -> Cow<'_, str> {
    let path = request.path();
    if path.contains('%') {
        Cow::Owned(Url::new(request.uri().clone()).path().to_owned())
    } else {
        Cow::Borrowed(path)
    }
}

/// Rejects a peer route on a client connection, and vice versa.
fn check_handshake(connection: &Connection, is_for_peers: bool) -> Result<(), Response<BoxBody>> {
    let rejection = if is_for_peers && !connection.is_for_peers() {
        let reason = "only members may call this route; they authenticate in the peer TLS handshake";
        HttpError::Service(Error::Unauthorized(reason.to_owned()))
    } else if !is_for_peers && !connection.is_for_clients() {
        HttpError::invalid(if connection.client().uses_tls {
            "client routes are not served on a peer connection; connect as a client, with a TLS handshake \
             that does not offer kvorum-peer"
        } else {
            "this port requires TLS for clients: use https:// instead of http://"
        })
    } else {
        return Ok(());
    };
    Err(reject(&rejection))
}

/// The extension with which a rejection names its error for the access log.
struct RejectedWith(ErrorCode);

fn reject(error: &HttpError) -> Response<BoxBody> {
    let mut response = Response::from(error.error_response());
    response.extensions_mut().insert(RejectedWith(error.code()));
    response
}

fn preflight_response(allowed: CorsRequest) -> Response<BoxBody> {
    let mut response = Response::with_body(StatusCode::NO_CONTENT, BoxBody::new(()));
    ExtraHeaders { headers: allowed.headers(), ..ExtraHeaders::default() }.apply(&mut response);
    response
}

fn reject_connection(connection: &Connection) -> Response<BoxBody> {
    connection.state.record_rejection();
    let rejection = HttpError::Service(Error::unavailable(CONNECTION_LIMIT.to_owned()));
    let mut response = reject(&rejection);
    response.head_mut().set_connection_type(ConnectionType::Close);
    response
}
