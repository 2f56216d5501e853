//! Authentication: resolves a client's credentials to a `Principal`.
//!
//! A client presents the cluster secret, a token, a password or a certificate. This node may not have applied the
//! login or the user yet, so it catches up with the leader before it rejects credentials that it does not know.
//! Password checks and logins are in `service/auth/`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant as StdInstant};

use bytes::Bytes;
use kvorum_core::auth::{AuthError, AuthStore, Principal, Proof, TokenId};
use kvorum_core::error::Error;
use kvorum_jwt::Claims;
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;
use tokio::sync::OnceCell;

use crate::admission::client_info::Client;
use crate::admission::connections::{AuthFuture, Authenticator, PreAuthPermit};
use crate::admission::request_tracker::TrackedRequest;
use crate::deadline::Deadline;
use crate::service::Service;
use crate::service::auth::credentials::{Credentials, fingerprint, split_token};
use crate::service::auth::jwt::JwtProvider;
use crate::store::auth_tokens::{Lookup, TokenHold};

use super::Caller;

/// The credentials that a client presented, and what is known about them so far.
#[derive(Default)]
pub(super) struct PresentedCredentials {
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
    /// Whether the certificate is that of a browser, whose page must not use it.
    is_borrowed: bool,
}

/// An auth token.
pub(super) enum Token {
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
        if let Some(verifier) = signed
            && kvorum_jwt::looks_like_jwt(text)
        {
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
        let Credentials { token, login, client: Client { names, has_certificate, is_foreign_page, .. } } =
            credentials;
        let is_borrowed = is_foreign_page && has_certificate;
        if token.is_none() && login.is_none() && names.is_empty() && !is_borrowed {
            return None;
        }
        let given = token.as_deref().unwrap_or_default().as_bytes();
        let is_secret = secrets.into_iter().any(|secret| bool::from(secret.as_bytes().ct_eq(given)));
        let token = token.map(|text| Token::parse(&text, signed));
        let login = login.map(|(name, password)| (name, Mutex::new(password)));
        Some(Self { is_secret, token, login, names, is_borrowed, ..Self::default() })
    }

    /// Returns the certificate's user: the first of its names that is an existing user.
    fn certificate_user(&self, auth_store: &AuthStore) -> Result<Principal, AuthError> {
        let name = self.names.iter().find(|name| auth_store.user(name).is_ok()).ok_or(AuthError::Denied)?;
        Ok(Principal::User { name: name.clone(), at: auth_store.revision(), proof: Proof::Certificate })
    }
}

impl Service {
    /// Returns a caller for `credentials`. They are verified on its first request.
    pub fn caller(self: &Arc<Self>, credentials: Credentials) -> Caller {
        let operator_token = self.authenticator.operator_token.get().map(String::as_str);
        let secrets = self.node.config.security.secrets().chain(operator_token);
        let signed = self.authenticator.jwt.as_ref();
        let Client { addr, uses_tls, is_read_only: read_only, .. } = credentials.client;
        let is_remote = credentials.client.is_stranger();
        let flow_key = credentials.client.flow_key().into();
        let presented = PresentedCredentials::new(credentials, secrets, signed);
        let is_stranger = is_remote && presented.as_ref().is_none_or(|presented| !presented.is_secret);
        Caller {
            service: Arc::clone(self),
            flow_key,
            timeout: self.node.request_timeout(),
            presented: presented.map(Arc::new),
            tracked: None,
            preauth: None,
            uses_tls,
            client_addr: addr,
            is_stranger,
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
        let credentials = authorization.map_or_default(Credentials::from_authorization);
        if let Some((name, password)) = credentials.login {
            let at = self.authenticator.verify_cached(&name, &password, client.addr)?;
            return Some(Principal::user(name, at));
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
            Credentials { client, ..authorization.map_or_default(Credentials::from_authorization) };
        Box::pin(async move {
            let caller = self.caller(credentials).with_tracker(tracked).with_preauth(Some(preauth));
            caller.ensure_authenticated().await
        })
    }
}

impl Caller {
    /// Attaches the tracked request on which this caller's activity is recorded.
    #[must_use]
    pub fn with_tracker(self, tracked: Option<Arc<TrackedRequest>>) -> Self {
        if let Some(tracked) = &tracked {
            tracked.record_principal(|| self.known_principal().or_else(|| self.cached_login()));
        }
        Self { tracked, ..self }
    }

    /// Rejects an unauthenticated client that needs credentials, before anything is read or reserved
    /// for it. From then on, the request is charged to its user.
    ///
    /// # Errors
    /// [`Error::Auth`] if the credentials are missing or invalid, or another [`Error`] if they cannot be
    /// verified in time.
    pub async fn ensure_authenticated(&self) -> Result<(), Error> {
        let state_machine = &self.service.node.state_machine;
        self.await_root(self.deadline()).await?;
        self.reject_stranger(self.deadline()).await?;
        if !state_machine.auth_store().is_enabled() {
            return Ok(());
        }
        if self.presented.as_ref().is_none_or(|it| it.is_borrowed && it.token.is_none() && it.login.is_none())
        {
            return Err(AuthError::Anonymous.into());
        }

        self.authenticate(self.deadline()).await?;
        let mut principal = self.principal(&state_machine.auth_store());
        if principal == Err(AuthError::Denied) {
            // This node may not have applied the certificate's user yet.
            self.service.await_latest_logins(self.deadline()).await?;
            principal = self.principal(&state_machine.auth_store());
        }

        let principal = principal?;
        self.charge_to(&principal);
        if let Some(tracked) = &self.tracked {
            tracked.record_principal(|| Some(principal));
        }
        Ok(())
    }

    /// Resolves the principal against `auth_store`.
    pub(super) fn principal(&self, auth_store: &AuthStore) -> Result<Principal, AuthError> {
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

        // A token takes precedence over a password, and either over a client certificate.
        match (&presented.token, &presented.login) {
            (Some(Token::Simple { fingerprint, from: _ }), _) => {
                let found = self.service.node.state_machine.tokens().find(fingerprint, StdInstant::now());
                let Lookup::Live { name, at } = found else { return Err(AuthError::InvalidToken) };
                let proof = Proof::Token(TokenId::of(fingerprint));
                if !auth_store.accepts(&name, at, proof) {
                    return Err(AuthError::InvalidToken);
                }
                Ok(Principal::User { name, at, proof })
            }
            (Some(Token::Jwt { text, claims, verifier }), _) => {
                let claims = claims.get_or_init(|| verifier.verify(text)).as_ref();
                let claims = claims.filter(|claims| !claims.is_expired()).ok_or(AuthError::InvalidToken)?;
                // A later revision means that the state has since been restored from a backup.
                if claims.revision != auth_store.revision() {
                    return Err(AuthError::OldRevision);
                }
                Ok(Principal::user(&claims.username, claims.verified_at()))
            }
            (None, Some((name, _))) => {
                let at = (*presented.verified.get().ok_or(AuthError::WrongPassword)?)?;
                Ok(Principal::user(name, at))
            }
            (None, None) if presented.is_borrowed => Ok(Principal::Anonymous),
            (None, None) => presented.certificate_user(auth_store),
        }
    }

    /// Returns the principal, if valid credentials were presented and have already been verified.
    pub(super) fn known_principal(&self) -> Option<Principal> {
        self.presented.as_ref()?;
        self.principal(&self.service.node.state_machine.auth_store()).ok()
    }

    /// Returns the user whose password it presented, if a recent check of that password is cached.
    fn cached_login(&self) -> Option<Principal> {
        let (name, password) = self.presented.as_ref()?.login.as_ref()?;
        let at = self.service.authenticator.verify_cached(name, &password.lock(), self.client_addr)?;
        Some(Principal::user(name, at))
    }

    /// Returns whether it presented any credentials, valid or not.
    pub(super) fn has_credentials(&self) -> bool {
        self.presented.is_some()
    }

    /// Returns whether it is a foreign web page that has connected with the browser's client certificate.
    pub(super) fn has_borrowed_certificate(&self) -> bool {
        self.presented.as_ref().is_some_and(|presented| presented.is_borrowed)
    }

    /// Returns whether it presented the cluster secret or this node's operator token.
    pub(super) fn has_secret(&self) -> bool {
        self.presented.as_ref().is_some_and(|presented| presented.is_secret)
    }

    /// Returns the token that it presented, valid or not, unless that is the cluster secret.
    pub(super) fn token(&self) -> Option<&Token> {
        self.presented.as_ref().filter(|presented| !presented.is_secret)?.token.as_ref()
    }

    /// Keeps its simple token, if it presented one, from expiring until the result is dropped.
    pub(super) fn hold_token(&self) -> Option<TokenHold> {
        let Token::Simple { fingerprint, .. } = self.token()? else { return None };
        self.service.node.state_machine.tokens().hold(fingerprint)
    }

    /// Returns a caller for work that outlives the request, such as a stream. It survives the idle expiry of
    /// its token, but not the revocation of the user's permissions.
    #[must_use]
    pub fn for_stream(&self) -> Self {
        self.for_stream_of(self.known_principal())
    }

    /// Like [`Self::for_stream`], for a request that has been authorized as `principal`.
    pub(super) fn for_stream_of(&self, principal: Option<Principal>) -> Self {
        let user = principal.filter(|principal| matches!(principal, Principal::User { .. }));
        let presented = user.map(|principal| {
            Arc::new(PresentedCredentials { principal: Some(principal), ..PresentedCredentials::default() })
        });
        let presented = presented.or_else(|| self.presented.clone());
        Self { presented, tracked: None, client_timeout: None, is_exempt: true, ..self.clone() }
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

    /// Waits until a node that starts with authentication on knows its users, unless the caller has the
    /// cluster secret. The error tells an unauthenticated client nothing about other nodes.
    pub(super) async fn await_root(&self, deadline: Deadline) -> Result<(), Error> {
        if self.service.node.awaits_root() && !self.has_secret() {
            Box::pin(self.service.await_root(deadline)).await?;
        }
        Ok(())
    }

    /// Waits until this node can identify the caller. It may not yet have applied a login that another node
    /// served, and verifying a password is slow.
    pub(super) async fn authenticate(&self, deadline: Deadline) -> Result<(), Error> {
        let Some(presented) = &self.presented else { return Ok(()) };
        if presented.is_secret || presented.principal.is_some() {
            return Ok(());
        }
        if !self.service.node.state_machine.auth_store().is_enabled() {
            return Ok(());
        }

        if presented.token.is_some() {
            if self.token_validity(presented).is_none() {
                // Catch up with the leader, not with the untrusted index in the token.
                self.service.await_latest_logins(deadline).await?;
            }
            if let Some(preauth) = &self.preauth
                && self.known_principal().is_some()
            {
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

    /// Returns whether the token is valid, or `None` if there is no token or this node may be too far behind
    /// to know.
    fn token_validity(&self, presented: &PresentedCredentials) -> Option<bool> {
        let state_machine = &self.service.node.state_machine;
        let (is_known, is_applied) = match presented.token.as_ref()? {
            Token::Simple { fingerprint, from } => {
                // Read the index before the lookup, since a login may be applied in between.
                let is_applied = state_machine.applied_index().load(Ordering::Acquire) >= *from;
                match state_machine.tokens().find(fingerprint, StdInstant::now()) {
                    Lookup::Live { .. } => (true, is_applied),
                    Lookup::Unknown => (false, is_applied),
                    Lookup::Undecided => return None,
                }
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
        let service = &self.service;
        let from = self.client_addr;
        if let Some(at) = service.authenticator.verify_cached(name, password, from) {
            return Ok(at);
        }

        let check = || async {
            let checking = service.authenticator.verify_password(name, password, from);
            let checked = tokio::time::timeout(self.client_timeout.unwrap_or(Duration::MAX), checking).await;
            checked.unwrap_or_else(|_| Err(service.authenticator.overloaded())).map(|(at, _)| at)
        };

        // A failed check is repeated only if the auth store has changed since it began.
        let auth_store = service.node.state_machine.auth_store_arc();
        match check().await {
            Err(Error::Auth(error)) => {
                // This node may not have applied the user or the new password yet.
                self.service.await_latest_logins(self.deadline()).await?;
                if Arc::ptr_eq(&auth_store, &service.node.state_machine.auth_store_arc()) {
                    return Err(error.into());
                }
                check().await
            }
            verified => verified,
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::auth::{AuthChange, ROOT, Request};

    use super::*;
    use crate::consensus::consistency::Consistency;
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
        let [first, second] = [correct, wrong]
            .map(|caller| node.run(caller.begin_read(request, None, Consistency::Local)).unwrap());
        node.run(node.anonymous().change_auth(AuthChange::Enable)).unwrap();
        node.run(correct.end_read(first, async { Ok(()) }, |()| 0)).unwrap();
        let error = node.run(wrong.end_read(second, async { Ok(()) }, |()| 0)).unwrap_err();
        assert!(matches!(error, Error::Auth(AuthError::WrongPassword)), "{error}");
        for caller in &callers {
            let (_, password) = caller.presented.as_ref().unwrap().login.as_ref().unwrap();
            assert_eq!(*password.lock(), "", "a verified password must be cleared");
        }
    }

    #[test]
    fn foreign_page_cannot_use_the_certificate_of_its_browser() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        let may_read = |is_foreign_page| {
            let client = Client {
                names: [ROOT.to_owned()].into(),
                has_certificate: true,
                is_foreign_page,
                ..Client::default()
            };
            let caller = node.replica.service.caller(Credentials { client, ..Credentials::default() });
            node.run(caller.get(b"k", None, Consistency::Local)).is_ok()
        };
        node.run(node.anonymous().add_user(ROOT.to_owned(), None)).unwrap();
        for change in
            [AuthChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() }, AuthChange::Enable]
        {
            node.run(node.anonymous().change_auth(change)).unwrap();
            assert_eq!([false, true].map(may_read), [true, false]);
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
