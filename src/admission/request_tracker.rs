//! Tracks client requests in flight, for per-user limits, the access log and `debug` logging.
//!
//! The API server creates a [`TrackedRequest`] for each request and finishes it with the outcome. In between,
//! the service layer records the principal and the keys. Everything about a request is thus known in one
//! place, even if it was rejected before reaching the service. If none of the three features is enabled,
//! nothing is tracked and there is no overhead. Peer RPCs are never tracked, and `slow_log.rs` works without
//! tracking.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use kvorum_core::auth::{Principal, Request};
use kvorum_core::error::{Error, StorageError};
use kvorum_core::memory_budget::{FairShareBudget, MemoryBudget};
use kvorum_core::metrics::MetricSet;
use parking_lot::Mutex;

use super::access_log::{AccessLog, LogEntry, parse_traceparent, truncate};
use super::overload::OverloadReporter;
use super::user_limits::{UserLimits, UserPermit};

/// The outcome of a request whose client disconnected before it completed.
const CANCELED: &str = "canceled";

/// The header, or gRPC metadata, that ties a request to its client's trace.
pub const TRACEPARENT: &str = "traceparent";

/// Settings for per-user limits and the access log.
#[derive(Debug, Clone, Default)]
pub struct TrackerOptions<'a> {
    /// Maximum requests in flight per user, or zero for no limit.
    pub max_user_requests: usize,
    /// Maximum bytes in flight per user, or zero for no limit.
    pub max_user_bytes: usize,
    /// Path of the access log, if enabled. `-` means standard error.
    pub log: Option<&'a Path>,
}

/// Creates tracked requests. Clones share the limits and the log.
#[derive(Debug, Clone)]
pub struct RequestTracker(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    user_limits: Option<UserLimits>,
    log: Option<AccessLog>,
    /// Whether each request is logged at `debug` level.
    debug_enabled: bool,
}

impl Inner {
    /// Returns whether requests are logged anywhere.
    fn is_logging(&self) -> bool {
        self.log.is_some() || self.debug_enabled
    }

    fn write(&self, line: &LogEntry, outcome: &str, took: Duration) {
        if let Some(log) = &self.log {
            log.write(line, outcome, took);
        }
        tracing::debug!(
            method = &*line.call,
            keys = line.keys(),
            outcome,
            ?took,
            user = line.user.as_deref(),
            remote = line.from.map(tracing::field::display),
            is_open = line.is_open.then_some(true),
            "request stats"
        );
    }
}

impl RequestTracker {
    /// Creates a tracker, or returns `None` if nothing needs tracking. `budget` is the memory budget shared
    /// by all users.
    ///
    /// # Errors
    /// [`StorageError`] if the access log cannot be opened.
    pub fn open(
        options: &TrackerOptions<'_>,
        budget: &FairShareBudget,
        overload: &OverloadReporter,
    ) -> Result<Option<Self>, StorageError> {
        let user_limits =
            UserLimits::new(options.max_user_requests, options.max_user_bytes, budget, overload.clone());
        let log = options.log.map(AccessLog::open).transpose()?;
        let inner = Inner { user_limits, log, debug_enabled: tracing::enabled!(tracing::Level::DEBUG) };
        Ok((inner.user_limits.is_some() || inner.is_logging()).then(|| Self(Arc::new(inner))))
    }

    /// Starts tracking a request. `name` returns its RPC name, or its HTTP method and path. `traceparent` is the
    /// value of its [`TRACEPARENT`] header.
    pub fn begin(
        &self,
        source: RequestSource,
        name: impl FnOnce() -> Cow<'static, str>,
        from: Option<SocketAddr>,
        traceparent: Option<&[u8]>,
    ) -> Arc<TrackedRequest> {
        let tracker = Arc::clone(&self.0);
        // Log timestamps need the wall clock. No decision depends on it.
        #[expect(clippy::disallowed_methods, reason = "log timestamps need the wall clock")]
        let time = tracker.log.as_ref().map(|_| SystemTime::now());
        let name = if tracker.is_logging() { truncate(name()) } else { Cow::default() };
        let traceparent = traceparent.and_then(parse_traceparent).map(str::to_owned);
        let line =
            LogEntry { time, from, traceparent, front: source.name, call: name, ..LogEntry::default() };

        let state = State {
            line,
            permit: None,
            uploaded: 0,
            needs_permit: !source.is_streaming,
            stream_pending: false,
            is_finished: false,
        };
        let state = Mutex::new(state);
        Arc::new(TrackedRequest {
            tracker,
            started: Instant::now(),
            is_streaming: source.is_streaming,
            state,
        })
    }

    /// Logs a request that the server `api` has answered with `status` itself, before any route or RPC.
    pub fn log_unrouted(
        &self,
        api: &'static str,
        [method, path, status]: [&str; 3],
        from: Option<SocketAddr>,
        traceparent: Option<&[u8]>,
        principal: Option<&Principal>,
        error: Option<&'static str>,
    ) {
        let source = RequestSource { name: api, is_streaming: false };
        let tracked = self.begin(source, || [method, " ", path].concat().into(), from, traceparent);
        tracked.state.lock().line.error = error;
        tracked.record_principal(|| principal.cloned());
        tracked.finish(status);
    }

    /// Waits briefly for all pending access log lines to be written.
    pub fn flush(&self) {
        if let Some(log) = &self.0.log {
            log.flush();
        }
    }

    /// Adds the count of dropped access log lines to `out`.
    pub fn collect_metrics(&self, out: &mut MetricSet) {
        if let Some(log) = &self.0.log {
            out.counter(
                "access_log_lost_lines",
                "Access log lines dropped because the buffer was full or a write failed",
                log.lost(),
            );
        }
    }
}

/// How a request arrived.
#[derive(Debug, Clone, Copy)]
pub struct RequestSource {
    /// The protocol name shown in the log.
    pub name: &'static str,
    /// Whether the request is a long-lived stream, which does not count as in flight.
    pub is_streaming: bool,
}

/// A request in progress.
#[derive(Debug)]
pub struct TrackedRequest {
    tracker: Arc<Inner>,
    started: Instant,
    is_streaming: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    line: LogEntry,
    /// The per-user permit, held until the response is ready.
    permit: Option<UserPermit>,
    /// Bytes that the permit holds for a body still being uploaded.
    uploaded: usize,
    /// Whether the request needs a permit. Streams and blocked requests do not.
    needs_permit: bool,
    /// Whether the response is a stream that has not started yet.
    stream_pending: bool,
    is_finished: bool,
}

impl TrackedRequest {
    /// Records the principal and keys of `request`, whether or not it was authorized, and applies the
    /// per-user limits.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the user exceeds its in-flight limits.
    pub fn record(&self, principal: Option<&Principal>, request: Request<'_>) -> Result<(), Error> {
        let mut state = self.state.lock();
        if self.tracker.is_logging() {
            state.line.record_request(principal, request);
        }
        // A lease must not expire because its user is busy.
        if self.tracker.user_limits.is_none() || matches!(request, Request::Renew(_)) {
            return Ok(());
        }
        // From now on, count the decoded request instead of its wire encoding.
        if std::mem::take(&mut state.uploaded) > 0
            && let Some(permit) = &mut state.permit
        {
            permit.release();
        }
        self.reserve(&mut state, principal, request.bytes())
    }

    /// Records who has sent the request, so that it is attributed even if it never reaches authorization.
    pub fn record_principal(&self, principal: impl FnOnce() -> Option<Principal>) {
        if self.tracker.is_logging() {
            let principal = principal();
            self.state.lock().line.record_principal(principal.as_ref());
        }
    }

    /// Charges `principal` for `bytes` more of a request body, so that even a stalled upload counts.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the user exceeds its in-flight limits.
    pub fn record_upload(&self, principal: &Principal, bytes: usize) -> Result<(), Error> {
        let mut state = self.state.lock();
        if self.tracker.is_logging() {
            state.line.record_principal(Some(principal));
        }
        let Some(user_limits) = &self.tracker.user_limits else { return Ok(()) };
        // A request that fits may be larger than the limit while encoded as JSON.
        state.uploaded = state.uploaded.saturating_add(bytes).min(user_limits.max_bytes);
        let uploaded = state.uploaded;
        self.reserve(&mut state, Some(principal), uploaded)
    }

    /// Ensures that the request holds a per-user permit covering at least `bytes`.
    fn reserve(&self, state: &mut State, principal: Option<&Principal>, bytes: usize) -> Result<(), Error> {
        if let (Some(user_limits), Some(Principal::User { name, .. })) =
            (&self.tracker.user_limits, principal)
            && state.needs_permit
            && !state.is_finished
        {
            if user_limits.max_bytes > 0 && bytes > user_limits.max_bytes {
                return Err(Error::never_fits(bytes, user_limits.max_bytes, "max_user_inflight_bytes"));
            }
            match &mut state.permit {
                Some(permit) => {
                    if !permit.grow_to(bytes) {
                        return Err(user_limits.reject(name));
                    }
                }
                permit @ None => *permit = Some(user_limits.acquire(name, bytes)?),
            }
        }
        Ok(())
    }

    /// Releases the permit while the request blocks on other requests, which may be the same user's.
    pub fn mark_blocked(&self) {
        let mut state = self.state.lock();
        state.needs_permit = false;
        state.permit = None;
    }

    /// Marks the response as a stream. A stream can last for days, so it is logged both when it starts and
    /// when it ends.
    pub fn mark_streaming(&self) {
        self.mark_blocked();
        self.state.lock().stream_pending = true;
    }

    /// Records the store's revision after a write.
    pub fn record_revision(&self, revision: i64) {
        self.state.lock().line.revision = Some(revision);
    }

    /// Records the stable code of the error with which the request failed.
    pub fn record_error(&self, code: &'static str) {
        self.state.lock().line.error = Some(code);
    }

    /// Records the user name of a login attempt.
    pub fn record_login(&self, name: &str) {
        if self.tracker.is_logging() {
            self.state.lock().line.login = Some(truncate(name.into()).into_owned());
        }
    }

    /// Records the requested `change`, which the route does not name.
    pub fn record_change(&self, change: String) {
        self.state.lock().line.change = Some(truncate(change.into()).into_owned());
    }

    /// Logs a request made on a stream immediately, since the stream can last for days. Other requests are
    /// logged when they finish.
    pub fn log_stream_request(
        &self,
        principal: Option<&Principal>,
        request: Request<'_>,
        outcome: &'static str,
    ) {
        if self.is_streaming && self.tracker.is_logging() {
            let mut line = self.state.lock().line.clone();
            line.accesses.clear();
            line.record_request(principal, request);
            line.is_open = true;
            self.tracker.write(&line, outcome, self.started.elapsed());
        }
    }

    /// Returns the user's memory budget for responses, if per-user bytes are limited.
    pub fn user_budget(&self) -> Option<Arc<MemoryBudget>> {
        self.state.lock().permit.as_ref().and_then(UserPermit::budget)
    }

    /// Returns the error for a response of at least `bytes` that does not fit, if the per-user limit is the
    /// cause.
    pub fn user_limit_error(&self, bytes: usize) -> Option<Error> {
        let state = self.state.lock();
        let permit = state.permit.as_ref()?;
        let budget = permit.budget()?;
        if bytes > budget.max() {
            return Some(Error::ResponseTooLarge { limit: budget.max() });
        }

        let user_limits = self.tracker.user_limits.as_ref()?;
        budget.is_tighter_than_root().then(|| user_limits.reject(permit.user()))
    }

    /// Logs the end of the request, or the start of its [response stream](Self::mark_streaming). Only the
    /// first final outcome is logged.
    pub fn finish(&self, outcome: &str) {
        let (line, permit) = {
            let mut state = self.state.lock();
            if std::mem::take(&mut state.stream_pending) {
                (LogEntry { is_open: true, ..state.line.clone() }, None)
            } else if std::mem::replace(&mut state.is_finished, true) {
                return;
            } else {
                (std::mem::take(&mut state.line), state.permit.take())
            }
        };
        drop(permit);
        self.tracker.write(&line, outcome, self.started.elapsed());
    }
}

impl Drop for TrackedRequest {
    fn drop(&mut self) {
        self.finish(CANCELED);
    }
}

#[cfg(test)]
mod tests;
