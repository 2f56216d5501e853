//! Slow request log: warns about slow reads and writes, with the time of each stage, and keeps the latest for the
//! console.
//!
//! The service layer times every read and write, on either API. Time spent waiting for a lock or for events
//! falls between them and does not count. Keys are logged as in the access log, and values never are. A fast
//! request costs only a few clock reads.
//!
//! The duration also excludes password checks and sending the response. A node logs at most ten slow requests and ten
//! failed ones per ten seconds, and counts all of them.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kvorum_config::LoggingConfig;
use kvorum_core::auth::{Principal, Request};
use kvorum_core::command::Write;
use kvorum_core::error::Error;
use kvorum_core::metrics::{Counter, Histogram, MetricSet};
use kvorum_core::throttle::Throttle;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::access_log::{KeyAccess, LogEntry, truncate};
use super::stages::{STAGE_NAMES, StageTimer, StageTimes};

/// The outcome of a request that succeeded.
const OK: &str = "ok";
/// Number of slow requests that are kept.
const MAX_RECENT: usize = 100;
/// Maximum number of lines per message in each [`WINDOW`], because every request is slow on an overloaded
/// node.
const MAX_LINES: u64 = 10;
const WINDOW: Duration = Duration::from_secs(10);

/// A read or write that took longer than `slow_request`.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct SlowRequest {
    /// When it ended, in Unix milliseconds.
    time_ms: u64,
    /// Its kind, such as `put`, `txn` or `read-only range`.
    request: &'static str,
    /// `ok`, `canceled` if the client left first, or an error code.
    outcome: &'static str,
    /// The authenticated user.
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    /// The client's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    remote: Option<SocketAddr>,
    /// Up to 16 keys, ranges or leases, as in the access log.
    #[schema(value_type = Vec<Object>)]
    keys: Vec<KeyAccess>,
    /// Bytes of the keys and values that it puts.
    request_bytes: usize,
    /// Bytes of the keys and values that it returns; of a streamed range, those of the first page.
    response_bytes: usize,
    /// Its duration in microseconds.
    duration_us: u64,
    /// Microseconds spent in `admission`, `forwarding`, `fsync`, `replication`, `flow_control`, `apply`, `read_index` and
    /// `scan`.
    #[schema(value_type = BTreeMap<String, u64>)]
    stages_us: BTreeMap<&'static str, u64>,
}

/// Times requests and logs the slow ones.
#[derive(Debug)]
pub(crate) struct SlowRequests {
    threshold: Duration,
    /// The threshold of etcd's second warning, if that is enabled.
    unary_threshold: Option<Duration>,
    /// The limits on the lines about successes, about failures, and of etcd's second warning.
    throttles: [Mutex<Throttle>; 3],
    count: Counter,
    /// Indexed by stage.
    stage_times: [Histogram; STAGE_NAMES.len()],
    /// Newest first.
    recent: Mutex<VecDeque<SlowRequest>>,
}

/// Times a request until it is finished, or dropped because the client has canceled it.
pub(crate) struct SlowRequestTimer<'a> {
    log: &'a SlowRequests,
    request: Request<'a>,
    from: Option<SocketAddr>,
    /// Set once the request is authorized. Others are not logged, or any client could fill the log.
    pub(crate) principal: Option<Principal>,
    pub(crate) stages: StageTimer,
    is_discarded: bool,
}

impl SlowRequests {
    pub(crate) fn new(config: &LoggingConfig) -> Self {
        Self {
            threshold: config.slow_request,
            unary_threshold: config.slow_unary_request,
            throttles: std::array::from_fn(|_| Mutex::new(Throttle::new(MAX_LINES, WINDOW))),
            count: Counter::default(),
            stage_times: Default::default(),
            recent: Mutex::default(),
        }
    }

    /// Starts timing a request from the client at `from`.
    pub(crate) fn time<'a>(&'a self, request: Request<'a>, from: Option<SocketAddr>) -> SlowRequestTimer<'a> {
        SlowRequestTimer {
            log: self,
            request,
            from,
            principal: None,
            stages: StageTimer::start(),
            is_discarded: false,
        }
    }

    /// Returns the latest slow requests, newest first, including those whose line was suppressed.
    pub(crate) fn recent(&self) -> Vec<SlowRequest> {
        self.recent.lock().iter().cloned().collect()
    }

    /// Adds the number of slow requests, and the times of their stages, to `out`.
    pub(crate) fn collect_metrics(&self, out: &mut MetricSet) {
        out.counter("slow_requests", "Reads and writes that took longer than slow_request", self.count.get());
        let stages = STAGE_NAMES.into_iter().zip(&self.stage_times);
        out.histograms(
            "slow_request_stage_seconds",
            "Time that slow requests spent in each stage",
            stages.map(|(stage, times)| (vec![("stage", stage.to_owned())], times.read())),
        );
    }

    fn record(&self, slow: SlowRequest, times: StageTimes) {
        let [successes, failures, unary] = &self.throttles;
        let took: Duration = times.iter().sum();

        // A macro, because a log message must be a literal.
        macro_rules! log {
            ($throttle:expr, $threshold:expr, $code:literal, $message:literal) => {
                let suppressed = $throttle.lock().try_acquire(Instant::now().into());
                if let Some(suppressed) = suppressed {
                    let [admission, forwarding, fsync, replication, flow_control, apply, read_index, scan] =
                        times.map(|time| (!time.is_zero()).then(|| tracing::field::debug(time)));
                    tracing::warn!(
                        code = $code, ?took, "expected-duration" = ?$threshold, request = slow.request,
                        outcome = slow.outcome, user = slow.user, remote = slow.remote.map(tracing::field::display),
                        admission, forwarding, fsync, replication, flow_control, apply, read_index, scan,
                        request_bytes = slow.request_bytes, response_bytes = slow.response_bytes,
                        keys = if slow.keys.is_empty() { None } else { serde_json::to_string(&slow.keys).ok() },
                        left_out_before = (suppressed > 0).then_some(suppressed), $message
                    );
                }
            };
        }

        // etcd's messages are kept, because log alerts match them.
        if took > self.threshold && slow.outcome == OK {
            log!(successes, self.threshold, "slow_request", "apply request took too long");
        } else if took > self.threshold {
            log!(failures, self.threshold, "slow_request_failed", "slow request failed");
        }
        if let Some(threshold) = self.unary_threshold
            && took > threshold
        {
            log!(unary, threshold, "slow_request", "request stats");
        }

        // The metrics and the list of recent requests are not rate limited.
        if took > self.threshold {
            self.count.increment();
            for (histogram, time) in self.stage_times.iter().zip(times) {
                if !time.is_zero() {
                    histogram.observe(time);
                }
            }
            let mut recent = self.recent.lock();
            recent.truncate(MAX_RECENT - 1);
            recent.push_front(slow);
        }
    }
}

impl SlowRequestTimer<'_> {
    /// Ends the request with `result`. `size` returns the bytes of keys and values in a response, and is only
    /// called if the request was slow.
    pub(crate) fn finish<T>(mut self, result: &Result<T, Error>, size: impl FnOnce(&T) -> usize) {
        let outcome = result.as_ref().map_or_else(|error| error.code().label(), |_| OK);
        self.end(outcome, || result.as_ref().map_or(0, size));
    }

    /// Leaves the request out of the log, however long it takes.
    pub(crate) fn discard(&mut self) {
        self.is_discarded = true;
    }

    fn end(&mut self, outcome: &'static str, response_bytes: impl FnOnce() -> usize) {
        let Some(principal) = self.principal.take() else { return };
        let times = self.stages.read();
        let took: Duration = times.iter().sum();
        if self.is_discarded
            || took <= self.log.unary_threshold.unwrap_or(Duration::MAX).min(self.log.threshold)
        {
            return;
        }

        // Only a slow request pays for its description.
        let mut entry = LogEntry::default();
        entry.record_request(Some(&principal), self.request);
        #[expect(clippy::disallowed_methods, reason = "the time is only displayed")]
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let slow = SlowRequest {
            time_ms: now.as_millis() as u64,
            request: request_kind(self.request),
            outcome,
            user: entry.user.map(|name| truncate(name.into()).into_owned()),
            remote: self.from,
            keys: entry.accesses,
            request_bytes: self.request.bytes(),
            response_bytes: response_bytes(),
            duration_us: took.as_micros() as u64,
            stages_us: STAGE_NAMES.into_iter().zip(times.map(|time| time.as_micros() as u64)).collect(),
        };
        self.log.record(slow, times);
    }
}

impl Drop for SlowRequestTimer<'_> {
    fn drop(&mut self) {
        self.end("canceled", || 0);
    }
}

fn request_kind(request: Request<'_>) -> &'static str {
    let Request::Write(command) = request else {
        return if matches!(request, Request::Txn(_)) { "read-only txn" } else { "read-only range" };
    };
    match command.write {
        Write::Put { .. } => "put",
        Write::Delete { .. } => "delete",
        Write::Txn(_) => "txn",
        Write::Compact { .. } | Write::BumpRevision { .. } => "compaction",
        Write::LeaseGrant { .. } => "lease grant",
        Write::LeaseRevoke { .. } => "lease revoke",
        Write::LeaseRenew { .. } | Write::LeaseTick { .. } | Write::LeaseExtend { .. } => "lease renewal",
        Write::Auth(_) | Write::Login { .. } | Write::TokenActivity { .. } | Write::Logout { .. } => "auth",
        Write::Alarm { .. }
        | Write::FeatureLevel { .. }
        | Write::Quota(_)
        | Write::Member(_)
        | Write::ExpireIdempotency => "administration",
    }
}

#[cfg(test)]
mod tests {
    use kvorum_config::Config;

    use super::*;

    #[test]
    fn only_authorized_requests_above_the_threshold_are_kept_with_their_outcomes() {
        let defaults = Config::with_defaults(1, "data").logging;
        let log = SlowRequests::new(&LoggingConfig { slow_request: Duration::from_secs(60), ..defaults });
        let begin = |is_authorized: bool, seconds| {
            let mut timer = log.time(Request::ReadKey(b"k"), None);
            timer.principal = is_authorized.then(|| Principal::user("bob", 1));
            timer.stages.rewind(Duration::from_secs(seconds));
            timer
        };
        begin(true, 0).finish(&Ok(1), |bytes| *bytes);
        begin(false, 61).finish(&Ok(2), |bytes| *bytes);
        begin(true, 61).finish(&Ok(3), |bytes| *bytes);
        begin(true, 61).finish(&Err(Error::unavailable("no leader")), |bytes| *bytes);
        drop(begin(true, 61));
        let recent = log.recent();
        let kept: Vec<_> = recent.iter().map(|it| (it.outcome, it.response_bytes)).collect();
        assert_eq!(kept, [("canceled", 0), ("unavailable", 0), ("ok", 3)]);
        assert_eq!((recent[0].user.as_deref(), log.count.get()), (Some("bob"), 3));

        (0..MAX_RECENT).for_each(|_| drop(begin(true, 61)));
        assert_eq!(log.recent().len(), MAX_RECENT);
    }
}
