//! The request context: everything that accompanies a request from its connection to its service.
//!
//! tonic passes a service only headers and an untyped map of extensions. This is the only extension that
//! Kvorum inserts, so the compiler ensures that no field is forgotten.

use std::sync::Arc;

use hyper::Request;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::Extensions;
use kvorum_core::auth::Principal;
use kvorum_core::memory_budget::{FlowKey, ResponseReservation};

use super::connection::Connection;
use super::lock_waiters::WaitHandle;
use super::request_body::AuthGate;
use crate::admission::client_info::Client;
use crate::admission::connections::{AuthState, PreAuthPermit};
use crate::admission::request_tracker::{TRACEPARENT, TrackedRequest};

/// Per-request state. The server sets the first four fields, and the interceptor the rest.
#[derive(Clone)]
pub(in crate::etcd_api) struct RequestContext {
    pub(in crate::etcd_api) client: Client,
    /// `None` if the request is carried by the HTTP server, which limits its own connections.
    pub(in crate::etcd_api) connection: Option<Connection>,
    /// The authentication state according to the headers, or `None` if they were not checked.
    pub(in crate::etcd_api) auth_state: Option<AuthState>,
    /// The header that ties the request to its client's trace.
    pub(in crate::etcd_api) traceparent: Option<HeaderValue>,
    /// Tracks the request if per-user limits or the access log are enabled.
    pub(in crate::etcd_api) tracked: Option<Arc<TrackedRequest>>,
    /// `None` unless the request may block on other clients.
    pub(in crate::etcd_api) waiting: Option<WaitHandle>,
    /// Memory reserved for the headers, if they are large.
    pub(in crate::etcd_api) header_bytes: ResponseReservation,
}

impl RequestContext {
    /// Creates the context of a new request.
    pub(in crate::etcd_api) fn new(
        client: Client,
        connection: Option<Connection>,
        auth_state: Option<AuthState>,
        headers: &HeaderMap,
    ) -> Self {
        Self {
            client,
            connection,
            auth_state,
            traceparent: headers.get(TRACEPARENT).cloned(),
            tracked: None,
            waiting: None,
            header_bytes: ResponseReservation::default(),
        }
    }

    /// Returns whom the request is charged to: the user that its headers identify, or else its address.
    pub(in crate::etcd_api) fn flow_key(&self) -> FlowKey {
        self.client.flow_key().or_user(self.principal().unwrap_or(&Principal::Anonymous))
    }

    /// Returns the principal, if the headers were enough to authenticate it.
    pub(in crate::etcd_api) fn principal(&self) -> Option<&Principal> {
        match self.auth_state.as_ref()? {
            AuthState::Authenticated { principal, .. } => Some(principal),
            AuthState::Pending(_) => None,
        }
    }

    /// Returns the request's pre-auth permit, if it is unauthenticated.
    pub(in crate::etcd_api) fn preauth_permit(&self) -> Option<&Arc<PreAuthPermit>> {
        self.auth_state.as_ref()?.permit()
    }

    /// Returns the gate for the body of `request`, which is open if the request is authenticated.
    pub(in crate::etcd_api) fn auth_gate<B>(request: &Request<B>) -> AuthGate {
        let context = Self::from_extensions(request.extensions());
        let header = |name| request.headers().get(name).map(HeaderValue::as_bytes);
        let permit = context.preauth_permit();
        AuthGate::new(
            permit.and_then(|permit| permit.auth_future(&context.client, header, context.tracked.clone())),
        )
    }

    /// Returns the context stored in a request's `extensions`.
    pub(in crate::etcd_api) fn from_extensions(extensions: &Extensions) -> &Self {
        extensions.get().expect("every entry point attaches a request context")
    }
}
