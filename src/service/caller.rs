//! The caller of requests: who it is, and whether it may do what it asks for.
//!
//! All that a front can do is a method of [`Caller`], which it gets for the credentials that came
//! with a call. Each method names its [`Request`], and goes on only if the rules of users and roles
//! allow it. `Caller::begin_read` has the order of every read. A write is judged here, so that
//! what is refused takes no place in the log, and again where it is applied, by the rules of that
//! moment.
//!
//! A write carries its `Author`: the user's name, and the revision of the rules at which the user was
//! recognized. So a right that was taken away meanwhile does not count, nor does the login of a user who has
//! another password since. Only the second judgement binds, and it comes before alarms and idempotency keys
//! are looked at. The first may be out of date either way, so a refusal for want of a right is confirmed by a
//! linearizable look. A read is judged again at its end if the rules have changed, for it may have waited for
//! a place.
//!
//! Peers are believed: a forwarded command names its author (`docs/how-to/security.md` says what lets a node speak).
//! So a node that may have missed the rules learns them before it carries a change of the members to the
//! leader (`hear_of_rules`).

pub mod alarms;
pub mod history;
pub mod leases;
pub mod reads;
pub mod txn;
pub mod users;
pub mod watches;

mod backups;
mod cluster;
mod quotas;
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

pub use self::backups::BackupPlace;
use super::Service;
use super::auth::credentials::{Credentials, fingerprint, parted};
use super::auth::jwt::SignedTokens;
use super::probes::no_leader;
use crate::NodeId;
use crate::admission::client_info::Client;
use crate::admission::connections::{Doorkeeper, Examination, Pass};
use crate::admission::controller::{Asker, CallPermit};
use crate::admission::request_tracker::{Timed, Visit};
use crate::auth::{AccessRefusal, Author, Request, Rules};
use crate::command::{Command, Idempotency, Txn, Write};
use crate::config::{CallKind, Limits};
use crate::consensus::consistency::Consistency;
use crate::consensus::read_index::Reader;
use crate::context::url;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::keyspace::KeyRange;
use crate::limit::Bound;
use crate::memory_budget::{AnswerBytes, Holder, InflightBytes, KnownHolder};
use crate::mvcc::Room;

/// Somebody who asks; clones ask for the same one.
#[derive(Clone)]
pub struct Caller {
    pub(super) service: Arc<Service>,
    /// Its turn among others.
    asker: KnownHolder,
    /// How long it waits for an answer.
    patience: Duration,
    /// `None` if it has shown nothing, as most have where authentication is off.
    shown: Option<Arc<Shown>>,
    /// The request that it makes, where one takes note of them.
    visit: Option<Arc<Visit>>,
    /// The place of its call among strangers, if it came as one.
    pass: Option<Arc<Pass>>,
    /// Whether it has come by TLS.
    by_tls: bool,
    /// The address that it calls from, if it has come by a connection.
    from: Option<SocketAddr>,
    /// Whether it may only read, whatever its user may do.
    reads_only: bool,
    /// When it goes away, if that was said.
    stays: Option<Duration>,
    /// Whether it goes on with what was let in, and can't be refused for the sake of others.
    pub(super) goes_on: bool,
    /// The idempotency key of its write, if the front has set one with [`Self::once`].
    idempotency: Option<Arc<Idempotency>>,
}

/// Credentials, looked at.
#[derive(Default)]
struct Shown {
    /// The user, if that was found out for good.
    author: Option<Author>,
    /// Whether it is the cluster's secret, or that of this node's operator.
    is_secret: bool,
    token: Option<Token>,
    /// A name, and its password until that is checked: a stream may last for days.
    login: Option<(String, Mutex<String>)>,
    /// The revision of the rules at which name and password belonged together, or why they did not.
    verified: OnceCell<Result<u64, AccessRefusal>>,
    /// The names in a certificate, which count if nothing else was shown.
    names: Arc<[String]>,
}

/// The token of a login.
enum Token {
    /// One that all members have heard of.
    Known {
        /// Its SHA-256, by which it is known.
        fingerprint: Bytes,
        /// The log index at which it became known, if it says so.
        from: u64,
    },
    /// One that says itself whose it is.
    Signed {
        text: String,
        /// Its claims, once they were looked at; `None` if it is not valid.
        claims: OnceLock<Option<Arc<Claims>>>,
        by: SignedTokens,
    },
}

impl Token {
    /// A node that signs tokens takes the others too, so that a cluster can go over to them node by
    /// node.
    fn of(text: &str, signed: Option<&SignedTokens>) -> Self {
        if let Some(by) = signed.filter(|_| kvorum_jwt::has_form(text)) {
            return Self::Signed { text: text.to_owned(), claims: OnceLock::new(), by: by.clone() };
        }
        let (letters, from) = parted(text);
        Self::Known { fingerprint: fingerprint(letters), from }
    }
}

impl Shown {
    /// `secrets` let those who show one of them do everything.
    fn of<'a>(
        credentials: Credentials,
        secrets: impl IntoIterator<Item = &'a str>,
        signed: Option<&SignedTokens>,
    ) -> Option<Self> {
        let Credentials { token, login, client: Client { names, .. } } = credentials;
        if token.is_none() && login.is_none() && names.is_empty() {
            return None;
        }
        let given = token.as_deref().unwrap_or_default().as_bytes();
        let is_secret = secrets.into_iter().any(|secret| bool::from(secret.as_bytes().ct_eq(given)));
        let token = token.map(|text| Token::of(&text, signed));
        let login = login.map(|(name, password)| (name, Mutex::new(password)));
        Some(Self { is_secret, token, login, names, ..Self::default() })
    }

    /// The user of the certificate: the first of its names that one has.
    fn named(&self, rules: &Rules) -> Result<Author, AccessRefusal> {
        let name = self.names.iter().find(|name| rules.user(name).is_ok()).ok_or(AccessRefusal::Denied)?;
        Ok(Author::User { name: name.clone(), at: rules.revision() })
    }
}

/// A read that has begun.
pub(super) struct Reading<'a> {
    /// The time until which it may last.
    pub(super) deadline: Deadline,
    /// The rules when it began, if authentication was on.
    rules: Option<Arc<Rules>>,
    _place: CallPermit<'a>,
    _timed: Timed<'a>,
}

impl Service {
    /// The caller who shows these credentials. They are looked at with its first request.
    pub fn caller(self: &Arc<Self>, credentials: Credentials) -> Caller {
        let operators = self.logins.operator_token.get().map(String::as_str);
        let secrets = self.node.config.security.secrets().chain(operators);
        let signed = self.logins.signed_tokens.as_ref();
        let Client { addr, speaks_tls: by_tls, reads_only, names: _ } = credentials.client;
        let asker = credentials.client.holder().into();
        let shown = Shown::of(credentials, secrets, signed);
        Caller {
            service: Arc::clone(self),
            asker,
            patience: self.node.patience(),
            shown: shown.map(Arc::new),
            visit: None,
            pass: None,
            by_tls,
            from: addr,
            reads_only,
            stays: None,
            goes_on: false,
            idempotency: None,
        }
    }
}

impl Doorkeeper for Service {
    fn asks(&self) -> bool {
        self.node.store.rules().is_enabled()
    }

    fn knows(self: Arc<Self>, authorization: Option<&str>, client: &Client) -> Option<Author> {
        let credentials = authorization.map(Credentials::of_authorization).unwrap_or_default();
        if let Some((name, password)) = credentials.login {
            let at = self.logins.recall_password(&name, &password, client.addr)?;
            return Some(Author::User { name, at });
        }
        self.caller(Credentials { client: client.clone(), ..credentials }).known()
    }

    fn examine(
        self: Arc<Self>,
        authorization: &str,
        client: Client,
        pass: Arc<Pass>,
        visit: Option<Arc<Visit>>,
    ) -> Examination {
        let credentials = Credentials { client, ..Credentials::of_authorization(authorization) };
        Box::pin(async move {
            let caller = self.caller(credentials).during(visit).with_pass(Some(pass));
            caller.prove(caller.deadline()).await?;
            caller.author(&self.node.store.rules())?;
            Ok(())
        })
    }
}

impl Caller {
    /// The same caller, who waits no longer than `patience`. A later answer is never heard, and only
    /// leaves in doubt what has certainly not happened.
    #[must_use]
    pub fn within(self, patience: Duration) -> Self {
        Self { patience: patience.min(self.service.node.patience()), ..self }
    }

    /// The same caller, who goes away after this time, if that was said. Its front ends the request then; a
    /// write that would take longer is refused at once.
    #[must_use]
    pub fn staying(self, time: Option<Duration>) -> Self {
        Self { stays: time, ..self }
    }

    /// How long its requests may take.
    pub(super) fn patience(&self) -> Duration {
        self.patience
    }

    /// When a request of its that begins now must be answered.
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::after(self.patience)
    }

    /// How long it will be there to hear an answer.
    pub(super) fn stays(&self) -> Duration {
        self.stays.map_or(self.patience, |stays| stays.min(self.patience))
    }

    /// The caller, as far as it is known, among all who hold a part of what is in flight.
    pub fn holder(&self) -> Holder {
        self.asker.get()
    }

    /// Takes a place among the calls of this kind, which `author` asks for, until what this gives is dropped.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when there is none for it.
    pub(super) fn enter(&self, calls: CallKind, author: &Author) -> Result<CallPermit<'_>, Error> {
        let gate = &self.service.gate;
        if self.goes_on {
            return Ok(gate.go_on(calls));
        }
        if let Author::User { name, at: _ } = author {
            self.asker.set(Holder::user(name));
        }
        gate.enter(calls, Asker { author, from: self.from.map(|from| from.ip()), holder: self.holder() })
    }

    /// The same caller, of whose request `visit` takes note.
    #[must_use]
    pub fn during(self, visit: Option<Arc<Visit>>) -> Self {
        Self { visit, ..self }
    }

    /// The same caller, whose call is a stranger's by `pass` until its credentials are found to be valid.
    #[must_use]
    pub fn with_pass(self, pass: Option<Arc<Pass>>) -> Self {
        Self { pass, ..self }
    }

    /// Who it is, if it has shown valid credentials and that is known by now.
    fn known(&self) -> Option<Author> {
        self.shown.as_ref()?;
        self.author(&self.service.node.store.rules()).ok()
    }

    /// Counts `bytes` more of a body that it sends against its user's limits.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when the user has too much in flight.
    pub fn note_upload(&self, bytes: usize) -> Result<(), Error> {
        let noted = self.visit.as_ref().and_then(|visit| Some(visit.note_upload(&self.known()?, bytes)));
        noted.unwrap_or(Ok(()))
    }

    /// The bytes that its answers count among.
    pub(super) fn inflight(&self) -> Arc<InflightBytes> {
        let own = self.visit.as_ref().and_then(|visit| visit.inflight());
        own.unwrap_or_else(|| Arc::clone(self.service.gate.memory_of(self.holder())))
    }

    /// The id of the node that is asked.
    pub fn node_id(&self) -> NodeId {
        self.service.node.id()
    }

    /// The URL at which members reach one of them.
    pub fn peer_url(&self, addr: &str) -> String {
        self.service.node.peer_url(addr)
    }

    /// The URL at which clients that come as this one does reach a member. While a cluster changes over
    /// to TLS, some members don't speak it yet.
    pub fn client_url(&self, addr: &str) -> String {
        url(self.by_tls, addr)
    }

    /// Sizes that requests must keep.
    pub fn limits(&self) -> &Limits {
        self.service.node.limits()
    }

    /// Counts an answer that holds `bytes` at a time as long as it is being sent.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when too much is in flight.
    pub fn hold_answer(&self, bytes: usize) -> Result<AnswerBytes, Error> {
        self.inflight().hold_answer(bytes).ok_or_else(|| self.too_much(bytes))
    }

    /// Why there was no more room for the answer to a read.
    pub(super) fn no_room(&self, room: &Room) -> Error {
        if room.is_refused() {
            self.too_much(room.most())
        } else {
            Error::AnswerTooLarge { limit: room.max() }
        }
    }

    /// Refuses its call, whose bytes have found no room among those in flight.
    pub fn no_memory(&self) -> Error {
        self.service.gate.refusals.by(Bound::Memory)
    }

    fn too_much(&self, bytes: usize) -> Error {
        let own = self.visit.as_ref().and_then(|visit| visit.no_room(bytes));
        own.unwrap_or_else(|| self.no_memory())
    }

    /// Whether it has said who it is, be it true or not.
    pub(super) fn has_shown_something(&self) -> bool {
        self.shown.is_some()
    }

    /// Refuses a caller who is nobody where authentication is enabled: before anything is read
    /// or counted for it.
    ///
    /// # Errors
    /// [`AccessRefusal::Anonymous`], [`AccessRefusal::InvalidToken`] or
    /// [`AccessRefusal::WrongPassword`], and when none of them can be found out.
    pub async fn refuse_strangers(&self) -> Result<(), Error> {
        let store = &self.service.node.store;
        if !store.rules().is_enabled() {
            return Ok(());
        }
        if self.shown.is_none() {
            return Err(AccessRefusal::Anonymous.into());
        }
        self.prove(self.deadline()).await?;
        match self.author(&store.rules()) {
            Err(refusal @ AccessRefusal::InvalidToken) => Err(refusal.into()),
            // The rest depends on what is asked for.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Whether this node knows the token, if there is one and the node must know it by now.
    fn knows_token(&self, shown: &Shown) -> Option<bool> {
        let store = &self.service.node.store;
        let (is_known, must_be) = match shown.token.as_ref()? {
            Token::Known { fingerprint, from } => {
                // Before the look: a login may be applied between the two.
                let must_be = store.applied_index().load(Ordering::Acquire) >= *from;
                (store.tokens().find(fingerprint, StdInstant::now()).is_some(), must_be)
            }
            Token::Signed { text, claims, by } => {
                let claims = claims.get_or_init(|| by.read(text)).as_ref();
                // Of rules that this node has not applied yet, nothing can be said.
                let is_early = claims.is_some_and(|claims| claims.revision > store.rules().revision());
                (claims.is_some() && !is_early, !is_early)
            }
        };
        (is_known || must_be).then_some(is_known)
    }

    /// The same caller for work that outlives a call: it goes on when the token ends that nobody
    /// uses meanwhile, and ends with the user's rights.
    #[must_use]
    pub fn lasting(&self) -> Self {
        let author = self.author(&self.service.node.store.rules()).ok();
        let named = author.filter(|author| matches!(author, Author::User { .. }));
        let shown = named.map(|author| Arc::new(Shown { author: Some(author), ..Shown::default() }));
        let shown = shown.or_else(|| self.shown.clone());
        Self { shown, visit: None, stays: None, goes_on: true, ..self.clone() }
    }

    /// Who it is by these rules.
    fn author(&self, rules: &Rules) -> Result<Author, AccessRefusal> {
        let Some(shown) = &self.shown else { return Ok(Author::Anonymous) };
        if let Some(author) = &shown.author {
            return Ok(author.clone());
        }
        if shown.is_secret {
            return Ok(Author::Operator);
        }
        if !rules.is_enabled() {
            return Ok(Author::Anonymous);
        }
        match (&shown.token, &shown.login) {
            (Some(Token::Known { fingerprint, from: _ }), _) => {
                let found = self.service.node.store.tokens().find(fingerprint, StdInstant::now());
                let (name, at) = found.ok_or(AccessRefusal::InvalidToken)?;
                Ok(Author::User { name, at })
            }
            (Some(Token::Signed { text, claims, by }), _) => {
                let claims = claims.get_or_init(|| by.read(text)).as_ref();
                let claims =
                    claims.filter(|claims| !claims.has_ended()).ok_or(AccessRefusal::InvalidToken)?;
                // A later one is of a state that was restored since.
                if claims.revision != rules.revision() {
                    return Err(AccessRefusal::OldRevision);
                }
                Ok(Author::User { name: claims.username.clone(), at: claims.revision })
            }
            (None, Some((name, _))) => {
                let at = (*shown.verified.get().ok_or(AccessRefusal::WrongPassword)?)?;
                Ok(Author::User { name: name.clone(), at })
            }
            (None, None) => shown.named(rules),
        }
    }

    /// Whether the request is allowed by the rules that this node knows; answers who asks.
    ///
    /// # Errors
    /// [`Error::Access`] if not. [`Error::Unauthorized`] when it needs the cluster's secret, which
    /// is all that protects management, backups and users while authentication is off.
    pub(super) fn check(&self, request: Request<'_>) -> Result<Author, Error> {
        let store = &self.service.node.store;
        let rules = store.rules();
        let author = self.author(&rules);
        if let Some(visit) = &self.visit {
            visit.note(author.as_ref().ok(), request)?;
        }
        let author = author?;
        if !rules.is_enabled() {
            return self.check_secret(request, &rules).map(|()| author);
        }
        let mut attached = |lease, from: &Bytes| store.store().first_lease_key(lease, from);
        match rules.judge(&author, request, &mut attached) {
            Ok(None) => Ok(author),
            Ok(Some(refusal)) => Err(refusal.into()),
            Err(error) => Err(self.service.node.internal(error)),
        }
    }

    /// Refuses what could change something, to a web page that may only read.
    fn refuse_changes(&self, request: Request<'_>) -> Result<(), Error> {
        if self.reads_only && request.may_change() {
            return Err(Error::ReadOnly { node: self.node_id() });
        }
        Ok(())
    }

    /// Whether the request is allowed while authentication is off.
    fn check_secret(&self, request: Request<'_>, rules: &Rules) -> Result<(), Error> {
        if self.shown.as_ref().is_some_and(|shown| shown.is_secret) {
            return Ok(());
        }
        // By these rules, and not by those of a moment later.
        if self.service.node.config.security.initial_root_password_hash.is_some() && rules.was_never_enabled()
        {
            return Err(no_leader());
        }
        let has_secret = self.service.node.secret().is_some();
        if has_secret && matches!(request, Request::Manage | Request::BackUp) {
            return Err(Error::Unauthorized(
                "this call needs the cluster secret as `Authorization: Bearer SECRET`".to_owned(),
            ));
        }
        // A user who is made now stays when callers are asked. etcd's tools can't show the secret, and so
        // they may do without it on the node's own machine.
        let is_of_users =
            matches!(request, Request::Passwords | Request::Write(Command { write: Write::Access(_), .. }));
        if has_secret && is_of_users && self.from.is_some_and(|from| !from.ip().to_canonical().is_loopback())
        {
            return Err(Error::Unauthorized(
                "this call needs the cluster secret while authentication is off, as it changes users or \
                 tells of their passwords: show it as `Authorization: Bearer SECRET`, or call from the \
                 node's own machine by loopback"
                    .to_owned(),
            ));
        }
        // A caller who takes the key away now could speak as a member for good, also once callers are asked.
        if rules.members_key().is_some() && matches!(request, Request::BackUp) {
            return Err(Error::Unauthorized(format!(
                "authentication is off, and a backup holds the key by which members will know each other: \
                 enable it, or show the operator-token of node {} as `Authorization: Bearer TOKEN`",
                self.node_id()
            )));
        }
        Ok(())
    }

    /// Waits until this node can tell who it is: it may not know of a login yet that another one has
    /// answered, and a password takes its time.
    async fn prove(&self, deadline: Deadline) -> Result<(), Error> {
        let is_proven = |shown: &&Arc<Shown>| shown.is_secret || shown.author.is_some();
        let Some(shown) = self.shown.as_ref().filter(|shown| !is_proven(shown)) else { return Ok(()) };
        if !self.service.node.store.rules().is_enabled() {
            return Ok(());
        }
        if shown.token.is_some() {
            if self.knows_token(shown).is_none() {
                // Up to where the leader is, and not to the index that the client names.
                self.catch_up(Consistency::Linearizable, deadline).await?;
            }
            if let Some(pass) = self.pass.as_ref().filter(|_| self.known().is_some()) {
                pass.prove();
            }
            return Ok(());
        }
        if let Some((name, password)) = &shown.login {
            let verified =
                shown.verified.get_or_try_init(|| Box::pin(self.verify_once(name, password))).await;
            let verified = verified.and_then(|verified| Ok((*verified)?));
            if let (Err(_), Some(visit)) = (&verified, &self.visit) {
                visit.note_login(name);
            }
            verified?;
        }
        Ok(())
    }

    /// Checks the password, and forgets it once it is known to be right or wrong.
    async fn verify_once(
        &self,
        name: &str,
        kept: &Mutex<String>,
    ) -> Result<Result<u64, AccessRefusal>, Error> {
        let password = kept.lock().clone();
        let verdict = match Pass::log_in(self.pass.as_deref(), self.verify(name, &password)).await {
            Ok(at) => Ok(at),
            Err(Error::Access(refusal)) => Err(refusal),
            Err(error) => return Err(error),
        };
        *kept.lock() = String::new();
        Ok(verdict)
    }

    /// The revision of the rules by which the password is right. It waits for its check for as long as the
    /// caller does, also beyond the time of a request.
    async fn verify(&self, name: &str, password: &str) -> Result<u64, Error> {
        let (service, from) = (&self.service, self.from);
        if let Some(at) = service.logins.recall_password(name, password, from) {
            return Ok(at);
        }
        let check = || async {
            let checking = service.logins.verify_password(name, password, from);
            let checked = tokio::time::timeout(self.stays.unwrap_or(Duration::MAX), checking).await;
            checked.unwrap_or_else(|_| Err(service.logins.too_many())).map(|(at, _)| at)
        };
        let rules = service.node.store.rules_now();
        match check().await {
            Err(Error::Access(refusal)) => {
                // This node may not know the user or the password yet.
                self.catch_up(Consistency::Linearizable, self.deadline()).await?;
                if Arc::ptr_eq(&rules, &service.node.store.rules_now()) {
                    return Err(refusal.into());
                }
                check().await
            }
            verified => verified,
        }
    }

    /// Waits until this node's state is as recent as `consistency` demands. Strangers are not told why it is
    /// not.
    async fn catch_up(&self, consistency: Consistency, deadline: Deadline) -> Result<(), Error> {
        self.service.consensus.wait_on(Reader::Front, consistency, deadline).await.map_err(|error| {
            let rules = self.service.node.store.rules();
            let is_known = match self.author(&rules) {
                Ok(Author::User { name, at }) => rules.recognizes(&name, at),
                Ok(Author::Operator) => true,
                Ok(Author::Anonymous) | Err(_) => !rules.is_enabled(),
            };
            if is_known || matches!(error, Error::ReadTimeout(_)) { error } else { no_leader() }
        })
    }

    /// Has a password checked that was not yet. Answers the deadline of the request, which begins anew then.
    pub(super) async fn after_password(&self, deadline: Deadline) -> Result<Deadline, Error> {
        if self.shown.as_ref().is_none_or(|shown| shown.login.is_none() || shown.verified.initialized()) {
            return Ok(deadline);
        }
        Box::pin(self.prove(deadline)).await?;
        Ok(self.deadline())
    }

    /// Whether the request is allowed, for one that neither reads nor writes keys.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub(super) async fn ask(&self, request: Request<'_>) -> Result<Author, Error> {
        self.ask_until(self.deadline(), request).await
    }

    /// Waits until a node that starts with authentication on knows its users, unless the caller has the
    /// cluster secret. The error tells an unauthenticated client nothing about other nodes.
    async fn await_root(&self, deadline: Deadline) -> Result<(), Error> {
        if self.service.node.awaits_root() && !self.shown.as_ref().is_some_and(|shown| shown.is_secret) {
            Box::pin(self.service.await_root(deadline)).await?;
        }
        Ok(())
    }

    /// Like [`Self::ask`], with a deadline by which the caller must be authenticated.
    pub(super) async fn ask_until(&self, deadline: Deadline, request: Request<'_>) -> Result<Author, Error> {
        self.await_root(deadline).await?;
        loop {
            // Before the caller proves who it is: while authentication is off, nobody has to.
            let was_on = self.service.node.store.rules().is_enabled();
            self.prove(deadline).await?;
            let checked = self.check(request);
            let is_on = self.service.node.store.rules().is_enabled();
            if checked.is_ok() || was_on || !is_on {
                let author = checked?;
                // Last, for they say more of the node than a stranger is told.
                self.refuse_changes(request)?;
                self.service.upkeep.integrity.refuse_if_damaged(request)?;
                return Ok(author);
            }
        }
    }

    /// Whether the request is allowed, for one that is work for the node: it takes a place among the calls
    /// for administration, until what this gives is dropped.
    ///
    /// # Errors
    /// As [`Self::check`] and [`Self::enter`].
    pub(super) async fn ask_for_work(&self, request: Request<'_>) -> Result<CallPermit<'_>, Error> {
        let author = self.ask(request).await?;
        self.enter(CallKind::Administration, &author)
    }

    /// Whether members, leadership and alarms may be changed.
    ///
    /// # Errors
    /// As for every request, when not.
    pub async fn may_manage(&self) -> Result<(), Error> {
        self.ask(Request::Manage).await.map(drop)
    }

    /// Whether the state of the cluster may be looked at, which tells of no key.
    ///
    /// # Errors
    /// As for every request, when not.
    pub async fn may_look(&self) -> Result<(), Error> {
        self.ask(Request::Look).await.map(drop)
    }

    /// Whether a transaction may be carried out, before it is.
    ///
    /// # Errors
    /// As for every request, when not.
    pub async fn may_write(&self, txn: &Txn) -> Result<(), Error> {
        self.begin(Request::Txn(txn)).await.map(drop)
    }

    /// Begins a read. Every read goes this way:
    ///
    /// 1. A stranger causes no work, and somebody who asks for too much at once no more.
    /// 2. A leader confirms how recent the state must be, and this node applies all up to there.
    /// 3. The rules of that state allow it.
    /// 4. No alarm says that the data may be damaged.
    /// 5. It is read, and [`Self::end_read`] looks whether that is still allowed.
    ///
    /// # Errors
    /// When one of these fails.
    pub(super) async fn begin_read<'a>(
        &'a self,
        request: Request<'a>,
        consistency: Consistency,
    ) -> Result<Reading<'a>, Error> {
        let deadline = self.after_password(self.deadline()).await?;
        // Only now: the check of a password is slow on purpose.
        let begun = tokio::time::Instant::now();
        // Only callers who may read are timed, or strangers would choose the lines of the log.
        let time = || self.service.stats.slow.time_since(begun, request, self.from);
        // Before they judge, so that no change of them is missed.
        let rules = Some(self.service.node.store.rules()).filter(|rules| rules.is_enabled());
        let rules = rules.map(|rules| Arc::clone(&rules));
        let calls = kind_of_read(request);
        let mut place = None;
        if consistency != Consistency::Local
            && let Some(author) = self.ask_early(deadline, request).await?
        {
            place = Some((self.enter(calls, &author)?, time()));
        }
        self.catch_up(consistency, deadline).await?;
        // Authentication may have been off as far as this node knew.
        let author = self.ask_until(deadline, request).await?;
        let (place, timed) = match place {
            Some(place) => place,
            None => (self.enter(calls, &author)?, time()),
        };
        self.service.node.refuse_if_corrupt()?;
        self.service.stats.heat.note(request);
        self.service.stats.reads.ranges.increment();
        Ok(Reading { deadline, rules, _place: place, _timed: timed })
    }

    /// Ends a read, whose answer may be told unless the rules have changed: it may hold keys that
    /// were written after the right to read them was taken away.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub(super) async fn end_read(&self, request: Request<'_>, reading: &Reading<'_>) -> Result<(), Error> {
        let is_settled = {
            let rules = self.service.node.store.rules();
            !rules.is_enabled() || reading.rules.as_ref().is_some_and(|before| Arc::ptr_eq(before, &rules))
        };
        if is_settled { Ok(()) } else { self.ask_until(reading.deadline, request).await.map(drop) }
    }

    /// Waits and judges as [`Self::begin_read`] does, for what tells of no key, which no alarm forbids.
    pub(super) async fn look(
        &self,
        request: Request<'_>,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let deadline = self.after_password(deadline).await?;
        if consistency != Consistency::Local {
            self.ask_early(deadline, request).await?;
        }
        self.catch_up(consistency, deadline).await?;
        // Authentication may have been off as far as this node knew.
        self.ask_until(deadline, request).await.map(drop)
    }

    /// The author, before this node has heard of all rules; `None` if it may not know yet that it is allowed.
    async fn ask_early(&self, deadline: Deadline, request: Request<'_>) -> Result<Option<Author>, Error> {
        match self.ask_until(deadline, request).await {
            Ok(author) => Ok(Some(author)),
            Err(Error::Access(AccessRefusal::Denied)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether keys may be watched; answers who asks.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub(super) async fn begin_watch(&self, keys: &KeyRange) -> Result<Author, Error> {
        let begun = self.begin(Request::Read(keys)).await;
        if let Some(visit) = &self.visit {
            let outcome = begun.as_ref().map_or_else(Error::code, |_| "OK");
            let author = begun.as_ref().ok().cloned().or_else(|| self.known());
            visit.note_opened(author.as_ref(), Request::Read(keys), outcome);
        }
        begun
    }

    /// Whether a write is allowed; answers who asks for it.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub(super) async fn begin_write(&self, command: &Command) -> Result<Author, Error> {
        self.begin(Request::Write(command)).await
    }

    /// Whether a change is allowed, by the newest rules where those of this node say no; answers who asks.
    pub(super) async fn begin(&self, request: Request<'_>) -> Result<Author, Error> {
        let deadline = self.after_password(self.deadline()).await?;
        match self.ask_until(deadline, request).await {
            // This node may not know yet that it is allowed.
            Err(Error::Access(AccessRefusal::Denied)) => {
                self.look(request, Consistency::Linearizable, deadline).await?;
                self.ask_until(deadline, request).await
            }
            checked => checked,
        }
    }
}

/// The kind of calls that a read is one of.
fn kind_of_read(request: Request<'_>) -> CallKind {
    let is_of_single_keys = matches!(request, Request::ReadKey(_) | Request::Read(KeyRange::One(_)))
        || matches!(request, Request::Txn(txn) if txn.is_of_single_keys());
    if is_of_single_keys { CallKind::Reads } else { CallKind::Ranges }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").field("node", &self.node_id()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{AccessChange, ROOT};
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn a_password_counts_for_a_read_during_which_authentication_is_turned_on() {
        let node = Node::start_alone(NOWHERE, |config| config.security.bcrypt_cost = 4);
        let (user, role) = (ROOT.to_owned(), ROOT.to_owned());
        node.run(node.anyone().add_user(user.clone(), Some("right".to_owned()))).unwrap();
        node.run(node.anyone().change_access(AccessChange::GrantRole { user, role })).unwrap();

        let request = Request::ReadKey(b"k");
        let callers = ["right", "wrong"].map(|password| {
            let login = Some((ROOT.to_owned(), password.to_owned()));
            node.replica.service.caller(Credentials { login, ..Credentials::default() })
        });
        let [right, wrong] = &callers;
        let readings =
            [right, wrong].map(|caller| node.run(caller.begin_read(request, Consistency::Local)).unwrap());
        node.run(node.anyone().change_access(AccessChange::Enable)).unwrap();
        node.run(right.end_read(request, &readings[0])).unwrap();
        let refused = node.run(wrong.end_read(request, &readings[1])).unwrap_err();
        assert!(matches!(refused, Error::Access(AccessRefusal::WrongPassword)), "{refused}");
        for caller in &callers {
            let (_, password) = caller.shown.as_ref().unwrap().login.as_ref().unwrap();
            assert_eq!(*password.lock(), "", "a password that was checked is not kept");
        }
    }

    #[test]
    fn the_clusters_secret_is_known_as_a_token() {
        let shown = |token: &str, secret: Option<&str>| {
            let token = Some(token.to_owned());
            Shown::of(Credentials { token, ..Credentials::default() }, secret, None).unwrap().is_secret
        };
        assert!(shown("s", Some("s")) && !shown("t", Some("s")) && !shown("", None) && !shown("s", None));
        assert!(Shown::of(Credentials::default(), Some("s"), None).is_none());
    }
}
