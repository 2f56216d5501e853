//! Slow request log: warns about slow reads and writes, with etcd's messages.
//!
//! The service layer times every read and write, on either API. Time spent waiting for a lock or for events
//! falls between them and does not count. Keys are logged as in the access log, and values never are. A fast
//! request costs only two clock reads.

use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::access_log::LogEntry;
use crate::auth::Request;
use crate::command::Write;
use crate::config::LoggingConfig;
use crate::metrics::Counter;

/// Maximum number of lines per message in each [`WINDOW`], because every request is slow on an overloaded
/// node.
const MAX_LINES: u64 = 10;
const WINDOW: Duration = Duration::from_secs(10);

/// Times requests and logs the slow ones.
#[derive(Debug)]
pub(crate) struct SlowRequests {
    /// The warning that is always enabled.
    apply_warning: Warning,
    /// etcd's second warning, which has its own threshold.
    request_warning: Option<Warning>,
}

/// Times a request until dropped, even if the client cancels it.
pub(crate) struct SlowRequestTimer<'a> {
    log: &'a SlowRequests,
    request: Request<'a>,
    from: Option<SocketAddr>,
    started: Instant,
}

#[derive(Debug)]
struct Warning {
    message: &'static str,
    threshold: Duration,
    /// Number of requests that exceeded the threshold.
    count: Counter,
    rate_limit: Mutex<LogRateLimit>,
}

/// Limits the number of lines logged per window.
#[derive(Debug, Default)]
struct LogRateLimit {
    until: Option<Instant>,
    lines: u64,
    suppressed: u64,
}

impl LogRateLimit {
    /// If a line may be logged now, returns how many were suppressed since the previous one.
    fn try_acquire(&mut self, now: Instant) -> Option<u64> {
        if self.until.is_none_or(|until| now >= until) {
            (self.until, self.lines) = (Some(now + WINDOW), 0);
        }
        if self.lines == MAX_LINES {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl SlowRequests {
    pub(crate) fn new(config: &LoggingConfig) -> Self {
        let warning = |message, threshold| Warning {
            message,
            threshold,
            count: Counter::default(),
            rate_limit: Mutex::default(),
        };
        Self {
            apply_warning: warning("apply request took too long", config.slow_request),
            request_warning: config.slow_unary_request.map(|threshold| warning("request stats", threshold)),
        }
    }

    /// Starts timing a request from the client at `from`.
    pub(crate) fn time<'a>(&'a self, request: Request<'a>, from: Option<SocketAddr>) -> SlowRequestTimer<'a> {
        self.time_since(Instant::now(), request, from)
    }

    /// Times a request that began earlier, at `started`.
    pub(crate) fn time_since<'a>(
        &'a self,
        started: Instant,
        request: Request<'a>,
        from: Option<SocketAddr>,
    ) -> SlowRequestTimer<'a> {
        SlowRequestTimer { log: self, request, from, started }
    }

    /// Returns the number of slow requests, including those whose line was suppressed.
    pub(crate) fn count(&self) -> u64 {
        self.apply_warning.count.get()
    }
}

impl Drop for SlowRequestTimer<'_> {
    fn drop(&mut self) {
        let took = self.started.elapsed();
        for warning in [&self.log.apply_warning]
            .into_iter()
            .chain(&self.log.request_warning)
            .filter(|it| took > it.threshold)
        {
            warning.count.increment();
            let Some(suppressed) = warning.rate_limit.lock().try_acquire(self.started + took) else {
                continue;
            };
            let mut entry = LogEntry::default();
            entry.record_request(None, self.request);
            tracing::warn!(
                ?took,
                "expected-duration" = ?warning.threshold,
                request = request_kind(self.request),
                keys = entry.keys(),
                remote = self.from.map(tracing::field::display),
                left_out_before = (suppressed > 0).then_some(suppressed),
                "{}",
                warning.message
            );
        }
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
        Write::LeaseRenew { .. } | Write::LeaseTick { .. } => "lease renewal",
        Write::Access(_) | Write::Login { .. } => "auth",
        Write::Alarm { .. } | Write::FeatureLevel { .. } | Write::Quota(_) | Write::Member(_) => {
            "administration"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn rate_limit_reports_suppressed_lines() {
        let (mut rate_limit, now) = (LogRateLimit::default(), Instant::now());
        assert_eq!((0..25).filter_map(|_| rate_limit.try_acquire(now)).collect::<Vec<_>>(), [0; 10]);
        assert_eq!(rate_limit.try_acquire(now + WINDOW / 2), None);
        assert_eq!(
            [rate_limit.try_acquire(now + WINDOW), rate_limit.try_acquire(now + WINDOW)],
            [Some(16), Some(0)]
        );
    }

    #[test]
    fn only_requests_above_threshold_are_slow() {
        let defaults = Config::with_defaults(1, "data").logging;
        for (slow_request, count) in [(Duration::MAX, 0), (Duration::from_micros(1), 1)] {
            let slow = SlowRequests::new(&LoggingConfig { slow_request, ..defaults.clone() });
            let mut timer = slow.time(Request::ReadKey(b"k"), None);
            timer.started -= Duration::from_millis(1);
            drop(timer);
            assert_eq!(slow.count(), count);
        }
    }
}
