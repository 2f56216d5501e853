//! Request execution: endpoint failover, retries and backoff.
//!
//! An attempt has one of four outcomes (see [`Attempt`]). It is retried only if that cannot apply a write
//! twice. Invariant: once an attempt of a write is ambiguous, the request ends with the cluster's definite
//! response or with `OutcomeUnknown`, never with an error that claims nothing happened, and its retries keep
//! the same cluster and stamp, the token with which the cluster rejects retries that outlive the idempotency
//! key (`stamp.rs`).

use std::borrow::Cow;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_api::ErrorCode;
use kvorum_client_tls::{PortInfo, PortKind, TlsFault, describe_network_error, probe_tls};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;

use crate::cluster_id_check::CLUSTER;
use crate::credentials::{AuthScope, Credentials};
use crate::endpoint::{Endpoint, Scheme};
use crate::error::{ErrorBody, ErrorParts, find_cause, protocol_error};
use crate::etcd_error;
use crate::kv::new_idempotency_key;
use crate::ping::INITIAL_PING_TIMEOUT;
use crate::stamp::STAMP;
use crate::{Client, Error};

/// Backoff before the first retry; doubles after each round.
pub(crate) const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Returns a random time from half of `backoff` to all of it, so that clients that failed together do not retry
/// together.
pub(crate) fn jittered(backoff: Duration) -> Duration {
    // `RandomState` is seeded by the OS.
    let [random, ..] = RandomState::new().hash_one(()).to_le_bytes();
    backoff / 2 + backoff / 2 * u32::from(random) / 255
}

/// Minimum time given to an unresponsive endpoint before the next one is tried.
pub(crate) const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// Tells the node how many milliseconds the client will wait for the response.
const TIMEOUT_HEADER: HeaderName = HeaderName::from_static("x-kvorum-timeout-ms");

/// Carries the error code. Only Kvorum nodes send it.
const ERROR_CODE: HeaderName = HeaderName::from_static("x-kvorum-error");

/// Lets the cluster recognise a write that it has already executed.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const MAX_IDEMPOTENCY_KEY_BYTES: usize = 256;
/// Separates a key from its stamp in [`Error::OutcomeUnknown`], so that a later request keeps both. It is
/// long enough not to occur in a caller's own key.
const STAMP_SEPARATOR: &str = ".kvorum-stamp-";

/// The effect of a request, which determines whether it may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Checks one node's health; a rejection is the result and is not retried.
    Probe,
    /// Changes nothing.
    Read,
    /// Must not be applied twice.
    Write,
    /// Must not be applied twice, and can be partially applied.
    Batch,
    /// Carries an idempotency key, and with a stamp executes at most once however late an attempt arrives.
    KeyedWrite,
    /// A late duplicate is harmless: it overwrites nothing, and at most grants or renews a lease.
    HarmlessWrite,
}

impl Effect {
    fn is_write(self) -> bool {
        matches!(self, Self::Write | Self::Batch | Self::KeyedWrite | Self::HarmlessWrite)
    }

    /// Returns the minimum remaining time for another attempt. A write that cannot complete in time would
    /// only turn "not executed" into "unknown".
    pub(crate) fn min_attempt_time(self) -> Duration {
        if self.is_write() { MIN_ATTEMPT_TIMEOUT } else { Duration::ZERO }
    }
}

/// An API request that can be sent to any endpoint.
#[derive(Debug, Clone)]
pub(crate) struct ApiRequest {
    method: Method,
    pub(crate) path: String,
    headers: HeaderMap,
    body: Bytes,
    pub(crate) effect: Effect,
    scope: AuthScope,
    /// Whether the caller can retry with the key that [`Error::OutcomeUnknown`] reports.
    reports_key: bool,
}

impl ApiRequest {
    /// Creates a request. `path` starts with a slash and includes the percent-encoded query.
    pub(crate) fn new(method: Method, path: impl Into<String>, effect: Effect) -> Self {
        let headers = HeaderMap::new();
        let body = Bytes::new();
        Self { method, path: path.into(), headers, body, effect, scope: AuthScope::Data, reports_key: false }
    }

    /// Returns a write with a new idempotency key, for a method whose caller can't supply one.
    pub(crate) fn keyed(method: Method, path: impl Into<String>) -> Self {
        let key =
            HeaderValue::try_from(new_idempotency_key()).expect("hexadecimal digits are a valid header");
        Self::new(method, path, Effect::KeyedWrite).header(IDEMPOTENCY_KEY, key)
    }

    /// Returns a write with the caller's idempotency key, or with a new one that the caller may reuse.
    ///
    /// # Errors
    /// `InvalidInput` if `key` is not a valid idempotency key.
    pub(crate) fn with_key(method: Method, path: String, key: Option<&str>) -> Result<Self, Error> {
        let Some(key) = key else {
            return Ok(Self { reports_key: true, ..Self::keyed(method, path) });
        };

        let request = Self { reports_key: true, ..Self::new(method, path, Effect::KeyedWrite) };
        Ok(match key.rsplit_once(STAMP_SEPARATOR) {
            None => request.header(IDEMPOTENCY_KEY, key_header(key)?),
            Some((key, stamp)) => {
                request.header(IDEMPOTENCY_KEY, key_header(key)?).header(STAMP, key_header(stamp)?)
            }
        })
    }

    /// Sets or removes the stamp.
    pub(crate) fn set_stamp(&mut self, stamp: Option<HeaderValue>) {
        match stamp {
            Some(stamp) => self.headers.insert(STAMP, stamp),
            None => self.headers.remove(STAMP),
        };
    }

    /// Returns the key with which the caller may retry the write in a later request.
    fn reported_key(&self) -> Option<String> {
        if !self.reports_key {
            return None;
        }
        let text = |name| self.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let key = text(IDEMPOTENCY_KEY)?;
        Some(text(STAMP).map_or_else(|| key.to_owned(), |stamp| format!("{key}{STAMP_SEPARATOR}{stamp}")))
    }

    fn is_retryable_if_ambiguous(&self) -> bool {
        match self.effect {
            Effect::Read | Effect::HarmlessWrite => true,
            Effect::KeyedWrite => self.headers.contains_key(STAMP),
            Effect::Probe | Effect::Write | Effect::Batch => false,
        }
    }

    /// Creates a read-only `GET` request.
    pub(crate) fn read(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path, Effect::Read)
    }

    pub(crate) fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }

    pub(crate) fn body(mut self, body: Bytes) -> Self {
        self.body = body;
        self
    }

    pub(crate) fn json(self, body: &serde_json::Value) -> Self {
        self.document(body.to_string().into())
    }

    /// Sets a body that is already serialized JSON, which is sent unchanged.
    pub(crate) fn document(self, json: Bytes) -> Self {
        self.header(CONTENT_TYPE, HeaderValue::from_static("application/json")).body(json)
    }

    /// Sets the scope, which selects the credentials to send.
    pub(crate) fn with_scope(mut self, scope: AuthScope) -> Self {
        self.scope = scope;
        self
    }
}

/// Converts a caller's idempotency key, or the stamp that is attached to it, into a header value.
fn key_header(text: &str) -> Result<HeaderValue, Error> {
    let fits = (1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&text.len()) && text.trim() == text;
    if fits && let Ok(value) = HeaderValue::from_str(text) {
        return Ok(value);
    }
    Err(Error::InvalidInput(format!(
        "the idempotency key must be 1 to {MAX_IDEMPOTENCY_KEY_BYTES} visible ASCII bytes"
    )))
}

/// Converts a 2xx response into a result.
pub(crate) trait FromResponse: Sized {
    /// Whether the attempt's timeout also covers the body.
    const TIMEOUT_COVERS_BODY: bool;

    async fn receive(endpoint: &Endpoint, response: Response) -> Result<Self, reqwest::Error>;
}

/// A 2xx response whose body is streamed.
#[derive(Debug)]
pub(crate) struct StreamingReply {
    pub(crate) endpoint: String,
    pub(crate) response: Response,
}

impl FromResponse for StreamingReply {
    const TIMEOUT_COVERS_BODY: bool = false;

    async fn receive(endpoint: &Endpoint, response: Response) -> Result<Self, reqwest::Error> {
        Ok(Self { endpoint: endpoint.authority().to_owned(), response })
    }
}

/// A 2xx response with a buffered body.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) endpoint: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl FromResponse for Reply {
    const TIMEOUT_COVERS_BODY: bool = true;

    async fn receive(endpoint: &Endpoint, response: Response) -> Result<Self, reqwest::Error> {
        let headers = response.headers().clone();
        Ok(Self { endpoint: endpoint.authority().to_owned(), headers, body: response.bytes().await? })
    }
}

impl Reply {
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|error| {
            protocol_error(&self.endpoint, format!("its response is not the expected JSON ({error})"))
        })
    }

    /// Parses an integer header, with or without the quotes of an `ETag`.
    pub(crate) fn integer(&self, name: &str) -> Result<Option<i64>, Error> {
        let Some(value) = self.headers.get(name) else { return Ok(None) };
        let number = value.to_str().ok().and_then(|text| text.trim_matches('"').parse().ok());
        number.map(Some).ok_or_else(|| {
            protocol_error(&self.endpoint, format!("header {name} is {value:?}, not a number"))
        })
    }

    pub(crate) fn required_integer(&self, name: &str) -> Result<i64, Error> {
        self.integer(name)?.ok_or_else(|| protocol_error(&self.endpoint, format!("header {name} is missing")))
    }
}

/// The outcome of one attempt.
pub(crate) enum Attempt<T> {
    /// The cluster executed the request.
    Done(T),
    /// The cluster returned a definite error.
    Final(Error),
    /// Certainly not executed; another node or a later attempt may succeed.
    Rejected { error: Error, retry_after: Option<Duration> },
    /// Sent, but the outcome is unknown.
    Ambiguous { error: Error, retry_after: Option<Duration> },
}

/// Sentinel `retry_after` for a node without a cluster, where waiting does not help.
const NEVER: Duration = Duration::MAX;

/// The deadline of one request, and the times that grow with each round over the endpoints.
struct Timing {
    started: Instant,
    deadline: Instant,
    backoff: Duration,
    ping_timeout: Duration,
}

impl Timing {
    fn start(timeout: Duration) -> Self {
        let started = Instant::now();
        Self {
            started,
            deadline: started + timeout,
            backoff: INITIAL_BACKOFF,
            ping_timeout: INITIAL_PING_TIMEOUT,
        }
    }

    fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    fn back_off(&mut self) {
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        // The network may just be slow.
        self.ping_timeout = self.ping_timeout.saturating_mul(2);
    }
}

/// One endpoint's turn in a round.
#[derive(Clone, Copy)]
struct Turn<'a> {
    endpoint: &'a Endpoint,
    /// The endpoint's position in the client's list.
    index: usize,
    /// Number of endpoints that this round has not tried yet, including this one.
    endpoints_left: usize,
}

/// State accumulated over the attempts of one request.
#[derive(Default)]
struct RetryState {
    /// The most recent informative error.
    last: Option<Error>,
    /// Endpoints that could not be connected to in this round, each with its error.
    unreachable: Vec<String>,
    /// The TLS errors among them.
    tls_errors: Vec<TlsFault>,
    /// The shortest `Retry-After` in this round.
    retry_after: Option<Duration>,
    /// Number of nodes in this round whose copy of the requested data is corrupt.
    corrupt: usize,
    /// Number of nodes in this round that belong to another cluster.
    foreign: usize,
    /// Number of nodes in this round that have no cluster and are not joining one.
    uninitialized: usize,
    /// Number of nodes in this round that rejected the token.
    token_rejections: usize,
    /// Set if an earlier attempt of the write is ambiguous.
    ambiguity: Option<String>,
}

impl RetryState {
    fn start_round(&mut self) {
        *self = Self { last: self.last.take(), ambiguity: self.ambiguity.take(), ..Self::default() };
    }

    fn record(&mut self, error: Error, retry_after: Option<Duration>) {
        self.uninitialized += usize::from(retry_after == Some(NEVER));
        let retry_after = retry_after.filter(|wait| *wait != NEVER);
        self.corrupt += usize::from(error.code() == ErrorCode::StorageCorrupt);
        self.token_rejections += usize::from(is_invalid_token(&error));
        self.foreign += usize::from(error.code() == ErrorCode::WrongCluster);

        if let Error::Transport { message, tls } = error {
            self.unreachable.push(message);
            self.tls_errors.extend(tls);
        } else if self.last.is_none() || !matches!(error, Error::Timeout { .. }) {
            // Late attempts have short timeouts, so a timeout is less informative than any earlier error.
            self.last = Some(error);
        }

        self.retry_after = match (self.retry_after, retry_after) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
    }

    /// Returns whether waiting cannot fix this round's errors: all `count` nodes have corrupt data, all have no
    /// cluster, or all that could check the token rejected it.
    fn waiting_cannot_help(&self, count: usize) -> bool {
        let no_node_accepts_token = self.token_rejections > 0
            && self.token_rejections + self.unreachable.len() + self.uninitialized == count;
        self.corrupt == count || self.uninitialized == count || no_node_accepts_token
    }

    /// Returns the final error of a request that ended with `error`. If a node rejects a retry before looking
    /// up the write, an earlier ambiguous attempt stays ambiguous.
    fn final_error(mut self, request: &ApiRequest, error: Error) -> Error {
        let is_conclusive = matches!(error, Error::OutcomeUnknown { .. }) || error.code().is_conclusive();
        if is_conclusive {
            return error;
        }
        let Some(ambiguity) = &mut self.ambiguity else { return error };

        if error.code() == ErrorCode::StaleStamp {
            // No key is reported: a retry with it could be rejected in the same way, or execute twice.
            return Error::outcome_unknown(format!("{ambiguity} (its idempotency key may have expired)"));
        }
        *ambiguity = format!("{ambiguity} (its retry was rejected: {error})");
        self.error(request)
    }

    fn error(&mut self, request: &ApiRequest) -> Error {
        if let Some(message) = &self.ambiguity {
            return Error::OutcomeUnknown {
                message: message.clone(),
                idempotency_key: request.reported_key(),
            };
        }
        self.last.take().unwrap_or_else(|| Error::Transport {
            message: format!("no endpoint can be reached: {}", self.unreachable.join("; ")),
            tls: self.tls_errors.pop(),
        })
    }
}

/// Returns whether a node rejected the token. Until an upgrade from 0.1.0 is finalized, nodes expire tokens
/// independently, so others may still accept it.
fn is_invalid_token(error: &Error) -> bool {
    matches!(error, Error::Unauthenticated { code: ErrorCode::InvalidToken, .. })
}

impl Client {
    /// Executes a request, trying endpoints round-robin until the timeout.
    pub(crate) async fn execute(&self, request: &ApiRequest) -> Result<Reply, Error> {
        self.execute_as(request).await
    }

    /// Executes a request and converts its 2xx response into `T`.
    pub(crate) async fn execute_as<T: FromResponse>(&self, request: &ApiRequest) -> Result<T, Error> {
        // Only a key from an earlier request's unknown outcome already has a stamp.
        let mut state = RetryState::default();
        if request.headers.contains_key(STAMP) {
            state.ambiguity =
                Some("the outcome of an earlier request with this idempotency key is unknown".to_owned());
        }

        let mut request = Cow::Borrowed(request);
        let outcome = self.retry_loop(&mut request, &mut state).await;
        outcome.map_err(|error| state.final_error(&request, error))
    }

    /// Runs rounds over the endpoints, with a wait between them, until the request succeeds or has to fail.
    async fn retry_loop<T: FromResponse>(
        &self,
        request: &mut Cow<'_, ApiRequest>,
        state: &mut RetryState,
    ) -> Result<T, Error> {
        let mut timing = Timing::start(self.timeout);
        let count = self.endpoints.len();
        if request.effect.is_write() {
            self.pin_cluster().await?;
        }

        loop {
            if let Some(reply) = self.try_endpoints(request, state, &timing).await? {
                return Ok(reply);
            }
            if state.waiting_cannot_help(count) {
                return Err(state.error(request));
            }

            // A node's `Retry-After` takes precedence over the backoff.
            let wait = state.retry_after.unwrap_or_else(|| jittered(timing.backoff));
            let is_too_late = wait + request.effect.min_attempt_time() >= timing.remaining();

            // If every endpoint belongs to another cluster, that cluster has replaced the pinned one.
            if state.foreign == count {
                self.switch_cluster(request, state).await?;
            }

            if is_too_late || self.gives_up_on_endpoints(state, timing.started, wait) {
                if state.foreign > 0 {
                    // Report the other cluster to the caller; the next request switches to it.
                    self.cluster_pin.clear();
                }
                return Err(state.error(request));
            }

            tokio::time::sleep(wait).await;
            timing.back_off();
        }
    }

    /// Runs one round, which tries each endpoint once while time remains, starting with the preferred one. Returns
    /// `None` if no attempt has ended the request.
    async fn try_endpoints<T: FromResponse>(
        &self,
        request: &mut Cow<'_, ApiRequest>,
        state: &mut RetryState,
        timing: &Timing,
    ) -> Result<Option<T>, Error> {
        state.start_round();
        let count = self.endpoints.len();
        let first = self.preferred.load(Ordering::Relaxed);

        for offset in 0..count {
            let index = (first + offset) % count;
            if offset > 0 && timing.remaining() <= request.effect.min_attempt_time() {
                // Otherwise a frozen node would use up every request that has a short timeout.
                self.preferred.store(index, Ordering::Relaxed);
                break;
            }
            let Some(endpoint) = self.endpoints.get(index) else { break };
            let turn = Turn { endpoint, index, endpoints_left: count - offset };

            // Read the pin first, because a concurrent request may change it during the attempt.
            let cluster = self.cluster_pin.cluster();
            let attempt = self.try_endpoint::<T>(request, state, timing, turn).await;
            if let Some(reply) = self.handle_outcome(attempt, request, state, index, cluster)? {
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }

    /// Sends the request to the endpoint whose turn it is, after a ping and with a stamp if it needs them.
    async fn try_endpoint<T: FromResponse>(
        &self,
        request: &mut Cow<'_, ApiRequest>,
        state: &RetryState,
        timing: &Timing,
        turn: Turn<'_>,
    ) -> Attempt<T> {
        let Turn { endpoint, index, endpoints_left } = turn;
        let deadline = timing.deadline;

        // A hung node still accepts connections, so only a response shows that it works.
        let ping_limit = timing.ping_timeout.min(fair_share(deadline, endpoints_left));
        if self.needs_ping(request, index)
            && let Err(error) = self.ping(endpoint, ping_limit).await
        {
            return Attempt::Rejected { error, retry_after: None };
        }

        // A write may get a new stamp only as long as none of its attempts can have executed.
        let limit = |request: &ApiRequest| attempt_timeout(request, deadline, endpoints_left);
        if request.effect == Effect::KeyedWrite && state.ambiguity.is_none() {
            self.stamp_and_attempt(request.to_mut(), endpoint, limit).await
        } else {
            self.attempt(request, endpoint, limit(request)).await
        }
    }

    /// Ends the request with the outcome of an attempt on the endpoint at `index`, or records the failure and returns
    /// `None` if the request may be retried. `cluster` was pinned when the attempt began.
    fn handle_outcome<T>(
        &self,
        attempt: Attempt<T>,
        request: &mut Cow<'_, ApiRequest>,
        state: &mut RetryState,
        index: usize,
        cluster: Option<HeaderValue>,
    ) -> Result<Option<T>, Error> {
        let is_probe = request.effect == Effect::Probe;
        match attempt {
            Attempt::Done(reply) => {
                self.preferred.store(index, Ordering::Relaxed);
                self.last_response.record(index);
                return Ok(Some(reply));
            }
            // Another node may still accept the token.
            Attempt::Final(error) if is_invalid_token(&error) && !is_probe => state.record(error, None),
            Attempt::Final(error) => {
                self.preferred.store(index, Ordering::Relaxed);
                return Err(error);
            }
            Attempt::Rejected { error, .. } | Attempt::Ambiguous { error, .. } if is_probe => {
                return Err(error);
            }
            Attempt::Rejected { error, retry_after } => state.record(error, retry_after),
            Attempt::Ambiguous { error, retry_after } => {
                if request.effect.is_write() {
                    state.ambiguity = Some(error.to_string());
                    // Only this cluster knows the outcome, even if the client switches to another.
                    if let Some(cluster) = cluster {
                        request.to_mut().headers.entry(CLUSTER).or_insert(cluster);
                    }
                }

                if !request.is_retryable_if_ambiguous() {
                    return Err(state.error(request));
                }
                state.record(error, retry_after);
            }
        }
        Ok(None)
    }

    /// Pins the cluster that has replaced the pinned one. Fails the request instead if it names its cluster, or if the
    /// old cluster may have executed it.
    async fn switch_cluster(&self, request: &ApiRequest, state: &mut RetryState) -> Result<(), Error> {
        self.cluster_pin.clear();
        if state.ambiguity.is_some() || request.headers.contains_key(CLUSTER) {
            return Err(state.error(request));
        }
        self.pin_cluster().await
    }

    /// Returns whether the last round found no usable endpoint, and the unreachable timeout rules out a `wait` for one.
    fn gives_up_on_endpoints(&self, state: &RetryState, started: Instant, wait: Duration) -> bool {
        let count = self.endpoints.len();

        // Waiting helps with nodes that are starting, but not with invalid certificates.
        let permanent = state.tls_errors.iter().filter(|tls_error| tls_error.is_permanent()).count();
        if permanent == count && self.unreachable_timeout < Duration::MAX {
            return true;
        }

        let unusable = state.unreachable.len() + state.corrupt + state.foreign + state.uninitialized;
        unusable == count && started.elapsed() + wait > self.unreachable_timeout
    }

    pub(crate) async fn attempt<T: FromResponse>(
        &self,
        request: &ApiRequest,
        endpoint: &Endpoint,
        limit: Duration,
    ) -> Attempt<T> {
        match &self.file_login {
            // Boxed, so that the futures of all other clients do not grow.
            Some(login) => Box::pin(self.attempt_with_file(login, request, endpoint, limit)).await,
            None => self.attempt_with(&self.credentials, request, endpoint, limit).await,
        }
    }

    pub(crate) async fn attempt_with<T: FromResponse>(
        &self,
        credentials: &Credentials,
        request: &ApiRequest,
        endpoint: &Endpoint,
        limit: Duration,
    ) -> Attempt<T> {
        let (first, _) = credentials.for_scope(request.scope);
        let started = Instant::now();
        let attempt = self.attempt_as(first, request, endpoint, limit).await;

        // If the node rejects these credentials, try the others in the time that is left.
        let Attempt::Final(error) = &attempt else { return attempt };
        let Some(fallback) = credentials.fallback_after(request.scope, request.effect.is_write(), error)
        else {
            return attempt;
        };
        self.attempt_as(Some(fallback), request, endpoint, limit.saturating_sub(started.elapsed())).await
    }

    pub(crate) async fn attempt_as<T: FromResponse>(
        &self,
        credentials: Option<&HeaderValue>,
        api_request: &ApiRequest,
        endpoint: &Endpoint,
        limit: Duration,
    ) -> Attempt<T> {
        let builder = match self.build_request::<T>(credentials, api_request, endpoint, limit) {
            Ok(builder) => builder,
            Err(error) => return Attempt::Final(error),
        };

        // Reqwest's timeout includes the body, so a stream is limited only until its headers arrive.
        let sent = if T::TIMEOUT_COVERS_BODY {
            builder.timeout(limit).send().await
        } else {
            match tokio::time::timeout(limit, builder.send()).await {
                Ok(sent) => sent,
                Err(_) => return timed_out(api_request, endpoint, limit),
            }
        };
        let response = match sent {
            Ok(response) => response,
            Err(error) => {
                return match tls_error(api_request, endpoint, &error).await {
                    Some(tls_error) => tls_failure(endpoint, tls_error),
                    None => classify_transport_error(api_request, endpoint, limit, &error),
                };
            }
        };

        let status = response.status();
        if status.is_success() {
            self.stamps.update_from(response.headers());
            return match T::receive(endpoint, response).await {
                Ok(received) => Attempt::Done(received),
                Err(error) => classify_transport_error(api_request, endpoint, limit, &error),
            };
        }

        // An error body is short, so one that takes longer than an attempt counts as no response.
        let headers = response.headers().clone();
        match tokio::time::timeout(limit, response.bytes()).await {
            Ok(Ok(body)) => {
                let attempt = classify_error_response(api_request, endpoint, status, &headers, &body);
                // This is how a Kvorum or etcd server responds if it expected a TLS handshake.
                let is_not_kvorum = matches!(attempt, Attempt::Final(Error::Protocol { .. }));
                if is_not_kvorum && status == StatusCode::BAD_REQUEST && expects_tls(endpoint).await {
                    return tls_failure(endpoint, TlsFault::TlsExpected);
                }
                attempt
            }
            Ok(Err(error)) => classify_transport_error(api_request, endpoint, limit, &error),
            Err(_) => timed_out(api_request, endpoint, limit),
        }
    }

    /// Builds the HTTP request for an attempt that may take as long as `limit`.
    fn build_request<T: FromResponse>(
        &self,
        credentials: Option<&HeaderValue>,
        api_request: &ApiRequest,
        endpoint: &Endpoint,
        limit: Duration,
    ) -> Result<RequestBuilder, Error> {
        let url = endpoint.url(&api_request.path)?;
        let mut builder = self
            .http
            .request(api_request.method.clone(), url)
            .headers(api_request.headers.clone())
            .body(api_request.body.clone());
        if let Some(credentials) = credentials {
            builder = builder.header(AUTHORIZATION, credentials.clone());
        }

        // Nodes of other clusters reject a request that names the pinned one.
        let uses_pin = api_request.effect != Effect::Probe && !api_request.headers.contains_key(CLUSTER);
        if uses_pin && let Some(cluster) = self.cluster_pin.cluster() {
            builder = builder.header(CLUSTER, cluster);
        }

        // A backup waits for its turn within the timeout. Other streams start at once, and outlast it.
        if T::TIMEOUT_COVERS_BODY || api_request.path.starts_with(crate::backup::BACKUP_PATH) {
            let timeout_ms = u64::try_from(server_timeout(limit).as_millis()).unwrap_or(u64::MAX);
            builder = builder.header(TIMEOUT_HEADER, timeout_ms);
        }
        Ok(builder)
    }
}

/// Returns the timeout of one attempt. A retryable request leaves time for the remaining endpoints. For any
/// other, a short timeout would only turn a slow response into an unknown outcome.
fn attempt_timeout(request: &ApiRequest, deadline: Instant, endpoints_left: usize) -> Duration {
    fair_share(deadline, if request.is_retryable_if_ambiguous() { endpoints_left } else { 1 })
}

/// Returns one endpoint's share of the time until `deadline`.
fn fair_share(deadline: Instant, endpoints_left: usize) -> Duration {
    let remaining = deadline.saturating_duration_since(Instant::now());
    let share = remaining / u32::try_from(endpoints_left.max(1)).unwrap_or(u32::MAX);
    share.max(MIN_ATTEMPT_TIMEOUT).min(remaining)
}

/// Returns the timeout to send to the node, leaving time for its response to arrive within `limit`.
fn server_timeout(limit: Duration) -> Duration {
    let margin = (limit / 10).clamp(Duration::from_millis(20), Duration::from_millis(500));
    limit.saturating_sub(margin).max(Duration::from_millis(1))
}

/// Returns the TLS error, if any, that prevents the client from reaching the node. The request was then
/// certainly not executed.
async fn tls_error(request: &ApiRequest, endpoint: &Endpoint, error: &reqwest::Error) -> Option<TlsFault> {
    if endpoint.scheme() == Scheme::Https {
        let tls_error = if error.is_connect() {
            TlsFault::from_handshake_error(error)
        } else {
            TlsFault::from_error(error).filter(TlsFault::is_client_cert_error)
        };
        return Some(tls_error?.or_wrong_port(endpoint.authority()).await);
    }
    if error.is_connect() || error.is_timeout() {
        return None;
    }
    // The response was not HTTP. With no response at all, a node may have accepted the write, exited, and
    // restarted with TLS.
    let is_not_kvorum = find_cause(error).is_some_and(hyper::Error::is_parse);
    let is_safe_to_reject = is_not_kvorum || !request.effect.is_write();
    (is_safe_to_reject && expects_tls(endpoint).await).then_some(TlsFault::TlsExpected)
}

/// Returns whether a node that was contacted without TLS expects it.
async fn expects_tls(endpoint: &Endpoint) -> bool {
    endpoint.scheme() == Scheme::Http && probe_tls(endpoint.authority()).await
}

/// Returns the outcome of an attempt that failed on TLS or a wrong port, and so was not executed.
fn tls_failure<T>(endpoint: &Endpoint, tls_error: TlsFault) -> Attempt<T> {
    let message = format!("{}: {tls_error}", endpoint.authority());
    Attempt::Rejected { error: Error::Transport { message, tls: Some(tls_error) }, retry_after: None }
}

/// Classifies an attempt that got no complete response.
fn classify_transport_error<T>(
    request: &ApiRequest,
    endpoint: &Endpoint,
    limit: Duration,
    error: &reqwest::Error,
) -> Attempt<T> {
    let name = endpoint.authority();
    if error.is_connect() {
        // Reqwest's own timeout has a private type, which only this method recognizes.
        let cause = if error.is_timeout() {
            "connection timed out".to_owned()
        } else {
            describe_network_error(error)
        };
        let message = format!("{name}: {cause}");
        return Attempt::Rejected { error: Error::Transport { message, tls: None }, retry_after: None };
    }
    if error.is_timeout() {
        return timed_out(request, endpoint, limit);
    }
    let cause = format!("the request to {name} was interrupted: {}", describe_network_error(error));
    let error = if request.effect.is_write() { outcome_unknown(&cause) } else { Error::unavailable(cause) };
    Attempt::Ambiguous { error, retry_after: None }
}

/// Classifies an attempt that timed out.
fn timed_out<T>(request: &ApiRequest, endpoint: &Endpoint, limit: Duration) -> Attempt<T> {
    // What is left of a timeout of one second would otherwise be shown as 1000.0ms.
    let limit = Duration::from_millis(limit.as_micros().div_ceil(1_000) as u64);
    let cause = format!("{} did not respond within {limit:.1?}", endpoint.authority());
    let error = if request.effect.is_write() {
        outcome_unknown(&cause)
    } else {
        Error::Timeout { message: cause, details: serde_json::Map::new() }
    };
    Attempt::Ambiguous { error, retry_after: None }
}

fn outcome_unknown(cause: &str) -> Error {
    let message =
        format!("{cause}; the outcome is unknown, and the write may still commit: read before writing again");
    Error::outcome_unknown(message)
}

/// Classifies a non-2xx response.
fn classify_error_response<T>(
    request: &ApiRequest,
    endpoint: &Endpoint,
    status: StatusCode,
    headers: &HeaderMap,
    body: &[u8],
) -> Attempt<T> {
    let port = headers.get(PortInfo::HEADER).and_then(|value| PortInfo::parse(value.as_bytes()));
    if let Some(wrong) = port.and_then(|port| port.mismatch(PortKind::Client)) {
        return tls_failure(endpoint, TlsFault::WrongPort(wrong));
    }

    let retry_after =
        headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok()).map(Duration::from_secs);
    let parsed = match serde_json::from_slice::<ErrorBody>(body) {
        // Many proxies and services send the same JSON, and their 404 does not mean that a key is absent.
        Ok(_) if status == StatusCode::NOT_FOUND && !headers.contains_key(ERROR_CODE) => None,
        Ok(ErrorBody { error }) => Some((status.as_u16(), error)),
        Err(_) if request.path.starts_with("/v3/") => {
            let own_code = headers.get(ERROR_CODE).and_then(|code| code.to_str().ok());
            etcd_error::parse(body, own_code, request.effect.is_write())
        }
        Err(_) => None,
    };

    // A proxy may have sent this response, so after a transient status the request may still have executed.
    let Some((status, parts)) = parsed else {
        let error = protocol_error(
            endpoint.authority(),
            format!("status {status} without a recognisable error body"),
        );
        let transient = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        if !transient {
            return Attempt::Final(error);
        }
        return Attempt::Ambiguous { error: Error::unavailable(error.to_string()), retry_after };
    };

    let completed = parts.details.get("completed").and_then(serde_json::Value::as_u64).unwrap_or_default();
    let attempt = classify_api_error(request, status, parts, retry_after);
    if request.effect == Effect::Batch && completed > 0 { stop_batch(attempt, completed) } else { attempt }
}

/// Ends a partially executed batch, which cannot be retried as the same request.
fn stop_batch<T>(attempt: Attempt<T>, completed: u64) -> Attempt<T> {
    let cause = match attempt {
        Attempt::Done(_) => return attempt,
        Attempt::Final(cause)
        | Attempt::Rejected { error: cause, .. }
        | Attempt::Ambiguous { error: cause @ Error::OutcomeUnknown { .. }, .. } => cause,
        Attempt::Ambiguous { error, .. } => {
            Error::outcome_unknown(format!("{error}; the outcome of the remaining operations is unknown"))
        }
    };
    Attempt::Final(Error::BatchStopped { completed, cause: Box::new(cause) })
}

/// Classifies an error by the cluster's error code.
#[expect(clippy::wildcard_enum_match_arm, reason = "the status classifies all other codes")]
fn classify_api_error<T>(
    request: &ApiRequest,
    status: u16,
    parts: ErrorParts,
    retry_after: Option<Duration>,
) -> Attempt<T> {
    let message = parts.message.clone();
    match parts.code {
        ErrorCode::WrongCluster if request.effect != Effect::Probe => {
            Attempt::Rejected { error: parts.into_error(status), retry_after }
        }
        ErrorCode::NotLeader | ErrorCode::Unavailable | ErrorCode::Overloaded | ErrorCode::Throttled => {
            let retry_after =
                if parts.details.contains_key("uninitialized") { Some(NEVER) } else { retry_after };
            Attempt::Rejected { error: parts.unavailable(), retry_after }
        }
        ErrorCode::ConditionFailed => Attempt::Final(Error::ConditionFailed {
            mod_revision: parts.integer("mod_revision"),
            revision: parts.integer("revision"),
            message,
        }),
        // Certainly not executed, and every other node would reject it too until an operator intervenes.
        ErrorCode::NoSpace
        | ErrorCode::InsufficientSpace
        | ErrorCode::QuotaExceeded
        | ErrorCode::CorruptAlarm => Attempt::Final(parts.into_error(status)),
        ErrorCode::OutcomeUnknown => {
            Attempt::Ambiguous { error: Error::outcome_unknown(message), retry_after }
        }
        ErrorCode::Timeout => {
            let error = Error::Timeout { message, details: parts.details };
            // A data write never gets this code. It means that a cluster operation is still running, which is
            // the final result.
            if request.effect.is_write() {
                Attempt::Final(error)
            } else {
                Attempt::Ambiguous { error, retry_after }
            }
        }
        _ => {
            let error = parts.into_error(status);
            if (500..600).contains(&status) {
                Attempt::Ambiguous { error, retry_after }
            } else {
                Attempt::Final(error)
            }
        }
    }
}

#[cfg(test)]
mod tests;
