//! The checks that each request passes before it is routed: its connection must have a place, and the
//! web page that sent it, if one did, must be allowed to call. Here pages are also told from programs, for
//! those of nodes may only read unless the operator lets them write.
//!
//! The mark of a page goes with its credentials, also through etcd's calls in JSON, and `Caller` refuses by
//! it each request that may change something. So one place decides, by whichever call a page asks. On a port
//! with TLS, members and clients are each kept to their own paths here.

use std::borrow::Cow;
use std::sync::Arc;

use actix_http::body::BoxBody;
use actix_http::{ConnectionType, Request, Response};
use actix_web::ResponseError as _;
use actix_web::dev::Url;
use actix_web::http::StatusCode;
use actix_web::http::header::{self, HeaderName, HeaderValue};
use kvorum_tls::{PortInfo, PortKind};

use super::connection::Connection;
use crate::admission::connections::Standing;
use crate::admission::cors::{Allowed, CONSOLE, Header, Origin, Origins, refuse_pages};
use crate::auth::Author;
use crate::config::ConsoleMode;
use crate::error::Error;
use crate::network::error::Failure;
use crate::service::peers::PATHS;

/// The header by which the console says that a request is its own.
const REQUESTED_WITH: HeaderName = HeaderName::from_static(CONSOLE.0);

/// The callers that a listener is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::network) enum Party {
    /// Clients, and other nodes unless they have a listener of their own.
    Client,
    /// Other nodes.
    Peer,
}

/// The door of a listener.
#[derive(Debug, Clone)]
pub(in crate::network) struct Entrance {
    /// The party that is served.
    pub(in crate::network) party: Party,
    /// Describes the listener, if clients and peers have separate ones.
    pub(in crate::network) port_info: Option<PortInfo>,
    /// The web pages that may call.
    pub(in crate::network) origins: Arc<Origins>,
    /// The rights of pages that nodes serve.
    pub(in crate::network) console: ConsoleMode,
}

/// The headers that the answer to a request needs besides.
#[derive(Debug, Default)]
pub(in crate::network) struct Extras {
    headers: Vec<Header>,
    /// True if the connection ends with it.
    is_last: bool,
    /// True if the console asks, which has its own form for names and passwords.
    is_the_consoles: bool,
}

impl Extras {
    /// Adds them to the head of the answer.
    pub(in crate::network) fn complete<B>(self, response: &mut Response<B>) {
        if self.is_last {
            response.head_mut().set_connection_type(ConnectionType::Close);
        }
        if self.is_the_consoles && response.status() == StatusCode::UNAUTHORIZED {
            // Browsers ask for a name and a password themselves when they read of `Basic`.
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        for (name, value) in self.headers {
            // Browsers send what they ask for in this form, or it would not have been read.
            if let Ok(value) = HeaderValue::from_str(&value) {
                response.headers_mut().append(HeaderName::from_static(name), value);
            }
        }
    }
}

impl Entrance {
    /// Lets a request in.
    ///
    /// # Errors
    /// The answer, if there is to be no other.
    pub(in crate::network) fn admit(
        &self,
        request: &Request,
        connection: &Connection,
    ) -> Result<Extras, Response<BoxBody>> {
        let path = routed_path(request);
        self.check_port(&path)?;
        let is_for_peers = self.party == Party::Peer || PATHS.contains(&&*path);
        check_handshake(connection, is_for_peers)?;
        let headers = request.head().headers();
        let header = |name: &'static str| headers.get(name).map(HeaderValue::as_bytes);
        let link = &connection.link;
        // Only etcd's calls are read before their credentials are looked at.
        let standing = if is_for_peers || (link.is_proven() && !path.starts_with("/v3")) {
            Some(Standing::Known { author: Author::Anonymous, _busy: link.busy() })
        } else {
            let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
            link.receive(&connection.client(), header, sizes, true)
        };
        let is_last = standing.is_none();
        connection.standing.replace(standing);
        // A node that is full is alive, and must not be restarted for it.
        if is_last && path != "/health" {
            return Err(refuse_connection(connection));
        }
        let judged = if is_for_peers {
            refuse_pages(header).map(|()| Origin::Program)
        } else {
            self.origins.judge(request.method().as_str(), &path, header)
        };
        let said = headers.get(REQUESTED_WITH);
        let is_the_consoles = said.is_some_and(|said| said.as_bytes() == CONSOLE.1.as_bytes());
        match judged {
            Ok(Origin::Foreign(allowed)) if allowed.is_question => Err(answer(allowed)),
            Ok(origin) => {
                let is_a_page = is_the_consoles || origin.is_a_nodes();
                connection.reads_only.set(is_a_page && self.console != ConsoleMode::Full);
                let headers = match origin {
                    Origin::Program | Origin::Own => Vec::new(),
                    Origin::Foreign(allowed) => allowed.headers(),
                };
                Ok(Extras { headers, is_last, is_the_consoles })
            }
            Err(refusal) => Err(Failure::from(refusal).error_response().into()),
        }
    }

    /// Rejects a path that belongs on the node's other port. Both serve `/health`.
    fn check_port(&self, path: &str) -> Result<(), Response<BoxBody>> {
        let Some(info) = self.port_info.filter(|_| path != "/health") else { return Ok(()) };
        let wanted = if PATHS.contains(&path) { PortKind::Peer } else { PortKind::Client };
        info.mismatch(wanted)
            .map_or(Ok(()), |wrong| Err(Failure::WrongPort { wrong, info }.error_response().into()))
    }
}

/// The path by which a request finds its route, where `/%76ote` is `/vote`.
fn routed_path(request: &Request) -> Cow<'_, str> {
    let path = request.path();
    if path.contains('%') {
        Cow::Owned(Url::new(request.uri().clone()).path().to_owned())
    } else {
        Cow::Borrowed(path)
    }
}

/// Refuses what may not be asked for on this connection.
fn check_handshake(connection: &Connection, is_for_peers: bool) -> Result<(), Response<BoxBody>> {
    let refusal = if is_for_peers && !connection.is_for_peers() {
        let reason = "only members may call this, who prove that in a handshake of their own";
        Failure::Service(Error::Unauthorized(reason.to_owned()))
    } else if !is_for_peers && !connection.is_for_clients() {
        Failure::invalid(if connection.client().speaks_tls {
            "members may not call this on a connection of theirs; make one as clients do, with a handshake \
             that does not name kvorum-peer"
        } else {
            "this port speaks TLS with clients: use https:// instead of http://"
        })
    } else {
        return Ok(());
    };
    Err(refusal.error_response().into())
}

fn answer(allowed: Allowed) -> Response<BoxBody> {
    let mut response = Response::with_body(StatusCode::NO_CONTENT, BoxBody::new(()));
    Extras { headers: allowed.headers(), ..Extras::default() }.complete(&mut response);
    response
}

fn refuse_connection(connection: &Connection) -> Response<BoxBody> {
    connection.link.refuse();
    let reason = "this node has as many connections as it may open; nothing was done".to_owned();
    let refusal = Failure::Service(Error::unavailable(reason));
    let mut response = Response::from(refusal.error_response());
    response.head_mut().set_connection_type(ConnectionType::Close);
    response
}
