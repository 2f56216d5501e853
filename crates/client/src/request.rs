//! One call: which endpoints are tried, and what may be repeated.
//!
//! An attempt ends in one of four ways (see [`Attempt`]). Only the two that
//! cannot apply a write twice lead to another attempt. Invariant: once an attempt
//! of a write is lost, the call ends with the cluster's definite answer or as
//! `OutcomeUnknown`, never as an error that claims that nothing happened, and it stays with its cluster and
//! its stamp (`stamp.rs`).

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_client_tls::{Fault, PortInfo, PortKind, speaks_tls};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use reqwest::{Method, Response, StatusCode};
use serde::de::DeserializeOwned;

use crate::cluster_id_check::{CLUSTER, WRONG_CLUSTER};
use crate::credentials::Field;
use crate::endpoint::{Endpoint, Scheme};
use crate::error::{DAMAGED, ErrorBody, ErrorParts, find_cause, root_cause, strange};
use crate::etcd_error;
use crate::kv::new_idempotency_key;
use crate::stamp::{STALE_STAMP, STAMP};
use crate::{Client, Error};

/// Before a first repetition; each further pause is twice as long.
pub(crate) const FIRST_PAUSE: Duration = Duration::from_millis(50);
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// A hanging endpoint is given at least this long before the next one is tried.
pub(crate) const SHORTEST_ATTEMPT: Duration = Duration::from_millis(500);

/// Tells a node how many milliseconds its answer is waited for.
const TIMEOUT: HeaderName = HeaderName::from_static("x-kvorum-timeout-ms");

/// Repeats the code of an error. Only a node sends it.
const ERROR_CODE: HeaderName = HeaderName::from_static("x-kvorum-error");

/// Lets the cluster recognise a write that it has carried out already.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const LONGEST_IDEMPOTENCY_KEY: usize = 256;
/// Separates a key from its stamp in [`Error::OutcomeUnknown`], so that a later call keeps both. It is long
/// enough not to occur in a caller's own key.
const STAMP_SEPARATOR: &str = ".kvorum-stamp-";

/// The error codes of a retry that also hold for an earlier, ambiguous attempt: the cluster remembers them
/// under the idempotency key, or returns them for every attempt. After any other, that attempt may still
/// execute.
const CONCLUSIVE: [&str; 16] = [
    "response_unavailable",
    "auth_not_enabled",
    "compacted",
    "condition_failed",
    "duplicate_key",
    "future_revision",
    "key_not_found",
    "lease_not_found",
    "lease_ttl_too_large",
    "no_root_role",
    "no_root_user",
    "permission_not_granted",
    "role_exists",
    "role_not_found",
    "role_not_granted",
    "user_not_found",
];

/// The effect of a call, which decides whether it may be carried out twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Asks one node how it is; a refusal is the answer.
    Probe,
    /// Changes nothing.
    Read,
    /// Must not be applied twice.
    Write,
    /// Must not be applied twice, and can be applied in part.
    Batch,
    /// Carries an idempotency key, and with a stamp executes at most once however late an attempt arrives.
    KeyedWrite,
    /// Overwrites nothing however late a duplicate arrives, which at most adds a lease or extends one.
    HarmlessWrite,
}

impl Effect {
    fn changes_something(self) -> bool {
        matches!(self, Self::Write | Self::Batch | Self::KeyedWrite | Self::HarmlessWrite)
    }

    /// The part of the time limit that must be left for another attempt. One that can't be
    /// answered in time would only turn "not carried out" into "unknown".
    fn worth_trying(self) -> Duration {
        if self.changes_something() { SHORTEST_ATTEMPT } else { Duration::ZERO }
    }
}

/// A request, ready for any endpoint.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    method: Method,
    pub(crate) path: String,
    headers: HeaderMap,
    body: Bytes,
    effect: Effect,
    field: Field,
    /// Whether the caller can retry with the key that [`Error::OutcomeUnknown`] reports.
    reports_key: bool,
}

impl Call {
    /// `path` begins with a slash and holds the query, percent-encoded.
    pub(crate) fn new(method: Method, path: impl Into<String>, effect: Effect) -> Self {
        let (headers, body) = (HeaderMap::new(), Bytes::new());
        Self { method, path: path.into(), headers, body, effect, field: Field::Data, reports_key: false }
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
    /// `InvalidInput` if `key` can't be sent.
    pub(crate) fn with_key(method: Method, path: String, key: Option<&str>) -> Result<Self, Error> {
        let Some(key) = key else {
            return Ok(Self { reports_key: true, ..Self::keyed(method, path) });
        };
        let value = |text: &str| {
            let fits = (1..=LONGEST_IDEMPOTENCY_KEY).contains(&text.len()) && text.trim() == text;
            HeaderValue::from_str(text).ok().filter(|_| fits).ok_or_else(|| {
                Error::InvalidInput(format!(
                    "the idempotency key must be 1 to {LONGEST_IDEMPOTENCY_KEY} visible ASCII bytes"
                ))
            })
        };
        let call = Self { reports_key: true, ..Self::new(method, path, Effect::KeyedWrite) };
        Ok(match key.rsplit_once(STAMP_SEPARATOR) {
            None => call.header(IDEMPOTENCY_KEY, value(key)?),
            Some((key, stamp)) => call.header(IDEMPOTENCY_KEY, value(key)?).header(STAMP, value(stamp)?),
        })
    }

    /// Sets or removes the stamp.
    pub(crate) fn set_stamp(&mut self, stamp: Option<HeaderValue>) {
        match stamp {
            Some(stamp) => self.headers.insert(STAMP, stamp),
            None => self.headers.remove(STAMP),
        };
    }

    /// Returns the key with which the caller may retry the write in another call.
    fn reported_key(&self) -> Option<String> {
        let text = |name| self.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let key = text(IDEMPOTENCY_KEY).filter(|_| self.reports_key)?;
        Some(text(STAMP).map_or_else(|| key.to_owned(), |stamp| format!("{key}{STAMP_SEPARATOR}{stamp}")))
    }

    fn may_repeat_when_lost(&self) -> bool {
        match self.effect {
            Effect::Read | Effect::HarmlessWrite => true,
            Effect::KeyedWrite => self.headers.contains_key(STAMP),
            Effect::Probe | Effect::Write | Effect::Batch => false,
        }
    }

    /// A `GET`, which changes nothing.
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

    /// A body that is JSON already, byte by byte.
    pub(crate) fn document(self, json: Bytes) -> Self {
        self.header(CONTENT_TYPE, HeaderValue::from_static("application/json")).body(json)
    }

    /// The same call, for which other credentials are shown.
    pub(crate) fn of_field(mut self, field: Field) -> Self {
        self.field = field;
        self
    }
}

/// The use that is made of a 2xx response.
pub(crate) trait Reception: Sized {
    /// True if the time limit of an attempt covers the body too.
    const WITHIN_LIMIT: bool;

    async fn receive(endpoint: &Endpoint, response: Response) -> Result<Self, reqwest::Error>;
}

/// A 2xx answer whose body comes bit by bit, for as long as the node sends.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) endpoint: String,
    pub(crate) response: Response,
}

impl Reception for Stream {
    const WITHIN_LIMIT: bool = false;

    async fn receive(endpoint: &Endpoint, response: Response) -> Result<Self, reqwest::Error> {
        Ok(Self { endpoint: endpoint.authority().to_owned(), response })
    }
}

/// A 2xx answer.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) endpoint: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Reception for Reply {
    const WITHIN_LIMIT: bool = true;

    async fn receive(endpoint: &Endpoint, response: Response) -> Result<Self, reqwest::Error> {
        let headers = response.headers().clone();
        Ok(Self { endpoint: endpoint.authority().to_owned(), headers, body: response.bytes().await? })
    }
}

impl Reply {
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body)
            .map_err(|error| strange(&self.endpoint, format!("undecodable answer: {error}")))
    }

    /// The number in a header, with or without the quotes of an `ETag`.
    pub(crate) fn integer(&self, name: &str) -> Result<Option<i64>, Error> {
        let Some(value) = self.headers.get(name) else { return Ok(None) };
        let number = value.to_str().ok().and_then(|text| text.trim_matches('"').parse().ok());
        number
            .map(Some)
            .ok_or_else(|| strange(&self.endpoint, format!("header {name} is {value:?}, not a number")))
    }

    pub(crate) fn required_integer(&self, name: &str) -> Result<i64, Error> {
        self.integer(name)?.ok_or_else(|| strange(&self.endpoint, format!("header {name} is missing")))
    }
}

/// How one attempt ended.
pub(crate) enum Attempt<T> {
    /// The cluster carried the call out.
    Done(T),
    /// The cluster's definite answer is no.
    Final(Error),
    /// Certainly not carried out; another node or another moment may do.
    Refused { error: Error, retry_after: Option<Duration> },
    /// Sent, but what became of it is unknown.
    Lost { error: Error, retry_after: Option<Duration> },
}

/// The wait that a node stands for which has no cluster: no moment brings it one.
const NEVER: Duration = Duration::MAX;

/// The traces that the attempts of one call have left behind.
#[derive(Default)]
struct Trail {
    /// The last thing that was heard.
    last: Option<Error>,
    /// Endpoints that could not be connected to, with why, in this round.
    unreachable: Vec<String>,
    /// Those of them that TLS keeps away.
    faults: Vec<Fault>,
    /// The shortest time that a node of this round asked to wait.
    wait: Option<Duration>,
    /// How many nodes of this round can't read what is asked for, as it is damaged there.
    damaged: usize,
    /// How many nodes of this round belong to another cluster.
    foreign: usize,
    /// How many nodes of this round have no cluster and are not about to get one.
    outside: usize,
    /// How many nodes of this round don't know the token.
    forgetful: usize,
    /// An earlier attempt of a write was lost.
    doubt: Option<String>,
}

impl Trail {
    fn note(&mut self, error: Error, retry_after: Option<Duration>) {
        self.outside += usize::from(retry_after == Some(NEVER));
        let retry_after = retry_after.filter(|wait| *wait != NEVER);
        self.damaged += usize::from(error.code() == DAMAGED);
        self.forgetful += usize::from(is_forgotten(&error));
        self.foreign += usize::from(error.code() == WRONG_CLUSTER);
        if let Error::Transport { message, tls } = error {
            self.unreachable.push(message);
            self.faults.extend(tls);
        } else if self.last.is_none() || !matches!(error, Error::Timeout { .. }) {
            // The last attempts have but little time, and their silence says less than any word before.
            self.last = Some(error);
        }
        self.wait = match (self.wait, retry_after) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
    }

    /// The error of a call that has ended with `error`. A node that turns a repetition away before it looks
    /// at the write says nothing about the attempt that was lost.
    fn verdict(mut self, call: &Call, error: Error) -> Error {
        let is_conclusive =
            matches!(error, Error::OutcomeUnknown { .. }) || CONCLUSIVE.contains(&error.code());
        let Some(doubt) = self.doubt.as_mut().filter(|_| !is_conclusive) else { return error };
        if error.code() == STALE_STAMP {
            // No key is reported: a retry with it could be rejected in the same way, or execute twice.
            return Error::unknown(format!(
                "{doubt} (the cluster no longer remembers whether it was executed)"
            ));
        }
        *doubt = format!("{doubt} (its repetition was refused: {error})");
        self.error(call)
    }

    fn error(&mut self, call: &Call) -> Error {
        if let Some(message) = &self.doubt {
            return Error::OutcomeUnknown { message: message.clone(), idempotency_key: call.reported_key() };
        }
        self.last.take().unwrap_or_else(|| Error::Transport {
            message: format!("no endpoint can be reached: {}", self.unreachable.join("; ")),
            tls: self.faults.pop(),
        })
    }
}

/// Whether a node does not know the token. Each one forgets tokens by itself, so others may.
fn is_forgotten(error: &Error) -> bool {
    matches!(error, Error::Unauthenticated { code, .. } if code == "invalid_token")
}

impl Client {
    /// Carries a call out, trying endpoints in turn within the time limit.
    pub(crate) async fn execute(&self, call: &Call) -> Result<Reply, Error> {
        self.execute_as(call).await
    }

    /// The same, for a 2xx response that is received in some way.
    pub(crate) async fn execute_as<T: Reception>(&self, call: &Call) -> Result<T, Error> {
        // Only the key from an earlier call's unknown outcome comes with a stamp.
        let earlier = || "the outcome of an earlier call with this idempotency key is unknown".to_owned();
        let mut trail = Trail { doubt: call.headers.contains_key(STAMP).then(earlier), ..Trail::default() };
        let mut call = Cow::Borrowed(call);
        let outcome = self.try_in_turn(&mut call, &mut trail).await;
        outcome.map_err(|error| trail.verdict(&call, error))
    }

    async fn try_in_turn<T: Reception>(
        &self,
        call: &mut Cow<'_, Call>,
        trail: &mut Trail,
    ) -> Result<T, Error> {
        let started = Instant::now();
        let deadline = started + self.timeout;
        let count = self.endpoints.len();
        let mut pause = FIRST_PAUSE;
        if call.effect.changes_something() {
            self.choose_cluster().await?;
        }
        loop {
            trail.unreachable.clear();
            trail.faults.clear();
            (trail.damaged, trail.foreign, trail.outside, trail.forgetful) = (0, 0, 0, 0);
            trail.wait = None;
            let first = self.preferred.load(Ordering::Relaxed);
            for turn in 0..count {
                let remaining = deadline.saturating_duration_since(Instant::now());
                if turn > 0 && remaining <= call.effect.worth_trying() {
                    break;
                }
                let index = (first + turn) % count;
                let Some(endpoint) = self.endpoints.get(index) else { break };
                let limit = |call: &Call| attempt_limit(call, deadline, count - turn);
                let cluster = self.allegiance.cluster();
                let attempt = if call.effect == Effect::KeyedWrite && trail.doubt.is_none() {
                    self.stamp_and_attempt(call.to_mut(), endpoint, limit).await
                } else {
                    self.attempt(call, endpoint, limit(call)).await
                };
                match attempt {
                    Attempt::Done(answer) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(answer);
                    }
                    Attempt::Final(error) if is_forgotten(&error) && call.effect != Effect::Probe => {
                        trail.note(error, None);
                    }
                    Attempt::Final(error) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Err(error);
                    }
                    Attempt::Refused { error, .. } | Attempt::Lost { error, .. }
                        if call.effect == Effect::Probe =>
                    {
                        return Err(error);
                    }
                    Attempt::Refused { error, retry_after } => trail.note(error, retry_after),
                    Attempt::Lost { error, retry_after } => {
                        if call.effect.changes_something() {
                            trail.doubt = Some(error.to_string());
                            // Only this cluster knows its fate, even if the client moves on.
                            if let Some(cluster) = cluster {
                                call.to_mut().headers.entry(CLUSTER).or_insert(cluster);
                            }
                        }
                        if !call.may_repeat_when_lost() {
                            return Err(trail.error(call));
                        }
                        trail.note(error, retry_after);
                    }
                }
            }
            let wait = trail.wait.unwrap_or(pause);
            let remaining = deadline.saturating_duration_since(Instant::now());
            let too_late = wait + call.effect.worth_trying() >= remaining;
            // No other moment brings back what is damaged, but other nodes may have it.
            if trail.damaged == count || trail.outside == count {
                return Err(trail.error(call));
            }
            if trail.forgetful > 0 && trail.forgetful + trail.unreachable.len() + trail.outside == count {
                return Err(trail.error(call));
            }
            if trail.foreign == count {
                // It has taken the place of the one that was known.
                self.allegiance.forget();
                if trail.doubt.is_some() || call.headers.contains_key(CLUSTER) {
                    return Err(trail.error(call));
                }
                self.choose_cluster().await?;
            }
            let nobody_there =
                trail.unreachable.len() + trail.damaged + trail.foreign + trail.outside == count;
            // Waiting helps against nodes that start, and not against wrong certificates.
            let lasting = trail.faults.iter().filter(|fault| fault.lasts()).count();
            let is_hopeless = lasting == count && self.patience < Duration::MAX;
            if too_late || is_hopeless || (nobody_there && started.elapsed() + wait > self.patience) {
                if trail.foreign > 0 {
                    // The caller is told that there is another cluster, and goes over to it by the next call.
                    self.allegiance.forget();
                }
                return Err(trail.error(call));
            }
            tokio::time::sleep(wait).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    pub(crate) async fn attempt<T: Reception>(
        &self,
        call: &Call,
        endpoint: &Endpoint,
        limit: Duration,
    ) -> Attempt<T> {
        let (shown, _) = self.credentials.of(call.field);
        let started = Instant::now();
        let attempt = self.attempt_as(shown, call, endpoint, limit).await;
        let Attempt::Final(error) = &attempt else { return attempt };
        let Some(otherwise) = self.credentials.after(call.field, call.effect.changes_something(), error)
        else {
            return attempt;
        };
        self.attempt_as(Some(otherwise), call, endpoint, limit.saturating_sub(started.elapsed())).await
    }

    async fn attempt_as<T: Reception>(
        &self,
        credentials: Option<&HeaderValue>,
        call: &Call,
        endpoint: &Endpoint,
        limit: Duration,
    ) -> Attempt<T> {
        let url = match endpoint.url(&call.path) {
            Ok(url) => url,
            Err(error) => return Attempt::Final(error),
        };
        let mut request =
            self.http.request(call.method.clone(), url).headers(call.headers.clone()).body(call.body.clone());
        if let Some(credentials) = credentials {
            request = request.header(AUTHORIZATION, credentials.clone());
        }
        let follows_client = call.effect != Effect::Probe && !call.headers.contains_key(CLUSTER);
        if let Some(cluster) = self.allegiance.cluster().filter(|_| follows_client) {
            request = request.header(CLUSTER, cluster);
        }
        let sent = if T::WITHIN_LIMIT {
            let waited = u64::try_from(answer_within(limit).as_millis()).unwrap_or(u64::MAX);
            request.header(TIMEOUT, waited).timeout(limit).send().await
        } else {
            match tokio::time::timeout(limit, request.send()).await {
                Ok(sent) => sent,
                Err(_) => return silent(call, endpoint, limit),
            }
        };
        let response = match sent {
            Ok(response) => response,
            Err(error) => {
                return match fault(call, endpoint, &error).await {
                    Some(fault) => kept_apart(endpoint, fault),
                    None => failed(call, endpoint, limit, &error),
                };
            }
        };
        let status = response.status();
        if status.is_success() {
            self.stamps.learn(response.headers());
            return match T::receive(endpoint, response).await {
                Ok(received) => Attempt::Done(received),
                Err(error) => failed(call, endpoint, limit, &error),
            };
        }
        let headers = response.headers().clone();
        // A refusal is short: what takes longer than an attempt is as good as none.
        match tokio::time::timeout(limit, response.bytes()).await {
            Ok(Ok(body)) => {
                let attempt = refused(call, endpoint, status, &headers, &body);
                // The words of a node, or of a server of etcd's kind, that waited for a handshake.
                let is_strange = matches!(attempt, Attempt::Final(Error::Protocol { .. }));
                if is_strange && status == StatusCode::BAD_REQUEST && may_want_tls(endpoint).await {
                    return kept_apart(endpoint, Fault::TlsExpected);
                }
                attempt
            }
            Ok(Err(error)) => failed(call, endpoint, limit, &error),
            Err(_) => silent(call, endpoint, limit),
        }
    }
}

/// A call that may be repeated leaves time for the endpoints after this one; for
/// any other a short attempt would only turn a slow answer into an unknown one.
fn attempt_limit(call: &Call, deadline: Instant, endpoints_left: usize) -> Duration {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if !call.may_repeat_when_lost() {
        return remaining;
    }
    let share = remaining / u32::try_from(endpoints_left.max(1)).unwrap_or(u32::MAX);
    share.max(SHORTEST_ATTEMPT).min(remaining)
}

/// How long a node may take whose answer is to arrive within `limit`.
fn answer_within(limit: Duration) -> Duration {
    let way = (limit / 10).clamp(Duration::from_millis(20), Duration::from_millis(500));
    limit.saturating_sub(way).max(Duration::from_millis(1))
}

/// Finds out whether TLS keeps client and node apart. It is certain then that the node did not carry
/// the call out.
async fn fault(call: &Call, endpoint: &Endpoint, error: &reqwest::Error) -> Option<Fault> {
    if endpoint.scheme() == Scheme::Https {
        let fault = if error.is_connect() {
            Fault::of_handshake(error)
        } else {
            Fault::of(error).filter(Fault::is_of_client)
        };
        return Some(fault?.or_wrong_port(endpoint.authority()).await);
    }
    if error.is_connect() || error.is_timeout() {
        return None;
    }
    // Something else than HTTP was the answer. If there was none, a node may have ended that took
    // the call, and that speaks TLS since.
    let is_strange = find_cause(error).is_some_and(hyper::Error::is_parse);
    let is_asked_wrongly = is_strange || !call.effect.changes_something();
    (is_asked_wrongly && may_want_tls(endpoint).await).then_some(Fault::TlsExpected)
}

/// Whether a node that gave no sensible answer was asked without TLS and speaks it.
async fn may_want_tls(endpoint: &Endpoint) -> bool {
    endpoint.scheme() == Scheme::Http && speaks_tls(endpoint.authority()).await
}

/// The end of an attempt that did not get past TLS: the node did not carry the call out.
fn kept_apart<T>(endpoint: &Endpoint, fault: Fault) -> Attempt<T> {
    let message = format!("{}: {fault}", endpoint.authority());
    Attempt::Refused { error: Error::Transport { message, tls: Some(fault) }, retry_after: None }
}

/// Judges an attempt that got no whole answer.
fn failed<T>(call: &Call, endpoint: &Endpoint, limit: Duration, error: &reqwest::Error) -> Attempt<T> {
    let name = endpoint.authority();
    if error.is_connect() {
        let message = format!("{name}: {}", root_cause(error));
        return Attempt::Refused { error: Error::Transport { message, tls: None }, retry_after: None };
    }
    if error.is_timeout() {
        return silent(call, endpoint, limit);
    }
    let what = format!("the connection to {name} broke: {}", root_cause(error));
    let error = if call.effect.changes_something() { unknown(&what) } else { Error::unavailable(what) };
    Attempt::Lost { error, retry_after: None }
}

/// Judges an attempt that got no answer in its time.
fn silent<T>(call: &Call, endpoint: &Endpoint, limit: Duration) -> Attempt<T> {
    let what = format!("{} gave no answer within {limit:.1?}", endpoint.authority());
    let error = if call.effect.changes_something() {
        unknown(&what)
    } else {
        Error::Timeout { message: what, details: serde_json::Map::new() }
    };
    Attempt::Lost { error, retry_after: None }
}

fn unknown(what: &str) -> Error {
    let message =
        format!("{what}; the outcome is unknown, and the write may still commit: read before writing again");
    Error::unknown(message)
}

/// Judges an answer that is not 2xx.
fn refused<T>(
    call: &Call,
    endpoint: &Endpoint,
    status: StatusCode,
    headers: &HeaderMap,
    body: &[u8],
) -> Attempt<T> {
    let port = headers.get(PortInfo::HEADER).and_then(|value| PortInfo::parse(value.as_bytes()));
    if let Some(wrong) = port.and_then(|port| port.mismatch(PortKind::Client)) {
        return kept_apart(endpoint, Fault::WrongPort(wrong));
    }
    let retry_after =
        headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok()).map(Duration::from_secs);
    let told = match serde_json::from_slice::<ErrorBody>(body) {
        // Many proxies and services send the same JSON, and their 404 does not mean that a key is absent.
        Ok(_) if status == StatusCode::NOT_FOUND && !headers.contains_key(ERROR_CODE) => None,
        Ok(ErrorBody { error }) => Some((status.as_u16(), error)),
        Err(_) if call.path.starts_with("/v3/") => {
            let own_code = headers.get(ERROR_CODE).and_then(|code| code.to_str().ok());
            etcd_error::read(body, own_code, call.effect.changes_something())
        }
        Err(_) => None,
    };
    let Some((status, parts)) = told else {
        let error =
            strange(endpoint.authority(), format!("status {status} without an error that can be understood"));
        let transient = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        return if transient { Attempt::Lost { error, retry_after } } else { Attempt::Final(error) };
    };
    let completed = parts.details.get("completed").and_then(serde_json::Value::as_u64).unwrap_or_default();
    let attempt = judge(call, status, parts, retry_after);
    if call.effect == Effect::Batch && completed > 0 { stopped(attempt, completed) } else { attempt }
}

/// Ends a batch of which a part has happened: it is no longer the same call.
fn stopped<T>(attempt: Attempt<T>, completed: u64) -> Attempt<T> {
    let cause = match attempt {
        Attempt::Done(_) => return attempt,
        Attempt::Final(cause)
        | Attempt::Refused { error: cause, .. }
        | Attempt::Lost { error: cause @ Error::OutcomeUnknown { .. }, .. } => cause,
        Attempt::Lost { error, .. } => {
            Error::unknown(format!("{error}; of what follows, the outcome is unknown"))
        }
    };
    Attempt::Final(Error::BatchStopped { completed, cause: Box::new(cause) })
}

/// Judges an error in the cluster's own words.
fn judge<T>(call: &Call, status: u16, parts: ErrorParts, retry_after: Option<Duration>) -> Attempt<T> {
    let message = parts.message.clone();
    match parts.code.as_str() {
        WRONG_CLUSTER if call.effect != Effect::Probe => {
            Attempt::Refused { error: parts.refusal(status), retry_after }
        }
        "not_leader" | "unavailable" | "overloaded" | "throttled" => {
            let retry_after =
                if parts.details.contains_key("no_cluster") { Some(NEVER) } else { retry_after };
            Attempt::Refused { error: parts.unavailable(), retry_after }
        }
        "condition_failed" => Attempt::Final(Error::ConditionFailed {
            mod_revision: parts.integer("mod_revision"),
            revision: parts.integer("revision"),
            message,
        }),
        // Certainly not carried out, and no other node would; it ends by an operator's hand.
        "no_space" | "quota_exceeded" | "corrupt_alarm" => Attempt::Final(parts.refusal(status)),
        "outcome_unknown" => Attempt::Lost { error: Error::unknown(message), retry_after },
        "timeout" => {
            let error = Error::Timeout { message, details: parts.details };
            // A write is not answered with this code: it is an operation of the
            // cluster that goes on, and that is the answer.
            if call.effect.changes_something() {
                Attempt::Final(error)
            } else {
                Attempt::Lost { error, retry_after }
            }
        }
        _ => {
            let error = parts.refusal(status);
            if (500..600).contains(&status) {
                Attempt::Lost { error, retry_after }
            } else {
                Attempt::Final(error)
            }
        }
    }
}

#[cfg(test)]
mod tests;
