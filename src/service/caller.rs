//! Authentication and authorization of requests.
//!
//! Every operation available to an API server is a method of [`Caller`], which is created from a request's
//! credentials. Each method describes itself as a [`Request`] and proceeds only if RBAC allows it.
//! `Caller::begin_read` defines the steps of every read. A write is authorized twice: here, so that a denied
//! write never enters the log, and again at apply time, against the auth store as of that entry.
//!
//! A write carries its `Principal`: the user name and the auth revision at which the user was authenticated.
//! A permission revoked since then, or a login that predates a password change, is therefore not honoured.
//! Only the check at apply time is authoritative, and it precedes the alarm and idempotency checks. The first
//! check may be stale in either direction, so a denial is confirmed after a linearizable read. A read may
//! have waited for a permit, so it is authorized again when it ends if the auth store has changed.
//!
//! Peers are trusted: a forwarded command states its own principal (see `docs/how-to/security.md` for how
//! peers authenticate). A node therefore catches up before it authorizes a membership change, which the
//! leader executes without knowing the user (`authorize_membership_change`).

pub mod alarms;
pub mod history;
pub mod leases;
pub mod reads;
pub mod txn;
pub mod usage;
pub mod users;
pub mod watches;

mod backups;
mod cluster;
mod memory;
mod quotas;
mod streamed_reads;
mod writes;

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant as StdInstant};

use bytes::Bytes;
use kvorum_jwt::Claims;
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;
use tokio::sync::OnceCell;

pub use self::backups::BackupPermit;
use super::Service;
use super::auth::credentials::{Credentials, fingerprint, split_token};
use super::auth::jwt::JwtProvider;
use super::probes::no_leader;
use crate::NodeId;
use crate::admission::client_info::Client;
use crate::admission::connections::{AuthFuture, Authenticator, PreAuthPermit};
use crate::admission::controller::{ConcurrencyPermit, Requester};
use crate::admission::request_tracker::TrackedRequest;
use crate::admission::slow_log::SlowRequestTimer;
use crate::admission::stages::{Stage, StageTimer};
use crate::auth::{AuthError, AuthStore, Principal, Request};
use crate::command::{Command, Idempotency, Txn, Write};
use crate::config::{Limits, RequestClass};
use crate::consensus::consistency::Consistency;
use crate::consensus::read_index::Reader;
use crate::context::url;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::keyspace::KeyRange;
use crate::memory_budget::{AtomicFlowKey, FlowKey};

/// How long a read may scan and wait for memory if its client has no deadline.
const DEFAULT_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it may do so at most, if the client allows that.
const MAX_READ_TIMEOUT: Duration = Duration::from_secs(600);

/// A client's identity and request settings. Clones act for the same client.
#[derive(Clone)]
pub struct Caller {
    pub(super) service: Arc<Service>,
    /// Its fair-share key.
    flow_key: AtomicFlowKey,
    /// Timeout of its requests.
    timeout: Duration,
    /// `None` if it presented no credentials, as is usual with authentication disabled.
    presented: Option<Arc<PresentedCredentials>>,
    /// The current request, if request tracking is enabled.
    tracked: Option<Arc<TrackedRequest>>,
    /// The request's pre-auth permit, if it arrived unauthenticated.
    preauth: Option<Arc<PreAuthPermit>>,
    /// Whether it connected over TLS.
    uses_tls: bool,
    /// Its source address, if it came over a network connection.
    client_addr: Option<SocketAddr>,
    /// Whether it is restricted to reads, regardless of its user's permissions.
    read_only: bool,
    /// The client's own timeout, if it sent one.
    client_timeout: Option<Duration>,
    /// Whether it continues work that was already admitted, and is therefore exempt from load shedding.
    pub(super) is_exempt: bool,
    /// The idempotency key of its write, if the API server has set one with [`Self::with_idempotency`].
    idempotency: Option<Arc<Idempotency>>,
}

/// The credentials that a client presented, and what is known about them so far.
#[derive(Default)]
struct PresentedCredentials {
    /// The principal, if it has been fixed for the lifetime of a stream.
    principal: Option<Principal>,
    /// Whether the token is the cluster secret or this node's operator token.
    is_secret: bool,
    token: Option<Token>,
    /// User name and password. The password is cleared once verified, because a stream may last for days.
    login: Option<(String, Mutex<String>)>,
    /// The auth revision at which the password was verified, or why it was rejected.
    verified: OnceCell<Result<u64, AuthError>>,
    /// The names in the client certificate, used only if no other credentials were presented.
    names: Arc<[String]>,
}

/// An auth token.
enum Token {
    /// A simple token, replicated to all members.
    Simple {
        /// Its SHA-256 hash, under which it is stored.
        fingerprint: Bytes,
        /// The log index at which it was issued, if the token includes one.
        from: u64,
    },
    /// A self-contained JWT.
    Jwt {
        text: String,
        /// Its claims, parsed on first use; `None` if the token is invalid.
        claims: OnceLock<Option<Arc<Claims>>>,
        verifier: JwtProvider,
    },
}

impl Token {
    /// Parses a token. A node that issues JWTs accepts simple tokens too, so that a cluster can migrate one
    /// node at a time.
    fn parse(text: &str, signed: Option<&JwtProvider>) -> Self {
        if let Some(verifier) = signed.filter(|_| kvorum_jwt::looks_like_jwt(text)) {
            return Self::Jwt { text: text.to_owned(), claims: OnceLock::new(), verifier: verifier.clone() };
        }
        let (secret_part, from) = split_token(text);
        Self::Simple { fingerprint: fingerprint(secret_part), from }
    }
}

impl PresentedCredentials {
    /// Parses `credentials`, or returns `None` if they are empty. A token equal to one of `secrets` grants
    /// full access.
    fn new<'a>(
        credentials: Credentials,
        secrets: impl IntoIterator<Item = &'a str>,
        signed: Option<&JwtProvider>,
    ) -> Option<Self> {
        let Credentials { token, login, client: Client { names, .. } } = credentials;
        if token.is_none() && login.is_none() && names.is_empty() {
            return None;
        }
        let given = token.as_deref().unwrap_or_default().as_bytes();
        let is_secret = secrets.into_iter().any(|secret| bool::from(secret.as_bytes().ct_eq(given)));
        let token = token.map(|text| Token::parse(&text, signed));
        let login = login.map(|(name, password)| (name, Mutex::new(password)));
        Some(Self { is_secret, token, login, names, ..Self::default() })
    }

    /// Returns the certificate's user: the first of its names that is an existing user.
    fn certificate_user(&self, auth_store: &AuthStore) -> Result<Principal, AuthError> {
        let name = self.names.iter().find(|name| auth_store.user(name).is_ok()).ok_or(AuthError::Denied)?;
        Ok(Principal::User { name: name.clone(), at: auth_store.revision() })
    }
}

/// Guard for a read in progress.
pub(super) struct ReadGuard<'a> {
    /// The deadline for reading the data.
    pub(super) deadline: Deadline,
    /// The auth store when the read began, if authentication was enabled.
    auth_store: Option<Arc<AuthStore>>,
    _permit: ConcurrencyPermit<'a>,
    request: Request<'a>,
    pub(super) timer: SlowRequestTimer<'a>,
}

impl Service {
    /// Returns a caller for `credentials`. They are verified on its first request.
    pub fn caller(self: &Arc<Self>, credentials: Credentials) -> Caller {
        let operator_token = self.authenticator.operator_token.get().map(String::as_str);
        let secrets = self.node.config.security.secrets().chain(operator_token);
        let signed = self.authenticator.jwt.as_ref();
        let Client { addr, uses_tls, is_read_only: read_only, names: _ } = credentials.client;
        let flow_key = credentials.client.flow_key().into();
        let presented = PresentedCredentials::new(credentials, secrets, signed);
        Caller {
            service: Arc::clone(self),
            flow_key,
            timeout: self.node.request_timeout(),
            presented: presented.map(Arc::new),
            tracked: None,
            preauth: None,
            uses_tls,
            client_addr: addr,
            read_only,
            client_timeout: None,
            is_exempt: false,
            idempotency: None,
        }
    }
}

impl Authenticator for Service {
    fn auth_enabled(&self) -> bool {
        Self::auth_enabled(self)
    }

    fn authenticate_cached(
        self: Arc<Self>,
        authorization: Option<&str>,
        client: &Client,
    ) -> Option<Principal> {
        let credentials = authorization.map(Credentials::from_authorization).unwrap_or_default();
        if let Some((name, password)) = credentials.login {
            let at = self.authenticator.verify_cached(&name, &password, client.addr)?;
            return Some(Principal::User { name, at });
        }
        // Any credentials are anonymous to a node that is still waiting for its users.
        let principal = self.caller(Credentials { client: client.clone(), ..credentials }).known_principal();
        principal.filter(|principal| *principal != Principal::Anonymous)
    }

    fn authenticate(
        self: Arc<Self>,
        authorization: Option<&str>,
        client: Client,
        preauth: Arc<PreAuthPermit>,
        tracked: Option<Arc<TrackedRequest>>,
    ) -> AuthFuture {
        let credentials =
            Credentials { client, ..authorization.map(Credentials::from_authorization).unwrap_or_default() };
        Box::pin(async move {
            let caller = self.caller(credentials).with_tracker(tracked).with_preauth(Some(preauth));
            caller.ensure_authenticated().await
        })
    }
}

impl Caller {
    /// Shortens the request timeout to `timeout`. The client would never see a later response, and would be
    /// left unsure about a request that was definitely not executed.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(self.service.node.request_timeout()), ..self }
    }

    /// Sets the time after which the client gives up, if it sent one. The API server cancels the request at
    /// that point, and a write that would take longer is rejected immediately.
    #[must_use]
    pub fn with_client_deadline(self, time: Option<Duration>) -> Self {
        Self { client_timeout: time, ..self }
    }

    /// Returns the request timeout.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the deadline for a request that starts now.
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    /// Extends a request's `deadline` to the client's own, for work whose duration depends on the data and on
    /// other requests, such as a scan. The request timeout is sized for consensus.
    fn read_deadline(&self, deadline: Deadline) -> Deadline {
        deadline.extended_to(self.client_timeout.unwrap_or(DEFAULT_READ_TIMEOUT).min(MAX_READ_TIMEOUT))
    }

    /// Returns how long the client will wait for a response.
    pub fn client_timeout(&self) -> Duration {
        self.client_timeout.map_or(self.timeout, |client_timeout| client_timeout.min(self.timeout))
    }

    /// Returns the fair-share key: the user once authenticated, else the source address.
    pub fn flow_key(&self) -> FlowKey {
        self.flow_key.get()
    }

    /// Acquires a concurrency permit in request class `class` on behalf of `principal`.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if no permit is available.
    pub(super) fn acquire(
        &self,
        class: RequestClass,
        principal: &Principal,
    ) -> Result<ConcurrencyPermit<'_>, Error> {
        let admission = &self.service.admission;
        if self.is_exempt {
            return Ok(admission.acquire_exempt(class));
        }
        if let Principal::User { name, at: _ } = principal {
            self.flow_key.set(FlowKey::user(name));
        }
        admission.acquire(
            class,
            Requester { principal, from: self.client_addr.map(|from| from.ip()), flow_key: self.flow_key() },
        )
    }

    /// Attaches the tracked request on which this caller's activity is recorded.
    #[must_use]
    pub fn with_tracker(self, tracked: Option<Arc<TrackedRequest>>) -> Self {
        Self { tracked, ..self }
    }

    /// Attaches the pre-auth permit under which the request counts as unauthenticated until its credentials
    /// are verified.
    #[must_use]
    pub fn with_preauth(self, preauth: Option<Arc<PreAuthPermit>>) -> Self {
        Self { preauth, ..self }
    }

    /// Returns the principal, if valid credentials were presented and have already been verified.
    fn known_principal(&self) -> Option<Principal> {
        self.presented.as_ref()?;
        self.principal(&self.service.node.state_machine.auth_store()).ok()
    }

    /// Charges `bytes` more of a request body to the user's in-flight limit.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the user exceeds that limit.
    pub fn record_upload(&self, bytes: usize) -> Result<(), Error> {
        let recorded = self
            .tracked
            .as_ref()
            .and_then(|tracked| Some(tracked.record_upload(&self.known_principal()?, bytes)));
        recorded.unwrap_or(Ok(()))
    }

    /// Returns the ID of the node that serves the request.
    pub fn node_id(&self) -> NodeId {
        self.service.node.id()
    }

    /// Returns the peer URL of the member at `addr`.
    pub fn peer_url(&self, addr: &str) -> String {
        self.service.node.peer_url(addr)
    }

    /// Returns the client URL of the member at `addr`, with the scheme that this client used. During a
    /// migration to TLS, some members do not support it yet.
    pub fn client_url(&self, addr: &str) -> String {
        url(self.uses_tls, addr)
    }

    /// Returns the limits that requests must respect.
    pub fn limits(&self) -> &Limits {
        self.service.node.limits()
    }

    /// Returns whether it presented any credentials, valid or not.
    pub(super) fn has_credentials(&self) -> bool {
        self.presented.is_some()
    }

    /// Returns whether it presented the cluster secret or this node's operator token.
    pub(super) fn has_secret(&self) -> bool {
        self.presented.as_ref().is_some_and(|presented| presented.is_secret)
    }

    /// Rejects an unauthenticated client if authentication is enabled, before anything is read or reserved
    /// for it.
    ///
    /// # Errors
    /// [`Error::Auth`] if the credentials are missing or invalid, or another [`Error`] if they cannot be
    /// verified in time.
    pub async fn ensure_authenticated(&self) -> Result<(), Error> {
        let state_machine = &self.service.node.state_machine;
        self.await_root(self.deadline()).await?;
        if !state_machine.auth_store().is_enabled() {
            return Ok(());
        }
        if self.presented.is_none() {
            return Err(AuthError::Anonymous.into());
        }
        self.authenticate(self.deadline()).await?;
        match self.principal(&state_machine.auth_store()) {
            // This node may not have applied the certificate's user yet.
            Err(AuthError::Denied) => self.catch_up(Consistency::Linearizable, self.deadline()).await?,
            principal => return Ok(principal.map(drop)?),
        }
        Ok(self.principal(&state_machine.auth_store()).map(drop)?)
    }

    /// Returns whether the token is valid, or `None` if there is no token or this node may be too far behind
    /// to know.
    fn token_validity(&self, presented: &PresentedCredentials) -> Option<bool> {
        let state_machine = &self.service.node.state_machine;
        let (is_known, is_applied) = match presented.token.as_ref()? {
            Token::Simple { fingerprint, from } => {
                // Read the index before the lookup, since a login may be applied in between.
                let is_applied = state_machine.applied_index().load(Ordering::Acquire) >= *from;
                (state_machine.tokens().find(fingerprint, StdInstant::now()).is_some(), is_applied)
            }
            Token::Jwt { text, claims, verifier } => {
                let claims = claims.get_or_init(|| verifier.verify(text)).as_ref();
                // The token may refer to an auth revision that this node has not applied yet.
                let is_early =
                    claims.is_some_and(|claims| claims.revision > state_machine.auth_store().revision());
                (claims.is_some() && !is_early, !is_early)
            }
        };
        (is_known || is_applied).then_some(is_known)
    }

    /// Returns a caller for work that outlives the request, such as a stream. It survives the idle expiry of
    /// its token, but not the revocation of the user's permissions.
    #[must_use]
    pub fn for_stream(&self) -> Self {
        let principal = self.principal(&self.service.node.state_machine.auth_store()).ok();
        let user = principal.filter(|principal| matches!(principal, Principal::User { .. }));
        let presented = user.map(|principal| {
            Arc::new(PresentedCredentials { principal: Some(principal), ..PresentedCredentials::default() })
        });
        let presented = presented.or_else(|| self.presented.clone());
        Self { presented, tracked: None, client_timeout: None, is_exempt: true, ..self.clone() }
    }

    /// Resolves the principal against `auth_store`.
    fn principal(&self, auth_store: &AuthStore) -> Result<Principal, AuthError> {
        let Some(presented) = &self.presented else { return Ok(Principal::Anonymous) };
        if let Some(principal) = &presented.principal {
            return Ok(principal.clone());
        }
        if presented.is_secret {
            return Ok(Principal::Operator);
        }
        if !auth_store.is_enabled() {
            return Ok(Principal::Anonymous);
        }
        match (&presented.token, &presented.login) {
            (Some(Token::Simple { fingerprint, from: _ }), _) => {
                let found = self.service.node.state_machine.tokens().find(fingerprint, StdInstant::now());
                let found = found.filter(|(name, at)| auth_store.is_login_valid(name, *at));
                let (name, at) = found.ok_or(AuthError::InvalidToken)?;
                Ok(Principal::User { name, at })
            }
            (Some(Token::Jwt { text, claims, verifier }), _) => {
                let claims = claims.get_or_init(|| verifier.verify(text)).as_ref();
                let claims = claims.filter(|claims| !claims.is_expired()).ok_or(AuthError::InvalidToken)?;
                // A later revision means that the state has since been restored from a backup.
                if claims.revision != auth_store.revision() {
                    return Err(AuthError::OldRevision);
                }
                Ok(Principal::User { name: claims.username.clone(), at: claims.revision })
            }
            (None, Some((name, _))) => {
                let at = (*presented.verified.get().ok_or(AuthError::WrongPassword)?)?;
                Ok(Principal::User { name: name.clone(), at })
            }
            (None, None) => presented.certificate_user(auth_store),
        }
    }

    /// Authorizes `request` against this node's current auth store, and returns the principal.
    ///
    /// # Errors
    /// [`Error::Auth`] or [`Error::PermissionDenied`] if it is denied; the other methods write only the former for
    /// both. [`Error::Unauthorized`] if it needs the cluster secret, which is the only protection for management, backups and users while authentication is disabled.
    pub(super) fn check_permission(&self, request: Request<'_>) -> Result<Principal, Error> {
        let state_machine = &self.service.node.state_machine;
        let auth_store = state_machine.auth_store();
        let principal = self.principal(&auth_store);
        if let Some(tracked) = &self.tracked {
            tracked.record(principal.as_ref().ok(), request)?;
        }
        let principal = principal?;
        if !auth_store.is_enabled() {
            return self.check_secret(request, &auth_store).map(|()| principal);
        }
        let mut attached = |lease, from: &Bytes| state_machine.mvcc().first_lease_key(lease, from);
        match auth_store.authorize(&principal, request, &mut attached) {
            Ok(None) => Ok(principal),
            Ok(Some(error)) => {
                let denial = if let (AuthError::Denied, Principal::User { name, at: _ }) = (error, &principal)
                {
                    auth_store.explain_denial(name, request, &mut attached)
                } else {
                    None
                };
                Err(denial.map_or(error.into(), |denial| Error::PermissionDenied(Box::new(denial))))
            }
            Err(error) => Err(self.service.node.internal(error)),
        }
    }

    /// Rejects a mutating request from a read-only web page.
    fn check_read_only(&self, request: Request<'_>) -> Result<(), Error> {
        if self.read_only && request.is_mutating() {
            return Err(Error::ReadOnly { node: self.node_id() });
        }
        Ok(())
    }

    /// Authorizes `request` while authentication is disabled.
    fn check_secret(&self, request: Request<'_>, auth_store: &AuthStore) -> Result<(), Error> {
        if self.has_secret() {
            return Ok(());
        }
        // Use the given auth store, not a newer one that may have been applied since.
        if self.service.node.config.security.initial_root_password_hash.is_some()
            && auth_store.was_never_enabled()
        {
            return Err(no_leader());
        }
        let has_secret = self.service.node.secret().is_some();
        if has_secret && matches!(request, Request::Manage | Request::Backup) {
            return Err(Error::Unauthorized(
                "this request needs the cluster secret as `Authorization: Bearer SECRET`".to_owned(),
            ));
        }
        // A user created now remains valid once authentication is enabled. etcd's tools cannot send the
        // secret, so loopback clients are exempt.
        let touches_users =
            matches!(request, Request::Passwords | Request::Write(Command { write: Write::Auth(_), .. }));
        if has_secret
            && touches_users
            && self.client_addr.is_some_and(|from| !from.ip().to_canonical().is_loopback())
        {
            return Err(Error::Unauthorized(
                "this request needs the cluster secret while authentication is off, as it changes users or \
                 exposes their password hashes: send it as `Authorization: Bearer SECRET`, or connect \
                 from the node's own machine over loopback"
                    .to_owned(),
            ));
        }
        // A client that obtains the peer key now could impersonate a member even after authentication is
        // enabled.
        if auth_store.peer_key().is_some() && matches!(request, Request::Backup) {
            return Err(Error::Unauthorized(format!(
                "authentication is off, and a backup contains the peer key with which members will \
                 authenticate each other: enable authentication, or send the operator-token of node {} as \
                 `Authorization: Bearer TOKEN`",
                self.node_id()
            )));
        }
        Ok(())
    }

    /// Waits until this node can identify the caller. It may not yet have applied a login that another node
    /// served, and verifying a password is slow.
    async fn authenticate(&self, deadline: Deadline) -> Result<(), Error> {
        let is_authenticated =
            |presented: &&Arc<PresentedCredentials>| presented.is_secret || presented.principal.is_some();
        let Some(presented) = self.presented.as_ref().filter(|presented| !is_authenticated(presented)) else {
            return Ok(());
        };
        if !self.service.node.state_machine.auth_store().is_enabled() {
            return Ok(());
        }
        if presented.token.is_some() {
            if self.token_validity(presented).is_none() {
                // Catch up with the leader, not with the untrusted index in the token.
                self.catch_up(Consistency::Linearizable, deadline).await?;
            }
            if let Some(preauth) = self.preauth.as_ref().filter(|_| self.known_principal().is_some()) {
                preauth.mark_authenticated();
            }
            return Ok(());
        }
        if let Some((name, password)) = &presented.login {
            let verified =
                presented.verified.get_or_try_init(|| Box::pin(self.verify_once(name, password))).await;
            let verified = verified.and_then(|verified| Ok((*verified)?));
            if let (Err(_), Some(tracked)) = (&verified, &self.tracked) {
                tracked.record_login(name);
            }
            verified?;
        }
        Ok(())
    }

    /// Verifies the password, and clears it once the result is definite.
    async fn verify_once(&self, name: &str, stored: &Mutex<String>) -> Result<Result<u64, AuthError>, Error> {
        let password = stored.lock().clone();
        let result = match PreAuthPermit::log_in(self.preauth.as_deref(), self.verify(name, &password)).await
        {
            Ok(at) => Ok(at),
            Err(Error::Auth(error)) => Err(error),
            Err(error) => return Err(error),
        };
        *stored.lock() = String::new();
        Ok(result)
    }

    /// Verifies the password and returns the auth revision at which it is valid. Waits for the check as long
    /// as the client does, even beyond the request timeout.
    async fn verify(&self, name: &str, password: &str) -> Result<u64, Error> {
        let (service, from) = (&self.service, self.client_addr);
        if let Some(at) = service.authenticator.verify_cached(name, password, from) {
            return Ok(at);
        }
        let check = || async {
            let checking = service.authenticator.verify_password(name, password, from);
            let checked = tokio::time::timeout(self.client_timeout.unwrap_or(Duration::MAX), checking).await;
            checked.unwrap_or_else(|_| Err(service.authenticator.overloaded())).map(|(at, _)| at)
        };
        let auth_store = service.node.state_machine.auth_store_arc();
        match check().await {
            Err(Error::Auth(error)) => {
                // This node may not have applied the user or the new password yet.
                self.catch_up(Consistency::Linearizable, self.deadline()).await?;
                if Arc::ptr_eq(&auth_store, &service.node.state_machine.auth_store_arc()) {
                    return Err(error.into());
                }
                check().await
            }
            verified => verified,
        }
    }

    /// Waits until this node's state is as recent as `consistency` requires. Unauthenticated clients get a
    /// generic error instead of the cause.
    async fn catch_up(&self, consistency: Consistency, deadline: Deadline) -> Result<(), Error> {
        self.timed_catch_up(consistency, deadline, None).await
    }

    async fn timed_catch_up(
        &self,
        consistency: Consistency,
        deadline: Deadline,
        timer: Option<&StageTimer>,
    ) -> Result<(), Error> {
        self.service.consensus.wait_on(Reader::ApiWorker, consistency, deadline, timer).await.map_err(
            |error| {
                let auth_store = self.service.node.state_machine.auth_store();
                let is_known = match self.principal(&auth_store) {
                    Ok(Principal::User { name, at }) => auth_store.is_login_valid(&name, at),
                    Ok(Principal::Operator) => true,
                    Ok(Principal::Anonymous) | Err(_) => !auth_store.is_enabled(),
                };
                if is_known || matches!(error, Error::ReadTimeout(_)) { error } else { no_leader() }
            },
        )
    }

    /// Verifies the password if that is still pending. Returns the request's deadline, which restarts after a
    /// verification.
    pub(super) async fn verify_pending_password(&self, deadline: Deadline) -> Result<Deadline, Error> {
        if self
            .presented
            .as_ref()
            .is_none_or(|presented| presented.login.is_none() || presented.verified.initialized())
        {
            return Ok(deadline);
        }
        Box::pin(self.authenticate(deadline)).await?;
        Ok(self.deadline())
    }

    /// Authenticates the caller and authorizes a request that neither reads nor writes keys.
    ///
    /// # Errors
    /// As for [`Self::check_permission`].
    pub(super) async fn authorize(&self, request: Request<'_>) -> Result<Principal, Error> {
        self.authorize_until(self.deadline(), request).await
    }

    /// Waits until a node that starts with authentication on knows its users, unless the caller has the
    /// cluster secret. The error tells an unauthenticated client nothing about other nodes.
    async fn await_root(&self, deadline: Deadline) -> Result<(), Error> {
        if self.service.node.awaits_root() && !self.has_secret() {
            Box::pin(self.service.await_root(deadline)).await?;
        }
        Ok(())
    }

    /// Like [`Self::authorize`], with a deadline by which the caller must be authenticated.
    pub(super) async fn authorize_until(
        &self,
        deadline: Deadline,
        request: Request<'_>,
    ) -> Result<Principal, Error> {
        self.await_root(deadline).await?;
        loop {
            // Sample before authenticating, which is a no-op while authentication is disabled.
            let was_on = self.service.node.state_machine.auth_store().is_enabled();
            self.authenticate(deadline).await?;
            let checked = self.check_permission(request);
            let is_on = self.service.node.state_machine.auth_store().is_enabled();
            if checked.is_ok() || was_on || !is_on {
                let principal = checked?;
                // Checked last, because these errors reveal more about the node than unauthenticated clients
                // may see.
                self.check_read_only(request)?;
                self.service.maintenance.integrity.ensure_not_quarantined(request)?;
                return Ok(principal);
            }
        }
    }

    /// Authorizes an expensive administrative request, and acquires a concurrency permit for it.
    ///
    /// # Errors
    /// As for [`Self::check_permission`] and [`Self::acquire`].
    pub(super) async fn authorize_admin_work(
        &self,
        request: Request<'_>,
    ) -> Result<ConcurrencyPermit<'_>, Error> {
        let principal = self.authorize(request).await?;
        self.acquire(RequestClass::Administration, &principal)
    }

    /// Checks that the caller may change membership, leadership and alarms.
    ///
    /// # Errors
    /// [`Error::Auth`] or [`Error::Unauthorized`] if it may not, and [`Error::ReadOnly`] for a read-only
    /// page.
    pub async fn may_manage(&self) -> Result<(), Error> {
        self.authorize(Request::Manage).await.map(drop)
    }

    /// Checks that the caller may view the cluster's status, which reveals no keys.
    ///
    /// # Errors
    /// [`Error::Auth`] if it may not.
    pub async fn may_view_status(&self) -> Result<(), Error> {
        self.authorize(Request::ClusterInfo).await.map(drop)
    }

    /// Checks in advance that the caller may execute `txn`.
    ///
    /// # Errors
    /// [`Error::Auth`] if it may not, and [`Error::ReadOnly`] for a write from a read-only page.
    pub async fn may_write(&self, txn: &Txn) -> Result<(), Error> {
        self.begin(Request::Txn(txn)).await.map(drop)
    }

    /// Begins a read. Every read goes through these steps:
    ///
    /// 1. Unauthenticated clients and clients over their limits are rejected before they cause any work.
    /// 2. The leader confirms the read index, and this node applies the log up to it.
    /// 3. The request is authorized against the auth store of that state.
    /// 4. No corruption alarm may be active.
    /// 5. The data is read, and [`Self::end_read`] checks that the read is still authorized.
    ///
    /// # Errors
    /// [`Error::Auth`], [`Error::Overloaded`], [`Error::Unavailable`], [`Error::ReadTimeout`] or
    /// [`Error::CorruptAlarm`], depending on the step that fails.
    pub(super) async fn begin_read<'a>(
        &'a self,
        request: Request<'a>,
        consistency: Consistency,
    ) -> Result<ReadGuard<'a>, Error> {
        let deadline = self.verify_pending_password(self.deadline()).await?;
        // Start timing only now, because password verification is deliberately slow.
        let mut timer = self.service.stats.slow.time(request, self.client_addr);
        // Capture the auth store before authorizing, so that no later change is missed.
        let auth_store =
            Some(self.service.node.state_machine.auth_store()).filter(|auth_store| auth_store.is_enabled());
        let auth_store = auth_store.map(|auth_store| Arc::clone(&auth_store));
        let class = read_class(request);
        let admitted = async {
            let mut permit = None;
            if consistency != Consistency::Local
                && let Some(principal) = self.preauthorize(deadline, request).await?
            {
                permit = Some(self.acquire(class, &principal)?);
                timer.principal = Some(principal);
                timer.stages.enter(Stage::ReadIndex);
            }
            self.timed_catch_up(consistency, deadline, Some(&timer.stages)).await?;
            // Authorize again: before catching up, this node may have considered authentication disabled.
            let principal = self.authorize_until(deadline, request).await?;
            let permit = permit.map_or_else(|| self.acquire(class, &principal), Ok)?;
            timer.principal = Some(principal);
            self.service.node.ensure_no_corrupt_alarm().map(|()| permit)
        };
        let permit = match admitted.await {
            Ok(permit) => permit,
            Err(error) => {
                timer.finish(&Err(error.clone()), |()| 0);
                return Err(error);
            }
        };
        timer.stages.enter(Stage::Scan);
        self.service.stats.prefix_sampler.record(request);
        self.service.stats.reads.ranges.increment();
        Ok(ReadGuard { deadline: self.read_deadline(deadline), auth_store, _permit: permit, request, timer })
    }

    /// Ends a read and returns its `result`, after authorizing it again if the auth store has changed: it may
    /// contain keys written after the permission was revoked. `size` returns its bytes of keys and values.
    ///
    /// # Errors
    /// As for [`Self::check_permission`], and otherwise that of `result`.
    pub(super) async fn end_read<T>(
        &self,
        guard: ReadGuard<'_>,
        mut result: Result<T, Error>,
        size: impl FnOnce(&T) -> usize,
    ) -> Result<T, Error> {
        let is_unchanged = {
            let auth_store = self.service.node.state_machine.auth_store();
            !auth_store.is_enabled()
                || guard.auth_store.as_ref().is_some_and(|before| Arc::ptr_eq(before, &auth_store))
        };
        if !is_unchanged {
            result = self.authorize_until(guard.deadline, guard.request).await.and(result);
        }
        guard.timer.finish(&result, size);
        result
    }

    /// Catches up and authorizes like [`Self::begin_read`], for requests that reveal no keys and are
    /// therefore not blocked by alarms.
    pub(super) async fn catch_up_and_authorize(
        &self,
        request: Request<'_>,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let deadline = self.verify_pending_password(deadline).await?;
        if consistency != Consistency::Local {
            self.preauthorize(deadline, request).await?;
        }
        self.catch_up(consistency, deadline).await?;
        // Authorize again: before catching up, this node may have considered authentication disabled.
        self.authorize_until(deadline, request).await.map(drop)
    }

    /// Authorizes against a possibly stale auth store. Returns `None` instead of a denial, which may be
    /// outdated.
    async fn preauthorize(
        &self,
        deadline: Deadline,
        request: Request<'_>,
    ) -> Result<Option<Principal>, Error> {
        match self.authorize_until(deadline, request).await {
            Ok(principal) => Ok(Some(principal)),
            Err(error) if error.is_permission_denied() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Authorizes a watch on `keys`, and returns the principal.
    ///
    /// # Errors
    /// As for [`Self::check_permission`].
    pub(super) async fn begin_watch(&self, keys: &KeyRange) -> Result<Principal, Error> {
        let authorized = self.begin(Request::Read(keys)).await;
        if let Some(tracked) = &self.tracked {
            let outcome = authorized.as_ref().map_or_else(Error::code, |_| "OK");
            let principal = authorized.as_ref().ok().cloned().or_else(|| self.known_principal());
            tracked.log_stream_request(principal.as_ref(), Request::Read(keys), outcome);
        }
        authorized
    }

    /// Authorizes a write, and returns the principal.
    ///
    /// # Errors
    /// As for [`Self::check_permission`].
    pub(super) async fn begin_write(&self, command: &Command) -> Result<Principal, Error> {
        self.begin(Request::Write(command)).await
    }

    /// Authorizes `request` and returns the principal. A denial is rechecked against the latest auth store.
    pub(super) async fn begin(&self, request: Request<'_>) -> Result<Principal, Error> {
        let deadline = self.verify_pending_password(self.deadline()).await?;
        match self.authorize_until(deadline, request).await {
            // This node may not have applied the permission yet.
            Err(error) if error.is_permission_denied() => {
                self.catch_up_and_authorize(request, Consistency::Linearizable, deadline).await?;
                self.authorize_until(deadline, request).await
            }
            checked => checked,
        }
    }
}

/// Returns the request class of a read.
fn read_class(request: Request<'_>) -> RequestClass {
    let is_point_read = matches!(request, Request::ReadKey(_) | Request::Read(KeyRange::One(_)))
        || matches!(request, Request::Txn(txn) if txn.has_only_point_ops());
    if is_point_read { RequestClass::Reads } else { RequestClass::Ranges }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").field("node", &self.node_id()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{AuthChange, ROOT};
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn password_is_verified_if_auth_is_enabled_during_read() {
        let node = Node::start_single_voter(NOWHERE, |config| config.security.bcrypt_cost = 4);
        let (user, role) = (ROOT.to_owned(), ROOT.to_owned());
        node.run(node.anonymous().add_user(user.clone(), Some("right".to_owned()))).unwrap();
        node.run(node.anonymous().change_auth(AuthChange::GrantRole { user, role })).unwrap();

        let request = Request::ReadKey(b"k");
        let callers = ["right", "wrong"].map(|password| {
            let login = Some((ROOT.to_owned(), password.to_owned()));
            node.replica.service.caller(Credentials { login, ..Credentials::default() })
        });
        let [correct, wrong] = &callers;
        let [first, second] =
            [correct, wrong].map(|caller| node.run(caller.begin_read(request, Consistency::Local)).unwrap());
        node.run(node.anonymous().change_auth(AuthChange::Enable)).unwrap();
        node.run(correct.end_read(first, Ok(()), |()| 0)).unwrap();
        let error = node.run(wrong.end_read(second, Ok(()), |()| 0)).unwrap_err();
        assert!(matches!(error, Error::Auth(AuthError::WrongPassword)), "{error}");
        for caller in &callers {
            let (_, password) = caller.presented.as_ref().unwrap().login.as_ref().unwrap();
            assert_eq!(*password.lock(), "", "a verified password must be cleared");
        }
    }

    #[test]
    fn cluster_secret_is_recognized_as_token() {
        let presented = |token: &str, secret: Option<&str>| {
            let token = Some(token.to_owned());
            PresentedCredentials::new(Credentials { token, ..Credentials::default() }, secret, None)
                .unwrap()
                .is_secret
        };
        assert!(
            presented("s", Some("s"))
                && !presented("t", Some("s"))
                && !presented("", None)
                && !presented("s", None)
        );
        assert!(PresentedCredentials::new(Credentials::default(), Some("s"), None).is_none());
    }
}
