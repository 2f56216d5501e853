//! Classifies each request as authenticated or not, and limits those that are not.
//!
//! A request without valid credentials counts as unauthenticated on any connection, because a proxy multiplexes all
//! of its clients. It holds a slot in the pre-auth pool of requests until its caller authenticates.

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use kvorum_core::auth::Principal;
use kvorum_core::error::Error;
use kvorum_core::memory_budget::FlowKey;
use tokio_util::sync::CancellationToken;

use super::client_slots::ActiveRequest;
use super::{ConnectionState, MAX_PREAUTH_REQUEST_BYTES};
use crate::admission::client_info::Client;
use crate::admission::preauth_pool::PreAuthSlot;
use crate::admission::request_tracker::TrackedRequest;

/// Fixed memory overhead per request, and per header.
pub(super) const REQUEST_OVERHEAD_BYTES: usize = 10 << 10;
const HEADER_OVERHEAD_BYTES: usize = 128;

/// The headers that may carry credentials, in order of precedence.
const CREDENTIAL_HEADERS: [&str; 4] =
    ["authorization", "token", "grpc-metadata-authorization", "grpc-metadata-token"];

/// Returns the credentials from the headers that `header` looks up. A value that is not UTF-8 counts as
/// invalid credentials.
fn presented_credentials<'a>(header: impl Fn(&'static str) -> Option<&'a [u8]>) -> Option<&'a str> {
    CREDENTIAL_HEADERS.into_iter().find_map(header).map(|value| str::from_utf8(value).unwrap_or_default())
}

/// A credential check, which starts when awaited and fails if the credentials are rejected.
pub type AuthFuture = BoxFuture<'static, Result<(), Error>>;

/// Authenticates callers on behalf of the connection layer.
pub trait Authenticator: Send + Sync {
    /// Returns whether authentication is enabled.
    fn auth_enabled(&self) -> bool;

    /// Returns the principal for `authorization` or the client certificate, or `None` if that cannot be
    /// determined immediately.
    fn authenticate_cached(
        self: Arc<Self>,
        authorization: Option<&str>,
        client: &Client,
    ) -> Option<Principal>;

    /// Verifies `authorization`, which may require a password check or a round trip to the leader. On success
    /// the request holding `permit` is marked authenticated. A failed login is recorded on `tracked`.
    fn authenticate(
        self: Arc<Self>,
        authorization: Option<&str>,
        client: Client,
        permit: Arc<PreAuthPermit>,
        tracked: Option<Arc<TrackedRequest>>,
    ) -> AuthFuture;
}

impl ConnectionState {
    /// Classifies a request from `client` by its headers. Returns `None` if the connection needs a client
    /// slot and none is available.
    ///
    /// `header` looks up a header, and `sizes` yields the size of each header in bytes. If the request
    /// `is_exclusive` on its connection, as with HTTP/1.1, evicting it also closes the connection.
    pub fn receive<'a>(
        self: &Arc<Self>,
        client: &Client,
        header: impl Fn(&'static str) -> Option<&'a [u8]>,
        sizes: impl Iterator<Item = usize>,
        is_exclusive: bool,
    ) -> Option<AuthState> {
        let principal =
            self.limiter.active_authenticator().map_or(Some(Principal::Anonymous), |authenticator| {
                // The APIs differ in the header that they prefer. No request that one of them accepts may pass as
                // unauthenticated, or it would escape its user's share.
                let check = |credentials| Arc::clone(&authenticator).authenticate_cached(credentials, client);
                let mut others =
                    CREDENTIAL_HEADERS.into_iter().filter_map(&header).skip(1).flat_map(str::from_utf8);
                check(presented_credentials(&header)).or_else(|| others.find_map(|other| check(Some(other))))
            });

        // An authenticated request needs a client slot for its connection.
        if let Some(principal) = principal {
            self.charge_to(self.address.or_user(&principal), is_exclusive);
            if !self.mark_authenticated() {
                return None;
            }
            return Some(AuthState::Authenticated { principal, _busy: self.busy() });
        }

        // Any other request enters the pre-auth pool, weighted by its headers, and may be evicted from there.
        if is_exclusive {
            self.charge_to(FlowKey::default(), true);
        }
        let cancel = if is_exclusive { self.close.clone() } else { CancellationToken::new() };
        let weight = REQUEST_OVERHEAD_BYTES + sizes.map(|bytes| bytes + HEADER_OVERHEAD_BYTES).sum::<usize>();
        let slot = self.limiter.preauth.requests.enter(
            (self.address, self.id),
            weight,
            self.limiter.eviction_callback(&cancel),
        );
        Some(AuthState::Pending(Arc::new(PreAuthPermit {
            connection: Arc::clone(self),
            slot,
            cancel,
            busy: OnceLock::new(),
        })))
    }
}

/// The authentication state of a request, based on its headers. The API server holds it until the response is
/// sent.
#[derive(Debug, Clone)]
pub enum AuthState {
    /// The caller is authenticated, or authentication is disabled.
    Authenticated {
        /// The caller's identity.
        principal: Principal,
        /// Protects the connection from eviction.
        _busy: ActiveRequest,
    },
    /// The caller has not authenticated yet.
    Pending(Arc<PreAuthPermit>),
}

impl AuthState {
    /// Returns the request's pre-auth permit, if it has one.
    pub fn permit(&self) -> Option<&Arc<PreAuthPermit>> {
        match self {
            Self::Authenticated { .. } => None,
            Self::Pending(permit) => Some(permit),
        }
    }
}

/// An unauthenticated request's slot in the pre-auth pool, held until it is dropped or the caller
/// authenticates.
#[derive(Debug)]
pub struct PreAuthPermit {
    connection: Arc<ConnectionState>,
    slot: PreAuthSlot,
    cancel: CancellationToken,
    busy: OnceLock<ActiveRequest>,
}

impl PreAuthPermit {
    /// Waits until the request is evicted.
    pub async fn evicted(&self) {
        self.cancel.cancelled().await;
    }

    /// Charges `bytes` more of the request or response, up to a quarter of the pool: a single large request
    /// is not a flood.
    pub fn grow(&self, bytes: usize) {
        if self.busy.get().is_none() {
            self.slot.grow(bytes, MAX_PREAUTH_REQUEST_BYTES / 4);
        }
    }

    /// Returns the check for the client's certificate and the headers that `header` looks up, or `None` if
    /// authentication is disabled. It passes if the caller has authenticated by the time that it is run.
    pub fn auth_future<'a>(
        self: &Arc<Self>,
        client: &Client,
        header: impl Fn(&'static str) -> Option<&'a [u8]>,
        tracked: Option<Arc<TrackedRequest>>,
    ) -> Option<AuthFuture> {
        let authenticator = self.connection.limiter.active_authenticator()?;
        let check = authenticator.authenticate(
            presented_credentials(header),
            client.clone(),
            Arc::clone(self),
            tracked,
        );
        let permit = Arc::clone(self);
        // A stream outlives its token.
        Some(Box::pin(async move { if permit.busy.get().is_some() { Ok(()) } else { check.await } }))
    }

    /// Protects the request and its connection from eviction while `check` verifies a login. Marks both as
    /// authenticated on success.
    ///
    /// # Errors
    /// Any error returned by `check`.
    pub async fn log_in<T, E>(
        permit: Option<&Self>,
        check: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let guard = permit.map(LoginGuard::begin);
        let found = check.await?;
        if let Some(LoginGuard { permit, .. }) = &guard {
            permit.mark_authenticated();
        }
        Ok(found)
    }

    /// Records that the request has turned out to be `caller`'s.
    pub fn charge_to(&self, caller: FlowKey) {
        self.connection.charge_to(caller, false);
    }

    /// Marks the caller as authenticated. If no client slot is available, the connection stays in the
    /// pre-auth pool and its next request is rejected.
    pub fn mark_authenticated(&self) {
        self.busy.get_or_init(|| {
            self.slot.leave();
            let busy = self.connection.busy();
            self.connection.mark_authenticated();
            busy
        });
    }
}

/// Guard held while a login is being verified.
pub(super) struct LoginGuard<'a> {
    permit: &'a PreAuthPermit,
    _busy: ActiveRequest,
}

impl<'a> LoginGuard<'a> {
    pub(super) fn begin(permit: &'a PreAuthPermit) -> Self {
        permit.slot.set_verifying(true);
        permit.connection.slot.set_verifying(true);
        Self { permit, _busy: permit.connection.busy() }
    }
}

impl Drop for LoginGuard<'_> {
    fn drop(&mut self) {
        self.permit.slot.set_verifying(false);
        self.permit.connection.slot.set_verifying(false);
    }
}
